"""Constructors: scikit-learn's parameters, and what becomes of those without effect."""

from __future__ import annotations

import inspect

import numpy as np
import pytest
import sklearn.ensemble
import sklearn.linear_model
import sklearn.svm
from sklearn.base import clone

import dask_dml as dml
from dask_dml import ensemble, linear_model
from dask_dml._utils.param_validation import names_without_effect
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import (
    LassoCV,
    LinearSVR,
    LogisticRegression,
    Ridge,
    RidgeCV,
    SGDRegressor,
)

ESTIMATORS = {
    name: getattr(package, name)
    for package in (linear_model, ensemble)
    for name in package.__all__
    if hasattr(getattr(package, name), "fit") and name != "PoissonRegression"  # which is dask-ml's
}
KEYWORD = inspect.Parameter.KEYWORD_ONLY
X = np.random.default_rng(0).normal(size=(60, 3))
Y = (X[:, 0] + 0.5 * X[:, 1] > 0.0).astype(int) + 1


def sklearns(name):
    """scikit-learn's class of that name."""
    packages = sklearn.linear_model, sklearn.svm, sklearn.ensemble
    return next(getattr(package, name) for package in packages if hasattr(package, name))


def parameters(cls):
    return dict(inspect.signature(cls).parameters)


@pytest.mark.parametrize("name", ESTIMATORS)
def test_a_constructor_has_scikit_learns_parameters_in_the_same_positions(name):
    theirs = parameters(sklearns(name))
    ours = parameters(ESTIMATORS[name])
    assert set(theirs) <= set(ours)
    # A deprecated parameter has lost its place.
    first = [p.name for p in theirs.values() if p.kind != KEYWORD and p.default != "deprecated"]
    positional = [p.name for p in ours.values() if p.kind != KEYWORD]
    assert positional[: len(first)] == first
    documented = ESTIMATORS[name].__doc__
    assert all(parameter in documented for parameter in ours)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("name", sorted(set(ESTIMATORS) - {"LinearSVR"}))
def test_scikit_learns_default_arguments_are_accepted(name):
    given = sklearns(name)().get_params()
    assert ESTIMATORS[name](**given).fit(X, Y).predict(X).shape == Y.shape


def test_a_model_that_only_scikit_learn_has_is_refused_by_name():
    with pytest.raises(IncompatibleError, match=r"loss='epsilon_insensitive'\) is not available"):
        LinearSVR(loss="epsilon_insensitive").fit(X, Y)
    with pytest.raises(IncompatibleError, match="use one of auto, newton"):
        Ridge(solver="magic").fit(X, Y)


def test_an_argument_without_effect_is_kept_and_changes_nothing(tmp_path):
    model = LogisticRegression(random_state=7, n_jobs=2, verbose=1, solver="saga")
    plain = LogisticRegression(solver="saga")
    assert names_without_effect(model) >= {"random_state", "n_jobs", "verbose", "dual"}
    assert clone(model).get_params()["random_state"] == 7
    assert model.fit(X, Y).coef_.tobytes() == plain.fit(X, Y).coef_.tobytes()
    model.save(tmp_path / "model.zarr")
    assert dml.load_model(tmp_path / "model.zarr").n_jobs == 2
    # A generator cannot be written, and need not be.
    model.set_params(random_state=np.random.RandomState(0)).save(tmp_path / "other.zarr")
    assert dml.load_model(tmp_path / "other.zarr").random_state is None


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"penalty": "l1"}, {"l1_ratio": 1.0}),
        ({"penalty": "l2"}, {}),
        ({"penalty": "elasticnet", "l1_ratio": 0.5}, {"l1_ratio": 0.5}),
        ({"penalty": None}, {"C": np.inf}),
    ],
)
def test_the_deprecated_penalty_equals_its_replacement(old, new):
    label = (X[:, 0] + np.random.default_rng(1).normal(size=len(X)) > 0.0).astype(int)
    found, expected = (LogisticRegression(**given).fit(X, label) for given in (old, new))
    np.testing.assert_array_equal(found.coef_, expected.coef_)


def test_a_penalty_that_contradicts_other_arguments_warns():
    with pytest.warns(UserWarning, match="Inconsistent values: penalty=l2 with l1_ratio=0.5"):
        LogisticRegression(penalty="l2", l1_ratio=0.5).fit(X, Y)
    with pytest.warns(UserWarning, match="penalty=None will ignore the C"):
        LogisticRegression(penalty=None, C=4.0).fit(X, np.arange(len(X)) % 2)
    with pytest.raises(ValueError, match="must be 'l1', 'l2', 'elasticnet' or None, got 'L1'"):
        LogisticRegression(penalty="L1").fit(X, Y)


@pytest.mark.parametrize("odd", [{"eta0": 1}, {"eta0": np.float32(0.5)}, {"batch_size": 10**30}])
def test_stochastic_descent_takes_numbers_of_every_type_and_size(odd):
    plain = {"eta0": float(odd["eta0"])} if "eta0" in odd else {"batch_size": len(X)}
    found, expected = (
        SGDRegressor(max_iter=3, tol=None, **given).fit(X, Y) for given in (odd, plain)
    )
    np.testing.assert_array_equal(found.coef_, expected.coef_)


@pytest.mark.parametrize(
    ("model", "named"),
    [
        (RidgeCV(alpha_per_target=np.ones(2)), "alpha_per_target"),
        (LassoCV(cv=b"x"), "cv"),
        (LassoCV(alphas=10**30), "alphas"),
    ],
)
def test_an_invalid_argument_is_named(model, named):
    with pytest.raises(ValueError, match=rf"{type(model).__name__}\({named}="):
        model.fit(X, Y)
