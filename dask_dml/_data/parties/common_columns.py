"""Gives parties that hold different rows the same columns, categories and classes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import chain, permutations, product
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.parties.access import MAX_INTEGER_CLASSES
from dask_dml._data.collections.raw_columns import (
    Category,
    RawColumns,
    drop_blank,
    list_shared_na_values,
)
from dask_dml._data.values.category_names import category_name
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import group_by, shorten_reprs, without_none
from dask_dml.errors import DataError, DataWarning

Coding: TypeAlias = frozenset[str]  # a party's values, as `_spell` writes them
# Tests for two codings of the same thing, each with the advice for a false alarm.
Remedies: TypeAlias = Mapping[Callable[[Coding, Coding], bool], str]

_BINARY_CODINGS = ({"0", "1"}, {"1", "2"}, {"-1", "1"})
_MAX_CODING_SIZE = 1_000  # More values are ids, and too many to compare for each pair of parties.
_MAX_STRAY_FRACTION = 0.1
_RENAME = "give them distinct names as text"


def unite_columns(by_party: Mapping[str, RawColumns]) -> RawColumns:
    """Return the first party's columns with the categories of all, or raise DataError."""
    first, *others = (own.with_codes() for own in by_party.values())  # Some stores may be old.
    if any(other != first for other in others):
        check_same_columns(by_party)
    united = {}
    tests: Remedies = dict.fromkeys((_is_renumbered, _is_respelled, _is_abbreviated), _RENAME)
    for column in first.encoded:
        categories = {party: own.encoded[column] for party, own in by_party.items()}
        _compare_codings(f"the categories of column {column!r}", categories, tests)
        united[column] = _unite(list(categories.values()))
    return replace(first.with_categories(united), na_values=list_shared_na_values([first, *others]))


def check_same_columns(by_party: Mapping[str, RawColumns]) -> None:
    """Raise DataError unless all parties have the same columns, and have encoded the same ones."""
    kinds = {
        party: dict.fromkeys(columns.names, "numbers")
        | dict.fromkeys(columns.encoded, "categories")
        for party, columns in by_party.items()
    }
    first, *others = kinds
    for other in others:
        for has, lacks in ((first, other), (other, first)):
            if missing := [column for column in kinds[has] if column not in kinds[lacks]]:
                raise DataError(
                    f"{lacks!r} lacks {len(missing):,} of the columns of {has!r}: "
                    f"{shorten_reprs(missing)}. Rows are joined by the names of their columns: "
                    "write both stores with the same columns, even if one is empty, and let ingest "
                    "encode categories with categorical=[...]"
                )
        for column, kind in kinds[first].items():
            if kinds[other][column] != kind:
                raise DataError(
                    f"column {column!r} holds {kind} at party {first!r}, but "
                    f"{kinds[other][column]} at {other!r}: ingest it alike at both, with "
                    "na_values=[...] if its text stands for missing numbers"
                )


def _unite(lists: Sequence[list[Category]]) -> list[Category]:
    """Return the categories that the pooled table would have."""
    blank = [None] if any(None in categories for categories in lists) else []
    first, *others = map(drop_blank, lists)
    if all(other == first for other in others):
        return [*blank, *first]
    values = list(chain(first, *others))
    by_name = {_spell(value): value for value in values}
    mixes_text_and_numbers = len({isinstance(value, str) for value in values}) > 1
    return [*blank, *sorted(by_name if mixes_text_and_numbers else by_name.values())]


def unite_classes(by_party: Mapping[str, NDArray[Any] | None]) -> NDArray[Any] | None:
    """Return the classes of all parties, or raise DataError if they are coded in different ways."""
    known = without_none(by_party)
    if len(known) < len(by_party):
        return None
    classes: NDArray[Any] = np.unique(np.concatenate(list(known.values())))
    is_amount = classes.dtype.kind in "iuf" and len(classes) > MAX_INTEGER_CLASSES
    if not is_amount:
        listed = {party: own.tolist() for party, own in known.items()}
        tests: Remedies = dict.fromkeys((_is_renumbered, _is_respelled), _RENAME)
        is_one_numbering = classes.dtype.kind in "iuf" and np.all(np.diff(classes) == 1)
        if not (is_one_numbering or _are_linked(list(map(set, listed.values())))):
            tests = {_shares_no_class: "number all classes consecutively", **tests}
        _compare_codings("the classes of the target", listed, tests)
    return classes


