"""Runs tasks on the workers of the current client, or on threads of this process.

This module calls methods of clients and does not import `distributed`.
"""

from __future__ import annotations

import logging
import operator
import pickle
import time
import uuid
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from functools import partial, reduce
from importlib import import_module
from typing import Any, NamedTuple, TypeVar

import cloudpickle
import dask
from dask.base import get_scheduler, unpack_collections
from dask.core import flatten
from dask.delayed import delayed
from dask.optimization import cull
from dask.task_spec import List, Task, TaskRef

from dask_dml._utils.resources import free_memory_bytes, n_cores
from dask_dml.errors import ClusterError, NoWorkersError

logger = logging.getLogger(__name__)

# Seconds to wait for workers, unless FaultPolicy(wait_for_workers_s=...) gives another time.
PATIENCE_S = 300.0
_POLL_S = 0.1
# Results that one task adds up. A worker holds this many at a time.
_ADDED = 8
# Prefix of the tasks that show the cluster that a job is running.
PRESENCE = "dml-under-way-"
# No worker has this Dask resource, so no worker runs a task that needs it.
_NOWHERE = "dml-nowhere"
# The advice on memory_limit leaves half of a worker's memory free, well below Dask's pause at 80 %.
_COMFORTABLE_SHARE = 0.5

# Functions up to this size are sent with each task.
_SMALL_BYTES = 2**16

ASYNCHRONOUS = (
    "this call needs a synchronous client: it waits for a cluster, and the event loop of an "
    "asynchronous one would stand still. Make the call in a thread, such as "
    "await asyncio.to_thread(model.fit, X, y), or use Client(..., asynchronous=False)"
)


def sent_once_if_large(function: Callable[..., Any]) -> Any:
    """Return a function for tasks, as a task of its own if it holds a large model.

    Dask can fuse tasks with those that read their rows only if they do not share another task.
    """
    if len(cloudpickle.dumps(function)) <= _SMALL_BYTES:
        return function
    return delayed(partial, pure=True)(function)


class Shortage(NamedTuple):
    """A reason why no worker can take a task, and advice; its kind is in `fault_events.KINDS`."""

    kind: str
    reason: str
    advice: str


def require_synchronous(client: Any) -> None:
    """Raise ClusterError if the client is asynchronous, since its event loop would be blocked."""
    if client.asynchronous:
        raise ClusterError(ASYNCHRONOUS)


def submit_presence(client: Any) -> Any:
    """Submit a task that no worker can run, so that the cluster knows of a running job.

    A cluster with a waiting task is not idle, and an adaptive cluster starts its first worker for
    it. The task ends when its future is released or its client is gone.
    """
    require_synchronous(client)
    key = (f"{PRESENCE}{uuid.uuid4().hex[:12]}", 0)
    submit = partial(client.submit, int, key=key, resources={_NOWHERE: 1}, pure=False)
    return Context().run(submit)  # without the caller's dask.annotate


def find_shortage(
    workers: Mapping[str, Mapping[str, Any]], scheduler: str, data_bytes: float = 0.0
) -> Shortage | None:
    """Say why no worker can take a task; None if one can.

    ``workers`` are the facts from `fetch_workers`, ``scheduler`` is an address for the message, and
    ``data_bytes`` the size of the data that the workers have to hold together.
    """
    if not workers:
        advice = "start some (cluster.scale(2))"
        return Shortage("workers-awaited", f"the cluster at {scheduler} has no workers", advice)
    for worker in workers.values():
        # The end of a running task may free the memory of a paused worker.
        running = worker.get("metrics", {}).get("task_counts", {}).get("executing", 0)
        if running or worker.get("status") != "paused":
            return None
    limits = [int(worker["memory_limit"] or 0) for worker in workers.values()]
    used = [int(worker.get("metrics", {}).get("memory", 0)) for worker in workers.values()]
    share = float(dask.config.get("distributed.worker.memory.pause", 0.8) or 1.0)
    needed = (max(used) + data_bytes / len(workers)) / _COMFORTABLE_SHARE
    return Shortage(
        "workers-paused",
        f"all {len(workers)} workers of the cluster at {scheduler} are paused by Dask, as they "
        f"take more than {share:.0%} of their memory limit: {_megabytes(max(used))} of "
        f"{_megabytes(min(limits))}",
        f"start workers with memory_limit={_megabytes(needed)!r} or more each, or free memory",
    )


