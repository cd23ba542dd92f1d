"""The first read of a fit's lazy data, which learns what a Dask collection cannot say in advance.

Blocks are cut by the lengths of all chunks, and trees need all categories. So each chunk is
described as it is read, and then waits in the care of the buffer manager, from which the fit takes
it. The source keeps its own tasks too, so a chunk that is lost can be read again like any other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from operator import getitem
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import uuid4

import dask
import dask.array as da
import numpy as np
from dask.delayed import Delayed, delayed
from dask.task_spec import GraphNode, List, Task, TaskRef
from dask.typing import Key
from distributed import Client, futures_of

from dask_dml._data.blocks.block_source import (
    DaskSource,
    GraphLoader,
    LoadedChunks,
    Source,
    has_varying_rows,
    merge_graphs,
)
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.parties.access import packing_for_any_worker
from dask_dml._data.collections.compute import compute_tasks, to_parts
from dask_dml._data.collections.dask_arrays import (
    select_item,
    with_whole_samples,
)
from dask_dml._data.values.masks import undo_filling
from dask_dml._distributed.loading import annotations_of, can_keep_inputs, split_graph
from dask_dml._distributed.worker_registry import avoiding_faulty_workers
from dask_dml._engine.held_chunks import ChunkSpec, Fields, HeldChunk
from dask_dml._faults.scope import using_cluster
from dask_dml._math.matrix.operations import matrix_nbytes
from dask_dml._utils.compat.distributed import allow_sending
from dask_dml._utils.objects import without_keys
from dask_dml._utils.packing import as_layered, count_packed_bytes, in_one_layer, pack_tasks

# Returns something small that the driver wants to know about a chunk of X.
Inspect = Callable[[Any], object]


class LoadedSource(NamedTuple):
    """A source whose lengths are known, and what `Inspect` has found in each of its chunks."""

    source: Source
    findings: Sequence[Any] = ()


class _Description(NamedTuple):
    lengths: dict[str, int]  # of each field
    nbytes: int  # of X, if its shape does not tell that
    finding: object


@contextmanager
def load_source(
    source: Source, cache: FitCache, is_used_twice: bool = False, inspect: Inspect | None = None
) -> Iterator[LoadedSource]:
    """Read the chunks now if there is something to learn, or if that saves a second read.

    Otherwise the executor reads them, since it knows where they belong.
    """
    if not isinstance(source, DaskSource):
        yield LoadedSource(source)
        return
    if not source.columns.has_whole_rows:
        yield LoadedSource(source.with_lengths())
        return
    needs_description = not source.has_lengths or inspect is not None
    saves_read = is_used_twice and not (source.is_on_cluster or source.columns.is_owned)
    if not (needs_description or saves_read):
        yield LoadedSource(source)
        return

    (X,) = source.parts
    # An array that has other chunks than X, such as a target in memory, is aligned afterwards.
    arrays = {
        name: with_whole_samples(array)
        for name, array in source.fields.items()
        if array.numblocks[0] == X.numblocks[0]
    }
    chunks = list(zip(*(to_parts(array).ravel() for array in arrays.values()), strict=True))
    describe = partial(_describe, has_varying_rows(X), inspect)
    # If an array with other chunks shares tasks with X, the executor must read both together, since
    # a second read may give other rows.
    is_separable = all(
        X.dask.layers.keys().isdisjoint(array.dask.layers)
        for array in without_keys(source.fields, arrays).values()
    )
    with ExitStack() as resources:
        if is_separable and _can_hold(source, cache.client):
            with dask.annotate(**annotations_of(source)):
                arrays, keys = _bundle(arrays, chunks)
                loaded = LoadedChunks({}, is_local=cache.client is None)
                resources.callback(loaded.release)
                read = _FirstRead(tuple(arrays), cache, describe if needs_description else None)
                descriptions = read.run(dict(zip(keys, chunks, strict=True)), loaded)
            source = replace(source, loaded=loaded)
        else:
            fields = [dict(zip(arrays, chunk, strict=True)) for chunk in chunks]
            tasks = list(map(delayed(describe, pure=False), fields))
            descriptions = compute_tasks(tasks, is_local=False)

        if needs_description:
            source = _with_sizes(source.with_fields(arrays), descriptions)
            yield LoadedSource(source, [description.finding for description in descriptions])
        else:
            yield LoadedSource(source.with_known_nbytes().with_fields(arrays))


def _can_hold(source: DaskSource, client: Client | None) -> bool:
    """Whether the chunks can be computed where the fit runs, and are not the user's own memory."""
    if client is None:
        return not source.is_on_cluster
    X = undo_filling(source.parts[0])
    return all(future.client is client and future.key != (X.name, 0, 0) for future in futures_of(X))


def _bundle(
    arrays: Mapping[str, da.Array], chunks: Sequence[tuple[Delayed, ...]]
) -> tuple[dict[str, da.Array], list[Key]]:
    """Return equal arrays that pick their chunks from one task per row chunk, and its keys."""
    name = f"read-chunk-{uuid4().hex}"
    tasks = merge_graphs(chunks)
    keys: list[Key] = [(name, number) for number in range(len(chunks))]
    for key, chunk in zip(keys, chunks, strict=True):
        tasks[key] = Task(key, tuple, List(*(TaskRef(part.key) for part in chunk)))
    picked = {
        field: select_item(tasks, name, keys, index, chunks=array.chunks, meta=array._meta)
        for index, (field, array) in enumerate(arrays.items())
    }
    return picked, keys


