"""Random folders from each program that writes Parquet give the rows that were written."""

import datetime as dt
from decimal import Decimal

import dask.dataframe as dd
import duckdb
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import write_deltalake

import dask_dml as dml

COLUMNS = {
    "small": pa.array([-128, 0, 7], pa.int8()),
    "long": pa.array([2**53 + 1, -(2**62)]),
    "single": pa.array([0.1, np.inf], pa.float32()),
    "flag": pa.array([True, False]),
    "text": pa.array(["", "NA", " 007", "größe"]),
    "price": pa.array(map(Decimal, ["19.99", "-0.35", "0.70"]), pa.decimal128(10, 2)),
    "rate": pa.array(map(Decimal, ["19.99", "1e-17"]), pa.decimal128(38, 18)),
    "id": pa.array([2**53 + 1, 3], pa.decimal128(38, 0)),
    "long_id": pa.array([10**30 + 1, 3], pa.decimal128(38, 0)),
    "day": pa.array([dt.date(1, 1, 1), dt.date(9999, 12, 31)]),
    "time": pa.array([1, 253_402_214_400_000_000], pa.timestamp("us", "UTC")),
    "key": pa.array([b"\xff\0", b""]),
    "numbers": pa.array([[2**53 + 1, None], []]),
    "address": pa.array([{"zip": 1, "tags": ["a"]}, {"zip": None, "tags": []}]),
}
PARTITIONS = {
    "month": pa.array([2, 10, None]),
    "city": pa.array(["São Paulo", "a=b", "NA", "5%"]),
    "code": pa.array(["01067", "10115"]),
    "date": pa.array([dt.date(2024, 2, 29), dt.date(2024, 3, 1)]),
}


def as_pandas(table):
    return table.to_pandas(types_mapper=pd.ArrowDtype)


def write_pyarrow(table, folder, by):
    pq.write_to_dataset(table, folder, by, row_group_size=3)


def write_pandas(table, folder, by):
    as_pandas(table).iloc[[1, 0, *range(2, len(table))]].to_parquet(folder, partition_cols=by)


def write_polars(table, folder, by):
    pl.from_arrow(table).write_parquet(folder / f"from-{table['row'][0]}", partition_by=by)


def write_duckdb(table, folder, by):
    with duckdb.connect() as database:
        database.register("rows", table)
        database.sql(
            f"COPY rows TO '{folder}' (FORMAT parquet, APPEND, PARTITION_BY ({', '.join(by)}))"
        )


def write_dask(table, folder, by):
    frame = dd.from_pandas(as_pandas(table), npartitions=2)
    frame.to_parquet(folder / f"from-{table['row'][0]}", partition_on=by)


def write_delta(table, folder, by):
    write_deltalake(folder, table, partition_by=by, mode="append", schema_mode="merge")


def as_documented(value):
    if isinstance(value, Decimal):
        return int(value) if value.as_tuple().exponent == 0 else float(value)
    return dt.datetime.combine(value, dt.time()) if type(value) is dt.date else value


def draw_batch(rng, number, by):
    """Return 12 rows of some of the columns, with none, some or all of their values missing."""
    rows = np.arange(12)
    columns = {"row": 12 * number + rows}
    for name in rng.permutation(list(COLUMNS))[: rng.integers(8, len(COLUMNS))].tolist():
        is_missing = rng.random(12) < rng.choice([0, 0, 0.3, 1])
        positions = pa.array(rng.integers(len(COLUMNS[name]), size=12), mask=is_missing)
        columns[name] = COLUMNS[name].take(positions)
    return pa.table(
        columns | {name: PARTITIONS[name].take(rows % len(PARTITIONS[name])) for name in by}
    )


@pytest.mark.slow(quick_cases=1, ci_cases=6)
@pytest.mark.filterwarnings("ignore:some files lack columns")
@pytest.mark.parametrize(
    "write", [write_pyarrow, write_pandas, write_polars, write_duckdb, write_dask, write_delta]
)
@pytest.mark.parametrize(
    "seed", [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 30))]
)
def test_the_rows_are_those_that_were_written(write, seed, tmp_path):
    rng = np.random.default_rng(seed)
    by = rng.permutation(list(PARTITIONS))[: rng.integers(1, 3)].tolist()
    batches = [draw_batch(rng, number, by) for number in range(3)]
    for batch in batches:
        write(batch, tmp_path, by)
    written = pa.concat_tables(batches, promote_options="default")

    frame = dml.read_frame(tmp_path)
    rows = frame.compute().sort_values("row")
    assert rows.dtypes.to_dict() == frame.dtypes.to_dict()
    assert set(rows) == set(written.column_names)
    for name in rows:
        expected = list(map(as_documented, written[name].to_pylist()))
        assert pa.array(rows[name]).to_pylist() == expected, name
