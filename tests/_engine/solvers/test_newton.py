"""Newton's method on samples, and its limit for steps."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from support.solving import Case

from dask_dml._engine.solver import CONVERGED
from dask_dml._engine.solvers.newton import Newton, SampleNewton
from dask_dml._math.loss.losses import LogisticLoss
from dask_dml._math.matrix.categorical import CategoricalBlock


def make_case(multiplier=1.0, n=2_000):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(n, 4))
    return Case(LogisticLoss(), X, X[:, 0] + rng.logistic(size=n) > 1.0, multiplier=multiplier)


def test_a_sample_is_solved_with_its_own_sums_and_another_penalty():
    case = make_case()
    share = 0.25
    goal = case.goal(1e-12)
    held = goal.convexity > 0.0
    solver = SampleNewton(
        replace(goal, convexity=np.where(held, 0.1, 0.0)), fraction=share, penalty=goal.convexity
    )
    state = case.solve(solver)
    assert state.reason == CONVERGED
    assert np.isnan(state.gap)
    assert all(spec.fraction == share for spec in case.asked)
    there = case.sums(state.point, fraction=share)
    slope = share * there.gradient + (0.1 * held - share * goal.convexity) * state.point
    np.testing.assert_allclose(slope, 0.0, atol=1e-6 * there.value)


def test_a_rare_category_with_surprising_targets_does_not_overshoot():
    n = 4_000
    rng = np.random.default_rng(0)
    x = rng.normal(size=(n, 1))
    codes = np.zeros((n, 1), np.int32)
    y = rng.random(n) < 1.0 / (1.0 + np.exp(4.0 - x[:, 0]))
    codes[:2] = 1
    y[:2] = True
    case = Case(LogisticLoss(), CategoricalBlock(x, codes, (2,)), y, multiplier=100.0)
    start = case.solve(Newton(case.goal(1e-4, 3)))
    free, limited = (Newton(case.goal(), reach=reach) for reach in (np.inf, 4.0))
    point = np.where(np.arange(4) == 2, 0.0, start.point)
    n_free = (case.solve(free, point), len(case.asked))[1]
    state = case.solve(limited, point)
    assert state.gap <= 1e-8
    assert len(case.asked) < n_free


def test_nearly_collinear_columns_with_an_outlier_take_no_more_steps():
    rng = np.random.default_rng(8)
    size = np.exp(0.5 * rng.normal(size=2_000))
    X = size[:, None] * (1.0 + 0.01 * rng.normal(size=(len(size), 3)))
    X[0] = 10.0 * X[0]
    X[1, 0] = 60.0
    score = 60.0 * (X[:, 0] - X[:, 1]) + size - 1.0
    y = rng.random(len(size)) < 1.0 / (1.0 + np.exp(-score.clip(-30.0, 30.0)))
    case = Case(LogisticLoss(), X, y)
    n_rounds = []
    for reach in (np.inf, 4.0):
        assert case.solve(Newton(case.goal(), reach=reach)).gap <= 1e-8
        n_rounds.append(len(case.asked))
    assert n_rounds[1] <= n_rounds[0]
