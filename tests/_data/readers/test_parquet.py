"""Parquet files that differ from each other, or have types that NumPy lacks."""

import uuid
from decimal import Decimal

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import dask_dml as dml
from dask_dml._data.write_tables import write_tables
from dask_dml.errors import DataWarning, IngestError
from dask_dml.preprocessing import MinMaxScaler


def write(folder, *columns, **options):
    for number, values in enumerate(columns):
        pq.write_table(pa.table({"x": values}), folder / f"{number}.parquet", **options)
    return folder


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ([1], [0.5], [1.0, 0.5]),
        (pa.array([1], pa.int8()), [2**53 + 1, None], [1, 2**53 + 1, None]),
        ([uuid.UUID(int=7)], [None], [str(uuid.UUID(int=7)), None]),
        (pa.array([5], pa.decimal32(5, 0)), [None], [5, None]),
        ([Decimal("19.99")], np.float32([0.5]), [19.99, 0.5]),
        ([Decimal(3)], [Decimal("0.35")], [3.0, 0.35]),
        (pa.array(["a"]).dictionary_encode(), pa.array(["b"], pa.string_view()), ["a", "b"]),
        (pa.nulls(1, pa.float64()), ["a"], [None, "a"]),
        ([{"a": 1}], [{"b": 2}], [{"a": 1, "b": None}, {"a": None, "b": 2}]),
    ],
)
def test_a_column_may_widen_from_one_file_to_the_next(tmp_path, first, second, expected):
    values = dml.read_frame(write(tmp_path, first, second))["x"].compute()
    assert pa.array(values).to_pylist() == expected


@pytest.mark.parametrize(
    ("second", "message"),
    [
        (["a"], r"'x' .*int64 in \S+0.parquet and string in \S+1.parquet. Write"),
        ([0.5], r"'x' of \S+0.parquet is int64, and does not fit"),
    ],
)
def test_types_that_conflict_name_the_column_and_its_files(tmp_path, second, message):
    with pytest.raises(IngestError, match=message):
        dml.read_frame(write(tmp_path, [2**53 + 1], second)).compute()


def test_a_truncated_file_among_good_ones_is_named(tmp_path):
    file = write(tmp_path, [1], [2], [3]) / "1.parquet"
    file.write_bytes(file.read_bytes()[:-20])
    with pytest.raises(IngestError, match=r"1.parquet cannot be read.*Write it again"):
        dml.read_frame(tmp_path)


@pytest.mark.parametrize("suffix", ["parquet", "csv"])
def test_columns_that_later_files_add_are_missing_before_with_one_warning(tmp_path, suffix):
    later = pd.DataFrame({"x": [1], "count": [2], "shop": ["a"]})
    for number, rows in enumerate([later[["x"]], later[["x"]], later]):
        getattr(rows, f"to_{suffix}")(tmp_path / f"{number}.{suffix}", index=False)
    with pytest.warns(DataWarning, match=r"'count' in \S+0.\w+ and 1 more.*'shop'") as caught:
        frame = dml.read_frame(tmp_path)
    assert len(caught) == 1
    assert frame["count"].fillna(0).compute().tolist() == [0, 0, 2]
    assert frame["shop"].isna().compute().tolist() == [True, True, False]


@pytest.mark.parametrize("name", [None, "id"])
def test_only_some_files_may_store_their_index(tmp_path, name):
    rows = pd.DataFrame({"x": range(8)}).rename_axis(index=name)
    rows.iloc[[0, 1, 3]].to_parquet(tmp_path / "0.parquet")
    rows[6:].to_parquet(tmp_path / "1.parquet")
    read = dml.read_frame(tmp_path).compute()
    assert read.to_dict("list") == {"x": [0, 1, 3, 6, 7]}
    assert read.index.name == name
    assert name is None or read.index.tolist() == [0, 1, 3, 6, 7]


def test_sparks_timestamps_reach_the_year_9999(tmp_path):
    times = np.array(["0001-01-01", "9999-12-31"], "M8[us]")
    write(tmp_path, times, use_deprecated_int96_timestamps=True, store_schema=False)
    np.testing.assert_array_equal(dml.read_frame(tmp_path)["x"].compute(), times)


@pytest.mark.parametrize("read", [dml.read_frame, pd.read_parquet, pl.read_parquet, pq.read_table])
def test_a_decimal_becomes_the_nearest_float_on_every_route(tmp_path, read):
    write(tmp_path, pa.array([Decimal("0.35"), Decimal("19.99")], pa.decimal128(10, 2)))
    scaler = MinMaxScaler().fit(read(tmp_path / "0.parquet"))
    assert [*scaler.data_min_, *scaler.data_max_] == [0.35, 19.99]


@pytest.mark.parametrize("value", [[2**53 + 1, None], {"a": b"\xff"}, Decimal(10**30)])
def test_a_split_writes_such_values_back_for_pandas(tmp_path, value):
    frame = dml.read_frame(write(tmp_path, [value, None]))
    write_tables({str(tmp_path / "out"): frame}, overwrite=False)
    assert pq.read_table(tmp_path / "out")["x"].to_pylist() == [value, None]
    assert len(pd.read_parquet(tmp_path / "out")) == 2


def test_uuids_of_other_writers_are_text_too(tmp_path):
    write(tmp_path, [uuid.UUID(int=7)], store_schema=False)
    assert dml.read_frame(tmp_path)["x"].compute().tolist() == [str(uuid.UUID(int=7))]


def test_dictionaries_become_the_sorted_categories_that_occur(tmp_path):
    encoded = pa.DictionaryArray.from_arrays([0, None, 2], ["z", "unused", "b"])
    values = dml.read_frame(write(tmp_path, encoded, ["m"], row_group_size=2))["x"].compute()
    assert values.cat.categories.tolist() == ["b", "m", "z"]
    assert values.cat.codes.tolist() == [2, -1, 0, 1]
