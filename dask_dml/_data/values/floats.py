"""Read a column as floats, parsing text if need be.

A pandas Series and a short list of Python values give identical results. Lists are supported
because the overhead of pandas is too high for serving single rows.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values import parse_text
from dask_dml._data.values.category_names import as_text
from dask_dml._data.values.dtypes import (
    ANY_FORM,
    NEARLY_ALL,
    NUMBER,
    R_MISSING_INTEGER,
    Column,
    kind_of,
    type_of,
)
from dask_dml._data.values.parse_text import BOOLEANS, NumberFormat
from dask_dml._data.values.plain_values import plain_column

if TYPE_CHECKING:
    # This module always imports pandas lazily, because workers import it and pandas takes 65 MB.
    import pyarrow as pa


def read_floats(column: Column, form: NumberFormat = ANY_FORM) -> NDArray[np.float64]:
    """Read a column as floats. Durations become seconds, and non-numeric values become NaN.

    ``form`` is the format of any numbers that are stored as text. By default, "." is the decimal
    separator. An ambiguous value such as "1,234" then becomes NaN, unless other values in the
    column show what the comma means.
    """
    if isinstance(column, list):
        return np.array([_read_float(value, form) for value in column], np.float64)
    import pandas as pd

    floats: NDArray[np.float64]
    series = plain_column(column)
    if isinstance(series.dtype, pd.CategoricalDtype):
        of_category = read_floats(series.cat.categories.to_series(), form)
        floats = np.append(of_category, np.nan)[series.cat.codes]  # A missing value has code -1.
    elif series.dtype.kind == "M":
        floats = np.full(len(series), np.nan)
    elif series.dtype.kind == "m":
        floats = series.dt.total_seconds().to_numpy(np.float64)
    elif series.dtype == np.dtype(object) and type_of(series) != "text":
        floats = read_floats(series.tolist(), form)
    elif kind_of(series) == NUMBER:
        floats = series.to_numpy(np.float64, na_value=np.nan)
    else:
        floats = _read_text(as_text(series), form)
    return floats


def _read_text(text: pa.Array, form: NumberFormat) -> NDArray[np.float64]:
    """Parse text as numbers in bulk. Values that fail, such as "True", are tried one by one."""
    if form == ANY_FORM:
        detected = parse_text.infer_number_format(parse_text.summarize_text(text), NEARLY_ALL)
        if detected and not detected.unit:
            form = detected
    floats = parse_text.parse_numbers(text, form)
    is_unparsed = np.isnan(floats) & text.is_valid().to_numpy(zero_copy_only=False)
    if is_unparsed.any():
        unparsed = text.filter(is_unparsed).dictionary_encode()
        by_value = np.array([_read_float(value, form) for value in unparsed.dictionary.to_pylist()])
        floats[is_unparsed] = by_value[unparsed.indices.to_numpy()]
    return floats


def _read_float(value: Any, form: NumberFormat) -> float:
    """Read a single value by the rules of `read_floats`."""
    if type(value) is float:
        return value
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, np.timedelta64):
        return float(value / np.timedelta64(1, "s"))
    if isinstance(value, str):
        if value in BOOLEANS:
            return float(BOOLEANS[value])
        if value.isdecimal():  # This also reads "01067" as 1067.
            return float(value)
        return parse_text.parse_number(value, form)
    if isinstance(value, int | np.integer) and value == R_MISSING_INTEGER:
        return np.nan
    try:
        return float(value)
    except (TypeError, ValueError, OverflowError):
        return np.nan
