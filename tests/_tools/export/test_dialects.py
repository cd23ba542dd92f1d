"""A query's results depend neither on the types of its columns nor on its session's settings."""

from __future__ import annotations

from contextlib import closing
from datetime import time
from decimal import Decimal

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.pipeline import make_pipeline
from support import databases
from support.pipelines import measure_difference, predict

from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import OneHotEncoder, TableVectorizer

# `predict` warns of the invalid values and changed time zones that these tests give it.
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

Y = np.random.default_rng(0).normal(size=240)
TIMES = pd.Series(pd.date_range("2024-01-01", periods=len(Y), freq="1499min"))
ISO_TEXTS = [
    "2024-03-05T10:15:00+0200", "2024-03-05T10:15+02", "2024-03-05 10:15:00.5 -03:30",
    "2024-03-05T23:59:59.999999999Z", "2024-03-05 10:15:00 UTC", "2024-03-05 10:15", "2024-02-29",
    " 2024-03-05\r", "", "NA", "now", None, "2023-02-29", "2024-13-01", "0000-00-00 00:00:00",
    "2024-03-05T25:00:00", "2024-03-05 10:15:00 CET",
]  # fmt: skip
CATEGORIES = {
    "fractions": ([0.5, 1.5, 2.0, 1e-5], "decimal(9, 6)"),
    "thirds": ([1 / 3, 2 / 3, 0.1 + 0.2, 0.3], "double precision"),
    "singles": (np.float32([0.1, 0.2, 0.7]), "double precision"),
    "decimals": ([Decimal("0.50"), Decimal("2.00"), Decimal("-1.25")], "decimal(6, 3)"),
    "integers": ([1, 20, 300], "decimal(6, 2)"),
    "extremes": ([np.inf, -np.inf, 1e20], "double precision"),
    "clocks": ([time(1), time(1, 0, 0, 500_000)], "time"),
    "ids": ([2**60, 2**60 + 1, 7], "bigint"),
    "days": (TIMES[:3].dt.normalize(), "date"),
    "dates": (TIMES[:3].dt.date, "timestamp"),
    "instants": (TIMES[:3].dt.tz_localize("Asia/Kolkata"), "timestamptz"),
    "durations": (pd.to_timedelta([1, 30, -2], "D"), "interval"),
    "names": (["us", "US", "ús", "a\\'b", "1.1", "1.10"], "text"),
}


@pytest.fixture(params=["duckdb", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def assert_query_agrees(request, tmp_path):
    dialect = request.param
    server = request.getfixturevalue("server") if dialect == "postgresql" else None

    def assert_agrees(model, table, types):
        query = databases.write_query(model, tmp_path, dialect)
        settings = databases.UNUSUAL_SETTINGS[dialect]
        with closing(databases.connect(dialect, server)) as database:
            outputs = databases.run_on_typed_table(database, dialect, query, table, types, settings)
        assert measure_difference(outputs, predict(model, table)) < 1e-12

    return assert_agrees


@pytest.mark.parametrize("zone", [None, "Europe/Athens"])
def test_times_are_read_as_in_python(assert_query_agrees, zone):
    times = TIMES.dt.tz_localize("UTC").dt.tz_convert(zone)
    model = make_pipeline(TableVectorizer(on_mismatch="warn"), Ridge()).fit(times.to_frame("at"), Y)
    columns = {
        "text": pd.Series(ISO_TEXTS),
        "timestamp": TIMES,
        "timestamptz": TIMES.dt.tz_localize("Asia/Tokyo"),
        "date": TIMES.dt.date,
    }
    for sql_type, column in columns.items():
        assert_query_agrees(model, column.to_frame("at"), {"at": sql_type})


@pytest.mark.parametrize("uses_vectorizer", [False, True])
def test_categories_of_any_type_are_recognized(assert_query_agrees, tmp_path, uses_vectorizer):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            name: pd.Categorical.from_codes(rng.integers(-1, len(values), len(Y)), values)
            for name, (values, _) in CATEGORIES.items()
        }
    )
    model = HistGradientBoostingRegressor(max_iter=4, min_samples_leaf=2)
    if uses_vectorizer:
        model = make_pipeline(TableVectorizer(), Ridge())
    model.fit(table, Y)
    assert_query_agrees(model, table, {name: each[1] for name, each in CATEGORIES.items()})
    outputs = databases.run_onnx(model, table, tmp_path)
    assert measure_difference(outputs, predict(model, table)) < 1e-12


