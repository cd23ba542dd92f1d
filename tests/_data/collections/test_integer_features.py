"""Integers stay exact in a dataset, and models treat them as they treat the same floats."""

from __future__ import annotations

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.preprocessing
from numpy.testing import assert_array_equal
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml import open_dataset, write_dataset
from dask_dml.errors import DataError

IDS = np.arange(12).reshape(6, 2) + 2**60  # no float holds these
TARGET = np.arange(6.0)
PIXELS = np.random.default_rng(0).integers(256, size=(200, 4), dtype=np.uint8)
LABELS = PIXELS[:, 0] > 127


def lazy_frame(frame):
    return dd.from_pandas(frame, npartitions=2)


each_frame = pytest.mark.parametrize("wrap", [pd.DataFrame, lazy_frame])


def assert_holds(dataset, expected):
    assert dataset.X.dtype == expected.dtype
    assert_array_equal(dataset.X.compute(), expected, strict=True)


@pytest.mark.slow(quick_cases=2, ci_cases=6)
@pytest.mark.parametrize("wrap", [np.asarray, lambda X: da.from_array(X, chunks=(4, 1))])
@pytest.mark.parametrize("dtype", ["uint8", "int32", ">i8", "uint64"])
def test_an_array_keeps_its_integers(wrap, dtype):
    native = np.dtype(dtype).newbyteorder("=")
    X = np.iinfo(native).max - np.arange(12, dtype=native).reshape(6, 2)
    dataset = write_dataset(MemoryStore(), wrap(X.astype(dtype)), TARGET, chunks=5)
    assert_holds(dataset, X)
    assert_array_equal(dataset.sample.X, X, strict=True)


@pytest.mark.slow(quick_cases=2, ci_cases=6)
@each_frame
@pytest.mark.parametrize("dtype", ["int64", "uint64", "Int64", "int64[pyarrow]"])
def test_a_frame_keeps_its_integers(wrap, dtype):
    frame = pd.DataFrame({"user": IDS[:, 0], "item": np.int8(-3)}).astype({"user": dtype})
    dataset = write_dataset(MemoryStore(), wrap(frame), TARGET, chunks=4)
    assert_holds(dataset, np.column_stack([IDS[:, 0], np.full(6, -3)]))
    assert dataset.feature_names == ["user", "item"]


def test_the_columns_of_a_parquet_file_keep_their_integers(tmp_path):
    table = pd.DataFrame(IDS, columns=["user", "item"]).assign(rating=TARGET)
    table.to_parquet(tmp_path / "ratings.parquet")
    frame = dml.read_frame(tmp_path / "ratings.parquet")
    assert_holds(write_dataset(MemoryStore(), frame[["user", "item"]], frame["rating"]), IDS)


@each_frame
@pytest.mark.parametrize(
    ("column", "expected"),
    [
        (pd.array([1, None], "Int64"), [1, np.nan]),
        (np.int32([1, -(2**31)]), [1, np.nan]),  # as R marks a missing value
        (np.uint64([1, 2**63]), [1, 2.0**63]),
        ([1, 0.5], [1, 0.5]),
        ([True, False], [1, 0]),
    ],
)
def test_a_frame_that_no_integer_type_holds_becomes_floats(wrap, column, expected):
    frame = pd.DataFrame({"a": column, "b": [-1, 2]})
    dataset = write_dataset(MemoryStore(), wrap(frame), [0, 1])
    assert_holds(dataset, np.column_stack([expected, [-1.0, 2.0]]))


def test_a_merge_may_leave_gaps_in_a_column_that_dask_calls_integer():
    orders = lazy_frame(pd.DataFrame({"key": [1, 2]}))
    merged = orders.merge(pd.DataFrame({"key": [1], "size": [7]}), how="left")
    dataset = write_dataset(MemoryStore(), merged, merged["key"])
    assert_holds(dataset, np.array([[1, 7], [2, np.nan]]))


