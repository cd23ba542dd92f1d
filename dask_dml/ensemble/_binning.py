"""Binning: maps feature values to small integers, using thresholds learned from a subsample."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain
from operator import call
from types import MappingProxyType
from typing import Any, Self

import dask.array as da
import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._call.runtime.party_sums import KEPT, PartySums
from dask_dml._data.blocks.block_source import (
    ArraySource,
    DaskSource,
    Source,
    merge_column_blocks,
)
from dask_dml._data.collections.chunking import MIN_PARTS, choose_part_bytes
from dask_dml._data.collections.compute import snapshot_function
from dask_dml._data.values.targets import TargetKind, check_offset
from dask_dml._distributed.locality import read_small_bytes
from dask_dml._engine.data_summary import DataSummary, DataSummaryQuery, TargetSummaryPhase
from dask_dml._engine.miscalculation import check_sampled_rows, is_malformed
from dask_dml._engine.query import Block, Query
from dask_dml._math import kernels
from dask_dml._math.matrix.operations import (
    BlockMatrix,
    Csr,
    as_csr,
    check_structure,
    design_blocks,
    empty_csr,
    is_csr,
    matrix_nbytes,
    stack_mixed_rows,
    take_rows,
)
from dask_dml._math.matrix.sampling import is_sampled
from dask_dml._utils.arrays import weights_or_ones
from dask_dml._utils.batches import batch_slices, even_edges
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.resources import n_cores
from dask_dml._utils.serialization import check_arrays, get_fields, require
from dask_dml._utils.typing import Array
from dask_dml.ensemble._thresholds import BinSettings, learn_thresholds
from dask_dml.errors import DataError

_Mask = NDArray[np.bool_]
# Tells for each row whether it is for training or for validation; see `Holdout`.
ReadParts = Callable[[BlockMatrix], NDArray[np.int64]]

# Bin thresholds are computed from a subsample of at most this many rows and this many bytes.
_SAMPLE_ROWS = 200_000
_SAMPLE_BYTES = 256_000_000
_MIN_SPARSE_SAMPLE_ROWS = 50_000
# A warm start warns about a feature if more than this fraction of its bins would be new.
_NEW_BINS_FRACTION = 0.2
_MAX_CATEGORIES = 65_535
_WORD_BITS = 64
# At most this many rows and values are binned at a time, so that they stay in the CPU cache.
_PIECE_ROWS = 2048
_PIECE_VALUES = 2**17
# A block has at most this many rows times outputs. Training keeps about 20 bytes for each.
_MAX_BLOCK_PREDICTIONS = 2**21
# When work is divided, a row counts as this many bytes on top of its bins.
_ROW_OVERHEAD_BYTES = 33
# In-memory data is split into large blocks, because every block adds overhead to every tree node.
# We still make up to `_MIN_BLOCKS`, so that several threads or workers can share the work, as long
# as each gets `_MIN_BLOCK_VALUES` values.
_BLOCK_ROWS = 2**17
_MIN_BLOCKS = 4
_MIN_BLOCK_VALUES = 500_000


@dataclass(frozen=True, slots=True)
class BinningSample:
    """A subsample of shape (m, p), and all the categories of each categorical feature."""

    rows: Any  # a float array, or a CSR array for sparse data
    categories: tuple[Array, ...]
    n_rows: int  # number of samples with a positive weight, whether drawn or not
    classes: NDArray[np.generic]  # those of all samples; empty for regression

    @property
    def is_malformed(self) -> bool:
        return is_malformed(self.rows)

    def __add__(self, other: Self) -> Self:
        # Like NaN, malformed rows spread to the total, where `SampleRows.finish` reports them.
        if self.is_malformed or other.is_malformed:
            return self if self.is_malformed else other
        rows = stack_mixed_rows([self.rows, other.rows])
        pairs = zip(self.categories, other.categories, strict=True)
        categories = tuple(np.union1d(first, second) for first, second in pairs)
        classes = np.union1d(self.classes, other.classes)
        return type(self)(rows, categories, self.n_rows + other.n_rows, classes)

    @property
    def n_outputs(self) -> int:
        """How many raw predictions a model has for each sample."""
        return len(self.classes) if len(self.classes) > 2 else 1

    @property
    def nbytes(self) -> int:
        return matrix_nbytes(self.rows) + sum(values.nbytes for values in self.categories)


@dataclass(frozen=True, slots=True)
class SampleRows(Query[BinningSample]):
    """Draws the subsample from which bin thresholds are computed.

    Whether a row is drawn depends only on the seed and on its index in the whole dataset. Rows of
    zero weight are left out. The classes are listed too, since they limit the length of a block.
    """

    row_chunks: tuple[int, ...]
    categories: tuple[int, ...]  # indices of the categorical features
    seed: int
    target_kind: TargetKind = TargetKind.NONE

    reads = frozenset({"X", "y", "sample_weight"})
    is_bulky = True
    returns_missing_values = True

    def __call__(self, block: Block) -> BinningSample:
        X = check_sparse(block.X)
        n_rows, n_columns = block.X.shape
        has_weight, is_drawn = self.draw(block, n_rows, count_sample_rows(n_columns, is_csr(X)))
        # Categories are collected from all rows, since the subsample may miss rare ones.
        seen_values = tuple(np.unique(as_floats(X[:, [c]])[has_weight]) for c in self.categories)
        drawn_rows = _as_sample(take_rows(X, np.flatnonzero(is_drawn)))
        n_weighted = int(np.count_nonzero(has_weight))
        return BinningSample(drawn_rows, seen_values, n_weighted, self._list_classes(block))

    def draw(self, block: Block, n_rows: int, max_rows: int) -> tuple[_Mask, _Mask]:
        """Return which of a block's rows have a weight, and which of those are drawn."""
        weight = block.sample_weight
        first_row = sum(self.row_chunks[: block.number])
        is_drawn = is_sampled(first_row, n_rows, max_rows / sum(self.row_chunks), self.seed)
        # Weights of the wrong shape are ignored here; the data summary reports them later.
        has_weight = weight > 0 if np.shape(weight) == (n_rows,) else np.ones(n_rows, np.bool_)
        return has_weight, is_drawn & has_weight

    def _list_classes(self, block: Block) -> NDArray[np.generic]:
        if self.target_kind is not TargetKind.CLASSES:
            return np.empty(0)
        summary, _ = TargetSummaryPhase(self.target_kind)(block, None)
        return np.asarray(summary.classes)

    def finish(self, total: BinningSample) -> BinningSample:
        check_sampled_rows(total.rows)
        return total

    @property
    def what(self) -> str:
        return "rows sampled for bin thresholds"


