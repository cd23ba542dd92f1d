"""Newton's method for quantile regression, on a loss that is smoothed less and less."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple, cast

import numpy as np
import scipy.linalg

from dask_dml._engine.solver import STALLED
from dask_dml._engine.solvers.gap import relative_gap
from dask_dml._engine.solvers.l1_quadratic import l1_change, least_subgradient, minimize_model
from dask_dml._engine.solvers.line_search import LineState, backtrack
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    Optimizer,
    is_negligible,
)
from dask_dml._utils.typing import Array

# Each stage multiplies the smoothing width of the quantile loss by a factor in this range.
_MIN_WIDTH_RATIO = 0.1
_MAX_WIDTH_RATIO = 0.6
# If shrinking the smoothing width makes a step fail, the optimizer retries with a width closer to
# the previous one. It stops retrying once the ratio of new to previous width reaches this value.
_MAX_RETRY_RATIO = 0.9
# A linear system counts as solved if its residual norm is at most this fraction of a typical
# gradient's norm, which is the square root of the objective.
_RESIDUAL_TOL = 1e-9
# These widths are relative to the initial one. At the first, the optimizer gives up. At the second,
# the smoothed loss equals the exact loss.
_MIN_WIDTH = 1e-12
_EXACT_WIDTH = 1e-15
# A stage is solved, or roughly solved, once its objective can fall by only these fractions of the
# bias that smoothing causes. It never needs to be more accurate than a fraction of `tol`.
_SOLVED_BIAS_FRACTION = 1e-3
_ROUGH_BIAS_FRACTION = 3e-3
_STAGE_TOL_FRACTION = 0.1


class _SmoothedStep(NamedTuple):
    """A Newton step on the objective at a fixed smoothing width. Points here omit the width."""

    minimum: Array  # where the step ends
    slope: float  # directional derivative along the step, including the L1 penalty
    hessian: Array
    is_regularized: bool  # True if the quadratic approximation alone had no minimum


@dataclass(frozen=True, kw_only=True)
class SmoothingState(LineState):
    """State of `SmoothingNewton`. The last coordinate of each point is the smoothing width.

    As the width shrinks, the minimizer moves along a line. Extrapolating this line to width zero
    gives a *vertex*: a candidate for the exact solution of the linear program.
    """

    anchor: Array  # minimizer of the objective at the previous smoothing width
    end: Array  # result of extrapolating `anchor` to a smoothing width of zero
    # The latest candidate for the exact solution, extrapolated to a smoothing width of zero.
    vertex: Array
    is_at_vertex: bool = False  # whether the next evaluation is at `vertex`
    best: Array  # the `vertex` that has had the lowest objective so far
    best_value: float = np.inf
    lower: float = 0.0  # lower bound on the optimal objective
    first_width: float
    # The Hessian at the previous smoothing width. It is used to regularize the current Hessian if
    # that is singular.
    regularizer: Array
    width_ratio: float = _MIN_WIDTH_RATIO  # ratio of the next smoothing width to the current one

    @property
    def narrowing(self) -> float:
        """The ratio of the initial smoothing width to the current one."""
        return self.first_width / float(self.point[-1])

    @property
    def retry_ratio(self) -> float:
        """The width at which to retry a failed stage, relative to the previous stage's width.

        On a logarithmic scale, it lies halfway between that width and the one that failed.
        """
        return float(np.sqrt(self.point[-1] / self.anchor[-1]))


@dataclass(frozen=True)
class SmoothingNewton(Optimizer[SmoothingState]):
    r"""Minimizes :math:`\sum_i s_i \rho(r_i) + l^T |x|`, where :math:`\rho` is the pinball loss.

    The sample weights s add up to 1.

    The loss is not differentiable at a residual of zero, so it is replaced by a quadratic in a
    region around zero. The *width* of this smoothed region shrinks in stages, until the exact
    optimum can be computed. Only rows whose residuals lie in the region contribute to the Hessian;
    names in the code call these rows "in the kink".

    While no row enters or leaves the region, the best coefficients move along a line as it shrinks
    (Madsen & Nielsen 1993). Each stage extrapolates that line to a width of 0, and evaluates the
    result. `docs/background/solvers.md` bounds the gap.
    """

    # The stopping criterion and problem constants. Its arrays cover only the coefficients, and not
    # the smoothing width, which is the last coordinate of each point.
    goal: Goal
    l1_weights: Array  # L1 weights of the coordinates, shape (q,)
    quantile: float
    n_rows: int  # number of rows in the training data
    # Weighted mean of each column of X, scaled as the optimizer sees it, shape (q,).
    mean_row: Array
    name: str = "smoothing-newton"

    def start(self, point: Array) -> SmoothingState:
        return SmoothingState(
            point,
            direction=np.zeros_like(point),
            anchor=point,
            end=point,
            vertex=point,
            best=point,
            first_width=float(point[-1]),
            regularizer=np.eye(len(point) - 1),
        )

    def ask(self, state: SmoothingState) -> EvaluationSpec:
        """Ask for the objective at a candidate solution, or for the Hessian at the trial point."""
        if state.is_at_vertex:
            return EvaluationSpec(state.vertex, order=1)
        return EvaluationSpec(state.trial, order=2, fraction=self._row_fraction(state.narrowing))

    def tell(self, state: SmoothingState, evaluation: Evaluation) -> SmoothingState:
        """Check a candidate solution if one was evaluated; otherwise take a step or backtrack."""
        if state.is_at_vertex:
            return self._check_vertex(state, evaluation)
        # A step can fail because the width has shrunk too fast. The stage then restarts with a
        # width nearer to the previous one, unless the two are already close.
        may_retry = state.retry_ratio < _MAX_RETRY_RATIO
        if (shorter := backtrack(state, evaluation.value)) is not None:
            if may_retry:
                return self._restart(state, state.retry_ratio)
            # A stalled line search ends only this stage, not the fit: check its candidate next.
            has_stalled = bool(shorter.reason)
            return replace(shorter, reason="", is_at_vertex=has_stalled)

        step = self._compute_step(state.trial[:-1], _at_fixed_width(evaluation), state.regularizer)
        if step.is_regularized and may_retry:
            return self._restart(state, state.retry_ratio)
        return self._accept(state, evaluation, step)

    def _accept(
        self, state: SmoothingState, evaluation: Evaluation, step: _SmoothedStep
    ) -> SmoothingState:
        """Move to the trial point; then take `step`, evaluate the vertex, or reduce the width.

        The vertex is the candidate for the exact solution: the step's end, extrapolated to width
        zero.
        """
        current = state.trial[:-1]
        width = float(state.trial[-1])
        value = evaluation.value
        # To first order, the exact objective exceeds the smoothed one by `bias`.
        bias = -width * float(evaluation.gradient[-1])
        remaining = self._bound_remaining(current, _at_fixed_width(evaluation), width)
        stage_tol = max(_SOLVED_BIAS_FRACTION * bias, _STAGE_TOL_FRACTION * self.goal.tol * value)
        is_solved = remaining <= stage_tol or self._is_only_rounding_left(state, step, value)

        direction = step.minimum - current
        cross_terms = cast("Array", evaluation.hessian)[-1, :-1]
        vertex = self._extrapolate(current + direction, width, step.hessian, cross_terms)
        is_subsample = self._row_fraction(state.narrowing) < 1.0
        kink_ratio = self._estimate_kink_ratio(state, step)
        # `value + bias` is also a value of the dual problem, up to `remaining`. On all rows, that
        # gives a lower bound on the optimum.
        lower = state.lower if is_subsample else max(state.lower, value + bias - remaining)
        accepted = state.accept(
            state.trial,
            value,
            vertex=np.append(vertex, _EXACT_WIDTH * state.first_width),
            lower=lower,
            regularizer=_update_regularizer(state.regularizer, step, is_solved),
            width_ratio=self._choose_width_ratio(kink_ratio),
        )
        taking_step = accepted.with_direction(np.append(direction, 0.0), step.slope)
        checking_vertex = replace(taking_step, is_at_vertex=True)
        if accepted.n_iter >= self.goal.max_iter:
            return checking_vertex  # The fit can stop only after it has evaluated a vertex.

        # If the vertex is not worth a pass, a roughly solved stage is enough to go on.
        skips_vertex = is_subsample or self._is_vertex_premature(value, bias, kink_ratio)
        is_roughly_solved = -step.slope <= _ROUGH_BIAS_FRACTION * bias and not step.is_regularized
        if skips_vertex and (is_solved or is_roughly_solved):
            return self._narrow(replace(taking_step, point=np.append(step.minimum, width)))
        return checking_vertex if is_solved else taking_step

    def _is_only_rounding_left(
        self, state: SmoothingState, step: _SmoothedStep, value: float
    ) -> bool:
        """Whether the objective is zero, or both the last and the next step are negligible."""
        if value <= self._vanishing_value(state):
            return True
        if not state.is_evaluated or step.is_regularized:
            return False
        return is_negligible(value, -state.slope) and is_negligible(value, -step.slope)

    def _is_vertex_premature(self, value: float, bias: float, kink_ratio: float) -> bool:
        """Whether the vertex is costly to evaluate, and is predicted to miss the tolerance.

        `value` is the smoothed objective, and ``value + bias`` estimates the exact one.
        `kink_ratio` counts the residuals in the smoothed region, per nonzero coordinate.
        """
        exact_value = value + bias
        # The vertex is predicted to have a relative gap of ``0.6 * (bias / exact_value)**2``.
        misses_tol = 0.6 * bias**2 > 2.0 * self.goal.tol * exact_value**2
        return misses_tol and self._has_many_rows and kink_ratio >= 4.0

    def _choose_width_ratio(self, kink_ratio: float) -> float:
        """Choose the factor by which the smoothing width shrinks next.

        On small data a pass is cheap, so the smallest factor is always used. On large data, the
        smoothed region should keep two residuals per nonzero coordinate, because fewer do not
        determine the minimizer.
        """
        max_ratio = _MAX_WIDTH_RATIO if self._has_many_rows else _MIN_WIDTH_RATIO
        return float(np.clip(2.0 / kink_ratio, _MIN_WIDTH_RATIO, max_ratio))

    @property
    def _has_many_rows(self) -> bool:
        """Whether the first stage runs on a subsample."""
        return self._row_fraction(narrowing=1.0) < 1.0

    def _row_fraction(self, narrowing: float) -> float:
        """Return the fraction of the rows to evaluate, which grows as the smoothing width shrinks.

        The aim is to keep enough residuals in the smoothed region of the loss. `narrowing` is the
        ratio of the initial width to the current one.
        """
        # Use 300 rows per coordinate at the initial smoothing width. If that comes to more than
        # half of the rows, use them all, since the cost is nearly the same.
        fraction = 300 * len(self.l1_weights) * narrowing / self.n_rows
        return fraction if fraction <= 0.5 else 1.0

    def _estimate_kink_ratio(self, state: SmoothingState, step: _SmoothedStep) -> float:
        """Estimate the number of residuals in the loss's smoothed region, per moving coordinate.

        A coordinate is moving if it is unpenalized, or nonzero at the end of the step. The result
        is inf if the Hessian is zero.
        """
        diagonal = np.diagonal(step.hessian)
        is_curved = diagonal > 0.0
        if not is_curved.any():
            return np.inf
        # At the initial width, about all residuals are in the smoothed region, and the diagonal is
        # about 1. In general, it is about the fraction in that region times `narrowing`.
        in_kink = self.n_rows * float(diagonal[is_curved].mean()) / state.narrowing
        n_moving = int(np.count_nonzero((step.minimum != 0.0) | (self.l1_weights == 0.0)))
        return in_kink / max(n_moving, 1)

    def _check_vertex(self, state: SmoothingState, evaluation: Evaluation) -> SmoothingState:
        """Record a candidate solution, then stop at the best one or reduce the smoothing width."""
        if evaluation.value < state.best_value:
            state = replace(state, best=state.vertex, best_value=evaluation.value)
        value = state.best_value
        absolute_gap = max(value - state.lower, 0.0)  # `lower` bounds the optimum from below.
        gap = relative_gap(value, absolute_gap, absolute_gap)
        is_vanishing = value <= self._vanishing_value(state)
        if is_vanishing:
            # In a perfect fit the objective is pure rounding error, so measure the distance from
            # the optimum relative to the initial objective instead.
            gap = min(gap, absolute_gap / state.first_width)
        width = float(state.point[-1])
        next_width = state.width_ratio * width
        is_too_narrow = next_width <= _MIN_WIDTH * state.first_width
        state = replace(state, gap=gap)
        obstacle = STALLED if is_too_narrow else ""
        state = self.goal.check(state, gap, is_exact=is_vanishing, obstacle=obstacle)
        if not state.reason:
            return self._narrow(state)
        return replace(state, point=state.best, value=value)

    def _narrow(self, state: SmoothingState) -> SmoothingState:
        """Reduce the smoothing width, and move towards `state.vertex` in the same proportion."""
        state = replace(state, anchor=state.point, end=state.vertex)
        return self._restart(state, state.width_ratio)

    def _vanishing_value(self, state: SmoothingState) -> float:
        """Return the rounding error of the initial objective; smaller values count as zero."""
        return 1e-13 * state.first_width

    def _restart(self, state: SmoothingState, ratio: float) -> SmoothingState:
        """Restart the stage with a smoothing width of `ratio` times the previous stage's width.

        The starting point is interpolated between the previous minimizer, `state.anchor`, and its
        extrapolation to width zero, `state.end`. If a step from there fails, too few residuals lie
        in the smoothed region of the loss, and `tell` retries with a larger ratio.
        """
        point = state.end + ratio * (state.anchor - state.end)
        # An infinite value marks the point as not evaluated, so the line search will accept it.
        state = replace(state, point=point, value=np.inf, is_at_vertex=False)
        return state.with_direction(np.zeros_like(point), slope=0.0)

    def _compute_step(
        self, current: Array, evaluation: Evaluation, regularizer: Array
    ) -> _SmoothedStep:
        """Minimize the quadratic approximation at a fixed width.

        If too few residuals lie in the smoothed region of the loss, the approximation has no
        minimum. In that case, `regularizer` is added to its Hessian.
        """
        hessian = cast("Array", evaluation.hessian)
        gradient = evaluation.gradient
        minimum = self._minimize_model(hessian, current, gradient)
        model_gradient = gradient + hessian @ (minimum - current)
        solve_error = np.linalg.norm(least_subgradient(minimum, model_gradient, self.l1_weights))
        has_minimum = solve_error <= _RESIDUAL_TOL * np.sqrt(evaluation.value)
        if not has_minimum:
            minimum = self._minimize_model(hessian + regularizer, current, gradient)
        slope = float(gradient @ (minimum - current)) + l1_change(self.l1_weights, current, minimum)
        return _SmoothedStep(minimum, slope, hessian, is_regularized=not has_minimum)

    def _minimize_model(self, hessian: Array, current: Array, gradient: Array) -> Array:
        """Minimize the sum of the L1 penalty and the quadratic model around `current`."""
        if self.l1_weights.any():
            return minimize_model(hessian, gradient - hessian @ current, self.l1_weights, current)
        return current - _least_norm_solution(hessian, gradient)

    def _extrapolate(
        self, minimum: Array, width: float, hessian: Array, cross_terms: Array
    ) -> Array:
        """Extrapolate linearly from the minimizer at smoothing width `width` to width zero.

        `cross_terms` is the derivative of the gradient with respect to the width. Coefficients that
        the L1 penalty holds at zero stay there.
        """
        end = minimum.copy()
        moving = np.flatnonzero((minimum != 0.0) | (self.l1_weights == 0.0))
        moving_hessian = hessian[np.ix_(moving, moving)]
        end[moving] += width * _least_norm_solution(moving_hessian, cross_terms[moving])
        return end

    def _bound_remaining(self, current: Array, evaluation: Evaluation, width: float) -> float:
        """Return an upper bound on how much further the smoothed objective can fall.

        By convexity, that is at most the subgradient times the distance to the optimum.
        """
        steepest = max(self.quantile, 1.0 - self.quantile)
        # Smoothing lowers a row's loss by at most ``0.5 * width * steepest**2``.
        max_exact_value = evaluation.value + 0.5 * width * steepest**2
        # `max_residuals` is an upper bound on S(current point) + S(optimum), where S is the
        # weighted sum of absolute residuals.
        max_residuals = 2.0 * max_exact_value / min(self.quantile, 1.0 - self.quantile)
        subgradient = least_subgradient(current, evaluation.gradient, self.l1_weights)
        if self.l1_weights.any():
            return self._bound_by_penalty(subgradient, max_exact_value, max_residuals)
        # Without a penalty, the bound comes from the Newton step, and is inf if there is none.
        hessian = cast("Array", evaluation.hessian)
        step = _least_norm_solution(hessian, subgradient)
        solve_error = np.linalg.norm(subgradient - hessian @ step)
        if solve_error > _RESIDUAL_TOL * np.sqrt(max_exact_value):
            return np.inf
        max_prediction_change = float(self.goal.row_extent @ np.abs(step))
        # A row in the kink has a curvature of ``1 / width``.
        return max_prediction_change / width * max_residuals

    def _bound_by_penalty(
        self, subgradient: Array, max_exact_value: float, max_residuals: float
    ) -> float:
        """Bound the remaining decrease that is due to the coefficients, and add the intercept's."""
        # The L1 penalty is at most `max_exact_value`, both here and at the optimum, which limits
        # the distance.
        is_intercept = self.l1_weights == 0.0
        safe_l1_weights = np.where(is_intercept, 1.0, self.l1_weights)
        relative_slope = float(
            np.max(np.abs(subgradient) / safe_l1_weights, where=~is_intercept, initial=0.0)
        )
        remaining = relative_slope * 2.0 * max_exact_value
        if is_intercept.any():
            max_distances = np.where(is_intercept, 0.0, 2.0 * max_exact_value / safe_l1_weights)
            # `max_shift` bounds the intercept's distance from its optimum. It adds the mean
            # absolute residuals to the most that the other coefficients can shift the mean
            # prediction.
            abs_means = np.abs(self.mean_row)
            by_coefficients = float(np.max(abs_means * max_distances, initial=0.0))
            max_shift = max_residuals + by_coefficients
            shift_per_unit = abs_means[is_intercept]  # The optimizer's intercept is scaled.
            remaining += float(
                np.sum(np.abs(subgradient[is_intercept]) * max_shift / shift_per_unit)
            )
        return remaining


