"""Commands on datasets: what they print, write and return."""

from __future__ import annotations

import json
import re

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from support.commands import call, call_json

import dask_dml as dml


@pytest.fixture(scope="module")
def profiled(tmp_path_factory):
    """Datasets with equal columns: one has drift in a column, one a numeric target."""
    folder = tmp_path_factory.mktemp("profiled")
    rng = np.random.default_rng(0)
    X = pd.DataFrame(rng.normal(size=(800, 3)), columns=list("abc"))
    X.iloc[:200, 2] = np.nan
    late = np.where(np.arange(800) % 4 == 0, "late", "on time")
    dml.write_dataset(folder / "old.zarr", X, late, chunks=200)
    dml.write_dataset(folder / "new.zarr", X.assign(a=X["a"] + 2.0), late, chunks=200)
    dml.write_dataset(folder / "number.zarr", X, X["b"], target="delay", chunks=200)
    return folder


class TestIngest:
    @pytest.fixture
    def csv(self, data, tmp_path):
        X, late, _, number, ids = data
        frame = X.assign(
            carrier=np.where(X["a"] > 0, "AA", "UA"), id=ids, w=1.0 + number**2, late=late
        )
        frame.to_csv(tmp_path / "all.csv", index=False)
        frame[:300].to_csv(tmp_path / "part-1.csv", index=False)
        frame[300:].to_csv(tmp_path / "part-2.csv", index=False)
        return tmp_path

    def test_a_file_without_a_header_names_the_options_that_read_it(self, tmp_path):
        (tmp_path / "a.csv").write_text("1.5;2\n2.5;3\n4.5;2\n")
        arguments = "ingest", tmp_path / "a.csv", tmp_path / "out.zarr"
        assert "--no-header" in call(*arguments, status=1).output
        found = call_json(*arguments, "--no-header", "--names", "km, size")
        assert (found["feature_names"], found["n_rows"]) == (["km", "size"], 3)

    @pytest.mark.slow
    def test_all_options(self, csv, data):
        found = call_json(
            "ingest", csv / "all.csv", csv / "out.zarr", "--target", "late", "--drop", "d",
            "--categorical", "carrier", "--ids", "id", "--sample-weight", "w", "--missing", "drop",
            "--dtype", "float32", "--format", "csv", "--layout", "hybrid", "--chunks", "200,2",
        )  # fmt: skip
        assert found["feature_names"] == ["a", "b", "c", "carrier=AA", "carrier=UA"]
        assert (found["n_rows"], found["grid"], found["block"]) == (600, [3, 3], [200, 2])
        assert (found["dtype"], found["layout"]) == ("float32", "hybrid")
        assert found["classes"] == ["late", "on time"]
        assert found["has_ids"]
        assert found["has_sample_weight"]
        ds = dml.open_dataset(csv / "out.zarr")
        np.testing.assert_array_equal(
            ds.X[:, :3].compute(), data[0][["a", "b", "c"]].astype(np.float32)
        )

    @pytest.mark.slow
    def test_categories(self, csv):
        found = call_json(
            "ingest", csv / "all.csv", csv / "codes.zarr", "--target", "late", "--drop", "d",
            "--drop", "id", "--drop", "w", "--categorical", "carrier", "--missing", "keep",
        )  # fmt: skip
        assert (found["storage"], found["values"]) == ("categorical", None)
        assert found["feature_names"][-2:] == ["carrier=AA", "carrier=UA"]
        assert found["bytes"] == 600 * (3 * 8 + 4)

    @pytest.mark.slow
    @pytest.mark.parametrize("sources", [["part-*.csv"], ["part-1.csv", "part-2.csv"]])
    def test_several_files(self, csv, data, sources):
        options = ["--target", "late", "--drop", "carrier", "--chunks", "100"]
        call("ingest", *[csv / source for source in sources], csv / "out.zarr", *options)
        ds = dml.open_dataset(csv / "out.zarr")
        np.testing.assert_array_equal(ds.y.compute(), data[1])
        assert ds.grid.shape == (6, 1)

    def test_progress_goes_to_stderr(self, csv):
        options = ["--target", "late", "--categorical", "carrier"]
        result = call("ingest", csv / "all.csv", csv / "out.zarr", *options)
        assert f"reading {csv / 'all.csv'}" in result.stderr
        assert "reading" not in result.stdout
        assert "n rows" in result.stdout

    def test_dates_and_text_reach_the_model(self, tmp_path):
        rows = "".join(f"2024-01-{1 + i % 28:02},{'ab'[i % 2]},{i % 2}\n" for i in range(60))
        table, store, train, test, model = (tmp_path / name for name in ("a.csv", *"bcde"))
        table.write_text(f"day,town,late\n{rows}")
        call("ingest", table, store, "--target", "late")
        call("split", store, "--train", train, "--test", test, "--time", "day")
        fitted = call_json("fit", train, "--model", model)
        assert fitted["encodings"] == {"day": "date", "town": "one-hot"}
        assert call_json("evaluate", model, test)["accuracy"] == 1

    def test_remedies_are_options(self, tmp_path):
        (tmp_path / "a.csv").write_text("size;late\n3,5;0\n;1\n")
        arguments = "ingest", tmp_path / "a.csv", tmp_path / "d", "--target", "late"
        failed = call(*arguments, "--missing", "error", status=1)
        assert "with --missing drop, keep NaN with --missing keep" in failed.stderr

    @pytest.mark.slow
    def test_an_existing_store_stays_without_overwrite(self, csv):
        arguments = ["ingest", csv / "all.csv", csv / "out.zarr", "--target", "late"]
        arguments += ["--categorical", "carrier"]
        call(*arguments)
        failed = call(*arguments, status=1)
        assert "use --overwrite" in failed.stderr
        call(*arguments, "--overwrite")

    @pytest.mark.parametrize("chunks", ["many", "1,2,3", "-5", "1.5"])
    def test_bad_chunks_are_bad_usage(self, csv, chunks):
        failed = call("ingest", csv / "all.csv", csv / "o.zarr", f"--chunks={chunks}", status=2)
        assert "is not auto, ROWS or ROWS,COLUMNS" in failed.stderr


