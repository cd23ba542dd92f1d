"""Removes dead and doomed workers from the cluster, and has their nannies start new ones."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import nullcontext
from dataclasses import dataclass

from distributed import Scheduler

from dask_dml._faults.detection.failure_detector import TICK_S
from dask_dml._faults.fault_feed import FaultFeed
from dask_dml._faults.recovery.graphs import GraphRecovery
from dask_dml._faults.watched_workers import WatchedWorkers
from dask_dml._faults.worker_plugins import Helpers
from dask_dml._utils.compat.scheduler import disconnecting_worker

logger = logging.getLogger(__name__)

# Timeout for a nanny to restart its worker. The request is retried because the nanny may be
# temporarily unreachable.
_RESTART_S = 60.0
_RESTART_TIMES = 20
_RETRY_S = 3.0


@dataclass
class WorkerReplacement:
    """Evicts and drains workers, as a part of the fault monitor."""

    scheduler: Scheduler
    workers: WatchedWorkers
    helpers: Helpers
    graphs: GraphRecovery
    feed: FaultFeed

    async def evict(self, worker: str, evidence: str) -> None:
        """Remove a dead worker from the cluster, and have its nanny start a new one."""
        scheduler = self.scheduler
        watched = self.workers.by_address.get(worker)
        if watched is None or worker not in scheduler.workers:
            return
        watched.reason = ("worker-evicted", evidence)
        watched.is_condemned = True
        # `expected=True` keeps Dask from counting this as a failure of the worker's tasks. But a
        # death at the memory limit is one, even if we learn of it before the connection closes.
        is_expected = worker not in self.graphs.out_of_memory
        with disconnecting_worker(scheduler, worker):
            await scheduler.remove_worker(
                worker, stimulus_id=f"dml-evict-{time.time()}", expected=is_expected, close=False
            )
        await self._restart(worker, watched.state.nanny)

    async def drain(self, worker: str, evidence: str, left_s: float) -> None:
        """Copy a worker's data to other workers and retire it.

        Unless the machine is being preempted, the nanny then starts a new worker on it.
        """
        scheduler = self.scheduler
        watched = self.workers.by_address.get(worker)
        if watched is None or worker not in scheduler.workers:
            return
        if watched.state in self.graphs.trial_workers and not watched.has_notice:
            # It runs a task that is suspected of exceeding the memory limit. Draining it now would
            # leave that question open.
            self.workers.clear_verdicts(worker)
            return

        watched.is_condemned = True
        drops_data = watched.is_leaking and not scheduler.running
        fate = "computed again" if drops_data else "copied to other workers"
        consequence = f"its data is {fate}, and it is retired"
        if left_s < math.inf:
            consequence += f"; {left_s:.0f} s are left"
        self.feed.publish("worker-draining", worker, evidence, consequence)
        previous_reason = watched.reason
        watched.reason = ("worker-left", f"drained: {evidence}")
        has_notice = watched.has_notice
        if self.workers.is_shared(worker):  # Their tasks may end before the machine does.
            await scheduler.retire_workers(workers=[worker], remove=False)
            # A heartbeat tells which tasks have begun.
            await asyncio.sleep(self.workers.detector.policy.pause_s)
            while self.workers.is_shared(worker) and watched.state.executing:
                await asyncio.sleep(TICK_S)
        # Dask itself closes a worker that has a notice.
        with nullcontext() if has_notice else disconnecting_worker(scheduler, worker):
            if drops_data:
                await scheduler.remove_worker(
                    worker, stimulus_id="dml-leak", expected=True, close=False
                )
            is_retired = drops_data or worker in await scheduler.retire_workers(
                workers=[worker], close_workers=has_notice, remove=True
            )
            if is_retired and not has_notice:
                # This comes first, since a worker that loses its connection shuts down its nanny.
                await self._restart(worker, watched.state.nanny)

        if not is_retired and worker in self.workers.by_address:  # Draining failed, so it stays.
            watched.reason = previous_reason
            watched.is_condemned = False
            self.workers.clear_verdicts(worker)
            evidence = "it could not be drained: no other worker can take its data"
            self.feed.publish("worker-recovered", worker, evidence, "kept")

    async def _restart(self, worker: str, nanny: str | None) -> None:
        """Ask the nanny of a removed worker to start a new one."""
        if not (self.workers.detector.policy.restart and nanny):
            return
        started_s = time.monotonic()
        for _ in range(_RESTART_TIMES):
            reply = await self.helpers.call(nanny, "dml_restart", _RESTART_S, worker=worker)
            if reply == "":
                return
            if isinstance(reply, str):  # the new worker's address, rather than an error
                self.feed.publish(
                    "worker-restarted",
                    worker,
                    evidence=f"its nanny at {nanny} answered",
                    action=f"restarted as {reply}",
                    cost_s=time.monotonic() - started_s,
                )
                return
            await asyncio.sleep(_RETRY_S)
        logger.warning("nanny %s did not restart worker %s: %r", nanny, worker, reply)
