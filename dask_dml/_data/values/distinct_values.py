"""Exact counts and lookups of many distinct values, such as the terms of a corpus or class labels.

Text is held by Arrow. Values that Arrow cannot hold as text, such as a custom analyzer's tuples
or strings with lone surrogates, remain Python objects and are compared as Python compares them.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeAlias

import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray
from pyarrow import compute

from dask_dml._data.values.category_keys import ABSENT, hash_names, locate_keys
from dask_dml._utils.resources import release_arrow_memory
from dask_dml._utils.sizes import SizedByAttributes

Values: TypeAlias = "pa.LargeStringArray | NDArray[Any]"

# Sorted values are compared this many at a time, which saves a copy of all of them.
_COMPARED_VALUES = 2**16


def pack_values(values: Sequence[Hashable] | NDArray[np.object_]) -> Values:
    """Return Python objects as an Arrow array if all are text, and else as an array of objects."""
    objects = np.fromiter(values, object, len(values))
    if pd.api.types.infer_dtype(objects, skipna=False) in ("string", "empty"):
        with suppress(UnicodeEncodeError):  # Arrow cannot hold lone surrogates.
            return pa.array(objects, pa.large_string())
    return objects


def are_numbers(values: Values) -> bool:
    """Whether values are a NumPy array of Booleans, integers or floats."""
    return isinstance(values, np.ndarray) and values.dtype.kind in "biuf"


def factorize_values(values: Values) -> tuple[NDArray[np.int32], Values]:
    """Return the position of each value among the distinct values, and the distinct values."""
    if isinstance(values, pa.Array):
        encoded = values.dictionary_encode()
        return encoded.indices.to_numpy(), encoded.dictionary
    seen: dict[Hashable, int] = {}
    positions = [seen.setdefault(value, len(seen)) for value in values]
    return np.array(positions, np.int32), pack_values(list(seen))


def concatenate_values(parts: Sequence[Values]) -> Values:
    """Join arrays of values; the result is an Arrow array only if all of them are."""
    if all(isinstance(part, pa.Array) for part in parts):
        return pa.concat_arrays(parts)
    return np.concatenate([np.asarray(part) for part in parts])


@dataclass(frozen=True, eq=False)
class ValueCounts(SizedByAttributes):
    """Distinct values, and one or more counts of each, of shape (n_counts, n_values)."""

    values: Values
    counts: NDArray[np.integer[Any]]


@dataclass(frozen=True, eq=False)
class PartialCounts(SizedByAttributes):
    """A sum of `ValueCounts`, in which a value may still occur in several parts.

    The parts are merged once they are twice as long as the longest. An addition thus has an
    amortized cost in proportion to what it adds, and each value is held at most twice on average.
    """

    parts: tuple[ValueCounts, ...]

    @classmethod
    def of(cls, values: Values, *counts: NDArray[np.integer[Any]]) -> PartialCounts:
        """Start a sum with distinct values and their counts."""
        stacked = np.stack([_narrow(row) for row in counts])
        return cls(parts=(ValueCounts(values, stacked),))

    def __add__(self, other: PartialCounts) -> PartialCounts:
        """Collect the parts of both, and merge them once they total twice the longest's length."""
        total = PartialCounts(self.parts + other.parts)
        lengths = [len(part.values) for part in total.parts]
        if sum(lengths) < 2 * max(lengths):
            return total
        return PartialCounts(parts=(total.finish(),))

    def finish(self) -> ValueCounts:
        """Return the total counts, with the values in the order of Python's `sorted`."""
        values, order, run_starts = _group([part.values for part in self.parts])
        release_arrow_memory()
        counts_by_kind = zip(*(part.counts for part in self.parts), strict=True)
        totals = [_narrow(_sum_runs(counts, order, run_starts)) for counts in counts_by_kind]
        return ValueCounts(values, np.stack(totals))


def _sum_runs(
    counts_by_part: Sequence[NDArray[Any]], order: NDArray[np.intp], run_starts: NDArray[np.intp]
) -> NDArray[np.int64]:
    """Add up the counts within each run of equal values that `_group` has found."""
    ordered = np.concatenate(counts_by_part)[order]
    sums: NDArray[np.int64] = np.add.reduceat(ordered, run_starts, dtype=np.int64)
    return sums


