"""Newton's method for Huber regression."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import numpy as np

from dask_dml._optimize.gap import newton_step, relative_gap
from dask_dml._optimize.line_search import LineState, backtrack
from dask_dml._optimize.protocol import Evaluation, EvaluationSpec, Goal, Optimizer, is_negligible
from dask_dml._utils.typing import Array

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
        direction, newton = self._minimize_model(scale, evaluation)
        gap = self._bound_gap(scale, evaluation, newton)
        slope = evaluation.gradient @ direction
        accepted = state.accept(state.trial, value, gap=relative_gap(value, gap, gap))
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
