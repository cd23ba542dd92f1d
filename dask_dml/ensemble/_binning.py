"""Bins: small whole numbers for the values of columns, by edges from a sample of all rows."""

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

# Rows from which edges are taken, and the most memory that they may fill.
_SAMPLE_ROWS, _SAMPLE_BYTES = 200_000, 256_000_000
_MOST_CATEGORIES = 65_535
_NARROW_BINS = 256
# Most rows and values that are converted together, so that they stay in a processor's cache.
_PIECE_ROWS, _PIECE_VALUES = 2048, 2**17
# Rows of a block in this process. Blocks are large, since each of them costs time for every node,
# but there are some for threads and workers to share.
_BLOCK_ROWS, _LEAST_BLOCKS = 500_000, 4
# Memory of a row beside its bins: its target as given and as encoded, and what growing trees keep
# for one output.
ROW_BYTES = 33


@dataclass(frozen=True, slots=True)
class SampledRows:
    """Rows (m, p) of a sample, and all categories of some columns."""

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
    """Draws rows at random; they depend on the seed and their numbers alone."""

    row_chunks: tuple[int, ...]
    categories: tuple[int, ...]  # numbers of the columns with categories
    seed: int

    reads = frozenset({"X"})
    is_bulky = True

    def __call__(self, block: Block) -> SampledRows:
        n_rows, n_columns = block.X.shape
        most = min(_SAMPLE_ROWS, _SAMPLE_BYTES // (8 * n_columns))
        first, total = sum(self.row_chunks[: block.number]), sum(self.row_chunks)
        ranks = rank_rows(np.arange(first, first + n_rows), self.seed)
        drawn = np.flatnonzero(ranks <= np.uint64(min(most / total, 1.0) * (2**64 - 2**11)))
        categories = tuple(np.unique(_as_sample(block.X[:, [c]])) for c in self.categories)
        return SampledRows(_as_sample(take_rows(block.X, drawn)), categories)

    @property
    def what(self) -> str:
        return "rows sampled for the edges of bins"


def _as_sample(X: Any) -> Array:
    """Return dense rows. Those of float32 stay so, which are sent and sorted in half the time."""
    return X if isinstance(X, np.ndarray) and X.dtype == np.float32 else as_floats(X)


def as_floats(X: Any) -> Array:
    """Return the rows of a block in any form as a dense matrix of float64."""
    if isinstance(X, np.ndarray):
        return np.ascontiguousarray(X, np.float64)
    parts = (part.copy() for part in design_blocks(X, X.shape[1], None))
    return np.concatenate([np.empty((0, X.shape[1])), *parts])  # a block may have no rows


@dataclass(frozen=True)
class Binner:
    """Puts the values of each column into bins; bin 0 is for missing values.

    Columns of up to 256 bins come first, and the others after them.
    """

    columns: NDArray[np.int64]  # number of each column in the table, shape (p,)
    sizes: NDArray[np.int64]  # number of bins of each column, shape (p,)
    is_category: NDArray[np.uint8]  # shape (p,)
    edges: Array  # edges of all columns, or values of categories; see `kernels.find_bins`
    starts: NDArray[np.int64]  # first edge of each column, and the number of all, shape (p + 1,)

    @classmethod
    def learn(
        cls, sample: SampledRows, categories: Collection[int], max_bins: int, names: Sequence[str]
    ) -> Self:
        """Choose edges of about equally many rows, given all categories of some columns.

        DataError says that a column has too many categories.
        """
        with ThreadPoolExecutor(n_cores()) as pool:
            edges = list(pool.map(lambda values: _find_edges(values, max_bins), sample.rows.T))
        for column, values in zip(categories, sample.categories, strict=True):
            edges[column] = values[~np.isnan(values)]
            if len(edges[column]) > _MOST_CATEGORIES:
                raise DataError(
                    f"column {names[column]!r} has {len(edges[column]):,} categories, and trees "
                    f"take {_MOST_CATEGORIES:,}: join rare ones, or leave the column out of "
                    "categorical_features"
                )
        is_category = np.isin(np.arange(len(edges)), list(categories))
        # Numbers have one bin more than edges, and all columns one for missing values.
        sizes = np.array([len(own) + 2 for own in edges]) - is_category
        order = np.argsort(sizes > _NARROW_BINS, kind="stable")
        filled = [_fill_up(edges[column]) for column in order]
        return cls(
            order.astype(np.int64),
            sizes[order].astype(np.int64),
            is_category[order].astype(np.uint8),
            np.concatenate([np.empty(0), *filled]),
            np.cumsum([0, *map(len, filled)]),
        )

    @property
    def n_narrow(self) -> int:
        """Number of columns whose bins take one byte."""
        return int(np.count_nonzero(self.sizes <= _NARROW_BINS))

    @property
    def offsets(self) -> NDArray[np.int64]:
        """First bin of each column among those of all columns, and the number of all."""
        return np.cumsum([0, *self.sizes])

    @property
    def width(self) -> int:
        """Number of bytes of a row."""
        return 2 * len(self.columns) - self.n_narrow

    def __call__(self, X: Any, n_threads: int = 1) -> NDArray[np.uint8]:
        """Return the bins of some rows, as `kernels` takes them."""
        if X.shape[1] != len(self.columns):  # compiled functions would read other memory
            raise DataError(f"a block of X has {X.shape[1]} columns, not {len(self.columns)}")
        from dask_dml.ensemble._kernels.bins import find_bins

        bins, n_narrow = np.empty((X.shape[0], self.width), np.uint8), self.n_narrow
        n_together = min(_PIECE_ROWS, max(_PIECE_VALUES // X.shape[1], 1))

        def fill(first: int) -> None:
            own = slice(first, first + n_together)
            edges = self.columns, self.edges, self.starts, self.is_category, n_narrow
            find_bins(as_floats(X[own]), *edges, bins[own])

        starts = range(0, len(bins), n_together)
        if min(n_threads, len(starts)) > 1:
            with ThreadPoolExecutor(n_threads) as pool:
                deque(pool.map(fill, starts), maxlen=0)
        else:
            deque(map(fill, starts), maxlen=0)
        return bins


def bin_source(source: Source, binner: Binner) -> Source:
    """Return blocks with bins in place of the features; in this process, all are computed."""
    names = tuple(f"bin{i}" for i in range(binner.width))
    if isinstance(source, ArraySource):
        n_rows = len(source.y)
        n_blocks = max(-(-n_rows // _BLOCK_ROWS), min(_LEAST_BLOCKS, n_rows))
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
    # A chunk of features, of at most 8 bytes each, is in memory while it is put into bins.
    read_nbytes = source.read_nbytes + 8.0 * X.shape[1] * max(X.chunks[0])
    return replace(
        source,
        parts=(bins,),
        feature_names=names,
        known_nbytes=tuple(float(n * (binner.width + ROW_BYTES)) for n in X.chunks[0]),
        read_nbytes=read_nbytes,
        fewest_parts=_LEAST_BLOCKS,
    )


def _find_edges(values: Array, max_bins: int) -> Array:
    """Return the edges between at most ``max_bins`` groups of about equally many values.

    A value of very many rows counts like a whole group, which leaves the other groups to the other
    values.
    """
    distinct, counts = np.unique(values[~np.isnan(values)], return_counts=True)
    distinct = distinct.astype(np.float64)  # an edge may lie between two neighbouring float32
    last = np.arange(len(distinct) - 1)
    if len(distinct) > max_bins:
        most = np.sort(counts)[::-1][:max_bins]
        # Size of a group if the first 0, 1, ... of these values have a group of their own.
        sizes = (counts.sum() - np.cumsum(most) + most) / np.arange(max_bins, 0, -1)
        weights = np.minimum(counts / sizes[np.argmax(most <= sizes)], 1.0)
        last = np.flatnonzero(np.diff(np.floor(np.cumsum(weights) - 0.5 * weights)))
    # An infinite value has an edge beside it, which is the largest finite number.
    with np.errstate(invalid="ignore"):
        return np.unique(np.nan_to_num(0.5 * distinct[last] + 0.5 * distinct[last + 1]))


def _fill_up(edges: Array) -> Array:
    """Add NaN until the number of edges is one less than a power of two."""
    n_all = (1 << len(edges).bit_length()) - 1
    return np.append(edges, np.full(n_all - len(edges), np.nan))
