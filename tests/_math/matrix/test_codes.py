"""Sums over numbers and category codes are those of the indicator columns."""

from __future__ import annotations

import numpy as np
import pytest
import scipy.sparse
from hypothesis import given, settings
from hypothesis import strategies as st
from support.losses import reference_statistics

from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import EncodedBlock, compute_block_summary
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._math.loss.losses import (
    HuberLoss,
    LogisticLoss,
    MultinomialLoss,
    PoissonLoss,
    SquaredHingeLoss,
    SquaredLoss,
)
from dask_dml._math.matrix.categorical import CategoricalBlock, CodedMatrix, codes_of
from dask_dml._math.matrix.operations import stack_rows, take_columns

LOSSES = [
    LogisticLoss(),
    SquaredLoss(),
    PoissonLoss(),
    MultinomialLoss(3),
    SquaredHingeLoss(3),
    HuberLoss(-1.0, 1.5, 0.7),
]


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    n=st.one_of(st.integers(0, 200), st.just(16_500)),  # several sub-blocks
    m=st.integers(0, 20),
    sizes=st.lists(st.integers(1, 12), min_size=0, max_size=4),
    order=st.sampled_from([1, 2]),
    loss=st.sampled_from(LOSSES),
    dtype=st.sampled_from(["f4", "f8"]),
    is_centered=st.booleans(),
    has_intercept=st.booleans(),
    seed=st.integers(0, 2**16),
)
def test_sums_are_those_of_the_one_hot_encoding(
    n, m, sizes, order, loss, dtype, is_centered, has_intercept, seed
):
    rng = np.random.default_rng(seed)
    codes = np.empty((n, len(sizes)), np.int32)
    for group, size in enumerate(sizes):
        codes[:, group] = rng.integers(-1, size, n)
    block = CategoricalBlock(rng.normal(size=(n, m)).astype(dtype), codes, tuple(sizes))
    p = block.shape[1]
    target = rng.integers(0, max(loss.n_outputs, 2), n).astype(np.int32)
    weight = rng.uniform(0.0, 2.0, n)
    width = isinstance(loss, HuberLoss)
    theta = 0.3 * rng.normal(size=(loss.n_outputs, p + has_intercept))
    theta = np.pad(theta, ((0, 0), (0, int(width))))
    asked = Request(loss, theta, np.linspace(-1.0, 1.0, p) * is_centered, order)
    mine = block_statistics(asked, block, target, weight)
    theirs = reference_statistics(asked, block.toarray(), target, weight)
    close = {"rtol": 1e-10, "atol": 1e-11 * max(n, 10)}
    np.testing.assert_allclose(mine.loss, theirs.loss, **close)
    np.testing.assert_allclose(mine.gradient, theirs.gradient, **close)
    if order == 2:
        np.testing.assert_allclose(mine.gram, theirs.gram, **close)
        np.testing.assert_array_equal(mine.gram, mine.gram.T)


def test_a_category_that_every_row_has_vanishes_when_it_is_centered():
    n = 3_000
    rng = np.random.default_rng(0)
    codes = np.stack([np.full(n, 1), rng.integers(0, 3, n)], axis=1).astype(np.int32)
    block = CategoricalBlock(rng.normal(1e6, 1.0, (n, 1)), codes, (2, 3))
    y = rng.integers(0, 2, n)
    weight = rng.uniform(0.1, 1.0, n)
    survey = compute_block_summary(TargetKind.CLASSES, ("",) * 6, 0, block, y, weight)
    asked = Request(LogisticLoss(), np.zeros((1, 7)), survey.mean, 2)
    found = block_statistics(asked, block, y.astype(np.int32), weight)
    assert np.abs(found.gradient[0, 2]) < 1e-12
    assert np.abs(found.gram[2]).max() < 1e-9
    # The number far from zero keeps its digits.
    assert found.gram[0, 0] == pytest.approx(0.25 * weight.sum(), rel=0.1)


@pytest.mark.parametrize("columns", [[], [0], [1, 2, 5, 8], [4], list(range(9))], ids=str)
def test_selecting_columns_keeps_the_codes(columns):
    rng = np.random.default_rng(0)
    codes = np.stack([rng.integers(-1, size, 50) for size in (3, 4)], axis=1).astype(np.int32)
    block = CategoricalBlock(rng.normal(size=(50, 2)), codes, (3, 4))
    found = take_columns(block, np.array(columns, np.intp))
    assert isinstance(found, CategoricalBlock)
    np.testing.assert_array_equal(found.toarray(), block.toarray()[:, columns])
    indexed = block[:, np.array(columns, np.intp)]
    np.testing.assert_array_equal(indexed.toarray(), found.toarray())


@pytest.mark.parametrize("loss", [LogisticLoss(), MultinomialLoss(3)], ids=repr)
def test_blocks_add_up_a_small_form_of_the_gram_matrix(loss):
    n = 400
    rng = np.random.default_rng(0)
    codes = np.stack([rng.integers(0, size, n) for size in (300, 4)], axis=1).astype(np.int32)
    numbers = rng.normal(size=(n, 3))
    parts = [slice(0, 150), slice(150, n)]
    y = rng.integers(0, max(loss.n_outputs, 2), n).astype(np.int32)
    theta = 0.1 * rng.normal(size=(loss.n_outputs, 308))
    asked = Request(loss, theta, rng.uniform(0.0, 0.01, 307), 2)
    blocks = [CategoricalBlock(numbers[own], codes[own], (300, 4)) for own in parts]
    first, second = (
        asked.evaluate(EncodedBlock(X, y[own], None)) for X, own in zip(blocks, parts, strict=True)
    )
    assert first.gram is None
    found = (first + second).with_gram()
    assert first.nbytes < 0.05 * found.gram.nbytes
    whole = stack_rows(blocks)
    expected = reference_statistics(asked, whole.toarray(), y, None)
    np.testing.assert_allclose(found.gram, expected.gram, atol=1e-9)
    assert found.coded is None


@pytest.mark.parametrize("columns", [np.array([0, 2]), [0, 2], slice(1, 3), slice(None)])
def test_columns_of_a_coded_matrix_can_be_selected(columns):
    block = CategoricalBlock(np.ones((2, 1)), np.array([[0], [1]], np.int32), (2,))
    expected = block.to_csr().toarray()[:, columns]
    np.testing.assert_array_equal(CodedMatrix(block)[:, columns].toarray(), expected)


def test_a_coded_matrix_keeps_its_codes_when_it_is_read():
    block = CategoricalBlock(np.array([[np.nan], [3.0]]), np.array([[0], [1]], np.int32), (2,))
    matrix = CodedMatrix(block)
    matrix.toarray()
    assert codes_of(matrix) is block


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda X: X.__imul__(2), id="multiplied"),
        pytest.param(lambda X: X.data.clip(max=4, out=X.data), id="clipped"),
        pytest.param(lambda X: X.__setitem__((0, 0), 7.0), id="item"),
        pytest.param(lambda X: setattr(X, "data", np.arange(4.0)), id="data"),
        pytest.param(lambda X: X.resize(2, 4), id="resized"),
    ],
)
def test_a_coded_matrix_that_is_changed_in_place_forgets_its_codes(change):
    block = CategoricalBlock(np.array([[9.0], [3.0]]), np.array([[0], [1]], np.int32), (2,))
    matrix = CodedMatrix(block)
    expected = scipy.sparse.csr_matrix(block.to_csr())
    change(matrix)
    change(expected)
    assert codes_of(matrix) is None
    np.testing.assert_array_equal(matrix[[1, 0]].toarray(), expected[[1, 0]].toarray())
