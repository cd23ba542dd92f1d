"""The lifetime of a fit's cache, which has a `BlockStore` in each process that reads blocks.

On a cluster, the driver holds a *lease*: a keep-alive task, which the scheduler forgets when the
fit ends or its client dies. Workers watch the lease, so they need no word from the driver.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future as ThreadFuture
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import NamedTuple

import dask
from dask.typing import Key
from dask.utils import format_bytes
from distributed import Client, Status, Worker, get_worker

from dask_dml._data.blocks.cache.store import BlockStore, CacheReport, CacheSettings
from dask_dml._data.memory.buffer_manager import get_buffer_manager
from dask_dml._faults.client import is_in_task
from dask_dml._faults.python_versions import tell_workers
from dask_dml._faults.worker_demand import submit_keepalive
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.distributed import (
    call_scheduler,
    get_local_worker,
    in_loop,
    is_connected,
)
from dask_dml._utils.compat.stdlib import wait
from dask_dml._utils.forks import freed_after_fork
from dask_dml.errors import PerformanceWarning

# A function that returns the store of the process in which it is called.
GetStore = Callable[[], BlockStore]

# The interval at which a worker checks the lease, in seconds.
_LEASE_S = 1.0
# A fit waits this long for the workers to remove their files, as long as they all reply in time.
_REMOVAL_S = 60.0
_CLOSE_S = 2.0


class FitCache:
    """The driver's end of a cache. It costs nothing until `open` is called. Always call `close`.

    - ``client``: the cluster that runs the fit, or None for this process.
    - ``is_shared``, ``is_single_pass``: see `CacheSettings`.
    """

    def __init__(
        self, client: Client | None, is_shared: bool, is_single_pass: bool = False
    ) -> None:
        self.client = client
        settings = CacheSettings.from_config(is_shared and client is not None)
        self.settings = settings._replace(is_single_pass=is_single_pass)
        self.reports: dict[str, CacheReport] = {}  # the latest of each process that has one
        self.get_store: GetStore | None = None  # None until `open` is called
        self._has_warned = False
        self._opened = ExitStack()

    @property
    def uses_disk(self) -> bool:
        """Whether the user allows any files."""
        return self.settings.limit_bytes != 0

    def open(self) -> GetStore:
        """Return the function with which the code that reads blocks gets its store.

        The first call creates the store or, on a cluster, the lease that keeps the workers' stores
        alive.
        """
        if self.get_store is not None:
            return self.get_store
        if self.client is None:
            worker = get_worker() if is_in_task() else None
            self.get_store = _OwnStore(_open_store(self.settings, worker, self._opened))
        else:
            lease = submit_keepalive(self.client)
            self._opened.callback(_close_on_workers, self.client, self.settings.token)
            self._opened.callback(lease.release)
            self.get_store = _WorkerStore(self.settings, lease.key)
        return self.get_store

    def record(self, worker: str, report: CacheReport | None) -> None:
        """Keep a store's report, and warn of its problem unless this fit has warned already."""
        if report is None:
            return
        self.reports[worker] = report
        if report.problem and not self._has_warned:
            self._has_warned = True
            warn_at_call_site(report.problem, PerformanceWarning)

    def describe_evictions(self) -> str:
        """Say what did not fit in memory and how much would have held it, or "" if all did."""
        reports = self.reports.values()
        evicted_bytes = max((report.evicted_bytes for report in reports), default=0)
        if not evicted_bytes:
            return ""
        needed_bytes = max(report.needed_bytes for report in reports)
        who = "this process" if self.client is None else "a worker"
        origin = "disk" if self.uses_disk else "the source"
        return (
            f"{who} worked from {origin} for {format_bytes(evicted_bytes)} of blocks and training "
            f"state, and would have kept them in about {format_bytes(needed_bytes)} of memory"
        )

    def close(self) -> None:
        """Remove the stores. A worker that does not respond now will do so by itself."""
        self._opened.close()


@dataclass(frozen=True)
class _OwnStore:
    """The `GetStore` of a fit in this process."""

    store: BlockStore

    def __call__(self) -> BlockStore:
        return self.store

    def __reduce__(self) -> tuple[object, ...]:
        return partial, (_create_unattended_store, self.store.settings)


def _create_unattended_store(settings: CacheSettings) -> BlockStore:
    """Return a store for a chunk that has reached a process outside the fit. It ends with it."""
    return _create_store(settings, worker=None)


