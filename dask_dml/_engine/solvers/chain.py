"""Runs one optimizer after another."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Generic, Self, TypeVar

import numpy as np

from dask_dml._engine.solver import CONVERGED, MAX_ITER
from dask_dml._engine.solvers.protocol import Evaluation, EvaluationSpec, Optimizer, OptimizerState
from dask_dml._utils.typing import Array

A = TypeVar("A", bound=OptimizerState)
B = TypeVar("B", bound=OptimizerState)


@dataclass(frozen=True, kw_only=True)
class OptimizerChainState(OptimizerState, Generic[A, B]):
    """State of a `OptimizerChain`, which holds the states of both of its optimizers."""

    first: A
    second: B
    is_second: bool = False  # whether the second optimizer has taken over

    def with_progress_of(self, latest: OptimizerState, reason: str) -> Self:
        """Report the point, value and gap of `latest`, and the iterations of both optimizers."""
        return replace(
            self,
            point=latest.point,
            value=latest.value,
            gap=latest.gap,
            n_iter=self.first.n_iter + self.second.n_iter,
            reason=reason,
        )


@dataclass(frozen=True)
class OptimizerChain(Generic[A, B]):
    """Runs the optimizer `first`, and then `second`, starting from the first one's result.

    `second` is skipped if `first` has already proven that its optimality gap is below `tol`.

    A typical chain is a first-order method followed by Newton's method. A single Hessian is then
    enough to bound the gap, and its Newton step improves the result at no extra cost.
    """

    first: Optimizer[A]
    second: Optimizer[B]
    tol: float  # the second optimizer is skipped if the first reaches this relative gap
    # The second optimizer runs only if the first stops for one of these reasons. Callers add
    # `MAX_ITER` if the second optimizer only bounds the gap and takes no steps.
    after: frozenset[str] = frozenset({CONVERGED})
    label: str = ""  # name of the chain; defaults to the first optimizer's name

    @property
    def name(self) -> str:
        return self.label or self.first.name

    def start(self, point: Array) -> OptimizerChainState[A, B]:
        first = self.first.start(point)
        # This is a placeholder. At the switch, the second starts from the result of the first.
        second = self.second.start(point)
        return OptimizerChainState(point, first=first, second=second)

    def ask(self, state: OptimizerChainState[A, B]) -> EvaluationSpec:
        if state.is_second:
            return self.second.ask(state.second)
        return self.first.ask(state.first)

    def tell(
        self, state: OptimizerChainState[A, B], evaluation: Evaluation
    ) -> OptimizerChainState[A, B]:
        """Pass the evaluation to the active optimizer, and switch to the second when it is due."""
        if state.is_second:
            return self._tell_second(state, evaluation)
        first_state = self.first.tell(state.first, evaluation)
        # The reason is empty while the first optimizer is still running.
        is_reason_to_switch = first_state.reason in self.after
        if not is_reason_to_switch or first_state.gap <= self.tol:
            updated = replace(state, first=first_state)
            return updated.with_progress_of(first_state, reason=first_state.reason)

        switched = replace(
            state, first=first_state, second=self.second.start(first_state.point), is_second=True
        )
        if _are_same_gradient(self.first.ask(state.first), self.second.ask(switched.second)):
            return self._tell_second(switched, evaluation)  # This saves a pass.
        return switched.with_progress_of(first_state, reason="")

    def _tell_second(
        self, state: OptimizerChainState[A, B], evaluation: Evaluation
    ) -> OptimizerChainState[A, B]:
        """Advance the second optimizer.

        If it stops without reaching `tol` after the first one ran out of iterations, the chain
        reports `MAX_ITER` in place of the second one's reason.
        """
        second_state = self.second.tell(state.second, evaluation)
        is_certified = second_state.gap <= self.tol
        reason = second_state.reason
        has_stopped_short = bool(reason) and not is_certified
        if has_stopped_short and state.first.reason == MAX_ITER:
            reason = MAX_ITER
        return replace(state, second=second_state).with_progress_of(second_state, reason=reason)


def _are_same_gradient(*specs: EvaluationSpec) -> bool:
    """Whether both ask for just the gradient of all rows, at one point."""
    first, second = specs
    are_plain = all(
        spec.order == 1 and spec.fraction == 1.0 and spec.preconditioner_point is None
        for spec in specs
    )
    return are_plain and np.array_equal(first.point, second.point)
