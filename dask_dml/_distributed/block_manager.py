"""Loading, moving and recomputing the blocks of a fit on the workers of a cluster.

Each chunk is a future of a `HeldChunk`, which its worker keeps in memory or on disk. When a worker
leaves, Dask recomputes its chunks where it can. When a worker stops responding, the fit does not
wait for it: other workers recompute its chunks from the original files or task graphs.

The chunks of federated data are read again instead of being copied.

The data may also be partitioned vertically into *column parts*, for example one per party. A
*column block* is the intersection of one column part with one block of rows; see `vertical`.
Without vertical partitioning, each block consists of a single column block.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, NamedTuple, cast
from uuid import uuid4
from weakref import WeakSet

from dask.delayed import Delayed
from dask.typing import Key
from distributed import Future, futures_of

from dask_dml._compat.distributed import address_of
from dask_dml._distributed.confidential import call_in_envelope
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.load_balancer import split_blocks
from dask_dml._distributed.loading import (
    MAX_ANCESTORS,
    cut_out,
    hold_loaded,
    hold_rows,
    make_load_task,
    read_rows,
    split_graph,
)
from dask_dml._distributed.placement import BlockPlacement, Holders
from dask_dml._distributed.rpc import pack_inputs
from dask_dml._distributed.shards import ShardInputs, evaluate_as_task
from dask_dml._distributed.tasks import Shard, TaskRecord, keep_value
from dask_dml._engine.held_chunks import BlockRequest, ChunkSpec, HeldChunk
from dask_dml._engine.query import EVERYTHING, Query, Step
from dask_dml._engine.sums import Node
from dask_dml._engine.working_set import list_needed_fields
from dask_dml._faults.client import wait_for_futures
from dask_dml._partitions.block_source import (
    WHOLE,
    BlockLoader,
    ChunkSlice,
    DaskSource,
    GraphLoader,
    RawBlock,
    RowRange,
    Source,
    get_task_dependencies,
    make_graph_loaders,
    merge_graphs,
    needs_scheduler,
    slice_loader,
)
from dask_dml._partitions.cache.fit_cache import FitCache
from dask_dml._partitions.parties.access import packing_for_any_worker
from dask_dml._partitions.shared_tasks import is_worth_sharing, select_shared_tasks
from dask_dml._utils.objects import group_by, without_keys, without_none
from dask_dml._utils.worker_memory import MemoryBudget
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


class _BlockData(NamedTuple):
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


class BlockManager:
    """Loads the blocks of a fit's data onto the workers, and moves or recomputes them as needed.

    ``placement`` decides where the blocks belong, and ``cache`` keeps them there.
    """

    has_column_parts = False  # whether the data is partitioned vertically

    def __init__(
        self,
        context: ClusterContext,
        source: Source,
        placement: BlockPlacement,
        cache: FitCache,
    ) -> None:
        self.source = source
        self.placement = placement
        self.cache = cache
        self.layout = placement.layout
        self._context = context
        self._tasks = context.tasks
        self._client = context.client
        self._workers_of = context.workers.workers_of
        self._columns = source.columns
        self._n_blocks = len(source.row_chunks)
        # If the rows are divided among parties, a task may only run on its party's workers, and
        # exchanges data only with the driver: the parties may be unable to reach each other.
        self.has_owned_rows = source.columns.has_owned_rows
        # The chunk in which each column block lies, and its rows in that chunk.
        self._slices = [ChunkSlice(block, WHOLE) for block in range(self._n_blocks)]
        self._chunks: list[tuple[Delayed, ...]] = []  # see `DaskSource.chunks`
        if isinstance(source, DaskSource):
            self._chunks = source.chunks()
            self._slices = source.chunk_slices
        self._is_lazy = isinstance(source, DaskSource) and not source.is_on_cluster
        self._token = uuid4().hex[:8]  # A fit that starts again must not find its old files.
        self._data: dict[int, _BlockData] = {}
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
        self._shared_results: dict[str, Future[Sequence[Any]]] = {}  # see `_share_tasks`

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

    def list_required_workers(self, blocks: Collection[int]) -> set[str]:
        """Return the workers without which tasks that are submitted now would wait forever."""
        bound = list(filter(self._is_bound, self._list_column_blocks(blocks)))
        awaited = {self._data[number].awaited_worker for number in bound} - {""}
        return awaited.union(self.placed[number] for number in bound)

    def _is_bound(self, column_block: int) -> bool:
        """Whether an owner or a restriction keeps Dask from recomputing a block elsewhere."""
        return bool(self._columns.party(column_block)) or self._tasks.is_restricted

    def _is_stranded(self, column_block: int) -> bool:
        """Whether a column block's worker is gone, and Dask may not move the block elsewhere."""
        workers = self._workers_of(self._columns.party(column_block))
        return self._is_bound(column_block) and self.placed[column_block] not in workers

    def _is_stuck_in_transit(self, column_block: int) -> bool:
        """Whether a block waits for a former holder that is gone, and that Dask may not replace."""
        awaited = self._data[column_block].awaited_worker
        is_gone = bool(awaited) and awaited not in self._workers_of(party="")
        return is_gone and self._is_bound(column_block)

    def load(self) -> None:
        """Assign every block to a worker and load it, preferring workers that hold its data."""
        if isinstance(self.source, DaskSource):
            self._load_chunks(self.source)
            return
        self._check_upload_fits()
        self.placement.reassign(holders={})
        for block, load in enumerate(self.source.loaders()):
            self._set_data(block, _BlockData(self._send(block, load())))

    def _check_upload_fits(self) -> None:
        """Refuse local data that is too large: Dask keeps the tasks that upload it in memory."""
        limits_bytes = self._context.workers.memory_limits().values()
        room_bytes = sum(MemoryBudget(limit or math.inf).resident_bytes for limit in limits_bytes)
        nbytes = sum(self.layout.block_nbytes)
        if nbytes > room_bytes:
            raise ClusterError(
                f"X has {nbytes / 1e9:.3g} GB in this process, but only {room_bytes / 1e9:.3g} GB "
                "of the workers' memory is available for blocks: write it with "
                "dask_dml.write_dataset and fit on the dataset, which is read in parts, or fit "
                "locally with Runtime(client='local')"
            )

    def _load_chunks(self, source: DaskSource) -> None:
        """Place and load the column blocks of Dask data."""
        self._register_inputs(source)
        self._replicate_scattered_inputs()
        # A block that is computed from persisted data prefers the workers that hold that data.
        chunks = source.loaded_chunks(is_local=False)
        origins = self._find_origins(chunks, self._inputs | source.loaded.futures)
        self.placement.reassign(self._get_holders(origins))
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
        given = {chunk: self._get_given(chunk) for chunk in chunk_workers}
        persisted = {chunk: fields["X"] for chunk, fields in given.items() if "X" in fields}
        for chunk, holders in self._get_holders(persisted).items():
            if holders and chunk_workers[chunk] not in holders:
                chunk_workers[chunk] = holders[0]
        graph, keys = self._plan_loads(self.placed, chunks)
        workers = {keys[chunk]: chunk_workers[chunk] for chunk in keys}
        with packing_for_any_worker():
            futures = self._tasks.persist(graph, workers)
        self._record_loads(self.placed, dict(zip(keys, futures, strict=True)))
        self._move({number: (chunk_workers[self._chunk_of(number)],) for number in self.placed})

    def _find_origins(
        self, chunks: Sequence[tuple[Delayed, ...]], futures: Mapping[Key, Future[Any]]
    ) -> dict[int, Future[Any]]:
        """Map column blocks to the data on the cluster from which their X is computed, if any."""
        if not futures:
            return {}
        X_chunks = [X for X, *_ in chunks]
        graph = merge_graphs([(X,) for X in X_chunks])
        ancestors = [find_persisted_ancestor(graph, X.key, futures) for X in X_chunks]
        origins = {}
        for column_block in range(len(self._slices)):
            ancestor = ancestors[self._chunk_of(column_block)]
            if ancestor is not None:
                origins[column_block] = ancestor
        return origins

    def _load_sealed(self, column_blocks: Collection[int]) -> None:
        """Have the workers read their column blocks of federated data from the parties' stores.

        This is also how such blocks are moved and recomputed, since they cannot be copied.
        """
        n_blocks_in_chunk = Counter(chunk for chunk, _ in self._slices)
        for worker, assigned in group_by(sorted(column_blocks), self.placed.__getitem__).items():
            graph, keys = self._plan_loads(assigned, self._chunks)
            by_chunk = group_by(assigned, self._chunk_of)
            blocks = {keys[chunk]: self._columns.block(by_chunk[chunk][0]) for chunk in keys}
            futures = self._tasks.persist_sealed(graph, blocks, worker)
            self._record_loads(assigned, dict(zip(keys, futures, strict=True)))
            for number in assigned:
                chunk = self._chunk_of(number)
                if len(by_chunk[chunk]) < n_blocks_in_chunk[chunk]:
                    self._cut_out(number, name="cut", worker=worker)

    def _plan_loads(
        self, column_blocks: Iterable[int], chunks: Sequence[tuple[Delayed, ...]]
    ) -> tuple[dict[Key, Any], dict[int, Key]]:
        """Return a graph that holds the chunks of column blocks, and each chunk's key in it."""
        by_chunk = group_by(sorted(column_blocks), self._chunk_of)
        graph, loaders = split_graph([chunks[chunk] for chunk in by_chunk])
        keys: dict[int, Key] = {}
        for (chunk, numbers), loader in zip(by_chunk.items(), loaders, strict=True):
            key = self._tasks.key("load", self._columns.block(numbers[0]), next(self._serial))
            fields = without_keys(self._get_parts(chunk), self._get_given(chunk))
            graph[key] = make_load_task(key, self._describe_chunk(chunk, fields), loader)
            keys[chunk] = key
        return graph, keys

    def _record_loads(self, column_blocks: Iterable[int], held: Mapping[int, Future[Any]]) -> None:
        self._run_futures.update(held.values())
        for column_block in column_blocks:
            chunk, rows = self._slices[column_block]
            self._set_data(column_block, _BlockData(held[chunk], rows, self._get_given(chunk)))

    def _set_data(self, column_block: int, data: _BlockData) -> None:
        self._data[column_block] = data
        self._packed.clear()

    def _get_parts(self, chunk: int) -> dict[str, Delayed]:
        """Return those of X, y and the weights that a chunk has, by name."""
        return dict(zip(RawBlock._fields, self._chunks[chunk], strict=False))

    def _get_given(self, chunk: int) -> dict[str, Future[Any]]:
        """Return the fields of a chunk that the user has persisted, and which stay with Dask."""
        parts = self._get_parts(chunk)
        return without_none({name: self._inputs.get(part.key) for name, part in parts.items()})

    def _describe_chunk(self, chunk: int, fields: Iterable[str]) -> ChunkSpec:
        return ChunkSpec(
            get_store=self.cache.open(),
            name=f"chunk-{self._token}-{chunk}",
            fields=tuple(fields),
            has_source=self._is_lazy,
            is_private=self._columns.is_owned,
        )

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
        future: Future[Any] = self._tasks.submit(
            function,
            *arguments,
            key=self._tasks.key(name, self._columns.block(column_block), next(self._serial)),
            worker=worker or self.placed[column_block],
            is_owned=self._columns.is_owned,
        )
        self._run_futures.add(future)
        return future

    def derive(self, step: Step) -> None:
        """Have every block run a `Step`, such as encoding its target, before its next query."""
        self._steps.append(step)
        self._note_paged_states()
        self._packed.clear()

    def _share_out(self, blocks: Sequence[int], n_threads: int) -> list[list[int]]:
        return split_blocks(blocks, self.layout.block_nbytes, n_threads)

    def _request_rows(self, column_block: int, reads: Collection[str]) -> BlockRequest:
        """Return the argument with which a task gets the fields ``reads`` of a column block."""
        data = self._data[column_block]
        return BlockRequest(
            chunk=cast("HeldChunk", data.held),  # A task gets the future's result.
            rows=data.rows,
            given={name: part if name in reads else None for name, part in data.given.items()},
            load=self._get_held_loader(column_block) if data.needs_loader else None,
        )

    def _request(
        self, column_block: int, reads: Collection[str], n_earlier_steps: int
    ) -> BlockRequest:
        """Like `_request_rows`, with the steps after those that the block is expected to know."""
        block = self._columns.block(column_block)
        steps = [step.for_block(block) for step in self._steps[n_earlier_steps:]]
        needed = EVERYTHING if steps else list_needed_fields(reads, self._steps)
        request = self._request_rows(column_block, needed)
        return request._replace(n_earlier_steps=n_earlier_steps, steps=steps)

    def _get_held_loader(self, column_block: int) -> BlockLoader | None:
        """Return a loader for the `HeldChunk` of a column block, which may have been cut out."""
        chunk_slice = self._slices[column_block]
        load = self._get_loaders([chunk_slice.chunk]).get(chunk_slice.chunk)
        if load is None or self._columns.is_owned:  # A party's chunk never loses its loader.
            return None
        if not self._chunks:
            return partial(keep_value, load())  # The loader itself refers to all local rows.
        load = self._share_tasks(load, column_block)
        return slice_loader(load, chunk_slice) if self._data[column_block].rows == WHOLE else load

    # -- moving and recomputing -------------------------------------------------------------

    def rebalance(self, avoided: Collection[str]) -> int:
        """Reassign column blocks to workers, and return how many were moved or recomputed.

        No data is fetched from the ``avoided`` workers if it can be recomputed instead.
        """
        missing, holders = self._list_missing(self.placed, avoided)
        self.placement.reassign(holders)
        # A block that is still being loaded cannot move, and its task may never end.
        loading = self._fetch_loading_workers(holders)
        misplaced = [number for number, worker in loading.items() if worker != self.placed[number]]
        recomputed = self._recompute_column_blocks(sorted({*missing, *misplaced}))
        holders_of_intact = {
            number: holders[number] for number in holders if number not in recomputed
        }
        return len(recomputed) + self._move(holders_of_intact)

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
        return self._recompute_column_blocks(missing)

    def remeasure(self, blocks: Iterable[int]) -> None:
        """Load lazy blocks anew, since Dask counts those that it has copied as being in memory."""
        if self._is_lazy:
            self._recompute_column_blocks(self._list_column_blocks(blocks))

    def get_blocking_worker(self, blocks: Collection[int], avoided: Collection[str]) -> str:
        """Return a worker in ``avoided`` that holds the only copy of a block, or "" if none."""
        missing, holders = self._list_missing(self._list_column_blocks(blocks), avoided)
        if not missing:
            return ""
        locations = self._locate(missing, holders)
        sole_holders = {worker for number in missing for worker in locations[number]}
        return min(sole_holders.intersection(avoided), default="")

    def _locate(self, column_blocks: Iterable[int], holders: Holders) -> Holders:
        """Return each column block's holders, or else the worker that loads it or is to do so."""
        loading = self._fetch_loading_workers(holders)
        return {
            number: holders.get(number) or (loading.get(number, self.placed[number]),)
            for number in column_blocks
        }

    def _fetch_loading_workers(self, holders: Holders) -> dict[int, str]:
        """For blocks that nobody holds yet, ask who has their tasks. Dask may have moved them."""
        keys = {number: self._data[number].held.key for number in holders if not holders[number]}
        if not keys:
            return {}
        processing = self._client.processing()
        workers = {key: worker for worker in processing for key in processing[worker]}
        return {number: workers[key] for number, key in keys.items() if key in workers}

    def _list_missing(
        self, column_blocks: Collection[int], avoided: Collection[str]
    ) -> tuple[list[int], Holders]:
        """Return the column blocks that must be recomputed, and the workers holding each block.

        A column block must be recomputed if its task failed, if only workers in ``avoided`` hold
        it, or if it has lost its worker and Dask may not relocate it (see `_is_stranded`).
        """
        stranded = set(filter(self._is_stranded, column_blocks))
        stranded.update(filter(self._is_stuck_in_transit, column_blocks))
        unstranded = [number for number in column_blocks if number not in stranded]
        holders = self._find_block_holders(unstranded, avoided)
        locations = self._locate(unstranded, holders)

        def is_missing(column_block: int) -> bool:
            futures = self._data[column_block].futures
            if column_block in stranded or any(future.status == "error" for future in futures):
                return True
            return all(worker in avoided for worker in locations[column_block])

        return list(filter(is_missing, column_blocks)), holders

    def _find_block_holders(
        self, column_blocks: Iterable[int], avoided: Collection[str]
    ) -> Holders:
        """Return the workers that hold each column block; see `_get_holders` for ``avoided``."""
        if self._columns.is_owned:
            # Sealed data cannot be copied, so only its assigned worker can hold it.
            return {number: (self.placed[number],) for number in column_blocks}
        X_by_block = {number: self._data[number].features for number in column_blocks}
        return self._get_holders(X_by_block, avoided)

    def _recompute_column_blocks(self, column_blocks: Sequence[int]) -> set[int]:
        """Recompute column blocks where possible, and return the ones that were recomputed."""
        if self._columns.is_owned:
            loadable = {number for number in column_blocks if not self._is_stranded(number)}
            self._load_sealed(loadable)
            return loadable
        return self._reload_chunks(column_blocks)

    def _reload_chunks(self, column_blocks: Sequence[int]) -> set[int]:
        """Load the chunks of column blocks again, once each, and return the restored blocks.

        A block is skipped if its chunk cannot be recomputed, or if it has no permitted worker.
        """
        chunk_workers = self._choose_chunk_workers(column_blocks)
        loaders = self._get_loaders(chunk_workers)
        reloaded_chunks: dict[int, Future[Any]] = {}
        restored = set()
        for column_block in sorted(column_blocks):
            chunk, rows = self._slices[column_block]
            if chunk not in loaders or self._is_stranded(column_block):
                continue
            chunk_worker = chunk_workers[chunk]
            if chunk not in reloaded_chunks:
                reloaded_chunks[chunk] = self._reload(loaders[chunk], column_block, chunk_worker)
            self._set_data(column_block, _BlockData(reloaded_chunks[chunk], rows))
            if self.placed[column_block] != chunk_worker:
                self._copy(column_block, chunk_worker)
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
            return dict(enumerate(make_graph_loaders(self._chunks)))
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

    def _reload(self, loader: BlockLoader, column_block: int, worker: str) -> Future[Any]:
        """Reload the whole chunk that contains a column block. Local data is uploaded again."""
        if not isinstance(self.source, DaskSource):
            return self._send(column_block, loader())
        chunk = self._chunk_of(column_block)
        spec = self._describe_chunk(chunk, self._get_parts(chunk))
        # Otherwise each reloaded chunk would keep its own copy of an encoder in memory.
        loader = self._share_tasks(loader, column_block, worker)
        return self._persist(
            hold_loaded, spec, loader, name="load", column_block=column_block, worker=worker
        )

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
        """Copy a column block and its states from ``holder`` to its assigned worker."""
        if self._data[column_block].rows != WHOLE:
            # The rows are cut out at the source, so that the rest of the chunk is not sent.
            self._cut_out(column_block, name="cut", worker=holder)
        # Dask transfers what a task needs to the task's worker.
        self._cut_out(column_block, name="move", worker=self.placed[column_block])
        self._set_data(column_block, self._data[column_block]._replace(copied_from=holder))

    def _cut_out(self, column_block: int, name: str, worker: str) -> None:
        block = self._columns.block(column_block)
        request = self._request_rows(column_block, EVERYTHING)
        held = self._persist(
            cut_out, block, request, name=name, column_block=column_block, worker=worker
        )
        self._set_data(column_block, _BlockData(held))

    # -- reading a block a second time ------------------------------------------------------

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
        if self.get_source_loader(column_block) is None:
            return None
        chunk_slice = self._slices[column_block]
        load = self._get_loaders([chunk_slice.chunk])[chunk_slice.chunk]
        return slice_loader(self._share_tasks(load, column_block), chunk_slice)

    def _share_tasks(self, load: BlockLoader, column_block: int, worker: str = "") -> BlockLoader:
        """Replace the tasks that a chunk's loader has in common with all others by a future.

        A named ``worker`` gets a future of its own, and so depends on no other.
        """
        # Another worker's result could be stuck on a silent worker, or be tied to one.
        may_share = worker or not (self._context.monitor.unavailable or self._tasks.is_restricted)
        if not (may_share and isinstance(load, GraphLoader) and self._shared_tasks):
            return load
        results = self._shared_results
        if worker not in results or results[worker].status == "error":
            results[worker] = self._persist(
                self._shared_tasks.run_tasks,
                name="shared",
                column_block=column_block,
                worker=worker,
            )
        return replace(load.without(self._shared_tasks), inputs=results[worker])

    @cached_property
    def _shared_tasks(self) -> GraphLoader | None:
        if self._columns.is_owned or self.layout.is_on_cluster:
            return None  # Dask could copy a party's results, and recipes have other tasks.
        shared = select_shared_tasks(make_graph_loaders(self._chunks))
        return shared if is_worth_sharing(shared, len(self._chunks)) else None

    @cached_property
    def _source_graph(self) -> Mapping[Key, Any]:
        """The tasks that read all chunks. There are none if the data is in memory or shuffled."""
        source = self.source
        if not isinstance(source, DaskSource) or source.is_on_cluster or source.mixes_all_chunks:
            return {}
        return merge_graphs(self._chunks)

    def submit_copy(self, column_block: int) -> Future[Any]:
        """Return a future of a column block as a `RawBlock`, which the caller must release."""
        submit = self._tasks.submit_sealed if self._columns.is_owned else self._tasks.submit
        future: Future[Any] = submit(
            read_rows,
            self._request_rows(column_block, EVERYTHING),
            key=self._tasks.key("copy", self._columns.block(column_block), next(self._serial)),
            worker=self.placed[column_block],
        )
        self._run_futures.add(future)
        return future

    # -- rounds -----------------------------------------------------------------------------

    def submit(
        self,
        numbers: Sequence[int],
        query: Query[Any],
        payload: Query[Any] | Future[Query[Any]],
        submit: SubmitTask,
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
        return [submit(evaluate, payload, inputs, is_owned=self.has_owned_rows)]

    def pack_for_rpc(self, shards: Sequence[Shard], query: Query[Any]) -> Mapping[str, bytes]:
        """Return the pickled `ShardInputs` of each worker, with the driver's own worker first."""
        if shards is not self._packed_shards:
            self._packed_shards = shards
            self._packed.clear()
        reads = frozenset(query.reads)
        if reads in self._packed:
            return self._packed[reads]
        by_worker: dict[str, list[int]] = {self._context.host: []}
        for worker, blocks in shards:
            by_worker.setdefault(worker, []).extend(blocks)
        threads = self._context.workers.threads
        self._packed[reads] = {
            worker: pack_inputs(self._collect_inputs(blocks, query, threads.get(worker, 1)))
            for worker, blocks in by_worker.items()
            if blocks
        }
        return self._packed[reads]

    def _collect_inputs(
        self, blocks: Sequence[int], query: Query[Any], n_threads: int
    ) -> ShardInputs:
        """Return what one worker needs for its blocks."""
        if query.is_collective:  # A peer cannot be repeated alone, so it gets all it may need.
            self.resend_steps(blocks)
            if self._is_lazy and self.cache.reports:  # Other chunks are never dropped.
                self.send_loaders(blocks)
        by_thread = [
            {n: self._request(n, query.reads, self._data[n].n_sent_steps) for n in share}
            for share in self._share_out(blocks, n_threads)
        ]
        return ShardInputs(self._n_blocks, by_thread)

    def resend_steps(self, blocks: Iterable[int]) -> None:
        """Let the next task for these blocks bring all steps, since they may be new to it."""
        for number in self._list_column_blocks(blocks):
            self._set_data(number, self._data[number]._replace(n_sent_steps=0))

    def send_loaders(self, blocks: Iterable[int]) -> None:
        """Let the next task for these blocks bring the functions that read them from the source."""
        column_blocks = self._list_column_blocks(blocks)
        if not self._columns.is_owned:  # One request to the scheduler serves all chunks.
            self._get_loaders(set(map(self._chunk_of, column_blocks)))
        for number in column_blocks:
            self._set_data(number, self._data[number]._replace(needs_loader=True))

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
            cache_report=result.cache_report,
        )
        return result.nodes, [record], result.nbytes

    def record_round(self, records: Iterable[TaskRecord]) -> None:
        """Note that blocks have received their steps and loaders, and what their stores report."""
        n_steps = len(self._steps)
        for record in records:
            self.cache.record(record.worker, record.cache_report)
            for number in record.column_blocks:
                data = self._data[number]
                if data.n_sent_steps < n_steps or data.needs_loader:
                    self._set_data(number, data._replace(n_sent_steps=n_steps, needs_loader=False))
        self._note_paged_states()

    def _note_paged_states(self) -> None:
        has_row_states = any(step.is_stateful and step.reads for step in self._steps)
        has_evicted = any(report.evicted_bytes for report in self.cache.reports.values())
        self.placement.has_paged_states |= has_row_states and has_evicted

    def get_blocks_by_keys(self, keys: Collection[Hashable]) -> set[int]:
        """Return the blocks whose data is stored under any of the given Dask keys."""
        key_set = set(keys)
        return {
            self._columns.block(column_block)
            for column_block, data in self._data.items()
            if not key_set.isdisjoint(future.key for future in data.futures)
        }

    def release(self) -> None:
        """Release all futures of this run. Data that is referenced elsewhere is unaffected."""
        # The futures are released explicitly because a stored traceback would keep them alive.
        for future in self._run_futures:
            future.release()
        self._inputs = {}
        self._chunks = []
        self._data = {}


def find_persisted_ancestor(
    graph: Mapping[Key, Any], key: Key, futures: Mapping[Key, Future[Any]]
) -> Future[Any] | None:
    """Search a task and its ancestors for data already on the cluster, and return its future.

    Returns None if there is none among the first `MAX_ANCESTORS` tasks.
    """
    pending = [key]
    for _ in range(MAX_ANCESTORS):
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