def _megabytes(nbytes: float) -> str:
    return f"{nbytes / 1e6:.0f} MB"


def wait_for_workers(
    client: Any, find: Callable[[], Shortage | None], limit_s: float = PATIENCE_S
) -> None:
    """Wait until ``find`` returns no shortage of workers, and log the reason for waiting.

    NoWorkersError says that there is still a shortage after ``limit_s`` seconds.
    """
    missing = find()
    if missing is None:
        return
    end_s, logged = time.monotonic() + limit_s, ""
    presence = submit_presence(client)
    try:
        while missing is not None:
            if missing.kind != logged:
                logged = missing.kind
                logger.warning(
                    "%s. Waiting for at most %g s: %s", missing.reason, limit_s, missing.advice
                )
            if time.monotonic() > end_s:
                raise NoWorkersError(
                    f"{missing.reason}, and it has been so for {limit_s:g} s "
                    f"(FaultPolicy(wait_for_workers_s=...)): {missing.advice}"
                )
            time.sleep(_POLL_S)
            missing = find()
    finally:
        presence.release()
    logger.warning("Workers are there: going on")


C = TypeVar("C")

_PACKAGE = __name__.partition(".")[0].encode()
# Each thread of a worker imports these modules first, in this order. If two threads import modules
# of a package in different orders, they wait for each other, and to end this deadlock Python gives
# one of them a module that is not complete.
FIRST_IMPORTED = (
    "dask_dml",
    "dask_dml._base.runtime",
    "scipy.sparse",
    "dask_dml.linear_model._kernels",
    "dask_dml._distributed.faults.worker_plugins",
    "dask_dml._distributed.block_manager",
)


