"""Which files Dask's readers read, as far as their internals tell."""

from __future__ import annotations

import dask.dataframe as dd
import pandas as pd
import pytest

from dask_dml._utils.compat.dask_readers import list_reads

TABLE = pd.DataFrame({"x": [1, 2, 3, 4], "day": [0, 0, 1, 1]})


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"filesystem": "arrow"},
        {"calculate_divisions": True},
        {"split_row_groups": 4, "aggregate_files": True},
        {"filters": [("x", ">", 0)]},
    ],
)
def test_parquet_reads_list_their_files_and_selected_columns(tmp_path, options):
    TABLE.to_parquet(tmp_path, partition_cols=["day"])
    (read,) = list_reads(dd.read_parquet(str(tmp_path), **options)["x"].simplify())
    assert {path for path, _ in read.pieces} == {p.as_posix() for p in tmp_path.glob("*/*")}
    assert read.columns == {"x"}
    assert read.is_filtered == ("filters" in options)


def test_a_filter_that_excludes_every_file_reads_nothing(tmp_path):
    TABLE.to_parquet(tmp_path, partition_cols=["day"])
    assert not [*list_reads(dd.read_parquet(tmp_path, filters=[("day", "==", 7)]))]


def test_csv_reads_tell_their_compression(tmp_path):
    path = tmp_path / "a.csv.gz"
    TABLE.to_csv(path, index=False)
    (read,) = list_reads(dd.read_csv(path, blocksize=None)["x"].simplify())
    assert read.paths == (path.as_posix(),)
    assert (read.compression, read.block_bytes, read.column_fraction) == ("gzip", None, 0.5)
