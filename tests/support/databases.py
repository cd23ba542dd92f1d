"""Runs an exported model in ONNX Runtime, in Node, and in three databases."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import sqlite3
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import duckdb
import numpy as np
import onnx
import onnxruntime
import pandas as pd
import playwright

import dask_dml as dml
from support.pipelines import measure_difference, predict
from support.requirements import skip_unless_in_ci

EXAMPLES = Path(__file__).resolve().parents[2] / "docs" / "examples"
NODE = Path(playwright.__file__).parent / "driver" / "node"
_POSTGRESQL_TYPES = {"b": "boolean", "i": "bigint", "f": "float8", "m": "interval"}


def quote(name):
    return '"' + name.replace('"', '""') + '"'


def as_inputs(session, table):
    """Convert the columns of a table as the documentation of `export` says."""
    inputs = {}
    for each in session.get_inputs():
        column = table[each.name]
        if each.type == "tensor(string)":
            if column.dtype == "category" and column.cat.categories.dtype.kind == "i":
                column = column.astype(object)  # pandas would round long ids if one is missing.
            inputs[each.name] = column.astype("str").to_numpy(object, na_value="")
            continue
        if column.dtype == "category":
            column = column.astype(object).infer_objects()
        if column.dtype.kind == "M" or pd.api.types.infer_dtype(column.dropna()) in (
            "string",
            "date",
        ):
            times = pd.to_datetime(
                column.astype("str").str.strip(), utc=True, format="ISO8601", errors="coerce"
            )
            column = times.dt.as_unit("us") - pd.Timestamp("1970-01-01", tz="UTC")
        if column.dtype.kind == "m":
            column = column / pd.Timedelta(seconds=1)
        inputs[each.name] = column.to_numpy(np.float64, na_value=np.nan)
    return inputs


def run_onnx(model, table, folder):
    """Return the predictions, followed by the probabilities if there are any."""
    dml.export(model, folder / "model.onnx")
    session = onnxruntime.InferenceSession(folder / "model.onnx")
    return session.run(None, as_inputs(session, table))


def run_node(model, table, folder):
    """Like `run_onnx`, through the program of the deployment guide."""
    if not (EXAMPLES / "node_modules").is_dir():
        skip_unless_in_ci("onnxruntime-node is not installed: `make docs/examples/node_modules`")
    dml.export(model, folder / "model.onnx")
    inputs = as_inputs(onnxruntime.InferenceSession(folder / "model.onnx"), table)
    rows = pd.DataFrame(inputs).astype(object)
    # JSON has neither NaN nor infinity, but JavaScript reads "Infinity" as a number.
    rows = rows.replace({np.inf: "Infinity", -np.inf: "-Infinity"}).where(rows.notna(), None)
    done = subprocess.run(
        [NODE, EXAMPLES / "predict.mjs", folder / "model.onnx"],
        input=json.dumps(rows.to_dict("records")),
        capture_output=True,
        text=True,
        check=True,
    )
    results = pd.DataFrame(json.loads(re.sub('"(-?Infinity)"', r"\1", done.stdout)))
    return [np.array(results[name].tolist()) for name in results]


def write_query(model, folder, dialect, table="rows"):
    dml.export(model, folder / "model.sql", dialect=dialect, table=table, keep=["row"])
    return (folder / "model.sql").read_text(encoding="utf-8")


def split_result(result):
    """Convert the result of a query to the outputs of ONNX."""
    result = result.sort_values("row")
    prediction = result.get("prediction", result.filter(like="prediction_"))
    probabilities = result.filter(regex="^probability_").to_numpy(np.float64, na_value=np.nan)
    return [prediction.to_numpy(), *[probabilities] * bool(probabilities.size)]


def _number_rows(table):
    plain = {name: table[name].dtype.categories.dtype for name in table.select_dtypes("category")}
    plain = {name: "Int64" if dtype.kind == "i" else dtype for name, dtype in plain.items()}
    return table.astype(plain).assign(row=np.arange(len(table)))


@contextmanager
def open_duckdb(table):
    """Yield a function that runs a query on a database with the table "rows"."""
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        database.register("frame", _number_rows(table))
        database.execute("SET TimeZone = 'Asia/Tokyo'; CREATE TABLE rows AS FROM frame")
        yield lambda query: database.execute(query).df()


@contextmanager
def open_sqlite(table):
    table = _number_rows(table)
    for name in table.select_dtypes("timedelta"):
        table[name] = table[name].dt.total_seconds()
    with closing(sqlite3.connect(":memory:")) as database:
        table.to_sql("rows", database, index=False)
        yield lambda query: pd.read_sql(query, database)


@contextmanager
def open_postgresql(socket_folder, table):
    import psycopg

    def get_type(dtype):
        if dtype.kind == "M":
            return "timestamptz" if getattr(dtype, "tz", None) else "timestamp"
        return "real" if dtype == np.float32 else _POSTGRESQL_TYPES.get(dtype.kind, "text")

    def run(query):
        cursor = database.execute(query)
        return pd.DataFrame(cursor.fetchall(), columns=[each.name for each in cursor.description])

    table = _number_rows(table)
    text = io.StringIO()
    columns = ", ".join(f"{quote(name)} {get_type(dtype)}" for name, dtype in table.dtypes.items())
    table.to_csv(text, index=False, header=False, na_rep=r"\N")
    with psycopg.connect(host=socket_folder, user="postgres") as database:
        database.execute(f"SET TimeZone = 'Asia/Tokyo'; CREATE TEMPORARY TABLE rows ({columns})")
        with database.cursor().copy(r"COPY rows FROM STDIN (FORMAT csv, NULL '\N')") as copy:
            copy.write(text.getvalue())
        database.execute("ANALYZE rows")
        yield run


# Each dialect's names for some types. Text has a collation that ignores case.
TYPES = {
    "duckdb": {"text": "TEXT COLLATE NOCASE"},
    "postgresql": {"text": "text COLLATE pg_temp.nocase"},
    "sqlite": {"text": "TEXT COLLATE NOCASE", "interval": "REAL"},
}
UNUSUAL_SETTINGS = {
    "duckdb": [
        "SET TimeZone = 'America/St_Johns'",
        "SET Calendar = 'japanese'",
        "SET default_collation = 'nocase.noaccent'",
        "SET integer_division = true",
    ],
    "postgresql": [
        "SET TimeZone = 'America/St_Johns'",
        "SET DateStyle = 'German, DMY'",
        "SET IntervalStyle = 'sql_standard'",
        "SET extra_float_digits = -3",
        "SET standard_conforming_strings = off",
    ],
    "sqlite": ["PRAGMA case_sensitive_like = true", "PRAGMA reverse_unordered_selects = true"],
}


def connect(dialect, socket_folder=None):
    if dialect == "duckdb":
        return duckdb.connect(config={"autoinstall_known_extensions": False, "threads": 1})
    if dialect == "sqlite":
        return sqlite3.connect(":memory:")
    import psycopg

    return psycopg.connect(host=socket_folder, user="postgres")


def _as_cell(value, dialect):
    """Return text that the database casts to the column's type, or a value for SQLite."""
    if pd.isna(value):
        return None
    if isinstance(value, pd.Timedelta):
        seconds = value.total_seconds()
        return seconds if dialect == "sqlite" else f"{round(seconds * 1e6)} microseconds"
    return value if dialect == "sqlite" and isinstance(value, int | float) else str(value)


