"""The same rows give the same numbers, labels and names in every kind of container."""

from __future__ import annotations

import subprocess
import sys
import tracemalloc
from decimal import Decimal

import dask.array as da
import dask.dataframe as dd
import h5py
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
import xarray as xr
import zarr
from dask import delayed
from sklearn.base import clone
from sklearn.exceptions import DataConversionWarning
from sklearn.metrics import accuracy_score
from sklearn.model_selection import GridSearchCV, KFold, ShuffleSplit, cross_val_score
from sklearn.tree import DecisionTreeClassifier
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml import model_selection
from dask_dml._data.collections.indexing import take
from dask_dml._data.inputs.rows import open_rows
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DataError
from dask_dml.linear_model import LinearRegression, LogisticRegression, PoissonRegressor, Ridge
from dask_dml.naive_bayes import GaussianNB
from dask_dml.wrappers import ParallelPostFit

N = 60
COUNT = np.arange(N) * 7 % 11
PLAIN = pd.DataFrame(
    {"count": COUNT, "price": COUNT**2 / 4, "flag": COUNT > 5, "level": COUNT % 3 + 1.5}
)
ODD = pd.DataFrame(
    {
        "count": pd.array(COUNT, "Int64"),
        "price": pd.array(
            [Decimal(int(c) ** 2) / 4 for c in COUNT], pd.ArrowDtype(pa.decimal128(9, 2))
        ),
        "flag": PLAIN["flag"].astype("boolean"),
        "level": PLAIN["level"].astype("category"),
    }
)
LATE = pd.Series(COUNT % 4 == 1, name="late")


def of_polars(frame):
    decimal = ODD["price"].to_list()
    return pl.DataFrame({**{name: frame[name].to_list() for name in frame}, "price": decimal})


HOLDERS = {
    "pandas": lambda frame: frame,
    "objects": lambda frame: frame.astype({"count": object, "flag": object}),
    "polars": of_polars,
    "arrow": pa.Table.from_pandas,
    "dask": lambda frame: dd.from_pandas(frame, npartitions=3),
    "parquet": lambda frame: frame,
}


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("holder", HOLDERS)
def test_all_containers_have_the_same_rule_for_numbers(holder, tmp_path):
    source = HOLDERS[holder](ODD)
    expected = PLAIN.to_numpy(float)
    if holder == "parquet":
        ODD.assign(late=LATE).to_parquet(tmp_path / "a.parquet")
        found = dml.ingest(tmp_path / "a.parquet", MemoryStore(), "late")
        np.testing.assert_array_equal(found.X.compute(), expected)
        return
    written = dml.write_dataset(MemoryStore(), source, LATE)
    np.testing.assert_array_equal(written.X.compute(), expected)
    assert (written.feature_names, written.target) == (list(PLAIN), "late")
    model = Ridge().fit(source, COUNT)
    plain = Ridge().fit(PLAIN, COUNT)
    np.testing.assert_allclose(model.coef_, plain.coef_, rtol=1e-9)
    assert list(model.feature_names_in_) == list(PLAIN)
    np.testing.assert_allclose(np.asarray(model.predict(source)), plain.predict(PLAIN), rtol=1e-9)


def test_frames_of_delayed_objects_give_arrays():
    parts = [delayed(PLAIN.iloc[start : start + 20]) for start in range(0, N, 20)]
    frame = dd.from_delayed(parts, meta=PLAIN)
    model = Ridge().fit(PLAIN, COUNT)
    np.testing.assert_allclose(model.predict(frame).compute(), model.predict(PLAIN))


def test_unknown_categories_of_dask_may_be_numbers():
    levels = dd.from_pandas(PLAIN[["level"]], npartitions=2).astype("category")
    model = Ridge().fit(levels.assign(level=levels["level"].cat.as_unknown()), COUNT)
    np.testing.assert_allclose(model.coef_, Ridge().fit(PLAIN[["level"]], COUNT).coef_)


