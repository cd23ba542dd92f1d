"""Infer the types of table columns, and convert their values to numbers, categories or times.

Floats, integers, booleans and decimals count as numbers, even in object, categorical or nullable
columns; missing values become NaN. Models never parse text as numbers: `frame_block` and
`plain_values` reject it. Table encoders parse text with `read_floats` and `read_times`. These
accept a pandas Series or a short list of Python values, with identical results.
Lists are supported because the overhead of pandas is too high for serving single rows.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any, TypeAlias, cast

import numpy as np
import scipy.sparse
from numpy.typing import DTypeLike, NDArray

from dask_dml._compat.pandas import column_arrays
from dask_dml._numerics.matrix.operations import Csr, as_dense
from dask_dml._partitions.values import parse_text
from dask_dml._partitions.values.dates import POSIX_FIRST_YEAR, Times
from dask_dml._partitions.values.parse_text import BOOLEANS, ISO, NumberFormat
from dask_dml._partitions.values.texts import encode_text
from dask_dml._utils.objects import get_library
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import dask.dataframe as dd

    # This module always imports pandas lazily, because workers import it and pandas takes 65 MB.
    import pandas as pd
    import pyarrow as pa

Column: TypeAlias = "pd.Series[Any] | list[Any]"
# A function that converts a column to sortable values.
SortKey: TypeAlias = "Callable[[pd.Series[Any]], NDArray[Any]]"

_REMEDIES = {
    "text": "encode text with OneHotEncoder, TableVectorizer or ingest(..., categorical=[...])",
    "dates": "extract numbers from dates, such as column.dt.month",
    "durations": "convert durations to numbers with column.dt.total_seconds()",
}
# The results of pandas' `infer_dtype` for which an object array is accepted as class labels. Labels
# of mixed types pass this check, but are rejected later.
_LABELS = ("string", "empty", "mixed", "mixed-integer")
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
# A longer exponent is the end of a hash, such as "12e45678".
PLAIN_NUMBER = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]{1,2})?")
_LOCAL_TIME = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2})[T ]([0-9:]{8})(?:\.0+)?")
# Numbers and local times consist of these.
_NUMBER_CHARACTERS = "0123456789+-.eET: "
# This matches all text that `plain_name` may change, other than by stripping spaces and zeros.
_RESPELLED = rf"^(?:{PLAIN_NUMBER.pattern}|{_LOCAL_TIME.pattern}|{'|'.join(BOOLEANS)})$"
# These match dates without separators. The year comes last in 052023 and 31122024, and first in
# 202305 and 20241231.
_YEAR_LAST = re.compile(r"\D*([0-9]{2}){1,2}(19|20)[0-9]{2}\D*")
_YEAR_FIRST = re.compile(r"\D*(19|20)[0-9]{2}(0[1-9]|1[0-2])([0-9]{2})?\D*")
# This matches labels of weeks, months and similar periods. They contain a single number (W05), or a
# year and one more number (2024-W05, 05/2023).
_PERIOD = re.compile(r"\D*([0-9]+|[0-9]{4}\D+[0-9]{1,3}|[0-9]{1,2}\D+[0-9]{4})\D*")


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


def are_named_rows(values: object) -> bool:
    """Whether ``values`` is a dict or a list of dicts, the format in which services send rows."""
    if isinstance(values, list):
        return bool(values) and all(type(row) is dict for row in values)
    return type(values) is dict


def as_pandas(values: Any) -> Any:
    """Convert polars data, PyArrow data and dicts to pandas; return anything else unchanged."""
    if are_named_rows(values):
        return _frame_from_named_rows(values)
    library = get_library(values)
    if library == "polars":
        return values.to_pandas(use_pyarrow_extension_array=True)
    if library == "pyarrow" and hasattr(values, "to_pandas"):
        import pandas as pd

        return values.to_pandas(types_mapper=pd.ArrowDtype)
    return values


def _frame_from_named_rows(values: dict[str, Any] | list[dict[str, Any]]) -> pd.DataFrame:
    """Build a DataFrame from a dict of scalars, a dict of columns, or a list of rows."""
    import pandas as pd

    is_one_row = type(values) is dict and not any(map(np.ndim, values.values()))
    rows = [values] if is_one_row else values
    frame = pd.DataFrame(rows)
    if len(frame) <= 1:
        return frame
    # pandas turns integers into floats if one is missing, which would change long ids.
    for j, array in enumerate(column_arrays(frame)):
        has_missing = array.dtype == np.float64 and np.isnan(array).any()
        if has_missing and (np.abs(array) >= INEXACT_INTEGER).any():
            frame.isetitem(j, pd.DataFrame(rows, dtype=object).iloc[:, j].array)
    return frame


def check_numeric(frame: pd.DataFrame | dd.DataFrame) -> None:
    """Raise DataError if a pandas or dask DataFrame has columns whose types are not numeric."""
    kinds = ((name, non_numeric_kind(dtype)) for name, dtype in frame.dtypes.items())
    _refuse_columns({name: kind for name, kind in kinds if kind})


def _refuse_columns(non_numeric: dict[Hashable, str]) -> None:
    """Raise a DataError that lists the given non-numeric columns, if there are any."""
    if non_numeric:
        named = ", ".join(f"{name!r} ({kind})" for name, kind in non_numeric.items())
        remedies = dict.fromkeys(
            _REMEDIES[kind] for kind in non_numeric.values() if kind in _REMEDIES
        )
        advice = "; ".join(["encode or drop them", *remedies])
        raise DataError(f"some columns are not numeric: {named}; {advice}")


def frame_block(
    frame: pd.DataFrame, dtype: DTypeLike, is_sparse: bool = False
) -> NDArray[Any] | Csr:
    """Convert a DataFrame of shape (n, p) to one dense or CSR block of floats.

    Raises a DataError that lists any non-numeric columns.
    """
    if not is_sparse and all(map(is_numpy_number, frame.dtypes)):
        return _convert_numpy_columns(frame, dtype)
    columns = [column for _, column in frame.items()]
    types = ((column.name, type_of(column)) for column in columns)
    _refuse_columns(
        {name: type_name for name, type_name in types if type_name not in (*NUMERIC, "")}
    )
    if is_sparse:
        return scipy.sparse.hstack([_sparse_column(c, dtype) for c in columns], format="csr")
    # Columns are written several times as fast if they are contiguous.
    block = np.empty(frame.shape, dtype, order="F")
    for j, column in enumerate(columns):
        block[:, j] = plain_values(_mask_missing_integers(column), "X")
    return np.ascontiguousarray(block)


def _convert_numpy_columns(frame: pd.DataFrame, dtype: DTypeLike) -> NDArray[Any]:
    """Convert columns of NumPy's numbers to floats all at once. R's missing integer becomes NaN."""
    block: NDArray[Any] = np.ascontiguousarray(frame.to_numpy(dtype=dtype))
    for j, column_dtype in enumerate(frame.dtypes):
        if column_dtype.kind == "i" and (block[:, j] == R_MISSING_INTEGER).any():
            # In float32, neighboring integers match too, so we go back to the column itself.
            block = np.require(block, requirements="W")
            block[:, j] = _mask_missing_integers(frame.iloc[:, j])
    return block


def is_numpy_number(dtype: object) -> bool:
    """Whether this is one of NumPy's own boolean, integer or float dtypes."""
    return isinstance(dtype, np.dtype) and dtype.kind in "biuf"


