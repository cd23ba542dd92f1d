"""The tasks that turn the chunks of Dask collections into `HeldChunk` objects.

Dask knows where such a result is, copies it, and computes it again if it is lost. Whether its rows
are in memory is up to the buffer manager alone.
"""

from __future__ import annotations

import pickle
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import replace
from functools import partial
from typing import Any

import dask
from dask.delayed import Delayed
from dask.sizeof import sizeof
from dask.task_spec import DataNode, GraphNode, Task, TaskRef
from dask.typing import Key
from distributed import get_worker

from dask_dml._data.blocks.block_source import (
    WHOLE,
    BlockLoader,
    ChunkSlice,
    DaskSource,
    GraphLoader,
    RawBlock,
    Source,
    merge_graphs,
    needs_scheduler,
    slice_loader,
)
from dask_dml._data.blocks.parties.access import granting_access
from dask_dml._data.blocks.parties.sealed import Sealed, unseal
from dask_dml._data.collections.compute import INLINE_BYTES
from dask_dml._engine.held_chunks import BlockRequest, ChunkLostError, ChunkSpec, HeldChunk
from dask_dml._engine.query import EVERYTHING
from dask_dml._faults.policy import ANNOTATIONS
from dask_dml._utils.compat.distributed import (
    convert_legacy_graph,
    dask_deserialize,
    dask_serialize,
)
from dask_dml._utils.objects import without_none
from dask_dml.errors import IncompatibleError

# A chunk with more ancestors than this comes from a shuffle or a reduction, which needs a cluster.
MAX_ANCESTORS = 64
# Stands for a chunk's number, for the tasks that Dask runs itself.
_DASK = -1


def annotations_of(source: Source) -> dict[str, Any]:
    """Collect the `dask.annotate` worker restrictions that a fit inherits from its data.

    Returns keyword arguments for `dask.annotate`. An annotation is left out if it is also set by a
    currently active `dask.annotate`, because the active value takes precedence. Data that is
    already on the cluster passes on none.
    """
    if not isinstance(source, DaskSource) or source.is_on_cluster:
        return {}
    collected: dict[str, Any] = {}
    unset_names = set(ANNOTATIONS) - dask.get_annotations().keys()
    layers = [layer for array in source.arrays for layer in array.dask.layers.values()]
    for layer in layers:
        for name in unset_names.intersection(layer.annotations or ()):
            value = layer.annotations[name]
            first_value = collected.setdefault(name, value)
            if first_value != value:
                raise IncompatibleError(
                    f"the data was made under dask.annotate({name}=...) with both "
                    f"{first_value!r} and {value!r}, but a fit can use only one: put "
                    "dask.annotate around fit, or pass X.persist() and y.persist()"
                )
    return collected


def split_graph(
    chunks: Sequence[tuple[Delayed, ...]],
) -> tuple[dict[Key, GraphNode], list[GraphLoader]]:
    """Return the tasks that are left to Dask, and a loader of each chunk that takes their results.

    A loader has the tasks that only its chunk needs, so their results never wait in memory.
    """
    graph: dict[Key, GraphNode] = convert_legacy_graph(merge_graphs(chunks))
    outputs = [tuple(part.key for part in chunk) for chunk in chunks]
    runners = _choose_runners(graph, outputs)
    n_tasks = Counter(runners.values())
    common: dict[Key, GraphNode] = {}
    own_tasks: list[dict[Key, GraphNode]] = [{} for _ in chunks]
    for key, runner in runners.items():
        is_left_to_dask = runner == _DASK or n_tasks[runner] > MAX_ANCESTORS
        (common if is_left_to_dask else own_tasks[runner])[key] = graph[key]

    loaders = []
    for keys, tasks in zip(outputs, own_tasks, strict=True):
        needed = set(keys).union(*(task.dependencies for task in tasks.values()))
        loaders.append(GraphLoader(tasks, keys, input_keys=tuple(needed - tasks.keys())))
    return common, loaders


def _choose_runners(
    graph: Mapping[Key, GraphNode], outputs: Sequence[Sequence[Key]]
) -> dict[Key, int]:
    """Map each needed task to the only chunk that needs it, or else to `_DASK`."""
    runners: dict[Key, int] = {}
    pending = [(key, chunk) for chunk, keys in enumerate(outputs) for key in keys]
    while pending:
        key, runner = pending.pop()
        if key not in graph or runners.get(key) in (runner, _DASK):
            continue
        task = graph[key]
        follows_barrier = any(needs_scheduler(graph.get(other)) for other in task.dependencies)
        # Data inside a packed task would take its memory twice.
        if key in runners or follows_barrier or isinstance(task, DataNode):
            runner = _DASK
        runners[key] = runner
        pending += [(dependency, runner) for dependency in task.dependencies]
    return runners


