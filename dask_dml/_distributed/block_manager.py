"""Loading, moving and recomputing the blocks of a fit on the workers of a cluster.

If the blocks fit in worker memory, they stay there and are called *resident*. Otherwise as many as
possible stay resident, and the rest are *streamed*, that is, read from the disk cache. When a
worker leaves, Dask recomputes its blocks where it can. When a worker stops responding, the fit does
not wait for it: other workers recompute its blocks from the original files or task graphs.

The blocks of federated data are `Sealed`, and are read again instead of being copied.

The data may also be partitioned vertically into *column parts*, for example one per party. A
*column block* is the intersection of one column part with one block of rows; see `vertical`.
Without vertical partitioning, each block consists of a single column block.
"""

from __future__ import annotations

import itertools
import statistics
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from copy import deepcopy
from functools import cached_property, partial
from operator import getitem, itemgetter
from typing import Any, NamedTuple
from weakref import WeakSet

from dask.delayed import Delayed
from dask.typing import Key
from distributed import Future, futures_of

from dask_dml._compat.distributed import address_of
from dask_dml._distributed.confidential import call_in_envelope
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.load_balancer import split_blocks
from dask_dml._distributed.placement import BlockPlacement, Holders
from dask_dml._distributed.rpc import pack_inputs
from dask_dml._distributed.shards import (
    BlockParts,
    ShardInputs,
    apply_step,
    evaluate_as_task,
    select_kept,
)
from dask_dml._distributed.streaming import StreamContext, StreamReaders
from dask_dml._distributed.tasks import Shard, TaskRecord, keep_value
from dask_dml._engine.audit.receipts import ReceiptRequest
from dask_dml._engine.audit.rerun import Computation
from dask_dml._engine.query import Query, Receipt, Step
from dask_dml._engine.residency import choose_resident, group_reads
from dask_dml._engine.sums import Node
from dask_dml._engine.working_set import list_needed_fields
from dask_dml._faults.client import wait_for_futures
from dask_dml._partitions.block_source import (
    READ_AHEAD,
    WHOLE,
    BlockLoader,
    ChunkSlice,
    DaskSource,
    GraphLoader,
    RawBlock,
    RowRange,
    Source,
    get_task_dependencies,
    list_continuations,
    make_raw_block,
    merge_graphs,
    needs_scheduler,
    slice_block,
    slice_loader,
    slice_rows,
)
from dask_dml._partitions.cache.fit_cache import FitCache
from dask_dml._partitions.parties.sealed import PartyGraph
from dask_dml._utils.functions import CallOnLoad
from dask_dml._utils.objects import group_by, without_keys
from dask_dml.errors import ClusterError

# A callback that submits a Dask task, given a function and its arguments. The task becomes part of
# an `Attempt`, which is one try at evaluating a group of blocks. The keyword arguments are:
# - `worker`: where to run the task, by default on the attempt's worker.
# - `is_owned`: whether the task uses a party's data, so that Dask must not move it.
# - `name`: integers appended to the task's key, to distinguish the tasks of one attempt.
# - `nbytes`: the size of the arguments, which is added to the round's count of bytes transferred.
SubmitTask = Callable[..., Future[Any]]

# Maximum number of seconds that the next round waits for lost blocks to be recomputed.
RECOMPUTE_S = 10.0
# All chunks may have this many tasks in common, such as an encoder, and still be read singly.
_SHARED_TASKS = 8
# A chunk with more ancestors than this comes from a shuffle, so no single worker holds its inputs.
_MAX_ANCESTORS = 64


class _BlockData(NamedTuple):
    """The data of one column block: futures of a Dask chunk, and the block's rows in that chunk.

    A column block that does not fit in memory is streamed: ``X`` is then a function that reads it,
    instead of a future. Without vertical partitioning, that function also reads ``y`` and the
    weights, and the values in ``kept`` are recomputed after each read.

    With vertical partitioning, several column blocks cover the same rows, and only one of them has
    ``y`` and ``kept``.
    """

    X: Future[Any] | BlockLoader | None
    y: Future[Any] | None = None
    sample_weight: Future[Any] | None = None
    # A future of the `KeptValues` of the column blocks `kept_group`, made for `kept_worker`.
    kept: Future[Any] | None = None
    rows: RowRange = WHOLE
    kept_group: Sequence[int] = ()
    kept_worker: str = ""

    @property
    def futures(self) -> tuple[Future[Any], ...]:
        parts = (self.X, self.y, self.sample_weight, self.kept)
        return tuple(part for part in parts if isinstance(part, Future))

    @property
    def is_in_memory(self) -> bool:
        """Whether any part of the column block stays on a worker between rounds."""
        return bool(self.futures)

    def cut_out(self, submit_cut: Callable[[object, RowRange], Future[Any]]) -> _BlockData:
        """Replace the chunks of X, y and the weights by tasks that take just this block's rows."""
        chunks = (self.X, self.y, self.sample_weight)
        X, y, weight = (None if chunk is None else submit_cut(chunk, self.rows) for chunk in chunks)
        return self._replace(X=X, y=y, sample_weight=weight, rows=WHOLE)


