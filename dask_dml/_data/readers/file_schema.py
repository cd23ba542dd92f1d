"""Infers the types of the text columns of CSV files and of Hive partitions.

A column is given a type only if every value in all files either parses as that type or is a
missing-value marker. Otherwise it stays text, with its values exactly as written.
"""

from __future__ import annotations

import codecs
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from numbers import Integral
from typing import Any, cast

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from dask_dml._data.values import parse_text
from dask_dml._data.values.dtypes import INEXACT_INTEGER, NEARLY_ALL
from dask_dml._data.values.notation import Notation
from dask_dml._data.values.parse_text import (
    BOOLEANS,
    ISO,
    MISSING_MARKS,
    NumberFormat,
    TextSummary,
)
from dask_dml._data.values.texts import encode_text
from dask_dml._utils.arrays import locate_largest
from dask_dml.errors import IngestError

# Integers with up to this many digits fit exactly in a float64 and in an int64, respectively.
_FLOAT_DIGITS = 15
_INTEGER_DIGITS = 18
# If a column stays text although at least this fraction of its values are numbers or dates, the
# user is warned.
_MOSTLY = 0.5
# So many rows are searched for words. One word proves that the column is text, so only the
# most frequent get their patterns counted, as examples for that warning.
_SAMPLED_ROWS = 200
_MAX_WORDS = 50
# This matches ranges such as "2-10", "100+", "3 or more" and "<5". When they occur among numbers,
# we must not suggest treating them as missing values.
_RANGE = re.compile(r"[<>≤≥]|(?i:under|over|up to|less than|more than) \d|\d[\d.,]*([-–].|[+ ])")
_CODE = re.compile(r"\d+[A-Za-z]+|[A-Za-z]+[ -]?\d+")  # such as 85123A or PC 17599
_LAST_ASCII = 127
_ACCENTS = "[\u0300-\u036f\u3099\u309a]"
_PLAIN_NUMBER = re.compile(r"-?[\d.]+([eE][-+]?\d+)?")
# For each `ColumnType.kind`, the type that Arrow parses a plain column as.
ARROW_TYPES = {
    "b": pa.bool_(),
    "i": pa.int64(),
    "u": pa.uint64(),
    "f": pa.float64(),
    "M": pa.timestamp("us"),
}


def unique_names(names: Sequence[str], label: str) -> list[str]:
    """Return the column names as a list, or raise an `IngestError` if there are duplicates."""
    twice = sorted(name for name, count in Counter(names).items() if count > 1)
    if twice:
        raise IngestError(f"{label} has more than one column named {', '.join(twice)}")
    return list(names)


