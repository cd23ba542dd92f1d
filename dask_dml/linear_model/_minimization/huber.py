"""Newton's method for Huber regression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import numpy as np

from dask_dml._engine.solvers.gap import newton_step, relative_gap
from dask_dml._engine.solvers.line_search import LineState, backtrack
from dask_dml._engine.solvers.protocol import (
    Evaluation,
    EvaluationSpec,
    Goal,
    Optimizer,
    is_negligible,
)
from dask_dml._utils.typing import Array

NO_SCALE = "the scale falls to zero: too many rows lie exactly on one plane"
# One step may multiply the residual scale (sigma) by at most `_MAX_GROWTH`, or divide it by at most
# `_MAX_SHRINKAGE`.
_MAX_GROWTH = 10.0
_MAX_SHRINKAGE = 1e4


@dataclass(frozen=True, kw_only=True)
class PerspectiveNewtonState(LineState):
    """State of `PerspectiveNewton`."""

    least_scale: float  # the fit stops once the residual scale has fallen to this value


@dataclass(frozen=True)
class PerspectiveNewton(Optimizer[PerspectiveNewtonState]):
    r"""Newton's method for Huber regression, which fits the coefficients and the scale together.

    It minimizes :math:`\sum_i s_i \sigma (1 + 2 h(r_i / \sigma))` plus the penalty, with sample
    weights s, residuals r, the scale :math:`\sigma` and the Huber function h.

    A step changes the coefficients by d and the scale by :math:`\delta`. Its model has the
    curvature term :math:`\lambda d^T H d / 2` with :math:`\lambda = \sigma / (\sigma + \delta)`,
    which is exact while no residual crosses the threshold. With :math:`\lambda d` as the unknown,
    its minimum has a closed form whose scale is positive.
    """

    # The stopping criterion and problem constants. Its arrays cover only the coefficients, and not
    # the residual scale, which is the last coordinate of each point.
    goal: Goal
    threshold: float  # threshold of the Huber function h, at least 1
    name: str = "perspective-newton"

    def start(self, point: Array) -> PerspectiveNewtonState:
        # The optimizer stops if the residual scale falls to 1e-7 of its initial value. By then, the
        # Huber objective agrees with the absolute-error objective to 7 digits.
        least = 1e-7 * float(point[-1])
        return PerspectiveNewtonState(point, direction=np.zeros_like(point), least_scale=least)

    def ask(self, state: PerspectiveNewtonState) -> EvaluationSpec:
        return EvaluationSpec(state.trial, order=2)

    def tell(self, state: PerspectiveNewtonState, evaluation: Evaluation) -> PerspectiveNewtonState:
        """Accept the trial point and compute the next search direction, or backtrack."""
        if (shorter := backtrack(state, evaluation.value)) is not None:
            return shorter
        value = evaluation.value
        scale = float(state.trial[-1])
        direction, newton_direction = self._minimize_model(scale, evaluation)
        absolute_gap = self._bound_gap(scale, evaluation, newton_direction)
        slope = evaluation.gradient @ direction
        accepted = state.accept(
            state.trial, value, gap=relative_gap(value, absolute_gap, absolute_gap)
        )
        accepted = accepted.with_direction(direction, float(slope))
        # The bound on the optimality gap is proportional to the step's length, while the decrease
        # is proportional to its square. A step with a negligible decrease can therefore still
        # tighten the bound. So stop only if both the last and the next decrease are negligible.
        is_noise = is_negligible(value, max(-accepted.slope, -state.slope))
        is_exact = state.is_evaluated and is_noise
        obstacle = NO_SCALE if scale <= state.least_scale else ""
        return self.goal.check(accepted, accepted.gap, is_exact=is_exact, obstacle=obstacle)

    def _minimize_model(self, scale: float, evaluation: Evaluation) -> tuple[Array, Array | None]:
        """Return the step that minimizes a local model of the objective, and the Newton step.

        The Newton step is None if the Hessian is singular and the gradient is not in its range.

        The last coordinate of both steps is the change of `scale`, the scale of the residuals.
        """
        hessian = cast("Array", evaluation.hessian)
        coef_hessian = hessian[:-1, :-1]
        cross_terms = hessian[:-1, -1]
        coef_gradient = evaluation.gradient[:-1]

        def solve(vector: Array) -> Array:
            system = Evaluation(evaluation.value, vector, coef_hessian)
            return -newton_step(system, self.goal).direction  # inv(coef_hessian) @ vector

        # The best step of the coefficients is linear in the change of the scale.
        at_fixed_scale = -solve(coef_gradient)
        per_scale = solve(cross_terms)

        def best_step(scale_change: float) -> Array:
            return np.append(at_fixed_scale - scale_change * per_scale, scale_change)

        # These are the derivatives with respect to the scale if the coefficients follow it.
        slope = float(evaluation.gradient[-1]) + float(cross_terms @ at_fixed_scale)
        curvature = max(float(hessian[-1, -1] - cross_terms @ per_scale), 0.0)

        newton = None
        solve_error = coef_gradient + coef_hessian @ at_fixed_scale
        if curvature > 0.0 and _is_system_solved(solve_error, evaluation.value):
            newton = best_step(-slope / curvature)

        # In terms of the ratio of the old scale to the new one, the local model is
        # ``falling / ratio + rising * ratio`` plus a constant.
        rising = 0.5 * scale**2 * curvature
        falling = scale * slope + rising + 0.5 * float(coef_gradient @ at_fixed_scale)
        ratio = _choose_scale_ratio(falling, rising)
        # The model is quadratic in the step times `ratio`. The new scale is ``scale / ratio``.
        return best_step(scale * (1.0 - ratio)) / ratio, newton

    def _bound_gap(self, scale: float, evaluation: Evaluation, newton: Array | None) -> float:
        """Bound the absolute gap by how much the Newton step can change the losses and the penalty.

        The bound is inf without a Newton step. `docs/background/solvers.md` derives it.
        """
        if newton is None:
            return np.inf
        value = evaluation.value
        step = np.abs(newton)
        max_change = float(self.goal.row_extent @ step[:-1]) + self.threshold * step[-1]
        row_curvature = 2.0 / scale  # of a row within the threshold
        # Summed over the rows, the predictions and the scale are each within `value` of those at
        # the optimum. As in `max_change`, the scale counts `threshold` times.
        loss_gap = row_curvature * max_change * (1.0 + self.threshold) * value
        # In the penalty's norm, this point and the optimum are each at most sqrt(2 * value) long.
        penalty_gap = np.sqrt(8.0 * value * (self.goal.convexity @ step[:-1] ** 2))
        return float(loss_gap + penalty_gap)


def _is_system_solved(solve_error: Array, objective: float) -> bool:
    """Whether the residual of a Newton system is negligible beside a typical gradient."""
    # Far from the optimum, the gradient norm is about the square root of the objective.
    typical_norm = float(np.sqrt(max(abs(objective), np.finfo(np.float64).tiny)))
    return bool(np.linalg.norm(solve_error) <= 1e-9 * typical_norm)


def _choose_scale_ratio(falling: float, rising: float) -> float:
    """Return the best ratio of the old residual scale to the new one, within the limits of a step.

    Up to a constant, the objective is approximately ``falling / ratio + rising * ratio``.
    """
    min_ratio = 1.0 / _MAX_GROWTH
    if not falling > 0.0:
        return min_ratio
    if falling >= _MAX_SHRINKAGE**2 * rising:
        return _MAX_SHRINKAGE
    return max(float(np.sqrt(falling / rising)), min_ratio)