@pytest.mark.parametrize("value", [0.5, 256])
def test_blocks_are_not_truncated_to_the_declared_dtype(tmp_path, value):
    X = da.from_delayed(dask.delayed(np.full)((6, 2), value), shape=(6, 2), dtype=np.uint8)
    with pytest.raises(DataError, match=r"X has a block of \w+64 values, but declares uint8"):
        write_dataset(tmp_path / "d.zarr", X, TARGET)
    assert list(tmp_path.iterdir()) == []


def test_appended_floats_are_not_truncated(tmp_path):
    old = write_dataset(tmp_path / "d.zarr", PIXELS, LABELS)
    new = np.full((1, 4), 0.5)
    X = da.concatenate([old.X, new])
    appended = write_dataset(tmp_path / "d.zarr", X, [*LABELS, True], overwrite=True)
    assert_holds(appended, np.vstack([PIXELS, new]))


def test_subsets_and_copies_keep_the_integers():
    dataset = write_dataset(MemoryStore(), IDS, TARGET, chunks=4)
    assert_holds(dataset[[5, 0]], IDS[[5, 0]])
    assert_holds(dataset.repartition(MemoryStore(), "hybrid", (2, 1)), IDS)


@pytest.mark.slow
def test_blocks_are_sized_for_the_floats_that_models_compute_with():
    pixels = da.zeros((50_000, 100), dtype=np.uint8)
    integers = write_dataset(MemoryStore(), pixels, pixels[:, 0])
    floats = write_dataset(MemoryStore(), pixels.astype(float), pixels[:, 0])
    assert integers.grid.shape[0] > 1
    assert integers.grid == floats.grid
    assert integers.overview() == floats.overview()


@pytest.mark.parametrize(("other", "joined"), [("int64", "int64"), ("float64", "float64")])
def test_rows_of_integers_join_those_of_other_numbers(tmp_path, other, joined):
    stores = [tmp_path / "north", tmp_path / "south"]
    wider = (PIXELS + 1000.5).astype(other)
    write_dataset(stores[0], PIXELS, LABELS)
    write_dataset(stores[1], wider, LABELS)
    assert_holds(open_dataset(stores, join="rows"), np.vstack([PIXELS, wider], dtype=joined))


@pytest.mark.slow
@pytest.mark.parametrize("join", ["id", "rows"])
def test_parties_with_integers_get_the_model_of_floats(tmp_path, join):
    def predict(dtype):
        stores = [tmp_path / dtype / "a", tmp_path / dtype / "b"]
        for store, X in zip(stores, np.hsplit(PIXELS, 2), strict=True):
            write_dataset(store, X.astype(dtype), LABELS, ids=np.arange(200))
        joined = open_dataset(stores, join=join, owners=["a", "b"])
        return dml.linear_model.Ridge().fit(joined).predict(joined).compute()

    assert_array_equal(predict("uint8"), predict("float64"), strict=True)


MODELS = {
    "ridge": dml.linear_model.Ridge,
    "k-means": lambda: dml.cluster.KMeans(3, random_state=0),
    "PCA": lambda: dml.decomposition.PCA(2),
    "naive Bayes": dml.naive_bayes.GaussianNB,
    "scaler": dml.preprocessing.MinMaxScaler,
    "polynomial": dml.preprocessing.PolynomialFeatures,
    "foreign": lambda: dml.wrappers.ParallelPostFit(
        sklearn.preprocessing.FunctionTransformer(np.square)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize(("layout", "chunks"), [("horizontal", 70), ("hybrid", (70, 3))])
def test_models_give_the_results_of_floats(name, layout, chunks):
    def apply(dtype):
        X = PIXELS.astype(dtype)
        dataset = write_dataset(MemoryStore(), X, LABELS, layout=layout, chunks=chunks)
        model = MODELS[name]().fit(dataset)
        method = model.predict if hasattr(model, "predict") else model.transform
        return np.asarray(method(dataset).compute())

    assert_array_equal(apply(np.uint8), apply(np.float64), strict=True)
