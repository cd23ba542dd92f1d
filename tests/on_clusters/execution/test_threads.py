"""A round costs the driver as much as there are workers, each of which uses all its threads."""

from __future__ import annotations

import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pytest
from distributed import Client, Worker, get_worker
from distributed.utils import nbytes
from sklearn.pipeline import make_pipeline
from support.clusters import DEADLINE_S, start_cluster, wait_until
from support.memory import leave_room

import dask_dml as dml
from dask_dml._data.blocks.block_source import dask_source
from dask_dml._data.collections.compute import snapshot_function
from dask_dml._data.memory.buffer_manager import MemoryGate
from dask_dml._distributed.executor import ClusterExecutor
from dask_dml._engine.held_chunks import HeldChunk
from dask_dml.callbacks import RoundEnded
from dask_dml.core import Query, Step
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import FitError
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import TableVectorizer

pytestmark = pytest.mark.slow

THREADS = {"large": 16, "medium": 3, "small": 1}
N_THREADS = sum(THREADS.values())
# The workers are in this process, so a test can pass them a function that cannot be pickled.
hook = SimpleNamespace(call=None)


def call_hook(value):
    return hook.call(value)


@dataclass(frozen=True)
class CallHook(Query):
    def __call__(self, block):
        hook.call(block)
        return block.number


@dataclass(frozen=True)
class KeepNumber(Step):
    def __call__(self, block):
        return block.number


@pytest.fixture
def mixed(monkeypatch):
    monkeypatch.setattr("dask_dml._faults.recovery.retries._STRAGGLER_S", DEADLINE_S)
    monkeypatch.setattr("dask_dml._distributed.rpc.MAX_ROUND_S", DEADLINE_S)
    monkeypatch.setattr("dask_dml._distributed.load_balancer.UNEVEN_S", DEADLINE_S)
    workers = {name: {"nthreads": n, "memory_limit": 0} for name, n in THREADS.items()}
    with (
        dask.config.set({"distributed.scheduler.work-stealing": False}),
        start_cluster(workers, Worker) as cluster,
        Client(cluster) as client,
    ):
        yield client


def make_data(row_chunks):
    X = da.random.default_rng(0).normal(size=(sum(row_chunks), 4), chunks=(row_chunks, 4))
    return X, X[:, 0] + X[:, 1] * X[:, 2]


def open_executor(client, n_blocks):
    return closing(ClusterExecutor(client, dask_source(*make_data((5,) * n_blocks), None, None)))


def make_trees(**options):
    return HistGradientBoostingRegressor(max_iter=4, max_leaf_nodes=6, **options)


def test_all_threads_work_at_once_on_one_request_for_each_worker(mixed):
    everyone = threading.Barrier(N_THREADS, timeout=DEADLINE_S)
    hook.call = lambda _: everyone.wait()
    scheduler = mixed.cluster.scheduler
    with open_executor(mixed, N_THREADS) as executor:
        executor.derive(KeepNumber())
        for _ in ("by tasks", "by RPC"):
            assert executor.run_round(CallHook()).total == sum(range(N_THREADS))
    finished = [key[0] for key, _, state, *_ in scheduler.transition_log if state == "memory"]
    assert sum(key.startswith("dml-callhook") for key in finished) == len(THREADS)
    assert not any(key.startswith("dml-value") for key in finished)


def test_two_fits_at_once_share_the_threads_that_a_worker_has(mixed):
    def run(_):
        with open_executor(mixed, 3 * N_THREADS) as executor:
            return {executor.run_round(CallHook()).total for _ in range(5)}

    used = {name: set() for name in THREADS}
    hook.call = lambda _: used[get_worker().name].add(threading.current_thread())
    with ThreadPoolExecutor(2) as drivers:
        assert list(drivers.map(run, range(2))) == [{sum(range(3 * N_THREADS))}] * 2
    assert all(0 < len(used[name]) <= THREADS[name] for name in THREADS)


def test_after_ctrl_c_each_thread_stops_with_its_current_block(mixed):
    def interrupt():
        if len(begun) == N_THREADS:
            raise KeyboardInterrupt

    def list_states():
        return {task.state for worker in workers for task in list(worker.state.executing)}

    workers = mixed.cluster.workers.values()
    begun = []
    released = threading.Event()
    hook.call = lambda block: (begun.append(block.number), released.wait(DEADLINE_S))
    with open_executor(mixed, 3 * N_THREADS) as executor, pytest.raises(KeyboardInterrupt):
        executor.follow(CallHook(), interrupt)
    wait_until(lambda: list_states() == {"cancelled"}, "the workers know")
    released.set()
    wait_until(lambda: not list_states(), "the tasks have ended")
    assert len(begun) == N_THREADS
    assert not any(worker.active_threads for worker in workers)


