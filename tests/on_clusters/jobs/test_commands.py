"""The commands that start, list, cancel and collect jobs."""

from __future__ import annotations

import json
from pathlib import Path

import dask
import dask.array as da
import numpy as np
import pandas as pd
import pytest
from distributed import LocalCluster
from support.commands import MODEL_LIBRARIES, call, call_json, trace_imports
from support.jobs import check_nothing_stays, make_waiter, submit_function, wait_for_line

import dask_dml as dml
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import StandardScaler

X = np.random.default_rng(0).normal(size=(300, 3))
TABLE = pd.DataFrame({"a": X[:, 0], "b": X[:, 1], "late": (X.sum(axis=1) > 0).astype(int)})


@pytest.fixture
def files(tmp_path, monkeypatch, cluster):
    """Work in a folder with data. The cluster starts first, so its workers are in another."""
    monkeypatch.chdir(tmp_path)
    TABLE.to_csv("rows.csv", index=False)
    TABLE.to_parquet("rows.parquet")
    dml.write_dataset("rows.zarr", X[:, :2], TABLE["late"].to_numpy())


@pytest.fixture
def scheduler(client, files):
    """The option that names the shared cluster."""
    yield f"--scheduler={client.scheduler.address}"
    check_nothing_stays(client)


@pytest.fixture
def empty_cluster(files):
    options = {"processes": False, "protocol": "tcp", "host": "127.0.0.1"}
    with LocalCluster(
        n_workers=0, threads_per_worker=1, dashboard_address=":0", **options
    ) as cluster:
        yield cluster


def read_error(*arguments):
    """Run a command that must fail with one line, and return its message."""
    result = call(*arguments, "--json", status=1)
    message = json.loads(result.stdout)["error"]
    assert result.stderr.splitlines()[-1] == f"Error: {message}"
    assert "Traceback" not in result.stderr
    return message


def test_a_detached_fit_never_overwrites():
    options = ("--detach", "--model=out", "--overwrite", "--scheduler=tcp://127.0.0.1:9")
    assert "remove that folder" in call("fit", "rows.zarr", *options, status=2).stderr


@pytest.mark.slow
def test_a_job_is_listed_read_and_cancelled(scheduler, tmp_path):
    assert call("jobs", scheduler).stdout == "no jobs\n"
    assert call_json("jobs", scheduler) == {"jobs": []}
    job = submit_function(make_waiter(tmp_path / "never"), name="nightly")
    wait_for_line(job, "waiting")

    (listed,) = call_json("jobs", scheduler)["jobs"]
    assert listed["status"] == "running"
    assert pd.Timestamp(listed["started"]) == dml.jobs()["started"][0].floor("s")
    header, row = call("jobs", scheduler).stdout.splitlines()
    assert header.split() == [*listed] == [*dml.jobs().columns]
    assert row.index("running") == header.index("status")
    assert "waiting" in call("logs", "nightly", scheduler).stdout

    assert call_json("cancel", "nightly", scheduler) == {"job": "nightly", "status": "cancelled"}
    assert call_json("logs", "nightly", scheduler) == {"job": "nightly", "log": job.logs()}
    assert "was cancelled" in read_error("attach", "nightly", "--model=out", scheduler)
    for command in ("logs", "cancel", "attach"):
        assert "no job 'daily'. It has 'nightly'" in read_error(command, "daily", scheduler)


@pytest.mark.slow
def test_listing_reading_and_cancelling_a_job_import_no_models(scheduler, tmp_path):
    job = submit_function(make_waiter(tmp_path / "never"), name="nightly")
    wait_for_line(job, "waiting")
    expected = {"jobs": "running", "logs nightly": "waiting", "cancel nightly": "cancelled"}
    for line, word in expected.items():
        output, modules = trace_imports(*line.split(), scheduler)
        assert word in output
        assert not modules & MODEL_LIBRARIES, line


@pytest.mark.slow
def test_any_error_of_a_job_is_one_line(scheduler):
    def fail():
        raise LookupError("two\nlines")

    submit_function(fail, name="broken")
    assert "LookupError: two lines" in read_error("attach", "broken", "--model=out", scheduler)
    assert "LookupError: two lines" in call("jobs", scheduler).stdout
    assert "Traceback" in call("logs", "broken", scheduler).stdout


