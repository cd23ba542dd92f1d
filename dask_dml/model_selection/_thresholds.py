"""Finds the times, or the hashes of groups, at which to split a column without gathering it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike, NDArray

from dask_dml._data.collections.compute import add_in_tree, compute_tasks
from dask_dml._data.collections.selection import ChunkedColumn, Counts
from dask_dml._data.values.category_names import category_name
from dask_dml._data.values.factorized import factorize
from dask_dml._data.values.sort_keys import SortKey, TextOrder, infer_sort_key
from dask_dml._engine.sums import add_all
from dask_dml.errors import DataError

# In each pass, all chunks together report this many quantiles, within these limits for each chunk.
_N_QUANTILES = 250_000
_CHUNK_QUANTILES = 32, 2048
# Groups are counted exactly up to this number. Beyond it, the count is off by about 0.1 %.
_MAX_COUNTED_GROUPS = 1_000_000

# -- times ----------------------------------------------------------------------------------------


def infer_time_key(times: ChunkedColumn, caller: str) -> SortKey:
    """Return a function that makes a chunk of times sortable, or raises DataError if it cannot."""
    descriptions = list(filter(None, times.summarize(_describe_times)))
    if not descriptions:
        raise DataError(f"{caller}: all values are missing")
    examples, texts = zip(*descriptions, strict=True)
    sample: pd.Series[Any] = pd.concat(examples)
    sort_key = infer_sort_key(sample, add_all(*texts))
    if sort_key is None:
        raise _ambiguity_error(caller, sample)
    return partial(_read_times, sort_key, caller)


def _describe_times(chunk: Any) -> tuple[pd.Series[Any], TextOrder | None] | None:
    present = pd.Series(chunk).dropna()
    return None if present.empty else (present.take([0]), TextOrder.of(present))


def _read_times(sort_key: SortKey, caller: str, chunk: Any) -> NDArray[Any]:
    column = pd.Series(chunk)
    values = sort_key(column)
    unparsed = column[pd.isna(values) & column.notna().to_numpy()]
    if len(unparsed):
        raise _ambiguity_error(caller, unparsed)
    return values


def _ambiguity_error(caller: str, texts: pd.Series[Any]) -> DataError:
    return DataError(
        f"{caller}: the order of text such as {texts.iloc[0]!r} is "
        "ambiguous; convert the column with pandas.to_datetime(..., format=...), or "
        "dask.dataframe.to_datetime for dask DataFrames"
    )


# -- exact ranks ----------------------------------------------------------------------------------


class Bins(NamedTuple):
    """The histograms of all chunks of a column. Bins of different chunks may overlap."""

    lowest: NDArray[Any]  # the lowest value in each bin
    highest: NDArray[Any]
    sizes: Counts
    chunk: NDArray[np.intp]  # the chunk of each bin
    n_missing: Counts  # for each chunk

    def bound(self, ranks: ArrayLike) -> NDArray[Any]:
        """Return a lower and an upper bound for the value of each rank, shape (n_ranks, 2)."""
        ranks = np.clip(ranks, 0, self.sizes.sum() - 1)
        bounds = []
        for ends in (self.lowest, self.highest):
            order = np.argsort(ends)
            bounds.append(ends[order[self.sizes[order].cumsum().searchsorted(ranks, "right")]])
        return np.column_stack(bounds)


def select_ranks(
    values: ChunkedColumn, get_ranks: Callable[[int], ArrayLike]
) -> tuple[NDArray[Any], Bins]:
    """Return the values of some ranks, and bins in which no other value is mixed with them.

    ``get_ranks`` is given the number of values that are not missing. Each pass refines the bins
    between the bounds from the pass before. Two or three passes are usual.
    """
    n_quantiles = int(np.clip(_N_QUANTILES // len(values.lengths), *_CHUNK_QUANTILES))
    bounds = None
    while True:
        by_chunk = values.summarize(partial(_bin_chunk, bounds, n_quantiles))
        lowest, highest, sizes, n_missing = zip(*by_chunk, strict=True)
        chunk = np.repeat(np.arange(len(sizes)), list(map(len, sizes)))
        bins = Bins._make([*map(np.hstack, (lowest, highest, sizes)), chunk, np.array(n_missing)])
        if not len(chunk):
            raise DataError("train_test_split: the data has no rows")
        earlier = bounds
        bounds = bins.bound(get_ranks(int(bins.sizes.sum())))
        is_within_bounds = (bins.highest >= bounds[:, :1]) & (bins.lowest <= bounds[:, 1:])
        if not np.any(is_within_bounds & (bins.lowest < bins.highest)):
            return bounds[:, 0], bins
        if earlier is not None and np.any((bounds < earlier[:, :1]) | (bounds > earlier[:, 1:])):
            raise DataError(
                "train_test_split: the times or groups differ each time they are read: persist "
                "the data, or write it to files, before you split it"
            )


def _bin_chunk(
    bounds: NDArray[Any] | None, n_quantiles: int, chunk: NDArray[Any]
) -> tuple[NDArray[Any], NDArray[Any], Counts, int]:
    """Give a bin to each bound, to quantiles between the bounds, and to each gap between those."""
    values = np.sort(chunk[~pd.isna(chunk)])
    windows = [values]
    if bounds is not None:
        windows = [*bounds, *(values[start:stop] for start, stop in values.searchsorted(bounds))]
    pivots = np.concatenate([window[:: len(window) // n_quantiles + 1] for window in windows])
    cuts = values.searchsorted(pivots, "left"), values.searchsorted(pivots, "right")
    edges = np.unique(np.hstack([0, *cuts, len(values)]))
    return values[edges[:-1]], values[edges[1:] - 1], np.diff(edges), len(chunk) - len(values)


def compute_thresholds(
    values: ChunkedColumn, fractions: tuple[float, float], argument: str
) -> tuple[list[Any], Bins]:
    """Return the thresholds (low, high) that split ``values`` closest to the given fractions.

    Rows with a value <= low form the training set, and rows with a value > high the test set. Equal
    values therefore stay together, and neither set is empty. ``fractions`` is (test, train).
    """
    test, train = fractions

    def get_ranks(n_rows: int) -> NDArray[np.floating[Any]]:
        return np.round(np.multiply([train, 1.0 - test], n_rows), 6)

    quantiles, bins = select_ranks(values, get_ranks)
    if bins.lowest.min() == bins.highest.max():
        raise DataError(
            f"train_test_split({argument}): the column has only one value, and rows with equal "
            "values stay together; use a column with more distinct values"
        )
    n_rows = int(bins.sizes.sum())
    thresholds = []
    for value, n_wanted in zip(quantiles, get_ranks(n_rows), strict=True):
        is_below = bins.highest < value
        n_below = bins.sizes[is_below].sum()
        n_up_to = bins.sizes[bins.highest <= value].sum()
        is_previous_closer = n_below > 0 and n_wanted - n_below <= n_up_to - n_wanted
        takes_previous = is_previous_closer or n_up_to == n_rows
        thresholds.append(bins.highest[is_below].max() if takes_previous else value)
    return thresholds, bins


# -- groups ---------------------------------------------------------------------------------------


def hash_groups(chunk: Any, seed: int) -> NDArray[np.uint64]:
    """Hash each row's group label to a number that is consistent across partitions."""
    codes, categories = factorize(pd.Series(chunk))
    names = pd.Series([*map(category_name, categories.tolist()), "<missing>"], dtype=object)
    # Missing labels have the code -1, which selects the last name. It cannot be None, for which
    # pandas returns the highest hash, whatever the seed.
    hashes = pd.util.hash_pandas_object(names, index=False, hash_key=f"{seed:016}")
    return np.asarray(hashes, np.uint64)[codes]


