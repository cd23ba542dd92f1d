"""Bounds of the gap are never below the true gap, and close to it near the optimum."""

from __future__ import annotations

from dataclasses import replace
from decimal import Decimal, getcontext

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.losses import evaluate
from support.solving import Case

from dask_dml._engine.solvers.gap import (
    bound_least_eigenvalue,
    contracted_gap,
    gradient_gap,
    newton_step,
    null_directions,
    penalized_gap,
    relative_gap,
    self_concordant_gaps,
)
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.solvers.protocol import Evaluation, Goal
from dask_dml._math.loss.losses import (
    GammaLoss,
    HuberLoss,
    LogisticLoss,
    MultinomialLoss,
    PoissonLoss,
    SquaredEpsilonInsensitiveLoss,
    SquaredHingeLoss,
    SquaredLoss,
    TweedieLoss,
)
from dask_dml.linear_model._objective.penalties import L2Penalty


def goal_of(n, concordance=1.0, convexity=0.0):
    return Goal(1e-8, 100, concordance, np.ones(n), np.full(n, convexity))


@given(st.floats(1e-7, 0.999))
def test_self_concordant_gaps_are_those_of_the_formulas(a):
    getcontext().prec = 60
    exact = Decimal(a)
    gap = exact + (1 - exact) * (1 - exact).ln()
    after = exact.exp() - exact - 1 - exact * exact + gap
    for found, expected in zip(self_concordant_gaps(a), (gap, after), strict=True):
        assert float(expected) * (1.0 - 1e-8) <= found <= float(expected) * 1.02


@given(st.floats(1e-6, 5.0), st.floats(1e-3, 1.0), st.floats(1e-6, 1e-2))
def test_the_gap_by_the_change_of_scores_is_that_of_the_formula(change, M, decrement):
    getcontext().prec = 60
    r = Decimal(change)
    half = (Decimal(change) / 2).exp()
    left = half * (r.exp() - 1 - r) / r * Decimal(decrement)
    a = Decimal(M) * half * left
    exact = float((a + (1 - a) * (1 - a).ln()) / (Decimal(M) * half) ** 2) if a < 1 else np.inf
    found = contracted_gap(M, decrement, change)
    assert exact * (1.0 - 1e-8) <= found <= exact * 1.03


@given(
    seed=st.integers(0, 10_000),
    size=st.integers(1, 30),
    condition=st.sampled_from([1.0, 1e3, 1e8, 1e12]),
    is_definite=st.booleans(),
)
def test_the_least_eigenvalue_is_not_overestimated(seed, size, condition, is_definite):
    rng = np.random.default_rng(seed)
    basis, _ = np.linalg.qr(rng.normal(size=(size, size)))
    values = np.geomspace(1.0, condition, size)
    if not is_definite:
        values[0] = -1.0
    found = bound_least_eigenvalue((basis * values) @ basis.T, np.ones(size))
    rounding = 1e-13 * abs(values).max()
    assert min(0.8 * values[0], values[0]) - rounding <= found <= values[0] + rounding


@pytest.mark.slow
@given(st.integers(0, 200), st.floats(-8.0, 0.5), st.floats(-4.0, 1.0), st.integers(2, 4))
def test_no_gap_of_a_log_loss_is_above_its_bounds(seed, size, strength, n_classes):
    rng = np.random.default_rng(seed)
    X = rng.uniform(-1.0, 1.0, size=(60, 3))
    y = rng.integers(0, n_classes, 60)
    y[:n_classes] = np.arange(n_classes)
    case = Case(MultinomialLoss(n_classes), X, y, penalty=L2Penalty(10.0**strength))
    goal = case.goal()
    optimum = case.solve(Newton(case.goal(1e-15, 100))).point
    away = rng.normal(size=(n_classes, 4))
    point = optimum + 10.0**size * (away - away.mean(axis=0)).ravel()
    here = case.sums(point, 2)
    best = case.sums(optimum).value
    step = newton_step(here, goal)
    by_penalty = penalized_gap(here, goal)
    assert here.value - best <= min(step.gap, by_penalty) + 1e-12
    assert case.sums(point + step.direction).value - best <= step.gap_after + 1e-12
    if size < -4.0:
        # The bound is proportional to the squared gradient, over the penalty.
        assert by_penalty < 1e4 * 10.0 ** (2.0 * size - strength)


def test_collinear_columns_are_certified_apart_from_their_null_space():
    rng = np.random.default_rng(0)
    level = rng.integers(0, 3, 90)
    X = np.column_stack([np.eye(3)[level], np.ones(90)])
    y = rng.random(90) < 0.3 + 0.2 * level

    def evaluate(point):
        z = X @ point
        p = 1.0 / (1.0 + np.exp(-z))
        value = np.logaddexp(0.0, z).sum() - y @ z
        return Evaluation(value, X.T @ (p - y), (X.T * (p * (1 - p))) @ X)

    null = null_directions(evaluate(np.zeros(4)).hessian)
    np.testing.assert_allclose(X @ null, 0.0, atol=1e-12)
    assert null.shape == (4, 1)
    point = np.zeros(4)
    for _ in range(6):
        point = point + newton_step(evaluate(point), goal_of(4, 0.0)).direction
    assert newton_step(evaluate(point), goal_of(4)).gap == np.inf
    assert newton_step(evaluate(point), replace(goal_of(4), null=null)).gap <= 1e-8


