from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.bits import same_bits
from support.losses import reference_statistics
from threadpoolctl import threadpool_limits

from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._math.loss.losses import LogisticLoss, MultinomialLoss, SquaredLoss

N, P = 3001, 5  # several sub-blocks, of which the last one is short


def rows(dtype=np.float64, n=N, seed=0, n_classes=2):
    rng = np.random.default_rng(seed)
    X = (rng.normal(size=(n, P)) * [1, 10, 0.1, 1, 1] + [0, 50, 0, 1, 0]).astype(dtype)
    X[rng.random((n, P)) < 0.3] = 0.0
    return X, rng.integers(0, n_classes, n).astype(np.int32), rng.random(n)


def request(loss, order=2, intercept=True, center=True):
    rng = np.random.default_rng(5)
    q = P + intercept
    theta = 0.3 * rng.normal(size=(loss.n_outputs, q))
    return Request(loss, theta, np.array([0.0, 35.0, 0.0, 0.7, 0.0]) * center, order)


@pytest.mark.parametrize("dtype", ["int8", "bool", "float16", "uint32"])
def test_other_numeric_types_are_converted(dtype):
    X, y, _ = rows()
    X = np.abs(np.round(X)).astype(dtype)
    asked = request(LogisticLoss())
    plain = block_statistics(asked, X.astype(np.float64), y, None)
    assert same_bits(block_statistics(asked, X, y, None), plain)


def test_results_do_not_depend_on_the_threads_of_blas():
    rng = np.random.default_rng(1)
    X = rng.normal(size=(1000, 300))  # so wide that BLAS forms the Gram matrix
    y = rng.integers(0, 2, 1000).astype(np.int32)
    asked = Request(LogisticLoss(), 0.1 * rng.normal(size=(1, 301)), np.zeros(300), 2)
    results = []
    for threads in (1, 2):
        with threadpool_limits(threads, user_api="blas"):
            results.append(block_statistics(asked, X, y, None))
    assert same_bits(*results)


def test_results_do_not_depend_on_blocks_that_are_evaluated_at_the_same_time():
    blocks = [rows(seed=seed) for seed in range(8)]
    asked = request(LogisticLoss())
    alone = [block_statistics(asked, *block) for block in blocks]
    with ThreadPoolExecutor(2) as pool:
        together = list(pool.map(lambda block: block_statistics(asked, *block), blocks))
    for a, b in zip(alone, together, strict=True):
        assert same_bits(a, b)


def test_the_multinomial_hessian_keeps_its_digits_for_confident_predictions():
    K = 3
    X, y, _ = rows(n=200, n_classes=K)
    theta = 8.0 * np.random.default_rng(6).normal(size=(K, P + 1))
    found = block_statistics(Request(MultinomialLoss(K), theta, np.zeros(P), 2), X, y, None).gram
    D = np.column_stack([X, np.ones(200)]).astype(np.longdouble)
    z = D @ theta.T
    p = np.exp(z - z.max(axis=1, keepdims=True))
    p /= p.sum(axis=1, keepdims=True)
    for k in range(K):
        for j in range(k):
            expected = -(D * (p[:, k] * p[:, j])[:, None]).T @ D
            own = found.reshape(K, P + 1, K, P + 1)[k, :, j]
            scale = np.sqrt(np.outer(np.diag(expected), np.diag(expected)))
            np.testing.assert_array_less(np.abs(own - expected), 1e-9 * scale)
    flat = found.reshape(K, P + 1, K, P + 1).sum(axis=2)
    assert np.abs(flat).max() <= 1e-15 * np.abs(found).max()


def test_columns_far_from_zero_keep_their_digits():
    rng = np.random.default_rng(4)
    small = rng.normal(size=(N, P))
    y = rng.integers(0, 2, N).astype(np.int32)
    far = 2.0**30
    X = small + far  # exact to 2**-22
    exact = X - far
    theta = 0.3 * rng.normal(size=(1, P + 1))
    shifted = block_statistics(Request(LogisticLoss(), theta, np.full(P, far), 2), X, y, None)
    plain = block_statistics(Request(LogisticLoss(), theta, np.zeros(P), 2), exact, y, None)
    assert same_bits(shifted, plain)


@given(st.integers(0, 600), st.sampled_from([LogisticLoss(), MultinomialLoss(4), SquaredLoss()]))
def test_blocks_add_up_to_the_whole(cut, loss):
    X, y, weight = rows(n=600, n_classes=max(loss.n_outputs, 2))
    asked = request(loss)
    whole = block_statistics(asked, X, y, weight)
    parts = [block_statistics(asked, X[s], y[s], weight[s]) for s in (slice(cut), slice(cut, None))]
    total = parts[0] + parts[1]
    assert total.n_rows == 600
    np.testing.assert_allclose(total.loss, whole.loss, rtol=1e-12)
    np.testing.assert_allclose(total.gradient, whole.gradient, rtol=1e-9, atol=1e-9)
    np.testing.assert_allclose(total.gram, whole.gram, rtol=1e-9, atol=1e-9)


def test_order_1_leaves_out_only_the_gram_matrix():
    X, y, weight = rows()
    first = block_statistics(request(MultinomialLoss(3), order=1), X, y, weight)
    second = block_statistics(request(MultinomialLoss(3), order=2), X, y, weight)
    assert first.gram is None
    assert first.loss == second.loss
    assert first.gradient.tobytes() == second.gradient.tobytes()
    assert (first + second).gram is None


@pytest.mark.parametrize("loss", [LogisticLoss(), MultinomialLoss(3)], ids=repr)
def test_a_gram_matrix_in_float32_has_the_digits_of_float32(loss):
    X, target, weight = rows(n_classes=3 if loss.n_outputs > 1 else 2)
    asked = request(loss)
    expected = reference_statistics(asked, X, target, weight)
    rough = reference_statistics(replace(asked, gram_dtype=np.float32), X, target, weight)
    assert rough.gram.dtype == np.float64
    scale = np.sqrt(np.diagonal(expected.gram))
    difference = (rough.gram - expected.gram) / np.outer(scale, scale)
    assert 0.0 < abs(difference).max() < 1e-5
    assert same_bits(replace(rough, gram=None), replace(expected, gram=None))
