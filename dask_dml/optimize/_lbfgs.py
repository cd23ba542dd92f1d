"""L-BFGS for a custom loss, with the line search and the directions of the linear models."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from dask_dml._engine.solver import CONVERGED, Solver, State, check_convergence
from dask_dml._optimize.protocol import Evaluation
from dask_dml._optimize.quasi_newton import PATIENCE, WolfeState, continue_line_search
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

    def tell(self, state: LBFGSState, query: Any, answer: Array) -> LBFGSState:
        search = state.search
        value, gradient = self.objective.complete(search.trial, answer[0])
        means = np.append(gradient, value)
        if not np.isfinite(search.value):
            check_finite_at_start(means)
        trial = Evaluation(value if np.isfinite(means).all() else np.inf, gradient, None)
        if (retry := continue_line_search(search, trial)) is not None:
            # A loss that is computed in float32 stalls at its rounding error.
            is_noise = -search.slope <= 1e-6 * search.size or search.size <= 1e-10 * abs(
                search.initial
            )
            return replace(
                state, search=retry, reason=CONVERGED if retry.reason and is_noise else retry.reason
            )
        search = search.accept_pair(trial, search.step * search.direction)

        def scale(_: Array, vector: Array) -> Array:
            if not len(search.steps):
                return vector / max(float(np.linalg.norm(vector)), 1.0)
            step = search.steps[-1]
            change = search.changes[-1]
            return vector * float(step @ change) / float(change @ change)

        search = search.start_line(search.compute_direction(scale))
        n_below_tol = (
            state.n_below_tol + 1 if search.predicted_decrease <= self.tol * search.size else 0
        )
        is_done = n_below_tol >= _STEPS_BELOW_TOL or search.n_idle > PATIENCE or not search.slope
        reason = check_convergence(n_iter=search.n_iter, max_iter=self.max_iter, is_exact=is_done)
        return LBFGSState(
            search=search,
            n_below_tol=n_below_tol,
            value=search.value,
            n_iter=search.n_iter,
            reason=reason,
        )