@pytest.mark.slow
@pytest.mark.parametrize("lazy", [False, True])
def test_columns_of_zeros_are_kept_sparse(lazy):
    streets = pd.get_dummies(pd.Series([f"street {c}" for c in COUNT]), sparse=True)
    frame = streets.assign(late=LATE.astype(float), floor=PLAIN["count"])
    given = dd.from_pandas(frame, npartitions=2) if lazy else frame
    X = given.drop(columns="late")
    y = given["late"]
    expected = frame.drop(columns="late").to_numpy(float)
    written = [dml.write_dataset(MemoryStore(), X, y), dml.ingest(given, MemoryStore(), "late")]
    for dataset in written:
        assert dataset.storage == "sparse"
        np.testing.assert_array_equal(dataset.X.compute().toarray(), expected)
    np.testing.assert_allclose(Ridge().fit(X, y).coef_, Ridge().fit(expected, LATE).coef_)


@pytest.mark.parametrize("holder", ["pandas", "polars", "dask"])
def test_a_missing_value_is_named_by_its_column(holder):
    frame = ODD.assign(count=pd.array([None, *COUNT[1:]], "Int64"))
    with pytest.raises(DataError, match=r"NaN in block 0, column 0 .'count'., first at row 0"):
        Ridge().fit(HOLDERS[holder](frame), COUNT)


@pytest.mark.parametrize(
    ("odd", "word"),
    [
        (["a", "b"], "text"),
        (pd.date_range("2024-01-01", periods=2, tz="UTC"), "dates"),
        (pd.to_timedelta([1, 2], "s"), "durations"),
        (pd.array([[1], [2]], pd.ArrowDtype(pa.list_(pa.int64()))), "list"),
    ],
)
@pytest.mark.parametrize("lazy", [False, True])
def test_columns_that_are_not_numeric_are_named_with_a_remedy(odd, word, lazy):
    frame = pd.DataFrame({"x": [1.0, 2.0], "odd one": odd})
    given = dd.from_pandas(frame, npartitions=1) if lazy else frame
    for call in (
        lambda X: Ridge().fit(X, [0, 1]),
        lambda X: dml.write_dataset(MemoryStore(), X, [0, 1]),
    ):
        with pytest.raises(DataError, match=rf"not numeric: 'odd one' \({word}.*encode or drop"):
            call(given)


LABELS = {
    "nullable": pd.Series(LATE, dtype="boolean"),
    "arrow": pd.Series(LATE, dtype="bool[pyarrow]"),
    "objects": pd.Series(LATE, dtype=object),
    "categories": LATE.astype("category"),
    "polars": pl.Series(LATE.to_list()),
    "list": LATE.to_list(),
}


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("kind", LABELS)
@pytest.mark.parametrize("lazy", [False, True])
def test_boolean_targets_stay_boolean(kind, lazy):
    X = PLAIN
    y = LABELS[kind]
    if lazy:
        X = dd.from_pandas(PLAIN, npartitions=2)
        if isinstance(y, pd.Series) and y.dtype != object:  # which Dask turns into text
            y = dd.from_pandas(y, npartitions=2)
    model = LogisticRegression().fit(X, y)
    assert np.asarray(model.predict(X)).dtype == bool
    assert dml.write_dataset(MemoryStore(), X, y).y.compute().dtype == bool


@pytest.mark.parametrize("lazy", [False, True])
@pytest.mark.parametrize(
    ("y", "message"),
    [
        (np.array([b"ebb", b"flow"] * 2), "y holds bytes"),
        (np.array([b"ebb", b"flow"] * 2, dtype=object), "y holds bytes"),
        (np.array(["2024-01-01", "2024-01-02"] * 2, "M8[D]"), "y holds datetime64"),
        (np.array(["a", None, "b", "a"], dtype=object), "1 missing label in block 0.* row 1"),
        (np.ma.masked_equal(["a", "", "b", "a"], ""), "1 missing label in block 0.* row 1"),
    ],
)
def test_targets_that_no_model_predicts_are_refused(y, message, lazy):
    X = np.arange(4.0)[:, None]
    given = (da.from_array(X, chunks=-1), da.from_array(y, chunks=-1)) if lazy else (X, y)
    with pytest.raises(DataError, match=message):
        LogisticRegression().fit(*given)


