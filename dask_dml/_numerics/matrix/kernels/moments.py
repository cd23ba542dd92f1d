"""Moments, minima and maxima of the columns of a dense block, computed in a single pass.

Rows are summed in order within small batches, and the batch totals are then added in order.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import zeros
from dask_dml._numerics.matrix.kernels.jit import (
    FLOATS,
    inlined,
    lazy_jit_variants,
    read_only,
    writable,
)
from dask_dml._numerics.matrix.kernels.simd import (
    LANES,
    LINE_BYTES,
    load,
    maximum,
    minimum,
    prefetch,
    splat,
    store,
)
from dask_dml._utils.typing import Array

_SUBBLOCK_VALUES = 1024
_MAX_SUBBLOCK_ROWS = 32
# If X needs another dtype or memory layout, it is converted this many bytes at a time, so that the
# copy stays in the CPU cache.
_PIECE_BYTES = 512 * 1024

# Row indices into an array of column statistics, which has shape (4, p). Storing each statistic as
# a contiguous row allows SIMD loads.
SUM, SUM_SQUARES, MINIMUM, MAXIMUM = range(4)


def dense_pieces(X: NDArray[Any], multiple: int) -> Iterator[tuple[slice, NDArray[np.floating]]]:
    """Yield consecutive rows of X as C-ordered float32 or float64 arrays, each with its row slice.

    If X already has such a layout and dtype, it is yielded whole, without a copy. Otherwise, the
    number of rows in every piece except the last is a multiple of `multiple`.
    """
    n_rows = X.shape[0]
    if X.dtype in (np.float32, np.float64) and X.flags.c_contiguous:
        yield slice(0, n_rows), X
        return
    dtype = np.float32 if X.dtype.kind == "f" and X.dtype.itemsize == 4 else np.float64
    n_rows_that_fit: int = _PIECE_BYTES // (8 * max(X.shape[1], 1))
    n_multiples = max(n_rows_that_fit // multiple, 1)
    piece_rows = n_multiples * multiple
    for start in range(0, n_rows, piece_rows):
        rows = slice(start, start + piece_rows)
        yield rows, np.ascontiguousarray(X[rows], dtype=dtype)


def column_moments(X: NDArray[np.generic], weight: Array | None) -> Array:
    """Return each column's weighted sum, weighted sum of squares, minimum and maximum, as (4, p).

    NaN and infinite values always propagate to the sums, but not always to the minima and maxima.
    """
    n_columns = X.shape[1]
    n_padded = math.ceil(n_columns / LANES) * LANES
    moments = np.zeros((4, n_padded))
    moments[MINIMUM] = np.inf
    moments[MAXIMUM] = -np.inf
    n_rows_in_cache = _SUBBLOCK_VALUES // max(n_padded, 1)
    rounded_down = n_rows_in_cache // LANES * LANES
    batch_rows = min(max(rounded_down, LANES), _MAX_SUBBLOCK_ROWS)
    for rows, piece in dense_pieces(X, batch_rows):
        piece_weight = np.empty(0) if weight is None else weight[rows]
        add_columns.variant(piece.dtype)(piece, piece_weight, batch_rows, moments)
    return moments[:, :n_columns]


@lazy_jit_variants(
    lambda dtype: (read_only(2, dtype), read_only(1), types.int64, writable(2)), FLOATS
)
def add_columns(X: NDArray[np.floating], weight: Array, batch_rows: int, sums: Array) -> None:
    """Update the column statistics in ``sums`` with the rows of X, eight columns at a time.

    ``sums`` has the rows `SUM`, `SUM_SQUARES`, `MINIMUM` and `MAXIMUM`, each padded to whole SIMD
    vectors. An empty ``weight`` means all ones.
    """
    n_rows, n_columns = X.shape
    n_padded = sums.shape[1]
    is_weighted = len(weight) > 0
    values_per_line = LINE_BYTES // X.itemsize
    tail = zeros(LANES, np.float64)
    for start in range(0, n_rows, batch_rows):
        stop = min(start + batch_rows, n_rows)
        next_stop = stop + (stop - start)
        for index in range(stop * n_columns, next_stop * n_columns, values_per_line):
            prefetch(X, index)
        for j in range(0, n_columns, LANES):
            total = splat(0.0)
            squares = splat(0.0)
            lower = load(sums, MINIMUM * n_padded + j)
            upper = load(sums, MAXIMUM * n_padded + j)
            # Each SIMD load reads eight values. Any values past the last column belong to the next
            # row, and their results are ignored. Near the end of X, such a load would be out of
            # bounds, so the last rows are first copied to `tail`.
            safe_stop = min(stop, (X.size - LANES - j) // n_columns + 1)
            for i in range(start, safe_stop):
                x = load(X, i * n_columns + j)
                w = splat(weight[i] if is_weighted else 1.0)
                total, squares, lower, upper = _accumulate(x, w, total, squares, lower, upper)
            for i in range(max(start, safe_stop), stop):
                for k in range(n_columns - j):
                    tail[k] = X[i, j + k]
                x = load(tail, 0)
                w = splat(weight[i] if is_weighted else 1.0)
                total, squares, lower, upper = _accumulate(x, w, total, squares, lower, upper)
            total_at = SUM * n_padded + j
            squares_at = SUM_SQUARES * n_padded + j
            store(sums, total_at, load(sums, total_at) + total)
            store(sums, squares_at, load(sums, squares_at) + squares)
            store(sums, MINIMUM * n_padded + j, lower)
            store(sums, MAXIMUM * n_padded + j, upper)


@inlined
def _accumulate(x: Any, w: Any, total: Any, squares: Any, lower: Any, upper: Any) -> Any:
    return total + w * x, squares + w * (x * x), minimum(x, lower), maximum(x, upper)
