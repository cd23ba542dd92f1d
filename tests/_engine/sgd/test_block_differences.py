"""Blocks that are not shuffled get a warning if they differ, and only then."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
import scipy.sparse

from dask_dml.linear_model import SGDClassifier, SGDRegressor
from dask_dml.optimize import Minimizer

N_ROWS = 4_000
RNG = np.random.default_rng(0)
X = RNG.normal(size=(N_ROWS, 3))
NOISE = RNG.normal(size=N_ROWS)
TIME = np.linspace(0.0, 1.0, N_ROWS)
LAZY = da.from_array(X, (500, -1))


def squared(theta, X, y, sample_weight=1.0):
    errors = X @ theta - y
    return np.sum(sample_weight * errors**2) / 2, X.T @ (sample_weight * errors)


FITS = {
    "fit": SGDRegressor(shuffle=False, max_iter=1, tol=None).fit,
    "partial_fit": lambda *rows, **weight: SGDRegressor().partial_fit(*rows, **weight),
    "Minimizer": Minimizer(
        squared, np.zeros(3), solver="sgd", shuffle=False, tol=0.1, learning_rate=0.05
    ).fit,
}


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("fit", FITS)
@pytest.mark.parametrize(
    ("features", "y", "weight", "match"),
    [
        (LAZY, NOISE + 3.0 * TIME, None, "differ in y, as if"),
        (LAZY + np.outer(TIME, [0, 3, 0]), NOISE, None, "differ in the feature 'x1', as if"),
        (LAZY, NOISE, 0.01**TIME, "differ in sample_weight, as if"),
        (LAZY, NOISE, 1.0 * (TIME > 0.25), "differ in sample_weight, as if"),
    ],
    ids=["y", "feature", "fading", "weightless"],
)
@pytest.mark.slow(quick_cases=1, ci_cases=5)
def test_the_warning_says_what_differs(fit, features, y, weight, match):
    with pytest.warns(UserWarning, match=match):
        FITS[fit](features, y, sample_weight=weight)


@pytest.mark.parametrize("n_classes", [2, 40, 400])
@pytest.mark.slow(quick_cases=1, ci_cases=2)
def test_sorted_classes_are_noticed_however_many_there_are(n_classes):
    y = (np.arange(N_ROWS) * n_classes) // N_ROWS
    model = SGDClassifier(shuffle=False, max_iter=1, tol=None)
    with pytest.warns(UserWarning, match="differ in y"):
        model.fit(LAZY, y)
    assert "at most 20 steps" in model.history_.attrs["why"]
    assert model.fit(LAZY, RNG.permutation(y)).history_.attrs["why"] == ""


@pytest.mark.parametrize("chunks", [10, 500, (1_999, 1_999, 2)], ids=str)
@pytest.mark.slow(ci_cases=2)
def test_random_samples_do_not_differ_despite_rare_values_and_skewed_weights(chunks):
    rare = scipy.sparse.random_array((N_ROWS, 300), density=1e-3, rng=0).toarray()
    weight = np.random.default_rng(0).lognormal(size=N_ROWS)
    model = SGDRegressor().partial_fit(da.from_array(rare, (chunks, -1)), NOISE, weight)
    assert model.history_.attrs["why"] == ""
