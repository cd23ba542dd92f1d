"""Chooses how a fit's rows are shuffled, and runs the shuffle if it takes place on a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import dask
from dask.utils import format_bytes
from distributed import Client, futures_of, wait
from distributed.comm import get_address_host

from dask_dml._data.blocks.block_source import ArraySource, DaskSource, Source, dask_source
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._data.blocks.shuffle.by_tasks import shuffle_by_tasks
from dask_dml._data.blocks.shuffle.in_memory import shuffle_in_memory
from dask_dml._data.blocks.shuffle.plan import ShufflePlan
from dask_dml._data.blocks.shuffle.through_cache import (
    count_piece_bytes,
    shuffle_through_cache,
)
from dask_dml._data.collections.dask_arrays import as_chunked_array
from dask_dml._distributed.loading import annotations_of
from dask_dml._distributed.worker_registry import WorkerRegistry, avoiding_faulty_workers
from dask_dml._faults.scope import current_policy, using_cluster
from dask_dml._math.matrix.operations import is_memory_mapped
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.packing import packed_tasks
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.errors import PerformanceWarning

# While workers exchange rows, they hold about this many copies of them.
_COPIES_EXCHANGED = 2


def open_shuffled(
    source: Source, plan: ShufflePlan, cache: FitCache
) -> AbstractContextManager[Source]:
    """Shuffle the rows for a fit that runs on ``cache.client``, or else in this process.

    Persisted data is shuffled on the cluster that holds it, wherever the fit runs.
    """
    client = cache.client
    exceeds_local_memory = sum(source.block_nbytes) > MemoryBudget.of_this_process().copyable_bytes
    may_stream = exceeds_local_memory and client is None
    if may_stream and isinstance(source, ArraySource) and is_memory_mapped(source.X):
        source = _as_lazy(source)  # The file can then be shuffled chunk by chunk.
    if not isinstance(source, DaskSource):
        return nullcontext(shuffle_in_memory(source, plan))
    if source.is_on_cluster:
        data_client = next((future.client for future in futures_of(source.arrays)), client)
        return _persist(shuffle_by_tasks(source, plan), data_client)
    if client is None:
        if exceeds_local_memory:
            _warn_if_no_disk(cache, source, plan)
        return nullcontext(shuffle_through_cache(source, plan, cache.open(), n_machines=1))
    return _shuffle_on_workers(source, plan, cache)


def _shuffle_on_workers(
    source: DaskSource, plan: ShufflePlan, cache: FitCache
) -> AbstractContextManager[Source]:
    """Shuffle lazy data in the workers' memory if it fits, and otherwise through their disks."""
    client = cache.client
    assert client is not None
    annotations = annotations_of(source)
    with dask.annotate(**annotations):
        workers = WorkerRegistry(client, current_policy().wait_for_workers_s)
        # Annotated data is not persisted, since the executor would no longer see its annotations.
        if not annotations and _has_room_to_exchange(source, workers):
            return _persist(shuffle_by_tasks(source, plan), client)
        _warn_if_no_disk(cache, source, plan)
        n_machines = len(set(map(get_address_host, workers.threads)))
        return nullcontext(shuffle_through_cache(source, plan, cache.open(), n_machines))


def _warn_if_no_disk(cache: FitCache, source: Source, plan: ShufflePlan) -> None:
    if not cache.uses_disk:
        warn_at_call_site(
            f"dml.cache.limit is 0, so shuffling reads all of X for each of {plan.n_blocks} "
            f"blocks: allow the cache {format_bytes(count_piece_bytes(source))} in all, or store "
            "the rows in random order and pass shuffle=False",
            PerformanceWarning,
        )


def _as_lazy(source: ArraySource) -> DaskSource:
    weight = source.sample_weight
    return dask_source(
        X=as_chunked_array(source.X),
        y=as_chunked_array(source.y),
        sample_weight=None if weight is None else as_chunked_array(weight),
        feature_names=source.feature_names,
    )


def _has_room_to_exchange(source: DaskSource, workers: WorkerRegistry) -> bool:
    """Whether the workers can shuffle all rows in memory, without Dask spilling any to disk."""
    return _COPIES_EXCHANGED * sum(source.block_nbytes) <= workers.count_spare_bytes()


@contextmanager
def _persist(source: DaskSource, client: Client | None) -> Iterator[DaskSource]:
    """Compute a source's chunks together, and keep them on the cluster until the context exits."""
    futures = []
    try:
        with using_cluster(client) as active_client:
            assert active_client is not None
            with avoiding_faulty_workers(active_client):
                arrays = active_client.persist(packed_tasks(source.arrays), optimize_graph=False)
            futures = futures_of(arrays)
            wait(futures)
            for future in futures:
                if future.status == "error":
                    future.result()  # raises the task's error
        yield source.with_arrays(arrays)
    finally:
        for future in futures:  # A stored traceback would keep them alive.
            future.release()
