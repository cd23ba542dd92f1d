"""Stops the threads of a cancelled job, also if they run code that knows nothing of jobs.

An exception is raised inside the thread, as Ctrl-C does in the main thread. Python delivers it
between two bytecodes, so a thread that stays in compiled code does not get it. Such a thread is
*stuck*, and only a restart of its worker ends it.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial

from dask.typing import Key
from distributed import Worker

from dask_dml._utils.compat.distributed import holding_cancelled_tasks, is_around_task
from dask_dml._utils.compat.joblib import get_parent_thread
from dask_dml._utils.compat.stdlib import raise_in_thread

# Seconds that a thread gets to end by itself, and to clean up after an interruption.
_GRACE_S = 1.0
_CLEAN_UP_S = 2.0
# A thread is stuck if it has outlasted this many interruptions.
_MAX_INTERRUPTIONS = 3
_POLL_S = 0.05
# A thread is left alone while it is inside these modules. A half-done import would break later jobs
# on the worker, and a last checkpoint is worth the wait.
_PROTECTED_MODULES = ("importlib", "logging", "dask_dml._engine.checkpoint")


class Interrupted(BaseException):
    """Ends a thread of a cancelled job. A KeyboardInterrupt in a task would close the worker."""


def stop_thread(thread: threading.Thread) -> bool:
    """Interrupt a thread and those that joblib has started for it. Returns whether all ended."""

    def is_in_family(other: threading.Thread | None) -> bool:
        if other is None:
            return False
        return other is thread or is_in_family(get_parent_thread(other))

    # `_stop` takes a context manager, because `stop_tasks` has to hold a lock.
    @contextmanager
    def list_threads() -> Iterator[list[int]]:
        yield [
            other.ident for other in threading.enumerate() if other.ident and is_in_family(other)
        ]

    return _stop(list_threads)


async def stop_tasks(keys: Collection[Key], dask_worker: Worker) -> bool:
    """Interrupt those of the tasks that Dask has cancelled. Returns whether all ended."""
    await asyncio.sleep(_GRACE_S)  # The cancellation reaches the worker by another connection.
    return await asyncio.to_thread(_stop, partial(holding_cancelled_tasks, dask_worker, keys))


def _stop(list_threads: Callable[[], AbstractContextManager[list[int]]]) -> bool:
    """Interrupt the listed threads until none is left. Return False if some are stuck.

    ``list_threads()`` is a context that gives the IDs of the threads that are still running.
    """
    due_s = time.monotonic() + _GRACE_S
    n_interruptions = 0
    # Needing one more interruption shows that a thread has outlasted all the earlier ones.
    while n_interruptions <= _MAX_INTERRUPTIONS:
        with list_threads() as thread_ids:
            if not thread_ids:
                return True
            if time.monotonic() >= due_s:
                were_interrupted = [
                    raise_in_thread(thread_id, Interrupted, _is_protected)
                    for thread_id in thread_ids
                ]
                if any(were_interrupted):
                    n_interruptions += 1
                    due_s = time.monotonic() + _CLEAN_UP_S
        time.sleep(_POLL_S)
    return False


def _is_protected(modules: Collection[str]) -> bool:
    """Whether an exception would do lasting harm to a thread whose stack has these modules."""
    return is_around_task(modules) or any(name.startswith(_PROTECTED_MODULES) for name in modules)
