"""Fetches the results of tasks in the background, so that the driver can watch the workers."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future as ThreadFuture
from typing import Any

from distributed import Client, Future

from dask_dml._distributed.confidential import ResultLostError, fetch_content
from dask_dml._distributed.context import ClusterContext
from dask_dml._faults.client import wait_in_loop
from dask_dml._utils.compat.distributed import gather_shielded, in_loop

# The results of some tasks, or the error of one. This is decided once, in the client's event loop,
# since the status of a future can change between any two lines of another thread.
Outcome = list[Any] | BaseException


def start_fetch(
    context: ClusterContext,
    futures: Sequence[Future[Any]],
    keep_remote: bool = False,
    has_envelope: bool = False,
) -> ThreadFuture[Outcome]:
    """Start fetching task results in the background.

    If ``keep_remote`` is true, the results stay on the workers. The background job then only
    waits for the tasks to finish, and returns their futures. ``has_envelope`` says that there is
    one task, which runs `call_in_envelope`.
    """
    # Results bypass the scheduler if the workers are near this process. None lets Dask decide.
    is_direct = True if context.link.is_near else None
    client = context.client

    async def fetch() -> Outcome:
        # We wait first because `gather` leaks asyncio tasks if it is cancelled while waiting.
        if (error := await _wait_for_error(client, futures)) is not None:
            return error
        if keep_remote:
            return list(futures)
        try:
            if has_envelope:
                return [await fetch_content(client, *futures)]
            return await gather_shielded(client, futures, is_direct)
        except ResultLostError as lost:
            return lost
        except Exception:
            # A result may have been lost on the way, and its task may then have failed.
            if (error := await _get_error(futures)) is not None:
                return error
            raise

    return in_loop(client, fetch())


async def _wait_for_error(client: Client, futures: Sequence[Future[Any]]) -> BaseException | None:
    """Wait until all tasks have ended, and return the error of one, or None if all succeeded.

    Raises `CancelledError` if a task is cancelled, or has been before this call.
    """
    await wait_in_loop(client, futures)
    # One result can be lost while we wait for another.
    while any(future.status in ("pending", "lost") for future in futures):
        await wait_in_loop(client, futures)
    return await _get_error(futures)


async def _get_error(futures: Sequence[Future[Any]]) -> BaseException | None:
    """Return the error of the first task that has failed, if any."""
    for future in futures:
        if future.status == "error":
            error: BaseException = await future.exception()
            return error
    return None
