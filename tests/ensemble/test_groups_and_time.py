"""The default pipeline knows what a row is: one of a group, or a moment."""

import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from sklearn.calibration import CalibratedClassifierCV
from sklearn.frozen import FrozenEstimator
from sklearn.metrics import log_loss
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer
from support.commands import call

import dask_dml as dml
from dask_dml.compose import make_column_transformer
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.feature_selection import SelectKBest, VarianceThreshold, f_regression
from dask_dml.inspection import shap_values
from dask_dml.linear_model import LinearRegression, Ridge
from dask_dml.preprocessing import StandardScaler, TableVectorizer

MEANINGS = [{"groups": "shop"}, {"time": "day"}, {"groups": "shop", "time": "day"}]
FOR_EACH_MEANING = pytest.mark.parametrize("meaning", MEANINGS, ids=["groups", "time", "both"])


def make_sales(n_rows=2_000, seed=0):
    random = np.random.default_rng(seed)
    item = random.integers(300, size=n_rows)
    table = pd.DataFrame(
        {
            "shop": random.integers(40, size=n_rows),
            "day": pd.Timestamp("2025-01-01")
            + pd.to_timedelta(random.integers(500, size=n_rows), "D"),
            "item": [f"item {number}" for number in item],
            "town": random.choice(["Bonn", "Lyon", "Gent"], n_rows),
            "price": np.where(random.random(n_rows) < 0.05, np.nan, random.normal(size=n_rows)),
            "noise": random.normal(size=n_rows),
        }
    )
    sales = np.sin(item) - table["price"].fillna(0) + (table["town"] == "Bonn")
    return table, sales + 0.3 * random.normal(size=n_rows)


X, Y = make_sales()


def fit(X=X, y=Y, **arguments):
    return dml.tabular_pipeline("regressor", **{"max_iter": 8} | arguments).fit(X, y)


def list_validation_rows(**meaning):
    seen = []

    def score(model, features, y):
        seen.append(features.index)
        return 0.0 - len(seen)

    fit(max_iter=1, scoring=score, **meaning)
    training, validation = seen[:2]
    return X.loc[training], X.loc[validation]


@FOR_EACH_MEANING
def test_early_stopping_validates_on_whole_groups_and_the_latest_rows(meaning):
    training, validation = list_validation_rows(**meaning)
    assert 0.07 < len(validation) / len(X) < 0.25
    assert set(training["shop"]).isdisjoint(validation["shop"]) == ("groups" in meaning)
    assert (training["day"].max() < validation["day"].min()) == ("time" in meaning)


