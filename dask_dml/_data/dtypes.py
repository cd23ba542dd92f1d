"""Columns of tables: the types of their values, and their values as numbers, levels or times.

Floats, integers, booleans and decimals are numbers, also as objects, as categories or with missing
values, which become NaN. Models take no text for a number: `frame_block` and `plain_values` refuse
it. `read_floats`, `read_codes` and `read_times` read what text says, for tables that are encoded.
They take a pandas Series, or a short list of Python values, with the same results. Lists exist
because pandas takes longer for a single row than a web service may.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any, TypeAlias, cast

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._data.columns import parse_text
from dask_dml._data.columns.parse_text import BOOLEANS, ISO, NumberForm, Times
from dask_dml._matrix.operations import Csr
from dask_dml.errors import DataError

if TYPE_CHECKING:
    # Imported late everywhere here: workers import this module, and pandas takes 65 MB.
    import pandas as pd

Column: TypeAlias = "pd.Series[Any] | list[Any]"
# Reads a column as values that can be sorted.
SortKey: TypeAlias = "Callable[[pd.Series[Any]], NDArray[Any]]"

_REMEDIES = {
    "text": "encode text with OneHotEncoder, TableVectorizer or ingest(..., one_hot=[...])",
    "dates": "take numbers from dates, such as column.dt.month",
    "durations": "make numbers of durations with column.dt.total_seconds()",
}
# Objects that may be labels, as pandas infers them. Labels of mixed types are refused later.
_LABELS = ("string", "empty", "mixed", "mixed-integer")
_OTHER_TYPES = {"U": "text", "S": "bytes", "M": "dates", "m": "durations", "c": "complex numbers"}
# The types of objects, by what pandas infers.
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
# How columns are best read, by their type.
NUMBER, LEVEL, TIME = "number", "level", "time"
_KINDS = dict.fromkeys((*NUMERIC, "durations"), NUMBER) | {"dates": TIME}
# The form of numbers in text where the fit had numbers: a comma may be a decimal one or not.
ANY_FORM = NumberForm("")
# Share of the values that must be numbers or times, so that text is read as these. The others may
# be marks of missing values.
NEARLY_ALL = 0.95
_PLAIN_NUMBER = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?")
# Digits that end with a year, such as 052023 and 31122024, and digits that begin with one.
_YEAR_LAST = re.compile(r"\D*([0-9]{2}){1,2}(19|20)[0-9]{2}\D*")
_YEAR_FIRST = re.compile(r"\D*(19|20)[0-9]{2}(0[1-9]|1[0-2])([0-9]{2})?\D*")
# One number, such as W05, or a year and one other, such as 2024-W05 and 05/2023.
_PERIOD = re.compile(r"\D*([0-9]+|[0-9]{4}\D+[0-9]{1,3}|[0-9]{1,2}\D+[0-9]{4})\D*")


def value_type(dtype: Any) -> Any:
    """Return the type of the values behind categories, sparse columns and Arrow dictionaries."""
    import pandas as pd

    if isinstance(dtype, pd.CategoricalDtype):
        # Dask uses this placeholder until it has read the categories.
        is_known = dtype.categories is not None and "__UNKNOWN_CATEGORIES__" not in dtype.categories
        return value_type(dtype.categories.dtype) if is_known else np.dtype(object)
    if isinstance(dtype, pd.SparseDtype):
        return dtype.subtype
    if isinstance(dtype, pd.ArrowDtype) and str(dtype).startswith("dictionary"):
        return pd.ArrowDtype(dtype.pyarrow_dtype.value_type)
    return dtype


def non_numeric_kind(dtype: Any) -> str:
    """Name the kind of values that are not numbers, such as "text"; return "" for numbers.

    Objects count as numbers here, since their type does not say what they are.
    """
    import pandas as pd

    dtype = value_type(dtype)
    if isinstance(dtype, pd.StringDtype | pd.IntervalDtype):  # intervals have names
        return "text"
    if isinstance(dtype, pd.PeriodDtype | pd.DatetimeTZDtype):
        return "dates"
    if isinstance(dtype, pd.ArrowDtype):
        from pyarrow import types

        found = dtype.pyarrow_dtype
        if types.is_decimal(found) or types.is_null(found):
            return ""
        if types.is_date(found) or types.is_timestamp(found) or types.is_time(found):
            return "dates"
        if dtype.kind == "O":
            return str(found)
    if dtype.kind in "biuf" or dtype == np.dtype(object):
        return ""
    return _OTHER_TYPES.get(dtype.kind, str(dtype))


def type_of(column: pd.Series[Any]) -> str:
    """Name the type of a column's values.

    It is "bool", "integer", "single" for float32, "float", "text", "dates", "durations", "mixed",
    or that of pandas; "" stands for objects that are all missing.
    """
    import pandas as pd

    dtype: Any = value_type(column.dtype)
    if column.dtype == np.dtype(object):
        kind = pd.api.types.infer_dtype(column, skipna=True)
        if kind.startswith("mixed") and all(isinstance(x, Real | Decimal) for x in column.dropna()):
            return "float"  # such as booleans among floats
        return _OBJECT_TYPES.get(kind, "mixed")
    if kind := non_numeric_kind(dtype):
        return kind
    if dtype.kind in "biu":
        return "bool" if dtype.kind == "b" else "integer"
    return "single" if dtype.kind == "f" and dtype.itemsize <= 4 else "float"


def join_types(first: str, second: str) -> str:
    """Return the type of a column that has these two types in different rows."""
    if not first or not second or first == second:
        return first or second
    if "mixed" in (first, second):
        return "mixed"
    return "float" if {first, second} <= {"integer", "single", "float"} else "text"


def kind_of(column: pd.Series[Any]) -> str:
    """Say how a column is best read, by its type: as numbers, levels or times."""
    import pandas as pd

    is_category = isinstance(column.dtype, pd.CategoricalDtype)
    return LEVEL if is_category else _KINDS.get(type_of(column), LEVEL)


def float_type(dtypes: Iterable[Any]) -> np.dtype[Any]:
    """Return the float type that all columns of a frame are converted to.

    It is float32 if there are float32 or float16 columns and otherwise only booleans, else float64.
    """
    plain = [value_type(dtype) for dtype in dtypes]
    kinds = {(getattr(dtype, "kind", "O"), getattr(dtype, "itemsize", 8) <= 4) for dtype in plain}
    is_single = {kind for kind in kinds if kind[0] != "b"} == {("f", True)}
    return np.dtype(np.float32 if is_single else np.float64)


def is_sparse(dtypes: Iterable[Any]) -> bool:
    """Whether a frame is stored as sparse rows: at least half of its columns leave out zeros."""
    import pandas as pd

    kinds = [isinstance(dtype, pd.SparseDtype) and dtype.fill_value == 0 for dtype in dtypes]
    return bool(kinds) and 2 * sum(kinds) >= len(kinds)


def default_names(n_columns: int) -> list[str]:
    """Return x0, x1, ... as names of columns without names."""
    return [f"x{j}" for j in range(n_columns)]


def are_named_rows(values: Any) -> bool:
    """Whether values are a row as a dict, or a list of such rows, as services send them."""
    return type(values) is dict or (
        isinstance(values, list) and bool(values) and all(type(row) is dict for row in values)
    )


def as_pandas(values: Any) -> Any:
    """Convert data of polars or PyArrow, and dicts, to pandas; return other values as they are."""
    if are_named_rows(values):
        import pandas as pd

        is_row = type(values) is dict and not any(map(np.ndim, values.values()))
        return pd.DataFrame([values] if is_row else values)
    library = type(values).__module__.partition(".")[0]
    if library == "polars":
        return values.to_pandas(use_pyarrow_extension_array=True)
    if library == "pyarrow" and hasattr(values, "to_pandas"):
        import pandas as pd

        return values.to_pandas(types_mapper=pd.ArrowDtype)
    return values


def check_numeric(frame: Any) -> None:
    """Raise DataError if a pandas or dask DataFrame has columns whose types are not numeric."""
    _refuse_columns({c: kind for c, d in frame.dtypes.items() if (kind := non_numeric_kind(d))})


def _refuse_columns(odd: dict[Any, str]) -> None:
    """Raise DataError that names the columns with other values than numbers, if there are any."""
    if odd:
        named = ", ".join(f"{name!r} ({word})" for name, word in odd.items())
        remedies = dict.fromkeys(_REMEDIES[word] for word in odd.values() if word in _REMEDIES)
        advice = "; ".join(["encode or drop them", *remedies])
        raise DataError(f"some columns are not numeric: {named}; {advice}")


def frame_block(frame: pd.DataFrame, dtype: Any, is_sparse: bool = False) -> NDArray[Any] | Csr:
    """Convert a DataFrame of shape (n, p) to one dense or CSR block of floats.

    DataError names the columns that hold other values than numbers.
    """
    if not is_sparse and all(isinstance(d, np.dtype) and d.kind in "biuf" for d in frame.dtypes):
        return np.ascontiguousarray(frame.to_numpy(dtype=dtype))
    columns = [frame.iloc[:, j] for j in range(frame.shape[1])]
    types = ((column.name, type_of(column)) for column in columns)
    _refuse_columns({name: found for name, found in types if found not in (*NUMERIC, "")})
    if is_sparse:
        return scipy.sparse.hstack([_sparse_column(c, dtype) for c in columns], format="csr")
    block = np.empty(frame.shape, dtype)
    for j, column in enumerate(columns):
        block[:, j] = plain_values(column, "X")
    return block


def object_block(values: NDArray[Any]) -> NDArray[np.float64]:
    """Convert an array of objects of shape (n, p) to floats by the rules of `frame_block`."""
    import pandas as pd

    block: NDArray[np.float64] = frame_block(pd.DataFrame(values), np.float64)
    return block


def _sparse_column(column: pd.Series[Any], dtype: Any) -> Any:
    """Convert a column to a COO array of shape (n, 1)."""
    import pandas as pd

    if isinstance(column.dtype, pd.SparseDtype) and column.dtype.fill_value == 0:
        values: Any = column.array
        rows = values.sp_index.indices
        values = values.sp_values.astype(dtype)
        return scipy.sparse.coo_array((values, (rows, np.zeros_like(rows))), (len(column), 1))
    return scipy.sparse.coo_array(plain_values(column, "X").astype(dtype)[:, None])


def plain_values(values: Any, argument: str) -> NDArray[Any]:
    """Convert a target, weights or ids to an array of booleans, integers, floats or strings.

    A missing value is NaN among numbers, which are floats then, and None among text. DataError
    refuses bytes, dates and other values that no model predicts.
    """
    import pandas as pd

    if isinstance(values, pd.DataFrame):
        columns = [plain_values(values.iloc[:, j], argument) for j in range(values.shape[1])]
        return np.column_stack(columns)
    dtype = value_type(getattr(values, "dtype", None))
    if isinstance(dtype, pd.api.extensions.ExtensionDtype) and not non_numeric_kind(dtype):
        column = pd.Series(values).astype(dtype)
        if dtype.kind in "biu" and not column.isna().any():
            return column.to_numpy(dtype=cast(Any, dtype).numpy_dtype)
        return column.to_numpy(dtype=np.float64, na_value=np.nan)
    array = np.asarray(values)
    kind: str = array.dtype.kind
    if kind == "O":
        kind = pd.api.types.infer_dtype(array.ravel(), skipna=True)
        array = _plain_objects(array, kind)
    if kind == "c":
        raise DataError(f"Complex data not supported: {argument} holds {array.dtype} values")
    if kind in ("S", "bytes"):
        raise DataError(
            f"{argument} holds bytes, and numbers, booleans or strings are needed: decode them, "
            f"for example with np.char.decode({argument}.astype(bytes))"
        )
    if kind in "mMV" or (array.dtype == object and kind not in _LABELS):
        found = kind if array.dtype == object else array.dtype
        raise DataError(f"{argument} holds {found} values: numbers, booleans or strings are needed")
    return array


def _plain_objects(values: NDArray[Any], kind: str) -> NDArray[Any]:
    """Convert objects to the numbers or booleans that they are; missing text becomes None."""
    import pandas as pd

    is_missing = pd.isna(values)
    if kind in ("boolean", "integer") and not is_missing.any():
        return values.astype(bool if kind == "boolean" else np.int64)
    plain = values.copy()
    plain[is_missing] = None
    if kind not in ("string", "empty") and all(
        isinstance(value, Real | Decimal | np.bool_) for value in values[~is_missing]
    ):
        return plain.astype(np.float64)  # with NaN for None
    return plain


# -- values of any column, as text, numbers, levels and times -------------------------------------


def plain_column(column: pd.Series[Any]) -> Any:
    """Convert sparse values, and Arrow's floats, dates and durations, to types of NumPy."""
    import pandas as pd

    dtype = value_type(column.dtype)
    if isinstance(column.dtype, pd.SparseDtype):
        return pd.Series(np.asarray(column), column.index)
    if isinstance(dtype, pd.ArrowDtype):
        from pyarrow import types

        if types.is_temporal(dtype.pyarrow_dtype):
            values: Any = column.array
            found = values.__arrow_array__().to_pandas(date_as_object=False)
            return found.set_axis(column.index)
        if dtype.kind == "f":  # Arrow does not take NaN for a missing value
            plain = column.to_numpy(cast(Any, dtype).numpy_dtype, na_value=np.nan)
            return pd.Series(plain, column.index)
    if isinstance(dtype, pd.PeriodDtype):
        return column.astype(dtype).dt.to_timestamp()
    return column


