"""The internals of `distributed` that this package uses outside its plugins.

`tests/_utils/compat/test_distributed.py` tests these internals, as well as the ones that the
plugins use.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import deque
from collections.abc import (
    Callable,
    Collection,
    Coroutine,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    MutableSet,
)
from concurrent.futures import Executor
from concurrent.futures import Future as ThreadFuture
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from itertools import chain, filterfalse
from operator import attrgetter
from typing import Any, NamedTuple, TypeVar

import dask
from dask.typing import Key
from dask.utils import parse_bytes
from distributed import (
    Client,
    Future,
    LocalCluster,
    Nanny,
    Scheduler,
    SpecCluster,
    Status,
    Worker,
    get_worker,
)

from dask_dml._utils.compat.stdlib import filtering_warnings
from dask_dml._utils.compat.versions import internals_of, require_attributes
from dask_dml._utils.context import set_within

with internals_of("dask"):
    from dask._task_spec import convert_legacy_graph

with internals_of("distributed"):
    from distributed import profile, worker_state_machine
    from distributed.client import _current_client
    from distributed.deploy.spec import ProcessInterface
    from distributed.metrics import monotonic
    from distributed.protocol.pickle import dumps, loads
    from distributed.protocol.serialize import (
        Serialize,
        Serialized,
        dask_deserialize,
        dask_serialize,
        deserialize,
    )
    from distributed.scheduler import TaskState, WorkerState, heartbeat_interval
    from distributed.utils import (  # type: ignore[attr-defined]
        LoopRunner,
        get_ip,
        set_thread_state,
        thread_state,
    )
    from distributed.versions import get_versions
    from distributed.worker import _worker_cvar

    require_attributes(Client, "sync", "_graph_to_futures", "_release_key", "_send_to_scheduler")
    require_attributes(
        worker_state_machine.WorkerState, "_next_ready_task", "_resource_restrictions_satisfied"
    )
    require_attributes(SpecCluster, "_correct_state_internal")
    for _process in (Client, Nanny, Scheduler, Worker):
        require_attributes(_process, "_instances")


# The imported names that other modules take from here.
__all__ = [
    "LoopRunner",
    "Serialize",
    "TaskState",
    "WorkerState",
    "convert_legacy_graph",
    "dask_deserialize",
    "dask_serialize",
    "dumps",
    "get_ip",
    "get_versions",
    "heartbeat_interval",
    "loads",
    "monotonic",
]

logger = logging.getLogger(__name__)

T = TypeVar("T")
# A function that returns when the future of a client's request is done, or raises to abandon it.
Wait = Callable[[Client, ThreadFuture[Any]], None]

# Interval at which the client batches outgoing messages, in seconds. Dask's default is 0.01.
_BATCH_INTERVAL_S = 0.001


# -- event loops and remote procedure calls -------------------------------------------------------


async def gather_shielded(
    client: Client, futures: Iterable[Future[T]], direct: bool | None
) -> list[T]:
    """Fetch the results of finished tasks. Unlike `Client.gather`, this is safe to cancel.

    Dask combines concurrent gathers into one request. Cancelling one of them cancels the others,
    and if the request has not started yet, also every later gather of the client.
    """
    request = client.gather(list(futures), direct=direct, asynchronous=True)
    # `asyncio.gather` turns an error into a result, so that none is logged after a cancellation.
    (outcome,) = await asyncio.shield(asyncio.gather(request, return_exceptions=True))
    if isinstance(outcome, BaseException):
        raise outcome
    return list(outcome)


def in_loop(node: Client | Nanny | Worker, coroutine: Coroutine[Any, Any, T]) -> ThreadFuture[T]:
    """Schedule a coroutine on the event loop of a client or worker, and return its future."""
    loop: Any = node.loop
    return asyncio.run_coroutine_threadsafe(coroutine, loop.asyncio_loop)


def is_loop_closed(worker: Worker) -> bool:
    """Whether a worker's event loop is closed, which can happen while its tasks still run."""
    loop: Any = worker.loop
    return bool(loop.asyncio_loop.is_closed())


