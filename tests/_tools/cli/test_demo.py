"""The demo does what it says, on the first days of the year."""

from __future__ import annotations

import json
import shutil
import sys

import pandas as pd
import pytest
from click.testing import CliRunner

import dask_dml as dml
from dask_dml._tools.cli import demo, main
from dask_dml.datasets import flights
from dask_dml.errors import StoreExistsError
from dask_dml.linear_model import Ridge

FILES = {"train.parquet", "test.parquet", "report.json", "model.zarr", "flights.png"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("demo") / "out"


@pytest.fixture(scope="module")
def lines():
    return []


@pytest.fixture(scope="module")
def result(folder, lines):
    return demo.run_demo(folder, 20, lines.append)  # few enough to be fitted in one process


@pytest.mark.slow
def test_a_worker_was_killed_in_mid_fit(result, lines):
    assert any("killing tcp://" in line for line in lines)
    assert len(result["killed"]) == 1


@pytest.mark.slow
def test_the_coefficients_are_those_of_the_undisturbed_fit(result):
    assert result["identical_to_undisturbed"] is True


@pytest.mark.slow
def test_the_optimum_is_that_of_scikit_learn(result):
    assert result["gap"] < 1e-8
    assert result["difference_from_sklearn"] < 1e-4


@pytest.mark.slow
def test_the_model_is_good_on_the_test_days(result):
    assert result["test_metrics"]["roc_auc"] > 0.8


@pytest.mark.slow
def test_it_writes_datasets_model_and_plot(result, folder):
    assert {path.name for path in folder.iterdir()} == FILES
    assert {path.rsplit("/", 1)[-1] for path in result["files"]} == FILES
    assert (folder / "flights.png").read_bytes().startswith(b"\x89PNG")
    test = pd.read_parquet(folder / "test.parquet")
    model = dml.load_model(folder / "model.zarr")
    accuracy = result["test_metrics"]["accuracy"]
    assert model.score(test, test["late"]) == pytest.approx(accuracy, abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["train.parquet", "report.json", "flights.png"])
def test_only_what_a_demo_left_is_replaced(tmp_path, name):
    (tmp_path / name).write_text("mine")
    with pytest.raises(StoreExistsError):
        demo.run_demo(tmp_path, 5, lambda line: None)
    assert (tmp_path / name).read_text() == "mine"


@pytest.mark.slow
def test_a_model_beside_the_example_data_is_kept(tmp_path):
    flights.write(tmp_path, days=5)
    Ridge().fit([[0.0], [1.0]], [0.0, 1.0]).save(tmp_path / "model.zarr")
    with pytest.raises(StoreExistsError, match=r"model\.zarr"):
        demo.run_demo(tmp_path, 5, lambda line: None)
    assert isinstance(dml.load_model(tmp_path / "model.zarr"), Ridge)


@pytest.mark.exhaustive
def test_a_second_demo_replaces_the_first(result, folder, tmp_path):
    shutil.copytree(folder, tmp_path / "again")
    again = demo.run_demo(tmp_path / "again", 5, lambda line: None)
    assert again["training_rows"] < result["training_rows"]


@pytest.mark.slow
def test_the_command(result, monkeypatch):
    monkeypatch.setattr(
        demo, "run_demo", lambda directory, days, say: say(f"{directory} {days}") or result
    )
    done = CliRunner().invoke(main, ["demo", "--days", "14"])
    assert (done.exit_code, done.stderr) == (0, "demo-output 14\n")
    assert "identical to undisturbed" in done.stdout
    done = CliRunner().invoke(main, ["demo", "--json"])
    assert json.loads(done.stdout)["identical_to_undisturbed"]
    assert CliRunner().invoke(main, ["demo", "--days", "3"]).exit_code == 2


def test_matplotlib_that_is_missing_is_named_first(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    done = CliRunner().invoke(main, ["demo", "--directory", str(tmp_path / "out")])
    assert done.exit_code == 1
    assert done.stderr == "Error: plots need matplotlib: pip install matplotlib\n"
    assert not (tmp_path / "out").exists()
