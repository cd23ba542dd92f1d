"""Keeps a worker with many threads and little memory from reading too many partitions at once.

Dask starts a task on every thread, and pauses a worker only when its memory is already taken.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from threading import Semaphore
from typing import TYPE_CHECKING

from dask.delayed import Delayed
from dask.task_spec import Task
from distributed import WorkerPlugin, get_worker

from dask_dml._compat.distributed import task_pool
from dask_dml._faults.client import is_in_task
from dask_dml._faults.worker_plugins import ensure_plugin
from dask_dml._partitions.compute import current_workers, is_cluster
from dask_dml._partitions.partition_size import estimate_partition_bytes
from dask_dml._utils.packing import (
    call_packed,
    collect_tasks,
    in_one_layer,
    pack_node,
    packed_function,
)
from dask_dml._utils.resources import release_arrow_memory
from dask_dml._utils.worker_memory import MemoryBudget

if TYPE_CHECKING:
    import dask.dataframe as dd


def limit_reads(parts: list[Delayed], frame: dd.DataFrame) -> list[Delayed]:
    """Make the tasks that read a frozen frame's partitions wait until their worker has room."""
    workers = current_workers()
    if not is_cluster(workers):
        return parts
    read_nbytes = estimate_partition_bytes(frame)
    have_room = bool(workers) and all(
        worker.memory.count_readers(read_nbytes, worker.n_threads) == worker.n_threads
        for worker in workers
    )
    if have_room or not read_nbytes:
        return parts
    caller = packed_function(partial(_call_in_turn, read_nbytes))
    tasks = {
        key: pack_node(task, key, renamed={}, caller=caller) if type(task) is Task else task
        for key, task in collect_tasks(parts).items()
    }
    return in_one_layer([Delayed(part.key, tasks) for part in parts])


class _Readers(Semaphore, WorkerPlugin):
    """A semaphore that the tasks of one worker share."""


def _call_in_turn(read_nbytes: float, packed: bytes, values: Sequence[object]) -> object:
    if not is_in_task():
        return call_packed(packed, values)
    worker = get_worker()
    _, n_threads = task_pool(worker)
    budget = MemoryBudget(worker.memory_manager.memory_limit or math.inf)
    n_readers = budget.count_readers(read_nbytes, n_threads)
    with ensure_plugin(worker, f"dml-readers-{n_readers}", partial(_Readers, n_readers)):
        result = call_packed(packed, values)
        release_arrow_memory()
    return result
