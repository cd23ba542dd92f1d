"""Counts of values on a grid that all blocks have in common, in place of a sample of their rows.

The points of the grid are floats with few significant bits, measured from the nearest of a few
*origins*. Outliers do not make it coarse, and it takes no list of edges, which would tell each
party about the values of the others.

See Masson et al. 2019, "DDSketch: a fast and fully-mergeable quantile sketch with relative-error
guarantees".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
import scipy.sparse
from numpy.typing import ArrayLike, NDArray

from dask_dml._math.matrix.categorical import expand_codes
from dask_dml._math.matrix.operations import BlockMatrix, Csr, matrix_nbytes
from dask_dml._math.matrix.statistics import ColumnStatistics
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

# A value moves by at most 2**-GRID_BITS, or 0.1 %, of its distance from the nearest origin.
GRID_BITS = 10
_FLOAT_BITS = 53
CELL_BITS = 64 - _FLOAT_BITS + GRID_BITS  # with the sign and the exponent
_BATCH_BYTES = 2**21  # Counting takes about ten times as much memory.


def _to_cells(values: ArrayLike, n_bits: int) -> NDArray[np.uint64]:
    n_dropped = _FLOAT_BITS - n_bits
    half = np.uint64(1 << (n_dropped - 1))
    return (np.asarray(values, np.float64).view(np.uint64) + half) >> np.uint64(n_dropped)


def _from_cells(cells: NDArray[np.uint64], n_bits: int) -> Array:
    return (cells << np.uint64(_FLOAT_BITS - n_bits)).view(np.float64)


def round_to_grid(values: Array, origins: Sequence[float] = (), n_bits: int = GRID_BITS) -> Array:
    """Round each value's distance from 0, or from a nearer origin, to ``n_bits`` bits.

    Examples
    --------
    >>> round_to_grid(np.array([3.0, 2026.7]), n_bits=4).tolist()
    [3.0, 2048.0]
    >>> round_to_grid(np.array([3.0, 2026.7]), origins=[2020.0], n_bits=4).tolist()
    [3.0, 2026.5]
    """
    nearest = np.zeros(values.shape)
    for origin in origins:
        nearest[np.abs(values - origin) < np.abs(values - nearest)] = origin
    return nearest + _from_cells(_to_cells(values - nearest, n_bits), n_bits)


@dataclass(frozen=True)
class GridCounts:
    """How many values of each column are in each cell. Zeros and missing values are left out.

    The origins of a column are 0 and its *center*.
    """

    keys: NDArray[np.int64]  # ascending; their bits are the column, the origin, and the cell
    counts: NDArray[np.int64]
    n_columns: int

    @classmethod
    def of(cls, X: BlockMatrix, centers: Array) -> Self:
        """Count the values of a block."""
        n_rows = X.shape[0]
        batch_rows = max(n_rows * _BATCH_BYTES // max(matrix_nbytes(X), 1), 1)
        total = cls(np.empty(0, np.int64), np.empty(0, np.int64), len(centers))
        for batch in batch_slices(n_rows, batch_rows):
            stored = scipy.sparse.coo_array(expand_codes(X[batch]))
            stored.sum_duplicates()
            total += cls._of_values(stored.data, stored.col, centers)
        return total

    @classmethod
    def _of_values(cls, values: Array, columns: NDArray[np.int32], centers: Array) -> Self:
        distances = values - centers[columns]
        is_centered = np.abs(distances) < np.abs(values)
        cells = _to_cells(np.where(is_centered, distances, values), GRID_BITS).astype(np.int64)
        origins = 2 * columns.astype(np.int64) + is_centered
        keys = (origins << CELL_BITS) + cells
        return cls(*np.unique(keys[np.abs(values) > 0], return_counts=True), len(centers))

    def __add__(self, other: Self) -> Self:
        keys = np.append(self.keys, other.keys)
        order = np.argsort(keys, kind="stable")  # This is quick on two sorted runs.
        starts = np.flatnonzero(np.diff(keys[order], prepend=-1))
        counts = np.add.reduceat(np.append(self.counts, other.counts)[order], starts)
        return type(self)(keys[order[starts]], counts, self.n_columns)

    @property
    def nbytes(self) -> int:
        return self.keys.nbytes + self.counts.nbytes

    def make_sample(self, centers: Array, statistics: ColumnStatistics, max_rows: int) -> Csr:
        """Make up rows whose columns have the counted distributions, each sorted by itself.

        ``statistics`` describe the same values. Of more than ``max_rows``, evenly spaced ranks are
        taken.
        """
        n_columns = len(centers)
        n_rows = int(statistics.count[0] + statistics.missing[0])
        n_sampled = min(n_rows, max_rows)
        origins, cells = np.divmod(self.keys, 1 << CELL_BITS)
        columns, is_centered = np.divmod(origins, 2)
        values = is_centered * centers[columns] + _from_cells(cells.astype(np.uint64), GRID_BITS)
        in_range = np.clip(values, statistics.minimum[columns], statistics.maximum[columns])
        values = np.where(np.isinf(values), values, in_range)

        # Each column gets an entry for NaN, which sorts last.
        values = np.append(values, np.full(n_columns, np.nan))
        columns = np.append(columns, np.arange(n_columns))
        order = np.lexsort((values, columns))
        columns = columns[order]
        counts = np.append(self.counts, statistics.missing).astype(np.int64)[order]
        before = np.cumsum(counts) - counts
        ranks = before - before[np.searchsorted(columns, columns)]
        # Rounding up leaves a value even in a column that is nearly empty.
        starts, stops = np.ceil(
            np.array([ranks, ranks + counts]) * n_sampled / max(n_rows, 1)
        ).astype(int)

        values = np.repeat(values[order], stops - starts)
        columns = np.repeat(columns, stops - starts)
        rows = np.arange(len(columns)) - np.searchsorted(columns, columns)
        return scipy.sparse.csr_array((values, (rows, columns)), (n_sampled, n_columns))
