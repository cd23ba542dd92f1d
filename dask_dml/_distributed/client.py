"""Helpers to get the current Dask client and to wait for its cluster with a timeout.

The helpers run coroutines in the client's event loop instead of using the client's blocking
methods. An exception raised by a blocking method creates a reference cycle of stack frames, which
keeps the futures in those frames, and hence their data, alive until the garbage collector runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Coroutine, Iterator
from concurrent.futures import CancelledError
from concurrent.futures import Future as ThreadFuture
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, TypeVar

from distributed import Client, Future, default_client, get_worker, wait

T = TypeVar("T")

# Exceptions raised when the scheduler rejects plugins, lacks a package or is unreachable, or when
# the client is closed.
SCHEDULER_ERRORS = (ImportError, AttributeError, ValueError, TypeError, RuntimeError, OSError)
# Interval at which the client batches outgoing messages, in seconds. Dask's default is 0.01.
_BATCH_INTERVAL_S = 0.001


@contextmanager
def shorten_batch_interval(client: Client) -> Iterator[None]:
    """Shorten the client's message batching interval, which adds latency to every round."""
    stream: Any = client.scheduler_comm
    original_s = stream.interval
    stream.interval = min(original_s, _BATCH_INTERVAL_S)
    try:
        yield
    finally:
        # If several fits share the client, the one that changed the interval restores it.
        if original_s > _BATCH_INTERVAL_S:
            stream.interval = original_s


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

    Otherwise the import would happen during unpickling and block the scheduler's event loop for
    seconds. When this is called from the client's event loop, the result must be awaited.
    """
    return client.run_on_scheduler(asyncio.to_thread, import_module, module)


def in_loop(client: Client, coroutine: Coroutine[Any, Any, T]) -> ThreadFuture[T]:
    """Schedule a coroutine on the client's event loop and return its future."""
    loop: Any = client.loop
    return asyncio.run_coroutine_threadsafe(coroutine, loop.asyncio_loop)


def is_connected(client: Client) -> bool:
    """Whether a client is connected to a scheduler."""
    return bool(client.status == "running")


def require_connection(client: Client) -> None:
    """Raise an error if the client is disconnected, since Dask would otherwise wait forever."""
    if not is_connected(client):
        raise ConnectionError(f"Client is {client.status}, and has no connection to a scheduler")


async def wait_in_loop(
    client: Client, futures: Collection[Future[Any]], timeout_s: float | None = None
) -> None:
    """Await futures in the client's event loop. Raises the same errors as `distributed.wait`."""
    # `wait` uses the default client, which may be connected to a different cluster.
    with client.as_current():
        waiting = wait(list(futures), timeout=timeout_s)
    await waiting


def wait_for_futures(client: Client, futures: Collection[Future[Any]], timeout_s: float) -> None:
    """Wait until the futures have finished, failed or been cancelled, or the timeout expires."""

    async def wait_quietly() -> None:
        with suppress(TimeoutError, CancelledError):
            await wait_in_loop(client, futures, timeout_s)

    if futures:
        in_loop(client, wait_quietly()).result()
