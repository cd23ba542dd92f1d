"""Newton's method, and its variants for samples, trimmed means, Huber and quantile regression."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import cast

import numpy as np
import scipy.linalg

from dask_dml._engine.solver import INEXACT, STALLED, VANISHED, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.gap import certify_newton_step, newton_step, relative_gap
from dask_dml.linear_model._solvers.protocol import (
    Goal,
    LineState,
    Minimiser,
    backtrack,
    full_step,
    is_negligible,
)
from dask_dml.linear_model._solvers.proximal import least_subgradient, minimise_model


@dataclass(frozen=True)
class Newton(Minimiser[LineState]):
    """Newton's method with Armijo backtracking.

    Every round asks for the Hessian, because the full step is nearly always accepted and the next
    round then needs it.
    """

    goal: Goal
    name: str = "newton"
    # Whether a bound of the gap after the next step is enough to stop, also if that at the point
    # itself is too large. This saves the last evaluation, but the result is less exact.
    stops_early: bool = False
    # Largest change of a score along one coordinate in a step. Without a limit, the coefficient of
    # a category with few rows, whose targets surprise the model, would go much too far.
    reach: float = np.inf

    def start(self, point: Array) -> LineState:
        return LineState(point, direction=np.zeros_like(point))

    def ask(self, state: LineState) -> Ask:
        return Ask(state.trial, 2)

    def tell(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Accept the trial and compute the next Newton step, or shorten the step."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            return shorter
        point, value, goal = state.trial, evaluation.value, self.goal
        newton = certify_newton_step(point, evaluation, goal)
        slope, decrease = -newton.decrement2, 0.5 * newton.decrement2
        accepted = state.accept(point, value, gap=newton.gap)
        accepted = accepted.aim(newton.direction, slope, full_step(value, slope))
        is_quadratic = goal.self_concordance == 0.0
        is_rounding = is_negligible(value, decrease)
        # A piecewise quadratic loss can fall on beyond the current piece.
        is_exact = is_rounding and bool(np.isfinite(goal.self_concordance))
        if newton.gap <= goal.tol or is_exact:
            is_better = newton.gap_after <= newton.gap
        else:
            is_better = (is_quadratic or self.stops_early) and newton.gap_after <= goal.tol
        if is_better:
            # The Newton step is known already, so the result is the point after it.
            accepted = replace(
                accepted,
                point=point + newton.direction,
                value=value - decrease,
                gap=newton.gap_after,
                n_iter=accepted.n_iter + 1,
            )
        # More rounds refine the solution of a quadratic, as long as the decrement falls quickly.
        is_refined = bool(np.isfinite(state.value)) and slope < 0.25 * state.slope
        # Along nearly collinear columns, the rounding of gradients alone promises small decreases.
        is_lost = is_rounding or (decrease <= goal.tol * value and slope < state.slope)
        # With so small an objective it is a perfect fit up to rounding, or there is no optimum.
        is_vanishing = value <= goal.vanishing
        is_exact |= is_refined and (is_quadratic or is_lost)
        is_exact |= is_vanishing and bool(np.isfinite(newton.gap))
        obstacle = VANISHED if is_vanishing else ""
        accepted = goal.check(accepted, accepted.gap, is_exact=is_exact, obstacle=obstacle)
        return accepted if accepted.reason else self._limit_step(accepted, evaluation)

    def _limit_step(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Shorten the direction where it goes beyond `reach`.

        With nearly collinear columns this would lose most of the gain, and all of it is kept.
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
    """Newton's method on a sample, whose optimum is the first point of another solver.

    In place of the penalty, the sample has that of `goal`, and its sums are not scaled up to all
    rows. With a weak penalty, coefficients of categories with few rows in the sample would lie far
    out, and Newton's method on all rows would need many steps back from there.
    """

    share: float  # share of the rows in the sample
    penalty: Array  # second derivatives of the problem's own penalty, shape (d,)

    def ask(self, state: LineState) -> Ask:
        return Ask(state.trial, 2, self.share)

    def tell(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Take a Newton step, and stop where the next one would gain little."""
        assert evaluation.hessian is not None
        point, share = state.trial, self.share
        added = self.goal.convexity - share * self.penalty
        sampled = Evaluation(
            share * evaluation.value + 0.5 * float(added @ point**2),
            share * evaluation.gradient + added * point,
            share * evaluation.hessian + np.diag(added),
        )
        told = replace(super().tell(state, sampled), gap=np.nan)
        if not told.reason:
            told = self.goal.check(told, -0.5 * told.slope, told.value)
            if not told.reason:
                return told
            told = replace(told, point=told.trial)
        # The next solver goes on from any result.
        return replace(told, value=evaluation.value, reason=check_convergence(is_exact=True))


