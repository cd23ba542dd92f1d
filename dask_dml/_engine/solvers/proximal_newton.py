"""The proximal Newton method for objectives with an L1 penalty.

Most coefficients are zero at the optimum. So with many features, the Hessian is computed only for
an active set: the coefficients that are nonzero or likely to become so. The gradient is computed
for all coefficients, and shows which ones should join the set.

See Lee, Sun & Saunders 2014; Friedman, Hastie & Tibshirani 2010 for coordinate descent; Lee,
Battle, Raina & Ng 2006 for steps with fixed signs; Johnson & Guestrin 2015 for working sets;
Tibshirani et al. 2012 and Fercoq, Gramfort & Salmon 2015 for discarding features.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.solver import check_convergence
from dask_dml._engine.solvers.gap import (
    bound_score_change,
    newton_direction,
    relative_gap,
    self_concordant_gaps,
)
from dask_dml._engine.solvers.l1_quadratic import (
    GRADIENT_RTOL,
    excess_over_weights,
    l1_change,
    least_subgradient,
    minimize_model,
    select_worst,
)
from dask_dml._engine.solvers.line_search import LineState, backtrack
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    Optimizer,
    is_negligible,
    subsample_tolerance,
)
from dask_dml._utils.typing import Array

# A gradient entry that should equal its L1 weight can exceed it by this fraction, because of
# rounding errors in sums over many rows.
_TIGHT = 1e-12
_MIN_JOINING = 100  # the active set may always grow by this many coefficients at once


@dataclass(frozen=True, kw_only=True)
class ProximalNewtonState(LineState):
    """State of `ProximalNewton`."""

    # The active set: the sorted indices of the coefficients for which the Hessian is computed.
    terms: NDArray[np.intp]
    cached_hessian: Array | None = None  # kept only if the objective is quadratic
    # Extra L1 weight that is applied while solving a subsample, to offset the sampling noise.
    margin: float = 0.0


class _PredictedStep(NamedTuple):
    """What a Newton step would achieve. The arrays have shape (d,)."""

    is_moving: NDArray[np.bool_]
    gradient_after: Array  # predicted only within the active set
    squared_decrement: float
    gap: float  # an upper bound on how far the moving coordinates can lower the objective


@dataclass(frozen=True)
class ProximalNewton(Optimizer[ProximalNewtonState]):
    """Proximal Newton method with backtracking, and an active set if there are many features."""

    goal: Goal
    # The L1 penalty's weight for each coordinate, shape (d,). In an `Evaluation`, the value
    # includes this penalty, but the gradient and the Hessian do not.
    l1_weights: Array
    curvature: Array  # global upper bounds on the diagonal of the loss's Hessian, shape (d,)
    n_rows: int  # number of rows in the training data
    # The optimizer runs in stages on growing subsamples. These are their fractions of the rows; the
    # last one is 1.
    fractions: tuple[float, ...] = (1.0,)
    # Whether the Hessian is restricted to an active set. This requires a loss with one output.
    is_screened: bool = False
    # L1 weights that apply to negative values, if they differ from `l1_weights`, shape (d,). An
    # infinite weight constrains its coordinate to be non-negative.
    negative_weights: Array | None = None
    name: str = "proximal-newton"

    @property
    def _n_terms(self) -> int:
        return len(self.goal.row_extent)

    def start(self, point: Array) -> ProximalNewtonState:
        must_be_non_negative = np.isinf(self._negative_weights)
        point = np.where(must_be_non_negative, np.maximum(point, 0.0), point)
        terms = np.arange(self._n_terms)
        if self.is_screened:
            # The active set starts with the nonzero and the unpenalized coefficients.
            terms = np.flatnonzero((point != 0.0) | (self._negative_weights == 0.0))
        zero = np.zeros_like(point)
        fraction = self.fractions[0]
        return ProximalNewtonState(point, direction=zero, fraction=fraction, terms=terms)

    def ask(self, state: ProximalNewtonState) -> EvaluationSpec:
        """Ask for the gradient at the next trial point, and for the Hessian unless it is cached."""
        if state.cached_hessian is not None:
            return EvaluationSpec(state.trial, order=1, fraction=state.fraction)
        terms = None if len(state.terms) == self._n_terms else state.terms
        return EvaluationSpec(state.trial, order=2, fraction=state.fraction, terms=terms)

    def tell(self, state: ProximalNewtonState, evaluation: Evaluation) -> ProximalNewtonState:
        """Accept the trial point and compute the next search direction, or backtrack."""
        if state.cached_hessian is not None:
            evaluation = replace(evaluation, hessian=state.cached_hessian)
        point = state.trial
        has_all_rows = state.fraction == 1.0
        if self.is_screened and not has_all_rows and not state.is_evaluated:
            # Sampling noise gives irrelevant features a gradient of about `margin`. Adding `margin`
            # to the L1 weights keeps most of these features out of the active set.
            margin = float(np.sqrt(2.0 * abs(evaluation.value) / self._n_sampled(state)))
            state = replace(state, margin=margin)
        # `evaluation.value` includes the L1 penalty, but not the part that the margin adds.
        extra_weights = self._l1_with_margin(state) - self.l1_weights
        value = evaluation.value + float(extra_weights @ np.abs(point))
        if (shorter := backtrack(state, value)) is not None:
            return shorter
        state = state.accept(point, value)
        if has_all_rows:
            state, uncertified = self._certify(state, evaluation)
        else:
            uncertified = np.zeros(len(point), dtype=bool)
        return state if state.reason else self._choose_direction(state, evaluation, uncertified)

    def _certify(
        self, state: ProximalNewtonState, evaluation: Evaluation
    ) -> tuple[ProximalNewtonState, NDArray[np.bool_]]:
        """Record the gap, and stop if it is small. Also mark coordinates that prevent a bound."""
        active = self._coordinates(state.terms)
        duality_gap, uncertified = self._bound_gap(state.point, evaluation, active)
        gap = np.nan if uncertified.any() else relative_gap(state.value, duality_gap, duality_gap)
        reason = check_convergence(gap, self.goal.tol)
        return replace(state, gap=gap, reason=reason), uncertified

    def _choose_direction(
        self, state: ProximalNewtonState, evaluation: Evaluation, uncertified: NDArray[np.bool_]
    ) -> ProximalNewtonState:
        """Compute the proximal Newton step at an accepted point, and choose the next active set.

        `uncertified` marks the coordinates whose optimality conditions `_bound_gap` could not
        verify.
        """
        has_all_rows = state.fraction == 1.0
        active = self._coordinates(state.terms)
        # `state.slope` is still that of the previous step.
        was_stationary = is_negligible(state.value, -state.slope)

        step_end = self._minimize_on_active_set(state, evaluation)
        direction = step_end - state.point
        slope = float(evaluation.gradient @ direction)
        slope += l1_change(self._l1_with_margin(state), state.point, step_end)
        state = state.with_direction(direction, slope)
        are_all_active = len(active) == len(step_end)
        if self.goal.is_quadratic and has_all_rows and are_all_active:
            # The quadratic model is then the objective itself, so `step_end` is the solution.
            return self._finish(state, evaluation, step_end)

        state, is_growing = self._update_active_set(state, evaluation, step_end, uncertified)
        if is_growing:
            return self.goal.check(state)  # Only `max_iter` can stop the fit here.
        if not has_all_rows:
            return self._end_stage_if_solved(state, step_end)
        # If a coordinate's gradient equals its L1 weight, its optimality can only be proven very
        # close to the optimum. So take one more step even if the objective has stopped changing.
        needs_step = bool(uncertified[active].any()) and not was_stationary
        is_stationary = is_negligible(state.value, -slope)
        return self.goal.check(state, is_exact=is_stationary and not needs_step)

    def _minimize_on_active_set(self, state: ProximalNewtonState, evaluation: Evaluation) -> Array:
        """Return the minimizer of the quadratic approximation plus the L1 penalty, shape (d,)."""
        hessian = cast("Array", evaluation.hessian)
        active = self._coordinates(state.terms)
        step_end = state.point.copy()
        step_end[active] = minimize_model(
            hessian,
            linear=evaluation.gradient[active] - hessian @ state.point[active],
            l1_weights=self._l1_with_margin(state)[active],
            start=state.point[active],
            negative_weights=self._negative_l1_with_margin(state)[active],
        )
        return step_end

    def _update_active_set(
        self,
        state: ProximalNewtonState,
        evaluation: Evaluation,
        step_end: Array,
        uncertified: NDArray[np.bool_],
    ) -> tuple[ProximalNewtonState, bool]:
        """Return the state with its next active set, and whether the last one was too small.

        A quadratic objective keeps an active set that is large enough, so that its Hessian can be
        cached. Unless `is_screened` is set, all coordinates are always active.
        """
        l1_weights = self._l1_with_margin(state)
        excess = excess_over_weights(
            evaluation.gradient, l1_weights, self._negative_l1_with_margin(state)
        )
        # A coordinate is a candidate for the active set if its gradient exceeds its L1 weight.
        is_candidate = excess > self._allowed_excess(l1_weights, state.value)
        is_optimal_on_active_set = is_negligible(state.value, -state.slope)
        if is_optimal_on_active_set:
            is_candidate |= uncertified
        is_candidate[self._coordinates(state.terms)] = False
        is_growing = self.is_screened and bool(is_candidate.any())

        if self.goal.is_quadratic and not is_growing:
            state = replace(state, cached_hessian=evaluation.hessian)
        elif self.is_screened:
            if state.fraction == 1.0:
                # The next step may also move coordinates whose gradient is close to their weight.
                is_candidate |= excess > -0.25 * l1_weights
            terms = self._choose_terms(step_end, excess, is_candidate)
            state = replace(state, terms=terms, cached_hessian=None)
        return state, is_growing

    def _end_stage_if_solved(
        self, state: ProximalNewtonState, step_end: Array
    ) -> ProximalNewtonState:
        """Restart from `step_end` with more rows, once this subsample is solved."""
        state = self.goal.check(state)
        if state.reason:
            return state
        n_nonzero = max(int(np.count_nonzero(step_end)), 1)
        tol = subsample_tolerance(n_nonzero, self._n_sampled(state))
        can_still_improve = -state.slope > tol * abs(state.value)
        if can_still_improve:
            return state
        fraction = state.next_fraction(self.fractions)
        return replace(self.start(step_end), n_iter=state.n_iter + 1, fraction=fraction)

    def _n_sampled(self, state: ProximalNewtonState) -> float:
        return max(state.fraction * self.n_rows, 1.0)

    @property
    def _negative_weights(self) -> Array:
        """The L1 weights of negative values; 0 only where there is no penalty and no constraint."""
        return self.l1_weights if self.negative_weights is None else self.negative_weights

    def _allowed_excess(self, l1_weights: Array, value: float) -> Array:
        """Return how far the gradient may exceed the L1 weights through rounding error alone."""
        if self.negative_weights is None:
            return GRADIENT_RTOL * l1_weights
        # With a non-negativity constraint, the L1 weights may be zero. Add a term based on the
        # objective, so that the tolerance stays positive.
        return GRADIENT_RTOL * (l1_weights + float(np.sqrt(2.0 * abs(value))))

    def _l1_with_margin(self, state: ProximalNewtonState) -> Array:
        """Return the L1 weights, with `state.margin` added for the penalized coordinates."""
        return self.l1_weights + np.where(self._negative_weights > 0.0, state.margin, 0.0)

    def _negative_l1_with_margin(self, state: ProximalNewtonState) -> Array:
        """Return the L1 weights of negative values, with the same margins as `_l1_with_margin`."""
        return self._negative_weights + (self._l1_with_margin(state) - self.l1_weights)

    def _coordinates(self, terms: NDArray[np.intp]) -> NDArray[np.intp]:
        """Return where the coefficients `terms` lie in the point, for each output in turn."""
        starts = np.arange(0, len(self.l1_weights), self._n_terms)
        return (starts[:, None] + terms).ravel()

    def _finish(
        self, state: ProximalNewtonState, evaluation: Evaluation, step_end: Array
    ) -> ProximalNewtonState:
        """Stop at the minimizer of a quadratic objective, or refine it once if it is inaccurate."""
        hessian = cast("Array", evaluation.hessian)
        gradient_change = hessian @ state.direction
        value = evaluation.value + state.slope + 0.5 * float(state.direction @ gradient_change)
        at_step_end = Evaluation(value, evaluation.gradient + gradient_change, hessian)
        duality_gap, _ = self._bound_gap(step_end, at_step_end, self._coordinates(state.terms))
        gap = relative_gap(value, duality_gap, duality_gap)
        is_certified = gap <= self.goal.tol  # False for NaN
        if not is_certified and state.n_iter == 0:
            # Evaluate again at the minimizer, where residuals are smaller and so is the rounding
            # error of their sums.
            return replace(state, cached_hessian=hessian)
        n_iter = state.n_iter + 1
        reason = check_convergence(gap, self.goal.tol, is_exact=True)
        return replace(state, point=step_end, value=value, gap=gap, n_iter=n_iter, reason=reason)

    def _bound_gap(
        self, point: Array, evaluation: Evaluation, active: NDArray[np.intp]
    ) -> tuple[float, NDArray[np.bool_]]:
        """Return the duality gap, and a mask of coordinates where dual feasibility is unproven.

        `active` lists the coordinates that the Hessian covers. The dual point comes from the
        gradient that is predicted after a Newton step. It is feasible wherever that gradient is
        within the L1 weights.
        """
        step = self._predict_newton_step(point, evaluation, active)
        is_active = np.zeros(len(point), dtype=bool)
        is_active[active] = True

        excess = excess_over_weights(step.gradient_after, self.l1_weights, self._negative_weights)
        slack = self._allowed_excess(self.l1_weights, evaluation.value) - excess
        # Outside the active set, only a bound on the step's effect on the gradient is known.
        uncertainty = np.where(is_active, 0.0, np.sqrt(self.curvature * step.squared_decrement))
        may_exceed = slack < uncertainty
        # The one-hot columns of a categorical feature sum to one, so one column's gradient follows
        # from the others and may equal its L1 weight exactly.
        exceeds_by_rounding = may_exceed & is_active & (excess <= _TIGHT * self.l1_weights)
        # The Newton step brings the gradients of the moving coordinates to their L1 weights.
        uncertified = may_exceed & ~exceeds_by_rounding & ~step.is_moving

        # Rounding errors may make the dual point slightly infeasible. Scaling it back into the
        # feasible set would increase the duality gap, so add an allowance for that.
        gap = step.gap + GRADIENT_RTOL * abs(evaluation.value)
        if exceeds_by_rounding.any():
            gap += _TIGHT * abs(evaluation.value)
        return gap, uncertified

    def _predict_newton_step(
        self, point: Array, evaluation: Evaluation, active: NDArray[np.intp]
    ) -> _PredictedStep:
        """Predict a Newton step on the active coordinates that the penalty does not hold at 0."""
        subgradient = least_subgradient(
            point, evaluation.gradient, self.l1_weights, self._negative_weights
        )
        is_unpenalized = self._negative_weights == 0.0
        is_free = (point != 0.0) | (subgradient != 0.0) | is_unpenalized
        is_moving = np.zeros(len(point), dtype=bool)
        is_moving[active] = is_free[active]
        if not is_moving.any():
            return _PredictedStep(is_moving, evaluation.gradient, squared_decrement=0.0, gap=0.0)

        in_hessian = np.flatnonzero(is_moving[active])  # The Hessian covers only the active set.
        hessian_rows = cast("Array", evaluation.hessian)[in_hessian]
        restricted = Evaluation(
            evaluation.value, subgradient[is_moving], hessian_rows[:, in_hessian]
        )
        direction, rounding_gap = newton_direction(restricted, self.goal.is_quadratic)
        gradient_after = evaluation.gradient.copy()
        gradient_after[active] += direction @ hessian_rows

        squared_decrement = max(float(-(restricted.gradient @ direction)), 0.0)
        extent = self.goal.tile_extent(len(point))[is_moving]
        log_hessian_change = self.goal.self_concordance * bound_score_change(direction, extent)
        gap = squared_decrement * _gap_per_decrement2(log_hessian_change) + rounding_gap
        return _PredictedStep(is_moving, gradient_after, squared_decrement, gap)

    def _choose_terms(
        self, step_end: Array, excess: Array, is_candidate: NDArray[np.bool_]
    ) -> NDArray[np.intp]:
        """Return the next active set: the nonzero and unpenalized coefficients, plus new ones.

        `is_candidate` marks the candidates for the set. `excess` is the amount by which each
        gradient entry exceeds its L1 weight. Candidates with the largest excess are added first.
        """
        is_unpenalized = self._negative_weights == 0.0
        is_active = (step_end != 0.0) | is_unpenalized
        candidates = np.flatnonzero(is_candidate & ~is_active)
        max_joining = max(_MIN_JOINING, 2 * int(np.count_nonzero(is_active)))
        is_active[select_worst(candidates, excess, max_joining)] = True
        return np.flatnonzero(is_active)


def _gap_per_decrement2(change: float) -> float:
    """Return a factor that turns the squared Newton decrement into a bound on the gap.

    `change` measures how far the objective is from a quadratic: along the Newton step, its Hessian
    changes by a factor of at most ``exp(change)``. The result is 1/2 for a quadratic, and inf if
    `change` is 1 or more.
    """
    if change < 1e-6:  # The closed form suffers from cancellation here.
        return 0.5 * (1.0 + change)
    gap, _ = self_concordant_gaps(change)
    return gap / change**2
