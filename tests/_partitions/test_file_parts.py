"""How `read_frame` splits and converts Parquet files."""

from __future__ import annotations

import dask.dataframe as dd
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import dask_dml as dml


def test_partitions_are_limited_by_the_size_of_decoded_values(tmp_path, monkeypatch):
    monkeypatch.setattr("dask_dml._partitions.file_parts.PART_BYTES", 250_000)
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
