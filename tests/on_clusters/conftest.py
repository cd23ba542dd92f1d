"""A cluster of two worker processes, shared by the tests of a file.

Tests may kill its workers and scale it: the fixture `client` restores two workers after each test.
It also checks that no test leaves a task on the scheduler.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import math
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import ExitStack
from typing import Any

import dask
import dask.array as da
import numpy as np
import pytest
from distributed import Client, LocalCluster, Status, wait
from support.clusters import DEADLINE_S, wait_until, workers_of
from support.jobs import forget_jobs
from support.memory import LittleRoom

import dask_dml as dml

# Imported before any test, since it would keep the limit that `ignored_stragglers` patches.
import dask_dml._distributed.executor
from dask_dml._data.collections.chunking import BlockGrid
from dask_dml._distributed.load_balancer import WorkerSpeeds
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._engine.loop import RoundEnded
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.linear_model import LogisticRegression

N_WORKERS = 2
# Libraries and models stay loaded after a test, and Dask pauses a worker for good at 80 % of its
# memory limit. A worker that has grown beyond this is therefore replaced.
MAX_IDLE_BYTES = 600 * 2**20


def tasks_of(client: Client) -> set[Any]:
    """Return the scheduler's tasks after it has handled all earlier messages of this client."""
    # A client's messages arrive in order, but a release takes one more turn of its event loop than
    # a task does. After this turn, the releases come before the task.
    client.sync(asyncio.sleep, 0)
    barrier = client.submit(int, pure=False)
    barrier.result(timeout=DEADLINE_S)
    tasks = client.run_on_scheduler(lambda dask_scheduler: list(dask_scheduler.tasks))
    return set(tasks) - {barrier.key}


@pytest.fixture(autouse=True)
def nothing_is_small() -> Iterator[None]:
    """Fit on the cluster what would otherwise be small enough for this process."""
    with dask.config.set({"dml.small-bytes": 0}):
        yield


@pytest.fixture(autouse=True)
def ignored_stragglers(request: pytest.FixtureRequest) -> Iterator[None]:
    """Neither duplicate nor move blocks of a worker that other programs slow down.

    The mark `stragglers` exempts a test from this.
    """
    # Not the fixture `monkeypatch`, which would then be undone after the client is closed.
    with pytest.MonkeyPatch.context() as patch:
        if "stragglers" not in request.keywords:
            recovery = "dask_dml._faults.recovery.retries"
            patch.setattr(f"{recovery}.straggler_limit_s", lambda *_: math.inf)
            patch.setattr(WorkerSpeeds, "is_uneven", lambda *_: False)
        yield


@pytest.fixture(autouse=True)
def frozen_heap() -> None:
    """Exempt what has outlived the earlier tests from garbage collection, to keep that quick."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def no_collector() -> Iterator[None]:
    """Release objects only with their last reference, not because the collector happens to run."""
    gc.disable()
    yield
    gc.enable()
    gc.collect()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(
        n_workers=N_WORKERS,
        threads_per_worker=1,
        memory_limit="1GiB",
        dashboard_address=":0",
    ) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster, no_collector: None) -> Iterator[Client]:
    """A client of the shared cluster, with two workers and no tasks before and after each test."""
    with Client(cluster) as client:
        client.wait_for_workers(N_WORKERS, timeout=DEADLINE_S)
        yield client
        restore(cluster, client)
        forget_jobs(client)
        left = tasks_of(client)
        assert not left, f"tasks left on the scheduler: {sorted(map(str, left))}"


@pytest.fixture
def own_client() -> Iterator[Client]:
    """The client of a new cluster, for a test that may leave its workers paused."""
    options = {"threads_per_worker": 1, "memory_limit": "2GiB", "dashboard_address": ":0"}
    with LocalCluster(n_workers=2, **options) as cluster, Client(cluster) as client:
        yield client
        await_nannies(cluster, client)


def served(client: Client) -> set[Any]:
    """Return the names of the scheduler's workers."""
    return {info["name"] for info in fetch_workers(client).values()}


def await_nannies(cluster: LocalCluster, client: Client) -> None:
    """Wait until all running nannies have started their workers.

    A nanny that is closed while it starts a worker may never finish closing, and every later client
    of the cluster would wait for it.
    """

    def expected() -> set[Any]:
        nannies = cluster.workers.items()
        return {name for name, nanny in nannies if nanny.status == Status.running}

    wait_until(lambda: expected() <= served(client), "nannies have started their workers")


