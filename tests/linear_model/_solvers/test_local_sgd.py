"""Stochastic gradient descent finds the optimum in few passes, and draws the same rows anywhere."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from support.solving import Case

from dask_dml._engine.solver import CONVERGED
from dask_dml._loss.losses import LogisticLoss, MultinomialLoss, PoissonLoss, SquaredLoss
from dask_dml.linear_model._solvers.first_order import LBFGS, StochasticGradientDescent
from dask_dml.linear_model._solvers.newton import Newton

N = 40_000
P = 12
RNG = np.random.default_rng(4)
X = np.sqrt(0.9) * RNG.normal(size=(N, 1)) + np.sqrt(0.1) * RNG.normal(size=(N, P))
SCORES = X @ RNG.normal(size=P)
TARGETS = {
    LogisticLoss(): (SCORES + RNG.logistic(size=N) > 0.0).astype(np.float64),
    MultinomialLoss(3): np.digitize(SCORES + RNG.logistic(size=N), [-1.0, 1.0]).astype(np.float64),
    SquaredLoss(): SCORES + RNG.normal(size=N),
    PoissonLoss(): RNG.poisson(np.exp(0.3 * SCORES)).astype(np.float64),
}


def case_of(loss):
    return Case(loss, X, TARGETS[loss], intercept=False)


@pytest.mark.slow
@pytest.mark.parametrize("loss", TARGETS, ids=lambda loss: type(loss).__name__)
def test_the_optimum_is_found(loss):
    case = case_of(loss)
    best = case.sums(case.solve(Newton(case.goal(1e-13))).point).value
    state = case.solve(StochasticGradientDescent(case.goal(1e-9, 200), N))
    assert state.reason == CONVERGED
    assert state.value - best <= 1e-7 * best
    assert state.gap >= (state.value - best) / best


def test_correlated_columns_take_fewer_passes_than_lbfgs():
    case = case_of(LogisticLoss())
    plain = case.solve(LBFGS(case.goal()))
    n_plain = sum(ask.share for ask in case.asked)
    state = case.solve(StochasticGradientDescent(case.goal(), N))
    assert state.value <= plain.value * (1.0 + 1e-8)
    assert sum(ask.share for ask in case.asked) < n_plain


def test_a_step_uses_two_gradients_of_the_same_rows_and_the_next_step_other_rows():
    case = case_of(LogisticLoss())
    case.solve(StochasticGradientDescent(case.goal(1e-3), N))
    drawn = [ask for ask in case.asked if ask.share < 1.0]
    assert {ask.share for ask in drawn} == {0.025}
    draws = [ask.draw for ask in drawn]
    assert draws == sorted(draws)
    # A step that was rejected has asked once.
    times = Counter(draws)
    assert set(times.values()) <= {1, 2}
    assert sum(n == 2 for n in times.values()) > 0.9 * len(times)
    one, other = (case.sums(case.problem.start(), share=0.025, draw=draw) for draw in (0, 1))
    assert not np.array_equal(one.gradient, other.gradient)


def test_steps_that_go_too_far_are_repeated_with_a_smaller_step_size():
    case = case_of(SquaredLoss())
    solver = StochasticGradientDescent(case.goal(), N)
    state = solver.start(case.problem.start())
    state = solver.tell(state, case.evaluate(solver.ask(state)))
    state = replace(state, step=1e3 * state.step)
    while not state.reason:
        state = solver.tell(state, case.evaluate(solver.ask(state)))
        assert np.isfinite(state.value)
    assert state.reason == CONVERGED
