"""Infer the types of table columns.

Floats, integers, booleans and decimals count as numbers, even in object, categorical or nullable
columns; missing values become NaN.
"""

from __future__ import annotations

from collections.abc import Iterable
from decimal import Decimal
from numbers import Real
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from dask_dml._data.values.parse_text import NumberFormat

if TYPE_CHECKING:
    # This module always imports pandas lazily, because workers import it and pandas takes 65 MB.
    import pandas as pd

Column: TypeAlias = "pd.Series[Any] | list[Any]"

_OTHER_TYPES = {"U": "text", "S": "bytes", "M": "dates", "m": "durations", "c": "complex numbers"}
# Our type name for each result of pandas' `infer_dtype` on an object column.
_OBJECT_TYPES = {
    "empty": "",
    "string": "text",
    "boolean": "bool",
    "integer": "integer",
    "floating": "float",
    "mixed-integer-float": "float",
    "decimal": "float",
    "timedelta": "durations",
    "datetime": "dates",
    "datetime64": "dates",
    "date": "dates",
    "period": "dates",
}
NUMERIC = ("bool", "integer", "single", "float")
# Every format spells values of these types differently, so they make poor categories.
TEMPORAL = ("dates", "durations")
TEMPORAL_ADVICE = "convert dates with .dt.strftime('%Y%m%d'), or durations with .dt.total_seconds()"
# How a column is read: as numbers, categories or times. `kind_of` derives this from its type.
NUMBER = "number"
CATEGORY = "level"
TIME = "time"
_KINDS = dict.fromkeys((*NUMERIC, "durations"), NUMBER) | {"dates": TIME}
# The default number format, in which a comma may be a decimal mark or a thousands separator. It is
# used when a column that was numeric during `fit` later contains text.
ANY_FORM: NumberFormat = NumberFormat("")
# A text column is treated as numbers or times if at least this fraction of its values can be
# parsed. The remaining values may be missing-value markers.
NEARLY_ALL = 0.95
# R has no other way to mark a missing integer, and its tables reach Python with this value.
R_MISSING_INTEGER = -(2**31)
# From this magnitude on, float64 cannot tell neighboring integers apart.
INEXACT_INTEGER = 2**53


def has_known_categories(dtype: object) -> bool:
    """Whether a dtype is categorical, and lists its categories."""
    categories = getattr(dtype, "categories", None)
    # Dask uses this placeholder until it has read the categories.
    return categories is not None and "__UNKNOWN_CATEGORIES__" not in categories


def value_type(dtype: Any) -> Any:
    """Return the underlying value dtype of a categorical, sparse or Arrow dictionary dtype."""
    import pandas as pd

    if isinstance(dtype, pd.CategoricalDtype):
        return (
            value_type(dtype.categories.dtype) if has_known_categories(dtype) else np.dtype(object)
        )
    if isinstance(dtype, pd.SparseDtype):
        return dtype.subtype
    return pd.ArrowDtype(dtype.pyarrow_dtype.value_type) if is_dictionary(dtype) else dtype


def is_dictionary(dtype: object) -> bool:
    """Whether this is the dtype of an Arrow dictionary."""
    import pandas as pd

    return isinstance(dtype, pd.ArrowDtype) and str(dtype).startswith("dictionary")


def non_numeric_kind(dtype: Any) -> str:
    """Return a name for a non-numeric dtype, such as "text", or "" for a numeric one.

    The object dtype counts as numeric here, because it does not reveal what the values are.
    """
    import pandas as pd

    dtype = value_type(dtype)
    if isinstance(dtype, pd.StringDtype | pd.IntervalDtype):  # Intervals act as labels.
        return "text"
    if isinstance(dtype, pd.PeriodDtype | pd.DatetimeTZDtype):
        return "dates"
    if isinstance(dtype, pd.ArrowDtype):
        from pyarrow import types

        arrow_type = dtype.pyarrow_dtype
        if types.is_decimal(arrow_type) or types.is_null(arrow_type):
            return ""
        if types.is_date(arrow_type) or types.is_timestamp(arrow_type) or types.is_time(arrow_type):
            return "dates"
        if dtype.kind == "O":
            return str(arrow_type)
    if dtype.kind in "biuf" or dtype == np.dtype(object):
        return ""
    return _OTHER_TYPES.get(dtype.kind, str(dtype))


