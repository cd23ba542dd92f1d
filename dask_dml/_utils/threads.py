"""The cores that the client and the workers on this machine use during short rounds.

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
from typing import Any

from dask_dml._utils.resources import n_cores

# Seconds within which the next call usually comes, if rounds are short.
_AWAKE_S = 0.015
# For `sched_getcpu`, which `os` lacks, and for a `sched_yield` that releases the GIL.
_libc: Any = ctypes.CDLL(None) if sys.platform == "linux" else None


def take_share(number: int, n_workers: int) -> None:
    """Keep this thread to the share of worker ``number``, if each worker can have a core.

    Threads that it starts inherit the share and the policy, so it must start none.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):  # a sandbox may refuse it
        # Otherwise the first worker preempts the client before that has called the others.
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        cores = sorted(os.sched_getaffinity(os.getpid()))
        # There is no share under a CPU quota, which staying awake would use up.
        has_share = n_workers <= len(cores) <= n_cores()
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
            _libc.sched_yield()  # other threads have precedence


class HelperThreads:
    """Threads that help the client to compute between two calls. Call `close` at the end.

    Workers that stay awake make their cores look busy, so Linux would wake a helper on the caller's
    core. Helpers are kept off that core.
    """

    def __init__(self) -> None:
        self._most_helpers = n_cores() - 1
        self._avoided: dict[int, int | None] = {}  # core that each helper avoids, by its native ID
        self._pool = ThreadPoolExecutor(
            max(self._most_helpers, 1),
            thread_name_prefix="dml-helper",
            initializer=lambda: self._avoided.setdefault(threading.get_native_id(), None),
        )

    def run(self, function: Callable[[int], None], numbers: Sequence[int]) -> None:
        """Call a function with each number, in this thread or in a helper."""
        remaining = iter(numbers)  # the GIL lets only one thread have each number

        def work() -> None:
            for number in remaining:
                function(number)

        n_helpers = min(len(numbers) - 1, self._most_helpers)
        if n_helpers > 0:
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
        if sys.platform != "linux":
            return
        core = _libc.sched_getcpu()
        for thread_id, avoided in list(self._avoided.items()):
            if avoided != core:
                self._avoided[thread_id] = core
                with suppress(OSError):  # a sandbox may refuse it
                    os.sched_setaffinity(thread_id, os.sched_getaffinity(0) - {core})
