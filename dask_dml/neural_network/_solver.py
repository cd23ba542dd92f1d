"""What a network adds to local SGD between epochs: validation, and the learning-rate schedule."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.query import Query
from dask_dml._engine.sgd.local_sgd import DescentState, LocalSGD, StepSums
from dask_dml._engine.solver import ALL_ROUNDS, CONVERGED, Solver, State
from dask_dml.errors import DaskDMLError, FitError, IncompatibleError
from dask_dml.neural_network._network import import_torch
from dask_dml.neural_network._replica import MeasureLoss, TrainReplica, WeightedLoss


@dataclass(frozen=True, kw_only=True)
class NetworkState(State):
    """State of `NetworkSolver`. Its ``n_iter`` counts the completed epochs."""

    descent: DescentState
    validation_losses: tuple[float, ...] = ()  # one for each epoch
    # With early stopping, the parameters that had the lowest validation loss.
    best_parameters: NDArray[Any] | None = None

    @property
    def vector(self) -> NDArray[Any]:
        """The flat weights if the fit ends here: the best with early stopping, or the latest."""
        best = self.best_parameters
        return np.ravel(self.descent.parameters if best is None else best)


@dataclass(frozen=True, eq=False, kw_only=True)
class NetworkSolver(Solver[NetworkState]):
    """Runs `LocalSGD`. Rounds take long, so each is reported and may end in a checkpoint."""

    descent: LocalSGD[TrainReplica]
    lr_scheduler: Callable[[Any], Any] | None
    has_validation: bool
    patience: float  # the epochs without a lower validation loss after which to stop; may be inf

    uses_blas = False

    def start(self) -> NetworkState:
        return NetworkState(descent=self.descent.start())

    def ask(self, state: NetworkState) -> TrainReplica | MeasureLoss:
        query = self.descent.query
        if self._awaits_validation(state):
            vector = state.descent.parameters.ravel()
            return MeasureLoss(query.recipe, vector, query.schedule, "validation")
        return replace(self.descent.ask(state.descent), eta=self.get_learning_rate(state))

    def get_learning_rate(self, state: NetworkState) -> float:
        """Return the rate of the current epoch, before any `TrainReplica.decay`."""
        first_rate = self.descent.progress.eta
        if self.lr_scheduler is None:
            return first_rate
        losses = state.validation_losses or state.descent.progress.objectives.tolist()
        max_steps = self._epochs - 1  # Once training is over, we report the last epoch's rate.
        return replay_scheduler(self.lr_scheduler, first_rate, losses[:max_steps], self._epochs)

    def tell(
        self, state: NetworkState, query: Any, answer: StepSums | WeightedLoss
    ) -> NetworkState:
        if isinstance(answer, WeightedLoss):
            state = self._record_validation(state, answer.mean)
        else:
            state = self._advance(state, query, answer)
        if state.n_iter == self._epochs and not self._awaits_validation(state):
            return replace(state, reason=ALL_ROUNDS)
        return state

    @property
    def _epochs(self) -> int:
        return self.descent.progress.max_iter

    def _awaits_validation(self, state: NetworkState) -> bool:
        return self.has_validation and len(state.validation_losses) < state.n_iter

    def _advance(self, state: NetworkState, query: TrainReplica, sums: StepSums) -> NetworkState:
        """Apply a round of training to the state, or raise FitError if it has diverged."""
        if not (np.isfinite(sums.losses).all() and np.isfinite(sums.state).all()):
            raise make_divergence_error(query.part.epoch + 1)
        descent_state = self.descent.advance(state.descent, query, sums)
        loss = float(sums.losses[0] / sums.n_rows)
        return replace(
            state,
            descent=descent_state,
            n_iter=descent_state.n_iter,
            value=loss,
            validation_loss=math.nan,
        )

    def _record_validation(self, state: NetworkState, loss: float) -> NetworkState:
        """Record an epoch's validation loss, and stop if it has not improved for too long."""
        if not math.isfinite(loss):
            raise FitError(
                f"the validation loss is {loss} after epoch {state.n_iter}: give the validation "
                "rows a positive weight, lower learning_rate, or scale X and y"
            )
        losses = (*state.validation_losses, loss)
        best_epoch = int(np.argmin(losses)) + 1
        epochs_since_best = len(losses) - best_epoch
        uses_early_stopping = self.patience < math.inf
        keeps_parameters = uses_early_stopping and epochs_since_best == 0
        return replace(
            state,
            validation_loss=loss,
            validation_losses=losses,
            best_parameters=state.descent.parameters if keeps_parameters else state.best_parameters,
            reason=CONVERGED if epochs_since_best >= self.patience else "",
        )


def make_divergence_error(epoch: int) -> FitError:
    """Return the error for a network whose loss is no longer finite."""
    return FitError(
        f"the network's loss or weights became NaN or infinite in epoch {epoch}: lower "
        "learning_rate, or scale X and y"
    )


def replay_scheduler(
    lr_scheduler: Callable[[Any], Any], learning_rate: float, losses: Sequence[float], epochs: int
) -> float:
    """Return the learning rate after the epochs that had these losses, out of ``epochs``.

    The scheduler is run from its start each time, so that a checkpoint needs none of its state.
    """
    torch = import_torch()
    optimizer = torch.optim.AdamW([torch.zeros(1, requires_grad=True)], lr=learning_rate)
    try:
        scheduler = lr_scheduler(optimizer)
        if not isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler):
            raise TypeError(f"it returns {type(scheduler).__name__}")
        follows_loss = isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau)
        for loss in losses:
            optimizer.step()  # PyTorch warns if a scheduler steps before its optimizer.
            if follows_loss:
                scheduler.step(loss)
            else:
                scheduler.step()
    except DaskDMLError:
        raise
    except (TypeError, ValueError, AttributeError) as error:
        raise IncompatibleError(
            f"lr_scheduler fails ({error}): pass a function from an optimizer to a PyTorch "
            "scheduler, such as lambda optimizer: StepLR(optimizer, step_size=3)"
        ) from error
    if getattr(scheduler, "total_steps", epochs) != epochs:
        raise IncompatibleError(
            f"lr_scheduler expects {scheduler.total_steps} steps, but takes one after each of "
            f"{epochs} epochs: give it total_steps={epochs}"
        )
    return float(optimizer.param_groups[0]["lr"])


class WithValidationSet(Executor):
    """Sends the queries for the validation loss to the executor of a separate validation set."""

    def __init__(self, inner: Executor, validation: Executor) -> None:
        super().__init__(inner)
        self._validation = validation
        self._workers: list[str] = []  # those of the latest round

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        if not (isinstance(query, MeasureLoss) and query.rows == "validation"):
            result = self.inner.run_round(query, round)
            self._workers = list(result.busy_s)
            return result
        result = self._validation.run_round(query)
        # Placement and faults are reported by the executor of the training set.
        return RoundResult(
            total=result.total,
            seconds=result.seconds,
            # If the driver does the work, the history must not show it in place of the workers.
            busy_s={worker: result.busy_s.get(worker, 0.0) for worker in self._workers},
            nbytes=result.nbytes,
            passes=sum(self._validation.source.row_chunks) / sum(self.source.row_chunks),
        )
