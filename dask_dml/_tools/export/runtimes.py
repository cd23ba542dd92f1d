"""Runs an exported model on rows in memory: in ONNX Runtime, or in one of the databases."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any, Protocol, TypeAlias

import duckdb
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from dask_dml._data.collections.file_parts import File
from dask_dml._data.values.category_names import as_text
from dask_dml._data.values.dtypes import value_type
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.plain_values import plain_column
from dask_dml._data.values.times import read_times
from dask_dml._tools.export.dialects import DIALECTS, quote_name
from dask_dml._tools.export.expressions import Graph, InputKind
from dask_dml._tools.export.to_sql import to_sql
from dask_dml._utils.lazy_import import import_extra
from dask_dml.errors import IncompatibleError

# The predictions, followed by the probabilities if there are any.
Results: TypeAlias = list[NDArray[Any]]

_TABLE = "dml_checked_rows"
_ROW_NUMBER = "dml_row_number"
_PURPOSE = "export(check=...)"


class Cursor(Protocol):
    """The part of Python's database API that we use."""

    def execute(self, query: Any, /) -> object: ...
    def fetchall(self) -> Sequence[Any]: ...
    def close(self) -> None: ...


class Connection(Protocol):
    """A connection to PostgreSQL."""

    def cursor(self) -> Cursor: ...


def run_onnx(content: bytes, graph: Graph, rows: pd.DataFrame) -> Results:
    """Run an ONNX file, with the columns converted as the documentation of `export` says."""
    onnxruntime = import_extra("onnxruntime", "onnx", _PURPOSE)
    tensors = {name: _to_tensor(rows[name], kind) for name, kind in graph.input_columns}
    with _reporting_failure("ONNX Runtime"):
        session = onnxruntime.InferenceSession(content, providers=["CPUExecutionProvider"])
        return list(session.run(None, tensors))


def _to_tensor(column: pd.Series[Any], kind: InputKind) -> NDArray[Any]:
    if kind == "text":
        return np.array(as_text(column.astype(object)).fill_null("").to_pylist(), object)
    if kind in ("time", "instant"):
        since_1970 = read_times(column, zone=None) - np.datetime64(0, "us")
        return np.asarray(since_1970 / np.timedelta64(1, "s"))
    if column.dtype.kind in "biuf":
        return column.to_numpy(np.float64, na_value=np.nan)
    return read_floats(column)


def run_sql(
    dialect: str, connection: Connection | str | None, graph: Graph, rows: pd.DataFrame
) -> Results:
    """Run the query of a graph, with each column in the SQL type that is nearest to its dtype."""
    arrays = {name: _to_arrow(rows[name], kind) for name, kind in graph.input_columns}
    table = pa.table({_ROW_NUMBER: np.arange(len(rows))} | arrays)
    unordered = to_sql(graph, DIALECTS[dialect], table=[_TABLE], keep=[_ROW_NUMBER])
    query = f"SELECT * FROM ({unordered}) AS result ORDER BY {_ROW_NUMBER}"
    runners: dict[str, Callable[[str, pa.Table], Sequence[Any]]] = {
        "duckdb": _run_duckdb,
        "sqlite": _run_sqlite,
        "postgresql": partial(_run_postgresql, connection),
    }
    records = runners[dialect](query, table)
    cells = pd.DataFrame(records, dtype=object).to_numpy()[:, 1:]  # without the row number
    predictions, probabilities = np.hsplit(cells, [len(graph.outputs.predictions)])
    return [predictions, probabilities] if probabilities.size else [predictions]


def _to_arrow(column: pd.Series[Any], kind: InputKind) -> pa.Array:
    """Convert a column to an Arrow type that databases know, or else to text."""
    if column.isna().all():  # Its dtype is arbitrary. Text can be read as any kind but a duration.
        return pa.nulls(len(column), pa.duration("s") if kind == "duration" else pa.string())
    if isinstance(value_type(column.dtype), pd.PeriodDtype | pd.IntervalDtype):
        if kind == "text":
            return as_text(column.astype(object))
        column = plain_column(column)
    try:
        values = pa.array(column, from_pandas=True)
    except (pa.ArrowException, OverflowError, TypeError):  # such as numbers mixed with text
        return as_text(column.astype(object))
    if pa.types.is_dictionary(values.type):
        values = values.cast(values.type.value_type)
    if pa.types.is_float16(values.type):
        return values.cast(pa.float32())
    return as_text(column.astype(object)) if _name_sql_type(values.type) == "text" else values


def _name_sql_type(arrow_type: pa.DataType) -> str:
    if pa.types.is_timestamp(arrow_type):
        return "timestamptz" if arrow_type.tz else "timestamp"
    names = {
        pa.types.is_boolean: "boolean",
        pa.types.is_integer: "numeric",
        pa.types.is_decimal: "numeric",
        pa.types.is_float32: "real",
        pa.types.is_float64: "double precision",
        pa.types.is_date: "date",
        pa.types.is_duration: "interval",
    }
    return next((name for is_type, name in names.items() if is_type(arrow_type)), "text")


