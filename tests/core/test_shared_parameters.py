"""Each parameter that a model shares with scikit-learn has its effect, on blocks that differ.

The parameters are changed one at a time. Those of SGD have their own tests.
"""

from __future__ import annotations

import warnings

import dask.array as da
import numpy as np
import pytest
from sklearn.base import is_classifier
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils import all_estimators

from dask_dml import cluster, decomposition, ensemble, linear_model, naive_bayes
from dask_dml._utils.param_validation import names_without_effect

THEIRS = dict(all_estimators())
OURS = {
    name: getattr(package, name)
    for package in (cluster, decomposition, ensemble, linear_model, naive_bayes)
    for name in package.__all__
    if name in THEIRS and not name.startswith("SGD")
}


def make_rows(n_rows=600):
    """Return sorted rows with so few values that trees have a bin for each."""
    rng = np.random.default_rng(0)
    X = rng.integers(0, 12, (n_rows, 5)).astype(float)
    X[:, 1] += X[:, 0] // 2
    X = X[np.argsort(X[:, 2], kind="stable")]
    centered = X - X.mean(axis=0)
    score = centered @ [0.2, -0.15, 0.1, 0.0, 0.02] + 0.4 * np.sin(X[:, 3])
    score += 0.02 * centered[:, 0] * centered[:, 4] + rng.normal(0.0, 0.4, n_rows)
    return X, np.exp(score / 2), rng.uniform(0.5, 2.0, n_rows)


X, AMOUNTS, WEIGHTS = make_rows()

BOOSTING = {"max_iter": 4, "max_leaf_nodes": 8}
ONE_TREE = {"n_estimators": 1, "bootstrap": False, "max_features": None, "max_depth": 3}
# Settings with which a model learns something, and draws nothing at random.
BASES = {
    "ElasticNet": {"alpha": 0.01},
    "HistGradientBoostingClassifier": BOOSTING,
    "HistGradientBoostingRegressor": BOOSTING,
    "IncrementalPCA": {"batch_size": len(X)},
    "KMeans": {"n_clusters": 3, "init": X[:3] + np.sin(X[3:6])},
    "Lasso": {"alpha": 0.01},
    "LinearSVR": {"loss": "squared_epsilon_insensitive"},
    "LogisticRegression": {"C": 0.05},
    "LogisticRegressionCV": {"Cs": [0.01, 0.03], "cv": 8, "scoring": "neg_log_loss"},
    "QuantileRegressor": {"alpha": 0.01},
    "RandomForestClassifier": ONE_TREE,
    "RandomForestRegressor": ONE_TREE,
    "RidgeCV": {"alphas": np.logspace(0, 4, 30)},
}
# With these values, a model must equal scikit-learn's.
VALUES = {
    "C": 0.002,
    "Cs": [0.001, 0.002],
    "alpha": 300.0,
    "alphas": [900.0, 3000.0],
    "class_prior": [0.1, 0.9],
    "class_weight": {0: 4.0, 1: 1.0},
    "cv": 3,
    "eps": 0.3,
    "epsilon": 1.05,
    "fit_intercept": False,
    "fit_prior": False,
    "interaction_cst": "no_interactions",
    "intercept_scaling": 0.05,
    "l1_ratio": 0.9,
    "l1_ratios": [0.9],
    "l2_regularization": 100.0,
    "learning_rate": 0.01,
    "link": "log",
    "max_depth": 2,
    "max_leaf_nodes": 4,
    "min_impurity_decrease": 0.02,
    "min_samples_leaf": 100,
    "min_samples_split": 0.4,
    "min_weight_fraction_leaf": 0.2,
    "monotonic_cst": [-1, 0, 0, 0, 0],
    "n_components": 3,
    "positive": True,
    "power": 1.5,
    "priors": [0.1, 0.9],
    "refit": False,
    "var_smoothing": 0.5,
    "whiten": True,
}
STOPPING = {"early_stopping": True, "validation_fraction": None, "max_iter": 40, "tol": 0.04}
CHANGES = {
    "HistGradientBoostingRegressor": [
        {"max_iter": 2},
        {"loss": "poisson"},
        {"loss": "gamma"},
        {"loss": "absolute_error"},
        {"loss": "quantile", "quantile": 0.8},
        STOPPING,
        STOPPING | {"n_iter_no_change": 3},
        STOPPING | {"n_iter_no_change": 3, "scoring": "r2"},
    ],
    "KMeans": [{"max_iter": 1}, {"tol": 0.5}, {"n_clusters": 2, "init": np.sqrt(X[:2])}],
    "LogisticRegression": [{"class_weight": "balanced"}],
    "PCA": [{"n_components": 0.8}, {"n_components": "mle"}, {"svd_solver": "arpack"}],
    "QuantileRegressor": [{"quantile": 0.8}],
    "RandomForestClassifier": [{"criterion": "entropy"}],
    "RandomForestRegressor": [{"criterion": "poisson"}],
}


