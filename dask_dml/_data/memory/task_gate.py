"""Makes Dask ask the `MemoryGate` before it starts a task, on a worker or in its local scheduler.

By itself, Dask starts a task on every thread, and pauses a worker only once its memory is taken.

A task that has to wait stays in Dask's queue rather than in a thread, so its inputs can be spilled,
and the tasks that consume a partition overtake those that would read another. No graph is changed.

A task that reads files says what it needs once it runs; see `declaring_memory`. What other tasks
need is learned, starting from the size of their inputs.

Only our own tasks are gated. Those of others may need no memory, or may wait for each other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any

import dask
from dask.typing import Key
from dask.utils import key_split
from distributed import Status, Worker, WorkerPlugin, get_worker
from tornado.ioloop import PeriodicCallback

from dask_dml._data.memory.buffer_manager import (
    BufferManager,
    Need,
    Turn,
    get_buffer_manager,
    requeue,
)
from dask_dml._faults.client import is_in_task
from dask_dml._faults.task_keys import AnnotatedTask, is_fit_task, is_supervised
from dask_dml._utils.compat.dask_callbacks import passing_callback
from dask_dml._utils.compat.distributed import (
    admitting_tasks,
    count_input_bytes,
    count_spillable_bytes,
    get_executing_keys,
    get_task_key,
    hiding_failures,
    hiding_leak_warnings,
    in_loop,
    is_executing,
    merge_old_profiles,
    spill_results,
    start_ready_tasks,
)
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.resources import n_cores, release_arrow_memory

# A worker asks again at this interval, since memory can become free while no task ends.
_RETRY_MS = 200
# A task without inputs may be a user's function that reads anything, so it gets at least this.
_SOURCE_BYTES = 2**28
# Any other task gets at least so many times the size of its inputs.
_INPUT_FACTOR = 2
# Fewer of Dask's results are not worth spilling.
_MIN_SPILLED_BYTES = 2**24
# Each second of Dask's profile takes about 250 kB, so a worker keeps one for so much of its limit.
_BYTES_PER_PROFILE_CYCLE = 2**24
# The entry that we add to the state of Dask's local scheduler.
_STATE_ENTRY = "dml-gate"
# The call that has sent the task handles or raises these errors, so a worker need not log them.
_CALLERS_ERRORS = ("DataError(", "IncompatibleError(", "IngestError(", "ChunkLostError(")


class _TaskTurns:
    """The turns of the tasks that one scheduler runs. One of them may always run."""

    def __init__(self, manager: BufferManager) -> None:
        self._manager = manager
        self._turns: dict[Key, Turn] = {}
        self._watching: ExitStack | None = None

    @property
    def is_idle(self) -> bool:
        return not self._turns

    def count_fitting(self, needs: Sequence[Need]) -> int:
        """Return for how many of some tasks there is room, from the first on."""
        if self._watching is None:
            self._watching = ExitStack()
            self._watching.enter_context(self._manager.watching())
        return self._manager.gate.count_fitting(needs)

    def start(self, key: Key, need: Need) -> None:
        self._turns[key] = self._manager.gate.start(need, key)

    def end_all_but(self, running: Collection[Key]) -> None:
        for key in self._turns.keys() - running:
            self._manager.gate.end(self._turns.pop(key))

    def close(self) -> None:
        """End all turns, and stop measuring until there is another task."""
        self.end_all_but(())
        if self._watching is not None:
            self._watching.close()
            self._watching = None


def _describe_need(key: Key, input_bytes: int | None) -> Need:
    """The kind of a task is the name of its collection, or else its key without the unique part."""
    is_chunk = isinstance(key, tuple) and len(key) > 1 and isinstance(key[1], int)
    kind = str(key[0] if is_chunk else key_split(key))  # type: ignore[index]
    return Need(kind, _SOURCE_BYTES if input_bytes is None else _INPUT_FACTOR * input_bytes)


@contextmanager
def declaring_memory(n_bytes: float) -> Iterator[None]:
    """Wait until this process has room for a read, and for the work on its rows that follows it.

    On a worker, the room is kept until the task ends, whoever has sent it.
    """
    manager = get_buffer_manager()
    key = get_task_key()
    if requeue(min_bytes=n_bytes, is_declared=True) or not n_bytes:
        yield
    elif key is None or not is_in_task():
        with manager.take_turn(None, min_bytes=n_bytes, is_declared=True):
            yield
    else:
        worker = get_worker()
        need = manager.gate.declare(key, n_bytes, is_over=lambda: not is_executing(worker, key))
        needed_bytes = manager.gate.get_known_bytes(need)
        manager.make_room(needed_bytes)
        if _should_spill(worker, needed_bytes):
            in_loop(
                worker, spill_results(worker, partial(_should_spill, worker, needed_bytes))
            ).result()
        yield


def _should_spill(worker: Worker, needed_bytes: float) -> bool:
    gauge = get_buffer_manager(worker).gauge
    has_results = count_spillable_bytes(worker) > _MIN_SPILLED_BYTES
    return has_results and gauge.measure() + needed_bytes > gauge.ceiling_bytes


def _is_gated(task: AnnotatedTask) -> bool:
    return is_supervised(task) and not is_fit_task(task.key)


class WorkerGate(WorkerPlugin):
    """Gates a worker's supervised tasks, except those of fits, which take a turn for each block.

    The fault monitor installs it. A task gives up its turn when it secedes to wait for others.
    """

    def setup(self, worker: Worker) -> None:
        """Have the worker ask before it starts a task."""
        self._worker = worker
        manager = get_buffer_manager(worker)
        self._turns = _TaskTurns(manager)
        self._was_asked = False
        self._freeing: asyncio.Task[None] | None = None
        self._resources = ExitStack()
        self._resources.callback(self._turns.close)
        self._resources.enter_context(admitting_tasks(worker, self._admit, _is_gated))
        self._resources.enter_context(hiding_leak_warnings(manager.is_in_control))
        self._resources.enter_context(hiding_failures(worker, _CALLERS_ERRORS, is_supervised))
        self._resources.enter_context(ordering_catchers)
        retries = PeriodicCallback(self._retry, _RETRY_MS)
        retries.start()
        self._resources.callback(retries.stop)

    def teardown(self, worker: Worker) -> None:
        """Let the worker use all its threads again."""
        self._resources.close()

    def _admit(self, key: Key | None) -> bool:
        self._turns.end_all_but(get_executing_keys(self._worker))
        if key is None:
            return True
        self._was_asked = True
        need = _describe_need(key, count_input_bytes(self._worker, key))
        is_admitted = self._turns.count_fitting([need]) or (
            self._turns.is_idle and self._has_freed_memory(need)
        )
        if is_admitted:
            self._freeing = None
            self._turns.start(key, need)
        return bool(is_admitted)

    def _has_freed_memory(self, need: Need) -> bool:
        """Whether a lone task may start although it does not fit. If not, start freeing memory."""
        worker = self._worker
        manager = get_buffer_manager(worker)
        needed_bytes = manager.gate.get_known_bytes(need)
        should_spill = partial(_should_spill, worker, needed_bytes)

        async def free_memory() -> None:
            await asyncio.to_thread(manager.make_room, needed_bytes)
            await spill_results(worker, should_spill)

        can_evict = bool(manager.entries) and manager.is_full(needed_bytes)
        if self._freeing is None and (can_evict or should_spill()):
            self._freeing = asyncio.create_task(free_memory())
            self._freeing.add_done_callback(lambda _: start_ready_tasks(worker))
        return self._freeing is None or self._freeing.done()

    def _retry(self) -> None:
        if self._worker.status == Status.paused:  # Arrow frees memory only while it is being used.
            release_arrow_memory()
        if limit_bytes := self._worker.memory_manager.memory_limit:
            merge_old_profiles(self._worker, limit_bytes // _BYTES_PER_PROFILE_CYCLE)
        start_ready_tasks(self._worker)
        if not self._was_asked and self._turns.is_idle:
            self._turns.close()
        self._was_asked = False


class _LocalGate:
    """Gates one run of Dask's local scheduler, whose ``state`` is described in `dask.local`."""

    def __init__(self, state: dict[str, Any]) -> None:
        self.turns = _TaskTurns(get_buffer_manager())
        self._state = state
        self._n_threads = dask.config.get("num_workers", None) or n_cores()
        self._held: list[Key] = []

    def describe_need(self, key: Key) -> Need:
        return _describe_need(key, 0 if self._state["dependencies"].get(key) else None)

    def hold_back(self) -> None:
        """Move the ready tasks for which there is no room among the waiting ones."""
        ready = self._state["ready"]  # a stack
        waiting = self._state["waiting"]
        running = self._state["running"]
        self.turns.end_all_but(running)
        ready[:0] = self._held
        while self._held:
            del waiting[self._held.pop()]

        n_free_threads = max(self._n_threads - len(running), 1)
        next_keys = ready[-n_free_threads:][::-1]
        n_fitting = self.turns.count_fitting(list(map(self.describe_need, next_keys)))
        n_admitted = max(n_fitting, self.turns.is_idle)
        if n_admitted < len(next_keys):
            self._held = ready[: len(ready) - n_admitted]
            del ready[: len(self._held)]
            waiting.update(dict.fromkeys(self._held, frozenset()))


def _before_graph(_graph: object, state: dict[str, Any]) -> None:
    state[_STATE_ENTRY] = _LocalGate(state)
    state[_STATE_ENTRY].hold_back()


def _before_task(key: Key, _graph: object, state: dict[str, Any]) -> None:
    gate = state[_STATE_ENTRY]
    gate.turns.start(key, gate.describe_need(key))


def _after_task(_key: Key, _value: object, _graph: object, state: dict[str, Any], _id: int) -> None:
    state[_STATE_ENTRY].hold_back()


def _after_graph(_graph: object, state: dict[str, Any], _has_failed: bool) -> None:
    if _STATE_ENTRY in state:  # An invalid graph never starts.
        state.pop(_STATE_ENTRY).turns.close()


def gating_local_tasks() -> AbstractContextManager[None]:
    """Gate the graphs that this context computes with one of Dask's local schedulers."""
    return passing_callback((None, _before_graph, _before_task, _after_task, _after_graph))
