"""Lets one task, or one RPC, use all threads of its worker.

The helpers come from the pool in which the worker runs its tasks, so that several fits and other
tasks together never use more threads than it has. The caller works too, and does not wait for a
helper that has not started. A full pool therefore cannot deadlock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from contextvars import ContextVar, copy_context
from functools import partial
from threading import Event
from typing import TypeVar

from distributed import Reschedule, Worker, get_worker

from dask_dml._utils.compat.distributed import (
    count_executing,
    get_task_key,
    is_task_cancelled,
    task_pool,
    working_for,
)
from dask_dml._utils.context import set_within

T = TypeVar("T")
R = TypeVar("R")

# Tells whether the work of this thread is no longer needed.
_is_abandoned: ContextVar[Callable[[], bool]] = ContextVar("is_abandoned", default=bool)


def stop_if_abandoned() -> None:
    """End this thread's work if its task is cancelled, its RPC is late, or a sibling has failed."""
    if _is_abandoned.get()():
        raise Reschedule  # Dask may have resumed the task meanwhile, and then runs it again.


def call_like_task(worker: Worker, abandoned: Event, function: Callable[[], R]) -> R:
    """Call a function in a worker's thread as if it were a task, which ``abandoned`` cancels."""
    with working_for(worker, key=None), set_within(_is_abandoned, abandoned.is_set):
        return function()


def count_free_threads() -> int:
    """Return how many threads of this task's worker run no other task, including this one."""
    worker = get_worker()
    _, n_threads = task_pool(worker)
    n_other_tasks = count_executing(worker) - (get_task_key() is not None)
    return min(max(n_threads - n_other_tasks, 1), n_threads)


def map_on_threads(function: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Like `map`, on the free threads of this task's worker. The earliest error is raised."""
    worker = get_worker()
    key = get_task_key()
    is_cancelled = _is_abandoned.get() if key is None else partial(is_task_cancelled, worker, key)
    pending = deque(enumerate(items))
    results: dict[int, R] = {}
    errors: list[BaseException] = []

    def work() -> None:
        try:
            with set_within(_is_abandoned, lambda: bool(errors) or is_cancelled()):
                for index, item in _drain(pending):
                    stop_if_abandoned()
                    results[index] = function(item)
        except BaseException as error:  # noqa: BLE001 - raised below, in the caller's thread
            errors.append(error)

    def assist() -> None:
        with working_for(worker, key):
            work()

    pool, n_threads = task_pool(worker)
    n_helpers = min(n_threads, len(items)) - 1
    try:
        helpers = [pool.submit(copy_context().run, assist) for _ in range(n_helpers)]
    except RuntimeError as error:  # The worker is closing, which is not the fault of this task.
        pending.clear()
        raise Reschedule from error
    work()
    wait([helper for helper in helpers if not helper.cancel()])
    try:
        if errors:
            raise errors[0]
        return [results.pop(index) for index in range(len(items))]
    finally:
        errors.clear()  # Their tracebacks refer to this list, and would keep the blocks alive.


def _drain(shared: deque[T]) -> Iterator[T]:
    while True:
        try:
            yield shared.popleft()
        except IndexError:
            return