def list_shared(name):
    ours = OURS[name]()
    shared = ours.get_params().keys() & THEIRS[name]().get_params().keys()
    return sorted(shared - names_without_effect(ours))


def fit(model, convert):
    y = (AMOUNTS > 1.2).astype(int) if is_classifier(model) else AMOUNTS
    if type(model).__name__ in decomposition.__all__:
        return model.fit(convert(X))
    return model.fit(convert(X), convert(y), sample_weight=convert(WEIGHTS))


def in_blocks(values):
    return da.from_array(values, chunks={0: len(X) // 4})


def fit_ours(name, change):
    return fit(OURS[name](**BASES.get(name, {}) | change), in_blocks)


def fit_theirs(name, change):
    model = THEIRS[name](**BASES.get(name, {}) | change)
    settings = {"random_state": 0}
    if name in linear_model.__all__:
        settings |= {"tol": 1e-8, "max_iter": 5_000}
        if {"l1_ratio", "l1_ratios"} & change.keys():
            settings["solver"] = "saga"
    model.set_params(**{key: settings[key] for key in settings.keys() & model.get_params().keys()})
    with warnings.catch_warnings(action="ignore", category=FutureWarning):
        return fit(model, np.asarray)


def apply(model):
    methods = "predict_proba", "decision_function", "transform", "predict"
    return next(getattr(model, method) for method in methods if hasattr(model, method))(X)


def distance(first, second):
    return np.abs(first - second).mean() if first.shape == second.shape else np.inf


@pytest.mark.slow(ci_cases=4)
@pytest.mark.filterwarnings("ignore:KMeans:sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("name", OURS)
def test_a_parameter_changes_the_model_as_in_scikit_learn(name):
    unchanged = apply(fit_theirs(name, {}))
    changes = [{key: VALUES[key]} for key in list_shared(name) if key in VALUES]
    for change in changes + CHANGES.get(name, []):
        expected = apply(fit_theirs(name, change))
        effect = distance(expected, unchanged)
        error = distance(apply(fit_ours(name, change)), expected)
        assert error < 0.02 * min(effect, unchanged.std()), change


FOREST = {"n_estimators": 60, "bootstrap": True, "max_depth": 6}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "base", "change"),
    [
        ("RandomForestRegressor", FOREST, {"max_samples": 0.1}),
        ("RandomForestRegressor", FOREST, {"max_features": 1}),
        ("RandomForestClassifier", FOREST, {"class_weight": {0: 9.0, 1: 1.0}}),
        ("RandomForestClassifier", FOREST, {"min_samples_leaf": 0.1}),
        (
            "HistGradientBoostingRegressor",
            {"max_iter": 100, "learning_rate": 0.01},
            {"max_features": 0.2},
        ),
    ],
)
def test_random_trees_change_in_the_same_direction_and_about_as_much(name, base, change):
    ours = apply(fit_ours(name, base | change)) - apply(fit_ours(name, base))
    theirs = apply(fit_theirs(name, base | change)) - apply(fit_theirs(name, base))
    assert np.vdot(ours, theirs) / np.vdot(theirs, theirs) == pytest.approx(1.0, abs=0.3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["GammaRegressor", "HuberRegressor", "LogisticRegression", "PoissonRegressor"]
)
def test_a_solver_stops_and_starts_where_it_is_told(name):
    model = fit_ours(name, {"warm_start": True, "tol": 1e-13})
    n_iter = model.n_iter_
    assert fit(model, in_blocks).n_iter_ < n_iter
    assert fit_ours(name, {"tol": 0.1}).n_iter_ < n_iter
    with pytest.warns(ConvergenceWarning):
        assert fit_ours(name, {"max_iter": 1}).n_iter_ == 1
