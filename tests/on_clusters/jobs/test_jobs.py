"""Fits that a worker drives give the same model, and behave as they do in the client."""

from __future__ import annotations

import os
import signal
import sys
import threading
from concurrent.futures import CancelledError

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from distributed import Client, Scheduler, Security, SpecCluster, Worker, wait
from sklearn import linear_model
from sklearn.exceptions import ConvergenceWarning
from sklearn.pipeline import make_pipeline
from sklearn.tree import DecisionTreeRegressor
from support.clusters import workers_of
from support.commands import call, call_json
from support.jobs import check_nothing_stays, get_driver

import dask_dml as dml
from dask_dml.callbacks import FitEnded, FitStarted, RoundEnded
from dask_dml.cluster import KMeans
from dask_dml.errors import ClusterError, DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression, Ridge, SGDRegressor
from dask_dml.model_selection import GridSearchCV, RandomizedSearchCV, cross_val_score
from dask_dml.preprocessing import TableVectorizer

ON_WORKER = dml.Runtime(driver="worker")


@pytest.fixture(autouse=True)
def nothing_stays(client):
    yield
    check_nothing_stays(client)


@pytest.fixture
def data(problem):
    return problem.lazy(problem.X), problem.lazy(problem.three)


def endless(**arguments):
    return SGDRegressor(max_iter=10**6, tol=None, **arguments)


def test_a_worker_fits_the_same_model_and_callbacks_run_here(data, descent, local, same_bits):
    events = []
    model = descent(runtime=ON_WORKER, callbacks=[lambda e: events.append((e, os.getpid()))])
    callbacks = model.callbacks
    assert model.fit(*data) is model
    same_bits(model, expected := descent(runtime=local).fit(*data))
    assert (model.history_.attrs["driver"], expected.history_.attrs["driver"]) == (
        "worker",
        "client",
    )
    assert model.runtime is ON_WORKER
    assert model.callbacks is callbacks
    assert {pid for _, pid in events} == {os.getpid()}
    objectives = [event.objective for event, _ in events if isinstance(event, RoundEnded)]
    assert objectives == model.history_["objective"].tolist()
    assert isinstance(events[-1][0], FitEnded)
    assert dml.jobs().empty


@pytest.mark.slow
def test_warnings_and_errors_reach_the_caller_every_time(data, descent, problem):
    for _ in range(3):  # so that one of the two workers drives twice
        with pytest.warns(ConvergenceWarning, match="raise max_iter") as caught:
            descent(runtime=ON_WORKER, max_iter=2).fit(*data)
        assert [warning.filename for warning in caught] == [__file__]
    spoilt = problem.lazy(np.where(problem.X > 9.0, np.nan, problem.X))
    with pytest.raises(DataError, match="NaN") as raised:
        descent(runtime=ON_WORKER).fit(spoilt, data[1])
    assert raised.value.__cause__ is None
    with dask.config.set({"dml.full-tracebacks": True}), pytest.raises(DataError) as raised:
        descent(runtime=ON_WORKER).fit(spoilt, data[1])
    assert "Traceback" in str(raised.value.__cause__)
    assert "linear_model" in str(raised.value.__cause__)


@pytest.mark.slow
def test_an_interrupt_ends_the_fit_and_leaves_a_checkpoint(
    problem, on_round, tmp_path, monkeypatch
):
    def interrupt():
        raise KeyboardInterrupt

    monkeypatch.chdir(tmp_path)
    checkpoint = dml.Checkpoint("kept", every_rounds=10**6)
    model = endless(runtime=ON_WORKER, callbacks=[on_round(2, interrupt)], checkpoint=checkpoint)
    with pytest.raises(KeyboardInterrupt):
        model.fit(problem.lazy(problem.X / 30), problem.lazy(problem.number))
    assert not hasattr(model, "coef_")
    assert [path.name[:6] for path in (tmp_path / "kept").iterdir()] == ["round-"]


