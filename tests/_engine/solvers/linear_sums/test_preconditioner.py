"""Column blocks return gradients times the inverse of their own Hessians."""

from itertools import pairwise

import numpy as np
import pytest
import scipy.sparse
from support.queries import encoded_block

from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import compute_block_summary
from dask_dml._engine.query import evaluate_in_phases
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.column_blocks import (
    GramPhase,
    HessianPhases,
    PhaseQuery,
    PreconditionedPhases,
    factor_hessian,
)
from dask_dml._engine.solvers.protocol import EvaluationSpec
from dask_dml._engine.sums import TreeSum
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, PoissonLoss, SquaredLoss
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import ColumnBlocks
from dask_dml.linear_model._objective.penalties import L2Penalty
from dask_dml.linear_model._objective.problem import Problem

EDGES = (0, 4, 5, 9)


def make_case(loss, fit_intercept, strength, seed=0):
    rng = np.random.default_rng(seed)
    n = 3000
    p = EDGES[-1]
    X = rng.normal(1.5, 1.0, (n, p)) @ rng.normal(size=(p, p))
    if loss.n_outputs > 1 or isinstance(loss, LogisticLoss):
        kind = TargetKind.CLASSES
        y = rng.integers(0, max(loss.n_outputs, 2), n).astype(np.int32)
    else:
        kind = TargetKind.NUMBERS
        y = rng.uniform(0.5, 3.0, n)
    weight = rng.uniform(0.2, 2.0, n)
    survey = compute_block_summary(kind, ("",) * p, 0, X, y, weight)
    problem = Problem(loss, L2Penalty(strength), 0.7, survey, fit_intercept)
    point = rng.normal(0.0, 0.3, problem.n_coordinates)
    there = rng.normal(0.0, 0.3, problem.n_coordinates)
    return X, y, weight, problem, point, there


def evaluate(problem, X, y, weight, point, there, n_blocks):
    """Precondition at `there` and evaluate at `point`, over blocks of rows, as executors do."""
    request = problem.request(EvaluationSpec(point, 1, preconditioner_point=there))
    edges = np.linspace(0, len(X), n_blocks + 1).astype(int)
    rows = [slice(a, b) for a, b in pairwise(edges)]
    blocks = [ColumnBlocks(tuple(X[own, a:b] for a, b in pairwise(EDGES))) for own in rows]

    def total(phases):
        added = TreeSum(n_blocks)
        for number, (own, block) in enumerate(zip(rows, blocks, strict=True)):
            asked = encoded_block(block, y[own], weight[own], number=number)
            added.add((0, number), evaluate_in_phases(PhaseQuery(phases), asked))
        return added.value

    sums = total(HessianPhases(request, EDGES))
    factors = tuple(
        factor_hessian(gram, 0.7, request.preconditioner.strength[slice(*own)])
        for gram, own in zip(sums.grams, pairwise(EDGES), strict=True)
    )
    curvature = sums.intercept_hessian
    return total(PreconditionedPhases(request, EDGES, len(X), curvature, factors))


@pytest.mark.parametrize("loss", [LogisticLoss(), SquaredLoss(), PoissonLoss(), MultinomialLoss(3)])
@pytest.mark.parametrize("fit_intercept", [False, True])
def test_gradients_are_multiplied_by_the_inverse_of_each_diagonal_block(loss, fit_intercept):
    X, y, weight, problem, point, there = make_case(loss, fit_intercept, 0.5)
    statistics = evaluate(problem, X, y, weight, point, there, 3)
    found = problem.evaluation(point, statistics)
    plain = problem.evaluation(
        point, block_statistics(problem.request(EvaluationSpec(point, 1)), X, y, weight)
    )
    np.testing.assert_allclose(found.gradient, plain.gradient, rtol=1e-9, atol=1e-9)

    # The oracle solves with each diagonal block of the whole Hessian.
    whole = block_statistics(problem.request(EvaluationSpec(there, 2)), X, y, weight)
    q = problem.n_terms
    n_outputs = loss.n_outputs
    hessian = (0.7 * whole.gram).reshape(n_outputs, q, n_outputs, q)
    expected = np.zeros((n_outputs, q))
    gradient = (plain.gradient.reshape(n_outputs, q)) * problem.scale
    blocks = [slice(a, b) for a, b in pairwise(EDGES)] + ([slice(9, 10)] if fit_intercept else [])
    for k in range(n_outputs):
        for columns in blocks:
            block = hessian[k, columns, k, columns] + 0.5 * np.eye(columns.stop - columns.start) * (
                columns.start < 9
            )
            expected[k, columns] = np.linalg.solve(block, gradient[k, columns])
    expected = (problem.remove_shifts(expected) * problem.scale).ravel()
    np.testing.assert_allclose(found.preconditioned, expected, rtol=1e-6, atol=1e-9)


def test_results_do_not_depend_on_the_memory_order():
    X, y, weight, problem, point, there = make_case(LogisticLoss(), True, 1.0)
    first = evaluate(problem, X, y, weight, point, there, 4)
    again = evaluate(problem, X.copy(order="F"), y, weight, point, there, 4)
    np.testing.assert_array_equal(first.preconditioned, again.preconditioned)


def test_constant_and_equal_columns_are_allowed():
    X, y, weight, problem, point, there = make_case(SquaredLoss(), True, 0.0)
    X[:, 1], X[:, 3] = 2.0, X[:, 2]
    survey = compute_block_summary(TargetKind.NUMBERS, ("",) * 9, 0, X, y, weight)
    problem = Problem(SquaredLoss(), L2Penalty(0.0), 1.0, survey, True)
    statistics = evaluate(problem, X, y, weight, point, there, 2)
    assert np.all(np.isfinite(statistics.preconditioned))


def test_gram_matrices_of_sparse_and_categorical_columns_are_those_of_dense_ones():
    rng = np.random.default_rng(1)
    sparse = scipy.sparse.random_array((400, 6), density=0.3, rng=rng, format="csr")
    codes = rng.integers(-1, 3, (400, 2)).astype(np.int32)
    categories = CategoricalBlock(rng.normal(5.0, 1.0, (400, 2)), codes, (3, 3))
    curvature = rng.uniform(0.0, 1.0, (400, 2))
    for matrix in (sparse, categories):
        dense = matrix.toarray()
        center = rng.normal(size=matrix.shape[1])
        found = GramPhase(center)(0, matrix, curvature)
        for k in range(2):
            away = dense - center
            expected = away.T @ (away * curvature[:, k, None])
            np.testing.assert_allclose(found[k], expected, rtol=1e-9, atol=1e-8)
