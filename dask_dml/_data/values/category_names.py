"""Name categories, so that a value has the same name whatever type it arrives in."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values.dtypes import R_MISSING_INTEGER, is_missing_value, value_type
from dask_dml._data.values.parse_text import BOOLEANS

if TYPE_CHECKING:
    # This module always imports pandas lazily, because workers import it and pandas takes 65 MB.
    import pyarrow as pa

# A longer exponent is the end of a hash, such as "12e45678".
PLAIN_NUMBER = re.compile(r"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]{1,2})?")
_LOCAL_TIME = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2})[T ]([0-9:]{8})(?:\.0+)?")
# Numbers and local times consist of these.
_NUMBER_CHARACTERS = "0123456789+-.eET: "
# This matches all text that `plain_name` may change, other than by stripping spaces and zeros.
_RESPELLED = rf"^(?:{PLAIN_NUMBER.pattern}|{_LOCAL_TIME.pattern}|{'|'.join(BOOLEANS)})$"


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
