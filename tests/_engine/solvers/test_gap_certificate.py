"""The gap from gradients alone, with free intercepts, is never below the true one."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sklearn.linear_model import LogisticRegression as Reference
from support.oracles import translated
from support.solving import Case, draw_target

import dask_dml as dml
from dask_dml._engine.solvers.gap_certificate import GapCertificate
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.solvers.protocol import Evaluation, Goal
from dask_dml._math.loss.losses import MultinomialLoss
from dask_dml.linear_model import LogisticRegression


def solve_from(seed, n_classes, away, is_stored=False):
    """Certify a point at some distance from the optimum; return the state, and the true gap."""
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(40 * n_classes, 3)) + 0.5
    scores = X @ rng.normal(size=(3, n_classes)) + rng.normal(size=n_classes)
    loss = MultinomialLoss(n_classes)
    case = Case(loss, X, draw_target(rng, loss, scores))
    problem = case.problem
    goal = case.goal(1e-15, 100)
    optimum = case.solve(Newton(goal)).point
    far = optimum + away * np.random.default_rng(seed).normal(size=4 * n_classes)
    start = problem.point(*problem.coefficients(far))
    certificate = GapCertificate(goal, np.zeros_like(start), problem.free_directions)
    state = case.solve(certificate, start, is_stored=is_stored)
    np.testing.assert_array_equal(state.point, start)
    value = case.sums(start).value
    assert state.value == value
    return state, (value - case.sums(optimum).value) / value


@pytest.mark.slow
@settings(max_examples=60)
@given(
    seed=st.integers(0, 10_000),
    n_classes=st.integers(3, 7),
    away=st.sampled_from([1e-7, 1e-4, 1e-2, 1.0, 10.0]),
)
def test_the_gap_with_several_intercepts_is_not_below_the_true_one(seed, n_classes, away):
    state, true = solve_from(seed, n_classes, away)
    assert state.gap >= true
    assert len(state.values) <= 3 * n_classes
    if away == 1e-7:
        assert state.gap <= 1e-9


def test_a_state_that_is_stored_in_each_round_leads_to_an_identical_result():
    whole, stored = (solve_from(0, 5, 1e-3, is_stored)[0] for is_stored in (False, True))
    assert whole.gap == stored.gap
    np.testing.assert_array_equal(whole.offsets, stored.offsets)


def test_points_at_which_the_objective_overflows_are_not_used():
    # x / 2 + exp(-x), but infinite where the first step leads.
    goal = Goal(1e-8, 100, 1.0, np.ones(1), np.zeros(1))
    solver = GapCertificate(goal, np.zeros(1), np.eye(1))
    state = solver.start(np.array([0.0]))
    points = []
    while not state.reason:
        x = float(solver.ask(state).point[0])
        points.append(x)
        value = 0.5 * x + np.exp(-x) if x < 0.95 else np.inf
        state = solver.tell(state, Evaluation(value, np.array([0.5 - np.exp(-x)]), None))
        assert len(points) < 30
    assert max(points) >= 0.95
    best = 0.5 * np.log(2.0) + 0.5
    assert (state.value - best) / state.value <= state.gap


@pytest.mark.parametrize("solver", ["lbfgs", "gd"])
def test_a_fit_with_too_many_coefficients_for_a_hessian_has_a_gap(solver, monkeypatch):
    monkeypatch.setattr("dask_dml.linear_model._minimization.auto._HESSIAN_COORDINATES", 5)
    rng = np.random.default_rng(0)
    X = rng.normal(size=(400, 12)) + 0.5
    y = (X @ rng.normal(size=12) + rng.logistic(size=400) > 1.0).astype(int)
    model = LogisticRegression(
        C=0.1, solver=solver, max_iter=1000, runtime=dml.Runtime(client="local")
    ).fit(X, y)
    reference = Reference(**translated(C=0.1), solver="newton-cholesky", tol=1e-12).fit(X, y)

    def objective(coef, intercept):
        z = np.where(y == 1, -1.0, 1.0) * (X @ coef + intercept)
        return 0.1 * np.logaddexp(0.0, z).sum() + 0.5 * coef @ coef

    here = objective(model.coef_[0], model.intercept_[0])
    best = objective(reference.coef_[0], reference.intercept_[0])
    assert (here - best) / here <= model.gap_ <= 1e-7