def as_text(values: Any) -> Any:
    """Convert values to an Arrow array of text; those of other types get the names of levels."""
    import pyarrow as pa

    values = getattr(values, "array", values)
    with suppress(pa.ArrowException, OverflowError):  # such as infinity among durations
        text = pa.array(values, from_pandas=True)
        if isinstance(text, pa.ChunkedArray):
            text = text.combine_chunks()
        if pa.types.is_string(text.type) or pa.types.is_large_string(text.type):
            return text
    names = [None if is_missing_value(value) else level_name(value) for value in values]
    return pa.array(names, pa.large_string())


def read_floats(column: Column, form: NumberForm = ANY_FORM) -> NDArray[np.float64]:
    """Read numbers; durations become seconds, and what is no number becomes NaN.

    ``form`` is that of numbers in text. If it is not known, a point is the decimal point, and
    "1,234" becomes NaN, unless the other values of the column show what the comma is.
    """
    if isinstance(column, list):
        return np.array([_read_float(value, form) for value in column], np.float64)
    import pandas as pd

    found: NDArray[np.float64]
    series = plain_column(column)
    if isinstance(series.dtype, pd.CategoricalDtype):
        of_category = read_floats(series.cat.categories.to_series(), form)
        found = np.append(of_category, np.nan)[series.cat.codes]
    elif series.dtype.kind == "M":
        found = np.full(len(series), np.nan)
    elif series.dtype.kind == "m":
        found = series.dt.total_seconds().to_numpy(np.float64)
    elif series.dtype == np.dtype(object) and not _is_text(series):
        found = read_floats(series.tolist(), form)
    elif kind_of(series) == NUMBER:
        found = series.to_numpy(np.float64, na_value=np.nan)
    else:
        found = _read_text(as_text(series), form)
    return found


