"""Fits that share passes or encodings have the scores of separate fits."""

from __future__ import annotations

from unittest.mock import patch

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn
import sklearn.linear_model
import sklearn.model_selection
import sklearn.preprocessing
from sklearn.compose import make_column_transformer
from sklearn.exceptions import FitFailedWarning
from sklearn.metrics import get_scorer, make_scorer
from sklearn.model_selection import KFold
from sklearn.pipeline import make_pipeline

from dask_dml import compose
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.feature_extraction.text import HashingVectorizer
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import MinMaxScaler, StandardScaler, TableVectorizer

GRID = {"ridge__alpha": [0.1, 100.0]}


@pytest.fixture
def data():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(90, 3))
    return X, X[:, 0] + X[:, 1] + rng.normal(size=90)


def assert_like_scikit_learn(model, grid, X, y, params=None, **options):
    options = {"cv": KFold(3), "refit": False} | options
    actual, expected = (
        pd.DataFrame(search(model, grid, **options).fit(X, y, **(params or {})).cv_results_)
        for search in (GridSearchCV, sklearn.model_selection.GridSearchCV)
    )
    np.testing.assert_allclose(actual.filter(like="split"), expected.filter(like="split"), 1e-4)


class MeanEncoder(sklearn.preprocessing.TargetEncoder):
    pass


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("is_nested", [False, True])
def test_an_unknown_encoder_cross_fits_the_training_rows(data, is_nested):
    step = MeanEncoder(cv=KFold(3))
    step = make_column_transformer((step, [0, 1])) if is_nested else step
    model = make_pipeline(step, sklearn.linear_model.Ridge())
    assert_like_scikit_learn(model, GRID, data[0].round(1), data[1])


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("scaler", [StandardScaler, MinMaxScaler])
def test_a_step_that_works_in_place_leaves_the_data_unchanged(data, scaler):
    X = data[0].copy()
    GridSearchCV(make_pipeline(scaler(copy=False), Ridge()), GRID, refit=False).fit(X, data[1])
    np.testing.assert_array_equal(X, data[0])


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("outlier", [1e9, 1e30])
def test_an_outlier_in_the_test_set_does_not_scale_the_training_set(data, outlier):
    X, y = data
    X[3, 0] = outlier
    assert_like_scikit_learn(make_pipeline(StandardScaler(), Ridge()), GRID, X, y)


def test_an_outlier_among_the_targets_does_not_hide_the_variance_of_other_folds(data):
    X, y = data
    y[3] = 1e12
    assert_like_scikit_learn(Ridge(), {"alpha": [0.1, 100.0]}, X, y)


@pytest.mark.slow
def test_without_a_penalty_a_feature_of_the_test_set_alone_has_no_effect(data):
    X, y = data
    X[:, 2] = np.arange(90) < 15
    grid = {"C": [np.inf, 1.0]}
    assert_like_scikit_learn(LogisticRegression(), grid, X, y > 0, scoring="neg_log_loss")


def test_splits_may_share_their_training_rows(data):
    train = np.arange(50)
    cv = [(train, np.arange(50, 70)), (train, np.arange(70, 90))]
    assert_like_scikit_learn(make_pipeline(MinMaxScaler(), Ridge()), GRID, *data, cv=cv)


def test_a_custom_metric_is_not_taken_for_a_standard_one_of_its_name(data):
    def r2_score(y_true, y_pred):
        return y_true.index[0] + y_pred[0]

    X = data[0]
    y = pd.Series(data[1])
    assert_like_scikit_learn(Ridge(), {"alpha": [0.1, 9.0]}, X, y, scoring=make_scorer(r2_score))


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("of_fit", [False, "other", True])
def test_the_fit_and_the_scorer_get_the_weights_that_they_request(data, of_fit):
    weights = {"sample_weight": data[1] ** 2} | (
        {"other": data[0][:, 0] ** 2} if of_fit == "other" else {}
    )
    with sklearn.config_context(enable_metadata_routing=True):
        model = Ridge().set_fit_request(sample_weight=of_fit)
        scoring = get_scorer("r2").set_score_request(sample_weight=True)
        assert_like_scikit_learn(model, {"alpha": [0.1, 9.0]}, *data, weights, scoring=scoring)


def test_a_model_that_works_in_place_does_not_affect_the_next_candidate(data):
    model = make_pipeline(MinMaxScaler(), sklearn.linear_model.Ridge(copy_X=False))
    assert_like_scikit_learn(model, GRID, *data)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.filterwarnings("ignore:One or more of the")
@pytest.mark.parametrize("scoring", [None, ["r2", "neg_max_error"]])
def test_a_candidate_that_fails_on_shared_features_gets_the_error_score(data, scoring):
    model = make_pipeline(MinMaxScaler(), sklearn.linear_model.Ridge())
    grid = {"ridge__alpha": [-1.0, 1.0]}
    with pytest.warns(FitFailedWarning, match="'alpha' parameter"):
        assert_like_scikit_learn(model, grid, *data, scoring=scoring, return_train_score=True)


def make_visits(is_lazy):
    rng = np.random.default_rng(0)
    user = rng.integers(1200, size=6000)
    table = pd.DataFrame({"user": [f"u{each}" for each in user]})
    table["shop"] = rng.choice(["north", "south", "west"], len(user))
    table["y"] = rng.normal(size=1200)[user] + rng.normal(size=len(user))
    table["weight"] = rng.uniform(size=len(user))
    table = dd.from_pandas(table, npartitions=3) if is_lazy else table
    return table[["user", "shop"]], table["y"], table["weight"]


def count_calls(cls, name):
    return patch.object(cls, name, autospec=True, side_effect=getattr(cls, name))


CROSS_FITTED = {
    "codes": (TableVectorizer(), Ridge()),
    "frame": (TableVectorizer().set_output(transform="pandas"), Ridge()),
    "trees": (TableVectorizer(for_trees=True), HistGradientBoostingRegressor(max_iter=3)),
    "sparse": (
        compose.make_column_transformer(
            (TableVectorizer(), ["user"]), (HashingVectorizer(n_features=64), "shop")
        ),
        Ridge(),
    ),
}


@pytest.mark.pairwise
@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("has_train_score", [False, True])
@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("name", CROSS_FITTED)
@pytest.mark.filterwarnings("ignore:(?s).*(TableVectorizer did not get|are identical)")
def test_candidates_share_cross_fitted_features(name, is_lazy, has_train_score):
    X, y, weight = make_visits(is_lazy)
    model = make_pipeline(*CROSS_FITTED[name])
    last = model.steps[-1][0]
    grid = {f"{last}__max_depth": [1, 3]} if name == "trees" else GRID
    # The rows are unsorted and repeat. Some are in both sets, and some in neither.
    rows = np.random.default_rng(0).integers(6000, size=6000)
    options = {"cv": [np.split(rows, [5000])], "return_train_score": has_train_score}

    def search(grid):
        fitted = GridSearchCV(model, grid, refit=False, error_score="raise", **options)
        fitted.fit(X, y, **{f"{last}__sample_weight": weight})
        return pd.DataFrame(fitted.cv_results_).filter(like="split")

    with count_calls(TableVectorizer, "_learn") as learn, count_calls(Ridge, "fit") as fit:
        shared = search(grid)
    assert learn.call_count == 1
    assert learn.call_args.args[0].describe().loc["user", "became"] == "target"
    assert has_train_score or fit.call_count == 0  # The penalties are fitted jointly.
    separate = [search({key: [value]}) for key in grid for value in grid[key]]
    np.testing.assert_allclose(shared, pd.concat(separate), rtol=1e-4)
