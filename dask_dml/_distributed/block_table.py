"""The blocks of a fit on the workers of a cluster, and the tasks that load and move them.

Each chunk is a future of a `HeldChunk`, which its worker keeps in memory or on disk. The chunks of
federated data are read again instead of being copied.

The data may also be partitioned vertically into *column parts*, for example one per party. A
*column block* is the intersection of one column part with one block of rows; see
`vertical_partitions`. Otherwise, each block consists of a single column block.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, cast
from uuid import uuid4

from dask.delayed import Delayed
from dask.typing import Key
from dask.utils import format_bytes
from distributed import Client, Future

from dask_dml._data.blocks.block_source import (
    WHOLE,
    BlockLoader,
    DaskSource,
    RawBlock,
    RowRange,
    Source,
    slice_loader,
)
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.parties.access import packing_for_any_worker
from dask_dml._distributed.chunk_loaders import ChunkLoaders
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.loading import (
    cut_out,
    hold_loaded,
    hold_rows,
    make_load_task,
    read_rows,
    split_graph,
)
from dask_dml._distributed.placement import BlockPlacement
from dask_dml._distributed.tasks import keep_value
from dask_dml._engine.held_chunks import BlockRequest, ChunkSpec, HeldChunk
from dask_dml._engine.query import EVERYTHING
from dask_dml._faults.client import wait_for_futures
from dask_dml._utils.objects import group_by, without_keys, without_none
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.errors import ClusterError

# Maximum number of seconds that the next round waits for lost blocks to be recomputed.
RECOMPUTE_S = 10.0


class BlockData(NamedTuple):
    """Where the data of one column block is.

    With vertical partitioning, several column blocks cover the same rows, and only one of them has
    ``y`` and the values of steps.
    """

    held: Future[Any]  # of a `HeldChunk`
    rows: RowRange = WHOLE  # the block's rows in that chunk
    given: Mapping[str, Future[Any]] = {}  # the fields that the user has persisted
    n_sent_steps: int = 0
    needs_loader: bool = False  # whether the next task must bring a loader
    copied_from: str = ""  # the worker that held the block before, if it was moved

    @property
    def awaited_worker(self) -> str:
        """The worker from which the block has yet to arrive, or ""."""
        has_arrived = not self.copied_from or self.held.status == "finished"
        return "" if has_arrived else self.copied_from

    @property
    def features(self) -> Future[Any]:
        return self.given.get("X", self.held)

    @property
    def futures(self) -> tuple[Future[Any], ...]:
        return self.held, *self.given.values()


class BlockTable:
    """Loads blocks onto the workers that ``placement`` has chosen, and records where they are."""

    def __init__(
        self, context: ClusterContext, source: Source, placement: BlockPlacement, cache: FitCache
    ) -> None:
        self.source = source
        self.placement = placement
        self.cache = cache
        self.loaders = ChunkLoaders(context, source, placement)
        self.data: dict[int, BlockData] = {}  # by column block; change it with `set_data`
        self.version = 0  # the number of such changes
        self._context = context
        self._tasks = context.tasks
        self._columns = source.columns
        self._token = uuid4().hex[:8]  # A fit that starts again must not find its old files.

    @property
    def placed(self) -> dict[int, str]:
        """The worker to which each column block (see the module docstring) is assigned."""
        return self.placement.placed

    def load(self) -> None:
        """Assign every block to a worker and load it, preferring workers that hold its data."""
        if isinstance(self.source, DaskSource):
            self._load_chunks(self.source)
            return
        self._check_upload_fits()
        self.placement.reassign(holders={})
        for block, load in enumerate(self.source.loaders()):
            self.set_data(block, BlockData(self._send(block, load())))

    def _check_upload_fits(self) -> None:
        """Refuse local data that is too large: Dask keeps the tasks that upload it in memory."""
        limits_bytes = self._context.workers.memory_limits().values()
        room_bytes = sum(MemoryBudget(limit).resident_bytes for limit in limits_bytes)
        nbytes = sum(self.placement.layout.block_nbytes)
        if nbytes > room_bytes:
            raise ClusterError(
                f"X has {format_bytes(int(nbytes))} in this process, but only "
                f"{format_bytes(int(room_bytes))} of the workers' memory is available for blocks: "
                "write it with dask_dml.write_dataset and fit on the dataset, which is read in "
                "parts, or fit locally with Runtime(client='local')"
            )

    def _load_chunks(self, source: DaskSource) -> None:
        """Place and load the column blocks of Dask data."""
        self.loaders.register_inputs(source)
        # A block that is computed from persisted data prefers the workers that hold that data.
        chunks = source.loaded_chunks(is_local=False)
        origins = self.loaders.find_origins(chunks, source.loaded.futures)
        self.placement.reassign(fetch_holders(self._context.client, origins))
        if self._columns.is_owned:
            self._load_sealed(self.placed)
        else:
            self._load_and_spread(chunks)
        if not source.loaded.is_kept:
            source.loaded.release()

    def _load_and_spread(self, chunks: Sequence[tuple[Delayed, ...]]) -> None:
        """Load each chunk on one worker, and move its column blocks from there to their own."""
        chunk_workers = self._choose_chunk_workers(self.placed)
        # Chunks that were on the cluster before the fit may be on any worker.
        given = {chunk: self.loaders.get_given(chunk) for chunk in chunk_workers}
        persisted = {chunk: fields["X"] for chunk, fields in given.items() if "X" in fields}
        for chunk, holders in fetch_holders(self._context.client, persisted).items():
            if holders and chunk_workers[chunk] not in holders:
                chunk_workers[chunk] = holders[0]
        graph, keys = self._plan_loads(self.placed, chunks)
        workers = {keys[chunk]: chunk_workers[chunk] for chunk in keys}
        with packing_for_any_worker():
            futures = self._tasks.persist(graph, workers)
        self._record_loads(self.placed, dict(zip(keys, futures, strict=True)))
        for column_block, worker in self.placed.items():
            holder = chunk_workers[self.loaders.chunk_of(column_block)]
            if worker != holder:
                self.copy(column_block, holder)

    def _load_sealed(self, column_blocks: Collection[int]) -> None:
        """Have the workers read their column blocks of federated data from the parties' stores.

        This is also how such blocks are moved and recomputed, since they cannot be copied.
        """
        n_blocks_in_chunk = Counter(chunk for chunk, _ in self.loaders.slices)
        for worker, assigned in group_by(sorted(column_blocks), self.placed.__getitem__).items():
            graph, keys = self._plan_loads(assigned, self.loaders.chunks)
            by_chunk = group_by(assigned, self.loaders.chunk_of)
            blocks = {keys[chunk]: self._columns.block(by_chunk[chunk][0]) for chunk in keys}
            futures = self._tasks.persist_sealed(graph, blocks, worker)
            self._record_loads(assigned, dict(zip(keys, futures, strict=True)))
            for number in assigned:
                chunk = self.loaders.chunk_of(number)
                if len(by_chunk[chunk]) < n_blocks_in_chunk[chunk]:
                    self._cut_out(number, name="cut", worker=worker)

    def _plan_loads(
        self, column_blocks: Iterable[int], chunks: Sequence[tuple[Delayed, ...]]
    ) -> tuple[dict[Key, Any], dict[int, Key]]:
        """Return a graph that holds the chunks of column blocks, and each chunk's key in it."""
        by_chunk = group_by(sorted(column_blocks), self.loaders.chunk_of)
        graph, loaders = split_graph([chunks[chunk] for chunk in by_chunk])
        keys: dict[int, Key] = {}
        for (chunk, numbers), loader in zip(by_chunk.items(), loaders, strict=True):
            key = self._tasks.new_key("load", self._columns.block(numbers[0]))
            fields = without_keys(self.loaders.get_parts(chunk), self.loaders.get_given(chunk))
            graph[key] = make_load_task(key, self._describe_chunk(chunk, fields), loader)
            keys[chunk] = key
        return graph, keys

    def _record_loads(self, column_blocks: Iterable[int], held: Mapping[int, Future[Any]]) -> None:
        self._tasks.keep(held.values())
        for column_block in column_blocks:
            chunk, rows = self.loaders.slices[column_block]
            self.set_data(column_block, BlockData(held[chunk], rows, self.loaders.get_given(chunk)))

    def _describe_chunk(self, chunk: int, fields: Iterable[str]) -> ChunkSpec:
        return ChunkSpec(
            get_store=self.cache.open(),
            name=f"chunk-{self._token}-{chunk}",
            fields=tuple(fields),
            has_source=self.loaders.is_lazy,
            is_private=self._columns.is_owned,
        )

    def _choose_chunk_workers(self, column_blocks: Iterable[int]) -> dict[int, str]:
        """Map each chunk to the worker that is assigned the most column blocks from that chunk."""
        return {
            chunk: statistics.mode(self.placed[number] for number in numbers)
            for chunk, numbers in group_by(column_blocks, self.loaders.chunk_of).items()
        }

    def _send(self, block: int, raw: RawBlock) -> Future[Any]:
        """Upload a local block as a task argument, so that Dask can restore it if it is lost."""
        spec = self._describe_chunk(block, without_none(raw._asdict()))
        return self._persist(hold_rows, spec, raw, name="send", column_block=block)

    def _persist(
        self,
        function: Callable[..., Any],
        *arguments: object,
        name: str,
        column_block: int,
        worker: str = "",
    ) -> Future[Any]:
        """Submit a task whose result stays on ``worker``, by default that of the column block.

        ``name`` goes into the task's key. For federated data, the result must be a `HeldChunk`.
        """
        return self._tasks.submit_kept(
            function,
            *arguments,
            name=name,
            number=self._columns.block(column_block),
            worker=worker or self.placed[column_block],
            is_owned=self._columns.is_owned,
        )

    def set_data(self, column_block: int, data: BlockData) -> None:
        """Record where a column block is, and what its next task must bring."""
        self.data[column_block] = data
        self.version += 1

    def request_rows(self, column_block: int, reads: Collection[str]) -> BlockRequest:
        """Return the argument with which a task gets the fields ``reads`` of a column block."""
        data = self.data[column_block]
        return BlockRequest(
            chunk=cast("HeldChunk", data.held),  # A task gets the future's result.
            rows=data.rows,
            given={name: part if name in reads else None for name, part in data.given.items()},
            load=self._get_held_loader(column_block) if data.needs_loader else None,
        )

    def _get_held_loader(self, column_block: int) -> BlockLoader | None:
        """Return a loader for the `HeldChunk` of a column block, which may have been cut out."""
        chunk_slice = self.loaders.slices[column_block]
        load = self.loaders.get_loaders([chunk_slice.chunk]).get(chunk_slice.chunk)
        if load is None or self._columns.is_owned:  # A party's chunk never loses its loader.
            return None
        if not self.loaders.chunks:
            return partial(keep_value, load())  # The loader itself refers to all local rows.
        load = self.loaders.share_tasks(load, column_block)
        return slice_loader(load, chunk_slice) if self.data[column_block].rows == WHOLE else load

    def reload(self, column_blocks: Sequence[int]) -> set[int]:
        """Load the chunks of column blocks again, once each, and return the restored blocks.

        A block is skipped if its chunk cannot be recomputed.
        """
        if self._columns.is_owned:
            self._load_sealed(column_blocks)
            return set(column_blocks)
        chunk_workers = self._choose_chunk_workers(column_blocks)
        loaders = self.loaders.get_loaders(chunk_workers)
        reloaded_chunks: dict[int, Future[Any]] = {}
        restored = set()
        for column_block in sorted(column_blocks):
            chunk, rows = self.loaders.slices[column_block]
            if chunk not in loaders:
                continue
            chunk_worker = chunk_workers[chunk]
            if chunk not in reloaded_chunks:
                reloaded_chunks[chunk] = self._reload_chunk(
                    loaders[chunk], column_block, chunk_worker
                )
            self.set_data(column_block, BlockData(reloaded_chunks[chunk], rows))
            if self.placed[column_block] != chunk_worker:
                self.copy(column_block, chunk_worker)
            restored.add(column_block)
        return restored

    def _reload_chunk(self, loader: BlockLoader, column_block: int, worker: str) -> Future[Any]:
        """Reload the whole chunk that contains a column block. Local data is uploaded again."""
        if not isinstance(self.source, DaskSource):
            return self._send(column_block, loader())
        chunk = self.loaders.chunk_of(column_block)
        spec = self._describe_chunk(chunk, self.loaders.get_parts(chunk))
        # Otherwise each reloaded chunk would keep its own copy of an encoder in memory.
        loader = self.loaders.share_tasks(loader, column_block, worker)
        return self._persist(
            hold_loaded, spec, loader, name="load", column_block=column_block, worker=worker
        )

    def copy(self, column_block: int, holder: str) -> None:
        """Copy a column block and its states from ``holder`` to its assigned worker."""
        if self.data[column_block].rows != WHOLE:
            # The rows are cut out at the source, so that the rest of the chunk is not sent.
            self._cut_out(column_block, name="cut", worker=holder)
        # Dask transfers what a task needs to the task's worker.
        self._cut_out(column_block, name="move", worker=self.placed[column_block])
        self.set_data(column_block, self.data[column_block]._replace(copied_from=holder))

    def _cut_out(self, column_block: int, name: str, worker: str) -> None:
        block = self._columns.block(column_block)
        request = self.request_rows(column_block, EVERYTHING)
        held = self._persist(
            cut_out, block, request, name=name, column_block=column_block, worker=worker
        )
        self.set_data(column_block, BlockData(held))

    def submit_copy(self, column_block: int) -> Future[Any]:
        """Return a future of a column block as a `RawBlock`, which the caller must release."""
        submit = self._tasks.submit_sealed if self._columns.is_owned else self._tasks.submit
        future: Future[Any] = submit(
            read_rows,
            self.request_rows(column_block, EVERYTHING),
            key=self._tasks.new_key("copy", self._columns.block(column_block)),
            worker=self.placed[column_block],
        )
        self._tasks.keep([future])
        return future

    def get_blocks_by_keys(self, keys: Collection[Hashable]) -> set[int]:
        """Return the blocks whose data is stored under any of the given Dask keys."""
        key_set = set(keys)
        return {
            self._columns.block(column_block)
            for column_block, data in self.data.items()
            if not key_set.isdisjoint(future.key for future in data.futures)
        }

    def release(self) -> None:
        """Release all futures of this run. Data that is referenced elsewhere is unaffected."""
        self._tasks.release()
        self.loaders.release()
        self.data = {}


def fetch_holders(
    client: Client, future_by_block: Mapping[int, Future[Any]], avoided: Collection[str] = ()
) -> dict[int, Sequence[str]]:
    """Ask the scheduler which workers hold the future of each column block.

    ``avoided`` does not filter the result. If there are such workers, we merely do not wait for
    unfinished futures, which may be stuck on them.
    """
    if not future_by_block:
        return {}
    futures = list(future_by_block.values())
    if not avoided:
        # We wait briefly for blocks that are still being computed. If they are permanently
        # lost, the next round fails with an error that names them.
        wait_for_futures(client, futures, RECOMPUTE_S)
    who_has = client.who_has(futures)
    return {number: who_has.get(future.key, ()) for number, future in future_by_block.items()}
