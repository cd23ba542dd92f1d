"""Compares what an exported model outputs for some rows with what Python predicts for them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.base import BaseEstimator

from dask_dml._data.collections.file_parts import ParquetPart
from dask_dml._data.inputs.interop import to_memory
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.readers.read_frame import are_table_files, open_for_model
from dask_dml._math.matrix.operations import as_dense
from dask_dml._tools.export.expressions import Graph
from dask_dml._tools.export.pipelines import list_columns
from dask_dml._tools.export.runtimes import Results, reread_with_duckdb
from dask_dml._utils.compat.stdlib import filtering_warnings
from dask_dml._utils.objects import join_reprs
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.metrics._nested_models import copy_for_blocks

# Runtimes differ in the last bit of functions and sums, which may tip a rounding to float32.
_RELATIVE_TOLERANCE = 1e-6
_ABSOLUTE_TOLERANCE = 1e-14


def check_export(
    pipeline: BaseEstimator, graph: Graph, X: object, run: Callable[[Graph, pd.DataFrame], Results]
) -> None:
    """Raise IncompatibleError unless ``run`` gives the pipeline's results for the rows of X."""
    parquet_files = []
    if are_table_files(X):
        opened = open_for_model(pipeline, X)
        X = opened.frame
        parts = (part for partition in opened.partitions for part in partition.parts)
        parquet_parts = (part for part in parts if isinstance(part, ParquetPart) and not part.piece)
        parquet_files = [part.file for part in parquet_parts if 0 in part.row_groups]
    rows = _load_rows(pipeline, graph, X)
    expected = _predict(pipeline, graph, rows)
    rows = rows.rename(columns=str)[graph.input_names]
    if parquet_files:
        rows = reread_with_duckdb(rows, parquet_files)
    for (method, in_python), exported in zip(expected.items(), run(graph, rows), strict=True):
        exported = exported.reshape(in_python.shape)
        if method == "predict" and graph.outputs.labels is not None:
            agrees = exported == in_python
        else:
            agrees = _are_close(exported.astype(np.float64), in_python)
        row_agrees = agrees.reshape(len(rows), -1).all(axis=1)
        differing = np.flatnonzero(~row_agrees)
        if len(differing):
            first = differing[0]
            (values,) = rows.iloc[[first]].to_dict("records")
            raise IncompatibleError(
                f"the export differs from {method} in {len(differing):,} of the {len(rows):,} rows "
                f"in check, and was not written. It gives {exported[first]} instead of "
                f"{in_python[first]} for row {first}: {values!r:.500}. Give the columns the dtypes "
                "and spellings that they had in fit, use dask_dml's scalers for float32, or "
                "predict in Python"
            )


def _load_rows(pipeline: BaseEstimator, graph: Graph, X: object) -> pd.DataFrame:
    """Return those columns of X that the pipeline was fitted on, in the same order."""
    rows = _load_table(X)
    fitted_names = list_columns(pipeline)
    has_names = any(isinstance(label, str) or str(label) in fitted_names for label in rows.columns)
    # The columns of an array are matched by position.
    if not has_names and rows.shape[1] == len(fitted_names):
        rows = rows.set_axis(fitted_names, axis=1)
    label_by_name = {str(label): label for label in rows.columns}
    if absent := [name for name in graph.input_names if name not in label_by_name]:
        raise DataError(
            f"check lacks columns that the model reads: {join_reprs(absent):.500}; pass "
            "raw rows, as for predict"
        )
    return rows[[label_by_name[name] for name in fitted_names if name in label_by_name]]


def _load_table(X: object) -> pd.DataFrame:
    """Load the argument ``check`` into memory, as a non-empty DataFrame with unique columns."""
    opened = open_rows(X, argument="check")
    opened.require_poolable("export(check=...)")
    (loaded,) = to_memory(opened.X)
    has_shape = isinstance(loaded, list) or hasattr(loaded, "ndim")
    shape: tuple[int, ...] = np.shape(loaded) if has_shape else ()
    if len(shape) != 2 or shape[:1] == (0,):
        raise DataError(
            f"check must be a table with at least one row, found {type(X).__name__} of shape "
            f"{shape}: pass a DataFrame of raw rows, such as check=X_test.head(1000)"
        )
    rows = pd.DataFrame(as_dense(loaded))
    if rows.columns.has_duplicates:
        repeated = rows.columns[rows.columns.duplicated()][0]
        raise DataError(f"check has several columns named {repeated!r}: keep one of them")
    return rows


def _predict(pipeline: BaseEstimator, graph: Graph, rows: pd.DataFrame) -> dict[str, NDArray[Any]]:
    """Return Python's result for each output of the graph, keyed by the name of the method."""
    methods = ["predict" if hasattr(pipeline, "predict") else "transform"]
    if graph.outputs.probabilities:
        methods.append("predict_proba")
    lenient = copy_for_blocks(pipeline)  # A whole column of blanks is a fair test.
    # A model that was fitted on an array is exported with the names x0, x1 and so on.
    with filtering_warnings("ignore", "X has feature names"):
        try:
            return {method: np.asarray(getattr(lenient, method)(rows)) for method in methods}
        except (TypeError, ValueError) as error:
            raise DataError(f"the model cannot predict the rows in check: {error}") from error


def _are_close(exported: NDArray[np.float64], expected: NDArray[Any]) -> NDArray[np.bool_]:
    """Compare numbers, with a tolerance relative to their own size and to the median size."""
    sizes = np.abs(expected[np.isfinite(expected)])
    typical_size = float(np.median(sizes)) if len(sizes) else 0.0
    tolerance = _RELATIVE_TOLERANCE * typical_size + _ABSOLUTE_TOLERANCE
    close = np.isclose(exported, expected, rtol=_RELATIVE_TOLERANCE, atol=tolerance, equal_nan=True)
    return np.asarray(close)
