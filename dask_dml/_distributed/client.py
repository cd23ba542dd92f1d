"""Helpers to get the current Dask client and to wait for its cluster with a timeout.

The helpers run coroutines in the client's event loop instead of using the client's blocking
methods. An exception raised by a blocking method creates a reference cycle of stack frames, which
keeps the futures in those frames, and hence their data, alive until the garbage collector runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from concurrent.futures import CancelledError
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, TypeVar

from distributed import Client, Future, default_client, get_worker, wait

from dask_dml._compat.distributed import in_loop, is_connected, using_client

T = TypeVar("T")

# The exceptions that a call to the scheduler may raise. Possible causes are that the scheduler
# rejects plugins, lacks a package or is unreachable, or that the client is closed.
SCHEDULER_ERRORS = (ImportError, AttributeError, ValueError, TypeError, RuntimeError, OSError)


def current_client() -> Client | None:
    """Return Dask's default client, or None if there is none."""
    try:
        client: Client = default_client()
    except ValueError:
        return None
    return client


def is_in_task() -> bool:
    """Whether this code runs in a task of a Dask cluster."""
    try:
        get_worker()
    except ValueError:
        return False
    return True


def worker_folder() -> Path:
    """Return the local directory of the current worker, or an empty path outside a task."""
    return Path(get_worker().local_directory) if is_in_task() else Path()


def import_on_scheduler(client: Client, module: str) -> Any:
    """Import a module on the scheduler, in a background thread.

    Without this, the scheduler would import the module while unpickling a message, which blocks its
    event loop for seconds. If called from the client's event loop, the result must be awaited.
    """
    return client.run_on_scheduler(asyncio.to_thread, import_module, module)


def require_connection(client: Client) -> None:
    """Raise an error if the client is disconnected, since Dask would otherwise wait forever."""
    if not is_connected(client):
        raise ConnectionError(f"Client is {client.status}, and has no connection to a scheduler")


async def wait_in_loop(
    client: Client, futures: Collection[Future[Any]], timeout_s: float | None = None
) -> None:
    """Await futures in the client's event loop. Raises the same errors as `distributed.wait`."""
    # `wait` uses the default client, which may be connected to a different cluster.
    with using_client(client):
        waiting = wait(list(futures), timeout=timeout_s)
    await waiting


def wait_for_futures(client: Client, futures: Collection[Future[Any]], timeout_s: float) -> None:
    """Wait until the futures have finished, failed or been cancelled, or the timeout expires."""

    async def wait_quietly() -> None:
        with suppress(TimeoutError, CancelledError):
            await wait_in_loop(client, futures, timeout_s)

    if futures:
        in_loop(client, wait_quietly()).result()
