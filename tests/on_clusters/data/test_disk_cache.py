"""Blocks that do not fit in the workers' memory are read from their local disks."""

from contextlib import closing
from itertools import chain
from pathlib import Path
from types import SimpleNamespace

import cloudpickle
import dask
import dask.array as da
import numpy as np
import pytest
from distributed import Client
from sklearn.base import clone
from support.clusters import kill, wait_until, workers_of
from support.counted_reads import N_CHUNKS, CountedRows, damage_three, list_cache_files

import dask_dml as dml
from dask_dml._data.blocks.block_source import dask_source
from dask_dml._data.blocks.cache.fit_cache import FitCache
from dask_dml._distributed.dispatcher import Dispatcher
from dask_dml._distributed.executor import ClusterExecutor
from dask_dml._distributed.worker_registry import WorkerRegistry
from dask_dml._engine.held_chunks import HeldChunk
from dask_dml._faults.detection.failure_detector import MemoryGauge
from dask_dml._faults.recovery.retries import RoundRecovery
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import LogisticRegression

pytestmark = pytest.mark.slow

LINEAR = LogisticRegression(solver="lbfgs")
TREES = HistGradientBoostingClassifier(max_iter=4, max_depth=3)
each_model = pytest.mark.parametrize("model", [LINEAR, TREES], ids=["linear", "trees"])


@pytest.fixture
def rows(client, tmp_path, fill_memory):
    fill_memory()
    return CountedRows(tmp_path)


def fit(model, rows, *callbacks):
    """Fit without speculative copies of slow tasks, which would add to the reads."""
    runtime = dml.Runtime(faults=dml.FaultPolicy(speculation_factor=1e6))
    return clone(model).set_params(runtime=runtime, callbacks=callbacks).fit(rows.X, rows.y)


def assert_same_as_in_memory(fitted, model, rows):
    expected = clone(model).set_params(runtime=dml.Runtime(client="local")).fit(rows.X, rows.y)
    np.testing.assert_array_equal(*(m.predict_proba(rows.sample) for m in (fitted, expected)))


def list_local_directories(client):
    return [*client.run(lambda dask_worker: dask_worker.local_directory).values()]


def wait_for_clean_up(*folders):
    wait_until(
        lambda: not any([*Path(f).glob("dml-blocks-*")] for f in folders), "no cache is left"
    )


@each_model
def test_only_chunks_with_damaged_files_are_read_twice(client, rows, model, on_round):
    folders = list_local_directories(client)
    fitted = fit(model, rows, on_round(1, lambda: damage_three(list_cache_files(*folders))))
    assert rows.take_counts() == [1, 2, 2, 2]
    assert_same_as_in_memory(fitted, model, rows)
    wait_for_clean_up(*folders)


@each_model
def test_a_disk_that_cannot_be_written_gives_one_warning(rows, model, tmp_path):
    (tmp_path / "file").touch()
    unusable = dask.config.set({"dml.cache.directory": tmp_path / "file" / "cache"})
    with unusable, pytest.warns(UserWarning, match="local disk.*dml.cache.directory") as warned:
        fitted = fit(model, rows)
    assert len(warned) == 1
    assert_same_as_in_memory(fitted, model, rows)


@pytest.mark.exhaustive
@each_model
def test_a_killed_worker_changes_nothing_and_leaves_no_files(
    client, rows, model, on_round, tmp_path
):
    killing = on_round(1, lambda: kill(client, workers_of(client)[:1]))
    with dask.config.set({"dml.cache.directory": tmp_path}):
        fitted = fit(model, rows, killing)
    assert killing.done
    assert_same_as_in_memory(fitted, model, rows)
    wait_for_clean_up(tmp_path)


def test_the_files_go_when_their_client_is_gone(client, cluster):
    folders = list_local_directories(client)
    with Client(cluster, set_as_default=False) as owner:
        cache = FitCache(owner, is_shared=True)
        get_store = cache.open()
        owner.submit(lambda: get_store().write("chunk-0-X", [np.ones(3)]), pure=False).result()
        assert list_cache_files(*folders)
    wait_for_clean_up(*folders)


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", [{"consistency": "async"}, {"topology": "peer-to-peer"}])
def test_asynchronous_fits_read_the_source_once(rows, options, local):
    runtime = dml.Runtime(faults=dml.FaultPolicy(speculation_factor=1e6), **options)
    fitted = LogisticRegression(runtime=runtime).fit(rows.X, rows.y)
    assert rows.take_counts() == [1] * N_CHUNKS
    expected = LogisticRegression(runtime=local).fit(rows.X, rows.y)
    np.testing.assert_allclose(fitted.coef_, expected.coef_, atol=1e-3)


