"""Keeps a process within its memory, by measuring it.

The `BufferManager` knows all that outlives a query, and evicts it while the process is above a
*watermark*. Its `Gate` limits the blocks in progress, whose temporary arrays take the memory
between the watermark and a *ceiling*. Neither has any influence on a result.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from typing import Protocol
from weakref import WeakKeyDictionary

import psutil
from distributed import Worker, get_worker

from dask_dml._faults.client import is_in_task
from dask_dml._utils.context import set_within
from dask_dml._utils.resources import free_memory_bytes, release_arrow_memory
from dask_dml._utils.worker_memory import read_threshold

# A small process fills up sooner than a large one, and is measured more often.
_POLL_S_PER_BYTE = 0.01 / 1e9
_MIN_POLL_S = 0.01
_MAX_POLL_S = 0.2
# Between two polls, blocks take at most this many readings, since each costs a system call.
_READINGS_PER_POLL = 5
# The room that a block gets until one of its kind has been measured.
_FIRST_GROWTH_BYTES = 2**29
# The growth of this many blocks is remembered. That of the first may be due to imports.
_N_GROWTHS = 4
# If no block starts or ends for this long, those in progress may be waiting for the others.
_STALL_S = 10.0

_has_turn = ContextVar("has_turn", default=False)


class Evictable(Protocol):
    """An entry of the `BufferManager`."""

    def evict(self) -> None:
        """Give up the memory if that is possible now, without waiting for another thread."""


class MemoryGauge:
    """The resident size of this process, and the levels that it should stay below.

    The levels are Dask's "target" and "pause" fractions of ``limit_bytes``. If that is 0, they are
    those fractions of the free memory, on top of what the process took at the last `reset`.
    """

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._process = psutil.Process()
        self.reset()

    def reset(self) -> None:
        """Start afresh, while the manager holds nothing."""
        self._target = read_threshold("target")
        self._pause = read_threshold("pause")
        self._base_bytes = 0 if self._limit_bytes else self.measure()
        self.update_levels()

    def update_levels(self) -> None:
        """Measure the process, and follow the memory that others take or free."""
        grown_bytes = self.measure() - self._base_bytes
        room_bytes = self._limit_bytes or grown_bytes + free_memory_bytes()
        self.watermark_bytes = self._base_bytes + self._target * room_bytes
        self.ceiling_bytes = self._base_bytes + self._pause * room_bytes
        self.poll_s = min(max(_POLL_S_PER_BYTE * room_bytes, _MIN_POLL_S), _MAX_POLL_S)

    def measure(self) -> int:
        """Return the resident size in bytes."""
        self._used_bytes = int(self._process.memory_info().rss)
        self._measured_s = time.monotonic()
        return self._used_bytes

    @property
    def used_bytes(self) -> int:
        """A recent result of `measure`."""
        is_recent = time.monotonic() - self._measured_s < self.poll_s / _READINGS_PER_POLL
        return self._used_bytes if is_recent else self.measure()

    def compute_limit_bytes(self, more_bytes: int) -> int:
        """Return the memory with which the process could keep ``more_bytes`` than it does now."""
        grown_bytes = self.used_bytes + more_bytes - self._base_bytes
        return self._base_bytes + math.ceil(grown_bytes / self._target)


@dataclass(eq=False, slots=True)
class _Turn:
    """A thread's permission to work on a block, and the memory of the process meanwhile."""

    kind: Hashable
    while_waiting: Callable[[], None]
    start_bytes: int = 0
    peak_bytes: int = 0
    n_sharing: int = 1  # the most blocks that were in progress at once


class Gate:
    """Lets a thread start a block only if all blocks in progress can grow as earlier ones did.

    One thread may always work.
    """

    def __init__(self, gauge: MemoryGauge) -> None:
        self._gauge = gauge
        self._changed = threading.Condition()
        self._changed_s = 0.0
        self._reserved_bytes: dict[_Turn, int] = {}
        self._growths_bytes: dict[Hashable, deque[int]] = {}

    def get_growth_bytes(self, kind: Hashable, default: int = 0) -> int:
        """Return the most memory that a recent block of a kind took."""
        with self._changed:
            return max(self._growths_bytes.get(kind, ()), default=default)

    def enter(self, turn: _Turn) -> None:
        """Wait until there is room for a block, which replaces the turn's previous one."""
        with self._changed:
            # The thread keeps its place if it can, since it may still refer to its last block.
            self.leave(turn)
            while self._reserved_bytes and not self._has_room(turn.kind):
                self._changed.wait(_MAX_POLL_S)
                turn.while_waiting()
            self._reserved_bytes[turn] = self.get_growth_bytes(turn.kind, _FIRST_GROWTH_BYTES)
            self._changed_s = time.monotonic()
            turn.start_bytes = self._gauge.used_bytes
            turn.peak_bytes = turn.start_bytes
            turn.n_sharing = len(self._reserved_bytes)

    def leave(self, turn: _Turn) -> None:
        """End the turn's block, if it has one, and learn from it."""
        with self._changed:
            if turn not in self._reserved_bytes:
                return
            self._observe(turn)
            del self._reserved_bytes[turn]
            growth_bytes = (turn.peak_bytes - turn.start_bytes) // turn.n_sharing
            # Others may have freed memory meanwhile, so only a lone block can lower the figure.
            if turn.n_sharing == 1 or growth_bytes >= self.get_growth_bytes(turn.kind):
                growths = self._growths_bytes.setdefault(turn.kind, deque(maxlen=_N_GROWTHS))
                growths.append(growth_bytes)
            self._changed_s = time.monotonic()
            self._changed.notify_all()

    def observe(self) -> None:
        """Note the present memory for all blocks in progress."""
        with self._changed:
            for turn in self._reserved_bytes:
                self._observe(turn)

    def _observe(self, turn: _Turn) -> None:
        turn.peak_bytes = max(turn.peak_bytes, self._gauge.used_bytes)
        turn.n_sharing = max(turn.n_sharing, len(self._reserved_bytes))

    def _has_room(self, kind: Hashable) -> bool:
        if time.monotonic() - self._changed_s > _STALL_S:
            grown_bytes = min(turn.peak_bytes - turn.start_bytes for turn in self._reserved_bytes)
            needed_bytes = self.get_growth_bytes(kind, default=grown_bytes)
        else:
            own_bytes = self.get_growth_bytes(kind, _FIRST_GROWTH_BYTES)
            needed_bytes = own_bytes + sum(self._reserved_bytes.values())
        return self._gauge.used_bytes + needed_bytes <= self._gauge.ceiling_bytes