class _FirstRead(NamedTuple):
    """Reads, describes and holds chunks, on the cluster of ``cache`` or else in this process."""

    fields: tuple[str, ...]
    cache: FitCache
    describe: Callable[[Fields], _Description] | None

    def run(self, chunks: Mapping[Key, tuple[Delayed, ...]], loaded: LoadedChunks) -> list[Any]:
        """Enter the chunks into ``loaded``, and return their descriptions."""
        if (client := self.cache.client) is None:
            graph, pair_keys = self._plan(chunks)
            tasks = in_one_layer([Delayed(key, graph) for key in pair_keys])
            pairs = compute_tasks(tasks, is_local=True)
            recipes = merge_graphs(list(chunks.values()))
            for (key, parts), (held, _) in zip(chunks.items(), pairs, strict=True):
                # On a cluster, the driver sends such a loader when a chunk turns out to be lost.
                loader = GraphLoader(recipes, tuple(part.key for part in parts))
                held.load = held.load or partial(_read_fields, self.fields, loader)
                loaded.chunks[key] = held
            return [description for _, description in pairs]

        with using_cluster(client), ExitStack() as resources:
            graph, pair_keys = self._plan(chunks)
            held_keys = _add_picks(graph, "hold-chunk", pair_keys, index=0)
            description_keys = _add_picks(graph, "describe-chunk", pair_keys, index=1)
            with packing_for_any_worker():
                packed = pack_tasks(graph)
            with avoiding_faulty_workers(client), allow_sending(count_packed_bytes(packed)):
                keys = [held_keys, description_keys]
                futures, descriptions = client.get(as_layered(packed), keys, sync=False)
            loaded.chunks.update(zip(chunks, futures, strict=True))
            for description in descriptions:  # A stored traceback would keep them alive.
                resources.callback(description.release)
            return list(client.gather(descriptions))

    def _plan(
        self, chunks: Mapping[Key, tuple[Delayed, ...]]
    ) -> tuple[dict[Key, GraphNode], list[Key]]:
        """Return a graph, and the keys of its tasks that give a `HeldChunk` and its description."""
        graph, loaders = split_graph(list(chunks.values()))
        name = f"load-chunk-{uuid4().hex}"
        keys: list[Key] = [(name, number) for number in range(len(chunks))]
        for number, (key, loader) in enumerate(zip(keys, loaders, strict=True)):
            spec = ChunkSpec(self.cache.open(), f"{name}-{number}", self.fields, is_transient=True)
            hold = partial(_hold, spec, self.describe, loader)
            graph[key] = Task(key, hold, *map(TaskRef, loader.input_keys))
        return graph, keys


def _add_picks(graph: dict[Key, GraphNode], name: str, keys: list[Key], index: int) -> list[Key]:
    """Add a task for one item of each result, and return the new keys."""
    name = f"{name}-{uuid4().hex}"
    new_keys: list[Key] = [(name, number) for number in range(len(keys))]
    for new_key, key in zip(new_keys, keys, strict=True):
        graph[new_key] = Task(new_key, getitem, TaskRef(key), index)
    return new_keys


def _hold(
    spec: ChunkSpec,
    describe: Callable[[Fields], _Description] | None,
    loader: GraphLoader,
    *inputs: object,
) -> tuple[HeldChunk, _Description | None]:
    load = partial(_read_fields, spec.fields, replace(loader, inputs=inputs))
    chunk = HeldChunk(spec, load if can_keep_inputs(inputs) else None)
    return chunk, chunk.fill(load, describe)


def _read_fields(names: Sequence[str], loader: GraphLoader) -> Any:
    """Return something like a `RawBlock`, which may also have an offset."""
    return SimpleNamespace(**dict(zip(names, loader.run_tasks(), strict=True)))


def _describe(has_varying_rows: bool, inspect: Inspect | None, values: Fields) -> _Description:
    X = values["X"]
    return _Description(
        lengths={name: np.shape(value)[0] for name, value in values.items()},
        nbytes=matrix_nbytes(X) if has_varying_rows else 0,
        finding=None if inspect is None else inspect(X),
    )


def _with_sizes(source: DaskSource, descriptions: Sequence[_Description]) -> DaskSource:
    """Return the source with the lengths and bytes that its chunks have turned out to have."""
    sized = {}
    for name, array in source.fields.items():
        if np.isnan(array.shape[0]) and name in descriptions[0].lengths:
            lengths = tuple(description.lengths[name] for description in descriptions)
            chunks = (lengths, *array.chunks[1:])
            sized[name] = da.Array(array.dask, array.name, chunks, meta=array._meta)
    source = source.with_fields(sized).with_lengths()
    first = next(description for description in descriptions if description.lengths["X"])
    if not first.nbytes:
        return source
    # As for chunks that are not read in advance, the first one stands for all.
    heights, (width,) = source.parts[0].chunks
    value_nbytes = first.nbytes / (first.lengths["X"] * width)
    return replace(source, known_nbytes=tuple(height * width * value_nbytes for height in heights))