class _Call:
    """A call that is made when this object is unpickled, and whose result takes its place."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return self._call


def packed_function(function: Callable[..., Any]) -> bytes:
    """Pickle a function of this package so that a worker may import the package meanwhile."""
    modules = [_Call(import_module, name) for name in FIRST_IMPORTED]
    return pickle.dumps(_Call(operator.getitem, [*modules, function], -1))


def run_packed(packed: bytes, values: Sequence[Any]) -> Any:
    """Run a packed task on a worker, with the values of its dependencies."""
    task, names = cloudpickle.loads(packed)
    return task(dict(zip(names, values, strict=True)))


_RUN_PACKED = packed_function(run_packed)


def packed_tasks(collections: Sequence[C]) -> list[C]:
    """Return dask collections with the same keys, where tasks that use this package are packed.

    A scheduler unpickles the graphs that it receives, and so needs every package named in them. A
    packed task is a string of bytes that only the worker unpickles.
    """
    lazy: Sequence[Any] = collections
    graphs = {id(graph): graph for graph in (each.__dask_graph__() for each in lazy)}
    tasks = {key: task for graph in graphs.values() for key, task in dict(graph).items()}
    keys = (key for each in lazy for key in flatten(each.__dask_keys__()))
    # An optimised graph leaves out the keys of persisted data, which the scheduler knows.
    needed, _ = cull(tasks, [key for key in keys if key in tasks])
    packed = {key: _pack_task(key, task) for key, task in needed.items()}
    rebuilt = []
    for each in lazy:
        rebuild, arguments = each.__dask_postpersist__()
        rebuilt.append(rebuild(packed, *arguments))
    return rebuilt


def _pack_task(key: Hashable, task: Any) -> Any:
    if type(task) is not Task:
        return task
    buffers: list[Any] = []
    if _PACKAGE not in cloudpickle.dumps(task, buffer_callback=buffers.append):
        return task
    names = tuple(task.dependencies)
    packed = cloudpickle.dumps((task, names))
    opened = Task(None, pickle.loads, _RUN_PACKED)
    return Task(key, operator.call, opened, packed, List(*map(TaskRef, names)))


THIS_PROCESS = "this process"


@dataclass(frozen=True)
class Worker:
    """A process that computes: a worker by its address, or "this process".

    ``memory_bytes`` is the worker's memory limit, or the free memory of this process.
    """

    name: str
    n_threads: int
    memory_bytes: int


def cluster_client() -> Any | None:
    """Return the client on which `dask.compute` would run now; None if it would run here.

    Unlike `dask_dml._distributed.client.current_client`, this follows
    ``dask.config.set(scheduler=...)``, and in a task it returns the worker's own client.
    ClusterError refuses an asynchronous client in its event loop.
    """
    try:
        scheduler = get_scheduler()
    except RuntimeError as error:
        # Dask refuses an asynchronous client in its event loop, and does not say what to do.
        raise ClusterError(ASYNCHRONOUS) from error
    # The scheduler of a client is a method of it.
    client: Any = getattr(scheduler, "__self__", None)
    return client if hasattr(client, "scheduler_info") else None


def fetch_workers(client: Any) -> dict[str, dict[str, Any]]:
    """Ask the scheduler what it knows of each worker, by address."""
    # `client.scheduler_info` is not safe here: the client refreshes it in the background, without
    # the workers, possibly between our question and its answer.
    identity = client.sync(client.scheduler.identity, n_workers=-1)
    found: dict[str, dict[str, Any]] = identity["workers"]
    return found


def make_interrupt_guard() -> Callable[[Any], None]:
    """Return a function that makes a worker ignore Ctrl-C.

    Ctrl-C reaches all processes of a terminal or notebook. It should end the job and not the
    workers, which their nannies end with the cluster. The function is defined inside this one, so
    that it is pickled with its code and workers need not have this package.
    """

    def ignore_interrupts(dask_worker: Any) -> None:
        import signal
        import threading

        has_nanny = getattr(dask_worker, "nanny", None) is not None
        if has_nanny and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, signal.SIG_IGN)

    return ignore_interrupts


@contextmanager
def using_cluster() -> Iterator[Any | None]:
    """Wait for the workers on which Dask computes now, and keep the cluster awake for a job.

    Yields the client, or None if Dask computes in this process. NoWorkersError says that no worker
    could take a task for five minutes.
    """
    client = cluster_client()
    if client is None:
        yield None
        return
    presence = submit_presence(client)
    try:
        address = client.scheduler.address
        wait_for_workers(client, lambda: find_shortage(fetch_workers(client), address))
        # Started without waiting for its end, since a worker may hang.
        client.loop.add_callback(client.run, make_interrupt_guard(), on_error="ignore")
        yield client
    finally:
        presence.release()


def current_workers() -> list[Worker]:
    """Return the workers of the current client in order of address, or this process."""
    free_bytes = free_memory_bytes()
    client = cluster_client()
    if client is None:
        return [Worker(THIS_PROCESS, n_cores(), free_bytes)]
    return [
        Worker(address, int(worker["nthreads"]), int(worker["memory_limit"]) or free_bytes)
        for address, worker in sorted(fetch_workers(client).items())
    ]


def is_cluster(workers: Sequence[Worker]) -> bool:
    """Whether the workers are other processes than this one."""
    return [worker.name for worker in workers] != [THIS_PROCESS]


def run(tasks: list[Any], is_local: bool) -> list[Any]:
    """Compute delayed tasks; after an error none is still running.

    If the data ``is_local``, threads of this process run the tasks. Otherwise they run on the
    current cluster, or on threads if there is none.
    """
    if not is_local:
        with using_cluster() as client:
            if client is not None:
                parts, repack = unpack_collections(*tasks)
                return list(repack(dask.compute(*packed_tasks(parts))))
        if get_scheduler() is not None:
            return list(dask.compute(*tasks))
    with ThreadPoolExecutor(n_cores()) as pool:
        return list(dask.compute(*tasks, scheduler="threads", pool=pool))


def run_sum(parts: Sequence[Any], is_local: bool = False) -> Any:
    """Compute delayed tasks, and return the sum of their results, which are added in order."""
    merge = delayed(reduce, pure=False)
    while len(parts) > 1:
        starts = range(0, len(parts), _ADDED)
        parts = [merge(operator.add, parts[at : at + _ADDED]) for at in starts]
    return run([*parts], is_local)[0]
