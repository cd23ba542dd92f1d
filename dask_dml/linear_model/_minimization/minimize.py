"""Minimization of a linear model's objective.

`Minimization` adapts an `Optimizer` to the engine's `Solver` interface.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from dask_dml._engine.checkpoint import StateKeeper
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.loop import Callback, RunSpec, run_solver
from dask_dml._engine.query import Query, Step
from dask_dml._engine.solver import (
    Solver,
    State,
)
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics
from dask_dml._engine.solvers.protocol import Evaluation, Optimizer, OptimizerState
from dask_dml._utils.typing import Array
from dask_dml.errors import FitError
from dask_dml.linear_model._objective.likelihood import (
    Likelihood,
)
from dask_dml.linear_model._objective.problem import Problem


@dataclass(frozen=True, kw_only=True)
class MinimizationState(State):
    """State of `Minimization`."""

    optimizer: OptimizerState
    is_first: bool = True  # whether nothing has been evaluated yet


class EvaluatedPoint(NamedTuple):
    """A point of shape (d,), with the objective, its gradient and its full Hessian there."""

    point: Array
    evaluation: Evaluation


class Minimization(Solver[MinimizationState]):
    """Minimizes an objective with an `Optimizer`, starting from the point ``first``, shape (d,).

    ``steps`` are applied to every block before the first query.

    The checks after the fit reuse the last full Hessian; see `build_solution`. It is kept outside
    the checkpointed state because it is too large.
    """

    def __init__(
        self,
        problem: Problem,
        optimizer: Optimizer[Any],
        first: Array,
        steps: Sequence[Step] = (),
    ) -> None:
        self.problem = problem
        self.optimizer = optimizer
        self._last_hessian: EvaluatedPoint | None = None
        self._first = first
        self._steps = steps

    def start(self) -> MinimizationState:
        return MinimizationState(optimizer=self.optimizer.start(self._first))

    def steps(self, state: MinimizationState) -> Sequence[Step]:
        return self._steps

    def ask(self, state: MinimizationState) -> Query[Any]:
        return self.problem.request(self.optimizer.ask(state.optimizer))

    def tell(
        self, state: MinimizationState, query: Query[Any], answer: Statistics
    ) -> MinimizationState:
        spec = self.optimizer.ask(state.optimizer)  # `query` was built from this.
        evaluation = self.problem.evaluation(spec.point, answer, spec.terms)
        _check_overflow(evaluation, is_first=state.is_first)
        if spec.is_whole_hessian:  # Keeping it can save a pass in the checks after the fit.
            self._last_hessian = EvaluatedPoint(spec.point, evaluation)
        updated = self.optimizer.tell(state.optimizer, evaluation)
        return MinimizationState(
            # A running fit reports the value just evaluated, even that of a rejected trial point.
            value=updated.value if updated.reason else evaluation.value,
            gap=updated.gap,
            n_iter=updated.n_iter,
            reason=updated.reason,
            optimizer=updated,
            is_first=False,
        )

    def build_solution(self, state: OptimizerState, passes: float) -> Solution:
        """Return the result of the fit, with the last full Hessian if one was computed."""
        return Solution(self.problem, state, passes, self._last_hessian)


@dataclass(frozen=True, eq=False)
class KnownMinimum(Solver[MinimizationState]):
    """A solver that runs no rounds, because the minimum is already known."""

    state: OptimizerState

    def start(self) -> MinimizationState:
        final = self.state
        return MinimizationState(
            value=final.value,
            gap=final.gap,
            n_iter=final.n_iter,
            reason=final.reason,
            optimizer=final,
        )


@dataclass(frozen=True, slots=True)
class Solution:
    """Result of a fit."""

    problem: Problem
    state: OptimizerState  # final state of the optimizer
    passes: float  # passes over the full data
    last_hessian: EvaluatedPoint | None = None  # None if no full Hessian was computed
    likelihood: Likelihood | None = None  # sums for standard errors, if the model supports them


def minimize(
    problem: Problem,
    optimizer: Optimizer[Any],
    first: Array,
    executor: Executor,
    spec: RunSpec,
    summary: RoundResult[DataSummary],
    listeners: Sequence[Callback],
    passes: float = 1.0,
    keeper: StateKeeper | None = None,
) -> Solution:
    """Minimize an objective from the point `first`; see `run_solver` and `Minimization`."""
    solver = Minimization(problem, optimizer, first)
    state, passes = run_solver(
        solver, executor, spec, summary, callbacks=listeners, passes=passes, checkpoints=keeper
    )
    return solver.build_solution(state.optimizer, passes)


def _check_overflow(evaluation: Evaluation, is_first: bool) -> None:
    """Raise a `FitError` if the sums have overflowed, unless a shorter step can avoid that."""
    if is_first and not np.isfinite(evaluation.value):
        raise FitError(
            f"the objective is {evaluation.value} at the starting point: rescale X, y or "
            "sample_weight, because their sums overflow"
        )
    if np.isfinite(evaluation.value) and not np.isfinite(evaluation.gradient).all():
        raise FitError(
            "the gradient is not finite: rescale X, y or sample_weight, because their sums overflow"
        )
