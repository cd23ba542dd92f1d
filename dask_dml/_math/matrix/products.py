"""Matrix products, through our kernels or through BLAS.

The last bits of those through BLAS may depend on its library and on the CPU.
"""

from __future__ import annotations

import ctypes
import functools
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.kernels import LANES
from dask_dml._math.matrix.padding import pad_length, pad_with_zeros
from dask_dml._utils.typing import Array

# Above this number of columns, BLAS computes a Gram matrix faster than our kernels do.
GRAM_COLUMNS = 256


def product(left: Array, right: Array) -> Array:
    """Compute ``left @ right`` for shapes (n, q) and (q, m), summing the q terms in index order."""
    n, q = left.shape
    m = right.shape[1]
    # The kernel takes `right` in panels of eight columns, and writes whole 8 x 8 tiles.
    padded = pad_with_zeros(right)
    n_panels = padded.shape[1] // LANES
    panels = np.ascontiguousarray(padded.reshape(q, n_panels, LANES).transpose(1, 0, 2))
    out = np.zeros((pad_length(n), pad_length(m)))
    kernels.add_product(np.ascontiguousarray(left, np.float64), panels, out)
    return np.ascontiguousarray(out[:n, :m])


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
    kernels.center_and_mirror(upper, half, center)
    return upper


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
    function: Callable[..., None] = prototype(_get_blas_address(name))
    return function, number_type


def _get_blas_address(name: str) -> int:
    """Return the address of a function that SciPy exports to Cython."""
    from scipy import LowLevelCallable
    from scipy.linalg import cython_blas

    exported = LowLevelCallable.from_cython(cython_blas, name)
    prototype = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)
    get_pointer = prototype(("PyCapsule_GetPointer", ctypes.pythonapi))
    return int(get_pointer(exported.function, exported.signature.encode()))
