"""Reads the lazy data of a search once, and keeps it in memory or on disk for all fits."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from copy import copy
from typing import Any

import dask
import dask.array as da
import numpy as np
from dask.base import is_dask_collection
from dask.delayed import Delayed, delayed
from dask.sizeof import sizeof
from distributed import futures_of
from numpy.typing import NDArray

from dask_dml._faults.client import is_in_task
from dask_dml._faults.scope import Scope, using_cluster
from dask_dml._inputs.rows import open_rows
from dask_dml._partitions.block_source import (
    GraphLoader,
    make_raw_block,
    merge_graphs,
    needs_cluster,
)
from dask_dml._partitions.cache.fit_cache import FitCache, GetStore
from dask_dml._partitions.cache.loaders import CachedLoader
from dask_dml._partitions.compute import compute_tasks, current_workers, to_parts
from dask_dml._partitions.conversion import unwrap_array, warn_of_order
from dask_dml._partitions.dask_arrays import join_chunks, with_known_chunks
from dask_dml._partitions.dask_frames import (
    check_partition_sizes,
    freeze_frames,
    is_dask_frame,
    unchanged,
)
from dask_dml._partitions.values.masks import fill_masked, undo_filling
from dask_dml._utils.packing import in_one_layer

# A part that needs more than this fraction of all tasks has probably been shuffled.
_MAX_TASK_FRACTION = 0.25


@contextmanager
def cache_data(X: Any, *aligned: Any) -> Iterator[list[Any]]:
    """Read X and the ``aligned`` arrays (such as y) once; yield cached copies of the same types.

    The data is cached on the workers of the current cluster, or in this process if there is none.
    It is held in memory if it fits, and in the disk cache otherwise.
    """
    rows = open_rows(X)
    if rows.is_pinned:  # Dask could copy cached rows, so the parties read them for each fit.
        yield [X, *aligned]
        return
    dataset = rows.dataset
    with Scope() as scope, ExitStack() as cleanup:
        if dataset is None:
            yield _cache_collections([X, *aligned], scope, cleanup)
        else:
            fields = ("X", "y", "sample_weight")
            names = [name for name in fields if getattr(dataset, name) is not None]
            arrays = [getattr(dataset, name) for name in names]
            cached = _cache_collections([*arrays, *aligned], scope, cleanup)
            # The first cached arrays replace the dataset's own, in a copy. The rest are `aligned`.
            dataset = copy(dataset)
            vars(dataset).update(zip(names, cached[: len(names)], strict=True))
            yield [dataset, *cached[len(names) :]]


def _cache_collections(inputs: list[Any], scope: Scope, cleanup: ExitStack) -> list[Any]:
    """Replace the lazy inputs with cached ones. ``cleanup`` ends the cache."""
    warn_of_order(*inputs)
    check_partition_sizes(*filter(is_dask_frame, inputs))
    opened = [_open_collection(values) for values in inputs]
    # A grid is an array of one input's Delayed chunks or partitions.
    grids = {
        position: to_parts(values)
        for position, values in enumerate(opened)
        if is_dask_collection(values)
    }
    cached_parts = iter(_cache_parts(opened, grids, scope, cleanup))

    # Put the cached parts back into the grids, in the order in which they were taken out.
    cached = list(inputs)
    for position, grid in grids.items():
        for index in np.ndindex(grid.shape):
            grid[index] = next(cached_parts)
        cached[position] = _assemble(opened[position], grid)
    return cached


def _cache_parts(
    opened: list[Any], grids: Mapping[int, NDArray[Any]], scope: Scope, cleanup: ExitStack
) -> Sequence[Delayed]:
    """Cache the parts of all grids, in memory or else in files, and return them in order.

    ``grids[position]`` holds the chunks or partitions of ``opened[position]``. What stays in
    memory is reserved in ``scope``.
    """
    parts = [part for grid in grids.values() for part in grid.ravel()]
    with using_cluster() as client:
        graph = merge_graphs([tuple(parts)])
        estimates = [_estimate_nbytes(opened[position], grid) for position, grid in grids.items()]
        # A lost file is recomputed by a single worker, which not every graph allows.
        must_persist = client is not None and (
            needs_cluster(graph) or _is_shuffled(graph, grids.values())
        )
        # Each input has a few estimates of its size, of which the largest counts.
        if must_persist or _fits_in_memory(sum(map(max, compute_tasks(estimates, is_local=False)))):
            persisted, nbytes = cleanup.enter_context(_persist_parts(parts))
            scope.reserved_bytes += nbytes
            return in_one_layer(persisted)
        cache = cleanup.enter_context(closing(FitCache(client, is_shared=True)))
        return in_one_layer(_write_parts(parts, graph, cache)) if cache.uses_disk else parts


def _open_collection(values: Any) -> Any:
    """Prepare an input to be taken apart into its chunks or partitions."""
    if is_dask_frame(values):
        return freeze_frames(values)[0]
    values = unwrap_array(values, "X")
    # Caching filled copies of persisted chunks would count their memory twice. `_assemble` fills in
    # the masked values later.
    return undo_filling(values) if isinstance(values, da.Array) else values


def _fits_in_memory(nbytes: float) -> bool:
    """Whether the data fits beside the transformed copy that a fit may make of it."""
    return nbytes <= sum(worker.memory.copyable_bytes for worker in current_workers())


@contextmanager
def _persist_parts(parts: Sequence[Delayed]) -> Iterator[tuple[Sequence[Delayed], int]]:
    """Yield loaded parts and their bytes, and release them if the context ends with an error.

    This waits for them, so that a failed read does not fail every fit anew.
    """
    persisted: Sequence[Delayed] = dask.persist(*parts)
    try:
        sizes = [delayed(_measure_nbytes, pure=False)(part, n_parts=1) for part in persisted]
        yield persisted, sum(compute_tasks(sizes, is_local=False))
    except BaseException:
        for future in futures_of(persisted):  # The traceback would keep them.
            future.release()
        raise


def _is_shuffled(graph: Mapping[Any, Any], grids: Iterable[NDArray[Any]]) -> bool:
    """Return whether computing one partition takes a large part of the graph, as after a shuffle.

    A single worker could not recompute such a partition on its own. ``grids`` holds one array of
    delayed chunks or partitions per input. Only the first element of each array is checked.
    """
    for grid in grids:
        has_many_parts = grid.size > 1 / _MAX_TASK_FRACTION  # With few, each needs a large share.
        if has_many_parts:
            first_part_tasks = GraphLoader(graph, (grid.flat[0].key,)).culled().graph
            if len(first_part_tasks) > _MAX_TASK_FRACTION * len(graph):
                return True
    return False


def _estimate_nbytes(values: Any, parts: NDArray[Any]) -> list[Any]:
    """Return a list of estimates of a dask collection's total size in bytes.

    For a dense array of known shape, the list holds the exact size. Otherwise it holds up to three
    tasks, each of which extrapolates from one of the chunks or partitions in ``parts``.
    """
    is_dense = type(values._meta) is np.ndarray and values.dtype != object
    if is_dense and not np.isnan(values.nbytes):
        return [values.nbytes]
    # The first, middle and last chunk are measured, because any one chunk may be empty.
    indices = sorted({0, parts.size // 2, parts.size - 1})
    return [delayed(_measure_nbytes)(parts.flat[index], parts.size) for index in indices]


def _measure_nbytes(part: object, n_parts: int) -> int:
    """Extrapolate the size of ``n_parts`` parts from one of them."""
    return n_parts * int(sizeof(part))


def _assemble(like: Any, parts: NDArray[Any]) -> Any:
    """Join cached chunks or partitions into a dask collection with the same layout as ``like``.

    An array gets its masked values filled, and unknown chunk lengths computed.
    """
    if is_dask_frame(like):
        from dask_dml._compat.dask import join_partitions

        loaded = [delayed(unchanged)(part) for part in parts]
        return join_partitions(loaded, like._meta, like.divisions)
    array = join_chunks(parts.ravel().tolist(), fill_masked, like.chunks, like._meta)
    return with_known_chunks(array)[0]


def _write_parts(
    parts: Sequence[Delayed], graph: Mapping[Any, Any], cache: FitCache
) -> list[Delayed]:
    """Write each chunk or partition to the disk cache, and return tasks that read them."""
    get_store = cache.open()
    is_on_workers = cache.client is not None
    write = delayed(_write_part, pure=False)
    writes = [write(get_store, number, part) for number, part in enumerate(parts)]
    for problem in compute_tasks(writes, is_local=not is_on_workers):
        cache.warn_once(problem)
    return [
        delayed(_CachedPart.read, pure=False)(
            _CachedPart(GraphLoader(graph, (part.key,)), get_store, number, is_on_workers)
        )
        for number, part in enumerate(parts)
    ]


def _write_part(get_store: GetStore, number: int, part: object) -> str:
    CachedLoader(lambda: make_raw_block([part]), get_store, number)()
    return get_store().problem


class _CachedPart:
    """A chunk or partition in the disk cache. A process that has no intact copy recomputes it."""

    def __init__(
        self, source: GraphLoader, get_store: GetStore | None, number: int, is_on_workers: bool
    ) -> None:
        self._source = source
        self._get_store = get_store
        self._number = number
        self._is_on_workers = is_on_workers

    def __reduce__(self) -> tuple[object, ...]:
        # Another process needs only this part's tasks, and cannot use the store of this one.
        get_store = self._get_store if self._is_on_workers else None
        return _CachedPart, (self._source.culled(), get_store, self._number, self._is_on_workers)

    def read(self) -> object:
        is_on_client = self._is_on_workers and not is_in_task()
        if self._get_store is None or is_on_client:
            return self._source().X
        return CachedLoader(self._source, self._get_store, self._number)().X
