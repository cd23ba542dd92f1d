"""Rows whose columns are split into blocks have the sums of whole rows."""

from itertools import pairwise

import numpy as np
import pytest
import scipy.sparse
from hypothesis import given, settings
from hypothesis import strategies as st
from support.bits import same_bits, unaligned
from support.losses import reference_statistics
from support.queries import ask_for_sums, survey_rows

from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import DataSummaryPhases
from dask_dml._engine.query import Block
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.column_blocks import StatisticsPhases
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._math.loss.losses import (
    GammaLoss,
    LogisticLoss,
    MultinomialLoss,
    PoissonLoss,
    SquaredEpsilonInsensitiveLoss,
    SquaredHingeLoss,
    SquaredLoss,
    TweedieLoss,
)
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import ColumnBlocks
from dask_dml._utils.batches import chunk_edges
from dask_dml.errors import DataError

CLASS_LOSSES = [LogisticLoss(), MultinomialLoss(3), SquaredHingeLoss()]
NUMBER_LOSSES = [
    SquaredLoss(),
    PoissonLoss(),
    GammaLoss(),
    TweedieLoss(1.5),
    SquaredEpsilonInsensitiveLoss(0.1),
]


def make_block(n, p, loss, dtype=np.float64, seed=0):
    rng = np.random.default_rng(seed)
    X = rng.normal(0.3, 1.0, (n, p)).astype(dtype)
    if loss in CLASS_LOSSES:
        target = rng.integers(0, max(loss.n_outputs, 2), n).astype(np.int32)
    else:
        target = rng.uniform(0.5, 3.0, n)
    theta = rng.normal(0.0, 0.4 / np.sqrt(p), (loss.n_outputs, p + 1))
    return X, target, rng.uniform(0.0, 2.0, n), Request(loss, theta, rng.normal(size=p), 1)


def split(X, edges):
    return ColumnBlocks(tuple(X[:, a:b] for a, b in pairwise(edges)))


def assert_same_sums(found, expected):
    assert found.n_rows == expected.n_rows
    assert found.loss == pytest.approx(expected.loss, rel=1e-12)
    scale = np.abs(expected.gradient).max(initial=0.0)
    np.testing.assert_allclose(found.gradient, expected.gradient, atol=1e-12 * scale, rtol=1e-11)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    n=st.one_of(st.integers(0, 700), st.just(5001)),
    widths=st.lists(st.integers(1, 20), min_size=1, max_size=5),
    loss=st.sampled_from(CLASS_LOSSES + NUMBER_LOSSES),
    dtype=st.sampled_from([np.float32, np.float64]),
    order=st.sampled_from("CF"),
    is_weighted=st.booleans(),
    seed=st.integers(0, 10**6),
)
def test_column_blocks_have_the_sums_of_whole_rows(
    n, widths, loss, dtype, order, is_weighted, seed
):
    X, target, weight, request = make_block(n, sum(widths), loss, dtype, seed)
    weight = weight if is_weighted else None
    found = ask_for_sums(
        request, split(np.asarray(X, order=order), chunk_edges(widths)), target, weight
    )
    assert_same_sums(found, reference_statistics(request, X, target, weight))


@pytest.mark.slow
def test_results_do_not_depend_on_the_memory_layout_of_a_column_block():
    X, target, _, request = make_block(3000, 13, LogisticLoss(), np.float32)
    expected = ask_for_sums(request, ColumnBlocks((X[:, :6], X[:, 6:])), target, None)
    for other in (
        unaligned(X),
        np.asfortranarray(X),
        X.astype(">f4"),
        np.repeat(X, 2, axis=0)[::2],
    ):
        for blocks in ((X[:, :6], other[:, 6:]), (other[:, :6], X[:, 6:])):
            found = ask_for_sums(request, ColumnBlocks(blocks), target, None)
            assert same_bits(found, expected)


def test_a_subsample_is_the_same_for_column_blocks_and_whole_rows():
    X, target, weight, request = make_block(4000, 9, PoissonLoss())
    request = Request(request.loss, request.theta, request.center, 1, share=0.07)
    whole = block_statistics(request, X, target, weight)
    assert_same_sums(ask_for_sums(request, split(X, (0, 4, 9)), target, weight), whole)


@pytest.mark.slow
def test_sparse_categorical_and_dense_column_blocks_can_be_mixed():
    rng = np.random.default_rng(4)
    n = 2500
    sparse = scipy.sparse.random_array((n, 12), density=0.2, rng=rng, format="csr")
    codes = rng.integers(-1, 4, (n, 2)).astype(np.int32)
    categories = CategoricalBlock(rng.normal(size=(n, 2)), codes, (4, 4))
    dense = rng.normal(size=(n, 3)).astype(np.float32)
    X = np.hstack([sparse.toarray(), categories.toarray(), dense])
    _, target, _, request = make_block(n, X.shape[1], LogisticLoss())
    whole = block_statistics(request, X, target, None)
    found = ask_for_sums(request, ColumnBlocks((sparse, categories, dense)), target, None)
    assert found.loss == pytest.approx(whole.loss, rel=1e-12)
    np.testing.assert_allclose(found.gradient, whole.gradient, atol=1e-9)


def test_each_party_is_sent_only_its_own_coefficients():
    request = make_block(10, 6, MultinomialLoss(3))[-1]
    phases = StatisticsPhases(request, (0, 2, 6))
    np.testing.assert_array_equal(phases.scores_phase(0).theta, request.theta[:, :2])
    np.testing.assert_array_equal(phases.scores_phase(1).theta, request.theta[:, 2:6])
    np.testing.assert_array_equal(phases.target_phase().intercepts, request.theta[:, 6:])


def test_a_data_summary_sends_the_column_blocks_only_the_weights():
    phases = DataSummaryPhases(TargetKind.NUMBERS, tuple("abc"), (0, 1, 3))
    y = np.arange(3.0)
    weight = np.array([1.0, 0.0, 2.0])
    survey_target = phases.target_phase()
    np.testing.assert_array_equal(survey_target(Block(0, None, y, weight), None).row_values, weight)
    assert survey_target(Block(0, None, y, None), None).row_values is None
    assert phases.sums_phase(1).feature_names == ("b", "c")


@pytest.mark.parametrize("is_weighted", [False, True])
def test_a_data_summary_of_column_blocks_is_that_of_whole_rows(is_weighted):
    rng = np.random.default_rng(6)
    X = rng.normal(size=(900, 5))
    y = rng.choice(["a", "b", "c"], 900)
    weight = rng.uniform(0.0, 2.0, 900) if is_weighted else None
    names = tuple("vwxyz")
    whole = survey_rows(TargetKind.CLASSES, names, 3, X, y, weight)
    found = survey_rows(TargetKind.CLASSES, names, 3, split(X, (0, 2, 5)), y, weight)
    for field in ("mean", "variance", "lower", "upper", "class_rows", "class_weight"):
        np.testing.assert_array_equal(getattr(found, field), getattr(whole, field), err_msg=field)
    assert (found.n_rows, found.weight) == (whole.n_rows, whole.weight)
    assert list(found.classes) == list(whole.classes)


def test_an_error_names_the_column_by_its_number_among_all_columns():
    X = np.zeros((4, 5))
    X[2, 3] = np.nan
    message = r"block 7, column 3 \('y'\), first at row 2"
    with pytest.raises(DataError, match=message):
        survey_rows(TargetKind.NUMBERS, tuple("vwxyz"), 7, split(X, (0, 2, 5)), np.zeros(4), None)
