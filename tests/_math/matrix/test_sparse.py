"""Sparse blocks have the sums of dense ones, and never become dense."""

from __future__ import annotations

import numpy as np
import pytest
import scipy.sparse
from hypothesis import given, settings
from hypothesis import strategies as st
from support.bits import same_bits, unaligned
from support.losses import reference_statistics
from support.queries import survey_rows

from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import EncodedBlock, FoldAssignment, compute_block_summary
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
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression
from dask_dml.linear_model._objective.folds import FoldAccuracy, ValidationRequest
from dask_dml.naive_bayes import GaussianNB

LOSSES = [
    LogisticLoss(),
    SquaredLoss(),
    PoissonLoss(),
    MultinomialLoss(3),
    SquaredHingeLoss(3),
    HuberLoss(-1.0, 1.5, 0.7),
]


def make_block(n, p, density=0.2, dtype="f8", seed=0, index="i4"):
    """Rows with a column that is nowhere zero and some rows that are zero elsewhere."""
    rng = np.random.default_rng(seed)
    X = rng.normal(size=(n, p)) * (rng.random((n, p)) < density)
    X[:, p // 2] = rng.uniform(1.0, 2.0, n)
    X = scipy.sparse.csr_array(X.astype(dtype))
    X.indices, X.indptr = X.indices.astype(index), X.indptr.astype(index)
    return X, rng.integers(0, 3, n).astype(np.int32), rng.uniform(0.0, 2.0, n)


def request(loss, p, order=2, with_intercept=True, center=None, seed=0):
    theta = np.random.default_rng(seed).normal(size=(loss.n_outputs, p + with_intercept))
    theta = np.pad(theta, ((0, 0), (0, int(isinstance(loss, HuberLoss)))))  # 0 for the width
    return Request(loss, 0.3 * theta, np.zeros(p) if center is None else center, order)


def target_of(loss, y):
    return y if loss.n_outputs > 1 else np.minimum(y, 1)


def assert_close(found, expected, size):
    assert found.n_rows == expected.n_rows
    np.testing.assert_allclose(found.loss, expected.loss, rtol=1e-12, atol=1e-12)
    np.testing.assert_allclose(found.gradient, expected.gradient, rtol=1e-11, atol=1e-12 * size)
    if expected.gram is None:
        assert found.gram is None
    else:
        np.testing.assert_allclose(found.gram, expected.gram, rtol=1e-11, atol=1e-12 * size)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    n=st.one_of(st.integers(0, 300), st.just(4200)),  # several sub-blocks
    p=st.integers(1, 40),
    density=st.sampled_from([0.0, 0.1, 1.0]),
    order=st.sampled_from([1, 2]),
    loss=st.sampled_from(LOSSES),
    dtype=st.sampled_from(["f4", "f8"]),
    index=st.sampled_from(["i4", "i8"]),
    weighted=st.booleans(),
    with_intercept=st.booleans(),
    centered=st.booleans(),
    seed=st.integers(0, 2**16),
)
def test_sums_are_those_of_the_dense_block(
    n, p, density, order, loss, dtype, index, weighted, with_intercept, centered, seed
):
    X, y, weight = make_block(n, p, density, dtype, seed, index)
    center = np.linspace(-1.0, 1.0, p) * centered
    asked = request(loss, p, order, with_intercept, center, seed)
    target = target_of(loss, y)
    w = weight if weighted else None
    dense = reference_statistics(asked, X.toarray(), target, w)
    assert_close(block_statistics(asked, X, target, w), dense, 100.0 * max(n, 1))


def with_parts(X, change):
    return type(X)((change(X.data), change(X.indices), change(X.indptr)), shape=X.shape)


def unsorted(X):
    return X[:, ::-1].tocoo().tocsr()[:, ::-1]


def doubled(X):
    """Each value as the sum of two equal parts."""
    parts = [np.repeat(0.5 * X.data, 2), np.repeat(X.indices, 2), 2 * X.indptr]
    return type(X)(tuple(parts), shape=X.shape)


FORMS = {
    "matrix": scipy.sparse.csr_matrix,
    "CSC": scipy.sparse.csc_array,
    "COO": scipy.sparse.coo_array,
    "not aligned": lambda X: with_parts(X, unaligned),
    "read-only": lambda X: with_parts(X, lambda v: np.frombuffer(v.tobytes(), v.dtype)),
    "64-bit indices": lambda X: make_block(700, 12, dtype=X.dtype, index="i8")[0],
    "unsorted": unsorted,
    "doubled": doubled,
}


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("form", FORMS)
def test_results_do_not_depend_on_the_form_of_the_matrix(form, dtype):
    X, y, weight = make_block(700, 12, dtype=dtype)
    asked = request(LogisticLoss(), 12, center=np.full(12, 0.3))
    plain = block_statistics(asked, X, target_of(LogisticLoss(), y), weight)
    changed = FORMS[form](X)
    before = changed.copy()
    other = block_statistics(asked, changed, target_of(LogisticLoss(), y), weight)
    assert same_bits(other, plain)
    for name in ("data", "indices") if changed.format == "csr" else ("data",):
        np.testing.assert_array_equal(getattr(changed, name), getattr(before, name))


