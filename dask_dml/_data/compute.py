"""Run tasks on the workers of the current client, or on threads of this process."""

from __future__ import annotations

import logging
import operator
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any, NamedTuple

import cloudpickle
import dask
from dask.base import get_scheduler, unpack_collections
from dask.delayed import delayed

from dask_dml._compat.distributed import address_of, client_of, fetch_workers, run_without_waiting
from dask_dml._data.packing import packed_tasks
from dask_dml._utils.resources import free_memory_bytes, n_cores
from dask_dml.errors import ClusterError, NoWorkersError

logger = logging.getLogger(__name__)

# Default number of seconds to wait for workers; FaultPolicy(wait_for_workers_s=...) overrides it.
WORKER_WAIT_S = 300.0
_POLL_S = 0.1
# Each task of a tree reduction adds up this many results, which its worker must hold at once.
REDUCTION_FAN_IN = 8
# Key prefix of the keep-alive tasks, which signal to the cluster that a job is running.
KEEPALIVE_PREFIX = "dml-under-way-"
# No worker provides this Dask resource, so a task that requires it stays pending forever.
_UNAVAILABLE_RESOURCE = "dml-nowhere"
# When all workers are paused, the error message suggests a memory_limit at which they would use
# this fraction of their memory. That is well below the 80 % at which Dask pauses a worker.
_TARGET_MEMORY_FRACTION = 0.5

# A function that pickles to at most this many bytes is copied into every task that calls it. A
# larger one is sent once, as a task of its own.
_SMALL_BYTES = 2**16

ASYNCHRONOUS = (
    "this call needs a synchronous client: it waits for a cluster, which would block the event "
    "loop of an asynchronous one. Make the call in a thread, such as "
    "await asyncio.to_thread(model.fit, X, y), or use Client(..., asynchronous=False)"
)


def sent_once_if_large(function: Callable[..., Any]) -> Any:
    """Wrap a function in its own task if it holds a large model, so that it is sent only once.

    Small functions are returned unchanged. A separate task would be a dependency of every task
    that calls the function, and would stop Dask from fusing those tasks with the reads of data.
    """
    if len(cloudpickle.dumps(function)) <= _SMALL_BYTES:
        return function
    return delayed(partial, pure=True)(function)


class Shortage(NamedTuple):
    """The reason why no worker can accept a task, with advice for the user.

    ``kind`` is the event type to report, such as "workers-paused"; see `fault_events.KINDS`.
    """

    kind: str
    reason: str
    advice: str


def require_synchronous(client: Any) -> None:
    """Raise ClusterError if the client is asynchronous, since its event loop would be blocked."""
    if client.asynchronous:
        raise ClusterError(ASYNCHRONOUS)


def submit_keepalive(client: Any) -> Any:
    """Submit a keep-alive task that no worker can run, to signal that a job is running.

    A cluster with a pending task does not count as idle, and an adaptive cluster starts its first
    worker for it. The task disappears when its future is released or its client disconnects.
    """
    require_synchronous(client)
    key = (f"{KEEPALIVE_PREFIX}{uuid.uuid4().hex[:12]}", 0)
    submit = partial(client.submit, int, key=key, resources={_UNAVAILABLE_RESOURCE: 1}, pure=False)
    return Context().run(submit)  # An empty context ignores the caller's dask.annotate.


def detect_shortage(
    workers: Mapping[str, Mapping[str, Any]], scheduler: str, data_bytes: float = 0.0
) -> Shortage | None:
    """Return the reason why no worker can accept a task, or None if at least one can.

    ``workers`` is the result of `fetch_workers`, ``scheduler`` is the address to show in the
    message, and ``data_bytes`` is the total size of the data that the workers must hold.
    """
    if not workers:
        advice = "start some (cluster.scale(2))"
        return Shortage("workers-awaited", f"the cluster at {scheduler} has no workers", advice)
    for worker in workers.values():
        # A paused worker may resume when a running task finishes and frees its memory.
        running = worker.get("metrics", {}).get("task_counts", {}).get("executing", 0)
        if running or worker.get("status") != "paused":
            return None
    limits = [int(worker["memory_limit"] or 0) for worker in workers.values()]
    used = [int(worker.get("metrics", {}).get("memory", 0)) for worker in workers.values()]
    pause_fraction = float(dask.config.get("distributed.worker.memory.pause", 0.8) or 1.0)
    needed = (max(used) + data_bytes / len(workers)) / _TARGET_MEMORY_FRACTION
    return Shortage(
        "workers-paused",
        f"all {len(workers)} workers of the cluster at {scheduler} are paused by Dask, as they "
        f"take more than {pause_fraction:.0%} of their memory limit: {_megabytes(max(used))} of "
        f"{_megabytes(min(limits))}",
        f"start workers with memory_limit={_megabytes(needed)!r} or more each, or free memory",
    )


