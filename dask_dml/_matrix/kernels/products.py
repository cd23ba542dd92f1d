"""Matrix products: deterministic kernels that work on 8 x 8 tiles, and a wrapper around BLAS."""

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

from dask_dml._matrix.kernels.jit import compiled, read_only, writable
from dask_dml._matrix.kernels.simd import LANES, load, splat, splat_from, store
from dask_dml._utils.typing import Array

_force_inlined: Any = numba.njit(error_model="numpy", forceinline=True)

# Above this number of columns, BLAS computes a Gram matrix faster than our kernels do.
GRAM_COLUMNS = 256
# The upper triangle of a matrix is copied to the lower one in square tiles of this size, which fit
# in the CPU cache.
_BAND = 32


def product(left: Array, right: Array) -> Array:
    """Compute ``left @ right`` for shapes (n, q) and (q, m), summing the q terms in index order."""
    n, q = left.shape
    m = right.shape[1]
    n_panels = -(-m // LANES)
    padded = np.zeros((q, n_panels * LANES))
    padded[:, :m] = right
    panels = np.ascontiguousarray(padded.reshape(q, n_panels, LANES).transpose(1, 0, 2))
    out = np.zeros((-(-n // LANES) * LANES, n_panels * LANES))
    _kernel()(np.require(left, np.float64, ["C", "A"]), panels, out)
    return np.ascontiguousarray(out[:n, :m])


@functools.cache
def _kernel() -> Any:
    return compiled(_add_product, types.void(read_only(2), read_only(3), writable(2)))


def _add_product(left: Array, panels: Array, out: Array) -> None:
    n, q = left.shape
    n_panels = len(panels)
    size = q * LANES
    n_tiled = n // LANES * LANES
    for i in range(0, n_tiled, LANES):
        for g in range(n_panels):
            to = (i * n_panels + g) * LANES
            add_tile(left, i * q, q, 1, panels, g * size, q, out, to, n_panels)
    if n_tiled < n:
        tail = np.zeros((LANES, q))
        tail[: n - n_tiled] = left[n_tiled:]
        for g in range(n_panels):
            to = (n_tiled * n_panels + g) * LANES
            add_tile(tail, 0, q, 1, panels, g * size, q, out, to, n_panels)


def complete_gram(upper: Array, center: Array) -> Array:
    """Center a Gram matrix in place, and fill its lower triangle from the upper one.

    `upper` is the upper triangle of the Gram matrix of p columns followed by a column of ones.
    `center` has shape (p,).
    """
    cross = upper[:-1, -1]
    total = upper[-1, -1]
    # Centering a Gram matrix G gives
    #     G - outer(cross, center) - outer(center, cross) + total * outer(center, center).
    # With `half` as defined below, this simplifies to the exactly symmetric form
    #     G - outer(half, center) - outer(center, half).
    half = cross - 0.5 * total * center
    cross -= total * center
    _completing_kernel()(upper, half, center)
    return upper


@functools.cache
def _completing_kernel() -> Any:
    return compiled(_complete, types.void(writable(2), read_only(1), read_only(1)))


def _complete(upper: Array, half: Array, center: Array) -> None:
    n_terms = len(upper)
    n_columns = len(center)
    for first in range(0, n_terms, _BAND):
        for start in range(first, n_terms, _BAND):
            for i in range(first, min(first + _BAND, n_terms)):
                for j in range(max(start, i), min(start + _BAND, n_terms)):
                    if j < n_columns:
                        upper[i, j] -= half[i] * center[j] + center[i] * half[j]
                    upper[j, i] = upper[i, j]


@_force_inlined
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
    """Multiply an (8, m) matrix A by an (m, 8) matrix B, and add the result to a tile of `sums`.

    The m terms of each entry are summed in index order. All indices are into flattened arrays:

    - ``A[r, i]`` is ``scalars[at + r * output_step + i * row_step]``.
    - B is contiguous, and starts at ``panels[panel]``.
    - The 8 x 8 tile starts at ``sums[to]``, and its rows are ``8 * n_panels`` values apart.
    """
    step = n_panels * LANES
    # We compute four of the tile's rows at a time, as four accumulators fit in any CPU's registers.
    for _ in range(2):
        s0 = s1 = s2 = s3 = splat(0.0)
        index = at
        for i in range(m):
            row = load(panels, panel + i * LANES)
            s0 += splat_from(scalars, index) * row
            s1 += splat_from(scalars, index + output_step) * row
            s2 += splat_from(scalars, index + 2 * output_step) * row
            s3 += splat_from(scalars, index + 3 * output_step) * row
            index += row_step
        store(sums, to, load(sums, to) + s0)
        store(sums, to + step, load(sums, to + step) + s1)
        store(sums, to + 2 * step, load(sums, to + 2 * step) + s2)
        store(sums, to + 3 * step, load(sums, to + 3 * step) + s3)
        at += 4 * output_step
        to += 4 * step


def add_outer_products(
    triangle: NDArray[np.floating[Any]], rows: NDArray[np.floating[Any]]
) -> None:
    """Add ``rows.T @ rows`` to the lower triangle of a matrix, leaving the upper one unchanged.

    `triangle` has shape (d, d) and `rows` has shape (n, d). Both must be C-ordered and have the
    same dtype, float64 or float32. We call BLAS through ctypes because SciPy's wrapper holds the
    GIL. That would block all other threads, including the one in which a Dask worker responds to
    the scheduler.
    """
    n_rows, d = rows.shape
    if not rows.size:
        return
    # BLAS would write out of bounds if the arrays had any other layout, dtype or shape.
    assert triangle.flags.carray
    assert rows.flags.carray
    assert (triangle.dtype, triangle.shape) == (rows.dtype, (d, d))
    function, number = _routine(triangle.dtype.itemsize)
    n = ctypes.c_int(d)
    k = ctypes.c_int(n_rows)
    one = number(1.0)
    # Fortran sees a C-ordered array as its transpose, so its upper triangle is our lower one.
    a = rows.ctypes.data
    c = triangle.ctypes.data
    function(b"U", b"N", n, k, one, a, n, one, c, n)


@functools.cache
def _routine(itemsize: int) -> tuple[Callable[..., None], type[Any]]:
    name, number_type = ("ssyrk", ctypes.c_float) if itemsize == 4 else ("dsyrk", ctypes.c_double)
    count = ctypes.POINTER(ctypes.c_int)
    number = ctypes.POINTER(number_type)
    text = ctypes.c_char_p
    matrix = ctypes.c_void_p
    # ctypes releases the GIL while it calls a CFUNCTYPE function.
    kind: Any = ctypes.CFUNCTYPE(
        None, text, text, count, count, number, matrix, count, number, matrix, count
    )
    function: Callable[..., None] = kind(
        get_cython_function_address("scipy.linalg.cython_blas", name)
    )
    return function, number_type