@pytest.mark.exhaustive
def test_each_column_chunk_is_read_once(rows):
    rows.X = rows.X.rechunk({1: 3}, method="tasks")
    model = LogisticRegression(solver="block-newton")
    fitted = fit(model, rows)
    assert rows.take_counts() == [1] * N_CHUNKS
    assert_same_as_in_memory(fitted, model, rows)


def test_a_large_dependency_of_all_chunks_is_computed_once(rows, tmp_path):
    def make_encoder(table):
        with (tmp_path / "encoders").open("a") as file:
            file.write(".")
        return table

    encoder = dask.delayed(make_encoder)(np.ones(200_000))
    rows.X = rows.X.map_blocks(lambda X, table: X * table[0], encoder, meta=rows.X._meta)
    fit(LogisticRegression(), rows)
    assert (tmp_path / "encoders").read_text() == "."


@pytest.mark.stragglers
@pytest.mark.parametrize(
    ("model", "slow_task", "n_moves"),
    [(LINEAR, 3, 6), (TREES, 5, 0), (TREES, 3, 6)],
    ids=["linear", "trees", "trees before their states"],
)
def test_blocks_settle_again_after_one_slow_task(rows, model, slow_task, n_moves, monkeypatch):
    """The timings are made up: a block takes a second, and twenty on a worker that took it over."""
    workers_by_run = {}  # Trees sample their rows in a run of its own, wherever they were read.
    n_taken_over = []  # for each task
    read_results = Dispatcher.read_results

    def with_timings(dispatcher, blocks, *arguments):
        nodes, (record,), nbytes = read_results(dispatcher, blocks, *arguments)
        worker = record.worker
        evaluated_by = workers_by_run.setdefault(dispatcher._context.run_id, {})
        n_taken_over.append(sum(evaluated_by.get(block, worker) != worker for block in blocks))
        evaluated_by.update(dict.fromkeys(blocks, worker))
        slowdown = 3.0 if len(n_taken_over) == slow_task else 1.0
        busy_s = slowdown * len(blocks) + 19.0 * n_taken_over[-1]
        return nodes, [record._replace(busy_s=busy_s)], nbytes

    monkeypatch.setattr(Dispatcher, "read_results", with_timings)
    rows.X = rows.X.rechunk({0: 100}, method="tasks")
    fit(model, rows)
    # Three blocks leave and return, unless their states would have to be rebuilt.
    assert sum(n_taken_over) == n_moves


def test_paged_states_are_shared_with_a_worker_that_returns(client, rows):
    source = dask_source(rows.X, rows.y, None, None)
    survivor = workers_of(client)[0]
    with closing(ClusterExecutor(client, source)) as executor:
        executor.placement.has_paged_states = True
        placed = executor.placement.choose_workers(dict.fromkeys(range(N_CHUNKS), (survivor,)))
    assert [*placed.values()].count(survivor) == N_CHUNKS // 2


@pytest.mark.stragglers
@pytest.mark.parametrize(("is_paged", "n_duplicates"), [(False, 1), (True, 0)])
def test_a_late_task_is_not_duplicated_if_rebuilding_its_states_takes_longer(
    client, rows, monkeypatch, is_paged, n_duplicates
):
    monkeypatch.setattr(WorkerRegistry, "bandwidth", 1e8)
    source = dask_source(rows.X, rows.y, None, None)
    with closing(ClusterExecutor(client, source)) as executor:
        executor.placement.has_paged_states = is_paged
        recovery = RoundRecovery(
            executor.context.policy, [3e8, 3e8], executor.placement.takeover_bandwidth
        )
    fast, _ = recovery.start([("fast", (0,)), ("late", (1,))], now_s=0.0)
    recovery.record_result(fast.key, now_s=0.5)
    assert len(recovery.plan_attempts(30.0, {"fast": 1, "late": 1}, ())) == n_duplicates


