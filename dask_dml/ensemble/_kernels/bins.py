"""Finds and reads the bins of rows."""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled_late, inlined, read_only
from dask_dml._utils.typing import Array


@inlined
def get_bin(bins: Any, row: int, column: int, n_narrow: int) -> Any:
    """Return the bin of a row in a column of the table."""
    if column < n_narrow:
        return np.int64(bins[row, column])
    low = 2 * column - n_narrow
    return np.int64(bins[row, low]) + 256 * np.int64(bins[row, low + 1])


@compiled_late(
    read_only(2),
    read_only(1, np.int64),
    read_only(1),
    read_only(1, np.int64),
    read_only(1, np.uint8),
    types.int64,
    changed(2, types.uint8),
)
def find_bins(
    values: Array,
    columns: NDArray[np.int64],
    edges: Array,
    starts: NDArray[np.int64],
    is_category: NDArray[np.uint8],
    n_narrow: int,
    bins: NDArray[np.uint8],
) -> None:
    """Write the bin of each value of some columns; missing values have bin 0.

    Column c has the sorted edges ``edges[starts[c] : starts[c + 1]]``, whose number is one less
    than a power of two, as NaN fills them up. A number has the bin 1 + the number of edges
    below it. The edges of categories are their values, and other values are missing.
    """
    n_rows = len(values)
    column, below = np.empty(n_rows), np.empty(n_rows, np.uint64)
    for c in range(len(columns)):
        own = edges[starts[c] : starts[c + 1]]
        for i in range(n_rows):
            column[i], below[i] = values[i, columns[c]], 0
        # Step by step for all rows, and without a branch: this is compiled to vector instructions.
        step = np.uint64((len(own) + 1) // 2)
        while step > 0:
            for i in range(n_rows):
                below[i] += step * np.uint64(own[below[i] + step - np.uint64(1)] < column[i])
            step >>= np.uint64(1)
        for i in range(n_rows):
            is_known = column[i] == column[i]
            if is_category[c]:
                is_known = below[i] < len(own) and own[below[i]] == column[i]
            found = np.int64(below[i]) + 1 if is_known else 0
            if c < n_narrow:
                bins[i, c] = found
            else:
                bins[i, 2 * c - n_narrow] = found & 255
                bins[i, 2 * c - n_narrow + 1] = found >> 8
