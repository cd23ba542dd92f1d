"""`TableVectorizer(interactions=True, splines=True)`: effects that change, alone and in pairs."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import log_loss, r2_score
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.preprocessing import TableVectorizer

N = 6000


@pytest.fixture(scope="module")
def trips():
    """Trips, and the logit of being late: it depends on the hour, but only with one carrier."""
    rng = np.random.default_rng(0)
    trips = pd.DataFrame(
        {
            "carrier": pd.Categorical(rng.choice(["AA", "BB", "CC"], N)),
            "left": pd.Timestamp("2024-01-01") + pd.to_timedelta(rng.integers(0, 90 * 24, N), "h"),
            "age": np.where(rng.random(N) < 0.1, np.nan, rng.uniform(0.0, 60.0, N)),
            "is_full": rng.random(N) < 0.5,
            "speed": rng.normal(90.0, 9.0, N),
        }
    )
    is_evening = trips["left"].dt.hour >= 16
    score = 3.0 * np.where(trips["carrier"] == "AA", is_evening, ~is_evening) - 2.0
    return trips, score + 2.0 * (np.abs(trips["age"].fillna(0.0) - 30.0) < 10.0)


@pytest.fixture(scope="module")
def late(trips):
    return (trips[1] + np.random.default_rng(1).logistic(size=N) > 0.0).astype(int)


@pytest.fixture(scope="module")
def model(trips, late):
    pipeline = make_pipeline(TableVectorizer(interactions=True, splines=True), LogisticRegression())
    return pipeline.fit(trips[0], late)


def test_bins_and_interactions_predict_what_linear_terms_cannot(trips, late, model):
    X = trips[0]
    half = N // 2
    losses = []
    for options in ({}, {"splines": True}, {"interactions": True}):
        own = make_pipeline(TableVectorizer(**options), LogisticRegression())
        own.fit(X[:half], late[:half])
        losses.append(log_loss(late[half:], own.predict_proba(X[half:])))
    best = log_loss(late[half:], 1.0 / (1.0 + np.exp(-trips[1][half:])))
    assert losses[1] < losses[0] - 0.02
    assert losses[2] < best + 0.03 < losses[1] - 0.03


def test_only_columns_that_act_together_become_pairs(model):
    described = model[0].describe()
    pairs = described[described["became"] == "pair"]
    assert pairs.index.tolist() == ["carrier & left: hour"]
    assert described["features"].sum() == len(model[0].get_feature_names_out())
    coef = pd.Series(model[1].coef_[0], model[1].feature_names_in_)
    evening = coef.filter(like="left: hour>=")
    assert evening["carrier=AA & " + evening.index[-1].partition(" & ")[2]] > 0.5
    assert coef[coef.index.str.startswith("carrier=BB & left: hour>=")].max() < -0.5


def test_feature_names_state_the_range_of_each_bin(trips, model):
    X = trips[0]
    names = model[0].get_feature_names_out().tolist()
    features = pd.DataFrame(np.asarray(model[0].transform(X)), columns=names)
    ranges = [name for name in names if name.startswith("age=[") and "&" not in name]
    assert len(ranges) == 8
    for name in ranges:
        low, high = map(float, name[5:-1].split(", "))
        np.testing.assert_array_equal(features[name] == 1.0, X["age"].between(low, high, "left"))
    assert features["age=missing"].sum() == X["age"].isna().sum()
    first = next(name for name in names if name.startswith("left<2024-"))
    np.testing.assert_array_equal(features[first] == 1.0, X["left"] < first.partition("<")[2])
    later = model[0].transform({**X.iloc[0], "left": "2031-05-01"})
    assert not np.asarray(later)[0, [name.startswith(("left<", "left=[")) for name in names]].any()


@pytest.mark.slow
def test_lazy_tables_and_files_give_the_same_features(trips, late, model, tmp_path):
    trips[0].to_parquet(tmp_path / "trips.parquet")
    lazy = dd.from_pandas(trips[0].assign(late=late), npartitions=3)
    names = model[0].get_feature_names_out().tolist()
    expected = np.asarray(model[0].transform(trips[0]))
    for table, y in ((lazy[[*trips[0]]], lazy["late"]), (tmp_path / "trips.parquet", late)):
        vectorizer = TableVectorizer(interactions=True)
        found = vectorizer.fit_transform(table, y)
        assert vectorizer.get_feature_names_out().tolist() == names
        np.testing.assert_allclose(np.asarray(found), expected, atol=1e-5)


def test_a_saved_model_takes_rows_one_by_one(trips, model, tmp_path):
    X = trips[0][:30]
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    expected = model.predict_proba(X)
    np.testing.assert_array_equal(loaded.predict_proba(X), expected)
    for row in range(5):
        np.testing.assert_array_equal(loaded.predict_proba(X.iloc[row].to_dict()), expected[[row]])
    pd.testing.assert_frame_equal(loaded[0].describe(), model[0].describe())


def test_targets_may_be_numbers_or_many_classes(trips):
    X, score = trips
    pipeline = make_pipeline(TableVectorizer(interactions=True), Ridge()).fit(X, score)
    assert r2_score(score, pipeline.predict(X)) > 0.9
    classes = np.array(["late", "on time", "early"])[np.digitize(score, [-1.0, 1.5])]
    pairs = TableVectorizer(interactions=True).fit(X, classes).describe().index
    assert "carrier & left: hour" in pairs


def test_noise_makes_no_pairs():
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.integers(0, 3, (2000, 30))).add_prefix("x")
    described = TableVectorizer(interactions=True).fit(table, rng.integers(0, 2, 2000)).describe()
    assert (described["became"] == "pair").sum() <= 1


def test_correlated_rows_of_a_day_give_no_spurious_interactions():
    """Each day has a level of its own, which columns of the day, such as the weather, give away."""
    rng = np.random.default_rng(0)
    day = rng.permutation(np.repeat(np.arange(100), 40))
    table = pd.DataFrame({f"weather{j}": rng.normal(size=100)[day] for j in range(6)})
    table["day"] = pd.Timestamp("2024-01-01") + pd.to_timedelta(day, "D")
    y = (rng.normal(size=100)[day] + rng.logistic(size=len(day)) > 0.0).astype(int)
    described = TableVectorizer(interactions=True).fit(table, y).describe()
    assert (described["became"] == "pair").sum() <= 1


def test_constant_targets_and_odd_numbers_are_no_problem():
    table = pd.DataFrame({"x": [0.0] * 190 + [1e300, np.inf] * 5, "z": np.arange(200.0) ** 2})
    for y in (np.zeros(200), np.arange(200.0), np.r_[np.zeros(199), 1e9]):
        found = TableVectorizer(interactions=True).fit_transform(table, y)
        assert np.isfinite(np.asarray(found)).all()


def test_wrong_arguments_say_what_to_do(trips, late):
    with pytest.raises(ValueError, match="requires y"):
        TableVectorizer(interactions=True).fit(trips[0])
    with pytest.raises(ValueError, match="inconsistent numbers of samples"):
        TableVectorizer(interactions=True).fit(trips[0], late[:9])
    with pytest.raises(ValueError, match="trees find both"):
        TableVectorizer(for_trees=True, splines=True).fit(trips[0])
    with pytest.raises(ValueError, match="interactions"):
        TableVectorizer(interactions=3).fit(trips[0], late)