@pytest.mark.parametrize("is_lazy", [False, True])
def test_an_encoder_recognizes_categories_of_any_type(assert_query_agrees, is_lazy):
    names = ["decimals", "days", "dates", "instants", "durations", "names"]
    table = pd.DataFrame({name: ([*CATEGORIES[name][0]] * len(Y))[: len(Y)] for name in names})
    encoder = OneHotEncoder(handle_unknown="ignore")
    in_memory = table.astype({"durations": object})  # scikit-learn 1.10 cannot encode timedelta64
    encoder.fit(dd.from_pandas(table, npartitions=2) if is_lazy else in_memory)
    model = make_pipeline(encoder, Ridge().fit(encoder.transform(table), Y))
    assert_query_agrees(model, table, {name: CATEGORIES[name][1] for name in names})


def test_an_encoder_finds_what_a_client_has_read(assert_query_agrees):
    table = pd.DataFrame({"code": ["a  ", "bb ", "ccc"] * 80, "rate": [0.1, 0.7] * 120})
    model = make_pipeline(OneHotEncoder(handle_unknown="ignore"), Ridge()).fit(table, Y)
    assert_query_agrees(model, table, {"code": "char(3)", "rate": "real"})


def test_few_durations_keep_their_own_features(assert_query_agrees):
    table = pd.DataFrame({"delay": pd.to_timedelta([-1, 9, 1118] * 80, "ms")})
    model = make_pipeline(TableVectorizer(), Ridge()).fit(table, Y)
    assert_query_agrees(model, table, {"delay": "interval"})


def test_whole_seconds_among_finer_durations_are_recognized_in_onnx(tmp_path):
    table = pd.DataFrame({"delay": pd.to_timedelta([0, 9, 1000] * 80, "ms")})
    encoder = OneHotEncoder(handle_unknown="ignore").fit(table.astype(object))
    model = make_pipeline(encoder, Ridge().fit(encoder.transform(table), Y))
    outputs = databases.run_onnx(model, table, tmp_path)
    assert measure_difference(outputs, predict(model, table)) < 1e-12


@pytest.mark.parametrize("utc", [False, True])
def test_an_encoder_with_nat_as_a_category_is_refused(tmp_path, utc):
    # With our lowest versions, scikit-learn's encoder would make a category of each further NaT.
    days = [None, *np.arange(len(Y) - 1) % 2]
    table = pd.DataFrame({"day": pd.to_datetime(days, unit="D", utc=utc)})
    model = make_pipeline(OneHotEncoder(handle_unknown="ignore"), Ridge()).fit(table, Y)
    with pytest.raises(ValueError, match="NaT as a category"):
        databases.run_onnx(model, table, tmp_path)


def test_new_codes_with_leading_zeros_match_as_in_python(tmp_path):
    table = pd.DataFrame({"code": ["16", "011", "A"] * 80})
    model = make_pipeline(TableVectorizer(), Ridge()).fit(table, Y)
    new_rows = pd.DataFrame({"code": ["016", "11", "017", "A"]})
    databases.assert_exports_agree(model, new_rows, tmp_path)


def test_the_missing_integer_of_r_is_missing(assert_query_agrees):
    table = pd.DataFrame({"age": np.where(Y > 1, -(2**31), np.arange(len(Y)) % 50)})
    model = make_pipeline(TableVectorizer(), Ridge()).fit(table, Y)
    assert_query_agrees(model, table, {"age": "integer"})


def test_an_empty_string_among_numbers_is_missing(assert_query_agrees):
    model = make_pipeline(TableVectorizer(), Ridge()).fit(pd.DataFrame({"x": Y + 5}), Y)
    assert_query_agrees(model, pd.DataFrame({"x": ["", "1.5"]}), {"x": "text"})


@pytest.mark.parametrize("assert_query_agrees", ["sqlite"], indirect=True)
def test_sqlite_does_not_read_words_as_zero(assert_query_agrees):
    model = make_pipeline(TableVectorizer(), Ridge()).fit(pd.DataFrame({"x": Y + 5}), Y)
    assert_query_agrees(model, pd.DataFrame({"x": ["", "NA", "1.5", "0", "true"]}), {"x": "text"})
