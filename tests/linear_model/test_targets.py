"""Least squares with several targets: y of shape (n, T)."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
import sklearn.linear_model
from sklearn.model_selection import KFold

import dask_dml as dml
from dask_dml import linear_model
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import Lasso, LinearRegression, LogisticRegression, Ridge, RidgeCV

LOCAL = dml.Runtime(client="local")
N = 200
P = 5


@pytest.fixture
def rows():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(N, P)) + 3.0
    y = X @ rng.normal(size=(P, 3)) + rng.normal(size=(N, 3)) * [0.1, 1.0, 5.0]
    return X, y, rng.random(N)


@pytest.mark.slow(quick_cases=9)
@pytest.mark.parametrize(
    ("name", "given"),
    [
        ("LinearRegression", {}),
        ("LinearRegression", {"fit_intercept": False}),
        ("Ridge", {"alpha": [1.0, 30.0, 200.0]}),
        ("Lasso", {"alpha": 0.1}),
        ("ElasticNet", {"alpha": 0.1, "positive": True}),
        ("RidgeCV", {}),
        ("RidgeCV", {"cv": KFold(3), "scoring": "r2"}),
        ("RidgeCV", {"alphas": [0.1, 10.0, 1000.0], "alpha_per_target": True}),
    ],
)
@pytest.mark.parametrize("n_targets", [1, 3])
def test_coefficients_predictions_and_scores_are_scikit_learns(rows, name, given, n_targets):
    X, y, weight = rows
    if n_targets == 1:
        given = {key: value for key, value in given.items() if "per_target" not in key}
        given |= {"alpha": 1.0} if isinstance(given.get("alpha"), list) else {}
    closer = {"tol": 1e-12, "max_iter": 100_000} if name in ("Lasso", "ElasticNet") else {}
    expected = getattr(sklearn.linear_model, name)(**given, **closer)
    expected.fit(X, y[:, :n_targets], sample_weight=weight)
    model = getattr(linear_model, name)(**given, runtime=LOCAL).fit(X, y[:, :n_targets], weight)
    for attribute in ("coef_", "intercept_", "alpha_", "best_score_", "dual_gap_"):
        if hasattr(expected, attribute):
            found = getattr(model, attribute)
            wanted = getattr(expected, attribute)
            assert np.shape(found) == np.shape(wanted)
            np.testing.assert_allclose(found, wanted, rtol=1e-6, atol=1e-7)
    assert model.predict(X).shape == expected.predict(X).shape
    assert model.score(X, y[:, :n_targets]) == pytest.approx(expected.score(X, y[:, :n_targets]))
    assert model.gap_ <= 1e-8


def test_one_pass_is_enough_for_a_fit_from_second_moments(rows):
    X, y, _ = rows
    for model in (LinearRegression(), Ridge(), Lasso(alpha=0.1), LinearRegression(positive=True)):
        assert model.set_params(runtime=LOCAL).fit(X, y).n_passes_ == 1.0


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("given", [{}, {"solver": "lbfgs"}])
def test_dask_arrays_of_several_targets_are_fitted_like_each_alone(rows, given):
    X, y, _ = rows
    lazy = da.from_array(X, chunks=(70, 2)), da.from_array(y, chunks=(50, 2))
    model = Ridge(runtime=LOCAL, tol=1e-12, **given).fit(*lazy)
    alone = [Ridge(runtime=LOCAL, tol=1e-12, **given).fit(X, column).coef_ for column in y.T]
    np.testing.assert_allclose(model.coef_, alone, rtol=1e-6)
    np.testing.assert_allclose(model.predict(lazy[0]).compute(), model.predict(X), rtol=1e-12)
    assert model.score(*lazy) == pytest.approx(model.score(X, y))


def test_blocks_are_made_once_for_all_targets(rows):
    X, y, _ = rows
    made = []

    def noted(block):
        made.append(len(block))
        return block

    lazy = da.from_array(X, chunks=(50, P)).map_blocks(noted, meta=np.empty((0, P)))
    Ridge(runtime=LOCAL).fit(lazy, da.from_array(y, chunks=(50, 3)))
    assert made == [50] * 4


def test_a_warm_start_begins_at_the_coefficients_of_each_target(rows):
    X, y, _ = rows
    model = Ridge(solver="lbfgs", warm_start=True, runtime=LOCAL).fit(X, y)
    assert model.n_iter_.max() > 1
    assert model.fit(X, y).n_iter_.tolist() == [1, 1, 1]


@pytest.mark.parametrize("scoring", [None, "neg_mean_squared_error"])
def test_leave_one_out_results_are_scikit_learns(rows, scoring):
    X, y, weight = rows
    given = {"alphas": [0.1, 10.0], "store_cv_results": True, "scoring": scoring}
    for target in (y, y[:, 0]):
        expected = sklearn.linear_model.RidgeCV(**given).fit(X, target, weight).cv_results_
        lazy = da.from_array(X, chunks=(90, P)), da.from_array(target, chunks=90)
        found = RidgeCV(**given, runtime=LOCAL).fit(*lazy, weight).cv_results_
        np.testing.assert_allclose(found, expected, rtol=1e-8)
    with pytest.raises(IncompatibleError, match="store_cv_results=True are incompatible"):
        RidgeCV(**given, cv=3).fit(X, y)


def test_arguments_that_need_a_single_target_are_refused(rows, tmp_path):
    X, y, _ = rows
    with pytest.raises(IncompatibleError, match="2 != 3"):
        Ridge(alpha=[1.0, 2.0], runtime=LOCAL).fit(X, y)
    with pytest.raises(IncompatibleError, match="checkpoint"):
        Ridge(checkpoint=tmp_path / "fit", runtime=LOCAL).fit(X, y)
    with pytest.raises(ValueError, match=r"1d array|1 dimension"):
        LogisticRegression(runtime=LOCAL).fit(X, y > 0.0)
    with pytest.raises(ValueError, match=r"1d array|1 dimension"):
        LogisticRegression(runtime=LOCAL).fit(da.from_array(X), da.from_array(y > 0.0))