class TestRepartition:
    @pytest.mark.slow
    def test_between_layouts(self, stores, data, tmp_path):
        found = call_json(
            "repartition", stores / "two.zarr", tmp_path / "v.zarr", "--layout", "hybrid",
            "--chunks", "200,3", "--memory", "100MB",
        )  # fmt: skip
        assert (found["layout"], found["grid"], found["block"]) == ("hybrid", [3, 2], [200, 3])
        ds = dml.open_dataset(tmp_path / "v.zarr")
        np.testing.assert_array_equal(ds.X.compute(), data[0])
        np.testing.assert_array_equal(ds.y.compute(), data[1])

    @pytest.mark.slow
    def test_on_workers(self, stores, data, tmp_path):
        options = ["--layout", "vertical", "--workers", "1", "--overwrite"]
        result = call("repartition", stores / "two.zarr", tmp_path / "v.zarr", *options)
        assert "starting 1 worker" in result.stderr
        assert "copying" not in result.stdout
        assert "on each of 1 worker" in result.stdout
        assert "1, 4" in result.stdout
        np.testing.assert_array_equal(dml.open_dataset(tmp_path / "v.zarr").X.compute(), data[0])

    @pytest.mark.parametrize(
        ("options", "message"),
        [
            ([], "Missing option '--layout'"),
            (["--layout", "diagonal"], "'diagonal' is not one of"),
            (["--layout", "vertical", "--memory", "much"], "'much' is not a number of bytes"),
            (["--layout", "vertical", "--chunks", "many"], "is not auto, ROWS or ROWS,COLUMNS"),
        ],
    )
    def test_bad_usage(self, stores, tmp_path, options, message):
        result = call("repartition", stores / "two.zarr", tmp_path / "v.zarr", *options, status=2)
        assert message in result.stderr

    def test_too_little_memory(self, stores, tmp_path):
        options = ["--layout", "vertical", "--memory", "10kB"]
        failed = call("repartition", stores / "two.zarr", tmp_path / "v.zarr", *options, status=1)
        assert "memory_bytes is 10,000" in failed.stderr


