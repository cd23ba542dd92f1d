"""The cores of workers on this machine, while they answer one short call after the other.

A virtual machine gives up a core that sleeps, and gets it back late and with cold caches: that
costs boosted trees up to a quarter of their time. So, as in OpenMP, the thread that answers keeps
to cores of its own, and stays awake for a moment after each answer. Only Linux allows this.
"""

from __future__ import annotations

import ctypes
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from dask_dml.limits import n_cores

# Seconds within which the next call usually comes, if rounds are short.
_AWAKE_S = 0.015


def take_share(number: int, n_workers: int, n_threads: int) -> None:
    """Keep this thread to the share of worker ``number``, if each worker can have a core.

    ``n_threads`` is the number of the worker's threads for tasks.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):  # a sandbox may refuse it
        # Otherwise the first worker preempts the client before that has called the others.
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        cores = sorted(os.sched_getaffinity(os.getpid()))
        # Further threads would inherit the share, and staying awake would use up a quota of time.
        has_share = n_threads == 1 and n_workers <= len(cores) <= n_cores()
        os.sched_setaffinity(0, cores[number::n_workers] if has_share else cores)


def stay_awake(connection: socket.socket) -> None:
    """Look for the next message without sleeping, for a moment, if this thread has a share."""
    if sys.platform != "linux":
        return
    deadline_s = time.monotonic() + _AWAKE_S
    with suppress(OSError):  # the next read reports a broken connection
        has_share = os.sched_getaffinity(0) < os.sched_getaffinity(os.getpid())
        while has_share and time.monotonic() < deadline_s:
            with suppress(BlockingIOError):
                connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
                return
            os.sched_yield()  # other threads have precedence


class Helpers:
    """Threads that help the client to compute between two calls. Call `close` at the end.

    Cores on which workers stay awake look busy, so Linux would start a helper on the core of the
    thread that it is to help. Helpers are kept off that core.
    """

    def __init__(self) -> None:
        self._n_threads, self._thread_ids = n_cores() - 1, list[int]()
        self._pool = ThreadPoolExecutor(
            max(self._n_threads, 1),
            thread_name_prefix="dml-helper",
            initializer=lambda: self._thread_ids.append(threading.get_native_id()),
        )
        self._libc = ctypes.CDLL(None) if sys.platform == "linux" else None

    def run(self, function: Callable[[int], None], numbers: Sequence[int]) -> None:
        """Call a function with each number, in this thread or in a helper."""
        remaining = iter(numbers)

        def work() -> None:
            for number in remaining:
                function(number)

        n_helpers = min(len(numbers) - 1, self._n_threads)
        self._keep_off_this_core()
        started = [self._pool.submit(work) for _ in range(n_helpers)]
        work()
        for future in started:
            if not future.cancel():
                future.result()

    def close(self) -> None:
        """End the threads."""
        self._pool.shutdown()

    def _keep_off_this_core(self) -> None:
        if sys.platform != "linux" or self._libc is None:
            return
        with suppress(OSError):  # a sandbox may refuse it
            others = os.sched_getaffinity(0) - {self._libc.sched_getcpu()}
            for thread_id in self._thread_ids:
                os.sched_setaffinity(thread_id, others)
