"""Newton steps on columns with different owners take few rounds, by slices of gradients alone."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.solving import Case, draw_target

from dask_dml._engine.solver import CONVERGED, MAX_ITER
from dask_dml._engine.solvers.lbfgs import LBFGS, BlockNewton
from dask_dml._engine.solvers.newton import Newton
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, PoissonLoss, SquaredLoss
from dask_dml.linear_model._minimization.auto import choose_for_grid
from dask_dml.linear_model._objective.penalties import L2Penalty

LOSSES = [LogisticLoss(), MultinomialLoss(3), SquaredLoss(), PoissonLoss()]


class Owners(Case):
    """Columns with owners. `alike` is the share of variance that columns of an owner share."""

    def __init__(
        self, loss, sizes, *, n=1_000, seed=0, alike=0.9, intercept=True, strength=1.0, change=None
    ):
        rng = np.random.default_rng(seed)
        p = sum(sizes)
        own = np.repeat(rng.normal(size=(n, len(sizes))), sizes, axis=1)
        shared = rng.normal(size=(n, 1))
        rest = rng.normal(size=(n, p))
        X = np.sqrt(alike) * (own + 0.2 * shared) + np.sqrt(1.0 - alike) * rest
        scores = X @ rng.normal(size=(p, 3)) * (2.0 / np.sqrt(p))
        X = X * 10.0 ** rng.uniform(-1.0, 1.0, p)
        target = draw_target(rng, loss, scores)
        if change is not None:
            change(X)
        self.sizes = sizes
        super().__init__(loss, X, target, penalty=L2Penalty(strength), intercept=intercept)

    def goal(self, tol=1e-10, max_iter=1_000):
        return super().goal(tol, max_iter)

    @property
    def blocks(self):
        """Coordinates of each owner and output; the intercept is the last owner's."""
        problem = self.problem
        edges = np.cumsum([0, *self.sizes])
        edges[-1] = problem.n_terms
        starts = np.arange(problem.loss.n_outputs) * problem.n_terms
        return [np.arange(start + a, start + b) for start in starts for a, b in pairwise(edges)]

    @property
    def n_preconditioners(self):
        return len({spec.preconditioner_point.tobytes() for spec in self.asked})

    def optimum(self):
        return self.sums(self.solve(Newton(self.goal(1e-14))).point).value


def solve_both(owners, tol=1e-10):
    """The states and numbers of rounds of L-BFGS without and with the preconditioner."""
    plain = owners.solve(LBFGS(owners.goal(tol)))
    n_plain = len(owners.asked)
    return plain, n_plain, owners.solve(BlockNewton(owners.goal(tol))), len(owners.asked)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("loss", LOSSES, ids=lambda loss: type(loss).__name__)
@pytest.mark.parametrize("sizes", [(10, 10, 10), (40, 25, 60)])
def test_similar_columns_of_a_party_take_fewer_rounds_than_lbfgs(loss, sizes):
    owners = Owners(loss, sizes, alike=0.98)
    plain, n_plain, state, n_rounds = solve_both(owners)
    assert all(spec.order == 1 and spec.fraction == 1.0 for spec in owners.asked)
    best = owners.optimum()
    assert plain.reason == state.reason == CONVERGED
    assert state.value - best <= 1e-9 * best
    # L-BFGS needs few rounds for a quadratic anyway.
    assert n_rounds < (n_plain if isinstance(loss, SquaredLoss) else 0.8 * n_plain)


@pytest.mark.parametrize("solver", [LBFGS, BlockNewton])
@pytest.mark.parametrize("max_pairs", [10, 100])
def test_a_quadratic_takes_no_more_rounds_than_it_has_coordinates(solver, max_pairs, monkeypatch):
    monkeypatch.setattr("dask_dml._engine.solvers.quasi_newton._MAX_PAIRS", max_pairs)
    owners = Owners(SquaredLoss(), (20, 15, 25), alike=0.5)
    state = owners.solve(solver(owners.goal(1e-13)))
    assert len(owners.asked) <= owners.problem.n_coordinates
    assert state.value - owners.optimum() <= 1e-12 * state.value


class OneOwner(Owners):
    @property
    def blocks(self):
        return [np.arange(self.problem.n_coordinates)]