@dataclass(frozen=True)
class LowestHashes:
    """The lowest distinct hashes of a column, in order. Any others are taken to be as dense."""

    hashes: NDArray[np.uint64]

    @classmethod
    def of_column(cls, hashes: ChunkedColumn) -> LowestHashes:
        """Read a column in one pass."""
        total = add_in_tree(hashes.map(cls._of_chunk).array.to_delayed().tolist())
        lowest: LowestHashes = compute_tasks([total], hashes.is_local)[0]
        return lowest

    @classmethod
    def _of_chunk(cls, hashes: NDArray[np.uint64]) -> LowestHashes:
        return cls(np.sort(pd.unique(hashes))[: _MAX_COUNTED_GROUPS + 1].copy())

    def __add__(self, other: LowestHashes) -> LowestHashes:
        return self._of_chunk(np.append(self.hashes, other.hashes))

    @property
    def n_groups(self) -> int:
        """The number of distinct hashes in the column."""
        n_kept = len(self.hashes)
        return n_kept if n_kept <= _MAX_COUNTED_GROUPS else n_kept * 2**64 // int(self.hashes[-1])

    def get_limit(self, n_groups: int) -> np.uint64:
        """Return the hash up to which there are ``n_groups`` groups."""
        if n_groups < len(self.hashes):
            return np.uint64(self.hashes[n_groups - 1])
        return np.uint64((2**64 - 1) * n_groups // self.n_groups)
