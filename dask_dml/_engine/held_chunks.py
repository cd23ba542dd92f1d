"""The chunks that a process holds for a fit, and how a query gets its blocks from them.

On a cluster, a `HeldChunk` is the result of one task, so Dask tracks, copies and recomputes it like
any other. But Dask can spill only its name: the rows belong to the process's `BufferManager`. When
that evicts them, rows and the values of steps go to files with checksums. The states of trees
change in every query, so they are mapped from a file and updated in place. Data that the user has
persisted stays with Dask.
"""

from __future__ import annotations

import math
import operator
import pickle
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, TypeVar
from uuid import uuid4
from weakref import WeakSet

from dask_dml._data.blocks.block_source import (
    WHOLE,
    BlockLoader,
    RawBlock,
    RowRange,
    slice_rows,
)
from dask_dml._data.blocks.cache.fit_cache import GetStore
from dask_dml._data.blocks.cache.paging import PagedState, page_out
from dask_dml._data.blocks.cache.store import BlockStore, ObjectBuffer
from dask_dml._data.memory.buffer_manager import requeue
from dask_dml._data.values.masks import fill_masked
from dask_dml._engine.query import Block, StaleBlockError, Step
from dask_dml._engine.sums import count_bytes, waiting_sums_pager
from dask_dml._engine.working_set import list_needed_fields
from dask_dml._utils.context import set_within
from dask_dml._utils.functions import CallOnLoad
from dask_dml._utils.packing import packed_function, pickle_within, unpickle
from dask_dml.errors import ClusterError

T = TypeVar("T")

# Some of a chunk's X, y and sample_weight, by these names.
Fields = dict[str, Any]
# Each thread may have a dozen partial sums. If memory is short, those that take more than this
# fraction of it wait on disk.
_LARGE_SUM_FRACTION = 0.01
# A larger loader does not travel with its chunk. The first round that needs one brings it.
_MAX_LOADER_BYTES = 2**17


class ChunkLostError(ClusterError):
    """A chunk is neither in memory nor intact on disk, and its holder cannot read it again."""


class ChunkSpec(NamedTuple):
    """What the driver says about a chunk."""

    get_store: GetStore
    name: str  # Chunks of the same name have the same rows.
    fields: tuple[str, ...]  # those that are held, and not `BlockRequest.given`
    has_source: bool = True  # whether the driver can always supply a loader
    is_private: bool = False  # whether the rows belong to a party
    is_transient: bool = False  # whether it only waits for `HeldChunk.hand_over`


@dataclass
class _Derived:
    """The steps of a block, and their values."""

    steps: list[Step] = field(default_factory=list)
    n_applied: int = 0
    # The latest value of each name, or its index in `states`.
    values: dict[str, ObjectBuffer | int] = field(default_factory=dict)
    states: dict[int, object] = field(default_factory=dict)  # by the index of a stateful step
    lock: threading.Lock = field(default_factory=threading.Lock)


