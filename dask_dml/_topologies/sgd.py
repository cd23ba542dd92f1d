"""Runs SGD in the way that a `TrainingPlan` asks for: with a parameter server, or among peers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from dask_dml._engine.data_summary import DataSummary
from dask_dml._engine.executor import Executor, RoundResult
from dask_dml._engine.loop import Callback, FitEnded, FitStarted, RunSpec, combine_callbacks
from dask_dml._engine.sgd.local_sgd import DescentState, LocalSGD
from dask_dml._topologies.fit import fit_asynchronously
from dask_dml._topologies.membership import Trainer
from dask_dml._topologies.parameter_server.sgd import AsynchronousDescent
from dask_dml._topologies.peers.sgd import PeerDescent
from dask_dml._topologies.rounds import Rounds
from dask_dml._topologies.topology import TrainingPlan

# Maximum number of values in an update sent by UDP, as a datagram is limited to 1,400 bytes. A
# larger update is sent by RPC, together with the block's loss.
_MAX_DATAGRAM_VALUES = 128


def run_sgd_on_workers(
    plan: TrainingPlan,
    descent: LocalSGD[Any],
    executor: Executor,
    run: RunSpec,
    summary: RoundResult[DataSummary],
    callbacks: Sequence[Callback],
) -> DescentState:
    """Let the workers run SGD without a driver, and return the final state of ``descent``."""
    emit = combine_callbacks(callbacks)
    initial_state = descent.start()
    emit(FitStarted(run, summary))
    for derivation in descent.steps(initial_state):
        executor.derive(derivation)

    trainer: Trainer
    if plan.has_server:
        fits_in_datagram = initial_state.parameters.size <= _MAX_DATAGRAM_VALUES
        trainer = AsynchronousDescent(
            descent,
            fractions=np.array(executor.source.row_chunks) / run.n_rows,
            staleness=plan.staleness,
            has_datagrams=plan.transport == "udp" and fits_in_datagram,
            is_quantized=plan.compression == "int8",
        )
    else:
        trainer = PeerDescent(descent, plan.mixing, plan.grouping)
    rounds = Rounds(run, emit, passes=1.0)  # The data summary took one pass.
    result = fit_asynchronously(trainer, executor, plan.transport, rounds)

    progress = replace(initial_state.progress, objectives=result.objectives, reason=result.reason)
    progress.check_finite()
    emit(FitEnded(run, result.reason, np.nan))
    return replace(
        initial_state,
        parameters=result.point.copy(),
        step=result.clock,
        progress=progress,
        value=result.objectives[-1],
        n_iter=len(result.objectives),
        reason=result.reason,
    )