def restore(cluster: LocalCluster, client: Client) -> None:
    """Scale the cluster back to its two workers."""
    await_nannies(cluster, client)
    memory_bytes = [info["metrics"]["memory"] for info in fetch_workers(client).values()]
    is_bloated = max(memory_bytes, default=0) > MAX_IDLE_BYTES
    # The nanny of a retired worker starts no other, so it is replaced.
    if is_bloated or served(client) != set(cluster.workers) or len(cluster.workers) != N_WORKERS:
        cluster.scale(0)
        wait_until(lambda: not cluster.workers and not workers_of(client), "no workers")
        cluster.scale(N_WORKERS)

    def is_whole() -> bool:
        workers = fetch_workers(client).values()
        return [info["status"] for info in workers] == ["running"] * N_WORKERS

    wait_until(is_whole, f"{N_WORKERS} workers that take tasks")


@pytest.fixture
def nannies_done() -> Callable[[LocalCluster, Client], None]:
    return await_nannies


@pytest.fixture
def scheduler_tasks(client: Client) -> Callable[[], set[Any]]:
    return lambda: tasks_of(client)


@pytest.fixture
def until() -> Callable[[Callable[[], bool], str], None]:
    return wait_until


class Warnings(logging.Handler):
    """Keeps warnings and errors that distributed logs."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())


@pytest.fixture
def quiet(client: Client) -> Iterator[list[str]]:
    """Fail the test if scheduler, nannies or client log a warning. Yields the warnings so far."""
    handler = Warnings()
    logger = logging.getLogger("distributed")
    logger.addHandler(handler)
    yield handler.messages
    logger.removeHandler(handler)
    assert handler.messages == []


@pytest.fixture
def fill_memory(client: Client) -> Iterator[Callable[..., None]]:
    """A function after which the workers have room for no blocks, or for so many bytes of them."""

    def fill(*room_bytes: int) -> None:
        client.register_plugin(LittleRoom(*room_bytes))
        registered.callback(client.unregister_worker_plugin, LittleRoom.name)

    with ExitStack() as registered:
        yield fill


@pytest.fixture
def no_disk() -> Iterator[None]:
    """Turn the disk cache off, so that evicted blocks are read from their source in each round."""
    with dask.config.set({"dml.cache.limit": 0}):
        yield


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cut arrays of this process into blocks of 128 rows."""

    def choose(n_rows: int, n_columns: int, itemsize: int, **_: Any) -> BlockGrid:
        return BlockGrid.regular(n_rows, n_columns, 128, n_columns)

    monkeypatch.setattr("dask_dml._data.inputs.rows.choose_grid", choose)


@pytest.fixture
def split(monkeypatch: pytest.MonkeyPatch) -> None:
    """Split chunks into blocks, however small they are."""
    monkeypatch.setattr("dask_dml._data.collections.chunking.SMALL_BLOCK_BYTES", 1)


class Problem:
    """Random rows, with a target of every kind."""

    def __init__(self, n_rows: int = 1_000, n_columns: int = 6, seed: int = 3) -> None:
        rng = np.random.default_rng(seed)
        self.X = rng.normal(size=(n_rows, n_columns)) * np.logspace(-1, 1, n_columns) + 0.5
        scores = self.X @ rng.normal(size=(n_columns, 3)) / 3
        noisy = scores + rng.gumbel(size=(n_rows, 3))
        self.number = scores[:, 0] + rng.normal(size=n_rows)
        self.two = (noisy[:, 0] > noisy[:, 1]).astype(np.int64)
        self.three = np.array(["a", "b", "c"])[noisy.argmax(axis=1)]
        self.weight = rng.uniform(0.1, 3.0, size=n_rows)

    def lazy(self, values: np.ndarray, rows: Any = 128) -> da.Array:
        return da.from_array(values, chunks=(rows, -1) if values.ndim == 2 else (rows,))


@pytest.fixture(scope="session")
def problem() -> Problem:
    return Problem()


@pytest.fixture
def persist_at(client: Client) -> Callable[..., Any]:
    """Persist arrays, each chunk on the worker that a function of its number names: 0 or 1."""

    def persist(arrays: Any, worker_of: Callable[[int], int]) -> Any:
        workers = workers_of(client)
        # Another worker may load a chunk again if its own is lost.
        with dask.annotate(
            workers=lambda key: workers[worker_of(key[1])], allow_other_workers=True
        ):
            lazy = [each.map_blocks(np.copy) for each in arrays]
        data = client.persist(lazy, optimize_graph=False)
        wait(data)
        return data

    return persist