def run_on_typed_table(database, dialect, query, table, types, settings):
    """Store a table in columns of the given SQL types, change the settings, and run a query."""
    if dialect == "postgresql":
        options = "provider = icu, locale = 'und-u-ks-level1', deterministic = false"
        database.execute(f"CREATE COLLATION pg_temp.nocase ({options})")
    columns = [f"{quote(name)} {TYPES[dialect].get(types[name], types[name])}" for name in table]
    database.execute(f'CREATE TEMPORARY TABLE rows ("row" integer, {", ".join(columns)})')
    cells = [[_as_cell(value, dialect) for value in table[name].astype(object)] for name in table]
    records = [*zip(range(len(table)), *cells, strict=True)]
    if dialect == "duckdb":
        database.register("cells", pd.DataFrame(records, dtype=object))
        database.execute("INSERT INTO rows FROM cells")
    else:
        marks = ", ".join(["?" if dialect == "sqlite" else "%s"] * len(records[0]))
        database.cursor().executemany(f"INSERT INTO rows VALUES ({marks})", records)
    for setting in settings:
        database.execute(setting)
    cursor = database.execute(query)
    names = [each[0] for each in cursor.description]
    return split_result(pd.DataFrame(cursor.fetchall(), columns=names))


def run_everywhere(model, table, folder):
    """Yield the outputs of each runtime that needs no server."""
    yield run_onnx(model, table, folder)
    onnx.checker.check_model(folder / "model.onnx", full_check=True)
    for dialect, open_database in {"duckdb": open_duckdb, "sqlite": open_sqlite}.items():
        with open_database(table) as run:
            yield split_result(run(write_query(model, folder, dialect)))


def assert_exports_agree(model, table, folder):
    for outputs in run_everywhere(model, table, folder):
        assert measure_difference(outputs, predict(model, table)) < 1e-12


@contextmanager
def postgresql_server():
    """Run a PostgreSQL server without a TCP port, and yield the folder of its socket."""
    folders = [os.environ["PATH"], *map(str, Path("/usr/lib/postgresql").glob("*/bin"))]
    if (program := shutil.which("pg_ctl", path=os.pathsep.join(folders))) is None:
        skip_unless_in_ci("PostgreSQL is not installed: `apt install postgresql`")
    user = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    with TemporaryDirectory() as folder:

        def control(*arguments):
            command = [program, "-s", "-D", f"{folder}/data", *arguments]
            subprocess.run(command, user=user, cwd=folder, check=True)

        if user:
            shutil.chown(folder, user)
        control("initdb", "-o", "-U postgres -A trust -E UTF8 --locale=C --no-sync")
        control("start", "-l", f"{folder}/log", "-o", f"-k {folder} -h '' -F")
        try:
            yield folder
        finally:
            control("stop", "-m", "immediate")