def call_scheduler(
    node: Client | Worker, op: str, /, **message: object
) -> Coroutine[Any, Any, Any]:
    """Return a coroutine that calls the scheduler's handler ``op``.

    Its result is None if there is no such handler.
    """
    request: Coroutine[Any, Any, Any] = getattr(node.scheduler, op)(**message)
    return request


def connection_pool(client: Client) -> Callable[[str], Any]:
    """Return a client's pool of connections to workers, for `call_handler`."""
    pool: Callable[[str], Any] = client.rpc
    return pool


async def call_handler(
    pool: Callable[[str], Any], server: str, op: str, limit_s: float, /, **message: object
) -> Any:
    """Call a handler on a worker or nanny, using the `rpc` pool of a scheduler or worker.

    Returns the handler's reply, or None if the server has no such handler. If the handler raises or
    times out, the exception is returned rather than raised.
    """
    try:
        async with asyncio.timeout(limit_s):
            return await getattr(pool(server), op)(**message)
    except Exception as error:  # noqa: BLE001 - the caller decides how to handle it
        return error


async def run_on_worker(
    pool: Callable[[str], Any],
    worker: str,
    limit_s: float,
    function: Callable[..., object],
    *args: object,
) -> Any:
    """Like `Client.run` for one worker, but not through the scheduler; see `call_handler`.

    An error is returned rather than raised.
    """
    message = {"function": dumps(function), "args": dumps(args)}
    return _unpack_reply(await call_handler(pool, worker, "run", limit_s, **message))


async def run_via_scheduler(client: Client, worker: str, function: Callable[..., object]) -> Any:
    """Like `Client.run` for one worker. An error is returned rather than raised.

    `Client.run` makes the scheduler log an error if the worker is lost meanwhile. ``function``
    must not return bytes, since those are taken for a pickled error.
    """
    pickled = dumps(function)

    # This is a local function, so that it is pickled by value for a scheduler without the package.
    async def relay(dask_scheduler: Scheduler) -> object:
        try:
            reply = await dask_scheduler.rpc(worker).run(function=pickled, args=dumps(()))
        except Exception as error:  # noqa: BLE001 - the caller decides how to handle it
            return error
        outcome = reply["result" if reply["status"] == "OK" else "exception"]
        return outcome.data if isinstance(outcome, Serialize) else outcome

    try:
        outcome = await client.run_on_scheduler(relay)
    except ValueError:  # The scheduler runs no code of its clients.
        replies = await client.run(function, workers=[worker], on_error="return")
        return replies[worker]
    return loads(outcome) if isinstance(outcome, bytes) else outcome


def _unpack_reply(reply: Any) -> Any:
    """Return the result or the error of a function that a worker or the scheduler has run."""
    if isinstance(reply, Exception):
        return reply
    if reply["status"] != "OK":
        return RuntimeError(reply["exception_text"])
    result = reply["result"]
    # The scheduler's connections leave results serialized, or wrapped if they stay in its process.
    if isinstance(result, Serialized):
        return deserialize(result.header, result.frames)
    return result.data if isinstance(result, Serialize) else result


# -- clients --------------------------------------------------------------------------------------


def client_of(get: Callable[..., Any] | None) -> Client | None:
    """Return the client that a `dask.base.get_scheduler` result belongs to, or None if local."""
    client = getattr(get, "__self__", None)
    return client if isinstance(client, Client) else None


def is_connected(client: Client) -> bool:
    """Whether a client is connected to a scheduler."""
    return bool(client.status == "running")


def is_reconnecting(client: Client) -> bool:
    """Whether a client has lost its scheduler and is trying to connect again."""
    return bool(client.status == "connecting")