@dataclass(frozen=True)
class CsvOptions:
    """Options for parsing CSV files. Options that are None are detected automatically.

    - ``max_sniffed_rows``: how many rows may have a say in the dialect.
    - ``categorical``: columns of categories or labels, which are never parsed as dates and never
      trigger a warning.
    - ``as_text``: columns that are read as text, without type inference.
    - ``known_names``: the columns of the training data, whose spelling replaces that of a file.
    - ``known_decimals``: the decimal mark that each column had in the training data. It is used if
      the column's values are ambiguous.
    - ``known_times``: likewise, the format of each column of dates.
    - ``warns``: whether to warn of columns that are mostly, but not entirely, numbers or dates.
    - ``quotes_values``: whether that warning explains each column with examples.
    - ``partition_bytes``: the size of a partition in memory. This also applies to Parquet files.
    """

    sep: str | None = None
    decimal: str | None = None
    thousands: str | None = None
    encoding: str | None = None
    na_values: Sequence[str] = ()
    header: bool | None = None
    names: Sequence[str] | None = None
    skiprows: int | None = None
    quotechar: str | None = None
    max_sniffed_rows: int | None = field(default=None, compare=False)
    categorical: Collection[str] = field(default=(), compare=False)
    as_text: Collection[str] = field(default=(), compare=False)
    known_names: Collection[str] = field(default=(), compare=False)
    known_decimals: Mapping[str, str] = field(default_factory=dict, compare=False)
    known_times: Mapping[str, str] = field(default_factory=dict, compare=False)
    warns: bool = field(default=True, compare=False)
    quotes_values: bool = field(default=True, compare=False)
    partition_bytes: int | None = field(default=None, compare=False)

    def __post_init__(self) -> None:
        if isinstance(self.na_values, str | Mapping):
            raise IngestError(f"na_values must be a list of strings, found {self.na_values!r}")
        if self.sep is not None and not re.fullmatch(r'[^\r\n"\0\x80-\U0010ffff]', self.sep):
            raise IngestError(f"sep must be one character of ASCII, found {self.sep!r}")
        if self.quotechar not in (None, "", '"', "'"):
            raise IngestError(f"quotechar must be '\"', \"'\" or '', found {self.quotechar!r}")
        if not isinstance(self.header, bool | None):
            raise IngestError(
                f"header must be True or False, found {self.header!r}: pass skiprows=... for the "
                "lines above it"
            )
        if not (
            self.skiprows is None or (isinstance(self.skiprows, Integral) and self.skiprows >= 0)
        ):
            raise IngestError(f"skiprows must be a number of lines, found {self.skiprows!r}")
        if self.names is not None:
            if isinstance(self.names, str) or not all(isinstance(n, str) and n for n in self.names):
                raise IngestError(f"names must be a list of strings, found {self.names!r}")
            object.__setattr__(self, "names", tuple(unique_names(self.names, "names")))
        for name, marks in {"decimal": [".", ","], "thousands": [",", ".", " ", "'"]}.items():
            mark = getattr(self, name)
            if mark is not None and (mark not in marks or self.decimal == self.thousands):
                raise IngestError(
                    f"{name} must be one of {marks}, and decimal and thousands must differ: "
                    f"found {mark!r}"
                )
        if self.encoding is not None:
            try:
                codecs.lookup(self.encoding)
            except LookupError as error:
                raise IngestError(f"encoding: {error}; try 'utf-8' or 'cp1252'") from error

    def require_defaults(self, kind: str) -> None:
        """Raise IngestError if any CSV option is set. Call this for sources that are not CSV.

        ``kind`` names the type of the source in the error message.
        """
        if replace(self, na_values=tuple(self.na_values)) != CsvOptions():
            raise IngestError(
                "sep, decimal, thousands, encoding, na_values, header, names, skiprows and "
                f"quotechar are for CSV files, and source is {kind}: leave them out"
            )

    @property
    def missing(self) -> frozenset[str]:
        """The strings that mark a missing value in any column."""
        # A number such as -1 stands for both "-1" and "-1.0".
        numbers = (float(value) for value in self.na_values if not isinstance(value, str))
        return frozenset(("", *map(str, self.na_values), *map(str, numbers)))

    @property
    def decimals(self) -> str:
        """The candidate decimal marks, given the ``decimal`` and ``thousands`` options."""
        if self.decimal:
            return self.decimal
        return "".join(mark for mark in ".," if mark != self.thousands)


@dataclass(frozen=True)
class ColumnType:
    """The pandas dtype of a column, and how to parse its text.

    - ``marks``: the strings that mark missing values.
    - ``number``, ``time``: the format of the column's numbers or timestamps.
    - ``is_plain``: whether Arrow can parse the column directly, which is faster.
    - ``notation``: the formatting that a fitted model should remember.
    """

    dtype: Any
    marks: frozenset[str] = MISSING_MARKS
    number: NumberFormat = field(default_factory=NumberFormat)
    time: str = ISO
    is_plain: bool = False
    notation: Notation = field(default_factory=Notation)

    @property
    def kind(self) -> str:
        """The NumPy dtype kind: "b", "i", "u", "f" or "M", or "O" for text."""
        kind = getattr(pd.api.types.pandas_dtype(self.dtype), "kind", "O")
        return kind if kind in "biufM" else "O"


# This type keeps text exactly as written, including whitespace. Only empty cells count as missing.
VERBATIM = ColumnType("str", frozenset())


def keep_verbatim(chosen: ColumnType) -> ColumnType:
    """Return a column type that preserves the values exactly as they appear in the file.

    This is ``chosen`` if the column holds plainly written integers, and otherwise text.
    """
    return chosen if chosen.is_plain and chosen.dtype == "int64" else VERBATIM


@dataclass(frozen=True)
class _StaysText:
    """The decision not to parse a column."""

    # Why a column that looks like numbers or dates cannot be parsed; "" for ordinary text.
    doubt: str


