"""Fits on sparse rows: the optimum of the dense fit, in the memory of the values."""

from __future__ import annotations

import tracemalloc

import dask.array as da
import numpy as np
import pytest
import scipy.sparse
from sklearn.base import clone
from support.models import MODELS, make_data

import dask_dml as dml
from dask_dml._data.collections.chunking import BlockGrid
from dask_dml.errors import DataError
from dask_dml.linear_model import LogisticRegression

N = 600
P = 12


@pytest.fixture(autouse=True)
def never_dense(monkeypatch):
    toarray = scipy.sparse.csr_array.toarray

    def refuse_zeros(rows, *arguments, **options):
        # Columns without implicit zeros need less memory in dense form.
        assert rows.nnz == rows.shape[0] * rows.shape[1], "sparse rows were made dense"
        return toarray(rows, *arguments, **options)

    for kind in (scipy.sparse.csr_matrix, scipy.sparse.csr_array):
        monkeypatch.setattr(kind, "toarray", refuse_zeros)
        monkeypatch.setattr(kind, "todense", refuse_zeros)


@pytest.fixture
def small_blocks(monkeypatch):
    def choose(n_rows, n_columns, *_, **__):
        return BlockGrid.regular(n_rows, n_columns, 170, n_columns)

    monkeypatch.setattr("dask_dml._data.inputs.rows.choose_grid", choose)


def make_rows(target):
    """Columns of which most values are zero, and one that is far from zero everywhere."""
    dense, y, weight = make_data(target, N, P)
    dense[np.random.default_rng(1).random((N, P)) > 0.3] = 0.0
    dense[:, 3] = 100.0 + np.random.default_rng(2).normal(size=N)
    return dense, scipy.sparse.csr_array(dense), y, weight


@pytest.mark.slow
@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("fit_intercept", [True, False])
@pytest.mark.parametrize(
    "name", ["logistic", "logistic, lbfgs", "multinomial", "ridge", "poisson", "quantile"]
)
def test_coefficients_are_those_of_scikit_learn_on_dense_rows(name, fit_intercept):
    ours, theirs = (clone(m).set_params(fit_intercept=fit_intercept) for m in MODELS[name][:2])
    dense, sparse, y, weight = make_rows(MODELS[name].target)
    theirs.fit(dense, y, sample_weight=weight)
    fitted = ours.set_params(tol=1e-10).fit(sparse, y, weight)
    np.testing.assert_allclose(fitted.coef_, theirs.coef_, rtol=1e-6, atol=1e-6)
    predicted = fitted.predict(sparse)
    lazy = da.from_array(sparse, chunks=(170, P), asarray=False)
    again = clone(ours).fit(lazy, *(da.from_array(values, chunks=170) for values in (y, weight)))
    np.testing.assert_array_equal(again.coef_, fitted.coef_)
    np.testing.assert_array_equal(again.predict(lazy).compute(), predicted)


def test_float32_rows_are_summed_in_float64():
    dense, sparse, y, _ = make_rows("two")
    narrow = dense.astype(np.float32)
    expected = LogisticRegression().fit(narrow.astype(np.float64), y)
    fitted = LogisticRegression().fit(sparse.astype(np.float32), y)
    np.testing.assert_allclose(fitted.coef_, expected.coef_, rtol=1e-7)


def test_the_rows_of_the_caller_are_left_as_they_were():
    _, sparse, y, _ = make_rows("two")
    odd = sparse[:, ::-1].tocoo().tocsr()
    odd.sort_indices()
    odd.indices[: odd.indptr[1]] = odd.indices[: odd.indptr[1]][::-1].copy()
    odd.data[: odd.indptr[1]] = odd.data[: odd.indptr[1]][::-1].copy()
    odd.has_sorted_indices = False
    data = odd.data.copy()
    indices = odd.indices.copy()
    LogisticRegression().fit(odd, y)
    np.testing.assert_array_equal(odd.data, data)
    np.testing.assert_array_equal(odd.indices, indices)


@pytest.mark.usefixtures("small_blocks")
def test_a_value_that_cannot_be_fitted_is_named():
    _, sparse, y, _ = make_rows("two")
    bad = sparse.copy()
    bad.data[bad.indptr[200] + np.flatnonzero(bad.indices[bad.indptr[200] :] == 3)[0]] = np.nan
    with pytest.raises(DataError, match=r"NaN in block 1, column 3 .* row 30 of the block"):
        LogisticRegression().fit(bad, y)


@pytest.mark.slow
@pytest.mark.fresh_process
def test_wide_rows_are_fitted_in_the_memory_of_their_values():
    n = 20_000
    p = 50_000
    in_row = 20
    rng = np.random.default_rng(0)
    indices = rng.integers(0, p, n * in_row, dtype=np.int32)
    indptr = in_row * np.arange(n + 1, dtype=np.int32)
    X = scipy.sparse.csr_matrix((np.ones(n * in_row), indices, indptr), shape=(n, p))
    y = X @ rng.normal(size=p) > 0
    tracemalloc.start()
    model = LogisticRegression(solver="lbfgs", C=0.1, tol=1e-4).fit(X, y)
    score = model.score(X, y)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert score > 0.9
    assert peak_bytes < 200e6, "dense rows would have taken 8 GB"


@pytest.mark.slow
@pytest.mark.parametrize("target", ["two", "three"])
def test_a_store_of_sparse_rows_gives_the_same_model_as_the_rows(tmp_path, target):
    _, sparse, y, weight = make_rows(target)
    store = tmp_path / "rows.zarr"
    dataset = dml.write_dataset(store, sparse, y, chunks=(170, -1), sample_weight=weight)
    source = da.from_array(sparse, chunks=(170, P), asarray=False)
    plain = LogisticRegression().fit(source, da.from_array(y), da.from_array(weight))
    model = LogisticRegression().fit(store)
    np.testing.assert_array_equal(model.coef_, plain.coef_)
    np.testing.assert_array_equal(model.predict(dataset).compute(), plain.predict(sparse))
    assert model.score(dataset.X, dataset.y) == pytest.approx(plain.score(sparse, y))


@pytest.mark.slow
@pytest.mark.parametrize("form", [scipy.sparse.csc_array, scipy.sparse.coo_array])
def test_blocks_of_other_sparse_formats_are_converted_to_csr(form):
    _, sparse, y, _ = make_rows("two")
    source = da.from_array(sparse, chunks=(170, P), asarray=False)
    odd = source.map_blocks(form, meta=form((0, P)))
    y = da.from_array(y)
    plain = LogisticRegression().fit(source, y)
    model = LogisticRegression().fit(odd, y)
    np.testing.assert_array_equal(model.coef_, plain.coef_)
