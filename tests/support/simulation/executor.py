"""An executor that evaluates blocks in this process, and reports the times of simulated workers."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest import mock

import numpy as np

from dask_dml._data.blocks.block_source import Source
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._distributed.topologies.runner import PeerResult, TrainingQuery
from dask_dml._engine.executor import RoundResult
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.query import Query
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._faults.fault_events import FaultEvent
from dask_dml.linear_model._asynchronous.block_gradients import StartingGradientsQuery
from support.simulation.programs import n_gradients
from support.simulation.training import SimulatedTraining


@dataclass
class Machines:
    """Simulated workers, which have equally many neighboring blocks.

    Attributes
    ----------
    block_s : sequence of float
        Seconds that each worker takes for the gradient of a block.
    message_s : float
        Seconds that each round takes besides.
    spread : float
        Relative standard deviation of computing times.
    killed_s : float
        Seconds that repeating the work of the last worker takes, which dies in the third round; 0
        if it lives.
    seed : int
    now_s : float
        Virtual time since the start.
    """

    block_s: Sequence[float] = (1.0, 1.0, 1.0, 1.0)
    message_s: float = 0.0
    spread: float = 0.0
    killed_s: float = 0.0
    seed: int = 0
    now_s: float = field(default=0.0, init=False)

    def run_local_fits(self) -> Any:
        """Have fits with ``client="local"`` run on these machines, in a ``with`` statement."""
        return mock.patch(
            "dask_dml._call.runtime.runtime.LocalExecutor", partial(SimulatedExecutor, self)
        )


class SimulatedExecutor(LocalExecutor):
    """Evaluates blocks in this process."""

    def __init__(self, machines: Machines, source: Source, cache: FitCache | None = None) -> None:
        super().__init__(source, cache=cache)
        self._machines = machines
        self._random = random.Random(machines.seed)
        n_workers = len(machines.block_s)
        assigned = np.array_split(range(self._n_blocks), n_workers)
        self._assigned = {f"worker-{n}": blocks.tolist() for n, blocks in enumerate(assigned)}
        self._n_rounds = 0

    def run_round(self, query: Query[Any], round: int = -1) -> RoundResult[Any]:
        """Ask blocks, and take virtual time for a round in step."""
        if not isinstance(query, Request | StartingGradientsQuery):
            return super().run_round(query, round)
        request = query if isinstance(query, Request) else query.request
        machines = self._machines
        self._n_rounds = self._n_rounds + 1
        total = super().run_round(query, round).total
        last = list(self._assigned)[-1]
        cost = n_gradients(request, request.theta.size)
        busy_s = {
            worker: len(blocks)
            * cost
            * pace_s
            * (1.0 + machines.spread * abs(self._random.gauss()))
            for pace_s, (worker, blocks) in zip(
                machines.block_s, self._assigned.items(), strict=True
            )
        }
        seconds = max(busy_s.values()) + machines.message_s
        faults = ()
        if machines.killed_s and self._n_rounds == 3:
            seconds += machines.killed_s
            faults = (FaultEvent(0.0, "worker-lost", last, "killed", "", machines.killed_s),)
        machines.now_s += seconds
        return RoundResult(total, seconds, busy_s, 1, faults, passes=request.share)

    def follow(self, query: TrainingQuery, poll: Callable[[], None]) -> RoundResult[PeerResult]:
        """Train with one part for each worker, on the virtual clock."""
        machines = self._machines
        blocks = {
            n: request.open(n, query.reads, loaded={}) for n, request in enumerate(self._requests)
        }
        assigned = list(self._assigned.values())
        run = SimulatedTraining(
            query.trainer, blocks, assigned, machines.block_s, seed=machines.seed
        )
        run.network.directory = query.network._rendezvous  # The driver fetches snapshots there.
        result = PeerResult(run.play(math.inf))
        seconds = run.network.clock.now_s
        machines.now_s += seconds
        return RoundResult(result, seconds, dict.fromkeys(self._assigned, seconds), 1)
