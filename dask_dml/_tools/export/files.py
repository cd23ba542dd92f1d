"""`export`, which chooses the format and writes the file."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial
from pathlib import PurePath

from sklearn.base import BaseEstimator

from dask_dml._tools.export.check import check_export
from dask_dml._tools.export.dialects import DIALECTS
from dask_dml._tools.export.expressions import Graph
from dask_dml._tools.export.pipelines import translate_pipeline
from dask_dml._tools.export.runtimes import Connection, run_onnx, run_sql
from dask_dml._tools.export.to_onnx import to_onnx
from dask_dml._tools.export.to_sql import to_sql
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml._utils.objects import join_reprs
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.pipelines import iter_steps
from dask_dml.errors import IncompatibleError


@ordering_catchers
def export(
    pipeline: BaseEstimator,
    path: str | os.PathLike[str],
    *,
    dialect: str | None = None,
    table: str | Sequence[str] | None = None,
    keep: Sequence[str] = (),
    check: object = None,
    connection: Connection | str | None = None,
) -> None:
    """Write a fitted pipeline, from raw columns to predictions, as an ONNX graph or an SQL query.

    Parameters
    ----------
    pipeline : estimator, pipeline or search
        It may have a `TableVectorizer`, scalers, `SimpleImputer`, `OneHotEncoder`,
        `OrdinalEncoder`, `TargetEncoder` and `PCA`, also in a `ColumnTransformer`. The last step is
        a linear model, boosted trees, a forest, `KMeans` or `PCA`. The models of `dask_dml.privacy`
        are exported by themselves. The model or the pipeline may be inside scikit-learn's
        `CalibratedClassifierCV`, `FixedThresholdClassifier`, `TunedThresholdClassifierCV` or
        `TransformedTargetRegressor`.
    path : str or Path
        A path or URL that ends in ``.onnx`` or ``.sql``. An existing file is replaced once the new
        one is complete.
    dialect : {"duckdb", "postgresql", "sqlite"}
        For SQL, the database.
    table : str or sequence of str
        For SQL, the table or view with the raw columns, such as ``"orders"`` or ``"shop.orders"``.
        If a name contains a dot, pass the parts as a tuple.
    keep : sequence of str
        For SQL, the columns to copy to the result, such as the primary key.
    check : DataFrame, array of shape (n, p), or the path of table files, optional
        Raw rows on which the export is run before it is written, in ONNX Runtime or in the database
        of ``dialect``. Labels must equal those of `predict`, and numbers and probabilities must
        agree to 1e-6 of their size. The rows are loaded into memory, and other columns are ignored.
        If DuckDB is installed, it reads Parquet files for the export, independently of our reader.
    connection : psycopg connection or str, optional
        The PostgreSQL server on which to run ``check``, or its URL. Nothing is written to it.

    Raises
    ------
    IncompatibleError
        If a step or a column cannot be reproduced exactly, if the model is too large for the
        database, if the arguments do not suit the format, or if the export fails its ``check``.
    DataError
        If ``check`` lacks columns, or has rows that the model cannot predict.
    sklearn.exceptions.NotFittedError
        If a step is not fitted.
    ModuleNotFoundError
        If the extra ``onnx`` is not installed for ONNX, or the extra ``sql`` for a ``check`` in
        PostgreSQL.

    Notes
    -----
    The ONNX graph has one input of shape (n,) for each column that the pipeline uses, named after
    it. Numbers and booleans are float64, with NaN for missing values. Times are float64 seconds
    since 1970, in UTC if they had a time zone. Categories are strings, with "" for missing values.

    Both formats output ``prediction``. Classifiers with `predict_proba` add ``probabilities`` of
    shape (n, K) in ONNX, and a column ``probability_<class>`` for each class in SQL. For PCA or
    several targets, ``prediction`` has shape (n, k), and SQL has ``prediction_0`` and so on.

    A row that `predict` refuses gives NULL or NaN, but makes an ONNX graph of labels fail.

    Examples
    --------
    >>> import pathlib, sqlite3, tempfile
    >>> import pandas as pd
    >>> from sklearn.pipeline import make_pipeline
    >>> import dask_dml as dml
    >>> from dask_dml.linear_model import LogisticRegression
    >>> from dask_dml.preprocessing import TableVectorizer
    >>> orders = pd.DataFrame({"country": ["NL", "DE"] * 10})
    >>> model = make_pipeline(TableVectorizer(), LogisticRegression()).fit(orders, [0, 1] * 10)
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     path = pathlib.Path(folder, "model.sql")
    ...     dml.export(model, path, dialect="sqlite", table="orders", check=orders)
    ...     query = path.read_text(encoding="utf-8")
    >>> database = sqlite3.connect(":memory:")
    >>> _ = orders.head(2).to_sql("orders", database)
    >>> pd.read_sql(query, database).round(2)
       prediction  probability_0  probability_1
    0           0           0.84           0.16
    1           1           0.16           0.84
    >>> database.close()
    """
    # Imported here because zarr is slow to import.
    from dask_dml._data.zarr.commit import atomic_path
    from dask_dml._data.zarr.overwrite import check_output_file

    suffix = PurePath(os.fspath(path)).suffix.lower()
    if suffix not in (".onnx", ".sql"):
        raise IncompatibleError(f"path must end in .onnx or .sql, found {without_secrets(path)!r}")
    _check_connection(connection, is_needed=dialect == "postgresql" and check is not None)
    check_output_file(path)
    committing = atomic_path(path)  # It notes what is there now.
    graph = translate_pipeline(pipeline)
    if suffix == ".sql":
        content = _make_query(pipeline, graph, dialect=dialect, table=table, keep=keep).encode()
        run = partial(run_sql, str(dialect), connection)
    elif dialect is not None or table is not None or len(keep):
        raise IncompatibleError("dialect, table and keep are for SQL: leave them out for ONNX")
    else:
        content = to_onnx(graph)
        run = partial(run_onnx, content)
    if check is not None:
        check_export(pipeline, graph, check, run)
    with committing as temporary:
        temporary.write_bytes(content)


def _check_connection(connection: object, is_needed: bool) -> None:
    if is_needed:
        is_usable = isinstance(connection, str) or hasattr(connection, "cursor")
        if not is_usable:
            found = None if connection is None else type(connection).__name__
            raise IncompatibleError(
                "check runs on a PostgreSQL server for this dialect, so connection must be a "
                f"psycopg connection or a URL like 'postgresql://user@host/database', found {found}"
            )
    elif connection is not None:
        raise IncompatibleError(
            "connection is used only with dialect='postgresql' and check=rows: leave it out"
        )


def _make_query(
    pipeline: BaseEstimator,
    graph: Graph,
    dialect: str | None,
    table: str | Sequence[str] | None,
    keep: Sequence[str],
) -> str:
    """Validate the SQL arguments of `export`, and return the query."""
    if not (isinstance(dialect, str) and dialect in DIALECTS):
        raise IncompatibleError(
            f"dialect must be one of {join_reprs(DIALECTS)} for SQL, found {dialect!r}"
        )
    table_parts = table.split(".") if isinstance(table, str) else table
    if not (table_parts and all(isinstance(part, str) and part for part in table_parts)):
        raise IncompatibleError(
            f"table must name the table with the raw columns for SQL, found {table!r}: pass "
            "table='orders', for example"
        )
    kept_columns = [keep] if isinstance(keep, str) else list(map(str, keep))
    try:
        return to_sql(graph, DIALECTS[dialect], table_parts, kept_columns)
    except IncompatibleError as error:
        *_, model = iter_steps(pipeline)
        message = f"{type(model).__name__} cannot be exported to {dialect}: {error}"
        raise IncompatibleError(message) from None
