"""Binning: maps feature values to small integers, using thresholds learned from a subsample."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cached_property, partial
from operator import call
from typing import Any, Self

import dask.array as da
import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._data.block_source import ArraySource, DaskSource, Source, merge_column_blocks
from dask_dml._data.compute import sent_once_if_large
from dask_dml._data.inputs import check_offset
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery
from dask_dml._engine.malformed import check_sampled_rows, is_malformed
from dask_dml._engine.query import Block, Query
from dask_dml._matrix.operations import (
    as_csr,
    describe_defect,
    design_blocks,
    empty_csr,
    is_csr,
    matrix_nbytes,
    stack_rows,
    take_rows,
)
from dask_dml._matrix.sampling import is_sampled
from dask_dml._utils.resources import n_cores
from dask_dml._utils.serialization import check_arrays, require
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

# Bin thresholds are computed from a subsample of at most this many rows and this many bytes.
_SAMPLE_ROWS = 200_000
_SAMPLE_BYTES = 256_000_000
_MIN_SPARSE_SAMPLE_ROWS = 50_000
_THREADED_ROWS = 10_000
# A warm start warns about a feature if more than this fraction of its bins would be new.
_NEW_BINS_FRACTION = 0.2
_MAX_CATEGORIES = 65_535
_NARROW_BINS = 256
_WORD_BITS = 64
# If a feature is zero in this fraction of the samples, each of its other bins gets at least this
# many samples. Otherwise, most bins of a vocabulary would hold a single document.
_SPARSE_FRACTION = 0.9
_SPARSE_BIN_SAMPLES = 3
# At most this many rows and values are binned at a time, so that they stay in the CPU cache.
_PIECE_ROWS = 2048
_PIECE_VALUES = 2**17
# In-memory data is split into large blocks, because every block adds overhead to every tree node.
# We still make up to `_MIN_BLOCKS`, so that several threads or workers can share the work, as long
# as each gets `_MIN_BLOCK_VALUES` values.
_BLOCK_ROWS = 500_000
_MIN_BLOCKS = 4
_MIN_BLOCK_VALUES = 500_000
# Memory that training needs per sample, in bytes, not counting the binned features. This covers the
# original target, the encoded target, and one output's raw prediction, gradients and sample index.
ROW_BYTES = 33


@dataclass(frozen=True, slots=True)
class BinningSample:
    """A subsample of shape (m, p), and all the categories of each categorical feature."""

    rows: Any  # a float array, or a CSR array for sparse data
    categories: tuple[Array, ...]
    n_rows: int  # number of samples with a positive weight, whether drawn or not

    def __add__(self, other: Self) -> Self:
        if is_malformed(self.rows) or is_malformed(other.rows):
            return self if is_malformed(self.rows) else other
        pairs = zip(self.categories, other.categories, strict=True)
        both = [self.rows, other.rows]
        rows = stack_rows([*map(as_csr, both)] if any(map(is_csr, both)) else both)
        return type(self)(rows, tuple(np.union1d(*p) for p in pairs), self.n_rows + other.n_rows)

    @property
    def nbytes(self) -> int:
        return matrix_nbytes(self.rows) + sum(each.nbytes for each in self.categories)


@dataclass(frozen=True, slots=True)
class SampleRows(Query[BinningSample]):
    """Draws the subsample from which bin thresholds are computed.

    Whether a row is drawn depends only on the seed and on its index in the whole dataset. Rows of
    zero weight are left out.
    """

    row_chunks: tuple[int, ...]
    categories: tuple[int, ...]  # indices of the categorical features
    seed: int

    reads = frozenset({"X", "sample_weight"})
    is_bulky = True

    def __call__(self, block: Block) -> BinningSample:
        X = _check_sparse(block.X)
        weight = block.sample_weight
        n_rows, n_columns = block.X.shape
        max_rows = min(_SAMPLE_ROWS, _SAMPLE_BYTES // (8 * n_columns))
        max_rows = max(max_rows, _MIN_SPARSE_SAMPLE_ROWS) if is_csr(X) else max_rows
        first = sum(self.row_chunks[: block.number])
        total = sum(self.row_chunks)
        is_drawn = is_sampled(first, n_rows, max_rows / total, self.seed)
        # Invalid weights are reported later, by the data summary.
        has_weight = weight > 0 if np.shape(weight) == (n_rows,) else np.ones(n_rows, np.bool_)
        categories = tuple(np.unique(as_floats(X[:, [c]])[has_weight]) for c in self.categories)
        rows = _as_sample(take_rows(X, np.flatnonzero(is_drawn & has_weight)))
        return BinningSample(rows, categories, int(np.count_nonzero(has_weight)))

    def finish(self, total: BinningSample) -> BinningSample:
        check_sampled_rows(total.rows)
        return total

    @property
    def what(self) -> str:
        return "rows sampled for bin thresholds"


def _check_sparse(X: Any) -> Any:
    """Return a sparse block in canonical form after checking its indices, and others unchanged."""
    if is_csr(X) and (defect := describe_defect(X)):
        raise DataError(f"X is not a valid CSR matrix: it has {defect}. Rebuild it")
    return as_csr(X) if is_csr(X) else X


def _as_sample(X: Any) -> Any:
    """Convert rows to a dense float array, unless they are sparse.

    Dense float32 input is not converted to float64, because it takes half as long to send and sort.
    """
    is_ready = is_csr(X) or (isinstance(X, np.ndarray) and X.dtype == np.float32)
    return X if is_ready else as_floats(X)


def as_floats(X: Any) -> Array:
    """Convert a block of any format to a dense float64 matrix."""
    if isinstance(X, np.ndarray):
        return np.ascontiguousarray(X, np.float64)
    parts = (part.copy() for part in design_blocks(X, X.shape[1], None))
    return np.concatenate([np.empty((0, X.shape[1])), *parts])  # The block may be empty.


@dataclass(frozen=True)
class BinLayout:
    """What the kernels need to know about the p features of binned data; see `_kernels`."""

    n_narrow: int  # number of features whose bin index fits in one byte
    offsets: NDArray[np.int64]  # index of each feature's first bin, then the total number of bins
    zero_bins: NDArray[np.int64]  # the bin of the value 0, shape (p,)
    is_category: NDArray[np.uint8]  # shape (p,)

    @cached_property
    def n_words(self) -> NDArray[np.int64]:
        """For each feature, the number of 64-bit words in a bitset with one bit per bin."""
        n_words: NDArray[np.int64] = -(-np.diff(self.offsets) // _WORD_BITS)
        return n_words

    @cached_property
    def max_bins(self) -> int:
        """The largest number of bins of a feature."""
        return int(np.diff(self.offsets).max())

    @property
    def max_words(self) -> int:
        """The largest of `n_words`."""
        return -(-self.max_bins // _WORD_BITS)

    def densify(self, bins: Any, columns: Any = slice(None)) -> NDArray[np.uint8]:
        """Convert binned data to the dense format. Sparse data may have only ``columns``."""
        if isinstance(bins, np.ndarray):
            return bins
        return np.asarray(bins.toarray() ^ self.zero_bins[columns].astype(np.uint8))


@dataclass(frozen=True)
class Binner:
    """Maps the values of each feature to bins. Bin 0 is reserved for missing values.

    Features that could never be split are left out. The other p are reordered so that those with at
    most 256 bins come first, and all arrays here follow that order. Do not rename the fields: their
    names are used as keys in saved models.
    """

    columns: NDArray[np.int64]  # column of X that each feature comes from, shape (p,)
    sizes: NDArray[np.int64]  # number of bins of each feature, shape (p,)
    is_category: NDArray[np.uint8]  # shape (p,)
    # Bin thresholds of all features, concatenated. For a categorical feature, these are its
    # categories. See `map_to_bins` for the layout.
    edges: Array
    # Feature j has the thresholds `edges[starts[j] : starts[j + 1]]`. The shape is (p + 1,).
    starts: NDArray[np.int64]
    n_features: int  # number of columns of X

    @classmethod
    def learn(
        cls,
        sample: BinningSample,
        categories: Collection[int],
        max_bins: int,
        names: Sequence[str],
        min_samples_leaf: int = 1,
        equal_width_fraction: float = 0.0,
    ) -> Self:
        """Compute bin thresholds such that each bin holds about the same number of samples.

        A fraction of the thresholds can instead be spaced evenly, which resolves long tails. The
        features listed in ``categories`` get one bin per category. Raises DataError if one of them
        has too many categories.
        """
        n_rows = sample.rows.shape[0]
        min_samples = max(min_samples_leaf * n_rows // max(sample.n_rows, 1), 1)
        values = _list_columns(sample.rows, min_samples)

        def compute(own: Array) -> Array | None:
            return _compute_bin_thresholds(own, n_rows, max_bins, min_samples, equal_width_fraction)

        # For short columns, threads would spend their time waiting for the GIL.
        is_long = n_rows >= _THREADED_ROWS and not is_csr(sample.rows)
        with ThreadPoolExecutor(n_cores() if is_long else 1) as pool:
            computed = zip(
                values, (pool.map if is_long else map)(compute, values.values()), strict=True
            )
            thresholds = {column: own for column, own in computed if own is not None}
        for column, known in zip(categories, sample.categories, strict=True):
            thresholds[column] = known[~np.isnan(known)] + 0.0  # This turns -0.0 into 0.0.
            if len(thresholds[column]) > _MAX_CATEGORIES:
                raise DataError(
                    f"column {names[column]!r} has {len(thresholds[column]):,} categories, "
                    f"but trees support at most {_MAX_CATEGORIES:,}: merge rare categories, or "
                    "remove the column from categorical_features"
                )
        thresholds = thresholds or {0: np.empty(0)}
        columns = np.array(sorted(thresholds), np.int64)
        is_category = np.isin(columns, list(categories))
        # A numeric feature has one more bin than it has thresholds, and a categorical feature has
        # one bin per category. Both have an additional bin for missing values.
        sizes = np.array([len(thresholds[c]) + 2 for c in columns.tolist()], np.int64) - is_category
        order = np.argsort(sizes > _NARROW_BINS, kind="stable")
        padded = [_pad_thresholds(thresholds[column]) for column in columns[order].tolist()]
        return cls(
            columns[order],
            sizes[order],
            is_category[order].astype(np.uint8),
            np.concatenate([np.empty(0), *padded]),
            np.cumsum([0, *map(len, padded)], dtype=np.int64),
            len(names),
        )

    def check(self) -> None:
        """Raise ValueError unless the kernels can use these arrays without going out of bounds."""
        columns = self.columns
        sizes = self.sizes
        starts = self.starts
        p = len(self.columns)
        check_arrays(np.int64, (p,), columns=columns, sizes=sizes)
        check_arrays(np.uint8, (p,), is_category=self.is_category)
        check_arrays(np.int64, (p + 1,), starts=starts)
        require(p > 0 and len(np.unique(columns)) == p, "columns")
        require(columns.min() >= 0 and columns.max() < self.n_features, "columns")
        n_thresholds = sizes - 2 + self.is_category
        is_wide = sizes > _NARROW_BINS
        require(self.is_category.max() <= 1 and sizes.max() <= _MAX_CATEGORIES + 1, "sizes")
        require(sizes.min() >= 1 and n_thresholds.min() >= 0, "sizes")
        require((is_wide[1:] >= is_wide[:-1]).all(), "sizes")
        lengths = (1 << np.frexp(n_thresholds)[1].astype(np.int64)) - 1
        require(np.array_equal(starts, np.append(0, lengths.cumsum())), "starts")
        check_arrays(np.float64, (starts[-1],), edges=self.edges)
        is_padding = np.arange(starts[-1]) >= np.repeat(starts[:-1] + n_thresholds, lengths)
        require(np.array_equal(np.isnan(self.edges), is_padding), "edges")

    @cached_property
    def layout(self) -> BinLayout:
        """The description of the binned data that the kernels need."""
        p = len(self.columns)
        features = np.repeat(np.arange(p), np.diff(self.starts))
        n_below, n_equal = (
            np.bincount(features[m], minlength=p) for m in (self.edges < 0, self.edges == 0)
        )
        zero_bins = np.where((self.is_category > 0) & (n_equal == 0), 0, n_below + 1)
        n_narrow = int(np.count_nonzero(self.sizes <= _NARROW_BINS))
        offsets = np.append(0, self.sizes.cumsum()).astype(np.int64)
        return BinLayout(n_narrow, offsets, zero_bins.astype(np.int64), self.is_category)

    @property
    def width(self) -> int:
        """Number of bytes per binned sample."""
        return 2 * len(self.columns) - self.layout.n_narrow

    def keeps_sparse(self, X: Any) -> bool:
        """Whether the binned form of X is sparse."""
        return is_csr(X) and self.width == len(self.columns)

    def __call__(self, X: Any, n_threads: int = 1) -> Any:
        """Bin the samples of X, in one of the two formats that are described in `_kernels`."""
        if X.shape[1] != self.n_features:  # The kernel would read out of bounds.
            raise DataError(f"a block of X has {X.shape[1]} columns, not {self.n_features}")
        if self.keeps_sparse(X := _check_sparse(X)):
            return self._bin_sparse(X)
        from dask_dml.ensemble._kernels.bins import map_to_bins

        bins = np.empty((X.shape[0], self.width), np.uint8)
        n_narrow = self.layout.n_narrow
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

    def _bin_sparse(self, X: Any) -> Any:
        from dask_dml.ensemble._kernels.bins import map_stored_values_to_bins

        X = X[:, self.columns]
        stored = np.empty(X.nnz, np.uint8)
        features = X.indices.astype(np.int64)
        thresholds = self.edges, self.starts, self.is_category
        map_stored_values_to_bins(X.data.astype(np.float64), features, *thresholds, stored)
        stored ^= self.layout.zero_bins.astype(np.uint8)[features]
        bins = scipy.sparse.csr_array((stored, X.indices, X.indptr), shape=X.shape)
        bins.eliminate_zeros()
        return bins

    def find_new_values(self, other: Binner) -> NDArray[np.intp]:
        """Return the columns of X in which many of ``other``'s bins lie outside all of ours."""
        lowest, highest = np.full((2, self.n_features), [[np.inf], [-np.inf]])
        own = np.repeat(self.columns, np.diff(self.starts))
        np.fmin.at(lowest, own, self.edges)
        np.fmax.at(highest, own, self.edges)
        columns = np.repeat(other.columns, np.diff(other.starts))
        is_new = (other.edges < lowest[columns]) | (other.edges > highest[columns])
        for j in np.flatnonzero(other.is_category):
            span = slice(other.starts[j], other.starts[j] + other.sizes[j] - 1)
            is_new[span] = ~np.isin(other.edges[span], self.edges[own == other.columns[j]])
        n_new, n_all = (
            np.bincount(columns, m, self.n_features) for m in (is_new, ~np.isnan(other.edges))
        )
        return np.flatnonzero(n_new > _NEW_BINS_FRACTION * n_all)