@pytest.mark.parametrize("strength", [0.01, 100.0])
@pytest.mark.parametrize("loss", [LogisticLoss(), PoissonLoss(), MultinomialLoss(3)], ids=repr)
def test_with_one_block_it_is_newtons_method(loss, strength):
    owner = OneOwner(loss, (30,), strength=strength)
    newton = owner.solve(Newton(owner.goal()))
    n_newton = len(owner.asked)
    state = owner.solve(BlockNewton(owner.goal()))
    # Newton's method takes its last step without an evaluation.
    assert len(owner.asked) <= n_newton + 1
    best = owner.sums(newton.point).value
    assert abs(state.value - best) <= 1e-9 * best


def test_preconditioners_are_formed_at_trial_points_and_rarely():
    owners = Owners(SquaredLoss(), (10, 20, 30))
    owners.solve(BlockNewton(owners.goal(1e-14)))
    assert owners.n_preconditioners == 1
    owners = Owners(LogisticLoss(), (10, 20, 30))
    owners.solve(BlockNewton(owners.goal()))
    assert 1 < owners.n_preconditioners < 0.5 * len(owners.asked)
    trials = {spec.point.tobytes() for spec in owners.asked}
    assert {spec.preconditioner_point.tobytes() for spec in owners.asked} <= trials


@pytest.mark.slow
@pytest.mark.parametrize("alike", [0.0, 0.9])
def test_blocks_of_more_columns_than_rows_take_about_as_many_rounds_as_lbfgs(alike):
    owners = Owners(LogisticLoss(), (40,) * 8, n=120, alike=alike)
    plain, n_plain, state, n_rounds = solve_both(owners)
    assert state.value <= plain.value * (1.0 + 1e-8)
    assert n_rounds < 1.4 * n_plain
    assert owners.n_preconditioners < 0.2 * n_rounds


@pytest.mark.parametrize("loss", LOSSES[:3], ids=lambda loss: type(loss).__name__)
def test_constant_and_equal_columns_do_no_harm(loss):
    def change(X):
        X[:, 3] = X[:, 2]
        X[:, 7] = 4.0
        X[:, 12] = X[:, 0] + X[:, 6]

    owners = Owners(loss, (6, 6, 6), strength=1e-6, change=change)
    state = owners.solve(BlockNewton(owners.goal()))
    assert state.reason == CONVERGED
    assert state.value - owners.optimum() <= 1e-8 * state.value


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1.0, 1e6])
def test_any_fixed_positive_definite_preconditioner_works(factor):
    owners = Owners(LogisticLoss(), (5, 5))
    solver = BlockNewton(owners.goal())
    state = solver.start(owners.problem.start())
    while not state.reason:
        found = owners.sums(solver.ask(state).point)
        state = solver.tell(state, replace(found, preconditioned=factor * found.gradient))
    best = owners.optimum()
    assert state.reason == CONVERGED
    assert state.value - best <= 1e-8 * best


@pytest.mark.slow
@settings(max_examples=40)
@given(
    seed=st.integers(0, 10_000),
    loss=st.sampled_from(LOSSES),
    strength=st.sampled_from([1e-2, 1.0, 1e3]),
    intercept=st.booleans(),
    sizes=st.sampled_from([(1,), (3, 1), (2, 4, 3)]),
    away=st.sampled_from([0.0, 1.0]),
)
def test_it_converges_from_any_start(seed, loss, strength, intercept, sizes, away):
    owners = Owners(loss, sizes, n=80, seed=seed, strength=strength, intercept=intercept)
    problem = owners.problem
    start = problem.start()
    start = start + away * np.random.default_rng(seed).normal(size=len(start))
    state = owners.solve(BlockNewton(owners.goal()), problem.point(*problem.coefficients(start)))
    best = owners.optimum()
    assert state.reason == CONVERGED
    assert state.value - best <= 1e-8 * abs(state.value)
    if not intercept:
        assert (state.value - best) / state.value <= state.gap


def test_a_fit_that_runs_out_of_iterations_has_a_gap_too():
    owners = Owners(LogisticLoss(), (10, 10), alike=0.9)
    best = owners.optimum()
    reasons = []
    for max_iter in (1, 5, 9):
        stopped = owners.solve(BlockNewton(owners.goal(1e-16, max_iter)))
        chosen = choose_for_grid("block-newton", owners.problem, 1e-8, max_iter, (10, 10))
        state = owners.solve(chosen.optimizer)
        assert state.n_iter == max_iter
        assert state.point.tobytes() == stopped.point.tobytes()
        assert (state.value - best) / state.value <= state.gap <= 1.0 + 1e-12
        reasons.append(state.reason)
        assert state.reason == (CONVERGED if state.gap <= 1e-8 else MAX_ITER)
    assert set(reasons) == {CONVERGED, MAX_ITER}
