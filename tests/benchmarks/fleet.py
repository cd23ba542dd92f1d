"""Measures the fault monitor's share of a scheduler's time in a large fleet; run by recovery.py.

The plugin and its loop are real. The workers' heartbeats are noted as Dask's scheduler does, which
is part of the measured time, and questions to workers are answered at once and counted. The time of
an event loop that wakes as often and does nothing is measured too, since a scheduler is awake
anyway.
"""

from __future__ import annotations

import asyncio
import random
import time
from types import SimpleNamespace
from typing import Any
from unittest import mock

from distributed import Status
from distributed.protocol.pickle import dumps
from distributed.scheduler import heartbeat_interval

from dask_dml._faults.detection.failure_detector import TICK_S
from dask_dml._faults.policy import FaultPolicy, Restriction
from dask_dml._faults.scheduler_plugin import FaultMonitor
from dask_dml._faults.worker_plugins import Helpers
from dask_dml._utils.compat.distributed import get_versions
from dask_dml._utils.version import __version__

SETTLE_S = 5.0
METRICS = {"memory": 3e8}


class FleetScheduler:
    """The parts of a scheduler that the fault monitor uses."""

    def __init__(self, workers: list[str]) -> None:
        self.address = "tcp://127.0.0.1:8786"
        self.workers = {
            worker: SimpleNamespace(
                nthreads=1, nanny=f"{worker}0", status=Status.running,
                last_seen=time.time(), metrics=METRICS, memory_limit=10**9,
                processing=(), has_what=(), versions=get_versions(),
            )
            for worker in workers
        }  # fmt: skip
        self.running = list(self.workers.values())
        self.clients = {"client": None}
        self.handlers: dict[str, Any] = {}
        self.plugins: dict[str, Any] = {}
        self.worker_plugins: dict[str, bytes] = {}
        self.unrunnable: dict[Any, float] = {}

    def subscribe_topic(self, topic: str, client: str) -> None:
        pass

    unsubscribe_topic = log_event = subscribe_topic


async def send_heartbeats(workers: list[Any]) -> None:
    """Note a heartbeat of each worker once in each interval, each worker's at a time of its own."""
    interval_s = heartbeat_interval(len(workers))
    turns = [workers[n :: round(interval_s / TICK_S)] for n in range(round(interval_s / TICK_S))]
    while True:
        for turn in turns:
            await asyncio.sleep(TICK_S)
            now_s = time.time()
            for worker in turn:
                worker.last_seen = now_s - random.random() * TICK_S


async def empty_loop_share(length_s: float) -> float:
    """Measure the share of a core that it takes to wake as often as the monitor and do nothing."""
    cpu_s = time.process_time()
    for _ in range(round(length_s / TICK_S)):
        await asyncio.sleep(TICK_S)
    return (time.process_time() - cpu_s) / length_s


async def watching_share(n_workers: int, length_s: float) -> tuple[float, float]:
    """Measure the shares of a core that the fault monitor and an empty loop take."""
    workers = [f"tcp://10.0.{n // 250}.{n % 250}:{40000 + n}" for n in range(n_workers)]

    def install(helpers: Helpers, worker: str, nanny: str | None) -> None:
        helpers.equipped |= {worker, str(nanny)}

    async def call(*_: Any, **message: Any) -> bytes:
        return b"pong"

    scheduler: Any = FleetScheduler(workers)
    with mock.patch.multiple(
        Helpers, install=install, call=call, guard_interrupts=mock.Mock(), remove_all=mock.Mock()
    ):
        monitor = FaultMonitor()
        await monitor.start(scheduler)
        monitor.dml_watch("run", "client", __version__, dumps((FaultPolicy(), Restriction())))
        beats = asyncio.create_task(send_heartbeats(list(scheduler.workers.values())))
        await asyncio.sleep(SETTLE_S)
        cpu_s = time.process_time()
        await asyncio.sleep(length_s)
        share = (time.process_time() - cpu_s) / length_s
        beats.cancel()
        monitor.dml_unwatch("run")
        monitor._uninstall()
        monitor._helpers.stop()
    return share, await empty_loop_share(length_s)
