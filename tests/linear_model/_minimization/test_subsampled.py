"""Growing samples lead to the optimum of all rows in few passes."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.linear_model import LogisticRegression as Reference

from dask_dml._engine.solver import CONVERGED
from dask_dml._engine.solvers.lbfgs import LBFGS
from dask_dml._engine.solvers.protocol import Evaluation, Goal
from dask_dml.linear_model import LogisticRegression
from dask_dml.linear_model._minimization.subsampled import SubsampledNewton, growing_fractions

GOAL = Goal(1e-8, 100, 1.0, np.ones(4), np.zeros(4))


@pytest.mark.slow
@pytest.mark.parametrize("deviation", [2.0, 20.0])
def test_wide_data_takes_few_hessians_to_the_optimum(deviation):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(12_000, 200)).astype(np.float32)
    scores = X @ rng.normal(size=(200, 2)) * (deviation / np.sqrt(200))
    X[:, 1:] += 2.0 * X[:, :1]
    y = (scores + rng.gumbel(size=scores.shape)).argmax(axis=1)
    model = LogisticRegression().fit(X, y)
    assert model.gap_ <= 1e-8
    assert model.n_passes_ == model.history_["passes"].iloc[-1]
    assert model.history_.attrs["solver"] == "lbfgs or subsampled-newton"
    assert "12,000 rows and 201 coefficients" in model.history_.attrs["why"]
    # At most one Hessian is of all rows: the last, which certifies the result.
    what = list(model.history_["what"])
    assert "gradient" in what
    assert what.count("gradient and Hessian") <= 1
    reference = Reference(solver="newton-cholesky", tol=1e-12, max_iter=200)
    reference.fit(X.astype(np.float64), y)
    np.testing.assert_allclose(model.coef_, reference.coef_, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_independent_columns_take_no_hessian():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(12_000, 400))
    y = X[:, :50].sum(axis=1) + 5.0 * rng.logistic(size=12_000) > 0.0
    close = LogisticRegression().fit(X, y)
    rough = LogisticRegression(tol=1e-3).fit(X, y)
    assert not close.history_["what"].str.contains("Hessian").any()
    assert close.gap_ <= 1e-8
    # A rough result takes less time, and is certain all the same.
    assert rough.n_passes_ < close.n_passes_
    assert rough.gap_ <= 1e-3


def test_a_sample_has_enough_rows_for_its_coordinates():
    assert growing_fractions(10_000_000, 100) == (1 / 64, 10 / 64, 1.0)
    assert growing_fractions(100_000, 1001) == (25 * 1001 / 100_000, 1.0)
    assert growing_fractions(1_000, 1001) == (1.0,)


class Quadratic:
    """``(x - x0)^T A (x - x0) / 2 + 1``; a sample has a slightly different optimum."""

    def __init__(self, seed):
        rng = np.random.default_rng(seed)
        root = rng.normal(size=(8, 4))
        self.matrix = root.T @ root + np.eye(4)
        self.optimum = rng.normal(size=4)
        self.shift = rng.normal(size=4)

    def evaluate(self, spec):
        away = spec.point - self.optimum - 0.01 * (1.0 - spec.fraction) * self.shift
        matrix = self.matrix * (1.0 + 0.1 * (1.0 - spec.fraction))
        gradient = matrix @ away
        hessian = matrix if spec.order == 2 else None
        return Evaluation(1.0 + 0.5 * float(away @ gradient), gradient, hessian)

    def solve(self, solver):
        """The last state, and the share of the rows in each round."""
        state = solver.start(np.zeros(4))
        shares = []
        while not state.reason:
            spec = solver.ask(state)
            shares.append(spec.fraction)
            state = solver.tell(state, self.evaluate(spec))
            assert len(shares) < 200
        return state, shares


@settings(max_examples=30, deadline=None)
@given(seed=st.integers(0, 1000))
def test_the_result_is_the_optimum_of_all_rows(seed):
    objective = Quadratic(seed)
    state, _ = objective.solve(SubsampledNewton(GOAL, 100_000, 4, (0.1, 1.0)))
    assert state.reason == CONVERGED
    np.testing.assert_allclose(state.point, objective.optimum, atol=1e-5)


def test_lbfgs_takes_fewer_rounds_on_all_rows_after_a_sample():
    objective = Quadratic(3)
    state, shares = objective.solve(LBFGS(GOAL, (0.1, 1.0), 100_000))
    assert state.reason == CONVERGED
    np.testing.assert_allclose(state.point, objective.optimum, atol=1e-3)
    assert shares == sorted(shares)
    assert shares.count(0.1) >= 3
    _, alone = objective.solve(LBFGS(GOAL))
    assert shares.count(1.0) < len(alone)