def _megabytes(nbytes: float) -> str:
    return f"{nbytes / 1e6:.0f} MB"


def wait_for_workers(
    client: Any, detect: Callable[[], Shortage | None], limit_s: float = WORKER_WAIT_S
) -> None:
    """Wait until a worker can accept tasks, and log the reason for waiting.

    ``detect`` is polled until it returns None. Raises NoWorkersError after ``limit_s`` seconds.
    """
    shortage = detect()
    if shortage is None:
        return
    end_s, logged = time.monotonic() + limit_s, ""
    keepalive = submit_keepalive(client)
    try:
        while shortage is not None:
            if shortage.kind != logged:
                logged = shortage.kind
                logger.warning(
                    "%s. Waiting for at most %g s: %s", shortage.reason, limit_s, shortage.advice
                )
            if time.monotonic() > end_s:
                raise NoWorkersError(
                    f"{shortage.reason}, and it has been so for {limit_s:g} s "
                    f"(FaultPolicy(wait_for_workers_s=...)): {shortage.advice}"
                )
            time.sleep(_POLL_S)
            shortage = detect()
    finally:
        keepalive.release()
    logger.warning("Workers are available: continuing")


THIS_PROCESS = "this process"


@dataclass(frozen=True)
class Worker:
    """A process that runs tasks. ``name`` is a Dask worker's address, or "this process".

    ``memory_bytes`` is the worker's memory limit. For this process, or a worker without a limit,
    it is the free memory of this machine.
    """

    name: str
    n_threads: int
    memory_bytes: int


def cluster_client() -> Any | None:
    """Return the client that `dask.compute` would use now, or None if it would run locally.

    Unlike `dask_dml._distributed.client.current_client`, this respects
    ``dask.config.set(scheduler=...)``, and inside a task it returns the worker's own client. Raises
    ClusterError if it is called from the event loop of an asynchronous client.
    """
    try:
        scheduler = get_scheduler()
    except RuntimeError as error:
        # Dask raises this error inside the event loop of an asynchronous client. We replace it with
        # one that tells the user what to do.
        raise ClusterError(ASYNCHRONOUS) from error
    return client_of(scheduler)


def make_interrupt_guard() -> Callable[[Any], None]:
    """Return a function that makes a worker ignore Ctrl-C.

    Ctrl-C reaches every process of a terminal or notebook, but it should stop only the job, not the
    workers. The workers still exit with the cluster, because their nannies stop them. The function
    is nested so that it is pickled by value, and so also runs on workers without this package.
    """

    def ignore_interrupts(dask_worker: Any) -> None:
        import signal
        import threading

        has_nanny = getattr(dask_worker, "nanny", None) is not None
        if has_nanny and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, signal.SIG_IGN)

    return ignore_interrupts


@contextmanager
def using_cluster(client: Any = None, limit_s: float = WORKER_WAIT_S) -> Iterator[Any | None]:
    """Wait until a cluster has workers, and mark it as busy inside this context.

    Yields ``client``, which defaults to the current one, or None if Dask computes in this process.
    Raises NoWorkersError if no worker could accept a task within ``limit_s`` seconds.
    """
    client = client or cluster_client()
    if client is None:
        yield None
        return
    keepalive = submit_keepalive(client)
    try:
        address = address_of(client)
        wait_for_workers(client, lambda: detect_shortage(fetch_workers(client), address), limit_s)
        run_without_waiting(client, make_interrupt_guard())
        yield client
    finally:
        keepalive.release()


def current_workers() -> list[Worker]:
    """Return the current client's workers sorted by address, or this process if there is none."""
    free_bytes = free_memory_bytes()
    client = cluster_client()
    if client is None:
        return [Worker(THIS_PROCESS, n_cores(), free_bytes)]
    return [
        Worker(address, int(worker["nthreads"]), int(worker["memory_limit"]) or free_bytes)
        for address, worker in sorted(fetch_workers(client).items())
    ]


def is_cluster(workers: Sequence[Worker]) -> bool:
    """Whether ``workers`` describes a cluster rather than just this process."""
    return [worker.name for worker in workers] != [THIS_PROCESS]


def run(tasks: list[Any], is_local: bool) -> list[Any]:
    """Compute delayed tasks, and make sure that none is left running after an error.

    With ``is_local``, the tasks run on threads of this process. Otherwise they run on the current
    cluster, or on threads if there is no cluster.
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
    """Compute delayed tasks and sum their results in a fixed order, using a tree reduction."""
    merge = delayed(reduce, pure=False)
    while len(parts) > 1:
        starts = range(0, len(parts), REDUCTION_FAN_IN)
        parts = [merge(operator.add, parts[at : at + REDUCTION_FAN_IN]) for at in starts]
    return run([*parts], is_local)[0]
