"""Helpers to get the current Dask client and to wait for its cluster with a timeout.

The helpers run coroutines in the client's event loop instead of using the client's blocking
methods. An exception raised by a blocking method creates a reference cycle of stack frames, which
keeps the futures in those frames, and hence their data, alive until the garbage collector runs.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from concurrent.futures import CancelledError
from concurrent.futures import Future as ThreadFuture
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from importlib import import_module
from typing import Any

from dask.base import get_scheduler
from distributed import Client, Future, default_client, get_client, get_worker, wait

from dask_dml._faults.python_versions import check_scheduler_python
from dask_dml._utils.compat.distributed import (
    address_of,
    call_scheduler,
    client_of,
    in_loop,
    is_any_client_current,
    is_connected,
    is_reconnecting,
    is_worker_process,
    using_client,
)
from dask_dml._utils.compat.stdlib import wait as wait_for_threads
from dask_dml._utils.context import set_within
from dask_dml.errors import ClusterError

logger = logging.getLogger(__name__)

# While a reply is awaited, the scheduler is pinged at this interval, in seconds.
_PING_S = 1.0
# A warning is logged once the scheduler has been silent for this many seconds.
_SILENT_S = 10.0

# The exceptions that a call to the scheduler may raise. Possible causes are that the scheduler
# rejects plugins, lacks a package or is unreachable, or that the client is closed.
SCHEDULER_ERRORS = (ImportError, AttributeError, ValueError, TypeError, RuntimeError, OSError)
ASYNCHRONOUS = (
    "this call needs a synchronous client: it waits for a cluster, which would block the event "
    "loop of an asynchronous one. Make the call in a thread, such as "
    "await asyncio.to_thread(model.fit, X, y), or use Client(..., asynchronous=False)"
)

_is_cluster_ignored = ContextVar("is_cluster_ignored", default=False)


class SilentSchedulerError(ClusterError):
    """The scheduler has stopped answering, although its connection is not closed."""


def current_client() -> Client | None:
    """Return Dask's default client, or None if there is none."""
    try:
        client: Client = default_client()
    except ValueError:
        return None
    return client


def ignoring_cluster() -> AbstractContextManager[None]:
    """Make `cluster_client` return None in this thread. Dask's own setting affects all threads."""
    return set_within(_is_cluster_ignored, True)


def cluster_client() -> Client | None:
    """Return the client that `dask.compute` would use now, or None if it would run locally.

    Unlike `current_client`, this respects ``dask.config.set(scheduler=...)``, and inside a task it
    returns the worker's own client. Raises ClusterError if it is called from the event loop of an
    asynchronous client.
    """
    if _is_cluster_ignored.get():
        return None
    try:
        scheduler = get_scheduler()
    except RuntimeError as error:
        if is_in_task():  # A worker that started after the client has inherited its configuration.
            return get_client()
        if current_client() is None:  # Dask's configuration asks for a client, as the error says.
            raise
        # Dask raises this error inside the event loop of an asynchronous client. We replace it with
        # one that tells the user what to do.
        raise ClusterError(ASYNCHRONOUS) from error
    return client_of(scheduler)


def is_in_task() -> bool:
    """Whether this code runs in a task of a Dask cluster."""
    try:
        get_worker()
    except ValueError:
        return False
    return True


def has_cluster() -> bool:
    """Whether this code runs in a client or a worker of a cluster, in any of their threads."""
    is_client = current_client() is not None or is_any_client_current()
    return is_client or is_in_task() or is_worker_process()


def import_on_scheduler(client: Client, module: str) -> Any:
    """Import a module on the scheduler, in a background thread.

    Without this, the scheduler would import the module while unpickling a message, which blocks its
    event loop for seconds. If called from the client's event loop, the result must be awaited.
    """
    check_scheduler_python(client)
    return client.run_on_scheduler(asyncio.to_thread, import_module, module)


def require_client(client: Any, caller: str) -> Client:
    """Return the given client or the current one, and raise ClusterError if there is neither."""
    chosen: Client | None = client or current_client()
    if chosen is None:
        raise ClusterError(f"{caller} needs a cluster: create a distributed.Client first")
    return chosen


def require_synchronous(client: Client) -> None:
    """Raise ClusterError if the client is asynchronous, since its event loop would be blocked."""
    if client.asynchronous:
        raise ClusterError(ASYNCHRONOUS)


def require_connection(client: Client) -> None:
    """Raise an error if the client is disconnected, since Dask would otherwise wait forever."""
    if is_reconnecting(client):
        raise ConnectionError(
            f"the scheduler at {address_of(client)} is lost, or the link to it is down. Repeat the "
            "call on a running cluster: it resumes from its checkpoint, if it has one"
        )
    if not is_connected(client):
        raise ConnectionError(f"Client is {client.status}, and has no connection to a scheduler")


def wait_for_reply(
    client: Client,
    reply: ThreadFuture[Any],
    max_silence_s: float,
    on_ping: Callable[[], None] = lambda: None,
) -> None:
    """Wait for a request that may take any time, as long as the scheduler answers pings.

    ``on_ping`` is called after each answer, and may raise to end the wait. Raises
    `SilentSchedulerError` if there is no answer for ``max_silence_s`` seconds.
    """
    last_answer_s = time.monotonic()
    is_logged = False
    while not wait_for_threads([reply], _PING_S).done:
        if client.status == "closed":
            require_connection(client)  # raises ConnectionError
        is_answered = _answers_ping(client, reply, timeout_s=min(_SILENT_S, max_silence_s))
        if reply.done():
            return
        if is_answered:
            on_ping()
            last_answer_s = time.monotonic()
            continue

        silent_s = time.monotonic() - last_answer_s
        reason = f"the scheduler at {address_of(client)} has not answered for {silent_s:.0f} s"
        if silent_s >= max_silence_s:
            raise SilentSchedulerError(
                f"{reason} (FaultPolicy(wait_for_workers_s=...)): check its process and the "
                "network, or restart the cluster, and repeat the call"
            )
        if silent_s >= _SILENT_S and not is_logged:
            is_logged = True
            logger.warning("%s. Waiting for at most %g s", reason, max_silence_s)


def _answers_ping(client: Client, reply: ThreadFuture[Any], timeout_s: float) -> bool:
    """Whether the scheduler answers a ping in time. The wait also ends when ``reply`` arrives."""
    ping = in_loop(client, _ping(client))
    wait_for_threads([reply, ping], timeout_s, "FIRST_COMPLETED")
    if ping.cancel():  # Only an unfinished ping can be canceled.
        return False
    return ping.result()


async def _ping(client: Client) -> bool:
    try:
        await call_scheduler(client, "echo", data=True)
    except SCHEDULER_ERRORS:
        return False
    return True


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
