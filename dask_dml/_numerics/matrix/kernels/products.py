"""Matrix products: deterministic kernels that work on 8 x 8 tiles, and a wrapper around BLAS."""

from __future__ import annotations

from dask_dml._numerics.matrix.kernels.jit import borrowing
from dask_dml._numerics.matrix.kernels.simd import LANES, load, splat, splat_from, store
from dask_dml._utils.typing import Array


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
