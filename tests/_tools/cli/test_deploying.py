"""The commands of a nightly job."""

from __future__ import annotations

import json

import fsspec
import pandas as pd
import pytest
from support.commands import call, call_json
from support.databases import open_sqlite
from support.saved_models import TABLE, Y

import dask_dml as dml


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nightly")
    TABLE.assign(y=Y).to_parquet(folder / "rows.parquet")
    options = "--estimator", "ridge", "--splines", "--max-categories", 2, "--on-mismatch", "raise"
    call("fit", folder / "rows.parquet", "--target", "y", "--model", folder / "m.zip", *options)
    return folder


@pytest.fixture(autouse=True)
def inside(folder, monkeypatch):
    monkeypatch.chdir(folder)


def test_info_shows_the_steps_with_their_options_and_the_columns():
    text = call("info", "m.zip").stdout
    assert "TableVectorizer(max_categories=2, on_mismatch='raise', splines=True) -> Ridge()" in text
    assert "one-hot: 2 categories" in text
    assert max(map(len, text.splitlines())) <= 100
    assert call_json("info", "m.zip")["kind"] == "pipeline"


@pytest.mark.slow
def test_predictions_and_queries_go_to_urls():
    call("predict", "m.zip", "rows.parquet", "--out", "memory://nightly/p.parquet")
    arguments = (
        "export",
        "m.zip",
        "memory://nightly/m.sql",
        "--dialect",
        "sqlite",
        "--table",
        "rows",
    )
    call(*arguments, "--keep", "km")
    assert "--overwrite" in call(*arguments, status=1).stderr
    expected = dml.load_model("m.zip").predict(TABLE)
    memory = fsspec.filesystem("memory")
    with open_sqlite(TABLE) as run:
        for found in (
            pd.read_parquet("memory://nightly/p.parquet"),
            run(memory.read_text("nightly/m.sql")),
        ):
            assert found["prediction"].tolist() == pytest.approx(expected)
    memory.rm("nightly", recursive=True)


@pytest.mark.slow
def test_a_report_is_written_for_a_saved_model(folder):
    call("report", "m.zip", "rows.parquet", "--target", "y", "--out", "r.html", "--title", "Pets")
    assert "<title>Pets" in (folder / "r.html").read_text()


def test_an_export_is_checked_on_a_file(folder):
    TABLE.drop(columns="km").to_csv("short.csv")
    result = call("export", "m.zip", "checked.onnx", "--check", "short.csv", status=1)
    assert "check lacks columns that the model reads: 'km'" in result.stderr
    assert not (folder / "checked.onnx").exists()
    call("export", "m.zip", "checked.onnx", "--check", "rows.parquet")


def test_drift_can_stop_a_job():
    TABLE.assign(pet="owl", y=Y).to_parquet("new.parquet")
    arguments = "compare", "rows.parquet", "new.parquet", "--fail-on", "large"
    result = call(*arguments, "--json", status=1)
    assert json.loads(result.stdout)["columns"][0]["column"] == "pet"
    assert result.stderr.endswith("drift is large or worse in pet\n")
    call(*arguments, "--drop", "pet")


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("export absent.zip m.onnx", 1, "there is no file absent.zip"),
        ("export m.zip m.sql", 2, "needs --dialect and --table"),
        ("export m.zip m.sql --dialect oracle", 2, "'oracle' is not one of"),
        ("export m.zip m.sql --dialect postgresql --table t --check a.csv", 2, "--connection"),
        ("fit rows.parquet --model n.zip --estimator RandomForestRegressor --splines", 2, "linear"),
    ],
)
def test_errors_are_json_too(line, status, text):
    assert text in json.loads(call(*line.split(), "--json", status=status).stdout)["error"]