def _at_fixed_width(evaluation: Evaluation) -> Evaluation:
    """Drop the derivatives with respect to the smoothing width, which is the last coordinate."""
    hessian = cast("Array", evaluation.hessian)
    return Evaluation(evaluation.value, evaluation.gradient[:-1], hessian[:-1, :-1])


def _update_regularizer(regularizer: Array, step: _SmoothedStep, is_stage_solved: bool) -> Array:
    """Return the matrix to add to the next Hessian, should that one give no minimum."""
    if is_stage_solved:
        # This Hessian regularizes the next stage. A small smoothing width makes it large, and
        # regularized steps would be too short to bring new residuals into the smoothed region. So
        # scale it down to a mean diagonal of at most 1, about its size at the initial width.
        return step.hessian / max(float(np.diagonal(step.hessian).mean()), 1.0)
    if step.is_regularized:
        return 0.25 * regularizer  # The next step may be longer.
    return regularizer


def _least_norm_solution(matrix: Array, vector: Array) -> Array:
    """Return the minimum-norm solution of a symmetric system that may be singular."""
    if not len(vector):
        return vector
    eigenvalues, eigenvectors = scipy.linalg.eigh(matrix)
    is_nonzero = eigenvalues > 1e-11 * eigenvalues[-1]
    basis = eigenvectors[:, is_nonzero]
    return np.asarray(basis @ ((basis.T @ vector) / eigenvalues[is_nonzero]))
