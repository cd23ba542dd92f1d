"""Waiting for workers, when none can accept a task."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import dask

from dask_dml._supervision.claim import submit_keepalive
from dask_dml.errors import NoWorkersError

logger = logging.getLogger(__name__)

# Default number of seconds to wait for workers; FaultPolicy(wait_for_workers_s=...) overrides it.
WORKER_WAIT_S = 300.0
_POLL_S = 0.1
# When all workers are paused, the error message suggests a memory_limit at which they would use
# this fraction of their memory. That is well below the 80 % at which Dask pauses a worker.
_TARGET_MEMORY_FRACTION = 0.5


class Shortage(NamedTuple):
    """The reason why no worker can accept a task, with advice for the user.

    ``kind`` is the event type to report, such as "workers-paused"; see `fault_events.KINDS`.
    """

    kind: str
    reason: str
    advice: str


def detect_shortage(
    workers: Mapping[str, Mapping[str, Any]], scheduler: str, data_bytes: float = 0.0
) -> Shortage | None:
    """Return the reason why no worker can accept a task, or None if at least one can.

    ``workers`` is the result of `fetch_workers`, ``scheduler`` is the address to show in the
    message, and ``data_bytes`` is the total size of the data that the workers must hold.
    """
    if not workers:
        advice = "start some (cluster.scale(2))"
        return Shortage("workers-awaited", f"the cluster at {scheduler} has no workers", advice)
    for worker in workers.values():
        # A paused worker may resume when a running task finishes and frees its memory.
        running = worker.get("metrics", {}).get("task_counts", {}).get("executing", 0)
        if running or worker.get("status") != "paused":
            return None
    limits = [int(worker["memory_limit"] or 0) for worker in workers.values()]
    used = [int(worker.get("metrics", {}).get("memory", 0)) for worker in workers.values()]
    pause_fraction = float(dask.config.get("distributed.worker.memory.pause", 0.8) or 1.0)
    needed = (max(used) + data_bytes / len(workers)) / _TARGET_MEMORY_FRACTION
    return Shortage(
        "workers-paused",
        f"all {len(workers)} workers of the cluster at {scheduler} are paused by Dask, as they "
        f"take more than {pause_fraction:.0%} of their memory limit: {_megabytes(max(used))} of "
        f"{_megabytes(min(limits))}",
        f"start workers with memory_limit={_megabytes(needed)!r} or more each, or free memory",
    )


def _megabytes(nbytes: float) -> str:
    return f"{nbytes / 1e6:.0f} MB"


def wait_for_workers(
    client: Any, detect: Callable[[], Shortage | None], limit_s: float = WORKER_WAIT_S
) -> None:
    """Wait until a worker can accept tasks, and log the reason for waiting.

    ``detect`` is polled until it returns None. Raises NoWorkersError after ``limit_s`` seconds.
    """
    shortage = detect()
    if shortage is None:
        return
    end_s, logged = time.monotonic() + limit_s, ""
    keepalive = submit_keepalive(client)
    try:
        while shortage is not None:
            if shortage.kind != logged:
                logged = shortage.kind
                logger.warning(
                    "%s. Waiting for at most %g s: %s", shortage.reason, limit_s, shortage.advice
                )
            if time.monotonic() > end_s:
                raise NoWorkersError(
                    f"{shortage.reason}, and it has been so for {limit_s:g} s "
                    f"(FaultPolicy(wait_for_workers_s=...)): {shortage.advice}"
                )
            time.sleep(_POLL_S)
            shortage = detect()
    finally:
        keepalive.release()
    logger.warning("Workers are available: continuing")
