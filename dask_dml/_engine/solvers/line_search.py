"""The backtracking line search. Each of its trial points takes one round."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self, TypeVar

import numpy as np

from dask_dml._engine.solver import STALLED, check_convergence
from dask_dml._engine.solvers.protocol import ROUNDING, OptimizerState, is_negligible
from dask_dml._utils.typing import Array

# The Armijo test demands this fraction of the decrease that the slope predicts.
_SUFFICIENT_DECREASE = 1e-4


@dataclass(frozen=True, kw_only=True)
class LineState(OptimizerState):
    """State of an optimizer that does a line search from `point` along `direction`."""

    direction: Array
    slope: float = 0.0  # directional derivative of the objective at `point`
    step: float = 1.0  # step size of the trial point, as a multiple of `direction`
    fraction: float = 1.0  # fraction of the rows to evaluate; below 1 while solving a subsample

    @property
    def trial(self) -> Array:
        """The trial point of the line search, which is evaluated next."""
        return self.point + self.step * self.direction

    @property
    def predicted_decrease(self) -> float:
        """The decrease that a full (quasi-)Newton step gives if the objective is quadratic."""
        return -0.5 * self.slope

    def next_fraction(self, fractions: Sequence[float]) -> float:
        """Return the fraction of the rows in the next stage, given those of all stages."""
        return min(fraction for fraction in fractions if fraction > self.fraction)

    def with_direction(self, direction: Array, slope: float, step: float = 1.0) -> Self:
        """Set the next search direction, its directional derivative and the initial step size."""
        return replace(self, direction=direction, slope=slope, step=step)


L = TypeVar("L", bound=LineState)


def full_step(value: float, slope: float) -> float:
    """Return the initial step size along a Newton direction, which is normally 1.

    The objective is never negative, so the step is shortened if the quadratic model predicts a
    negative value at its end.
    """
    return min(1.0, 2.0 * value / -slope) if slope < 0.0 else 1.0


def backtrack(state: L, trial_value: float, ceiling: float | None = None) -> L | None:
    """Shrink the step size if the trial point fails the Armijo test; return None if it passes.

    The starting point of a fit is always accepted. For a non-monotone line search, give a
    `ceiling`: `trial_value` is then compared with it, instead of with the current objective.

    If the shorter step could gain only rounding errors, the returned state stops as `STALLED`.
    """
    reference = state.value if ceiling is None else ceiling
    if not state.is_evaluated or is_descent(reference, state.slope, state.step, trial_value):
        return None
    shorter_step = _shorten_step(reference, state.slope, state.step, trial_value)
    obstacle = STALLED if is_negligible(state.value, -shorter_step * state.slope) else ""
    return replace(state, step=shorter_step, reason=check_convergence(obstacle=obstacle))


def _shorten_step(value: float, slope: float, step: float, trial_value: float) -> float:
    """Return a step size between 0.1 and 0.5 times the rejected `step`.

    It minimizes the parabola that has `value` and `slope` at zero, and `trial_value` at `step`.
    """
    shortest = 0.1 * step
    longest = 0.5 * step
    if not np.isfinite(trial_value):
        return shortest
    curvature = trial_value - value - step * slope
    if curvature > 0.0:
        return float(np.clip(-0.5 * slope * step**2 / curvature, shortest, longest))
    return longest


def is_descent(value: float, slope: float, step: float, trial_value: float) -> bool:
    """Test the Armijo (sufficient decrease) condition, allowing for rounding error.

    `value` and `slope` are the objective and its directional derivative at step size zero.
    """
    allowed = value + _SUFFICIENT_DECREASE * step * slope + 8.0 * ROUNDING * abs(value)
    return bool(np.isfinite(trial_value) and trial_value <= allowed)
