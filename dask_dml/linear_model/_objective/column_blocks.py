"""Rows whose columns are split into blocks, which may lie on several machines.

Such rows are evaluated in three phases; see `_engine.query`. Only scores and residuals travel: one
number for each row and output. The result is that of whole rows, up to rounding.

A block-diagonal preconditioner stays where its columns are. Each column block forms the Hessian of
the objective by its own coefficients, one output at a time, and factors it. From then on it returns
its slice of the gradient and also that slice times the inverse of its Hessian. Neither the Hessian
nor its factor is sent to anybody.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import scipy.linalg
from numpy.typing import NDArray

from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.data_summary import TARGET, EncodedQuery, aligned_weight
from dask_dml._engine.query import Block, Phase, Phases, SumRecord, TargetResult
from dask_dml._loss.losses import Loss, LossTerms
from dask_dml._matrix.operations import (
    SUBBLOCK_ROWS,
    BlockMatrix,
    design_blocks,
    implicit_rows,
    iterate_parts,
    score_blocks,
    split_center,
    subblock_rows,
    take_rows,
)
from dask_dml._matrix.sampling import SAMPLE_SEED, sample_rows
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.block_sums import Statistics

if TYPE_CHECKING:
    from dask_dml.linear_model._objective.request import Preconditioner, Request

# Added to the diagonal, relative to its mean: constant or equal columns make a Hessian singular.
_RIDGE = 1e-10


@dataclass(frozen=True, slots=True)
class PhaseQuery(EncodedQuery[Any]):
    """A query of rows whose columns lie in several places; see `Query.keeps_parts`."""

    whole: Phases[Any]
    keeps_parts: bool = False
    label: str = "gradient"

    is_aggregate = True  # scores and residuals travel between workers, but are not in the answer

    def phases(self, edges: tuple[int, ...]) -> Phases[Any]:
        return self.whole


# -- loss and gradient ----------------------------------------------------------------------------


@dataclass(frozen=True)
class StatisticsPhases:
    """Computes loss and gradient, but no Gram matrix: that needs all columns of a row in one place.

    For `edges`, see `column_edges`.
    """

    request: Request
    edges: tuple[int, ...]

    has_scores = True

    def scores_phase(self, column_block: int) -> ScoresPhase:
        theta = np.ascontiguousarray(self.request.theta[:, self._columns(column_block)])
        center = self._center(column_block)
        return ScoresPhase(center, theta, self.request.share, self.request.draw)

    def target_phase(self) -> Any:
        request = self.request
        intercepts = np.ascontiguousarray(request.theta[:, self.edges[-1] :])
        return LossPhase(request.loss, intercepts, request.share, request.draw)

    def sums_phase(self, column_block: int) -> Any:
        center = self._center(column_block)
        return GradientPhase(center, self.request.share, self.request.draw)

    def _columns(self, column_block: int) -> slice:
        return slice(*self.edges[column_block : column_block + 2])

    def _center(self, column_block: int) -> Array | None:
        """Return the center of a column block, shape (p_c,), or None if it is zero."""
        center = self.request.center[self._columns(column_block)]
        return center if np.any(center) else None

    def merge(self, target_sums: Any, column_sums: Sequence[Any]) -> Any:
        gradient = np.hstack([*column_sums, target_sums.gradient])
        return replace(target_sums, gradient=gradient)


@dataclass(frozen=True, slots=True)
class ScoresPhase(Phase):
    """Computes the part of the scores that a column block contributes, shape (n, K)."""

    center: Array | None
    theta: Array
    share: float
    draw: int

    def __call__(self, X: BlockMatrix, /) -> Array:
        from dask_dml.linear_model._kernels.sums import score_columns

        rows = _take_sample(X, self.share, self.draw)
        center = np.zeros(rows.shape[1]) if self.center is None else self.center
        if isinstance(rows, np.ndarray):
            return score_columns(rows, self.theta, center)
        scores = np.empty((rows.shape[0], len(self.theta)))
        for own, part in score_blocks(rows, self.theta, center):
            scores[own] = part
        return scores


@dataclass(frozen=True, slots=True)
class LossPhase(Phase):
    """Computes the loss, and the weighted residual of each row.

    `intercepts` has shape (K, 1), or (K, 0) without intercepts. The gradient is theirs. They are a
    column block of their own: `hessian`, shape (K, 1), preconditions them. `slope` is a row's share
    of the penalty's gradient.
    """

    loss: Loss
    intercepts: Array
    share: float
    draw: int
    multiplier: float = 1.0
    slope: Array | None = None
    hessian: Array | None = None

    def __call__(self, rows: Block, scores: Array, /) -> TargetResult:
        target, weight, _ = rows.kept[TARGET]
        n_rows, factor = len(target), 1.0
        if self.share < 1.0:
            drawn = sample_rows(n_rows, self.share, SAMPLE_SEED + self.draw)
            target, factor = target[drawn], n_rows / max(len(drawn), 1)
            weight = None if weight is None else weight[drawn]
        weight = aligned_weight(weight)
        residual, loss = np.empty((len(target), len(self.intercepts))), 0.0
        for own, terms in _iterate_terms(self.loss, scores, self.intercepts, target, 1):
            if weight is not None:
                terms = terms.weigh(weight[own])
            loss += float(_sum_rows(terms.loss[:, None])[0])
            residual[own] = terms.residual
        gradient = np.zeros(self.intercepts.shape)
        if gradient.size:
            gradient[:, 0] = factor * _sum_rows(residual)
        if factor != 1.0:
            # The sampled rows stand for all rows.
            residual *= factor
        preconditioned = None
        if self.slope is not None and self.hessian is not None:
            preconditioned = (self.multiplier * gradient + n_rows * self.slope) / self.hessian
        sums = Statistics(n_rows, factor * loss, gradient, None, preconditioned)
        return TargetResult(sums, residual)


@dataclass(frozen=True, slots=True)
class GradientPhase(Phase):
    """Computes a column block's slice of the gradient, shape (K, p_c), from residuals (n, K)."""

    center: Array | None
    share: float = 1.0
    draw: int = 0

    def __call__(self, number: int, X: BlockMatrix, residual: Array, /) -> Array:
        from dask_dml.linear_model._kernels.sums import sum_columns

        X = _take_sample(X, self.share, self.draw)
        # Arrays that came over the network may not be aligned.
        residual = np.require(residual, np.float64, ["C", "A"])
        center = np.zeros(X.shape[1]) if self.center is None else self.center
        if isinstance(X, np.ndarray):
            return sum_columns(X, center, residual)
        rows = implicit_rows(X)
        shift, implied = split_center(rows, center)
        across = np.zeros((X.shape[1] + 1, residual.shape[1]))
        for own, part in iterate_parts(rows, SUBBLOCK_ROWS):
            part.add_gradient(shift, residual[own], across)
        return np.ascontiguousarray((across[:-1] - implied[:, None] * across[-1]).T)


