"""Finds out why a worker has left, and counts its death against the right tasks.

Dask fails a task once more than ``distributed.scheduler.allowed-failures`` workers have died while
it was assigned to them, whether or not the task was to blame. Fits manage their own retries (see
`retries`), so the monitor raises Dask's failure count for each of a fit's tasks when it starts. As
a result, Dask retries an original task once, and never retries a task that is itself a retry.
Workers that the monitor removes from the cluster do not count as deaths. The tasks of plain Dask
graphs are looked after by `GraphRecovery`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from dask.typing import Key
from dask.utils import format_bytes
from distributed import Scheduler

from dask_dml._faults.fault_feed import FaultFeed
from dask_dml._faults.recovery.graphs import GraphRecovery
from dask_dml._faults.task_keys import attempt_of, is_dml_key
from dask_dml._faults.watched_workers import WatchedWorker
from dask_dml._utils.compat.scheduler import set_death_count

# Nobody reports a kill by the operating system. We assume one if a lost worker's last heartbeat
# showed this fraction of its memory limit in use.
_FULL_FRACTION = 0.9


@dataclass
class Departures:
    """Publishes what Dask and the nannies report of a worker that leaves."""

    scheduler: Scheduler
    graphs: GraphRecovery
    feed: FaultFeed
    # This includes lost workers, since a nanny may report the cause after the loss.
    memory_limits_bytes: dict[str, int] = field(default_factory=dict)

    def publish(
        self,
        watched: WatchedWorker,
        processing: Iterable[Key],
        stimulus_id: str,
        *,
        is_expected: bool,
    ) -> None:
        """Publish whether a worker was lost, closed by itself or was removed on purpose.

        ``processing`` holds the keys of its tasks. ``is_expected`` says whether Dask was asked to
        remove it.
        """
        worker = watched.state.address
        if is_expected:
            kind, evidence = watched.reason
        elif watched.is_closing:
            kind = "worker-left"
            evidence = "it reported that it was closing"
        else:
            after_notice = ", after a preemption notice" if watched.has_notice else ""
            kind = "worker-lost"
            evidence = _explain_loss(stimulus_id) + after_notice

        is_unexplained = kind == "worker-lost" and not watched.has_notice
        if is_unexplained and watched.memory_fraction >= _FULL_FRACTION:
            self.report_out_of_memory(worker, "it was last seen close to")
        self.feed.publish(
            kind,
            worker,
            evidence,
            action="its tasks go to other workers",
            # Workers run tasks in the order of their priority.
            processing=tuple(sorted(filter(is_dml_key, processing), key=self._get_priority)),
            blamed=is_unexplained,
            threads=watched.state.nthreads,
        )

    def _get_priority(self, key: Key) -> tuple[float, ...]:
        task = self.scheduler.tasks.get(key)
        if task is None or task.priority is None:
            return ()
        return task.priority

    def report_out_of_memory(self, worker: str, observation: str) -> None:
        """Publish once that a watched worker has died at its memory limit.

        ``observation`` begins the evidence, as in "its nanny killed it at".
        """
        # Removing the limit is what prevents a second report.
        if limit_bytes := self.memory_limits_bytes.pop(worker, 0):
            self.graphs.out_of_memory[worker] = limit_bytes
            self.feed.publish(
                "worker-out-of-memory",
                worker,
                evidence=f"{observation} its memory limit of {format_bytes(limit_bytes)}",
                action="treated as lost",
                memory_limit_bytes=limit_bytes,
            )

    def limit_retries(self, key: Key) -> None:
        """Let Dask retry the task of a shard's first attempt once, and later attempts never.

        Dask has no limit for a single task, so we raise the number of deaths that it has counted
        against the task.
        """
        attempt = attempt_of(key)
        if attempt is None:
            return
        _, attempt_number = attempt
        n_retries = 1 if attempt_number == 0 else 0
        task = self.scheduler.tasks[key]
        set_death_count(task, max(task.suspicious, self.scheduler.allowed_failures - n_retries))

    def blame_tasks(
        self, watched: WatchedWorker, keys: Collection[Key], *, is_expected: bool
    ) -> None:
        """Count a worker's removal against its tasks outside of rounds, unless it was planned."""
        tasks = self.graphs.take_over_retries(keys)
        # A worker that closes by itself counts too, since a task can make it do so.
        if not watched.is_departure_planned(is_expected=is_expected):
            self.graphs.record_death(watched.state, tasks)


def _explain_loss(stimulus_id: str) -> str:
    """Translate Dask's stimulus ID into the reason why it removed a worker."""
    # Our own eviction counts as a loss only if the worker had died at its memory limit.
    if stimulus_id.startswith(("nanny-close", "dml-evict")):
        return "its nanny reports that the process has ended"
    if stimulus_id.startswith("check-worker-ttl"):
        return "Dask received no heartbeat for distributed.scheduler.worker-ttl"
    if stimulus_id.startswith(("handle-worker-cleanup", "worker-send-comm", "send-all-comm")):
        return "its connection to the scheduler was closed"
    return f"removed by the scheduler ({stimulus_id})"