def _is_text(series: pd.Series[Any]) -> bool:
    import pandas as pd

    return pd.api.types.infer_dtype(series, skipna=True) == "string"


def _read_text(text: Any, form: NumberForm) -> NDArray[np.float64]:
    if form == ANY_FORM:
        shown = parse_text.find_number_form(parse_text.summarise_text(text), NEARLY_ALL)
        form = shown if shown and not shown.unit else form
    found = parse_text.read_numbers(text, form)
    is_odd = np.isnan(found) & text.is_valid().to_numpy(zero_copy_only=False)
    if is_odd.any():
        odd = text.filter(is_odd).dictionary_encode()
        by_value = np.array([_read_float(value, form) for value in odd.dictionary.to_pylist()])
        found[is_odd] = by_value[odd.indices.to_numpy()]
    return found


def _read_float(value: Any, form: NumberForm) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, np.timedelta64):
        return float(value / np.timedelta64(1, "s"))
    if isinstance(value, str):
        if value in BOOLEANS or value.isdecimal():  # also 1067 as "01067"
            return float(BOOLEANS.get(value, value))
        return parse_text.read_number(value, form)
    try:
        return float(value)
    except (TypeError, ValueError):
        return np.nan


def level_name(value: Any) -> str:
    """Name a level. The number 3 has the same name as an integer, as a float and as text.

    So has 0.1 in single precision, which is 0.10000000149011612 in double precision.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, float | np.floating):
        if float(value).is_integer():
            return str(int(value))
        with np.errstate(over="ignore"):
            single = np.float32(value)
        # NumPy would round a Python float before it compares them.
        return str(single) if float(single) == float(value) else str(float(value))
    return str(value)


def type_levels(names: Sequence[str], dtype: Any) -> NDArray[Any]:
    """Convert names of levels back to values of a column's type; other text stays text."""
    values = np.array(names, dtype=object)
    dtype = value_type(dtype)
    plain = np.dtype(getattr(dtype, "numpy_dtype", dtype) if dtype.kind in "biuf" else object)
    if plain.kind == "b":
        return np.isin(values, ["1", "True"])
    with suppress(ValueError):
        values = values.astype(plain)
    return values