def object_block(values: NDArray[Any]) -> NDArray[np.float64]:
    """Convert an array of objects of shape (n, p) to floats by the rules of `frame_block`."""
    import pandas as pd

    block: NDArray[np.float64] = frame_block(pd.DataFrame(values), np.float64)
    return block


def _sparse_column(column: pd.Series[Any], dtype: DTypeLike) -> scipy.sparse.coo_array:
    """Convert a column to a COO array of shape (n, 1)."""
    import pandas as pd

    if isinstance(column.dtype, pd.SparseDtype) and column.dtype.fill_value == 0:
        stored: Any = column.array
        rows = stored.sp_index.indices
        values = stored.sp_values.astype(dtype)
        return scipy.sparse.coo_array((values, (rows, np.zeros_like(rows))), (len(column), 1))
    return scipy.sparse.coo_array(plain_values(column, "X").astype(dtype)[:, None])


def plain_values(values: Any, argument: str) -> NDArray[Any]:
    """Convert a target, weights or ids to an array of booleans, integers, floats or strings.

    Missing numbers become NaN, which makes the array float, and missing strings become None. Raises
    DataError for bytes, dates and other values that no model can predict.
    """
    import pandas as pd

    if isinstance(values, pd.DataFrame):
        columns = [plain_values(column, argument) for _, column in values.items()]
        return np.column_stack(columns)
    if isinstance(values, pd.Series) and argument != "X":
        values = plain_decimals(values)
        if pd.api.types.infer_dtype(values) == "decimal":
            raise DataError(
                f"{argument} holds decimals that a float would round: convert labels or ids "
                "with astype(str), and amounts with astype(float)"
            )
    dtype = value_type(getattr(values, "dtype", None))
    if isinstance(dtype, pd.api.extensions.ExtensionDtype) and not non_numeric_kind(dtype):
        # These are nullable or Arrow numbers.
        column = pd.Series(values).astype(dtype)
        if dtype.kind in "biu" and not column.isna().any():
            return column.to_numpy(dtype=cast(Any, dtype).numpy_dtype)
        return column.to_numpy(dtype=np.float64, na_value=np.nan)
    array = np.asarray(values)
    if array.dtype.kind == "O":
        inferred = pd.api.types.infer_dtype(array.ravel(), skipna=True)
        array = _plain_objects(array, inferred)
        if array.dtype == object and inferred not in _LABELS:
            raise _unusable_values_error(argument, inferred)
    elif array.dtype.kind == "c":
        raise DataError(f"Complex data not supported: {argument} holds {array.dtype} values")
    elif array.dtype.kind == "S":
        raise _unusable_values_error(argument, "bytes")
    elif array.dtype.kind in "mMV":  # durations, dates and records
        raise _unusable_values_error(argument, str(array.dtype))
    return array