@pytest.mark.slow
def test_persisted_rows_and_lazy_attributes_belong_to_this_client(client, problem, local):
    X = client.persist(problem.lazy(problem.X))
    model = KMeans(3, runtime=ON_WORKER).fit(X)
    expected = KMeans(3, runtime=local).fit(problem.lazy(problem.X))
    np.testing.assert_array_equal(
        model.labels_.compute(), expected.labels_.compute(scheduler="sync")
    )


@pytest.mark.slow
def test_searches_run_on_a_worker_as_a_whole(data, problem, local):
    def search(runtime):
        grid = {"alpha": [1.0, 100.0], "fit_intercept": [True, False]}
        fitted = GridSearchCV(Ridge(runtime=runtime), grid, cv=2, n_jobs=2)
        return fitted.fit(data[0], problem.lazy(problem.number))

    fitted, expected = search(ON_WORKER), search(local)
    assert fitted.best_estimator_.history_.attrs["driver"] == "worker"
    assert fitted.best_estimator_.runtime is ON_WORKER
    scores = fitted.cv_results_["mean_test_score"]
    np.testing.assert_array_equal(scores, expected.cv_results_["mean_test_score"])
    folds = cross_val_score(Ridge(runtime=ON_WORKER), data[0], problem.number, cv=2)
    assert folds.mean() == pytest.approx(scores[0])


@pytest.mark.slow
def test_a_search_over_another_librarys_estimator_fits_on_the_workers(client, problem):
    class Tree(DecisionTreeRegressor):
        def score(self, X, y):
            return os.getpid()

    search = GridSearchCV(Tree(), {"max_depth": [1, 2]}, cv=2, refit=False)
    scores = search.fit(problem.X, problem.number).cv_results_["split0_test_score"]
    assert {*scores} <= {*client.run(os.getpid).values()}
    scores = search.set_params(n_jobs=1).fit(problem.X, problem.number).cv_results_
    assert {*scores["split0_test_score"]} == {os.getpid()}
    search = GridSearchCV(linear_model.Lasso(max_iter=1), {"alpha": [1e-6]}, cv=2, refit=False)
    with pytest.warns(ConvergenceWarning):
        search.fit(problem.X, problem.number)


@pytest.mark.slow
@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP], ids=["kill", "stop"])
def test_another_worker_continues_if_the_driver_is_lost(client, problem, local, signal_number):
    data = problem.lazy(problem.X / 30), problem.lazy(problem.number)
    first_rounds = []

    def is_replicated(dask_scheduler):
        (job,) = dask_scheduler.plugins["dml-job-board"]._jobs.values()
        return job.holder

    class Slow(SGDRegressor):
        """Pauses in each round until its state has been copied, and again until it is killed."""

        def fit(self, X, y):
            from dask_dml._engine.job_context import current_driver

            replicas = current_driver().replicas
            self.callbacks = [*self.callbacks, lambda e: replicas.restart or pause(e, replicas)]
            super().fit(X, y).callbacks = ()
            return self

    def pause(event, replicas):
        match event:
            case RoundEnded(round=0):  # On a busy machine, a copy may be due already.
                replicas.put = lambda key, record: None
            case RoundEnded(round=1):
                del replicas.put
                threading.Event().wait(3.0)
            case RoundEnded(round=2):
                threading.Event().wait(120.0)

    def note(event):
        if isinstance(event, FitStarted):
            first_rounds.append(event.first_round)

    job = dml.submit(Slow(max_iter=6, tol=None, callbacks=[note]), *data, name="fit")
    while not client.run_on_scheduler(is_replicated):
        with pytest.raises(TimeoutError):
            job.result(timeout=0.2)
    victim = get_driver(client)
    os.kill(client.run(os.getpid, workers=[victim])[victim], signal_number)
    model = job.result()
    expected = SGDRegressor(max_iter=6, tol=None, runtime=local).fit(*data)
    np.testing.assert_array_equal(model.coef_, expected.coef_)
    assert first_rounds == [0, 2]
    (event,) = model.faults_.query("kind == 'driver-lost'").itertuples()
    assert event.worker == victim
    assert "resumed after round 1" in event.action


