"""The forms in which a category may reach an exported model.

A model knows its categories by name, such as "1.5" or "2024-03-05 00:00:00". Other programs write
the same values differently: "1.50", or whatever date format the session has. SQL therefore compares
numbers, times and durations by value. ONNX cannot parse text, and gets their usual spellings.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import TypeAlias

import numpy as np
import pandas as pd

from dask_dml._data.values.category_names import PLAIN_NUMBER, category_name, plain_name
from dask_dml._data.values.parse_text import FALSE, TRUE
from dask_dml._tools.export.expressions import CategoryValue

Spelling: TypeAlias = str | CategoryValue

# From here on, float64 no longer holds every integer.
EXACT_INTEGER_LIMIT = 2**53

_BOOLEANS = {"0": FALSE, "1": TRUE, "False": [*FALSE, "0"], "True": [*TRUE, "1"]}
# These match what `str` makes of a date, a Timestamp and a Timedelta.
_TIME = re.compile(r"\d{4}-\d\d-\d\d( \d\d:\d\d:\d\d(\.\d+)?([-+]\d\d:\d\d)?)?", re.ASCII)
_DURATION = re.compile(r"-?\d+ days \+?\d\d:\d\d:\d\d(\.\d+)?", re.ASCII)
_CLOCK = re.compile(r"(\d\d:\d\d:\d\d)(\.\d{6})?([-+]\d\d:\d\d)?", re.ASCII)
_HUGE_INTEGER = re.compile(r"-?[1-9][0-9]{15,99}")
_MIDNIGHT = re.compile(r" \+?00:00:00$")
# Such a number was text in training, so its spelling matters.
_WRITTEN_NUMBER = re.compile(r"[+.]|-?0[0-9]")


def list_spellings(categories: Collection[str]) -> dict[Spelling, str]:
    """Map each form in which a category may reach an exported model to the category's name.

    For example, the category "1" may arrive as that text, as a number, or with a space before or
    after it.
    """
    spellings = _list_with_leading_zeros(categories) | _list_unpadded(categories)
    # A padded text stands for the same category as the stripped one, or else for itself.
    padded: dict[Spelling, str] = {
        text: spellings.get(text.strip(), text) for text in _pad(spellings)
    }
    return padded | spellings


def list_strict_spellings(categories: Collection[str]) -> dict[Spelling, str]:
    """Map the forms in which categories may arrive to their names, if text must match exactly.

    If all categories look like numbers, times or booleans, the column may have had such a type, so
    their values and other spellings are listed too. Otherwise, only the names match.
    """
    may_be_typed = all(_read_values(name) or _spell_as_databases(name) for name in categories)
    if not may_be_typed:
        return {name: name for name in categories}
    spellings = _list_unpadded(categories)
    # Text with spaces maps to itself, so that it stays unseen instead of matching by its value.
    unseen: dict[Spelling, str] = {text: text for text in _pad(spellings)}
    return unseen | spellings


def _list_unpadded(categories: Collection[str]) -> dict[Spelling, str]:
    """Map each category's name, values and other spellings to it, without adding spaces.

    If a text stands for several categories, a category's own name comes first, then a database's
    spelling, and then Python's.
    """
    spellings: dict[Spelling, str] = {name: name for name in categories}
    for name in categories:
        for text in _spell_as_databases(name):
            spellings.setdefault(text, name)
    names_by_value = _list_values(categories)
    for value, name in names_by_value.items():
        spellings[value] = name  # A value is no text, so it replaces nothing.
        for text in _spell_as_python(value, name):
            spellings.setdefault(text, name)
    return spellings


def _list_with_leading_zeros(categories: Collection[str]) -> dict[Spelling, str]:
    """Pad the integer categories with zeros, to each width that a zero-padded category has.

    For example, "007" and "12" give "007" and "012". Each of these maps to itself, so that the
    encoder is asked about that very text, and SQL does not match it by its value.
    """
    integers = [name for name in categories if name.isascii() and name.isdecimal()]
    # `plain_name` strips leading zeros.
    widths = sorted({len(name) for name in integers if name != plain_name(name)})
    zero_padded = (plain_name(name).zfill(width) for name in integers for width in widths)
    return {text: text for text in zero_padded}


def _spell_as_databases(name: str) -> list[str]:
    """Return how databases write a boolean, infinity, a huge float or a time of day.

    The list is empty for any other name.
    """
    if name in ("inf", "-inf"):
        return [name.title(), name.replace("inf", "Infinity")]
    if _HUGE_INTEGER.fullmatch(name) and float(name) == int(name):
        return [repr(float(name)), np.format_float_scientific(float(name), trim="0")]
    if clock := _CLOCK.fullmatch(name):
        seconds, fraction, offset = clock.groups("")
        # "12:30:00.500000+01:00" becomes "12:30:00.5+01".
        return [seconds + fraction.rstrip("0") + offset.removesuffix(":00")]
    return _BOOLEANS.get(name, [])


def _pad(spellings: Collection[Spelling]) -> Iterator[str]:
    """Yield each text with a space before or after it, as in the fields of some CSV files."""
    for text in spellings:
        if isinstance(text, str):
            yield from (f" {text}", f"{text} ")


def read_number_value(text: str) -> CategoryValue | None:
    """Parse a text as a number; None if it is none, or is too large to be exact as a float."""
    if PLAIN_NUMBER.fullmatch(text) and abs(float(text)) < EXACT_INTEGER_LIMIT:
        return CategoryValue("number", float(text))
    return None


def _list_values(categories: Collection[str]) -> dict[CategoryValue, str]:
    """Map each value to its category.

    If several categories share a value, as "1.1" and "1.10" do, the one in normal form ("1.1") gets
    it, as in Python. If none is in normal form, the value is left out.
    """
    candidates = defaultdict[CategoryValue, list[str]](list)
    for name in categories:
        for value in _read_values(name):
            candidates[value].append(name)
    category_of = {}
    for value, names in candidates.items():
        if len(names) == 1:
            category_of[value] = names[0]
        elif plain_name(names[0]) in names:
            category_of[value] = plain_name(names[0])
    return category_of


def _read_values(name: str) -> list[CategoryValue]:
    """Return the numbers, times or durations that belong to the category called ``name``.

    A number can have two: the category "0.1" has both 0.1 and ``float(np.float32(0.1))``.
    """
    number = read_number_value(name)
    was_text_in_training = _WRITTEN_NUMBER.match(name)  # such as "007" or "+1"
    if number is not None and not was_text_in_training:
        widened = float(np.float32(number.value))
        if widened != number.value and category_name(widened) == name:
            return [number, CategoryValue("number", widened)]
        return [number]
    with suppress(ValueError, OverflowError):  # such as 30 February
        if _TIME.fullmatch(name):
            time = pd.Timestamp(name).to_datetime64().astype("M8[us]")
            return [CategoryValue("time", float(time.astype(np.int64)))]
        if _DURATION.fullmatch(name):
            return [CategoryValue("duration", pd.Timedelta(name) // pd.Timedelta(1, "us"))]
    return []


def _spell_as_python(value: CategoryValue, name: str) -> Iterator[str]:
    """Yield what `str` and pandas' `astype(str)` may make of a value."""
    if value.kind == "number":
        # Both zeros are one category, but they print differently.
        for number in (0.0, -0.0) if value.value == 0.0 else (value.value,):
            yield repr(number)
            yield repr(number).removesuffix(".0")
        return
    yield _MIDNIGHT.sub("", name)
    if value.kind == "duration":
        # pandas may give all durations of a column the same number of decimals.
        seconds, _, decimals = name.partition(".")
        for n_decimals in (3, 6, 9):
            yield f"{seconds}.{decimals.rstrip('0').ljust(n_decimals, '0')}"
    if value.kind == "time":
        time = pd.Timestamp(name)
        for precision in ("auto", "milliseconds", "microseconds"):
            text = time.isoformat(" ", precision)
            if pd.Timestamp(text) == time:
                yield text
        yield time.isoformat()