def bin_source(source: Source, binner: Binner) -> Source:
    """Return a source whose blocks hold binned data instead of the raw features.

    In-memory data is binned immediately, and Dask collections are binned lazily. An offset travels
    with the weights, as their second column; see `split_offset`.
    """
    names = tuple(f"bin{i}" for i in range(binner.width))
    if isinstance(source, ArraySource):
        bins = binner(source.X, n_cores())
        weight = source.sample_weight
        n_rows = len(source.y)
        if source.offset is not None:
            weight = _join_offset(source.offset, weight)
        n_useful = 2 ** (max(bins.size // _MIN_BLOCK_VALUES, 1).bit_length() - 1)
        n_blocks = max(-(-n_rows // _BLOCK_ROWS), min(_MIN_BLOCKS, n_useful, n_rows))
        chunks = tuple(np.diff(np.arange(n_blocks + 1) * n_rows // n_blocks).tolist())
        return replace(source, X=bins, sample_weight=weight, feature_names=names, row_chunks=chunks)
    assert isinstance(source, DaskSource)
    if source.columns.n_parts > 1:
        source = merge_column_blocks(source, is_recut=False)
    (X,) = source.parts
    lazy_weight = source.sample_weight
    rows = X.chunks[0]
    meta = np.empty((0, 0), np.uint8)
    row_bytes = float(binner.width)
    if binner.keeps_sparse(X._meta):  # Its CSR and CSC copies together are about as large as X.
        meta = empty_csr(0, meta.dtype)
        row_bytes = sum(source.block_nbytes) / X.shape[0]
    to_bins = sent_once_if_large(partial(binner))
    chunks = (rows, (binner.width,))
    bins = da.map_blocks(call, to_bins, X, token="bin", dtype=np.uint8, chunks=chunks, meta=meta)
    if source.offset is not None:
        options: Any = {"new_axis": 1, "chunks": (rows, (2,)), "meta": np.empty((0, 2))}
        lazy_weight = da.map_blocks(_join_offset, source.offset, lazy_weight, **options)
    # While a chunk is being binned, its raw values are also in memory, at up to 8 bytes each.
    raw_row_bytes = row_bytes if is_csr(meta) else 8.0 * X.shape[1]
    return replace(
        source,
        parts=(bins,),
        sample_weight=lazy_weight,
        feature_names=names,
        known_nbytes=tuple(n * (row_bytes + ROW_BYTES) for n in rows),
        read_nbytes=max(source.read_nbytes, raw_row_bytes * max(rows)),
        state_row_bytes=ROW_BYTES,
        min_parts=_MIN_BLOCKS,
    )


def _join_offset(offset: NDArray[Any], weight: NDArray[Any] | None) -> Array:
    weight = np.ones(len(offset)) if weight is None else weight
    return np.column_stack([weight, check_offset(offset, len(weight))])


def split_offset(columns: NDArray[Any] | None) -> tuple[Any, Array | None]:
    """Return the weights and the offset of a binned block, given its ``sample_weight``."""
    if columns is None or columns.ndim == 1:
        return columns, None
    return columns[:, 0], np.array(columns[:, 1])


@dataclass(frozen=True, slots=True)
class BinnedSummaryQuery(DataSummaryQuery):
    """Computes the `DataSummary` of binned data."""

    def __call__(self, block: Block) -> DataSummary:
        X = as_csr(block.X) if is_csr(block.X) else block.X
        plain = block._replace(X=X, sample_weight=split_offset(block.sample_weight)[0])
        return DataSummaryQuery.__call__(self, plain)


def _list_columns(rows: Any, min_samples: int) -> dict[int, Array]:
    """Return the values of each column. Of sparse rows, return only the stored values.

    Sparse columns with fewer than ``min_samples`` of those are left out.
    """
    if not is_csr(rows):
        return dict(enumerate(rows.T))
    by_columns = rows.tocsc()
    starts = by_columns.indptr
    used = np.flatnonzero(np.diff(by_columns.indptr) >= min_samples)
    return {c: by_columns.data[starts[c] : starts[c + 1]] for c in used.tolist()}


def _compute_bin_thresholds(
    values: Array, n_rows: int, max_bins: int, min_samples: int, equal_width_fraction: float
) -> Array | None:
    """Return thresholds that divide a feature's values into at most ``max_bins`` bins.

    ``values`` may lack some zeros of its ``n_rows`` samples. A very frequent value counts as
    exactly one full bin, so that the remaining bins are distributed evenly over the other values.
    Returns None if no split could put ``min_samples`` samples on each side.
    """
    n_zeros = n_rows - int(np.count_nonzero(values))
    ordered = np.sort(np.append(values, values.dtype.type(0)) if len(values) < n_rows else values)
    n_missing = len(ordered) - int(np.searchsorted(ordered, np.nan))
    ordered = ordered[: len(ordered) - n_missing]
    firsts = np.flatnonzero(np.append(len(ordered) > 0, ordered[1:] != ordered[:-1]))
    # We use float64, because a threshold may have to lie between two adjacent float32 values.
    distinct = ordered[firsts].astype(np.float64)
    counts = np.diff(firsts, append=len(ordered))
    counts[distinct == 0.0] = n_zeros
    if n_rows - max(n_missing, counts.max(initial=0)) < min_samples:
        return None
    if n_zeros >= _SPARSE_FRACTION * n_rows:
        max_bins = min(max_bins, 3 + (n_rows - n_zeros) // _SPARSE_BIN_SAMPLES)
    last = np.arange(len(distinct) - 1)
    if len(distinct) > max_bins:
        n_even = int(equal_width_fraction * max_bins)
        last = _divide_by_frequency(counts, max_bins - n_even)
        if n_even:
            finite = distinct[np.isfinite(distinct)]
            steps = np.arange(1, n_even + 1) / (n_even + 1)
            grid = (1.0 - steps) * finite[0] + steps * finite[-1]
            below = np.clip(np.searchsorted(distinct, grid) - 1, 0, len(distinct) - 2)
            last = np.union1d(last, below)
    # Each threshold is the midpoint of two adjacent values. If one of them is infinite, so is the
    # midpoint, and `nan_to_num` replaces it with a finite number.
    if len(distinct) and np.isinf(distinct[[0, -1]]).any():
        with np.errstate(invalid="ignore"):
            return np.unique(np.nan_to_num(0.5 * distinct[last] + 0.5 * distinct[last + 1]))
    return np.asarray(0.5 * distinct[last] + 0.5 * distinct[last + 1])


def _divide_by_frequency(counts: NDArray[np.intp], n_bins: int) -> NDArray[np.intp]:
    """Return the index of the last distinct value in every bin but the last."""
    top_counts = np.sort(counts)[::-1][:n_bins]
    # `sizes[k]` is the mean number of samples in the remaining bins, if each of the k most frequent
    # values gets a bin to itself.
    sizes = (counts.sum() - np.cumsum(top_counts) + top_counts) / np.arange(n_bins, 0, -1)
    weights = np.minimum(counts / sizes[np.argmax(top_counts <= sizes)], 1.0)
    return np.flatnonzero(np.diff(np.floor(np.cumsum(weights) - 0.5 * weights)))


def _pad_thresholds(thresholds: Array) -> Array:
    """Pad the thresholds with NaN to a length of one less than a power of two."""
    n_padded = (1 << len(thresholds).bit_length()) - 1
    return np.append(thresholds, np.full(n_padded - len(thresholds), np.nan))
