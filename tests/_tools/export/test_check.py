"""`export(check=rows)` writes only what predicts like Python on those rows."""

from __future__ import annotations

from contextlib import closing

import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
from scipy.sparse import csr_array
from sklearn.pipeline import make_pipeline
from support import databases
from support.pipelines import fit_pipeline, make_table

import dask_dml as dml
from dask_dml._tools.export import files
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.preprocessing import TableVectorizer

TABLE = pd.DataFrame(np.random.default_rng(0).normal(size=(60, 2)), columns=["size", "age"])
Y = TABLE["size"].to_numpy()
POSTGRESQL = {"dialect": "postgresql", "table": "orders"}


@pytest.fixture(
    params=["onnx", "duckdb", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)]
)
def options(request, tmp_path):
    if request.param == "onnx":
        return {"path": tmp_path / "model.onnx"}
    chosen = {"path": tmp_path / "m.sql", "dialect": request.param, "table": "a.b", "keep": ["id"]}
    if request.param == "postgresql":
        chosen["connection"] = f"postgresql://postgres@/?host={request.getfixturevalue('server')}"
    return chosen


@pytest.mark.slow(quick_cases=1)
def test_columns_of_all_types_pass(options):
    dml.export(fit_pipeline("poisson", 600), **options, check=make_table(300, is_new=True)[0])
    assert options["path"].exists()


@pytest.mark.parametrize(
    ("model", "y", "factor", "method"),
    [
        (Ridge(), Y * 1e-7, 1.001, "predict"),
        (LogisticRegression(), np.where(Y > 0, "a", "b"), 1.001, "predict_proba"),
        (LogisticRegression(), Y > 0, -1.0, "predict"),
    ],
)
def test_a_wrong_translation_leaves_the_old_file(options, monkeypatch, model, y, factor, method):
    graph = files.translate_pipeline(model.fit(TABLE, y))
    dml.export(model, **options, check=TABLE)
    options["path"].write_text("old")
    model.coef_ = model.coef_ * factor
    monkeypatch.setattr(files, "translate_pipeline", lambda _: graph)
    with pytest.raises(IncompatibleError, match=rf"differs from {method} in \d+ of the 60 rows"):
        dml.export(model, **options, check=TABLE)
    assert [path.read_text() for path in options["path"].parent.iterdir()] == ["old"]


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_bins_periods_and_empty_columns_pass(options):
    days = pd.date_range("2024-01-01", periods=60)
    table = pd.DataFrame({"bin": pd.cut(Y, 2), "month": pd.Categorical(days.to_period("M"))})
    model = make_pipeline(TableVectorizer(), Ridge()).fit(table.assign(day=days), Y)
    dml.export(model, **options, check=table.assign(day=np.nan))


def test_the_error_shows_a_row_that_only_python_can_read(tmp_path):
    days = pd.DataFrame({"day": pd.date_range("2024-01-01", periods=60).astype(str)})
    model = make_pipeline(TableVectorizer(), Ridge()).fit(days, Y)
    days.loc[7, "day"] = "31.01.2024"
    with pytest.raises(IncompatibleError, match=r"in 1 of the 60 .* row 7: {'day': '31.01.2024'}"):
        dml.export(model, tmp_path / "m.sql", dialect="sqlite", table="days", check=days)


def test_rows_come_in_any_container(tmp_path):
    wider = TABLE.assign(note="x")[["note", "age", "size"]]
    wider.to_csv(tmp_path / "rows.csv")
    named = [pl.from_pandas(wider), dd.from_pandas(wider, 2), tmp_path / "rows.csv"]
    for rows in [*named, wider.to_dict("records")]:
        dml.export(Ridge().fit(TABLE, Y), tmp_path / "model.onnx", check=rows)
    matrix = TABLE.to_numpy()
    for rows in [matrix, matrix.tolist(), csr_array(matrix)]:
        dml.export(Ridge().fit(matrix, Y), tmp_path / "model.onnx", check=rows)


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        (TABLE[["size"]], "check lacks columns that the model reads: 'age'"),
        (TABLE[:0], "check must be a table with at least one row"),
        (TABLE[["size", "age", "age"]], "check has several columns named 'age'"),
        (True, "check must be a table"),
        (TABLE.assign(age=np.nan), "cannot predict the rows in check"),
    ],
)
def test_bad_rows_are_refused(tmp_path, rows, message):
    with pytest.raises(DataError, match=message):
        dml.export(Ridge().fit(TABLE, Y), tmp_path / "model.onnx", check=rows)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"check": TABLE}, "connection must be a psycopg connection"),
        ({"check": TABLE, "connection": "me:secret@host"}, "connection is malformed"),
        ({"connection": "postgresql://"}, "connection is used only with"),
    ],
)
def test_a_bad_connection_is_refused(tmp_path, arguments, message):
    with pytest.raises(IncompatibleError, match=message):
        dml.export(Ridge().fit(TABLE, Y), tmp_path / "m.sql", **POSTGRESQL, **arguments)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_read_only_transaction_survives_a_failed_check(server, tmp_path):
    model = make_pipeline(TableVectorizer(), Ridge()).fit(TABLE, Y)
    with closing(databases.connect("postgresql", server)) as connection:
        connection.execute("SET TRANSACTION READ ONLY; SET LOCAL extra_float_digits = -12")
        arguments = {"path": tmp_path / "m.sql", "connection": connection, **POSTGRESQL}
        dml.export(model, **arguments, check=TABLE)
        with pytest.raises(IncompatibleError, match=r"PostgreSQL could not run .*old"):
            dml.export(model, **arguments, check=TABLE.assign(age="old"))
        assert connection.execute("SHOW extra_float_digits").fetchone() == ("-12",)