class BufferManager:
    """Decides what stays in the memory of a process. Get it with `get_buffer_manager`.

    It evicts the entry that was used *last*. Rounds visit their blocks in a cycle, so that entry is
    the one that will be needed latest. An entry is forgotten once nothing else refers to it.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.gauge = MemoryGauge(limit_bytes)
        self.entries: WeakKeyDictionary[Evictable, None] = WeakKeyDictionary()  # in order of use
        self._gate = Gate(self.gauge)
        self._evicting = threading.Lock()
        self._starting = threading.Lock()
        self._n_users = 0

    def touch(self, entry: Evictable) -> None:
        """Note that an entry is in memory, and has just been used."""
        self.entries.pop(entry, None)
        self.entries[entry] = None

    def is_full(self, needed_bytes: int = 0) -> bool:
        """Whether the process is above the watermark, or too near the ceiling for a block."""
        gauge = self.gauge
        return gauge.used_bytes > min(gauge.watermark_bytes, gauge.ceiling_bytes - needed_bytes)

    def make_room(self, needed_bytes: int = 0) -> None:
        """Evict entries while the process `is_full`."""
        if not self.is_full(needed_bytes):
            return
        with self._evicting:
            release_arrow_memory()
            self.gauge.measure()
            while self.is_full(needed_bytes) and self._evict_one():
                self.gauge.measure()

    def _evict_one(self) -> bool:
        """Return whether there was an entry. One that has to stay returns at its next use."""
        try:
            entry, _ = self.entries.popitem()
        except KeyError:
            return False
        entry.evict()
        return True

    @contextmanager
    def take_turn(
        self, kind: Hashable, while_waiting: Callable[[], None] = lambda: None
    ) -> Iterator[Callable[[], None]]:
        """Wait at the gate for one block, and yield a function that waits for each further one.

        Blocks of the same ``kind`` should take similar memory. ``while_waiting`` may raise an
        exception to give up. Work that a block starts itself is part of its turn.
        """
        if _has_turn.get():
            yield self.make_room
            return
        turn = _Turn(kind, while_waiting)

        def begin_block() -> None:
            self._gate.enter(turn)
            self.make_room(self._gate.get_growth_bytes(kind))
            turn.start_bytes = min(turn.start_bytes, self.gauge.used_bytes)

        with self.watching(), set_within(_has_turn, True):
            try:
                begin_block()
                yield begin_block
            finally:
                self._gate.leave(turn)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Measure in a thread too, which sees the peaks of blocks and the growth of other work."""
        with self._starting:
            if not self._n_users:
                self.gauge.reset()
                self._gate = Gate(self.gauge)
                self._stopped = threading.Event()
                self._watcher = threading.Thread(
                    target=self._watch, args=[self._stopped], name="dml-memory", daemon=True
                )
                self._watcher.start()
            self._n_users += 1
        try:
            yield
        finally:
            with self._starting:
                self._n_users -= 1
                if not self._n_users:
                    self._stopped.set()
                    self._watcher.join()

    def _watch(self, stopped: threading.Event) -> None:
        while not stopped.wait(self.gauge.poll_s):
            self.gauge.update_levels()
            self._gate.observe()
            with suppress(MemoryError):  # The thread that needs the memory will raise it.
                self.make_room()


def get_buffer_manager(worker: Worker | None = None) -> BufferManager:
    """Return the manager of a worker, by default of the one that runs this task, if any."""
    if worker is None and is_in_task():
        worker = get_worker()
    limit_bytes = None if worker is None else worker.memory_manager.memory_limit
    with _creating:
        return _create_manager(os.getpid(), None if worker is None else worker.id, limit_bytes or 0)


_creating = threading.Lock()


@cache
def _create_manager(pid: int, worker_id: str | None, limit_bytes: int) -> BufferManager:
    """A forked process gets its own, and so does each of several workers in one process."""
    return BufferManager(limit_bytes)
