"""Run tasks on the workers of the current client, or on threads of this process."""

from __future__ import annotations

import math
import operator
import uuid
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any, TypeVar

import cloudpickle
import dask
import dask.threaded
import numpy as np
from dask.base import get_scheduler, is_dask_collection, unpack_collections
from dask.core import flatten
from dask.delayed import Delayed, delayed
from dask.highlevelgraph import HighLevelGraph
from dask.task_spec import List, Task, TaskRef
from dask.typing import Key
from distributed import Client
from numpy.typing import NDArray

from dask_dml._data.memory.task_gate import gating_local_tasks
from dask_dml._faults.client import cluster_client, is_in_task
from dask_dml._faults.scope import Scope, using_cluster
from dask_dml._utils.batches import iter_batches
from dask_dml._utils.block_progress import OnProgress
from dask_dml._utils.compat import dask_forks  # noqa: F401 - under `dask worker`, nothing else imports it
from dask_dml._utils.compat.dask_callbacks import passing_callback
from dask_dml._utils.compat.distributed import allow_sending, client_of, fetch_workers
from dask_dml._utils.packing import (
    as_layered,
    collect_tasks,
    count_packed_bytes,
    pack_graph,
)
from dask_dml._utils.resources import n_cores
from dask_dml._utils.worker_memory import MemoryBudget

T = TypeVar("T")

# Each node of a tree reduction adds up this many results, from left to right.
REDUCTION_FAN_IN = 8
# A worker holds all inputs of a task at once, so a node may take several tasks.
_ADDITIONS_PER_TASK = 3
# A value that pickles to at most this many bytes is copied into every task that needs it. A
# larger one is sent once, as a task of its own.
INLINE_BYTES = 2**16


def snapshot_function(function: Callable[..., Any]) -> Any:
    """Copy a function for a lazy result, which must not follow later changes to its model.

    If the model is large, the copy is wrapped in its own task, so that it is sent only once. For a
    small one, such a task would stop Dask from fusing its callers with the reads of data.
    """
    function = deepcopy(function)
    if len(cloudpickle.dumps(function)) <= INLINE_BYTES:
        return function
    # Without arguments, `partial` gives an equivalent function, which is the task's result.
    return delayed(partial, pure=True)(function)


THIS_PROCESS = "this process"


@dataclass(frozen=True)
class Worker:
    """A process that runs tasks. ``name`` is a Dask worker's address, or "this process"."""

    name: str
    n_threads: int
    memory: MemoryBudget


def current_workers() -> list[Worker]:
    """Return the current client's workers sorted by address, or this process if there is none."""
    client = cluster_client()
    if client is None:
        return [Worker(THIS_PROCESS, n_cores(), MemoryBudget.of_this_process())]
    workers = sorted(fetch_workers(client).items())
    return [
        Worker(address, info["nthreads"], MemoryBudget(info["memory_limit"] or math.inf))
        for address, info in workers
    ]


def is_cluster(workers: Sequence[Worker]) -> bool:
    """Whether ``workers`` describes a cluster rather than just this process."""
    return [worker.name for worker in workers] != [THIS_PROCESS]


def compute_tasks(
    tasks: list[Any], is_local: bool, on_progress: OnProgress | None = None
) -> list[Any]:
    """Compute delayed tasks, and make sure that none is left running after an error.

    With ``is_local``, the tasks run on threads of this process. Otherwise they run on the current
    cluster, or on threads if there is no cluster.
    """
    collections, repack = unpack_collections(*tasks)
    keys = [collection.__dask_keys__() for collection in collections]
    results = _run_graph(collections, keys, is_local, on_progress) if collections else []
    values = []
    for collection, result in zip(collections, results, strict=True):
        finalize, arguments = collection.__dask_postcompute__()
        values.append(finalize(result, *arguments))
    return list(repack(values))


def compute_in_order(
    tasks: list[Any], is_local: bool, on_progress: OnProgress | None = None
) -> list[Any]:
    """Like `compute_tasks`, for the consecutive chunks of data that has been rechunked.

    Neighbors then share source chunks. Dask would start with the cheapest tasks wherever they are,
    and hold much of the source until it reached their neighbors. But it runs a tree depth first, so
    we join the results in a tree of empty tasks. The real tasks still run in parallel.
    """
    groups = [unpack_collections(task)[0] for task in tasks]
    graph = TaskGraph(flatten(groups))
    wait_for = partial(graph.add, "wait", _do_nothing)
    leaves = [List(*(TaskRef(each.key) for each in group)) for group in groups]
    # Dask needs quadratic time to order a single chain, so each node of the tree has a short one.
    root = wait_for(reduce_in_tree(lambda *branches: reduce(wait_for, branches), leaves))
    *results, _ = compute_tasks([*tasks, graph.to_delayed(root)], is_local, on_progress)
    return results


def _do_nothing(*_: object) -> None:
    pass


