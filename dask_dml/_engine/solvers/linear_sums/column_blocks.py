"""Evaluation of the objective when the columns are split into blocks, possibly across machines.

An evaluation has three phases (see `_engine.phases.Phases`):

1. Each column block computes its contribution to the raw predictions ("scores").
2. The worker that holds the target computes the loss and each row's loss derivative ("residual").
3. Each column block computes its slice of the gradient from the residuals.

Workers exchange only scores and residuals, one number per row and output. Up to rounding, the
result is the same as when the columns are not split.

The preconditioner is block-diagonal. For each output, the worker that holds a column block forms
and factorizes the objective's Hessian with respect to the coefficients of those columns. In later
rounds, the worker returns its slice of the gradient twice: unchanged, and multiplied by the inverse
of that Hessian. Neither the Hessian nor its factor is ever sent to another process.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._engine.data_summary import TARGET, EncodedQuery, aligned_weight
from dask_dml._engine.phases import Phase, Phases, TargetResult
from dask_dml._engine.query import Block
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics
from dask_dml._engine.solvers.linear_sums.dense_sums import (
    compute_dense_gradient,
    compute_dense_scores,
)
from dask_dml._engine.solvers.linear_sums.spec import Preconditioner, SumSpec
from dask_dml._engine.sums import SumRecord
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.loss.compiled import make_loss_evaluator
from dask_dml._math.loss.losses import Loss, LossTerms
from dask_dml._math.matrix.operations import (
    SUBBLOCK_ROWS,
    BlockMatrix,
    design_blocks,
    implicit_rows,
    iterate_parts,
    project_centered,
    split_center,
    subblock_rows,
    take_rows,
)
from dask_dml._math.matrix.sampling import sample_rows
from dask_dml._utils.arrays import aligned_floats, positive_or_one, take_optional
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

# Constant or duplicate features make a Hessian singular, so this multiple of its mean diagonal
# entry is added to the diagonal.
_RIDGE = 1e-10


@dataclass(frozen=True, slots=True)
class PhaseQuery(EncodedQuery[Any]):
    """Query that runs `whole`, a three-phase computation on data that is split by columns.

    If `keeps_parts` is True, each worker keeps the result for its own columns for later use.
    """

    whole: Phases[Any]
    keeps_parts: bool = False
    label: str = "gradient"

    # Workers exchange per-row values with each other, but the result contains only sums.
    is_aggregate = True

    def phases(self, edges: tuple[int, ...]) -> Phases[Any]:
        return self.whole


# -- loss and gradient ----------------------------------------------------------------------------


@dataclass(frozen=True)
class StatisticsPhases:
    """The three phases that compute the loss and gradient of data that is split by columns.

    No Gram matrix is computed, since that would need all the columns of a row on one worker.
    `edges` holds the boundaries of the column blocks; see `chunk_edges`.
    """

    request: SumSpec
    edges: tuple[int, ...]

    has_scores = True

    def scores_phase(self, column_block: int) -> ScoresPhase:
        theta = np.ascontiguousarray(self.request.theta[:, self._columns(column_block)])
        center = self._center(column_block)
        return ScoresPhase(center, theta, self.request.share)

    def target_phase(self) -> Phase:
        request = self.request
        return LossPhase(request.loss, self._intercepts(request.theta), request.share)

    def sums_phase(self, column_block: int) -> Phase:
        center = self._center(column_block)
        return GradientPhase(center, self.request.share)

    def _columns(self, column_block: int) -> slice:
        return slice(self.edges[column_block], self.edges[column_block + 1])

    def _intercepts(self, theta: Array) -> Array:
        """Return the intercepts in `theta`, shape (K, 1), or (K, 0) if there are none."""
        return np.ascontiguousarray(theta[:, self.edges[-1] :])

    def _center(self, column_block: int) -> Array | None:
        """Return the values to subtract from a column block's columns, or None if all are zero."""
        center = self.request.center[self._columns(column_block)]
        return center if np.any(center) else None

    def merge(self, target_sums: Any, column_sums: Sequence[Array]) -> Any:
        gradient = np.hstack([*column_sums, target_sums.gradient])
        return replace(target_sums, gradient=gradient)


