"""Helpers for a Dask client: they find it, and wait for its cluster with a time limit.

They run coroutines in the client's event loop, in place of the client's own blocking calls. An
exception of a blocking call stays alive in a cycle of frames, together with the futures in those
frames, so data would stay on the cluster until the garbage collector runs.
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

# Errors of a scheduler that accepts no plugin, lacks a package or is gone, and of a closed client.
REFUSALS = (ImportError, AttributeError, ValueError, TypeError, RuntimeError, OSError)
# Seconds for which a client collects messages before it sends them. Dask's default is 0.01.
_COLLECT_S = 0.001


@contextmanager
def sending_promptly(client: Client) -> Iterator[None]:
    """Let a client send its messages sooner, since each round waits for a few of them."""
    stream: Any = client.scheduler_comm
    usual_s = stream.interval
    stream.interval = min(usual_s, _COLLECT_S)
    try:
        yield
    finally:
        # If several fits share the client, the one that changed the interval restores it.
        if usual_s > _COLLECT_S:
            stream.interval = usual_s


def current_client() -> Client | None:
    """Return the client that Dask uses by default, if there is one."""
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
    """Return the folder of the worker that runs this task; an empty path outside of tasks."""
    return Path(get_worker().local_directory) if is_in_task() else Path()


def import_on_scheduler(client: Client, module: str) -> Any:
    """Import a module in a thread of the scheduler.

    Otherwise unpickling what needs it blocks the scheduler's event loop for seconds. In the
    client's own event loop, the result has to be awaited.
    """
    return client.run_on_scheduler(asyncio.to_thread, import_module, module)


def in_loop(client: Client, coroutine: Coroutine[Any, Any, T]) -> ThreadFuture[T]:
    """Start a coroutine in the client's loop."""
    loop: Any = client.loop
    return asyncio.run_coroutine_threadsafe(coroutine, loop.asyncio_loop)


def is_connected(client: Client) -> bool:
    """Whether a client is connected to a scheduler."""
    return bool(client.status == "running")


def require_connection(client: Client) -> None:
    """Raise an error if a client is not connected; Dask would wait for a scheduler forever."""
    if not is_connected(client):
        raise ConnectionError(f"Client is {client.status}, and has no connection to a scheduler")


async def wait_in_loop(
    client: Client, futures: Collection[Future[Any]], timeout_s: float | None = None
) -> None:
    """Wait for futures of a client, in its loop; see `distributed.wait` for the exceptions."""
    # Dask would wait by the default client, which may be one of another cluster.
    with client.as_current():
        waiting = wait(list(futures), timeout=timeout_s)
    await waiting


def settle(client: Client, futures: Collection[Future[Any]], timeout_s: float) -> None:
    """Wait until futures finish, fail or are cancelled, or until the time is over."""

    async def wait_for_futures() -> None:
        with suppress(TimeoutError, CancelledError):
            await wait_in_loop(client, futures, timeout_s)

    if futures:
        in_loop(client, wait_for_futures()).result()
