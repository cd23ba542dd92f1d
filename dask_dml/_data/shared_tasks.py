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
    """Return the part of the graph that all loaders have in common; see `GraphLoader.without`."""
    first, *others = loaders
    common = set(first.graph).intersection(*(loader.graph for loader in others))
    # The shared tasks that the other tasks use directly. The dict serves as an ordered set.
    results: dict[Key, None] = {}
    for loader in loaders:
        for key in loader.graph.keys() - common:
            for dependency in get_task_dependencies(loader.graph, key):
                if dependency in common:
                    results[dependency] = None
    is_any_chunk_shared = any(not common.isdisjoint(loader.keys) for loader in loaders)
    if is_any_chunk_shared or len(results) > _MAX_RESULTS:
        return GraphLoader(graph={}, keys=())
    return GraphLoader({key: first.graph[key] for key in common}, tuple(results))


def is_worth_sharing(shared: GraphLoader, n_chunks: int) -> bool:
    """Whether shared tasks are large, or reduce all chunks to a few values such as their mean."""
    if len(shared.keys) >= max(n_chunks, 3):
        return False  # There is a result for each chunk, so they may hold all the data.
    if len(shared.graph) > max(n_chunks, _MAX_RESULTS):
        return True
    buffers: list[PickleBuffer] = []
    pickled = cloudpickle.dumps(shared, buffer_callback=buffers.append)
    return len(pickled) + sum(memoryview(buffer).nbytes for buffer in buffers) > _LARGE_BYTES
