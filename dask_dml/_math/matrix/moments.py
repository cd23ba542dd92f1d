"""Moments, minima and maxima of the columns of a dense block, computed in a single pass."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.kernels import LANES, MAXIMUM, MINIMUM
from dask_dml._math.matrix.padding import pad_length
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

_SUBBLOCK_VALUES = 1024
_MAX_SUBBLOCK_ROWS = 32
# If X needs another dtype or memory layout, it is converted this many bytes at a time, so that the
# copy stays in the CPU cache.
_PIECE_BYTES = 512 * 1024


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
    for rows in batch_slices(n_rows, piece_rows):
        yield rows, np.ascontiguousarray(X[rows], dtype=dtype)


def column_moments(X: NDArray[np.generic], weight: Array | None) -> Array:
    """Return each column's weighted sum, weighted sum of squares, minimum and maximum, as (4, p).

    NaN and infinite values always propagate to the sums, but not always to the minima and maxima.
    """
    n_columns = X.shape[1]
    n_padded = pad_length(n_columns)
    moments = np.zeros((4, n_padded))
    moments[MINIMUM] = np.inf
    moments[MAXIMUM] = -np.inf
    n_rows_in_cache = _SUBBLOCK_VALUES // max(n_padded, 1)
    rounded_down = n_rows_in_cache // LANES * LANES
    batch_rows = min(max(rounded_down, LANES), _MAX_SUBBLOCK_ROWS)
    for rows, piece in dense_pieces(X, batch_rows):
        piece_weight = np.empty(0) if weight is None else weight[rows]
        kernels.add_columns(piece, piece_weight, batch_rows, moments)
    return moments[:, :n_columns]
