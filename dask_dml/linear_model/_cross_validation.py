"""Base classes for the estimators that choose their penalty by cross-validation."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from numbers import Integral
from typing import Any, NamedTuple, TypeVar

import numpy as np

from dask_dml._call.runtime.study import refuse_in_study
from dask_dml._data.blocks.block_source import Source
from dask_dml._engine.data_summary import DataSummary, EncodeTarget
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.solver import CONVERGED, MAX_ITER, SequentialSolver, SequentialState, Solver
from dask_dml._engine.solvers.linear_sums.summary import LinearDataSummary
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.solvers.protocol import OptimizerState
from dask_dml._engine.solvers.proximal_newton import ProximalNewton
from dask_dml._utils.objects import join_reprs
from dask_dml._utils.typing import Array
from dask_dml.core._run import Run
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model._base import LinearEstimator
from dask_dml.linear_model._fit import is_worth_solving, solve_sample
from dask_dml.linear_model._minimization.builders import build_goal, build_proximal_newton
from dask_dml.linear_model._minimization.cv_newton import GridState, JointNewton
from dask_dml.linear_model._minimization.minimize import Minimization, Solution
from dask_dml.linear_model._minimization.post_fit import recheck_certificate
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.penalties import L2Penalty
from dask_dml.linear_model._objective.problem import Problem

T = TypeVar("T")

# Maximum number of coefficients. Each fold needs its own Hessian, which takes 32 MB at this size.
_MAX_COORDINATES = 2000
# Maximum number of penalties in an automatically generated grid.
_MAX_PENALTIES = 10_000


class PenaltyGrid(NamedTuple):
    """The candidates of a cross-validation for one target, and how they are fitted and scored."""

    problems: list[Problem]  # one for each penalty
    metric: folds.FoldMetric
    tol: float  # applies to the models that are fitted on the folds


class CrossValidated(LinearEstimator):
    """Base class for the estimators that choose their penalty by cross-validation."""

    cv: Any

    # The models for all penalties are fitted with Newton's method, and warm starts are not
    # supported.
    solver: str = "newton"
    _method = "newton"
    warm_start: bool = False
    _needs_whole_rows = True

    def _check_arguments(self) -> None:
        super()._check_arguments()
        folds.check_folds(type(self).__name__, self.cv)

    def _make_folds(
        self, source: Source, summary: DataSummary
    ) -> tuple[int, Sequence[folds.BlockFolds]]:
        name = type(self).__name__
        if source.columns.is_owned:  # Its folds are no selections, and would evade --min-rows.
            refuse_in_study(name, "use GridSearchCV")
        return folds.make_folds(name, self.cv, source, summary)

    def _search(
        self,
        run: Run,
        name: str,
        problem: Problem,
        solver: Solver[Any],
        *,
        summary: RoundResult[LinearDataSummary],
        passes: float = 1.0,
    ) -> tuple[list[Any], float]:
        """Run a chain of solvers; return their final states and the number of passes over X.

        `name` and the loss of `problem` only label the run in the history.
        """
        spec = run.describe(name, type(problem.loss).__name__)
        state, passes = run.train(solver, spec, summary, passes)
        # The states are nested like a linked list: (first, (second, (third, ...))).
        earlier_states = []
        while isinstance(state, SequentialState):
            earlier_states.append(state.first)
            state = state.second
        return [*earlier_states, state], passes


class JointlySolved(CrossValidated):
    """Base class for estimators that update the models of all penalties and folds in each pass."""

    alpha_per_target: bool = False  # `RidgeCV` exposes this as a parameter

    def _formulate_grid(self, summary: DataSummary) -> PenaltyGrid:
        """Return the candidates for the target that ``summary`` describes."""
        raise NotImplementedError

    def _set_scores(
        self, run: Run, solvers: Sequence[JointNewton], states: Sequence[GridState]
    ) -> None:
        """Set the cross-validation attributes from each target's solver and final state."""
        raise NotImplementedError

    def _minimize(self, run: Run) -> list[Solution]:
        """Cross-validate each target in turn, and then refit each on all rows."""
        fraction = self._choose_sample_fraction(run.source)
        summary = self._summarize_data(run, fraction)
        encoded = [self._encode_target(of_target) for of_target in summary.total.split_targets()]
        n_folds, block_folds = self._make_folds(run.source, summary.total)

        grid_solvers: list[JointNewton] = []
        for weighted_summary, encoder in encoded:
            grid = self._formulate_grid(weighted_summary)
            self._check_size(grid.problems)
            initial_theta, passes = compute_grid_start(grid.problems, encoder, summary, fraction)
            solver = JointNewton(
                problems=grid.problems,
                n_folds=n_folds,
                encoder=folds.FoldEncoder(encoder, block_folds),
                first=initial_theta,
                metric=grid.metric,
                tol=grid.tol,
                max_iter=self._max_iter,
            )
            grid_solvers.append(solver)

        # The search calls `start_refits` once the best penalties are known, which fills this list.
        refits: list[Solver[Any]] = []

        def start_refits(finished_grids: Sequence[GridState]) -> Solver[Any]:
            refits[:] = map(self._refit, grid_solvers, self._pool_scores(finished_grids))
            return _chain_solvers(refits[:-1], follow=lambda _: refits[-1])

        search = _chain_solvers(grid_solvers, follow=start_refits)
        # `grid` and `passes` are those of the last target, which stands for all.
        states, passes = self._search(
            run, "joint-newton", grid.problems[0], search, summary=summary, passes=passes
        )
        grid_states = self._pool_scores(states[: len(grid_solvers)])
        refit_states = states[len(grid_solvers) :]
        self._set_scores(run, grid_solvers, grid_states)
        return [
            self._make_solution(
                run,
                solver,
                grid_state=grid_states[target],
                refit=refits[target],
                refit_state=refit_states[target].optimizer,
                passes=passes,
            )
            for target, solver in enumerate(grid_solvers)
        ]

    def _make_solution(
        self,
        run: Run,
        solver: JointNewton,
        *,
        grid_state: GridState,
        refit: Solver[Any],
        refit_state: OptimizerState,
        passes: float,
    ) -> Solution:
        """Return a target's refitted model, which has converged only if the folds' models have."""
        if isinstance(refit, Minimization):
            solution = refit.build_solution(refit_state, passes)
            is_certified = refit_state.gap <= self.tol  # False for NaN
            if not is_certified:
                # The blocks may have been encoded for another target since.
                run.executor.derive(solver.encoder)
                solution = recheck_certificate(run.executor, solution, self.tol)
        else:  # The result was known without another pass.
            solution = Solution(solver.problems[grid_state.best], refit_state, passes)
        if grid_state.reason == CONVERGED:
            return solution
        return Solution(solution.problem, replace(solution.state, reason=MAX_ITER), solution.passes)

    def _pool_scores(self, states: Sequence[GridState]) -> Sequence[GridState]:
        """Average the scores over the targets, so that all targets select the same penalty.

        With `alpha_per_target`, the states are returned unchanged.
        """
        if self.alpha_per_target:
            return states
        scores = np.mean([state.scores for state in states], axis=0)
        return [replace(state, scores=scores) for state in states]

    def _check_size(self, problems: Sequence[Problem]) -> None:
        """Raise IncompatibleError if there are too many coefficients to keep a Hessian per fold."""
        n_coordinates = problems[0].n_coordinates
        if n_coordinates > _MAX_COORDINATES:
            has_l1 = any(problem.penalty.absolute for problem in problems)
            l1_alternative = "l1_ratio=..., which forms the Hessian for only a few features"
            alternative = l1_alternative if has_l1 else "solver='lbfgs'"
            raise IncompatibleError(
                f"{type(self).__name__} stores a Hessian per fold, and {n_coordinates} "
                f"coefficients exceed the limit of {_MAX_COORDINATES}: use scikit-learn's "
                f"GridSearchCV on an estimator with {alternative}"
            )

    def _refit(self, solver: JointNewton, state: GridState) -> Solver[Any]:
        """Create the solver that refits on all rows with the best penalty.

        The refit starts from the point that cross-validation reached for that penalty.
        """
        problem = solver.problems[state.best]
        optimizer: Newton | ProximalNewton
        if problem.penalty.absolute:
            proximal = build_proximal_newton(problem, self.tol, self._max_iter)
            # Subsampling is disabled because the initial point is already close to the optimum.
            optimizer = replace(proximal, fractions=(1.0,))
        else:
            optimizer = Newton(build_goal(problem, self.tol, self._max_iter))
        return Minimization(problem, optimizer, solver.best_point(state), steps=(solver.encoder,))


