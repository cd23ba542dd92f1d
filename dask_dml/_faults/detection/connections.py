"""Finds closed connections between live processes, as a part of the fault monitor.

Dask retries a transfer forever, and heartbeats do not show a firewall: a worker sends them over a
connection that it has opened itself. Only the connections that something waits for are probed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import compress

import dask
from dask.utils import parse_timedelta
from distributed import Scheduler

from dask_dml._faults.recovery.graphs import list_unfinished
from dask_dml._faults.shortage import OPEN_THE_PORT, Shortage
from dask_dml._faults.worker_plugins import Helpers
from dask_dml._utils.compat.distributed import TaskState, WorkerState

# The worker that connects, or None for the scheduler, and the worker that it connects to.
Connection = tuple[WorkerState | None, WorkerState]

# A probe and the pause after it each take this fraction of Dask's timeout for connecting, 30 s.
_PROBE_FRACTION = 1 / 6


class ConnectionWatch:
    """Probes connections in the background, and says whether a closed one holds up a client."""

    def __init__(self, scheduler: Scheduler, helpers: Helpers) -> None:
        self._scheduler = scheduler
        self._helpers = helpers
        self._connect_s = parse_timedelta(dask.config.get("distributed.comm.timeouts.connect"))
        self._probe_s = _PROBE_FRACTION * self._connect_s
        self._closed: set[Connection] = set()

    async def run(self) -> None:
        """Probe until cancelled. A connection counts as closed if it fails twice in a row."""
        failed_before: set[Connection] = set()
        while True:
            await asyncio.sleep(self._probe_s)
            needed = list(self._list_needed())
            failed = set(compress(needed, await asyncio.gather(*map(self._fails, needed))))
            self._closed = failed & failed_before
            failed_before = failed

    def detect_stall(self, client: str) -> Shortage | None:
        """Return a `Shortage` if a client's result, or an input of its tasks, is out of reach."""
        if not self._closed:
            return None
        wanted = self._scheduler.clients[client].wants_what
        transfers: list[tuple[WorkerState | None, TaskState]] = [(None, task) for task in wanted]
        for task in list_unfinished(wanted):
            if task.processing_on is not None:
                transfers += [(task.processing_on, needed) for needed in task.dependencies]
        for source, task in transfers:
            holders = list(task.who_has or ())
            if holders and all((source, holder) in self._closed for holder in holders):
                reason = f"{self._describe(source)} cannot connect to {self._describe(holders[0])}"
                return Shortage("connection-closed", reason, OPEN_THE_PORT, self._connect_s)
        return None

    def _list_needed(self) -> Iterator[Connection]:
        """Yield the connections for one missing input of each worker, and for finished results."""
        for worker in self._scheduler.workers.values():
            if worker.has_what and not worker.processing:
                yield None, worker
            inputs = (needed for task in worker.processing for needed in task.dependencies)
            missing = [task for task in inputs if task.who_has and worker not in task.who_has]
            if missing:
                # Any choice will do, if it is the same for as long as nothing arrives.
                for holder in min(missing, key=hash).who_has or ():
                    yield worker, holder

    async def _fails(self, connection: Connection) -> bool:
        """Whether a ping fails although both ends are responsive, and so not just busy or lost."""
        source, target = connection
        heard_s = target.last_seen
        is_reached = await self._helpers.call(target.address, "ping", self._probe_s) == b"pong"
        if source is None:
            has_failed = not is_reached
        elif source.address in self._helpers.equipped:
            probe = {"address": target.address, "timeout_s": self._probe_s}
            reply = await self._helpers.call(
                source.address, "dml_probe", 2 * self._probe_s, **probe
            )
            has_failed = reply is False
        else:
            return False
        if has_failed and not is_reached:
            await asyncio.sleep(self._probe_s)  # for a heartbeat
            return not target.executing and target.last_seen > heard_s
        return has_failed

    def _describe(self, worker: WorkerState | None) -> str:
        if worker is None:
            return f"the scheduler at {self._scheduler.address}"
        return f"worker {worker.name!r} at {worker.address}"