def _unusable_values_error(argument: str, type_name: str) -> DataError:
    """Return the error for values that are neither numbers, booleans nor strings."""
    if type_name == "bytes":
        return DataError(
            f"{argument} holds bytes, and numbers, booleans or strings are needed: decode them, "
            f"for example with np.char.decode({argument}.astype(bytes))"
        )
    return DataError(
        f"{argument} holds {type_name} values: numbers, booleans or strings are needed"
    )


def _plain_objects(values: NDArray[Any], kind: str) -> NDArray[Any]:
    """Convert an object array to a native dtype if it holds only numbers or booleans.

    Any other array keeps the object dtype, and its missing values become None. ``kind`` is the
    result of pandas' `infer_dtype`.
    """
    import pandas as pd

    is_missing = pd.isna(values)
    if kind in ("boolean", "integer") and not is_missing.any():
        return values.astype(bool if kind == "boolean" else np.int64)
    plain = values.copy()
    plain[is_missing] = None
    if kind in ("string", "empty"):
        return plain
    if all(isinstance(value, Real | Decimal | np.bool_) for value in values[~is_missing]):
        return plain.astype(np.float64)  # None becomes NaN.
    return plain


# -- reading any column as text, numbers, categories or times -------------------------------------


def plain_column(column: pd.Series[Any]) -> Any:
    """Convert sparse columns, and Arrow floats, dates and durations, to NumPy dtypes.

    Periods become their start times, a categorical of times becomes those times, and R's missing
    integer becomes NaN.
    """
    import pandas as pd

    dtype = value_type(column.dtype)
    if isinstance(column.dtype, pd.CategoricalDtype) and is_temporal(column):
        column = column.astype(dtype)
    if isinstance(column.dtype, pd.SparseDtype):
        return pd.Series(np.asarray(column), column.index)
    if isinstance(dtype, pd.ArrowDtype):
        from pyarrow import types

        if types.is_temporal(dtype.pyarrow_dtype):
            values: Any = column.array
            converted = values.__arrow_array__().to_pandas(date_as_object=False)
            return converted.set_axis(column.index)
        if dtype.kind == "f":  # Arrow does not treat NaN as a missing value.
            plain = column.to_numpy(cast(Any, dtype).numpy_dtype, na_value=np.nan)
            return pd.Series(plain, column.index)
    if isinstance(dtype, pd.PeriodDtype):
        return column.dt.to_timestamp()
    return _mask_missing_integers(column)


