"""Numba kernels that assign samples to their nearest centres.

They follow the conventions described in `_matrix.kernels`.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import compiled, read_only, record, writable
from dask_dml._matrix.kernels.products import add_tile
from dask_dml._matrix.kernels.simd import LANES, blend, load, splat, total
from dask_dml._matrix.operations import Csr, implicit_rows, split_center
from dask_dml._utils.typing import Array


class _Centers(NamedTuple):
    """The cluster centres in the layouts that the SIMD kernel needs, with `origin` subtracted."""

    # The negated centres, split into groups of eight. Each group is transposed, so the shape is
    # (n_groups, n_features, 8).
    panels: Array
    half_squares: Array  # half the squared norm of each centre
    # All centres in one 1-D array, followed by eight zeros that keep SIMD loads in bounds.
    flat: Array


class _Assignment(NamedTuple):
    """The arrays that a kernel fills when it assigns n samples to k clusters."""

    weights: Array  # total sample weight of each cluster, shape (k,)
    sums: Array  # weighted sum of each cluster's samples, shape (k, p)
    labels: NDArray[np.int32]  # index of each sample's nearest centre, shape (n,)
    distance2: Array  # squared distance from each sample to that centre, shape (n,)


_ASSIGNMENT = record(
    _Assignment,
    weights=writable(1),
    sums=writable(2),
    labels=writable(1, types.int32),
    distance2=writable(1),
)


def assign_rows(
    pieces: Iterable[Array],
    weight: Array | None,
    centers: Array,
    origin: Array,
    labels: NDArray[np.int32],
    distance2: Array,
) -> tuple[Array, Array]:
    """Write each sample's nearest centre to ``labels`` and the squared distance to ``distance2``.

    Ties go to the centre with the lowest index.

    - ``pieces`` yields the n samples in consecutive batches. The batches are modified in place.
    - ``centers`` has shape (k, p).
    - ``origin`` (p,) is subtracted from the samples and the centres, to preserve precision.
    - ``weight``, ``labels`` and ``distance2`` have shape (n,).

    Returns the total weight of each cluster, shape (k,), and the weighted sum of its samples
    relative to the origin, shape (k, p).
    """
    centers = centers - origin
    k, p = centers.shape
    n_panels, start = -(-k // LANES), 0
    padded = np.zeros((n_panels * LANES, p))
    padded[:k] = centers
    # We have |x - c|**2 / 2 = |x|**2 / 2 + |c|**2 / 2 - x @ c. The term |x|**2 / 2 is the same for
    # all centres, so it is not needed to find the nearest one.
    panels = np.ascontiguousarray(-padded.reshape(n_panels, LANES, p).transpose(0, 2, 1))
    half_squares = np.full(n_panels * LANES, np.inf)
    half_squares[:k] = 0.5 * (centers * centers).sum(axis=1)
    prepared = _Centers(panels, half_squares, np.append(centers.ravel(), np.zeros(LANES)))
    weights, sums = np.zeros(k), np.zeros((k, p))
    for rows in pieces:
        row_slice = slice(start, start + len(rows))
        piece_weight = np.empty(0) if weight is None else weight[row_slice]
        out = _Assignment(weights, sums, labels[row_slice], distance2[row_slice])
        _kernel()(rows, piece_weight, origin, prepared, out)
        start = row_slice.stop
    return weights, sums


@functools.cache
def _kernel() -> Any:
    vector = types.Array(types.float64, 1, "C", readonly=True)
    panels = types.Array(types.float64, 3, "C", readonly=True)
    centers = record(_Centers, panels=panels, half_squares=vector, flat=vector)
    return compiled(_assign, types.void(writable(2), vector, vector, centers, _ASSIGNMENT))


def _assign(
    rows: Array, weight: Array, origin: Array, prepared: _Centers, out: _Assignment
) -> None:
    panels, half_squares, centers = prepared.panels, prepared.half_squares, prepared.flat
    weights, sums, labels, distance2 = out.weights, out.sums, out.labels, out.distance2
    n_rows, p = rows.shape
    n_panels, size = len(panels), p * LANES
    scores = np.empty((LANES, n_panels * LANES))
    tail = np.zeros((LANES, p))
    last = np.zeros(p + LANES)
    for start in range(0, n_rows, LANES):
        n = min(LANES, n_rows - start)
        for r in range(LANES):
            scores[r] = half_squares
        for i in range(start, start + n):
            for j in range(p):
                rows[i, j] -= origin[j]
        if n < LANES:
            tail[:n] = rows[start:]
        for g in range(n_panels):
            if n == LANES:
                add_tile(rows, start * p, p, 1, panels, g * size, p, scores, g * LANES, n_panels)
            else:
                add_tile(tail, 0, p, 1, panels, g * size, p, scores, g * LANES, n_panels)
        for r in range(n):
            i = start + r
            nearest, best_score = 0, scores[r, 0]
            for c in range(1, len(weights)):
                if scores[r, c] < best_score:
                    nearest, best_score = c, scores[r, c]
            labels[i] = nearest
            w = weight[i] if len(weight) > 0 else 1.0
            # We recompute the distance directly, because deriving a small distance from `scores`
            # suffers from cancellation. A row near the end of `rows` is first copied to a padded
            # buffer, so that SIMD loads do not read past the end of the array.
            at = i * p
            sum_squares = splat(0.0)
            if at + p + LANES > rows.size:
                last[:p] = rows[i]
                for j in range(0, p, LANES):
                    difference = load(last, j) - load(centers, nearest * p + j)
                    sum_squares += blend(difference * difference, splat(0.0), p - j)
            else:
                for j in range(0, p, LANES):
                    difference = load(rows, at + j) - load(centers, nearest * p + j)
                    sum_squares += blend(difference * difference, splat(0.0), p - j)
            distance2[i] = total(sum_squares)
            weights[nearest] += w
            for j in range(p):
                sums[nearest, j] += w * rows[i, j]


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
    _, unshifted = split_center(implicit_rows(X), origin)
    shift = origin - unshifted
    by_feature = np.subtract(centers.T, shift[:, None], order="C")
    weights, sums = np.zeros(len(centers)), np.zeros(centers.shape)
    rows = X.data, X.indices, X.indptr, np.empty(0) if weight is None else weight
    kernel = _sparse_kernel(X.data.dtype, X.indices.dtype)
    kernel(*rows, shift, by_feature, _Assignment(weights, sums, labels, distance2))
    for cluster_weight, cluster_sum in zip(weights, sums, strict=True):
        cluster_sum -= cluster_weight * unshifted
    return weights, sums


@functools.cache
def _sparse_kernel(value: Any, index: Any) -> Any:
    rows = read_only(1, value), read_only(1, index), read_only(1, index), read_only(1)
    return compiled(_assign_sparse, types.void(*rows, read_only(1), read_only(2), _ASSIGNMENT))


def _assign_sparse(
    data: Any,
    indices: Any,
    indptr: Any,
    weight: Array,
    shift: Array,
    centers: Array,
    out: _Assignment,
) -> None:
    weights, sums, labels, distance2 = out.weights, out.sums, out.labels, out.distance2
    p, k = centers.shape
    squares, scores = np.zeros(k), np.empty(k)
    for j in range(p):
        for c in range(k):
            squares[c] += centers[j, c] * centers[j, c]
    for i in range(len(labels)):
        for c in range(k):
            scores[c] = 0.5 * squares[c]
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
        # `covered` is the centre's squared norm over the columns stored in this row. It is
        # summed in the same order as the full norm in `squares`, so the two cancel exactly
        # if the row equals its centre, and the distance is 0.
        sum_squares, covered = 0.0, 0.0
        for at in range(indptr[i], indptr[i + 1]):
            j = indices[at]
            x, center = data[at] - shift[j], centers[j, nearest]
            sum_squares += (x - center) * (x - center)
            covered += center * center
            sums[nearest, j] += w * x
        labels[i], distance2[i] = nearest, sum_squares + max(squares[nearest] - covered, 0.0)
        weights[nearest] += w
