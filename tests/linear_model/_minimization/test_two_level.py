"""Wide, sparse problems take few passes, and their gap remains a true bound."""

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from scipy.special import expit
from sklearn.base import clone

from dask_dml._data.encoding.encoders import NamedBlock
from dask_dml.linear_model import LinearSVC, LogisticRegression, PoissonRegressor, Ridge

N_ROWS = 12_000
SIZES = (700, 400, 100, 30, 10, 3)
RNG = np.random.default_rng(0)
CODES = ((np.array(SIZES) + 1) ** RNG.random((N_ROWS, len(SIZES))) - 1).astype(np.int32)
CODES[:, -2] = CODES[:, -3] % SIZES[-2]  # nested, like states and their cities
NAMES = pd.Index([f"x{j}" for j in range(2 + sum(SIZES))])
CODED = NamedBlock(RNG.normal(size=(N_ROWS, 2)), CODES, SIZES, NAMES)
CSR = CODED.to_csr()
SCORES = CSR @ RNG.normal(scale=0.3, size=len(NAMES))
NOISY = SCORES + RNG.logistic(size=N_ROWS)
CLICKS = NOISY > 1.0
# The model, its target, and the most passes that it may take.
CASES = {
    "logistic": (LogisticRegression(), CLICKS, 25),
    "no intercept": (LogisticRegression(fit_intercept=False), CLICKS, 25),
    "class weights": (LogisticRegression(class_weight={False: 0.1, True: 5}), CLICKS, 30),
    "multiclass": (LogisticRegression(), np.digitize(NOISY, [0.0, 3.0]), 35),
    "ridge": (Ridge(), NOISY, 25),
    "poisson": (PoissonRegressor(alpha=1e-4), RNG.poisson(3.0 * expit(SCORES)), 30),
    "svm": (LinearSVC(), CLICKS, 30),
}


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("X", [CODED, CSR], ids=["codes", "csr"])
@pytest.mark.parametrize("name", CASES)
def test_one_hot_features_take_few_passes(name, X):
    model, y, max_passes = CASES[name]
    model = clone(model).fit(X, y)
    assert model.gap_ <= model.tol
    assert model.n_passes_ <= max_passes


@pytest.mark.slow
def test_gap_bounds_the_distance_from_newtons_optimum():
    def compute_objective(model):
        scores = model.decision_function(CSR)
        return np.sum(np.logaddexp(0.0, scores) - CLICKS * scores) + 0.5 * np.sum(model.coef_**2)

    optimum = compute_objective(LogisticRegression(solver="newton", tol=1e-13).fit(CSR, CLICKS))
    for tol in (1e-1, 1e-4, 1e-8, 1e-12):
        model = LogisticRegression(tol=tol).fit(CSR, CLICKS)
        assert 1.0 - optimum / compute_objective(model) <= model.gap_ <= tol


@pytest.mark.slow
@pytest.mark.parametrize("unit", [1e3, 1e12])
def test_unscaled_numbers_do_not_prevent_the_bound(unit):
    X = NamedBlock(unit * (CODED.numbers + 100.0), CODES, SIZES, NAMES)
    model = LogisticRegression().fit(X, CLICKS)
    assert model.gap_ <= model.tol
    assert model.n_passes_ <= 100


@pytest.mark.slow
def test_long_rows_with_outliers_take_few_passes():
    numbers = np.random.default_rng(1).normal(size=(N_ROWS, 60))
    np.fill_diagonal(numbers, np.geomspace(1e2, 1e4, 60))
    model = Ridge().fit(scipy.sparse.hstack([CSR, numbers], format="csr"), NOISY)
    assert model.n_passes_ <= 45


@pytest.mark.slow
def test_hashed_features_take_few_passes_although_most_are_empty():
    buckets = np.random.default_rng(1).permutation(2**14)[CSR.indices].astype(CSR.indices.dtype)
    X = scipy.sparse.csr_array((CSR.data, buckets, CSR.indptr), (N_ROWS, 2**14))
    assert LogisticRegression().fit(X, CLICKS).n_passes_ <= 35


@pytest.mark.parametrize(
    ("alpha", "n_rows"), [(1e4, N_ROWS), (1e-2, 100)], ids=["strong penalty", "few rows"]
)
def test_no_pass_is_spent_on_a_preconditioner_that_would_not_help(alpha, n_rows):
    model = Ridge(alpha=alpha).fit(CSR[:n_rows], NOISY[:n_rows])
    assert model.n_passes_ == 1 + len(model.history_)
