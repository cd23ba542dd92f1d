"""`TableVectorizer` and its exports, on embeddings, structs, bytes and decimals."""

import warnings
from decimal import Decimal
from functools import reduce
from unittest.mock import patch

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import scale

import dask_dml as dml
from dask_dml.errors import DataError, DataWarning, IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import Ridge
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import Categorizer, OneHotEncoder, TableVectorizer, TargetEncoder

VECTORS = np.random.default_rng(0).normal(3, 2, size=(1_200, 3))
EMBEDDINGS = pd.DataFrame({"e": list(VECTORS), "x": np.sin(np.arange(1_200))})
PRICES = pa.array(map(Decimal, ["0.35", "0.70", "19.99"] * 20), pa.decimal128(10, 2))
ROUNDED = pd.DataFrame(
    {"price": [0.35000000000000003, 0.7000000000000001, 19.990000000000002] * 20}
)


@pytest.mark.parametrize("read", [dml.read_frame, pd.read_parquet, pl.read_parquet])
def test_vectors_become_features_and_other_nested_columns_are_left_out(tmp_path, read):
    others = {
        "ragged": [[1.0]] * 1_199 + [[1.0, 2.0]],
        "tags": [["a"], ["b"]] * 600,
        "address": [{"zip": 1}, None] * 600,
        "key": [b"\xff", b"a"] * 600,
    }
    table = pa.table({"e": [None, *VECTORS[1:]], **others})
    pq.write_table(table[:1], tmp_path / "0.parquet")
    pq.write_table(table[1:], tmp_path / "1.parquet")
    with pytest.warns(DataWarning, match="(?s)ragged.*binary.*tags.*address.*key"):
        features = np.asarray(TableVectorizer().fit_transform(read(tmp_path)))
    assert_allclose(features, [[0, 0, 0], *scale(VECTORS[1:])], atol=1e-6)


def test_a_saved_vectorizer_takes_vectors_in_dicts_and_notices_another_length(tmp_path):
    dml.save(TableVectorizer(for_trees=True).fit(EMBEDDINGS), tmp_path / "model")
    vectorizer = dml.load_model(tmp_path / "model")
    row = {"e": [1, 2, 3], "x": 4}
    for X in (row | {"unused": ["a", "b"]}, [row], {"e": [[1, 2, 3]], "x": [4]}):
        assert_array_equal(vectorizer.transform(X), [[1, 2, 3, 4]])
    with pytest.warns(DataWarning, match="lists of 3 numbers"):
        features = vectorizer.transform([row, row | {"e": [1, 2]}, row | {"e": "text"}])
    assert_array_equal(features.iloc[:, 0], [1, np.nan, np.nan])


def test_an_export_refuses_vectors_by_name(tmp_path):
    model = make_pipeline(TableVectorizer(), Ridge()).fit(EMBEDDINGS, VECTORS[:, 0])
    with pytest.raises(IncompatibleError, match="'e' holds lists of 3 numbers"):
        dml.export(model, tmp_path / "model.onnx")


@pytest.fixture
def prices(tmp_path):
    pq.write_table(pa.table({"price": PRICES}), tmp_path / "prices.parquet")
    return tmp_path / "prices.parquet"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options"), [("a.sql", {"dialect": "duckdb", "table": "t"}), ("a.onnx", {})]
)
def test_the_check_of_an_export_exposes_a_mistake_of_our_reader(prices, monkeypatch, name, options):
    model = make_pipeline(TableVectorizer(), Ridge()).fit(dml.read_frame(prices), [0, 5, 1] * 20)
    dml.export(model, prices.with_name(name), check=prices, **options)
    monkeypatch.setattr(
        "dask_dml._data.readers.parquet._cast_column",
        lambda values, field, file: pa.array(ROUNDED["price"][: len(values)]),
    )
    with pytest.raises(IncompatibleError, match="differs from predict"):
        dml.export(model, prices.with_name(name), check=prices, **options)


def read_lazy_decimals(path):
    return dd.read_parquet(path, dtype_backend="pyarrow")


ROUTES = [dml.read_frame, pd.read_parquet, pl.read_parquet, read_lazy_decimals]


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("for_fit", ROUTES)
@pytest.mark.parametrize("values", [["0.70", "19.99"], [2**60, 2**60 + 1], [10**22, 10**22 + 1]])
def test_decimal_categories_match_whichever_library_reads_them(tmp_path, values, for_fit):
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"x": [*map(Decimal, values), None]}), path)
    encoder = OneHotEncoder(sparse_output=False).fit(for_fit(path))
    for read in ROUTES:
        assert_array_equal(np.asarray(encoder.transform(read(path))), np.eye(3), read.__module__)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("read", ROUTES)
