"""The loss, gradient and Gram matrix of a linear model on dense data.

A *score* is a raw prediction, and a *term* is one coefficient of one output. The kernels in
`_math/kernels/linear` process the rows in cache-sized *sub-blocks*, and document the order of each
sum.

`compute_dense_scores` and `compute_dense_gradient` are for data that is split by columns. Each
makes one pass over its columns.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.solvers.linear_sums.output_pairs import join_outputs, output_pairs
from dask_dml._math import kernels
from dask_dml._math.kernels import LANES
from dask_dml._math.loss.compiled import CompiledLoss
from dask_dml._math.matrix.moments import dense_pieces
from dask_dml._math.matrix.padding import pad_with_zeros
from dask_dml._utils.typing import Array

_SCRATCH_BYTES = 128 * 1024
_MAX_ROWS = 256
_MIN_ROWS = 16
# With more coefficients than this, a gradient is computed from X in place rather than from a copy.
# The rows are then processed in larger batches, of about `_WIDE_BYTES`.
_WIDE_TERMS = 128
_WIDE_BYTES = 512 * 1024


class LinearModel(NamedTuple):
    """A model and its loss. The arrays are those of `SumSpec`, padded to whole vectors."""

    loss: CompiledLoss
    theta: Array
    center: Array
    has_intercept: bool


class Targets(NamedTuple):
    """The targets and weights of some rows."""

    # The targets are either class indices or numbers, and the other array is empty.
    classes: NDArray[np.int32]
    numbers: Array
    weight: Array  # empty if the rows are not weighted

    def take(self, rows: slice) -> Targets:
        return Targets(self.classes[rows], self.numbers[rows], self.weight[rows])


class GramPlan(NamedTuple):
    """Which Gram matrices to compute, and from how many rows of each sub-block."""

    pairs: NDArray[np.int64]  # the two outputs of each matrix, shape (matrices, 2)
    n_rows: int


def sum_dense_rows(
    loss: CompiledLoss,
    theta: Array,
    center: Array,
    gram_fraction: float,
    X: NDArray[np.generic],
    target: NDArray[np.generic],
    weight: Array | None,
) -> tuple[float, Array, Array | None]:
    """Compute the loss, gradient and Gram matrix of dense rows, centered at `center`.

    The Gram matrix is computed on about `gram_fraction` of the rows and scaled up to all rows. It
    is None if that fraction is 0.
    """
    n_outputs, n_terms = theta.shape
    has_intercept = n_terms - loss.has_width > X.shape[1]
    model = LinearModel(loss, pad_with_zeros(theta), pad_with_zeros(center), has_intercept)
    targets = _make_targets(target, weight)
    n_padded_terms = model.theta.shape[1]
    # Rows with many columns are read in place if they are needed only for one raw prediction and
    # one gradient. Copying them first would cost more than it saves.
    needs_copy = gram_fraction > 0.0 or n_outputs > 1 or loss.has_width
    is_wide = n_padded_terms > _WIDE_TERMS and not needs_copy
    max_rows = _count_subblock_rows(model, _WIDE_BYTES if is_wide else _SCRATCH_BYTES)
    pairs = output_pairs(n_outputs, loss.is_coupled) if gram_fraction else []
    plan = GramPlan(np.array(pairs, np.int64).reshape(-1, 2), math.ceil(gram_fraction * max_rows))

    loss_sum = 0.0
    gradient = np.zeros_like(model.theta)
    grams = np.zeros((len(pairs), n_padded_terms, n_padded_terms))  # only their upper triangles
    for rows, piece in dense_pieces(X, max_rows):
        arguments = piece, targets.take(rows), model, max_rows
        if is_wide:
            loss_sum = kernels.add_wide_sums(*arguments, loss_sum, gradient)
        else:
            subblock = rows.start // max_rows
            loss_sum = kernels.add_dense_sums(*arguments, subblock, plan, loss_sum, gradient, grams)

    gradient = np.ascontiguousarray(gradient[:, :n_terms])
    if not gram_fraction:
        return loss_sum, gradient, None
    pair_grams = {
        pair: np.triu(upper) + np.triu(upper, 1).T for pair, upper in zip(pairs, grams, strict=True)
    }
    n_full_subblocks, n_last_rows = divmod(len(X), max_rows)
    n_used = n_full_subblocks * plan.n_rows + min(n_last_rows, plan.n_rows)
    gram = join_outputs(pair_grams, n_outputs, n_terms) * (len(X) / max(n_used, 1))
    return loss_sum, gradient, gram


def _make_targets(target: NDArray[np.generic], weight: Array | None) -> Targets:
    weight = np.empty(0) if weight is None else np.ascontiguousarray(weight, np.float64)
    if target.dtype == np.int32:
        return Targets(np.ascontiguousarray(target, np.int32), np.empty(0), weight)
    return Targets(np.empty(0, np.int32), np.ascontiguousarray(target, np.float64), weight)


def _count_subblock_rows(model: LinearModel, budget_bytes: int) -> int:
    n_outputs, n_padded_terms = model.theta.shape
    # Besides its values, a row has a score, a residual and a curvature for each output.
    row_bytes = 8 * (n_padded_terms + 3 * n_outputs)
    n_fitting = budget_bytes // row_bytes // LANES * LANES
    return min(max(n_fitting, _MIN_ROWS), _MAX_ROWS)


def compute_dense_scores(X: NDArray[np.generic], theta: Array, center: Array) -> Array:
    """Compute ``(X - center) @ theta.T``, shape (n, K)."""
    scores = np.empty((len(X), len(theta)))
    theta = pad_with_zeros(theta)
    center = pad_with_zeros(center)
    for rows, piece in dense_pieces(X, _MAX_ROWS):
        kernels.write_dense_scores(piece, center, theta, _MAX_ROWS, scores[rows])
    return scores


def compute_dense_gradient(X: NDArray[np.generic], center: Array, residual: Array) -> Array:
    """Compute ``residual.T @ (X - center)``, shape (K, p)."""
    center = pad_with_zeros(center)
    gradient = np.zeros((residual.shape[1], len(center)))
    for rows, piece in dense_pieces(X, _MAX_ROWS):
        kernels.add_dense_gradient(piece, center, residual[rows], _MAX_ROWS, gradient)
    return gradient[:, : X.shape[1]]
