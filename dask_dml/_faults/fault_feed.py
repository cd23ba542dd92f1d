"""Publishes the fault monitor's events: on `TOPIC` for users, and on `FEED` for fits."""

from __future__ import annotations

from dataclasses import dataclass, replace

from distributed import Scheduler

from dask_dml._faults.fault_events import FEED, TOPIC, log_fault, make_fault_event
from dask_dml._faults.watched_runs import WatchedRuns
from dask_dml._faults.watched_workers import WatchedWorkers


@dataclass
class FaultFeed:
    """Sends each event together with the state of the workers, on which fits act."""

    scheduler: Scheduler
    runs: WatchedRuns
    workers: WatchedWorkers

    def publish(
        self,
        kind: str,
        worker: str,
        evidence: str,
        action: str,
        cost_s: float = 0.0,
        **extra: object,
    ) -> None:
        """Log a `FaultEvent` and publish it on both topics, if any fit is active.

        ``extra`` holds additional `FaultReport` fields, which are meant for fits rather than users.
        """
        if self.runs:
            event = replace(make_fault_event(kind, worker, evidence, action), cost_s=cost_s)
            log_fault(event)
            state = {
                "unavailable": self.workers.unavailable,
                "has_workers": bool(self.scheduler.running),
            }
            message = event.as_message() | extra | state
            self.scheduler.log_event([TOPIC, FEED], message)

    def report_task_failure(self, evidence: str) -> None:
        """Publish an error in one of the monitor's background tasks."""
        effect = "a worker may not have been probed, drained, evicted or restarted"
        self.publish("monitor-failed", worker="", evidence=evidence, action=effect)