def test_whole_decimals_are_exact_labels(tmp_path, read):
    labels = pa.array([2**60, 2**60 + 1] * 2, pa.decimal128(38, 0))
    pq.write_table(pa.table({"x": range(4), "y": labels}), tmp_path / "a.parquet")
    rows = read(tmp_path / "a.parquet")
    assert GaussianNB().fit(rows[["x"]], rows["y"]).classes_.tolist() == [2**60, 2**60 + 1]


def test_an_encoder_refuses_dates_that_it_knows_as_text(tmp_path):
    days = pd.DataFrame({"day": pd.date_range("2024", periods=2).date})
    days.to_parquet(tmp_path / "a.parquet")
    with pytest.warns(DataWarning, match="JSON"):
        encoder = OneHotEncoder(handle_unknown="ignore", sparse_output=False).fit(days.astype(str))
    with pytest.raises(DataError, match=r"'day'.*training had text.*strftime"):
        encoder.transform(tmp_path)
    days.to_csv(path := tmp_path / "a.csv", index=False)
    for X in (path, days.assign(day=pd.to_datetime(days["day"]).dt.strftime("%Y-%m-%d"))):
        assert_array_equal(np.asarray(encoder.transform(X)), np.eye(2))
    with pytest.warns(DataWarning, match="JSON"):
        assert_array_equal(np.asarray(encoder.fit_transform(tmp_path / "a.parquet")), np.eye(2))


@pytest.mark.parametrize("encoder", [OneHotEncoder, Categorizer])
def test_dates_that_dask_has_made_text_draw_a_warning(encoder):
    days = pd.DataFrame({"day": pd.date_range("2024-01-01", periods=4).date})
    with pytest.warns(DataWarning, match="JSON"):
        encoder().fit(dd.from_pandas(days, npartitions=2))


@pytest.mark.parametrize("encoder", [OneHotEncoder(), TargetEncoder(target_type="continuous")])
@pytest.mark.parametrize("values", [[*map(Decimal, ["1.50", "10", "1.5", "2.0"])], [10, 2, 2, 3]])
def test_lazy_objects_are_encoded_by_value_not_by_spelling(encoder, values):
    X = pd.DataFrame({"size": values * 3}, dtype=object)
    y = pd.Series(np.arange(12.0))
    expected = np.asarray(encoder.fit(X, y).transform(X))
    with dask.config.set({"dataframe.convert-string": False}):
        lazy = dd.from_pandas(X, npartitions=2)
        encoder.fit(lazy, dd.from_pandas(y, npartitions=2))
        for rows in (X, lazy):
            assert_allclose(np.asarray(encoder.transform(rows)), expected)


@pytest.mark.parametrize("neighbor", ["1.0", "1.5"])
def test_a_long_decimal_id_is_one_category_whatever_shares_its_partition(neighbor):
    ids = pd.DataFrame({"id": map(Decimal, [2**53 + 1, 2**53, 2**53 + 1, neighbor])})
    steps = make_pipeline(SimpleImputer(strategy="most_frequent"), OneHotEncoder())
    with dask.config.set({"dataframe.convert-string": False}):
        for X in (ids, dd.from_pandas(ids, npartitions=2)):
            assert_array_equal(np.asarray(steps.fit_transform(X)), np.eye(3)[[2, 1, 2, 0]])


def test_a_deeply_nested_cell_takes_little_memory():
    cell = reduce(lambda inner, _: [inner], range(1_000), [1])
    table = pd.DataFrame({"size": np.arange(30.0), "payload": pd.Series([cell, *[[]] * 29])})
    with patch("pyarrow.array", side_effect=pa.array) as convert, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        names = TableVectorizer().fit(table).get_feature_names_out()
    assert names.tolist() == ["size"]
    # Arrow would take memory by the square of the depth.
    assert not any(each is cell for call in convert.call_args_list for each in call.args[0])


@pytest.mark.slow
def test_an_export_is_checked_once_on_a_row_group_in_pieces(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._data.collections.file_parts.PART_BYTES", 1_000)
    table = pd.DataFrame({"size": np.arange(900.0)})
    table.to_parquet(tmp_path / "a.parquet")
    assert dml.read_frame(tmp_path / "a.parquet").npartitions > 1
    model = make_pipeline(TableVectorizer(), Ridge()).fit(table, table["size"])
    dml.export(model, tmp_path / "a.sql", dialect="duckdb", table="a", check=tmp_path / "a.parquet")
    assert (tmp_path / "a.sql").exists()
