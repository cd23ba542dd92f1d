"""The ask/tell interface of the solvers, their shared state, and the backtracking line search.

A solver never evaluates the objective itself. `Optimizer.ask` returns the next point, the caller
evaluates the objective there, and `Optimizer.tell` receives the result. Each trial point of a line
search therefore takes one round. The state is plain data, so a fit can be checkpointed between any
two rounds.

The *gap* is the suboptimality, objective minus optimum; the *relative gap* is that divided by the
objective. A *term* is a feature or the intercept. In shapes, q is the number of terms, K the number
of outputs, and d = K * q the number of coordinates.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Protocol, Self, TypeVar

import numpy as np

from dask_dml._engine.solver import STALLED, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.problem import Evaluation
from dask_dml.linear_model._objective.request import Ask

# Relative rounding error of the objective, which is a sum over all rows.
ROUNDING = 8.0 * float(np.finfo(np.float64).eps)


@dataclass(frozen=True, slots=True)
class Goal:
    """The stopping criterion, and the constants needed to bound the gap (objective - optimum)."""

    tol: float  # target for the relative gap, (objective - optimum) / |objective|
    max_iter: int  # maximum number of accepted steps
    # Limits how fast the curvature of the loss can change; see `Loss.self_concordance`. It is 0 for
    # a quadratic loss, and inf if there is no limit.
    self_concordance: float
    # For each column of X, scaled as the solver sees it, an upper bound on the absolute values.
    # Shape (q,).
    row_extent: Array
    # Strong convexity: at every point, the Hessian is at least ``diag(convexity)``. Shape (d,).
    convexity: Array
    smoothness: float = np.inf  # global upper bound on the Hessian's eigenvalues
    # Without a penalty, an objective below this value counts as zero. Such a problem may have no
    # minimizer, for example if the classes are separable.
    vanishing: float = 0.0
    # If the minimizer is not unique, the solver returns the x with the smallest norm of
    # ``norm_weights * x``. Shape (d,).
    norm_weights: Array | float = 1.0
    target_square: float = 0.0  # value of a squared loss when all predictions are zero
    # With collinear features, the coefficients can move in some directions without changing any
    # prediction. This is a basis of those directions, shape (d, m).
    null: Array | None = None
    # A second tolerance, for first-order methods. They may also stop once the penalty's strong
    # convexity proves that the relative gap is this small; see `is_gap_certified`. 0 disables it.
    tol_by_penalty: float = 0.0
    # Moving the intercepts to their optimum changes the other gradients. This is about how much
    # that adds to the bound on the gap, per unit of the intercepts' squared gradient.
    intercept_coupling: float = 0.0
    # For sparse X, `n_stored` and `implied_extent` give tighter bounds on how much a step can
    # change a raw prediction.
    n_stored: int | None = None  # maximum number of stored entries in a row
    # For each column of sparse X, the absolute value that a zero has after centering and scaling.
    # Shape (q,).
    implied_extent: Array | float = 0.0
    # The scaled feature means, if the features are not centered; see `Problem.offsets`.
    offsets: Array | None = None

    def check(
        self,
        state: S,
        remaining: float = np.inf,
        size: float = 1.0,
        *,
        is_exact: bool = False,
        obstacle: str = "",
    ) -> S:
        """Return the state with its stopping reason set, if any; see `check_convergence`.

        `remaining` is the decrease that further steps could still achieve. The solver has converged
        once it is at most ``tol * size``.
        """
        enough = self.tol * size
        n_iter = state.n_iter
        reason = check_convergence(
            remaining, enough, n_iter, self.max_iter, is_exact=is_exact, obstacle=obstacle
        )
        return replace(state, reason=reason)


@dataclass(frozen=True)
class SolverState:
    """State common to all solvers.

    Checkpoints use the field names of this class and its subclasses as keys.
    """

    point: Array  # best point so far, and the result once the solver has stopped, shape (d,)
    # The objective at `point`. If the solver took its last step without evaluating the result,
    # this is an estimate from the quadratic approximation.
    value: float = np.inf
    # Upper bound on (objective - optimum) / |objective| at `point`; nan if none is known.
    gap: float = np.nan
    n_iter: int = 0  # number of accepted steps
    reason: str = ""  # why the solver has stopped; empty while it runs
    initial: float = np.inf  # objective at the starting point, on all rows or on a subsample

    @property
    def size(self) -> float:
        """The magnitude against which a decrease of the objective is measured.

        This is normally the objective itself. In a perfect fit the objective falls to zero, so the
        rounding error of its initial value serves as a floor.
        """
        return max(abs(self.value), ROUNDING * abs(self.initial))

    def accept(self, point: Array, value: float, **changes: Any) -> Self:
        """Move to `point`, whose objective is `value`.

        This counts as an iteration, unless `point` is the starting point.
        """
        is_first = not np.isfinite(self.value)
        initial = value if is_first else self.initial
        n_iter = self.n_iter + int(not is_first)
        return replace(self, point=point, value=value, n_iter=n_iter, initial=initial, **changes)


S = TypeVar("S", bound=SolverState)


class Optimizer(Protocol[S]):
    """A minimization method, independent of the objective and of where it is evaluated."""

    @property
    def name(self) -> str: ...

    def start(self, point: Array) -> S:
        """Return the state before the first round."""

    def ask(self, state: S) -> Ask:
        """Return the evaluation that is needed next. Call only while `state.reason` is empty."""

    def tell(self, state: S, evaluation: Evaluation) -> S:
        """Return the new state, given the evaluation that `ask` requested."""


@dataclass(frozen=True, kw_only=True)
class LineState(SolverState):
    """State of a solver that does a line search from `point` along `direction`."""

    direction: Array
    slope: float = 0.0  # directional derivative of the objective at `point`
    step: float = 1.0  # step size of the trial point, as a multiple of `direction`
    share: float = 1.0  # fraction of the rows to evaluate; below 1 while solving a subsample

    @property
    def trial(self) -> Array:
        """The trial point of the line search, which is evaluated next."""
        return self.point + self.step * self.direction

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
    """
    start = state.value if ceiling is None else ceiling
    slope = state.slope
    step = state.step
    if not np.isfinite(state.value) or is_descent(start, slope, step, trial_value):
        return None
    shortest = 0.1 * step
    longest = 0.5 * step
    if not np.isfinite(trial_value):
        step = shortest
    elif (curvature := trial_value - start - step * slope) > 0.0:
        # Fit a parabola along the search direction and take its minimizer, clipped to between 0.1
        # and 0.5 times the previous step.
        step = float(np.clip(-0.5 * slope * step**2 / curvature, shortest, longest))
    else:
        step = longest
    obstacle = STALLED if is_negligible(state.value, -step * slope) else ""
    return replace(state, step=step, reason=check_convergence(obstacle=obstacle))


def is_descent(value: float, slope: float, step: float, trial_value: float) -> bool:
    """Test the Armijo (sufficient decrease) condition, allowing for rounding error.

    `value` and `slope` are the objective and its directional derivative at step size zero.
    """
    allowed = value + 1e-4 * step * slope + 8.0 * ROUNDING * abs(value)
    return bool(np.isfinite(trial_value) and trial_value <= allowed)


def is_negligible(value: float, expected_decrease: float) -> bool:
    """Whether an expected decrease is smaller than the rounding error of the objective."""
    return expected_decrease <= ROUNDING * abs(value)
