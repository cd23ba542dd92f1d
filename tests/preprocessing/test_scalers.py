"""Scalers give scikit-learn's attributes and results for dask data, which they read once."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import h5py
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
import sklearn.impute
import sklearn.preprocessing
import zarr
from scipy.sparse import csr_array
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from sklearn.utils.estimator_checks import parametrize_with_checks
from support.tables import assert_same_fit, count_reads, make_visits

import dask_dml as dml
from dask_dml import preprocessing
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import MinMaxScaler, RobustScaler, StandardScaler
from dask_dml.wrappers import Incremental

VISITS = make_visits()
NUMBERS = VISITS.drop(columns="country")


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("StandardScaler", {}),
        ("StandardScaler", {"with_mean": False}),
        ("StandardScaler", {"with_std": False}),
        ("MinMaxScaler", {"feature_range": (-1, 1), "clip": True}),
        ("RobustScaler", {"quantile_range": (10.0, 80.0), "unit_variance": True}),
    ],
)
def test_frames_and_arrays_are_scaled_as_by_scikit_learn(name, arguments):
    theirs = getattr(sklearn.preprocessing, name)(**arguments)
    expected = theirs.fit_transform(NUMBERS)
    mine = getattr(preprocessing, name)(**arguments)
    frame = dd.from_pandas(NUMBERS, npartitions=4)
    np.testing.assert_allclose(mine.fit_transform(frame).compute(), expected, atol=1e-9)
    assert_same_fit(mine, theirs)
    np.testing.assert_allclose(mine.transform(NUMBERS), expected, atol=1e-9)
    array = da.from_array(NUMBERS.to_numpy(), chunks=(700, 3))
    np.testing.assert_allclose(clone(mine).fit_transform(array).compute(), expected, atol=1e-9)


def test_single_precision_and_constant_columns_are_kept():
    frame = pd.DataFrame({"x": [0.5, 2.5, 3.0], "c": [0.1] * 3}, dtype=np.float32)
    found = StandardScaler().fit_transform(dd.from_pandas(frame, npartitions=2))
    assert {*found.dtypes} == {*found.compute().dtypes} == {np.dtype(np.float32)}
    expected = sklearn.preprocessing.StandardScaler().fit_transform(frame)
    np.testing.assert_allclose(found.compute(), expected, atol=1e-6)


def test_quantiles_of_large_data_come_from_a_sample():
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"x": rng.normal(size=200_000)})
    scaler = RobustScaler().fit(dd.from_pandas(frame, npartitions=3))
    assert scaler.center_[0] == pytest.approx(0.0, abs=0.015)  # a rank error of 0.5 %
    assert scaler.scale_[0] == pytest.approx(1.349, abs=0.04)


def test_each_step_of_a_pipeline_reads_the_data_once_to_learn():
    frame, reads = count_reads(NUMBERS)
    steps = SimpleImputer(add_indicator=True), MinMaxScaler(), StandardScaler()
    found = make_pipeline(*steps).fit_transform(frame)
    assert sorted(reads) == sorted([0, 1, 2, 3] * len(steps))
    theirs = make_pipeline(
        sklearn.impute.SimpleImputer(add_indicator=True),
        sklearn.preprocessing.MinMaxScaler(),
        sklearn.preprocessing.StandardScaler(),
    )
    np.testing.assert_allclose(found.compute(), theirs.fit_transform(NUMBERS), atol=1e-8)


def test_a_third_party_step_in_between_costs_another_pass():
    logarithm = sklearn.preprocessing.FunctionTransformer(np.log)
    frame, reads = count_reads(VISITS[["amount"]])
    found = make_pipeline(MinMaxScaler((1, 2)), logarithm, StandardScaler()).fit_transform(frame)
    assert len(reads) == 8
    assert found["amount"].mean().compute() == pytest.approx(0.0, abs=1e-9)
    assert found["amount"].std(ddof=0).compute() == pytest.approx(1.0)


def test_datasets_bring_their_target(tmp_path):
    y = (VISITS["amount"] > 20).astype(int)
    dataset = dml.write_dataset(tmp_path / "visits.zarr", VISITS[["amount", "items"]], y)
    model = make_pipeline(StandardScaler(), LogisticRegression()).fit(dataset)
    assert model[0].feature_names_in_.tolist() == ["amount", "items"]
    assert model.score(dataset) > 0.98
    assert model.score(VISITS[["amount", "items"]], y) == model.score(dataset)


def test_federated_data_are_scaled_as_pooled_data(tmp_path):
    stores = [tmp_path / name for name in ("north.zarr", "south.zarr")]
    for store in stores:
        dml.write_dataset(store, VISITS[["amount"]], VISITS["items"])
    for owners in (None, ["north", "south"]):
        scaler = StandardScaler().fit(dml.open_dataset(stores, join="rows", owners=owners))
        assert scaler.mean_ == pytest.approx(VISITS["amount"].mean())


@pytest.mark.slow
def test_pipelines_are_saved_and_searched(tmp_path):
    y = (VISITS["amount"] > 20).astype(int)
    frame = dd.from_pandas(NUMBERS.assign(y=y), npartitions=3)
    pipeline = make_pipeline(SimpleImputer(), RobustScaler(), LogisticRegression())
    grid = {"simpleimputer__strategy": ["mean", "median"], "logisticregression__C": [0.1, 1.0]}
    search = GridSearchCV(pipeline, grid, cv=2).fit(frame[[*NUMBERS]], frame["y"])
    assert search.best_score_ > 0.9
    dml.save(search.best_estimator_, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    np.testing.assert_array_equal(loaded.predict_proba(NUMBERS), search.predict_proba(NUMBERS))
    assert repr(loaded) == repr(search.best_estimator_)
    assert_same_fit(
        clone(loaded[1]).fit(NUMBERS), sklearn.preprocessing.RobustScaler().fit(NUMBERS)
    )


def test_non_numeric_columns_are_refused_before_reading():
    frame, reads = count_reads(VISITS)
    with pytest.raises(DataError, match=r"'country' \(text\)"):
        StandardScaler().fit(frame)
    assert not reads
    with pytest.raises(DataError, match=r"frame\[\['amount'\]\]"):
        StandardScaler().fit(frame["amount"])
    with pytest.raises(IncompatibleError, match="sample_weight"):
        StandardScaler().fit(frame, sample_weight=np.ones(len(VISITS)))
    with pytest.raises(ValueError, match="infinity"):
        StandardScaler().fit(dd.from_pandas(pd.DataFrame({"x": [1.0, np.inf]}), npartitions=1))
    with pytest.raises(DataError, match=r"shape \(0, 4\)"):
        StandardScaler().fit(frame[frame["amount"] < 0].drop(columns="country"))
    scaler = StandardScaler().fit(NUMBERS)
    with pytest.raises(ValueError, match="feature names"):
        scaler.transform(dd.from_pandas(NUMBERS[NUMBERS.columns[::-1]], npartitions=1))


@pytest.mark.slow(quick_cases=46)
@parametrize_with_checks([StandardScaler()])
def test_a_scaler_passes_scikit_learns_checks(estimator, check):
    check(estimator)


@pytest.mark.slow
@parametrize_with_checks([MinMaxScaler(), RobustScaler()])
def test_min_max_and_robust_scalers_pass_scikit_learns_checks(estimator, check):
    check(estimator)


def _as_zarr(values, folder):
    return zarr.array(values, chunks=(20, 2), store=folder / "a.zarr")


def _as_hdf5(values, folder):
    return h5py.File(folder / "a.h5", "w").create_dataset("a", data=values, chunks=(20, 2))


@pytest.mark.parametrize("store", [_as_zarr, _as_hdf5])
def test_arrays_of_a_store_are_scaled_lazily(store, tmp_path):
    X = np.sin(np.arange(120.0)).reshape(60, 2)
    found = StandardScaler().fit_transform(store(X, tmp_path))
    assert isinstance(found, da.Array)
    np.testing.assert_allclose(found, sklearn.preprocessing.StandardScaler().fit_transform(X))


def test_masked_values_are_missing():
    X = np.ma.masked_equal([[1.0], [2.0], [3.0], [99.0]], 99.0)
    assert StandardScaler().fit(X).mean_ == [2.0]
    assert SimpleImputer().fit_transform(X).ravel().tolist() == [1.0, 2.0, 3.0, 2.0]


@pytest.mark.filterwarnings("ignore:pandas.DataFrame with sparse columns")
@pytest.mark.parametrize("fill_value", [0.0, np.nan])
def test_sparse_columns_of_dask_frames_are_scaled_as_numbers(fill_value):
    gates = pd.DataFrame({"a": [0.0, 0.0, 1.0, 0.0], "km": [1.0, 2.0, 3.0, 4.0]})
    expected = sklearn.preprocessing.StandardScaler().fit_transform(gates)
    gates["a"] = gates["a"].astype(pd.SparseDtype(float, fill_value))
    found = StandardScaler().fit_transform(dd.from_pandas(gates, npartitions=2))
    np.testing.assert_allclose(found.compute(), expected)


def test_an_arrow_table_is_scaled_to_an_arrow_table():
    table = pa.table({"a": [1.0, 3.0], "b": [3.0, 1.0]})
    scaler = StandardScaler()
    expected = pa.table({"a": [-1.0, 1.0], "b": [1.0, -1.0]})
    assert scaler.fit_transform(table).equals(expected)
    assert scaler.transform(table).equals(expected)


def test_a_missing_weight_is_refused_with_its_row():
    weight = np.ma.masked_equal([1.0, 1.0, 5.0], 5.0)
    with pytest.raises(DataError, match=r"sample_weight contains NaN.*first at row 2"):
        StandardScaler().fit(np.ones((3, 1)), sample_weight=weight)


def test_numbers_in_arrays_of_objects_are_scaled():
    X = np.random.default_rng(0).normal(size=(40, 3))
    found = StandardScaler().fit_transform(da.from_array(X.astype(object), chunks=(9, -1)))
    np.testing.assert_allclose(
        found.compute(), sklearn.preprocessing.StandardScaler().fit_transform(X)
    )


@pytest.mark.parametrize("name", ["data", "indices", "indptr"])
def test_a_sparse_matrix_may_have_strided_arrays(name):
    dense = np.array([[1.0, 0.0], [0.0, 2.0], [4.0, 3.0]])
    X = csr_array(dense)
    setattr(X, name, getattr(X, name).repeat(2)[::2])
    scaled = StandardScaler(with_mean=False).fit_transform(X)
    np.testing.assert_allclose(scaled.toarray(), dense / dense.std(axis=0))


def test_sparse_arrays_are_refused_with_a_scaler_that_takes_them():
    X = np.random.default_rng(0).poisson(1.0, size=(40, 3)).astype(float)
    rows = da.from_array(X, chunks=(9, -1)).map_blocks(csr_array, meta=csr_array((0, 0)))
    with pytest.raises(DataError, match=r"Incremental\(sklearn.preprocessing.MaxAbsScaler\(\)\)"):
        StandardScaler().fit(rows)
    found = Incremental(sklearn.preprocessing.MaxAbsScaler()).fit(rows).transform(rows)
    np.testing.assert_allclose(found.compute().toarray(), X / X.max(axis=0))


def test_scaled_chunks_are_row_major_so_that_no_round_of_a_fit_converts_them():
    X = da.random.default_rng(0).normal(size=(20, 3), chunks=(10, 3))
    scaled = preprocessing.StandardScaler().fit_transform(X)
    assert scaled.to_delayed()[0, 0].compute().flags.c_contiguous


def test_a_polars_frame_with_nulls_is_scaled_as_its_numbers_are():
    frame = pl.DataFrame({"a": [1, None, 3, 8], "b": [0.5, 2.0, None, np.nan]})
    scaler = StandardScaler().fit(frame)
    expected = sklearn.preprocessing.StandardScaler().fit_transform(frame.to_numpy())
    assert list(scaler.feature_names_in_) == ["a", "b"]
    np.testing.assert_allclose(np.asarray(scaler.transform(frame)), expected)
