"""Compiled assignment of rows to their nearest centres; `_matrix.kernels` has the rules."""

from __future__ import annotations

import functools
from collections.abc import Iterable
from typing import Any

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled, read_only
from dask_dml._matrix.kernels.products import add_tile
from dask_dml._matrix.kernels.simd import LANES, first_of, load, spread, total
from dask_dml._matrix.operations import Csr, implicit_rows, split_center
from dask_dml._utils.typing import Array


def assign_rows(
    pieces: Iterable[Array],
    weight: Array | None,
    centers: Array,
    origin: Array,
    labels: NDArray[np.int32],
    distance2: Array,
) -> tuple[Array, Array]:
    """Write the number of each row's nearest centre, the first of several, and the distance to it.

    ``pieces`` together hold the rows (n, p), and are overwritten. ``centers`` has shape (k, p),
    ``origin`` (p,), and the other arrays (n,). Distances are squared. Returns the weights (k,) of
    the clusters, and the weighted sums (k, p) of their rows relative to the origin.
    """
    centers = centers - origin
    k, p = centers.shape
    n_panels, start = -(-k // LANES), 0
    padded = np.zeros((n_panels * LANES, p))
    padded[:k] = centers
    # Half of the squared distance is a constant of the row, plus a half square, less a product.
    panels = np.ascontiguousarray(-padded.reshape(n_panels, LANES, p).transpose(0, 2, 1))
    half_squares = np.full(n_panels * LANES, np.inf)
    half_squares[:k] = 0.5 * (centers * centers).sum(axis=1)
    of_centers = panels, half_squares, np.append(centers.ravel(), np.zeros(LANES))
    sums = np.zeros(k), np.zeros((k, p))
    for rows in pieces:
        own = slice(start, start + len(rows))
        part = np.empty(0) if weight is None else weight[own]
        _kernel()(rows, part, origin, *of_centers, *sums, labels[own], distance2[own])
        start = own.stop
    return sums


@functools.cache
def _kernel() -> Any:
    vector = types.Array(types.float64, 1, "C", readonly=True)
    panels = types.Array(types.float64, 3, "C", readonly=True)
    sums, sums2 = types.Array(types.float64, 1, "C"), types.Array(types.float64, 2, "C")
    labels = types.Array(types.int32, 1, "C")
    signature = types.void(sums2, vector, vector, panels, vector, vector, sums, sums2, labels, sums)
    return compiled(_assign, signature)


def _assign(
    rows: Array,
    weight: Array,
    origin: Array,
    panels: Array,
    half_squares: Array,
    centers: Array,
    weights: Array,
    sums: Array,
    labels: NDArray[np.int32],
    distance2: Array,
) -> None:
    n_rows, p = rows.shape
    n_panels, size = len(panels), p * LANES
    scores = np.empty((LANES, n_panels * LANES))
    edge = np.zeros((LANES, p))
    last = np.zeros(p + LANES)
    for start in range(0, n_rows, LANES):
        n = min(LANES, n_rows - start)
        for r in range(LANES):
            scores[r] = half_squares
        for i in range(start, start + n):
            for j in range(p):
                rows[i, j] -= origin[j]
        if n < LANES:
            edge[:n] = rows[start:]
        for g in range(n_panels):
            if n == LANES:
                add_tile(rows, start * p, p, 1, panels, g * size, p, scores, g * LANES, n_panels)
            else:
                add_tile(edge, 0, p, 1, panels, g * size, p, scores, g * LANES, n_panels)
        for r in range(n):
            i = start + r
            nearest, least = 0, scores[r, 0]
            for c in range(1, len(weights)):
                if scores[r, c] < least:
                    nearest, least = c, scores[r, c]
            labels[i] = nearest
            w = weight[i] if len(weight) > 0 else 1.0
            # The distance is computed anew, as the scores lose digits where it is short. Eight
            # numbers are read at a time, which would go beyond the last rows.
            at = i * p
            near = spread(0.0)
            if at + p + LANES > rows.size:
                last[:p] = rows[i]
                for j in range(0, p, LANES):
                    away = load(last, j) - load(centers, nearest * p + j)
                    near += first_of(away * away, spread(0.0), p - j)
            else:
                for j in range(0, p, LANES):
                    away = load(rows, at + j) - load(centers, nearest * p + j)
                    near += first_of(away * away, spread(0.0), p - j)
            distance2[i] = total(near)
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
    """Do the same as `assign_rows` for canonical CSR rows, using only their stored values."""
    # Features with implicit zeros need no shift: their offset is small relative to their spread.
    _, unshifted = split_center(implicit_rows(X), origin)
    shift = origin - unshifted
    by_feature = np.subtract(centers.T, shift[:, None], order="C")
    weights, sums = np.zeros(len(centers)), np.zeros(centers.shape)
    rows = X.data, X.indices, X.indptr, np.empty(0) if weight is None else weight
    kernel = _sparse_kernel(X.data.dtype, X.indices.dtype)
    kernel(*rows, shift, by_feature, weights, sums, labels, distance2)
    for mass, own in zip(weights, sums, strict=True):
        own -= mass * unshifted
    return weights, sums


@functools.cache
def _sparse_kernel(value: Any, index: Any) -> Any:
    rows = read_only(1, value), read_only(1, index), read_only(1, index), read_only(1)
    results = changed(1), changed(2), changed(1, types.int32), changed(1)
    return compiled(_assign_sparse, types.void(*rows, read_only(1), read_only(2), *results))


def _assign_sparse(
    data: Any,
    indices: Any,
    indptr: Any,
    weight: Array,
    shift: Array,
    centers: Array,
    weights: Array,
    sums: Array,
    labels: NDArray[np.int32],
    distance2: Array,
) -> None:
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
        # Sum in the same order as `squares`, so that a row equal to its centre has distance 0.
        near, covered = 0.0, 0.0
        for at in range(indptr[i], indptr[i + 1]):
            j = indices[at]
            x, center = data[at] - shift[j], centers[j, nearest]
            near += (x - center) * (x - center)
            covered += center * center
            sums[nearest, j] += w * x
        labels[i], distance2[i] = nearest, near + max(squares[nearest] - covered, 0.0)
        weights[nearest] += w
