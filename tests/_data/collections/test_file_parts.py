"""How `read_frame` splits and converts Parquet files."""

from __future__ import annotations

import shutil
from unittest.mock import patch
from zipfile import ZipFile

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from support.clusters import wait_until

import dask_dml as dml
from dask_dml.errors import IngestError


def test_partitions_are_limited_by_the_size_of_decoded_values(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._data.collections.file_parts.PART_BYTES", 250_000)
    table = pd.DataFrame({"id": ["a" * 100, "b" * 100] * 2500})
    table.to_parquet(tmp_path / "ids.parquet", row_group_size=1000)
    frame = dml.read_frame(tmp_path)
    assert frame.map_partitions(len).compute().tolist() == [2000, 2000, 1000]
    assert frame.compute().index.tolist() == table.index.tolist()


@pytest.mark.parametrize("columns", [["count", "price", "flag", "id"], ["id"], ["price"]])
def test_integers_and_booleans_with_nulls_keep_their_values(tmp_path, columns):
    table = pd.DataFrame(
        {
            "count": pd.array([1, None], "Int8"),
            "price": [0.5, 1.5],
            "flag": pd.array([None, True], "boolean"),
            "id": pd.array([2**64 - 1, None], "UInt64"),
        }
    )
    table.to_parquet(tmp_path / "nulls.parquet", row_group_size=1)
    frame = dml.read_frame(tmp_path)[columns]
    assert frame.dtypes.tolist() == table[columns].dtypes.tolist()
    pd.testing.assert_frame_equal(frame.compute(), table[columns])


def test_a_column_with_a_dot_in_its_name_may_have_nulls(tmp_path):
    pq.write_table(pa.table({"n.kids": [1, None, 3]}), tmp_path / "a.parquet")
    assert dml.read_frame(tmp_path)["n.kids"].mean().compute() == 2.0


@pytest.mark.parametrize("name", ["part.{}.parquet", "month={}/part.0.parquet"])
def test_numbered_files_come_in_dasks_order_unless_they_are_listed(tmp_path, name):
    files = [tmp_path / name.format(number) for number in range(12)]
    for number, file in enumerate(files):
        file.parent.mkdir(exist_ok=True)
        pd.DataFrame({"number": [number]}).to_parquet(file)

    def read(source):
        return dml.read_frame(source)["number"].compute().tolist()

    expected = dd.read_parquet(tmp_path)["number"].compute().tolist()
    assert read(tmp_path) == read(tmp_path / name.format("*")) == expected == [*range(12)]
    assert read(files[::-1]) == expected[::-1]


PAGES = ["-", *(f"https://shop.example/{number}/{'x' * 200}" for number in range(20))]


def make_log(kind="text", n_rows=20_000):
    pages = pa.array(np.random.default_rng(0).choice(PAGES, n_rows))
    columns = {
        "text": pages,
        "categories": pages.dictionary_encode(),
        "sorted": pages.sort(),
        "lists": pa.ListArray.from_arrays(np.arange(n_rows + 1), pages),
    }
    return pa.table({"page": columns[kind], "digit": np.arange(n_rows) % 10})


@pytest.mark.parametrize("kind", ["text", "categories", "sorted", "lists"])
@pytest.mark.parametrize("has_one_file", [True, False])
def test_one_short_string_does_not_hide_the_size_of_the_others(tmp_path, kind, has_one_file):
    group = make_log(kind, n_rows=2_000)  # This takes 450 kB.
    if has_one_file:
        pq.write_table(pa.concat_tables([group] * 10), tmp_path / "a.parquet", row_group_size=2_000)
    for number in range(0 if has_one_file else 10):
        pq.write_table(group, tmp_path / f"{number}.parquet")
    frame = dml.read_frame(tmp_path, partition_size="1 MB")
    assert frame.map_partitions(len).compute().tolist() == [4_000] * 5


@pytest.mark.parametrize("columns", [["page"], ["digit"]])
@pytest.mark.parametrize("is_typed", [False, True])
def test_csv_partitions_take_the_memory_that_was_asked_for(tmp_path, columns, is_typed):
    rows = make_log().to_pandas()[columns]
    rows.to_csv(tmp_path / "a.csv", index=False)
    dtype = rows.dtypes.to_dict() if is_typed else None
    frame = dml.read_frame(tmp_path, partition_size="100 kB", dtype=dtype)
    assert 40_000 < frame.memory_usage_per_partition(deep=True).max().compute() < 105_000
    assert len(frame) == len(rows)


@pytest.mark.parametrize("limit", ["auto", "50 kB", 0])
@pytest.mark.parametrize("name", ["a.parquet", "a.csv.gz"])
def test_a_row_group_and_a_compressed_file_are_split_too(tmp_path, monkeypatch, name, limit):
    monkeypatch.setattr("dask_dml._data.readers.csv.PART_BYTES", 1_000)
    monkeypatch.setattr("dask_dml._data.readers.csv_stream._BLOCK_BYTES", 70_000)
    rows = make_log(n_rows=3_000).to_pandas()
    (rows.to_parquet if name == "a.parquet" else rows.to_csv)(tmp_path / name, index=False)
    with dask.config.set({"dml.cache.limit": limit, "dml.cache.directory": tmp_path / "cache"}):
        frame = dml.read_frame(tmp_path / name, partition_size="100 kB")
    shutil.rmtree(tmp_path / "cache", ignore_errors=True)
    assert 40_000 < frame.memory_usage_per_partition(deep=True).max().compute() < 110_000
    pd.testing.assert_frame_equal(frame.compute(), rows, check_dtype=False)


@pytest.mark.parametrize("kind", ["categories", "lists"])
def test_the_pieces_of_a_row_group_keep_their_types_and_their_index(tmp_path, kind):
    rows = make_log(kind, n_rows=2_000).to_pandas().set_axis(pd.RangeIndex(5, 4_005, 2, name="n"))
    rows.to_parquet(tmp_path / "a.parquet")
    pieces = dml.read_frame(tmp_path, partition_size="100 kB", filters=[("digit", ">", 2)])
    whole = dml.read_frame(tmp_path, filters=[("digit", ">", 2)])
    assert pieces.npartitions > whole.npartitions
    pd.testing.assert_frame_equal(pieces.compute(), whole.compute(), check_categorical=False)


def test_a_row_group_is_decoded_once_for_all_of_its_pieces(tmp_path, monkeypatch):
    pq.write_table(make_log(n_rows=2_000), tmp_path / "a.parquet")
    monkeypatch.setattr("dask_dml._data.readers.decoded_parts.IDLE_S", 0.5)
    with dask.config.set({"dml.cache.directory": tmp_path / "cache"}):
        frame = dml.read_frame(tmp_path / "a.parquet", partition_size="100 kB")
    decode = pq.ParquetFile.iter_batches
    with patch.object(pq.ParquetFile, "iter_batches", autospec=True, side_effect=decode) as decoder:
        frame.compute()
    decoded = [name for call in decoder.call_args_list for name in call.args[-1]]
    assert sorted(decoded) == sorted(frame.columns)
    wait_until(lambda: not any((tmp_path / "cache").iterdir()), "the parts are removed")


def test_the_pieces_of_a_wide_row_group_are_cached_in_few_files(tmp_path):
    rows = pd.DataFrame(np.random.default_rng(0).random((500, 100))).add_prefix("x")
    rows.to_parquet(tmp_path / "a.parquet")
    with dask.config.set({"dml.cache.directory": tmp_path / "cache"}):
        frame = dml.read_frame(tmp_path / "a.parquet", partition_size="100 kB")
    pd.testing.assert_frame_equal(frame.compute(), rows)
    n_files = len(list((tmp_path / "cache").glob("*/*")))
    assert 1 < frame.npartitions < n_files < frame.npartitions * rows.shape[1] / 10
    some = ["x99", "x3", "x40", "x4"]
    pd.testing.assert_frame_equal(frame[some].compute(), rows[some])


def test_an_enum_is_text(tmp_path):
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"plan": ["BASIC", "GOLD"]}), path, store_schema=False)
    # Arrow cannot write this type, so both annotations are changed from STRING.
    path.write_bytes(path.read_bytes().replace(b"plan\x25\x00\x4c\x1c", b"plan\x25\x08\x4c\x4c"))
    assert pq.ParquetFile(path).schema.column(0).logical_type.type == "ENUM"
    assert dml.read_frame(path, filters=[("plan", "==", "GOLD")])["plan"].compute().tolist() == [
        "GOLD"
    ]