def choose_types(
    columns: Mapping[str, TextSummary], options: CsvOptions, are_commas_separators: bool
) -> tuple[dict[str, ColumnType], dict[str, str]]:
    """Infer the type of each column, and explain why some columns stay text.

    ``are_commas_separators`` is True if the files are comma-separated, which makes decimal commas
    unlikely. Returns two dicts by column name: the types, and an explanation with a suggested fix
    for each column that stays text although it looks like numbers or timestamps.
    """
    number_formats = {
        name: _choose_number_format(name, summary, options) for name, summary in columns.items()
    }
    has_decimal_commas = any(
        number_format and number_format.decimal == "," for number_format in number_formats.values()
    )
    has_decimal_points = any(
        number_format and number_format.decimal == "." and "." in "".join(columns[name].known)
        for name, number_format in number_formats.items()
    )
    is_english = (are_commas_separators or has_decimal_points) and not has_decimal_commas
    # If other columns have decimal commas, we assume the same for a column of integers, so that
    # "1.000" in a later file is read as one thousand.
    usual_decimal = "," if has_decimal_commas and not are_commas_separators else ""
    for name, number_format in number_formats.items():
        if number_format and not number_format.decimal:  # as in "12.500"
            number_formats[name] = replace(number_format, decimal=usual_decimal)

    missing_marks = MISSING_MARKS | options.missing
    text_type = ColumnType("str", options.missing)
    types: dict[str, ColumnType] = {}
    doubts: dict[str, str] = {}
    for name, summary in columns.items():
        chosen = _choose_type(summary, number_formats[name], missing_marks, is_english)
        known_time = options.known_times.get(name, ISO)
        is_ambiguous = parse_text.infer_time_format(summary) == ""
        if is_ambiguous and summary.is_all_in(known_time):
            chosen = ColumnType("datetime64[us]", missing_marks, time=known_time)
        is_categorical = name in options.categorical
        if isinstance(chosen, _StaysText):
            types[name] = text_type
            if chosen.doubt and not is_categorical:
                doubts[name] = chosen.doubt
        elif is_categorical and chosen.kind == "M":
            types[name] = text_type  # Categories that look like dates keep their names as written.
        else:
            notation = _describe_notation(summary, chosen, number_formats[name], usual_decimal)
            types[name] = replace(chosen, notation=notation)
    return types, doubts


def _choose_number_format(
    name: str, summary: TextSummary, options: CsvOptions
) -> NumberFormat | None:
    """Infer a column's number format. An ambiguous decimal mark is that of training, if known."""
    form = parse_text.infer_number_format(summary, decimals=options.decimals)
    if form is not None and form.decimal == "":
        return replace(form, decimal=options.known_decimals.get(name, ""))
    return form


def _describe_notation(
    summary: TextSummary, column_type: ColumnType, form: NumberFormat | None, usual_decimal: str
) -> Notation:
    """Return the decimal mark or date format of a column, for a fitted model to remember.

    Plainly written numbers, and ISO 8601 times without a UTC offset, get the default `Notation()`.
    Numbers with neither points nor commas get ``usual_decimal``, that of the other columns.
    """
    patterns = summary.known
    if column_type.kind == "M":
        return Notation(time=column_type.time, has_offset=all(map(parse_text.has_offset, patterns)))
    if form is None or column_type.kind not in "iuf":
        return Notation()
    # The punctuation of a pattern is "", ",", "." or ",.".
    punctuations = {"".join(mark for mark in ",." if mark in pattern) for pattern in patterns}
    if punctuations == {""}:
        return Notation(usual_decimal)
    if form.decimal:
        return Notation("" if column_type.is_plain else form.decimal)
    # The mark is ambiguous. If we guessed wrong, "1.000" was read 1000 times too small, and "1,000"
    # 1000 times too large.
    if punctuations == {"."}:
        factor = 1e3
    elif punctuations == {","}:
        factor = 1e-3
    else:
        factor = None  # No single factor corrects all values.
    return Notation(column_type.number.decimal, is_guess=True, factor=factor)


def _choose_type(
    summary: TextSummary, form: NumberFormat | None, marks: frozenset[str], is_english: bool
) -> ColumnType | _StaysText:
    """Return the type of a column, unless it stays text.

    ``form`` is the format of its numbers, if any, and ``marks`` are the strings for missing values.
    With ``is_english``, an ambiguous comma separates thousands.
    """
    patterns = summary.known  # those of the values that are not missing
    has_missing = patterns.total() < summary.patterns.total()
    is_all_missing = not patterns and not summary.n_uncounted
    if is_all_missing:
        return ColumnType("float64", marks, is_plain=True)
    if all(pattern in BOOLEANS for pattern in patterns):
        return ColumnType("boolean" if has_missing else "bool", marks, is_plain=True)
    if form is None or form.unit:  # Numbers with a unit are no times either, and so stay text.
        return _choose_time_type(summary, marks)
    with_comma = [pattern for pattern in patterns if "," in pattern]
    fits_either_mark = form.decimal == ""
    if fits_either_mark and with_comma and not is_english:
        return _StaysText(
            f"the comma in {summary.examples[with_comma[0]]!r} may be a decimal comma or separate "
            "thousands: pass decimal=',' or thousands=','"
        )
    return _choose_number_type(patterns, NumberFormat(form.decimal or "."), marks, has_missing)


