"""Kernels that map feature values to bins and read bins back."""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import inlined, lazy_jit, read_only, writable
from dask_dml._utils.typing import Array


@inlined
def get_bin(bins: Any, row: int, column: int, n_narrow: int) -> Any:
    """Return one sample's bin for one feature.

    The first ``n_narrow`` features are stored in one byte each, and the others in two bytes.
    """
    if column < n_narrow:
        return np.int64(bins[row, column])
    low = 2 * column - n_narrow
    return np.int64(bins[row, low]) + 256 * np.int64(bins[row, low + 1])


@lazy_jit(
    read_only(2),
    read_only(1, np.int64),
    read_only(1),
    read_only(1, np.int64),
    read_only(1, np.uint8),
    types.int64,
    writable(2, types.uint8),
)
def map_to_bins(
    values: Array,
    columns: NDArray[np.int64],
    bin_thresholds: Array,
    starts: NDArray[np.int64],
    is_category: NDArray[np.uint8],
    n_narrow: int,
    bins: NDArray[np.uint8],
) -> None:
    """Map the values of the given columns to bins, and write them to ``bins``.

    Feature c has the sorted thresholds ``bin_thresholds[starts[c] : starts[c + 1]]``, padded with
    NaN so that their number is one less than a power of two. Missing values go to bin 0. A numeric
    value that exceeds k thresholds goes to bin k + 1. For a categorical feature, the thresholds are
    the known categories, and any other value is treated as missing.
    """
    n_rows = len(values)
    column, below = np.empty(n_rows), np.empty(n_rows, np.uint64)
    for c in range(len(columns)):
        thresholds = bin_thresholds[starts[c] : starts[c + 1]]
        for i in range(n_rows):
            column[i], below[i] = values[i, columns[c]], 0
        # This binary search advances all samples together and has no branches, so it vectorises.
        step = np.uint64((len(thresholds) + 1) // 2)
        while step > 0:
            for i in range(n_rows):
                below[i] += step * np.uint64(thresholds[below[i] + step - np.uint64(1)] < column[i])
            step >>= np.uint64(1)
        for i in range(n_rows):
            is_known = column[i] == column[i]
            if is_category[c]:
                is_known = below[i] < len(thresholds) and thresholds[below[i]] == column[i]
            bin_index = np.int64(below[i]) + 1 if is_known else 0
            if c < n_narrow:
                bins[i, c] = bin_index
            else:
                bins[i, 2 * c - n_narrow] = bin_index & 255
                bins[i, 2 * c - n_narrow + 1] = bin_index >> 8