@pytest.mark.parametrize("size", [64, -1, "much", [10**6], float("nan")])
def test_a_bad_size_is_refused_before_any_file_is_listed(size):
    with pytest.raises(IngestError, match="partition_size must be"):
        dml.read_frame("nowhere", partition_size=size)


def test_a_file_without_rows_has_no_strings_to_measure(tmp_path):
    pq.write_table(make_log().slice(0, 0), tmp_path / "a.parquet", use_dictionary=False)
    assert dml.read_frame(tmp_path).compute().shape == (0, 2)


def test_strings_of_a_large_dictionary_are_measured_too(tmp_path):
    pages = ["-", *(f"{number:04}" + "x" * 400 for number in range(999))] * 5
    table = pa.table({"page": pages * 8})
    pq.write_table(table, tmp_path / "a.parquet", row_group_size=len(pages))
    assert dml.read_frame(tmp_path, partition_size="5 MB").npartitions == 4


def test_files_of_one_name_in_two_archives_keep_their_own_pieces(tmp_path):
    for x in (1, 2):
        with ZipFile(tmp_path / f"{x}.zip", "w") as archive:
            archive.writestr("a.parquet", pd.DataFrame({"x": [x] * 3_000}).to_parquet())
    urls = [f"zip://a.parquet::{tmp_path}/{x}.zip" for x in (1, 2)]
    table = dml.read_frame(urls, partition_size=4_000).compute()
    assert table["x"].value_counts().to_dict() == {1: 3_000, 2: 3_000}