def _are_linked(classes: Sequence[set[Any]]) -> bool:
    """Whether shared classes lead from any party to any other."""
    reached = set(classes[0])
    for _ in classes:
        reached.update(*(own for own in classes if own & reached))
    return all(own <= reached for own in classes)


def _spell(value: Category) -> str:
    """Return a name that is the same for True, 1, 1.0 and "1"."""
    return category_name(int(value) if isinstance(value, bool) else value)


def _compare_codings(
    subject: str, by_party: Mapping[str, Sequence[Category]], tests: Remedies
) -> None:
    """Refuse two parties whose values pass one of the ``tests``.

    Other differences get at most a warning, since parties also differ by nature.
    """
    known = {party: drop_blank(values) for party, values in by_party.items()}
    codings = {frozenset(map(_spell, values)) for values in known.values() if values}
    # A party that merely lacks values of another uses that party's coding.
    short = [own for own in codings if len(own) <= _MAX_CODING_SIZE]
    complete = [own for own in short if not any(own < other for other in codings)]
    party_with = {frozenset(map(_spell, values)): party for party, values in known.items()}
    for (first, second), test in product(permutations(sorted(complete, key=sorted), 2), tests):
        if test(first, second):
            described = _describe(
                {party_with[own]: known[party_with[own]] for own in (first, second)}
            )
            raise DataError(
                f"{subject} are coded in different ways: {described}. If they mean the same, code "
                f"them alike, and otherwise {tests[test]}. Then write those stores again"
            )

    spellings = group_by(set().union(*codings), _fold)
    if doubtful := {name for alike in spellings.values() if len(alike) > 1 for name in alike}:
        known = {party: sorted(doubtful.intersection(values)) for party, values in known.items()}
        finding = "differ only in case or spacing, but count as different"
    elif any(_is_recoded(own, codings - {own}) for own in codings):
        finding = "seem to be coded in different ways"
    else:
        return
    warn_at_call_site(
        f"{subject} {finding}: {_describe(known)}. If they mean the same, code them alike and "
        "write those stores again",
        DataWarning,
    )


def _describe(by_party: Mapping[str, Sequence[Category]]) -> str:
    return "; ".join(
        f"party {party!r} has {shorten_reprs(own)}" for party, own in by_party.items() if own
    )


def _fold(name: str) -> str:
    return "".join(name.casefold().split())


def _is_recoded(own: Coding, codings: set[Coding]) -> bool:
    """Whether a party has values of its own in place of the others': as many, or half of all."""
    others = frozenset[str]().union(*codings)
    n_added = len(own - others)
    n_lacking = len(others - own)
    is_constant = len(own) == 1  # such as the name of the site
    if is_constant or not n_lacking:
        return False
    # Several parties may share each coding, and then none has values of its own.
    related = own.union(*(other for other in codings if other & own))
    is_apart = any(related.isdisjoint(other) for other in codings)
    return is_apart or n_added == n_lacking or 2 * n_added >= len(own)


def _read_integers(coding: Coding) -> set[int]:
    """Return a coding's values if all are whole numbers, and otherwise none."""
    are_integers = all(name.removeprefix("-").isdecimal() for name in coding)
    return set(map(int, coding)) if are_integers else set()


def _is_renumbered(first: Coding, second: Coding) -> bool:
    """Whether the first counts from 0 and the second from 1, or they are usual binary codings."""
    if first in _BINARY_CODINGS and second in _BINARY_CODINGS:
        return True
    counted = range(len(first))
    is_shifted = _read_integers(second) == {number + 1 for number in counted}
    return len(first) > 1 and is_shifted and _read_integers(first) == set(counted)


def _is_respelled(first: Coding, second: Coding) -> bool:
    """Whether the first writes more than stray values of the second in another case or spacing."""
    respelled = set(map(_fold, first - second)).intersection(map(_fold, second - first))
    return len(respelled) > _MAX_STRAY_FRACTION * len(first)


def _is_abbreviated(first: Coding, second: Coding) -> bool:
    """Whether the first has a number or the first letters in place of each word of the second."""
    are_alternatives = len(first) == len(second) > 1 and first.isdisjoint(second)
    if not are_alternatives or any(map(str.isdecimal, second)):
        return False
    starts = sorted(map(_fold, first))
    words = sorted(map(_fold, second))
    return bool(_read_integers(first)) or all(map(str.startswith, words, starts))


def _shares_no_class(first: Coding, second: Coding) -> bool:
    """Whether two parties have several classes each, and none in common."""
    return min(len(first), len(second)) > 1 and first.isdisjoint(second)