@contextmanager
def reconnecting_for(client: Client, patience_s: float) -> Iterator[None]:
    """Make a client that loses its scheduler try to reconnect for this long, before it closes."""
    # Several fits may share the client, so the list holds its own timeout and one for each fit.
    timeouts_s = vars(client).setdefault("_dml_timeouts_s", [client._timeout])
    timeouts_s.append(patience_s)
    client._timeout = max(timeouts_s)
    try:
        yield
    finally:
        timeouts_s.remove(patience_s)
        client._timeout = max(timeouts_s)


def using_client(client: Client) -> AbstractContextManager[None]:
    """Like `Client.as_current`, but without changing the configuration of the whole process."""
    return set_within(_current_client, client)


def intercept_waits(client: Client, choose_wait: Callable[[], Wait | None]) -> None:
    """Let another function do the waiting in a client's blocking calls, from now on.

    Dask has no deadline for one computation: its ``no-workers-timeout`` holds for a whole cluster.
    But `compute`, `gather`, `wait`, `run` and the like all block in `Client.sync`, which this
    replaces on one client. ``choose_wait`` is called in the thread that is about to block. If it
    returns None, Dask's own method is used.
    """
    if "sync" not in vars(client):
        vars(client)["sync"] = partial(_sync, client, choose_wait)


def _sync(
    client: Client,
    choose_wait: Callable[[], Wait | None],
    /,
    func: Callable[..., Any],
    *args: object,
    asynchronous: bool | None = None,
    callback_timeout: float | str | None = None,
    **kwargs: object,
) -> Any:
    """Run ``func`` like `Client.sync`, but wait for it with the function from ``choose_wait``.

    That function can give up on a call that would block forever. Dask's own method handles all
    other calls. `intercept_waits` installs this on a client.
    """
    wait = choose_wait()
    is_blocking = not (asynchronous or client.asynchronous)
    may_block_forever = is_blocking and callback_timeout is None
    if wait is None or not may_block_forever or not is_connected(client):
        options = {"asynchronous": asynchronous, "callback_timeout": callback_timeout}
        return type(client).sync(client, func, *args, **options, **kwargs)
    return _run_and_wait(client, partial(func, *args, **kwargs), wait)


def _run_and_wait(client: Client, request: Callable[[], Any], wait: Wait) -> Any:
    """Await ``request()`` in the client's event loop, while this thread blocks in ``wait``."""
    # Carries the request's error, if any, from the event loop to this thread.
    errors: list[Exception] = []

    async def call() -> Any:
        try:
            return await request()
        except asyncio.CancelledError:
            _silence_gather_tasks()
            raise
        except Exception as error:  # noqa: BLE001 - asyncio would change the type of some errors
            errors.append(error)

    reply = in_loop(client, call())
    try:
        wait(client, reply)
    except KeyboardInterrupt:
        # Only Ctrl-C cancels the request. If `wait` raises anything else, the request is left
        # running, since a cancelled gather logs tracebacks.
        reply.cancel()
        raise
    if errors:
        raise errors.pop()
    return reply.result()


def _silence_gather_tasks() -> None:
    """Keep the tasks that a cancelled `gather` leaves behind from logging their `AllExit`."""
    for task in asyncio.all_tasks():
        if getattr(task.get_coro(), "__qualname__", "").startswith("Client._gather."):
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())


def intercept_graphs(client: Client, prepare: Callable[[Client], Mapping[str, bool]]) -> None:
    """Call ``prepare`` whenever a client is about to send tasks. It returns their annotations.

    This includes the graphs that other libraries compute, as in ``numpy.asarray(lazy)``.
    """

    def graph_to_futures(*args: Any, **kwargs: Any) -> object:
        with dask.annotate(**prepare(client)):
            return type(client)._graph_to_futures(client, *args, **kwargs)

    vars(client).setdefault("_graph_to_futures", graph_to_futures)


