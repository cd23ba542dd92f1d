"""The solver for a grid of blocks suits its shape, and the fit says why."""

from __future__ import annotations

import numpy as np
import pytest
from support.solving import Case

from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import compute_block_summary
from dask_dml._engine.solver import CONVERGED
from dask_dml._engine.solvers.chain import OptimizerChain
from dask_dml._engine.solvers.gap_certificate import GapCertificate
from dask_dml._engine.solvers.gradient_descent import GradientDescent
from dask_dml._engine.solvers.lbfgs import LBFGS, BlockNewton
from dask_dml._engine.solvers.newton import Newton
from dask_dml._engine.solvers.proximal_lbfgs import ProximalLBFGS
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml.linear_model._minimization import auto as choice
from dask_dml.linear_model._minimization.auto import choose_for_grid, choose_optimizer
from dask_dml.linear_model._objective.penalties import ElasticNetPenalty, L2Penalty
from dask_dml.linear_model._objective.problem import Problem


def problem(n_terms, *, n_rows=50, loss=None, penalty=None, intercept=False):
    loss = LogisticLoss() if loss is None else loss
    penalty = L2Penalty(1.0) if penalty is None else penalty
    rng = np.random.default_rng(0)
    X = np.broadcast_to(rng.normal(size=(n_rows, 1)), (n_rows, n_terms))
    target = np.arange(n_rows) % max(loss.n_outputs, 2)
    survey = compute_block_summary(TargetKind.CLASSES, ("",) * n_terms, 0, X, target, None)
    return Problem(loss, penalty, 1.0, survey, intercept)


@pytest.mark.parametrize(
    ("part_terms", "n_rows", "expected"),
    [
        ((40, 50), 100, BlockNewton),
        ((40, 80), 100, LBFGS),
        ((3, 4), 100, LBFGS),
        ((30, 2_001), 2_100, LBFGS),
        ((30, 2_000), 2_100, BlockNewton),
    ],
)
def test_column_blocks_get_hessians_where_those_pay(part_terms, n_rows, expected):
    found = choose_for_grid("auto", problem(sum(part_terms), n_rows=n_rows), 1e-8, 100, part_terms)
    assert type(found.optimizer) is expected
    for number in (n_rows, sum(part_terms), len(part_terms), max(part_terms)):
        assert f"{number:,}" in found.why


def test_the_outputs_of_several_classes_have_a_hessian_each():
    terms = (1_000, 1_500)
    two = choose_for_grid("auto", problem(2_500, n_rows=2_600), 1e-8, 100, terms)
    many = problem(2_500, n_rows=2_600, loss=MultinomialLoss(3))
    assert type(two.optimizer) is BlockNewton
    assert type(choose_for_grid("auto", many, 1e-8, 100, terms).optimizer) is LBFGS


@pytest.mark.parametrize(
    ("name", "expected"),
    [("lbfgs", LBFGS), ("gd", GradientDescent), ("block-newton", BlockNewton)],
)
def test_a_solver_that_is_requested_by_name_is_used(name, expected):
    found = choose_for_grid(name, problem(20), 1e-8, 100, (10, 10))
    assert type(found.optimizer) is expected
    assert found.optimizer.name == name
    assert name in found.why


@pytest.mark.parametrize("name", ["auto", "lbfgs", "gd", "block-newton"])
def test_an_l1_penalty_needs_a_proximal_step(name):
    penalty = ElasticNetPenalty(0.1, 0.1)
    found = choose_for_grid(name, problem(20, penalty=penalty), 1e-8, 100, (10, 10))
    assert type(found.optimizer) is ProximalLBFGS
    assert "L1" in found.why


@pytest.mark.parametrize("loss", [LogisticLoss(), MultinomialLoss(3)])
@pytest.mark.parametrize("penalty", [L2Penalty(1.0), ElasticNetPenalty(0.0, 0.1)])
def test_free_intercepts_get_a_gap_certificate(penalty, loss):
    free = problem(20, penalty=penalty, loss=loss, intercept=True)
    found = choose_for_grid("auto", free, 1e-8, 100, (10, 10))
    assert type(found.optimizer) is OptimizerChain
    assert type(found.optimizer.second) is GapCertificate


def test_unpenalized_features_get_no_gap_certificate():
    free = problem(20, penalty=L2Penalty(0.0), intercept=True)
    assert type(choose_for_grid("auto", free, 1e-8, 100, (10, 10)).optimizer) is BlockNewton


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(("spread", "needs_hessians"), [(0.0, False), (3.0, True)])
def test_the_condition_number_decides_between_gradients_and_hessians(spread, needs_hessians):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(6_000, 150)) + spread * rng.normal(size=(6_000, 1))
    case = Case(LogisticLoss(), X, rng.random(6_000) < 1.0 / (1.0 + np.exp(-X[:, 0])))
    solver = choose_optimizer("auto", case.problem, 1e-8, 100, 0.0).optimizer
    state = case.solve(solver)
    assert state.gap <= 1e-8
    assert any(spec.order == 2 for spec in case.asked) == needs_hessians
    # A fit that is interrupted after any round goes on to the same bits.
    np.testing.assert_array_equal(case.solve(solver, is_stored=True).point, state.point)


def orders_case(strength, n_rows=12_000, size=60):
    """Numbers and two categories, of which one has many levels with a few rows each."""
    rng = np.random.default_rng(0)
    many = np.minimum(rng.geometric(0.1, n_rows) - 1, size - 1)
    codes = np.stack([rng.integers(0, 3, n_rows), many], axis=1).astype(np.int32)
    numbers = rng.normal(size=(n_rows, 2))
    score = numbers[:, 0] + codes[:, 0] + rng.normal(size=size)[many] - 3.0
    y = rng.random(n_rows) < 1.0 / (1.0 + np.exp(-score))
    return Case(LogisticLoss(), CategoricalBlock(numbers, codes, (3, size)), y, multiplier=strength)


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("strength", [1e-3, 1.0, 100.0, 1e6])
def test_tables_with_rare_categories_take_few_hessians_at_any_strength(strength, monkeypatch):
    monkeypatch.setattr(choice, "_LARGE", 50_000)
    case = orders_case(strength)
    found = choose_optimizer("auto", case.problem, 1e-8, 100, 0.0)
    assert "with up to 5 values" in found.why
    state = case.solve(found.optimizer)
    assert state.reason == CONVERGED
    assert state.gap <= 1e-8
    assert all(spec.order == 2 for spec in case.asked)
    assert case.asked[0].fraction < 0.2
    assert sum(spec.fraction == 1.0 for spec in case.asked) <= (4 if strength <= 1.0 else 14)
    exact = case.solve(Newton(case.goal(1e-12)))
    assert state.value <= exact.value * (1.0 + 1e-8)
    # A fit that is interrupted after any round goes on to the same bits.
    np.testing.assert_array_equal(case.solve(found.optimizer, is_stored=True).point, state.point)


def test_long_rows_or_few_rows_do_not_get_the_solver_for_short_rows():
    assert "with up to" not in choose_optimizer("auto", problem(20), 1e-8, 100, 0.0).why
    few = orders_case(1.0, n_rows=600)
    assert "with up to" not in choose_optimizer("auto", few.problem, 1e-8, 100, 0.0).why