class HeldChunk:
    """A chunk, and the values of its blocks' steps, in the care of the buffer manager.

    What has been evicted is read from disk, or else with ``load``, when it is needed.
    """

    def __init__(self, spec: ChunkSpec, load: BlockLoader | None) -> None:
        self.spec = spec
        self.load = load
        self.store = spec.get_store()
        self.derived: dict[int, _Derived] = {}  # by block
        is_replaceable = spec.has_source or load is not None
        self._buffers = {
            name: self.store.open_buffer(f"{spec.name}-{name}", is_replaceable, spec.is_transient)
            for name in spec.fields
        }
        for buffer in self._buffers.values():
            buffer.companions = WeakSet(self._buffers.values())
        self._loading = threading.Lock()

    def fill(self, load: BlockLoader, describe: Callable[[Fields], T] | None = None) -> T | None:
        """Read the chunk ahead of its first query, and return what ``describe`` says of it.

        If there is nothing to describe, a chunk that would only be dropped again is not read.
        """
        store = self.store
        is_futile = store.is_memory_short and self.load is not None and not store.writes_replaceable
        if is_futile and describe is None:
            return None
        with store.manager.take_turn((store.settings.token, "load")):
            store.require_room()
            values = self.read(self.spec.fields, load)
            description = None if describe is None else describe(values)
        del values  # They could not be evicted.
        store.manager.make_room()
        return description

    def hand_over(self, is_kept: bool) -> tuple[Any, ...]:
        """Return all fields. Unless the chunk ``is_kept``, its memory and its files are freed."""
        values = self.read(self.spec.fields)
        if not is_kept:
            for buffer in self._buffers.values():
                buffer.clear()
        return tuple(values[name] for name in self.spec.fields)

    def put(self, values: Fields) -> None:
        """Hold the values of some fields."""
        for name, value in values.items():
            self._buffers[name].put([value])

    def peek(self, names: Iterable[str]) -> Fields | None:
        """Return some fields from memory or disk, or None if one is missing."""
        values = {}
        for name in names:
            if (content := self._buffers[name].get()) is None:
                return None
            (values[name],) = content
        return values

    def read(self, names: Collection[str], load: BlockLoader | None = None) -> Fields:
        """Return at least these fields, from the source if necessary."""
        with self.store.manager.gate.holding(self._loading):
            if (values := self.peek(names)) is not None:
                return values
        if (load := load or self.load) is None:
            raise ChunkLostError(
                "a chunk had to leave the memory, and has no intact file in "
                f"{self.store.parent}: add memory, or set dml.cache.directory and "
                "dml.cache.limit in Dask's configuration so that all chunks fit on disk"
            )
        # The blocks of a query that were in memory say nothing of what loading takes.
        requeue(kind=(self.store.settings.token, "load"))
        with self.store.manager.gate.holding(self._loading):
            if (values := self.peek(names)) is not None:  # Another thread was faster.
                return values
            raw = load()
            values = {name: getattr(raw, name) for name in self.spec.fields}
            self.put(values)
            return values

    def adopt_states(self, block: int, states: Mapping[int, object]) -> None:
        """Take over the values of a block's stateful steps. Those that are None are rebuilt."""
        for index, state in states.items():
            if state is not None:
                self.derived.setdefault(block, _Derived()).states[index] = state
            if isinstance(state, PagedState):
                state.keep_in(self.store)

    @property
    def _travels_without_rows(self) -> bool:
        return self.spec.has_source and self.store.is_memory_short

    def __sizeof__(self) -> int:
        """Tell Dask what a transfer costs. It refuses tasks whose inputs exceed the memory."""
        if self._travels_without_rows:
            return 0
        return sum(buffer.nbytes for buffer in self._buffers.values())

    def __reduce__(self) -> tuple[object, ...]:
        """A copy has either the rows and the states, or at most the loader."""
        keeps_rows = self.spec.is_private or self._travels_without_rows
        values = None if keeps_rows else self.peek(self.spec.fields)
        # The receiver may not have imported this package yet.
        restore = CallOnLoad(pickle.loads, packed_function(_restore_chunk))
        if values is None:
            # Dask sends any number of such chunks at once, and each loader may hold an encoder.
            is_supplied = self.spec.has_source and not self.spec.is_private
            max_bytes = _MAX_LOADER_BYTES if is_supplied else math.inf
            pickled = self.load and pickle_within(self.load, max_bytes)
            # Dask unpickles in the event loop, and would wait for ever if that failed.
            load = pickled and partial(_call_pickled, pickled)
            return operator.call, (restore, self.spec, load, {}, {})
        states = {block: dict(derived.states) for block, derived in list(self.derived.items())}
        # The loader stays behind, since it may hold a large encoder.
        return operator.call, (restore, self.spec, None, values, states)


