"""Assigning dense and sparse samples to their nearest centers."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml import _kernels
from dask_dml._kernels import PANEL_CENTERS
from dask_dml._numerics.matrix.csr_rows import CsrRows
from dask_dml._numerics.matrix.moments import dense_pieces
from dask_dml._numerics.matrix.operations import Csr, split_center
from dask_dml._numerics.matrix.padding import pad_length, pad_with_zeros
from dask_dml._utils.typing import Array


class PreparedCenters(NamedTuple):
    """The cluster centers in the layouts that the kernel needs, with `origin` subtracted."""

    exact: Array  # one row per center, padded with zeros to a multiple of eight features
    squares: Array  # the squared norm of each center
    largest_square: float
    # The negated centers in float32, and half their squared norms; see `_prepare_centers`.
    panels: NDArray[np.float32]
    half_squares: NDArray[np.float32]


class AssignmentArrays(NamedTuple):
    """The arrays that a kernel fills when it assigns n samples to k clusters."""

    weights: Array  # total sample weight of each cluster, shape (k,)
    sums: Array  # weighted sum of each cluster's samples, shape (k, p)
    labels: NDArray[np.int32]  # index of each sample's nearest center, shape (n,)
    distance2: Array  # squared distance from each sample to that center, shape (n,)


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
    n_padded = pad_length(p)
    prepared = _prepare_centers(centers - origin, n_padded)
    padded_origin = pad_with_zeros(origin)
    cluster_weights = np.zeros(k)
    sums = np.zeros((k, n_padded))
    for rows, piece in dense_pieces(X, _kernels.NEAREST_TILE_ROWS):
        piece_weight = np.empty(0) if weight is None else weight[rows]
        out = AssignmentArrays(cluster_weights, sums, labels[rows], distance2[rows])
        _kernels.assign_dense(piece, piece_weight, origin=padded_origin, centers=prepared, out=out)
    return cluster_weights, sums[:, :p].copy()


def _prepare_centers(centers: Array, n_padded: int) -> PreparedCenters:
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
        return PreparedCenters(
            exact=exact,
            squares=squares,
            largest_square=float(squares.max()),
            panels=np.ascontiguousarray(panels, np.float32),
            half_squares=np.ascontiguousarray(half_squares, np.float32),
        )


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
    rows = CsrRows.of(X)
    _, rest_of_origin = split_center(rows, origin)
    shift = origin - rest_of_origin
    centers_by_feature = np.subtract(centers.T, shift[:, None], order="C")
    cluster_weights = np.zeros(len(centers))
    sums = np.zeros(centers.shape)
    _kernels.assign_csr(
        rows,
        weight=np.empty(0) if weight is None else weight,
        shift=shift,
        centers=centers_by_feature,
        out=AssignmentArrays(cluster_weights, sums, labels, distance2),
    )
    # The sums must be relative to the whole origin, so the rest is subtracted now, in place.
    for cluster_weight, cluster_sum in zip(cluster_weights, sums, strict=True):
        cluster_sum -= cluster_weight * rest_of_origin
    return cluster_weights, sums
