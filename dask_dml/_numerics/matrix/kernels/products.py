"""Matrix products: deterministic kernels that work on 8 x 8 tiles, and a wrapper around BLAS."""

from __future__ import annotations

import ctypes
import functools
import math
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import zeros
from dask_dml._numerics.matrix.kernels.jit import (
    borrowing,
    extending,
    lazy_jit,
    read_only,
    writable,
)
from dask_dml._numerics.matrix.kernels.simd import LANES, load, splat, splat_from, store
from dask_dml._utils.typing import Array

# Above this number of columns, BLAS computes a Gram matrix faster than our kernels do.
GRAM_COLUMNS = 256
# The upper triangle of a matrix is copied to the lower one in square tiles of this size, which fit
# in the CPU cache.
_MIRROR_TILE = 32


def product(left: Array, right: Array) -> Array:
    """Compute ``left @ right`` for shapes (n, q) and (q, m), summing the q terms in index order."""
    n, q = left.shape
    m = right.shape[1]
    # The kernel takes `right` in panels of eight columns, and writes whole 8 x 8 tiles.
    n_panels = math.ceil(m / LANES)
    padded = np.zeros((q, n_panels * LANES))
    padded[:, :m] = right
    panels = np.ascontiguousarray(padded.reshape(q, n_panels, LANES).transpose(1, 0, 2))
    out = np.zeros((math.ceil(n / LANES) * LANES, n_panels * LANES))
    add_product(np.require(left, np.float64, ["C", "A"]), panels, out)
    return np.ascontiguousarray(out[:n, :m])


@lazy_jit(read_only(2), read_only(3), writable(2))
def add_product(left: Array, panels: Array, out: Array) -> None:
    """Add ``left @ right`` to ``out``; each of ``panels`` holds eight columns of ``right``."""
    n, q = left.shape
    n_panels = len(panels)
    panel_size = q * LANES
    n_tiled = n // LANES * LANES
    for i in range(0, n_tiled, LANES):
        for panel in range(n_panels):
            out_start = (i * n_panels + panel) * LANES
            add_tile(
                left=left,
                left_start=i * q,
                row_stride=q,
                column_stride=1,
                right=panels,
                right_start=panel * panel_size,
                m=q,
                out=out,
                out_start=out_start,
                n_panels=n_panels,
            )
    if n_tiled < n:
        # The last rows are padded with zeros to a whole tile.
        tail = zeros((LANES, q), np.float64)
        for i in range(n_tiled, n):
            for j in range(q):
                tail[i - n_tiled, j] = left[i, j]
        for panel in range(n_panels):
            out_start = (n_tiled * n_panels + panel) * LANES
            add_tile(
                left=tail,
                left_start=0,
                row_stride=q,
                column_stride=1,
                right=panels,
                right_start=panel * panel_size,
                m=q,
                out=out,
                out_start=out_start,
                n_panels=n_panels,
            )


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
    cross -= total * center  # This is a view, so it centers the last column of `upper`.
    center_and_mirror(upper, half, center)
    return upper


@lazy_jit(writable(2), read_only(1), read_only(1))
def center_and_mirror(upper: Array, half: Array, center: Array) -> None:
    """Center the upper triangle, and copy it to the lower one, in tiles that fit in the cache.

    Centering subtracts ``outer(half, center) + outer(center, half)``; `complete_gram` derives this.
    """
    n_terms = len(upper)
    n_columns = len(center)
    for first_row in range(0, n_terms, _MIRROR_TILE):
        for first_column in range(first_row, n_terms, _MIRROR_TILE):
            for i in range(first_row, min(first_row + _MIRROR_TILE, n_terms)):
                for j in range(max(first_column, i), min(first_column + _MIRROR_TILE, n_terms)):
                    if j < n_columns:  # The last column is already centered.
                        upper[i, j] -= half[i] * center[j] + center[i] * half[j]
                    upper[j, i] = upper[i, j]


@borrowing
def add_tile(
    left: Array,
    left_start: int,
    row_stride: int,
    column_stride: int,
    right: Array,
    right_start: int,
    m: int,
    out: Array,
    out_start: int,
    n_panels: int,
) -> None:
    """Multiply an (8, m) matrix A by an (m, 8) matrix B, and add the result to a tile of `out`.

    The m terms of each entry are summed in index order. All indices are into flattened arrays:

    - ``A[r, i]`` is ``left[left_start + r * row_stride + i * column_stride]``.
    - B is contiguous, and starts at ``right[right_start]``.
    - The 8 x 8 tile starts at ``out[out_start]``, and its rows are ``8 * n_panels`` values apart.
    """
    out_stride = n_panels * LANES
    # We compute four of the tile's rows at a time, as four accumulators fit in any CPU's registers.
    for _ in range(2):
        s0 = splat(0.0)
        s1 = splat(0.0)
        s2 = splat(0.0)
        s3 = splat(0.0)
        index = left_start
        for i in range(m):
            row = load(right, right_start + i * LANES)
            s0 += splat_from(left, index) * row
            s1 += splat_from(left, index + row_stride) * row
            s2 += splat_from(left, index + 2 * row_stride) * row
            s3 += splat_from(left, index + 3 * row_stride) * row
            index += column_stride
        store(out, out_start, load(out, out_start) + s0)
        store(out, out_start + out_stride, load(out, out_start + out_stride) + s1)
        store(out, out_start + 2 * out_stride, load(out, out_start + 2 * out_stride) + s2)
        store(out, out_start + 3 * out_stride, load(out, out_start + 3 * out_stride) + s3)
        left_start += 4 * row_stride
        out_start += 4 * out_stride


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
    syrk, number_type = _load_syrk(triangle.dtype.itemsize)
    n = ctypes.c_int(d)
    k = ctypes.c_int(n_rows)
    one = number_type(1.0)
    # Fortran sees a C-ordered array as its transpose, so its upper triangle is our lower one.
    a = rows.ctypes.data
    c = triangle.ctypes.data
    # syrk(uplo, trans, n, k, alpha, a, lda, beta, c, ldc) sets c to alpha * a @ a.T + beta * c.
    syrk(b"U", b"N", n, k, one, a, n, one, c, n)


@functools.cache
def _load_syrk(itemsize: int) -> tuple[Callable[..., None], type[Any]]:
    """Return BLAS's symmetric rank-k update for floats of this size, and their C type."""
    name = "ssyrk" if itemsize == 4 else "dsyrk"
    number_type = ctypes.c_float if itemsize == 4 else ctypes.c_double
    int_p = ctypes.POINTER(ctypes.c_int)
    float_p = ctypes.POINTER(number_type)
    char_p = ctypes.c_char_p
    array_p = ctypes.c_void_p
    # The arguments are uplo, trans, n, k, alpha, a, lda, beta, c and ldc, all passed as pointers.
    # ctypes releases the GIL while it calls a CFUNCTYPE function.
    prototype: Any = ctypes.CFUNCTYPE(
        None, char_p, char_p, int_p, int_p, float_p, array_p, int_p, float_p, array_p, int_p
    )
    function: Callable[..., None] = prototype(
        extending.get_cython_function_address("scipy.linalg.cython_blas", name)
    )
    return function, number_type