@pytest.mark.slow
def test_a_later_client_collects_a_pipeline_whose_persisted_table_outlived_its_client(
    client, cluster, problem, local
):
    table = pd.DataFrame(problem.X[:, :3], columns=[*"abc"]).assign(kind=problem.three)
    table = table.assign(y=problem.two)
    with Client(cluster, set_as_default=False) as first:
        frame = first.persist(dd.from_pandas(table, npartitions=4))
        model = LogisticRegression(runtime=dml.Runtime(first), callbacks=[lambda _: None])
        dml.submit(
            make_pipeline(TableVectorizer(), model), frame[[*"abc", "kind"]], frame["y"], name="a"
        )
    assert not hasattr(model, "coef_")
    job = dml.attach("a")
    fitted = job.result()
    assert job.status == "finished"
    expected = make_pipeline(TableVectorizer(), LogisticRegression(runtime=local))
    expected.fit(table.drop(columns="y"), table["y"])
    np.testing.assert_allclose(
        fitted.predict_proba(table), expected.predict_proba(table), atol=1e-6
    )
    job.forget()
    with pytest.raises(ClusterError, match="has no job 'a'"):
        dml.attach("a")


@pytest.mark.slow
def test_two_jobs_run_at_once_and_a_name_is_used_once(client, data, problem):
    long = dml.submit(endless(), data[0] / 30, problem.number, name="long")
    with pytest.raises(ClusterError, match="already has a job 'long': choose another name"):
        dml.submit(Ridge(), data[0], problem.number, name="long")
    with pytest.raises(ClusterError, match=r"no job 'lung'\. It has 'long'"):
        dml.attach("lung")
    assert dml.submit(Ridge(), data[0], problem.number).result().coef_.shape == (6,)
    assert long.status == "running"
    long.cancel()
    assert long.status == "cancelled"
    with pytest.raises(CancelledError):
        long.result()


@pytest.mark.slow
def test_a_result_that_nobody_collects_expires(problem, until):
    with dask.config.set({"dml.job-expiry": "100ms"}):
        dml.submit(Ridge(), problem.X, problem.number)
    until(lambda: dml.jobs().empty, "the job has expired")


@pytest.mark.slow
def test_a_worker_with_the_resource_hosts_the_driver(client, problem):
    chosen = workers_of(client)[-1]

    def offer(amount, dask_scheduler):
        resources = dask_scheduler.workers[chosen].resources
        resources.update({"dml-driver": amount}) if amount else resources.pop("dml-driver")

    client.run_on_scheduler(offer, 1)
    try:
        job = dml.submit(Ridge(), problem.X, problem.number)
        wait(client.submit(int, pure=False))
        assert get_driver(client) == chosen
        job.result()
    finally:
        client.run_on_scheduler(offer, 0)


