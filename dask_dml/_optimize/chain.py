"""Runs one optimizer after another."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Generic, TypeVar

import numpy as np

from dask_dml._engine.solver import CONVERGED, MAX_ITER
from dask_dml._optimize.protocol import Evaluation, EvaluationSpec, Optimizer, OptimizerState
from dask_dml._utils.typing import Array

A = TypeVar("A", bound=OptimizerState)
B = TypeVar("B", bound=OptimizerState)


@dataclass(frozen=True, kw_only=True)
class OptimizerChainState(OptimizerState, Generic[A, B]):
    """State of a `OptimizerChain`, which holds the states of both of its optimizers."""

    first: A
    second: B
    is_second: bool = False  # whether the second optimizer has taken over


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
    # Saves a pass if the second optimizer starts by asking for the first one's last gradient. Both
    # must ask only for gradients of all rows.
    reuses_gradient: bool = False

    @property
    def name(self) -> str:
        return self.label or self.first.name

    def start(self, point: Array) -> OptimizerChainState[A, B]:
        first = self.first.start(point)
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
        first = state.first
        second = state.second
        is_second = state.is_second
        current: OptimizerState
        if is_second:
            current = second = self.second.tell(second, evaluation)
            is_cut_short = first.reason == MAX_ITER and not second.gap <= self.tol
            reason = MAX_ITER if second.reason and is_cut_short else second.reason
        else:
            current = first = self.first.tell(first, evaluation)
            is_second = first.reason in self.after and not first.gap <= self.tol
            reason = "" if is_second else first.reason
            if is_second:
                second = self.second.start(first.point)
                if self.reuses_gradient and np.array_equal(self.ask(state).point, first.point):
                    switched = replace(state, first=first, second=second, is_second=True)
                    return self.tell(switched, evaluation)
        return OptimizerChainState(
            current.point,
            value=current.value,
            gap=current.gap,
            n_iter=first.n_iter + second.n_iter,
            reason=reason,
            first=first,
            second=second,
            is_second=is_second,
        )
