"""Proximal Newton with many columns: the optimum of all of them, from Hessians of a few."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import sklearn.linear_model as sk
from hypothesis import example, given, settings
from hypothesis import strategies as st
from support.oracles import translated
from support.solving import Case

from dask_dml._math.loss.losses import LogisticLoss, SquaredLoss
from dask_dml.linear_model import ElasticNet, Lasso, LogisticRegression
from dask_dml.linear_model._minimization.builders import build_proximal_newton
from dask_dml.linear_model._objective.penalties import ElasticNetPenalty


def made(n, p, n_informative=8, seed=0):
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n, p)).astype(np.float32)
    coef = np.zeros(p)
    coef[rng.choice(p, n_informative, replace=False)] = rng.choice([-1.0, 1.0], n_informative)
    scores = X @ coef
    return X, scores + rng.normal(size=n), scores + rng.logistic(size=n) > 0.0


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    seed=st.integers(0, 10_000),
    is_logistic=st.booleans(),
    strength=st.sampled_from([0.0, 0.5]),
    absolute=st.floats(0.5, 30.0),
    away=st.floats(0.0, 0.3),
    n_more=st.integers(0, 3),
)
@example(seed=0, is_logistic=True, strength=0.5, absolute=10.0, away=0.0, n_more=0)
@example(seed=0, is_logistic=True, strength=0.5, absolute=10.0, away=1e-5, n_more=0)
def test_a_gap_by_the_hessian_of_some_columns_is_not_below_the_true_one(
    seed, is_logistic, strength, absolute, away, n_more
):
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(80, 6)) @ (np.eye(6) + 0.5 * rng.normal(size=(6, 6)))
    y = X[:, 0] + rng.normal(size=80)
    loss, target = (LogisticLoss(), y > 0.0) if is_logistic else (SquaredLoss(), y)
    case = Case(loss, X, target, penalty=ElasticNetPenalty(strength, absolute))
    problem = case.problem
    solver = build_proximal_newton(problem, 1e-12, 100)
    best = case.solve(solver)
    point = best.point * (1.0 + away * rng.normal(size=7))
    terms = np.union1d(np.flatnonzero(problem.absolute_weights == 0.0), np.flatnonzero(point))
    terms = np.union1d(terms, rng.choice(7, n_more, replace=False))
    state = replace(solver.start(point), terms=terms)
    state = solver.tell(state, case.evaluate(solver.ask(state)))
    left = (state.value - best.value) / state.value
    may_lack_bound = away > 1e-5
    assert left <= state.gap + 1e-13 or (may_lack_bound and np.isnan(state.gap))
    if away == 0.0:
        assert state.gap <= 1e-9


@pytest.mark.slow
@pytest.mark.parametrize("is_logistic", [False, True])
def test_a_state_that_is_stored_in_each_round_leads_to_an_identical_result(is_logistic):
    X, y, label = made(30_000, 170)
    loss, target = (LogisticLoss(), label) if is_logistic else (SquaredLoss(), y)
    case = Case(loss, X, target, penalty=ElasticNetPenalty(0.0, 300.0))
    solver = build_proximal_newton(case.problem, 1e-12, 100)
    solver = replace(solver, fractions=(0.2, 1.0))
    assert solver.is_screened
    whole, stored = (case.solve(solver, is_stored=is_stored) for is_stored in (False, True))
    np.testing.assert_array_equal(stored.point, whole.point)
    assert stored.gap == whole.gap


def least_squares_objective(model, X, y, alpha, ratio):
    left = np.mean((y - model.predict(X)) ** 2) / 2.0
    absolute = np.abs(model.coef_).sum()
    squares = model.coef_ @ model.coef_
    return left + alpha * (ratio * absolute + (1.0 - ratio) / 2.0 * squares)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("shape", [(3_000, 200), (80, 400)])
@pytest.mark.parametrize(
    ("share", "ratio", "fit_intercept"),
    [(0.5, 1.0, True), (0.05, 0.7, True), (0.002, 1.0, False), (0.002, 0.7, True)],
)
def test_wide_least_squares_agree_with_scikit_learn(shape, share, ratio, fit_intercept):
    X, y, _ = made(*shape)
    X = X.astype(np.float64)
    alpha = share * np.abs(X.T @ (y - y.mean())).max() / len(y)
    arguments = {"alpha": alpha, "l1_ratio": ratio, "fit_intercept": fit_intercept}
    model = ElasticNet(**arguments).fit(X, y)
    expected = sk.ElasticNet(**arguments, tol=1e-11, max_iter=10**6).fit(X, y)
    best = least_squares_objective(expected, X, y, alpha, ratio)
    left = least_squares_objective(model, X, y, alpha, ratio) / best - 1.0
    assert left <= model.gap_ <= 1e-8
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=1e-6)
    np.testing.assert_array_equal(model.coef_ == 0.0, np.abs(expected.coef_) < 1e-7)


@pytest.mark.slow
@pytest.mark.parametrize("C", [0.003, 3.0])
def test_wide_logistic_regression_agrees_with_scikit_learn(C):
    X, _, y = made(1_500, 180)
    model = LogisticRegression(C=C, l1_ratio=1.0).fit(X, y)
    expected = sk.LogisticRegression(
        **translated(C=C), l1_ratio=1.0, solver="saga", tol=1e-10, max_iter=10**5, random_state=0
    ).fit(X.astype(np.float64), y)
    assert model.gap_ <= 1e-8
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=2e-5)


@pytest.mark.slow
def test_wide_data_takes_few_passes():
    X, y, label = made(70_000, 160)
    for model, target in ((Lasso(alpha=0.1), y), (LogisticRegression(1e-3, l1_ratio=1.0), label)):
        model.fit(X, target)
        assert model.gap_ <= 1e-8
        spent = np.diff(model.history_["passes"], prepend=1.0)
        assert np.sum(spent == 1.0) <= 3


def test_a_penalty_that_is_too_strong_leaves_exact_zeros():
    X, y, label = made(500, 200)
    largest = np.abs((X - X.mean(axis=0)).T @ (y - y.mean())).max() / len(y)
    model = Lasso(alpha=1.000001 * largest).fit(X, y)
    assert not model.coef_.any()
    assert model.intercept_ == pytest.approx(y.mean())
    assert model.gap_ <= 1e-8
    assert not LogisticRegression(1e-5, l1_ratio=1.0).fit(X, label).coef_.any()


def test_constant_and_equal_columns_do_not_change_the_optimum():
    X, y, label = made(400, 160)
    doubled = np.column_stack([X, X[:, :80], np.full((400, 2), 3.0), np.zeros(400)])
    alpha = 0.05
    one = Lasso(alpha=alpha).fit(X, y)
    two = Lasso(alpha=alpha).fit(doubled, y)
    values = [least_squares_objective(m, Z, y, alpha, 1.0) for m, Z in ((one, X), (two, doubled))]
    assert values[1] == pytest.approx(values[0], rel=1e-10)
    assert not two.coef_[-3:].any()
    assert two.gap_ <= 1e-8
    one = LogisticRegression(0.1, l1_ratio=1.0).fit(X, label)
    two = LogisticRegression(0.1, l1_ratio=1.0).fit(doubled, label)
    assert two.gap_ <= 1e-8
    np.testing.assert_allclose(two.decision_function(doubled), one.decision_function(X), atol=1e-3)
