"""`TableVectorizer(for_trees=True)`: raw tables in, numbers and categories out."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
from sklearn import ensemble as sklearn_ensemble
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.preprocessing import TableVectorizer

N = 1500


@pytest.fixture(scope="module")
def orders():
    """Orders with columns of many kinds, and whether they were returned."""
    rng = np.random.default_rng(0)
    orders = pd.DataFrame(
        {
            "order_id": np.arange(N) + 10_000,
            "country": rng.choice(["NL", "DE", None], N),
            "merchant": pd.Series(rng.zipf(1.3, N) % 300).map("m{}".format),
            "amount": rng.lognormal(3.0, 1.5, N),
            "height": np.where(rng.random(N) < 0.1, np.nan, rng.normal(2.0, 0.3, N)),
            "items": rng.integers(1, 6, N),
            "ordered_at": pd.Timestamp("2023-05-01 07:30")
            + pd.to_timedelta(rng.integers(0, 500 * 86_400, N), unit="s"),
        }
    )
    score = np.log(orders["amount"]) - 3.0 + (orders["country"] == "NL") * (orders["items"] - 2)
    return orders, (score + 0.3 * rng.logistic(size=N) > 0.5).astype(int)


@pytest.fixture(scope="module")
def model(orders):
    trees = HistGradientBoostingClassifier(max_iter=10)
    return make_pipeline(TableVectorizer(for_trees=True), trees).fit(*orders)


def test_numbers_stay_and_text_becomes_categories(orders, model):
    X, _ = orders
    features = model[0].transform(X)
    assert features.columns.tolist() == [
        "amount", "height", "items", "ordered_at.year", "ordered_at.month", "ordered_at.weekday",
        "ordered_at.hour", "ordered_at.day_of_month", "ordered_at.days", "country", "merchant",
    ]  # fmt: skip
    assert model[0].get_feature_names_out().tolist() == features.columns.tolist()
    numbers = features.select_dtypes("float32")
    assert numbers.shape[1] == 9
    for name in ("amount", "height", "items"):
        np.testing.assert_array_equal(numbers[name], X[name].astype(np.float32))
    times = X["ordered_at"]
    np.testing.assert_array_equal(numbers["ordered_at.month"], times.dt.month)
    days = (times - pd.Timestamp("2023-05-01")) / pd.Timedelta("1D")
    np.testing.assert_allclose(numbers["ordered_at.days"], days, atol=1e-4)
    assert features["country"].cat.categories.tolist() == ["DE", "NL", "missing"]
    assert features["country"].astype(object).equals(X["country"].fillna("missing").astype(object))
    assert set(features["merchant"]) == set(X["merchant"])
    found = model[0].describe()
    assert found["became"].tolist() == [
        "drop", "one-hot", "one-hot", "number", "number", "number", "date",
    ]  # fmt: skip
    assert found["features"].sum() == features.shape[1]


def test_a_row_has_the_same_prediction_alone_as_a_dict_and_in_other_frames(orders, model):
    X, _ = orders
    expected = model.predict_proba(X)
    for row in range(5):
        np.testing.assert_array_equal(model.predict_proba(X.iloc[[row]]), expected[[row]])
        np.testing.assert_array_equal(model.predict_proba(X.iloc[row].to_dict()), expected[[row]])
    np.testing.assert_array_equal(model.predict_proba(pl.from_pandas(X)), expected)
    new = model.predict_proba(X[:50].assign(merchant=[X["merchant"].iloc[0], *["never seen"] * 49]))
    assert np.isfinite(new).all()


@pytest.mark.slow
def test_lazy_tables_and_files_give_the_same_model(orders, model, tmp_path):
    X, y = orders
    expected = model.predict_proba(X)
    lazy = dd.from_pandas(X.assign(y=y), npartitions=3)
    features = model[0].transform(lazy)
    assert isinstance(features, dd.DataFrame)
    pd.testing.assert_frame_equal(features.compute(), model[0].transform(X))
    for part in range(2):
        X[part::2].to_csv(tmp_path / f"{part}.csv", index=False)
    files = str(tmp_path / "*.csv")
    for given, target in ((lazy[[*X]], lazy["y"]), (files, np.concatenate([y[::2], y[1::2]]))):
        trees = HistGradientBoostingClassifier(max_iter=10)
        same = make_pipeline(TableVectorizer(for_trees=True), trees).fit(given, target)
        assert same[0].get_feature_names_out().tolist() == features.columns.tolist()
        # The rows of the files have another order, so others are held out.
        tolerance = 0.05 if given is files else 1e-12
        assert abs(same.predict_proba(X) - expected).mean() < tolerance


def test_partitions_are_read_once_to_learn_the_table_and_once_to_fit():
    read = []
    rng = np.random.default_rng()

    def part(number):  # returns other rows each time
        read.append(number)
        frame = pd.DataFrame({"x": rng.normal(size=300), "c": rng.choice(["a", "b"], 300)})
        return frame.assign(y=(frame["x"] > 0).astype(int))

    meta = pd.DataFrame({"x": [0.0], "c": ["a"], "y": [0]})
    frame = dd.from_map(part, range(3), meta=meta)
    trees = HistGradientBoostingClassifier(max_iter=5)
    model = make_pipeline(TableVectorizer(for_trees=True), trees).fit(frame[["x", "c"]], frame["y"])
    assert sorted(read) == [0, 0, 1, 1, 2, 2]
    # Rows of X with the targets of others would give 0.5.
    other = part(0)
    assert model.score(other[["x", "c"]], other["y"]) > 0.9


def test_scikit_learns_trees_take_the_result(orders):
    X, y = orders
    trees = sklearn_ensemble.HistGradientBoostingClassifier(max_iter=10)
    assert make_pipeline(TableVectorizer(for_trees=True), trees).fit(X, y).score(X, y) > 0.8


def test_it_is_saved_without_pickle(orders, model, tmp_path):
    X, _ = orders
    dml.save(model[0], tmp_path / "features.zarr")
    loaded = dml.load_model(tmp_path / "features.zarr")
    pd.testing.assert_frame_equal(loaded.transform(X), model[0].transform(X))
    pd.testing.assert_frame_equal(loaded.describe(), model[0].describe())


def test_set_output_chooses_the_library(orders):
    X, _ = orders
    found = TableVectorizer(for_trees=True).set_output(transform="polars").fit_transform(X)
    assert found["country"].dtype == pl.Categorical
    assert isinstance(TableVectorizer(for_trees=True).fit_transform(X.to_numpy()), pd.DataFrame)