def _iterate_terms(
    loss: Loss, scores: Array, intercepts: Array, target: NDArray[np.generic], order: int
) -> Iterator[tuple[slice, LossTerms]]:
    """Evaluate a loss on some rows after the other, and yield these rows and their terms.

    The next step may overwrite the terms. Scores of shape (n, K) lack the intercepts.
    """
    from dask_dml._loss.kernels import row_terms

    evaluate, n_rows = row_terms(loss), subblock_rows(scores.shape[1])
    scratch = np.empty((min(n_rows, len(scores)), scores.shape[1]))
    constant = intercepts.sum(axis=1)
    for start in range(0, len(scores), n_rows):
        rows = slice(start, min(start + n_rows, len(scores)))
        own = np.add(scores[rows], constant, out=scratch[: rows.stop - start])
        yield rows, evaluate(own, target[rows], order)


def _sum_rows(values: Array) -> Array:
    """Sum rows, shape (n, K), to shape (K,), as eight sums over every eighth row."""
    n_whole = len(values) // 8 * 8
    sums = values[:n_whole].reshape(-1, 8, values.shape[1]).sum(axis=0)
    sums[: len(values) - n_whole] += values[n_whole:]
    while len(sums) > 1:
        sums = sums[::2] + sums[1::2]
    return np.asarray(sums[0])


def _take_sample(X: BlockMatrix, share: float, draw: int) -> BlockMatrix:
    if share == 1.0:
        return X
    return take_rows(X, sample_rows(X.shape[0], share, SAMPLE_SEED + draw))


# -- the Hessians of column blocks ----------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HessianSums(SumRecord):
    """Sums over rows: curvatures (K,), and each column block's Gram matrices (K, p_c, p_c)."""

    curvature: Array
    grams: tuple[Array, ...]


class HessianPhases(StatisticsPhases):
    """Computes the Hessians of the losses for each column block, at the preconditioner's point."""

    def scores_phase(self, column_block: int) -> ScoresPhase:
        theta = _preconditioner_of(self.request).theta[:, self._columns(column_block)]
        return ScoresPhase(self._center(column_block), np.ascontiguousarray(theta), 1.0, 0)

    def target_phase(self) -> Any:
        theta = _preconditioner_of(self.request).theta
        return CurvaturePhase(self.request.loss, np.ascontiguousarray(theta[:, self.edges[-1] :]))

    def sums_phase(self, column_block: int) -> Any:
        return GramPhase(self._center(column_block))

    def merge(self, target_sums: Array, column_sums: Sequence[Array]) -> Any:
        return HessianSums(target_sums, tuple(column_sums))


def _preconditioner_of(request: Request) -> Preconditioner:
    assert request.preconditioner is not None
    return request.preconditioner


@dataclass(frozen=True, slots=True)
class CurvaturePhase(Phase):
    """Computes the weighted second derivatives of each row's loss, shape (n, K)."""

    loss: Loss
    intercepts: Array

    def __call__(self, rows: Block, scores: Array, /) -> TargetResult:
        target, weight, _ = rows.kept[TARGET]
        curvature = np.empty((len(target), len(self.intercepts)))
        for own, terms in _iterate_terms(self.loss, scores, self.intercepts, target, 2):
            assert terms.curvature is not None
            curvature[own] = terms.curvature
            if terms.coupling is not None:
                curvature[own] -= terms.coupling * terms.coupling
        if (aligned := aligned_weight(weight)) is not None:
            curvature *= aligned[:, None]
        return TargetResult(_sum_rows(curvature), curvature)