def allow_sending(nbytes: float) -> AbstractContextManager[None]:
    """Silence Dask's advice to keep data out of a graph, for bytes that are sent on purpose."""
    threshold = dask.config.get("distributed.admin.large-graph-warning-threshold")
    if 2 * nbytes < parse_bytes(threshold):  # with a margin for the rest of the graph
        return nullcontext()
    return filtering_warnings("ignore", "Sending large graph")


def disconnect_from(client: Client, worker: str) -> None:
    """Close a client's connections to a worker, so that requests to a frozen or dead one fail."""
    client.rpc.remove(worker)


def connect_from_worker(worker: Worker) -> Client:
    """Return a new client of a worker's scheduler, which the worker's tasks do not get to see."""
    return Client(
        worker.scheduler.address,
        name="worker",  # With this name, Dask presents the worker's TLS certificate.
        security=worker.security,
        set_as_default=False,
        direct_to_workers=True,
    )


def adopt_keys(client: Client, keys: Iterable[Hashable]) -> None:
    """Have the scheduler report to a client on futures that it created from their keys alone."""
    client._send_to_scheduler(
        {"op": "client-desires-keys", "keys": list(keys), "client": client.id}
    )


def runs_its_scheduler(client: Client) -> bool:
    """Whether a client's scheduler is a part of this process."""
    return isinstance(getattr(client.cluster, "scheduler", None), Scheduler)


def runs_its_workers(client: Client) -> bool:
    """Whether the workers of a client's cluster were started by this process, on this machine."""
    cluster: Any = client.cluster
    workers = list(cluster.workers.values()) if isinstance(cluster, SpecCluster) else []
    is_local = bool(workers) and all(isinstance(worker, Nanny | Worker) for worker in workers)
    return is_local or isinstance(cluster, LocalCluster)


def get_scheduler_id(client: Client) -> str:
    """Return the ID of the scheduler that a client has last connected to, or "" if it is closed."""
    return str(client._scheduler_identity.get("id", ""))


def address_of(client: Client) -> str:
    """Return the address of a client's scheduler, or a phrase for messages if it is closed."""
    return str(client.scheduler.address if client.scheduler else "a client that is closed")


@contextmanager
def shorten_batch_interval(client: Client) -> Iterator[None]:
    """Temporarily make the client send its batched messages sooner, to reduce latency."""
    stream: Any = client.scheduler_comm
    original_s = stream.interval
    stream.interval = min(original_s, _BATCH_INTERVAL_S)
    try:
        yield
    finally:
        # If several fits share the client, the one that changed the interval restores it.
        if original_s > _BATCH_INTERVAL_S:
            stream.interval = original_s


def retry_key(client: Client, key: Hashable) -> None:
    """Run a failed task again, together with its failed ancestors.

    `Future.retry` raises a KeyError if the client holds no future of such an ancestor.
    """
    client.sync(call_scheduler, client, "retry", keys=[key])


def extend_metrics(scheduler: Scheduler, render: Callable[[], bytes]) -> None:
    """Append text to a scheduler's page `/metrics`, if it serves one.

    Prometheus's own registry would not do, since all schedulers of a process share it.
    """
    try:
        from distributed.http.scheduler.prometheus.core import PrometheusHandler
    except ImportError:  # prometheus_client is optional
        return

    class ExtendedHandler(PrometheusHandler):
        def get(self) -> None:
            super().get()
            self.write(render())

    for rule in scheduler.http_application.wildcard_router.rules:
        if isinstance(rule.target, type) and issubclass(rule.target, PrometheusHandler):
            rule.target = ExtendedHandler


def cancel_keys(client: Client, keys: Iterable[Hashable]) -> None:
    """Cancel tasks that a client has submitted, even if their futures are lost.

    Tasks that depend on them are left alone. `Client.cancel` follows those, and the scheduler drops
    the client, with all its results, if it reaches one that has no future.
    """

    async def release() -> None:
        for key in keys:
            client._release_key(key)

    client.sync(release)