def plain_decimals(column: pd.Series[Any]) -> pd.Series[Any]:
    """Convert decimals as `read_frame` does, and return any other column unchanged."""
    import pandas as pd

    if column.dtype.kind != "O" or pd.api.types.infer_dtype(column) != "decimal":
        return column
    values = column.to_numpy(object, na_value=np.nan)
    if isinstance(column.dtype, pd.ArrowDtype):
        is_whole = column.dtype.pyarrow_dtype.scale == 0
    else:
        whole = [value for value in column.dropna() if value.as_tuple().exponent == 0]
        is_whole = len(whole) == column.count()
        if not is_whole and any(abs(value) >= INEXACT_INTEGER for value in whole):
            return column  # A long id must stay exact, whatever shares its partition.
    if not is_whole:
        return pd.Series(values.astype(np.float64), column.index, name=column.name)
    with suppress(OverflowError, TypeError):  # Longer ids stay decimals.
        integers = [int(value) if value == value else None for value in values]
        return pd.Series(
            integers, column.index, "Int64" if column.hasnans else "int64", column.name
        )
    return column


def _mask_missing_integers(column: pd.Series[Any]) -> pd.Series[Any]:
    """Replace R's missing integer with NaN, which turns a column that has one into floats."""
    if not (isinstance(column.dtype, np.dtype) and column.dtype.kind == "i"):
        return column
    is_missing = column.to_numpy() == R_MISSING_INTEGER
    return column.mask(is_missing) if is_missing.any() else column


def as_list(array: Any) -> list[Any]:
    """Convert a short NumPy or pandas array to a list of Python values."""
    if hasattr(array, "__arrow_array__") and array.dtype.kind in "OU" and array.dtype.type is str:
        return list(array.__arrow_array__().to_pylist())  # five times as fast as pandas
    if isinstance(array, np.ndarray):
        values: list[Any] = array.tolist()
        return values
    return [array[i] for i in range(len(array))]


def as_text(values: Any) -> pa.Array:
    """Convert values to an Arrow string array, formatting non-strings with `category_name`.

    Missing values become null. Arrow converts strings and whole numbers in bulk. Everything else,
    and whatever Arrow fails on, is converted value by value.
    """
    import pyarrow as pa

    values = getattr(values, "array", values)
    with suppress(pa.ArrowException, OverflowError):  # e.g. infinity mixed with durations
        array = pa.array(values, from_pandas=True)
        if pa.types.is_dictionary(array.type):
            array = array.cast(array.type.value_type)
        if isinstance(array, pa.ChunkedArray):
            array = array.combine_chunks()
        if pa.types.is_string(array.type) or pa.types.is_large_string(array.type):
            return array
        if getattr(values, "dtype", np.dtype(object)).kind in "iuf":
            return _format_whole_numbers(array)
    names = [None if is_missing_value(value) else category_name(value) for value in values]
    return pa.array(names, pa.large_string())


def _format_whole_numbers(numbers: pa.Array) -> pa.Array:
    """Convert integers or floats to text without decimals. Fractions raise an ArrowException.

    Among integers, R's missing integer becomes null.
    """
    import pyarrow as pa
    from pyarrow import compute

    if pa.types.is_floating(numbers.type):
        return numbers.cast(pa.int64()).cast(pa.large_string())
    text = numbers.cast(pa.large_string())
    is_missing = compute.equal(text, str(R_MISSING_INTEGER))
    return compute.if_else(is_missing, None, text)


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


