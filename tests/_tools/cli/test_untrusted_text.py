"""Text from a file neither controls a terminal nor runs in a spreadsheet."""

from __future__ import annotations

import csv
import logging
import re
import subprocess
import sys
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from sklearn.pipeline import make_pipeline
from support.commands import call, call_json

import dask_dml as dml
from dask_dml._tools.cli import dataset_commands
from dask_dml._tools.cli.common import open_cluster
from dask_dml._tools.cli.prediction_files import write_frames
from dask_dml.errors import DataWarning, IngestError
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import TableVectorizer

CODES = "\x1b]0;title\x07\x1b[2J\x9b\x7f\x08\r."
TABLE = pd.DataFrame(
    {f"x{CODES}": np.arange(40.0), "kind": [CODES, "b"] * 20, "y": [f"={CODES}"] * 20 + ["n"] * 20}
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    TABLE.to_parquet("t.parquet")


def assert_escaped(text):
    assert not re.search(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]", text)
    assert r"\x1b]0;" in text


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (["profile", "t.parquet"], 0),
        (["compare", "t.parquet", "t.parquet", "--drop", CODES], 2),
        (["profile", f"{CODES}.csv"], 1),
        (["compare", "t.parquet", "t.parquet"], 0),
        (["ingest", "t.parquet", "t.zarr", "--target", "y"], 0),
        (["fit", "t.parquet", "--target", "y", "--model", "m"], 0),
    ],
)
def test_commands_show_control_characters_as_text(arguments, status):
    assert_escaped(call(*arguments, status=status).output)


def test_json_is_exact():
    result = call_json("ingest", "t.parquet", "t.zarr", "--target", "y")
    assert f"x{CODES}" in result["feature_names"]
    assert f"={CODES}" in result["classes"]


@pytest.mark.filterwarnings("always::UserWarning")
def test_prints_logs_warnings_and_tracebacks_of_any_library_are_escaped(monkeypatch):
    def misbehave(*_):
        sys.stdout.write(f"printed {CODES}\n")
        logging.lastResort.handle(logging.makeLogRecord({"msg": f"logged {CODES}"}))
        warnings.warn(f"warned {CODES}", stacklevel=1)
        raise RuntimeError(f"raised {CODES}")

    monkeypatch.setattr(dataset_commands, "profile", misbehave)
    output = call("profile", "t.parquet", status=1).output
    assert_escaped(output)
    assert "Traceback" in output
    assert all(rf"{verb} \x1b" in output for verb in ("printed", "logged", "warned", "raised"))


@pytest.mark.slow
@pytest.mark.usefixtures("spawned_workers")
def test_the_logs_of_a_commands_own_workers_are_escaped(capfd):
    with open_cluster(scheduler=None, n_workers=1) as client:
        client.run(logging.getLogger("distributed.worker").error, CODES)
    assert_escaped(capfd.readouterr().err)


@pytest.mark.slow
def test_a_progress_bar_still_moves_the_cursor():
    program = (
        "import dask_dml._utils.config as config; config.DELAY_S = 0; "
        "import dask; dask.config.set({'dml.progress': True}); "
        "from dask_dml._tools.cli import main; main()"
    )
    arguments = ["fit", "t.parquet", "--target", "y", "--model", "m"]
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments], capture_output=True, check=True
    )
    assert re.search(rb"\r[^\n]*%\|", done.stderr)


def test_results_errors_and_warnings_are_escaped_in_python():
    assert_escaped(str(dml.profile(TABLE, "y")))
    assert_escaped(str(dml.compare(TABLE, TABLE)))
    assert f"x{CODES}" in dml.profile(TABLE).columns.index
    with pytest.raises(IngestError) as caught:
        dml.read_frame("\x1b]0;.csv")
    assert_escaped(str(caught.value))
    Path("\x1b]0;.txt").touch()
    with pytest.warns(DataWarning) as warned:
        dml.read_frame(".")
    assert_escaped(str(warned[0].message))


FORMULAS = ["=1+1", "=", "+cmd|' /c calc'!A0", "-2+SUM(A1)", "@SUM(A1)", "-\n(", "+Sheet!A1"]
HARMLESS = ["-5", "+49 228", "@home", "a=b", "f(x)", "'=1", 'a\r=1"\r\n', "b\r=1"]


def read_cells(path):
    with Path(path).open(encoding="utf-8", newline="") as file:
        return list(csv.reader(file))


@pytest.mark.parametrize(
    "dtype",
    [
        object,
        "string",
        "category",
        pd.ArrowDtype(pa.large_string()),
        pd.ArrowDtype(pa.dictionary(pa.int32(), pa.string())),
    ],
    ids=str,
)
def test_formulas_get_an_apostrophe_in_csv(dtype):
    texts = pd.Series([*FORMULAS, *HARMLESS, None], dtype=object).astype(dtype)
    table = pd.DataFrame({"=name": texts, "number": np.float32(-0.1)})
    counts = write_frames("p.csv", iter([table[:3], table[3:]]))
    assert counts == (len(table), len(FORMULAS) + 1)
    expected = [*(f"'{text}" for text in FORMULAS), *HARMLESS, ""]
    assert read_cells("p.csv") == [["'=name", "number"], *([text, "-0.1"] for text in expected)]


def test_predict_counts_the_changed_cells_and_keeps_parquet_exact():
    rows = pd.DataFrame({"x": [0.0, 1.0, 8.0, 9.0], "=id": ["=a", "b", "c", "d"]})
    rows.to_parquet("rows.parquet")
    pipeline = make_pipeline(TableVectorizer(), LogisticRegression())
    pipeline.fit(rows[["x"]], ["=low", "=low", "high", "high"])
    dml.save(pipeline, "m")
    command = ["predict", "m", "rows.parquet", "--keep", "=id", "--out"]
    assert "before 4 cells of p.csv" in call(*command, "p.csv").stderr
    assert read_cells("p.csv")[:2] == [["'=id", "prediction"], ["'=a", "'=low"]]
    assert call_json(*command, "q.csv")["escaped_cells"] == 4
    assert "escaped_cells" not in call_json(*command, "p.parquet")
    assert pd.read_parquet("p.parquet").iloc[0].to_dict() == {"=id": "=a", "prediction": "=low"}