def test_a_column_vector_is_accepted_with_a_warning():
    X = PLAIN.to_numpy(float)
    y = LATE.to_numpy()
    expected = LogisticRegression().fit(X, y)
    for given in ((X, y[:, None]), (da.from_array(X), da.from_array(y[:, None]))):
        with pytest.warns(DataConversionWarning, match="column-vector"):
            model = LogisticRegression().fit(*given)
        np.testing.assert_array_equal(model.coef_, expected.coef_)
        assert model.score(*given) == expected.score(X, y)


def in_hdf5(X, y, folder):
    file = h5py.File(folder / "a.h5", "w")
    return file.create_dataset("X", data=X, chunks=(20, 4)), file.create_dataset("y", data=y)


def in_netcdf(X, y, folder):
    xr.Dataset({"X": (("time", "place"), X), "y": ("time", y)}).to_netcdf(folder / "a.nc")
    file = xr.open_dataset(folder / "a.nc")
    return file["X"], file["y"]


def in_memory_map(X, y, folder):
    np.save(folder / "X.npy", X.astype(np.int64))
    return np.load(folder / "X.npy", mmap_mode="r"), y


LAZY = {
    "zarr": lambda X, y, _: (zarr.array(X, chunks=(20, 4)), zarr.array(y, chunks=(20,))),
    "hdf5": in_hdf5,
    "xarray": lambda X, y, _: (xr.DataArray(da.from_array(X, chunks=(20, 4))), xr.DataArray(y)),
    "netcdf": in_netcdf,
}


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("kind", LAZY)
def test_arrays_in_stores_stay_lazy(kind, tmp_path):
    plain = PLAIN.to_numpy(float)
    X, y = LAZY[kind](plain, COUNT.astype(float), tmp_path)
    model = Ridge().fit(X, y)
    expected = Ridge().fit(plain, COUNT)
    np.testing.assert_allclose(model.coef_, expected.coef_, rtol=1e-9)
    predicted = model.predict(X)
    assert isinstance(predicted, da.Array)
    np.testing.assert_allclose(predicted.compute(), expected.predict(plain), rtol=1e-9)
    assert model.score(X, y) == pytest.approx(expected.score(plain, COUNT))


@pytest.mark.slow
@pytest.mark.parametrize("store_rows", [in_hdf5, in_netcdf, in_memory_map])
@pytest.mark.fresh_process
def test_arrays_in_files_are_read_in_pieces(store_rows, tmp_path, monkeypatch):
    # Each thread holds pieces of its own.
    monkeypatch.setattr("dask_dml._data.collections.compute.n_cores", lambda: 2)
    y = np.arange(400_000.0)
    X, y = store_rows(np.outer(y, np.ones(8)), y, tmp_path)
    pieces = open_rows(X, y).X
    assert pieces.nbytes / pieces.numblocks[0] < 2.1e6
    dml.write_dataset(tmp_path / "small.zarr", X[:9], np.arange(9))  # imports what it needs
    tracemalloc.start()
    try:
        dml.write_dataset(tmp_path / "d.zarr", X, y, chunks=(20_000, 8))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 16e6  # X has 26 MB


# -- what belongs together -----------------------------------------------------------------


def shuffled(part, has_fewer=False):
    """A source that gives other rows, or another number of them, each time."""
    rng = np.random.default_rng()
    x = rng.permutation(500) / 100 + part
    x = x[rng.random(500) < 0.5] if has_fewer else x
    return pd.DataFrame({"x": x, "y": 3 * x, "weight": 1.0 + (x > 2)})


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("has_fewer", [False, True])
def test_rows_keep_their_targets_if_the_source_changes_with_each_computation(has_fewer):
    rows = dd.from_map(shuffled, range(3), has_fewer=has_fewer, meta=shuffled(0))
    model = LinearRegression().fit(rows[["x"]], rows["y"], rows["weight"])
    assert model.coef_[0] == pytest.approx(3.0, rel=1e-6)
    assert model.score(rows[["x"]], rows["y"], rows["weight"]) == pytest.approx(1.0)
    if not has_fewer:  # which a store cannot hold: its rows are counted first
        dataset = dml.write_dataset(MemoryStore(), rows[["x"]], rows["y"], sample_weight=rows["x"])
        X, y, weight = (p.compute() for p in (dataset.X, dataset.y, dataset.sample_weight))
        np.testing.assert_allclose(y, 3 * X[:, 0])
        np.testing.assert_array_equal(weight, X[:, 0])


