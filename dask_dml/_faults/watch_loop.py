"""Passes heartbeats and the results of probes to `FailureDetector`, and executes its decisions."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from distributed import Scheduler

from dask_dml._faults.detection.failure_detector import (
    PROBE_S,
    TICK_S,
    Action,
    Drain,
    Evict,
    Inquire,
    Recover,
    Suspect,
    Vacate,
)
from dask_dml._faults.fault_feed import FaultFeed
from dask_dml._faults.recovery.graphs import GraphRecovery
from dask_dml._faults.recovery.halted_workers import HaltedWorkers
from dask_dml._faults.recovery.replacement import WorkerReplacement
from dask_dml._faults.watched_runs import WatchedRuns
from dask_dml._faults.watched_workers import WatchedWorkers
from dask_dml._faults.worker_plugins import Helpers, run_in_background

# Timeout for a nanny to report the state of its worker's process, in seconds.
_INSPECT_TIMEOUT_S = 2.0
# A worker that relays a probe gives up sooner than the scheduler, so that its reply is in time.
_RELAYED_PROBE_S = 0.8 * PROBE_S


@dataclass
class WatchLoop:
    """The background task of the fault monitor, and the probes that it starts."""

    scheduler: Scheduler
    runs: WatchedRuns
    workers: WatchedWorkers
    helpers: Helpers
    graphs: GraphRecovery
    feed: FaultFeed
    replacement: WorkerReplacement
    halted: HaltedWorkers
    task: asyncio.Task[object] = field(init=False)

    def start(self) -> None:
        """Start the loop, or start it again after a crash."""
        self.task = run_in_background(self._watch(), self._suspend_detection)

    @property
    def is_detecting(self) -> bool:
        """Whether a fit is running, and the monitoring loop has not crashed."""
        return bool(self.runs) and not self.task.done()

    async def _watch(self) -> None:
        """Run the failure detector at every tick while any fit is active."""
        while True:
            await asyncio.sleep(TICK_S)
            if self.runs:
                self._read_heartbeats()
                self.execute(self.workers.detector.tick(time.monotonic()))
                self.halted.relieve_all()
                self.graphs.run_stranded()
                self.graphs.judge_held()

    def _suspend_detection(self, evidence: str) -> None:
        """Tell the fits that the monitoring loop has crashed. The next fit will restart it."""
        # Workers that were suspected of failure are treated as healthy again. Without the loop,
        # nothing would notice their recovery, and they would stay paused forever.
        suspects = self.workers.detector.suspects
        for worker in suspects:
            self.workers.clear_verdicts(worker)
        effect = "a hung or unreachable worker now stalls the fit until Dask's worker-ttl expires"
        self.feed.publish("monitor-failed", worker="", evidence=evidence, action=effect)
        for worker in suspects:
            self.workers.resume(worker)
        self.graphs.release_all()

    def _read_heartbeats(self) -> None:
        """Pass the heartbeats that the scheduler received since the last tick to the detector."""
        # Dask timestamps heartbeats with the wall clock, but the detector uses a monotonic clock.
        offset_s = time.monotonic() - time.time()
        for worker, watched in self.workers.by_address.items():
            state = self.scheduler.workers.get(worker)
            if state is None or state.last_seen == watched.heard_s or not state.metrics:
                continue
            watched.heard_s = state.last_seen
            monotonic_s = state.last_seen + offset_s
            telemetry = watched.gauge.read(monotonic_s, state.metrics["memory"], state.memory_limit)
            watched.memory_fraction, _ = telemetry
            self.execute(self.workers.detector.record_heartbeat(worker, monotonic_s, telemetry))

    async def _probe(self, worker: str, through: str | None) -> None:
        """Ping a worker, directly or through another one."""
        if through is None:
            reply = await self.helpers.call(worker, "ping", PROBE_S)
            is_answered = reply == b"pong"
        elif through in self.helpers.equipped:
            reply = await self.helpers.call(
                through, "dml_probe", PROBE_S, address=worker, timeout_s=_RELAYED_PROBE_S
            )
            is_answered = reply is True  # The reply may also be an exception.
        else:
            return  # `through` lacks our plugin, so a failed probe would be meaningless.
        self.tell_detector(self.workers.detector.record_probe, worker, through, is_answered)

    async def _inspect(self, worker: str) -> None:
        """Ask a worker's nanny for the state of the process."""
        worker_state = self.scheduler.workers.get(worker)
        if worker_state is None or worker_state.nanny is None:
            return
        if worker_state.nanny in self.helpers.equipped:
            reply = await self.helpers.call(
                worker_state.nanny, "dml_inspect", _INSPECT_TIMEOUT_S, worker=worker
            )
            state = reply if isinstance(reply, str) else "unknown"
        elif await self.helpers.is_importing(worker_state.nanny, _INSPECT_TIMEOUT_S):
            state = "running"
        else:
            state = ""
        self.tell_detector(self.workers.detector.record_process, worker, state)

    def tell_detector(self, record: Callable[..., list[Action]], *report: object) -> None:
        """Call the detector method ``record``, and execute the actions that it returns.

        This does nothing if no fit is running, or if the monitoring loop has crashed.
        """
        if self.is_detecting:
            self.execute(record(*report, time.monotonic()))

    def execute(self, actions: Iterable[Action]) -> None:
        """Carry out the detector's decisions. Those that take time run in the background."""
        spawn = self.helpers.spawn
        for action in actions:
            worker = action.worker
            match action:
                case Inquire(through=through):
                    spawn(self._inspect(worker))
                    spawn(self._probe(worker, through=None))
                    for other in through:
                        spawn(self._probe(worker, through=other))
                case Suspect(evidence=evidence):
                    self.workers.pause(worker)
                    consequence = "given no new tasks; others take over its work"
                    self.feed.publish("worker-suspected", worker, evidence, consequence)
                case Recover(evidence=evidence):
                    spawn(self._recover(worker))
                    self.feed.publish("worker-recovered", worker, evidence, "given work again")
                case Evict(evidence=evidence):
                    spawn(self.replacement.evict(worker, evidence))
                case Vacate(evidence=evidence):
                    self.graphs.vacate(self.scheduler.workers[worker], evidence)
                case Drain(evidence=evidence, left_s=left_s):
                    spawn(self.replacement.drain(worker, evidence, left_s))

    async def _recover(self, worker: str) -> None:
        """Resume a former suspect, unless it has left or become suspect again meanwhile."""
        status = "running"
        if worker in self.helpers.equipped:
            # The worker may have paused itself in the meantime because its memory is full.
            status = await self.helpers.call(worker, "dml_state", PROBE_S)
        if worker in self.workers.by_address and worker not in self.workers.detector.suspects:
            self.workers.resume(worker, "paused" if status == "paused" else "running")
