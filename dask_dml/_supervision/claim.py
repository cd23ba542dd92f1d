"""Tells a cluster that a job is running, even while Dask can see no tasks of it."""

from __future__ import annotations

import functools
import logging
import math
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from types import MethodType
from typing import Any

from distributed import Client, Future, Scheduler, SchedulerPlugin
from tornado.ioloop import PeriodicCallback

from dask_dml._compat.distributed import keep_planned_workers, monotonic
from dask_dml._supervision.client import (
    SCHEDULER_ERRORS,
    SilentSchedulerError,
    require_synchronous,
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
    key = (f"{KEEPALIVE_PREFIX}{uuid.uuid4().hex[:12]}", 0)
    no_op = int  # A builtin can be unpickled without this package.
    submit = partial(client.submit, no_op, key=key, resources={UNAVAILABLE_RESOURCE: 1}, pure=False)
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
    An explicit ``scale()`` is obeyed. If the client owns the cluster, workers that were closed for
    other reasons are restarted, up to the size set by the user's last ``scale()`` or ``adapt()``.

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
    """Install a `Claim`, named after the keepalive task ``key``, if the scheduler allows it."""
    claim_class = _claim_class()
    name, _ = key
    try:
        client.register_plugin(claim_class(key, n_threads, age_s), name=name)
    except SilentSchedulerError:
        raise
    except SCHEDULER_ERRORS as error:
        logger.info("an adaptive cluster may close workers during the fit: %r", error)


@functools.cache
def _claim_class() -> Callable[[tuple[str, int], int, float], SchedulerPlugin]:
    """Return the class of the scheduler plugin that tells adaptive clusters about a job.

    A class defined inside a function is pickled by value, so the scheduler does not need dask_dml.
    """

    def list_claims(scheduler: Scheduler) -> list[Any]:
        plugins = scheduler.plugins.items()
        return [plugin for name, plugin in plugins if name.startswith(KEEPALIVE_PREFIX)]

    def adaptive_target(scheduler: Scheduler, target_duration: float | None = None) -> int:
        """Raise Dask's target to the present number of workers, or to what all jobs ask for."""
        dask_target = type(scheduler).adaptive_target(scheduler, target_duration)
        claimed = sum(claim.count_workers() for claim in list_claims(scheduler))
        return max(dask_target, len(scheduler.workers), math.ceil(claimed))

    class Claim(SchedulerPlugin):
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
            # Most clusters call the handler, but dask-gateway calls the method.
            vars(scheduler)["adaptive_target"] = MethodType(adaptive_target, scheduler)
            scheduler.handlers["adaptive_target"] = scheduler.adaptive_target
            self.renewal = PeriodicCallback(self.renew_keepalives, 1e3 * _RENEWAL_S)
            self.renewal.start()

        def renew_keepalives(self) -> None:
            """Make the keepalive tasks look new, so that Dask's no-workers-timeout spares them."""
            scheduler = self.scheduler
            if not scheduler.no_workers_timeout:
                return
            for task in list(scheduler.unrunnable):
                if UNAVAILABLE_RESOURCE in (task.resource_restrictions or ()):
                    del scheduler.unrunnable[task]  # Dask expects the oldest task first.
                    scheduler.unrunnable[task] = monotonic()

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
            if not list_claims(scheduler):  # The last claim restores Dask's own method.
                del vars(scheduler)["adaptive_target"]
                scheduler.handlers["adaptive_target"] = scheduler.adaptive_target

    return Claim