@pytest.mark.parametrize("loss", [LogisticLoss(), MultinomialLoss(3)], ids=repr)
def test_sparse_validation_rows_are_scored_like_dense_ones(loss, monkeypatch):
    X, y, weight = make_block(700, 12)
    dense = X.toarray()
    target = target_of(loss, y)
    theta = 0.3 * np.random.default_rng(0).normal(size=(2, 4, loss.n_outputs, 13))
    asked = ValidationRequest(FoldAccuracy(), theta, np.full(12, 0.3))
    held_out = FoldAssignment(np.arange(700) % 2, weight)
    expected = asked.evaluate(EncodedBlock(dense, target, None, held_out))
    monkeypatch.setattr(scipy.sparse.csr_array, "toarray", None)
    found = asked.evaluate(EncodedBlock(X, target, None, held_out))
    np.testing.assert_allclose(found, expected, rtol=1e-12)


def test_stored_zeros_add_nothing():
    X, y, _ = make_block(300, 8)
    stored = X.copy()
    stored.data[::3] = 0.0
    without = stored.copy()
    without.eliminate_zeros()
    asked = request(MultinomialLoss(3), 8)
    found, expected = (block_statistics(asked, rows, y, None) for rows in (stored, without))
    assert same_bits(found, expected)


@pytest.mark.parametrize("loss", [LogisticLoss(), SquaredLoss()], ids=repr)
def test_a_full_column_far_from_zero_keeps_its_precision_where_it_is_centered(loss):
    X, y, _ = make_block(500, 5)
    X = X.toarray()
    X[:, 2] += 1e9
    center = np.where(np.arange(5) == 2, 1e9, 0.2)
    asked = request(loss, 5, center=center)
    near = X.copy()
    near[:, 2] -= 1e9
    exact = reference_statistics(
        request(loss, 5, center=center % 1e9), near, target_of(loss, y), None
    )
    mine = block_statistics(asked, scipy.sparse.csr_array(X), target_of(loss, y), None)
    assert_close(mine, exact, 1e3)


def test_a_column_with_one_zero_keeps_its_precision_where_it_is_centered():
    n = 400
    x = np.full(n, 1e3)
    x[7] = 0.0
    x += np.where(x, np.random.default_rng(0).normal(size=n), 0.0)
    X = np.stack([x, np.ones(n)], axis=1)
    center = np.array([x.mean(), 0.0])
    asked = request(SquaredLoss(), 2, center=center)
    y = np.random.default_rng(1).normal(size=n)
    dense = reference_statistics(asked, X, y, None)
    assert_close(block_statistics(asked, scipy.sparse.csr_array(X), y, None), dense, 1e7)


@pytest.mark.parametrize("loss", [LogisticLoss(), MultinomialLoss(3)], ids=repr)
def test_a_wide_block_never_becomes_dense(loss, monkeypatch):
    places = np.random.default_rng(0).integers(0, 200_000, 8000)
    X = scipy.sparse.csr_array((np.ones(8000), places, 20 * np.arange(401)), shape=(400, 200_000))
    y = (
        np.arange(400, dtype=np.int32) % loss.n_outputs
        if loss.n_outputs > 1
        else np.arange(400) % 2
    )

    def refused(*_arguments, **_options):
        raise AssertionError("a sparse block was made dense")

    for kind in (scipy.sparse.csr_matrix, scipy.sparse.csr_array):
        monkeypatch.setattr(kind, "toarray", refused)
        monkeypatch.setattr(kind, "todense", refused)
    names = tuple(map(str, range(X.shape[1])))
    survey = survey_rows(TargetKind.CLASSES, names, 0, X, y, None, 0.1)
    asked = request(loss, X.shape[1], order=1, center=survey.mean)
    found = block_statistics(asked, X, y, None)
    assert found.gradient.shape == (loss.n_outputs, X.shape[1] + 1)
    assert survey.sample[0].X.nnz < X.nnz
    assert survey.nbytes < 60 * X.shape[1]


@pytest.mark.parametrize(
    ("name", "place", "value", "said"),
    [
        ("indices", 3, 9, "column indices from 0 to 9, expected 0 to 3"),
        ("indices", 3, -1, "column indices from -1"),
        ("indptr", 2, 900, "row pointers that decrease"),
        ("indptr", -1, 10**6, "row pointers from 0 to 1000000"),
    ],
)
def test_a_damaged_matrix_is_refused_by_the_data_summary(name, place, value, said):
    X, y, _ = make_block(50, 4)
    getattr(X, name)[place] = value
    with pytest.raises(DataError, match=f"X of block 3 is not a valid CSR matrix: .*{said}"):
        compute_block_summary(TargetKind.CLASSES, tuple("abcd"), 3, X, y, None)


@pytest.mark.parametrize("kind", [LogisticRegression, GaussianNB])
def test_a_damaged_matrix_is_refused_by_predict(kind):
    X = scipy.sparse.csr_array(np.eye(4))
    model = kind().fit(X, [0, 1, 0, 1])
    X.indices[3] = 2**30
    with pytest.raises(DataError, match="X is not a valid CSR matrix: it has column indices"):
        model.predict(X)
