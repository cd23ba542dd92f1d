"""Runs SGD in the way that a `TrainingPlan` asks for: with a parameter server, or among peers."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from dask_dml._asynchronous.membership import Trainer, TrainingResult
from dask_dml._asynchronous.peer_sgd import PeerDescent
from dask_dml._asynchronous.rounds import Rounds
from dask_dml._asynchronous.runner import train_peers
from dask_dml._asynchronous.server_sgd import AsynchronousDescent
from dask_dml._asynchronous.topology import TrainingPlan
from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.fault_events import TOO_LATE, FaultEvent
from dask_dml._engine.local_sgd import DescentState, LocalDescent
from dask_dml._engine.loop import Callback, FitEnded, FitStarted, RunSpec, combine_callbacks
from dask_dml._engine.query import Executor, RoundResult

# Maximum number of values in an update sent by UDP, as a datagram is limited to 1,400 bytes. A
# larger update is sent by RPC, together with the block's loss.
_MAX_DATAGRAM_VALUES = 128


def run_sgd_on_workers(
    plan: TrainingPlan,
    descent: LocalDescent[Any],
    executor: Executor,
    run: RunSpec,
    summary: RoundResult[DataSummary],
    callbacks: Sequence[Callback],
) -> DescentState:
    """Let the workers run SGD without a driver, and return the final state of ``descent``."""
    emit, start = combine_callbacks(callbacks), descent.start()
    emit(FitStarted(run, summary))
    for step in descent.steps(start):
        executor.derive(step)
    trainer: Trainer
    if plan.has_server:
        fractions = np.array(executor.source.row_chunks) / run.n_rows
        has_datagrams = plan.transport == "udp" and start.tables.size <= _MAX_DATAGRAM_VALUES
        is_quantised = plan.compression == "int8"
        trainer = AsynchronousDescent(
            descent, fractions, plan.staleness, has_datagrams, is_quantised
        )
    else:
        trainer = PeerDescent(descent, plan.mixing, plan.grouping)
    result = train_peers(executor, trainer, plan.transport)
    values, arrays = result.total.result.values, result.total.result.arrays
    objectives, reason = arrays["objectives"], values["reason"]
    progress = replace(start.progress, objectives=objectives, reason=reason)
    progress.check_finite()
    what = "asynchronous SGD steps" if plan.has_server else "SGD steps of peers"
    Rounds(run, emit, passes=1.0).add_sweeps(what, result, _list_stale_update_events(run, result))
    emit(FitEnded(run, reason, np.nan))
    return replace(
        start,
        tables=arrays["point"].copy(),
        clock=values["clock"],
        progress=progress,
        value=objectives[-1],
        n_iter=len(objectives),
        reason=reason,
    )


def _list_stale_update_events(
    run: RunSpec, result: RoundResult[TrainingResult]
) -> list[FaultEvent]:
    """Return a fault event for each worker whose stale updates were discarded."""
    values = result.total.result.values
    events = []
    for worker, n_late in values.get("n_late", {}).items():
        n_changes = values["n_changes"][worker]
        evidence = f"{n_late} of its {n_changes} updates were too stale to be applied"
        cost_s = result.seconds * n_late / n_changes
        events.append(
            FaultEvent(time.time(), TOO_LATE, worker, evidence, "discarded", cost_s, run=run.run_id)
        )
    return events