def category_name(value: object) -> str:
    """Return the canonical name of a category, which is the same for 3, 3.0 and "3".

    The float32 value 0.1 is named "0.1" even after a cast to float64, which turns it into
    0.10000000149011612.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, float | np.floating):
        if float(value).is_integer():
            return str(int(value))
        with np.errstate(over="ignore"):
            single = np.float32(value)
        # We compare Python floats, because NumPy would first round ``value`` to single precision.
        return str(single) if float(single) == float(value) else str(float(value))
    return str(value)


def list_float_aliases(
    categories: NDArray[np.float64],
) -> tuple[NDArray[np.float64], NDArray[np.intp]]:
    """Return the *aliases* of fractional categories, and the category index of each.

    An alias is what a category becomes when it is rounded to float32, such as 0.10000000149 for
    0.1. Aliases that are categories themselves are left out. If several categories have the same
    alias, the first one gets it.
    """
    fractional_indices = np.flatnonzero(np.floor(categories) < categories)
    rounded = categories[fractional_indices].astype(np.float32).astype(np.float64)
    aliases, first_occurrences = np.unique(rounded, return_index=True)
    is_new = ~np.isin(aliases, categories)
    return aliases[is_new], fractional_indices[first_occurrences[is_new]]


def with_float_aliases(codes: dict[float, int]) -> dict[float, int]:
    """Extend a map from numeric categories to codes, so that their aliases match too.

    For example, 0.10000000149 gets the code of 0.1.
    """
    aliases, indices = list_float_aliases(np.array(list(codes), np.float64))
    alias_codes = np.array(list(codes.values()))[indices]
    return dict(zip(aliases.tolist(), alias_codes.tolist(), strict=True)) | codes


def cast_categories(names: Sequence[str] | pa.Array, dtype: object) -> NDArray[Any]:
    """Convert category names back to values of a column's dtype. If any fails, all stay text."""
    values = np.array(names, dtype=object)
    scalar_type = value_type(dtype)
    if scalar_type.kind not in "biuf":
        return values
    numpy_dtype = np.dtype(getattr(scalar_type, "numpy_dtype", scalar_type))
    if numpy_dtype.kind == "b":
        return np.isin(values, ["1", "True"])
    with suppress(ValueError):
        values = values.astype(numpy_dtype)
    return values


def plain_name(text: str) -> str:
    """Normalize a number, boolean or ISO time that is written as text.

    "1.10" gives "1.1", "01067" gives "1067", and "2024-12-31T00:00:00.000" gives "2024-12-31".
    """
    if text in BOOLEANS:
        return str(BOOLEANS[text])
    text = text.strip()
    if text.isdecimal() and text.isascii():
        return text.lstrip("0") or "0"
    if time := _LOCAL_TIME.fullmatch(text):
        return " ".join(time.groups()).removesuffix(" 00:00:00")
    return category_name(float(text)) if PLAIN_NUMBER.fullmatch(text) else text


def plain_names(names: pa.LargeStringArray) -> pa.LargeStringArray:
    """Apply `plain_name` to an array without nulls."""
    import pyarrow as pa
    from pyarrow import compute

    # Integers only lose their leading zeros, which Arrow can do in bulk.
    plain = compute.utf8_trim_whitespace(names)
    is_integer = compute.ascii_is_decimal(plain)
    without_zeros = compute.ascii_ltrim(plain.filter(is_integer), "0")
    integers = compute.ascii_lpad(without_zeros, width=1, padding="0")  # Zero keeps one digit.
    # Other numbers, booleans and times are rare, so they are left to Python.
    is_unusual = compute.and_not(compute.match_substring_regex(plain, _RESPELLED), is_integer)
    respelled = [plain_name(name) for name in names.filter(is_unusual).to_pylist()]
    unusual = pa.array(respelled, names.type)
    for mask, replacements in ((is_integer, integers), (is_unusual, unusual)):
        if len(replacements):
            plain = compute.replace_with_mask(plain, mask, replacements)
    return plain


def respell_names(names: pa.LargeStringArray) -> tuple[NDArray[np.intp], pa.LargeStringArray]:
    """Return the positions of the names whose `plain_name` differs, and these plain names."""
    from pyarrow import compute

    def measure(text: pa.Array) -> NDArray[np.int64]:
        return np.asarray(compute.binary_length(text))

    # These tests rule out words and hashes several times as fast as `plain_names` would.
    lengths = measure(names)
    has_spaces = measure(compute.utf8_trim_whitespace(names)) < lengths
    may_be_number = measure(compute.ascii_ltrim(names, _NUMBER_CHARACTERS)) == 0
    may_be_boolean = lengths <= max(map(len, BOOLEANS))
    candidates = np.flatnonzero(has_spaces | may_be_number | may_be_boolean)
    given = names.take(candidates)
    plain = plain_names(given)
    differs = np.asarray(compute.not_equal(plain, given))
    return candidates[differs], plain.filter(differs)


