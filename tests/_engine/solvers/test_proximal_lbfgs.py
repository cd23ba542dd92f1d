"""L1 penalties by gradients alone: the optimum of proximal Newton, with a gap that holds."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.solving import Case, draw_target

from dask_dml._engine.solver import CONVERGED
from dask_dml._engine.solvers.chain import OptimizerChain
from dask_dml._engine.solvers.gap_certificate import GapCertificate
from dask_dml._engine.solvers.proximal_lbfgs import ProximalLBFGS
from dask_dml._engine.solvers.proximal_newton import ProximalNewton
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, PoissonLoss, SquaredLoss
from dask_dml.linear_model._objective.penalties import ElasticNetPenalty

LOSSES = [LogisticLoss(), MultinomialLoss(3), SquaredLoss(), PoissonLoss()]


class Correlated(Case):
    """Correlated columns, of which few matter.

    The L1 penalty is a share of the one that makes all coefficients zero.
    """

    def __init__(
        self, loss, n, p, share, *, ratio=1.0, intercept=True, seed=0, multiplier=1.0, more=0
    ):
        rng = np.random.default_rng(seed)
        groups = rng.normal(size=(n, max(p // 20, 2)))
        own = rng.integers(0, groups.shape[1], p)
        X = np.sqrt(0.5) * (rng.normal(size=(n, p)) + groups[:, own])
        n_true = max(p // 20, 3)
        n_outputs = max(loss.n_outputs, 2)
        coef = np.zeros((p, n_outputs))
        coef[rng.choice(p, min(n_true, p), replace=False)] = rng.normal(
            size=(min(n_true, p), n_outputs)
        )
        scores = X @ coef * (2.0 / np.sqrt(n_true))
        target = draw_target(rng, loss, scores)
        options = {"multiplier": multiplier, "intercept": intercept}
        super().__init__(loss, X, target, penalty=ElasticNetPenalty(0.0, 1.0), **options)
        slopes = np.abs(self.sums(self.problem.start()).gradient)
        weights = self.problem.absolute_weights
        strength = share * float(np.max(slopes[weights > 0.0] / weights[weights > 0.0]))
        penalty = ElasticNetPenalty((1.0 - ratio) * strength, ratio * strength)
        if more:
            X = np.column_stack([X, X[:, :more], np.zeros(n)])
        super().__init__(loss, X, target, penalty=penalty, **options)

    def solver(self, tol=1e-8):
        return ProximalLBFGS(self.goal(tol), self.problem.absolute_weights)

    def certificate(self):
        problem = self.problem
        return GapCertificate(self.goal(), problem.absolute_weights, problem.free_directions)

    def optimum(self):
        problem = self.problem
        return self.solve(
            ProximalNewton(
                self.goal(1e-15, 200),
                problem.absolute_weights,
                problem.hessian_diagonal_bound,
                len(self.X),
            )
        )


@pytest.mark.slow
@pytest.mark.parametrize("loss", LOSSES, ids=lambda loss: type(loss).__name__)
@pytest.mark.parametrize(
    ("n", "p", "share", "ratio", "intercept"),
    [(600, 20, 0.02, 0.5, True), (900, 120, 0.1, 1.0, False)],
)
def test_coefficients_are_those_of_proximal_newton(n, p, share, ratio, loss, intercept):
    case = Correlated(loss, n, p, share, ratio=ratio, intercept=intercept)
    state = case.solve(case.solver(1e-15))
    best = case.optimum()
    found, constant = case.problem.coefficients(state.point)
    expected, expected_constant = case.problem.coefficients(best.point)
    assert state.reason == CONVERGED
    np.testing.assert_allclose(found, expected, atol=1e-8)
    np.testing.assert_allclose(constant, expected_constant, atol=1e-8)
    np.testing.assert_array_equal(found == 0.0, expected == 0.0)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("loss", LOSSES, ids=lambda loss: type(loss).__name__)
@pytest.mark.parametrize("share", [0.3, 0.03])
def test_with_an_intercept_a_few_more_gradients_certify_the_result(loss, share):
    case = Correlated(loss, 800, 90, share)
    state = case.solve(OptimizerChain(case.solver(), case.certificate(), 1e-8))
    assert state.reason == CONVERGED
    assert (state.value - case.optimum().value) / state.value <= state.gap <= 1e-8


@pytest.mark.slow
@pytest.mark.parametrize("loss", [LogisticLoss(), SquaredLoss()], ids=repr)
def test_many_columns_take_few_rounds(loss):
    case = Correlated(loss, 1_000, 3_000, 0.1, intercept=False)
    state = case.solve(case.solver())
    assert state.gap <= 1e-8
    assert 0 < np.count_nonzero(state.point) < 600
    assert len(case.asked) < 100


@pytest.mark.slow
@settings(max_examples=60)
@given(
    seed=st.integers(0, 10_000),
    loss=st.sampled_from(LOSSES),
    share=st.sampled_from([0.5, 0.05, 0.001]),
    ratio=st.sampled_from([1.0, 0.9, 0.1]),
    multiplier=st.sampled_from([1e-3, 1.0, 1e3]),
    p=st.integers(1, 8),
)
def test_no_gap_is_below_the_true_one(seed, loss, share, ratio, multiplier, p):
    case = Correlated(
        loss, 60, p, share, ratio=ratio, seed=seed, multiplier=multiplier, intercept=False
    )
    best = case.optimum().value
    solver = case.solver()
    state = solver.start(case.problem.start())
    values = []
    while not state.reason:
        state = solver.tell(state, case.evaluate(solver.ask(state)))
        value = case.sums(state.point).value
        assert (value - best) / value <= state.gap
        values.append(state.value)
    assert state.reason == CONVERGED
    assert state.gap <= 1e-8
    assert np.all(np.diff(values) <= 1e-13 * abs(values[0]))


@pytest.mark.slow
@settings(max_examples=60)
@given(
    seed=st.integers(0, 10_000),
    loss=st.sampled_from(LOSSES),
    share=st.sampled_from([0.5, 0.05]),
    ratio=st.sampled_from([1.0, 0.9]),
    away=st.sampled_from([0.0, 1e-8, 1e-4, 1e-2, 1.0]),
)
def test_no_gap_with_a_free_intercept_is_below_the_true_one(seed, loss, share, ratio, away):
    case = Correlated(loss, 60, 4, share, ratio=ratio, seed=seed)
    best = case.optimum()
    rng = np.random.default_rng(seed)
    far = best.point + away * rng.normal(size=len(best.point))
    state = case.solve(case.certificate(), far)
    assert (state.value - best.value) / state.value <= state.gap
    if away <= 1e-8:
        assert state.gap <= 1e-5


@pytest.mark.parametrize("loss", LOSSES, ids=lambda loss: type(loss).__name__)
def test_a_penalty_that_is_too_strong_leaves_exact_zeros(loss):
    case = Correlated(loss, 300, 30, 1.000001)
    state = case.solve(case.solver())
    coef, _ = case.problem.coefficients(state.point)
    assert state.reason == CONVERGED
    assert not coef.any()


def test_constant_and_equal_columns_do_not_change_the_optimum():
    one, two = (
        Correlated(LogisticLoss(), 400, 20, 0.05, intercept=False, more=more) for more in (0, 10)
    )
    value = one.solve(one.solver()).value
    state = two.solve(two.solver())
    assert state.reason == CONVERGED
    assert state.gap <= 1e-8
    assert state.value == pytest.approx(value, rel=2e-8)
    assert state.point[-1] == 0.0


@pytest.mark.slow
@pytest.mark.parametrize("tol", [0.0, 1e-18])
def test_it_stops_where_only_rounding_is_left(tol):
    case = Correlated(SquaredLoss(), 300, 30, 0.02, intercept=False)
    state = case.solve(case.solver(tol))
    assert state.reason == CONVERGED
    assert tol < state.gap <= 1e-9
    assert len(case.asked) < 150
