"""Waiting for workers, when none can accept a task."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from dask.utils import format_bytes
from distributed import Client

from dask_dml._faults.cluster_upkeep import keep_planned_workers
from dask_dml._faults.fault_events import FaultEvent, make_fault_event
from dask_dml._faults.python_versions import PYTHON, SET_ASIDE, check_cluster_python
from dask_dml._faults.worker_demand import submit_keepalive
from dask_dml._utils.compat.distributed import address_of, count_running_tasks, fetch_workers
from dask_dml._utils.worker_memory import RESIDENT_FRACTION, read_threshold
from dask_dml.errors import NoWorkersError

logger = logging.getLogger(__name__)

# Default number of seconds to wait for workers; FaultPolicy(wait_for_workers_s=...) overrides it.
WORKER_WAIT_S = 300.0
_POLL_S = 0.1
# Statuses of workers that may be given work. A worker paused for memory is expected to resume.
USABLE_STATUSES = ("init", "running", "paused")
OPEN_THE_PORT = "open that port in the firewall (`dask worker --worker-port` sets its number)"


class Shortage(NamedTuple):
    """The reason why no worker can accept a task, with advice for the user.

    ``kind`` is the event type to report, such as "workers-paused"; see `fault_events.KINDS`.
    """

    kind: str
    reason: str
    advice: str
    limit_s: float = math.inf  # the longest wait, if that is shorter than the policy's


def detect_shortage(
    workers: Mapping[str, Mapping[str, Any]], scheduler: str, data_bytes: float = 0.0
) -> Shortage | None:
    """Return the reason why no worker can accept a task, or None if at least one can.

    ``workers`` is the result of `fetch_workers`, ``scheduler`` is the address to show in the
    message, and ``data_bytes`` is the total size of the data that the workers must hold.
    """
    usable = [worker for worker in workers.values() if worker["status"] in USABLE_STATUSES]
    if not usable:
        reason = f"the cluster at {scheduler} has no workers"
        if any(worker["status"] == SET_ASIDE for worker in workers.values()):
            reason += f" with Python {PYTHON}"
        advice = "start some (cluster.scale(2)), or see why they do not (kubectl describe, squeue)"
        return Shortage("workers-awaited", reason, advice)
    for worker in usable:
        # A paused worker may resume when a running task finishes and frees its memory.
        if count_running_tasks(worker) or worker.get("status") != "paused":
            return None
    return _describe_paused(usable, scheduler, data_bytes)


def _describe_paused(
    workers: Sequence[Mapping[str, Any]], scheduler: str, data_bytes: float
) -> Shortage:
    """Say that all workers are paused, and what memory limit they would need."""
    limits_bytes = [int(worker["memory_limit"] or 0) for worker in workers]
    used_bytes = [int(worker.get("metrics", {}).get("memory", 0)) for worker in workers]
    pause_fraction = read_threshold("pause")
    needed_bytes = (max(used_bytes) + data_bytes / len(workers)) / RESIDENT_FRACTION
    return Shortage(
        "workers-paused",
        f"all {len(workers)} workers of the cluster at {scheduler} are paused by Dask, as they "
        f"take more than {pause_fraction:.0%} of their memory limit: "
        f"{format_bytes(max(used_bytes))} of {format_bytes(min(limits_bytes))}",
        "unless you can free memory, they are too small: start workers with "
        f"memory_limit={format_bytes(int(needed_bytes))!r} or more each",
    )


def fetch_shortage(client: Client) -> Shortage | None:
    """Ask the scheduler for its workers, check their Python, and apply `detect_shortage`."""
    workers = fetch_workers(client)
    if workers:
        check_cluster_python(client)
    return detect_shortage(workers, address_of(client))


class ShortageTimer:
    """Reports a shortage of workers when it begins, and raises an error if it lasts too long."""

    def __init__(self, limit_s: float, report: Callable[[FaultEvent], None]) -> None:
        self._limit_s = limit_s
        self._report = report
        self._deadline_s = math.inf
        self._reported_kind = ""
        self._reported_s = math.inf

    def update(self, shortage: Shortage | None) -> None:
        """Record the current shortage, or its end if None. Raise `NoWorkersError` on timeout."""
        if shortage is None:
            if self._reported_kind:
                logger.warning("Workers are available: continuing")
            self._deadline_s = math.inf
            self._reported_kind = ""
            return
        now_s = time.monotonic()
        # The deadline is set when a shortage begins, and stays even if its kind changes.
        self._deadline_s = min(self._deadline_s, now_s + self._limit_s)
        limit_s = min(self._limit_s, shortage.limit_s)
        if shortage.kind != self._reported_kind:
            self._reported_kind = shortage.kind
            self._reported_s = now_s
            action = f"waiting for at most {limit_s:g} s: {shortage.advice}"
            self._report(
                make_fault_event(shortage.kind, worker="", evidence=shortage.reason, action=action)
            )
        if now_s > min(self._deadline_s, self._reported_s + limit_s):
            setting = " (FaultPolicy(wait_for_workers_s=...))" if limit_s == self._limit_s else ""
            raise NoWorkersError(
                f"{shortage.reason}, and it has been so for {limit_s:g} s{setting}: "
                f"{shortage.advice}"
            )


def wait_for_workers(
    client: Client,
    detect: Callable[[], Shortage | None],
    limit_s: float,
    on_event: Callable[[FaultEvent], None] = lambda event: None,
) -> None:
    """Wait until a worker can accept tasks, and log the reason for waiting.

    ``detect`` is polled until it returns None. Raises NoWorkersError after ``limit_s`` seconds.
    """
    shortage = detect()
    if shortage is None:
        return

    def report(event: FaultEvent) -> None:
        sentence = event.action[0].upper() + event.action[1:]
        logger.warning("%s. %s", event.evidence, sentence)
        on_event(event)

    timer = ShortageTimer(limit_s, report)
    keepalive = submit_keepalive(client)
    try:
        with keep_planned_workers(client, limit_s):
            while shortage is not None:
                timer.update(shortage)
                time.sleep(_POLL_S)
                shortage = detect()
    finally:
        keepalive.release()
    timer.update(None)
