"""Fits that share passes or encodings have the scores of separate fits."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
import sklearn
import sklearn.linear_model
import sklearn.model_selection
import sklearn.preprocessing
from sklearn.compose import make_column_transformer
from sklearn.metrics import get_scorer, make_scorer
from sklearn.model_selection import KFold
from sklearn.pipeline import make_pipeline

from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import MinMaxScaler, StandardScaler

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


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_nested", [False, True])
def test_an_unknown_encoder_cross_fits_the_training_rows(data, is_nested):
    step = MeanEncoder(cv=KFold(3))
    step = make_column_transformer((step, [0, 1])) if is_nested else step
    model = make_pipeline(step, sklearn.linear_model.Ridge())
    assert_like_scikit_learn(model, GRID, data[0].round(1), data[1])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("scaler", [StandardScaler, MinMaxScaler])
def test_a_step_that_works_in_place_leaves_the_data_unchanged(data, scaler):
    X = data[0].copy()
    GridSearchCV(make_pipeline(scaler(copy=False), Ridge()), GRID, refit=False).fit(X, data[1])
    np.testing.assert_array_equal(X, data[0])


@pytest.mark.sampled(1)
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

    X, y = data[0], pd.Series(data[1])
    assert_like_scikit_learn(Ridge(), {"alpha": [0.1, 9.0]}, X, y, scoring=make_scorer(r2_score))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("of_fit", [False, "other", True])
def test_the_fit_and_the_scorer_get_the_weights_that_they_request(data, of_fit):
    weights = {"sample_weight": data[1] ** 2} | (
        {"other": data[0][:, 0] ** 2} if of_fit == "other" else {}
    )
    with sklearn.config_context(enable_metadata_routing=True):
        model = Ridge().set_fit_request(sample_weight=of_fit)
        scoring = get_scorer("r2").set_score_request(sample_weight=True)
        assert_like_scikit_learn(model, {"alpha": [0.1, 9.0]}, *data, weights, scoring=scoring)
