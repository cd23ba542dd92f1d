"""What a task needs in order to read the blocks that do not fit in the workers' memory.

A block's task graph can be large, so it is sent only until the block's worker has cached the block.
If the file turns out to be missing or damaged, the task is repeated with the graph.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, NoReturn

import psutil
from dask.delayed import Delayed
from distributed import Future, get_worker

from dask_dml._compat.distributed import get_pause_bytes
from dask_dml._engine.query import StaleBlockError
from dask_dml._partitions.block_source import (
    BlockLoader,
    DaskSource,
    GraphLoader,
    RawBlock,
    make_graph_loaders,
    slice_loader,
)
from dask_dml._partitions.cache.fit_cache import FitCache, GetStore
from dask_dml._partitions.cache.loaders import CachedLoader
from dask_dml._partitions.shared_tasks import is_worth_sharing, select_shared_tasks
from dask_dml._utils.resources import release_arrow_memory

# A worker keeps no further states above this fraction of the memory at which Dask would pause it.
_STATE_FRACTION = 0.95
# Above this fraction of it, a worker drops its states before it reads from the source.
_READING_FRACTION = 0.75
# A worker may lack room for a few rounds, as when it waits for a lost one to be replaced. The fit
# warns once that has cost this many rebuilt states for each of the worker's blocks.
_TOLERATED_REBUILDS = 5


class StreamReaders:
    """Makes the loaders of a source's column blocks."""

    def __init__(
        self, source: DaskSource, chunks: Sequence[tuple[Delayed, ...]], cache: FitCache | None
    ) -> None:
        self._slices = source.chunk_slices
        self._cache = cache
        self._whole_graphs = make_graph_loaders(chunks)
        self._shared: GraphLoader | None = None  # the tasks that run once for all chunks
        if not source.columns.is_owned:  # Dask could copy their results to another party.
            shared = select_shared_tasks(self._whole_graphs)
            self._shared = shared if is_worth_sharing(shared, len(self._whole_graphs)) else None
        self._shared_results: Future[Sequence[Any]] | None = None
        self._being_read: set[int] = set()  # the blocks whose tasks use `_shared_results`
        self._cached_at: dict[int, str] = {}  # the worker that last read each block
        self._is_cache_reliable = cache is not None and cache.uses_disk

    def get_standalone(self, number: int) -> BlockLoader:
        """Return a loader that depends on no other worker."""
        return self._wrap(number, self._whole_graphs[self._slices[number].chunk])

    def get_complete(self, number: int, persist: Callable[..., Future[Any]]) -> BlockLoader:
        """Return a loader that reads a column block from the source if it is not cached.

        Tasks that all chunks share run only once: ``persist`` submits them, and each loader gets
        the future of their results.
        """
        if self._shared is None:
            return self.get_standalone(number)
        if self._shared_results is None or self._shared_results.status == "error":
            self._shared_results = persist(self._shared.run_tasks)
        self._being_read.add(number)
        unshared = self._whole_graphs[self._slices[number].chunk].without(self._shared)
        return self._wrap(number, replace(unshared, inputs=self._shared_results))

    def get_cache_only(self, number: int) -> BlockLoader:
        """Return a small loader, which raises `StaleBlockError` if the block is not cached."""
        return self._wrap(number, _report_miss)

    def is_cached(self, number: int, worker: str) -> bool:
        """Whether a worker is expected to have a block in its cache."""
        return self._is_cache_reliable and self._cached_at.get(number) == worker

    def record_read(self, numbers: Sequence[int], worker: str) -> None:
        """Note that a worker has read blocks, and so has probably cached them.

        The results of the shared tasks are released once no read needs them any more.
        """
        self._cached_at |= dict.fromkeys(numbers, worker)
        self._being_read.difference_update(numbers)
        if self._is_cache_reliable and self._shared_results is not None and not self._being_read:
            self._shared_results.release()  # Training needs the memory.
            self._shared_results = None

    def record_retry(self, numbers: Iterable[int]) -> None:
        """Note that a task is repeated, and must not rely on the cache this time."""
        for number in numbers:
            self._cached_at.pop(number, None)
        if self._cache is not None and self._cache.has_warned:
            # Tasks that relied on a failing cache would miss, and be repeated, in every round.
            self._is_cache_reliable = False

    def _wrap(self, number: int, load_chunk: BlockLoader) -> BlockLoader:
        """Turn the loader of a chunk into that of one column block, which tries the cache first."""
        chunk_slice = self._slices[number]
        if self._cache is not None:
            get_store = self._cache.open()
            read_source = partial(_make_room_and_load, load_chunk, get_store)
            load_chunk = CachedLoader(read_source, get_store, chunk_slice.chunk)
        return slice_loader(load_chunk, chunk_slice)


def _make_room_and_load(load: BlockLoader, get_store: GetStore) -> RawBlock:
    """Read from the source, first dropping the blocks' training states if memory is short.

    The source takes much more memory to read than the cache does.
    """
    if not _is_memory_below(_READING_FRACTION):
        get_store().states.clear()
    block = load()
    release_arrow_memory()  # Each thread has memory of its own there.
    return block


def _is_memory_below(pause_fraction: float) -> bool:
    """Whether this process uses less than a fraction of the memory at which Dask would pause it."""
    used_bytes = psutil.Process().memory_info().rss
    return used_bytes < pause_fraction * get_pause_bytes(get_worker())


def _report_miss() -> NoReturn:
    raise StaleBlockError


class StreamContext(NamedTuple):
    """How a task treats its streamed blocks."""

    n_ahead: int  # number of chunks to prefetch
    get_store: GetStore | None  # None if no cache is in use
    worker: str  # the worker to which the task's blocks are assigned
    assigned: frozenset[int]  # the blocks whose states that worker should keep

    def open_states(self) -> dict[int, dict[int, Any]]:
        """Return the training states of this worker's blocks; see `BlockStream.states`.

        The states of blocks that have moved to other workers are dropped. That is skipped if the
        task runs elsewhere than planned, since `assigned` then lists another worker's blocks.
        """
        if self.get_store is None:
            return {}
        states = self.get_store().states
        if get_worker().address == self.worker:
            for number in set(states) - self.assigned:
                states.pop(number, None)
        return states

    def request_room(self) -> bool:
        """Return whether this worker has memory to keep the training state of one more block.

        After many refusals, this leaves a warning for the user in the worker's store.
        """
        is_standing_in = get_worker().address != self.worker
        if is_standing_in or self.get_store is None:
            return False
        if _is_memory_below(_STATE_FRACTION):
            return True
        store = self.get_store()
        store.n_refused_states += 1
        if store.n_refused_states > _TOLERATED_REBUILDS * len(self.assigned):
            store.problem = (
                f"worker {self.worker} has memory for the training state of only "
                f"{len(store.states)} of its {len(self.assigned)} blocks. The others are rebuilt "
                "in every round, which gives the same model but takes ever longer. Add workers or "
                "memory"
            )
        return False
