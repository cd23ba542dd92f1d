"""Local SGD: stochastic gradient descent on blocks in parallel, with periodic averaging.

All blocks start from the same parameters and take a number of steps on their own rows. Their
results are then averaged, and all blocks continue from the average. Blocks keep nothing between
rounds, so a lost worker costs one round at most.

See Zinkevich et al. 2010, "Parallelized stochastic gradient descent"; Stich 2019, "Local SGD
converges fast and communicates little"; Douillard et al. 2023, "DiLoCo" (outer momentum).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any, Generic, NamedTuple, TypeVar

import numpy as np

from dask_dml._engine.query import Block, Query
from dask_dml._engine.sgd.schedule import BlockSchedule, Part
from dask_dml._engine.solver import NotFiniteError, Solver, State, check_convergence
from dask_dml._engine.sums import SumRecord
from dask_dml._math.matrix.keyed import KeyedValues, Keys
from dask_dml._utils.typing import Array

# When the objective stalls, the "adaptive" schedule divides the step size by `_ADAPTIVE_FACTOR`,
# provided that the step size is above a minimum. Both values are the same as in scikit-learn.
_ADAPTIVE_FACTOR = 5.0
_MIN_ETA = 1e-6
OVERFLOW = "overflow"
# Outer momentum overshoots, which only later rounds can correct, so it fades in the last ones.
_FADING_ROUNDS = 4


@dataclass(frozen=True, slots=True)
class StepSums(SumRecord):
    """The result of running SGD on one block, multiplied by the block's number of rows.

    Adding up the results of all blocks and dividing by `n_rows` gives their weighted average.
    """

    n_rows: int
    state: Array  # see `LocalSteps.average`
    # Each output's mean training loss, where a sample's loss is measured just before training on
    # it. If the query `has_validation`, this is the mean validation loss instead.
    losses: Array  # shape (K,)
    change: KeyedValues | None = None  # of a sparse model, whose `state` is then empty


class BlockUpdate(NamedTuple):
    """The result of running SGD on one block, for a parameter server."""

    change: Array  # to be added to the part of the state that the block was given
    losses: Array  # as in `StepSums`, but not multiplied
    penalties: Array  # Their mean over the rows of all blocks is each output's penalty.


@dataclass(frozen=True, kw_only=True, eq=False)
class LocalSteps(Query[StepSums]):
    """Base class of the queries that take a round's SGD steps on a block.

    This is all that SGD knows of a model.
    """

    schedule: BlockSchedule
    state: Array  # the parameters of K outputs, followed by any optimizer state, shape (S, K, d)
    part: Part = field(default_factory=Part)
    eta: float = 0.0  # the step size of the constant and adaptive schedules
    # The round has the steps from `start` up to but excluding `stop`, counted over all blocks.
    start: float = 1.0
    stop: float = 1.0

    is_sparse = False  # whether a block needs only the part of the state that `list_keys` names

    @property
    def share(self) -> float:
        return self.schedule.get_share(self.part)

    @property
    def has_validation(self) -> bool:
        """Whether `StepSums.losses` are those of the validation rows."""
        return False

    def needed_blocks(self) -> tuple[int, ...] | None:
        groups = self.schedule.groups
        return None if len(groups) == 1 else groups[self.part.group]

    def penalty(self, state: Array) -> Array:
        """Return the penalty of each output in a state, shape (K,)."""
        return np.zeros(state.shape[1])

    def average(self, sums: StepSums) -> Array:
        """Return the next `state`, given the sum of all blocks' results."""
        if sums.change is None:
            return sums.state / sums.n_rows
        return self.state + sums.change.to_array(self.state.shape[2]) / sums.n_rows

    def list_keys(self, block: Block) -> Keys:
        """Return the indices along the state's last axis that a sparse block needs."""
        raise NotImplementedError

    def compute_update(self, block: Block, weight: float) -> BlockUpdate:
        """Take the block's steps, which count with ``weight``. `state` has only its keys."""
        sums = self(block)
        n_rows = max(sums.n_rows, 1)
        return BlockUpdate(
            change=weight * (sums.state / n_rows - self.state),
            losses=sums.losses / n_rows,
            penalties=self.penalty(self.state),
        )


Q = TypeVar("Q", bound=LocalSteps)


@dataclass(kw_only=True)
class DescentProgress:
    """Decides after each epoch whether SGD continues, and with which step size."""

    tol: float  # an output makes progress if its objective falls by more than this
    max_iter: int
    n_iter_no_change: int = 1  # stop once no output has made progress for this many epochs
    # If True, a lack of progress reduces the step size. Training stops only once the step size has
    # fallen to `min_eta`.
    is_adaptive: bool = False
    eta: float  # current step size of the constant and adaptive schedules
    min_eta: float = _MIN_ETA
    relative_tol: float = 0.0  # this fraction of the objective is added to `tol`
    # Blocks are averaged more often in the first epoch, so its losses have less noise. If True,
    # only the second epoch has to beat them.
    forgets_first_epoch: bool = False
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
        self.objectives = np.append(self.objectives, objective.mean())
        self._count_stalled_epochs(losses if has_validation else objective)
        is_finite = bool(np.all(np.isfinite(objective)))
        has_converged = is_finite and bool(np.min(self.n_stalled) >= self.n_iter_no_change)
        # An adaptive schedule goes on with a lower learning rate instead of stopping.
        if has_converged and self.is_adaptive and self.eta > self.min_eta:
            self.eta /= _ADAPTIVE_FACTOR
            self.n_stalled = 0
            has_converged = False
        n_iter = len(self.objectives)
        obstacle = "" if is_finite else OVERFLOW
        self.reason = check_convergence(
            n_iter=n_iter, max_iter=self.max_iter, is_exact=has_converged, obstacle=obstacle
        )

    def _count_stalled_epochs(self, monitored: Array) -> None:
        """Update `n_stalled` and `best` with each output's latest loss or objective."""
        # The condition avoids 0 * inf, which is NaN.
        relative_part = self.relative_tol * np.abs(monitored) if self.relative_tol else 0.0
        tol = self.tol + relative_part
        with np.errstate(invalid="ignore"):  # an infinite objective is reported by `end_epoch`
            has_stalled = monitored > self.best - tol
            self.n_stalled = np.where(has_stalled, self.n_stalled + 1, 0)
        starts_afresh = self.forgets_first_epoch and len(self.objectives) == 2
        self.best = monitored if starts_afresh else np.minimum(self.best, monitored)

    def check_finite(self) -> None:
        """Raise a `NotFiniteError` if SGD has stopped because its objective is not finite."""
        if self.reason == OVERFLOW:
            raise NotFiniteError(
                f"Floating-point under-/overflow occurred at epoch #{len(self.objectives)}. "
                "Scaling input data with StandardScaler or MinMaxScaler might help, or a smaller "
                "learning rate: see learning_rate and eta0"
            )