def fetch_workers(client: Client) -> dict[str, dict[str, Any]]:
    """Fetch the scheduler's information about each worker, keyed by address."""
    # `client.scheduler_info` has a race: a background refresh, which omits the workers, can
    # overwrite the result before we read it.
    scheduler: Any = client.scheduler
    workers: dict[str, dict[str, Any]] = client.sync(scheduler.identity, n_workers=-1)["workers"]
    return workers


def get_scheduler_python(client: Client) -> str | None:
    """Return the scheduler's minor version of Python, or None if the client has no connection."""
    connection = getattr(client.scheduler_comm, "comm", None)
    if connection is None:
        return None
    major, minor, _ = connection.remote_info["python"]
    return f"{major}.{minor}"


def get_worker_python(worker: WorkerState) -> str:
    """Return the minor version of Python with which a worker has registered, such as "3.11"."""
    return _to_minor_version(worker.versions["host"]["python"])


async def fetch_worker_pythons(client: Client) -> dict[str, str]:
    """Fetch `get_worker_python` of each worker. The scheduler must have the client's Python."""

    # This is a local function, so that it is pickled by value for a scheduler without the package.
    def read_pythons(dask_scheduler: Scheduler) -> dict[str, str]:
        workers = dask_scheduler.workers.values()
        return {worker.address: worker.versions["host"]["python"] for worker in workers}

    try:
        pythons = await client.run_on_scheduler(read_pythons)
    except ValueError:
        # The scheduler runs no code of its clients. Asking the workers waits for frozen ones.
        request = {"op": "versions"}
        replies = await call_scheduler(client, "broadcast", msg=request, on_error="ignore")
        pythons = {worker: versions["host"]["python"] for worker, versions in replies.items()}
    return {worker: _to_minor_version(python) for worker, python in pythons.items()}


def _to_minor_version(version: str) -> str:
    return ".".join(version.split(".")[:2])


def fetch_idle_timeout_s(client: Client) -> float:
    """Fetch the time after which an idle cluster shuts down, which may be infinite."""

    def read(dask_scheduler: Scheduler) -> float:
        gateway = dask_scheduler.services.get("gateway")  # dask-gateway has a timer of its own.
        timeouts_s = [dask_scheduler.idle_timeout, getattr(gateway, "idle_timeout", None)]
        return min(filter(None, timeouts_s), default=float("inf"))

    return float(client.run_on_scheduler(read))


def count_running_tasks(worker: Mapping[str, Any]) -> int:
    """Count the tasks that a worker from `fetch_workers` runs, except those that have seceded."""
    return int(worker.get("metrics", {}).get("task_counts", {}).get("executing", 0))


class Removal(NamedTuple):
    """The scheduler's record of a worker that it has removed."""

    is_expected: bool  # whether the worker was retired or closed on request
    processing: Collection[Hashable]  # keys of the tasks that were assigned to it
    lost: Collection[Hashable]  # keys of the results that no other worker had


def fetch_removal(client: Client, worker: str) -> Removal | None:
    """Fetch the latest removal of a worker from the scheduler's event log, if there is one."""
    for _, event in reversed(client.get_events(worker)):
        if isinstance(event, Mapping) and event.get("action") == "remove-worker":
            return Removal(
                event["expected"], event["processing-tasks"], event["lost-computed-tasks"]
            )
    return None


# -- workers --------------------------------------------------------------------------------------


def task_pool(worker: Worker) -> tuple[Executor, int]:
    """Return the thread pool in which a worker runs tasks, and its number of threads."""
    return worker.executors["default"], worker.state.nthreads