def count_sample_rows(n_columns: int, is_sparse: bool) -> int:
    """Return about how many rows are drawn from a long table."""
    n_rows = min(_SAMPLE_ROWS, _SAMPLE_BYTES // (8 * n_columns))
    return max(n_rows, _MIN_SPARSE_SAMPLE_ROWS) if is_sparse else n_rows


def scale_to_sample(min_samples_leaf: int, n_drawn: int, n_rows: int) -> int:
    """Return the number of drawn rows that stands for `min_samples_leaf` of all ``n_rows``."""
    return max(min_samples_leaf * n_drawn // max(n_rows, 1), 1)


def count_binning_sample(sums: PartySums, query: SampleRows) -> BinningSample:
    """Have parties count the subsample on a grid, and make up one with the same distributions."""
    sums.keep(query)
    statistics = sums.describe_columns(_get_sampled_rows)
    rows = sums.make_sample(statistics, sum(query.row_chunks), _get_sampled_rows)
    return replace(sums.total(_leave_out_rows), rows=rows)


def _get_sampled_rows(block: Block) -> BlockMatrix:
    rows: BlockMatrix = block.kept[KEPT].rows
    return rows


def _leave_out_rows(block: Block) -> BinningSample:
    sample: BinningSample = block.kept[KEPT]
    return replace(sample, rows=np.empty((0, sample.rows.shape[1])))


def check_sparse(X: BlockMatrix) -> Any:
    """Return a sparse block in canonical form after checking its indices, and others unchanged."""
    if not is_csr(X):
        return X
    check_structure(X)
    return as_csr(X)


def _as_sample(X: BlockMatrix) -> Any:
    """Convert rows to a dense float array, unless they are sparse."""
    return X if is_csr(X) else _as_kernel_floats(X)


def _as_kernel_floats(X: BlockMatrix) -> NDArray[Any]:
    """Like `as_floats`, but keep float32, which takes half as long to copy, send and sort."""
    is_float32 = isinstance(X, np.ndarray) and X.dtype == np.float32
    return np.ascontiguousarray(X) if is_float32 else as_floats(X)


def as_floats(X: BlockMatrix) -> Array:
    """Convert a block of any format to a dense float64 matrix."""
    if isinstance(X, np.ndarray):
        return np.ascontiguousarray(X, np.float64)
    # Each part is copied, because `design_blocks` reuses its buffer.
    parts = (part.copy() for _, part in design_blocks(X, X.shape[1], center=None))
    return np.concatenate([np.empty((0, X.shape[1])), *parts])  # The block may be empty.


@dataclass(frozen=True)
class BinLayout:
    """What the kernels need to know about p binned features; see `_math/kernels/trees/layout.h`."""

    n_narrow: int  # number of features whose bin index fits in one byte
    offsets: NDArray[np.int64]  # index of each feature's first bin, then the total number of bins
    zero_bins: NDArray[np.int64]  # the bin of the value 0, shape (p,)
    is_category: NDArray[np.uint8]  # shape (p,)

    @cached_property
    def n_words(self) -> NDArray[np.int64]:
        """For each feature, the number of 64-bit words in a bitset with one bit per bin."""
        n_words: NDArray[np.int64] = (np.diff(self.offsets) + _WORD_BITS - 1) // _WORD_BITS
        return n_words

    @cached_property
    def max_bins(self) -> int:
        """The largest number of bins of a feature."""
        return int(np.diff(self.offsets).max())

    @property
    def max_words(self) -> int:
        """How many 64-bit words a bitset needs to have a bit for each bin of any one feature."""
        return math.ceil(self.max_bins / _WORD_BITS)

    def take(self, features: NDArray[np.int64]) -> Self:
        """Return the layout of data that has only the given features, in ascending order."""
        return type(self)(
            n_narrow=int(np.count_nonzero(features < self.n_narrow)),
            offsets=np.append(0, (self.offsets[features + 1] - self.offsets[features]).cumsum()),
            zero_bins=self.zero_bins[features],
            is_category=self.is_category[features],
        )

    def read_feature(self, bins: Any, feature: int) -> NDArray[np.intp]:
        """Return each row's bin of one feature."""
        if not isinstance(bins, np.ndarray):
            return np.asarray(bins[:, [feature]].toarray()[:, 0] ^ self.zero_bins[feature])
        if feature < self.n_narrow:
            return bins[:, feature].astype(np.intp)
        low_byte = 2 * feature - self.n_narrow
        return bins[:, low_byte] + kernels.NARROW_BINS * bins[:, low_byte + 1].astype(np.intp)

    def densify(self, bins: Any) -> NDArray[np.uint8]:
        """Convert binned data to the dense format."""
        if isinstance(bins, np.ndarray):
            return bins
        # Sparse data stores each bin XOR its feature's zero bin, which is undone here.
        return np.asarray(bins.toarray() ^ self.zero_bins.astype(np.uint8))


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
    # categories. See `_pad_thresholds` for the layout.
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
        fewer_bins: Mapping[int, int] = MappingProxyType({}),
    ) -> Self:
        """Compute bin thresholds such that each bin holds about the same number of samples.

        A fraction of the thresholds can instead be spaced evenly, which resolves long tails.
        ``categories`` has the indices of the categorical features, and ``sample.categories`` their
        values, each of which gets a bin. Raises DataError if a feature has too many of them.
        ``fewer_bins`` has lower limits for some features. One with a single bin is left out.
        """
        n_drawn = sample.rows.shape[0]
        min_samples = scale_to_sample(min_samples_leaf, n_drawn, sample.n_rows)
        settings = BinSettings(n_drawn, max_bins, min_samples, equal_width_fraction)
        thresholds = learn_thresholds(sample.rows, settings)
        for column, values in zip(categories, sample.categories, strict=True):
            thresholds[column] = values[~np.isnan(values)] + 0.0  # This turns -0.0 into 0.0.
        for column, n_bins in fewer_bins.items():
            fine = thresholds.pop(column, ())
            if n_bins > 1 and len(fine):
                kept = np.unique(np.arange(1, n_bins) * len(fine) // n_bins)
                thresholds[column] = np.take(fine, kept)
        return cls.from_thresholds(thresholds, [c for c in categories if c in thresholds], names)

    @classmethod
    def from_thresholds(
        cls, thresholds: dict[int, Array], categories: Collection[int], names: Sequence[str]
    ) -> Self:
        """Lay out the thresholds or categories of each column as the arrays that kernels read."""
        for column in categories:
            if len(thresholds[column]) > _MAX_CATEGORIES:
                raise DataError(
                    f"column {names[column]!r} has {len(thresholds[column]):,} categories, "
                    f"but trees support at most {_MAX_CATEGORIES:,}: merge rare categories, or "
                    "remove the column from categorical_features"
                )
        thresholds = thresholds or {0: np.empty(0)}  # The kernels need at least one feature.
        columns = np.array(sorted(thresholds), np.int64)
        is_category = np.isin(columns, list(categories))
        # A numeric feature has one more bin than it has thresholds, and a categorical feature has
        # one bin per category. Both have an additional bin for missing values.
        n_thresholds = np.array([len(thresholds[column]) for column in columns.tolist()], np.int64)
        sizes = n_thresholds + np.where(is_category, 1, 2)
        order = np.argsort(sizes > kernels.NARROW_BINS, kind="stable")  # one-byte features first
        padded = [_pad_thresholds(thresholds[column]) for column in columns[order].tolist()]
        return cls(
            columns=columns[order],
            sizes=sizes[order],
            is_category=is_category[order].astype(np.uint8),
            edges=np.concatenate([np.empty(0), *padded]),
            starts=np.cumsum([0, *map(len, padded)], dtype=np.int64),
            n_features=len(names),
        )

    def take(self, columns: NDArray[np.intp]) -> Self | None:
        """Return the binner of some ascending columns of X, or None if it has none of them."""
        is_kept = np.isin(self.columns, columns)
        if not is_kept.any():
            return None
        lengths = np.diff(self.starts)
        return type(self)(
            columns=np.searchsorted(columns, self.columns[is_kept]),
            sizes=self.sizes[is_kept],
            is_category=self.is_category[is_kept],
            edges=self.edges[np.repeat(is_kept, lengths)],
            starts=np.append(0, lengths[is_kept].cumsum()),
            n_features=len(columns),
        )

    def __getstate__(self) -> object:
        # Leaving out the cached `layout` makes sure that an unpickled binner is checked.
        return get_fields(self)

    def _check(self) -> None:
        """Raise ValueError unless every value falls into one of the bins that ``sizes`` counts."""
        columns = self.columns
        sizes = self.sizes
        starts = self.starts
        p = len(self.columns)
        check_arrays(np.int64, (p,), columns=columns, sizes=sizes)
        check_arrays(np.uint8, (p,), is_category=self.is_category)
        check_arrays(np.int64, (p + 1,), starts=starts)
        require(p > 0 and len(np.unique(columns)) == p, "columns")
        require(columns.min() >= 0 and columns.max() < self.n_features, "columns")

        # A numeric feature has two bins more than thresholds, and a categorical one has one more.
        n_thresholds = sizes - 2 + self.is_category
        is_wide = sizes > kernels.NARROW_BINS
        require(self.is_category.max() <= 1 and sizes.max() <= _MAX_CATEGORIES + 1, "sizes")
        require(sizes.min() >= 1 and n_thresholds.min() >= 0, "sizes")
        are_wide_features_last = (is_wide[1:] >= is_wide[:-1]).all()
        require(are_wide_features_last, "sizes")

        self._check_padding(n_thresholds)

    def _check_padding(self, n_thresholds: NDArray[Any]) -> None:
        """Require that each feature's thresholds are padded with NaN to a length of 2^k - 1."""
        starts = self.starts
        _, bit_lengths = np.frexp(n_thresholds)  # NumPy has no `bit_length`.
        n_padded = (1 << bit_lengths.astype(np.int64)) - 1
        require(np.array_equal(starts, np.append(0, n_padded.cumsum())), "starts")
        check_arrays(np.float64, (starts[-1],), edges=self.edges)
        is_padding = np.arange(starts[-1]) >= np.repeat(starts[:-1] + n_thresholds, n_padded)
        require(np.array_equal(np.isnan(self.edges), is_padding), "edges")

    @cached_property
    def layout(self) -> BinLayout:
        """The description of the binned data that the kernels need.

        The kernels that grow trees rely on the bins to fit it. It is therefore given out only for a
        well-formed binner, wherever that came from.
        """
        self._check()
        p = len(self.columns)
        feature_of_edge = np.repeat(np.arange(p), np.diff(self.starts))
        n_negative = np.bincount(feature_of_edge[self.edges < 0], minlength=p)
        n_zero = np.bincount(feature_of_edge[self.edges == 0], minlength=p)
        # The bin of the value 0 follows the bin of missing values and those of negative thresholds.
        # If 0 is not among a feature's categories, it counts as missing.
        is_zero_missing = (self.is_category > 0) & (n_zero == 0)
        zero_bins = np.where(is_zero_missing, 0, n_negative + 1)
        n_narrow = int(np.count_nonzero(self.sizes <= kernels.NARROW_BINS))
        offsets = np.append(0, self.sizes.cumsum()).astype(np.int64)
        return BinLayout(n_narrow, offsets, zero_bins.astype(np.int64), self.is_category)

    @property
    def width(self) -> int:
        """Number of bytes per binned sample: two per feature, or one if it has up to 256 bins."""
        return 2 * len(self.columns) - self.layout.n_narrow

    def keeps_sparse(self, X: BlockMatrix) -> bool:
        """Whether X is sparse and stays so when binned, which needs one byte per feature."""
        return is_csr(X) and self.width == len(self.columns)

    def __call__(self, X: BlockMatrix, n_threads: int = 1) -> Any:
        """Return the bin of each value of X, as a matrix of bytes, which may be sparse if X is."""
        if X.shape[1] != self.n_features:
            raise DataError(
                f"a block of X has {format_count(X.shape[1], 'column')}, not {self.n_features}"
            )
        X = check_sparse(X)
        if self.keeps_sparse(X):
            return self._bin_sparse(X)
        return self._bin_dense(X, n_threads)

    def _bin_sparse(self, X: Csr) -> Csr:
        X = X[:, self.columns]
        stored = np.empty(X.nnz, np.uint8)
        features = X.indices.astype(np.int64)
        kernels.map_stored_values_to_bins(X.data.astype(np.float64), features, self, stored)
        # After this XOR, the values in the zero bin are 0, and need not be stored.
        stored ^= self.layout.zero_bins.astype(np.uint8)[features]
        bins = scipy.sparse.csr_array((stored, X.indices, X.indptr), shape=X.shape)
        bins.eliminate_zeros()
        return bins

    def _bin_dense(self, X: BlockMatrix, n_threads: int) -> NDArray[np.uint8]:
        """Bin a block of any format into a dense matrix, one batch of rows at a time."""
        bins = np.empty((X.shape[0], self.width), np.uint8)
        batch_size = min(_PIECE_ROWS, max(_PIECE_VALUES // X.shape[1], 1))

        def fill(batch: slice) -> None:
            kernels.map_to_bins(_as_kernel_floats(X[batch]), self, bins[batch])

        batches = batch_slices(len(bins), batch_size)
        if min(n_threads, len(batches)) > 1:
            with ThreadPoolExecutor(n_threads) as pool:
                list(pool.map(fill, batches))  # Reading the results raises the threads' errors.
        else:
            for batch in batches:
                fill(batch)
        return bins

    def find_new_values(self, other: Binner) -> NDArray[np.intp]:
        """Return the columns of X in which many of ``other``'s bins lie outside all of ours."""
        # A threshold is new if it is outside the range of this binner's thresholds for its column.
        # `edges` is padded with NaN, which `fmin` and `fmax` ignore, and which is never new.
        lowest = np.full(self.n_features, np.inf)
        highest = np.full(self.n_features, -np.inf)
        our_columns = np.repeat(self.columns, np.diff(self.starts))
        np.fmin.at(lowest, our_columns, self.edges)
        np.fmax.at(highest, our_columns, self.edges)
        other_columns = np.repeat(other.columns, np.diff(other.starts))
        is_new = (other.edges < lowest[other_columns]) | (other.edges > highest[other_columns])

        # A category is new if this binner lacks it.
        for j in np.flatnonzero(other.is_category):
            n_categories = other.sizes[j] - 1  # One bin is for missing values.
            span = slice(other.starts[j], other.starts[j] + n_categories)
            our_categories = self.edges[our_columns == other.columns[j]]
            is_new[span] = ~np.isin(other.edges[span], our_categories)

        n_new = np.bincount(other_columns, weights=is_new, minlength=self.n_features)
        n_all = np.bincount(
            other_columns, weights=~np.isnan(other.edges), minlength=self.n_features
        )
        return np.flatnonzero(n_new > _NEW_BINS_FRACTION * n_all)


def is_small_enough_to_fetch(n_outputs: int, binned: Source) -> bool:
    """Whether binned data may be fitted in the driver. A few bytes of it can be many rows."""
    if isinstance(binned, ArraySource):
        return True
    overhead_bytes = _ROW_OVERHEAD_BYTES * n_outputs * sum(binned.row_chunks)
    return sum(binned.block_nbytes) + overhead_bytes <= read_small_bytes()


def bin_source(
    source: Source, binner: Binner, n_outputs: int, read_parts: ReadParts | None = None
) -> Source:
    """Return a source whose blocks hold binned data instead of the raw features.

    In-memory data is binned immediately, and Dask collections are binned lazily. The offset and
    the parts travel with the weights; see `split_row_values`. The more outputs a model has, the
    shorter the blocks are.
    """
    names = tuple(f"bin{i}" for i in range(binner.width))
    max_rows = math.ceil(_MAX_BLOCK_PREDICTIONS / n_outputs)
    if isinstance(source, ArraySource):
        return _bin_in_memory(source, binner, names, max_rows, read_parts)
    assert isinstance(source, DaskSource)
    return _bin_lazily(source, binner, names, max_rows, read_parts)


def _bin_in_memory(
    source: ArraySource,
    binner: Binner,
    names: tuple[str, ...],
    max_rows: int,
    read_parts: ReadParts | None,
) -> Source:
    bins = binner(source.X, n_cores())
    weight = source.sample_weight
    if source.offset is not None or read_parts is not None:
        weight = _join_row_values(read_parts, weight, source.offset, source.X)
    chunks = _choose_row_chunks(
        n_rows=len(source.y), n_values=bins.size, max_rows=min(max_rows, _BLOCK_ROWS)
    )
    return replace(source, X=bins, sample_weight=weight, feature_names=names, row_chunks=chunks)


def _choose_row_chunks(n_rows: int, n_values: int, max_rows: int) -> tuple[int, ...]:
    """Divide in-memory data into blocks of about equal length, and return their lengths.

    No block has more than ``max_rows`` rows. For parallelism, short data is still divided into up
    to `_MIN_BLOCKS` blocks, as long as each gets enough values to be worth a task.
    """
    n_needed = math.ceil(n_rows / max_rows)
    n_worthwhile = max(n_values // _MIN_BLOCK_VALUES, 1)
    n_worthwhile = 2 ** (n_worthwhile.bit_length() - 1)  # rounded down to a power of two
    n_shares = min(_MIN_BLOCKS, n_worthwhile, n_rows)
    n_blocks = n_shares * math.ceil(n_needed / n_shares)  # so that a few threads get equal loads
    edges = even_edges(n_rows, n_blocks)
    return tuple(np.diff(edges).tolist())


def _bin_lazily(
    source: DaskSource,
    binner: Binner,
    names: tuple[str, ...],
    max_rows: int,
    read_parts: ReadParts | None,
) -> Source:
    """Return a source that bins each chunk when it is read."""
    if source.columns.n_parts > 1:
        source = merge_column_blocks(source, is_recut=False)
    (X,) = source.parts
    row_chunks = X.chunks[0]
    binned_row_bytes = float(binner.width)
    if binner.keeps_sparse(X._meta):  # Its CSR and CSC copies together are about as large as X.
        binned_row_bytes = sum(source.block_nbytes) / X.shape[0]
    min_parts = min(max(sum(row_chunks) // _BLOCK_ROWS, _MIN_BLOCKS), MIN_PARTS)
    row_cost_bytes = binned_row_bytes + _ROW_OVERHEAD_BYTES
    fair_rows = choose_part_bytes(sum(row_chunks) * row_cost_bytes, min_parts) / row_cost_bytes
    lazy_weight = _join_lazily(source, read_parts)
    return replace(
        source,
        parts=(map_to_bins(X, binner),),
        sample_weight=lazy_weight,
        feature_names=names,
        known_nbytes=tuple(n * binned_row_bytes for n in row_chunks),
        min_parts=min_parts,
        max_block_rows=min(fair_rows, max_rows),
    )


def map_to_bins(X: da.Array, binner: Binner) -> da.Array:
    """Lazily bin an array whose chunks have whole rows."""
    meta = np.empty((0, 0), np.uint8)
    if binner.keeps_sparse(X._meta):
        meta = empty_csr(0, meta.dtype)
    # `partial` hides the binner's fields from Dask, which would take a dataclass apart. The result
    # may be a task, and so is an argument of `call` instead of the function that is mapped.
    to_bins = snapshot_function(partial(binner))
    chunks = (X.chunks[0], (binner.width,))
    bins: da.Array = da.map_blocks(
        call, to_bins, X, token="bin", dtype=np.uint8, chunks=chunks, meta=meta
    )
    return bins


def _join_lazily(source: DaskSource, read_parts: ReadParts | None) -> Any:
    """Apply `_join_row_values` to each chunk, if there is more than the weights."""
    if source.offset is None and read_parts is None:
        return source.sample_weight
    (X,) = source.parts
    arguments = [(source.sample_weight, "i"), (source.offset, "i"), (read_parts and X, "ij")]
    pairs = ((array, None if array is None else index) for array, index in arguments)
    return da.blockwise(
        partial(_join_row_values, read_parts),
        "ik",
        *chain.from_iterable(pairs),
        new_axes={"k": 3 if read_parts else 2},
        concatenate=False,
        align_arrays=False,
        meta=np.empty((0, 0)),
    )


def _join_row_values(
    read_parts: ReadParts | None, weight: NDArray[Any] | None, offset: Any, X: Any
) -> Array:
    """Return the columns of `split_row_values`. Dask passes X in a list."""
    parts = [] if read_parts is None else [read_parts(X[0] if isinstance(X, list) else X)]
    n_rows = len(parts[0] if parts else offset)
    weight = weights_or_ones(weight, n_rows)
    offset = np.full(n_rows, np.nan) if offset is None else check_offset(offset, len(weight))
    return np.column_stack([weight, offset, *parts])


def split_row_values(columns: NDArray[Any] | None) -> tuple[Any, Array | None, Array | None]:
    """Return the weights, offset and parts of a binned block, given its ``sample_weight``.

    That array has these as its columns, as far as they are needed. Each result may be None.
    """
    if columns is None or columns.ndim == 1:
        return columns, None, None
    weight, offset, *parts = columns.T
    has_offset = not (parts and np.isnan(offset).all())
    return weight, np.array(offset) if has_offset else None, parts[0] if parts else None


@dataclass(frozen=True, slots=True)
class BinnedSummaryQuery(DataSummaryQuery):
    """Computes the `DataSummary` of binned data."""

    is_aggregate = True

    def __call__(self, block: Block) -> DataSummary:
        X = as_csr(block.X) if is_csr(block.X) else block.X
        weight, _, _ = split_row_values(block.sample_weight)
        plain = block._replace(X=X, sample_weight=weight)
        # A bare `super()` does not work in a dataclass with slots.
        return DataSummaryQuery.__call__(self, plain)


def _pad_thresholds(thresholds: Array) -> Array:
    """Pad the thresholds with NaN to a length of one less than a power of two."""
    n_padded = (1 << len(thresholds).bit_length()) - 1
    return np.append(thresholds, np.full(n_padded - len(thresholds), np.nan))