class BlockManager:
    """Loads the blocks of a fit's data onto the workers, and moves or recomputes them as needed.

    - ``placement`` decides where the blocks belong.
    - ``cache`` keeps the blocks that do not fit in memory. Without it, they are read again.
    - ``read_with_previous`` is used if the data does not fit in memory. It contains each block that
      lies in the same chunk as the preceding block, so that a single read loads both.
    """

    has_column_parts = False  # whether the data is partitioned vertically

    def __init__(
        self,
        context: ClusterContext,
        source: Source,
        placement: BlockPlacement,
        cache: FitCache | None,
    ) -> None:
        self.source = source
        self.placement = placement
        self.cache = cache
        self.layout = placement.layout
        self.is_resident = placement.memory.is_resident
        self._context = context
        self._tasks = context.tasks
        self._client = context.client
        self._workers_of = context.workers.workers_of
        self._columns = source.columns
        self._n_blocks = len(source.row_chunks)
        # If the rows are divided among parties, a task may only run on its party's workers, and
        # exchanges data only with the driver: the parties may be unable to reach each other.
        self.has_owned_rows = bool(source.columns.block_parties)
        # For each column block, a function that reads it again in every round if it does not fit in
        # memory. The list is empty if all blocks fit.
        self._readers: list[BlockLoader] = []
        self._stream: StreamReaders | None = None
        # The chunk in which each column block lies, and its rows in that chunk.
        self._slices = [ChunkSlice(block, WHOLE) for block in range(self._n_blocks)]
        self._chunks: list[tuple[Delayed, ...]] = []  # see `DaskSource.chunks`
        if isinstance(source, DaskSource):
            self._chunks = source.chunks()
            self._slices = source.chunk_slices
            if not self.is_resident:
                self._stream = StreamReaders(source, self._chunks, cache)
                self._readers = [self._stream.get_standalone(n) for n in range(len(self._slices))]
        # Whether the data is too large for memory and is not partitioned vertically, so that some
        # blocks are read again in every round, with all their columns.
        self._streams_rows = bool(self._readers) and not self.has_column_parts
        self.read_with_previous = list_continuations(self._readers)
        self._n_ahead = READ_AHEAD
        self._streamed_chunks: set[int] = set()
        self._data: list[_BlockData] = []
        # The results of `pack_for_rpc` by `Query.reads`, until the blocks or these shards change.
        self._packed: dict[frozenset[str], Mapping[str, bytes]] = {}
        self._packed_shards: Sequence[Shard] = ()
        self._steps: list[Step] = []
        # The futures that this fit has created, tracked so that `release` can free them.
        self._run_futures: WeakSet[Future[Any]] = WeakSet()
        self._serial = itertools.count()
        # Maps Dask keys to the futures of input data that was on the cluster before the fit began.
        self._inputs: dict[Key, Future[Any]] = {}
        # Functions that reload a chunk after its worker has died, by chunk number.
        self._loaders: dict[int, BlockLoader] = {}

    @property
    def placed(self) -> dict[int, str]:
        """The worker to which each column block (see the module docstring) is assigned."""
        return self.placement.placed

    def _list_column_blocks(self, blocks: Iterable[int]) -> list[int]:
        return [column_block for block in blocks for column_block in self._columns.in_block(block)]

    def _chunk_of(self, column_block: int) -> int:
        return self._slices[column_block].chunk

    def choose_worker(self, column_block: int, worker: str, avoided: Collection[str]) -> str:
        """Choose a worker for a column block, preferring ``worker``.

        If the block belongs to a party and ``worker`` is not one of that party's workers, return
        the party's worker with the fewest blocks instead. A party's workers that are in ``avoided``
        are only used if it has no others.
        """
        party = self._columns.party(column_block)
        if not party:
            return worker
        party_workers = self._workers_of(party)
        if not party_workers:
            return worker
        preferred = [other for other in party_workers if other not in avoided]
        candidates = preferred or party_workers
        if worker in candidates:
            return worker
        n_blocks = Counter(self.placed.values())
        return min(candidates, key=lambda candidate: n_blocks[candidate])

    def is_stranded(self, blocks: Collection[int]) -> bool:
        """Whether any of the blocks has lost its worker and may only move to certain workers.

        Dask would recompute such a block on an arbitrary worker. That is not allowed if the block
        belongs to a party, or if `dask.annotate` restricts the fit to certain workers.
        """
        return any(map(self._is_stranded, self._list_column_blocks(blocks)))

    def _is_stranded(self, column_block: int) -> bool:
        """Whether a column block's worker is gone, and Dask may not move the block elsewhere."""
        party = self._columns.party(column_block)
        is_bound = bool(party) or self._tasks.is_restricted
        return is_bound and self.placed[column_block] not in self._workers_of(party)

    def load(self) -> None:
        """Assign every block to a worker and load it, preferring workers that hold its data."""
        if isinstance(self.source, DaskSource):
            self._load_chunks(self.source)
            return
        self.placement.reassign(holders={})
        self._data = [
            self._send(block, loader()) for block, loader in enumerate(self.source.loaders())
        ]

    def _load_chunks(self, source: DaskSource) -> None:
        """Place the column blocks of Dask data, and load those that fit in the workers' memory."""
        self._register_inputs(source)
        self._replicate_scattered_inputs()
        # A block that is computed from persisted data prefers the workers that hold that data.
        self._update_placement(self._get_holders(self._find_origins()))
        self._streamed_chunks = set(map(self._chunk_of, self._choose_streamed(source)))
        self._data = [_BlockData(X=None)] * len(self._slices)  # placeholders for `_set_data`
        if self._columns.is_owned:
            self._load_sealed(self.placed)
        else:
            self._load_and_spread()

    def _load_and_spread(self) -> None:
        """Load each chunk on one worker, and move its column blocks from there to their own."""
        column_blocks = range(len(self._slices))
        chunk_workers = self._choose_chunk_workers(self.placed)
        futures = self._inputs | self._persist_chunks(chunk_workers)
        self._set_data(column_blocks, futures)
        initial_holders = {
            number: (chunk_workers[self._chunk_of(number)],) for number in column_blocks
        }
        # Chunks that were on the cluster before the fit may be on any worker.
        persisted_by_user = {
            number: data.X
            for number, data in enumerate(self._data)
            if isinstance(data.X, Future) and data.X.key in self._inputs
        }
        self._move(initial_holders | self._get_holders(persisted_by_user))

    def _find_origins(self) -> dict[int, Future[Any]]:
        """Map column blocks to the data on the cluster from which their X is computed, if any."""
        if not self._inputs:
            return {}
        X_chunks = [X for X, *_ in self._chunks]
        graph = merge_graphs([(X,) for X in X_chunks])
        ancestors = [find_persisted_ancestor(graph, X.key, self._inputs) for X in X_chunks]
        origins = {}
        for column_block in range(len(self._slices)):
            ancestor = ancestors[self._chunk_of(column_block)]
            if ancestor is not None:
                origins[column_block] = ancestor
        return origins

    def _persist_chunks(self, chunk_workers: Mapping[int, str]) -> dict[Key, Future[Any]]:
        """Load chunks on their workers. Return the futures of their X, y and weights by key."""
        parts_by_worker: dict[str, list[Delayed]] = {}
        for chunk, worker in chunk_workers.items():
            for part in self._list_parts_to_load(chunk):
                parts_by_worker.setdefault(worker, []).append(part)
        futures = self._tasks.persist(parts_by_worker)
        self._run_futures.update(futures)
        return {future.key: future for future in futures}

    def _load_sealed(self, column_blocks: Collection[int]) -> None:
        """Have the workers read their column blocks of federated data from the parties' stores.

        This is also how such blocks are moved and recomputed, since they cannot be copied.
        """
        by_worker = group_by(sorted(column_blocks), lambda number: self.placed[number])
        chunks = [self._chunks[self._chunk_of(number)] for number in column_blocks]
        graph = PartyGraph(part for chunk in chunks for part in chunk)
        for worker, assigned in by_worker.items():
            keys_by_block = self._list_keys_to_load(assigned)
            futures = self._tasks.persist_sealed(graph, keys_by_block, worker)
            self._run_futures.update(futures.values())
            self._set_data(assigned, self._inputs | futures)
            self._trim_chunks(assigned)
        for column_block in column_blocks:
            self._repeat_steps(column_block)

    def _list_keys_to_load(self, column_blocks: Iterable[int]) -> dict[int, list[Key]]:
        """Return the Dask keys that these column blocks need in memory, by block of rows."""
        keys_by_block: dict[int, list[Key]] = {}
        for column_block in column_blocks:
            block = self._columns.block(column_block)
            for part in self._list_parts_to_load(self._chunk_of(column_block)):
                keys_by_block.setdefault(block, []).append(part.key)
        return keys_by_block

    def _trim_chunks(self, loaded: Sequence[int]) -> None:
        """Keep only the rows of the ``loaded`` column blocks, if their chunks hold others too."""
        others = set(range(len(self._slices))).difference(loaded)
        shared_chunks = set(map(self._chunk_of, others))
        for column_block in loaded:
            data = self._data[column_block]
            if isinstance(data.X, Future) and self._chunk_of(column_block) in shared_chunks:
                submit_cut = partial(
                    self._persist, _copy_rows, name="cut", column_block=column_block
                )
                self._data[column_block] = data.cut_out(submit_cut)

    def _list_parts_to_load(self, chunk: int) -> list[Delayed]:
        """Return those of a chunk's X, y and weights that belong in memory and are not there."""
        parts = self._chunks[chunk]
        if chunk in self._streamed_chunks:
            # With vertical partitioning, only X is read again in every round. The target and the
            # weights stay in memory.
            parts = parts[1:] if self.has_column_parts else ()
        return [part for part in parts if part.key not in self._inputs]

    def _set_data(self, column_blocks: Iterable[int], futures: Mapping[Key, Future[Any]]) -> None:
        """Record where the data of column blocks is, given the futures of their chunks by key.

        If there is no future for a column block's X, it is streamed, and gets a reader instead.
        """
        for column_block in column_blocks:
            chunk, rows = self._slices[column_block]
            part_futures = [futures.get(part.key) for part in self._chunks[chunk]]
            parts: Sequence[Any] = make_raw_block(part_futures)  # Absent parts become None.
            X, y, weight = parts
            X_or_reader = self._readers[column_block] if X is None else X
            self._data[column_block] = _BlockData(X_or_reader, y, weight, rows=rows)
        self._packed.clear()

    def _update_placement(self, holders: Holders) -> None:
        """Reassign the column blocks, keeping those that are read together on one worker."""
        self.placement.reassign(holders)
        for block in sorted(self.read_with_previous):
            self.placed[block] = self.placed[block - 1]

    def _choose_streamed(self, source: DaskSource) -> set[int]:
        """Return the column blocks that do not fit in memory, and must be read in every round.

        This also decides how many blocks are prefetched.
        """
        if not self._readers:
            return set()
        nbytes = source.column_block_nbytes
        together = self.read_with_previous
        streaming_room_bytes = self.placement.memory.compute_streaming_room(
            max(self._largest_chunk_nbytes, source.read_nbytes)
        )
        # Prefetching is disabled if any worker is so short of memory that it can keep no blocks.
        smallest_room_bytes = min(streaming_room_bytes.values(), default=0.0)
        self._n_ahead = READ_AHEAD if smallest_room_bytes > 0.0 else 0
        room_bytes = self._subtract_row_states(streaming_room_bytes, source)
        resident = choose_resident(nbytes, self.placed, room_bytes, together)
        return set(range(len(nbytes))) - resident

    def _subtract_row_states(
        self, room_bytes: Mapping[str, float], source: DaskSource
    ) -> dict[str, float]:
        """Return the room that each worker has left beside the model's state for its rows."""
        left_bytes = dict(room_bytes)
        for block, n_rows in enumerate(source.row_chunks):
            worker = self.placed[self.layout.get_target_column_block(block)]
            if worker in left_bytes:
                left_bytes[worker] -= source.state_row_bytes * n_rows
        return left_bytes

    def _choose_chunk_workers(self, column_blocks: Iterable[int]) -> dict[int, str]:
        """Map each chunk to the worker that is assigned the most column blocks from that chunk."""
        workers_by_chunk: dict[int, list[str]] = {}
        for column_block in column_blocks:
            workers_by_chunk.setdefault(self._chunk_of(column_block), []).append(
                self.placed[column_block]
            )
        return {chunk: statistics.mode(workers) for chunk, workers in workers_by_chunk.items()}

    def _register_inputs(self, source: DaskSource) -> None:
        """Record the futures of persisted input data, which must be on this cluster."""
        self._inputs = {future.key: future for future in futures_of(source.arrays)}
        here = address_of(self._client)
        elsewhere = {address_of(future.client) for future in self._inputs.values()} - {here}
        if elsewhere:
            raise ClusterError(
                f"the data is held by the cluster at {', '.join(sorted(elsewhere))} but the fit "
                f"runs at {here}: pass the client that persisted the data as Runtime(client=...)"
            )

    def _replicate_scattered_inputs(self) -> None:
        """Keep `FaultPolicy.replicas` copies of scattered data, since it cannot be recomputed."""
        n_replicas = self._context.policy.replicas
        monitor = self._context.monitor
        if n_replicas == 1 or not self._inputs:
            return
        recipes = monitor.recipe(self._inputs)  # only for the keys that can be recomputed
        scattered = without_keys(self._inputs, recipes)
        if scattered:
            # The fault monitor must be told to keep the replicas before they are created. Otherwise
            # Dask's active memory manager would drop them as redundant.
            monitor.keep(scattered, n_replicas)
            workers = list(self._workers_of(party=""))  # all of them
            self._client.replicate(list(scattered.values()), n=n_replicas, workers=workers)

    def _send(self, block: int, raw: RawBlock) -> _BlockData:
        """Upload a local block as a task argument, so that Dask can restore it if it is lost."""
        send = partial(self._persist, keep_value, name="send", column_block=block)
        X, y, weight = (None if value is None else send(value) for value in raw)
        return _BlockData(X, y, weight)

    def _persist(
        self,
        function: Callable[..., Any],
        *arguments: object,
        name: str,
        column_block: int,
        worker: str = "",
    ) -> Future[Any]:
        """Submit a task whose result stays on ``worker``, by default that of the column block.

        ``name`` goes into the task's key. The result of a task on federated data is sealed.
        """
        submit = self._tasks.submit_sealed if self._columns.is_owned else self._tasks.submit
        future: Future[Any] = submit(
            function,
            *arguments,
            key=self._tasks.key(name, self._columns.block(column_block), next(self._serial)),
            worker=worker or self.placed[column_block],
        )
        self._run_futures.add(future)
        self._packed.clear()
        return future

    def derive(self, step: Step) -> None:
        """Compute a `Step`, such as the encoded target, for every block and cache the results."""
        self._steps.append(step)
        self._packed.clear()
        for _, blocks in self.placement.get_shards(self.read_with_previous):
            self._apply_steps(blocks, [step])

    def _apply_steps(self, blocks: Iterable[int], steps: Sequence[Step]) -> None:
        """Compute the results of ``steps`` for a shard, and cache them on its worker.

        This skips the blocks that are not kept in memory, because all steps are applied to such a
        block each time it is read.
        """
        get_target = self.layout.get_target_column_block
        resident = [block for block in blocks if self._data[get_target(block)].is_in_memory]
        if not resident:
            return
        column_blocks = list(map(get_target, resident))
        n_threads = self.placement.count_task_threads(self.placed[column_blocks[0]])
        shares = self._share_out(resident, n_threads)
        for step in steps:
            reads = step.reads | {"kept"}
            by_thread = [
                {
                    block: (step.for_block(block), self._select_parts(block, reads))
                    for block in share
                }
                for share in shares
            ]
            kept = self._persist(
                apply_step, by_thread, name=step.name, column_block=column_blocks[0]
            )
            self._set_kept(column_blocks, kept)

    def _set_kept(self, column_blocks: Sequence[int], kept: Future[Any]) -> None:
        for number in column_blocks:
            data = self._data[number]
            self._data[number] = data._replace(
                kept=kept, kept_group=column_blocks, kept_worker=self.placed[number]
            )

    def _share_out(self, blocks: Sequence[int], n_threads: int) -> list[list[int]]:
        return split_blocks(blocks, self.layout.block_nbytes, n_threads, self.read_with_previous)

    def _repeat_steps(self, column_block: int) -> None:
        """Restore the values that were cached with a column block before it was reloaded.

        Only the column block with the target has any.
        """
        block = self._columns.block(column_block)
        if column_block == self.layout.get_target_column_block(block):
            self._apply_steps([block], self._steps)

    def _select_parts(self, block: int, reads: Collection[str]) -> BlockParts:
        """Return the block's arguments for `cut_block`: X, y, sample_weight, rows and kept.

        ``reads`` names the fields that the caller needs. The others, except ``rows``, are None.
        """
        data = self._data[self.layout.get_target_column_block(block)]
        needs_kept = "kept" in reads and data.kept is not None
        return (
            data.X if "X" in reads else None,
            data.y if "y" in reads else None,
            data.sample_weight if "sample_weight" in reads else None,
            data.rows,
            CallOnLoad(getitem, data.kept, block) if needs_kept else None,
        )

    # -- moving and recomputing -------------------------------------------------------------

    def rebalance(self, avoided: Collection[str]) -> int:
        """Reassign column blocks to workers, and return how many were moved or recomputed.

        No data is fetched from the ``avoided`` workers if it can be recomputed instead.
        """
        if self._streams_rows:
            previous = dict(self.placed)
            # Streamed blocks prefer their workers too, which have them on disk.
            self._update_placement(self.placement.assigned_holders)
            reassigned = [block for block in previous if self.placed[block] != previous[block]]
            dropped_from_memory = self._stream_from_now_on(reassigned)
            self._move_kept()
            return len(dropped_from_memory)

        missing, holders = self._list_missing(self.placed, avoided)
        self.placement.reassign(holders)
        recomputed = self._recompute_column_blocks(missing)
        holders_of_intact = {
            number: holders[number] for number in holders if number not in recomputed
        }
        n_moved = self._move(holders_of_intact)
        self._move_kept()
        return len(recomputed) + n_moved

    def recompute(
        self, blocks: Collection[int], worker: str, avoided: Collection[str]
    ) -> set[int] | None:
        """Recompute on ``worker`` those blocks that are only available on ``avoided`` workers.

        Returns the recomputed column blocks, or None if a block cannot be recomputed without the
        avoided workers.
        """
        requested = set(self._list_column_blocks(blocks))
        parties = {self._columns.party(number) for number in requested} - {""}
        for party in parties:
            if all(party_worker in avoided for party_worker in self._workers_of(party)):
                return None

        self._renew_kept(requested, avoided, statuses={"error"})
        # Also recompute any other lost blocks from the same chunks, so each chunk is loaded once.
        chunks = set(map(self._chunk_of, requested))
        in_same_chunks = [
            number for number, (chunk, _) in enumerate(self._slices) if chunk in chunks
        ]
        missing, _ = self._list_missing(in_same_chunks, avoided)
        lost_chunks = {self._chunk_of(number) for number in missing if number in requested}
        # Parties can always read their stores again.
        can_reload = bool(parties) or self._get_loaders(lost_chunks).keys() == lost_chunks
        if not can_reload:
            return None
        for column_block in missing:
            self.placed[column_block] = self.choose_worker(column_block, worker, avoided)
        self._renew_kept(requested.difference(missing), avoided, statuses={"pending", "lost"})
        return self._recompute_column_blocks(missing)

    def _renew_kept(
        self, column_blocks: Iterable[int], avoided: Collection[str], statuses: Collection[str]
    ) -> None:
        """Run the steps of blocks singly, so that another block cannot hold them up or fail them.

        This applies to the loaded blocks whose common task has one of the ``statuses``.
        """
        for number in column_blocks:
            data = self._data[number]
            if data.kept is None or len(data.kept_group) == 1 or data.kept.status not in statuses:
                continue
            bare = data._replace(kept=None)
            is_loaded = all(future.status == "finished" for future in bare.futures)
            if is_loaded and self.placed[number] not in avoided and not self._is_stranded(number):
                self._data[number] = bare
                self._repeat_steps(number)

    def get_blocking_worker(self, blocks: Collection[int], avoided: Collection[str]) -> str:
        """Return a worker in ``avoided`` that holds the only copy of a block, or "" if none."""
        missing, holders = self._list_missing(self._list_column_blocks(blocks), avoided)
        sole_holders: set[str] = set()
        for column_block in missing:
            sole_holders.update(self._locate(column_block, holders))
        return min(sole_holders.intersection(avoided), default="")

    def _locate(self, column_block: int, holders: Holders) -> Sequence[str]:
        """Return the holders of a column block, or its assigned worker if nobody holds it yet."""
        return holders.get(column_block) or (self.placed[column_block],)

    def _list_missing(
        self, column_blocks: Collection[int], avoided: Collection[str]
    ) -> tuple[list[int], Holders]:
        """Return the column blocks that must be recomputed, and the workers holding each block.

        A column block must be recomputed if its task failed, if only workers in ``avoided`` hold
        it, or if it has lost its worker and Dask may not relocate it (see `is_stranded`).
        """
        stranded = set(filter(self._is_stranded, column_blocks))
        unstranded = [number for number in column_blocks if number not in stranded]
        holders = self._find_block_holders(unstranded, avoided)

        def is_missing(column_block: int) -> bool:
            futures = self._data[column_block].futures
            if column_block in stranded or any(future.status == "error" for future in futures):
                return True
            if self._streams_rows and not futures:
                return False  # This block is not kept in memory, and any worker can read it.
            return all(worker in avoided for worker in self._locate(column_block, holders))

        return list(filter(is_missing, column_blocks)), holders

    def _find_block_holders(
        self, column_blocks: Iterable[int], avoided: Collection[str]
    ) -> Holders:
        """Return the workers that hold each column block; see `_get_holders` for ``avoided``."""
        if self._columns.is_owned:
            # Sealed data cannot be copied, so only its assigned worker can hold it.
            return {number: (self.placed[number],) for number in column_blocks}
        X_by_block = {number: self._data[number].X for number in column_blocks}
        resident = {number: X for number, X in X_by_block.items() if isinstance(X, Future)}
        return self._get_holders(resident, avoided)

    def _recompute_column_blocks(self, column_blocks: Sequence[int]) -> set[int]:
        """Recompute column blocks where possible, and return the ones that were recomputed.

        If memory is short, blocks of whole rows are streamed instead, which counts as recomputed.
        """
        if self._streams_rows:
            return self._stream_from_now_on(column_blocks)
        if self._columns.is_owned:
            loadable = {number for number in column_blocks if not self._is_stranded(number)}
            self._load_sealed(loadable)
            return loadable
        return self._reload_chunks(column_blocks)

    def _stream_from_now_on(self, blocks: Iterable[int]) -> set[int]:
        """Stop keeping blocks in memory, which their new workers cannot spare.

        Returns those of the blocks that were in memory.
        """
        dropped = {block for block in blocks if self._data[block].is_in_memory}
        self._packed.clear()
        for block in dropped:
            self._data[block] = _BlockData(self._readers[block])
        return dropped

    def _reload_chunks(self, column_blocks: Sequence[int]) -> set[int]:
        """Load the chunks of column blocks again, once each, and return the restored blocks.

        A block is skipped if its chunk cannot be recomputed, or if it has no permitted worker.
        """
        chunk_workers = self._choose_chunk_workers(column_blocks)
        loaders = self._get_loaders(chunk_workers)
        reloaded_chunks: dict[int, _BlockData] = {}
        restored = set()
        for column_block in sorted(column_blocks):
            chunk, rows = self._slices[column_block]
            if chunk not in loaders or self._is_stranded(column_block):
                continue
            chunk_worker = chunk_workers[chunk]
            if chunk not in reloaded_chunks:
                reloaded_chunks[chunk] = self._reload(loaders[chunk], column_block, chunk_worker)
            self._data[column_block] = reloaded_chunks[chunk]._replace(rows=rows)
            if self.placed[column_block] != chunk_worker:
                self._copy(column_block, chunk_worker)
            self._repeat_steps(column_block)
            restored.add(column_block)
        return restored

    def _get_loaders(self, chunks: Collection[int]) -> dict[int, BlockLoader]:
        """Return a loader for each chunk, omitting chunks that cannot be recomputed."""
        unknown = [chunk for chunk in chunks if chunk not in self._loaders]
        if unknown:
            self._loaders |= self._make_loaders(unknown)
        return {chunk: self._loaders[chunk] for chunk in chunks if chunk in self._loaders}

    def _make_loaders(self, chunks: Iterable[int]) -> dict[int, BlockLoader]:
        """Return loaders by chunk, omitting the chunks that cannot be recomputed.

        For data that was not on the cluster, this returns the loaders of all chunks, which cost no
        more than those of ``chunks``.
        """
        source = self.source
        if not isinstance(source, DaskSource):
            return dict(enumerate(source.loaders()))
        if not source.is_on_cluster:
            return dict(enumerate(source.chunk_loaders()))
        if source.mixes_all_chunks:
            return {}  # Only Dask can rebuild such chunks in a single pass.

        parts_by_chunk = self._chunks
        recipes = self._context.monitor.recipe(self._inputs)
        graph = merge_graphs(parts_by_chunk)
        loaders: dict[int, BlockLoader] = {}
        for chunk in chunks:
            keys = tuple(part.key for part in parts_by_chunk[chunk])
            subgraph = join_graphs(graph, keys, recipes)
            if subgraph is not None:
                loaders[chunk] = GraphLoader(subgraph, keys)
        return loaders

    def _reload(self, loader: BlockLoader, column_block: int, worker: str) -> _BlockData:
        """Reload the whole chunk that contains a column block, without its cached values.

        Local data is uploaded again, and a streamed block is returned unchanged.
        """
        if not isinstance(self.source, DaskSource):
            return self._send(column_block, loader())
        old_data = self._data[column_block]
        if not old_data.is_in_memory:
            return old_data
        persist = partial(self._persist, column_block=column_block, worker=worker)
        raw_block = persist(loader, name="load")
        # Each part that was in memory is taken out of the `RawBlock` by a task of its own.
        reloaded: dict[str, Any] = {}
        for index, field in enumerate(RawBlock._fields):
            if isinstance(getattr(old_data, field), Future):
                reloaded[field] = persist(itemgetter(index), raw_block, name="made")
        reloaded.setdefault("X", old_data.X)  # A streamed X keeps its reader.
        return _BlockData(**reloaded)

    def _get_holders(
        self, future_by_block: Mapping[int, Future[Any]], avoided: Collection[str] = ()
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
            wait_for_futures(self._client, futures, RECOMPUTE_S)
        who_has = self._client.who_has(futures)
        return {number: who_has.get(future.key, ()) for number, future in future_by_block.items()}

    def _move(self, holders: Holders) -> int:
        """Copy column blocks to their assigned workers if needed, and return how many moved.

        A column block that has no holders is skipped, since there is nothing to copy yet.
        """
        misplaced = [
            number
            for number, workers in holders.items()
            if workers and self.placed[number] not in workers
        ]
        if self._columns.is_owned:  # Sealed data cannot be copied, so it is read again.
            return len(self._recompute_column_blocks(misplaced))
        for column_block in misplaced:
            self._copy(column_block, holders[column_block][0])
        return len(misplaced)

    def _copy(self, column_block: int, holder: str) -> None:
        """Copy a column block from the ``holder`` of its chunk to its assigned worker.

        Only X is moved. Dask transfers y and the weights when a task needs them.
        A streamed block needs no copy.
        """
        data = self._data[column_block]
        if not isinstance(data.X, Future):
            return
        persist = partial(self._persist, column_block=column_block)
        if data.rows != WHOLE:
            # The rows are cut out at the source, so that the rest of the chunk is not sent.
            data = data.cut_out(partial(persist, slice_rows, name="cut", worker=holder))
        # `keep_value` returns its argument. Running it on the new worker makes Dask transfer that.
        X = persist(keep_value, data.X, name="move")
        self._data[column_block] = data._replace(X=X)

    def _move_kept(self) -> None:
        """Send the cached values of reassigned blocks after them, and free them where they were."""
        groups: dict[tuple[Future[Any], str], list[int]] = {}
        for column_block, data in enumerate(self._data):
            if data.kept is not None and not self._is_stranded(column_block):
                groups.setdefault((data.kept, self.placed[column_block]), []).append(column_block)
        usable = self.placement.get_usable_threads()
        for (kept, worker), column_blocks in groups.items():
            data = self._data[column_blocks[0]]
            persist = partial(self._persist, column_block=column_blocks[0])
            values = kept
            if len(column_blocks) < len(data.kept_group):
                # Unless a task is bound to its worker, Dask runs it where the values are now.
                would_stall = self._tasks.is_restricted and data.kept_worker not in usable
                cutter = worker if would_stall else data.kept_worker
                blocks = list(map(self._columns.block, column_blocks))
                values = persist(select_kept, values, blocks, name="cut", worker=cutter)
            if worker != data.kept_worker:
                values = persist(keep_value, values, name="move")
            self._set_kept(column_blocks, values)

    # -- audits -----------------------------------------------------------------------------

    def count_answers(self, query: Query[Any], n_column_blocks: int) -> int:
        """Return how many answers of a round on this many column blocks could be audited."""
        return n_column_blocks

    def match_receipts(
        self, query: Query[Any], receipts: Sequence[Receipt]
    ) -> list[tuple[Receipt, Computation]]:
        """Pair the receipts of the round that has just ended with what the workers computed."""
        if not receipts:
            return []
        snapshot = query._snapshot()
        steps = tuple(self._steps)
        return [
            (
                receipt,
                Computation(snapshot, receipt.block, steps, shows_only_totals=self.has_owned_rows),
            )
            for receipt in receipts
        ]

    def get_source_loader(self, column_block: int) -> BlockLoader | None:
        """Return a function that reads a column block, or None if it cannot be read singly."""
        graph = self._source_graph
        if not graph:
            return None
        chunk_slice = self._slices[column_block]
        keys = tuple(part.key for part in self._chunks[chunk_slice.chunk])
        loader = GraphLoader(graph, keys).culled()
        # A chunk that needs far more than its share of the tasks probably reads other chunks too,
        # as after a shuffle.
        tasks_per_chunk = len(graph) / len(self._chunks)
        needs_other_chunks = len(loader.graph) > 2 * tasks_per_chunk + _SHARED_TASKS
        return None if needs_other_chunks else slice_loader(loader, chunk_slice)

    def get_sharing_loader(self, column_block: int) -> BlockLoader | None:
        """Like `get_source_loader`, for a task. An encoder reaches it from another worker."""
        standalone = self.get_source_loader(column_block)
        if standalone is None or not self._may_share_tasks:
            return standalone
        persist = partial(self._persist, name="shared", column_block=column_block)
        return self._source_readers.get_complete(column_block, persist)

    @property
    def _may_share_tasks(self) -> bool:
        """Whether a shared result can neither be stuck on a silent worker, nor be tied to one."""
        return not (self._context.monitor.unavailable or self._tasks.is_restricted)

    @cached_property
    def _source_readers(self) -> StreamReaders:
        assert isinstance(self.source, DaskSource)
        return StreamReaders(self.source, self._chunks, cache=None)

    @cached_property
    def _source_graph(self) -> Mapping[Key, Any]:
        """The tasks that read all chunks. There are none if the data is in memory or shuffled."""
        source = self.source
        if not isinstance(source, DaskSource) or source.is_on_cluster or source.mixes_all_chunks:
            return {}
        return merge_graphs(self._chunks)

    def submit_copy(self, column_block: int) -> Future[Any]:
        """Return a future of a column block as a `RawBlock`, which the caller must release."""
        data = self._data[column_block]
        parts = data.X, data.y, data.sample_weight, data.rows
        return self._persist(_get_raw_block, *parts, name="copy", column_block=column_block)

    # -- rounds -----------------------------------------------------------------------------

    def submit(
        self,
        numbers: Sequence[int],
        query: Query[Any],
        payload: Query[Any] | Future[Query[Any]],
        submit: SubmitTask,
        receipt_request: ReceiptRequest | None,
    ) -> list[Future[Any]]:
        """Submit the tasks that evaluate a query on some blocks; see `read_results`.

        ``payload`` is the query itself, or a future of it if many tasks share it.
        """
        worker = self.placed[numbers[0]]
        n_threads = 1 if query.is_collective else self.placement.count_task_threads(worker)
        inputs = self._collect_inputs(numbers, query, n_threads)
        evaluate: Callable[..., object] = evaluate_as_task
        if self.has_owned_rows:
            evaluate = partial(call_in_envelope, evaluate)
        return [submit(evaluate, payload, inputs, receipt_request, is_owned=self.has_owned_rows)]

    def pack_for_rpc(self, shards: Sequence[Shard], query: Query[Any]) -> Mapping[str, bytes]:
        """Return the pickled `ShardInputs` of each worker, with the driver's own worker first.

        The result is empty if a block is neither in its worker's memory nor in its cache.
        """
        if shards is not self._packed_shards:
            self._packed_shards = shards
            self._packed.clear()
        reads = frozenset(query.reads)
        if reads in self._packed:
            return self._packed[reads]
        by_worker: dict[str, list[int]] = {self._context.host: []}
        for worker, blocks in shards:
            if not all(map(self._is_at_hand, blocks)):
                return {}
            by_worker.setdefault(worker, []).extend(blocks)
        threads = self._context.workers.threads
        self._packed[reads] = {
            worker: pack_inputs(self._collect_inputs(blocks, query, threads.get(worker, 1)))
            for worker, blocks in by_worker.items()
            if blocks
        }
        return self._packed[reads]

    def _limit_readers(self, column_blocks: Sequence[int], n_threads: int) -> int:
        """Return how many threads may work on a worker's blocks, if some have to be read."""
        if self.is_resident:
            return n_threads
        read_nbytes = self._largest_chunk_nbytes
        if not all(map(self._is_at_hand, column_blocks)):
            read_nbytes = max(read_nbytes, self.source.read_nbytes)
        worker = self.placed[column_blocks[0]]
        return self.placement.memory.count_readers(worker, read_nbytes, n_threads)

    @cached_property
    def _largest_chunk_nbytes(self) -> float:
        nbytes = self.source.column_block_nbytes
        reads = group_reads(range(len(nbytes)), self.read_with_previous)
        return max(sum(nbytes[block] for block in read) for read in reads)

    def _is_at_hand(self, block: int) -> bool:
        if self._stream is None or self._data[block].is_in_memory:
            return True
        return self._stream.is_cached(block, self.placed[block])

    def _collect_inputs(
        self, blocks: Sequence[int], query: Query[Any], n_threads: int
    ) -> ShardInputs:
        """Return what one worker needs for its blocks, which may be in memory or streamed."""
        streamed = [block for block in blocks if not self._data[block].is_in_memory]
        shares = self._share_out(blocks, self._limit_readers(blocks, n_threads))
        return ShardInputs(
            n_blocks=self._n_blocks,
            by_thread=[
                {block: self._choose_source(block, query) for block in share} for share in shares
            ],
            steps={block: [step.for_block(block) for step in self._steps] for block in streamed},
            stream=self._describe_stream(self.placed[blocks[0]], len(shares)),
        )

    def _choose_source(self, block: int, query: Query[Any]) -> BlockParts | BlockLoader:
        """Return a block's parts if it is in memory, and otherwise the smallest safe loader."""
        if self._data[block].is_in_memory:
            return self._select_parts(block, list_needed_fields(query.reads, self._steps))
        assert self._stream is not None
        # A task is repeated if its block has left the cache, but a peer cannot be repeated alone.
        if self._is_at_hand(block) and not query.is_collective:
            return self._stream.get_cache_only(block)
        return self._get_complete_reader(block)

    def _get_complete_reader(self, column_block: int) -> BlockLoader:
        """Return a loader of a streamed block that does not depend on the cache."""
        assert self._stream is not None
        if not self._may_share_tasks:
            return self._readers[column_block]
        persist = partial(self._persist, name="shared", column_block=column_block)
        return self._stream.get_complete(column_block, persist)

    def _describe_stream(self, worker: str, n_threads: int) -> StreamContext:
        """Tell a task for a worker's blocks how to stream them, and whose states to keep."""
        stateful_blocks = []
        if self._streams_rows and any(step.is_stateful for step in self._steps):
            stateful_blocks = [block for block, holder in self.placed.items() if holder == worker]
        return StreamContext(
            # With several threads, some compute while others read.
            n_ahead=self._n_ahead // n_threads,
            get_store=None if self.cache is None else self.cache.get_store,
            worker=worker,
            assigned=frozenset(stateful_blocks),
        )

    def prepare_retry(self, blocks: Iterable[int]) -> None:
        """Make sure that the next task for these blocks can read them from the source."""
        if self._stream is not None:
            self._stream.record_retry(blocks)
            self._packed.clear()

    def read_results(
        self, numbers: Sequence[int], query: Query[Any], results: Sequence[Any]
    ) -> tuple[Sequence[tuple[Node, Any]], Sequence[TaskRecord], int]:
        """Unpack the results of the tasks that `submit` created for the blocks ``numbers``.

        Returns the partial sums to be added to a `TreeSum`, a `TaskRecord` for each task, and the
        number of bytes transferred.
        """
        (result,) = results
        record = TaskRecord(
            worker=result.worker,
            column_blocks=tuple(numbers),
            busy_s=result.busy_s,
            blas=result.blas,
            cache_problem=result.cache_problem,
            receipts=result.receipts,
            was_compiling=result.was_compiling,
        )
        if self._stream is not None:
            streamed = [number for number in numbers if not self._data[number].is_in_memory]
            self._stream.record_read(streamed, result.worker)
        return result.nodes, [record], result.nbytes

    def warn_of_cache_problems(self, records: Iterable[TaskRecord]) -> None:
        """Warn once if a task could not use its worker's cache."""
        if self.cache is not None:
            for record in records:
                self.cache.warn_once(record.cache_problem)

    def get_blocks_by_keys(self, keys: Collection[Hashable]) -> set[int]:
        """Return the blocks whose data is stored under any of the given Dask keys."""
        key_set = set(keys)
        return {
            self._columns.block(column_block)
            for column_block, data in enumerate(self._data)
            if not key_set.isdisjoint(future.key for future in data.futures)
        }

    def release(self) -> None:
        """Release all futures of this run. Data that is referenced elsewhere is unaffected."""
        # The futures are released explicitly because a stored traceback would keep them alive.
        for future in self._run_futures:
            future.release()
        self._inputs = {}
        self._chunks = []
        self._data = []


def _copy_rows(values: object, rows: RowRange) -> object:
    return deepcopy(slice_rows(values, rows))  # A view would keep the whole chunk in memory.


def _get_raw_block(X: Any, y: Any, weight: Any, rows: RowRange) -> RawBlock:
    """Join the fields of a `_BlockData`, and read it if it is streamed."""
    block: RawBlock = X() if callable(X) else slice_block(make_raw_block([X, y, weight]), rows)
    return block


def find_persisted_ancestor(
    graph: Mapping[Key, Any], key: Key, futures: Mapping[Key, Future[Any]]
) -> Future[Any] | None:
    """Search a task and its ancestors for data already on the cluster, and return its future.

    Returns None if there is none among the first `_MAX_ANCESTORS` tasks.
    """
    pending = [key]
    for _ in range(_MAX_ANCESTORS):
        if not pending:
            return None
        key = pending.pop()
        if key in futures:
            return futures[key]
        pending.extend(get_task_dependencies(graph, key))
    return None


def join_graphs(
    graph: Mapping[Key, Any], keys: Iterable[Key], recipes: Mapping[Key, Mapping[Key, Any]]
) -> dict[Key, Any] | None:
    """Build a task graph that computes ``keys`` without using any data persisted on the cluster.

    ``graph`` holds the tasks known to the client. ``recipes`` maps the key of each persisted input
    to the graph that computed it, as fetched from the scheduler. Returns None if a required task is
    in neither mapping, or if only the scheduler can run it.
    """
    joined: dict[Key, Any] = {}
    pending = list(keys)
    while pending:
        key = pending.pop()
        if key in joined:
            continue
        if key in recipes:
            joined |= recipes[key]
        elif key in graph:
            joined[key] = graph[key]
            pending.extend(get_task_dependencies(graph, key))
        else:
            return None
    return None if any(map(needs_scheduler, joined.values())) else joined
