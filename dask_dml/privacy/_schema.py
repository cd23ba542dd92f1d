"""The public schema of a table, which turns raw values into bounded numbers.

A value is encoded without looking at any other value, and no value raises an error or a warning,
except an id that has been a float.
The converters in `_data.values.dtypes` are not used, because they infer formats from whole
columns.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from numbers import Real
from typing import Any, TypeAlias

import numpy as np
import pandas as pd
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.values.category_names import category_name, plain_name
from dask_dml._data.values.dtypes import is_missing_value, value_type
from dask_dml._data.values.parse_text import (
    BOOLEANS,
    FALSE,
    MISSING_MARKS,
    TRUE,
    NumberFormat,
    parse_number,
)
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError, IncompatibleError

_BOOLEAN_SPELLINGS = ([*FALSE, "0"], [*TRUE, "1"])
# How programs print a float that may be too large to hold an integer exactly.
_LARGE_FLOAT = re.compile(r"-?(\d(\.\d+)?[eE]\+\d+|\d\.\d+[eE]\d+|\d{16,}\.0+)")


@dataclass(frozen=True)
class Range:
    """A numeric column. Values are clipped to the range, and anything else is missing."""

    low: float
    high: float

    def encode(self, column: pd.Series[Any]) -> Array:
        """Return the clipped values, with NaN for missing ones."""
        if isinstance(column.dtype, np.dtype) and column.dtype.kind in "biuf":
            with np.errstate(all="ignore"):
                # Adding 0 turns a signaling NaN into a plain one, which causes no warning later.
                numbers = column.to_numpy(np.float64) + 0.0
        else:
            numbers = _map_values(column, _read_number, np.float64)
        return np.clip(numbers, self.low, self.high)


@dataclass(frozen=True)
class CategoryList:
    """A categorical column. Values that are not among the categories are missing."""

    values: Sequence[Any]

    @cached_property
    def codes(self) -> dict[str, int]:
        """Map the names of the categories, and other spellings of booleans, to their indices."""
        codes = {_canonical_name(value): code for code, value in enumerate(self.values)}
        for spellings in _BOOLEAN_SPELLINGS:
            matches = [codes[name] for name in spellings if name in codes]
            # Accept all spellings of true (or false), unless the schema tells some of them apart.
            if len(matches) == 1:
                codes |= dict.fromkeys(spellings, matches[0])
        return codes

    def get_code(self, value: object) -> float:
        """Return the index of a value's category, or NaN if it has none."""
        name = _canonical_name(value)
        with suppress(ValueError):
            if name not in self.codes:
                name = plain_name(name)  # such as "1.5" for "1.50"
        return self.codes.get(name, math.nan)

    def encode(self, column: pd.Series[Any]) -> Array:
        """Return the code of each value."""
        return _map_values(column, self.get_code, np.float64)


Column: TypeAlias = Range | CategoryList
Schema: TypeAlias = Mapping[str, Column]


def parse_schema(given: object) -> Schema:
    """Check the user's schema, in which a tuple is a range and a list holds categories."""
    if not (isinstance(given, Mapping) and given and all(isinstance(name, str) for name in given)):
        raise IncompatibleError(
            f"schema must map column names to ranges or categories, found {given!r:.80}: write it "
            "like {'age': (0, 120), 'ward': ['A', 'B']}"
        )
    return {name: _parse_column(name, entry) for name, entry in given.items()}


def _parse_column(name: str, entry: Any) -> Column:
    """Parse a range or a list of categories. Their JSON forms become a tuple or a list first."""
    match entry:
        case {"range": [low, high], **others} if not others:
            entry = (low, high)
        case {"categories": [*categories], **others} if not others:
            entry = categories
    if isinstance(entry, tuple) and len(entry) == 2 and all(isinstance(v, Real) for v in entry):
        low, high = entry
        magnitude = max(abs(low), abs(high))
        # Squares must be finite, and float64 must be able to divide the range into many bins.
        if 1e-100 < magnitude < 1e100 and high - low > 1e-10 * magnitude:
            return Range(float(low), float(high))
    elif isinstance(entry, list | range):
        values = [value.item() if isinstance(value, np.generic) else value for value in entry]
        names = {_canonical_name(value) for value in values if isinstance(value, str | int | float)}
        # A value that is repeated, missing (named "") or of another type leaves us a name short.
        are_valid_and_distinct = len(names - {""}) == len(values)
        if values and are_valid_and_distinct:
            return CategoryList(values)
    raise IncompatibleError(
        f"column {name!r} has no usable range or categories in the schema, found {entry!r:.80}: "
        "give a tuple (low, high) of finite numbers, or a list of distinct strings, numbers or "
        "booleans without missing values. Take them from public knowledge, never from the data"
    )


