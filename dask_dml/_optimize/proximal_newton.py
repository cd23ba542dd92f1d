"""The proximal Newton method for objectives with an L1 penalty.

Most coefficients are zero at the optimum. So with many features, the Hessian is computed only for
an active set: the coefficients that are nonzero or likely to become so. The gradient is computed
for all coefficients, and shows which ones should join the set.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import cast

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.solver import check_convergence
from dask_dml._optimize.gap import (
    bound_score_change,
    newton_direction,
    relative_gap,
    self_concordant_gaps,
)
from dask_dml._optimize.l1_quadratic import (
    GRADIENT_RTOL,
    excess_over_weights,
    least_subgradient,
    minimize_model,
)
from dask_dml._optimize.line_search import LineState, backtrack
from dask_dml._optimize.protocol import (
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


@dataclass(frozen=True, kw_only=True)
class ProximalNewtonState(LineState):
    """State of `ProximalNewton`."""

    # The active set: the sorted indices of the coefficients for which the Hessian is computed.
    terms: NDArray[np.intp]
    known: Array | None = None  # cached Hessian, if the objective is quadratic
    # Extra L1 weight that is applied while solving a subsample, to offset the sampling noise.
    margin: float = 0.0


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
        terms = np.arange(self._n_terms)
        point = np.where(np.isinf(self._negative_weights), np.maximum(point, 0.0), point)
        if self.is_screened:
            terms = np.flatnonzero((point != 0.0) | (self._negative_weights == 0.0))
        zero = np.zeros_like(point)
        fraction = self.fractions[0]
        return ProximalNewtonState(point, direction=zero, fraction=fraction, terms=terms)

    def ask(self, state: ProximalNewtonState) -> EvaluationSpec:
        """Ask for the gradient at the next trial point, and for the Hessian unless it is cached."""
        if state.known is not None:
            return EvaluationSpec(state.trial, 1, state.fraction)
        terms = None if len(state.terms) == self._n_terms else state.terms
        return EvaluationSpec(state.trial, 2, state.fraction, terms=terms)

    def tell(self, state: ProximalNewtonState, evaluation: Evaluation) -> ProximalNewtonState:
        """Accept the trial point and compute the next search direction, or backtrack."""
        if state.known is not None:
            evaluation = replace(evaluation, hessian=state.known)
        point = state.trial
        is_last = state.fraction == 1.0
        if self.is_screened and not is_last and not np.isfinite(state.value):
            # Sampling noise gives irrelevant features a gradient of about `margin`. Adding `margin`
            # to the L1 weights keeps most of these features out of the active set.
            margin = float(np.sqrt(2.0 * abs(evaluation.value) / self._n_sampled(state)))
            state = replace(state, margin=margin)
        value = evaluation.value + float((self._weights(state) - self.l1_weights) @ np.abs(point))
        if (shorter := backtrack(state, value)) is not None:
            return shorter
        state = state.accept(point, value)
        uncertified = np.zeros(len(point), dtype=bool)
        if is_last:
            gap, uncertified = self._bound_gap(point, evaluation, self._coordinates(state.terms))
            gap = np.nan if uncertified.any() else relative_gap(value, gap, gap)
            state = replace(state, gap=gap, reason=check_convergence(gap, self.goal.tol))
        return state if state.reason else self._choose_direction(state, evaluation, uncertified)

    def _choose_direction(
        self, state: ProximalNewtonState, evaluation: Evaluation, uncertified: NDArray[np.bool_]
    ) -> ProximalNewtonState:
        """Compute the proximal Newton step at an accepted point, and choose the next active set.

        `uncertified` marks the coordinates whose optimality conditions `_bound_gap` could not
        verify.
        """
        point = state.point
        l1_weights = self._weights(state)
        is_last = state.fraction == 1.0
        hessian = cast("Array", evaluation.hessian)
        gradient = evaluation.gradient
        active = self._coordinates(state.terms)
        negative_weights = self._negative_weights + (l1_weights - self.l1_weights)
        linear = gradient[active] - hessian @ point[active]
        minimum = point.copy()
        minimum[active] = minimize_model(
            hessian, linear, l1_weights[active], point[active], negative_weights[active]
        )
        direction = minimum - point
        change = float(l1_weights @ (np.abs(minimum) - np.abs(point)))
        slope = float(gradient @ direction) + change
        # If a coordinate's gradient equals its L1 weight, its optimality can only be proven very
        # close to the optimum. So take one more step even if the objective has stopped changing.
        needs_step = bool(uncertified[active].any()) and not is_negligible(
            state.value, -state.slope
        )
        state = state.with_direction(direction, slope)
        is_quadratic = self.goal.self_concordance == 0.0
        if is_quadratic and is_last and len(active) == len(point):
            return self._finish(state, evaluation, minimum)
        is_stationary = is_negligible(state.value, -slope)
        excess = excess_over_weights(gradient, l1_weights, negative_weights)
        # A coordinate is a candidate for the active set if its gradient exceeds its L1 weight. Once
        # the point is optimal on the active set, coordinates not yet proven optimal qualify too.
        candidates = (excess > self._rounding(l1_weights, state.value)) | (
            uncertified & is_stationary
        )
        candidates[active] = False
        is_missing = self.is_screened and bool(candidates.any())
        if is_quadratic and not is_missing:
            state = replace(state, known=hessian)
        elif self.is_screened:
            # Keep coordinates whose gradient is close to their L1 weight, because the next step may
            # make them nonzero.
            near = is_last & (excess > -0.25 * l1_weights)
            terms = self._choose_terms(minimum, excess, near | candidates)
            state = replace(state, terms=terms, known=None)
        state = self.goal.check(
            state, is_exact=is_stationary and is_last and not (is_missing or needs_step)
        )
        # A subsample only approximates the full data. Move on to more rows once the predicted
        # decrease is below a tenth of the error due to sampling.
        n_support = max(int(np.count_nonzero(minimum)), 1)
        enough = subsample_tolerance(n_support, self._n_sampled(state)) * abs(state.value)
        if state.reason or is_last or is_missing or -slope > enough:
            return state
        fraction = min(s for s in self.fractions if s > state.fraction)
        return replace(self.start(minimum), n_iter=state.n_iter + 1, fraction=fraction)

    def _n_sampled(self, state: ProximalNewtonState) -> float:
        return max(state.fraction * self.n_rows, 1.0)

    @property
    def _negative_weights(self) -> Array:
        return self.l1_weights if self.negative_weights is None else self.negative_weights

    def _rounding(self, l1_weights: Array, value: float) -> Array:
        """Return how far the gradient may exceed the L1 weights through rounding error alone."""
        if self.negative_weights is None:
            return GRADIENT_RTOL * l1_weights
        # With a non-negativity constraint, the L1 weights may be zero. Add a term based on the
        # objective, so that the tolerance stays positive.
        return GRADIENT_RTOL * (l1_weights + float(np.sqrt(2.0 * abs(value))))

    def _weights(self, state: ProximalNewtonState) -> Array:
        """Return the L1 weights, with `state.margin` added for the penalized coordinates."""
        return self.l1_weights + np.where(self._negative_weights > 0.0, state.margin, 0.0)

    def _coordinates(self, terms: NDArray[np.intp]) -> NDArray[np.intp]:
        """Return where the coefficients `terms` lie in the point, for each output in turn."""
        starts = np.arange(0, len(self.l1_weights), self._n_terms)
        return (starts[:, None] + terms).ravel()

    def _finish(
        self, state: ProximalNewtonState, evaluation: Evaluation, minimum: Array
    ) -> ProximalNewtonState:
        """Stop at the minimizer of a quadratic objective, or refine it once if it is inaccurate."""
        hessian = cast("Array", evaluation.hessian)
        curved = hessian @ state.direction
        value = evaluation.value + state.slope + 0.5 * float(state.direction @ curved)
        there = Evaluation(value, evaluation.gradient + curved, hessian)
        gap, _ = self._bound_gap(minimum, there, self._coordinates(state.terms))
        gap = relative_gap(value, gap, gap)
        if not gap <= self.goal.tol and state.n_iter == 0:
            # Evaluate again at the minimizer, where residuals are smaller and so is the rounding
            # error of their sums.
            return replace(state, known=hessian)
        n_iter = state.n_iter + 1
        reason = check_convergence(gap, self.goal.tol, is_exact=True)
        return replace(state, point=minimum, value=value, gap=gap, n_iter=n_iter, reason=reason)

    def _bound_gap(
        self, point: Array, evaluation: Evaluation, active: NDArray[np.intp]
    ) -> tuple[float, NDArray[np.bool_]]:
        """Return the duality gap, and a mask of coordinates where dual feasibility is unproven.

        `active` lists the coordinates that the Hessian covers.
        """
        negative_weights = self._negative_weights
        least = least_subgradient(point, evaluation.gradient, self.l1_weights, negative_weights)
        is_needed = (
            (point[active] != 0.0) | (least[active] != 0.0) | (negative_weights[active] == 0.0)
        )
        part = np.flatnonzero(is_needed)
        gap = 0.0
        decrement2 = 0.0
        moved = evaluation.gradient.copy()
        if len(part):
            rows = cast("Array", evaluation.hessian)[part]
            subgradient = Evaluation(evaluation.value, least[active[part]], rows[:, part])
            direction, rounding = newton_direction(subgradient, self.goal.self_concordance == 0.0)
            decrement2 = max(float(-(subgradient.gradient @ direction)), 0.0)
            extent = np.tile(self.goal.row_extent, len(least) // self._n_terms)[active[part]]
            change = self.goal.self_concordance * bound_score_change(direction, extent)
            if change < 1e-6:  # the closed form suffers from cancellation here
                factor = 0.5 * (1.0 + change)
            else:
                factor = self_concordant_gaps(change)[0] / change**2
            gap = decrement2 * factor + rounding
            moved[active] += direction @ rows
        # Rounding errors may make the dual point slightly infeasible. Scaling it back into the
        # feasible set would increase the duality gap, so add an allowance for that.
        gap += GRADIENT_RTOL * abs(evaluation.value)
        excess = excess_over_weights(moved, self.l1_weights, negative_weights)
        slack = self._rounding(self.l1_weights, evaluation.value) - excess
        uncertified = slack < np.sqrt(self.curvature * decrement2)
        uncertified[active] = slack[active] < 0.0
        # The one-hot columns of a categorical feature sum to one, so one column's gradient follows
        # from the others and may equal its L1 weight exactly. Accept an active coordinate whose
        # gradient exceeds the weight only by rounding error, and add that error to the duality gap.
        is_tight = uncertified & (excess <= _TIGHT * self.l1_weights)
        if is_tight[active].any():
            uncertified[active] &= ~is_tight[active]
            gap += _TIGHT * abs(evaluation.value)
        uncertified[active[part]] = False
        return gap, uncertified

    def _choose_terms(
        self, minimum: Array, excess: Array, joining: NDArray[np.bool_]
    ) -> NDArray[np.intp]:
        """Return the next active set: the nonzero and unpenalized coefficients, plus new ones.

        `joining` marks the candidates for the set. `excess` is the amount by which each gradient
        entry exceeds its L1 weight. Candidates with the largest excess are added first.
        """
        kept = (minimum != 0.0) | (self._negative_weights == 0.0)
        new = np.flatnonzero(joining & ~kept)
        max_new = max(100, 2 * int(np.count_nonzero(kept)))
        kept[new[np.argsort(-excess[new], kind="stable")[:max_new]]] = True
        return np.flatnonzero(kept)
