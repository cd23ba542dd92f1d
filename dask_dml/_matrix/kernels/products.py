"""Matrix products, in tiles of eight by eight whose entries are summed in order, and by BLAS."""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable
from typing import Any

import numba
import numpy as np
from numba import types
from numba.extending import get_cython_function_address
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled, read_only
from dask_dml._matrix.kernels.simd import LANES, load, spread, spread_from, store
from dask_dml._utils.typing import Array

_copied: Any = numba.njit(error_model="numpy", forceinline=True)

# Beyond this number of columns, BLAS is faster at Gram matrices.
GRAM_COLUMNS = 256
# Rows and columns that are mirrored together, small enough for a processor's cache.
_BAND = 32


def product(left: Array, right: Array) -> Array:
    """Compute ``left @ right`` for shapes (n, q) and (q, m), summing from 0 to q - 1."""
    (n, q), m = left.shape, right.shape[1]
    n_panels = -(-m // LANES)
    padded = np.zeros((q, n_panels * LANES))
    padded[:, :m] = right
    panels = np.ascontiguousarray(padded.reshape(q, n_panels, LANES).transpose(1, 0, 2))
    found = np.zeros((-(-n // LANES) * LANES, n_panels * LANES))
    _kernel()(np.require(left, np.float64, ["C", "A"]), panels, found)
    return np.ascontiguousarray(found[:n, :m])


@functools.cache
def _kernel() -> Any:
    return compiled(_add_product, types.void(read_only(2), read_only(3), changed(2)))


def _add_product(left: Array, panels: Array, found: Array) -> None:
    n, q = left.shape
    n_panels, size = len(panels), q * LANES
    whole = n // LANES * LANES
    for i in range(0, whole, LANES):
        for g in range(n_panels):
            to = (i * n_panels + g) * LANES
            add_tile(left, i * q, q, 1, panels, g * size, q, found, to, n_panels)
    if whole < n:
        edge = np.zeros((LANES, q))
        edge[: n - whole] = left[whole:]
        for g in range(n_panels):
            to = (whole * n_panels + g) * LANES
            add_tile(edge, 0, q, 1, panels, g * size, q, found, to, n_panels)


def complete_gram(upper: Array, center: Array) -> Array:
    """Centre a Gram matrix in place, given as its upper triangle with a column of ones last.

    The lower triangle is filled too. `center` has shape (p,).
    """
    cross, total = upper[:-1, -1], upper[-1, -1]
    # Half of the last term goes into each outer product, which keeps the sum symmetric.
    half = cross - 0.5 * total * center
    cross -= total * center
    _completing_kernel()(upper, half, center)
    return upper


@functools.cache
def _completing_kernel() -> Any:
    return compiled(_complete, types.void(changed(2), read_only(1), read_only(1)))


def _complete(upper: Array, half: Array, center: Array) -> None:
    n_terms, n_columns = len(upper), len(center)
    for first in range(0, n_terms, _BAND):
        for start in range(first, n_terms, _BAND):
            for i in range(first, min(first + _BAND, n_terms)):
                for j in range(max(start, i), min(start + _BAND, n_terms)):
                    if j < n_columns:
                        upper[i, j] -= half[i] * center[j] + center[i] * half[j]
                    upper[j, i] = upper[i, j]


@_copied
def add_tile(
    scalars: Array,
    at: int,
    output_step: int,
    row_step: int,
    panels: Array,
    panel: int,
    m: int,
    sums: Array,
    to: int,
    n_panels: int,
) -> None:
    """Add eight multiples of each row of a panel to eight rows of sums, in row order."""
    step = n_panels * LANES
    # Four rows of sums at a time fit into the registers of every CPU.
    for _ in range(2):
        s0 = s1 = s2 = s3 = spread(0.0)
        place = at
        for i in range(m):
            row = load(panels, panel + i * LANES)
            s0 += spread_from(scalars, place) * row
            s1 += spread_from(scalars, place + output_step) * row
            s2 += spread_from(scalars, place + 2 * output_step) * row
            s3 += spread_from(scalars, place + 3 * output_step) * row
            place += row_step
        store(sums, to, load(sums, to) + s0)
        store(sums, to + step, load(sums, to + step) + s1)
        store(sums, to + 2 * step, load(sums, to + 2 * step) + s2)
        store(sums, to + 3 * step, load(sums, to + 3 * step) + s3)
        at += 4 * output_step
        to += 4 * step


def add_outer_products(
    triangle: NDArray[np.floating[Any]], rows: NDArray[np.floating[Any]]
) -> None:
    """Add ``rows.T @ rows`` to the lower triangle of a matrix, and leave the upper one unchanged.

    Both are C-ordered and of one type, float64 or float32, with shapes (d, d) and (n, d). BLAS
    computes without the interpreter's lock, which SciPy's own wrapper holds. Other threads would
    have to wait, among them the one with which a Dask worker answers the scheduler.
    """
    n_rows, d = rows.shape
    if not rows.size:
        return
    # The routine would write beyond its arguments if they were others.
    assert triangle.flags.carray
    assert rows.flags.carray
    assert (triangle.dtype, triangle.shape) == (rows.dtype, (d, d))
    function, number = _routine(triangle.dtype.itemsize)
    n, k, one = ctypes.c_int(d), ctypes.c_int(n_rows), number(1.0)
    # Fortran reads C-ordered arrays as transposed: its upper triangle is our lower one.
    a, c = rows.ctypes.data, triangle.ctypes.data
    function(b"U", b"N", n, k, one, a, n, one, c, n)


@functools.cache
def _routine(itemsize: int) -> tuple[Callable[..., None], type[Any]]:
    name, number_type = ("ssyrk", ctypes.c_float) if itemsize == 4 else ("dsyrk", ctypes.c_double)
    count, number = ctypes.POINTER(ctypes.c_int), ctypes.POINTER(number_type)
    text, matrix = ctypes.c_char_p, ctypes.c_void_p
    # ctypes releases the lock while it calls a CFUNCTYPE.
    kind: Any = ctypes.CFUNCTYPE(
        None, text, text, count, count, number, matrix, count, number, matrix, count
    )
    function: Callable[..., None] = kind(
        get_cython_function_address("scipy.linalg.cython_blas", name)
    )
    return function, number_type