def factorize(column: pd.Series[Any]) -> tuple[NDArray[np.intp], Any]:
    """Return each row's category code (-1 if missing) and the array of categories.

    Values of mixed types, and unhashable ones, are first replaced by their `category_name`.
    """
    import pandas as pd

    codes: Any
    if isinstance(column.dtype, pd.CategoricalDtype):
        codes = column.cat.codes.to_numpy(np.intp)
        return codes, column.cat.categories
    if is_dictionary(column.dtype):
        return factorize_dictionaries(cast(Any, column.array).__arrow_array__())
    pandas_factorize: Any = pd.factorize
    kind = pd.api.types.infer_dtype(column) if column.dtype == np.dtype(object) else ""
    if not kind.startswith("mixed"):  # pandas would merge 0 and False in a mixed column.
        with suppress(TypeError, NotImplementedError):  # Lists, for example, are unhashable.
            codes, categories = pandas_factorize(column)
            return codes, categories
    codes, categories = pandas_factorize(
        column.astype(object).map(category_name, na_action="ignore")
    )
    return codes, categories


def factorize_dictionaries(values: pa.ChunkedArray) -> tuple[NDArray[np.intp], Any]:
    """Like `factorize`, but for dictionary arrays, of which only the used entries are hashed.

    Each chunk has its own dictionary, whose entries may repeat or be null.
    """
    import pandas as pd
    import pyarrow as pa

    entries = [pa.nulls(1, values.type.value_type)]  # Missing values point to this one.
    entry_of_row = [np.arange(0)]
    n_entries = 1
    for chunk in values.chunks:
        indices = chunk.indices.cast(pa.int64()).fill_null(-1).to_numpy()
        indices, used = _drop_unused(indices, chunk.dictionary)
        entries.append(used)
        entry_of_row.append(np.where(indices < 0, 0, indices + n_entries))
        n_entries += len(used)
    codes, categories = factorize(pa.chunked_array(entries).to_pandas(types_mapper=pd.ArrowDtype))
    return codes.take(np.concatenate(entry_of_row)), categories


def _drop_unused(codes: NDArray[np.intp], categories: Any) -> tuple[NDArray[np.intp], Any]:
    """Return new codes, and the categories that occur."""
    is_used = np.bincount(codes + 1)[1:] > 0  # The shift makes room for the code -1.
    if np.count_nonzero(is_used) == len(categories):
        return codes, categories
    new_codes = np.append(np.cumsum(is_used) - 1, -1)
    return new_codes.take(codes), categories.take(np.flatnonzero(is_used))


def read_categories(column: pd.Series[Any]) -> tuple[NDArray[np.int32], pa.LargeStringArray]:
    """Return each row's category code (-1 if missing), and the distinct names that occur."""
    import pandas as pd
    import pyarrow as pa

    if isinstance(column.array, pd.arrays.ArrowStringArray):
        return encode_text(column.array.__arrow_array__())
    if is_dictionary(column.dtype):
        chunks = cast(Any, column.array).__arrow_array__().chunks
        if len(chunks) == 1 and chunks[0].type == pa.dictionary(pa.int32(), pa.string()):
            # These are codes and names already, unless some names are unused, null or repeated.
            own = chunks[0].indices.fill_null(-1).to_numpy()
            own, used = _drop_unused(own, chunks[0].dictionary)
            _, names = encode_text(used.cast(pa.large_string()))
            if len(names) == len(used):
                return own.astype(np.int32, copy=False), names
    codes, categories = factorize(column)
    if isinstance(column.dtype, pd.CategoricalDtype):
        # The dtype may list the categories of all partitions, so we find those that occur here.
        codes, categories = _drop_unused(codes, categories)
    names = as_text(categories).cast(pa.large_string())
    # Among other types, several categories can have the same name, such as 1 and "1".
    if categories.inferred_type not in ("string", "integer") or names.null_count:
        code_of_category, names = encode_text(names)
        codes = np.append(code_of_category.astype(np.intp), -1).take(codes)
    return codes.astype(np.int32), names


def read_codes(
    values: Iterable[object], codes: Mapping[str, int], other: int, missing: int
) -> NDArray[np.int32]:
    """Return the code of each of a few values, looked up in ``codes`` by category name.

    A name that is not in ``codes`` is tried again as its `plain_name`, and otherwise gets the code
    ``other``. Missing values get ``missing``.
    """
    row_codes = []
    for value in values:
        if not isinstance(value, str) and is_missing_value(value):
            row_codes.append(missing)
        else:
            name = category_name(value)
            row_codes.append(codes[name] if name in codes else codes.get(plain_name(name), other))
    return np.array(row_codes, np.int32)