@dataclass(frozen=True, kw_only=True)
class DescentState(State):
    """State of `LocalSGD`."""

    parameters: Array  # with any optimizer state, laid out as in `LocalSteps.state`
    velocity: Array | float = 0.0  # of the outer momentum
    step: float  # index of the next step, counted over all blocks
    epoch_start: float  # value of `step` at the start of the current epoch
    n_parts: int = 0  # rounds completed in this epoch
    # The part of this epoch's mean loss that the completed rounds have contributed, shape (K,).
    losses: Array
    progress: DescentProgress


@dataclass(frozen=True, eq=False, kw_only=True)
class LocalSGD(Solver[DescentState], Generic[Q]):
    """Runs SGD on blocks in parallel, and averages their parameters after each round."""

    # Each round's query is a modified copy of this one, which stands for the latest round so far:
    # training continues from its `state`, at the step where it would `stop`.
    query: Q
    progress: DescentProgress
    # Nesterov momentum on the averaged updates, which makes up for the steps that blocks take side
    # by side instead of in turn. It may differ by parameter. Asynchronous fits do not use it.
    outer_momentum: Array | float = 0.0

    @property
    def nbytes(self) -> int:
        return self.query.nbytes

    @property
    def schedule(self) -> BlockSchedule:
        """The rounds of each epoch."""
        return self.query.schedule

    def start(self) -> DescentState:
        """Continue where `query` leaves off: from its parameters, and at its `stop`."""
        n_outputs = self.query.state.shape[1]
        return DescentState(
            parameters=self.query.state,
            step=self.query.stop,
            epoch_start=self.query.stop,
            losses=np.zeros(n_outputs),
            progress=self.progress,
        )

    def ask(self, state: DescentState) -> Q:
        part = self._divide_epoch(state)[state.n_parts]
        return self.make_query(state.parameters, state.step, state.progress.eta, part)

    def make_query(self, parameters: Array, step: float, eta: float, part: Part) -> Q:
        """Return the query for a round that starts from ``parameters`` at the step ``step``."""
        stop = step + self.schedule.n_steps * self.schedule.get_share(part)
        return replace(self.query, state=parameters, part=part, eta=eta, start=step, stop=stop)

    def tell(self, state: DescentState, query: Any, answer: StepSums) -> DescentState:
        state = self.advance(state, query, answer)
        state.progress.check_finite()
        return state

    def advance(self, state: DescentState, query: LocalSteps, answer: StepSums) -> DescentState:
        """Like `tell`, but an objective that is not finite only stops the fit."""
        moved = self._move(state, query, query.average(answer))
        state = replace(
            moved,
            step=query.stop,
            n_parts=state.n_parts + 1,
            losses=state.losses + query.share * answer.losses / answer.n_rows,
        )
        has_parts_left = state.n_parts < len(self._divide_epoch(state))
        if has_parts_left:
            return replace(state, is_between=True)
        return self._close_epoch(state, query)

    def _close_epoch(self, state: DescentState, query: LocalSteps) -> DescentState:
        """Decide whether to stop after a complete epoch, and reset the counters for the next."""
        progress = replace(state.progress)  # a copy, since `end_epoch` changes it
        penalties = query.penalty(state.parameters)
        progress.end_epoch(state.losses, penalties, query.has_validation)
        return replace(
            state,
            value=progress.objectives[-1],
            n_iter=len(progress.objectives),
            reason=progress.reason,
            is_between=False,
            epoch_start=state.step,
            n_parts=0,
            losses=np.zeros_like(state.losses),
            progress=progress,
        )

    def _divide_epoch(self, state: DescentState) -> list[Part]:
        return self.schedule.divide_epoch(state.n_iter, state.epoch_start)

    def _move(self, state: DescentState, query: LocalSteps, average: Array) -> DescentState:
        """Move the parameters to the blocks' average, and further by the outer momentum."""
        if not np.any(self.outer_momentum):
            return replace(state, parameters=average)
        # The momentum fades to 0 over the last `_FADING_ROUNDS` rounds. `self.query` is the query
        # from which this fit started, and `query` that of the current round.
        first_step_of_fit = self.query.stop
        last_step_of_fit = first_step_of_fit + self.progress.max_iter * self.schedule.n_steps
        steps_per_round = query.stop - query.start
        n_rounds_left = max(last_step_of_fit - query.stop, 0.0) / steps_per_round
        momentum = self.outer_momentum * min(n_rounds_left / _FADING_ROUNDS, 1.0)
        velocity = momentum * state.velocity + (average - state.parameters)
        return replace(state, parameters=average + momentum * velocity, velocity=velocity)
