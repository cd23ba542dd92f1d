"""Detection and merging of columns that exclude each other, as those of a one-hot encoding do."""

from __future__ import annotations

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._math.matrix.categorical import NO_COLUMN, CategoricalBlock
from dask_dml._math.matrix.operations import BlockMatrix, Csr, as_csr, row_counts


def compute_predecessors(X: BlockMatrix) -> NDArray[np.intp]:
    """For each column, return the last earlier column that shares a row with it, or `NO_COLUMN`.

    Two columns share a row if both store a value in it. The results of several blocks are combined
    by their maximum. Category codes are not read: any two columns of different features are taken
    to share a row.
    """
    if isinstance(X, CategoricalBlock):
        # The predecessor is the column just before the first column of the same feature.
        numeric_starts = np.arange(X.numbers.shape[1])
        one_hot_starts = np.repeat(X.offsets, X.sizes)
        return np.append(numeric_starts, one_hot_starts).astype(np.intp) - 1
    rows = as_csr(X)
    # For each stored value, the column of the value before it in its row.
    previous = np.roll(rows.indices, 1)
    row_starts = rows.indptr[:-1][row_counts(rows) > 0]
    previous[row_starts] = NO_COLUMN
    predecessors = np.full(X.shape[1], NO_COLUMN, previous.dtype)
    np.maximum.at(predecessors, rows.indices, previous)
    return predecessors.astype(np.intp)


def label_groups(predecessors: NDArray[np.intp]) -> NDArray[np.intp]:
    """Number the runs of adjacent columns that share no row, and return each column's number.

    ``predecessors`` comes from `compute_predecessors`. A column starts a new run if its predecessor
    is in the current one, so ``[-1, -1, 1, 0]`` gives ``[0, 0, 1, 1]``.
    """
    is_start = np.zeros(len(predecessors), dtype=bool)
    candidates = np.flatnonzero(predecessors != NO_COLUMN)
    group_start = 0
    for column, before in zip(candidates.tolist(), predecessors[candidates].tolist(), strict=True):
        if before >= group_start:
            group_start = column
            is_start[column] = True
    return np.cumsum(is_start, dtype=np.intp)


def merge_columns(X: BlockMatrix, destinations: NDArray[np.intp]) -> Csr | CategoricalBlock:
    """Add each column j to the result's column ``destinations[j]``, or drop it for `NO_COLUMN`.

    Only columns of one group may be merged (see `label_groups`), and the groups keep their order.
    """
    if isinstance(X, CategoricalBlock):
        return X.merge_columns(destinations)
    rows = as_csr(X)
    new_columns = destinations.astype(rows.indices.dtype)[rows.indices]
    kept = np.flatnonzero(new_columns != NO_COLUMN)
    # A row's new start is the number of kept values before its old start.
    indptr = np.searchsorted(kept, rows.indptr).astype(new_columns.dtype)
    shape = X.shape[0], int(destinations.max()) + 1
    return scipy.sparse.csr_array((rows.data[kept], new_columns[kept], indptr), shape)