@dataclass(frozen=True, slots=True)
class ScoresPhase(Phase):
    """Computes one column block's contribution to the raw predictions, shape (n, K)."""

    center: Array | None
    theta: Array
    fraction: float

    def __call__(self, X: BlockMatrix, /) -> Array:
        rows = _take_sample(X, self.fraction)
        center = np.zeros(rows.shape[1]) if self.center is None else self.center
        if isinstance(rows, np.ndarray):
            return compute_dense_scores(rows, self.theta, center)
        return project_centered(rows, self.theta, center)


@dataclass(frozen=True, slots=True)
class LossPhase(Phase):
    """Computes the summed loss, and each row's weighted loss derivative (its "residual").

    The returned gradient covers only the intercepts. If `slope` and `hessian` are given, the
    preconditioned gradient of the intercepts is returned too.

    - `intercepts`: shape (K, 1), or (K, 0) if the model has no intercept.
    - `fraction`: the fraction of the rows to evaluate. Their sums are scaled up to all rows.
    - `multiplier`: the factor of the summed loss in the objective.
    - `slope`: the penalty's gradient for the intercepts, divided by the total number of rows.
    - `hessian`: the objective's second derivative for each intercept, shape (K, 1).
    """

    loss: Loss
    intercepts: Array
    fraction: float
    multiplier: float = 1.0
    slope: Array | None = None
    hessian: Array | None = None

    def __call__(self, rows: Block, raw_prediction: Array, /) -> TargetResult:
        """Evaluate the loss. With a `fraction`, `raw_prediction` covers only the drawn rows."""
        target, weight, _ = rows.kept[TARGET]
        n_rows = len(target)
        upscaling = 1.0
        if self.fraction < 1.0:
            drawn = sample_rows(n_rows, self.fraction)
            target = target[drawn]
            upscaling = n_rows / max(len(drawn), 1)
            weight = take_optional(weight, drawn)
        weight = aligned_weight(weight)

        loss_sum, residual = self._evaluate(raw_prediction, target, weight)

        gradient = np.zeros(self.intercepts.shape)
        has_intercepts = gradient.size > 0
        if has_intercepts:
            gradient[:, 0] = upscaling * _sum_rows(residual)
        if upscaling != 1.0:
            # Scale up the subsample so that it estimates the sum over all rows.
            residual *= upscaling
        preconditioned = None
        if self.slope is not None and self.hessian is not None:
            # `slope` is per row, so that the blocks' sums add up to the penalty's gradient.
            preconditioned = (self.multiplier * gradient + n_rows * self.slope) / self.hessian
        sums = Statistics(
            n_rows, upscaling * loss_sum, gradient, gram=None, preconditioned=preconditioned
        )
        return TargetResult(sums, residual)

    def _evaluate(
        self, raw_prediction: Array, target: NDArray[np.generic], weight: Array | None
    ) -> tuple[float, Array]:
        """Return the weighted sum of the losses, and each row's residual."""
        residual = np.empty((len(target), len(self.intercepts)))
        loss_sum = 0.0
        batches = _iterate_terms(self.loss, raw_prediction, self.intercepts, target, order=1)
        for span, terms in batches:
            if weight is not None:
                terms = terms.apply_weight(weight[span])
            loss_sum += float(_sum_rows(terms.loss[:, None])[0])
            residual[span] = terms.gradient
        return loss_sum, residual