def test_the_error_of_any_thread_is_raised(mixed):
    hook.call = lambda block: 1 / (block.number - 10)
    with open_executor(mixed, N_THREADS) as executor, pytest.raises(FitError, match="by zero"):
        executor.run_round(CallHook())


@pytest.mark.parametrize("row_chunks", [(300, 300), (*[20] * 9, 2000, *[20] * 20)], ids=len)
def test_the_model_does_not_depend_on_the_threads(mixed, local, row_chunks):
    X, y = make_data(row_chunks)
    rows = X.compute()
    for model, features in [(make_trees(), X), (Ridge(solver="lbfgs"), X.rechunk({1: 2}))]:
        expected = model.set_params(runtime=local).fit(features, y).predict(rows)
        model.set_params(runtime=dml.Runtime(mixed)).fit(features, y)
        np.testing.assert_array_equal(model.predict(rows), expected)


@leave_room()
def test_later_trees_on_cached_blocks_need_no_tasks(mixed, local):
    def count_tasks(event):
        if isinstance(event, RoundEnded):
            counts.append(mixed.cluster.scheduler.n_tasks)

    counts = []
    X, y = make_data((50,) * 30)
    runtime = dml.Runtime(mixed)
    model = make_trees(runtime=runtime, callbacks=[count_tasks]).fit(X, y)
    assert counts[-1] == counts[-3]
    np.testing.assert_array_equal(model.predict(X), make_trees(runtime=local).fit(X, y).predict(X))


def test_an_encoder_is_uploaded_once_for_the_blocks_and_once_for_the_audits(mixed, monkeypatch):
    def count_and_send(message):
        if message["op"] == "update-graph":
            sizes_bytes.extend(map(nbytes, message["expr_ser"].frames))
        send(message)

    sizes_bytes = []
    send = mixed._send_to_scheduler
    monkeypatch.setattr(mixed, "_send_to_scheduler", count_and_send)
    table = np.linspace(-9.0, 9.0, 100_000)
    encode = snapshot_function(partial(np.searchsorted, table))
    X, y = make_data((50,) * N_THREADS)
    X = da.map_blocks(lambda function, rows: function(rows) / 1e5, encode, X, meta=X._meta)
    model = Ridge(runtime=dml.Runtime(mixed, faults=dml.FaultPolicy(audit=0.02))).fit(X, y)
    assert model.history_.attrs["audits"].endswith("answers")
    assert sum(sizes_bytes) < 2.5 * table.nbytes


def test_threads_take_turns_to_read_if_memory_is_short(mixed, monkeypatch, tmp_path):
    def read_slowly(rows):
        reading = readers[get_worker().name]
        overlaps.append(not reading.acquire(blocking=False))
        hashlib.pbkdf2_hmac("sha256", b"", b"", 30_000)  # This releases the GIL.
        if not overlaps[-1]:
            reading.release()
        return rows

    readers = {name: threading.Semaphore() for name in THREADS}
    overlaps = []
    hook.call = read_slowly
    monkeypatch.setattr(MemoryGate, "count_fitting", lambda *_: 0)
    X, _ = make_data((50,) * N_THREADS)
    dd.from_dask_array(X, columns=list("abcy")).to_parquet(tmp_path)
    table = dd.read_parquet(tmp_path)
    table = table.map_partitions(call_hook, meta=table._meta)
    model = make_pipeline(TableVectorizer(), Ridge(runtime=dml.Runtime(mixed)))
    model.fit(table.drop(columns="y"), table["y"])
    with dml.supervise():
        model.predict(table.drop(columns="y")).compute()
    assert len(overlaps) >= 3 * N_THREADS
    assert not any(overlaps)


def test_moved_blocks_have_their_cached_values_and_leave_none_behind(mixed, monkeypatch):
    def list_kept(worker):
        chunks = {value for value in list(worker.data.values()) if isinstance(value, HeldChunk)}
        return sorted(block for chunk in chunks for block in chunk.derived)

    workers = list(mixed.cluster.workers.values())
    kept = {}
    hook.call = lambda block: kept.update({block.number: block.kept["value"]})
    with open_executor(mixed, 9) as executor:
        executor.derive(KeepNumber())
        executor.run_round(CallHook())
        dealt = {block: workers[block % 3].address for block in range(9)}
        monkeypatch.setattr(executor.placement, "choose_workers", lambda _: dealt)
        executor.dispatcher.recovery.rebalance(avoided=())
        expected = [[0, 3, 6], [1, 4, 7], [2, 5, 8]]
        kept.clear()
        executor.run_round(CallHook())
        wait_until(lambda: list(map(list_kept, workers)) == expected, "the values have moved")
    assert kept == {block: block for block in range(9)}
