"""A job with an output outlives its cluster, and never touches what is not its own."""

from __future__ import annotations

import errno
import json
import math
import threading

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from distributed import Client
from scipy import stats
from sklearn.calibration import CalibratedClassifierCV
from sklearn.pipeline import make_pipeline
from sklearn.tree import DecisionTreeRegressor
from support.clusters import DEADLINE_S, wait_until
from support.jobs import start_threaded_cluster, wait_for_line
from support.markers import DROPPED, find_markers, make_marked_table
from support.networks import nn, require_torch

import dask_dml as dml
from dask_dml._call.jobs import handle
from dask_dml._call.jobs import output as job_output
from dask_dml._call.jobs.outbox import Outbox
from dask_dml._engine import checkpoint
from dask_dml.errors import (
    ClusterError,
    DataError,
    DataWarning,
    FaultWarning,
    FitError,
    IncompatibleError,
    StoreError,
    StoreExistsError,
    StoreFormatError,
)
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression, Ridge, SGDRegressor
from dask_dml.model_selection import GridSearchCV, RandomizedSearchCV
from dask_dml.neural_network import TorchRegressor
from dask_dml.preprocessing import LabelEncoder, TableVectorizer
from dask_dml.wrappers import ParallelPostFit

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(60, 3))
Y = X @ [1.0, 2.0, 3.0]


@pytest.fixture
def threaded():
    with start_threaded_cluster(1) as client:
        yield client


@pytest.fixture
def output(tmp_path):
    return tmp_path / "nightly"


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def read_status(output):
    return json.loads((output / "job.json").read_text())


def submit_endless(output):
    return dml.submit(SGDRegressor(max_iter=10**9, tol=None), X, Y, output=output)


def test_the_same_call_continues_on_another_cluster_and_the_result_needs_none(output, monkeypatch):
    def pause(outbox, event):
        while getattr(event, "round", None) == 3:
            threading.Event().wait(0.01)

    model = SGDRegressor(max_iter=8, tol=None)
    with start_threaded_cluster(1), monkeypatch.context() as patch:
        patch.setattr(checkpoint, "_REPLICA_S", 0.0)
        patch.setattr(Outbox, "log_event", pause)
        job = dml.submit(model, X, Y, output=output)
        wait_until(lambda: any(output.glob("state/state-*")), "a state is written")
        job.cancel()
    with pytest.raises(StoreFormatError, match=r"no model yet.*'cancelled'.*submit it again"):
        dml.load_model(output)
    with start_threaded_cluster(1):
        job = dml.submit(model, X, Y, output=output)
        faults = dml.attach(job.name).result(DEADLINE_S).faults_
    assert "resumed after round" in faults.set_index("kind").loc["checkpoint-resumed", "action"]
    assert job.status == read_status(output)["status"] == "finished"
    assert job.logs().count("is running") == 2
    assert sorted(path.name for path in output.iterdir()) == ["job.json", "log.txt", "model"]
    model.fit(X, Y)
    for loaded in (dml.load_model(output), job.result()):
        np.testing.assert_array_equal(loaded.coef_, model.coef_)


@pytest.mark.usefixtures("threaded")
def test_a_finished_job_is_not_repeated_and_not_mistaken_for_another(output, tmp_path):
    def submit(alpha=1.0):
        frame = dd.read_parquet(tmp_path / "rows.parquet")
        model = make_pipeline(TableVectorizer(), Ridge(alpha=alpha))
        return dml.submit(model, frame[["km", "city"]], frame["y"], name="a", output=output)

    table = pd.DataFrame({"km": X[:, 0], "city": ["Rome", None, "Oslo"] * 20, "y": Y})
    table.to_parquet(tmp_path / "rows.parquet")
    fitted = submit().result()
    files = read_files(output)
    np.testing.assert_array_equal(submit().result().predict(table), fitted.predict(table))
    with pytest.raises(StoreExistsError, match=r"another job, 'a' .*'ridge__alpha' is 1.0 there"):
        submit(alpha=2.0)
    table.loc[59, "city"] = "Rome"
    table.to_parquet(tmp_path / "rows.parquet")
    with pytest.raises(StoreExistsError, match="on other data"):
        submit()
    assert read_files(output) == files
    assert dml.attach("a").status == "finished"