@dataclass(frozen=True, slots=True)
class GradientPhase(Phase):
    """Computes one column block's slice of the gradient.

    `residual` holds each row's weighted loss derivative, shape (n, K). The result has shape
    (K, p_c), where p_c is the number of columns in the block.
    """

    center: Array | None
    fraction: float = 1.0

    def __call__(self, number: int, X: BlockMatrix, residual: Array, /) -> Array:
        X = _take_sample(X, self.fraction)
        # Arrays received over the network may be unaligned.
        residual = aligned_floats(residual)
        center = np.zeros(X.shape[1]) if self.center is None else self.center
        if isinstance(X, np.ndarray):
            return compute_dense_gradient(X, center, residual)
        # Sparse or categorical rows are centered without making them dense.
        rows = implicit_rows(X)
        shift, implicit_center = split_center(rows, center)
        # The extra row gets the sum of the residuals, which is needed to center the other sums.
        sums = np.zeros((X.shape[1] + 1, residual.shape[1]))
        for span, part in iterate_parts(rows, SUBBLOCK_ROWS):
            part.add_gradient(shift, residual[span], sums)
        residual_sums = sums[-1]
        centered = sums[:-1] - implicit_center[:, None] * residual_sums
        return np.ascontiguousarray(centered.T)


def _iterate_terms(
    loss: Loss, raw_prediction: Array, intercepts: Array, target: NDArray[np.generic], order: int
) -> Iterator[tuple[slice, LossTerms]]:
    """Evaluate a loss on successive slices of rows, yielding each slice and its `LossTerms`.

    The yielded arrays may be overwritten in the next iteration. `raw_prediction` has shape (n, K)
    and does not yet include the intercepts.
    """
    evaluate = make_loss_evaluator(loss)
    batch_rows = subblock_rows(raw_prediction.shape[1])
    scratch = np.empty((min(batch_rows, len(raw_prediction)), raw_prediction.shape[1]))
    constant = intercepts.sum(axis=1)  # The shape is (K, 1), or (K, 0), which gives zeros.
    for rows in batch_slices(len(raw_prediction), batch_rows):
        with_intercept = np.add(
            raw_prediction[rows], constant, out=scratch[: rows.stop - rows.start]
        )
        yield rows, evaluate(with_intercept, target[rows], order)


def _sum_rows(values: Array) -> Array:
    """Sum an array of shape (n, K) over its rows, using eight interleaved partial sums.

    Partial sum i has the rows ``i::8``. The eight are then added in pairs, in a fixed order.
    """
    n_in_full_groups = len(values) // 8 * 8
    partial_sums = values[:n_in_full_groups].reshape(-1, 8, values.shape[1]).sum(axis=0)
    partial_sums[: len(values) - n_in_full_groups] += values[n_in_full_groups:]
    while len(partial_sums) > 1:
        partial_sums = partial_sums[::2] + partial_sums[1::2]
    return np.asarray(partial_sums[0])


def _take_sample(X: BlockMatrix, fraction: float) -> BlockMatrix:
    if fraction == 1.0:
        return X
    return take_rows(X, sample_rows(X.shape[0], fraction))


# -- the Hessians of column blocks ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HessianSums(SumRecord):
    """The diagonal blocks of the loss's Hessian, summed over rows.

    - `intercept_hessian`: the second derivative for each intercept, shape (K,).
    - `grams`: one array of shape (K, p_c, p_c) for each column block of p_c columns.
    """

    intercept_hessian: Array
    grams: tuple[Array, ...]


class HessianPhases(StatisticsPhases):
    """Computes each column block's Hessian of the loss, at the point `Preconditioner.theta`."""

    def scores_phase(self, column_block: int) -> ScoresPhase:
        theta = _get_preconditioner(self.request).theta[:, self._columns(column_block)]
        return ScoresPhase(self._center(column_block), np.ascontiguousarray(theta), fraction=1.0)

    def target_phase(self) -> Phase:
        theta = _get_preconditioner(self.request).theta
        return PointwiseHessianPhase(self.request.loss, self._intercepts(theta))

    def sums_phase(self, column_block: int) -> Phase:
        return GramPhase(self._center(column_block))

    def merge(self, target_sums: Array, column_sums: Sequence[Array]) -> HessianSums:
        return HessianSums(target_sums, tuple(column_sums))


