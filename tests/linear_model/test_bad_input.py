"""Difficult data in the public estimators: they return the right answer, or explain the problem."""

from __future__ import annotations

import warnings

import dask.array as da
import numpy as np
import pytest
import sklearn.linear_model as reference
from sklearn.base import clone
from sklearn.exceptions import ConvergenceWarning
from support.models import MODELS, make_data

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.linear_model import (
    GammaRegressor,
    LinearRegression,
    LogisticRegression,
    PoissonRegressor,
    Ridge,
    TweedieRegressor,
)

LOCAL = dml.Runtime(client="local")
CHUNKS = (70, 0, 80, 150)
FREE = {
    "least squares": {},
    "logistic, free": {},
    "huber": {"alpha": 0.0},
    "quantile": {"alpha": 0.0},
    "poisson": {"alpha": 0.0},
    "gamma": {"alpha": 0.0},
    "tweedie": {"alpha": 0.0},
}
PENALIZED = [name for name in MODELS if name not in ("least squares", "logistic, free")]


def without_penalty(name):
    return clone(MODELS[name].ours).set_params(**FREE[name])


def scores_of(model, X):
    return model.decision_function(X) if hasattr(model, "decision_function") else model.predict(X)


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("name", FREE)
def test_collinear_and_constant_columns_change_no_prediction(name):
    X, y, _ = make_data(MODELS[name].target)
    more = np.column_stack([X, X[:, 0] - 2.0 * X[:, 1], np.full(len(X), 1e3), X[:, 2]])
    model = without_penalty(name).fit(more, y)
    expected = without_penalty(name).fit(X, y)
    np.testing.assert_allclose(scores_of(model, more), scores_of(expected, X), rtol=1e-5, atol=1e-6)
    assert np.abs(model.coef_).max() <= 2.0 * np.abs(expected.coef_).max()


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize("name", FREE)
def test_scales_from_the_smallest_to_the_largest_change_nothing(name):
    X, y, _ = make_data(MODELS[name].target, p=3)
    scales = np.array([1e-8, 1.0, 1e8])
    shifts = np.array([1e-7, 0.0, 1e10])
    model = without_penalty(name).fit(X * scales + shifts, y)
    expected = without_penalty(name).fit(X, y)
    np.testing.assert_allclose(model.coef_ * scales, expected.coef_, rtol=1e-5, atol=1e-7)
    assert model.gap_ <= 1e-8


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("name", PENALIZED)
@pytest.mark.parametrize("kind", ["collinear", "badly scaled", "far from zero", "wide"])
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_with_a_penalty_difficult_columns_have_a_certified_optimum(name, kind):
    model = MODELS[name]
    X, y, _ = make_data(model.target, n=40 if kind == "wide" else 200)
    X = {
        "collinear": lambda: np.column_stack([X, X[:, 0] - 2.0 * X[:, 1], np.full(len(X), 1e3)]),
        "badly scaled": lambda: X * [1e-8, 1.0, 1e4, 1e8],
        "far from zero": lambda: X + 100.0,
        "wide": lambda: np.random.default_rng(1).normal(size=(40, 90)),
    }[kind]()
    ours = clone(model.ours).fit(X, y)
    theirs = clone(model.theirs)
    if name.endswith("l1"):  # saga would go on for long
        theirs.set_params(max_iter=1_000)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        theirs.fit(X, y)
    # Fewer rows than columns may all lie on one plane, which leaves no scale of errors. Quantile
    # regression stops a little early if the units differ by 16 digits.
    if (name, kind) not in {("huber", "wide"), ("quantile", "badly scaled")}:
        assert ours.gap_ <= 1e-7
    least = model.evaluate(theirs, X, y)
    assert model.evaluate(ours, X, y) <= least * (1.0 + 1e-7)


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("name", [name for name in MODELS if "folds" not in name])
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_rows_without_weight_and_empty_blocks_are_as_if_they_were_not_there(name):
    X, y, _ = make_data(MODELS[name].target, n=300)
    weight = np.ones(len(y))
    weight[70:150] = 0.0  # the whole third block, with wild values in it
    X[70:150] *= 1e6
    blocks = [da.from_array(v, chunks=(CHUNKS, *v.shape[1:])) for v in (X, y, weight)]
    ours = clone(MODELS[name].ours).set_params(tol=1e-10)
    model = clone(ours).set_params(runtime=LOCAL).fit(*blocks)
    expected = ours.fit(X[weight > 0], y[weight > 0])
    np.testing.assert_allclose(model.coef_, expected.coef_, rtol=1e-5, atol=1e-5)
    np.testing.assert_allclose(model.intercept_, expected.intercept_, rtol=1e-5, atol=1e-5)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (Ridge(), reference.Ridge(solver="svd")),
        (
            PoissonRegressor(alpha=0.1),
            reference.PoissonRegressor(alpha=0.1, tol=1e-10, max_iter=2000),
        ),
        (LogisticRegression(), reference.LogisticRegression(tol=1e-12)),
    ],
    ids=["ridge", "poisson", "logistic"],
)
def test_fits_of_thousands_of_columns_and_few_rows_match_scikit_learn(ours, theirs):
    rng = np.random.default_rng(10)
    X = rng.normal(size=(60, 3000)) * np.exp(0.3 * rng.normal(size=3000))
    y = X[:, :20].sum(axis=1)
    y = y if isinstance(ours, Ridge) else (y > 0.0).astype(float)
    model = clone(ours).set_params(max_iter=300).fit(X, y)
    expected = theirs.fit(X, y)
    assert model.gap_ <= 1e-8
    scale = np.abs(expected.coef_).max()
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=1e-4 * scale)