@each_model
def test_dask_spills_no_rows_and_loses_no_states(client, rows, model, on_round):
    def spill(dask_worker):
        while dask_worker.data.fast:
            dask_worker.data.evict()
        return dask_worker.data.spilled_total.disk

    spilled_bytes = {}
    fitted = fit(model, rows, on_round(1, lambda: spilled_bytes.update(client.run(spill))))
    assert 0 < sum(spilled_bytes.values()) < rows.X.nbytes / 4
    assert rows.take_counts() == [1] * N_CHUNKS
    assert "a worker worked from disk" in str(fitted.diagnose())
    assert_same_as_in_memory(fitted, model, rows)


@pytest.mark.parametrize("is_persisted", [False, True])
def test_damaged_chunks_that_have_no_loader_get_one(client, fill_memory, on_round, is_persisted):
    """All chunks are cut from one large array, which they must not keep in memory."""
    whole = da.random.default_rng(0).normal(size=(4_000, 6), chunks=-1)
    X = (whole.persist() if is_persisted else whole).rechunk({0: 1_000}, method="tasks")
    y = X[:, 0] * X[:, 1] > 0
    model = LogisticRegression(solver="lbfgs")
    expected = model.fit(X, y).coef_
    fill_memory()
    folders = list_local_directories(client)
    damaging = on_round(0, lambda: damage_three(list_cache_files(*folders)))
    np.testing.assert_array_equal(model.set_params(callbacks=[damaging]).fit(X, y).coef_, expected)
    assert damaging.done


@pytest.mark.parametrize("n_chunks", [2, 20])
def test_the_chunks_of_a_retired_worker_do_not_each_carry_an_encoder(
    client, fill_memory, on_round, n_chunks
):
    """Without their rows, Dask takes them to be tiny, and sends them all in one message."""

    def measure_chunks(dask_worker):
        chunks = [each for each in dask_worker.data.values() if isinstance(each, HeldChunk)]
        return [len(cloudpickle.dumps(chunk)) for chunk in chunks]

    def retire():
        sizes.extend(chain(*client.run(measure_chunks).values()))
        client.retire_workers(workers_of(client)[:1])

    def encode(block, encoder):
        return block * encoder.table[2]

    sizes = []
    encoder = dask.delayed(SimpleNamespace(table=np.arange(200_000.0)))
    X = da.random.default_rng(0).normal(size=(80_000, 30), chunks=(80_000 // n_chunks, -1))
    X = X.map_blocks(encode, encoder, meta=X._meta)
    y = X[:, 0] * X[:, 1] > 0
    expected = clone(LINEAR).fit(X, y).coef_
    fill_memory()
    fitted = clone(LINEAR).set_params(callbacks=[on_round(1, retire)]).fit(X, y)
    np.testing.assert_array_equal(fitted.coef_, expected)
    assert max(sizes) < 100_000


@pytest.mark.parametrize("is_full_from_the_start", [True, False])
def test_dask_accepts_tasks_whose_blocks_exceed_the_memory(
    client, cluster, fill_memory, on_round, monkeypatch, tmp_path, is_full_from_the_start
):
    """Blocks that were loaded into memory count in full, as do those of a retired worker."""

    def shrink_memory():
        fill_memory()
        chunk_bytes = (rows.X.nbytes + rows.y.nbytes) // N_CHUNKS
        for worker in cluster.scheduler.workers.values():
            monkeypatch.setattr(worker, "memory_limit", chunk_bytes)

    monkeypatch.setattr("dask_dml._distributed.rpc.MAX_ROUND_S", 0.0)
    monkeypatch.setattr(MemoryGauge, "read", lambda *_: (0.0, 0.0))
    monkeypatch.setattr(
        WorkerRegistry, "memory_limits", lambda self: dict.fromkeys(self.threads, float("inf"))
    )
    rows = CountedRows(tmp_path)
    model = LogisticRegression(solver="lbfgs")
    if is_full_from_the_start:
        shrink_memory()
    fitted = fit(model, rows, *([] if is_full_from_the_start else [on_round(0, shrink_memory)]))
    assert ("work-resubmitted" not in set(fitted.faults_["kind"])) == is_full_from_the_start
    assert_same_as_in_memory(fitted, model, rows)
