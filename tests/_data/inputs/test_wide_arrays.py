"""Arrays with many columns, or in column chunks, need bounded memory."""

import re
import tracemalloc

import dask
import dask.array as da
import numpy as np
import pytest
import scipy.sparse
import sklearn.linear_model
from sklearn.base import clone
from sklearn.exceptions import ConvergenceWarning

from dask_dml import linear_model, preprocessing
from dask_dml._data.collections.compute import Worker
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA, TruncatedSVD
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.naive_bayes import GaussianNB, MultinomialNB
from dask_dml.wrappers import ParallelPostFit

X = np.random.default_rng(0).random((40, 12))
Y = np.arange(40) % 3
CHUNKS = (25, 0, 15), (2, 0, 1, 4, 3, 2)
SUMS = [
    (PCA(3, whiten=True), "transform"),
    (PCA(3), "score_samples"),
    (TruncatedSVD(3), "transform"),
    (KMeans(3), "predict"),
    (KMeans(3), "transform"),
    (KMeans(3), "score"),
    (GaussianNB(), "predict_proba"),
    (MultinomialNB(), "predict"),
    (linear_model.Ridge(), "predict"),
]


@pytest.fixture
def tiny_memory(monkeypatch):
    """Shrink all sizes, so that the rows of X are too large to be joined."""
    workers = [Worker("a worker", n_threads=1, memory=MemoryBudget(2_000))]
    monkeypatch.setattr("dask_dml._data.collections.dask_arrays.current_workers", lambda: workers)
    monkeypatch.setattr("dask_dml._data.collections.dask_arrays.BLOCK_BYTES", 1_000)
    monkeypatch.setattr("dask_dml.preprocessing._input.BLOCK_BYTES", 1_000)
    monkeypatch.setattr("dask_dml._data.collections.column_sums._TASK_BYTES", 1)
    monkeypatch.setattr("dask_dml._data.collections.chunking.PART_BYTES", 400)


@pytest.mark.slow(quick_cases=3, ci_cases=6)
@pytest.mark.parametrize(("model", "name"), SUMS, ids=str)
def test_column_chunks_give_the_result_of_whole_rows(model, name, tiny_memory):
    method = getattr(clone(model).fit(X, Y), name)
    dense = da.from_array(X, CHUNKS)
    of_unknown_length = dense[dense[:, 0] >= 0.0]
    sparse = da.from_array(X, (25, 5)).map_blocks(scipy.sparse.csr_matrix)
    for lazy in (dense, of_unknown_length, sparse):
        np.testing.assert_allclose(dask.compute(method(lazy))[0], method(X), strict=True)
    with pytest.raises(DataError, match="'x8'"):
        dask.compute(method(da.where(np.arange(12) == 8, np.nan, dense)))


@pytest.mark.parametrize("weight", [Y, da.from_array(Y, 7), 2.0])
def test_the_inertia_of_column_chunks_is_weighted(weight):
    model = KMeans(3).fit(X)
    expected = model.score(X, sample_weight=np.asarray(weight))
    assert model.score(da.from_array(X, CHUNKS), sample_weight=weight) == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.fresh_process
def test_contributions_that_are_as_large_as_their_chunks_do_not_pile_up():
    field = da.ones((20_000, 1_600), chunks=(-1, 8))
    model = PCA(8).fit(np.random.default_rng(0).random((20, 1_600)))
    tracemalloc.start()
    try:
        model.transform(field).compute(scheduler="synchronous")
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < field.nbytes / 4


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Skipping features", "ignore::RuntimeWarning")
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
@pytest.mark.parametrize(
    "step",
    [
        preprocessing.StandardScaler(),
        preprocessing.StandardScaler(with_std=False),
        preprocessing.MinMaxScaler(),
        preprocessing.RobustScaler(),
        preprocessing.QuantileTransformer(n_quantiles=5),
        *(SimpleImputer(strategy=name) for name in ("mean", "median", "most_frequent")),
        SimpleImputer(strategy="constant", keep_empty_features=True),
    ],
    ids=str,
)
def test_columnwise_transformers_do_not_join_rows(step, dtype, tiny_memory):
    values = X.astype(dtype)
    values[:, [0, 1, 4]] = values[3, 8] = np.nan
    fitted = clone(step)
    result = fitted.fit_transform(da.from_array(values, CHUNKS))
    expected = clone(step).fit_transform(values)
    assert result.shape == expected.shape
    np.testing.assert_allclose(result.compute(), expected, atol=1e-5, strict=True)
    np.testing.assert_allclose(fitted.transform(values), expected, atol=1e-5)
    if not isinstance(step, SimpleImputer):
        np.testing.assert_allclose(fitted.inverse_transform(result).compute(), values, atol=1e-5)
    with pytest.raises(ValueError, match="X has 11 features"):
        fitted.transform(da.from_array(values[:, 1:], (-1, 2)))


@pytest.mark.parametrize(
    ("model", "name"),
    [
        pytest.param(HistGradientBoostingRegressor(max_iter=1), "predict", marks=pytest.mark.slow),
        (ParallelPostFit(sklearn.linear_model.Ridge()), "predict"),
        (preprocessing.PolynomialFeatures(), "transform"),
    ],
)
def test_rows_that_do_not_fit_are_refused_with_advice_that_works(model, name, tiny_memory):
    method = getattr(clone(model).fit(X, Y), name)
    lazy = da.from_array(X, (-1, 2))
    with pytest.raises(IncompatibleError, match="whole rows") as caught:
        method(lazy)
    n_rows = int(re.search(r"rechunk\(\((\d+), -1", str(caught.value))[1])
    np.testing.assert_allclose(method(lazy.rechunk((n_rows, -1))).compute(), method(X))


@pytest.fixture
def field(monkeypatch):
    """Features whose Hessian does not fit in memory, and a target."""
    monkeypatch.setattr("dask_dml._call.runtime.runtime.memory_bytes", lambda: 100_000_000)
    values = np.random.default_rng(0).normal(285.0, 100.0, size=(20, 3_100))
    return values, values[:, :50].mean(axis=1)


@pytest.mark.parametrize("name", ["LinearRegression", "Ridge"])
def test_least_squares_does_without_a_hessian_that_does_not_fit(name, field):
    model = getattr(linear_model, name)().fit(*field)
    expected = getattr(sklearn.linear_model, name)().fit(*field)
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=1e-8)
    assert model.gap_ <= model.tol


def test_a_gap_that_only_a_hessian_could_bound_is_reported_as_unknown(field):
    values, target = field
    values[1] = values[0]
    with pytest.warns(ConvergenceWarning, match="gap is unknown.*stronger L2 penalty"):
        model = linear_model.LinearRegression().fit(values, target)
    np.testing.assert_allclose(model.predict(values[:2]), target[:2].mean())


@pytest.mark.parametrize(
    "model",
    [
        linear_model.HuberRegressor(),
        linear_model.QuantileRegressor(),
        linear_model.Ridge(solver="newton"),
    ],
    ids=str,
)
def test_a_solver_that_needs_such_a_hessian_refuses(model, field):
    with pytest.raises(IncompatibleError, match=r"3,101 x 3,101.*has 95.37 MiB.*PCA"):
        clone(model).fit(*field)