def is_missing_value(value: object) -> bool:
    """Whether a value is None, NaN, pandas' NA or NaT, or the missing integer of R."""
    import pandas as pd

    if isinstance(value, np.timedelta64):  # NumPy counts it as an integer.
        return False
    if isinstance(value, int | np.signedinteger):
        return bool(value == R_MISSING_INTEGER)
    is_nan = isinstance(value, float | np.floating | Decimal) and value != value
    return value is None or value is pd.NA or value is pd.NaT or is_nan


def read_times(
    column: Column, zone: str | None, form: str = ISO, first_year: int | None = POSIX_FIRST_YEAR
) -> Times:
    """Read a column as local times in ``zone``, in microseconds. Invalid values become NaT.

    Naive times are kept as they are. Timezone-aware times are converted to ``zone``, or to UTC if
    it is None. Text may be in ISO 8601, in the column's format ``form``, such as "%d.%m.%Y", or in
    any format in which day and month are unambiguous. For ``first_year``, see `parse_times`.
    """
    if isinstance(column, list):
        return np.array([_read_time(value, zone, form, first_year) for value in column], "M8[us]")

    series = plain_column(column)
    times: Times = np.full(len(series), "NaT", "M8[us]")
    if series.dtype.kind == "M":
        if getattr(series.dtype, "tz", None) is not None:
            series = series.dt.tz_convert(zone or "UTC").dt.tz_localize(None)
        return cast(Times, series.to_numpy("M8[us]"))
    if series.dtype.kind in "iufbm":  # Numbers and durations are no times.
        return times

    # Text is parsed in bulk, which may reveal its format.
    if series.dtype != np.dtype(object) or type_of(series) == "text":
        times, form = _read_times_in_bulk(as_text(series), zone, form, first_year)
    # What remains, such as datetime objects, is read once for each distinct value.
    is_unread = np.isnat(times)
    if is_unread.any():
        codes, values = factorize(series[is_unread])
        parsed = [_read_time(value, zone, form, first_year) for value in values]
        by_code: Times = np.array([*parsed, "NaT"], "M8[us]")  # A missing value has code -1.
        times[is_unread] = by_code[codes]
    return times


def _read_times_in_bulk(
    text: pa.Array, zone: str | None, form: str, first_year: int | None
) -> tuple[Times, str]:
    """Parse text in ``form``, and whatever fails in a second format.

    The second format is ISO 8601. If ``form`` is ISO itself, it is inferred from the text instead.
    Returns the times, and the inferred format or else ``form``.
    """
    times = parse_text.parse_times(text, form, zone, first_year)
    is_all_parsed = np.isnat(times).sum() <= text.null_count
    if is_all_parsed:
        return times, form
    if form == ISO:  # Other values in the column may disambiguate day and month.
        inferred = parse_text.infer_time_format(parse_text.summarize_text(text), NEARLY_ALL)
        column_form = inferred or ISO
        second_form = column_form
    else:
        column_form = form
        second_form = ISO
    second_try = parse_text.parse_times(text, second_form, zone, first_year)
    return np.where(np.isnat(times), second_try, times), column_form


def _read_time(value: Any, zone: str | None, form: str, first_year: int | None) -> np.datetime64:
    """Read a single value by the rules of `read_times`."""
    import pandas as pd

    if isinstance(value, str):
        value = parse_text.parse_time(value, form, first_year)
    if value is None or isinstance(value, int | float):
        return np.datetime64("NaT", "us")
    with suppress(TypeError, ValueError, OverflowError):
        time = pd.Timestamp(value.to_timestamp() if isinstance(value, pd.Period) else value)
        if time.tzinfo is not None:
            time = time.tz_convert(zone or "UTC").tz_localize(None)
        return time.to_datetime64()
    return np.datetime64("NaT", "us")