@pytest.mark.usefixtures("threaded")
def test_an_unusable_output_is_refused_and_left_alone(output, tmp_path):
    Ridge().fit(X, Y).save(tmp_path / "model.zarr")
    (tmp_path / "job.json").write_text('{"of": "another program"}')
    files = read_files(tmp_path)
    for path, reason in {
        tmp_path: "holds other data",
        tmp_path / "model.zarr": "holds other data",
        tmp_path / "model.zarr" / "job": "inside the Zarr store",
        tmp_path / "job.json": "is a file",
        tmp_path / "job.json" / "job": "cannot write",
    }.items():
        with pytest.raises(StoreError, match=reason):
            dml.submit(Ridge(), X, Y, output=path)
    for url in (tmp_path / "model.zip", "memory://job"):
        with pytest.raises(IncompatibleError, match="must be a folder"):
            dml.submit(Ridge(), X, Y, output=url)
    with pytest.raises(IncompatibleError, match="DecisionTreeRegressor cannot be saved"):
        dml.submit(DecisionTreeRegressor(), X, Y, output=output)
    assert read_files(tmp_path) == files
    assert dml.jobs().empty


def test_without_workers_the_error_comes_from_the_result(output, tmp_path):
    (tmp_path / "file").touch()
    with start_threaded_cluster(0) as client:
        unwritable = dml.submit(Ridge(), X, Y, output=tmp_path / "file" / "job")
        unshared = dml.submit(Ridge(), X, Y, output=output)
        output.rmdir()  # as it is on another machine
        client.cluster.scale(1)
        with pytest.raises(StoreError, match="the workers cannot write"):
            unwritable.result(DEADLINE_S)
        with pytest.raises(ClusterError, match="does not see: use a URL"):
            unshared.result(DEADLINE_S)


@pytest.mark.usefixtures("threaded")
def test_only_one_job_writes_at_a_time(output, monkeypatch):
    monkeypatch.setattr(job_output, "_HEARTBEAT_S", 0.1)
    first = submit_endless(output)
    wait_for_line(first, "round 0")
    with pytest.raises(ClusterError, match="already has a job that writes to"):
        submit_endless(output)
    with start_threaded_cluster(1):
        with pytest.raises(StoreExistsError, match=r"still writing .* from another cluster"):
            submit_endless(output)
        assert first.status == "running"

        # The first driver now falls silent for longer than its lease, and then wakes up.
        is_silent = threading.Event()
        monkeypatch.setattr(job_output, "_LEASE_S", 0.3)
        with monkeypatch.context() as patch:
            patch.setattr(job_output.OutputWriter, "_check_lease", lambda _: fail(is_silent))
            assert is_silent.wait(DEADLINE_S)
            second = submit_endless(output)
        with pytest.raises(StoreExistsError, match="has taken over"):
            first.result(DEADLINE_S)
        assert read_status(output)["name"] == second.name
        second.cancel()


def fail(has_failed):
    has_failed.set()
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.usefixtures("threaded")
def test_a_full_disk_keeps_the_model_on_the_cluster_and_a_searchs_draws(output, monkeypatch):
    search = RandomizedSearchCV(Ridge(), {"alpha": stats.uniform()}, n_iter=2, cv=2)
    with monkeypatch.context() as patch:
        patch.setattr(job_output, "save", lambda *_, **__: fail(threading.Event()))
        job = dml.submit(search, X, Y, output=output)
        # The fit runs in this process, where it could restore the filters that `warns` replaces.
        wait_until(lambda: job.status == "finished", "the job has finished")
        with pytest.warns(FaultWarning, match="No space left.*only on the cluster"):
            kept = job.result()
    assert "No space left" in dml.jobs()["error"].item()
    with pytest.raises(StoreFormatError, match="No space left"):
        dml.load_model(output)
    np.random.seed(None)  # noqa: NPY002 - as in a new process
    continued = dml.submit(search, X, Y, output=output).result()
    assert [*continued.cv_results_["mean_fit_time"]] == [*kept.cv_results_["mean_fit_time"]]
    np.testing.assert_array_equal(dml.load_model(output).coef_, kept.best_estimator_.coef_)
    assert len(pd.read_csv(output / "cv_results.csv")) == 2


@pytest.mark.usefixtures("threaded")
def test_the_scores_of_a_search_hold_no_formula(output):
    pipeline = make_pipeline(SimpleImputer(), Ridge())
    search = RandomizedSearchCV(pipeline, {"simpleimputer__fill_value": ["=1+1"]}, n_iter=1, cv=2)
    job = dml.submit(search, X, Y, output=output)
    job.result()
    scores = pd.read_csv(output / "cv_results.csv")
    assert scores["param_simpleimputer__fill_value"].tolist() == ["'=1+1"]
    assert "before 1 cell of cv_results.csv" in job.logs()