@contextmanager
def _reporting_failure(runtime: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # The runtimes and their drivers have no base class in common.
        reason = str(error).partition("\n")[0]
        raise IncompatibleError(
            f"{runtime} could not run the export on the rows in check: {reason:.300}"
        ) from error


def _run_duckdb(query: str, table: pa.Table) -> Sequence[Any]:
    with _reporting_failure("DuckDB"), duckdb.connect() as database:
        database.register(_TABLE, table)
        return list(database.execute(query).fetchall())


def reread_with_duckdb(rows: pd.DataFrame, files: Sequence[File]) -> pd.DataFrame:
    """Replace the values from our Parquet reader by DuckDB's, so that no mistake can cancel out."""
    with TemporaryDirectory(prefix="dml-check-") as folder:
        # For URLs, DuckDB would need an extension and credentials of its own.
        copies = {f"{folder}/{number}.parquet": file for number, file in enumerate(files)}
        for copy, file in copies.items():
            file.filesystem.get_file(file.path, copy)
        with _reporting_failure("DuckDB"), duckdb.connect() as database:
            table = pa.table(database.read_parquet(list(copies), union_by_name=True))
        if any(file.deleted_rows for file in files):
            masks = [
                copies[copy].mask_kept_rows(pq.read_metadata(copy).num_rows) for copy in copies
            ]
            table = table.filter(np.concatenate(masks))
    if len(table) != len(rows):
        raise IncompatibleError(
            f"DuckDB finds {len(table):,} rows in check, and read_frame {len(rows):,}: unless the "
            "files have just changed, please report this"
        )
    in_folders = {name for file in files for name in file.folders}
    reread = rows.copy(deep=False)
    for name in set(table.column_names).intersection(rows.columns) - in_folders:
        dtype = value_type(rows[name].dtype)
        # Parquet has no such types, so DuckDB sees only the numbers that Arrow stores for them.
        if dtype.kind != "m" and not isinstance(dtype, pd.PeriodDtype | pd.IntervalDtype):
            reread[name] = pd.arrays.ArrowExtensionArray(table[name])
    return reread


def _run_sqlite(query: str, table: pa.Table) -> Sequence[Any]:
    names = ", ".join(map(quote_name, table.column_names))
    placeholders = ", ".join("?" * table.num_columns)
    records = (list(map(_to_sqlite, row.values())) for row in table.to_pylist())
    with _reporting_failure("SQLite"), closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"CREATE TABLE {_TABLE} ({names})")
        database.executemany(f"INSERT INTO {_TABLE} VALUES ({placeholders})", records)
        return database.execute(query).fetchall()


def _to_sqlite(value: object) -> float | str | None:
    if isinstance(value, timedelta):
        return value.total_seconds()
    # SQLite's integers have 64 bits, including the sign.
    if isinstance(value, int) and value.bit_length() >= 64:
        return str(value)
    return value if isinstance(value, int | float | None) else str(value)


def _run_postgresql(
    connection: Connection | str | None, query: str, table: pa.Table
) -> Sequence[Any]:
    """Send the rows inside the query, which then needs no right to write."""
    assert connection is not None
    records = [list(map(_to_postgresql, row.values())) for row in table.to_pylist()]
    document = DIALECTS["postgresql"].quote_text(json.dumps(records))
    columns = ", ".join(
        f"(cells ->> {j})::{_name_sql_type(field.type)} AS {quote_name(field.name)}"
        for j, field in enumerate(table.schema)
    )
    # OFFSET 0 keeps PostgreSQL from inlining the casts into the query.
    source = f"SELECT {columns} FROM JSONB_ARRAY_ELEMENTS({document}) AS cells OFFSET 0"
    with _open_cursor(connection) as cursor:
        cursor.execute(f"WITH {_TABLE} AS ({source}) {query}")
        return cursor.fetchall()


def _to_postgresql(value: object) -> str | None:
    if isinstance(value, timedelta):
        return f"{value // timedelta(microseconds=1)} microseconds"
    return None if value is None else str(value)


@contextmanager
def _open_cursor(connection: Connection | str) -> Iterator[Cursor]:
    """Yield a cursor. A connection is closed afterwards only if it was opened here, from a URL."""
    with ExitStack() as stack:
        if isinstance(connection, str):
            connection = stack.enter_context(closing(_connect(connection)))
        stack.enter_context(_reporting_failure("PostgreSQL"))
        if hasattr(connection, "transaction"):  # psycopg 3 can keep the user's transaction intact.
            stack.enter_context(connection.transaction(force_rollback=True))
        yield stack.enter_context(closing(connection.cursor()))


def _connect(address: str) -> Any:
    psycopg = import_extra("psycopg", "sql", _PURPOSE)
    try:
        return psycopg.connect(address)
    except psycopg.OperationalError as error:
        raise ConnectionError(f"connection does not reach PostgreSQL: {error}") from None
    except psycopg.ProgrammingError:  # Its message may quote the password.
        raise IncompatibleError(
            "connection is malformed: write it like 'postgresql://user@host/database'"
        ) from None