def create_store(settings: CacheSettings) -> BlockStore:
    """Create a store where this task's worker, or else this process, keeps its files."""
    return _create_store(settings, get_worker() if is_in_task() else None)


def _open_store(settings: CacheSettings, worker: Worker | None, opened: ExitStack) -> BlockStore:
    """Create a store, and have its process's memory watched until ``opened`` is closed."""
    store = opened.enter_context(closing(_create_store(settings, worker)))
    opened.enter_context(store.manager.watching())
    return store


def _create_store(settings: CacheSettings, worker: Worker | None) -> BlockStore:
    """Create a store in the configured folder, or else in the worker's or a temporary one."""
    manager = get_buffer_manager(worker)
    if settings.directory is None and worker is not None:
        # The local directories of a machine's workers are siblings.
        return BlockStore(settings, Path(worker.local_directory), "../*", manager)
    directory = settings.directory or dask.config.get("temporary-directory", None)
    if not directory:
        # Python raises this error if no folder is writable, which the first write will report.
        with suppress(FileNotFoundError):
            directory = tempfile.gettempdir()
    parent = Path(directory or ".").expanduser().absolute()
    return BlockStore(settings, parent, manager=manager)


# -- on the workers -------------------------------------------------------------------------------


class _LeasedStore(NamedTuple):
    store: BlockStore
    ended: asyncio.Event  # set when the driver says that the fit is over
    watching: ThreadFuture[None]


# The open stores, by the token of the fit and the address of the worker.
_leased_stores: dict[tuple[str, str], _LeasedStore] = {}
_opening = freed_after_fork(threading.Lock())


@dataclass(frozen=True)
class _WorkerStore:
    """The `GetStore` that is sent to workers."""

    settings: CacheSettings
    lease: Key

    def __call__(self) -> BlockStore:
        return self._store

    def __reduce__(self) -> tuple[object, ...]:
        return _WorkerStore, (self.settings, self.lease)

    # A task keeps the store that it got first, so one that outlives its fit opens no new one.
    @cached_property
    def _store(self) -> BlockStore:
        """The worker's store. Creating it starts a task that closes it when the lease ends."""
        if (worker := get_local_worker()) is None:
            return _create_unattended_store(self.settings)
        key = self.settings.token, worker.address
        with _opening:
            if key not in _leased_stores:
                opened = ExitStack()
                store = _open_store(self.settings, worker, opened)
                ended = asyncio.Event()
                watching = in_loop(worker, self._watch(worker, opened, ended))
                _leased_stores[key] = _LeasedStore(store, ended, watching)
            return _leased_stores[key].store

    async def _watch(self, worker: Worker, opened: ExitStack, ended: asyncio.Event) -> None:
        """Close the store once the fit is over, the lease is forgotten or the worker stops."""
        while worker.status not in (Status.closing, Status.closed, Status.failed):
            with suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), _LEASE_S)
            if ended.is_set() or await self._is_lease_forgotten(worker):
                break
        try:
            await asyncio.to_thread(opened.close)
        finally:
            with _opening:
                del _leased_stores[self.settings.token, worker.address]

    async def _is_lease_forgotten(self, worker: Worker) -> bool:
        try:
            states = await call_scheduler(worker, "get_task_status", keys=[self.lease])
        except (OSError, RuntimeError):
            return False  # A worker that has lost its scheduler for good closes itself.
        return not any(states.values())


async def close_store(token: str, address: str) -> bool:
    """Start removing a worker's store, wait briefly, and return whether that is still going on."""
    leased = _leased_stores.get((token, address))
    if leased is None:
        return False
    leased.ended.set()
    await asyncio.wait([asyncio.wrap_future(leased.watching)], timeout=_CLOSE_S / 2)
    return not leased.watching.done()


def _close_on_workers(client: Client, token: str) -> None:
    """Ask all workers to remove the store of a fit, and ignore failures.

    Thousands of files take a while, and a cluster that is closed meanwhile raises a timeout.
    """
    module_name = __name__

    # This is a local function, so that it is pickled by value for workers without the package.
    async def close(dask_worker: Worker) -> bool:
        module = sys.modules.get(module_name)
        return module is not None and await module.close_store(token, dask_worker.address)

    deadline_s = time.monotonic() + _REMOVAL_S
    is_removing = True
    while is_removing and is_connected(client) and time.monotonic() < deadline_s:
        replies = in_loop(client, tell_workers(client, close, _CLOSE_S))
        wait([replies], 2 * _CLOSE_S)
        is_removing = replies.done() and replies.exception() is None and any(replies.result())