@pytest.mark.slow
def test_the_command_line_detaches_and_attaches(client, problem, tmp_path):
    dml.write_dataset(tmp_path / "rows.zarr", problem.X, problem.two)
    where = "--scheduler", client.scheduler.address
    started = call_json("fit", tmp_path / "rows.zarr", "--detach", "--name", "nightly", *where)
    assert started == {"job": "nightly"}
    fit = call_json("attach", "nightly", "--model", tmp_path / "model.zarr", *where)
    assert (fit["stopped"], fit["n_rows"]) == ("converged", len(problem.X))
    assert dml.load_model(tmp_path / "model.zarr").score(problem.X, problem.two) > 0.8
    assert "needs --scheduler" in call("fit", "rows.zarr", "--detach", status=2).stderr


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs a folder that differs by process")
def test_a_checkpoint_folder_that_the_workers_do_not_see_is_refused(problem, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = Ridge(runtime=ON_WORKER, checkpoint="/proc/self/cwd/kept")
    with pytest.raises(ClusterError, match=r"a folder of this machine, .* use a URL"):
        model.fit(problem.X, problem.number)


@pytest.mark.slow
def test_cancelling_stops_a_driver_that_computes_by_itself(problem):
    with dask.config.set({"dml.small-bytes": "8 MB"}):
        job = dml.submit(endless(), problem.X / 30, problem.number)
    with pytest.raises(TimeoutError):
        job.result(timeout=2.0)
    job.cancel()  # The fixture `nothing_stays` waits for the driver's thread to end.


@pytest.mark.slow
def test_a_lazy_parameter_reaches_the_driver(problem, local):
    X = problem.lazy(problem.X)
    model = KMeans(3, init=X[:3], max_iter=1, runtime=ON_WORKER).fit(X)
    expected = KMeans(3, init=problem.X[:3], max_iter=1, runtime=local).fit(X)
    np.testing.assert_array_equal(model.cluster_centers_, expected.cluster_centers_)


@pytest.mark.slow
def test_one_worker_with_one_thread_and_only_its_own_certificate(data, descent, local, same_bits):
    security = Security.temporary()
    own = {
        f"tls_worker_{part}": getattr(security, f"tls_worker_{part}") for part in ("key", "cert")
    }
    of_worker = Security(require_encryption=True, tls_ca_file=security.tls_ca_file, **own)
    options = {"protocol": "tls", "host": "127.0.0.1"}
    with (
        SpecCluster(
            {0: {"cls": Worker, "options": {"nthreads": 1, "security": of_worker, **options}}},
            {
                "cls": Scheduler,
                "options": {"dashboard_address": ":0", "security": security, **options},
            },
            security=security,
        ) as cluster,
        Client(cluster, set_as_default=False) as other,
    ):
        model = descent(runtime=dml.Runtime(other, driver="worker")).fit(*data)
    same_bits(model, descent(runtime=local).fit(*data))


def test_what_cannot_run_on_a_worker_is_refused_with_a_remedy(problem):
    model = LogisticRegression(runtime=ON_WORKER, class_weight={0: threading.Lock()})
    with pytest.raises(ClusterError, match=r"cannot be pickled .*: remove locks"):
        model.fit(problem.X, problem.two)
    with pytest.raises(IncompatibleError, match="remove that runtime"):
        dml.submit(Ridge(runtime=dml.Runtime(driver="client")), problem.X, problem.number)
    with pytest.raises(IncompatibleError, match="client='local' needs it in this process"):
        dml.Runtime("local", driver="worker")
    with pytest.raises(ValueError, match="'auto', 'client' or 'worker', got 'laptop'"):
        dml.Runtime(driver="laptop")


@pytest.mark.slow
def test_random_generators_advance_as_in_the_client(data):
    def draw(driver):
        np.random.seed(0)  # noqa: NPY002 - as in many notebooks
        model = LogisticRegression(runtime=dml.Runtime(driver=driver))
        own = np.random.RandomState(1)
        searches = [
            RandomizedSearchCV(model, {"C": range(1, 999)}, n_iter=1, cv=2, random_state=state)
            for state in (None, own)
        ]
        drawn = [search.set_params(refit=False).fit(*data).best_params_ for search in searches]
        return drawn, np.random.rand(), own.rand()  # noqa: NPY002

    assert draw("worker") == draw("client")


@pytest.mark.slow
def test_a_search_prints_in_the_client_and_keeps_lazy_attributes(client, data, capsys):
    search = GridSearchCV(KMeans(runtime=ON_WORKER, n_init=1), {"n_clusters": [2]}, cv=2, verbose=2)
    X = data[0].persist()
    best = search.fit(X).best_estimator_
    assert capsys.readouterr().out.count("[CV] END") == 2
    np.testing.assert_array_equal(best.labels_, best.predict(X))
    # These labels would depend on data that the search has persisted and released again.
    assert not hasattr(search.fit(data[0]).best_estimator_, "labels_")
