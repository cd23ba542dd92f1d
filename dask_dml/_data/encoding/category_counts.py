"""Mergeable counts of a column's categories, in arrays of bounded size."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import DTypeLike, NDArray
from pyarrow import compute

from dask_dml._data.encoding.target_sums import Lines, TargetSums
from dask_dml._data.values.category_keys import (
    ABSENT,
    Keys,
    hash_names,
    locate_keys,
)
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml._data.values.texts import StringBuffers, get_buffers
from dask_dml._math import kernels
from dask_dml._utils.arrays import mark_run_starts, shrink

# The number of distinct values is estimated from this many of the smallest keys, with a standard
# error of 0.8 % (Bar-Yossef et al., 2002).
_SKETCH_KEYS = 2**14
# A category takes this much for its key, its count and the offset of its name.
_CATEGORY_BYTES = 24
_MAX_RANKED_COUNT = 2**15 - 1

# `CategoryCounts.target` ends with a set for the uncounted rows, and one for the missing values.
N_EXTRA_SETS = kernels.N_EXTRA_SETS


class CountArrays(NamedTuple):
    """The first fields of `CategoryCounts`, as the kernels read and write them."""

    keys: Keys
    names: StringBuffers
    counts: NDArray[np.int64]
    sums: Lines | None

    @classmethod
    def allocate(cls, *sources: CountArrays) -> CountArrays:
        """Return room for all categories of the sources."""
        n_categories = sum(len(source.keys) for source in sources)
        n_bytes = sum(len(source.names.data) for source in sources)
        sums = None
        if entries := [source.sums.data for source in sources if source.sums is not None]:
            n_sets = n_categories + N_EXTRA_SETS
            sums = Lines.allocate(sum(map(len, entries)), n_sets, entries[0].dtype)
        return cls(
            keys=np.empty(n_categories, np.uint64),
            names=StringBuffers.allocate(n_categories, n_bytes),
            counts=np.empty(n_categories, np.int64),
            sums=sums,
        )

    def to_counts(self, n_categories: int, like: TargetSums | None) -> CategoryCounts:
        """Return what a kernel has written, with the statistics of the target ``like``."""
        target = None
        if like is not None and self.sums is not None:
            target = like.with_rows(self.sums, n_categories + N_EXTRA_SETS)
        return CategoryCounts(
            keys=shrink(self.keys, n_categories),
            names=self.names.to_arrow(n_categories),
            counts=shrink(self.counts, n_categories),
            target=target,
        )


@dataclass(frozen=True, eq=False)
class CategoryCounts:
    """The number of rows of each category. ``a + b`` counts the rows of both.

    - ``keys``, ``names``, ``counts``: one entry for each category, sorted by key.
    - ``target``: None, or the sums of the target for each category, followed by those for the
      uncounted rows and those for the rows in which the column is missing.
    - ``n_uncounted``: the number of rows whose category `keep_frequent` has evicted. If there are
      any, the counts are lower bounds, since an evicted category starts from zero when it returns.
    - ``evicted_keys``: the smallest keys of the evicted categories.
    """

    keys: Keys = field(default_factory=lambda: np.empty(0, np.uint64))
    names: pa.LargeStringArray = field(default_factory=lambda: pa.array([], pa.large_string()))
    counts: NDArray[np.int64] = field(default_factory=lambda: np.empty(0, np.int64))
    target: TargetSums | None = None
    n_uncounted: int = 0
    evicted_keys: Keys = field(default_factory=lambda: np.empty(0, np.uint64))

    @classmethod
    def of_rows(cls, categories: FactorizedColumn, target: TargetSums | None) -> CategoryCounts:
        """Count a column's categories, and add up ``target``, given row by row, for each."""
        names = get_buffers(categories.names)
        sums = None if target is None else target.by_column
        column = CountArrays(categories.keys, names, categories.counts, sums)
        room = CountArrays.allocate(column)
        kernels.sort_categories(column, categories.codes, room)
        return room.to_counts(len(column.keys), target)

    @classmethod
    def of_mapping(cls, counts: Mapping[str, int]) -> CategoryCounts:
        """Convert a few counts by name."""
        names = pa.array(list(counts), pa.large_string())
        keys = hash_names(names)
        order = np.argsort(keys)
        return cls(keys[order], names.take(order), np.array(list(counts.values()), np.int64)[order])

    def __len__(self) -> int:
        return len(self.keys)

    def __add__(self, other: CategoryCounts) -> CategoryCounts:
        if not other and other.target is None:
            return self
        own_target, other_target = self._align_targets(other)
        targets = [target for target in (own_target, other_target) if target is not None]
        dtype = np.result_type(np.uint32, *(target.matrix.dtype for target in targets))
        left = self._get_arrays(own_target, dtype)
        right = other._get_arrays(other_target, dtype)
        room = CountArrays.allocate(left, right)
        return replace(
            room.to_counts(kernels.merge_categories(left, right, room), own_target),
            n_uncounted=self.n_uncounted + other.n_uncounted,
            evicted_keys=_merge_smallest(self.evicted_keys, other.evicted_keys),
        )

    def _align_targets(self, other: CategoryCounts) -> tuple[TargetSums | None, TargetSums | None]:
        """Return the target sums of both for the same statistics, unless neither has any."""
        if self.target is None:
            return other.target and other.target.clear(len(self) + N_EXTRA_SETS), other.target
        if other.target is None:
            return self.target, self.target.clear(len(other) + N_EXTRA_SETS)
        return self.target.align(other.target)

    def _get_arrays(self, target: TargetSums | None, dtype: DTypeLike | None = None) -> CountArrays:
        sums = None if target is None else Lines.of(target.matrix, dtype)
        return CountArrays(self.keys, get_buffers(self.names), self.counts, sums)

    @property
    def n_counted(self) -> int:
        """Number of rows in ``counts``."""
        return int(self.counts.sum())

    @cached_property
    def n_distinct(self) -> int:
        """Number of distinct values, which may be an estimate if some rows are uncounted."""
        if not self.n_uncounted:
            return len(self)
        smallest = _merge_smallest(self.keys, self.evicted_keys)
        if len(smallest) < _SKETCH_KEYS:  # No key was cut off, so the count is exact.
            return len(smallest)
        # Keys are uniform below 2**64, so the k-th smallest of n is near k / n of that range.
        # Using k - 1 in place of k makes the estimate of n unbiased.
        estimate = round((_SKETCH_KEYS - 1) * 2.0**64 / float(smallest[-1]))
        at_least = len(self)
        at_most = len(self) + self.n_uncounted  # if each uncounted row has a value of its own
        return min(max(estimate, at_least), at_most)

    @property
    def nbytes(self) -> int:
        """The size in memory. Unlike Arrow's own figure, it depends on the content alone."""
        name_nbytes = get_buffers(self.names).data.nbytes
        target_nbytes = 0 if self.target is None else self.target.nbytes
        return _CATEGORY_BYTES * len(self) + name_nbytes + target_nbytes + self.evicted_keys.nbytes

    def locate(self, names: Iterable[str]) -> NDArray[np.intp]:
        """Return the positions of those of the names that are counted."""
        positions = locate_keys(self.keys, hash_names(pa.array(list(names), pa.large_string())))
        return positions.compress(positions != ABSENT)

    def locate_others(self, names: Iterable[str]) -> NDArray[np.intp]:
        """Return the positions of all categories but the named ones."""
        return np.delete(np.arange(len(self)), self.locate(names))

    def count_rows(self, names: Iterable[str]) -> int:
        """Return the number of rows that have one of the names."""
        return int(self.counts[self.locate(names)].sum()) if len(self) else 0

    def keep_common(self, names: Iterable[str], min_rows: int) -> list[str]:
        """Return those of the names that at least ``min_rows`` rows have."""
        if not len(self):
            return []
        positions = self.locate(names)
        return list(self.names.take(positions[self.counts[positions] >= min_rows]).to_pylist())

    def most_common(self, n_categories: int | None = None) -> dict[str, int]:
        """Return the largest counts by name, in descending order, with ties in order of name."""
        if not len(self):
            return {}
        table = pa.record_batch({"count": self.counts, "name": self.names})
        order = [("count", "descending"), ("name", "ascending")]
        top = table.take(compute.select_k_unstable(table, n_categories or len(self), order))
        return dict(zip(top["name"].to_pylist(), top["count"].to_numpy().tolist(), strict=True))

    def select_frequent(self, n_categories: int) -> NDArray[np.bool_]:
        """Return a mask of the most frequent categories.

        Ties go to the smaller key, so that all partitions favor the same categories.
        """
        if n_categories >= len(self):
            return np.ones(len(self), bool)
        cutoff_count = np.sort(self.counts)[-n_categories]
        is_frequent: NDArray[np.bool_] = self.counts > cutoff_count
        n_ties_kept = n_categories - np.count_nonzero(is_frequent)
        is_frequent[np.flatnonzero(self.counts == cutoff_count)[:n_ties_kept]] = True
        return is_frequent

    def keep_frequent(self, n_categories: int) -> CategoryCounts:
        """Evict all but the most frequent categories."""
        if n_categories >= len(self):
            return self
        is_kept = self.select_frequent(n_categories)
        arrays = self._get_arrays(self.target)
        room = CountArrays.allocate(arrays)
        n_columns = 0 if self.target is None else self.target.matrix.shape[1]
        kept = room.to_counts(
            kernels.keep_categories(arrays, is_kept, n_columns, room), self.target
        )
        return replace(
            kept,
            n_uncounted=self.n_uncounted + self.n_counted - kept.n_counted,
            evicted_keys=_merge_smallest(self.evicted_keys, self.keys.compress(~is_kept)),
        )

    def count_fitting(self, limit_bytes: float) -> int:
        """Return how many of the most frequent categories fit in ``limit_bytes`` of memory."""
        category_nbytes = _CATEGORY_BYTES + np.diff(get_buffers(self.names).offsets)
        if self.target is not None:
            category_nbytes += self.target.set_nbytes[: len(self)]
        # Few categories have more rows than the cap, so their order does not matter.
        rarity = _MAX_RANKED_COUNT - np.minimum(self.counts, _MAX_RANKED_COUNT)
        nbytes_by_rarity = np.bincount(rarity, category_nbytes, minlength=1)
        cutoff = np.searchsorted(nbytes_by_rarity.cumsum(), limit_bytes, side="right")
        left_bytes = limit_bytes - nbytes_by_rarity[:cutoff].sum()
        tied_nbytes = category_nbytes.compress(rarity == cutoff).cumsum()
        n_ties = np.searchsorted(tied_nbytes, left_bytes, side="right")
        return int(np.count_nonzero(rarity < cutoff) + n_ties)


def _merge_smallest(first: Keys, second: Keys) -> Keys:
    """Return the `_SKETCH_KEYS` smallest distinct keys of two sorted arrays, or all if fewer."""
    keys = np.concatenate([first[:_SKETCH_KEYS], second[:_SKETCH_KEYS]])
    keys.sort(kind="stable")  # This merges sorted runs.
    return keys[mark_run_starts(keys)][:_SKETCH_KEYS].copy()


def compute_fair_share(sizes: Iterable[int], budget: int) -> float:
    """Return the largest limit for which the sizes, each cut to that limit, fit in a budget.

    The sizes 1, 8 and 9 with a budget of 11 give 5. The limit is infinite if all fit uncut.
    """
    ascending = sorted(sizes)
    for n_smaller, size in enumerate(ascending):
        equal_share = budget / (len(ascending) - n_smaller)
        if size > equal_share:
            return equal_share
        budget -= size
    return np.inf
