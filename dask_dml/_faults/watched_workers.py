"""The fault monitor's record of the workers, and what the failure detector thinks of them."""

from __future__ import annotations

import time
from collections.abc import Set
from dataclasses import dataclass, field
from typing import Any

from distributed import Scheduler, Status

from dask_dml._faults.detection.failure_detector import FailureDetector, MemoryGauge
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.recovery.graphs import is_shared
from dask_dml._faults.task_keys import is_dml_key, task_kind_of
from dask_dml._faults.watched_runs import WatchedRuns
from dask_dml._utils.compat.distributed import WorkerState
from dask_dml._utils.compat.scheduler import set_worker_status
from dask_dml._utils.party_names import FEDERATIONS_KEY, party_worker_addresses


@dataclass(slots=True)
class WatchedWorker:
    """The fault monitor's record of a worker that at least one running fit may use."""

    state: WorkerState
    # The last times, by the monotonic clock, at which the worker accepted tasks, and at which it
    # either accepted tasks or was executing one.
    last_running_s: float = field(default_factory=time.monotonic)
    last_active_s: float = field(default_factory=time.monotonic)
    is_condemned: bool = False  # whether the monitor is removing it because it is failing
    is_leaking: bool = False  # whether it is being restarted for memory that it has leaked
    gauge: MemoryGauge = field(default_factory=MemoryGauge)
    heard_s: float = 0.0  # time of the last heartbeat by the scheduler's clock
    memory_fraction: float = 0.0  # how much of its memory limit was in use at that time
    # The kinds of task (`task_kind_of`) that this worker has completed. It has already imported
    # the code for these.
    known_kinds: set[str] = field(default_factory=set)
    # Whether it has finished a task that no worker had finished before, and not just lost work.
    has_progressed: bool = False
    has_served_others: bool = False  # whether it has finished a task that is not ours
    has_notice: bool = False  # whether the cloud has announced that the machine will be preempted
    # Whether the monitor has paused the worker. This is False if the worker has paused itself
    # because its memory is full.
    is_paused_by_us: bool = False
    is_closing: bool = False  # whether the worker has told the scheduler that it is closing
    # If the worker is removed deliberately, a `FaultEvent` is published with these two values as
    # its `kind` and `evidence`.
    reason: tuple[str, str] = ("worker-left", "retired on request")
    # The "monitor-failed" events from our plugins on this worker and its nanny. They are kept so
    # that fits which start later are told about them too.
    failures: list[dict[str, Any]] = field(default_factory=list)

    def is_departure_planned(self, *, is_expected: bool) -> bool:
        """Correct Dask's view of a removal: a preemption is planned, and an eviction is not."""
        is_failing = self.is_condemned and not self.is_leaking
        return self.has_notice or (is_expected and not is_failing)

    def mark_running(self, now_s: float) -> None:
        """Note that the worker accepts tasks."""
        self.last_running_s = now_s
        self.last_active_s = now_s


class WatchedWorkers:
    """The workers that a running fit may use. They are the ones that `detector` assesses."""

    def __init__(self, scheduler: Scheduler, runs: WatchedRuns) -> None:
        self._scheduler = scheduler
        self._runs = runs
        self.by_address: dict[str, WatchedWorker] = {}
        self.detector = FailureDetector(
            FaultPolicy(),
            is_starting=self._is_starting,
            is_replaceable=self._is_replaceable,
            is_shared=self.is_shared,
        )

    def add(self, worker: str) -> None:
        """Begin to watch one of the scheduler's workers."""
        self.by_address[worker] = WatchedWorker(self._scheduler.workers[worker])
        self.clear_verdicts(worker)

    def remove(self, worker: str) -> WatchedWorker | None:
        """Forget a worker that has left. Return its record, or None if it was not watched."""
        self.detector.remove_worker(worker)
        return self.by_address.pop(worker, None)

    @property
    def unavailable(self) -> list[str]:
        """The workers that fits must not use."""
        return sorted(self.detector.suspects | self.detector.draining)

    def clear_verdicts(self, worker: str) -> None:
        """Make the detector treat a worker as new, and so as neither suspect nor draining."""
        self.detector.add_worker(worker, time.monotonic())

    def pause(self, worker: str) -> None:
        """Stop Dask from assigning tasks to a worker. The worker itself is not notified."""
        state = self._scheduler.workers.get(worker)
        if state is not None and state.status == Status.running:
            self.by_address[worker].is_paused_by_us = True
            set_worker_status(self._scheduler, state, "paused")

    def resume(self, worker: str, status: str = "running") -> None:
        """Undo `pause`. ``status`` is the worker's actual status, "running" or "paused"."""
        watched = self.by_address[worker]
        state = self._scheduler.workers.get(worker)
        if watched.is_paused_by_us and state is not None and state.status == Status.paused:
            set_worker_status(self._scheduler, state, status)
        watched.is_paused_by_us = False

    def resume_all(self) -> None:
        """Undo every `pause`."""
        for worker in self.by_address:
            self.resume(worker)

    def is_shared(self, worker: str) -> bool:
        """Whether a worker has actors, or tasks that no client with a run needs."""
        state = self._scheduler.workers.get(worker)
        return state is not None and is_shared(self._scheduler, state, self._runs.list_callers())

    def _is_starting(self, worker: str) -> bool:
        """Whether a worker may be busy importing modules.

        We assume so if the worker has not yet finished any task of a fit, or if it is assigned a
        kind of task that it has not finished before.
        """
        known_kinds = self.by_address[worker].known_kinds
        tasks = self._scheduler.workers[worker].processing
        assigned_kinds = {task_kind_of(task.key) for task in tasks if is_dml_key(task.key)}
        return not (known_kinds and assigned_kinds <= known_kinds)

    def _is_replaceable(self, worker: str, others: Set[str]) -> bool:
        """Whether each run and each party that may use a worker has a running one in ``others``."""
        scheduler = self._scheduler
        states = scheduler.workers.values()
        groups = [
            [state.address for state in states if run.restriction.allows(state)]
            for run in self._runs.by_id.values()
        ]
        for parties in scheduler.get_metadata([FEDERATIONS_KEY], default={}).values():
            identities = {state.address: state.identity() for state in states}
            groups += [party_worker_addresses(party, identities) for party in parties]
        substitutes = others & {state.address for state in scheduler.running}
        return not any(worker in group and substitutes.isdisjoint(group) for group in groups)