def check_pairs(given: Mapping[str, Any]) -> dict[str, str]:
    """Refuse lists such as [0, 120], which could be a range or two categories.

    Consecutive integers such as [0, 1] are nearly always categories, so they pass. The result maps
    their columns to the advice for a warning. ``given`` must have passed `parse_schema`.
    """
    doubts = {}
    for name, entry in given.items():
        is_pair = isinstance(entry, list) and len(entry) == 2
        if not (is_pair and all(map(_is_number, entry)) and entry[0] < entry[1]):
            continue
        low, high = entry
        advice = (
            f"column {name!r} has [{low}, {high}] in the schema, which may be a range or two "
            f'categories: write ({low}, {high}) or {{"range": [{low}, {high}]}} for a range, and '
            f'{{"categories": [{low}, {high}]}} for categories'
        )
        are_consecutive = high == low + 1 and low % 1 == 0
        if not are_consecutive:
            raise IncompatibleError(advice)
        doubts[name] = advice
    return doubts


def _is_number(value: object) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)


def schema_to_json(schema: Schema) -> dict[str, dict[str, list[Any]]]:
    """Return a schema in the form for `parse_schema` that needs no tuples."""
    return {
        name: {"range" if isinstance(entry, tuple) else "categories": list(entry)}
        for name, entry in format_schema(schema).items()
    }


def format_schema(schema: Schema) -> dict[str, Any]:
    """Return a schema in the form that `parse_schema` takes."""
    return {
        name: (column.low, column.high) if isinstance(column, Range) else list(column.values)
        for name, column in schema.items()
    }


def select_columns(frame: Any, names: Sequence[str], argument: str) -> Any:
    """Return some columns of a pandas or Dask DataFrame, checking only their names and dtypes."""
    for name in names:
        n_matches = list(frame.columns).count(name)
        if n_matches != 1:
            raise DataError(
                f"{argument} must have one column {name!r}, but has {n_matches}: rename a column, "
                "or call reset_index() if this is the index"
            )
        if value_type(frame[name].dtype).kind in "mM":
            raise DataError(
                f"column {name!r} of {argument} holds dates or durations: replace it with numbers, "
                "such as the year or a count of days, and give their range in the schema"
            )
    return frame[list(names)]


def encode_rows(schema: Schema, frame: pd.DataFrame) -> Array:
    """Return the columns of the schema as a matrix of shape (n, len(schema))."""
    return np.column_stack([column.encode(frame[name]) for name, column in schema.items()])


def check_id_type(column: Any) -> None:
    """Refuse a pandas or Dask Series of ids whose dtype is a float, without reading any value."""
    if value_type(column.dtype).kind in "fc":
        raise _float_ids_error(column.name)


def _float_ids_error(name: object) -> DataError:
    return DataError(
        f"unit={name!r} must hold integers or text, but has ids that are or have been floats. One "
        "missing id can turn a column into floats, which merges other people's ids and voids the "
        "guarantee: read the original ids with the dtype 'Int64' or 'str', or pass their files"
    )


def read_person_ids(column: pd.Series[Any]) -> NDArray[np.object_]:
    """Return ids as strings, with None for missing ones. Raises DataError for floats."""
    check_id_type(column)

    def read(value: Any) -> str | None:
        is_float = isinstance(value, float | np.floating) and not math.isnan(value)
        is_float_as_text = isinstance(value, str) and _LARGE_FLOAT.fullmatch(value.strip())
        if is_float or is_float_as_text:
            raise _float_ids_error(column.name)
        name = _canonical_name(value)
        # `ascii` escapes null characters, which confuse pandas, and lone surrogates, which Arrow
        # refuses.
        return None if name in MISSING_MARKS else ascii(name)

    return _map_values(column, read, np.object_)


def _map_values(
    column: pd.Series[Any], function: Callable[[Any], Any], dtype: DTypeLike
) -> NDArray[Any]:
    """Apply a function to each value; where it is safe, only once for each distinct value."""
    if column.dtype == object or getattr(column.dtype, "storage", "") == "python":
        # `factorize` would merge values such as 1 and True, and keep whichever comes first.
        return np.fromiter(map(function, column), dtype, len(column))
    codes, distinct = pd.factorize(column)
    results: NDArray[Any] = np.fromiter(map(function, [*distinct, None]), dtype)
    return results[codes]  # The code -1 of a missing value selects the result for None.


def _read_number(value: Any) -> float:
    """Convert any value to a float, or else to NaN, without an error or a warning."""
    if isinstance(value, str):
        value = BOOLEANS.get(value, value)
    # NumPy warns when it converts a complex number, and converts some dates to their ticks.
    if not isinstance(value, np.complexfloating | np.datetime64 | np.timedelta64 | np.ndarray):
        with suppress(ArithmeticError, TypeError, ValueError):
            return float(value)
    if isinstance(value, str):  # Our parser knows more notations than `float` does.
        with suppress(ValueError):
            return parse_number(value, NumberFormat())
    return math.nan


def _canonical_name(value: object) -> str:
    """Return one name for 3, 3.0, "3" and "3.0", or "" for a missing value."""
    with suppress(ArithmeticError, ValueError):
        if not is_missing_value(value):
            name = category_name(value).strip()
            integer = name.removesuffix(".0")
            return integer if integer.lstrip("-").isdecimal() else name
    return ""
