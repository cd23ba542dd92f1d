"""Keeps a process within its memory.

The `BufferManager` knows all that outlives a query, and evicts it while the process is above a
*watermark*. Its `MemoryGate` limits the blocks in progress, whose temporary arrays take the memory
between the watermark and a *ceiling*. A read declares how much that is, and for other blocks it is
measured. Neither has any influence on a result.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import psutil
from distributed import Worker, get_worker

from dask_dml._faults.client import is_in_task
from dask_dml._utils.context import set_within
from dask_dml._utils.forks import freed_after_fork
from dask_dml._utils.resources import free_memory_bytes, release_arrow_memory, release_heap_memory
from dask_dml._utils.worker_memory import read_threshold

# A small process fills up sooner than a large one, and is measured more often.
_POLL_S_PER_BYTE = 0.01 / 1e9
_MIN_POLL_S = 0.01
_MAX_POLL_S = 0.2
# Between two polls, blocks take at most this many readings, since each costs a system call.
_READINGS_PER_POLL = 5
# A waiting thread looks this often, since memory can become free while no block ends.
_RETRY_S = 0.05
# The first block of a kind gets this much room. It may be unusually small, so the guess is not
# dropped at once, but halved with each block that ends.
_FIRST_GROWTH_BYTES = 2**29

# While a block has its turn, this has it pass the gate again, with changes to its `Need`.
_requeue: ContextVar[Callable[..., None] | None] = ContextVar("requeue", default=None)


class Evictable(Protocol):
    """An entry of the `BufferManager`."""

    def evict(self) -> None:
        """Give up the memory if that is possible now, without waiting for another thread."""


class ProcessGauge:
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


class Need(NamedTuple):
    """What is known about the memory of a block before it starts."""

    kind: Hashable  # Blocks of one kind should take similar memory.
    min_bytes: float = 0.0
    is_declared: bool = False  # Then nothing is guessed, and ``min_bytes`` is expected to suffice.


@dataclass(eq=False, slots=True)
class Turn:
    """A block in progress, and the memory of the process meanwhile."""

    need: Need
    start_bytes: int
    peak_bytes: int
    n_sharing: int = 1  # the most blocks that were in progress at once
    task: Hashable = None  # the key of the task that it is for, if any
    # A read keeps its turn for the rest of its task, and this tells whether that has ended.
    is_over: Callable[[], bool] | None = None
    thread: int = field(default_factory=threading.get_ident)  # that has started it


class _BlockGrowth:
    """How much memory the blocks of one kind take. Small or slow blocks never lower that."""

    def __init__(self) -> None:
        self.measured_bytes = 0
        self.guessed_bytes = _FIRST_GROWTH_BYTES

    def learn(self, turn: Turn) -> None:
        self.guessed_bytes //= 2
        growth_bytes = (turn.peak_bytes - turn.start_bytes) // turn.n_sharing
        self.measured_bytes = max(growth_bytes, self.measured_bytes)


class MemoryGate:
    """Lets a block start only if it, and all blocks in progress, have the room that they need.

    Threads call `wait_for_turn`. Schedulers, which must not wait, use `count_fitting` and `start`.
    One thread may always work, whatever the schedulers run, since it may be a part of their tasks.
    """

    def __init__(self, gauge: ProcessGauge) -> None:
        self._gauge = gauge
        self._changed = threading.Condition()
        self._turns: set[Turn] = set()
        self._turns_of_threads: set[Turn] = set()
        self._blocked_threads: set[int] = set()
        self._growths: defaultdict[Hashable, _BlockGrowth] = defaultdict(_BlockGrowth)

    def forget_growths(self) -> None:
        """Start to learn afresh, for other work."""
        with self._changed:
            self._growths.clear()

    def get_known_bytes(self, need: Need) -> float:
        """Return what a block is known to need, from its declaration or from earlier blocks."""
        with self._changed:
            return max(need.min_bytes, self._growths[need.kind].measured_bytes)

    def _estimate_bytes(self, need: Need) -> float:
        guessed_bytes = 0 if need.is_declared else self._growths[need.kind].guessed_bytes
        return max(self.get_known_bytes(need), guessed_bytes)

    def count_fitting(self, needs: Iterable[Need]) -> int:
        """Return how many of some further blocks there is room for, from the first on."""
        with self._changed:
            self._end_forgotten_turns()
            room_bytes = self._gauge.ceiling_bytes - self._gauge.used_bytes
            room_bytes -= sum(self._estimate_bytes(turn.need) for turn in self._turns)
            totals_bytes = accumulate(map(self._estimate_bytes, needs))
            return sum(total_bytes <= room_bytes for total_bytes in totals_bytes)

    def _end_forgotten_turns(self) -> None:
        for turn in [turn for turn in self._turns if turn.is_over and turn.is_over()]:
            self.end(turn)

    def start(self, need: Need, task: Hashable = None) -> Turn:
        """Start a block, whether or not there is room."""
        with self._changed:
            used_bytes = self._gauge.used_bytes
            turn = Turn(need, start_bytes=used_bytes, peak_bytes=used_bytes, task=task)
            self._turns.add(turn)
            return turn

    def wait_for_turn(
        self, need: Need, while_waiting: Callable[[], None], previous: Turn | None = None
    ) -> Turn:
        """End this thread's ``previous`` block, and start another once there is room."""
        with self._changed:
            # The thread keeps its place if it can, since it may still refer to its last block.
            self.end(previous)
            while self._is_any_working(self._turns_of_threads) and not self.count_fitting([need]):
                self._changed.wait(_RETRY_S)
                while_waiting()
            turn = self.start(need)
            self._turns_of_threads.add(turn)
            return turn

    def declare(self, task: Hashable, n_bytes: float, is_over: Callable[[], bool]) -> Need:
        """Wait until there is room for a running task's read, and keep it until the task is over.

        That replaces what was guessed for the task. One task that has declared may always work.
        """
        with self._changed:
            own = next((turn for turn in self._turns if turn.task == task), None)
            need = Need(own and own.need.kind, n_bytes, is_declared=True)
            while not self.count_fitting([need]) and self._is_any_working(
                self._turns_of_threads | {turn for turn in self._turns - {own} if turn.is_over}
            ):
                if own is not None and own.is_over:  # Two tasks must not wait for each other.
                    self.end(own)
                self._changed.wait(_RETRY_S)
            self.end(own)
            self.start(need, task).is_over = is_over
            return need

    def _is_any_working(self, turns: Iterable[Turn]) -> bool:
        return any(turn.thread not in self._blocked_threads for turn in turns)

    @contextmanager
    def holding(self, lock: threading.Lock) -> Iterator[None]:
        """Hold a lock around a read. Its holder must not wait for the turns that wait for it."""
        thread = threading.get_ident()
        if not lock.acquire(blocking=False):
            self._blocked_threads.add(thread)
            try:
                lock.acquire()
            finally:
                self._blocked_threads.discard(thread)
        try:
            yield
        finally:
            lock.release()

    def end(self, turn: Turn | None) -> None:
        """End a block if it is in progress, and learn from it."""
        with self._changed:
            if turn not in self._turns:
                return
            self.observe()
            self._turns.remove(turn)
            self._turns_of_threads.discard(turn)
            if turn.need.kind is not None:
                self._growths[turn.need.kind].learn(turn)
            self._changed.notify_all()

    def observe(self) -> None:
        """Note the present memory for all blocks in progress."""
        with self._changed:
            used_bytes = self._gauge.used_bytes
            for turn in self._turns:
                turn.peak_bytes = max(turn.peak_bytes, used_bytes)
                turn.n_sharing = max(turn.n_sharing, len(self._turns))


