"""The kernels of losses and linear models give the right result for odd input, or refuse it."""

import numpy as np
import pytest
from numpy.testing import assert_allclose, assert_array_equal

from dask_dml._numerics.loss.compiled import compiled_loss, make_loss_evaluator
from dask_dml._numerics.loss.losses import LogisticLoss, MultinomialLoss, SquaredLoss
from dask_dml._solvers.linear_sums.dense_sums import (
    compute_dense_gradient,
    compute_dense_scores,
    sum_dense_rows,
)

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
