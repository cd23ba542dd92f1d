"""Reads the lazy data of a call once, and keeps it in memory or on disk for several passes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from copy import copy
from typing import Any, NamedTuple

import dask
import numpy as np
from dask.delayed import Delayed, delayed
from dask.typing import Key
from distributed import futures_of
from numpy.typing import NDArray

from dask_dml._data.blocks.block_source import RawBlock
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.cache.store import CacheReport
from dask_dml._data.blocks.parties.access import packing_for_any_worker
from dask_dml._data.collections.compute import compute_tasks
from dask_dml._data.collections.row_order import check_row_order
from dask_dml._data.inputs.containers import Lazy, open_if_lazy
from dask_dml._data.inputs.rows import open_rows
from dask_dml._distributed.loading import make_load_task, split_graph
from dask_dml._engine.held_chunks import ChunkSpec, HeldChunk
from dask_dml._faults.scope import Scope, using_cluster
from dask_dml._utils.batches import iter_batches
from dask_dml._utils.objects import group_by
from dask_dml._utils.packing import in_one_layer, pack_tasks


@contextmanager
def cache_data(X: object, *aligned: object) -> Iterator[list[Any]]:
    """Read X and the ``aligned`` arrays (such as y) once; yield cached copies of the same types.

    The data is cached on the workers of the current cluster, or in this process if there is none.
    The buffer manager keeps it in memory or on disk.
    """
    rows = open_rows(X)
    if rows.is_pinned:  # Dask could copy cached rows, so the parties read them for each fit.
        yield [X, *aligned]
        return
    dataset = rows.dataset
    with Scope(), ExitStack() as cleanup:
        if dataset is None:
            yield _cache_collections([X, *aligned], cleanup)
        else:
            fields = ("_matrix", "y", "sample_weight")
            names = [name for name in fields if getattr(dataset, name) is not None]
            arrays = [getattr(dataset, name) for name in names]
            cached = _cache_collections([*arrays, *aligned], cleanup)
            # The first cached arrays replace the dataset's own, in a copy. The rest are `aligned`.
            dataset = copy(dataset)
            vars(dataset).update(zip(names, cached[: len(names)], strict=True))
            yield [dataset, *cached[len(names) :]]


class _LazyInput(NamedTuple):
    """One of the inputs. Its ``grid`` is an array of its Delayed chunks or partitions."""

    position: int
    rows: Lazy[Any]
    grid: NDArray[np.object_]

    def rebuild(self, cached_parts: Mapping[Any, Any]) -> Any:
        """Return the same collection, from those parts that have been cached."""
        grid = self.grid.copy()
        for index, part in np.ndenumerate(grid):
            grid[index] = cached_parts.get(part.key, part)
        return self.rows.from_cached(grid)


def _cache_collections(inputs: list[Any], cleanup: ExitStack) -> list[Any]:
    """Replace the lazy inputs with cached ones. ``cleanup`` ends the cache."""
    check_row_order(*inputs)
    cached = list(inputs)
    sources = [
        _LazyInput(position, rows, grid=rows.parts_to_cache)
        for position, rows in enumerate(map(open_if_lazy, inputs))
        # A further dataset stays one, to keep its target and weights.
        if rows.is_lazy and rows.dataset is None
    ]
    cached_parts = _cache_parts([source.grid.ravel() for source in sources], cleanup)
    for source in sources:
        cached[source.position] = source.rebuild(cached_parts)
    return cached


def _cache_parts(inputs: Sequence[NDArray[Any]], cleanup: ExitStack) -> dict[Key, Delayed]:
    """Hand the inputs' parts to the buffer manager. Return tasks that read them, by the old keys.

    What the user has persisted is left out. This waits for the rest, so that a failed read does not
    fail every fit anew.
    """
    lazy = [parts for parts in inputs if not _is_persisted(parts[0])]
    # The parts of X, y and the weights in the same position often come from one read.
    chunks = [
        chunk
        for alike in group_by(lazy, len).values()
        for batch in iter_batches(alike, len(RawBlock._fields))
        for chunk in zip(*batch, strict=True)
    ]
    if not chunks:
        return {}
    with using_cluster() as client:
        cache = cleanup.enter_context(closing(FitCache(client, is_shared=True)))
        held = cleanup.enter_context(_hold(chunks, cache))
    read = delayed(_read_part, pure=False)
    reads = {
        part.key: read(held_chunk, field)
        for held_chunk, chunk in zip(held, chunks, strict=True)
        for field, part in zip(RawBlock._fields, chunk, strict=False)
    }
    return dict(zip(reads, in_one_layer(list(reads.values())), strict=True))


def _is_persisted(part: Delayed) -> bool:
    return any(future.key == part.key for future in futures_of(part))


@contextmanager
def _hold(chunks: Sequence[tuple[Delayed, ...]], cache: FitCache) -> Iterator[Sequence[Delayed]]:
    """Yield a persisted `HeldChunk` for each chunk."""
    graph, loaders = split_graph(chunks)
    keys = [(f"cache-{cache.settings.token}", number) for number in range(len(chunks))]
    for number, loader in enumerate(loaders):
        fields = RawBlock._fields[: len(loader.keys)]
        spec = ChunkSpec(cache.open(), f"chunk-{number}", fields, has_source=False)
        graph[keys[number]] = make_load_task(keys[number], spec, loader)
    with packing_for_any_worker():
        tasks = graph if cache.client is None else pack_tasks(graph)
    held = dask.persist(*in_one_layer([Delayed(key, tasks) for key in keys]), optimize_graph=False)
    try:
        reports = [delayed(_get_report, pure=False)(chunk) for chunk in held]
        for report in compute_tasks(reports, is_local=False):
            cache.record(worker="", report=report)
        yield held
    except BaseException:
        for future in futures_of(held):  # The traceback would keep them.
            future.release()
        raise


def _get_report(chunk: HeldChunk) -> CacheReport | None:
    return chunk.store.report


def _read_part(chunk: HeldChunk, field: str) -> object:
    chunk.store.manager.make_room()
    return chunk.read([field])[field]