@contextmanager
def admitting_tasks(
    worker: Worker,
    admit: Callable[[Key | None], bool],
    is_gated: Callable[[worker_state_machine.TaskState], bool],
) -> Iterator[None]:
    """Make a worker start a gated task only if ``admit`` agrees. Use this in its event loop.

    ``admit`` is called whenever a thread is free, with None if no gated task is next. If it
    refuses, the tasks that are not gated overtake those that are.
    """

    class AdmittingState(worker_state_machine.WorkerState):
        __slots__ = ()

        def _next_ready_task(self) -> worker_state_machine.TaskState | None:
            task = super()._next_ready_task()
            if task is None or not is_gated(task):
                admit(None)
                return task
            if admit(task.key):
                return task
            self._get_queue(task).add(task)
            startable = filter(self._resource_restrictions_satisfied, self.constrained)
            ungated = filterfalse(is_gated, chain(self.ready, startable))
            task = min(ungated, key=attrgetter("priority"), default=None)
            if task is not None:
                self._get_queue(task).remove(task)
            return task

        def _get_queue(self, task: worker_state_machine.TaskState) -> MutableSet[Any]:
            return self.constrained if task.state == "constrained" else self.ready

    worker.state.__class__ = AdmittingState  # Its slots leave no room to replace just the method.
    try:
        yield
    finally:
        is_latest = isinstance(worker.state, AdmittingState)  # A later call may have replaced it.
        if is_latest:
            worker.state.__class__ = worker_state_machine.WorkerState
        start_ready_tasks(worker)


