"""Methods that need gradients only: L-BFGS, block Newton steps, and gradient descent.

If columns belong to different owners, nobody can form the Hessian across them. But each owner can
form that of its own columns, and apply the inverse to its slice of the gradient. `BlockNewton` uses
this as a preconditioner, and quasi-Newton pairs make up for the rest of the Hessian.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Self, TypeVar, cast

import numpy as np

from dask_dml._engine.solver import ILL_CONDITIONED, STALLED, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.gap import gradient_gap, is_certain
from dask_dml.linear_model._solvers.protocol import (
    Goal,
    LineState,
    Minimiser,
    S,
    SolverState,
    backtrack,
    full_step,
    is_descent,
    is_negligible,
)

# Limits of the number of stored pairs. Correlated columns with different owners need a half to a
# fifth of the rounds with 100 pairs instead of 10.
_FEWEST, _MOST = 10, 100
PATIENCE = 20  # after this many steps without visible progress a solver stops
# A sample is not left before this many pairs, as fewer do not show the condition number. On all
# rows, where more steps find more extreme curvatures, it may exceed `max_condition` by the factor
# `_SURPRISE`.
_TELLING_PAIRS = 5
_SURPRISE = 3.0


@dataclass(frozen=True, kw_only=True)
class QuasiNewtonState(LineState):
    """State of a solver that learns the curvature from its steps."""

    gradient: Array  # at `point`
    # Pairs: differences of points and of gradients by the last steps, oldest first, shape (m, d).
    steps: Array
    changes: Array
    n_trials: int = 0  # rejected trials along this direction
    # Steps in a row without visible progress, and what was left to gain before them.
    n_idle: int = 0
    left: float = np.inf

    @classmethod
    def at(cls, point: Array, **others: Any) -> Self:
        """Return the state before the first round."""
        zero, none = np.zeros_like(point), np.empty((0, len(point)))
        return cls(point, direction=zero, gradient=zero, steps=none, changes=none, **others)

    def accept_pair(self, evaluation: Evaluation, moved: Array) -> Self:
        """Move to the trial point, and add the pair if it shows positive curvature."""
        change, pairs = evaluation.gradient - self.gradient, {}
        if is_curved(moved, change):
            pairs["steps"] = append_latest(self.steps, moved)
            pairs["changes"] = append_latest(self.changes, change)
        return self.accept(self.trial, evaluation.value, gradient=evaluation.gradient, **pairs)

    def find_direction(self, apply_initial: Callable[[Array, Array], Array]) -> Array:
        """Multiply the gradient by the negative inverse of the quasi-Newton matrix.

        See Nocedal & Wright 2006, algorithm 7.4, for the recursion.

        ``apply_initial(alpha, vector)`` multiplies the vector, which is ``gradient - alpha @
        changes``, by the inverse of the matrix that the pairs correct.
        """
        steps, changes, vector = self.steps, self.changes, self.gradient.copy()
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

    def count_idle_steps(self, left: float, is_lost: bool) -> Self:
        """Count steps in a row that neither lower the objective nor halve what is left to gain.

        Near the optimum rounding hides the progress of the objective, which `is_lost` tells, but
        not that of the gradient.
        """
        if is_lost and not left < 0.5 * self.left:
            return replace(self, n_idle=self.n_idle + 1)
        return replace(self, n_idle=0, left=left)


def is_curved(moved: Array, change: Array) -> bool:
    """Whether a step and its change of the gradient show positive curvature beyond rounding."""
    norms = float(np.linalg.norm(moved) * np.linalg.norm(change))
    return float(moved @ change) > 1e-10 * norms


def max_pairs(n_coordinates: int) -> int:
    """Return how many pairs are stored: at most 16 MB of steps, within the limits."""
    return int(np.clip(16_000_000 // (8 * n_coordinates), _FEWEST, _MOST))


def append_latest(kept: Array, latest: Array) -> Array:
    """Append a row to steps or changes, shape (m, d), and drop the oldest if there are too many."""
    return np.vstack([kept, latest])[-max_pairs(len(latest)) :]


# -- line search for the Wolfe conditions ---------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class WolfeState(QuasiNewtonState):
    """State of a line search from `point` for the weak Wolfe conditions, by bisection."""

    # An acceptable step is between these two.
    shortest: float = 0.0
    longest: float = np.inf
    preconditioned: Array | None = None  # the preconditioned gradient at `point`, if there is one

    def start_line(self, direction: Array) -> Self:
        """Start a line search along a direction."""
        slope = float(self.gradient @ direction)
        state = replace(self.aim(direction, slope), n_trials=0, shortest=0.0, longest=np.inf)
        return state.count_idle_steps(-0.5 * slope, is_negligible(self.size, -0.5 * slope))


W = TypeVar("W", bound=WolfeState)


def search_on(state: W, evaluation: Evaluation) -> W | None:
    """Choose another step, or stop; return None if the trial meets the Wolfe conditions.

    The first point of a fit is always accepted. The method needs no interpolation and no nested
    evaluations (Lewis & Overton 2013).
    """
    if not np.isfinite(state.value):
        return None
    shortest, longest, slope = state.shortest, state.longest, state.slope
    if not is_descent(state.value, slope, state.step, evaluation.value):
        longest = state.step
    elif float(evaluation.gradient @ state.direction) < 0.9 * slope:
        shortest = state.step
    else:
        return None
    # If rounding hides the decrease, further trials say little.
    is_lost = is_negligible(state.value, -slope)
    if state.n_trials >= (5 if is_lost else 40):
        return replace(state, reason=check_convergence(is_exact=is_lost, obstacle=STALLED))
    step = 0.5 * (shortest + longest) if np.isfinite(longest) else 2.0 * shortest
    n_trials = state.n_trials + 1
    return replace(state, step=step, shortest=shortest, longest=longest, n_trials=n_trials)


def minimise_quadratic_on_line(state: W, trial: Evaluation) -> tuple[W, Evaluation]:
    """Move the trial of a quadratic function to the minimum on its line.

    The evaluation there follows from those at the start of the line and at the trial, without
    another round. With exact minima, quasi-Newton directions are conjugate, and a quadratic needs
    no more of them than coordinates (Nocedal & Wright 2006, theorem 6.4).

    Returns the arguments, if the minimum is no better up to rounding or if this is the first point.
    """
    bend = float(trial.gradient @ state.direction) - state.slope
    is_lost = is_negligible(state.value, -state.slope)
    if not np.isfinite(state.value) or bend <= 0.0 or is_lost:
        return state, trial
    share, preconditioned = -state.slope / bend, None
    if state.preconditioned is not None and trial.preconditioned is not None:
        change = trial.preconditioned - state.preconditioned
        preconditioned = state.preconditioned + share * change
    value = state.value + 0.5 * share * state.step * state.slope
    gradient = state.gradient + share * (trial.gradient - state.gradient)
    best = Evaluation(value, gradient, None, preconditioned)
    return replace(state, step=share * state.step), best


def _check(goal: Goal, state: W, obstacle: str = "") -> W:
    """Bound the gap at an accepted point, and stop if the model expects to gain little."""
    value, gradient, expected = state.value, state.gradient, -0.5 * state.slope
    is_exact = state.n_idle > PATIENCE or is_certain(value, gradient, expected, goal)
    state = replace(state, gap=gradient_gap(value, gradient, goal))
    return goal.check(state, expected, state.size, is_exact=is_exact, obstacle=obstacle)


@dataclass(frozen=True)
class LBFGS(Minimiser[WolfeState]):
    """Limited-memory BFGS; stops when its model predicts a decrease below ``tol * |value|``.

    Rounding may hide so small a decrease in the objective. The solver then follows the gradient, as
    long as the predicted decrease still falls. See Nocedal & Wright 2006, algorithm 7.5.
    """

    goal: Goal
    # Shares of the rows that are solved one after the other, each from the result of the last. The
    # final share is 1. Samples are solved up to a tenth of their statistical error.
    shares: tuple[float, ...] = (1.0,)
    n_rows: int = 1  # number of rows; only used with several shares
    # The solver stops if the condition number turns out to be larger than this.
    max_condition: float = np.inf
    name: str = "lbfgs"

    def start(self, point: Array) -> WolfeState:
        return WolfeState.at(point, share=self.shares[0])

    def ask(self, state: WolfeState) -> Ask:
        return Ask(state.trial, 1, state.share)

    def tell(self, state: WolfeState, evaluation: Evaluation) -> WolfeState:
        """Accept the trial and choose the next direction, or go on with the line search."""
        if self.goal.self_concordance == 0.0:
            state, evaluation = minimise_quadratic_on_line(state, evaluation)
        if (another := search_on(state, evaluation)) is not None:
            is_over = another.reason and state.share < 1.0
            return self._start_next_stage(state) if is_over else another
        return self._turn(state.accept_pair(evaluation, state.step * state.direction))

    def _turn(self, state: WolfeState) -> WolfeState:
        """Choose the next direction at an accepted point, or stop."""

        def scale(alpha: Array, vector: Array) -> Array:
            vector = self._precondition(vector)
            if not len(alpha):
                return vector
            last = state.changes[-1]
            return vector / (float(last @ self._precondition(last)) / float(state.steps[-1] @ last))

        state = state.start_line(state.find_direction(scale))
        obstacle = ILL_CONDITIONED if self._is_ill_conditioned(state) else ""
        if state.share == 1.0:
            return _check(self.goal, state, obstacle)
        expected, size = -0.5 * state.slope, state.size
        is_known = len(state.steps) >= _TELLING_PAIRS or np.isinf(self.max_condition)
        error = 0.1 * len(state.point) / (state.share * self.n_rows)
        is_solved = is_known and expected <= max(self.goal.tol, error) * size
        if (is_solved or is_negligible(size, expected)) and not obstacle:
            return self._start_next_stage(state)
        return self.goal.check(state, obstacle=obstacle)

    def _precondition(self, gradient: Array) -> Array:
        """Return the step that this gradient would give if the columns were centred.

        One-hot columns are not centred, to stay sparse, and together they are collinear with the
        intercept. Without this, they need about twice the iterations.
        """
        offsets = self.goal.offsets
        if offsets is None:
            return gradient
        step = gradient.reshape(-1, len(offsets) + 1).copy()
        step[:, :-1] -= step[:, -1:] * offsets
        step[:, -1] -= step[:, :-1] @ offsets
        return step.ravel()

    def _start_next_stage(self, state: WolfeState) -> WolfeState:
        # The pairs stay, because the curvature is about the same on more rows.
        share, zero = min(s for s in self.shares if s > state.share), np.zeros_like(state.point)
        return replace(state, share=share, value=np.inf, direction=zero, n_trials=0)

    def _is_ill_conditioned(self, state: WolfeState) -> bool:
        """Whether the pairs prove that the condition number of the Hessian is too large.

        The least curvature along a step bounds the least eigenvalue from above. The largest change
        of the gradient for its curvature bounds the largest eigenvalue from below.
        """
        steps, changes = state.steps, state.changes
        if np.isinf(self.max_condition) or not len(steps):
            return False
        products = np.einsum("ij,ij->i", steps, changes)
        least = products / np.einsum("ij,ij->i", steps, steps)
        largest = np.einsum("ij,ij->i", changes, changes) / products
        allowance = _SURPRISE if state.share == 1.0 else 1.0
        return bool(largest.max() / least.min() > allowance * self.max_condition)


@dataclass(frozen=True, kw_only=True)
class BlockNewtonState(WolfeState):
    """State of `BlockNewton`. Its preconditioner is the inverse of the diagonal blocks.

    Pairs are those of the steps since the preconditioner was formed.
    """

    preconditioned_changes: Array  # differences of preconditioned gradients, shape (m, d)
    metric_point: Array  # where the preconditioner was formed
    # Length of the steps since then, in the norm of the Hessian. It is inf if the next trial forms
    # a new preconditioner.
    travelled: float = np.inf
    # Decrease of the last step with a new preconditioner, relative to the model's prediction.
    quality: float = 1.0


@dataclass(frozen=True)
class BlockNewton(Minimiser[BlockNewtonState]):
    """Block Newton steps, corrected by L-BFGS pairs; stops as `LBFGS` does."""

    goal: Goal
    name: str = "block-newton"

    def start(self, point: Array) -> BlockNewtonState:
        none = np.empty((0, len(point)))
        return BlockNewtonState.at(point, preconditioned_changes=none, metric_point=point)

    def ask(self, state: BlockNewtonState) -> Ask:
        """Ask for the preconditioned gradient at the next trial point."""
        return Ask(state.trial, 1, preconditioner_point=self._preconditioner_point(state))

    def _preconditioner_point(self, state: BlockNewtonState) -> Array:
        return state.metric_point if np.isfinite(state.travelled) else state.trial

    def tell(self, state: BlockNewtonState, evaluation: Evaluation) -> BlockNewtonState:
        """Accept the trial and choose the next direction, or go on with the line search."""
        if self.goal.self_concordance == 0.0:
            state, evaluation = minimise_quadratic_on_line(state, evaluation)
        if (another := search_on(state, evaluation)) is not None:
            return another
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
        return self._turn(self._update_pairs(accepted, state), expected_without_pairs)

    def _update_pairs(self, state: BlockNewtonState, last: BlockNewtonState) -> BlockNewtonState:
        """Add the pair of the last step, or drop all pairs if the preconditioner is new."""
        if not np.isfinite(last.travelled):
            none = np.empty((0, len(state.point)))
            return replace(
                state, steps=none, changes=none, preconditioned_changes=none, travelled=0.0
            )
        moved, change = state.point - last.point, state.gradient - last.gradient
        if not is_curved(moved, change):
            return state
        preconditioned = cast("Array", state.preconditioned) - cast("Array", last.preconditioned)
        return replace(
            state,
            steps=append_latest(last.steps, moved),
            changes=append_latest(last.changes, change),
            preconditioned_changes=append_latest(last.preconditioned_changes, preconditioned),
            travelled=last.travelled + float(np.sqrt(moved @ change)),
        )

    def _turn(self, state: BlockNewtonState, expected_without_pairs: float) -> BlockNewtonState:
        """Choose the next direction at an accepted point, or stop.

        `expected_without_pairs` is the decrease that the last step expected if it used a new
        preconditioner without pairs, else 0.
        """

        def precondition(alpha: Array, vector: Array) -> Array:
            vector = cast("Array", state.preconditioned) - alpha @ state.preconditioned_changes
            if not len(alpha):
                return vector
            last = state.changes[-1]
            length = float(last @ state.preconditioned_changes[-1])
            return vector * (float(state.steps[-1] @ last) / length)

        state = state.start_line(state.find_direction(precondition))
        expected, travelled = -0.5 * state.slope, state.travelled
        way = travelled + float(np.sqrt(max(2.0 * expected, 0.0)))
        is_useful = state.quality >= 0.5 or len(state.steps) >= max_pairs(len(state.point))
        is_far = is_useful and way**2 > 0.1 * abs(state.value)
        is_accurate = expected < 0.1 * expected_without_pairs
        if self.goal.self_concordance > 0.0 and (is_far or is_accurate):
            travelled = np.inf
        step = full_step(state.value, state.slope)
        return _check(self.goal, replace(state, step=step, travelled=travelled))


# -- gradient descent -----------------------------------------------------------------------------


def _check_descent(goal: Goal, state: S, gradient: Array, step: float) -> S:
    """Bound the gap at an accepted point, and stop if a step of this length would gain little."""
    # The curvature is about one or less in scaled coordinates.
    expected = 0.5 * max(step, 1.0) * float(gradient @ gradient)
    is_exact = is_negligible(state.size, expected)
    state = replace(state, gap=gradient_gap(state.value, gradient, goal))
    return goal.check(state, expected, state.size, is_exact=is_exact)


def _barzilai_borwein_step(moved: Array, change: Array, default: float) -> float:
    """Return the inverse curvature along the last step; `default` without positive curvature."""
    curvature = float(moved @ change)
    return float(moved @ moved) / curvature if curvature > 0.0 else default


@dataclass(frozen=True, kw_only=True)
class GradientDescentState(LineState):
    """State of `GradientDescent`, whose direction is the negative gradient."""

    recent: Array  # objectives at the last ten accepted points


@dataclass(frozen=True)
class GradientDescent(Minimiser[GradientDescentState]):
    """Gradient descent with Barzilai-Borwein steps and non-monotone backtracking (Raydan 1997)."""

    goal: Goal
    name: str = "gd"

    def start(self, point: Array) -> GradientDescentState:
        return GradientDescentState(point, direction=np.zeros_like(point), recent=np.empty(0))

    def ask(self, state: GradientDescentState) -> Ask:
        return Ask(state.trial, 1)

    def tell(self, state: GradientDescentState, evaluation: Evaluation) -> GradientDescentState:
        """Accept the trial and choose the next step, or shorten the step."""
        ceiling = float(state.recent.max(initial=-np.inf))
        if (shorter := backtrack(state, evaluation.value, ceiling)) is not None:
            return shorter
        gradient, step = evaluation.gradient, 1.0
        if np.isfinite(state.value):
            moved, change = state.step * state.direction, gradient + state.direction
            step = _barzilai_borwein_step(moved, change, 2.0 * state.step)
        recent = np.append(state.recent, evaluation.value)[-10:]
        accepted = state.accept(state.trial, evaluation.value, recent=recent)
        accepted = accepted.aim(-gradient, -float(gradient @ gradient), step)
        return _check_descent(self.goal, accepted, gradient, step)


# Steps between two passes over all rows, and the shortest, in units of the gradient.
_STEPS = 20
_SHORTEST = 1e-18
# The next evaluation: all rows at `current`, drawn rows there, or the same rows at `point`.
_ALL_ROWS, _CURRENT, _POINT = 0, 1, 2


@dataclass(frozen=True, kw_only=True)
class StochasticState(SolverState):
    """State of `StochasticGradientDescent`."""

    gradient: Array  # of all rows at `point`
    step: float = 1.0  # length of the next step, in units of the gradient
    current: Array  # the point after the steps so far
    velocity: Array  # the last step
    drawn: Array  # gradient of the drawn rows at `current`
    asked: int = _ALL_ROWS  # the next evaluation
    n_steps: int = 0  # since `point`
    n_draws: int = 0  # since the start


@dataclass(frozen=True)
class StochasticGradientDescent(Minimiser[StochasticState]):
    """SVRG with momentum."""

    goal: Goal
    n_rows: int  # number of rows of the data
    name: str = "sgd"

    def start(self, point: Array) -> StochasticState:
        zero = np.zeros_like(point)
        return StochasticState(point, gradient=zero, current=point, velocity=zero, drawn=zero)

    def ask(self, state: StochasticState) -> Ask:
        """Ask for the gradient of all rows, or of the drawn ones."""
        if state.asked == _ALL_ROWS:
            return Ask(state.current, 1)
        point = state.current if state.asked == _CURRENT else state.point
        return Ask(point, 1, min(max(0.01, 1_000 / self.n_rows), 1.0), draw=state.n_draws)

    def tell(self, state: StochasticState, evaluation: Evaluation) -> StochasticState:
        """Take a step; or accept the steps since `point` if they have lowered the objective."""
        value, gradient, step = evaluation.value, evaluation.gradient, state.step
        if state.asked == _CURRENT:
            # From twice the objective no further step leads back below it.
            if not value <= 2.0 * state.size:
                return self._repeat_shorter(state)
            return replace(state, drawn=gradient, asked=_POINT)
        if state.asked == _POINT:
            estimate = state.drawn - gradient + state.gradient
            return self._step(replace(state, n_draws=state.n_draws + 1), estimate)
        if np.isfinite(state.value):
            moved = state.current - state.point
            if not is_descent(state.value, float(state.gradient @ moved), 1.0, value):
                return self._repeat_shorter(state)
            longest = _barzilai_borwein_step(moved, gradient - state.gradient, math.inf)
            step = min(1.3 * step, longest)
        accepted = state.accept(state.current, value, gradient=gradient, step=step)
        return self._start_steps(_check_descent(self.goal, accepted, gradient, step))

    def _step(self, state: StochasticState, estimate: Array) -> StochasticState:
        n_steps = state.n_steps + 1
        velocity = 0.8 * state.velocity - state.step * estimate
        return replace(
            state,
            current=state.current + velocity,
            velocity=velocity,
            n_steps=n_steps,
            asked=_ALL_ROWS if n_steps == _STEPS else _CURRENT,
        )

    def _start_steps(self, state: StochasticState) -> StochasticState:
        """Take the first step from `point`, whose gradient is known."""
        zero = np.zeros_like(state.point)
        at_rest = replace(state, current=state.point, velocity=zero, n_steps=0)
        return self._step(at_rest, state.gradient)

    def _repeat_shorter(self, state: StochasticState) -> StochasticState:
        """Go back to `point` and start the steps again with a quarter of the step size."""
        step = 0.25 * state.step
        # A new draw, because the last one was used to reject the steps.
        state = replace(state, n_draws=state.n_draws + 1, step=step)
        state = self.goal.check(state, obstacle="" if step > _SHORTEST else STALLED)
        return self._start_steps(state)