def plain_name(text: str) -> str:
    """Name a number or boolean in text like its value: 1.1 for "1.10", and 1067 for "01067"."""
    if text in BOOLEANS:
        return str(BOOLEANS[text])
    text = text.strip()
    if text.isdecimal() and text.isascii():
        return text.lstrip("0") or "0"
    return level_name(float(text)) if _PLAIN_NUMBER.fullmatch(text) else text


def factorise(column: pd.Series[Any]) -> tuple[NDArray[np.intp], Any]:
    """Return the number of each row's level, -1 where it is missing, and an array of the levels."""
    import pandas as pd

    codes: Any
    if isinstance(column.dtype, pd.CategoricalDtype):
        codes = column.cat.codes.to_numpy(np.intp)
        return codes, column.cat.categories
    factorize: Any = pd.factorize
    kind = pd.api.types.infer_dtype(column) if column.dtype == np.dtype(object) else ""
    if not kind.startswith("mixed"):  # where Python takes 0 and False for the same level
        with suppress(TypeError, NotImplementedError):  # lists and other values without a hash
            codes, levels = factorize(column)
            return codes, levels
    codes, levels = factorize(column.astype(object).map(level_name, na_action="ignore"))
    return codes, levels


def read_codes(
    column: Column, codes: Mapping[str, int], other: int, missing: int
) -> NDArray[np.int32]:
    """Read levels as codes, with one code for levels that have none, and one for missing values."""
    numbers: Any = range(len(column))
    levels: Any = column
    if not isinstance(column, list):
        numbers, levels = factorise(column)
        levels = levels.tolist()
    found = []
    for level in levels:
        name = level_name(level)
        code = codes[name] if name in codes else codes.get(plain_name(name), other)
        found.append(missing if is_missing_value(level) else code)
    # A missing value has the number -1, which selects the last entry.
    of_rows: NDArray[np.int32] = np.array([*found, missing], np.int32)[numbers]
    return of_rows