def _run_graph(
    collections: Sequence[object], keys: list[Any], is_local: bool, on_progress: OnProgress | None
) -> Any:
    """Run the collections as one graph, since `dask.compute` is quadratic in their number."""
    if not is_local:
        with using_cluster() as client:
            if client is not None:
                return _run_on_cluster(client, pack_graph(collections), keys, on_progress)
            get = get_scheduler()
            if get is not None and client_of(get) is None:  # The user has chosen a local scheduler.
                with gating_local_tasks():
                    return get(collect_tasks(collections), keys)
    reporting = nullcontext() if on_progress is None else _reporting_progress(keys, on_progress)
    with gating_local_tasks(), reporting, ThreadPoolExecutor(n_cores()) as pool:
        return dask.threaded.get(collect_tasks(collections), keys, pool=pool)


def _run_on_cluster(
    client: Client, tasks: dict[Key, Any], keys: list[Any], on_progress: OnProgress | None
) -> Any:
    graph = as_layered(tasks)
    with allow_sending(count_packed_bytes(tasks)):
        if on_progress is None or is_in_task():  # Only `get` frees a task's thread.
            return client.get(graph, keys)
        futures = client.get(graph, keys, sync=False)
    return _gather_with_progress(client, futures, on_progress)


def _gather_with_progress(client: Client, nested: list[Any], on_progress: OnProgress) -> Any:
    futures = list(flatten(nested))

    def report() -> None:
        on_progress(sum(future.status == "finished" for future in futures) / len(futures))

    try:
        with Scope(while_waiting=report):
            results = client.gather(nested)
        report()
        return results
    finally:
        for future in futures:
            future.release()


def _reporting_progress(keys: list[Any], on_progress: OnProgress) -> AbstractContextManager[None]:
    """Pass Dask's local scheduler a callback, whose fourth entry runs after each task."""
    pending = set(flatten(keys))
    n_keys = len(pending)
    one_percent = max(n_keys // 100, 1)

    def after_task(key: Key, *_: object) -> None:
        if key in pending:
            pending.remove(key)
            if len(pending) % one_percent == 0:
                on_progress(1.0 - len(pending) / n_keys)

    return passing_callback((None, None, None, after_task, None))


def compute(*values: Any) -> tuple[Any, ...]:
    """Compute those of ``values`` that are Dask collections, in a supervised scope.

    Unlike `compute_tasks`, this leaves it to Dask to optimize their graphs, which DataFrames need.
    """
    if not any(map(is_dask_collection, values)):
        return values
    with using_cluster(), gating_local_tasks():
        return tuple(dask.compute(*values, traverse=False))


def key_about(name: str, subject: str) -> tuple[str, ...]:
    """Return a new task key. If the task kills its workers, the error names ``subject``."""
    return f"{name}-{uuid.uuid4().hex}", "about", subject


def compute_sum(parts: Sequence[Delayed]) -> Any:
    """Compute delayed tasks and sum their results in a fixed order, using a tree reduction."""
    return compute_tasks([add_in_tree(parts)], is_local=False)[0]


def add_in_tree(parts: Sequence[Delayed], additions_per_task: int = _ADDITIONS_PER_TASK) -> Delayed:
    """Return the delayed sum of delayed values, which are added in a fixed order."""
    graph = TaskGraph(parts)

    def add_in_chain(total: TaskRef, *others: TaskRef) -> TaskRef:
        for terms in iter_batches(others, additions_per_task):
            total = graph.add("sum", reduce, operator.add, List(*terms), total)
        return total

    if len(parts) == 1:
        return parts[0]
    return graph.to_delayed(reduce_in_tree(add_in_chain, [TaskRef(part.key) for part in parts]))


def reduce_in_tree(
    combine: Callable[..., T], parts: Sequence[T], fan_in: int = REDUCTION_FAN_IN
) -> T:
    """Combine neighbors along a fixed tree, so that rounding does not depend on the workers."""
    while len(parts) > 1:
        parts = [combine(*batch) for batch in iter_batches(parts, fan_in)]
    return parts[0]


class TaskGraph:
    """Plain tasks that depend on each other, and on the Dask collections in ``sources``.

    `dask.delayed` would merge the graphs of its arguments in each call, which takes quadratic time.
    """

    def __init__(self, sources: Iterable[Any] = (), token: str = "") -> None:
        self.sources = list(sources)
        self.tasks: dict[Key, Task] = {}
        self._token = token or uuid.uuid4().hex

    def add(self, name: str, function: Callable[..., object], *arguments: object) -> TaskRef:
        """Add a task, which the dashboard shows as ``name``, and return a reference to it."""
        key = f"{name.strip('_<>')}-{self._token}", len(self.tasks)
        self.tasks[key] = Task(key, function, *arguments)
        return TaskRef(key)

    def to_delayed(self, result: TaskRef) -> Delayed:
        """Return a task's result as a Delayed object."""
        graph = HighLevelGraph.from_collections(self._token, self.tasks, self.sources)
        return Delayed(result.key, graph, layer=self._token)


def to_parts(collection: Any) -> NDArray[Any]:
    """Return the chunks or partitions as an array of Delayed objects, laid out like the chunks.

    Their graphs are left unoptimized, so that a task shared by X and y runs only once. Dask would
    also fuse tasks under their old keys. If another thread submitted those keys unfused, the
    scheduler would have two tasks for one key, and might never release them.
    """
    return np.array(collection.to_delayed(optimize_graph=False))
