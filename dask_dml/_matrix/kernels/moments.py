"""Sums and bounds of the columns of dense rows, in one pass over the memory.

Sums are taken in row order within a sub-block, and then over sub-blocks.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled, inlined, read_only
from dask_dml._matrix.kernels.simd import (
    LANES,
    LINE_BYTES,
    larger,
    load,
    prefetch,
    smaller,
    spread,
    store,
)
from dask_dml._utils.typing import Array

_SUBBLOCK_NUMBERS = 1024
_MOST_ROWS = 32
# Copies of this size stay in a processor's cache.
_PIECE_BYTES = 512 * 1024


def dense_pieces(
    X: NDArray[np.generic], multiple: int
) -> Iterator[tuple[slice, NDArray[np.generic]]]:
    """Yield pieces of rows, C-ordered and float32 or float64, without a copy where X is so already.

    All pieces but the last have a multiple of `multiple` rows.
    """
    n_rows = X.shape[0]
    if X.dtype in (np.float32, np.float64) and X.flags.c_contiguous:
        yield slice(0, n_rows), X
        return
    dtype = np.float32 if X.dtype.kind == "f" and X.dtype.itemsize == 4 else np.float64
    n_taken: int = _PIECE_BYTES // (8 * max(X.shape[1], 1))
    n_taken = max(n_taken // multiple * multiple, multiple)
    for start in range(0, n_rows, n_taken):
        rows = slice(start, start + n_taken)
        yield rows, np.ascontiguousarray(X[rows], dtype=dtype)


def column_moments(X: NDArray[np.generic], weight: Array | None) -> Array:
    """Compute the fields of `ColumnMoments`, shape (4, p).

    Values that are not finite show in their sums, but perhaps not in the bounds.
    """
    n_columns = X.shape[1]
    padded = -(-n_columns // LANES) * LANES
    sums = np.zeros((4, padded))
    sums[2], sums[3] = np.inf, -np.inf
    fitting = _SUBBLOCK_NUMBERS // max(padded, 1) // LANES * LANES
    most_rows = min(max(fitting, LANES), _MOST_ROWS)
    for rows, piece in dense_pieces(X, most_rows):
        own = np.empty(0) if weight is None else weight[rows]
        _kernel(piece.dtype)(piece, own, most_rows, sums)
    return sums[:, :n_columns]


@functools.cache
def _kernel(dtype: Any) -> Any:
    arguments = read_only(2, dtype), read_only(1), types.int64, changed(2)
    return compiled(_add_columns, types.void(*arguments))


def _add_columns(X: Any, weight: Array, most_rows: int, sums: Array) -> None:
    n_rows, n_columns = X.shape
    padded = sums.shape[1]
    is_weighted = len(weight) > 0
    line = LINE_BYTES // X.itemsize
    edge = np.zeros(LANES)
    for start in range(0, n_rows, most_rows):
        stop = min(start + most_rows, n_rows)
        for place in range(stop * n_columns, (2 * stop - start) * n_columns, line):
            prefetch(X, place)
        for j in range(0, n_columns, LANES):
            sum1, sum2 = spread(0.0), spread(0.0)
            least, most = load(sums, 2 * padded + j), load(sums, 3 * padded + j)
            # Eight numbers are read at a time. Those beyond the last column belong to the next row
            # and are ignored; rows near the end of the array are copied to `edge` first.
            n_safe = min(stop, (X.size - LANES - j) // n_columns + 1)
            for i in range(start, n_safe):
                x, w = load(X, i * n_columns + j), spread(weight[i] if is_weighted else 1.0)
                sum1, sum2, least, most = _with(x, w, sum1, sum2, least, most)
            for i in range(max(start, n_safe), stop):
                for k in range(n_columns - j):
                    edge[k] = X[i, j + k]
                x, w = load(edge, 0), spread(weight[i] if is_weighted else 1.0)
                sum1, sum2, least, most = _with(x, w, sum1, sum2, least, most)
            store(sums, j, load(sums, j) + sum1)
            store(sums, padded + j, load(sums, padded + j) + sum2)
            store(sums, 2 * padded + j, least)
            store(sums, 3 * padded + j, most)


@inlined
def _with(x: Any, w: Any, sum1: Any, sum2: Any, least: Any, most: Any) -> Any:
    return sum1 + w * x, sum2 + w * (x * x), smaller(x, least), larger(x, most)
