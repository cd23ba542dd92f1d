"""Tells a cluster that a job is running, even while Dask can see no tasks of it."""

from __future__ import annotations

import logging
import math
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from typing import Any

from distributed import Client, Future, Scheduler, SchedulerPlugin
from tornado.ioloop import PeriodicCallback

from dask_dml._faults.client import (
    SCHEDULER_ERRORS,
    SilentSchedulerError,
    require_synchronous,
)
from dask_dml._faults.cluster_upkeep import keep_planned_workers
from dask_dml._faults.python_versions import check_scheduler_python
from dask_dml._utils.compat.scheduler import (
    raise_adaptive_target,
    renew_unrunnable,
    restore_adaptive_target,
)

logger = logging.getLogger(__name__)

# Key prefix of the keep-alive tasks, which signal to the cluster that a job is running.
KEEPALIVE_PREFIX = "dml-under-way-"
# No worker provides this Dask resource, so a task that requires it stays pending forever.
UNAVAILABLE_RESOURCE = "dml-nowhere"
# The number of workers that a job asks for doubles at this interval, in seconds. A short job thus
# starts no machines that would arrive after its end.
_DOUBLING_S = 2.0
_RENEWAL_S = 0.25


def submit_keepalive(client: Client) -> Future[Any]:
    """Submit a keep-alive task that no worker can run, to signal that a job is running.

    A cluster with a pending task does not count as idle, and an adaptive cluster starts its first
    worker for it. The task disappears when its future is released or its client disconnects.
    """
    require_synchronous(client)
    check_scheduler_python(client)
    key = (f"{KEEPALIVE_PREFIX}{uuid.uuid4().hex[:12]}", 0)
    submit = partial(client.submit, int, key=key, resources={UNAVAILABLE_RESOURCE: 1}, pure=False)
    # An empty context ignores the caller's dask.annotate.
    future: Future[Any] = Context().run(submit)
    return future


@contextmanager
def claim_cluster(client: Client, n_threads: int = 0, age_s: float = 0.0) -> Iterator[Future[Any]]:
    """Ask a cluster for workers, and keep them until the job ends or its client disconnects.

    - ``n_threads``: how many threads the job can keep busy without Dask seeing it.
    - ``age_s``: for how many seconds the job has been running.

    This submits and yields a keepalive task that no worker can run. While it is pending, the
    cluster is not idle, and an adaptive cluster does not shrink, but grows towards ``n_threads``.
    If the client owns the cluster, lost workers are restarted, up to the size set by the user's
    last ``scale()`` or ``adapt()``.

    Raises `ClusterError` if called from the event loop of an asynchronous client.
    """
    task = submit_keepalive(client)
    try:
        _register_claim(client, task.key, n_threads, age_s)
        with keep_planned_workers(client):
            yield task
    finally:
        task.release()


def _register_claim(client: Client, key: Any, n_threads: int, age_s: float) -> None:
    """Install a `WorkerDemand`, named after the keepalive task ``key``, if plugins are allowed."""
    name, _ = key
    try:
        client.register_plugin(WorkerDemand(key, n_threads, age_s), name=name)
    except SilentSchedulerError:
        raise
    except SCHEDULER_ERRORS as error:
        logger.info("an adaptive cluster may close workers during the fit: %r", error)


class WorkerDemand(SchedulerPlugin):
    """Raises the scheduler's adaptive target, until the keepalive task ``key`` is released.

    Dask derives that target from its tasks, and so cannot see work that goes by RPC.
    """

    idempotent = True

    def __init__(self, key: tuple[str, int], n_threads: int, age_s: float) -> None:
        self.key = key
        self.n_threads = n_threads
        self.age_s = age_s

    async def start(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.started_s = time.monotonic() - self.age_s
        raise_adaptive_target(scheduler, _count_wanted_workers)
        renew = partial(renew_unrunnable, scheduler, UNAVAILABLE_RESOURCE)
        self.renewal = PeriodicCallback(renew, 1e3 * _RENEWAL_S)
        self.renewal.start()

    async def close(self) -> None:
        self.renewal.stop()

    def count_workers(self) -> float:
        """Return how many workers the job asks for now.

        The number doubles every `_DOUBLING_S` seconds, up to as many as the job can keep busy.
        """
        n_workers = len(self.scheduler.workers)
        if not (n_workers and self.n_threads):
            return 0.0  # The keepalive task brings the first worker, which shows their size.
        # Divide the threads that the job can use by the mean number of threads per worker.
        n_usable_workers = self.n_threads * n_workers / self.scheduler.total_nthreads
        n_doublings = (time.monotonic() - self.started_s) // _DOUBLING_S
        # This is min(n_usable_workers, 2**n_doublings), without an overflow.
        if n_doublings >= math.log2(n_usable_workers):
            return n_usable_workers
        return math.exp2(n_doublings)

    def transition(self, key: Any, start: str, finish: str, *args: Any, **kwargs: Any) -> None:
        """Uninstall the claim once its keepalive task is gone."""
        if finish != "forgotten" or key != self.key:
            return
        scheduler = self.scheduler
        self.renewal.stop()
        plugin_name = self.key[0]
        del scheduler.plugins[plugin_name]
        if not _list_demands(scheduler):
            restore_adaptive_target(scheduler)


def _list_demands(scheduler: Scheduler) -> list[WorkerDemand]:
    return [plugin for plugin in scheduler.plugins.values() if isinstance(plugin, WorkerDemand)]


def _count_wanted_workers(scheduler: Scheduler) -> int:
    """Return what all jobs ask for, but at least the present number of workers."""
    n_demanded = sum(demand.count_workers() for demand in _list_demands(scheduler))
    return max(len(scheduler.workers), math.ceil(n_demanded))
