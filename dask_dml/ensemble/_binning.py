"""Binning: maps feature values to small integers, using thresholds learned from a subsample."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, Self, cast

import dask.array as da
import numpy as np
from numpy.typing import NDArray

from dask_dml._data.block_source import ArraySource, DaskSource, Source, merge_column_blocks
from dask_dml._engine.query import Block, Query
from dask_dml._matrix.operations import design_blocks, take_rows
from dask_dml._matrix.sampling import rank_rows
from dask_dml._utils.resources import n_cores
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

# Bin thresholds are computed from a subsample of at most this many rows and this many bytes.
_SAMPLE_ROWS, _SAMPLE_BYTES = 200_000, 256_000_000
_MAX_CATEGORIES = 65_535
_NARROW_BINS = 256
# At most this many rows and values are binned at a time, so that they stay in the CPU cache.
_PIECE_ROWS, _PIECE_VALUES = 2048, 2**17
# In-memory data is split into large blocks, because every block adds overhead to every tree node.
# We still make at least `_MIN_BLOCKS`, so that several threads or workers can share the work.
_BLOCK_ROWS, _MIN_BLOCKS = 500_000, 4
# Memory that training needs per sample, in bytes, not counting the binned features. This covers the
# original target, the encoded target, and one output's raw prediction, gradients and sample index.
ROW_BYTES = 33


@dataclass(frozen=True, slots=True)
class SampledRows:
    """A subsample of shape (m, p), and all the categories of each categorical feature."""

    rows: Array
    categories: tuple[Array, ...]

    def __add__(self, other: Self) -> Self:
        pairs = zip(self.categories, other.categories, strict=True)
        rows = np.concatenate([self.rows, other.rows])
        return type(self)(rows, tuple(np.union1d(*pair) for pair in pairs))

    @property
    def nbytes(self) -> int:
        return self.rows.nbytes + sum(each.nbytes for each in self.categories)


@dataclass(frozen=True, slots=True)
class SampleRows(Query[SampledRows]):
    """Draws the subsample from which bin thresholds are computed.

    Whether a row is drawn depends only on the seed and on its index in the whole dataset.
    """

    row_chunks: tuple[int, ...]
    categories: tuple[int, ...]  # indices of the categorical features
    seed: int

    reads = frozenset({"X"})
    is_bulky = True

    def __call__(self, block: Block) -> SampledRows:
        n_rows, n_columns = block.X.shape
        max_rows = min(_SAMPLE_ROWS, _SAMPLE_BYTES // (8 * n_columns))
        first, total = sum(self.row_chunks[: block.number]), sum(self.row_chunks)
        ranks = rank_rows(np.arange(first, first + n_rows), self.seed)
        drawn = np.flatnonzero(ranks <= np.uint64(min(max_rows / total, 1.0) * (2**64 - 2**11)))
        categories = tuple(np.unique(_as_sample(block.X[:, [c]])) for c in self.categories)
        return SampledRows(_as_sample(take_rows(block.X, drawn)), categories)

    @property
    def what(self) -> str:
        return "rows sampled for bin thresholds"


def _as_sample(X: Any) -> Array:
    """Convert rows to a dense float array.

    Dense float32 input is not converted to float64, because it takes half as long to send and sort.
    """
    return X if isinstance(X, np.ndarray) and X.dtype == np.float32 else as_floats(X)


def as_floats(X: Any) -> Array:
    """Convert a block of any format to a dense float64 matrix."""
    if isinstance(X, np.ndarray):
        return np.ascontiguousarray(X, np.float64)
    parts = (part.copy() for part in design_blocks(X, X.shape[1], None))
    return np.concatenate([np.empty((0, X.shape[1])), *parts])  # The block may be empty.


@dataclass(frozen=True)
class Binner:
    """Maps the values of each feature to bins. Bin 0 is reserved for missing values.

    The features are reordered so that those with at most 256 bins come first, and all arrays here
    follow that order. Do not rename the fields: their names are used as keys in saved models.
    """

    columns: NDArray[np.int64]  # column of X that each feature comes from, shape (p,)
    sizes: NDArray[np.int64]  # number of bins of each feature, shape (p,)
    is_category: NDArray[np.uint8]  # shape (p,)
    # Bin thresholds of all features, concatenated. For a categorical feature, these are its
    # categories. See `map_to_bins` for the layout.
    edges: Array
    # Feature j has the thresholds `edges[starts[j] : starts[j + 1]]`. The shape is (p + 1,).
    starts: NDArray[np.int64]

    @classmethod
    def learn(
        cls, sample: SampledRows, categories: Collection[int], max_bins: int, names: Sequence[str]
    ) -> Self:
        """Compute bin thresholds such that each bin holds about the same number of samples.

        The features listed in ``categories`` get one bin per category instead. Raises DataError if
        one of them has too many categories.
        """
        with ThreadPoolExecutor(n_cores()) as pool:
            bin_thresholds = list(
                pool.map(lambda values: _compute_bin_thresholds(values, max_bins), sample.rows.T)
            )
        for column, values in zip(categories, sample.categories, strict=True):
            bin_thresholds[column] = values[~np.isnan(values)]
            if len(bin_thresholds[column]) > _MAX_CATEGORIES:
                raise DataError(
                    f"column {names[column]!r} has {len(bin_thresholds[column]):,} categories, "
                    f"but trees support at most {_MAX_CATEGORIES:,}: merge rare categories, or "
                    "remove the column from categorical_features"
                )
        is_category = np.isin(np.arange(len(bin_thresholds)), list(categories))
        # A numeric feature has one more bin than it has thresholds, and a categorical feature has
        # one bin per category. Both have an additional bin for missing values.
        sizes = np.array([len(thresholds) + 2 for thresholds in bin_thresholds]) - is_category
        order = np.argsort(sizes > _NARROW_BINS, kind="stable")
        padded = [_pad_thresholds(bin_thresholds[column]) for column in order]
        return cls(
            order.astype(np.int64),
            sizes[order].astype(np.int64),
            is_category[order].astype(np.uint8),
            np.concatenate([np.empty(0), *padded]),
            np.cumsum([0, *map(len, padded)]),
        )

    @property
    def n_narrow(self) -> int:
        """Number of features whose bin index fits in one byte."""
        return int(np.count_nonzero(self.sizes <= _NARROW_BINS))

    @property
    def offsets(self) -> NDArray[np.int64]:
        """Index of each feature's first bin in a histogram, followed by the total bin count."""
        return np.cumsum([0, *self.sizes])

    @property
    def width(self) -> int:
        """Number of bytes per binned sample."""
        return 2 * len(self.columns) - self.n_narrow

    def __call__(self, X: Any, n_threads: int = 1) -> NDArray[np.uint8]:
        """Bin the samples of X, in the layout that is described in `_kernels`."""
        if X.shape[1] != len(self.columns):  # The kernel would read out of bounds.
            raise DataError(f"a block of X has {X.shape[1]} columns, not {len(self.columns)}")
        from dask_dml.ensemble._kernels.bins import map_to_bins

        bins, n_narrow = np.empty((X.shape[0], self.width), np.uint8), self.n_narrow
        batch_size = min(_PIECE_ROWS, max(_PIECE_VALUES // X.shape[1], 1))

        def fill(first: int) -> None:
            batch = slice(first, first + batch_size)
            arguments = self.columns, self.edges, self.starts, self.is_category, n_narrow
            map_to_bins(as_floats(X[batch]), *arguments, bins[batch])

        starts = range(0, len(bins), batch_size)
        if min(n_threads, len(starts)) > 1:
            with ThreadPoolExecutor(n_threads) as pool:
                deque(pool.map(fill, starts), maxlen=0)
        else:
            deque(map(fill, starts), maxlen=0)
        return bins


def bin_source(source: Source, binner: Binner) -> Source:
    """Return a source whose blocks hold binned data instead of the raw features.

    In-memory data is binned immediately, and Dask collections are binned lazily.
    """
    names = tuple(f"bin{i}" for i in range(binner.width))
    if isinstance(source, ArraySource):
        n_rows = len(source.y)
        n_blocks = max(-(-n_rows // _BLOCK_ROWS), min(_MIN_BLOCKS, n_rows))
        edges = np.arange(n_blocks + 1) * n_rows // n_blocks
        chunks = tuple(np.diff(edges).tolist())
        bins = binner(source.X, n_cores())
        return replace(source, X=bins, feature_names=names, row_chunks=chunks)
    assert isinstance(source, DaskSource)
    if source.columns.n_parts > 1:
        source = merge_column_blocks(source, is_recut=False)
    (X,) = source.parts
    chunks, meta = (X.chunks[0], (binner.width,)), np.empty((0, 0), np.uint8)
    bins = da.map_blocks(cast(Any, binner), X, dtype=np.uint8, chunks=chunks, meta=meta)
    # While a chunk is being binned, its raw values are also in memory, at up to 8 bytes each.
    read_nbytes = source.read_nbytes + 8.0 * X.shape[1] * max(X.chunks[0])
    return replace(
        source,
        parts=(bins,),
        feature_names=names,
        known_nbytes=tuple(float(n * (binner.width + ROW_BYTES)) for n in X.chunks[0]),
        read_nbytes=read_nbytes,
        min_parts=_MIN_BLOCKS,
    )


def _compute_bin_thresholds(values: Array, max_bins: int) -> Array:
    """Return thresholds that divide the values into at most ``max_bins`` equal-frequency bins.

    A very frequent value counts as exactly one full bin, so that the remaining bins are distributed
    evenly over the other values.
    """
    distinct, counts = np.unique(values[~np.isnan(values)], return_counts=True)
    # We use float64, because a threshold may have to lie between two adjacent float32 values.
    distinct = distinct.astype(np.float64)
    last = np.arange(len(distinct) - 1)
    if len(distinct) > max_bins:
        top_counts = np.sort(counts)[::-1][:max_bins]
        # `sizes[k]` is the mean number of samples in the remaining bins, if each of the k most
        # frequent values gets a bin to itself.
        sizes = (counts.sum() - np.cumsum(top_counts) + top_counts) / np.arange(max_bins, 0, -1)
        weights = np.minimum(counts / sizes[np.argmax(top_counts <= sizes)], 1.0)
        last = np.flatnonzero(np.diff(np.floor(np.cumsum(weights) - 0.5 * weights)))
    # Each threshold is the midpoint of two adjacent values. If one of them is infinite, so is the
    # midpoint, and `nan_to_num` replaces it with a finite number.
    with np.errstate(invalid="ignore"):
        return np.unique(np.nan_to_num(0.5 * distinct[last] + 0.5 * distinct[last + 1]))


def _pad_thresholds(thresholds: Array) -> Array:
    """Pad the thresholds with NaN to a length of one less than a power of two."""
    n_padded = (1 << len(thresholds).bit_length()) - 1
    return np.append(thresholds, np.full(n_padded - len(thresholds), np.nan))
