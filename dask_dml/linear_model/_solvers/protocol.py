"""The protocol of solvers, their common states, and the line search by backtracking.

A solver never evaluates anything. `Solver.ask` names the next point, the caller evaluates the
objective there, and `Solver.tell` takes the result. Each trial point of a line search is a round of
its own. A solver's state is plain data, so a fit can be stored between any two rounds.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Protocol, Self, TypeVar

import numpy as np

from dask_dml._engine.solver import STALLED, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation, Problem
from dask_dml.linear_model._objective.request import Ask

# Relative rounding error of the objective, a sum over rows.
ROUNDING = 8.0 * float(np.finfo(np.float64).eps)


@dataclass(frozen=True, slots=True)
class Goal:
    """The stopping criterion, and the constants of the problem that bound the gap."""

    tol: float  # relative gap to reach: (objective - optimum) / |objective|
    max_iter: int  # maximum number of accepted steps
    self_concordance: float  # constant of the loss; see `Loss.self_concordance`
    # Bounds of the absolute entries of a row, in the solver's coordinates, shape (q,).
    row_extent: Array
    convexity: Array  # diagonal matrix that is a lower bound of the Hessian everywhere, shape (d,)
    smoothness: float = np.inf  # upper bound of the Hessian's eigenvalues everywhere
    # An objective without a penalty counts as zero below this value. It may have no optimum.
    vanishing: float = 0.0
    # If several solutions exist, the solver returns the one whose coordinates times these weights
    # have the least norm, shape (d,).
    norm_weights: Array | float = 1.0
    target_square: float = 0.0  # objective of a squared loss if all predictions are zero
    # Directions that change no prediction, as collinear columns have them, shape (d, m).
    null: Array | None = None
    # A gradient method may also stop at a relative gap of this, if the penalty proves it; see
    # `is_certain`. 0 if that is not asked for.
    tol_by_penalty: float = 0.0
    # Number of entries that a row stores at most, and bounds of the others, shape (q,). Bounds of
    # what a row can do are sharper if it stores few.
    n_stored: int | None = None
    implied_extent: Array | float = 0.0
    offsets: Array | None = None  # see `Problem.offsets`

    @classmethod
    def from_problem(cls, problem: Problem, tol: float, max_iter: int) -> Self:
        """Collect the constants of a problem."""
        penalty, concordance = problem.penalty, problem.loss.self_concordance
        is_free = penalty.strength == 0.0 and penalty.absolute == 0.0
        size = problem.multiplier * problem.survey.weight
        size *= min(4.0 * problem.typical_curvature, 1.0)  # counts near zero have small losses
        return cls(
            tol,
            max_iter,
            concordance,
            problem.row_extent,
            problem.convexity,
            problem.smoothness,
            # With this little loss per row, the model is certain of every row.
            1e-14 * size if is_free and 0.0 < concordance < np.inf else 0.0,
            problem.norm_weights,
            0.5 * problem.multiplier * problem.survey.target_moment2,
            n_stored=problem.values_a_row,
            implied_extent=problem.implied_extent,
            offsets=problem.offsets,
        )

    def check(
        self,
        state: S,
        left: float = np.inf,
        size: float = 1.0,
        *,
        is_exact: bool = False,
        obstacle: str = "",
    ) -> S:
        """Add the reason to stop to a state, if there is one; see `check_convergence`.

        `left` is what further steps can gain, in units of `size`.
        """
        enough, n_iter = self.tol * size, state.n_iter
        reason = check_convergence(
            left, enough, n_iter, self.max_iter, is_exact=is_exact, obstacle=obstacle
        )
        return replace(state, reason=reason)


@dataclass(frozen=True)
class SolverState:
    """The state that all solvers share. Checkpoints store its fields, and those of subclasses."""

    point: Array  # The best point so far; the result once the solver has stopped. Shape (d,).
    # Objective at `point`. After a last step that was not evaluated, the model's prediction.
    value: float = np.inf
    gap: float = np.nan  # upper bound of the relative gap at `point`; nan if there is none
    n_iter: int = 0  # number of accepted steps
    reason: str = ""  # why the solver has stopped; empty while it runs
    initial: float = np.inf  # objective at the first point, of all rows or of a sample

    @property
    def size(self) -> float:
        """Scale for judging a decrease of the objective.

        In a perfect fit the objective falls to zero. Then this is the rounding of its first value.
        """
        return max(abs(self.value), ROUNDING * abs(self.initial))

    def accept(self, point: Array, value: float, **changes: Any) -> Self:
        """Move to a point with this objective. The first one counts as no step."""
        is_first = not np.isfinite(self.value)
        initial = value if is_first else self.initial
        n_iter = self.n_iter + int(not is_first)
        return replace(self, point=point, value=value, n_iter=n_iter, initial=initial, **changes)


S = TypeVar("S", bound=SolverState)


class Minimiser(Protocol[S]):
    """A minimisation method, independent of the objective and of where it is evaluated."""

    @property
    def name(self) -> str: ...

    def start(self, point: Array) -> S:
        """Return the state before the first round."""

    def ask(self, state: S) -> Ask:
        """Return the next evaluation. Call this only while `state.reason` is empty."""

    def tell(self, state: S, evaluation: Evaluation) -> S:
        """Return the state after the evaluation that `ask` named."""


@dataclass(frozen=True, kw_only=True)
class LineState(SolverState):
    """State of a solver that tries points on a line from `point`."""

    direction: Array
    slope: float = 0.0  # directional derivative of the objective at `point`
    step: float = 1.0  # length of the trial step, in units of `direction`
    share: float = 1.0  # share of the rows to evaluate; less than 1 while samples are solved

    @property
    def trial(self) -> Array:
        """The point to evaluate."""
        return self.point + self.step * self.direction

    def aim(self, direction: Array, slope: float, step: float = 1.0) -> Self:
        """Choose the next line, along which the objective has this slope."""
        return replace(self, direction=direction, slope=slope, step=step)


L = TypeVar("L", bound=LineState)


def full_step(value: float, slope: float) -> float:
    """Return the length of a Newton step: 1, or less if the model is negative at its end.

    No objective is negative.
    """
    return min(1.0, 2.0 * value / -slope) if slope < 0.0 else 1.0


def backtrack(state: L, trial_value: float, ceiling: float | None = None) -> L | None:
    """Shorten the step if the trial is no descent; return None if the trial is accepted.

    The first point of a fit is always accepted. If there is a `ceiling`, the trial has to be below
    that, and not below the objective at `point`.
    """
    start, slope, step = state.value if ceiling is None else ceiling, state.slope, state.step
    if not np.isfinite(state.value) or is_descent(start, slope, step, trial_value):
        return None
    shortest, longest = 0.1 * step, 0.5 * step
    if not np.isfinite(trial_value):
        step = shortest
    elif (curvature := trial_value - start - step * slope) > 0.0:
        # The minimum of the interpolating parabola.
        step = float(np.clip(-0.5 * slope * step**2 / curvature, shortest, longest))
    else:
        step = longest
    obstacle = STALLED if is_negligible(state.value, -step * slope) else ""
    return replace(state, step=step, reason=check_convergence(obstacle=obstacle))


def is_descent(value: float, slope: float, step: float, trial_value: float) -> bool:
    """Test Armijo's condition, with an allowance for rounding.

    The first value and the slope are those at the start of the line.
    """
    allowed = value + 1e-4 * step * slope + 8.0 * ROUNDING * abs(value)
    return bool(np.isfinite(trial_value) and trial_value <= allowed)


def is_negligible(value: float, expected_decrease: float) -> bool:
    """Whether an expected decrease is lost in the rounding of the objective."""
    return expected_decrease <= ROUNDING * abs(value)