def _get_preconditioner(request: SumSpec) -> Preconditioner:
    assert request.preconditioner is not None
    return request.preconditioner


@dataclass(frozen=True, slots=True)
class PointwiseHessianPhase(Phase):
    """Computes each row's weighted second derivative of the loss for each output, shape (n, K)."""

    loss: Loss
    intercepts: Array

    def __call__(self, rows: Block, raw_prediction: Array, /) -> TargetResult:
        """Return the sum of the rows' weighted Hessian diagonals, and the diagonals themselves."""
        target, weight, _ = rows.kept[TARGET]
        hessian = np.empty((len(target), len(self.intercepts)))
        batches = _iterate_terms(self.loss, raw_prediction, self.intercepts, target, order=2)
        for span, terms in batches:
            assert terms.hessian is not None
            hessian[span] = terms.hessian
            if terms.coupling is not None:
                # A row's Hessian is ``diag(hessian) - outer(coupling, coupling)``.
                hessian[span] -= terms.coupling * terms.coupling
        if (aligned := aligned_weight(weight)) is not None:
            hessian *= aligned[:, None]
        return TargetResult(_sum_rows(hessian), hessian)


@dataclass(frozen=True, slots=True)
class GramPhase(Phase):
    """Computes ``(X - center).T @ diag(hessian[:, k]) @ (X - center)`` for each output k.

    `hessian` holds each row's second derivatives of the loss, shape (n, K), which must be
    non-negative. For a block of p_c columns, the result has shape (K, p_c, p_c).
    """

    center: Array | None

    def __call__(self, number: int, X: BlockMatrix, hessian: Array, /) -> Array:
        # Arrays received over the network may be unaligned.
        hessian = aligned_floats(hessian)
        if isinstance(X, np.ndarray):
            return self._sum_dense(X, hessian)
        return self._sum_implicit(X, hessian)

    def _sum_dense(self, X: BlockMatrix, hessian: Array) -> Array:
        """Return ``X.T @ diag(hessian[:, k]) @ X`` for each output k, with X centered."""
        n_columns = X.shape[1]
        grams = np.zeros((hessian.shape[1], n_columns, n_columns))
        sqrt_hessian = np.sqrt(hessian)
        with single_threaded_blas():
            for span, design in design_blocks(X, n_columns, self.center):
                for k in range(len(grams)):
                    scaled = design * sqrt_hessian[span, k, None]
                    grams[k] += scaled.T @ scaled
        return grams

    def _sum_implicit(self, X: BlockMatrix, hessian: Array) -> Array:
        """Sum over sparse or categorical rows, without making them dense."""
        n_columns = X.shape[1]
        grams = np.zeros((hessian.shape[1], n_columns, n_columns))
        rows = implicit_rows(X)
        center = np.zeros(n_columns) if self.center is None else self.center
        shift, implicit_center = split_center(rows, center)
        for k in range(len(grams)):
            sums = rows.start_gram()
            for span, part in iterate_parts(rows, SUBBLOCK_ROWS):
                part.add_gram(shift, np.ascontiguousarray(hessian[span, k]), sums)
            with_intercept = rows.finish_gram(sums, shift, implicit_center)
            grams[k] = with_intercept[:-1, :-1]
        return grams


def factor_hessian(gram: Array, multiplier: float, strength: Array) -> Array:
    """Return the lower Cholesky factors of the objective's Hessian for one column block.

    `gram`, shape (K, p_c, p_c), is the Hessian of the loss summed over all rows. See
    `Preconditioner` for `multiplier` and `strength`.
    """
    if gram.size == 0:  # a party without columns
        return gram
    hessian = multiplier * gram
    indices = np.arange(hessian.shape[1])
    hessian[:, indices, indices] += strength
    # Constant or duplicate features make the Hessian singular, so raise its diagonal slightly.
    mean_diagonal = hessian[:, indices, indices].mean(axis=1)
    # A Hessian of zeros becomes the identity.
    ridge = np.where(mean_diagonal > 0.0, _RIDGE * mean_diagonal, 1.0)
    hessian[:, indices, indices] += ridge[:, None]
    with single_threaded_blas():
        return np.stack([scipy.linalg.cholesky(of_output, lower=True) for of_output in hessian])


