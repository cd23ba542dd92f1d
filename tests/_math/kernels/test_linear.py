"""The kernels of losses and linear models give the right result for odd input, or refuse it."""

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

from dask_dml._engine.solvers.linear_sums.dense_sums import (
    compute_dense_gradient,
    compute_dense_scores,
    sum_dense_rows,
)
from dask_dml._math import kernels
from dask_dml._math.loss.compiled import compiled_loss, make_loss_evaluator
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, SquaredLoss
from dask_dml._math.matrix.csr_rows import CsrRows
from dask_dml.linear_model._objective.local_steps import StepTotals, Visits
from dask_dml.linear_model._objective.step_rule import StepRule

WIDE = 131  # Rows of this many columns are read in place.


def unaligned(array):
    """Return a read-only copy at an odd address."""
    return np.frombuffer(b"\0" + array.tobytes(), array.dtype, offset=1).reshape(array.shape)


def sum_squared_loss(X, y, weight, gram_fraction=0.0):
    n_columns = X.shape[1]
    theta = np.ones((1, n_columns + 1))
    center = np.zeros(n_columns)
    return sum_dense_rows(compiled_loss(SquaredLoss()), theta, center, gram_fraction, X, y, weight)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("shape", [(0, 3), (5, 0), (1, 1), (13, 3), (259, 8), (0, WIDE), (7, WIDE)])
def test_dense_sums_of_empty_unaligned_and_read_only_rows(shape, dtype):
    rng = np.random.default_rng(0)
    X = unaligned(rng.integers(-9, 9, shape).astype(dtype))
    y, weight = unaligned(rng.integers(4, size=(2, len(X))).astype(np.float64))
    design = np.column_stack([X, np.ones(len(X))])
    residual = design.sum(axis=1) - y
    center = np.zeros(shape[1])

    loss, gradient, _ = sum_squared_loss(X, y, weight)
    _, _, gram = sum_squared_loss(X, y, weight, gram_fraction=1.0)
    scores = compute_dense_scores(X, np.ones((1, shape[1])), center)

    assert loss == 0.5 * weight @ residual**2
    assert_array_equal(gradient[0], weight * residual @ design)
    assert_allclose(gram, design.T * weight @ design)
    assert_array_equal(scores[:, 0], X.sum(axis=1))
    assert_array_equal(compute_dense_gradient(X, center, y[:, None])[0], y @ X)


@pytest.mark.parametrize("n_columns", [3, WIDE])
def test_dense_sums_refuse_too_few_targets_or_weights(n_columns):
    X = np.ones((20, n_columns))
    with pytest.raises(ValueError, match="numbers"):
        sum_squared_loss(X, np.ones(19), weight=None)
    with pytest.raises(ValueError, match="weight"):
        sum_squared_loss(X, np.ones(20), weight=np.ones(19))


def test_dense_scores_refuse_a_model_of_fewer_columns():
    with pytest.raises(ValueError, match="theta"):
        compute_dense_scores(np.ones((4, 20)), np.ones((1, 3)), np.zeros(20))


@pytest.mark.parametrize("label", [-1.0, 3.0, 1e300, np.nan])
def test_the_multinomial_loss_refuses_an_unknown_class(label):
    with pytest.raises(ValueError, match="classes"):
        make_loss_evaluator(MultinomialLoss(3))(np.zeros((1, 3)), np.array([label]), 2)


def test_a_loss_of_one_output_refuses_several():
    with pytest.raises(ValueError, match="each output"):
        make_loss_evaluator(LogisticLoss())(np.zeros((1, 3)), np.zeros(1), 2)


def take_steps(X, order=None, n_terms=4):
    """Take steps of the rate 1/2 for the squared loss and the target 1, and return the model."""
    rule = StepRule(
        loss=kernels.SGD_HUBER,
        width=np.inf,
        is_classifier=False,
        alpha=0.0,
        strength=0.0,
        absolute=0.0,
        schedule=kernels.CONSTANT_RATE,
        eta=0.5,
        safe_eta=0.0,
        curvature=0.0,
        power=0.0,
        momentum=0.0,
        has_intercept=False,
        average_from=0.0,
        batch_size=1,
    )
    order = np.arange(X.shape[0]) if order is None else np.array(order)
    visits = Visits(unaligned(order), unaligned(np.ones(len(order))), weight=np.empty(0))
    state = np.zeros((1, 1, n_terms))
    totals = StepTotals(np.zeros(1), np.zeros(1), np.zeros(2))
    kernels.run_steps(X, visits, rule, np.ones((1, 2)), 1.0, 1.0, state, totals)
    return state[0, 0, :-1]


def make_csr_rows(indices, indptr):
    arrays = np.ones(len(indices)), np.array(indices, np.int32), np.array(indptr, np.int32)
    return CsrRows(*map(unaligned, arrays), n_columns=3)


def test_steps_on_empty_unaligned_and_read_only_rows():
    assert_array_equal(take_steps(unaligned(np.eye(11)), n_terms=12), np.full(11, 0.5))
    assert_array_equal(take_steps(make_csr_rows([2, 0], [0, 1, 1, 2])), [0.5, 0.0, 0.5])
    assert_array_equal(take_steps(np.empty((0, 3))), np.zeros(3))
    assert_array_equal(take_steps(make_csr_rows([], [0])), np.zeros(3))


@pytest.mark.parametrize(
    ("indices", "indptr", "name"),
    [
        ([3], [0, 1], "indices"),
        ([-1], [0, 1], "indices"),
        ([0], [0, 2], "indptr"),
        ([0], [-1, 1], "indptr"),
        ([0], [0, 1, 0], "indptr"),
    ],
)
def test_steps_refuse_forged_sparse_rows(indices, indptr, name):
    with pytest.raises(ValueError, match=name):
        take_steps(make_csr_rows(indices, indptr))


def test_steps_refuse_absent_rows_and_a_model_of_other_columns():
    with pytest.raises(ValueError, match="order"):
        take_steps(np.eye(3), order=[0, 3])
    with pytest.raises(ValueError, match="state"):
        take_steps(np.eye(3), n_terms=3)
