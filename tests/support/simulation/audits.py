"""The package's own `AuditSchedule` and `Auditor`, on a simulated cluster."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from dask_dml._distributed.audit import tasks as audit_tasks
from dask_dml._engine.audit.auditor import DRIVER, Auditor, RerunFunction, RerunRequest
from dask_dml._engine.audit.receipts import Receipt, ReceiptRequest
from dask_dml._engine.audit.rerun import Computation, Rerun, Sources
from dask_dml._engine.audit.schedule import AuditSchedule, Entry
from dask_dml._engine.query import Query
from support.simulation.cluster import SimulatedCluster
from support.simulation.machines import RERUNS, Process, Task, TaskKey

_KIND = "sum"


@dataclass
class _OpenRequest:
    computations: Sequence[Computation]
    untried: list[str]
    started_s: dict[Task, float] = field(default_factory=dict)
    reruns: Sequence[Rerun] = ()


class SimulatedWorkers:
    """Does on the virtual clock what `AuditTasks` does. Repeats within a task take no time."""

    def __init__(self, cluster: SimulatedCluster, sources: Sources) -> None:
        self.cluster = cluster
        self.sources = sources
        self.fetched: dict[TaskKey, Sequence[Rerun]] = {}
        self._clock = cluster.clock
        self._serial = count()
        self._usual_workers = len(cluster.running)

    def list_workers(self, block: int) -> Sequence[str]:
        return sorted(self.list_responsive())

    def await_workers(self, block: int, n_workers: int) -> None:
        deadline_s = self._clock.now_s + audit_tasks._RETURN_S
        n_expected = min(n_workers, self._usual_workers)
        while len(self.list_responsive()) < n_expected and self._clock.now_s < deadline_s:
            self._clock.play(self._clock.now_s + audit_tasks._TASKS_S)
        n_present = len(self.list_responsive())
        if n_present < n_expected or n_present > self._usual_workers:
            self._usual_workers = n_present

    def list_responsive(self) -> set[str]:
        return set(self.cluster.running) - self.cluster.unavailable

    def run(
        self, function: RerunFunction, requests: Sequence[RerunRequest]
    ) -> Sequence[Sequence[Rerun]]:
        opened = [
            _OpenRequest(request.computations, [*request.workers[: audit_tasks._MAX_WORKERS]])
            for request in requests
        ]
        durations_s: list[float] = []
        limit_s = audit_tasks._FIRST_RESULT_S + audit_tasks._LATE_FACTOR * self._clock.now_s
        while True:
            responsive = self.list_responsive()
            for request in opened:
                durations_s += self._collect(request, responsive)
            if durations_s:
                limit_s = audit_tasks._LATE_S + audit_tasks._LATE_FACTOR * max(durations_s)
            for request in opened:
                self._ask_next(function, request, responsive, limit_s)
            if not any(request.started_s for request in opened):
                return [request.reruns for request in opened]
            self._clock.play(self._clock.now_s + audit_tasks._TASKS_S)

    def _collect(self, request: _OpenRequest, responsive: set[str]) -> list[float]:
        """Take a request's result and return its duration, or drop its hopeless tasks."""
        for task, started_s in [*request.started_s.items()]:
            if task.key in self.fetched:
                request.reruns = self.fetched.pop(task.key)
                self._close(request)
                return [self._clock.now_s - started_s]
            if task.planned not in responsive:
                del request.started_s[task]
                self.cluster.cancel([task.key])
        return []

    def _ask_next(
        self, function: RerunFunction, request: _OpenRequest, responsive: set[str], limit_s: float
    ) -> None:
        def rerun_on(worker: str) -> list[Rerun]:
            return function(request.computations, self.sources, len(self.sources), worker)

        def compute(process: Process, task: Task) -> list[Rerun]:
            return rerun_on(process.address)

        def measure_wait_s() -> float:
            return self._clock.now_s - max(request.started_s.values(), default=-math.inf)

        while request.untried and measure_wait_s() > limit_s:
            worker = request.untried.pop(0)
            if worker == DRIVER:
                request.reruns = rerun_on(DRIVER)
            elif worker in responsive:
                blocks = tuple(computation.block for computation in request.computations)
                task = Task((RERUNS, next(self._serial), 0), blocks, worker, compute)
                request.started_s[task] = self._clock.now_s
                self.cluster.submit(task)
        if measure_wait_s() > limit_s + audit_tasks._PATIENCE_S:
            self._close(request)

    def _close(self, request: _OpenRequest) -> None:
        self.cluster.cancel([task.key for task in request.started_s])
        request.started_s.clear()
        request.untried.clear()


class SimulatedAudits:
    """Does for one attempt at a fit what `AuditedExecutor` does."""

    def __init__(self, workers: SimulatedWorkers, fraction: float, rng: random.Random) -> None:
        self.schedule = AuditSchedule(fraction, rng)
        self.auditor = Auditor(
            workers,
            [block.X.nbytes for block in workers.sources.values()],
            sees_every_answer=fraction == 1.0,
            has_excluded_workers=bool(workers.cluster.excluded),
        )
        self._workers = workers
        self._is_on = fraction > 0.0

    def request_receipts(self) -> ReceiptRequest:
        blocks = range(len(self._workers.sources))
        return self.schedule.request_receipts(_KIND, blocks, len(self._workers.cluster.allowed))

    def audit_due(
        self, query: Query[Any], round: int, request: ReceiptRequest, receipts: Sequence[Receipt]
    ) -> None:
        entries = [Entry(each, Computation(query, each.block, ()), round) for each in receipts]
        if due := self.schedule.select_due(_KIND, request, entries, is_total_plausible=True):
            self.auditor.audit(due, self._take_waiting)

    def audit_last(self) -> None:
        if self._is_on:
            self.auditor.audit(self._take_waiting(), self._take_waiting)

    def _take_waiting(self) -> list[Entry]:
        return self.schedule.take_waiting(self._workers.list_responsive())
