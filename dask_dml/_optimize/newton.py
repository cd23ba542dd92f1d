"""Newton's method, on all rows or on a subsample."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from dask_dml._engine.solver import VANISHED, check_convergence
from dask_dml._optimize.gap import certify_newton_step
from dask_dml._optimize.line_search import LineState, backtrack, full_step
from dask_dml._optimize.protocol import Evaluation, EvaluationSpec, Goal, Optimizer, is_negligible
from dask_dml._utils.typing import Array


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

    def ask(self, state: LineState) -> EvaluationSpec:
        return EvaluationSpec(state.trial, 2)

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
    """Newton's method on a subsample, to compute a warm start for another optimizer.

    The loss is summed over the subsample only, without scaling it up to the full data. The
    problem's penalty is replaced by a stronger ridge penalty, `goal.convexity`. With a weak
    penalty, categories that are rare in the subsample would get huge coefficients, and Newton's
    method on all rows would need many steps to recover.
    """

    fraction: float  # fraction of the rows in the subsample
    penalty: Array  # second derivatives of the problem's own penalty, shape (d,)

    def ask(self, state: LineState) -> EvaluationSpec:
        return EvaluationSpec(state.trial, 2, self.fraction)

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
        # Any result will do as a warm start for the next optimizer, so report convergence.
        return replace(updated, value=evaluation.value, reason=check_convergence(is_exact=True))
