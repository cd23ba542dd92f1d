"""First-order and quasi-Newton methods: L-BFGS, block Newton, and gradient descent.

If the columns belong to different parties, nobody can compute the Hessian entries that span two
parties. But each party can compute the Hessian of its own columns and apply the inverse to its
slice of the gradient. `BlockNewton` uses this as a block-diagonal preconditioner, and L-BFGS
updates make up for the off-diagonal blocks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Self, TypeVar, cast

import numpy as np

from dask_dml._engine.solver import ILL_CONDITIONED, STALLED, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.gap import gradient_gap, is_gap_certified
from dask_dml.linear_model._solvers.protocol import (
    Goal,
    LineState,
    Optimizer,
    S,
    backtrack,
    full_step,
    is_descent,
    is_negligible,
)

# L-BFGS stores between `_MIN_PAIRS` and `_MAX_PAIRS` curvature pairs (step, change in gradient). If
# correlated columns belong to different parties, a fit with 100 pairs takes only 20 to 50 % as many
# rounds as a fit with 10.
_MIN_PAIRS = 10
_MAX_PAIRS = 100
PATIENCE = 20  # a solver stops after this many consecutive steps without measurable progress
# Estimating the Hessian's condition number takes at least this many curvature pairs. `LBFGS`
# keeps working on a subsample until it has collected that many.
_MIN_PAIRS_FOR_CONDITION = 5
# The estimated condition number grows as more steps are taken. Once `LBFGS` has moved on from
# subsamples to all rows, it therefore lets the estimate exceed `max_condition` by this factor.
_CONDITION_SLACK = 3.0


@dataclass(frozen=True, kw_only=True)
class QuasiNewtonState(LineState):
    """State of a solver that estimates the Hessian from the gradient changes along its steps."""

    gradient: Array  # gradient at `point`
    # The L-BFGS history, oldest first. `steps` holds the latest m steps, and `changes` holds the
    # change in the gradient along each of them. Both have shape (m, d).
    steps: Array
    changes: Array
    n_trials: int = 0  # number of rejected trial points in the current line search
    n_idle: int = 0  # number of consecutive steps without measurable progress
    # How much further the objective could fall, as estimated at the last step that made progress.
    left: float = np.inf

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
        change = evaluation.gradient - self.gradient
        pairs = {}
        if is_curved(moved, change):
            pairs["steps"] = append_latest(self.steps, moved)
            pairs["changes"] = append_latest(self.changes, change)
        return self.accept(self.trial, evaluation.value, gradient=evaluation.gradient, **pairs)

    def compute_direction(self, apply_initial: Callable[[Array, Array], Array]) -> Array:
        """Compute the quasi-Newton search direction by the L-BFGS two-loop recursion.

        ``apply_initial(alpha, vector)`` must multiply `vector` by the inverse of the initial
        Hessian approximation. It is called with ``vector = gradient - alpha @ changes``.

        See Nocedal & Wright 2006, algorithm 7.4.
        """
        steps = self.steps
        changes = self.changes
        vector = self.gradient.copy()
        inverse = 1.0 / np.einsum("ij,ij->i", steps, changes)
        alpha = np.empty(len(steps))
        for i in reversed(range(len(steps))):
            alpha[i] = inverse[i] * float(steps[i] @ vector)
            vector -= alpha[i] * changes[i]
        vector = apply_initial(alpha, vector)
        for i in range(len(steps)):
            beta = inverse[i] * float(changes[i] @ vector)
            vector += (alpha[i] - beta) * steps[i]
        return -vector

    def count_idle_steps(self, remaining: float, is_noise: bool) -> Self:
        """Count consecutive steps that neither lower the objective nor halve `remaining`.

        `remaining` estimates how much the objective can still decrease. `is_noise` is True if the
        step's decrease is below the objective's rounding error, as happens near the optimum. Even
        then, `remaining` can show progress, because it is computed from the gradient.
        """
        if is_noise and not remaining < 0.5 * self.left:
            return replace(self, n_idle=self.n_idle + 1)
        return replace(self, n_idle=0, left=remaining)


def is_curved(moved: Array, change: Array) -> bool:
    """Test the L-BFGS curvature condition ``moved @ change > 0``, with a margin for rounding."""
    norms = float(np.linalg.norm(moved) * np.linalg.norm(change))
    return float(moved @ change) > 1e-10 * norms


def max_pairs(n_coordinates: int) -> int:
    """Return the L-BFGS memory size: as many steps as fit in 16 MB, clipped to a fixed range."""
    return int(np.clip(16_000_000 // (8 * n_coordinates), _MIN_PAIRS, _MAX_PAIRS))


def append_latest(kept: Array, latest: Array) -> Array:
    """Append a row to an (m, d) history, and drop the oldest row if the memory is full."""
    return np.vstack([kept, latest])[-max_pairs(len(latest)) :]


# -- line search for the Wolfe conditions ---------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class WolfeState(QuasiNewtonState):
    """State of a bisection line search for a step size that meets the weak Wolfe conditions."""

    # The line search looks for an acceptable step size between `shortest` and `longest`.
    shortest: float = 0.0
    longest: float = np.inf
    preconditioned: Array | None = None  # preconditioned gradient at `point`, if any

    def start_line(self, direction: Array) -> Self:
        """Start a line search along a direction."""
        slope = float(self.gradient @ direction)
        state = replace(
            self.with_direction(direction, slope), n_trials=0, shortest=0.0, longest=np.inf
        )
        return state.count_idle_steps(-0.5 * slope, is_negligible(self.size, -0.5 * slope))


W = TypeVar("W", bound=WolfeState)


def continue_line_search(state: W, evaluation: Evaluation) -> W | None:
    """Return None if the trial point meets the Wolfe conditions, and otherwise an updated state.

    The updated state has a new step size to try, or a stopping reason if too many trials have
    failed. The starting point of a fit is always accepted. The search uses bisection, so it needs
    neither interpolation nor nested evaluations (Lewis & Overton 2013).
    """
    if not np.isfinite(state.value):
        return None
    shortest = state.shortest
    longest = state.longest
    slope = state.slope
    if not is_descent(state.value, slope, state.step, evaluation.value):
        longest = state.step
    elif float(evaluation.gradient @ state.direction) < 0.9 * slope:
        shortest = state.step
    else:
        return None
    # If the expected decrease is below rounding error, further trials are uninformative.
    is_noise = is_negligible(state.value, -slope)
    if state.n_trials >= (5 if is_noise else 40):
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
    if not np.isfinite(state.value) or slope_change <= 0.0 or is_noise:
        return state, trial
    ratio = -state.slope / slope_change
    preconditioned = None
    if state.preconditioned is not None and trial.preconditioned is not None:
        change = trial.preconditioned - state.preconditioned
        preconditioned = state.preconditioned + ratio * change
    value = state.value + 0.5 * ratio * state.step * state.slope
    gradient = state.gradient + ratio * (trial.gradient - state.gradient)
    best = Evaluation(value, gradient, None, preconditioned)
    return replace(state, step=ratio * state.step), best


def _check(goal: Goal, state: W, obstacle: str = "") -> W:
    """Update the bound on the optimality gap, and stop if the predicted decrease is small."""
    value = state.value
    gradient = state.gradient
    expected = -0.5 * state.slope
    is_exact = state.n_idle > PATIENCE or is_gap_certified(value, gradient, expected, goal)
    state = replace(state, gap=gradient_gap(value, gradient, goal))
    return goal.check(state, expected, state.size, is_exact=is_exact, obstacle=obstacle)


@dataclass(frozen=True)
class LBFGS(Optimizer[WolfeState]):
    """Limited-memory BFGS; stops when the predicted decrease is below ``tol * |value|``.

    Such a small decrease may be below the rounding error of the objective. The solver then judges
    progress by the gradient, and continues as long as the predicted decrease keeps shrinking. See
    Nocedal & Wright 2006, algorithm 7.5.
    """

    goal: Goal
    # The solver fits subsamples of increasing size, each warm-started from the previous one. These
    # are their sizes as fractions of all rows, ending with 1. The tolerance for a subsample is a
    # tenth of its statistical error.
    fractions: tuple[float, ...] = (1.0,)
    n_rows: int = 1  # number of rows in the training data; only needed for fitting subsamples
    # The solver gives up if it finds that the Hessian's condition number exceeds this.
    max_condition: float = np.inf
    # Multiplies a gradient by a fixed, positive definite approximation of the inverse Hessian.
    preconditioner: Callable[[Array], Array] | None = None
    name: str = "lbfgs"

    def start(self, point: Array) -> WolfeState:
        return WolfeState.at(point, share=self.fractions[0])

    def ask(self, state: WolfeState) -> Ask:
        return Ask(state.trial, 1, state.share)

    def tell(self, state: WolfeState, evaluation: Evaluation) -> WolfeState:
        """Accept the trial point and choose the next direction, or continue the line search."""
        if self.goal.self_concordance == 0.0:
            state, evaluation = minimize_quadratic_on_line(state, evaluation)
        if (retry := continue_line_search(state, evaluation)) is not None:
            is_over = retry.reason and state.share < 1.0
            return self._start_next_stage(state) if is_over else retry
        return self._choose_direction(state.accept_pair(evaluation, state.step * state.direction))

    def _choose_direction(self, state: WolfeState) -> WolfeState:
        """Choose the next direction at an accepted point, or stop."""

        def scale(alpha: Array, vector: Array) -> Array:
            vector = self._precondition(vector)
            if not len(alpha):
                return vector
            last = state.changes[-1]
            return vector / (float(last @ self._precondition(last)) / float(state.steps[-1] @ last))

        state = state.start_line(state.compute_direction(scale))
        obstacle = ILL_CONDITIONED if self._is_ill_conditioned(state) else ""
        if state.share == 1.0:
            return _check(self.goal, state, obstacle)
        expected = -0.5 * state.slope
        size = state.size
        is_known = len(state.steps) >= _MIN_PAIRS_FOR_CONDITION or np.isinf(self.max_condition)
        error = 0.1 * len(state.point) / (state.share * self.n_rows)
        is_solved = is_known and expected <= max(self.goal.tol, error) * size
        if (is_solved or is_negligible(size, expected)) and not obstacle:
            return self._start_next_stage(state)
        return self.goal.check(state, obstacle=obstacle)

    def _precondition(self, gradient: Array) -> Array:
        """Apply `preconditioner`, or else return the step that centered features would give.

        One-hot encoded features are not centered, so that they stay sparse. Their sum is then
        collinear with the intercept, and L-BFGS would need about twice as many iterations without
        this correction.
        """
        if self.preconditioner is not None:
            return self.preconditioner(gradient)
        offsets = self.goal.offsets
        if offsets is None:
            return gradient
        step = gradient.reshape(-1, len(offsets) + 1).copy()
        step[:, :-1] -= step[:, -1:] * offsets
        step[:, -1] -= step[:, :-1] @ offsets
        return step.ravel()

    def _start_next_stage(self, state: WolfeState) -> WolfeState:
        # Keep the L-BFGS history, because a larger sample has about the same Hessian.
        fraction = min(s for s in self.fractions if s > state.share)
        zero = np.zeros_like(state.point)
        return replace(state, share=fraction, value=np.inf, direction=zero, n_trials=0)

    def _is_ill_conditioned(self, state: WolfeState) -> bool:
        """Whether the L-BFGS history proves that the Hessian's condition number is too large.

        For any step s with gradient change y, ``s^T y / s^T s`` is an upper bound on the smallest
        eigenvalue, and ``y^T y / s^T y`` is a lower bound on the largest.
        """
        steps = state.steps
        changes = state.changes
        if np.isinf(self.max_condition) or not len(steps):
            return False
        products = np.einsum("ij,ij->i", steps, changes)
        least = products / np.einsum("ij,ij->i", steps, steps)
        largest = np.einsum("ij,ij->i", changes, changes) / products
        allowance = _CONDITION_SLACK if state.share == 1.0 else 1.0
        return bool(largest.max() / least.min() > allowance * self.max_condition)


@dataclass(frozen=True, kw_only=True)
class BlockNewtonState(WolfeState):
    """State of `BlockNewton`, whose preconditioner inverts the Hessian's diagonal blocks.

    The L-BFGS history is cleared whenever the preconditioner is recomputed.
    """

    # The change in the preconditioned gradient along each stored step, shape (m, d).
    preconditioned_changes: Array
    metric_point: Array  # point at which the preconditioner was computed
    # The total length of the steps since the preconditioner was computed, in the Hessian norm.
    # Setting this to inf makes the solver recompute the preconditioner at the next trial point.
    traveled: float = np.inf
    # The objective's actual decrease divided by its predicted decrease, measured on the first step
    # after the preconditioner was last recomputed.
    quality: float = 1.0


@dataclass(frozen=True)
class BlockNewton(Optimizer[BlockNewtonState]):
    """L-BFGS with a block-diagonal Hessian as preconditioner; see `LBFGS` for when it stops."""

    goal: Goal
    name: str = "block-newton"

    def start(self, point: Array) -> BlockNewtonState:
        empty = np.empty((0, len(point)))
        return BlockNewtonState.at(point, preconditioned_changes=empty, metric_point=point)

    def ask(self, state: BlockNewtonState) -> Ask:
        """Ask for the preconditioned gradient at the next trial point."""
        return Ask(state.trial, 1, preconditioner_point=self._preconditioner_point(state))

    def _preconditioner_point(self, state: BlockNewtonState) -> Array:
        return state.metric_point if np.isfinite(state.traveled) else state.trial

    def tell(self, state: BlockNewtonState, evaluation: Evaluation) -> BlockNewtonState:
        """Accept the trial point and choose the next direction, or continue the line search."""
        if self.goal.self_concordance == 0.0:
            state, evaluation = minimize_quadratic_on_line(state, evaluation)
        if (retry := continue_line_search(state, evaluation)) is not None:
            return retry
        accepted = state.accept(
            state.trial,
            evaluation.value,
            gradient=evaluation.gradient,
            preconditioned=evaluation.preconditioned,
            metric_point=self._preconditioner_point(state),
        )
        expected_without_pairs = 0.0
        if np.isfinite(state.value) and not len(state.steps):
            expected_without_pairs = -0.5 * state.slope
            model = expected_without_pairs * state.step * (2.0 - state.step)
            accepted = replace(accepted, quality=(state.value - accepted.value) / model)
        return self._choose_direction(self._update_pairs(accepted, state), expected_without_pairs)

    def _update_pairs(self, state: BlockNewtonState, last: BlockNewtonState) -> BlockNewtonState:
        """Add the last step to the L-BFGS history, or clear it if the preconditioner is new."""
        if not np.isfinite(last.traveled):
            empty = np.empty((0, len(state.point)))
            return replace(
                state, steps=empty, changes=empty, preconditioned_changes=empty, traveled=0.0
            )
        moved = state.point - last.point
        change = state.gradient - last.gradient
        if not is_curved(moved, change):
            return state
        preconditioned = cast("Array", state.preconditioned) - cast("Array", last.preconditioned)
        return replace(
            state,
            steps=append_latest(last.steps, moved),
            changes=append_latest(last.changes, change),
            preconditioned_changes=append_latest(last.preconditioned_changes, preconditioned),
            traveled=last.traveled + float(np.sqrt(moved @ change)),
        )

    def _choose_direction(
        self, state: BlockNewtonState, expected_without_pairs: float
    ) -> BlockNewtonState:
        """Choose the next direction at an accepted point, or stop.

        If the last step was taken with a new preconditioner and an empty L-BFGS history, then
        `expected_without_pairs` is the decrease that was predicted for it. Otherwise it is 0.
        """

        def precondition(alpha: Array, vector: Array) -> Array:
            vector = cast("Array", state.preconditioned) - alpha @ state.preconditioned_changes
            if not len(alpha):
                return vector
            last = state.changes[-1]
            length = float(last @ state.preconditioned_changes[-1])
            return vector * (float(state.steps[-1] @ last) / length)

        state = state.start_line(state.compute_direction(precondition))
        expected = -0.5 * state.slope
        traveled = state.traveled
        distance = traveled + float(np.sqrt(max(2.0 * expected, 0.0)))
        is_useful = state.quality >= 0.5 or len(state.steps) >= max_pairs(len(state.point))
        is_far = is_useful and distance**2 > 0.1 * abs(state.value)
        is_accurate = expected < 0.1 * expected_without_pairs
        if self.goal.self_concordance > 0.0 and (is_far or is_accurate):
            traveled = np.inf
        step = full_step(state.value, state.slope)
        return _check(self.goal, replace(state, step=step, traveled=traveled))


# -- gradient descent -----------------------------------------------------------------------------


def _check_descent(goal: Goal, state: S, gradient: Array, step: float) -> S:
    """Update the bound on the optimality gap, and stop if another step would gain too little."""
    # Coordinates are scaled so that the curvature is at most about 1.
    expected = 0.5 * max(step, 1.0) * float(gradient @ gradient)
    is_exact = is_negligible(state.size, expected)
    state = replace(state, gap=gradient_gap(state.value, gradient, goal))
    return goal.check(state, expected, state.size, is_exact=is_exact)


def _barzilai_borwein_step(moved: Array, change: Array, default: float) -> float:
    """Return 1 / curvature along the last step, or `default` if the curvature is not positive."""
    curvature = float(moved @ change)
    return float(moved @ moved) / curvature if curvature > 0.0 else default


@dataclass(frozen=True, kw_only=True)
class GradientDescentState(LineState):
    """State of `GradientDescent`, whose direction is the negative gradient."""

    recent: Array  # objective values at the last ten accepted points


@dataclass(frozen=True)
class GradientDescent(Optimizer[GradientDescentState]):
    """Gradient descent with Barzilai-Borwein steps and non-monotone backtracking (Raydan 1997)."""

    goal: Goal
    name: str = "gd"

    def start(self, point: Array) -> GradientDescentState:
        return GradientDescentState(point, direction=np.zeros_like(point), recent=np.empty(0))

    def ask(self, state: GradientDescentState) -> Ask:
        return Ask(state.trial, 1)

    def tell(self, state: GradientDescentState, evaluation: Evaluation) -> GradientDescentState:
        """Accept the trial point and choose the next step size, or backtrack."""
        ceiling = float(state.recent.max(initial=-np.inf))
        if (shorter := backtrack(state, evaluation.value, ceiling)) is not None:
            return shorter
        gradient = evaluation.gradient
        step = 1.0
        if np.isfinite(state.value):
            moved = state.step * state.direction
            change = gradient + state.direction
            step = _barzilai_borwein_step(moved, change, 2.0 * state.step)
        recent = np.append(state.recent, evaluation.value)[-10:]
        accepted = state.accept(state.trial, evaluation.value, recent=recent)
        accepted = accepted.with_direction(-gradient, -float(gradient @ gradient), step)
        return _check_descent(self.goal, accepted, gradient, step)