class TestInfo:
    def test_the_arrangement_of_blocks(self, stores):
        found = call_json("info", stores / "two.zarr")
        assert (found["row_chunks"], found["column_chunks"]) == ([150] * 4, [4])
        assert (found["n_blocks"], found["workers"], found["advice"]) == (4, 0, [])
        assert found["worker_bytes"] == [19200, 19200]
        text = call("info", stores / "two.zarr").stdout
        assert "18.75 kiB in this process" in text
        assert re.search("block +150, 4\n", text)
        assert "advice" not in text

    @pytest.mark.slow
    def test_advice(self, tmp_path):
        X = np.zeros((400, 3))
        dml.write_dataset(tmp_path / "a.zarr", X, np.zeros(400), "vertical", (5, 1))
        found = call_json("info", tmp_path / "a.zarr")
        assert len(found["advice"]) == 2
        text = call("info", tmp_path / "a.zarr").stdout
        assert "advice: 240 blocks" in text
        assert "chunks=(400, 1)" in text

    def test_a_dataset(self, stores):
        found = call_json("info", stores / "two.zarr")
        assert (found["n_rows"], found["n_columns"], found["dtype"]) == (600, 4, "float64")
        assert (found["grid"], found["block_bytes"], found["bytes"]) == ([4, 1], 4800, 19200)
        assert (found["layout"], found["target"]) == ("horizontal", "punctual")
        assert found["feature_names"] == ["a", "b", "c", "d"]
        assert call_json("info", stores / "number.zarr")["classes"] is None

    def test_a_sparse_dataset(self, tmp_path):
        X = scipy.sparse.csr_array([[0.0, 2.0, 0.0], [0.0, 0.0, 1.0], [0.0, np.nan, 3.0]])
        dml.write_dataset(tmp_path / "a.zarr", X, [0.5, 1.5, 1.0])
        found = call_json("info", tmp_path / "a.zarr")
        assert (found["storage"], found["values"], found["density"]) == ("sparse", 4, 4 / 9)
        assert found["bytes"] == 4 * 12 + 4 * 4

    def test_a_model(self, stores):
        found = call_json("info", stores / "two-model.zarr")
        assert found["estimator"] == "LogisticRegression"
        assert found["feature_names"] == ["a", "b", "c", "d"]

    def test_classes_that_are_booleans(self, tmp_path):
        dml.write_dataset(tmp_path / "d.zarr", np.ones((4, 1)), np.array([True, False] * 2))
        lines = call("info", tmp_path / "d.zarr").stdout.splitlines()
        assert "classes            False, True" in lines


class TestProfile:
    def test_text(self, profiled):
        result = call("profile", profiled / "old.zarr")
        assert result.stdout == f"{dml.profile(profiled / 'old.zarr')!r}\n"
        assert "block 0: 100\xa0% of c is missing, versus 0\xa0% in the rest" in result.stdout
        assert result.stderr == f"reading {profiled / 'old.zarr'}\n"

    def test_json_has_everything(self, profiled):
        found = json.loads(call("profile", profiled / "old.zarr", "--json").stdout)
        expected = dml.profile(profiled / "old.zarr")
        assert found["source"] == str(profiled / "old.zarr")
        assert found["n_rows"] == 800
        assert [row["column"] for row in found["columns"]] == ["a", "b", "c"]
        assert found["columns"][0]["mean"] == expected.columns.loc["a", "mean"]
        assert found["class_fractions"][0] == {"block": "all", "late": 0.25, "on time": 0.75}
        assert found["target"] is None
        assert len(found["blocks"]) == 12
        assert found["blocks"][2]["block"] == 0
        assert found["blocks"][2]["missing"] == 200
        assert found["blocks"][2]["mean"] is None  # JSON has no nan
        assert found["outliers"][0]["words"] == expected.outliers["words"][0]


class TestCompare:
    def test_text(self, profiled):
        result = call("compare", profiled / "old.zarr", profiled / "new.zarr")
        assert "column drift: 2 none, 1 large" in result.stdout
        assert result.stderr.startswith("reading ")

    def test_json_has_everything(self, profiled):
        result = call("compare", profiled / "old.zarr", profiled / "new.zarr", "--json")
        found = json.loads(result.stdout)
        assert [(row["column"], row["verdict"]) for row in found["columns"]] == [
            ("a", "large"), ("b", "none"), ("c", "none"),
        ]  # fmt: skip
        assert {row["class"] for row in found["target"]} == {"late", "on time"}
        assert found["old"] == str(profiled / "old.zarr")
        assert found["new"] == str(profiled / "new.zarr")

    def test_no_column_in_common(self, profiled, tmp_path):
        dml.write_dataset(tmp_path / "other.zarr", np.zeros((5, 1)), np.zeros(5))
        result = call("compare", profiled / "old.zarr", tmp_path / "other.zarr", status=1)
        assert "Error: old and new have no column in common" in result.stderr
