"""Keeps Ctrl-C, or a notebook's Stop button, from ending workers while a call of ours runs.

The signal goes to the whole process group, and so to the workers of a `LocalCluster`, wherever the
call itself computes. Two *guards* can tell a worker to ignore it: the process of its nanny, during
that process's calls, and the scheduler's fault monitor, during anybody's calls on the cluster.
"""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from collections.abc import Callable
from contextvars import Context
from typing import Any

from distributed import Nanny, Status
from tornado.ioloop import PeriodicCallback

from dask_dml._utils.compat.distributed import in_loop, list_own_nannies, run_on_worker
from dask_dml._utils.compat.stdlib import list_running_modules, wait

# The guard outlasts a call for this long, which bridges a pipeline's steps and a second press.
LINGER_S = 2.0
_CHECK_S = 0.2
_REQUEST_S = 60.0
# A call waits this long for the workers to confirm. An idle one needs a few milliseconds.
_CONFIRM_S = 0.25
# The user's own waits for a client pass through this module too; see `intercept_waits`.
_WAITING_MODULE = in_loop.__module__


async def guard_worker(pool: Callable[[str], Any], worker: str, guard: str, is_on: bool) -> None:
    """Have a worker ignore Ctrl-C for as long as any guard is on."""

    # This is a local function, so that it is pickled by value and need not wait for imports.
    def set_handler() -> None:
        handler = signal.getsignal(signal.SIGINT)
        original, guards = getattr(handler, "dml_guards", (handler, set()))
        guards = guards | {guard} if is_on else guards - {guard}

        # Unlike SIG_IGN, a function is not inherited by the processes that tasks start.
        def ignore(*_: object) -> None:
            pass

        vars(ignore)["dml_guards"] = original, guards
        signal.signal(signal.SIGINT, ignore if guards else original)

    await run_on_worker(pool, worker, _REQUEST_S, set_handler)


def spare_workers() -> None:
    """Guard the workers whose nannies are in this process, until this thread leaves the package.

    Every call does this on its way in: as it opens a scope, its rows or a store. There is nothing
    to undo on the way out, where an interrupt could get in between.
    """
    thread_id = threading.get_ident()
    begun = []
    for nanny in list_own_nannies():
        if nanny.thread_id == thread_id:  # Its loop is always in our code when it looks.
            continue
        attributes = vars(nanny)
        guard = attributes.get("_dml_guard") or attributes.setdefault("_dml_guard", _Guard(nanny))
        guard.callers[thread_id] = time.monotonic()
        if not guard.is_on:
            # The context is empty, because the caller's would keep its data alive.
            begun.append(Context().run(in_loop, nanny, guard.begin()))
    if begun:
        wait(begun, _CONFIRM_S)


class _Guard:
    """Keeps a nanny's worker, which may be replaced at any time, guarded while calls are running.

    It runs on the nanny's event loop, and shares no lock with the calling threads.
    """

    def __init__(self, nanny: Nanny) -> None:
        self.callers: dict[int, float] = {}  # when each thread was last seen in a call
        self._nanny = nanny
        self._guarded_worker: str | None = None
        self._in_order = asyncio.Lock()
        self._check = PeriodicCallback(self._update, 1e3 * _CHECK_S)

    @property
    def is_on(self) -> bool:
        return self._check.is_running()

    async def begin(self) -> None:
        nanny = self._nanny
        if nanny.status == Status.running and not self.is_on:
            nanny.periodic_callbacks["dml-interrupts"] = self._check  # Dask stops these in the end.
            self._check.start()
        await self._update()

    async def _update(self) -> None:
        async with self._in_order:
            self._forget_ended_calls()
            if not self.callers:
                self._check.stop()
                if self.callers:  # A call has begun just before that, and relies on the check.
                    self._check.start()
            is_on = self.is_on
            nanny = self._nanny
            wanted = nanny.worker_address if is_on else None
            has_worker = getattr(nanny.process, "status", None) == Status.running
            if has_worker and wanted != self._guarded_worker:
                self._guarded_worker = wanted
                await guard_worker(nanny.rpc, nanny.worker_address, "nanny", is_on)

    def _forget_ended_calls(self) -> None:
        now_s = time.monotonic()
        for thread_id, seen_s in self.callers.copy().items():
            modules = list_running_modules(thread_id) - {_WAITING_MODULE}
            if any(module.startswith("dask_dml.") for module in modules):
                self.callers[thread_id] = now_s
            elif now_s > seen_s + LINGER_S and self.callers[thread_id] == seen_s:
                del self.callers[thread_id]