# -- loss, gradient and preconditioned gradient ---------------------------------------------------


@dataclass(frozen=True)
class PreconditionedPhases(StatisticsPhases):
    """Computes the loss, its gradient, and the preconditioned gradient of the full objective.

    The blocks' results are summed, but the penalty must count only once. Each block of rows
    therefore adds a fraction of the penalty's gradient, in proportion to its number of rows.
    """

    n_rows: int  # total over all blocks
    # The second derivative of the summed loss with respect to each intercept, shape (K,). It is
    # evaluated at the coefficients `Preconditioner.theta`.
    intercept_hessian: Array
    # Cholesky factors of each column block's Hessian. Empty unless this process holds all the
    # column blocks.
    factors: tuple[Array, ...] = ()

    def target_phase(self) -> Phase:
        preconditioner = _get_preconditioner(self.request)
        intercepts = self._intercepts(self.request.theta)
        # Without intercepts, this entry is a feature's, but it then applies to an empty array.
        intercept_strength = preconditioner.strength[-1]
        hessian = preconditioner.multiplier * self.intercept_hessian + intercept_strength
        # `LossPhase` multiplies `slope` by its own number of rows, and divides by `hessian`.
        return LossPhase(
            loss=self.request.loss,
            intercepts=intercepts,
            fraction=self.request.share,
            multiplier=preconditioner.multiplier,
            slope=intercept_strength * intercepts / self.n_rows,
            hessian=positive_or_one(hessian)[:, None],
        )

    def sums_phase(self, column_block: int) -> Phase:
        preconditioner = _get_preconditioner(self.request)
        columns = self._columns(column_block)
        # This is the penalty's gradient per row, so that each block can add its share.
        slope = self.request.theta[:, columns] * preconditioner.strength[columns] / self.n_rows
        factor = self.factors[column_block] if self.factors else None
        center = self._center(column_block)
        return PreconditionedGradientPhase(center, slope, preconditioner.multiplier, factor)

    def merge(self, target_sums: Statistics, column_sums: Sequence[Array]) -> Statistics:
        """Concatenate the gradients of the column blocks and of the intercepts.

        Each of `column_sums` has shape (2, K, columns): the plain and the preconditioned gradient.
        """
        assert target_sums.preconditioned is not None
        intercept_sums = np.stack([target_sums.gradient, target_sums.preconditioned])
        gradient, preconditioned = np.concatenate([*column_sums, intercept_sums], axis=2)
        return replace(target_sums, gradient=gradient, preconditioned=preconditioned)


@dataclass(frozen=True, slots=True)
class PreconditionedGradientPhase(Phase):
    """Computes a column block's slice of the gradient, both plain and preconditioned.

    The two slices are stacked into shape (2, K, p_c), for a block of p_c columns. `slope` is the
    gradient of the penalty divided by the total number of rows. Before the phase runs, the worker
    sets `factor` to the Cholesky factor that it holds for these columns.
    """

    center: Array | None
    slope: Array
    multiplier: float
    factor: Array | None

    own_field = "factor"

    def __call__(self, number: int, X: BlockMatrix, residual: Array, /) -> Array:
        """Return the loss's gradient, stacked on the objective's preconditioned gradient."""
        assert self.factor is not None
        gradient = GradientPhase(self.center)(number, X, residual)
        # `slope` is the penalty's gradient per row.
        objective_gradient = self.multiplier * gradient + X.shape[0] * self.slope
        with single_threaded_blas():
            preconditioned = [
                scipy.linalg.cho_solve((factor, True), rhs)
                for factor, rhs in zip(self.factor, objective_gradient, strict=True)
            ]
        return np.stack([gradient, preconditioned])