def _choose_time_type(summary: TextSummary, marks: frozenset[str]) -> ColumnType | _StaysText:
    """Return the datetime type of a column, unless it stays text."""
    time_format = parse_text.infer_time_format(summary)
    if time_format is None:
        return _StaysText(_explain_text(summary))
    if time_format == "":
        example = summary.examples[next(iter(summary.known))]
        return _StaysText(
            f"day and month may be either way round, as in {example!r}: pass the column to "
            "dask.dataframe.to_datetime with format='%d/%m/%Y' or '%m/%d/%Y'"
        )
    if "%y" in time_format:
        return _StaysText(
            "its years have two digits, which TableVectorizer reads if they show their century"
        )
    return ColumnType("datetime64[us]", marks, time=time_format, is_plain=time_format == ISO)


def _choose_number_type(
    patterns: Collection[str], form: NumberFormat, marks: frozenset[str], has_missing: bool
) -> ColumnType | _StaysText:
    """Return the type of a numeric column, unless it has to stay text.

    ``patterns`` are its values with the digits masked, and ``marks`` stand for missing values.
    """
    # Arrow parses plain numbers directly. All others go through floats, which hold fewer digits.
    is_plain = form.decimal == "." and all(map(_PLAIN_NUMBER.fullmatch, patterns))
    # Letters occur in exponents and in "inf".
    if any(form.decimal in pattern or re.search("[a-zA-Z]", pattern) for pattern in patterns):
        return ColumnType("float64", marks, form, is_plain=is_plain)
    n_digits = max(sum(map(str.isdigit, pattern)) for pattern in patterns)
    if n_digits > (_INTEGER_DIGITS if is_plain else _FLOAT_DIGITS):
        return _StaysText(f"its integers have {n_digits} digits, which numbers do not hold exactly")
    if not has_missing:
        dtype = "int64"
    elif n_digits <= _FLOAT_DIGITS:
        dtype = "float64"
    else:
        dtype = "Int64"
    # A column with values such as "07" is not plain, so that `keep_verbatim` keeps its zeros.
    has_leading_zeros = any(re.match("-?0.", pattern) for pattern in patterns)
    return ColumnType(dtype, marks, form, is_plain=is_plain and not has_leading_zeros)


def _explain_text(summary: TextSummary) -> str:
    """If a text column is mostly numbers or dates, describe the values that cannot be parsed.

    Returns "" if there is nothing to warn of.
    """
    # One example stands for all values with the same digit pattern, such as "9,999.99".
    examples = [summary.examples[pattern] for pattern in summary.known]
    if parse_text.infer_time_format(summary, _MOSTLY) is not None:
        return _explain_odd_dates(summary, examples)
    return _explain_odd_numbers(summary, examples)


def _explain_odd_dates(summary: TextSummary, examples: list[str]) -> str:
    """Describe the values that do not fit a column's most common date format."""
    time_format, n_read = summary.times.most_common(1)[0]
    example_array = pa.array(examples, pa.string())
    is_read = ~np.isnat(parse_text.parse_times(example_array, time_format))
    if is_read.all() or not is_read.any():  # The examples do not show what is wrong.
        return (
            f"{summary.n_known - n_read:,} of {summary.n_known:,} dates do not exist, as 30 "
            "February, or have another form than most"
        )
    is_read_in_any_form = [parse_text.parse_time(text, ISO) is not None for text in examples]
    return _explain_unread(summary, examples, "dates", is_read, is_read_in_any_form)


def _explain_odd_numbers(summary: TextSummary, examples: list[str]) -> str:
    """Describe the values that are not numbers, or return "" unless most are unitless numbers."""
    number_format = parse_text.infer_number_format(summary, _MOSTLY)
    if number_format is None or number_format.unit:
        return ""
    number_format = NumberFormat(number_format.decimal or ".")
    example_array = pa.array(examples, pa.string())
    is_read = ~np.isnan(parse_text.parse_numbers(example_array, number_format, is_strict=True))
    if is_read.all() or not is_read.any():
        return ""  # The column is text only because the user specified a different decimal mark.
    lenient_numbers = parse_text.parse_numbers(example_array, number_format)
    is_read_in_any_form = (~np.isnan(lenient_numbers)).tolist()
    return _explain_unread(summary, examples, "numbers", is_read, is_read_in_any_form)