def quadratic(hessian, optimum, at, floor=1.0):
    d = at - optimum
    return Evaluation(floor + 0.5 * d @ hessian @ d, hessian @ d, hessian)


@given(st.integers(0, 1000), st.integers(1, 8))
def test_the_newton_step_of_a_quadratic_leads_to_its_optimum(seed, n):
    rng = np.random.default_rng(seed)
    scales = 10.0 ** rng.integers(-6, 7, n)
    A = rng.normal(size=(3 * n, n))
    hessian = A.T @ A * np.outer(scales, scales)
    optimum, at = rng.normal(size=(2, n)) / scales
    step = newton_step(quadratic(hessian, optimum, at), goal_of(n, 0.0))
    np.testing.assert_allclose(at + step.direction, optimum, rtol=1e-6, atol=1e-6 / scales.max())
    exact = 0.5 * (at - optimum) @ hessian @ (at - optimum)
    assert step.gap >= exact * (1 - 1e-9)
    assert step.gap == pytest.approx(exact, rel=1e-6)
    assert step.gap_after <= 1e-9 * exact + 1e-20


def test_equal_columns_get_equal_coefficients_at_any_scale():
    scales = np.array([1.0, 1.0, 1e-7, 1e5])
    A = np.random.default_rng(0).normal(size=(20, 4))
    A[:, 1] = A[:, 0]
    hessian = A.T @ A * np.outer(scales, scales)
    target = np.array([3.0, 0.0, 1e7, 1e-5])
    step = newton_step(quadratic(hessian, target, np.zeros(4)), goal_of(4, 0.0))
    np.testing.assert_allclose(step.direction, [1.5, 1.5, 1e7, 1e-5], rtol=1e-9)
    assert np.isfinite(step.gap_after)


def test_a_flat_direction_with_a_slope_has_no_bound():
    evaluation = Evaluation(1.0, np.array([1.0, 0.999]), np.ones((2, 2)))
    step = newton_step(evaluation, goal_of(2, 0.0))
    assert step.gap == step.gap_after == np.inf
    assert np.isnan(relative_gap(1.0, step.gap, step.gap_after))


@given(st.floats(0.0, 0.9), st.floats(0.0, 0.9), st.floats(0.1, 100.0))
def test_the_relative_gap_is_above_the_true_one(gap, share, value):
    before = gap * value
    after = share * before
    for optimum in (value - before, value - 0.5 * before):
        objective = optimum + min(after, value - optimum)
        assert relative_gap(value, before, after) >= (objective - optimum) / objective


@given(st.integers(0, 100))
def test_a_gradient_bounds_the_gap_of_a_strongly_convex_function(seed):
    rng = np.random.default_rng(seed)
    hessian = np.diag(rng.random(4) + 0.3)
    evaluation = quadratic(hessian, rng.normal(size=4), rng.normal(size=4), floor=2.0)
    bound = gradient_gap(evaluation.value, evaluation.gradient, goal_of(4, convexity=0.3))
    assert bound >= (evaluation.value - 2.0) / evaluation.value
    assert np.isnan(gradient_gap(1.0, np.ones(4), goal_of(4)))


@pytest.mark.parametrize(
    "loss",
    [
        LogisticLoss(),
        MultinomialLoss(4),
        SquaredLoss(),
        PoissonLoss(),
        GammaLoss(),
        TweedieLoss(1.3),
        SquaredHingeLoss(),
        SquaredHingeLoss(3),
        SquaredEpsilonInsensitiveLoss(0.2),
        HuberLoss(-1.35, 1.35, 0.7),
        HuberLoss(-0.2, 0.8, 0.1),
    ],
    ids=repr,
)
def test_no_loss_is_negative_as_relative_gaps_assume(loss):
    rng = np.random.default_rng(0)
    n = 2_000
    scores = 10.0 ** rng.uniform(-3.0, 1.5, (n, 1)) * rng.normal(size=(n, loss.n_outputs))
    if isinstance(loss, LogisticLoss | MultinomialLoss | SquaredHingeLoss):
        target = rng.integers(0, max(loss.n_outputs, 2), n).astype(np.float64)
    elif isinstance(loss, PoissonLoss | GammaLoss | TweedieLoss):
        target = rng.gamma(1.0, 10.0 ** rng.uniform(-2.0, 2.0, n))
        scores[: n // 2, 0] = np.log(target[: n // 2])  # where the loss is least
    else:
        target = scores[:, 0] + rng.normal(size=n) * 10.0 ** rng.uniform(-3.0, 1.0, n)
    losses = evaluate(loss, scores, target, 1).loss
    assert losses.min() >= -1e-12 * np.abs(target).max()
