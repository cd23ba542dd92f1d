"""Tells a cluster that a job is running, even while Dask can see no tasks of it."""

from __future__ import annotations

import functools
import logging
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from typing import Any

from distributed import Client, Future, SchedulerPlugin

from dask_dml._compat.distributed import (
    keep_planned_workers,
)
from dask_dml._supervision.client import (
    SCHEDULER_ERRORS,
    require_synchronous,
)

logger = logging.getLogger(__name__)

# Key prefix of the keep-alive tasks, which signal to the cluster that a job is running.
KEEPALIVE_PREFIX = "dml-under-way-"
# No worker provides this Dask resource, so a task that requires it stays pending forever.
UNAVAILABLE_RESOURCE = "dml-nowhere"


def submit_keepalive(client: Any) -> Any:
    """Submit a keep-alive task that no worker can run, to signal that a job is running.

    A cluster with a pending task does not count as idle, and an adaptive cluster starts its first
    worker for it. The task disappears when its future is released or its client disconnects.
    """
    require_synchronous(client)
    key = (f"{KEEPALIVE_PREFIX}{uuid.uuid4().hex[:12]}", 0)
    submit = partial(client.submit, int, key=key, resources={UNAVAILABLE_RESOURCE: 1}, pure=False)
    return Context().run(submit)  # An empty context ignores the caller's dask.annotate.


@contextmanager
def claim_cluster(client: Client) -> Iterator[Future[Any]]:
    """Keep a cluster from scaling down until the job ends or its client disconnects.

    This submits and yields a keepalive task that no worker can run. The task makes the cluster look
    busy, so an adaptive cluster requests a worker. While the task is pending, a scheduler plugin
    stops adaptive clusters from closing workers. If the client owns the cluster, workers that were
    closed anyway are restarted, up to the size set by the user's last ``scale()`` or ``adapt()``.

    Raises `ClusterError` if called from the event loop of an asynchronous client.
    """
    task = submit_keepalive(client)
    try:
        client.register_plugin(_keep_workers_class()(), name=task.key[0])
    except SCHEDULER_ERRORS as error:
        logger.info("an adaptive cluster may close workers during the fit: %r", error)
    try:
        with keep_planned_workers(client):
            yield task
    finally:
        task.release()


@functools.cache
def _keep_workers_class() -> type[SchedulerPlugin]:
    """Return the class of the scheduler plugin that prevents scaling down.

    A class defined inside a function is pickled by value, so the scheduler does not need dask_dml.
    """

    class KeepWorkers(SchedulerPlugin):
        """Stops adaptive clusters from closing workers, until the keepalive task is released.

        The plugin is registered under the name of that task.
        """

        idempotent = True

        async def start(self, scheduler: Any) -> None:
            self.scheduler = scheduler

        def valid_workers_downscaling(self, scheduler: Any, workers: list[Any]) -> list[Any]:
            return []

        def transition(self, key: Any, start: str, finish: str, *args: Any, **kwargs: Any) -> None:
            is_forgotten = finish == "forgotten" and type(key) is tuple
            if is_forgotten and str(key[0]).startswith(KEEPALIVE_PREFIX):
                self.scheduler.plugins.pop(key[0], None)

    return KeepWorkers