def _explain_unread(
    summary: TextSummary,
    examples: list[str],
    kind: str,
    is_read: NDArray[np.bool_],
    is_read_in_any_form: Sequence[bool],
) -> str:
    """Describe the values that are not "dates" or "numbers" (``kind``) as most others are.

    The masks have an entry for each pattern in ``summary.known``. They tell whether its example
    can be parsed in the column's format, and whether it can in any format. Returns "" if the
    column seems to be text on purpose.
    """
    unread = np.flatnonzero(~is_read).tolist()
    if all(re.fullmatch(r"0\d+", examples[i]) for i in unread):
        return ""  # codes such as 01067 are meant to be text
    read_examples = [examples[i] for i in np.flatnonzero(is_read)]
    # An example with more than just digits shows the format.
    usual = next((text for text in read_examples if not text.isdigit()), read_examples[0])
    odd = examples[unread[0]]
    if is_read_in_any_form[unread[0]]:
        return f"some {kind} are like {usual!r} and others like {odd!r}: write them alike"

    counts = list(summary.known.values())
    n_unread = sum(counts[i] for i in unread) + summary.n_uncounted
    remedy = f"pass na_values=[{odd!r}] if that stands for a missing value"
    if kind == "numbers" and _RANGE.match(odd):
        if n_unread > (1.0 - NEARLY_ALL) * summary.n_known:
            return ""  # A column with many ranges holds categories.
        remedy = "write them as numbers"
    elif kind == "numbers" and any(_CODE.fullmatch(examples[i]) for i in unread):
        return ""
    return (
        f"{n_unread:,} of {summary.n_known:,} values are not {kind} like {usual!r}, "
        f"such as {odd!r}: {remedy}"
    )