def is_missing_value(value: Any) -> bool:
    """Whether a value is None, NaN, or pandas' NA or NaT."""
    import pandas as pd

    is_nan = isinstance(value, float | np.floating | Decimal) and value != value
    return value is None or value is pd.NA or value is pd.NaT or is_nan


def read_times(column: Column, zone: str | None, form: str = ISO) -> Times:
    """Read the local times of a zone, in microseconds; what is no time becomes NaT.

    Times without a zone are taken as they are. Without ``zone``, others are those of UTC. Text is
    in ISO 8601, in the column's ``form``, such as "%d.%m.%Y", or in one that tells the day from the
    month.
    """
    if isinstance(column, list):
        return np.array([_read_time(value, zone, form) for value in column], "M8[us]")

    series = plain_column(column)
    found: Times = np.full(len(series), "NaT", "M8[us]")
    if series.dtype.kind == "M":
        if getattr(series.dtype, "tz", None) is not None:
            series = series.dt.tz_convert(zone or "UTC").dt.tz_localize(None)
        found = series.to_numpy("M8[us]")
    if series.dtype.kind in "iufbmM":
        return found
    is_read = np.zeros(len(series), bool)
    if series.dtype != np.dtype(object) or _is_text(series):
        text = as_text(series)
        found = parse_text.read_times(text, form, zone)
        if np.isnat(found).sum() > text.null_count:
            second = ISO
            if form == ISO:  # the other values of the column may tell the day from the month
                form = second = (
                    parse_text.find_time_form(parse_text.summarise_text(text), NEARLY_ALL) or ISO
                )
            found = np.where(np.isnat(found), parse_text.read_times(text, second, zone), found)
        is_read = ~np.isnat(found)
    if not is_read.all():
        codes, values = factorise(series[~is_read])
        by_value: Times = np.array([*(_read_time(v, zone, form) for v in values), "NaT"], "M8[us]")
        found[~is_read] = by_value[codes]
    return found


