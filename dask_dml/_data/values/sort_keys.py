"""Find the order of a column of times, numbers, periods or ordered categories."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values import parse_text
from dask_dml._data.values.category_names import as_text
from dask_dml._data.values.dtypes import NUMBER, TIME, kind_of
from dask_dml._data.values.factorized import factorize
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.times import read_times

if TYPE_CHECKING:
    # This module always imports pandas lazily, because workers import it and pandas takes 65 MB.
    import pandas as pd

# A function that converts a column to sortable values.
SortKey: TypeAlias = "Callable[[pd.Series[Any]], NDArray[Any]]"
# These match dates without separators. The year comes last in 052023 and 31122024, and first in
# 202305 and 20241231.
_YEAR_LAST = re.compile(r"\D*([0-9]{2}){1,2}(19|20)[0-9]{2}\D*")
_YEAR_FIRST = re.compile(r"\D*(19|20)[0-9]{2}(0[1-9]|1[0-2])([0-9]{2})?\D*")
# This matches labels of weeks, months and similar periods. They contain a single number (W05), or a
# year and one more number (2024-W05, 05/2023).
_PERIOD = re.compile(r"\D*([0-9]+|[0-9]{4}\D+[0-9]{1,3}|[0-9]{1,2}\D+[0-9]{4})\D*")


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