def _call_pickled(pickled: bytes) -> RawBlock:
    load: BlockLoader = unpickle(pickled)
    return load()


def _restore_chunk(
    spec: ChunkSpec,
    load: BlockLoader | None,
    values: Fields,
    states: Mapping[int, Mapping[int, object]],
) -> HeldChunk:
    chunk = HeldChunk(spec, load)
    # Arrays in a received message may be unaligned or read-only, and keep all of it in memory.
    chunk.put(deepcopy(values))
    for block, block_states in states.items():
        chunk.adopt_states(block, block_states)
    return chunk


class BlockRequest(NamedTuple):
    """Where a query finds a block, and what the block's chunk has not been told yet."""

    chunk: HeldChunk
    rows: RowRange = WHOLE
    # The fields that are in the user's own memory. One that is not expected to be needed is None.
    given: Mapping[str, Any] = {}
    n_earlier_steps: int = 0
    steps: Sequence[Step] = ()  # those after the earlier ones
    load: BlockLoader | None = None

    def read_rows(self, reads: Collection[str], loaded: Fields) -> RawBlock:
        """Return the fields in ``reads``. ``loaded`` collects what is read from the chunk."""
        chunk = self.chunk
        chunk.load = self.load or chunk.load
        if missing := [name for name in chunk.spec.fields if name in reads and name not in loaded]:
            loaded |= chunk.read(missing)
        values = dict.fromkeys(RawBlock._fields)
        for name, value in {**loaded, **self.given}.items():
            if name not in reads:
                continue
            if value is None:
                raise StaleBlockError
            values[name] = fill_masked(slice_rows(value, self.rows), name)
        return RawBlock(**values)

    def open(self, number: int, reads: Collection[str], loaded: Fields) -> Block:
        """Return the block with the fields in ``reads``, after the steps that it has not run."""
        self.chunk.store.require_room()
        kept = {}
        if self.n_earlier_steps or self.steps:
            derived = self.chunk.derived.get(number) or self.chunk.derived.setdefault(
                number, _Derived()
            )
            with self.chunk.store.manager.gate.holding(derived.lock):
                n_repeated = len(derived.steps) - self.n_earlier_steps
                if n_repeated < 0:
                    raise StaleBlockError
                derived.steps += self.steps[n_repeated:]
                kept = self._run_steps(number, derived, loaded)
            reads = list_needed_fields(reads, derived.steps)
        return Block(number, *self.read_rows(reads, loaded), kept)

    def peek_state(self, number: int) -> PagedState | None:
        """Return the state that the block's last step keeps, if the block is up to date."""
        self.chunk.load = self.load or self.chunk.load
        derived = self.chunk.derived.get(number)
        n_steps = self.n_earlier_steps + len(self.steps)
        if derived is None or not n_steps == len(derived.steps) == derived.n_applied:
            return None
        state = derived.states.get(n_steps - 1)
        return state if isinstance(state, PagedState) and not state.is_paged else None

    def _run_steps(self, number: int, derived: _Derived, loaded: Fields) -> dict[str, object]:
        """Return the values of a block's steps. If one is lost, the stateless steps run again."""
        kept = _recall_values(derived)
        if kept is None:
            kept = {}
            derived.values = {}
            derived.n_applied = 0
        for index, step in enumerate(derived.steps[derived.n_applied :], derived.n_applied):
            value = derived.states.get(index)
            if value is None:
                value = step(Block(number, *self.read_rows(step.reads, loaded), dict(kept)))
            kept[step.name] = value
            if step.is_stateful:
                self.chunk.adopt_states(number, {index: value})
                derived.values[step.name] = index
            else:
                buffer = ObjectBuffer(self.chunk.store, f"step-{uuid4().hex}", is_replaceable=True)
                buffer.put([value])
                derived.values[step.name] = buffer
            derived.n_applied += 1
        return kept


