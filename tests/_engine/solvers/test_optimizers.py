"""Behavior that all solvers share, on problems whose optimum is known without them."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from support.solving import Case, draw_target

from dask_dml._engine.solver import CONVERGED, MAX_ITER, STALLED
from dask_dml._engine.solvers.chain import OptimizerChain
from dask_dml._engine.solvers.gradient_descent import GradientDescent
from dask_dml._engine.solvers.lbfgs import LBFGS, BlockNewton
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.solvers.protocol import EvaluationSpec
from dask_dml._engine.solvers.proximal_lbfgs import ProximalLBFGS
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, SquaredLoss
from dask_dml._utils.serialization import encode
from dask_dml.linear_model._minimization.subsampled import SubsampledNewton
from dask_dml.linear_model._objective.penalties import L2Penalty


class RandomCase(Case):
    """Random rows, with an optimum that is found in extended precision."""

    def __init__(
        self,
        loss,
        *,
        seed=0,
        intercept=True,
        C=1.0,
        spread=0,
        strength=4.0,
        n=150,
        p=4,
        is_collinear=False,
    ):
        rng = np.random.default_rng(seed)
        scale = 10.0 ** rng.uniform(-spread, spread, p)
        X = rng.normal(size=(n, p)) + rng.normal(size=p)
        weight = rng.random(n) + 0.1
        K = max(2, loss.n_outputs)
        scores = X @ (strength * rng.normal(size=(p, K))) / np.sqrt(p)
        target = draw_target(rng, loss, scores)
        X = X * scale
        if is_collinear:
            X[:, 3] = X[:, 0] - X[:, 1]
        super().__init__(loss, X, target, weight, multiplier=C, intercept=intercept)

    def objective(self, point):
        """The objective in extended precision."""
        problem = self.problem
        coef, constant = (np.asarray(a, np.longdouble) for a in problem.coefficients(point))
        z = self.X.astype(np.longdouble) @ coef.T + constant
        if isinstance(problem.loss, SquaredLoss):
            losses = 0.5 * (z[:, 0] - self.target) ** 2
        else:
            z = np.column_stack([np.zeros(len(z)), z]) if z.shape[1] == 1 else z
            rest = z - z[np.arange(len(z)), self.target.astype(int)][:, None]
            top = np.maximum(rest.max(axis=1), 0)
            losses = top + np.log(np.exp(rest - top[:, None]).sum(axis=1))
        return problem.multiplier * (self.weight @ losses) + 0.5 * np.sum(coef**2)

    def optimum(self):
        """The least objective, by damped Newton steps until nothing changes any more."""
        point = self.problem.start()
        value = self.objective(point)
        for _ in range(300):
            found = self.sums(point, 2)
            direction = -np.linalg.lstsq(found.hessian, found.gradient, rcond=1e-15)[0]
            step = 1.0
            while (trial := self.objective(point + step * direction)) >= value and step > 1e-6:
                step *= 0.5
            if trial >= value:
                break
            point = point + step * direction
            value = trial
        return value

    def check_gaps(self, solver):
        """Run a solver, and compare each gap that it proves with the true one."""
        optimum = self.optimum()
        state = solver.start(self.problem.start())
        while not state.reason:
            state = solver.tell(state, self.evaluate(solver.ask(state)))
            if not np.isnan(state.gap):
                objective = self.objective(state.point)
                assert state.gap >= (objective - optimum) / objective
        assert state.reason == CONVERGED


def subsampled(goal, shares=(1.0,), n_rows=150):
    first = SubsampledNewton(goal, n_rows, len(goal.row_extent), shares)
    return OptimizerChain(first, Newton(goal), goal.tol)


LOSSES = [LogisticLoss(), MultinomialLoss(3), SquaredLoss()]
SOLVERS = {
    "newton": Newton,
    "lbfgs": LBFGS,
    "block-newton": BlockNewton,
    "proximal-lbfgs": lambda goal: ProximalLBFGS(goal, np.zeros_like(goal.convexity)),
    "gd": GradientDescent,
    "lbfgs, newton": lambda goal: OptimizerChain(LBFGS(goal), Newton(goal), goal.tol),
    "gd, newton": lambda goal: OptimizerChain(GradientDescent(goal), Newton(goal), goal.tol),
    "subsampled newton": subsampled,
}
SAMPLING = {
    "lbfgs on samples": lambda goal: LBFGS(goal, (0.3, 1.0), 150),
    "subsampled newton on samples": lambda goal: subsampled(goal, (0.3, 1.0)),
}
BY_GRADIENTS = {"lbfgs", "block-newton", "proximal-lbfgs", "gd"}


@pytest.mark.slow(quick_cases=11)
@pytest.mark.parametrize("intercept", [False, True])
@pytest.mark.parametrize("loss", LOSSES, ids=repr)
@pytest.mark.parametrize("name", SOLVERS)
def test_every_optimizer_reaches_the_optimum(name, loss, intercept):
    case = RandomCase(loss, intercept=intercept, spread=2)
    state = case.solve(SOLVERS[name](case.goal(tol=1e-10, max_iter=2_000)))
    optimum = case.optimum()
    assert state.reason == CONVERGED
    assert case.objective(state.point) - optimum <= 1e-8 * optimum
    if name not in BY_GRADIENTS:
        assert case.objective(state.point) - optimum <= 1e-10 * optimum
        assert state.gap <= 1e-10


@pytest.mark.slow(quick_cases=6)
@pytest.mark.parametrize("loss", LOSSES, ids=repr)
@pytest.mark.parametrize("name", sorted(BY_GRADIENTS - {"gd"}))
def test_gradients_guide_the_search_where_rounding_hides_the_decrease(name, loss):
    case = RandomCase(loss, spread=2)
    state = case.solve(SOLVERS[name](case.goal(tol=1e-24, max_iter=2_000)))
    n_rounds = len(case.asked)
    first, left = (case.sums(point).gradient for point in (case.problem.start(), state.point))
    assert state.reason == CONVERGED
    assert n_rounds < 60
    assert np.linalg.norm(left) <= 1e-11 * np.linalg.norm(first)


RANDOM = {
    "seed": st.integers(0, 10_000),
    "intercept": st.booleans(),
    "C": st.sampled_from([1e-3, 1.0, 1e4]),
    "spread": st.sampled_from([0, 4]),
    "strength": st.sampled_from([0.5, 4.0, 40.0]),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["newton", "lbfgs, newton", "subsampled newton"])
@settings(max_examples=40)
@given(loss=st.sampled_from(LOSSES), tol=st.sampled_from([1e-2, 1e-8]), **RANDOM)
def test_the_gap_is_never_below_the_true_one(name, tol, **drawn):
    case = RandomCase(n=60, p=3, **drawn)
    case.check_gaps(SOLVERS[name](case.goal(tol=tol, max_iter=500)))


@pytest.mark.slow
@settings(max_examples=40)
@given(
    loss=st.sampled_from(LOSSES[:2]),
    shares=st.sampled_from([(1.0,), (0.3, 1.0)]),
    is_collinear=st.booleans(),
    **RANDOM,
)
def test_a_gap_by_the_hessian_of_some_rows_is_never_below_the_true_one(shares, **drawn):
    # Hardly penalized, collinear columns have coefficients of 1e8 that cancel. Their rounding is
    # above any bound.
    assume(not drawn["is_collinear"] or drawn["C"] <= 1.0 or drawn["spread"] == 0)
    case = RandomCase(n=500, p=4, **drawn)
    # If rounds cost nothing, the solver forms Hessians of no more rows than it needs.
    with mock.patch("dask_dml.linear_model._minimization.subsampled._ROUND_ENTRIES", 0.0):
        case.check_gaps(subsampled(case.goal(max_iter=500), shares, 500))


def test_a_quadratic_takes_one_round():
    case = RandomCase(SquaredLoss())
    assert case.solve(Newton(case.goal())).gap < 1e-12
    assert len(case.asked) == 1


@pytest.mark.parametrize("distance", [1e-2, 1e-5, 1e-6, 1e-7, 1e-10])
def test_least_squares_of_nearly_equal_columns_has_a_true_gap_or_none(distance):
    rng = np.random.default_rng(1)
    both = rng.normal(size=(300, 2)) * [1.0, distance]
    X = np.column_stack([both[:, 0], both[:, 0] + both[:, 1]])
    target = both[:, 0] + both[:, 1] / distance + rng.normal(size=300)
    case = Case(SquaredLoss(), X, target, penalty=L2Penalty(0.0))
    exact = (X[:, 1] - X[:, 0]) / distance  # without the cancellation
    design = np.column_stack([X[:, 0], exact, np.ones(300)])
    optimum = 0.5 * np.sum((target - design @ np.linalg.lstsq(design, target)[0]) ** 2)
    state = case.solve(Newton(case.goal()))
    coef, constant = case.problem.coefficients(state.point)
    scores = X.astype(np.longdouble) @ coef[0] + constant[0]
    objective = 0.5 * float(np.sum((scores - target) ** 2))
    true = (objective - optimum) / objective
    assert state.reason == CONVERGED
    if distance >= 1e-6:
        assert true <= 1e-8
        assert state.gap >= true - 1e-10  # the digits of the reference
        assert len(case.asked) <= 4
    else:
        assert np.isnan(state.gap)


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("factor", [100.0, -1e4])
@pytest.mark.parametrize("loss", LOSSES[:2], ids=repr)
def test_newton_recovers_from_a_bad_start(loss, factor):
    case = RandomCase(loss)
    far = factor * np.random.default_rng(0).normal(size=case.problem.n_coordinates)
    far = case.problem.point(*case.problem.coefficients(far))
    state = case.solve(Newton(case.goal(max_iter=100)), far)
    assert state.reason == CONVERGED
    assert len(case.asked) < 200
    optimum = case.optimum()
    assert case.objective(state.point) - optimum <= 1e-8 * optimum


@pytest.mark.parametrize("name", SOLVERS)
def test_the_objective_falls_and_earlier_states_stay_as_they_are(name):
    case = RandomCase(LogisticLoss(), spread=2)
    solver = SOLVERS[name](case.goal(max_iter=300))
    state = solver.start(case.problem.start())
    accepted = []
    while not state.reason:
        before = {key: array.copy() for key, array in encode(state).arrays.items()}
        following = solver.tell(state, case.evaluate(solver.ask(state)))
        for key, array in encode(state).arrays.items():
            np.testing.assert_array_equal(array, before[key])
        state = following
        if np.isfinite(state.value):
            accepted.append(state.value)
    if "gd" not in name:  # which may rise for some steps
        assert np.all(np.diff(accepted) <= 1e-13 * abs(accepted[0]))
    assert accepted[-1] <= accepted[0]


@pytest.mark.parametrize("name", SOLVERS)
def test_an_optimizer_stops_at_max_iter(name):
    case = RandomCase(LogisticLoss(), spread=2)
    state = case.solve(SOLVERS[name](case.goal(tol=1e-14, max_iter=2)))
    assert (state.reason, state.n_iter) == (MAX_ITER, 2)


@pytest.mark.parametrize("name", SOLVERS)
def test_an_optimizer_stops_if_no_trial_lowers_the_objective(name):
    case = RandomCase(LogisticLoss())
    solver = SOLVERS[name](case.goal())
    state = solver.start(case.problem.start() + 0.5)
    first = solver.ask(state)
    state = solver.tell(state, case.evaluate(first))
    for _ in range(200):
        if state.reason:
            break
        state = solver.tell(state, replace(case.evaluate(solver.ask(state)), value=np.inf))
    assert state.reason == STALLED
    np.testing.assert_array_equal(state.point, first.point)


@pytest.mark.slow(quick_cases=6)
@pytest.mark.parametrize("loss", LOSSES, ids=repr)
@pytest.mark.parametrize("name", SOLVERS | SAMPLING)
def test_a_state_that_is_stored_in_each_round_leads_to_an_identical_result(name, loss):
    case = RandomCase(loss, spread=2)
    solver = (SOLVERS | SAMPLING)[name](case.goal(max_iter=500))
    whole, stored = (case.solve(solver, is_stored=is_stored) for is_stored in (False, True))
    assert stored.reason == whole.reason
    assert stored.point.tobytes() == whole.point.tobytes()
    np.testing.assert_equal((stored.value, stored.gap), (whole.value, whole.gap))


def test_a_chain_starts_the_second_optimizer_where_the_first_has_converged():
    case = RandomCase(LogisticLoss(), spread=2)
    goal = case.goal()
    alone = case.solve(LBFGS(goal))
    state = case.solve(OptimizerChain(LBFGS(goal), Newton(goal), goal.tol))
    assert [spec.order for spec in case.asked] == [1] * (len(case.asked) - 1) + [2]
    np.testing.assert_array_equal(case.asked[-1].point, alone.point)
    assert state.n_iter > alone.n_iter
    assert case.objective(state.point) < case.objective(alone.point)


def test_a_chain_stops_with_a_first_optimizer_that_has_not_converged():
    case = RandomCase(LogisticLoss(), spread=2)
    goal = case.goal(tol=1e-14, max_iter=1)
    state = case.solve(OptimizerChain(LBFGS(goal), Newton(goal), goal.tol))
    assert state.reason == MAX_ITER
    assert all(spec.order == 1 for spec in case.asked)


def test_history_describes_what_was_asked():
    point = np.zeros(3)
    assert EvaluationSpec(point, 2).description == "gradient and Hessian"
    some = EvaluationSpec(point, 2, gram_fraction=0.1)
    assert some.description == "gradient, and Hessian of 10 % of the rows"
