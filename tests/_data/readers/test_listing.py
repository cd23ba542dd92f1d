"""Which files make up a table, on disk and in a bucket."""

import json
import sys
from unittest.mock import patch

import dask
import fsspec
import pandas as pd
import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from support.slow_s3 import slow_bucket

import dask_dml as dml
from dask_dml.errors import DataWarning, IngestError, StoreError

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
    with pytest.warns(DataWarning, match=r"not read: \S+b/rows\.csv"):
        assert read(tmp_path) == [0]


def test_linked_folders_are_read_with_their_partitions(tmp_path):
    put(f"{tmp_path}/table/day=1/rows.csv", 1)
    put(f"{tmp_path}/archive/rows.csv", 0)
    for name in ("day=0", ".hidden"):
        (tmp_path / "table" / name).symlink_to(tmp_path / "archive")
    table = dml.read_frame(tmp_path / "table").compute()
    assert table.to_dict("list") == {"x": [0, 1], "day": [0, 1]}
    assert read(tmp_path / "table/*/*.csv") == [0, 1]
    (tmp_path / "archive/back").symlink_to(tmp_path / "table")
    with pytest.warns(DataWarning, match=r"not read: \S+back/day=1/rows\.csv"):
        assert read(tmp_path / "table") == [0, 1]


def test_a_link_into_a_hidden_folder_repeats_nothing(tmp_path):
    put(f"{tmp_path}/_raw/b/rows.csv", 1)
    (tmp_path / "b").symlink_to(tmp_path / "_raw/b")
    assert read(tmp_path) == read(tmp_path / "*/*.csv") == [1]


def test_brackets_are_wildcards_only_if_nothing_has_that_name(root):
    for value, name in enumerate(["a[1].csv", "a1.csv", "b2.csv", "[old]/c.csv", "o/c.csv"]):
        put(f"{root}/{name}", value)
    assert read(f"{root}/a[1].csv") == [0]
    assert read(f"{root}/b[12].csv") == [2]
    assert read(f"{root}/[old]") == read(f"{root}/[old]/*.csv") == [3]


def test_parquet_files_need_no_suffix(root):
    put(f"{root}/day=1/000000_0", 1)
    assert read(root) == read(f"{root}/day=1/000000_0") == [1]
    put(f"{root}/day=2/part-0.parquet", 2)
    assert read(root) == [1, 2]
    with fsspec.open(f"{root}/day=3/000000_0", "wb") as file:
        file.write(b"3\x01text")
    with pytest.raises(IngestError, match="left out, in 000000_0"):
        read(root)


def test_text_files_are_tables_if_they_are_named_or_alone(tmp_path):
    (tmp_path / "README.txt").write_text("Our stock")
    (tmp_path / "stock.txt").write_text("x\ty\n1\t2\n")
    assert read(tmp_path) == read(tmp_path / "stock.txt") == [1]


def test_a_spark_stream_has_only_the_files_that_it_has_committed(root):
    for value in range(4):
        put(f"{root}/day=1/part {value}.parquet", value)
    for name, values in {"8": [0], "9.compact": [1], "10": [3]}.items():
        entries = (json.dumps({"path": f"hdfs://a/day=1/part%20{n}.parquet"}) for n in values)
        with fsspec.open(f"{root}/_spark_metadata/{name}", "w") as log:
            log.write("\n".join(["v1", *entries]))
    assert read(root) == [1, 3]
    with pytest.raises(IngestError, match="Spark stream format"):
        read(f"{root}/day=1")
    with fsspec.open(f"{root}/_spark_metadata/12", "w") as log:
        log.write("v1")
    with pytest.raises(IngestError, match="lacks some batches"):
        read(root)


@pytest.mark.slow
@IN_BOTH_FORMATS
def test_a_throttled_bucket_is_waited_for(suffix):
    options = {"config_kwargs": {"retries": {"max_attempts": 0}}}
    with slow_bucket() as bucket, patch("s3fs.S3FileSystem.retries", 1):
        put(f"{bucket.url}/table/a.{suffix}", 1)
        failures = [True] * 3
        bucket.loses_answer = lambda line: failures and failures.pop()
        frame = dml.read_frame(f"{bucket.url}/table", storage_options=options)
        failures += [True] * 3
        assert len(frame.compute()) == 1
        assert not failures
        bucket.loses_answer = lambda line: True
        with dask.config.set({"dml.store-wait": 0.3}), pytest.raises(StoreError, match="responded"):
            dml.read_frame(f"{bucket.url}/table", storage_options=options)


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


def test_the_log_gives_the_value_of_a_partition_that_a_file_stores_too(tmp_path):
    write_deltalake(tmp_path, pa.table({"x": [5], "shop": ["Lyon"]}), partition_by=["shop"])
    (file,) = tmp_path.glob("*/*.parquet")
    pd.DataFrame({"x": [5], "shop": ["Bonn"]}).to_parquet(file)
    table = dml.read_frame(tmp_path, filters=[("shop", "==", "Lyon")]).compute()
    assert table.to_dict("list") == {"x": [5], "shop": ["Lyon"]}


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