@pytest.mark.slow
def test_a_gap_above_the_tolerance_gives_a_warning():
    rng = np.random.default_rng(11)
    X = rng.normal(size=(60, 1500)) * 10.0 ** np.linspace(-8.0, 8.0, 1500)
    with pytest.warns(ConvergenceWarning, match="relative gap is only known to be below"):
        model = Ridge(tol=1e-12).fit(X, X[:, -1] / 1e8)
    assert model.gap_ > model.tol


def test_least_squares_of_fewer_rows_than_columns_has_the_smallest_norm():
    X = np.random.default_rng(9).normal(size=(12, 40))
    y = X[:, 0] + 1.0
    model = LinearRegression(fit_intercept=False).fit(X, y)
    np.testing.assert_allclose(model.coef_, np.linalg.pinv(X) @ y, atol=1e-10)


def test_poisson_regression_fits_counts_of_a_million():
    rng = np.random.default_rng(5)
    X = rng.normal(size=(300, 3))
    mean = 1e6 * np.exp(X @ [0.3, -0.2, 0.1])
    model = PoissonRegressor(alpha=0.0).fit(X, rng.poisson(mean).astype(float))
    np.testing.assert_allclose(model.coef_, [0.3, -0.2, 0.1], atol=1e-3)
    assert model.gap_ <= 1e-8


# -- no optimum --------------------------------------------------------------------------------


def separable(kind, n=300):
    rng = np.random.default_rng(6)
    X = rng.normal(size=(n, 3))
    scores = X @ np.array([1.0, 2.0, -1.0])
    if kind == "two classes":
        return X, (scores > 0).astype(int)
    if kind == "three classes":
        return X, np.argmax(X @ rng.normal(size=(3, 3)), axis=1)
    if kind == "more columns than rows":
        return rng.normal(size=(30, 60)), np.arange(30) % 2
    y = (scores + rng.logistic(size=n) > 0).astype(int)
    rare = rng.random(n) < 0.1
    if kind == "one of three classes":
        X[:, 2] = np.where(X[:, 0] > 1.0, 2.0, -1.0)
        return X, np.where(X[:, 2] > 0.0, 2, y)
    y[rare] = 1
    X = np.column_stack([X, rare])
    if kind == "some rows, among collinear columns":
        X = np.column_stack([X, X[:, 0] + X[:, 3], np.ones(n)])
    return X, y


SEPARABLE = [
    "two classes",
    "three classes",
    "more columns than rows",
    "some rows",
    "some rows, among collinear columns",
    "one of three classes",
]


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("kind", SEPARABLE)
@pytest.mark.parametrize("fit_intercept", [True, False])
def test_separable_classes_without_a_penalty_give_a_warning(kind, fit_intercept):
    X, y = separable(kind)
    with pytest.warns(ConvergenceWarning, match=r"classes are separable.*set C to a finite"):
        model = LogisticRegression(np.inf, fit_intercept=fit_intercept).fit(X, y)
    assert np.isnan(model.gap_)
    assert LogisticRegression(1e3, fit_intercept=fit_intercept).fit(X, y).gap_ <= 1e-8