def _read_time(value: Any, zone: str | None, form: str) -> Any:
    import pandas as pd

    if isinstance(value, str):
        value = parse_text.read_time(value, form)
    if value is None or isinstance(value, int | float):
        return np.datetime64("NaT")
    with suppress(TypeError, ValueError, OverflowError):
        time = pd.Timestamp(value.to_timestamp() if isinstance(value, pd.Period) else value)
        if time.tzinfo is not None:
            time = time.tz_convert(zone or "UTC").tz_localize(None)
        return time.to_datetime64()
    return np.datetime64("NaT")


def find_sort_key(column: pd.Series[Any]) -> SortKey | None:
    """Find how to sort a column: by its ordered categories, or as numbers or times, also in text.

    Text with the same letters around its digits, such as "2024-W05" and "05/2023", is sorted by the
    year, and then by its other numbers. Returns None if the order is not certain.
    """
    import pandas as pd

    if isinstance(column.dtype, pd.CategoricalDtype) and column.cat.ordered:
        return _read_ranks
    kind = kind_of(column)
    if kind == NUMBER:
        return read_floats
    if kind == TIME:
        return partial(read_times, zone=None)
    names = as_text(factorise(column)[1])
    summary = parse_text.summarise_text(names)
    time_form = parse_text.find_time_form(summary, 0.5)
    if time_form is not None:
        return partial(read_times, zone=None, form=time_form) if time_form else None
    known = names.to_pylist()
    if all(map(_YEAR_LAST.fullmatch, known)) and not all(map(_YEAR_FIRST.fullmatch, known)):
        return None
    number_form = parse_text.find_probable_form(summary)
    if number_form is not None:
        return partial(read_floats, form=number_form)
    are_alike = len({re.sub("[0-9]+", "0", name) for name in known}) == 1
    return _read_period if are_alike and all(map(_PERIOD.fullmatch, known)) else None


def _read_period(column: pd.Series[Any]) -> NDArray[np.float64]:
    """Read the one or two numbers in text as one, with the larger first, which is the year."""
    found = column.astype("str").str.extract(r"([0-9]+)(?:[^0-9]+([0-9]+))?")
    first, second = found.to_numpy(np.float64, na_value=np.nan).T
    return np.asarray(np.fmax(first, second) * 1e3 + np.fmin(first, second))


def _read_ranks(column: pd.Series[Any]) -> NDArray[Any]:
    return column.cat.codes.where(column.notna()).to_numpy(np.float64)
