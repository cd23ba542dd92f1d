"""Blocks are copied only if they must be, and nothing is left behind."""

from __future__ import annotations

from collections import Counter

import dask.array as da
import numpy as np
import pytest
import sklearn.linear_model
from distributed import futures_of, get_worker, wait
from support.clusters import workers_of

import dask_dml as dml
from dask_dml._data.blocks.block_source import WHOLE, dask_source
from dask_dml._data.values.targets import TargetKind
from dask_dml._distributed.executor import ClusterExecutor
from dask_dml._engine.data_summary import DataSummaryQuery
from dask_dml._engine.loop import FitStarted, RoundEnded
from dask_dml.errors import DataWarning
from dask_dml.linear_model import LogisticRegression, Ridge, RidgeCV

pytestmark = pytest.mark.usefixtures("quiet", "no_stealing")


@pytest.fixture
def no_stealing(client):
    """Keep Dask from giving tasks, and with them blocks, of a busy worker to an idle one."""

    async def switch(do, dask_scheduler):
        await getattr(dask_scheduler.extensions["stealing"], do)()

    client.run_on_scheduler(switch, "stop")
    yield
    client.run_on_scheduler(switch, "start")


@pytest.fixture
def persisted(client, persist_at, problem):
    """Blocks of X and y, the first half on one worker and the others on the other."""
    lazy = [problem.lazy(values) for values in (problem.X, problem.two)]
    data = persist_at(lazy, lambda chunk: chunk // 4)
    yield data
    client.cancel(data)


@pytest.fixture
def skewed(client, problem):
    """Blocks of X and y, all of them on one worker."""
    first = workers_of(client)[0]
    data = client.persist([problem.lazy(problem.X), problem.lazy(problem.two)], workers=[first])
    wait(data)
    yield data
    client.cancel(data)


def who_has(client, *arrays):
    return {key: sorted(held) for key, held in client.who_has(futures_of(arrays)).items()}


def prefixes(keys):
    """Return the names of our own tasks, without run and number."""
    names = [key[0] if isinstance(key, tuple) else key for key in keys]
    return {"-".join(name.split("-")[:2]) for name in names if name.startswith("dml-")}


class Watch:
    """Notes the scheduler's tasks at every event."""

    def __init__(self, client):
        self.client = client
        self.tasks = []

    def __call__(self, event):
        if isinstance(event, FitStarted | RoundEnded):
            tasks = self.client.run_on_scheduler(
                lambda dask_scheduler: {
                    key: sorted(worker.address for worker in task.who_has or ())
                    for key, task in dask_scheduler.tasks.items()
                }
            )
            self.tasks.append(tasks)


def test_balanced_data_stays_where_it_is(client, persisted, scheduler_tasks, patient):
    X, _ = persisted
    before = who_has(client, X)
    tasks = scheduler_tasks()
    watch = Watch(client)
    LogisticRegression(callbacks=[watch], runtime=patient).fit(*persisted)
    for during in watch.tasks:
        assert {key: during[key] for key in before} == before
        assert not prefixes(during) & {"dml-move", "dml-send"}
    assert who_has(client, X) == before
    assert scheduler_tasks() == tasks


def test_blocks_derived_from_persisted_data_are_computed_on_its_workers(
    client, persist_at, problem
):
    """Slices and sums of persisted blocks: those are not sent about for it."""
    workers = workers_of(client)
    # Every other block on the same worker, which is no run of neighbors.
    (X,) = persist_at([problem.lazy(problem.X)], lambda chunk: chunk % 2)
    before = who_has(client, X)
    y = problem.lazy(problem.two, X.chunks[0])
    executor = ClusterExecutor(client, dask_source(X[:, :4] * 2.0, y, None, None))
    placed = executor.blocks.placed
    executor.run_round(DataSummaryQuery(TargetKind.CLASSES, executor.source.feature_names))
    assert who_has(client, X) == before
    executor.close()
    assert [placed[block] for block in range(8)] == workers * 4
    client.cancel(X)


def test_persisted_data_does_not_come_to_the_client(client, persisted, monkeypatch):
    sizes = []
    gather = client.gather

    async def gathered(futures, **arguments):
        results = await gather(futures, **arguments)
        sizes.extend(result.nbytes for result in results)
        return results

    monkeypatch.setattr(client, "gather", gathered)
    LogisticRegression().fit(*persisted)
    block = 128 * persisted[0].shape[1] * 8
    assert len(sizes) > 0
    assert max(sizes) < block


def test_skewed_data_is_spread(client, skewed, local, same_bits, problem):
    executor = ClusterExecutor(client, dask_source(*skewed, None, None))
    rows = Counter()
    for block, worker in executor.blocks.placed.items():
        rows[worker] += skewed[0].chunks[0][block]
    executor.close()
    assert max(rows.values()) <= 1.1 * sum(rows.values()) / 2
    fitted = LogisticRegression().fit(*skewed)
    data = problem.lazy(problem.X), problem.lazy(problem.two)
    same_bits(fitted, LogisticRegression(runtime=local).fit(*data))
    assert set(fitted.history_["workers"]) == {2}
    assert all(who_has(client, *skewed).values())


def test_work_is_done_where_blocks_were_placed(client, problem):
    X = problem.lazy(problem.X, rows=40)
    y = problem.lazy(problem.two, rows=40)
    executor = ClusterExecutor(client, dask_source(X, y, None, None))
    try:
        survey = executor.run_round(
            DataSummaryQuery(TargetKind.CLASSES, executor.source.feature_names)
        )
        placed = Counter(executor.blocks.placed.values())
    finally:
        executor.close()
    assert set(survey.busy_s) == set(placed)
    assert max(placed.values()) - min(placed.values()) <= 1


def test_lazy_data_is_computed_once(client, problem, tmp_path):
    """Each block leaves a file's worth of a mark whenever it is made."""
    marks = tmp_path / "marks"

    def mark(block, block_info=None):
        with marks.open("a") as file:
            file.write(f"{block_info[0]['chunk-location'][0]}\n")
        return block

    X = problem.lazy(problem.X).map_blocks(mark, dtype=float, meta=np.empty((0, 0)))
    LogisticRegression().fit(X, problem.lazy(problem.two))
    made = [int(line) for line in marks.read_text().split()]
    assert sorted(made) == list(range(X.numblocks[0]))


def test_tasks_have_the_names_that_the_dashboard_shows(client, problem):
    data = problem.lazy(problem.X), problem.lazy(problem.two)
    LogisticRegression(solver="lbfgs", runtime=dml.Runtime(client)).fit(*data)
    names = client.run_on_scheduler(lambda dask_scheduler: set(dask_scheduler.task_prefixes))
    assert {"dml-summary", "dml-gradient", "dml-hessian"} <= names


@pytest.mark.slow
def test_large_theta_goes_to_the_workers_once(client, local, same_bits, monkeypatch):
    """20,000 columns: 320 kB a request, which would be sent with every task."""
    monkeypatch.setattr("dask_dml._distributed.rpc.MAX_ROUND_S", 0.0)  # all rounds use tasks
    rng = np.random.default_rng(0)
    X = rng.normal(size=(64, 20_000)).astype(np.float32)
    y = (X[:, 0] + 0.1 * rng.normal(size=64) > 0).astype(int)
    data = da.from_array(X, chunks=(8, -1)), da.from_array(y, chunks=8)
    watch = Watch(client)
    submitted = []
    submit = client.submit

    def noting(function, *arguments, **options):
        submitted.append((options.get("key"), arguments))
        return submit(function, *arguments, **options)

    monkeypatch.setattr(client, "submit", noting)
    arguments = {"solver": "lbfgs", "max_iter": 500, "tol": 1e-4}
    fitted = LogisticRegression(**arguments, callbacks=[watch]).fit(*data)
    same_bits(fitted, LogisticRegression(**arguments, runtime=local).fit(*data))
    rounds = [given for key, given in submitted if str(key[0]).startswith("dml-gradient")]
    assert len(rounds) >= 4
    # Arguments of a packed task: its bytes, and the futures that it depends on.
    assert all(len(packed) < 10_000 for _, packed, _ in rounds)
    requests = [
        [f for f in futures if f.key[0].startswith("dml-request")] for *_, futures in rounds
    ]
    assert all(len(found) == 1 for found in requests)


@pytest.mark.slow
def test_data_of_the_user_outlives_an_exception(client, persisted, scheduler_tasks, on_round):
    before = who_has(client, persisted[0])
    tasks = scheduler_tasks()

    def fail():
        raise ZeroDivisionError("in a callback")

    # The traceback that is held here holds the frames of the fit.
    with pytest.raises(ZeroDivisionError) as raised:
        LogisticRegression(callbacks=[on_round(1, fail)]).fit(*persisted)
    assert scheduler_tasks() == tasks
    assert who_has(client, persisted[0]) == before
    assert raised.type is ZeroDivisionError


@pytest.mark.slow
@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("kind", ["numpy", "skewed"])
def test_nothing_is_left_after_bad_data(client, problem, scheduler_tasks, kind, request):
    if kind == "skewed":
        X, y = request.getfixturevalue("skewed")
        y = y * 0
    else:
        X = problem.X
        y = problem.two * 0
    tasks = scheduler_tasks()
    with pytest.raises(dml.errors.DataError) as raised:
        LogisticRegression().fit(X, y)
    assert scheduler_tasks() == tasks
    assert "class" in str(raised.value)


@pytest.mark.slow
def test_large_in_memory_rows_are_sent_without_a_warning(client, local, same_bits):
    """40 MB, of which Dask would warn in one piece; a warning fails the test."""
    X = np.random.default_rng(0).normal(size=(500_000, 10))
    y = X @ np.arange(10.0)
    fitted = Ridge().fit(X, y)
    same_bits(fitted, Ridge(runtime=local).fit(X, y))
    assert set(fitted.history_["workers"]) == {2}


@pytest.mark.usefixtures("split")
def test_few_chunks_are_shared_evenly_and_only_rows_that_move_are_copied(client, few):
    before = who_has(client, *few)
    executor = ClusterExecutor(client, dask_source(*few, None))
    n_rows = Counter()
    for block, worker in executor.blocks.placed.items():
        n_rows[worker] += executor.source.row_chunks[block]
    assert set(n_rows.values()) == {500}
    moved = [data.held for data in executor.blocks.data.values() if data.rows == WHOLE]
    assert sum(len(part.read(["X"])["X"]) for part in client.gather(moved)) == 150
    assert who_has(client, *few) == before
    executor.close()


@pytest.mark.slow
@pytest.mark.usefixtures("split")
def test_few_chunks_give_an_identical_model_wherever_they_are(
    client, few, problem, local, same_bits
):
    data = [problem.lazy(each, 350) for each in (problem.X, problem.three, problem.weight)]
    expected = LogisticRegression(solver="lbfgs", runtime=local).fit(*data)
    for given in (few, data):
        same_bits(LogisticRegression(solver="lbfgs").fit(*given), expected)


@pytest.mark.usefixtures("split")
def test_lost_parts_of_a_chunk_are_made_again_together(client, few):
    """Its worker is suspect: the other one makes the chunk again, once."""
    executor = ClusterExecutor(client, dask_source(*few, None))
    executor.run_round(DataSummaryQuery(TargetKind.CLASSES, executor.source.feature_names))
    recovery = executor.dispatcher.recovery
    placed = executor.blocks.placed
    suspect = placed[8]
    other = placed[0]
    assert suspect != other
    again = recovery.recompute([8, 9], other, [suspect])
    assert again == set(range(8, 16))
    assert len({executor.blocks.data[block].held.key for block in again}) == 1
    assert recovery.recompute([10, 11], other, [suspect]) == set()
    executor.close()


def test_the_client_reads_no_block_to_check_for_leakage_or_to_store_errors(client):
    def read_on_worker(block):
        get_worker()
        return block

    X = np.random.default_rng(0).normal(size=(4_000, 3))
    lazy = da.from_array(X, (2_000, 3)).map_blocks(read_on_worker, meta=X[:0])
    with pytest.warns(DataWarning, match="'x1' alone can separate"):
        LogisticRegression(C=1e4).fit(lazy, X[:, 1] > 0)
    y = X[:, 0] * X[:, 1]
    expected = sklearn.linear_model.RidgeCV(store_cv_results=True).fit(X, y).cv_results_
    np.testing.assert_allclose(
        RidgeCV(store_cv_results=True).fit(lazy, y).cv_results_, expected, atol=1e-8
    )