@pytest.mark.slow
def test_attach_saves_a_transformer_any_number_of_times(scheduler):
    dml.submit(StandardScaler(), X, name="scaler")
    assert "--model" in call("attach", "scaler", scheduler, status=2).stderr
    for path in ("model.zarr", "model.zip"):
        assert call_json("attach", "scaler", "--model", path, scheduler)["n_features"] == 3
        np.testing.assert_allclose(dml.load_model(path).mean_, X.mean(axis=0))
    assert call_json("cancel", "scaler", scheduler)["status"] == "finished"


@pytest.mark.slow
def test_a_result_that_cannot_be_saved_is_one_line(scheduler):
    submit_function(int, name="foreign")
    assert "Caller" in read_error("attach", "foreign", "--model=out", scheduler)


@pytest.mark.slow
def test_the_output_of_a_job_serves_as_a_model(scheduler, tmp_path):
    fit = ("fit", "rows.csv", "--target=late", "--detach", "--name=late", "--model=out", scheduler)
    assert call_json(*fit) == {"job": "late", "model": str(tmp_path / "out")}
    first = call_json("attach", "late", scheduler)
    assert first["stopped"] == "converged"

    dml.attach("late").forget()
    call(*fit)
    again = call_json("attach", "late", "--model=./out/", scheduler)
    assert again.keys() == first.keys()
    assert again["rounds"] is None  # The model was loaded, not fitted again.

    assert "TableVectorizer" in call("info", "out").stdout
    assert call_json("evaluate", "out", "rows.csv", "--target=late")["accuracy"] > 0.7
    assert call_json("predict", "out", "rows.csv", "--out=scored.csv")["n_rows"] == len(TABLE)
    call("export", "out", "model.onnx")
    assert Path("model.onnx").exists()


@pytest.mark.slow
def test_a_fit_detaches_before_any_worker_has_started(empty_cluster):
    scheduler = f"--scheduler={empty_cluster.scheduler_address}"
    sources = ("rows.zarr", "rows.parquet", "rows.csv")
    options = ("--detach", "--missing=drop", scheduler)
    for source in sources:
        assert call_json("fit", source, "--target=late", "--name", source, *options) == {
            "job": source
        }
    assert "no such column" in call("fit", "rows.csv", "--target=lat", *options, status=2).stderr
    listed = call_json("jobs", scheduler)["jobs"]
    assert [(job["status"], job["started"]) for job in listed] == [("queued", None)] * 3

    empty_cluster.scale(1)
    for number, source in enumerate(sources):
        assert call_json("attach", source, f"--model={number}", scheduler)["n_rows"] == len(TABLE)


@pytest.mark.slow
@pytest.mark.filterwarnings("always:this cluster has an idle timeout")
def test_the_warning_about_an_idle_timeout_names_the_option(empty_cluster):
    empty_cluster.scheduler.idle_timeout = 600
    result = call("fit", "rows.zarr", "--detach", "--scheduler", empty_cluster.scheduler_address)
    assert "use --model STORE to have the model written" in result.stderr


@pytest.mark.slow
def test_attach_saves_the_best_estimator_of_a_search(scheduler):
    dml.submit(GridSearchCV(Ridge(), {"alpha": [1e3, 0.5]}, cv=2), X, X[:, 0], name="search")
    call("attach", "search", "--model=best", scheduler)
    assert dml.load_model("best").alpha == 0.5


@pytest.mark.slow
@pytest.mark.filterwarnings("always:.*could not be written")
def test_attach_rescues_a_model_that_its_job_could_not_write(scheduler, tmp_path):
    rows = X

    def read_and_obstruct():
        (tmp_path / "out" / "model").write_text("in the way")
        return rows

    lazy = da.from_delayed(dask.delayed(read_and_obstruct)(), X.shape, X.dtype)
    dml.submit(StandardScaler(), lazy, name="scaler", output="out")
    for options in ((), ("--model=out",)):
        assert "another path as --model" in read_error("attach", "scaler", *options, scheduler)
    call("attach", "scaler", "--model=rescued", scheduler)
    np.testing.assert_allclose(dml.load_model("rescued").mean_, X.mean(axis=0))
