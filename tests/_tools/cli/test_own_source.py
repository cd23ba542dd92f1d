"""No command loses what it has yet to read."""

from __future__ import annotations

from pathlib import Path

import fsspec
import numpy as np
import pandas as pd
import pytest
from support.commands import call, call_json

import dask_dml as dml
from dask_dml.linear_model import Ridge

TABLE = pd.DataFrame({"x": np.arange(40.0), "y": np.arange(40.0) * 2})


@pytest.fixture(autouse=True)
def sources(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("lake/rows").mkdir(parents=True)
    TABLE.to_parquet("lake/rows/part.parquet")
    dml.write_dataset("rows.zarr", TABLE[["x"]], TABLE["y"])
    Path("links").mkdir()
    Path("links/part.parquet").symlink_to(tmp_path / "lake/rows/part.parquet")
    Path("chain.parquet").symlink_to("links/part.parquet")
    Path("shortcut").symlink_to("lake/rows")
    Path("shortcut.zarr").symlink_to("rows.zarr")


def read_files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("source", "output"),
    [
        ("lake/rows", "lake/rows"),
        ("lake/rows", "lake"),
        ("lake", "lake/rows"),
        ("lake/*/*.parquet", "links/../lake/rows/"),
        ("lake/rows/part.parquet", "file://{folder}/lake"),
        ("simplecache::file://{folder}/lake/rows", "lake"),
        ("simplecache::{folder}/*/*/*.parquet", "lake"),
        ("lake/rows", "file:lake"),
        ("lake/rows", "shortcut"),
        ("chain.parquet", "links"),
        ("shortcut", "lake"),
        ("links", "lake"),
        ("links/part.parquet", "links"),
        ("rows.zarr", "rows.zarr"),
        ("rows.zarr", "shortcut.zarr"),
    ],
)
def test_split_refuses_an_output_that_would_replace_its_source(tmp_path, source, output):
    before = read_files()
    source = source.format(folder=tmp_path)
    output = output.format(folder=tmp_path)
    for option, other in [("--train", "--test"), ("--test", "--train")]:
        refusal = call("split", source, option, output, other, "new", "--overwrite", status=2)
        assert f"{option} {output} would replace the source" in refusal.stderr
    assert read_files() == before


def test_split_keeps_its_source_at_a_url(tmp_path):
    bucket = f"memory://{tmp_path.name}"
    TABLE.to_parquet(f"{bucket}/rows/part.parquet")
    call("split", bucket, "--train", f"{bucket}/rows/", "--test", "new", "--overwrite", status=2)
    assert len(dml.read_frame(bucket)) == len(TABLE)
    fsspec.filesystem("memory").rm(bucket, recursive=True)


@pytest.mark.parametrize(("train", "test"), [("a", "./a"), ("a/b", "a"), ("a", "a/b")])
def test_split_refuses_outputs_that_overlap(train, test):
    refusal = call("split", "lake", "--train", train, "--test", test, "--overwrite", status=2)
    assert "overlap" in refusal.stderr
    assert not Path("a").exists()


def test_split_overwrites_outputs_beside_its_source():
    outputs = ["--train", "lake/row", "--test", "lake/rows-test"]
    first = call_json("split", "lake/rows", *outputs)
    assert call_json("split", "lake/rows", *outputs, "--overwrite") == first
    assert first["train_rows"] + first["test_rows"] == len(TABLE)


def test_predict_reads_a_file_before_it_replaces_it():
    model = Ridge().fit(TABLE[["x"]], TABLE["y"])
    model.save("model")
    TABLE[["x"]].to_parquet("x.parquet")
    call("predict", "model", "x.parquet", "--keep", "x", "--out", "x.parquet", "--overwrite")
    expected = TABLE[["x"]].assign(prediction=model.predict(TABLE[["x"]]))
    pd.testing.assert_frame_equal(pd.read_parquet("x.parquet"), expected)


@pytest.mark.parametrize(
    "command",
    [
        "ingest lake/rows lake --target y",
        "ingest lake/rows shortcut --target y",
        "fit lake/rows --target y --estimator ridge --model lake",
        "fit rows.zarr --estimator ridge --model shortcut.zarr",
    ],
)
def test_a_store_does_not_replace_a_source_of_another_kind(command):
    before = read_files()
    assert "left alone" in call(*command.split(), "--overwrite", status=1).stderr
    assert read_files() == before
