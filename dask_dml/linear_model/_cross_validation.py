"""The bases of the estimators that choose a penalty by cross-validation."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from numbers import Integral
from typing import Any, TypeVar

import numpy as np

from dask_dml._base.estimator import Run
from dask_dml._data.block_source import Source
from dask_dml._engine.data_summary import Survey
from dask_dml._engine.query import RoundResult
from dask_dml._engine.solver import CONVERGED, MAX_ITER, InTurn, Solver, TurnState
from dask_dml._loss.losses import L2Penalty
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.linear_model._base import LinearEstimator
from dask_dml.linear_model._fit import is_worth_solving, solve_sample
from dask_dml.linear_model._objective import folds
from dask_dml.linear_model._objective.problem import Problem
from dask_dml.linear_model._objective.request import Ask
from dask_dml.linear_model._solvers.cv_newton import GridState, JointNewton
from dask_dml.linear_model._solvers.executor_wrappers import blaming_workers, check_workers
from dask_dml.linear_model._solvers.minimize import Minimisation, Outcome, recheck_certificate
from dask_dml.linear_model._solvers.newton import Newton
from dask_dml.linear_model._solvers.protocol import Goal
from dask_dml.linear_model._solvers.proximal import ProximalNewton

T = TypeVar("T")

# Every fold has a Hessian of its own: this many coefficients make one of 32 MB.
_MOST_COORDINATES = 2000
# Penalties that are tried.
_MOST_PENALTIES = 10_000


class CrossValidated(LinearEstimator):
    """Base of the estimators that choose a penalty by cross-validation."""

    cv: Any

    # One method solves the models of all penalties, without a warm start.
    solver: str = "newton"
    _method = "newton"
    warm_start: bool = False
    _needs_whole_rows = True

    def _check_arguments(self) -> None:
        super()._check_arguments()
        folds.check_folds(type(self).__name__, self.cv)

    def _make_folds(self, source: Source, survey: Survey) -> tuple[int, Sequence[folds.BlockFolds]]:
        return folds.make_folds(type(self).__name__, self.cv, source, survey)

    def _search(
        self,
        run: Run,
        name: str,
        problem: Problem,
        solver: Solver[Any],
        survey: RoundResult[Any],
        passes: float = 1.0,
    ) -> tuple[list[Any], float]:
        """Run solvers in turn, and return the last state of each, and the passes."""
        spec = run.describe(name, type(problem.loss).__name__)
        with blaming_workers(run.executor, spec.n_columns, FitError):
            state, passes = run.train(solver, spec, survey, passes)
        states = []
        while isinstance(state, TurnState):
            states.append(state.first)
            state = state.second
        return [*states, state], passes


class JointlySolved(CrossValidated):
    """Base of the estimators whose passes over the data serve all penalties and folds."""

    alpha_per_target: bool = False  # a parameter of `RidgeCV`

    def _pose(self, survey: Survey) -> tuple[list[Problem], folds.Metric, float]:
        """Return a problem for each penalty, the metric, and the gap that models of folds need."""
        raise NotImplementedError

    def _set_scores(
        self, source: Source, solvers: Sequence[JointNewton], states: Sequence[GridState]
    ) -> None:
        """Set the results, given the solver of each column of y, and its last state."""
        raise NotImplementedError

    def _minimise(self, run: Run) -> list[Outcome]:
        share, passes = self._sample_share(run.source), 1.0
        survey = self._survey(run, share)
        encoded = [self._encode_target(total) for total in survey.total.split_targets()]
        n_folds, held_out = self._make_folds(run.source, survey.total)
        solvers: list[JointNewton] = []
        for weighted, encoder in encoded:
            problems, metric, tol = self._pose(weighted)
            middle = self._middle(problems)
            start = middle.start()
            if share and is_worth_solving(middle, share):
                start, passes = solve_sample(middle, encoder, survey)
            theta = middle.request(Ask(start, 1)).theta
            folded = folds.FoldEncoder(encoder, held_out)
            solver = JointNewton(problems, n_folds, folded, theta, metric, tol, self._max_iter)
            solvers.append(solver)
        refits: list[Solver[Any]] = []

        def refit(states: Sequence[GridState]) -> Solver[Any]:
            """Fit the models of the best penalties to all rows, one column of y after the other."""
            refits[:] = map(self._refit, solvers, self._choose_together(states))
            return _collect(refits[:-1], lambda _: refits[-1])

        search = _collect(solvers, refit)
        states, passes = self._search(run, "joint-newton", middle, search, survey, passes)
        chosen = self._choose_together(states[: len(solvers)])
        if not all(np.isfinite(state.scores).all() for state in chosen):
            check_workers(run.executor, len(run.source.feature_names))
        self._set_scores(run.source, solvers, chosen)
        outcomes = []
        for solver, grid, refitted, last in zip(
            solvers, chosen, refits, states[len(solvers) :], strict=True
        ):
            hessian = getattr(refitted, "last_hessian", ())
            outcome = Outcome(solver.problems[grid.best], last.solver, passes, *hessian)
            if not outcome.state.gap <= self.tol and isinstance(refitted, Minimisation):
                run.executor.derive(solver.encoder)
                outcome = recheck_certificate(run.executor, outcome, self.tol)
            if grid.reason != CONVERGED:
                state = replace(outcome.state, reason=MAX_ITER)
                outcome = Outcome(outcome.problem, state, outcome.passes)
            outcomes.append(outcome)
        return outcomes

    def _choose_together(self, states: Sequence[GridState]) -> Sequence[GridState]:
        """Give all columns of y the same scores, hence the same best penalty, by default."""
        if self.alpha_per_target:
            return states
        scores = np.mean([state.scores for state in states], axis=0)
        return [replace(state, scores=scores) for state in states]

    def _middle(self, problems: Sequence[Problem]) -> Problem:
        """Return the problem whose solution all models start from, made smooth."""
        middle = problems[len(problems) // 2]
        if middle.n_coordinates > _MOST_COORDINATES:
            has_absolute = any(problem.penalty.absolute for problem in problems)
            screened = "l1_ratio=..., which forms a Hessian of few columns"
            around = screened if has_absolute else "solver='lbfgs'"
            raise IncompatibleError(
                f"{type(self).__name__} takes a Hessian of every fold, and {middle.n_coordinates} "
                f"coefficients are more than {_MOST_COORDINATES}: use scikit-learn's GridSearchCV "
                f"around an estimator with {around}"
            )
        penalty = middle.penalty
        if not penalty.absolute:
            return middle
        return replace(middle, penalty=L2Penalty(penalty.strength + penalty.absolute))

    def _refit(self, solver: JointNewton, state: GridState) -> Solver[Any]:
        """Make the solver for all rows of the best penalty, starting from its last point."""
        problem = solver.problems[state.best]
        method: Newton | ProximalNewton
        if problem.penalty.absolute:
            proximal = ProximalNewton.from_problem(problem, self.tol, self._max_iter)
            method = replace(proximal, shares=(1.0,))  # no samples: the start is near the optimum
        else:
            method = Newton(Goal.from_problem(problem, self.tol, self._max_iter))
        return Minimisation(problem, method, solver.best_point(state), steps=(solver.encoder,))


def _collect(
    solvers: Sequence[Solver[Any]], follow: Callable[[Sequence[Any]], Solver[Any]], *states: Any
) -> Solver[Any]:
    """Run solvers in turn, and then the one that is made from all their last states."""
    if len(states) == len(solvers):
        return follow(states)
    return InTurn(solvers[len(states)], lambda state: _collect(solvers, follow, *states, state))


def metric_of(name: str, scoring: Any, metrics: Mapping[str, T]) -> T:
    """Return the metric that the argument `scoring` names."""
    if isinstance(scoring, str) and scoring in metrics:
        return metrics[scoring]
    raise ValueError(
        f"{name}(scoring={scoring!r}) is not a score that all folds can share a pass for: use one "
        f"of {', '.join(map(repr, metrics))}, or scikit-learn's GridSearchCV"
    )


def read_penalties(name: str, parameter: str, values: Any, has_zero: bool) -> int | Array:
    """Check an argument that is a list of penalties or their number."""
    if not isinstance(values, Integral) or isinstance(values, bool):
        return penalty_values(name, parameter, values, has_zero)
    if not 1 <= int(values) <= _MOST_PENALTIES:
        raise ValueError(
            f"{name}({parameter}={values!r}): there must be at least 1 value, and at most "
            f"{_MOST_PENALTIES:,}"
        )
    return int(values)


def penalty_values(name: str, parameter: str, values: Any, has_zero: bool) -> Array:
    """Check a list of penalties, and return it as an array. `has_zero` allows 0."""
    numbers = np.asarray(values)
    if numbers.ndim != 1 or not len(numbers) or numbers.dtype.kind not in "iuf":
        raise ValueError(f"{name}({parameter}=...) must be a list of numbers, got {values!r}")
    if parameter == "alphas" and np.isinf(numbers).any():  # an infinite C is no penalty
        raise ValueError(f"{name}(alphas=...) must be finite numbers, got {values!r}")
    bad = numbers[~((numbers >= 0.0) if has_zero else (numbers > 0.0))]
    if len(bad):
        least = "at least 0" if has_zero else "positive"
        raise ValueError(f"{name}({parameter}=...): every value must be {least}, found {bad[0]}")
    return numbers.astype(np.float64)
