"""A store is a table for `read_frame` and `ingest`, and a group of named arrays for xarray."""

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import xarray as xr
from pandas.testing import assert_frame_equal
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.errors import IngestError, StoreExistsError

X = np.arange(12.0).reshape(6, 2)
SALES = pd.DataFrame(
    {
        "shop": ["east", "west", None] * 2,
        "day": pd.date_range("2026-01-01", periods=6),
        "price": X[:, 0],
        "units": np.arange(6),
    }
)


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    path = tmp_path_factory.mktemp("sales") / "no-suffix"
    dml.ingest(SALES, path, "units", chunks=4)
    return path


def test_read_frame_gives_the_table(store):
    for source in (store, str(store), [store], dml.open_dataset(store)):
        assert_frame_equal(dml.read_frame(source).compute(), SALES)
    assert dml.read_frame(store, dtype={"units": "float32"})["units"].dtype == np.float32


def test_read_frame_filters_a_store_like_files(store):
    filters = [("day", ">=", "2026-01-03"), ("shop", "!=", "west")]
    assert_frame_equal(dml.read_frame(store, filters=filters).compute(), SALES.iloc[[3]])
    assert dml.read_frame(store, filters=[("price", "<", 0)]).compute().empty


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"sep": ";"}, "for CSV files, and source is a dataset"),
        ({"partition_size": "1 MB"}, "Dataset.repartition"),
        ({"filters": [("cost", ">", 0)]}, "needs a column 'cost'"),
    ],
)
def test_options_for_files_are_refused(store, options, message):
    with pytest.raises(IngestError, match=message):
        dml.read_frame(store, **options)


def test_a_list_of_stores_names_the_join():
    with pytest.raises(IngestError, match="join='rows'"):
        dml.read_frame(["a.zarr", "b.zarr"])


def test_ingest_reads_a_store(store):
    copy = MemoryStore()
    assert dml.ingest(store, copy, "price", filters=[("units", "<", 2)]).target == "price"
    found = dml.ingest(store, copy, append=True).to_frame().compute()
    assert_frame_equal(found, pd.concat([SALES[:2], SALES], ignore_index=True))


def test_ingest_keeps_the_ids_and_weights_of_arrays():
    store = MemoryStore()
    dml.write_dataset(store, X, X[:, 0], ids=list("abcdef"), sample_weight=X[:, 1])
    rewritten = dml.ingest(store, store, "y", overwrite=True)
    np.testing.assert_array_equal(rewritten.X.compute(), X)
    assert rewritten.ids.compute().tolist() == list("abcdef")
    assert rewritten.sample_weight.compute().tolist() == X[:, 1].tolist()


def test_the_ids_of_a_table_do_not_become_a_feature():
    source = dml.ingest(SALES, MemoryStore(), ids="units", categorical=["price"])
    assert dml.ingest(source, MemoryStore()).categories == source.categories
    assert dml.ingest(source, MemoryStore(), "price").ids.compute().tolist() == list(range(6))
    assert dml.ingest(source, MemoryStore(), "units").ids is None


def test_xarray_opens_a_new_store_at_its_root(tmp_path):
    dml.write_dataset(tmp_path / "d.zarr", X, X[:, 0], ids=list("abcdef"), chunks=4)
    found = xr.open_zarr(tmp_path / "d.zarr", consolidated=False)
    assert found["X"].dims == ("row", "feature")
    np.testing.assert_array_equal(found["X"], X)
    assert found["y"].to_numpy().tolist() == X[:, 0].tolist()
    assert found["ids"].to_numpy().tolist() == list("abcdef")


def test_xarray_opens_all_groups_as_a_tree(store, tmp_path):
    dml.write_dataset(tmp_path / "s.zarr", scipy.sparse.csr_array(X), chunks=4, sample_rows=2)
    table, sparse = (
        xr.open_datatree(path, engine="zarr", consolidated=False)
        for path in (store, tmp_path / "s.zarr")
    )
    assert table["X/numbers"].dims == ("row", "number")
    assert table["X/codes"].to_numpy().ravel().tolist() == [1, 2, 0] * 2
    assert table["columns/0/codes"].dims == ("row",)
    assert sparse["X/indptr"].dims == ("block", "offset")


@pytest.mark.parametrize("is_replaced", [False, True])
def test_xarray_opens_the_groups_that_the_manifest_lists(tmp_path, is_replaced):
    store = tmp_path / "d.zarr"
    for _ in range(1 + is_replaced):
        dml.write_dataset(store, X[:4], ["no", "yes"] * 2, overwrite=True)
    dml.write_dataset(store, X[4:], ["yes", "yes"], append=True)

    manifest = xr.open_zarr(store, consolidated=False).attrs["dask_dml"]
    groups = [manifest.get("version"), *manifest.get("appended", [])]
    parts = [xr.open_zarr(store, group=group, consolidated=False) for group in groups]
    for part in parts:
        part["y"] = "row", np.take(part.attrs["dask_dml"]["classes"], part["y"].to_numpy())
    found = xr.concat(parts, "row")
    np.testing.assert_array_equal(found["X"], X)
    assert found["y"].to_numpy().tolist() == ["no", "yes", "no", "yes", "yes", "yes"]
    assert f"/{groups[1]}/sample" in xr.open_groups(store, engine="zarr", consolidated=False)


def test_a_variable_that_xarray_has_added_is_not_overwritten(tmp_path):
    dml.write_dataset(tmp_path / "d.zarr", X)
    xr.Dataset({"y": ("row", np.arange(6))}).to_zarr(
        tmp_path / "d.zarr", mode="a", consolidated=False
    )
    with pytest.raises(StoreExistsError, match="left alone"):
        dml.write_dataset(tmp_path / "d.zarr", X, overwrite=True)