def _narrow(counts: NDArray[np.integer[Any]]) -> NDArray[np.integer[Any]]:
    """Convert counts to the smallest dtype that holds them."""
    return counts.astype(np.min_scalar_type(counts.max(initial=0)))


def _group(parts: Sequence[Values]) -> tuple[Values, NDArray[np.intp], NDArray[np.intp]]:
    """Concatenate values, and sort them into runs of equal ones.

    Returns the value of each run, the permutation that sorts all values, and the start of each run.
    """
    values = concatenate_values(parts)
    if isinstance(values, pa.Array):
        # Arrow sorts by UTF-8 bytes and Python by code points, which gives the same order.
        order = compute.sort_indices(values).to_numpy().view(np.int64)
        not_equal = compute.not_equal
    else:
        order = np.argsort(values, kind="stable")
        not_equal = np.not_equal
    release_arrow_memory()
    # Compare each value with its predecessor in batches, to avoid a sorted copy of all values.
    is_first = np.ones(len(values), bool)
    for start in range(1, len(values), _COMPARED_VALUES):
        stop = start + _COMPARED_VALUES
        neighbors = values.take(order[start - 1 : stop])
        is_first[start:stop] = np.asarray(not_equal(neighbors[1:], neighbors[:-1]))
    return values.take(order[is_first]), order, np.flatnonzero(is_first)


@dataclass(frozen=True, eq=False)
class CodeLookup:
    """A mapping from values to codes, whose lookups cost in proportion to what is looked up.

    pyarrow's ``index_in`` would hash all known values again for each partition.
    """

    values: Values
    codes: NDArray[np.int32]

    @classmethod
    def from_mapping(cls, codes: Mapping[Any, int]) -> CodeLookup:
        """Copy a mapping into arrays."""
        return cls(pack_values(list(codes)), np.fromiter(codes.values(), np.int32, len(codes)))

    def __reduce__(self) -> tuple[type[CodeLookup], tuple[Values, NDArray[np.int32]]]:
        return CodeLookup, (self.values, self.codes)  # without the caches

    def get_codes(self, values: Values) -> NDArray[np.int32]:
        """Return the code of each value, or `ABSENT`."""
        if isinstance(values, pa.Array) and isinstance(self.values, pa.Array):
            positions = self._locate_text(values)
        elif are_numbers(values) and are_numbers(self.values):
            positions = self._locate_keys(values)
        else:  # Objects, or values of different kinds, are looked up one by one.
            return np.array(
                [self._mapping.get(value, ABSENT) for value in values.tolist()], np.int32
            )
        is_known = positions != ABSENT
        codes = np.full(len(positions), ABSENT, np.int32)
        codes[is_known] = self.codes[positions[is_known]]
        return codes

    def _locate_keys(self, keys: NDArray[Any]) -> NDArray[np.intp]:
        """Return the position in ``values`` of each number or hash of text, or `ABSENT`."""
        sorted_keys, original_positions = self._sorted_keys
        positions = locate_keys(sorted_keys, keys)
        is_known = positions != ABSENT
        positions[is_known] = original_positions[positions[is_known]]
        return positions

    def _locate_text(self, text: pa.LargeStringArray) -> NDArray[np.intp]:
        """Return the position of each string in ``values``, or `ABSENT`.

        Strings are located by their hashes. If that finds a different string, which is rare, we
        fall back to an exact search.
        """
        positions = self._locate_keys(hash_names(text))
        hits = np.flatnonzero(positions != ABSENT)
        is_collision = np.asarray(
            compute.not_equal(self.values.take(positions[hits]), text.take(hits))
        )
        if is_collision.any():
            exact = compute.index_in(text.take(hits[is_collision]), self.values)
            positions[hits[is_collision]] = exact.fill_null(ABSENT).to_numpy()
        return positions

    @cached_property
    def _sorted_keys(self) -> tuple[NDArray[Any], NDArray[np.int32]]:
        """The search keys (numbers, or hashes of text), sorted, and their indices in ``values``."""
        keys = self.values if are_numbers(self.values) else hash_names(self.values)
        order = np.argsort(keys).astype(np.int32)
        return keys[order], order

    @cached_property
    def _mapping(self) -> dict[Hashable, int]:
        return dict(zip(self.values.tolist(), self.codes.tolist(), strict=True))
