"""Keeps functions away from processes that have another minor version of Python.

Lambdas and nested functions are pickled as bytecode, which crashes such a process. So the versions
come from what Dask's processes tell each other when they connect, and no worker is asked to run
anything. A call is refused at its start. The fault monitor sets aside workers that join later.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress

from distributed import Client, Scheduler

from dask_dml._utils.compat.distributed import (
    WorkerState,
    address_of,
    fetch_worker_pythons,
    fetch_workers,
    get_scheduler_python,
    is_connected,
    run_via_scheduler,
)
from dask_dml._utils.compat.scheduler import set_worker_status
from dask_dml.errors import WorkerPackageError

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
# The scheduler's status of a worker that is set aside. Dask gives it no tasks, and never sets it.
SET_ASIDE = "stopped"


class SetAsideWorkers:
    """Keeps all tasks from the workers with another Python, as a part of the fault monitor."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self.statuses: dict[str, str] = {}  # the status that each has last reported

    def add(self, worker: WorkerState) -> None:
        """Set a worker aside. Call this again whenever it reports a new status."""
        if worker.status.name != SET_ASIDE:
            self.statuses[worker.address] = worker.status.name
            set_worker_status(self._scheduler, worker, SET_ASIDE)

    def release_all(self) -> None:
        """Give the workers their own statuses again."""
        scheduler = self._scheduler
        for worker in self.statuses.keys() & scheduler.workers.keys():
            set_worker_status(scheduler, scheduler.workers[worker], self.statuses.pop(worker))


def make_python_error(pythons: Mapping[str, str]) -> WorkerPackageError:
    """Return the error for workers with another Python, given their versions by address."""
    worker, python = min(pythons.items())
    others = f" (one of {len(pythons)} that differ)" if len(pythons) > 1 else ""
    return _make_error(f"worker {worker}{others}", python)


def _make_error(process: str, python: str) -> WorkerPackageError:
    return WorkerPackageError(
        f"{process} has Python {python}, but the client has Python {PYTHON}, whose functions would "
        "crash it: use the same minor version for the client, the scheduler and all workers"
    )


def check_scheduler_python(client: Client) -> None:
    """Raise `WorkerPackageError` if the scheduler has another Python. This sends no request."""
    python = get_scheduler_python(client)
    if python is not None and python != PYTHON:
        raise _make_error(f"the scheduler at {address_of(client)}", python)


def check_cluster_python(client: Client) -> None:
    """Raise `WorkerPackageError` if the scheduler or a worker has another Python.

    Workers that are set aside do no harm, as long as the cluster has others.
    """
    check_scheduler_python(client)
    if not is_connected(client):
        return  # The caller's next request reports that.
    pythons = client.sync(fetch_worker_pythons, client)
    differing = {worker: python for worker, python in pythons.items() if python != PYTHON}
    if not differing:
        return
    in_use = {
        worker for worker, info in fetch_workers(client).items() if info["status"] != SET_ASIDE
    }
    if not in_use or in_use & differing.keys():
        raise make_python_error(differing)


async def tell_workers(
    client: Client, function: Callable[..., object], limit_s: float
) -> list[object]:
    """Run a function on all workers that have this Python, and return their replies.

    Failures are ignored. There are no replies at all if one takes more than ``limit_s``.
    """
    with suppress(OSError, RuntimeError):  # raised if the cluster is closing
        check_scheduler_python(client)
        async with asyncio.timeout(limit_s):
            pythons = await fetch_worker_pythons(client)
            workers = [worker for worker, python in pythons.items() if python == PYTHON]
            requests = (run_via_scheduler(client, worker, function) for worker in workers)
            replies = await asyncio.gather(*requests)
            return [reply for reply in replies if not isinstance(reply, Exception)]
    return []