@pytest.mark.slow
@pytest.mark.parametrize(("solver", "max_iter"), [("lbfgs", 100), ("gd", 100)])
def test_every_solver_warns_of_separable_classes(solver, max_iter):
    X, y = separable("two classes")
    with pytest.warns(ConvergenceWarning, match="classes are separable"):
        LogisticRegression(np.inf, solver=solver, max_iter=max_iter, runtime=LOCAL).fit(X, y)


def test_separable_classes_with_small_weights_give_a_warning():
    X, y = separable("two classes")
    with pytest.warns(ConvergenceWarning, match="classes are separable"):
        LogisticRegression(np.inf).fit(X, y, np.where(y == 1, 1e-6, 1e3))


@pytest.mark.parametrize("n_wrong", [1, 3])
@pytest.mark.parametrize("max_iter", [4, 100])
@pytest.mark.filterwarnings("ignore:.*stopped before a relative gap.*max_iter")
def test_nearly_separable_classes_give_no_such_warning(n_wrong, max_iter):
    X, y = separable("two classes")
    sure = np.argsort(-np.abs(X @ [1.0, 2.0, -1.0]))[:n_wrong]
    y[sure] = 1 - y[sure]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        LogisticRegression(np.inf, max_iter=max_iter).fit(X, y)
    assert not any("separable" in str(warning.message) for warning in caught)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("model", [PoissonRegressor(), TweedieRegressor(power=1.5)])
def test_counts_that_are_zero_wherever_a_column_is_not_give_a_warning(model):
    X, y, _ = make_data("counts")
    rare = np.random.default_rng(7).random(len(y)) < 0.1
    y[rare] = 0.0
    X = np.column_stack([X, rare])
    with pytest.warns(ConvergenceWarning, match=r"target of 0.*alpha > 0"):
        clone(model).set_params(alpha=0.0).fit(X, y)
    assert clone(model).set_params(alpha=1e-3).fit(X, y).gap_ <= 1e-8


def test_a_perfect_fit_of_positive_targets_gives_a_warning():
    rng = np.random.default_rng(1)
    X = rng.normal(size=(10, 30))
    with pytest.warns(ConvergenceWarning, match="fitted exactly"):
        model = GammaRegressor(alpha=0.0).fit(X, rng.gamma(2.0, size=10))
    assert model.n_passes_ <= 30.0


@pytest.mark.parametrize("name", FREE)
def test_columns_of_zeros_alone_are_fitted_without_an_intercept(name):
    X, y, _ = make_data(MODELS[name].target)
    model = without_penalty(name).set_params(fit_intercept=False).fit(np.zeros_like(X), y)
    assert not np.any(model.coef_)


@pytest.mark.parametrize("name", [name for name in FREE if "logistic" not in name])
def test_targets_whose_squares_overflow_are_refused(name):
    X, y, _ = make_data(MODELS[name].target)
    with pytest.raises(DataError, match="target y is too large to be squared"):
        without_penalty(name).fit(X, 1e200 * y)
    with pytest.raises(DataError, match="target y is too large to be squared"):
        without_penalty(name).fit(da.from_array(X, chunks=(90, -1)), da.from_array(1e200 * y, 90))


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("name", [name for name in FREE if "logistic" not in name])
def test_numeric_strings_are_accepted_as_targets(name):
    X, y, _ = make_data(MODELS[name].target)
    model = without_penalty(name).fit(X, y.astype(str))
    expected = without_penalty(name).fit(X, y)
    np.testing.assert_array_equal(model.coef_, expected.coef_)
    assert model.score(X, y.astype(str)) == expected.score(X, y)


def test_the_solver_sgd_is_refused_with_the_estimators_to_use():
    X, y = separable("two classes")
    with pytest.raises(IncompatibleError, match="use SGDClassifier or SGDRegressor"):
        LogisticRegression(solver="sgd", runtime=LOCAL).fit(X, y)