@pytest.mark.filterwarnings("ignore:.*first iteration")
def test_new_people_get_better_probabilities_than_the_base_rate():
    def make_visits(n_people, seed):
        random = np.random.default_rng(seed)
        people = pd.DataFrame(random.normal(size=(n_people, 3))).add_prefix("trait ")
        people["doctor"] = [f"{seed}-{number // 2}" for number in range(n_people)]
        people["ill"] = people["trait 0"] + random.logistic(size=n_people) > 1
        return people.rename_axis("person").reset_index().iloc[np.arange(8 * n_people) // 8]

    known, new = make_visits(400, seed=0), make_visits(600, seed=1)
    model = dml.tabular_pipeline("classifier", groups="person")
    model.fit(known.drop(columns=["ill", "doctor"]), known["ill"])
    loss = log_loss(new["ill"], model.predict_proba(new.drop(columns="person")))
    assert loss < log_loss(new["ill"], np.full(len(new), known["ill"].mean()))
    # New people bring new doctors, which is no mismatch.
    model.set_params(histgradientboostingclassifier__max_iter=2)
    assert len(model.fit(known.drop(columns="ill"), known["ill"]).predict(new)) == len(new)


@FOR_EACH_MEANING
def test_target_means_see_neither_their_group_nor_later_rows(meaning):
    def encode(y):
        vectorizer = TableVectorizer(for_trees=True, encodings={"item": "target"}, **meaning)
        return vectorizer.fit_transform(table, y)["item.target_mean"]

    table = X.assign(item=X["item"].str[-1] + X["town"].str[0])
    y = table["item"].str[0].astype(int) + Y
    is_changed = (X["shop"] == X["shop"][table["item"] == "1B"].iloc[0]) | ("groups" not in meaning)
    is_changed &= (X["day"] > "2026-03-01") | ("time" not in meaning)
    is_blind = is_changed | ("time" in meaning)
    changes = (encode(y + 3.0 * is_changed * (table["item"] == "1B")) - encode(y))[is_blind]
    # Only the smoothing and the overall mean, which all rows share, may move a little.
    assert changes[table["item"] == "1B"].abs().max() < 0.05


def test_a_forecast_cannot_single_out_days_but_learns_the_latest_level():
    days = pd.DataFrame({"day": pd.date_range("2023-01-01", periods=1_000).repeat(4)})
    level = 5.0 * (days["day"] > "2025-06-01")
    spikes = np.random.default_rng(0).normal(size=1_000).repeat(4)
    model = fit(days, level + spikes, time="day", max_iter=100)
    assert np.corrcoef(model.predict(days) - level, spikes)[0, 1] < 0.5
    assert model.predict(days.tail(1) + pd.Timedelta("7D")) > 3.0


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("meaning", MEANINGS[::-1], ids=["both", "time", "groups"])
def test_lazy_stored_saved_and_exported_give_the_same(meaning, tmp_path):
    model = fit(**meaning)
    expected = model.predict(X)
    lazy = dd.from_pandas(X.assign(y=Y), npartitions=3)
    assert_allclose(fit(lazy.drop(columns="y"), lazy["y"], **meaning).predict(X), expected, 1e-5)
    stored = dml.ingest(lazy, tmp_path / "sales.zarr", "y", dtype="float64")
    assert_allclose(fit(stored, None, **meaning).predict(X), expected, 1e-5)
    assert_allclose(fit(pl.from_pandas(X), **meaning).predict(X), expected, 1e-5)
    dml.save(model, tmp_path / "model.zip")
    assert_array_equal(dml.load_model(tmp_path / "model.zip").predict(X), expected)
    assert model.predict(X.iloc[0].to_dict()) == pytest.approx(expected[0])
    dml.export(model, tmp_path / "model.sql", dialect="duckdb", table="sales", check=X)
    assert_allclose(shap_values(model, X).sum(axis=1), expected, atol=1e-5)


def test_the_command_takes_groups_and_time(tmp_path):
    X.assign(y=Y).to_parquet(tmp_path / "sales.parquet")
    options = ["--target", "y", "--groups", "shop", "--time", "day", "--max-iter", "8"]
    call("fit", tmp_path / "sales.parquet", "--model", tmp_path / "model.zip", *options)
    expected = fit(groups="shop", time="day").predict(X)
    assert_allclose(dml.load_model(tmp_path / "model.zip").predict(X), expected, 1e-5)


@pytest.mark.parametrize(
    "column",
    [X["day"].dt.strftime("%d.%m.%Y"), X["day"].dt.day_of_year, X["day"].mask(X["shop"] == 0)],
    ids=["text", "numbers", "blanks"],
)
def test_a_time_may_be_text_or_numbers_and_have_blanks(column):
    table = X.assign(day=column)
    assert fit(table, time="day").score(table, Y) > 0.1


@pytest.mark.parametrize(
    ("table", "meaning", "message"),
    [
        (X, {"groups": "store"}, "groups=.*'store', which X does not have"),
        (X[["price"]].assign(shop=1), {"groups": "shop"}, "fall together.*early_stopping=False"),
        (X.assign(day=X["day"][0]), {"time": "day"}, "same value.*leave out time"),
        (X, {"time": "town"}, "no dates or numbers"),
    ],
    ids=["no column", "one group", "one day", "no order"],
)
def test_what_cannot_be_held_out_says_what_to_pass(table, meaning, message):
    with pytest.raises(DataError, match=message):
        fit(table, **meaning)


def test_a_class_of_the_latest_rows_alone_does_not_stop_the_fit():
    y = X["town"].mask(X["day"] > "2026-04-20", "new")
    model = dml.tabular_pipeline("classifier", time="day", max_iter=30).fit(X, y)
    assert model[-1].validation_score_.argmax() > 20
    assert "new" in model.classes_
    with pytest.raises(DataError, match="lack the classes"):
        model.fit(X, y == "new")


@pytest.mark.parametrize("as_list", [False, True])
def test_a_constraint_holds_for_a_column_that_has_target_means(as_list):
    table = X.assign(price=X["item"].str[5:].astype(int))[["price", "noise"]]
    model = fit(table, monotonic_cst=[-1, 0, 0] if as_list else {"price": -1})
    assert "price.target_mean" in model[0].get_feature_names_out()
    prices = pd.DataFrame({"price": range(300), "noise": 0.0})
    assert np.diff(model.predict(prices)).max() <= 0.0


def test_a_warm_start_needs_the_encoding_of_the_old_trees(tmp_path):
    dml.save(fit(warm_start=True, groups="shop"), tmp_path / "model.zip")
    model = dml.load_model(tmp_path / "model.zip")
    frozen = make_pipeline(FrozenEstimator(model[0]), model[-1].set_params(max_iter=9))
    assert frozen.fit(*make_sales(seed=1))[-1].n_iter_ == 9
    assert model.fit(X, Y)[-1].n_iter_ == 9
    with pytest.raises(IncompatibleError, match=r"warm_start.*'item'.*FrozenEstimator"):
        model.fit(*make_sales(seed=1))


@pytest.mark.parametrize("is_lazy", [False, True])
def test_selectors_take_the_features_for_trees_and_keep_the_holdout(is_lazy):
    table = dd.from_pandas(X.assign(y=Y), npartitions=2) if is_lazy else X.assign(y=Y)
    model = dml.tabular_pipeline("regressor", groups="shop", max_iter=3)
    model.steps[1:1] = [("varying", VarianceThreshold()), ("best", SelectKBest(f_regression, k=3))]
    model.fit(table.drop(columns="y"), table["y"])
    assert set(model[-1].feature_names_in_) == {"item.target_mean", "price", "town", "shop.holdout"}
    assert (
        model[-1].feature_importances_[list(model[-1].feature_names_in_).index("shop.holdout")] == 0
    )


def test_a_column_transformer_passes_on_the_origins():
    columns = make_column_transformer((TableVectorizer(for_trees=True, groups="shop"), list(X)))
    model = dml.tabular_pipeline("regressor", max_iter=30)
    model.steps[0] = "columns", columns.set_output(transform="pandas")
    trees = model.fit(X, X["shop"] % 7 + Y)[-1]
    assert (
        trees.feature_importances_[trees.feature_names_in_ == "tablevectorizer__shop.holdout"] == 0
    )


def test_a_step_of_another_library_must_keep_the_holdout():
    model = dml.tabular_pipeline("regressor", groups="shop", max_iter=20)
    model.steps.insert(1, ("own", FunctionTransformer()))
    model[1].func = lambda X: pd.DataFrame({name: X[name].array for name in X})
    trees = model.fit(X, X["shop"] % 7 + Y)[-1]
    assert trees.feature_importances_[trees.feature_names_in_ == "shop.holdout"] == 0
    model[1].func = lambda X: X.drop(columns="shop.holdout")
    with pytest.raises(IncompatibleError, match=r"needs the features \['shop.holdout'\]"):
        model.fit(X, Y)


def test_a_calibrated_model_is_explained_by_the_scores_that_it_calibrates():
    model = dml.tabular_pipeline("classifier", max_iter=3).fit(X, Y > 0)
    calibrated = CalibratedClassifierCV(FrozenEstimator(model)).fit(X, Y > 0)
    pd.testing.assert_frame_equal(shap_values(calibrated, X[:9]), shap_values(model, X[:9]))


def test_a_name_alone_makes_no_target_mean():
    table = pd.DataFrame({"sales.target_mean": X["noise"]})
    assert "sales" in str(LinearRegression().fit(table, Y, sample_weight=1 + (Y > 0)).summary())
    for table in (X, dd.from_pandas(X, npartitions=2)):
        features = make_pipeline(TableVectorizer(), StandardScaler()).fit_transform(table, Y)
        with pytest.raises(IncompatibleError, match="target means of 'item'"):
            LinearRegression().fit(features.persist() if table is not X else features, Y).summary()


def test_a_linear_model_gets_a_few_numbers_as_categories_unless_a_line_fits():
    months = pd.DataFrame({"month": X["day"].dt.month})
    model = make_pipeline(TableVectorizer(), Ridge())
    seasons = np.cos(months["month"] / 2)
    assert model.fit(months, seasons + 0.1 * Y).score(months, seasons) > 0.98
    assert model.fit(months, months["month"] + Y)[0].get_feature_names_out().tolist() == ["month"]