@dataclass(frozen=True, slots=True)
class GramPhase(Phase):
    """Computes ``(X - center).T @ diag(curvature[:, k]) @ (X - center)`` for each output k.

    The curvatures, shape (n, K), must not be negative. The result has shape (K, p_c, p_c).
    """

    center: Array | None

    def __call__(self, number: int, X: BlockMatrix, curvature: Array, /) -> Array:
        # Arrays that came over the network may not be aligned.
        curvature = np.require(curvature, np.float64, ["C", "A"])
        n_columns, n_outputs = X.shape[1], curvature.shape[1]
        gram = np.zeros((n_outputs, n_columns, n_columns))
        if not isinstance(X, np.ndarray):
            rows = implicit_rows(X)
            center = np.zeros(n_columns) if self.center is None else self.center
            shift, implied = split_center(rows, center)
            for k in range(n_outputs):
                sums = rows.start_gram()
                for own, part in iterate_parts(rows, SUBBLOCK_ROWS):
                    part.add_gram(shift, np.ascontiguousarray(curvature[own, k]), sums)
                gram[k] = rows.finish_gram(sums, shift, implied)[:-1, :-1]
            return gram
        root, start = np.sqrt(curvature), 0
        with single_threaded_blas():
            for design in design_blocks(X, n_columns, self.center):
                for k in range(n_outputs):
                    scaled = design * root[start : start + len(design), k, None]
                    gram[k] += scaled.T @ scaled
                start += len(design)
        return gram


def factor_hessian(gram: Array, multiplier: float, strength: Array) -> Array:
    """Factor the Hessian of the objective by the coefficients of a column block.

    `gram`, shape (K, p_c, p_c), is the Hessian of the losses, summed over all rows. See
    `Preconditioner` for the others. Returns lower Cholesky factors.
    """
    hessian = multiplier * gram
    every = np.arange(hessian.shape[1])
    hessian[:, every, every] += strength
    mean = hessian[:, every, every].mean(axis=1)
    hessian[:, every, every] += np.where(mean > 0.0, _RIDGE * mean, 1.0)[:, None]
    with single_threaded_blas():
        return np.stack([scipy.linalg.cholesky(block, lower=True) for block in hessian])


# -- loss, gradient and preconditioned gradient ---------------------------------------------------


@dataclass(frozen=True)
class PreconditionedPhases(StatisticsPhases):
    """Computes loss, gradient, and the preconditioned gradient of the whole objective.

    Each block of rows adds its share of the penalty's gradient, in proportion to its rows.
    """

    n_rows: int  # rows of all blocks
    # Sums of the losses' second derivatives at the preconditioner's coefficients, shape (K,).
    curvature: Array
    # Factor of each column block's Hessian, if this process has them all.
    factors: tuple[Array, ...] = ()

    def target_phase(self) -> Any:
        own = _preconditioner_of(self.request)
        slope = own.strength[-1] * self.request.theta[:, self.edges[-1] :] / self.n_rows
        hessian = own.multiplier * self.curvature + own.strength[-1]
        hessian = np.where(hessian > 0.0, hessian, 1.0)[:, None]
        plain = super().target_phase()
        return replace(plain, multiplier=own.multiplier, slope=slope, hessian=hessian)

    def sums_phase(self, column_block: int) -> Any:
        own, columns = _preconditioner_of(self.request), self._columns(column_block)
        slope = self.request.theta[:, columns] * own.strength[columns] / self.n_rows
        factor = self.factors[column_block] if self.factors else None
        center = self._center(column_block)
        return PreconditionedGradientPhase(center, slope, own.multiplier, factor)

    def merge(self, target_sums: Any, column_sums: Sequence[Any]) -> Any:
        of_intercepts = np.stack([target_sums.gradient, target_sums.preconditioned])
        gradient, preconditioned = np.concatenate([*column_sums, of_intercepts], axis=2)
        return replace(target_sums, gradient=gradient, preconditioned=preconditioned)


@dataclass(frozen=True, slots=True)
class PreconditionedGradientPhase(Phase):
    """Computes a column block's slice of the gradient, plain and preconditioned: (2, K, p_c).

    `slope` is a row's share of the penalty's gradient. The column block inserts its own `factor`.
    """

    center: Array | None
    slope: Array
    multiplier: float
    factor: Array | None

    own_field = "factor"

    def __call__(self, number: int, X: BlockMatrix, residual: Array, /) -> Array:
        assert self.factor is not None
        gradient = GradientPhase(self.center)(number, X, residual)
        whole = self.multiplier * gradient + X.shape[0] * self.slope
        with single_threaded_blas():
            solved = [
                scipy.linalg.cho_solve((factor, True), own)
                for factor, own in zip(self.factor, whole, strict=True)
            ]
        return np.stack([gradient, solved])
