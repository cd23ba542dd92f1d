"""Threads for short computations in the calling process."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from dask_dml._utils.resources import n_cores

T = TypeVar("T")


def map_row_batches(function: Callable[[Any], T], X: Any, n_rows: int) -> list[T]:
    """Apply a function to consecutive batches of ``n_rows`` rows of X, at least once.

    All cores are used only from the main thread. Any other thread, such as a Dask worker's, is
    assumed to belong to a thread pool that already keeps the cores busy.
    """
    if X.shape[0] <= n_rows:
        return [function(X)]
    is_main_thread = threading.current_thread() is threading.main_thread()
    with ThreadPoolExecutor(n_cores() if is_main_thread else 1) as pool:
        starts = range(0, X.shape[0], n_rows)
        return [*pool.map(lambda first: function(X[first : first + n_rows]), starts)]


class HelperThreads:
    """A thread pool for the driver's short computations between rounds. Call `close` when done."""

    def __init__(self) -> None:
        self._max_helpers = n_cores() - 1
        self._pool = ThreadPoolExecutor(max(self._max_helpers, 1), thread_name_prefix="dml-helper")

    def run(self, function: Callable[[int], None], numbers: Sequence[int]) -> None:
        """Call ``function`` on each of ``numbers``, using both this thread and the pool."""
        remaining = iter(numbers)  # The GIL ensures that each number goes to only one thread.

        def work() -> None:
            for number in remaining:
                function(number)

        n_helpers = min(len(numbers) - 1, self._max_helpers)
        started = [self._pool.submit(work) for _ in range(n_helpers)]
        work()
        for future in started:
            if not future.cancel():
                future.result()

    def close(self) -> None:
        """Shut down the helper threads."""
        self._pool.shutdown()