def merge_old_profiles(worker: Worker, max_cycles: int) -> None:
    """Merge the older half of each of a worker's profiles that is longer than ``max_cycles``.

    Dask keeps a tree of sampled stacks for each of the last 1,000 seconds. No sample is lost here,
    only the second in which it was taken.
    """

    def merge_by_task(*cycles: dict[str, Any]) -> dict[str, Any]:
        return {
            task: profile.merge(*(cycle[task] for cycle in cycles if task in cycle))
            for task in set().union(*cycles)
        }

    def shorten(history: deque[tuple[float, Any]], merge: Callable[..., Any]) -> None:
        if len(history) > max_cycles:
            old = [history.popleft() for _ in range(len(history) - max_cycles // 2)]
            times, cycles = zip(*old, strict=True)
            history.appendleft((times[-1], merge(*cycles)))

    shorten(worker.profile_history, profile.merge)
    shorten(worker.profile_keys_history, merge_by_task)
    shorten(worker.io_loop.profile, profile.merge)  # type: ignore[attr-defined]


@contextmanager
def hiding_leak_warnings(is_expected: Callable[[], bool]) -> Iterator[None]:
    """Keep workers from logging that their memory may be leaking, while its use is expected."""

    def should_log(record: logging.LogRecord) -> bool:
        return not (record.getMessage().startswith("Unmanaged memory use") and is_expected())

    logger = logging.getLogger("distributed.worker.memory")
    # Dask's own filter comes second, or a hidden warning would silence real ones for minutes.
    logger.filters.insert(0, should_log)
    try:
        yield
    finally:
        logger.removeFilter(should_log)


@contextmanager
def hiding_failures(
    worker: Worker,
    errors: tuple[str, ...],
    is_ours: Callable[[worker_state_machine.TaskState], bool],
) -> Iterator[None]:
    """Keep a worker from logging that our tasks have raised ``errors``, given as class names."""

    def should_log(record: logging.LogRecord) -> bool:
        if not str(record.msg).startswith("Compute Failed"):
            return True
        details: Any = record.args
        match details:
            case (key, _, _, str(error), _) if key in worker.state.tasks:
                return not (error.startswith(errors) and is_ours(worker.state.tasks[key]))
        return True

    logger = logging.getLogger("distributed.worker")
    logger.addFilter(should_log)
    try:
        yield
    finally:
        logger.removeFilter(should_log)


def start_ready_tasks(worker: Worker) -> None:
    """Have a running worker look again for tasks to give to its free threads."""
    state = worker.state
    has_free_thread = state.executing_count < state.nthreads
    if state.running and has_free_thread and (state.ready or state.constrained):
        worker.handle_stimulus(worker_state_machine.UnpauseEvent(stimulus_id="dml-gate"))


def get_executing_keys(worker: Worker) -> set[Key]:
    """Return the tasks that occupy a worker's threads, which those that have seceded do not."""
    return {task.key for task in worker.state.executing}


def is_executing(worker: Worker, key: Key) -> bool:
    """Like `get_executing_keys` for one task, which is safe in any thread."""
    return worker.state.tasks.get(key) in worker.state.executing


def count_input_bytes(worker: Worker, key: Key) -> int | None:
    """Return the size of a task's inputs, or None if it has none."""
    inputs = worker.state.tasks[key].dependencies
    return sum(each.nbytes or 0 for each in inputs) if inputs else None


def count_spillable_bytes(worker: Worker) -> int:
    """Return the size of the results that Dask holds in memory, if it can spill them."""
    return int(getattr(getattr(worker.data, "fast", None), "total_weight", 0))


async def spill_results(worker: Worker, is_needed: Callable[[], bool]) -> None:
    """Have Dask move one result after the other to disk, while that is needed and works."""
    results: Any = worker.data
    while is_needed() and results.evict() >= 0:
        await asyncio.sleep(0)


def read_result(worker: Worker, key: Key) -> object:
    """Return ``worker.data[key]``. For a result in memory, skip the metrics, which take longer."""
    try:
        return getattr(worker.data, "memory", worker.data)[key]
    except KeyError:
        return worker.data[key]


def count_executing(worker: Worker) -> int:
    """Like `get_executing_keys`, but only count the tasks, which is safe in any thread."""
    return len(worker.state.executing)


def get_task_key() -> Key | None:
    """Return the key of the task that this thread runs, if any."""
    return getattr(thread_state, "key", None)


def is_task_cancelled(worker: Worker, key: Key) -> bool:
    """Whether nobody wants the result of a task that a worker is still running."""
    return getattr(worker.state.tasks.get(key), "state", None) == "cancelled"


@contextmanager
def working_for(worker: Worker, key: Key | None) -> Iterator[None]:
    """Make `get_worker` work in this thread, and count it as running the task ``key``, if any.

    Dask's profiler and `holding_cancelled_tasks` then see the thread.
    """
    thread_id = threading.get_ident()
    try:
        if key is not None:
            with worker.active_threads_lock:
                worker.active_threads[thread_id] = key
        with set_within(_worker_cvar, worker), set_thread_state(key=key, start_time=time.time()):
            yield
    finally:
        with worker.active_threads_lock:
            worker.active_threads.pop(thread_id, None)


@contextmanager
def holding_cancelled_tasks(worker: Worker, keys: Collection[Hashable]) -> Iterator[list[int]]:
    """Yield the IDs of the threads that are still running cancelled tasks among ``keys``.

    These threads cannot move on to other tasks until the context ends.
    """
    with worker.active_threads_lock:
        yield [
            thread_id
            for thread_id, key in worker.active_threads.items()
            if key in keys and is_task_cancelled(worker, key)
        ]


def is_around_task(modules: Collection[str]) -> bool:
    """Whether a thread whose stack has these modules is in Dask's code before or after a task.

    An exception there would leave the task running for ever, as far as the worker knows.
    """
    is_at_work = "dask._task_spec" in modules or "dask_dml._distributed.threads" in modules
    return "distributed.threadpoolexecutor" in modules and not is_at_work


def get_local_worker() -> Worker | None:
    """Like `get_worker`, but this also works while a worker receives data, outside any task."""
    try:
        return get_worker()
    except ValueError:
        closed = Status.closing, Status.closed, Status.failed
        return next((each for each in list(Worker._instances) if each.status not in closed), None)


def is_worker_process() -> bool:
    """Whether this process hosts a worker, and is not the one that has started the cluster."""
    return get_local_worker() is not None and not Scheduler._instances


def is_any_client_current() -> bool:
    """Whether any thread has a default client. `Client.as_current` sets one for a single thread."""
    is_configured = dask.config.get("scheduler", None) == "dask.distributed"
    # Dask leaves its setting behind if two clients are closed in the order of their creation.
    return is_configured and any(each.status != "closed" for each in list(Client._instances))


def list_own_nannies(status: Status = Status.running) -> list[Nanny]:
    """Return the nannies of this process that have a status, such as those of a `LocalCluster`."""
    # Another thread may add one, so the weak set is copied in one step.
    nannies = (reference() for reference in list(vars(Nanny._instances)["data"]))
    chosen = (nanny for nanny in nannies if nanny is not None and nanny.status == status)
    return [nanny for nanny in chosen if nanny.loop.asyncio_loop.is_running()]


def keep_nanny_running(nanny: Nanny) -> None:
    """Keep the nanny of a retired worker from closing itself as soon as that worker exits."""
    if nanny.status == Status.closing_gracefully:
        nanny.status = Status.running


def warn_clients(worker: Worker, message: str, category: type[Warning]) -> None:
    """Issue a warning in every client. `distributed.warn` would also warn on the worker."""
    worker.log_event("warn", {"message": dumps(message), "category": dumps(category)})


# -- clusters -------------------------------------------------------------------------------------


def list_self_named_machines(cluster: Any) -> dict[object, Any]:
    """Return a cluster's machines whose workers are not named after the machines' keys."""
    return {
        key: machine
        for key, machine in cluster.workers.items()
        if key in cluster.worker_spec
        and isinstance(machine, ProcessInterface)
        and getattr(machine, "name", None) not in (None, key)
    }


async def start_missing_workers(cluster: Any) -> str:
    """Start the workers that a cluster should have but lacks. Return why that failed, if it did."""
    missing = cluster.plan - cluster.requested
    # A nanny that Dask has given up may still start its worker, which would take the name.
    is_name_held = any(nanny.name in missing for nanny in list_own_nannies(Status.closing))
    if not missing or is_name_held or cluster.status != Status.running:
        return ""
    logger.info("starting workers that the cluster lacks: %s", missing)
    try:
        await cluster._correct_state()
    except Exception as error:  # noqa: BLE001 - each kind of cluster has errors of its own
        return repr(error)
    return ""


def drop_failed_workers(cluster: Any) -> None:
    """Forget workers that failed to start. Dask would start no others, and fail to close them."""
    for key, worker in list(cluster.workers.items()):
        if getattr(worker, "status", None) in (Status.created, Status.failed):
            worker.status = Status.failed
            del cluster.workers[key]


def keep_dropping_failed_workers(cluster: Any) -> None:
    """Call `drop_failed_workers` after each launch from now on, before `close` can go on."""

    async def correct_state() -> None:
        try:
            await type(cluster)._correct_state_internal(cluster)
        finally:
            drop_failed_workers(cluster)

    vars(cluster).setdefault("_correct_state_internal", correct_state)


async def refresh_cluster_workers(cluster: Any, limit_s: float) -> None:
    """Update a cluster's `scheduler_info`, which Dask stops doing if a connection breaks once."""
    if cluster._watch_worker_status_task.done():
        identity = await call_handler(lambda _: cluster.scheduler_comm, "", "identity", limit_s)
        if isinstance(identity, dict):
            cluster.scheduler_info["workers"] = identity["workers"]


async def run_on_cluster_scheduler(
    cluster: Any, function: Callable[[Scheduler], object], limit_s: float
) -> Any:
    """Like `Client.run_on_scheduler`, without a client. An error is returned rather than raised."""
    message = {"function": dumps(function), "args": dumps(())}
    reply = await call_handler(
        lambda _: cluster.scheduler_comm, "", "run_function", limit_s, **message
    )
    return _unpack_reply(reply)


def refresh_handlers(server: object) -> None:
    """Make changes to a server's ``handlers`` take effect; Dask caches them from 2027.1 on."""
    getattr(server, "_get_handler_cache", {}).clear()
