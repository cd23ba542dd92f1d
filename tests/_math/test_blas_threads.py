"""Fits neither depend on the number of BLAS threads nor change it."""

from __future__ import annotations

import numpy as np
import pytest
from threadpoolctl import ThreadpoolController, threadpool_limits

import dask_dml as dml
from dask_dml.linear_model import LogisticRegression


@pytest.fixture(scope="module")
def problem():
    # Wide enough for BLAS to share a factorization among threads.
    rng = np.random.default_rng(0)
    X = rng.normal(size=(4_000, 150)) * np.logspace(-2, 2, 150)
    return X, X[:, 0] * 20 + rng.logistic(size=4_000) > 0


def blas_threads():
    found = ThreadpoolController().info()
    return [library["num_threads"] for library in found if library["user_api"] == "blas"]


@pytest.mark.parametrize("solver", ["newton", "lbfgs"])
def test_the_solver_gives_identical_results_on_any_number_of_threads(problem, solver):
    fits = []
    for n_threads in (1, 2):
        with threadpool_limits(n_threads, user_api="blas"):
            model = LogisticRegression(solver=solver, runtime=dml.Runtime(client="local"))
            fits.append(model.fit(*problem))
    one, two = fits
    assert one.coef_.tobytes() == two.coef_.tobytes()
    assert one.gap_ == two.gap_


def test_a_fit_leaves_the_number_of_threads_as_it_was(problem):
    before = blas_threads()
    LogisticRegression(runtime=dml.Runtime(client="local")).fit(*problem)
    assert blas_threads() == before
