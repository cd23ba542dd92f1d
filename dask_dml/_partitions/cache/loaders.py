"""Lets two passes over a source share one read, by way of the cache."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any
from uuid import uuid4

import dask
import dask.array as da
from dask.task_spec import Task, TaskRef

from dask_dml._faults.policy import annotations_of
from dask_dml._partitions.block_source import (
    DaskSource,
    GraphLoader,
    Source,
    make_graph_loaders,
)
from dask_dml._partitions.buffer_manager import requeue_as
from dask_dml._partitions.cache.fit_cache import FitCache, GetStore
from dask_dml._partitions.dask_arrays import delayed_chunks, select_item
from dask_dml._partitions.shared_tasks import select_shared_tasks
from dask_dml._utils.context import set_within

_is_bypassed = ContextVar("is_bypassed", default=False)


def bypassing_cache() -> AbstractContextManager[None]:
    """Make the sources of `tee_source` read the original data instead of cached chunks."""
    return set_within(_is_bypassed, True)


def tee_source(source: Source, cache: FitCache) -> tuple[Source, Source]:
    """Return two sources with the same data, for one pass each, which read ``source`` only once.

    The first leaves its chunks in the cache, and the second takes them out again. A source whose
    chunks are in memory, or cannot be computed one by one, is simply returned twice.
    """
    if not isinstance(source, DaskSource) or source.is_on_cluster:
        return source, source
    if source.columns.n_parts > 1 or source.columns.is_owned:
        return source, source
    arrays = list(source.arrays)
    if source.offset is not None:
        arrays.append(source.offset)
    shared, loaders = _make_chunk_loaders(arrays)
    task_keys = [key for loader in loaders for key in loader.graph]
    # Each loader runs all of its tasks, even those that others run too, as after a shuffle.
    n_tasks_of_loaders = len(task_keys)
    n_tasks_per_pass = len(set(task_keys))
    are_two_passes_cheaper = 2 * n_tasks_per_pass < n_tasks_of_loaders
    if are_two_passes_cheaper:
        return source, source
    get_store = cache.open()
    annotations = {} if cache.client is None else annotations_of(arrays)

    def build(read: Callable[..., Sequence[Any]]) -> DaskSource:
        """Return a copy of the source whose chunks come from a method of `_TeedChunk`."""
        name = f"read-chunk-{uuid4().hex}"
        tasks = dict(shared.graph)
        for number, loader in enumerate(loaders):
            teed_chunk = _TeedChunk(loader, get_store, f"raw-{number}", cache.settings.token)
            tasks[name, number] = Task((name, number), read, teed_chunk, *map(TaskRef, shared.keys))
        chunk_keys = [(name, number) for number in range(len(loaders))]
        with dask.annotate(**annotations):
            # Each task returns (X, y, ...) for one chunk, from which each array picks its item.
            new_arrays = [
                select_item(tasks, name, chunk_keys, index, chunks=array.chunks, meta=array._meta)
                for index, array in enumerate(arrays)
            ]
        offset = None if source.offset is None else new_arrays.pop()
        return replace(source.with_known_nbytes().with_arrays(new_arrays), offset=offset)

    return build(_TeedChunk.read_first), build(_TeedChunk.read_last)


def _make_chunk_loaders(arrays: Sequence[da.Array]) -> tuple[GraphLoader, list[GraphLoader]]:
    """Return a loader of the shared tasks, and one per row chunk that takes its results."""
    chunks_by_array = [grid.ravel() for grid in delayed_chunks(*arrays)]
    loaders = make_graph_loaders(list(zip(*chunks_by_array, strict=True)))
    shared = select_shared_tasks(loaders)
    return shared, [loader.without(shared) for loader in loaders]


@dataclass(frozen=True, slots=True)
class _TeedChunk:
    """A chunk that the first pass leaves in the cache, and the last pass takes out."""

    loader: GraphLoader
    get_store: GetStore
    name: str
    token: str  # that of the cache

    def read_first(self, *inputs: object) -> Sequence[Any]:
        """Return the chunk and leave it in the cache. ``inputs`` are results of shared tasks."""
        if _is_bypassed.get():
            return self._read_source(inputs)
        store = self.get_store()
        values = store.peek(self.name)
        if values is None:
            values = self._read_source(inputs)
            store.hold(self.name, values)
        return values

    def read_last(self, *inputs: object) -> Sequence[Any]:
        """Take the chunk out of the cache, or read it from the source if it is not there."""
        if _is_bypassed.get():
            return self._read_source(inputs)
        return self.get_store().take(self.name) or self._read_source(inputs)

    def _read_source(self, inputs: Sequence[object]) -> Sequence[Any]:
        requeue_as((self.token, "source"))  # Loads from the cache take hardly any memory.
        return replace(self.loader, inputs=inputs).run_tasks()
