"""Local SGD: stochastic gradient descent on all blocks in parallel, with periodic averaging.

All blocks start from the same parameters and take a number of steps on their own rows. Their
results are then averaged, and all blocks continue from the average.

See Zinkevich et al. 2010, "Parallelized stochastic gradient descent"; Stich 2019, "Local SGD
converges fast and communicates little".
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Generic, Protocol, Self, TypeVar

import numpy as np

from dask_dml._engine.query import Step, SumRecord, count_bytes
from dask_dml._engine.solver import NotFiniteError, Solver, State, check_convergence
from dask_dml._utils.typing import Array

# When the objective stalls, the "adaptive" schedule divides the step size by `_ADAPTIVE_FACTOR`,
# provided that the step size is above a minimum. Both values are the same as in scikit-learn.
_ADAPTIVE_FACTOR = 5.0
_MIN_ETA = 1e-6
OVERFLOW = "overflow"
_FIRST_STEPS = 16.0  # SGD steps that each block takes before the parameters are first averaged
# The fraction of the total weight that the smallest blocks may lose; see `find_max_full_steps`.
_MAX_LOST_WEIGHT = 0.01


@dataclass(frozen=True, slots=True)
class StepSums(SumRecord):
    """The result of running SGD on one block, multiplied by the block's number of rows.

    Adding up the results of all blocks and dividing by `n_rows` gives their weighted average.
    """

    n_rows: int
    state: Array  # parameters and optimiser state, laid out as in `LocalSteps.state`
    # Each output's mean training loss, where a sample's loss is measured just before training on
    # it. If there is a validation set, this is the mean validation loss instead.
    losses: Array  # shape (K,)


class LocalSteps(Protocol):
    """A `Query` that takes SGD steps on the rows ``first::stride`` of a block; see `StepSums`.

    This is all that SGD knows of a model. It must be a dataclass with the fields ``state``,
    ``start``, ``stop``, ``epoch``, ``first`` and ``stride``. The steps are those from ``start`` up
    to but excluding ``stop``, counted over all blocks.
    """

    @property
    def state(self) -> Array:
        """The parameters of K outputs, followed by any optimiser state, shape (S, K, d)."""

    @property
    def stop(self) -> float: ...
    @property
    def batch_size(self) -> int: ...
    @property
    def has_validation(self) -> bool: ...

    def with_eta(self, eta: float) -> Self:
        """Return the same query with another step size."""

    def penalty(self, parameters: Array) -> Array:
        """Return the penalty of each output, shape (K,), for parameters of shape (K, d)."""


Q = TypeVar("Q", bound=LocalSteps)


def find_max_full_steps(row_chunks: Sequence[int], batch_size: int) -> float:
    """Return the most steps per epoch that a block may take at the full learning rate.

    Blocks are averaged by size, so one that also moved further would have a weight that grows with
    the square of its size, and SGD would converge to the wrong optimum (Wang et al. 2020, "Tackling
    the objective inconsistency problem"). Blocks above this limit therefore take shorter steps.
    Those below it lose some weight, which we allow so that a few tiny ones do not slow all others.
    """
    sizes = np.sort(row_chunks)
    fractions, steps = sizes / sizes.sum(), np.ceil(sizes / batch_size)
    # With the limit L, a block loses ``fraction * (1 - steps / L)`` if that is positive. The total
    # loss is the largest such sum over the k smallest blocks, so each k gives a bound on L.
    excess, moved = fractions.cumsum() - _MAX_LOST_WEIGHT, (fractions * steps).cumsum()
    return float((moved[excess > 0.0] / excess[excess > 0.0]).min())


@dataclass
class DescentProgress:
    """Decides after each epoch whether SGD continues, and with which step size."""

    tol: float  # an output makes progress if its objective falls by more than this
    max_iter: int
    n_iter_no_change: int  # stop once no output has made progress for this many epochs
    # If True, a lack of progress reduces the step size. Training stops only once the step size has
    # fallen to `min_eta`.
    is_adaptive: bool
    eta: float  # current step size of the constant and adaptive schedules
    min_eta: float = _MIN_ETA
    relative_tol: float = 0.0  # this fraction of the objective is added to `tol`
    # Each output's lowest validation loss so far, or its lowest objective if there is no validation
    # set.
    best: Array | float = np.inf
    n_stalled: Array | int = 0  # each output's number of consecutive epochs without progress
    # Objective after each epoch, averaged over the outputs.
    objectives: Array = field(default_factory=lambda: np.empty(0))
    reason: str = ""  # why SGD has stopped; empty while it runs

    def end_epoch(self, losses: Array, penalties: Array, has_validation: bool) -> None:
        """Record the losses and penalties at the end of an epoch, and decide whether to stop.

        The losses are those of the validation set if there is one, and training losses otherwise.
        """
        objective = losses + penalties
        monitored = losses if has_validation else objective
        self.objectives = np.append(self.objectives, objective.mean())
        tol = self.tol + (self.relative_tol * np.abs(monitored) if self.relative_tol else 0.0)
        with np.errstate(invalid="ignore"):  # an infinite objective is reported below
            self.n_stalled = np.where(monitored > self.best - tol, self.n_stalled + 1, 0)
        self.best = np.minimum(self.best, monitored)
        is_finite = bool(np.all(np.isfinite(objective)))
        should_stop = is_finite and bool(self.n_stalled.min() >= self.n_iter_no_change)
        if should_stop and self.is_adaptive and self.eta > self.min_eta:
            self.eta, self.n_stalled, should_stop = self.eta / _ADAPTIVE_FACTOR, 0, False
        n_iter, obstacle = len(self.objectives), "" if is_finite else OVERFLOW
        self.reason = check_convergence(
            n_iter=n_iter, max_iter=self.max_iter, is_exact=should_stop, obstacle=obstacle
        )

    def check_finite(self) -> None:
        """Raise a `NotFiniteError` if SGD has stopped because its objective is not finite."""
        if self.reason == OVERFLOW:
            raise NotFiniteError(
                f"Floating-point under-/overflow occurred at epoch #{len(self.objectives)}. "
                "Scaling input data with StandardScaler or MinMaxScaler might help, or a smaller "
                "learning rate"
            )


@dataclass(frozen=True, kw_only=True)
class DescentState(State):
    """State of `LocalDescent`."""

    tables: Array  # parameters and optimiser state, laid out as in `LocalSteps.state`
    clock: float  # index of the next step, counted over all blocks
    began: float  # value of `clock` at the start of the current epoch
    n_parts: int = 0  # rounds completed in this epoch; see `LocalDescent.divide_epoch`
    # The part of this epoch's mean loss that the completed rounds have contributed, shape (K,).
    losses: Array
    progress: DescentProgress


@dataclass(frozen=True, eq=False)
class LocalDescent(Solver[DescentState], Generic[Q]):
    """Runs SGD on all blocks in parallel, and averages their parameters after each round."""

    # Every request is a modified copy of this one. `request.state` holds the initial parameters,
    # and `request.stop` holds the index of the first step.
    request: Q
    progress: DescentProgress
    max_local_steps: float  # maximum number of steps that a block takes between two averagings
    encoder: Step | None  # encodes the targets
    n_rows: int
    n_blocks: int

    @property
    def nbytes(self) -> int:
        return count_bytes(self.request)

    @property
    def n_steps(self) -> int:
        """Number of steps per epoch, summed over all blocks."""
        return math.ceil(self.n_rows / self.request.batch_size)

    def start(self) -> DescentState:
        first = self.request.stop
        return DescentState(
            tables=self.request.state,
            clock=first,
            began=first,
            losses=np.zeros(self.request.state.shape[1]),
            progress=self.progress,
        )

    def steps(self, state: DescentState) -> Sequence[Step]:
        return () if self.encoder is None else (self.encoder,)

    def ask(self, state: DescentState) -> Any:
        progress, part = state.progress, self.divide_epoch(state.began)[state.n_parts]
        epoch = len(progress.objectives)
        return self.request_part(state.tables, state.clock, progress.eta, epoch, *part)

    def request_part(
        self, tables: Array, clock: float, eta: float, epoch: int, first: int, stride: int
    ) -> Any:
        """Build the request for one round of SGD steps on rows ``first::stride`` of each block.

        - ``tables``: the parameters and optimiser state to start from; see `LocalSteps.state`.
        - ``clock``: the index of the round's first step, counted over all blocks.
        - ``eta``: the step size of the constant and adaptive schedules.
        - ``epoch``: the number of completed epochs.
        """
        request: Any = self.request.with_eta(eta)
        return replace(
            request,
            state=tables,
            start=clock,
            stop=clock + self.n_steps / stride,
            epoch=epoch,
            first=first,
            stride=stride,
        )

    def tell(self, state: DescentState, query: Any, answer: Any) -> DescentState:
        state = self.advance(state, query, answer)
        state.progress.check_finite()
        return state

    def advance(self, state: DescentState, query: Any, answer: StepSums) -> DescentState:
        """Like `tell`, but an objective that is not finite only stops the fit."""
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
        progress.end_epoch(state.losses, query.penalty(state.tables[0]), query.has_validation)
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

    def divide_epoch(self, clock: float) -> list[tuple[int, int]]:
        """Divide the rows of an epoch into parts; the parameters are averaged after each part.

        Early steps are large, so the blocks' parameters drift apart quickly. The first parts are
        therefore short. Each part has about as many steps as all earlier parts together, up to
        `max_local_steps` per block. `clock` is the index of the next step.

        Returns a pair ``(first, stride)`` for each part, which selects the rows ``first::stride``
        of every block.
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
            n_pieces = math.ceil(n_steps / stride / self.max_local_steps) or 1
            # Shuffle the pieces, because the rows of a block may be sorted.
            pieces = np.random.default_rng(n_pieces).permutation(n_pieces).tolist()
            divided += [(first + piece * stride, n_pieces * stride) for piece in pieces]
        return divided