def compute_grid_start(
    problems: Sequence[Problem],
    encoder: EncodeTarget,
    summary: RoundResult[LinearDataSummary],
    sample_fraction: float,
) -> tuple[Array, float]:
    """Return the parameters that all models of a grid start from, and the passes made so far.

    The problem of the middle penalty, made smooth with L2 in place of L1, is solved on the data
    summary's subsample, if that is worthwhile.
    """
    middle = problems[len(problems) // 2]
    middle = replace(middle, penalty=L2Penalty(middle.penalty.strength + middle.penalty.absolute))
    if is_worth_solving(middle, sample_fraction):
        start, passes = solve_sample(middle, encoder, summary)
    else:
        start = middle.start()
        passes = 1.0  # that of the data summary
    # Unlike the point, the coefficients mean the same in every problem of the grid.
    return middle.to_theta(start), passes


def _chain_solvers(
    solvers: Sequence[Solver[Any]], follow: Callable[[Sequence[Any]], Solver[Any]]
) -> Solver[Any]:
    """Return a solver that runs `solvers` in order, and then ``follow(final_states)``."""

    def continue_after(final_states: Sequence[object]) -> Solver[Any]:
        n_finished = len(final_states)
        if n_finished == len(solvers):
            return follow(final_states)
        return SequentialSolver(
            solvers[n_finished], lambda state: continue_after([*final_states, state])
        )

    return continue_after([])


def look_up_scoring(name: str, scoring: object, metrics: Mapping[str, T]) -> T:
    """Look up the metric named by the `scoring` parameter."""
    if isinstance(scoring, str) and scoring in metrics:
        return metrics[scoring]
    raise ValueError(
        f"{name}(scoring={scoring!r}) cannot be computed for all folds in one pass: use one of "
        f"{join_reprs(metrics)}, or scikit-learn's GridSearchCV"
    )


def read_penalties(name: str, parameter: str, values: object, allow_zero: bool) -> int | Array:
    """Validate a parameter that is either a list of penalties or the number of them to try."""
    if not isinstance(values, Integral) or isinstance(values, bool):
        return penalty_values(name, parameter, values, allow_zero)
    if not 1 <= int(values) <= _MAX_PENALTIES:
        raise ValueError(
            f"{name}({parameter}={values!r}): there must be at least 1 value, and at most "
            f"{_MAX_PENALTIES:,}"
        )
    return int(values)


def penalty_values(name: str, parameter: str, values: object, allow_zero: bool) -> Array:
    """Validate a list of penalties and return it as an array."""
    numbers = np.asarray(values)
    if numbers.ndim != 1 or not len(numbers) or numbers.dtype.kind not in "iuf":
        raise ValueError(f"{name}({parameter}=...) must be a list of numbers, got {values!r}")
    # Only alphas must be finite, because C=inf is valid and means no penalty.
    if parameter == "alphas" and np.isinf(numbers).any():
        raise ValueError(f"{name}(alphas=...) must be finite numbers, got {values!r}")
    is_valid = numbers >= 0.0 if allow_zero else numbers > 0.0
    bad = numbers[~is_valid]
    if len(bad):
        expected = "at least 0" if allow_zero else "positive"
        raise ValueError(f"{name}({parameter}=...): every value must be {expected}, found {bad[0]}")
    return numbers.astype(np.float64)
