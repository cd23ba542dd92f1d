"""Assigning dense and sparse samples to their nearest centers."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.csr_rows import CsrRows
from dask_dml._math.matrix.moments import dense_pieces
from dask_dml._math.matrix.operations import Csr, split_center
from dask_dml._math.matrix.padding import pad_length, pad_with_zeros
from dask_dml._utils.typing import Array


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
    centers = np.ascontiguousarray(centers)
    padded_origin = pad_with_zeros(origin)
    cluster_weights = np.zeros(k)
    sums = np.zeros((k, n_padded))
    for rows, piece in dense_pieces(X, kernels.NEAREST_TILE_ROWS):
        piece_weight = np.empty(0) if weight is None else weight[rows]
        out = AssignmentArrays(cluster_weights, sums, labels[rows], distance2[rows])
        kernels.assign_dense(piece, piece_weight, origin=padded_origin, centers=centers, out=out)
    return cluster_weights, sums[:, :p].copy()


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
    kernels.assign_csr(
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
