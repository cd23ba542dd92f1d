"""Newton's method, with variants for subsamples, Huber and quantile regression."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import cast

import numpy as np
import scipy.linalg

from dask_dml._engine.solver import STALLED, VANISHED, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.gap import certify_newton_step, newton_step, relative_gap
from dask_dml.linear_model._solvers.protocol import (
    Goal,
    LineState,
    Optimizer,
    backtrack,
    full_step,
    is_negligible,
)
from dask_dml.linear_model._solvers.proximal import least_subgradient, minimize_model


@dataclass(frozen=True)
class Newton(Optimizer[LineState]):
    """Newton's method with an Armijo backtracking line search.

    The Hessian is requested at every trial point, because the full step is nearly always accepted
    and the next iteration needs the Hessian there.
    """

    goal: Goal
    name: str = "newton"
    # If True, stop as soon as the point after the next step is proven to be within the tolerance
    # of the optimum, even if the current point is not. This saves the last evaluation, but the
    # result is less accurate.
    stops_early: bool = False
    # The most that a step in one coordinate may change any row's raw prediction. Without this
    # limit, the coefficient of a rare, badly predicted category would overshoot by far.
    reach: float = np.inf

    def start(self, point: Array) -> LineState:
        return LineState(point, direction=np.zeros_like(point))

    def ask(self, state: LineState) -> Ask:
        return Ask(state.trial, 2)

    def tell(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Accept the trial point and compute the next Newton step, or backtrack."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            return shorter
        point = state.trial
        value = evaluation.value
        goal = self.goal
        newton = certify_newton_step(point, evaluation, goal)
        slope = -newton.decrement2
        decrease = 0.5 * newton.decrement2
        accepted = state.accept(point, value, gap=newton.gap)
        accepted = accepted.with_direction(newton.direction, slope, full_step(value, slope))
        is_quadratic = goal.self_concordance == 0.0
        is_rounding = is_negligible(value, decrease)
        # A negligible predicted decrease normally means that this is the optimum. The exception is
        # a piecewise quadratic loss (infinite `self_concordance`), which may fall further on
        # another piece.
        is_exact = is_rounding and bool(np.isfinite(goal.self_concordance))
        if newton.gap <= goal.tol or is_exact:
            is_better = newton.gap_after <= newton.gap
        else:
            is_better = (is_quadratic or self.stops_early) and newton.gap_after <= goal.tol
        if is_better:
            # The Newton step has already been computed, so take it without another evaluation.
            accepted = replace(
                accepted,
                point=point + newton.direction,
                value=value - decrease,
                gap=newton.gap_after,
                n_iter=accepted.n_iter + 1,
            )
        # One step solves a quadratic, so later steps only correct rounding errors. They stop
        # helping once the predicted decrease no longer shrinks by a factor of 4 per step.
        is_refined = bool(np.isfinite(state.value)) and slope < 0.25 * state.slope
        # A small predicted decrease may be spurious: with nearly collinear features, rounding
        # errors in the gradient are enough to produce one.
        is_noise = is_rounding or (decrease <= goal.tol * value and slope < state.slope)
        # An objective near zero means that the fit is perfect, or that no minimizer exists.
        is_vanishing = value <= goal.vanishing
        is_exact |= is_refined and (is_quadratic or is_noise)
        is_exact |= is_vanishing and bool(np.isfinite(newton.gap))
        obstacle = VANISHED if is_vanishing else ""
        accepted = goal.check(accepted, accepted.gap, is_exact=is_exact, obstacle=obstacle)
        return accepted if accepted.reason else self._limit_step(accepted, evaluation)

    def _limit_step(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Clip each coordinate's step so that it changes no raw prediction by more than `reach`.

        The direction is left unchanged if clipping would lose at least half of the predicted
        decrease, as happens with nearly collinear features.
        """
        extent = np.tile(self.goal.row_extent, len(state.direction) // len(self.goal.row_extent))
        change = np.abs(state.direction) * extent
        if change.max() <= self.reach or evaluation.hessian is None:
            return state
        part = state.direction * (self.reach / np.maximum(change, self.reach))
        slope = float(evaluation.gradient @ part)
        gain = -slope - 0.5 * float(part @ evaluation.hessian @ part)
        full_gain = -0.5 * state.slope
        return replace(state, direction=part, slope=slope) if gain > 0.5 * full_gain else state


@dataclass(frozen=True, kw_only=True)
class SampleNewton(Newton):
    """Newton's method on a subsample, to compute a warm start for another solver.

    The loss is summed over the subsample only, without scaling it up to the full data. The
    problem's penalty is replaced by a stronger ridge penalty, `goal.convexity`. With a weak
    penalty, categories that are rare in the subsample would get huge coefficients, and Newton's
    method on all rows would need many steps to recover.
    """

    fraction: float  # fraction of the rows in the subsample
    penalty: Array  # second derivatives of the problem's own penalty, shape (d,)

    def ask(self, state: LineState) -> Ask:
        return Ask(state.trial, 2, self.fraction)

    def tell(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Take a Newton step, and stop once the next step's predicted decrease is small."""
        assert evaluation.hessian is not None
        point = state.trial
        fraction = self.fraction
        added = self.goal.convexity - fraction * self.penalty
        sampled = Evaluation(
            fraction * evaluation.value + 0.5 * float(added @ point**2),
            fraction * evaluation.gradient + added * point,
            fraction * evaluation.hessian + np.diag(added),
        )
        updated = replace(super().tell(state, sampled), gap=np.nan)
        if not updated.reason:
            updated = self.goal.check(updated, -0.5 * updated.slope, updated.value)
            if not updated.reason:
                return updated
            updated = replace(updated, point=updated.trial)
        # Any result will do as a warm start for the next solver, so report convergence.
        return replace(updated, value=evaluation.value, reason=check_convergence(is_exact=True))


# -- Huber regression -----------------------------------------------------------------------------

NO_SCALE = "the scale falls to zero: too many rows lie exactly on one plane"

# One step may multiply the residual scale (sigma) by at most `_MAX_GROWTH`, or divide it by at most
# `_MAX_SHRINKAGE`.
_MAX_GROWTH = 10.0
_MAX_SHRINKAGE = 1e4


@dataclass(frozen=True, kw_only=True)
class PerspectiveNewtonState(LineState):
    """State of `PerspectiveNewton`."""

    least_scale: float


@dataclass(frozen=True)
class PerspectiveNewton(Optimizer[PerspectiveNewtonState]):
    r"""Newton's method for Huber regression, which fits the coefficients and the scale together.

    It minimizes :math:`\sum_i s_i \sigma (1 + 2 h(r_i / \sigma))` plus the penalty, with sample
    weights s, residuals r, the scale :math:`\sigma` and the Huber function h.
    """

    # The stopping criterion and problem constants. Its arrays cover only the coefficients, and not
    # the residual scale, which is the last coordinate of each point.
    goal: Goal
    threshold: float  # threshold of the Huber function h, at least 1
    name: str = "perspective-newton"

    def start(self, point: Array) -> PerspectiveNewtonState:
        # The solver stops if the residual scale falls to 1e-7 of its initial value. By then, the
        # Huber objective agrees with the absolute-error objective to 7 digits.
        least = 1e-7 * float(point[-1])
        return PerspectiveNewtonState(point, direction=np.zeros_like(point), least_scale=least)

    def ask(self, state: PerspectiveNewtonState) -> Ask:
        return Ask(state.trial, 2)

    def tell(self, state: PerspectiveNewtonState, evaluation: Evaluation) -> PerspectiveNewtonState:
        """Accept the trial point and compute the next search direction, or backtrack."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            return shorter
        value = evaluation.value
        scale = float(state.trial[-1])
        direction, newton = self._minimize_model(scale, evaluation)
        gap = self._bound_gap(scale, evaluation, newton)
        slope = evaluation.gradient @ direction
        accepted = state.accept(state.trial, value, gap=relative_gap(value, gap, gap))
        accepted = accepted.with_direction(direction, float(slope))
        # The bound on the optimality gap is proportional to the step's length, while the decrease
        # is proportional to its square. A step with a negligible decrease can therefore still
        # tighten the bound. So stop only if both the last and the next decrease are negligible.
        is_noise = is_negligible(value, max(-accepted.slope, -state.slope))
        is_exact = bool(np.isfinite(state.value)) and is_noise
        obstacle = NO_SCALE if scale <= state.least_scale else ""
        return self.goal.check(accepted, accepted.gap, is_exact=is_exact, obstacle=obstacle)

    def _minimize_model(self, scale: float, evaluation: Evaluation) -> tuple[Array, Array | None]:
        """Return the step that minimizes a local model of the objective, and the Newton step.

        The Newton step is None if the Hessian is singular and the gradient is not in its range.
        """
        hessian = cast("Array", evaluation.hessian)
        inner = hessian[:-1, :-1]
        cross_terms = hessian[:-1, -1]
        gradient = evaluation.gradient[:-1]
        slope = float(evaluation.gradient[-1])
        # If the scale changes by e, the best coefficient step is
        # ``at_fixed_scale - e * per_scale``.
        at_fixed_scale = newton_step(
            Evaluation(evaluation.value, gradient, inner), self.goal
        ).direction
        per_scale = -newton_step(
            Evaluation(evaluation.value, cross_terms, inner), self.goal
        ).direction
        drift = slope + float(cross_terms @ at_fixed_scale)
        curvature = max(float(hessian[-1, -1] - cross_terms @ per_scale), 0.0)
        newton = None
        residual = gradient + inner @ at_fixed_scale
        # Far from the optimum, the gradient norm is about the square root of the objective.
        size = float(np.sqrt(max(abs(evaluation.value), np.finfo(np.float64).tiny)))
        if curvature > 0.0 and np.linalg.norm(residual) <= 1e-9 * size:
            change = -drift / curvature
            newton = np.append(at_fixed_scale - change * per_scale, change)
        # As a function of ``ratio = old scale / new scale``, the objective is approximately
        # ``constant / ratio + square * ratio`` plus a fixed term. The minimum of that expression
        # is at ``ratio = sqrt(constant / square)``.
        constant = (
            scale * drift + 0.5 * scale**2 * curvature + 0.5 * float(gradient @ at_fixed_scale)
        )
        square = 0.5 * scale**2 * curvature
        least = 1.0 / _MAX_GROWTH
        most = _MAX_SHRINKAGE
        ratio = least
        if constant > 0.0:
            ratio = most if constant >= most**2 * square else np.sqrt(constant / square)
        ratio = max(ratio, least)
        change = scale * (1.0 - ratio)
        return np.append(at_fixed_scale - change * per_scale, change) / ratio, newton

    def _bound_gap(self, scale: float, evaluation: Evaluation, newton: Array | None) -> float:
        if newton is None:
            return np.inf
        value = evaluation.value
        step = np.abs(newton)
        reach = float(self.goal.row_extent @ step[:-1]) + self.threshold * step[-1]
        losses = 2.0 / scale * reach * (1.0 + self.threshold) * value
        penalty = np.sqrt(8.0 * value * (self.goal.convexity @ step[:-1] ** 2))
        return float(losses + penalty)


# -- quantile regression --------------------------------------------------------------------------

# Each stage multiplies the smoothing width of the quantile loss by a factor in this range.
_MIN_WIDTH_RATIO = 0.1
_MAX_WIDTH_RATIO = 0.6
# If shrinking the smoothing width makes a step fail, the solver retries with a width closer to the
# previous one. It stops retrying once the ratio of new to previous width reaches this value.
_MAX_RETRY_RATIO = 0.9
_RESIDUAL_TOL = 1e-9  # a linear system counts as solved up to this relative residual norm


@dataclass(frozen=True, kw_only=True)
class SmoothingState(LineState):
    """State of `SmoothingNewton`. The last coordinate of each point is the smoothing width.

    As the width shrinks, the minimizer moves along a line. Extrapolating this line to width zero
    gives a *vertex*: a candidate for the exact solution of the linear programme.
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
    metric: Array
    cut: float = _MIN_WIDTH_RATIO  # ratio of the next smoothing width to the current one

    @property
    def narrowing(self) -> float:
        """The ratio of the initial smoothing width to the current one."""
        return self.first_width / float(self.point[-1])


@dataclass(frozen=True)
class SmoothingNewton(Optimizer[SmoothingState]):
    r"""Minimizes :math:`\sum_i s_i \rho(r_i) + l^T |x|`, where :math:`\rho` is the pinball loss.

    The loss is not differentiable at a residual of zero, so it is replaced by a quadratic in a
    region around zero. The *width* of this smoothed region shrinks in stages, until the exact
    optimum can be computed. Only rows whose residuals lie in the region contribute to the Hessian;
    names in the code call these rows "in the kink". See `docs/solvers.md`.
    """

    # The stopping criterion and problem constants. Its arrays cover only the coefficients, and not
    # the smoothing width, which is the last coordinate of each point.
    goal: Goal
    l1_weights: Array  # L1 weights of the coordinates, shape (q,)
    quantile: float
    weight: float  # sum of the sample weights s
    n_rows: int  # number of rows in the training data
    # Weighted mean of each column of X, scaled as the solver sees it, shape (q,).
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
            metric=np.eye(len(point) - 1),
        )

    def ask(self, state: SmoothingState) -> Ask:
        """Ask for the objective at a candidate solution, or for the Hessian at the trial point."""
        if state.is_at_vertex:
            return Ask(state.vertex, 1)
        return Ask(state.trial, 2, self._row_fraction(state.narrowing))

    def tell(self, state: SmoothingState, evaluation: Evaluation) -> SmoothingState:
        """Check a candidate solution if one was evaluated; otherwise take a step or backtrack."""
        if state.is_at_vertex:
            return self._check_vertex(state, evaluation)
        first = not np.isfinite(state.value)
        fraction = float(np.sqrt(state.point[-1] / state.anchor[-1]))
        if (shorter := backtrack(state, evaluation.value)) is not None:
            if fraction < _MAX_RETRY_RATIO:
                return self._restart(state, fraction)
            return replace(shorter, reason="", is_at_vertex=bool(shorter.reason))
        current = state.trial[:-1]
        width = float(state.trial[-1])
        value = evaluation.value
        whole = cast("Array", evaluation.hessian)
        hessian = whole[:-1, :-1]
        cross_terms = whole[-1, :-1]
        inner = Evaluation(value, evaluation.gradient[:-1], hessian)
        minimizer, is_flat = self._minimize(current, inner, state.metric)
        if is_flat and fraction < _MAX_RETRY_RATIO:
            return self._restart(state, fraction)
        direction = minimizer - current
        change = float(self.l1_weights @ (np.abs(minimizer) - np.abs(current)))
        slope = float(inner.gradient @ direction) + change
        vertex = self._extrapolate(current + direction, width, hessian, cross_terms)
        smoothing = -width * float(evaluation.gradient[-1])
        remaining = self._bound_remaining(current, inner, width)
        is_noise = is_negligible(value, -slope) and not (first or is_flat)
        settled = (
            remaining <= max(1e-3 * smoothing, 0.1 * self.goal.tol * value)
            or value <= self._vanishing(state)
            or (is_noise and is_negligible(value, -state.slope))
        )
        is_last = state.n_iter + int(not first) >= self.goal.max_iter
        is_sample = self._row_fraction(state.narrowing) < 1.0
        rows_in_kink = self._rows_in_kink(state, hessian, minimizer)
        # `cut` is the factor by which the smoothing width shrinks next. On small data a pass is
        # cheap, so the smallest factor is always used. On large data, the smoothed region should
        # keep two residuals per nonzero coordinate, because fewer do not determine the minimizer.
        has_many = self._row_fraction(1.0) < 1.0
        widest = _MAX_WIDTH_RATIO if has_many else _MIN_WIDTH_RATIO
        cut = float(np.clip(2.0 / rows_in_kink, _MIN_WIDTH_RATIO, widest))
        regularizer = state.metric
        if settled:
            # Save this Hessian to regularize the next stage. A small smoothing width makes the
            # Hessian large, and regularized steps would be too short to bring new residuals into
            # the smoothed region. So scale it down to a mean diagonal of at most 1, which is about
            # its size at the initial width.
            regularizer = hessian / max(float(np.diagonal(hessian).mean()), 1.0)
        elif is_flat:
            # The quadratic approximation had no minimum. Weaken the regularizer, so that the next
            # step can be longer.
            regularizer = 0.25 * regularizer
        lower = state.lower if is_sample else max(state.lower, value + smoothing - remaining)
        accepted = state.accept(
            state.trial,
            value,
            # Append a tiny smoothing width, so that this point is evaluated with the exact loss.
            vertex=np.append(vertex, 1e-15 * state.first_width),
            is_at_vertex=settled or is_last,
            lower=lower,
            metric=regularizer,
            cut=cut,
        ).with_direction(np.append(direction, 0.0), slope)
        # `is_high` predicts that the objective at the candidate solution (`vertex`) is too high to
        # meet the tolerance. We may then skip evaluating the candidate, and reduce the smoothing
        # width as soon as the smoothed objective is roughly minimized.
        is_high = 0.6 * smoothing**2 > 2.0 * self.goal.tol * (value + smoothing) ** 2
        is_far = is_high and has_many and rows_in_kink >= 4.0
        is_near = settled or (-slope <= 3e-3 * smoothing and not is_flat)
        if is_near and (is_far or is_sample) and not is_last:
            return self._narrow(replace(accepted, point=np.append(minimizer, width)))
        return accepted

    def _row_fraction(self, narrowing: float) -> float:
        """Return the fraction of the rows to evaluate, which grows as the smoothing width shrinks.

        The aim is to keep enough residuals in the smoothed region of the loss. `narrowing` is the
        ratio of the initial width to the current one.
        """
        # Use 300 rows per coordinate at the initial smoothing width. If that comes to more than
        # half of the rows, use them all, since the cost is nearly the same.
        fraction = 300 * len(self.l1_weights) * narrowing / self.n_rows
        return fraction if fraction <= 0.5 else 1.0

    def _rows_in_kink(self, state: SmoothingState, hessian: Array, minimum: Array) -> float:
        """Estimate how many residuals lie in the smoothed region of the loss.

        The count is divided by the number of coordinates that are nonzero or unpenalized.
        """
        diagonal = np.diagonal(hessian)
        present = diagonal > 0.0
        if not present.any():
            return np.inf
        # Coordinates are scaled so that the Hessian's diagonal is about 1 at the initial smoothing
        # width. The diagonal is proportional to the number of smoothed residuals over the width.
        in_kink = self.n_rows * float(diagonal[present].mean()) / state.narrowing
        n_moving = int(np.count_nonzero((minimum != 0.0) | (self.l1_weights == 0.0)))
        return in_kink / max(n_moving, 1)

    def _check_vertex(self, state: SmoothingState, evaluation: Evaluation) -> SmoothingState:
        """Record a candidate solution, then stop at the best one or reduce the smoothing width."""
        if evaluation.value < state.best_value:
            state = replace(state, best=state.vertex, best_value=evaluation.value)
        value = state.best_value
        remaining = max(value - state.lower, 0.0)
        gap = relative_gap(value, remaining, remaining)
        is_vanishing = value <= self._vanishing(state)
        if is_vanishing:
            # In a perfect fit the objective is pure rounding error, so measure the distance from
            # the optimum relative to the initial objective instead.
            gap = min(gap, remaining / (self.weight * state.first_width))
        is_narrow = state.cut * float(state.point[-1]) <= 1e-12 * state.first_width
        state = replace(state, gap=gap)
        obstacle = STALLED if is_narrow else ""
        state = self.goal.check(state, gap, is_exact=is_vanishing, obstacle=obstacle)
        if not state.reason:
            return self._narrow(state)
        return replace(state, point=state.best, value=value)

    def _narrow(self, state: SmoothingState) -> SmoothingState:
        """Reduce the smoothing width, and move towards `state.vertex` in the same proportion."""
        state = replace(state, anchor=state.point, end=state.vertex)
        return self._restart(state, state.cut)

    def _vanishing(self, state: SmoothingState) -> float:
        """Return the rounding error of the initial objective; smaller values count as zero."""
        return 1e-13 * self.weight * state.first_width

    def _restart(self, state: SmoothingState, fraction: float) -> SmoothingState:
        """Restart the stage with a smoothing width of `fraction` times the previous stage's width.

        The starting point is interpolated between the previous minimizer, `state.anchor`, and its
        extrapolation to width zero, `state.end`. If a step from there fails, too few residuals lie
        in the smoothed region of the loss, and `tell` retries with a larger fraction.
        """
        point = state.end + fraction * (state.anchor - state.end)
        state = replace(state, point=point, value=np.inf, is_at_vertex=False)
        return state.with_direction(np.zeros_like(point), 0.0)

    def _minimize(
        self, current: Array, inner: Evaluation, regularizer: Array
    ) -> tuple[Array, bool]:
        """Return the minimizer of the quadratic approximation, and whether it was regularized.

        If too few residuals lie in the smoothed region of the loss, the approximation has no
        minimum. In that case, `regularizer` is added to its Hessian.
        """
        hessian = cast("Array", inner.hessian)
        gradient = inner.gradient
        minimizer = self._minimize_model(hessian, current, gradient)
        model_gradient = gradient + hessian @ (minimizer - current)
        residual = np.linalg.norm(least_subgradient(minimizer, model_gradient, self.l1_weights))
        if residual <= _RESIDUAL_TOL * np.sqrt(inner.value):
            return minimizer, False
        return self._minimize_model(hessian + regularizer, current, gradient), True

    def _minimize_model(self, hessian: Array, current: Array, gradient: Array) -> Array:
        if self.l1_weights.any():
            return minimize_model(hessian, gradient - hessian @ current, self.l1_weights, current)
        return current - _least_norm_solution(hessian, gradient)

    def _extrapolate(
        self, minimum: Array, width: float, hessian: Array, cross_terms: Array
    ) -> Array:
        """Extrapolate linearly from the minimizer at smoothing width `width` to width zero."""
        end = minimum.copy()
        moving = np.flatnonzero((minimum != 0.0) | (self.l1_weights == 0.0))
        part = hessian[np.ix_(moving, moving)]
        end[moving] += width * _least_norm_solution(part, cross_terms[moving])
        return end

    def _bound_remaining(self, current: Array, inner: Evaluation, width: float) -> float:
        """Return an upper bound on how much further the smoothed objective can fall."""
        steepest = max(self.quantile, 1.0 - self.quantile)
        value = inner.value + 0.5 * width * self.weight * steepest**2
        # `errors` is an upper bound on S(current point) + S(optimum), where S is the weighted sum
        # of absolute residuals.
        errors = 2.0 * value / min(self.quantile, 1.0 - self.quantile)
        least = least_subgradient(current, inner.gradient, self.l1_weights)
        if not self.l1_weights.any():
            hessian = cast("Array", inner.hessian)
            step = _least_norm_solution(hessian, least)
            if np.linalg.norm(least - hessian @ step) > _RESIDUAL_TOL * np.sqrt(value):
                return np.inf
            return float(self.goal.row_extent @ np.abs(step)) / width * errors
        is_free = self.l1_weights == 0.0
        weights = np.where(is_free, 1.0, self.l1_weights)
        reach = np.where(is_free, 0.0, 2.0 * value / weights)
        remaining = (
            float(np.max(np.abs(least) / weights, where=~is_free, initial=0.0)) * 2.0 * value
        )
        if is_free.any():
            # `far` bounds the intercept's distance from its optimum. It adds the mean absolute
            # residuals to the most that the other coefficients can shift the mean prediction.
            mean = np.abs(self.mean_row)
            far = errors / self.weight + float(np.max(mean * reach, initial=0.0))
            remaining += float(np.sum(np.abs(least[is_free]) * far / mean[is_free]))
        return remaining


def _least_norm_solution(matrix: Array, vector: Array) -> Array:
    """Return the minimum-norm solution of a symmetric system that may be singular."""
    if not len(vector):
        return vector
    values, vectors = scipy.linalg.eigh(matrix)
    steep = values > 1e-11 * values[-1]
    if not steep.any():
        return np.zeros_like(vector)
    basis = vectors[:, steep]
    return np.asarray(basis @ ((basis.T @ vector) / values[steep]))