def make_load_task(key: Key, spec: ChunkSpec, loader: GraphLoader) -> Task:
    """Return the task that holds a chunk, given its loader from `split_graph`."""
    return Task(key, partial(_load_chunk, spec, loader), *map(TaskRef, loader.input_keys))


def _load_chunk(spec: ChunkSpec, loader: GraphLoader, *inputs: object) -> HeldChunk:
    load: BlockLoader
    if spec.is_private:
        load = partial(_load_at_party, loader, inputs)
        chunk = HeldChunk(spec, partial(_reload_at_party, loader, _keep_recipes(inputs)))
    else:
        load = replace(loader, inputs=inputs)
        chunk = HeldChunk(spec, load if can_keep_inputs(inputs) else None)
    with suppress(ChunkLostError):  # If an input has lost its rows, a round will bring a loader.
        chunk.fill(load)
    return chunk


def can_keep_inputs(inputs: Sequence[object]) -> bool:
    """Whether a loader may keep its inputs in memory, which it must not do if they are rows."""
    input_bytes = sum(sizeof(value) for value in inputs if not isinstance(value, HeldChunk))
    return bool(input_bytes <= INLINE_BYTES)


def _keep_recipes(inputs: Sequence[object]) -> list[object]:
    return [copy(value) if isinstance(value, Sealed) else value for value in inputs]


def _load_at_party(loader: GraphLoader, inputs: Sequence[object]) -> RawBlock:
    with granting_access(get_worker()):
        return replace(loader, inputs=list(map(unseal, inputs)))()


def _reload_at_party(loader: GraphLoader, recipes: Sequence[object]) -> RawBlock:
    return _load_at_party(loader, _keep_recipes(recipes))


def hold_loaded(spec: ChunkSpec, load: BlockLoader) -> HeldChunk:
    """Hold the chunk of a loader that needs no other task."""
    chunk = HeldChunk(spec, load)
    chunk.fill(load)
    return chunk


def hold_rows(spec: ChunkSpec, rows: RawBlock) -> HeldChunk:
    """Hold a chunk that is in memory."""
    chunk = HeldChunk(spec, load=None)
    chunk.put(without_none(rows._asdict()))
    return chunk


def read_rows(request: BlockRequest) -> RawBlock:
    """Return all fields of a block."""
    return request.read_rows(EVERYTHING, loaded={})


def cut_out(block: int, request: BlockRequest) -> HeldChunk:
    """Return a chunk with all fields of one block, which takes the block's states with it."""
    whole = request.chunk
    # The chunk may have just arrived in the event loop, which must not wait for the disk.
    whole.store.manager.make_room()
    if request.rows == WHOLE and not request.given:
        return whole
    fields = (*whole.spec.fields, *request.given)
    part = HeldChunk(whole.spec._replace(name=f"{whole.spec.name}-{block}", fields=fields), None)
    with suppress(ChunkLostError):  # A round will bring a loader.
        rows = read_rows(request)
        if request.rows != WHOLE:
            rows = deepcopy(rows)  # A view would keep the whole chunk in memory.
        part.put(without_none(rows._asdict()))
    if whole.load is not None:
        part.load = slice_loader(whole.load, ChunkSlice(block, request.rows))
    if (derived := whole.derived.pop(block, None)) is not None:
        part.adopt_states(block, dict(derived.states))
    return part


def _spill(chunk: HeldChunk, context: object = None) -> tuple[dict[str, Any], list[bytes]]:
    """Let Dask spill only a name. For a transfer, it gives a ``context``, and must use pickle."""
    if context is not None:
        raise NotImplementedError
    chunk.store.spilled[id(chunk)] = chunk
    return {}, [pickle.dumps((chunk.spec, id(chunk)))]


def _get_spilled(header: object, frames: Sequence[bytes]) -> object:
    spec, chunk_id = pickle.loads(frames[0])  # noqa: S301  # like all that Dask spills
    return spec.get_store().spilled.get(chunk_id) or HeldChunk(spec, load=None)


dask_serialize.register(HeldChunk, _spill)
dask_deserialize.register(HeldChunk, _get_spilled)
