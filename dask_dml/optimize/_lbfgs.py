"""L-BFGS for a custom loss, built from the line search and the directions of `_engine.solvers`."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from dask_dml._engine.query import Query
from dask_dml._engine.solver import CONVERGED, Solver, State, check_convergence
from dask_dml._engine.solvers.protocol import Evaluation
from dask_dml._engine.solvers.quasi_newton import PATIENCE, WolfeState, continue_line_search
from dask_dml._utils.typing import Array
from dask_dml.optimize._objective import CustomObjective, Evaluate, check_finite_at_start

# On badly scaled problems, L-BFGS underestimates the possible decrease until it has found the flat
# directions. So the estimate must stay below the tolerance for this many steps.
_STEPS_BELOW_TOL = 3


@dataclass(frozen=True, kw_only=True)
class LBFGSState(State):
    """State of `LBFGSSolver`."""

    search: WolfeState
    n_below_tol: int = 0  # the number of consecutive steps that predicted a negligible decrease


@dataclass(frozen=True, eq=False)
class LBFGSSolver(Solver[LBFGSState]):
    """Minimizes the objective. Each trial point of the line search takes one round."""

    objective: CustomObjective
    theta: Array
    tol: float
    max_iter: int

    def start(self) -> LBFGSState:
        return LBFGSState(search=WolfeState.at(self.theta))

    def ask(self, state: LBFGSState) -> Evaluate:
        return Evaluate(self.objective, [state.search.trial])

    def tell(self, state: LBFGSState, query: Query[Array], answer: Array) -> LBFGSState:
        search = state.search
        evaluation = self._complete_evaluation(search, answer[0])
        if (continued := continue_line_search(search, evaluation)) is not None:
            # The trial point is rejected. The search tries another, unless it has a reason to stop.
            reason = continued.reason
            if reason and _is_within_float32_rounding(search):
                reason = CONVERGED
            return replace(state, search=continued, reason=reason)

        # The trial point is accepted, and the next line search starts from it.
        search = search.accept_pair(evaluation, search.step * search.direction)
        search = search.start_line(_compute_direction(search))
        # The tolerance is relative to `size`, the magnitude of the objective.
        is_below_tol = search.predicted_decrease <= self.tol * search.size
        n_below_tol = state.n_below_tol + 1 if is_below_tol else 0
        cannot_improve = search.n_idle > PATIENCE or search.slope == 0.0
        is_done = n_below_tol >= _STEPS_BELOW_TOL or cannot_improve
        reason = check_convergence(n_iter=search.n_iter, max_iter=self.max_iter, is_exact=is_done)
        return LBFGSState(
            search=search,
            n_below_tol=n_below_tol,
            value=search.value,
            n_iter=search.n_iter,
            reason=reason,
        )

    def _complete_evaluation(self, search: WolfeState, sums: Array) -> Evaluation:
        """Return the objective and its gradient at the trial point, given the sums of the blocks.

        After an overflow, the objective is inf, which makes the line search reject the point.
        """
        value, gradient = self.objective.complete(search.trial, sums)
        numbers = np.append(gradient, value)
        if not search.is_evaluated:  # This is the fit's first evaluation.
            check_finite_at_start(numbers)
        if not np.isfinite(numbers).all():
            value = np.inf
        return Evaluation(value, gradient, hessian=None)


def _compute_direction(search: WolfeState) -> Array:
    """Return the L-BFGS direction, with a multiple of the identity as the initial Hessian."""

    def apply_initial(alpha: Array, vector: Array) -> Array:
        """Limit the first step to length 1, and scale later ones by the last step's curvature."""
        if not len(search.steps):
            return vector / max(float(np.linalg.norm(vector)), 1.0)
        step = search.steps[-1]
        gradient_change = search.changes[-1]
        return vector * float(step @ gradient_change) / float(gradient_change @ gradient_change)

    return search.compute_direction(apply_initial)


def _is_within_float32_rounding(search: WolfeState) -> bool:
    """Whether a line search may have stalled only because the loss is computed in float32."""
    loss_magnitude = search.size
    is_decrease_tiny = -search.slope <= 1e-6 * loss_magnitude
    is_perfect_fit = loss_magnitude <= 1e-10 * abs(search.initial)
    return is_decrease_tiny or is_perfect_fit