@pytest.fixture
def few(client: Client, persist_at: Callable[..., Any], problem: Problem) -> Iterator[Any]:
    """Three chunks of X, y and weights, two of them on one worker."""
    values = problem.X, problem.three, problem.weight
    data = persist_at([problem.lazy(each, 350) for each in values], lambda chunk: chunk % 2)
    yield data
    client.cancel(data)


@pytest.fixture(scope="session")
def local() -> dml.Runtime:
    return dml.Runtime(client="local")


@pytest.fixture(scope="session")
def patient() -> dml.Runtime:
    """A runtime that suspects no worker, however busy the machine is."""
    return dml.Runtime(faults=dml.FaultPolicy(pause_s=DEADLINE_S))


def assert_same_bits(fitted: Any, expected: Any) -> None:
    """Compare coefficients and the objective of every round, to the last bit."""
    np.testing.assert_array_equal(fitted.coef_, expected.coef_, strict=True)
    np.testing.assert_array_equal(fitted.intercept_, expected.intercept_)
    np.testing.assert_array_equal(
        fitted.history_["objective"].to_numpy(), expected.history_["objective"].to_numpy()
    )


@pytest.fixture(scope="session")
def same_bits() -> Callable[[Any, Any], None]:
    return assert_same_bits


class OnRound:
    """A callback that acts once, after a given round. `busy` lists the workers of that round."""

    def __init__(self, number: int, action: Callable[[], object]) -> None:
        self.number = number
        self.action = action
        self.done = False
        self.busy: list[str] = []

    def __call__(self, event: Any) -> None:
        # A driver that takes over from a lost one repeats some rounds.
        if isinstance(event, RoundEnded) and event.round == self.number and not self.done:
            self.busy = sorted(event.result.busy_s)
            self.action()
            self.done = True


@pytest.fixture(scope="session")
def on_round() -> type[OnRound]:
    return OnRound


@pytest.fixture
def await_newcomers(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Wait until the workers that a fit has seen join are ready. The fit itself does not."""
    checks: list[futures.Future[str]] = []
    warm_up = WorkerRegistry.warm_up

    def warm_up_and_note(registry: WorkerRegistry, *args: Any, **kwargs: Any) -> None:
        warm_up(registry, *args, **kwargs)
        checks.extend(registry.newcomers.values())

    def wait_for_checks() -> None:
        assert not futures.wait(checks, timeout=120).not_done

    monkeypatch.setattr(WorkerRegistry, "warm_up", warm_up_and_note)
    return wait_for_checks


@pytest.fixture
def descent(local: dml.Runtime) -> Callable[..., LogisticRegression]:
    """Make a model that takes many short rounds to fit."""

    def make(**arguments: Any) -> LogisticRegression:
        return LogisticRegression(solver="lbfgs", tol=1e-10, **arguments)

    return make


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Collect what client and scheduler receive, which are in this process."""
    import distributed.comm.tcp as tcp

    seen: list[bytes] = []
    decoded = tcp.from_frames

    async def from_frames(frames, **options):
        seen.extend(bytes(frame) for frame in frames)
        return await decoded(frames, **options)

    monkeypatch.setattr(tcp, "from_frames", from_frames)
    return seen


@pytest.fixture(scope="session")
def observers() -> tuple[Callable[..., Any], Callable[..., Any], Callable[..., Any]]:
    """Three functions for workers: record received messages, search them, and stop recording.

    The last one returns the sizes of the messages. All are local functions, since workers cannot
    import this module.
    """

    def look(dask_worker):
        import distributed.comm.tcp as tcp

        dask_worker.frames_decoded = tcp.from_frames
        dask_worker.frames_seen = []

        async def from_frames(frames, **options):
            dask_worker.frames_seen.extend(bytes(frame) for frame in frames)
            return await dask_worker.frames_decoded(frames, **options)

        tcp.from_frames = from_frames

    def count(values, dask_worker):
        data = b"\0".join(dask_worker.frames_seen)
        return sum(value.tobytes() in data for value in values)

    def look_away(dask_worker):
        import distributed.comm.tcp as tcp

        tcp.from_frames = dask_worker.frames_decoded
        return [len(frame) for frame in dask_worker.frames_seen]

    return look, count, look_away
