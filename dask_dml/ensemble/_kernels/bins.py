"""Kernels that map feature values to bins and read bins back."""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty, zeros
from dask_dml._numerics.matrix.kernels.jit import (
    borrowing,
    lazy_jit,
    read_only,
    writable,
)
from dask_dml._utils.typing import Array


@borrowing
def get_bin(bins: NDArray[np.uint8], row: int, column: int, n_narrow: int) -> np.int64:
    """Return one sample's bin for one feature.

    The first ``n_narrow`` features are stored in one byte each, and the others in two bytes.
    """
    if column < n_narrow:
        return np.int64(bins[row, column])
    low_byte = 2 * column - n_narrow
    return np.int64(bins[row, low_byte]) + 256 * np.int64(bins[row, low_byte + 1])


@borrowing
def _descend(thresholds: Array, bits: np.uint64, step: np.uint64, value: float) -> np.uint64:
    """Take one step of a binary search for the number of thresholds below ``value``.

    ``bits`` are the leading bits of that number, and ``step`` is the place value of the next bit.
    That bit is the result of a comparison, which is appended without a branch.
    """
    one = np.uint64(1)
    shifted = bits << one
    # The next bit is 1 if at least `(2 * bits + 1) * step` thresholds are below the value.
    pivot = thresholds[(shifted + one) * step - one]
    return shifted + np.uint64(pivot < value)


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
    # The padding completes the last group of four samples.
    column = zeros(n_rows + 3, np.float64)
    n_below = empty(n_rows + 3, np.uint64)
    for c in range(len(columns)):
        thresholds = bin_thresholds[starts[c] : starts[c + 1]]
        for i in range(n_rows):
            column[i] = values[i, columns[c]]
        # This binary search has no branches, and advances four samples together to hide the latency
        # of its loads. Vectorizing it would need gather instructions, which are slow on many CPUs.
        for i in range(0, n_rows, 4):
            x0 = column[i]
            x1 = column[i + 1]
            x2 = column[i + 2]
            x3 = column[i + 3]
            b0 = np.uint64(0)
            b1 = np.uint64(0)
            b2 = np.uint64(0)
            b3 = np.uint64(0)
            step = np.uint64((len(thresholds) + 1) // 2)
            while step > 0:
                b0 = _descend(thresholds, b0, step, x0)
                b1 = _descend(thresholds, b1, step, x1)
                b2 = _descend(thresholds, b2, step, x2)
                b3 = _descend(thresholds, b3, step, x3)
                step >>= np.uint64(1)
            n_below[i] = b0
            n_below[i + 1] = b1
            n_below[i + 2] = b2
            n_below[i + 3] = b3
        for i in range(n_rows):
            is_known = not np.isnan(column[i])
            if is_category[c]:
                is_known = n_below[i] < len(thresholds) and thresholds[n_below[i]] == column[i]
            bin_index = np.int64(n_below[i]) + 1 if is_known else 0
            # The first `n_narrow` features take one byte each, and the others two.
            if c < n_narrow:
                bins[i, c] = bin_index
            else:
                low_byte = 2 * c - n_narrow
                bins[i, low_byte] = bin_index & 255
                bins[i, low_byte + 1] = bin_index >> 8


@lazy_jit(
    read_only(1),
    read_only(1, np.int64),
    read_only(1),
    read_only(1, np.int64),
    read_only(1, np.uint8),
    writable(1, types.uint8),
)
def map_stored_values_to_bins(
    values: Array,
    features: NDArray[np.int64],
    bin_thresholds: Array,
    starts: NDArray[np.int64],
    is_category: NDArray[np.uint8],
    bins: NDArray[np.uint8],
) -> None:
    """Like `map_to_bins`, for a list of values, each with the index of its narrow feature."""
    for i in range(len(values)):
        value = values[i]
        c = features[i]
        thresholds = bin_thresholds[starts[c] : starts[c + 1]]
        n_below = np.uint64(0)
        step = np.uint64((len(thresholds) + 1) // 2)
        while step > 0:
            n_below = _descend(thresholds, n_below, step, value)
            step = step >> np.uint64(1)
        is_known: bool | np.bool_ = not np.isnan(value)
        if is_category[c]:
            is_known = n_below < len(thresholds) and thresholds[n_below] == value
        bins[i] = np.int64(n_below) + 1 if is_known else 0
