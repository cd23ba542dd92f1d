"""The tasks that all chunks of a source depend on, such as the one that holds a fitted encoder."""

from __future__ import annotations

from collections.abc import Sequence
from pickle import PickleBuffer

import cloudpickle
from dask.typing import Key

from dask_dml._data.block_source import GraphLoader, get_task_dependencies

# Shared tasks that pickle to less than this are simply sent along with the chunks.
_LARGE_BYTES = 2**20
# If every chunk needs more results than this, they are probably the data itself, as in a shuffle.
_MAX_RESULTS = 16


def select_shared_tasks(loaders: Sequence[GraphLoader]) -> GraphLoader:
    """Return a loader for the tasks that all chunks have in common; see `GraphLoader.without`.

    The loader is empty if these tasks seem to hold the data itself: if one of them is the output of
    a chunk, or if the other tasks need many of their results.
    """
    first, *others = loaders
    common_keys = set(first.graph).intersection(*(loader.graph for loader in others))
    # The shared tasks that the other tasks use directly. The dict serves as an ordered set.
    result_keys: dict[Key, None] = {}
    for loader in loaders:
        own_keys = loader.graph.keys() - common_keys  # the tasks that not every chunk has
        for key in own_keys:
            for dependency in get_task_dependencies(loader.graph, key):
                if dependency in common_keys:
                    result_keys[dependency] = None
    outputs = (key for loader in loaders for key in loader.keys)
    is_any_output_common = not common_keys.isdisjoint(outputs)
    if is_any_output_common or len(result_keys) > _MAX_RESULTS:
        return GraphLoader(graph={}, keys=())
    return GraphLoader({key: first.graph[key] for key in common_keys}, keys=tuple(result_keys))


def is_worth_sharing(shared: GraphLoader, n_chunks: int) -> bool:
    """Whether the tasks that all chunks need should run once, instead of once per chunk.

    That pays if they are large to send, or reduce all chunks to a few values such as their mean.
    """
    n_results = len(shared.keys)
    has_result_per_chunk = n_results >= n_chunks
    if has_result_per_chunk and n_results > 2:
        return False  # So many results may hold all the data.
    n_tasks = len(shared.graph)
    if n_tasks > max(n_chunks, _MAX_RESULTS):
        return True  # Many tasks with few results are probably a reduction.
    buffers: list[PickleBuffer] = []  # Arrays go here, so that they are not copied.
    pickled = cloudpickle.dumps(shared, buffer_callback=buffers.append)
    return len(pickled) + sum(memoryview(buffer).nbytes for buffer in buffers) > _LARGE_BYTES
