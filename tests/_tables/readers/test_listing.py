"""Which files make up a table, on disk and in a bucket."""

import sys

import fsspec
import pandas as pd
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

import dask_dml as dml
from dask_dml.errors import DataWarning, IngestError

IN_BOTH_FORMATS = pytest.mark.parametrize("suffix", ["parquet", "csv"])


@pytest.fixture(params=["tmp_path", pytest.param("s3", marks=pytest.mark.slow)])
def root(request):
    return f"{request.getfixturevalue(request.param)}/table"


def put(url, value):
    """Write a file of one row, as another program would: unnoticed by our filesystem's caches."""
    rows = pd.DataFrame({"x": [value]})
    with fsspec.open(url, "wb") as file:
        file.write(rows.to_csv(index=False).encode() if url.endswith("csv") else rows.to_parquet())


def read(source):
    return dml.read_frame(source)["x"].compute().tolist()


@IN_BOTH_FORMATS
def test_hidden_folders_are_skipped_unless_they_are_named(root, suffix):
    for value, folder in enumerate(["_day=1", "_temporary", "_day=1/.ipynb_checkpoints"]):
        put(f"{root}/{folder}/a.{suffix}", value)
    assert read(root) == read(f"{root}/**/*.{suffix}") == [0]
    assert read(f"{root}/_temporary") == [1]


@IN_BOTH_FORMATS
def test_each_call_lists_afresh_and_keeps_to_its_list(root, suffix):
    put(f"{root}/a.{suffix}", 1)
    frame = dml.read_frame(f"{root}/*.{suffix}")
    put(f"{root}/b.{suffix}", 2)
    assert read(f"{root}/*.{suffix}") == read(root) == [1, 2]
    assert frame["x"].compute().tolist() == [1]

    put(f"{root}/a.{suffix}", 3)  # of the same size
    with pytest.raises(IngestError, match=rf"a.{suffix} has changed"):
        frame.compute()
    assert read(root) == [3, 2]
    fsspec.url_to_fs(root)[0].rm(f"{root}/a.{suffix}")
    with pytest.raises(IngestError, match=rf"a.{suffix} has vanished"):
        frame.compute()


@pytest.mark.parametrize("values", [["1.1", "1.10"], ["1", "-"], ["NA"], [" a", "a"], [0.5, 1.5]])
def test_no_partitions_are_merged_or_taken_for_missing(tmp_path, values):
    for value in values:
        put(f"{tmp_path}/_key={value}/a.parquet", 0)
    assert set(dml.read_frame(tmp_path)["_key"].compute()) == set(values)


def test_a_link_to_a_folder_is_not_skipped_in_silence(tmp_path):
    put(f"{tmp_path}/a/rows.csv", 0)
    (tmp_path / "b").symlink_to("a")
    with pytest.warns(DataWarning, match=r"not read: \S+b\."):
        assert read(tmp_path) == [0]


def test_a_link_to_further_rows_must_be_listed(tmp_path):
    put(f"{tmp_path}/table/rows.csv", 0)
    put(f"{tmp_path}/archive/rows.csv", 1)
    (tmp_path / "table/old").symlink_to(tmp_path / "archive")
    with pytest.raises(IngestError, match=r"left out, in \S+old: ") as caught:
        read(tmp_path / "table")
    pattern = str(caught.value).split("'")[-2]
    assert read(pattern) == [0]
    assert read([pattern, tmp_path / "table/old"]) == [0, 1]


@pytest.mark.slow
def test_an_empty_object_may_mark_a_folder(s3):
    put(f"{s3}/table/a.parquet", 1)
    fsspec.filesystem("s3").pipe(f"{s3}/table", b"")
    assert read(f"{s3}/table") == [1]


@pytest.fixture
def lake(tmp_path):
    folder = tmp_path / "lake" / "orders"
    write_deltalake(
        folder, pa.table({"x": [1, 2, 3], "shop": ["7", "7", "8"]}), partition_by=["shop"]
    )
    DeltaTable(folder).create_checkpoint()
    DeltaTable(folder).delete("x = 2")
    return folder


def test_a_delta_table_is_read_at_the_version_that_was_opened(lake, root):
    def upload_new_files():
        files = fsspec.get_mapper(root)
        for name, content in fsspec.get_mapper(str(lake)).items():
            files.setdefault(name, content)

    upload_new_files()
    frame = dml.read_frame(root)
    write_deltalake(lake, pa.table({"x": [4], "shop": ["7"]}), mode="overwrite")
    upload_new_files()
    assert frame.compute().to_dict("list") == {"x": [1, 3], "shop": ["7", "8"]}
    assert read(root) == [4]


@pytest.mark.parametrize("part", ["", "orders/shop=7", "orders/*/*.parquet", "*/*/*.parquet"])
def test_the_files_of_a_delta_table_are_not_read_without_its_log(lake, part):
    put(f"{lake.parent}/archive/old/a.parquet", 0)
    assert read(lake.parent / "a*/*/*") == [0]
    with pytest.raises(IngestError, match=r"Delta format.*own folder"):
        read(lake.parent / part)


def test_a_delta_table_names_the_extra_that_it_needs(lake, monkeypatch):
    monkeypatch.setitem(sys.modules, "deltalake", None)
    with pytest.raises(IngestError, match=r"orders is a Delta table.*pip install deltalake"):
        read(lake)


def test_column_mapping_is_refused(tmp_path):
    setting = {"delta.columnMapping.mode": "name"}
    write_deltalake(tmp_path, pa.table({"x": [1]}), configuration=setting)
    with pytest.raises(IngestError, match="columnMapping"):
        read(tmp_path)


@pytest.mark.parametrize(
    ("name", "marker", "data"),
    [
        ("Iceberg", "metadata/v1.metadata.json", "data"),
        ("Hudi", ".hoodie/hoodie.properties", "a=1"),
    ],
)
def test_other_table_formats_are_refused_by_name(root, name, marker, data):
    put(f"{root}/{data}/a.parquet", 1)
    put(f"{root}/{marker}", 0)
    for source in (root, f"{root}/{data}", f"{root}/*/*.parquet"):
        with pytest.raises(IngestError, match=f"{name} format"):
            read(source)