def type_of(column: pd.Series[Any]) -> str:
    """Return the name of the type of a column's values.

    The name is "bool", "integer", "single" (float32), "float", "text", "dates", "durations",
    "mixed", or pandas' own name for the dtype. It is "" for an object column in which all values
    are missing.
    """
    import pandas as pd

    dtype: Any = value_type(column.dtype)
    if column.dtype == np.dtype(object):
        inferred = pd.api.types.infer_dtype(column, skipna=True)
        if inferred.startswith("mixed") and all(
            isinstance(x, Real | Decimal) for x in column.dropna()
        ):
            return "float"  # For example, booleans are mixed with floats.
        return _OBJECT_TYPES.get(inferred, "mixed")
    if type_name := non_numeric_kind(dtype):
        return type_name
    if dtype.kind in "biu":
        return "bool" if dtype.kind == "b" else "integer"
    return "single" if dtype.kind == "f" and dtype.itemsize <= 4 else "float"


def is_temporal(column: pd.Series[Any]) -> bool:
    """Whether a column holds dates or durations, even as the categories of a categorical."""
    values = column.cat.categories.to_series() if column.dtype.name == "category" else column
    return type_of(values) in TEMPORAL


def join_types(first: str, second: str) -> str:
    """Combine the type names (see `type_of`) that a column has in two partitions into one.

    "" (no values) yields to the other type, and "mixed" prevails. Different types of numbers give
    "float", and any other disagreement gives "text".
    """
    if first == "":
        return second
    if second in ("", first):
        return first
    if "mixed" in (first, second):
        return "mixed"
    return "float" if {first, second} <= {"integer", "single", "float"} else "text"


def kind_of(column: pd.Series[Any]) -> str:
    """Infer from a column's type whether to read it as numbers, categories or times."""
    import pandas as pd

    is_category = isinstance(column.dtype, pd.CategoricalDtype)
    return CATEGORY if is_category else _KINDS.get(type_of(column), CATEGORY)


def float_type(dtypes: Iterable[object]) -> np.dtype[Any]:
    """Return the float dtype to which all columns of a frame are converted.

    The result is float32 if the non-boolean columns are all float32 or float16 and there is at
    least one of them. Otherwise it is float64.
    """
    value_types = [value_type(dtype) for dtype in dtypes]
    non_boolean = [dtype for dtype in value_types if getattr(dtype, "kind", "O") != "b"]
    if non_boolean and all(map(_is_short_float, non_boolean)):
        return np.dtype(np.float32)
    return np.dtype(np.float64)


def _is_short_float(dtype: object) -> bool:
    # Not all of pandas' dtypes have these attributes.
    return getattr(dtype, "kind", "O") == "f" and getattr(dtype, "itemsize", 8) <= 4


def is_sparse(dtypes: Iterable[object]) -> bool:
    """Whether to store a frame as CSR: at least half its columns are sparse with fill value 0."""
    import pandas as pd

    are_sparse = [isinstance(dtype, pd.SparseDtype) and dtype.fill_value == 0 for dtype in dtypes]
    return bool(are_sparse) and 2 * sum(are_sparse) >= len(are_sparse)


def is_numpy_number(dtype: object) -> bool:
    """Whether this is one of NumPy's own boolean, integer or float dtypes."""
    return isinstance(dtype, np.dtype) and dtype.kind in "biuf"


# -- reading any column as text, numbers, categories or times -------------------------------------


def is_missing_value(value: object) -> bool:
    """Whether a value is None, NaN, pandas' NA or NaT, or the missing integer of R."""
    import pandas as pd

    if isinstance(value, np.timedelta64):  # NumPy counts it as an integer.
        return False
    if isinstance(value, int | np.signedinteger):
        return bool(value == R_MISSING_INTEGER)
    is_nan = isinstance(value, float | np.floating | Decimal) and value != value
    return value is None or value is pd.NA or value is pd.NaT or is_nan
