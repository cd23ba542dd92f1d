"""Numba kernels that assign samples to their nearest centers.

They follow the conventions described in `_numerics.matrix.kernels`.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty, zeros
from dask_dml._numerics.matrix.kernels.jit import (
    FLOATS,
    borrowing,
    lazy_jit_variants,
    read_only,
    record,
    writable,
)
from dask_dml._numerics.matrix.kernels.nearest import (
    PANEL_CENTERS,
    TILE_ROWS,
    find_two_lowest_scores,
)
from dask_dml._numerics.matrix.kernels.simd import LANES, blend, load, splat, store, total
from dask_dml._numerics.matrix.kernels.sparse import csr_kernel
from dask_dml._numerics.matrix.moments import dense_pieces
from dask_dml._numerics.matrix.operations import Csr, implicit_rows, split_center
from dask_dml._utils.typing import Array

_FLOAT32_EPS = float(np.finfo(np.float32).eps)
# Between these bounds, squared norms neither underflow nor overflow in float32.
_MIN_SQUARE = 1e-30
_MAX_SQUARE = 1e30
# The rows of the output of `find_two_lowest_scores`.
_LOWEST, _SECOND_LOWEST, _ROW_SQUARE = range(3)


class _Centers(NamedTuple):
    """The cluster centers in the layouts that the kernel needs, with `origin` subtracted."""

    exact: Array  # one row per center, padded with zeros to a multiple of eight features
    squares: Array  # the squared norm of each center
    largest_square: float
    # The negated centers in float32, and half their squared norms; see `find_two_lowest_scores`.
    panels: NDArray[np.float32]
    half_squares: NDArray[np.float32]


class _AssignmentArrays(NamedTuple):
    """The arrays that a kernel fills when it assigns n samples to k clusters."""

    weights: Array  # total sample weight of each cluster, shape (k,)
    sums: Array  # weighted sum of each cluster's samples, shape (k, p)
    labels: NDArray[np.int32]  # index of each sample's nearest center, shape (n,)
    distance2: Array  # squared distance from each sample to that center, shape (n,)


_ASSIGNMENT_ARRAYS = record(
    _AssignmentArrays,
    weights=writable(1),
    sums=writable(2),
    labels=writable(1, types.int32),
    distance2=writable(1),
)


def assign_rows(
    X: NDArray[Any],
    weight: Array | None,
    centers: Array,
    origin: Array,
    labels: NDArray[np.int32],
    distance2: Array,
) -> tuple[Array, Array]:
    """Write each sample's nearest center to ``labels`` and the squared distance to ``distance2``.

    Ties go to the center with the lowest index.

    - ``X`` has shape (n, p), and ``centers`` has shape (k, p).
    - ``origin`` (p,) is subtracted from the samples and the centers, to preserve precision.
    - ``weight``, ``labels`` and ``distance2`` have shape (n,).

    Returns the total weight of each cluster, shape (k,), and the weighted sum of its samples
    relative to the origin, shape (k, p).
    """
    k, p = centers.shape
    n_padded = math.ceil(p / LANES) * LANES
    prepared = _prepare_centers(centers - origin, n_padded)
    padded_origin = np.zeros(n_padded)
    padded_origin[:p] = origin
    cluster_weights = np.zeros(k)
    sums = np.zeros((k, n_padded))
    for rows, piece in dense_pieces(X, TILE_ROWS):
        piece_weight = np.empty(0) if weight is None else weight[rows]
        out = _AssignmentArrays(cluster_weights, sums, labels[rows], distance2[rows])
        assign = assign_dense.variant(piece.dtype)
        assign(piece, piece_weight, origin=padded_origin, prepared=prepared, out=out)
    return cluster_weights, sums[:, :p].copy()


def _prepare_centers(centers: Array, n_padded: int) -> _Centers:
    """Pad the centers to whole panels and to ``n_padded`` features, and lay them out.

    A panel is a group of `PANEL_CENTERS` centers. Those that only pad it get an infinite score.
    """
    k, p = centers.shape
    n_panels = math.ceil(k / PANEL_CENTERS)
    exact = np.zeros((n_panels * PANEL_CENTERS, n_padded))
    exact[:k, :p] = centers
    is_padding = np.arange(len(exact)) >= k
    with np.errstate(over="ignore"):
        squares = (exact * exact).sum(axis=1)
        # The score is |c|**2 / 2 - x @ c. With negated centers, the kernel only has to add.
        panels = -exact[:, :p].reshape(n_panels, PANEL_CENTERS, p).transpose(0, 2, 1)
        half_squares = np.where(is_padding, np.inf, 0.5 * squares)
        return _Centers(
            exact=exact,
            squares=squares,
            largest_square=float(squares.max()),
            panels=np.ascontiguousarray(panels, np.float32),
            half_squares=np.ascontiguousarray(half_squares, np.float32),
        )


def _assign_types(dtype: np.dtype[np.floating]) -> tuple[Any, ...]:
    centers = record(
        _Centers,
        exact=read_only(2),
        squares=read_only(1),
        panels=read_only(3, np.float32),
        half_squares=read_only(1, np.float32),
    )
    vector = read_only(1)
    return read_only(2, dtype), vector, vector, centers, _ASSIGNMENT_ARRAYS


@lazy_jit_variants(_assign_types, FLOATS)
def assign_dense(
    X: NDArray[np.floating],
    weight: Array,
    origin: Array,
    prepared: _Centers,
    out: _AssignmentArrays,
) -> None:
    """Find the nearest centers in float32, and check close calls in float64.

    We have |x - c|**2 / 2 = |x|**2 / 2 + |c|**2 / 2 - x @ c, and call the last two terms the score.
    Scores in float32 are fast, but their rounding differs between CPUs. They decide only if the
    best one leads by more than rounding could explain, so the labels are the same on every CPU.

    The results go to ``out``. An empty ``weight`` means all ones.
    """
    centers = prepared.exact
    center_squares = prepared.squares
    cluster_weights = out.weights
    sums = out.sums
    labels = out.labels
    distance2 = out.distance2
    n_rows, p = X.shape
    k = len(cluster_weights)
    n_padded = len(origin)
    rows = zeros((TILE_ROWS, n_padded), np.float64)
    tile = zeros((p, TILE_ROWS), np.float32)
    scores = zeros((3, TILE_ROWS), np.float32)
    best = zeros(TILE_ROWS, np.int32)
    largest_square = prepared.largest_square
    # A lead is the difference of two scores, each of which is rounded about p times.
    tolerance = 2.0 * (p + 8) * _FLOAT32_EPS
    for start in range(0, n_rows, TILE_ROWS):
        n_tile_rows = min(TILE_ROWS, n_rows - start)
        # 1. Copy a tile of rows relative to the origin, and score it in float32.
        for r in range(n_tile_rows):
            at = (start + r) * p
            if at + n_padded > X.size:  # SIMD loads would read past the end of the array.
                for j in range(p):
                    rows[r, j] = X[start + r, j] - origin[j]
                continue
            for j in range(0, p, LANES):
                shifted = load(X, at + j) - load(origin, j)
                # Lanes past the last column were read from the next row, so zero them.
                store(rows, r * n_padded + j, blend(shifted, splat(0.0), p - j))
        if k > 1:
            find_two_lowest_scores(rows, tile, prepared.panels, prepared.half_squares, scores, best)

        for r in range(n_tile_rows):
            # 2. Accept the best center, or compare all of them in float64.
            nearest = np.int64(best[r])
            i = start + r
            row_square = np.float64(scores[_ROW_SQUARE, r])
            # The rounding error of a score grows with |x|**2 + |c|**2. `rival_square` bounds
            # |c|**2 for any center c that could be nearer than the best one, b. By the triangle
            # inequality, |c| <= 2 |x| + |b|, and so |c|**2 <= 8 |x|**2 + 2 |b|**2.
            rival_square = min(largest_square, 8.0 * row_square + 2.0 * center_squares[nearest])
            error_scale = row_square + rival_square
            lead = scores[_SECOND_LOWEST, r] - scores[_LOWEST, r]
            has_clear_lead = lead > tolerance * error_scale
            least_distance2 = _compute_distance2(rows, r, centers, nearest)
            fits_float32 = _MIN_SQUARE < error_scale < _MAX_SQUARE
            if k > 1 and not (has_clear_lead and fits_float32):
                nearest = np.int64(0)
                least_distance2 = _compute_distance2(rows, r, centers, nearest)
                for c in range(1, k):
                    rival_distance2 = _compute_distance2(rows, r, centers, c)
                    if rival_distance2 < least_distance2:
                        nearest = np.int64(c)
                        least_distance2 = rival_distance2

            # 3. Add the row to its cluster.
            w = weight[i] if len(weight) > 0 else 1.0
            labels[i] = nearest
            distance2[i] = least_distance2
            cluster_weights[nearest] += w
            for j in range(0, p, LANES):
                sum_at = nearest * n_padded + j
                store(sums, sum_at, load(sums, sum_at) + splat(w) * load(rows, r * n_padded + j))


@borrowing
def _compute_distance2(rows: Array, r: int, centers: Array, c: int) -> Any:
    """Return the squared distance from ``rows[r]`` to ``centers[c]``, both zero-padded."""
    sum_squares = splat(0.0)
    n_padded = rows.shape[1]
    for j in range(0, n_padded, LANES):
        difference = load(rows, r * n_padded + j) - load(centers, c * n_padded + j)
        sum_squares += difference * difference
    return total(sum_squares)


def assign_sparse_rows(
    X: Csr,
    weight: Array | None,
    centers: Array,
    origin: Array,
    labels: NDArray[np.int32],
    distance2: Array,
) -> tuple[Array, Array]:
    """Like `assign_rows`, but for a CSR matrix in canonical format, which is never densified."""
    # We subtract `origin` only from features that store a value in every row. The other features
    # lose no precision without it, because their mean is small relative to their spread.
    _, rest_of_origin = split_center(implicit_rows(X), origin)
    shift = origin - rest_of_origin
    centers_by_feature = np.subtract(centers.T, shift[:, None], order="C")
    cluster_weights = np.zeros(len(centers))
    sums = np.zeros(centers.shape)
    kernel = assign_csr.variant(X.data.dtype, X.indices.dtype)
    kernel(
        X.data,
        X.indices,
        X.indptr,
        weight=np.empty(0) if weight is None else weight,
        shift=shift,
        centers=centers_by_feature,
        out=_AssignmentArrays(cluster_weights, sums, labels, distance2),
    )
    # The sums must be relative to the whole origin, so the rest is subtracted now, in place.
    for cluster_weight, cluster_sum in zip(cluster_weights, sums, strict=True):
        cluster_sum -= cluster_weight * rest_of_origin
    return cluster_weights, sums


@csr_kernel(read_only(1), read_only(1), read_only(2), _ASSIGNMENT_ARRAYS)
def assign_csr(
    data: NDArray[np.floating],
    indices: NDArray[np.integer],
    indptr: NDArray[np.integer],
    weight: Array,
    shift: Array,
    centers: Array,
    out: _AssignmentArrays,
) -> None:
    """Assign each CSR row x to the center c with the lowest score ``|c|**2 / 2 - x @ c``.

    ``centers`` has shape (p, k), and ``shift`` has already been subtracted from it. The results
    go to ``out``. An empty ``weight`` means all ones.
    """
    cluster_weights = out.weights
    sums = out.sums
    labels = out.labels
    distance2 = out.distance2
    p, k = centers.shape
    center_squares = zeros(k, np.float64)
    scores = empty(k, np.float64)
    for j in range(p):
        for c in range(k):
            center_squares[c] += centers[j, c] * centers[j, c]

    for i in range(len(labels)):
        for c in range(k):
            scores[c] = 0.5 * center_squares[c]
        for at in range(indptr[i], indptr[i + 1]):
            j = indices[at]
            x = data[at] - shift[j]
            for c in range(k):
                scores[c] -= x * centers[j, c]
        nearest = 0
        for c in range(1, k):
            if scores[c] < scores[nearest]:
                nearest = c

        w = weight[i] if len(weight) > 0 else 1.0
        # `covered` is the center's squared norm over the columns stored in this row. It is
        # summed in the same order as the full norm, so the two cancel exactly
        # if the row equals its center, and the distance is 0.
        stored_distance2 = 0.0
        covered = 0.0
        for at in range(indptr[i], indptr[i + 1]):
            j = indices[at]
            x = data[at] - shift[j]
            center = centers[j, nearest]
            stored_distance2 += (x - center) * (x - center)
            covered += center * center
            sums[nearest, j] += w * x
        labels[i] = nearest
        distance2[i] = stored_distance2 + max(center_squares[nearest] - covered, 0.0)
        cluster_weights[nearest] += w
