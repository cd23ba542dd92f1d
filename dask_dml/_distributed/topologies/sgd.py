"""Runs SGD in the way that a `TrainingPlan` asks for: with a parameter server, or among peers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._distributed.topologies.fit import TrainingResult, fit_asynchronously
from dask_dml._distributed.topologies.membership import PAUSED
from dask_dml._distributed.topologies.parameter_server.ranges import ServerLayout, count_ranges
from dask_dml._distributed.topologies.parameter_server.sgd import AsynchronousDescent
from dask_dml._distributed.topologies.peers.sgd import PeerDescent
from dask_dml._distributed.topologies.rounds import Rounds
from dask_dml._distributed.topologies.topology import TrainingPlan
from dask_dml._engine.checkpoint import Progress, StateKeeper
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.loop import Callback, FitEnded, FitStarted, RunSpec, combine_callbacks
from dask_dml._engine.sgd.local_sgd import DescentProgress, DescentState, LocalSGD
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml.errors import PerformanceWarning


def run_sgd_on_workers(
    plan: TrainingPlan,
    descent: LocalSGD[Any],
    executor: Executor,
    run: RunSpec,
    summary: RoundResult[DataSummary],
    callbacks: Sequence[Callback],
    keeper: StateKeeper | None,
) -> DescentState:
    """Let the workers run SGD without a driver, and return the final state of ``descent``."""
    emit = combine_callbacks(callbacks)
    state = descent.start()
    rounds = Rounds(run, emit, passes=1.0)  # The data summary took one pass.
    if keeper is not None and (restored := keeper.restore(descent)) is not None:
        state = restored.state
        event = keeper.make_resume_event(restored, summary.seconds)
        executor.publish(event)
        summary = replace(summary, faults=(*summary.faults, event))
        n_rounds = keeper.trim_history(restored.n_rounds)
        rounds = Rounds(
            run, emit, passes=2.0 + n_rounds, n_rounds=n_rounds, n_earlier_sweeps=n_rounds
        )
    emit(FitStarted(run, summary, first_round=rounds.n_rounds))

    if plan.has_peers:
        trainer = PeerDescent(descent, plan.mixing, plan.grouping)
        result = fit_asynchronously(trainer, executor, plan.transport, rounds)
        progress = replace(state.progress, objectives=result.objectives, reason=result.reason)
        state = _move_to(state, result, progress)
    else:
        while not state.reason:  # The server pauses whenever it takes in new workers.
            n_workers = rounds.n_workers or len(summary.busy_s)
            n_ranges = count_ranges(state.parameters.size, run.n_columns, n_workers)
            server = _ServerDriver(plan, descent, state, n_ranges, keeper)
            state = server.train(executor, rounds)
            rounds.n_earlier_sweeps = state.n_iter
    state.progress.check_finite()
    emit(FitEnded(run, state.reason, np.nan))
    return state


def _move_to(
    state: DescentState, result: TrainingResult, progress: DescentProgress
) -> DescentState:
    """Return the state at the end of an epoch."""
    return replace(
        state,
        parameters=result.point.copy(),
        step=result.clock,
        epoch_start=result.clock,
        progress=progress,
        value=result.objectives[-1],
        n_iter=len(result.objectives),
        reason=result.reason,
    )


class _ServerDriver:
    """Starts a parameter server from a state, and reads its snapshots; see `SnapshotReader`."""

    def __init__(
        self,
        plan: TrainingPlan,
        descent: LocalSGD[Any],
        state: DescentState,
        n_ranges: int,
        keeper: StateKeeper | None,
    ) -> None:
        query = replace(descent.query, state=state.parameters, stop=state.step)
        remaining = replace(descent, query=query, progress=state.progress)
        self._layout = ServerLayout.of(remaining, n_ranges, plan.staleness)
        self._plan = plan
        self._state = state
        self._keeper = keeper
        self.wants_all = keeper is not None

    def train(self, executor: Executor, rounds: Rounds) -> DescentState:
        plan = self._plan
        trainer = AsynchronousDescent(
            self._layout,
            has_datagrams=plan.transport == "udp",
            is_quantized=plan.compression == "int8",
        )
        result = fit_asynchronously(trainer, executor, plan.transport, rounds, reader=self)
        self._state.progress.check_finite()
        self._keep_state()  # only now, when the history is complete
        if result.udp_problem:
            warn_at_call_site(
                f"Runtime(transport='udp') uses TCP instead, since {result.udp_problem}. The model "
                "is not affected; pass transport='tcp' to silence this warning",
                PerformanceWarning,
            )
        return self._state

    def make_start(self) -> Mapping[str, NDArray[np.uint8]]:
        parameters = self._state.parameters
        return self._layout.split(parameters) if parameters.any() else {}

    def read(self, pieces: Mapping[str, NDArray[np.uint8]]) -> TrainingResult:
        parameters, leading = self._layout.assemble(pieces)
        progress = leading.progress
        if progress.reason == PAUSED:
            progress = replace(progress, reason="")
        result = TrainingResult(
            point=parameters,
            objectives=progress.objectives,
            passes=float(len(progress.objectives)),
            reason=progress.reason,
            clock=leading.clock,
            n_changes=leading.n_changes,
            n_late=leading.n_late,
            udp_problem=leading.udp_problem,
        )
        self._state = _move_to(self._state, result, progress)
        if not result.reason:
            self._keep_state()
        return result

    def _keep_state(self) -> None:
        if self._keeper is not None:
            n_epochs = self._state.n_iter
            self._keeper.progress = Progress(self._state, n_epochs, passes=1.0 + n_epochs)
            self._keeper.write_if_due()