@pytest.mark.usefixtures("threaded")
def test_an_unsaved_model_can_be_attached_after_its_name_is_taken(output, monkeypatch):
    monkeypatch.setattr(job_output, "save", lambda *_, **__: fail(threading.Event()))
    first = dml.submit(Ridge(), X, Y, name="night", output=output)
    wait_until(lambda: first.status == "finished", "the job has finished")
    second = dml.submit(Ridge(), X * np.nan, Y, name="night")
    wait_until(lambda: second.status == "failed", "its successor has failed")
    second.forget()
    (name,) = dml.jobs()["name"]
    assert name.startswith("night-unsaved-")
    with pytest.warns(FaultWarning, match="only on the cluster"):
        model = dml.attach(name).result()
    np.testing.assert_array_equal(model.coef_, Ridge().fit(X, Y).coef_)
    dml.attach(name).forget()
    assert dml.jobs().empty


@pytest.mark.usefixtures("threaded")
def test_the_log_says_that_a_damaged_state_was_not_used(output, monkeypatch):
    search = RandomizedSearchCV(Ridge(), {"alpha": stats.uniform()}, n_iter=2, cv=2)
    with monkeypatch.context() as patch:
        patch.setattr(job_output, "save", lambda *_, **__: fail(threading.Event()))
        job = dml.submit(search, X, Y, output=output)
        wait_until(lambda: job.status == "finished", "the job has finished")
    record = next((output / "state").glob("*fit-*"))
    for file in record.rglob("*"):
        if file.is_file():
            file.write_bytes(file.read_bytes()[:5])
    dml.submit(search, X, Y, output=output).result()
    assert f"{record.name} is damaged" in (output / "log.txt").read_text()


@pytest.mark.usefixtures("threaded")
def test_a_failure_is_in_the_output(output):
    job = dml.submit(Ridge(), X * np.nan, Y, output=output)
    with pytest.raises(DataError, match="NaN"):
        job.result()
    assert read_status(output)["status"] == "failed"
    assert "NaN" in read_status(output)["error"]
    dml.submit(Ridge(), X, Y, output=output).result()  # There was no work to protect.
    assert "Traceback" in (output / "log.txt").read_text()


def test_a_failure_without_a_driver_is_in_the_output_too(output):
    with start_threaded_cluster(1) as client:
        with dml.supervise(faults=dml.FaultPolicy(wait_for_workers_s=0.5)):
            job = submit_endless(output)
        client.cluster.scale(0)
        wait_until(lambda: "NoWorkersError" in job_output.read_log(job._store), "it has failed")
    assert job.status == "failed"
    assert "NoWorkersError" in job.logs()
    with pytest.raises(StoreFormatError, match="NoWorkersError"):
        job.result()


def test_data_that_changes_between_two_drivers_is_noticed(threaded, output, tmp_path):
    path = tmp_path / "rows.npy"
    np.save(path, X)
    lazy = da.from_delayed(dask.delayed(np.load)(path), X.shape, X.dtype)
    job = dml.submit(SGDRegressor(max_iter=10**9, tol=None), lazy, Y, output=output)
    wait_for_line(job, "training on")
    first_hash = read_status(output)["data_hash"]
    np.save(path, X[::-1])
    (worker,) = threaded.cluster.workers.values()
    threaded.sync(worker.close)
    wait_for_line(job, "training on", n_times=2)
    job.cancel()
    assert "rows or their order have changed" in job.logs()
    assert read_status(output)["data_hash"] != first_hash


@pytest.mark.usefixtures("threaded")
@pytest.mark.parametrize("convert", [list, np.array, pd.Series, da.asarray])
def test_an_estimator_of_labels_is_given_nothing_else(output, convert):
    job = dml.submit(LabelEncoder(), convert(["b", "a", "b"]), output=output)
    for encoder in (job.result(DEADLINE_S), dml.load_model(output)):
        assert [*encoder.classes_] == ["a", "b"]


def make_network(activation):
    return lambda: nn().Sequential(nn().Flatten(), nn().Linear(3, 1), getattr(nn(), activation)())


