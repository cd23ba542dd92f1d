"""Stochastic gradient descent on blocks that take their steps at the same time (local SGD).

All blocks start from the same parameters and take a number of steps on their own rows. Then they go
on from the mean of their results.

See Zinkevich et al. 2010, "Parallelized stochastic gradient descent"; Stich 2019, "Local SGD
converges fast and communicates little".
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from dask_dml._engine.query import Step
from dask_dml._engine.solver import Solver, State, check_convergence
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.local_steps import StepRequest
from dask_dml.linear_model._solvers.executor_wrappers import NotFiniteError

# "adaptive" divides the step size by this when the objective stalls, as long as it is above the
# least size. Both are scikit-learn's.
_ADAPTIVE_FACTOR = 5.0
_LEAST_ETA = 1e-6
OVERFLOW = "overflow"
_FIRST_STEPS = 16.0  # steps that a block takes before the first average


@dataclass
class DescentProgress:
    """Decides after each epoch whether a descent goes on, and with which step size."""

    tol: float  # an output makes progress if its objective falls by more than this
    max_iter: int
    n_iter_no_change: int  # epochs without progress of any output after which the descent ends
    is_adaptive: bool  # whether it goes on with smaller steps instead, as long as they are not tiny
    eta: float  # present size of constant steps
    best: Array | float = np.inf  # least objective of each output
    n_stalled: Array | int = 0  # epochs in a row without progress, for each output
    # Mean objective of all outputs after each epoch.
    objectives: Array = field(default_factory=lambda: np.empty(0))
    reason: str = ""  # why the descent has ended; "" if it goes on

    def end_epoch(self, losses: Array, penalties: Array, has_held_out: bool) -> None:
        """Take the losses of an epoch, on held out rows or on all, and the penalties at its end."""
        objective = losses + penalties
        watched = losses if has_held_out else objective
        self.objectives = np.append(self.objectives, objective.mean())
        self.n_stalled = np.where(watched > self.best - self.tol, self.n_stalled + 1, 0)
        self.best = np.minimum(self.best, watched)
        is_finite = bool(np.all(np.isfinite(objective)))
        is_over = is_finite and bool(self.n_stalled.min() >= self.n_iter_no_change)
        if is_over and self.is_adaptive and self.eta > _LEAST_ETA:
            self.eta, self.n_stalled, is_over = self.eta / _ADAPTIVE_FACTOR, 0, False
        n_iter, obstacle = len(self.objectives), "" if is_finite else OVERFLOW
        self.reason = check_convergence(
            n_iter=n_iter, max_iter=self.max_iter, is_exact=is_over, obstacle=obstacle
        )

    @property
    def overflow(self) -> str:
        """Explain an objective that is not finite."""
        return (
            f"Floating-point under-/overflow occurred at epoch #{len(self.objectives)}. "
            "Scaling input data with StandardScaler or MinMaxScaler might help, or a smaller eta0"
        )


@dataclass(frozen=True, kw_only=True)
class DescentState(State):
    """State of `LocalDescent`."""

    tables: Array  # parameters and what belongs to them, as in `StepRequest.state`
    clock: float  # number of the next step, counted over all blocks
    # The present epoch: its first step, the parts that are done, and the sum of their losses (K,).
    began: float
    n_parts: int = 0
    losses: Array
    progress: DescentProgress


@dataclass(frozen=True, eq=False)
class LocalDescent(Solver[DescentState]):
    """Descends on all blocks at the same time, and goes on from the mean of their results."""

    # Its state is where the descent begins, and its `stop` the number of the first step.
    request: StepRequest
    progress: DescentProgress
    most_steps: float  # most steps that a block takes before all parameters are averaged
    encoder: Step  # encodes the targets
    n_rows: int
    n_blocks: int

    @property
    def nbytes(self) -> int:
        return self.request.nbytes

    @property
    def n_steps(self) -> int:
        """Number of steps of all blocks in an epoch."""
        return math.ceil(self.n_rows / self.request.rule.batch_size)

    def start(self) -> DescentState:
        first = self.request.stop
        return DescentState(
            tables=self.request.state,
            clock=first,
            began=first,
            losses=np.zeros(len(self.request.class_weight)),
            progress=self.progress,
        )

    def steps(self, state: DescentState) -> Sequence[Step]:
        return (self.encoder,)

    def ask(self, state: DescentState) -> StepRequest:
        progress, part = state.progress, self.divide_epoch(state.began)[state.n_parts]
        epoch = len(progress.objectives)
        return self.request_part(state.tables, state.clock, progress.eta, epoch, *part)

    def request_part(
        self, tables: Array, clock: float, eta: float, epoch: int, first: int, stride: int
    ) -> StepRequest:
        """Return the steps on the rows ``first::stride`` of each block, from some parameters."""
        return replace(
            self.request,
            rule=self.request.rule._replace(eta=eta),
            state=tables,
            start=clock,
            stop=clock + self.n_steps / stride,
            epoch=epoch,
            first=first,
            stride=stride,
        )

    def tell(self, state: DescentState, query: Any, answer: Any) -> DescentState:
        state = replace(
            state,
            tables=answer.state / answer.n_rows,
            clock=query.stop,
            n_parts=state.n_parts + 1,
            losses=state.losses + answer.losses / (answer.n_rows * query.stride),
        )
        if state.n_parts < len(self.divide_epoch(state.began)):
            return replace(state, is_between=True)
        progress = replace(state.progress)
        penalties = query.rule.penalty(state.tables[0])
        progress.end_epoch(state.losses, penalties, query.held_out_share > 0.0)
        if progress.reason == OVERFLOW:
            raise NotFiniteError(progress.overflow)
        return replace(
            state,
            value=progress.objectives[-1],
            n_iter=len(progress.objectives),
            reason=progress.reason,
            is_between=False,
            began=state.clock,
            n_parts=0,
            losses=np.zeros_like(state.losses),
            progress=progress,
        )

    def finish(self, state: DescentState) -> StepRequest:
        """Return a request with the last state, and as `stop` the number of the next step."""
        return replace(self.request, state=state.tables, stop=state.clock)

    def divide_epoch(self, clock: float) -> list[tuple[int, int]]:
        """Divide the rows of an epoch into parts, after each of which parameters are averaged.

        The first steps of a descent are large, and blocks that take many of them end far apart. So
        a part has about as many steps as all parts before it, and at most `most_steps` in a block.
        The next step has the number `clock`.

        Returns the first row and the stride of each part.
        """
        if self.n_blocks == 1:
            return [(0, 1)]
        n_steps, n_before = self.n_steps / self.n_blocks, clock / self.n_blocks
        stride = 2 ** max(math.ceil(math.log2(n_steps / max(n_before, _FIRST_STEPS))), 0)
        parts = [(0, stride)]
        while stride > 1:
            parts.append((stride // 2, stride))
            stride //= 2
        divided = []
        for first, stride in parts:
            n_pieces = math.ceil(n_steps / stride / self.most_steps) or 1
            # In random order, since the rows of a block may be sorted.
            pieces = np.random.default_rng(n_pieces).permutation(n_pieces).tolist()
            divided += [(first + piece * stride, n_pieces * stride) for piece in pieces]
        return divided