def summarize_column(text: pa.ChunkedArray, missing: frozenset[str]) -> TextSummary:
    """Summarize a column for `choose_types`. Strings in ``missing``, such as "-1", are blank."""
    if missing != {""}:
        text = pc.if_else(pc.is_in(_strip(text), pa.array(sorted(missing))), "", text)
    sample = text.take(np.arange(0, len(text), len(text) // _SAMPLED_ROWS + 1)).drop_null()
    is_word = ~parse_text.may_parse(sample)
    if not is_word.any():
        return parse_text.summarize_text(text)
    if len(sample) < len(text) and is_word.mean() > 0.5:  # Further rows cannot make it numbers.
        summary = parse_text.summarize_text(sample.filter(is_word)[:_MAX_WORDS])
        summary.n_uncounted = len(text) - summary.patterns.total()
        return summary
    distinct, counts = text.drop_null().value_counts().flatten()
    n_rows = counts.to_numpy()
    is_counted = parse_text.may_parse(distinct)
    is_counted[locate_largest(n_rows * ~is_counted, _MAX_WORDS)] = True
    summary = parse_text.summarize_text(distinct.filter(is_counted), n_rows[is_counted])
    summary.n_uncounted += int(n_rows[~is_counted].sum())
    return summary


def _min_signed_byte(text: pa.Array | pa.ChunkedArray) -> int:
    """Return the minimum byte in the strings' buffers. Those beyond ASCII count as negative."""
    buffers = (chunk.buffers()[-1] or b"" for chunk in getattr(text, "chunks", [text]))
    minima = (np.frombuffer(data, np.int8).min(initial=_LAST_ASCII) for data in buffers)
    return int(min(minima, default=_LAST_ASCII))


def _strip(text: pa.Array | pa.ChunkedArray) -> pa.Array | pa.ChunkedArray:
    """Remove surrounding whitespace. Most columns have none, and are not copied."""
    may_have_spaces = _min_signed_byte(text) <= ord(" ")
    return pc.utf8_trim_whitespace(text) if may_have_spaces else text


def _compose_accents(text: pa.Array) -> pa.Array:
    """Join letters and the accents that macOS stores apart, so that equal words are equal."""
    is_ascii = _min_signed_byte(text) >= 0
    if is_ascii or not pc.any(pc.match_substring_regex(text, _ACCENTS)).as_py():
        return text
    # Arrow's `utf8_normalize` would also replace symbols and some Chinese characters.
    codes, words = encode_text(text)
    accented = re.compile(f".{_ACCENTS}+")
    composed = [
        accented.sub(lambda letter: unicodedata.normalize("NFC", letter[0]), word)
        for word in words.to_pylist()
    ]
    return pa.array(composed, pa.string()).take(pa.array(codes, mask=codes < 0))


def _mask_marks(text: pa.Array, marks: frozenset[str]) -> pa.Array:
    """Replace the strings that mark missing values with nulls."""
    if marks == {""}:
        is_marked = pc.equal(pc.binary_length(text), 0)
    else:
        is_marked = pc.is_in(text, pa.array(sorted(marks)))
    return pc.if_else(is_marked, None, text) if pc.any(is_marked).as_py() else text


def convert_column(column: pa.Array, wanted: ColumnType, label: str) -> pd.Series[Any]:
    """Convert an Arrow column to a Series of the wanted type. ``label`` names it in errors."""
    dtype = pd.api.types.pandas_dtype(wanted.dtype)
    if wanted == VERBATIM:
        column = _mask_marks(column, frozenset([""]))
        return cast("pd.Series[Any]", column.to_pandas().astype("str"))
    if column.type == pa.string():
        column = _cast_if_plain(column, wanted)
    if column.type == pa.string():  # Otherwise Arrow has parsed it already.
        text = _mask_marks(_strip(column), wanted.marks)
        if wanted.kind == "O":
            return cast("pd.Series[Any]", _compose_accents(text).to_pandas())
        column = _parse_column(text, wanted)
        unparsed = text.filter(pc.and_(text.is_valid(), column.is_null()))
        if len(unparsed):
            raise IngestError(
                f"{label} cannot be {dtype}, since it has {unparsed[0].as_py()!r}: give it another "
                "type in dtype=..."
            )

    # NumPy's integers and booleans have no missing value.
    if column.null_count and isinstance(dtype, np.dtype) and dtype.kind in "iub":
        raise IngestError(
            f"{label} has missing values, which {dtype} cannot hold: give it another type in "
            "dtype=..., such as float, 'Int64' or 'boolean'"
        )
    if dtype.kind in "iu":
        try:
            column = column.cast(pa.from_numpy_dtype(getattr(dtype, "numpy_dtype", dtype)))
        except pa.ArrowInvalid as error:  # such as 300 for int8
            raise IngestError(
                f"{label} cannot be {dtype}: {error}. Give it another type in dtype=..."
            ) from error
    # `to_pandas` would convert integers with nulls to floats, which keep only 15 digits.
    from_arrow = getattr(dtype, "__from_arrow__", None)
    return column.to_pandas().astype(dtype) if from_arrow is None else pd.Series(from_arrow(column))


def _cast_if_plain(text: pa.Array, wanted: ColumnType) -> pa.Array:
    """Have Arrow parse numbers or times if it can, which is faster. Otherwise return the text."""
    if wanted.is_plain and wanted.kind != "b":
        with suppress(pa.ArrowInvalid):
            return _mask_marks(text, wanted.marks).cast(ARROW_TYPES[wanted.kind])
    return text


def _parse_column(text: pa.Array, wanted: ColumnType) -> pa.Array:
    """Parse text as booleans, times or numbers. Values that cannot be parsed become null."""
    if wanted.kind == "b":
        positions = pc.index_in(text, pa.array(list(BOOLEANS)))
        return pa.array(list(BOOLEANS.values())).take(positions)
    if wanted.kind == "M":
        return pa.array(parse_text.parse_times(text, wanted.time))
    if wanted.kind in "iu":
        return _parse_integers(text, wanted)
    floats = parse_text.parse_numbers(text, wanted.number, is_strict=True)
    return pa.array(floats, from_pandas=True)


def _parse_integers(text: pa.Array, wanted: ColumnType) -> pa.Array:
    """Parse text as integers. Values that cannot be parsed without rounding become null."""
    without_plus = pc.replace_substring_regex(text, r"^\+(\d)", r"\1")
    with suppress(pa.ArrowInvalid):
        return without_plus.cast(pa.uint64() if wanted.kind == "u" else pa.int64())
    # Other notations, such as "1,000", are parsed as floats.
    floats = parse_text.parse_numbers(text, wanted.number, is_strict=True)
    may_be_rounded = np.abs(floats) >= INEXACT_INTEGER
    return pa.array(np.where(may_be_rounded, np.nan, floats), from_pandas=True)