def test_rows_keep_their_targets_if_the_target_has_other_partitions():
    rows = dd.from_map(shuffled, range(4), meta=shuffled(0))
    X = rows[["x"]]
    y = rows["y"].repartition(npartitions=2)
    weight = rows["weight"]
    model = LinearRegression().fit(X, y, weight)
    assert model.coef_[0] == pytest.approx(3.0)
    assert model.score(X, y, weight) == pytest.approx(1.0)


def test_arrays_of_one_graph_are_computed_together():
    made = da.map_blocks(
        lambda block_info=None: np.random.default_rng().random((50, 1)) * [1.0, 2.0, 3.0],
        chunks=((50,) * 4, (3,)),
        dtype=float,
        meta=np.empty((0, 0)),
    )
    model = LinearRegression().fit(made[:, :1], made[:, 2])
    assert model.coef_[0] == pytest.approx(3.0)
    assert model.score(made[:, :1], made[:, 2]) == pytest.approx(1.0)


@pytest.mark.parametrize("has_weights", [False, True])
def test_unequal_lengths_are_refused(has_weights):
    X = da.ones((9, 2), chunks=3)
    y = da.ones(9, chunks=4)
    weight = da.ones(8, chunks=4)
    given = (X, y, weight) if has_weights else (X, weight)
    with pytest.raises(DataError, match=r"rows|samples"):
        Ridge().fit(*given)
    with pytest.raises(ValueError, match=r"rows|samples"):
        Ridge().fit(X, y).score(*given)


@pytest.mark.parametrize("dtype", ["float64", "Float64", "boolean"])
def test_missing_targets_are_counted(dtype):
    y = pd.Series(COUNT % 2).astype(dtype).mask(COUNT == 3)
    with pytest.raises(
        DataError, match=rf"NaN in {np.sum(COUNT == 3)} of {N} rows, first at row 2: leave"
    ):
        LogisticRegression().fit(PLAIN, y)


def test_a_dask_array_of_decimal_objects_can_be_the_target():
    X = da.from_array(PLAIN.to_numpy(float), chunks=(20, 4))
    y = COUNT / 4
    odd = da.from_array(np.array([Decimal(value) for value in y]), chunks=30)
    model = Ridge(alpha=9.0).fit(X, odd)
    assert model.score(X, odd) == pytest.approx(model.score(PLAIN.to_numpy(float), y))


def test_a_column_vector_is_scored_as_its_values():
    X = PLAIN.to_numpy(float)
    y = COUNT + 1.0
    model = PoissonRegressor().fit(X, y)
    assert model.score(X, y[:, None]) == pytest.approx(model.score(X, y))


def test_intervals_are_encoded_by_their_text():
    frame = PLAIN.astype(float).assign(late=LATE)
    frame["bin"] = pd.cut(COUNT, [-1, 5, 1e9], labels=None)
    dataset = dml.ingest(frame, MemoryStore(), target="late", categorical=["bin"])
    found = dataset.X[:, dataset.feature_names.index("bin=(-1.0, 5.0]")].compute()
    np.testing.assert_array_equal(found, COUNT <= 5)


def test_a_dask_frame_with_numbered_columns_is_ingested():
    frame = dd.from_pandas(pd.DataFrame(PLAIN.to_numpy(float)), npartitions=2)
    dataset = dml.ingest(frame, MemoryStore(), target="3")
    np.testing.assert_array_equal(dataset.X.compute(), PLAIN.to_numpy(float)[:, :3])


# -- scikit-learn's searches ---------------------------------------------------------------


