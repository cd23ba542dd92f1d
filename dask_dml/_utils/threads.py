"""CPU pinning and busy-waiting, which speed up short training rounds on a local cluster.

When a core of a virtual machine goes idle, the host reassigns it. The core comes back after a
delay, and with cold caches. This costs boosted trees up to a quarter of their run time. So, as in
OpenMP, the worker thread that serves RPCs is pinned to its own cores and busy-waits briefly after
each reply. This is only possible on Linux.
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

# How long a worker busy-waits after a reply, in seconds. If training rounds are short, the next RPC
# usually arrives within this time.
_SPIN_S = 0.015
# We need libc for `sched_getcpu`, which `os` lacks, and for a `sched_yield` that releases the GIL.
_libc: Any = ctypes.CDLL(None) if sys.platform == "linux" else None


def pin_to_cores(number: int, n_workers: int) -> None:
    """Pin this thread to the cores of worker ``number``, if every worker can have its own core.

    Child threads would inherit the affinity and scheduling policy, so this thread must not start
    any.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):  # A sandbox may forbid this.
        # Without SCHED_BATCH, the first worker to receive an RPC preempts the client, which then
        # sends the other workers their RPCs late.
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        cores = sorted(os.sched_getaffinity(os.getpid()))
        # If a CPU quota allows fewer cores than are visible, we do not pin. Pinned threads
        # busy-wait, which would use up the quota.
        can_pin = n_workers <= len(cores) <= n_cores()
        os.sched_setaffinity(0, cores[number::n_workers] if can_pin else cores)


def spin_wait(connection: socket.socket) -> None:
    """Briefly busy-wait for the next message, if this thread is pinned to its own cores."""
    if sys.platform != "linux":
        return
    deadline_s = time.monotonic() + _SPIN_S
    with suppress(OSError):  # The next read will report a broken connection.
        is_pinned = os.sched_getaffinity(0) < os.sched_getaffinity(os.getpid())
        while is_pinned and time.monotonic() < deadline_s:
            with suppress(BlockingIOError):
                connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
                return
            _libc.sched_yield()  # Let any other thread that is ready to run use the core first.


class HelperThreads:
    """A thread pool for computations on the client between RPCs. Call `close` when done.

    Busy-waiting workers make their cores look occupied, so Linux would schedule the pool's threads
    on the same core as the thread that calls `run`. We therefore exclude the caller's core from the
    CPU affinity of the pool's threads.
    """

    def __init__(self) -> None:
        self._max_helpers = n_cores() - 1
        # Maps the native ID of each pool thread to the core that it may not run on, if any.
        self._avoided: dict[int, int | None] = {}
        self._pool = ThreadPoolExecutor(
            max(self._max_helpers, 1),
            thread_name_prefix="dml-helper",
            initializer=lambda: self._avoided.setdefault(threading.get_native_id(), None),
        )

    def run(self, function: Callable[[int], None], numbers: Sequence[int]) -> None:
        """Call ``function`` on each of ``numbers``, using both this thread and the pool."""
        remaining = iter(numbers)  # The GIL ensures that each number goes to only one thread.

        def work() -> None:
            for number in remaining:
                function(number)

        n_helpers = min(len(numbers) - 1, self._max_helpers)
        if n_helpers > 0:
            self._keep_off_this_core()
        started = [self._pool.submit(work) for _ in range(n_helpers)]
        work()
        for future in started:
            if not future.cancel():
                future.result()

    def close(self) -> None:
        """Shut down the helper threads."""
        self._pool.shutdown()

    def _keep_off_this_core(self) -> None:
        if sys.platform != "linux":
            return
        core = _libc.sched_getcpu()
        for thread_id, avoided in list(self._avoided.items()):
            if avoided != core:
                self._avoided[thread_id] = core
                with suppress(OSError):  # A sandbox may forbid this.
                    os.sched_setaffinity(thread_id, os.sched_getaffinity(0) - {core})
