"""The tasks that all chunks of a source depend on, such as the one that holds a fitted encoder."""

from __future__ import annotations

from collections.abc import Sequence
from pickle import PickleBuffer

import cloudpickle
from dask.typing import Key

from dask_dml._data.blocks.block_source import GraphLoader, get_task_dependencies
from dask_dml._data.collections.compute import INLINE_BYTES

# If every chunk needs more results than this, they are probably the data itself, as in a shuffle.
_MAX_RESULTS = 16
# Up to this many results, such as a mean and a scale, never count as the data itself.
_FEW_RESULTS = 2
# Up to this many tasks never count as a reduction.
_FEW_TASKS = 16


def select_shared_tasks(loaders: Sequence[GraphLoader]) -> GraphLoader:
    """Return a loader for the tasks that all chunks have in common; see `GraphLoader.without`.

    The loader is empty if these tasks seem to hold the data itself: if one of them is the output of
    a chunk, or if the other tasks need many of their results.
    """
    first, *others = loaders
    common_keys = set(first.graph).intersection(*(loader.graph for loader in others))
    result_keys = _list_used_results(loaders, common_keys)
    outputs = (key for loader in loaders for key in loader.keys)
    is_any_output_common = not common_keys.isdisjoint(outputs)
    if is_any_output_common or len(result_keys) > _MAX_RESULTS:
        return GraphLoader(graph={}, keys=())
    return GraphLoader({key: first.graph[key] for key in common_keys}, keys=result_keys)


def _list_used_results(loaders: Sequence[GraphLoader], common_keys: set[Key]) -> tuple[Key, ...]:
    """Return the keys of the common tasks that the chunks' other tasks use directly, each once."""
    used: dict[Key, None] = {}  # an ordered set
    for loader in loaders:
        for own_key in loader.graph.keys() - common_keys:
            dependencies = get_task_dependencies(loader.graph, own_key)
            used |= {key: None for key in dependencies if key in common_keys}
    return tuple(used)


def is_worth_sharing(shared: GraphLoader, n_chunks: int) -> bool:
    """Whether the tasks that all chunks need should run once, instead of once per chunk.

    That pays if they are large to send, or reduce all chunks to a few values such as their mean.
    """
    n_results = len(shared.keys)
    may_hold_all_data = n_results >= n_chunks and n_results > _FEW_RESULTS
    if may_hold_all_data:
        return False
    n_tasks = len(shared.graph)
    resembles_reduction = n_tasks > n_chunks and n_tasks > _FEW_TASKS
    return resembles_reduction or _count_pickled_bytes(shared) > INLINE_BYTES


def _count_pickled_bytes(shared: GraphLoader) -> int:
    buffers: list[PickleBuffer] = []  # Arrays go here, so that they are not copied.
    pickled = cloudpickle.dumps(shared, buffer_callback=buffers.append)
    return len(pickled) + sum(memoryview(buffer).nbytes for buffer in buffers)
