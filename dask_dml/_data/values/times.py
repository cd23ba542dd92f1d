"""Read a column as times, parsing text if need be. As in `floats`, it may be a short list."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from dask_dml._data.values import parse_text
from dask_dml._data.values.category_names import as_text
from dask_dml._data.values.dates import POSIX_FIRST_YEAR, Times
from dask_dml._data.values.dtypes import NEARLY_ALL, Column, type_of
from dask_dml._data.values.factorized import factorize
from dask_dml._data.values.parse_text import ISO
from dask_dml._data.values.plain_values import plain_column

if TYPE_CHECKING:
    # This module always imports pandas lazily, because workers import it and pandas takes 65 MB.
    import pyarrow as pa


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
