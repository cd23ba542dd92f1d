"""Threads for short computations and background work in the calling process."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from typing import Any, TypeVar

from dask_dml._utils.batches import batch_slices
from dask_dml._utils.resources import n_cores

T = TypeVar("T")


def map_row_batches(function: Callable[[Any], T], X: Any, batch_rows: int) -> list[T]:
    """Apply a function to consecutive batches of rows of X. An empty X counts as one batch.

    All cores are used only from the main thread. Any other thread, such as a Dask worker's, is
    assumed to belong to a thread pool that already keeps the cores busy.
    """
    if X.shape[0] <= batch_rows:
        return [function(X)]
    is_main_thread = threading.current_thread() is threading.main_thread()
    with ThreadPoolExecutor(n_cores() if is_main_thread else 1) as pool:
        batches = batch_slices(X.shape[0], batch_rows)
        return list(pool.map(lambda batch: function(X[batch]), batches))


@contextmanager
def holding(locks: Sequence[threading.Lock]) -> Iterator[None]:
    """Hold many locks, with less overhead than an `ExitStack` has."""
    held = []
    try:
        for lock in locks:
            lock.acquire()
            held.append(lock)
        yield
    finally:
        for lock in held:
            lock.release()


def start_thread(function: Callable[[], None], name: str) -> threading.Thread:
    """Call a function in a daemon thread, with a copy of the current context variables."""
    thread = threading.Thread(target=copy_context().run, args=[function], name=name, daemon=True)
    thread.start()
    return thread


@contextmanager
def repeating(function: Callable[[], None], interval_s: float, name: str) -> Iterator[None]:
    """Keep calling a function in the background. Leaving the context waits for the last call."""
    should_stop = threading.Event()

    def repeat() -> None:
        while not should_stop.wait(interval_s):
            function()

    thread = start_thread(repeat, name)
    try:
        yield
    finally:
        should_stop.set()
        thread.join()