# Once a step would lower the objective by at most this relative amount, it has to halve the
# gradient, as Newton steps do there. If it does not, gradients are too inexact to go on.
_NEAR = 1e-3
# Before that, steps down to this length are tried.
_SHORTEST = 1 / 16
# Curvatures below this share of the largest are rounding errors, or errors of a trimmed mean.
_FLAT = 1e-10


@dataclass(frozen=True, kw_only=True)
class ResidualState(LineState):
    """State of `ResidualNewton`; `slope` is that of half the squared norm of the gradient."""

    decrease: float = np.inf  # expected from the next step, relative to the objective


@dataclass(frozen=True)
class ResidualNewton(Minimiser[ResidualState]):
    """Newton's method that accepts a step if it makes the gradient shorter.

    It never compares objectives, and bounds no gap. It stops when the next step would lower the
    objective by less than ``goal.tol``, relatively, or when gradients are too inexact.
    """

    goal: Goal
    name: str = "residual-newton"

    def start(self, point: Array) -> ResidualState:
        return ResidualState(point, direction=np.zeros_like(point))

    def ask(self, state: ResidualState) -> Ask:
        return Ask(state.trial, 2)

    def tell(self, state: ResidualState, evaluation: Evaluation) -> ResidualState:
        """Accept the trial and compute the next step, or halve the step."""
        square = float(evaluation.gradient @ evaluation.gradient)
        # The slope of half the squared norm along a Newton step is the negative squared norm.
        left = square / -state.slope if state.slope else 0.0
        is_exact = state.decrease <= _NEAR and not left <= 0.25
        if is_exact or not left <= 1.0 - 0.1 * state.step:
            state = replace(state, step=0.5 * state.step)
            obstacle = "" if state.step >= _SHORTEST else INEXACT
            return self.goal.check(state, is_exact=is_exact, obstacle=obstacle)
        assert evaluation.hessian is not None
        curvature, axes = np.linalg.eigh(evaluation.hessian)
        along = axes.T @ evaluation.gradient
        along /= np.maximum(curvature, _FLAT * curvature[-1])
        direction = -(axes @ along)
        decrease = -0.5 * float(evaluation.gradient @ direction) / abs(evaluation.value)
        accepted = state.accept(state.trial, evaluation.value, decrease=decrease)
        return self.goal.check(accepted.aim(direction, -square), decrease)


# -- Huber regression -----------------------------------------------------------------------------

NO_SCALE = "the scale falls to zero: too many rows lie exactly on one plane"

# Largest factors by which a step may multiply or divide the scale.
_MOST_GROWTH = 10.0
_MOST_SHRINKAGE = 1e4


@dataclass(frozen=True, kw_only=True)
class PerspectiveNewtonState(LineState):
    """State of `PerspectiveNewton`."""

    least_scale: float


