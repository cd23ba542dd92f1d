"""Gives the stores of parties that hold different rows the same columns and categories."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._numerics.matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml._partitions.parties.access import MAX_INTEGER_CLASSES
from dask_dml._partitions.values.dtypes import category_name
from dask_dml._storage.zarr.dataset import Dataset
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.objects import index_by_value, shorten_reprs
from dask_dml.errors import DataError, DataWarning


class CommonColumns:
    """The first party's columns, with the categories of all. Raises DataError if others differ."""

    def __init__(self, datasets: Mapping[str, Dataset]) -> None:
        first, *others = datasets.values()
        self.names = first.feature_names
        self.categories = first.categories
        self._one_hot = first._one_hot
        for column in _get_encoded(first):
            _warn_of_spellings(f"the categories of column {column!r}", _collect(datasets, column))
        if all(other.feature_names == self.names for other in others):
            return
        kinds = {party: _list_kinds(dataset) for party, dataset in datasets.items()}
        _check_kinds(kinds)
        united = {
            column: _unite(column, _collect(datasets, column)) for column in _get_encoded(first)
        }
        self.categories = {column: united[column] for column in first.categories}
        self._one_hot = {column: united[column] for column in first._one_hot}
        self.names = [
            name
            for column in _list_kinds(first)
            for name in (_name_features(column, united[column]) if column in united else [column])
        ]

    def arrange(self, dataset: Dataset) -> da.Array:
        """Return the features of one store in these columns."""
        X: da.Array = dataset.X.rechunk({1: -1})
        if dataset.feature_names == self.names:
            return X
        index_of = index_by_value(dataset.feature_names)
        if not (self.categories or self._one_hot):
            reordered: da.Array = X[:, [index_of[name] for name in self.names]]
            return reordered

        # An absent one-hot column is 0 times another of its group, and so has the same NaN.
        recipes = {name: (j, 1.0) for name, j in index_of.items()}
        for column, categories in self._one_hot.items():
            own = _name_features(column, dataset._one_hot[column])
            absent = (index_of[own[0]], 0.0) if own else (0, np.nan)
            recipes = dict.fromkeys(_name_features(column, categories), absent) | recipes
        sizes = tuple(map(len, self.categories.values()))
        numbers = [recipes[name] for name in self.names[: len(self.names) - sum(sizes)]]
        recodings = {}
        for column, categories in self.categories.items():
            code_of = {category_name(value): code for code, value in enumerate(categories)}
            codes = [code_of[category_name(value)] for value in dataset.categories[column]]
            position = list(dataset.categories).index(column)
            recodings[position] = np.array([*codes, NO_CATEGORY], np.int32)
        arrange = partial(_arrange_block, numbers=numbers, recodings=recodings, sizes=sizes)
        chunks = (X.chunks[0], (len(self.names),))
        arranged: da.Array = da.map_blocks(arrange, X, chunks=chunks, meta=X._meta)
        return arranged


def _arrange_block(
    block: NDArray[Any] | CategoricalBlock,
    *,
    numbers: Sequence[tuple[int, float]],
    recodings: Mapping[int, NDArray[np.int32]],
    sizes: tuple[int, ...],
) -> NDArray[Any] | CategoricalBlock:
    """Build each of ``numbers`` from a stored column and a factor, and give groups new codes."""
    stored = block if isinstance(block, np.ndarray) else block.numbers
    arranged = np.empty((len(stored), len(numbers)), stored.dtype)
    for j, (source, factor) in enumerate(numbers):
        arranged[:, j] = factor if np.isnan(factor) else factor * stored[:, source]
    if isinstance(block, np.ndarray):
        return arranged
    codes = [recoding[block.codes[:, position]] for position, recoding in recodings.items()]
    return CategoricalBlock(arranged, np.column_stack(codes), sizes)


def _get_encoded(dataset: Dataset) -> dict[str, list[Any]]:
    return dataset._one_hot | dataset.categories


def _collect(datasets: Mapping[str, Dataset], column: str) -> dict[str, list[Any]]:
    """Return each party's categories of a column."""
    return {party: _get_encoded(dataset).get(column, []) for party, dataset in datasets.items()}


def _name_features(column: str, categories: Iterable[object]) -> list[str]:
    return [f"{column}={category_name(value)}" for value in categories]


def _list_kinds(dataset: Dataset) -> dict[str, str]:
    """Return the columns of the table that a store was written from, each with its encoding."""
    column_of = {
        name: column
        for column, categories in _get_encoded(dataset).items()
        for name in _name_features(column, categories)
    }
    columns = (column_of.get(name, name) for name in dataset.feature_names)
    return (
        {column: "numbers" for column in columns if column not in dataset.categories}
        | dict.fromkeys(dataset._one_hot, "categories (one_hot=)")
        | dict.fromkeys(dataset.categories, "categories (categorical=)")
    )


def _check_kinds(kinds: Mapping[str, Mapping[str, str]]) -> None:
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


def _unite(column: str, by_party: Mapping[str, Sequence[Any]]) -> list[Any]:
    """Return the categories that the pooled table would have."""
    first, *others = by_party.values()
    if all(other == first for other in others):
        return list(first)
    by_name = {category_name(value): value for value in chain(first, *others)}
    are_texts = {isinstance(value, str) for value in chain(first, *others)}
    if len(are_texts) == 1:
        return sorted(by_name.values())
    warn_at_call_site(
        f"column {column!r} holds numbers at some parties and text at others: "
        f"{_describe(by_party)}. Check that they all code it alike",
        DataWarning,
    )
    return sorted(by_name)


def unite_classes(datasets: Mapping[str, Dataset]) -> NDArray[Any] | None:
    """Return the classes of all parties, and warn if they seem to be coded in different ways."""
    known = {party: each.classes for party, each in datasets.items() if each.classes is not None}
    if len(known) < len(datasets):
        return None
    classes: NDArray[Any] = np.unique(np.concatenate(list(known.values())))
    by_party = {party: own.tolist() for party, own in known.items()}
    is_amount = classes.dtype.kind in "iu" and len(classes) > MAX_INTEGER_CLASSES
    if is_amount or _warn_of_spellings("the classes of the target", by_party):
        return classes
    if max(map(len, by_party.values())) < len(classes):
        warn_at_call_site(
            f"no party has all {len(classes)} classes of the target: {_describe(by_party)}. Check "
            "that they all code it alike",
            DataWarning,
        )
    return classes


def _warn_of_spellings(subject: str, by_party: Mapping[str, Sequence[object]]) -> bool:
    """Warn if some values differ only in case or spacing, and return whether they do."""
    spellings = defaultdict(set)
    for value in chain.from_iterable(by_party.values()):
        if isinstance(value, str):
            spellings["".join(value.casefold().split())].add(value)
    doubtful = {value for values in spellings.values() if len(values) > 1 for value in values}
    if doubtful:
        used = {party: sorted(doubtful.intersection(values)) for party, values in by_party.items()}
        warn_at_call_site(
            f"{subject} differ only in case or spacing, but count as different: {_describe(used)}. "
            "If they mean the same, spell them alike and write those stores again",
            DataWarning,
        )
    return bool(doubtful)


def _describe(by_party: Mapping[str, Sequence[object]]) -> str:
    return "; ".join(
        f"party {party!r} has {shorten_reprs(values)}"
        for party, values in by_party.items()
        if values
    )