def infer_sort_key(column: pd.Series[Any], text: TextOrder | None) -> SortKey | None:
    """Return a function that converts a column to sortable values, or None if there is no order.

    The column may hold ordered categories, numbers or times, even as text. Strings that differ only
    in their digits, such as "2024-W05" or "05/2023", are sorted by year and then by the other
    number. The result is also None if the order is ambiguous.

    ``column`` may be a sample, if ``text`` describes all rows.
    """
    import pandas as pd

    if isinstance(column.dtype, pd.CategoricalDtype) and column.cat.ordered:
        return _read_ranks
    kind = kind_of(column)
    if kind == NUMBER:
        return read_floats
    if kind == TIME:
        return partial(read_times, zone=None)
    return None if text is None else text.infer_sort_key()


@dataclass(frozen=True)
class TextOrder:
    """What decides the order of dates, numbers or periods in text. ``a + b`` describes both."""

    summary: parse_text.TextSummary
    matched: frozenset[re.Pattern[str]]  # the patterns that all values match
    period_shapes: frozenset[str]  # such as "0-W0", if all values are periods

    @classmethod
    def of(cls, column: pd.Series[Any]) -> TextOrder | None:
        """Describe the distinct values of a column, unless it holds numbers or times."""
        if kind_of(column) in (NUMBER, TIME):
            return None
        names = as_text(factorize(column)[1])
        labels = names.to_pylist()
        patterns = _YEAR_LAST, _YEAR_FIRST, _PERIOD
        matched = frozenset(each for each in patterns if all(map(each.fullmatch, labels)))
        periods = labels if _PERIOD in matched else []
        shapes = frozenset(re.sub("[0-9]+", "0", label) for label in periods)
        return cls(parse_text.summarize_text(names), matched, shapes)

    def __add__(self, other: TextOrder) -> TextOrder:
        shapes = self.period_shapes | other.period_shapes
        return TextOrder(self.summary + other.summary, self.matched & other.matched, shapes)

    def infer_sort_key(self) -> SortKey | None:
        """Return a function that makes the text sortable, or None if its order is unclear."""
        time_form = parse_text.infer_time_format(self.summary, min_fraction=0.5)
        if time_form == "":  # These are dates, but day and month cannot be told apart.
            return None
        if time_form is not None:
            first_year = self.summary.infer_first_year(time_form)
            read = partial(read_times, zone=None, form=time_form, first_year=first_year)
            return None if first_year is None else read
        if _YEAR_LAST in self.matched and _YEAR_FIRST not in self.matched:
            return None  # As numbers, dates such as 31122024 would be in the wrong order.
        number_form = parse_text.guess_number_format(self.summary)
        if number_form is not None:
            return partial(read_floats, form=number_form)
        return _read_period if _PERIOD in self.matched and len(self.period_shapes) == 1 else None


def _read_period(column: pd.Series[Any]) -> NDArray[np.float64]:
    """Convert labels such as "2024-W05" or "05/2023" to sortable numbers.

    Each label contains one or two numbers. If there are two, the larger is taken to be the year.
    """
    numbers = column.astype("str").str.extract(r"([0-9]+)(?:[^0-9]+([0-9]+))?")
    first, second = numbers.to_numpy(np.float64, na_value=np.nan).T
    # These ignore NaN, so a single number serves as both, which keeps its order.
    year = np.fmax(first, second)
    period = np.fmin(first, second)  # has at most three digits if there is a year
    return np.asarray(year * 1e3 + period)


def _read_ranks(column: pd.Series[Any]) -> NDArray[Any]:
    """Return each value's position among the ordered categories, or NaN if it is missing."""
    return column.cat.codes.where(column.notna()).to_numpy(np.float64)


def block_dtype(dtype: np.dtype[Any], argument: str) -> np.dtype[Any]:
    """Return the float dtype to which values of ``dtype`` are converted.

    float32 and float64 are kept, float16 becomes float32, and all other real numbers become
    float64. Any other dtype raises a `DataError`.
    """
    if getattr(dtype, "kind", "O") not in "fbiu":
        raise DataError(
            f"{argument} holds {dtype} values and real numbers are needed: convert it, for example "
            f"with {argument}.astype('float64')"
        )
    return np.dtype(np.float32 if dtype.kind == "f" and dtype.itemsize <= 4 else np.float64)


def dense_block(block: Any) -> NDArray[Any]:
    """Convert a dense or sparse block to a dense array of floats."""
    block = np.asarray(as_dense(block))
    return np.ascontiguousarray(block, dtype=block_dtype(block.dtype, "X"))
