"""Takes our work from workers that are paused or retiring, and restarts those that have leaked."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass

from dask.typing import Key
from dask.utils import format_bytes
from distributed import Scheduler, Status

from dask_dml._faults.recovery.graphs import GraphRecovery, can_recompute_data
from dask_dml._faults.recovery.replacement import WorkerReplacement
from dask_dml._faults.task_keys import attempt_of, is_dml_key, is_supervised
from dask_dml._faults.watched_workers import WatchedWorker, WatchedWorkers
from dask_dml._faults.worker_plugins import Helpers
from dask_dml._utils.worker_memory import MemoryBudget

# The statuses in which a worker starts no tasks, and their descriptions.
_HALTED = {Status.paused: "paused", Status.closing_gracefully: "retiring"}


@dataclass
class HaltedWorkers:
    """Relieves the workers that start no tasks, as a part of the fault monitor."""

    scheduler: Scheduler
    workers: WatchedWorkers
    helpers: Helpers
    graphs: GraphRecovery
    replacement: WorkerReplacement
    _n_restarting: int = 0  # the workers that are being restarted for a leak
    # Hashes of the tasks that have finished since the first such restart; None before it.
    _finished: set[int] | None = None

    def record_success(self, key: Key, watched: WatchedWorker) -> None:
        """Note whose task a worker has finished, and whether a restart would get any further."""
        if not is_supervised(self.scheduler.tasks[key]):
            watched.has_served_others = True
        if is_dml_key(key) and attempt_of(key) is None:
            return  # Loading a block is no progress, since every new worker does it again.
        if self._finished is None or hash(key) not in self._finished:
            watched.has_progressed = True
        if self._finished is not None:
            self._finished.add(hash(key))

    def forget_progress(self) -> None:
        """Let every task count as progress again. Call this when the last fit has ended."""
        self._finished = None

    def relieve_all(self) -> None:
        """Move the queued tasks of workers that have been paused or retiring for a while.

        A paused worker that holds up a shuffle for too long is evicted, and one that has leaked its
        memory is restarted.
        """
        now_s = time.monotonic()
        for worker, watched in self.workers.by_address.items():
            is_halted = worker in self.scheduler.workers and watched.state.status in _HALTED
            # Suspects are not relieved, since nobody knows which tasks they began.
            if is_halted and worker not in self.workers.detector.suspects:
                self._relieve(watched, now_s)
            else:
                watched.mark_running(now_s)

    def _relieve(self, watched: WatchedWorker, now_s: float) -> None:
        worker = watched.state
        policy = self.workers.detector.policy
        if worker.executing:
            watched.last_active_s = now_s
        halted_s = now_s - watched.last_running_s
        idle_s = now_s - watched.last_active_s
        evidence = f"it has been {_HALTED[worker.status]} for {halted_s:.1f} s"
        if halted_s >= policy.confirm_s:
            self.graphs.move_queued(worker, evidence)

        # What fills its memory may belong to someone else.
        is_ours = not (watched.has_served_others or self.workers.is_shared(worker.address))
        if worker.status != Status.paused or not is_ours:
            return
        if idle_s >= policy.confirm_s and policy.restart and self._may_restart_for_leak(watched):
            watched.is_leaking = True
            self._n_restarting += 1
            self.helpers.spawn(self._restart_for_leak(watched, evidence))
            return
        if not self.scheduler.running:
            return  # If all workers are paused, they are too small, and so would new ones be.
        if idle_s >= policy.unreachable_s and self.graphs.is_blocking_shuffle(worker):
            evidence += ", and a shuffle is waiting for it"
            self.helpers.spawn(self.replacement.evict(worker.address, evidence))

    def _may_restart_for_leak(self, watched: WatchedWorker) -> bool:
        """Whether a paused worker is full of memory that Dask cannot spill, and can be replaced."""
        worker = watched.state
        budget = MemoryBudget(worker.memory_limit or math.inf)
        has_leaked = worker.memory.unmanaged > budget.resident_bytes
        if not (has_leaked and worker.nanny and watched.has_progressed):
            return False
        if self.scheduler.running:
            return not watched.is_leaking
        # No worker can take its data. One gives its data up, and can then take that of the others.
        return not self._n_restarting

    async def _restart_for_leak(self, watched: WatchedWorker, evidence: str) -> None:
        worker = watched.state
        evidence += f", with {format_bytes(worker.memory.unmanaged)} that Dask cannot spill"
        self._finished = self._finished or set()
        try:
            if self.scheduler.running or can_recompute_data(worker.has_what, worker):
                await self.replacement.drain(worker.address, evidence, left_s=math.inf)
        finally:
            watched.is_leaking = False
            self._n_restarting -= 1