@pytest.mark.parametrize("convert", [np.asarray, da.asarray])
def test_a_network_is_loaded_with_the_function_that_was_submitted(output, convert):
    require_torch()
    images = X.reshape(-1, 1, 3)
    model = TorchRegressor(make_network("Tanh"), epochs=2)
    with start_threaded_cluster(1):
        first = dml.submit(model, convert(images), Y, output=output)
        wait_until(lambda: first.status == "finished", "the job has finished")
        repeated = dml.submit(model, convert(images), Y, output=output).result(DEADLINE_S)
    expected = model.fit(convert(images), Y).predict(images)
    for loaded in (repeated, first.result(), dml.load_model(output, make_module=model.make_module)):
        np.testing.assert_array_equal(loaded.predict(images), expected)


@pytest.mark.usefixtures("threaded")
def test_the_best_network_is_never_loaded_with_another_candidates_function(output):
    require_torch()
    model = TorchRegressor(make_network("Tanh"), epochs=1)
    search = GridSearchCV(model, {"make_module": [make_network("ReLU")]}, cv=2)
    dml.submit(search, X, Y, output=output).result(DEADLINE_S)
    with pytest.raises(IncompatibleError, match=r"load_model\(path, make_module="):
        dml.submit(search, X, Y, output=output).result(DEADLINE_S)
    assert read_status(output)["status"] == "finished"


def test_a_calibrated_model_is_written_and_predicts_on_the_cluster(threaded, output):
    table = pd.DataFrame(X, columns=[*"abc"]).assign(y=Y > 0)
    frame = dd.from_pandas(table, npartitions=2)
    model = CalibratedClassifierCV(make_pipeline(TableVectorizer(), LogisticRegression()), cv=2)
    dml.submit(ParallelPostFit(model), frame[[*"abc"]], frame["y"], output=output).result()
    expected = model.fit(table[[*"abc"]], table["y"]).predict_proba(table)
    np.testing.assert_allclose(dml.load_model(output).predict_proba(frame).compute(), expected)


@pytest.mark.usefixtures("threaded")
def test_a_job_that_was_cancelled_before_it_had_a_state_frees_its_output(output, monkeypatch):
    monkeypatch.setattr(checkpoint, "_REPLICA_S", math.inf)
    submit_endless(output).cancel()
    wait_until(lambda: read_status(output)["status"] == "cancelled", "the end is written")
    dml.submit(Ridge(), X, Y, output=output).result(DEADLINE_S)
    assert isinstance(dml.load_model(output), Ridge)


def test_a_client_that_closes_just_before_a_request_says_how_to_attach(threaded, monkeypatch):
    def close_first(client, request):
        client.close()
        return in_loop(threaded, request)

    name = dml.submit(Ridge(), X, Y).name
    dml.attach(name).result(DEADLINE_S)
    in_loop = handle.in_loop
    with Client(threaded.scheduler.address):
        job = dml.attach(name)
        monkeypatch.setattr(handle, "in_loop", close_first)
        with pytest.raises(FitError, match=r"dask_dml\.attach"):
            job.logs()


def test_a_job_whose_cluster_is_closed_is_lost_aloud(output, caplog):
    with start_threaded_cluster(1) as client:
        cluster = client.cluster
        dml.submit(Ridge(), X, Y, name="quick").result()
        wait_until(lambda: "close" not in vars(cluster), "the cluster is as it was")
        job = submit_endless(output)
    assert f"Closing this cluster ends job {job.name!r}" in caplog.text
    assert "quick" not in caplog.text
    assert job.status == read_status(output)["status"] == "lost"
    with pytest.raises(ClusterError, match=r"job is lost.*Repeat the call.*nightly"):
        job.result()
    with pytest.raises(StoreFormatError, match=r"is lost with its cluster\. To resume it, submit"):
        dml.load_model(output)

    # A cluster that is killed cannot say so.
    silent = read_status(output) | {"status": "running", "updated_s": 0.0}
    (output / "job.json").write_text(json.dumps(silent))
    with pytest.raises(StoreFormatError, match=r"last alive at 1970.*is lost"):
        dml.load_model(output)
    with start_threaded_cluster(1):
        again = submit_endless(output)
        assert again.status == "running"
        again.cancel()


@pytest.mark.parametrize("is_search", [False, True])
def test_no_file_or_log_quotes_an_unused_column(is_search, threaded, output):
    table = make_marked_table()
    model = make_pipeline(TableVectorizer(encodings=DROPPED), LogisticRegression())
    if is_search:
        model = GridSearchCV(model, {"logisticregression__C": [0.1, 1.0]}, cv=2)
    with pytest.warns(DataWarning):
        dml.submit(model, table.drop(columns="ill"), table["ill"], output=output).result(DEADLINE_S)
    assert "column 'email': left out" in (output / "log.txt").read_text()
    assert find_markers(output) == {}