def _recall_values(derived: _Derived) -> dict[str, object] | None:
    kept = {}
    for name, place in derived.values.items():
        content = [derived.states.get(place)] if isinstance(place, int) else place.get()
        if content is None:
            return None
        (kept[name],) = content
    return kept


class OpenStates(NamedTuple):
    """The states of all blocks of a process, for a query that works on them without the blocks."""

    numbers: tuple[int, ...]  # of the blocks, ascending
    states: Sequence[Any]
    n_threads: int  # how many the query may use


def collect_open_states(requests: Mapping[int, BlockRequest], n_threads: int) -> OpenStates | None:
    """Return the states of some blocks, unless one is missing, or the memory has been short."""
    numbers = tuple(sorted(requests))
    states = [requests[number].peek_state(number) for number in numbers]
    store = get_store(requests)
    if None in states or store.has_evicted:
        return None
    store.require_room()
    return OpenStates(numbers, states, n_threads)


def get_open_states(blocks: Iterable[Block]) -> OpenStates | None:
    """Return the states that come with a shard's blocks; see `Query.takes_open_states`."""
    return blocks.open_states if isinstance(blocks, BlockStream) else None


@dataclass(frozen=True)
class BlockStream:
    """An iterable of blocks, each of which is opened when its turn comes."""

    requests: Mapping[int, BlockRequest]
    reads: Collection[str]
    between_blocks: Callable[[], None]
    open_states: OpenStates | None = None

    def __iter__(self) -> Iterator[Block]:
        chunk = None
        loaded: Fields = {}  # The blocks of a chunk share one read.
        for position, (number, request) in enumerate(self.requests.items()):
            if request.chunk is not chunk:
                chunk = request.chunk
                loaded = {}
            if position > 0:
                self.between_blocks()
            yield request.open(number, self.reads, loaded)


def get_store(requests: Mapping[int, BlockRequest]) -> BlockStore:
    """Return the store that holds some blocks."""
    return next(iter(requests.values())).chunk.store


@contextmanager
def stream_blocks(
    requests: Mapping[int, BlockRequest],
    reads: Collection[str],
    label: str | None,
    check: Callable[[], None] = lambda: None,
    open_states: OpenStates | None = None,
) -> Iterator[BlockStream]:
    """Yield one thread's blocks, which pass the gate one by one as blocks of the kind ``label``.

    Threads that wait for each other must not wait at the gate, and pass None. ``check`` is called
    between blocks and while waiting, and may raise an exception to give up.
    """
    store = get_store(requests)
    if label is None:
        yield BlockStream(requests, reads, check, open_states)
        return
    with (
        store.manager.take_turn((store.settings.token, label), check) as begin_block,
        set_within(waiting_sums_pager, partial(_page_out_if_large, store)),
    ):

        def between_blocks() -> None:
            check()
            begin_block()

        yield BlockStream(requests, reads, between_blocks, open_states)
    store.manager.make_room()


def _page_out_if_large(store: BlockStore, total: object) -> object:
    if not store.is_memory_short:
        return total
    is_large = count_bytes(total) > _LARGE_SUM_FRACTION * store.manager.gauge.watermark_bytes
    return page_out(total, store) if is_large else total


class _BlocksByNumber(Mapping[int, Block]):
    def __init__(self, stream: BlockStream) -> None:
        self._stream = stream

    def __getitem__(self, number: int) -> Block:
        request = self._stream.requests[number]
        request.chunk.store.manager.make_room()
        return request.open(number, self._stream.reads, loaded={})

    def __iter__(self) -> Iterator[int]:
        return iter(self._stream.requests)

    def __len__(self) -> int:
        return len(self._stream.requests)


def index_blocks(blocks: Iterable[Block]) -> Mapping[int, Block]:
    """Return a shard's blocks by number. A block is opened each time it is looked up."""
    if isinstance(blocks, BlockStream):
        return _BlocksByNumber(blocks)
    return {block.number: block for block in blocks}