class BufferManager:
    """Decides what stays in the memory of a process. Get it with `get_buffer_manager`.

    It evicts the entry that was used *last*. Rounds visit their blocks in a cycle, so that entry is
    the one that will be needed latest. An entry is forgotten once nothing else refers to it.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.gauge = ProcessGauge(limit_bytes)
        self.entries: WeakKeyDictionary[Evictable, None] = WeakKeyDictionary()  # in order of use
        self.gate = MemoryGate(self.gauge)
        self._evicting = threading.Lock()
        self._starting = threading.Lock()
        self._n_users = 0

    def touch(self, entry: Evictable) -> None:
        """Note that an entry is in memory, and has just been used."""
        self.entries.pop(entry, None)
        self.entries[entry] = None

    def is_full(self, needed_bytes: float = 0) -> bool:
        """Whether the process is above the watermark, or too near the ceiling for a block."""
        gauge = self.gauge
        return gauge.used_bytes > min(gauge.watermark_bytes, gauge.ceiling_bytes - needed_bytes)

    def is_in_control(self) -> bool:
        """Whether the manager is at work, and the process is below the ceiling that it allows."""
        return self._n_users > 0 and self.gauge.used_bytes <= self.gauge.ceiling_bytes

    def make_room(self, needed_bytes: float = 0) -> None:
        """Evict entries while the process `is_full`."""
        if not self.is_full(needed_bytes):
            return
        with self._evicting:
            release_arrow_memory()
            self.gauge.measure()
            while self.is_full(needed_bytes) and self._evict_one():
                self.gauge.measure()
            if self.is_full(needed_bytes):  # This comes last, since it slows later allocations.
                release_heap_memory()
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
        self, kind: Hashable, while_waiting: Callable[[], None] = lambda: None, **declared: Any
    ) -> Iterator[Callable[[], None]]:
        """Wait at the gate for one block, and yield a function that waits for each further one.

        Blocks of the same ``kind`` should take similar memory. ``while_waiting`` may raise an
        exception to give up, and ``declared`` has the other fields of `Need`. Work that a block
        starts itself is part of its turn.
        """
        if _requeue.get() is not None:
            yield self.make_room
            return
        turn: Turn | None = None
        thread = threading.current_thread()

        def begin_block(need: Need | None = None) -> None:
            nonlocal turn
            turn = self.gate.wait_for_turn(
                need or Need(kind, **declared), while_waiting, previous=turn
            )
            self.make_room(self.gate.get_known_bytes(turn.need))
            turn.start_bytes = min(turn.start_bytes, self.gauge.used_bytes)

        def requeue(**changes: Any) -> None:
            if turn is not None and threading.current_thread() is thread:
                need = turn.need._replace(**changes)
                if need != turn.need:
                    begin_block(need)

        with self.watching(), set_within(_requeue, requeue):
            try:
                begin_block()
                yield begin_block
            finally:
                self.gate.end(turn)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Measure in a thread too, which sees the peaks of blocks and the growth of other work."""
        with self._starting:
            if not self._n_users:
                self.gauge.reset()
                self.gate.forget_growths()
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
            self.gate.observe()
            with suppress(MemoryError):  # The thread that needs the memory will raise it.
                self.make_room()


def requeue(**changes: Any) -> bool:
    """Pass the gate again with changes to the `Need` of this thread's block, if it has a turn."""
    if (pass_again := _requeue.get()) is not None:
        pass_again(**changes)
    return pass_again is not None


def reclaim_memory(needed_bytes: int) -> int:
    """Evict entries to make room for a large allocation, and return the bytes that are free."""
    get_buffer_manager().make_room(needed_bytes)
    return free_memory_bytes()


def get_buffer_manager(worker: Worker | None = None) -> BufferManager:
    """Return the manager of a worker, by default of the one that runs this task, if any."""
    if worker is None and is_in_task():
        worker = get_worker()
    limit_bytes = None if worker is None else worker.memory_manager.memory_limit
    with _creating:
        return _create_manager(os.getpid(), None if worker is None else worker.id, limit_bytes or 0)


_creating = freed_after_fork(threading.Lock())


@cache
def _create_manager(pid: int, worker_id: str | None, limit_bytes: int) -> BufferManager:
    """A forked process gets its own, and so does each of several workers in one process."""
    return BufferManager(limit_bytes)
