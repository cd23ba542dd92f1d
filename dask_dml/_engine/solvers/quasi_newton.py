"""The parts that quasi-Newton methods share: the L-BFGS history, and the Wolfe line search."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Self, TypeVar

import numpy as np

from dask_dml._engine.solver import STALLED, check_convergence
from dask_dml._engine.solvers.line_search import LineState, is_descent
from dask_dml._engine.solvers.protocol import Evaluation, is_negligible
from dask_dml._utils.typing import Array

# L-BFGS stores between `_MIN_PAIRS` and `_MAX_PAIRS` curvature pairs (step, change in gradient). If
# correlated columns belong to different parties, a fit with 100 pairs takes only 20 to 50 % as many
# rounds as a fit with 10.
_MIN_PAIRS = 10
_MAX_PAIRS = 100
_HISTORY_BYTES = 16_000_000
# An optimizer stops after this many consecutive steps without measurable progress.
PATIENCE = 20
# A step is too short while the slope at its end keeps this fraction of the slope at its start.
_WOLFE_CURVATURE = 0.9
# A line search gives up after this many trials, and sooner if it sees only rounding errors.
_MAX_TRIALS = 40
_MAX_NOISY_TRIALS = 5


@dataclass(frozen=True, kw_only=True)
class QuasiNewtonState(LineState):
    """State of an optimizer that estimates the Hessian from the changes of the gradient."""

    gradient: Array  # gradient at `point`
    # The L-BFGS history, oldest first. `steps` holds the latest m steps, and `changes` holds the
    # change in the gradient along each of them. Both have shape (m, d).
    steps: Array
    changes: Array
    n_trials: int = 0  # number of rejected trial points in the current line search
    n_idle: int = 0  # number of consecutive steps without measurable progress
    # How much further the objective could fall, as estimated at the last step that made progress.
    remaining: float = np.inf

    @classmethod
    def at(cls, point: Array, **others: Any) -> Self:
        """Return the state before the first round."""
        zero = np.zeros_like(point)
        empty = np.empty((0, len(point)))
        return cls(point, direction=zero, gradient=zero, steps=empty, changes=empty, **others)

    def accept_pair(self, evaluation: Evaluation, moved: Array) -> Self:
        """Move to the trial point, and add the step `moved` to the L-BFGS history.

        The step is stored only if the objective has positive curvature along it.
        """
        gradient_change = evaluation.gradient - self.gradient
        history = {}
        if is_curved(moved, gradient_change):
            history["steps"] = append_latest(self.steps, moved)
            history["changes"] = append_latest(self.changes, gradient_change)
        return self.accept(self.trial, evaluation.value, gradient=evaluation.gradient, **history)

    def compute_direction(self, apply_initial: Callable[[Array, Array], Array]) -> Array:
        """Compute the quasi-Newton search direction by the L-BFGS two-loop recursion.

        ``apply_initial(alpha, vector)`` must multiply `vector` by the inverse of the initial
        Hessian approximation. It is called with ``vector = gradient - alpha @ changes``.

        See Nocedal & Wright 2006, algorithm 7.4.
        """
        steps = self.steps
        changes = self.changes
        vector = self.gradient.copy()
        rho = 1.0 / np.einsum("ij,ij->i", steps, changes)
        alpha = np.empty(len(steps))
        for i in reversed(range(len(steps))):
            alpha[i] = rho[i] * float(steps[i] @ vector)
            vector -= alpha[i] * changes[i]
        vector = apply_initial(alpha, vector)
        for i in range(len(steps)):
            beta = rho[i] * float(changes[i] @ vector)
            vector += (alpha[i] - beta) * steps[i]
        return -vector

    def count_idle_steps(self, remaining: float, is_noise: bool) -> Self:
        """Count consecutive steps that neither lower the objective nor halve `remaining`.

        `remaining` estimates how much the objective can still decrease. `is_noise` is True if the
        step's decrease is below the objective's rounding error, as happens near the optimum. Even
        then, `remaining` can show progress, because it is computed from the gradient.
        """
        remaining_at_last_progress = self.remaining
        has_halved = remaining < 0.5 * remaining_at_last_progress
        if is_noise and not has_halved:
            return replace(self, n_idle=self.n_idle + 1)
        return replace(self, n_idle=0, remaining=remaining)


def is_curved(moved: Array, change: Array) -> bool:
    """Test the L-BFGS curvature condition ``moved @ change > 0``, with a margin for rounding."""
    norms = float(np.linalg.norm(moved) * np.linalg.norm(change))
    return float(moved @ change) > 1e-10 * norms


def max_pairs(n_coordinates: int) -> int:
    """Return the L-BFGS memory size: as many steps as fit in 16 MB, clipped to a fixed range."""
    return int(np.clip(_HISTORY_BYTES // (8 * n_coordinates), _MIN_PAIRS, _MAX_PAIRS))


def append_latest(history: Array, latest: Array) -> Array:
    """Append a row to an (m, d) history, and drop the oldest row if the memory is full."""
    n_kept = max_pairs(len(latest)) - 1
    return np.vstack([history[-n_kept:], latest])


@dataclass(frozen=True, kw_only=True)
class WolfeState(QuasiNewtonState):
    """State of a bisection line search for a step size that meets the weak Wolfe conditions."""

    # The line search looks for an acceptable step size between `shortest` and `longest`.
    shortest: float = 0.0
    longest: float = np.inf
    preconditioned: Array | None = None  # preconditioned gradient at `point`, if any

    def start_line(self, direction: Array) -> Self:
        """Start a line search along a direction."""
        state = self.with_direction(direction, slope=float(self.gradient @ direction))
        state = replace(state, n_trials=0, shortest=0.0, longest=np.inf)
        decrease = state.predicted_decrease
        return state.count_idle_steps(decrease, is_noise=is_negligible(self.size, decrease))


W = TypeVar("W", bound=WolfeState)


def continue_line_search(state: W, evaluation: Evaluation) -> W | None:
    """Return None if the trial point meets the Wolfe conditions, and otherwise an updated state.

    The updated state has a new step size to try, or a stopping reason if too many trials have
    failed. The starting point of a fit is always accepted. The search uses bisection, so it needs
    neither interpolation nor nested evaluations (Lewis & Overton 2013).
    """
    if not state.is_evaluated:
        return None
    shortest = state.shortest
    longest = state.longest
    slope = state.slope
    if not is_descent(state.value, slope, state.step, evaluation.value):
        longest = state.step  # The step is too long: the objective has not fallen enough.
    elif float(evaluation.gradient @ state.direction) < _WOLFE_CURVATURE * slope:
        shortest = state.step  # The step is too short: the objective still falls steeply.
    else:
        return None
    # If the expected decrease is below rounding error, further trials are uninformative.
    is_noise = is_negligible(state.value, -slope)
    max_trials = _MAX_NOISY_TRIALS if is_noise else _MAX_TRIALS
    if state.n_trials >= max_trials:
        return replace(state, reason=check_convergence(is_exact=is_noise, obstacle=STALLED))
    step = 0.5 * (shortest + longest) if np.isfinite(longest) else 2.0 * shortest
    n_trials = state.n_trials + 1
    return replace(state, step=step, shortest=shortest, longest=longest, n_trials=n_trials)


def minimize_quadratic_on_line(state: W, trial: Evaluation) -> tuple[W, Evaluation]:
    """Do an exact line search on a quadratic objective, moving the trial point to the minimizer.

    The value and gradient at the minimizer are computed from the two known evaluations, at the
    start of the line and at the trial point. No extra pass over the data is needed. With exact line
    searches, quasi-Newton directions are conjugate, so the method needs at most one step per
    coefficient (Nocedal & Wright 2006, theorem 6.4).

    The arguments are returned unchanged at the starting point of a fit, or if the improvement would
    be below rounding error.
    """
    slope_change = float(trial.gradient @ state.direction) - state.slope
    is_noise = is_negligible(state.value, -state.slope)
    if not state.is_evaluated or slope_change <= 0.0 or is_noise:
        return state, trial
    # The slope is linear along the line, and is zero at this multiple of the trial step.
    ratio = -state.slope / slope_change
    preconditioned = None
    if state.preconditioned is not None and trial.preconditioned is not None:
        change = trial.preconditioned - state.preconditioned
        preconditioned = state.preconditioned + ratio * change
    value = state.value + 0.5 * ratio * state.step * state.slope
    gradient = state.gradient + ratio * (trial.gradient - state.gradient)
    best = Evaluation(value, gradient, hessian=None, preconditioned=preconditioned)
    return replace(state, step=ratio * state.step), best
