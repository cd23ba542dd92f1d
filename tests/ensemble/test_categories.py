"""Trees on frames, whose columns may be categories."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
import scipy.sparse
from sklearn import ensemble as sklearn_ensemble
from sklearn.metrics import log_loss

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from dask_dml.errors import DataError

SETTINGS = {"max_iter": 10, "early_stopping": False}


def make_shops(n_rows=3000, n_levels=40, seed=0):
    """Rows whose target depends on a random set of shops, and on a number."""
    rng = np.random.default_rng(seed)
    shop = rng.integers(0, n_levels, n_rows)
    x = rng.normal(size=n_rows)
    is_good = np.random.default_rng(9).random(n_levels) < 0.5
    frame = pd.DataFrame({"x": x, "shop": pd.Series(shop).map("s{}".format).astype("category")})
    frame.loc[rng.random(n_rows) < 0.1, "shop"] = None
    score = np.where(frame["shop"].isna(), 0.0, 3.0 * is_good[shop] - 1.5) + x
    return frame, (score + rng.logistic(size=n_rows) > 0.0).astype(int)


@pytest.mark.slow
def test_categories_are_as_good_as_scikit_learns():
    X, y = make_shops(seed=0)
    other, other_y = make_shops(seed=1)
    ours = HistGradientBoostingClassifier(max_iter=30).fit(X, y)
    theirs = sklearn_ensemble.HistGradientBoostingClassifier(max_iter=30).fit(X, y)
    loss, reached = (log_loss(other_y, each.predict_proba(other)) for each in (theirs, ours))
    assert reached < 1.02 * loss
    assert ours.is_categorical_.tolist() == theirs.is_categorical_.tolist() == [False, True]


@pytest.fixture(scope="module")
def model():
    return HistGradientBoostingClassifier(**SETTINGS).fit(*make_shops())


@pytest.fixture(scope="module")
def shops(model):
    X, y = make_shops()
    return X, y, model.predict_proba(X)


@pytest.mark.slow
@pytest.mark.parametrize(
    "convert",
    [
        lambda X: X.assign(shop=X["shop"].astype(object).astype("category")),
        lambda X: pl.from_pandas(X).with_columns(pl.col("shop").cast(pl.Categorical)),
        lambda X: pl.from_pandas(X).with_columns(
            pl.col("shop").cast(pl.Enum(X["shop"].cat.categories.tolist()[::-1]))
        ),
        lambda X: dd.from_pandas(X, npartitions=3),
        lambda X: dd.from_pandas(X, npartitions=2).assign(
            shop=lambda frame: frame["shop"].cat.as_unknown()
        ),
    ],
    ids=["pandas", "polars", "enum", "dask", "unknown"],
)
def test_all_frames_give_the_same_trees(shops, convert):
    X, y, expected = shops
    given = convert(X)
    target = y
    if isinstance(given, dd.DataFrame):
        target = dd.from_pandas(pd.Series(y), npartitions=given.npartitions)
    model = HistGradientBoostingClassifier(**SETTINGS).fit(given, target)
    np.testing.assert_array_equal(model.predict_proba(X), expected)
    np.testing.assert_array_equal(np.asarray(model.predict_proba(given)), expected)


@pytest.mark.slow
@pytest.mark.parametrize("chosen", [["shop"], [1], [False, True]])
def test_columns_may_be_chosen_by_name_number_or_mask(shops, chosen):
    X, y, expected = shops
    text = X.astype({"shop": object})
    settings = SETTINGS | {"categorical_features": chosen}
    lazy = dd.from_pandas(text, npartitions=2), dd.from_pandas(pd.Series(y), npartitions=2)
    array = (text if chosen == ["shop"] else text.to_numpy()), y
    for given, target in (lazy, array):
        model = HistGradientBoostingClassifier(**settings).fit(given, target)
        np.testing.assert_array_equal(np.asarray(model.predict_proba(given)), expected)


def test_categories_may_be_numbers_or_booleans(shops):
    X, y, _ = shops
    numbers = X["shop"].cat.rename_categories(lambda name: int(name[1:]) - 7)
    X = X.assign(shop=numbers, is_new=pd.Series(y == 1).astype("category"))
    model = HistGradientBoostingClassifier(**SETTINGS).fit(X, y)
    assert model.score(X, y) == 1.0
    as_floats = X.astype({"shop": float, "is_new": bool})
    np.testing.assert_array_equal(model.predict_proba(as_floats), model.predict_proba(X))
    row = X.iloc[0].to_dict()
    np.testing.assert_array_equal(model.predict_proba(row), model.predict_proba(X)[:1])


def test_new_categories_count_as_missing(shops, model):
    X, _, _ = shops
    new = X.assign(shop="new")
    missing = X.assign(shop=None)
    np.testing.assert_array_equal(model.predict_proba(new), model.predict_proba(missing))
    assert model.predict_proba(X).std() > 1.1 * model.predict_proba(new).std()


@pytest.mark.slow
def test_a_column_may_have_thousands_of_categories():
    rng = np.random.default_rng(0)
    shop = rng.integers(0, 2000, 100_000)
    effect = rng.normal(size=2000)
    X = pd.DataFrame({"x": rng.normal(size=len(shop)), "shop": pd.Categorical(shop)})
    y = effect[shop] + X["x"]
    model = HistGradientBoostingRegressor(max_iter=40, learning_rate=0.3).fit(X[::2], y[::2])
    assert model.score(X[1::2], y[1::2]) > 0.9


@pytest.mark.parametrize("npartitions", [0, 2])
def test_text_is_refused_with_its_remedies(npartitions):
    X = pd.DataFrame({"x": [1.0, 2.0] * 20, "shop": ["a", "b"] * 20})
    y = np.arange(40) % 2
    if npartitions:
        X = dd.from_pandas(X, npartitions=2)
        y = da.from_array(y, chunks=20)
    with pytest.raises(DataError, match=r"'shop' holds text.*'category'.*for_trees=True"):
        HistGradientBoostingClassifier().fit(X, y)
    mixed = pd.DataFrame({"x": [1, "a"] * 20})
    with pytest.raises(DataError, match="'x' holds text"):
        HistGradientBoostingClassifier().fit(mixed, np.arange(40) % 2)


def test_columns_are_those_of_the_fit(shops, model):
    X, y, _ = shops
    for other in (X[["shop", "x"]], X[["x"]], X.assign(more=1.0)):
        with pytest.raises(ValueError, match="feature names"):
            model.predict(other)
    with pytest.raises(DataError, match=r"X has 1 features, but .* is expecting 2"):
        model.predict(np.zeros((10, 1)))
    with pytest.raises(DataError, match="pass a DataFrame"):
        model.predict(da.zeros((10, 2)))
    with pytest.raises(ValueError, match="'country'"):
        HistGradientBoostingClassifier(categorical_features=["country"]).fit(X, y)


@pytest.mark.slow
def test_odd_columns_do_no_harm():
    rng = np.random.default_rng(0)
    x = rng.normal(size=2000)
    X = pd.DataFrame(
        {
            "x": np.where(x > 1.5, np.inf, np.where(x < -1.5, -np.inf, x)),
            "nullable": pd.Series(rng.integers(0, 9, 2000), dtype="Int64").where(x > -1.0),
            "missing": np.nan,
            "no_level": pd.Categorical([None] * 2000, ["a", "b"]),
            "equal": 7,
        }
    )
    y = x + 5.0 * (np.abs(x) > 1.5) + X["nullable"].fillna(0).astype(float)
    ours = HistGradientBoostingRegressor(max_iter=30).fit(X, y)
    plain = X[["x", "nullable"]].clip(-9.0, 9.0)
    theirs = sklearn_ensemble.HistGradientBoostingRegressor(max_iter=30).fit(plain, y)
    assert ours.score(X, y) > theirs.score(plain, y) - 2e-3


@pytest.mark.slow
def test_sparse_rows_give_the_trees_of_dense_ones():
    X = scipy.sparse.random_array(
        (2000, 5), density=0.3, rng=np.random.default_rng(0), format="csr"
    )
    y = X.toarray() @ np.arange(5.0)
    ours = HistGradientBoostingRegressor(max_iter=10).fit(X, y)
    dense = HistGradientBoostingRegressor(max_iter=10).fit(X.toarray(), y)
    np.testing.assert_array_equal(ours.predict(X), dense.predict(X.toarray()))


@pytest.fixture
def stored_shops(tmp_path):
    """A table with many shops, and the same as a dataset."""
    rng = np.random.default_rng(0)
    shop = rng.integers(300, size=6_000)
    x = rng.normal(size=6_000).astype(np.float32)
    table = pd.DataFrame({"x": x, "shop": [f"<={number:03}" for number in shop]})
    table["y"] = rng.normal(size=300)[shop] + x
    dataset = dml.ingest(table, tmp_path / "shops.zarr", target="y", categorical=["shop"])
    return table.astype({"shop": "category"}), dataset


@pytest.mark.slow
def test_categories_of_a_dataset_are_split_into_subsets(stored_shops, tmp_path):
    table, dataset = stored_shops
    X = table[["x", "shop"]]
    y = table["y"]
    expected = HistGradientBoostingRegressor(**SETTINGS).fit(X, y).predict(X)
    model = HistGradientBoostingRegressor(**SETTINGS).fit(dataset)
    assert [*model.feature_names_in_] == ["x", "shop"]
    np.testing.assert_allclose(model.predict(dataset).compute(), expected, atol=1e-5)
    np.testing.assert_allclose(model.predict(X), expected, atol=1e-5)
    assert model.score(dataset[:3_000]) == pytest.approx(model.score(X[:3_000], y[:3_000]))
    dml.write_report(model, tmp_path / "report.html", dataset)
    assert model.set_params(categorical_features=None).fit(dataset[::2]).n_features_in_ == 2


def test_codes_in_place_of_categories_are_refused(shops, model):
    X, _, _ = shops
    with pytest.raises(DataError, match="pass the categories themselves, not their codes"):
        model.predict(X.assign(shop=X["shop"].cat.codes))


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize(("n_rows", "min_samples_leaf"), [(180, 20), (24, 2)])
def test_small_nodes_split_on_categories_whatever_the_unit_of_the_weights(n_rows, min_samples_leaf):
    kind = np.arange(n_rows) % 6
    X = pd.DataFrame({"seed": pd.Categorical(kind)})
    y = np.array([0.0, 5, 1, 9, 3, 7])[kind]
    model = HistGradientBoostingRegressor(min_samples_leaf=min_samples_leaf, min_hessian_leaf=0.0)
    for weight in (1.0, 1e-6):
        assert model.fit(X, y, np.full(n_rows, weight)).score(X, y) > 0.99
        assert model._ensemble.trees.weights.min() >= min_samples_leaf
