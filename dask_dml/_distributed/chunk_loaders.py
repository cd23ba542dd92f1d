"""Where the chunks of a fit come from, and how to read one again without the workers that hold it.

A chunk is read from the original files or task graphs. If it was computed from persisted data, the
scheduler supplies the tasks that computed that data.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any

from dask.delayed import Delayed
from dask.typing import Key
from distributed import Future, futures_of

from dask_dml._data.blocks.block_source import (
    WHOLE,
    BlockLoader,
    ChunkSlice,
    DaskSource,
    GraphLoader,
    RawBlock,
    Source,
    get_task_dependencies,
    make_graph_loaders,
    merge_graphs,
    needs_scheduler,
    slice_loader,
)
from dask_dml._data.blocks.shared_tasks import is_worth_sharing, select_shared_tasks
from dask_dml._distributed.context import ClusterContext
from dask_dml._distributed.loading import (
    MAX_ANCESTORS,
)
from dask_dml._distributed.placement import BlockPlacement
from dask_dml._utils.compat.distributed import address_of
from dask_dml._utils.objects import without_keys, without_none
from dask_dml.errors import ClusterError

# All chunks may have this many tasks in common, such as an encoder, and still be read singly.
_SHARED_TASKS = 8


class ChunkLoaders:
    """Knows the tasks of a source's chunks, and makes functions that load one chunk by itself."""

    def __init__(self, context: ClusterContext, source: Source, placement: BlockPlacement) -> None:
        # The chunk in which each column block lies, and its rows in that chunk.
        self.slices = [ChunkSlice(block, WHOLE) for block in range(len(source.row_chunks))]
        self.chunks: list[tuple[Delayed, ...]] = []  # see `DaskSource.chunks`
        if isinstance(source, DaskSource):
            self.chunks = source.chunks()
            self.slices = source.chunk_slices
        self.is_lazy = isinstance(source, DaskSource) and not source.is_on_cluster
        self._context = context
        self._source = source
        self._placement = placement
        self._columns = source.columns
        # Maps Dask keys to the futures of input data that was on the cluster before the fit began.
        self._inputs: dict[Key, Future[Any]] = {}
        self._loaders: dict[int, BlockLoader] = {}  # by chunk
        self._shared_results: dict[str, Future[Sequence[Any]]] = {}  # see `share_tasks`

    def chunk_of(self, column_block: int) -> int:
        return self.slices[column_block].chunk

    def get_parts(self, chunk: int) -> dict[str, Delayed]:
        """Return those of X, y and the weights that a chunk has, by name."""
        return dict(zip(RawBlock._fields, self.chunks[chunk], strict=False))

    def get_given(self, chunk: int) -> dict[str, Future[Any]]:
        """Return the fields of a chunk that the user has persisted, and which stay with Dask."""
        parts = self.get_parts(chunk)
        return without_none({name: self._inputs.get(part.key) for name, part in parts.items()})

    def register_inputs(self, source: DaskSource) -> None:
        """Record the futures of persisted input data, which must be on this cluster."""
        self._inputs = {future.key: future for future in futures_of(source.arrays)}
        here = address_of(self._context.client)
        elsewhere = {address_of(future.client) for future in self._inputs.values()} - {here}
        if elsewhere:
            raise ClusterError(
                f"the data is held by the cluster at {', '.join(sorted(elsewhere))} but the fit "
                f"runs at {here}: pass the client that persisted the data as Runtime(client=...)"
            )
        self._replicate_scattered_inputs()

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
            workers = list(self._context.workers.workers_of(party=""))  # all of them
            self._context.client.replicate(list(scattered.values()), n=n_replicas, workers=workers)

    def find_origins(
        self, chunks: Sequence[tuple[Delayed, ...]], loaded: Mapping[Key, Future[Any]]
    ) -> dict[int, Future[Any]]:
        """Map column blocks to the persisted or ``loaded`` data that their X is computed from."""
        futures = {**self._inputs, **loaded}
        if not futures:
            return {}
        X_chunks = [X for X, *_ in chunks]
        graph = merge_graphs([(X,) for X in X_chunks])
        ancestors = [find_persisted_ancestor(graph, X.key, futures) for X in X_chunks]
        origins = {}
        for column_block in range(len(self.slices)):
            ancestor = ancestors[self.chunk_of(column_block)]
            if ancestor is not None:
                origins[column_block] = ancestor
        return origins

    def get_loaders(self, chunks: Collection[int]) -> dict[int, BlockLoader]:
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
        source = self._source
        if not isinstance(source, DaskSource):
            return dict(enumerate(source.loaders()))
        if not source.is_on_cluster:
            return dict(enumerate(make_graph_loaders(self.chunks)))
        if source.mixes_all_chunks:
            return {}  # Only Dask can rebuild such chunks in a single pass.

        parts_by_chunk = self.chunks
        recipes = self._context.monitor.recipe(self._inputs)
        graph = merge_graphs(parts_by_chunk)
        loaders: dict[int, BlockLoader] = {}
        for chunk in chunks:
            keys = tuple(part.key for part in parts_by_chunk[chunk])
            subgraph = join_graphs(graph, keys, recipes)
            if subgraph is not None:
                loaders[chunk] = GraphLoader(subgraph, keys)
        return loaders

    def get_source_loader(self, column_block: int) -> BlockLoader | None:
        """Return a function that reads a column block, or None if it cannot be read singly."""
        graph = self._source_graph
        if not graph:
            return None
        chunk_slice = self.slices[column_block]
        keys = tuple(part.key for part in self.chunks[chunk_slice.chunk])
        loader = GraphLoader(graph, keys).culled()
        # A chunk that needs far more than its share of the tasks probably reads other chunks too,
        # as after a shuffle.
        tasks_per_chunk = len(graph) / len(self.chunks)
        needs_other_chunks = len(loader.graph) > 2 * tasks_per_chunk + _SHARED_TASKS
        return None if needs_other_chunks else slice_loader(loader, chunk_slice)

    def get_sharing_loader(self, column_block: int) -> BlockLoader | None:
        """Like `get_source_loader`, for a task. An encoder reaches it from another worker."""
        if self.get_source_loader(column_block) is None:
            return None
        chunk_slice = self.slices[column_block]
        load = self.get_loaders([chunk_slice.chunk])[chunk_slice.chunk]
        return slice_loader(self.share_tasks(load, column_block), chunk_slice)

    def share_tasks(self, load: BlockLoader, column_block: int, worker: str = "") -> BlockLoader:
        """Replace the tasks that a chunk's loader has in common with all others by a future.

        A named ``worker`` gets a future of its own, and so depends on no other.
        """
        # Another worker's result could be stuck on a silent worker, or be tied to one.
        may_share = worker or not (
            self._context.monitor.unavailable or self._context.tasks.is_restricted
        )
        if not (may_share and isinstance(load, GraphLoader) and self._shared_tasks):
            return load
        results = self._shared_results
        if worker not in results or results[worker].status == "error":
            results[worker] = self._context.tasks.submit_kept(
                self._shared_tasks.run_tasks,
                name="shared",
                number=self._columns.block(column_block),
                worker=worker or self._placement.placed[column_block],
            )
        return replace(load.without(self._shared_tasks), inputs=results[worker])

    @cached_property
    def _shared_tasks(self) -> GraphLoader | None:
        if self._columns.is_owned or self._placement.layout.is_on_cluster:
            return None  # Dask could copy a party's results, and recipes have other tasks.
        shared = select_shared_tasks(make_graph_loaders(self.chunks))
        return shared if is_worth_sharing(shared, len(self.chunks)) else None

    @cached_property
    def _source_graph(self) -> Mapping[Key, Any]:
        """The tasks that read all chunks. There are none if the data is in memory or shuffled."""
        source = self._source
        if not isinstance(source, DaskSource) or source.is_on_cluster or source.mixes_all_chunks:
            return {}
        return merge_graphs(self.chunks)

    def release(self) -> None:
        """Forget the user's data."""
        self._inputs = {}
        self.chunks = []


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