@dataclass(frozen=True)
class PerspectiveNewton(Minimiser[PerspectiveNewtonState]):
    r"""Newton's method for :math:`\sum_i s_i \sigma (1 + 2 h(r_i / \sigma))`, penalised."""

    goal: Goal  # without the scale, which is the last coordinate
    threshold: float  # threshold of the Huber function h, at least 1
    name: str = "perspective-newton"

    def start(self, point: Array) -> PerspectiveNewtonState:
        # At this share of the first scale the objective is that of absolute errors, to 7 digits.
        least = 1e-7 * float(point[-1])
        return PerspectiveNewtonState(point, direction=np.zeros_like(point), least_scale=least)

    def ask(self, state: PerspectiveNewtonState) -> Ask:
        return Ask(state.trial, 2)

    def tell(self, state: PerspectiveNewtonState, evaluation: Evaluation) -> PerspectiveNewtonState:
        """Accept the trial and minimise the next model, or shorten the step."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            return shorter
        value, scale = evaluation.value, float(state.trial[-1])
        direction, newton = self._minimise_model(scale, evaluation)
        gap, slope = self._bound_gap(scale, evaluation, newton), evaluation.gradient @ direction
        accepted = state.accept(state.trial, value, gap=relative_gap(value, gap, gap))
        accepted = accepted.aim(direction, float(slope))
        # The gap is proportional to the step, the decrease to its square. So one more step still
        # improves the gap after rounding hides the decrease.
        is_lost = is_negligible(value, max(-accepted.slope, -state.slope))
        is_exact = bool(np.isfinite(state.value)) and is_lost
        obstacle = NO_SCALE if scale <= state.least_scale else ""
        return self.goal.check(accepted, accepted.gap, is_exact=is_exact, obstacle=obstacle)

    def _minimise_model(self, scale: float, evaluation: Evaluation) -> tuple[Array, Array | None]:
        """Return the direction to the model's minimum, and the Newton step.

        The latter is None if the Hessian is singular and the gradient is not in its range.
        """
        hessian = cast("Array", evaluation.hessian)
        inner, across = hessian[:-1, :-1], hessian[:-1, -1]
        gradient, slope = evaluation.gradient[:-1], float(evaluation.gradient[-1])
        # The best change of the coefficients for a change e of the scale is down - e * along.
        down = newton_step(Evaluation(evaluation.value, gradient, inner), self.goal).direction
        along = -newton_step(Evaluation(evaluation.value, across, inner), self.goal).direction
        drift = slope + float(across @ down)
        curvature = max(float(hessian[-1, -1] - across @ along), 0.0)
        newton = None
        unsolved = gradient + inner @ down
        # Far from the optimum a gradient is about as long as the root of the objective.
        size = float(np.sqrt(max(abs(evaluation.value), np.finfo(np.float64).tiny)))
        if curvature > 0.0 and np.linalg.norm(unsolved) <= 1e-9 * size:
            change = -drift / curvature
            newton = np.append(down - change * along, change)
        # The model is a quadratic of the ratio (old scale / new scale), divided by the ratio.
        constant = scale * drift + 0.5 * scale**2 * curvature + 0.5 * float(gradient @ down)
        square = 0.5 * scale**2 * curvature
        least, most = 1.0 / _MOST_GROWTH, _MOST_SHRINKAGE
        ratio = least
        if constant > 0.0:
            ratio = most if constant >= most**2 * square else np.sqrt(constant / square)
        ratio = max(ratio, least)
        change = scale * (1.0 - ratio)
        return np.append(down - change * along, change) / ratio, newton

    def _bound_gap(self, scale: float, evaluation: Evaluation, newton: Array | None) -> float:
        if newton is None:
            return np.inf
        value, step = evaluation.value, np.abs(newton)
        reach = float(self.goal.row_extent @ step[:-1]) + self.threshold * step[-1]
        losses = 2.0 / scale * reach * (1.0 + self.threshold) * value
        penalty = np.sqrt(8.0 * value * (self.goal.convexity @ step[:-1] ** 2))
        return float(losses + penalty)


# -- quantile regression --------------------------------------------------------------------------

# Limits of the next width, relative to the last.
_NARROWEST, _WIDEST = 0.1, 0.6
# A failed restart is only repeated, with a larger width, below this share of the last width.
_LEAST_SHRINKAGE = 0.9
_UNSOLVED = 1e-9  # relative norm up to which the residual of a linear system counts as solved


@dataclass(frozen=True, kw_only=True)
class SmoothingState(LineState):
    """State of `SmoothingNewton`. The last coordinate of each point is the width."""

    anchor: Array  # the minimum at the last width
    end: Array  # the vertex that the line from `anchor` leads to
    vertex: Array  # the vertex that the newest line leads to
    is_at_vertex: bool = False  # whether the next evaluation is at `vertex`
    best: Array  # the best vertex so far
    best_value: float = np.inf
    lower: float = 0.0  # lower bound of the optimum
    first_width: float
    metric: Array  # Hessian at the last width, added to a singular one
    cut: float = _NARROWEST  # the next width, relative to this one

    @property
    def narrowing(self) -> float:
        """The first width over this one."""
        return self.first_width / float(self.point[-1])


@dataclass(frozen=True)
class SmoothingNewton(Minimiser[SmoothingState]):
    r"""Minimises :math:`\sum_i s_i \rho(r_i) + l^T |x|`, with the pinball loss of a quantile.

    The loss has a kink at a residual of zero. It is smoothed over a width that shrinks, until the
    exact optimum, a vertex of a linear programme, can be computed. See `docs/solvers.md`.
    """

    goal: Goal  # without the width, which is the last coordinate
    absolute: Array  # L1 weights of the coordinates, shape (q,)
    quantile: float
    weight: float  # sum of the weights s
    n_rows: int  # number of rows of the data
    mean_row: Array  # weighted mean of the rows, in the solver's coordinates, shape (q,)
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
        """Ask for the objective at the vertex, or for the Hessian at the next trial point."""
        if state.is_at_vertex:
            return Ask(state.vertex, 1)
        return Ask(state.trial, 2, self._share(state.narrowing))

    def tell(self, state: SmoothingState, evaluation: Evaluation) -> SmoothingState:
        """Check a vertex; or accept a trial and minimise the next model, or shorten the step."""
        if state.is_at_vertex:
            return self._check_vertex(state, evaluation)
        first = not np.isfinite(state.value)
        share = float(np.sqrt(state.point[-1] / state.anchor[-1]))
        if (shorter := backtrack(state, evaluation.value)) is not None:
            if share < _LEAST_SHRINKAGE:
                return self._restart(state, share)
            return replace(shorter, reason="", is_at_vertex=bool(shorter.reason))
        here, width, value = state.trial[:-1], float(state.trial[-1]), evaluation.value
        whole = cast("Array", evaluation.hessian)
        hessian, across = whole[:-1, :-1], whole[-1, :-1]
        inner = Evaluation(value, evaluation.gradient[:-1], hessian)
        better, is_flat = self._minimise(here, inner, state.metric)
        if is_flat and share < _LEAST_SHRINKAGE:
            return self._restart(state, share)
        direction = better - here
        change = float(self.absolute @ (np.abs(better) - np.abs(here)))
        slope = float(inner.gradient @ direction) + change
        vertex = self._follow_line(here + direction, width, hessian, across)
        smoothing = -width * float(evaluation.gradient[-1])
        left = self._bound_left(here, inner, width)
        is_lost = is_negligible(value, -slope) and not (first or is_flat)
        settled = (
            left <= max(1e-3 * smoothing, 0.1 * self.goal.tol * value)
            or value <= self._vanishing(state)
            or (is_lost and is_negligible(value, -state.slope))
        )
        is_last = state.n_iter + int(not first) >= self.goal.max_iter
        is_sample = self._share(state.narrowing) < 1.0
        filling = self._rows_in_kink(state, hessian, better)
        # With few rows a pass costs little, so the width shrinks quickly. Otherwise the next kink
        # should hold two rows for each coordinate, because fewer do not determine the minimum.
        has_many = self._share(1.0) < 1.0
        widest = _WIDEST if has_many else _NARROWEST
        cut = float(np.clip(2.0 / filling, _NARROWEST, widest))
        metric = state.metric
        if settled:
            # In a narrow kink the curvature of few rows does not tell how far the next rows are, so
            # the metric is scaled to the curvature of all rows, about 1.
            metric = hessian / max(float(np.diagonal(hessian).mean()), 1.0)
        elif is_flat:
            # Nothing limits the step, so the next one may be longer.
            metric = 0.25 * metric
        lower = state.lower if is_sample else max(state.lower, value + smoothing - left)
        accepted = state.accept(
            state.trial,
            value,
            # At this width nothing is smooth.
            vertex=np.append(vertex, 1e-15 * state.first_width),
            is_at_vertex=settled or is_last,
            lower=lower,
            metric=metric,
            cut=cut,
        ).aim(np.append(direction, 0.0), slope)
        # A vertex is about this far above the optimum. If that is too far, its evaluation would be
        # wasted, and a rough minimum is enough for the next width.
        is_high = 0.6 * smoothing**2 > 2.0 * self.goal.tol * (value + smoothing) ** 2
        is_far = is_high and has_many and filling >= 4.0
        is_near = settled or (-slope <= 3e-3 * smoothing and not is_flat)
        if is_near and (is_far or is_sample) and not is_last:
            return self._narrow(replace(accepted, point=np.append(better, width)))
        return accepted

    def _share(self, narrowing: float) -> float:
        """Return the share of the rows that fills a kink well enough."""
        # 300 rows for each coordinate at the first width. More than half of the rows cost nearly as
        # much as all.
        share = 300 * len(self.absolute) * narrowing / self.n_rows
        return share if share <= 0.5 else 1.0

    def _rows_in_kink(self, state: SmoothingState, hessian: Array, minimum: Array) -> float:
        """Estimate the number of rows in the kink for each nonzero coordinate."""
        diagonal = np.diagonal(hessian)
        present = diagonal > 0.0
        if not present.any():
            return np.inf
        # The curvature of all rows at the first width is about 1.
        in_kink = self.n_rows * float(diagonal[present].mean()) / state.narrowing
        n_moving = int(np.count_nonzero((minimum != 0.0) | (self.absolute == 0.0)))
        return in_kink / max(n_moving, 1)

    def _check_vertex(self, state: SmoothingState, evaluation: Evaluation) -> SmoothingState:
        """Stop at the best vertex, or go on with a smaller width."""
        if evaluation.value < state.best_value:
            state = replace(state, best=state.vertex, best_value=evaluation.value)
        value = state.best_value
        left = max(value - state.lower, 0.0)
        gap = relative_gap(value, left, left)
        is_vanishing = value <= self._vanishing(state)
        if is_vanishing:
            # In a perfect fit the objective is rounding, so the gap is relative to its first value.
            gap = min(gap, left / (self.weight * state.first_width))
        is_narrow = state.cut * float(state.point[-1]) <= 1e-12 * state.first_width
        state, obstacle = replace(state, gap=gap), STALLED if is_narrow else ""
        state = self.goal.check(state, gap, is_exact=is_vanishing, obstacle=obstacle)
        if not state.reason:
            return self._narrow(state)
        return replace(state, point=state.best, value=value)

    def _narrow(self, state: SmoothingState) -> SmoothingState:
        """Start with a smaller width on the line to the vertex."""
        state = replace(state, anchor=state.point, end=state.vertex)
        return self._restart(state, state.cut)

    def _vanishing(self, state: SmoothingState) -> float:
        """Return the rounding error of the first objective."""
        return 1e-13 * self.weight * state.first_width

    def _restart(self, state: SmoothingState, share: float) -> SmoothingState:
        """Start at a share of the anchor's width, at the minimum that its line predicts.

        If a step from there fails, the kink holds too few rows, and a larger share is needed.
        """
        point = state.end + share * (state.anchor - state.end)
        state = replace(state, point=point, value=np.inf, is_at_vertex=False)
        return state.aim(np.zeros_like(point), 0.0)

    def _minimise(self, here: Array, inner: Evaluation, metric: Array) -> tuple[Array, bool]:
        """Return the minimum of the quadratic model, and whether the model was flat.

        With too few rows in the kink the model has no minimum. The metric is then added to it.
        """
        hessian, gradient = cast("Array", inner.hessian), inner.gradient
        better = self._minimise_model(hessian, here, gradient)
        there = gradient + hessian @ (better - here)
        unsolved = np.linalg.norm(least_subgradient(better, there, self.absolute))
        if unsolved <= _UNSOLVED * np.sqrt(inner.value):
            return better, False
        return self._minimise_model(hessian + metric, here, gradient), True

    def _minimise_model(self, hessian: Array, here: Array, gradient: Array) -> Array:
        if self.absolute.any():
            return minimise_model(hessian, gradient - hessian @ here, self.absolute, here)
        return here - _least_norm_solution(hessian, gradient)

    def _follow_line(self, minimum: Array, width: float, hessian: Array, across: Array) -> Array:
        """Extrapolate the minimum at this width to width zero."""
        end = minimum.copy()
        moving = np.flatnonzero((minimum != 0.0) | (self.absolute == 0.0))
        part = hessian[np.ix_(moving, moving)]
        end[moving] += width * _least_norm_solution(part, across[moving])
        return end

    def _bound_left(self, here: Array, inner: Evaluation, width: float) -> float:
        """Bound the decrease that the remaining subgradient allows on the way to the optimum."""
        steepest = max(self.quantile, 1.0 - self.quantile)
        value = inner.value + 0.5 * width * self.weight * steepest**2
        # Bound of the weighted absolute errors, here and at the optimum together.
        errors = 2.0 * value / min(self.quantile, 1.0 - self.quantile)
        least = least_subgradient(here, inner.gradient, self.absolute)
        if not self.absolute.any():
            hessian = cast("Array", inner.hessian)
            step = _least_norm_solution(hessian, least)
            if np.linalg.norm(least - hessian @ step) > _UNSOLVED * np.sqrt(value):
                return np.inf
            return float(self.goal.row_extent @ np.abs(step)) / width * errors
        is_free = self.absolute == 0.0
        weights = np.where(is_free, 1.0, self.absolute)
        reach = np.where(is_free, 0.0, 2.0 * value / weights)
        left = float(np.max(np.abs(least) / weights, where=~is_free, initial=0.0)) * 2.0 * value
        if is_free.any():
            # The mean error of the scores bounds the error of the intercept.
            mean = np.abs(self.mean_row)
            far = errors / self.weight + float(np.max(mean * reach, initial=0.0))
            left += float(np.sum(np.abs(least[is_free]) * far / mean[is_free]))
        return left


def _least_norm_solution(matrix: Array, vector: Array) -> Array:
    """Solve a symmetric system that may be singular."""
    if not len(vector):
        return vector
    values, vectors = scipy.linalg.eigh(matrix)
    steep = values > 1e-11 * values[-1]
    if not steep.any():
        return np.zeros_like(vector)
    basis = vectors[:, steep]
    return np.asarray(basis @ ((basis.T @ vector) / values[steep]))
