"""Newton's method, on all rows or on a subsample."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from dask_dml._engine.solver import VANISHED, check_convergence
from dask_dml._engine.solvers.gap import NewtonStep, certify_newton_step
from dask_dml._engine.solvers.line_search import LineState, backtrack, full_step
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    Optimizer,
    is_negligible,
)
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
        return EvaluationSpec(state.trial, order=2)

    def tell(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Accept the trial point and compute the next Newton step, or backtrack."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            return shorter
        point = state.trial
        value = evaluation.value
        newton = certify_newton_step(point, evaluation, self.goal)
        slope = -newton.decrement2
        accepted = state.accept(point, value, gap=newton.gap)
        accepted = accepted.with_direction(newton.direction, slope, full_step(value, slope))
        if self._is_last_step(newton, value):
            # Take the step now and predict its objective, which saves a pass over the data.
            accepted = replace(
                accepted,
                point=point + newton.direction,
                value=value - newton.decrease,
                gap=newton.gap_after,
                n_iter=accepted.n_iter + 1,
            )
        accepted = self._check_stopping(accepted, previous=state, newton=newton, value=value)
        return accepted if accepted.reason else self._limit_step(accepted, evaluation)

    def _check_stopping(
        self, accepted: LineState, previous: LineState, newton: NewtonStep, value: float
    ) -> LineState:
        """Set the reason to stop, if any. `newton` and `value` belong to the evaluated point."""
        # An objective near zero means that the fit is perfect, or that no minimizer exists.
        is_vanishing = value <= self.goal.vanishing
        is_perfect_fit = is_vanishing and bool(np.isfinite(newton.gap))
        is_exact = (
            is_perfect_fit
            or self._is_at_optimum(newton, value)
            or self._follows_rounding_errors(previous, newton, value)
        )
        obstacle = VANISHED if is_vanishing else ""
        return self.goal.check(accepted, accepted.gap, is_exact=is_exact, obstacle=obstacle)

    def _is_last_step(self, newton: NewtonStep, value: float) -> bool:
        """Whether to finish by taking this step, without evaluating the point that it leads to.

        If the current point is already good enough, the step must not loosen the bound on the gap.
        Otherwise, it must provably reach the tolerance.
        """
        if newton.gap <= self.goal.tol or self._is_at_optimum(newton, value):
            return newton.gap_after <= newton.gap
        may_skip_evaluation = self.goal.is_quadratic or self.stops_early
        return may_skip_evaluation and newton.gap_after <= self.goal.tol

    def _is_at_optimum(self, newton: NewtonStep, value: float) -> bool:
        """Whether the predicted decrease is negligible, and can be trusted.

        A piecewise quadratic loss (infinite `self_concordance`) may fall further on another piece.
        """
        is_smooth = bool(np.isfinite(self.goal.self_concordance))
        return is_smooth and is_negligible(value, newton.decrease)

    def _follows_rounding_errors(
        self, previous: LineState, newton: NewtonStep, value: float
    ) -> bool:
        """Whether steps have stopped helping, because rounding errors determine them."""
        previous_decrement2 = -previous.slope
        # Progress has slowed down if the last step has not even halved the Newton decrement.
        has_slowed_down = previous.is_evaluated and newton.decrement2 > 0.25 * previous_decrement2
        if not has_slowed_down:
            return False
        # One step solves a quadratic, so later steps only correct rounding errors.
        if self.goal.is_quadratic or is_negligible(value, newton.decrease):
            return True
        # With nearly collinear features, rounding errors in the gradient are enough to predict a
        # small decrease. Unlike a real one, it can grow from one step to the next.
        is_small = newton.decrease <= self.goal.tol * value
        return is_small and newton.decrement2 > previous_decrement2

    def _limit_step(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Clip each feature's step so that it changes no raw prediction by more than `reach`.

        The direction is left unchanged if clipping would lose at least half of the predicted
        decrease, as happens with nearly collinear features.
        """
        # All classes are clipped alike. Their coefficients must go on summing to zero, since the
        # Hessian overstates the curvature of their sum, and later steps would hardly correct it.
        by_output = state.direction.reshape(-1, len(self.goal.row_extent))
        change = np.abs(by_output).max(axis=0) * self.goal.row_extent
        if change.max() <= self.reach or evaluation.hessian is None:
            return state
        clipped = (by_output * (self.reach / np.maximum(change, self.reach))).ravel()
        slope = float(evaluation.gradient @ clipped)
        decrease = -slope - 0.5 * float(clipped @ evaluation.hessian @ clipped)
        if decrease > 0.5 * state.predicted_decrease:
            return replace(state, direction=clipped, slope=slope)
        return state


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
        return EvaluationSpec(state.trial, order=2, fraction=self.fraction)

    def tell(self, state: LineState, evaluation: Evaluation) -> LineState:
        """Take a Newton step, and stop once the next step's predicted decrease is small."""
        sampled = self._to_subsample_objective(state.trial, evaluation)
        # A gap on the subsample says nothing about all rows, so it is discarded.
        updated = replace(super().tell(state, sampled), gap=np.nan)
        if updated.reason:
            return self._as_warm_start(updated, evaluation.value)

        # `Newton` would go on, but the next step may gain too little to be worth evaluating.
        checked = self.goal.check(updated, remaining=updated.predicted_decrease, size=updated.value)
        if checked.reason:
            return self._as_warm_start(replace(checked, point=checked.trial), evaluation.value)
        return checked

    @staticmethod
    def _as_warm_start(state: LineState, value: float) -> LineState:
        """Report convergence, since any result will do as a start for the next optimizer."""
        return replace(state, value=value, reason=check_convergence(is_exact=True))

    def _to_subsample_objective(self, point: Array, evaluation: Evaluation) -> Evaluation:
        """Convert an estimate of the objective on all rows to the subsample's own objective.

        Multiplying by `fraction` gives the subsample's loss, but also shrinks the L2 penalty. An
        extra ridge then raises the penalty to `goal.convexity`.
        """
        assert evaluation.hessian is not None
        extra_ridge = self.goal.convexity - self.fraction * self.penalty
        return Evaluation(
            value=self.fraction * evaluation.value + 0.5 * float(extra_ridge @ point**2),
            gradient=self.fraction * evaluation.gradient + extra_ridge * point,
            hessian=self.fraction * evaluation.hessian + np.diag(extra_ridge),
        )