@pytest.mark.slow
def test_scikit_learns_folds_split_every_kind_of_rows():
    X = PLAIN.astype(float)
    y = pd.Series(np.sin(COUNT) + COUNT, name="y")
    frame = dd.from_pandas(X.assign(y=y), npartitions=4)
    dataset = dml.write_dataset(MemoryStore(), X, y, chunks=(25, 4))
    kinds = {
        "dask arrays": (da.from_array(X.to_numpy(), chunks=(20, 4)), da.from_array(y.to_numpy())),
        "dask frame": (frame[list(X)], frame["y"]),
        "dataset": (dataset, None),
    }
    cv = KFold(3, shuffle=True, random_state=0)
    expected = cross_val_score(Ridge(), X, y, cv=cv)
    for kind, rows in kinds.items():
        score = model_selection.cross_val_score if kind == "dask frame" else cross_val_score
        found = score(Ridge(), *rows, cv=cv)
        np.testing.assert_allclose(found, expected, rtol=1e-7, err_msg=kind)
        y_given = dataset.y if rows[1] is None else rows[1]
        found = score(Ridge(), rows[0], y_given, cv=cv, scoring="r2")
        np.testing.assert_allclose(found, expected, rtol=1e-7, err_msg=f"{kind}, r2")
    search = GridSearchCV(Ridge(), {"alpha": [0.1, 1e6]}, cv=2).fit(dataset)
    assert search.best_params_ == {"alpha": 0.1}


@pytest.mark.slow
def test_rows_of_a_dask_frame_keep_the_order_of_a_target_in_memory():
    frame = dd.from_pandas(PLAIN.astype(float), npartitions=4)
    rows = np.random.default_rng(0).permutation(N)[:37]
    pd.testing.assert_frame_equal(take(frame, rows).compute(), PLAIN.astype(float).take(rows))
    cv = ShuffleSplit(3, test_size=0.4, random_state=0)
    expected = cross_val_score(LogisticRegression(), PLAIN.astype(float), LATE, cv=cv)
    found = model_selection.cross_val_score(LogisticRegression(), frame, np.asarray(LATE), cv=cv)
    np.testing.assert_allclose(found, expected)


@pytest.mark.slow
def test_scorers_take_predictions_for_a_dask_frame():
    frame = dd.from_pandas(PLAIN.astype(float).assign(late=LATE), npartitions=4)
    X = frame[list(PLAIN)]
    y = frame["late"]
    model = LogisticRegression()
    expected = cross_val_score(model, PLAIN.astype(float), LATE, cv=3, scoring="f1")
    found = model_selection.cross_val_score(model, X, y, cv=3, scoring="f1", error_score="raise")
    np.testing.assert_allclose(found, expected)
    assert accuracy_score(LATE, model.fit(X, y).predict(X)) == model.score(X, y)


@pytest.mark.parametrize(
    "model",
    [
        LogisticRegression(),
        GaussianNB(),
        HistGradientBoostingClassifier(max_iter=2),
        ParallelPostFit(DecisionTreeClassifier()),
    ],
    ids=lambda model: type(model).__name__,
)
def test_predicted_text_labels_can_be_written_to_parquet(model, tmp_path):
    X = PLAIN.astype(float)
    model = clone(model).fit(X, np.where(LATE, "late", "on time").astype(object))
    frame = dd.from_pandas(X, npartitions=2)
    frame.assign(predicted=model.predict(frame)).to_parquet(tmp_path)
    assert pd.read_parquet(tmp_path)["predicted"].tolist() == model.predict(X).tolist()


@pytest.mark.slow
def test_workers_start_without_importing_frames():
    """Importing dask.dataframe takes long, so workers do not import it at start-up."""
    program = """
import importlib, sys
from dask_dml._utils.packing import FIRST_IMPORTED
for name in FIRST_IMPORTED:
    importlib.import_module(name)
assert "dask.dataframe" not in sys.modules
from dask_dml.linear_model import Ridge
import dask.dataframe
assert not [each for each in sys.meta_path if "dask_dml" in type(each).__module__]
"""
    subprocess.run([sys.executable, "-c", program], check=True)
