"""Format inference and parsing for numbers and datetimes that are stored as text.

A column's format is inferred from the patterns of its values. A pattern replaces every digit except
a leading zero with 9: "1,234.50" has the pattern "9,999.99", "01067" has "09999", and "0.5" has
"0.9". A million amounts have only about a dozen distinct patterns, so the cost per row is small.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cache
from itertools import compress, product
from typing import TYPE_CHECKING, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values import dates
from dask_dml._data.values.category_keys import Keys, hash_name
from dask_dml._data.values.dates import POSIX_FIRST_YEAR, Times
from dask_dml._data.values.texts import (
    StringBuffers,
    as_large_strings,
    encode_buffers,
    encode_text,
    get_buffers,
    mark_nulls,
)
from dask_dml._math import kernels
from dask_dml._utils.arrays import locate_largest, mark_run_starts
from dask_dml._utils.objects import without_keys

if TYPE_CHECKING:
    import pyarrow as pa

# Strings that mean "missing" in a numeric or datetime column: pandas' defaults, plus a few that are
# common in statistics. In a text column they are ordinary categories, since "NA" may be Namibia.
MISSING_MARKS = frozenset((
    "", "#N/A", "#N/A N/A", "#NA", "-NaN", "-nan", "<NA>", "N/A", "NA", "NULL", "NaN", "None",
    "n/a", "nan", "null", "?", "-", "--", ".",
))  # fmt: skip
TRUE = ["true", "True", "TRUE"]
FALSE = ["false", "False", "FALSE"]
BOOLEANS = dict.fromkeys(TRUE, True) | dict.fromkeys(FALSE, False)
# Units that may appear before or after a number. A value that contains any other letters, such as
# the seat "12A", is treated as an identifier and not as a number.
UNITS = frozenset("€$£¥₹%") | {"", "EUR", "USD", "GBP", "CHF", "JPY", "INR", "kg", "km"}
# `TextSummary` counts at most this many distinct patterns (such as "9,999.99") per column. Without
# the limit, free text could have one pattern per row.
_MAX_PATTERNS = 1_000
# Text longer than `MAX_TEXT_BYTES` is never parsed as a number or a datetime. Its pattern is "…".
MAX_TEXT_BYTES = 40
_MINUS = "\N{MINUS SIGN}"
# The regex that matches a number, for each decimal separator. Thousands separators are allowed. A
# leading zero marks an identifier rather than a number, except in two-digit values such as hours.
# So does a long run of digits around a bare "e", as in the hexadecimal "12e45678".
_NUMBERS = {
    mark: re.compile(
        rf"0[0-9]|[-+]?(inf|Infinity)|(?!(?=.{{8}})[0-9]+[eE][0-9]+$)[-+]?(?=\{mark}?[0-9])"
        rf"(0|[1-9][0-9]*|[1-9][0-9]{{0,2}}(?P<group>[{other}'’\s])[0-9]{{3}}((?P=group)[0-9]{{3}})*)?"
        rf"(\{mark}[0-9]*)?([eE][-+]?[0-9]+)?"
    )
    for mark, other in (".,", ",.")
}
_PLAIN_NUMBER = re.compile(r"[-+]?([\d.]*([eE][-+]?\d+)?|inf|Infinity)")
_BESIDE_UNITS = re.compile(rf"[\d\s.,'’+{_MINUS}-]")
# The contents of a regex character class: digits, the minus sign, and the letters of exponents and
# of "Infinity". Before a number is parsed, all other characters but the decimal mark are removed.
_KEPT = "-0-9eEinftyI"
_AFTER_SIGN = re.compile(r"^([-+])\s+")
_ISO_TIME = re.compile(
    r"\d{4}-\d\d?-\d\d?([T ]\d\d?:\d\d(:\d\d(\.\d+)?)?( ?(Z|UTC|[+-]\d\d(:?\d\d)?))?)?",
    re.ASCII,
)
_OFFSET = re.compile(r":\d\d.*(Z|UTC|[+-]\d)")
# Matches durations in the formats of pandas, Python and ISO 8601. The ISO 8601 form must contain a
# "T", because "P1M" means one month, which has no fixed length.
_DURATION = re.compile(
    r"-?\d+ days?(,? \+?\d+:\d\d:\d\d(\.\d+)?)?|-?P(\d+D)?T([\d.]+[HMS])+", re.ASCII
)
# More formats, accepted only in a column known to hold durations: "1:30:00", "P2D", "1h 30min".
_LOOSE_DURATION = re.compile(
    r"-?(\d+:\d\d:\d\d(\.\d+)?|P\d+[DW]|(\d+(\.\d+)? ?(d|days?|h|hours?|m|min|minutes?|s|sec"
    r"|seconds?|ms) ?)+)",
    re.ASCII,
)
# Date formats other than ISO 8601, and the time-of-day formats that may follow them. A date may
# follow its weekday, its day may be an ordinal, and %b stands for any spelling of an English month.
_YEAR_LAST = (
    "%d.%m.", "%d/%m/", "%m/%d/",
    "%d %b ", "%d %b, ", "%d-%b-", "%d/%b/", "%d%b", "%b %d, ", "%b %d ", "%b-%d-",
)  # fmt: skip
_DATES = (
    *(start + year for year in ("%Y", "%y") for start in _YEAR_LAST),
    "%d-%m-%Y", "%m-%d-%Y", "%Y/%m/%d", "%Y.%m.%d", "%Y-%b-%d", "%b %Y",
)  # fmt: skip
_CLOCKS = ("", " %H:%M", " %H:%M:%S", " %I:%M %p", " %I:%M:%S %p")
_SWAP_DAY_AND_MONTH = str.maketrans("dm", "md")
_MONTH_NAMES = (
    "january", "february", "march", "april", "may", "june",
    "july", "august", "september", "october", "november", "december",
)  # fmt: skip
_MONTHS = "|".join([*_MONTH_NAMES, "sept", *(name[:3] for name in _MONTH_NAMES)])
_DAY_NAMES = ("mon", "tue", "tues", "wed", "wednes", "thu", "thurs", "fri", "sat", "satur", "sun")
_WEEKDAYS = "|".join(name + ending for name in _DAY_NAMES for ending in ("day", ""))
_ORDINALS = "st|nd|rd|th"
_DIRECTIVES = {
    "%Y": r"\d{4}",
    "%y": r"\d\d",
    "%d": rf"\d\d?(?:{_ORDINALS})?",
    "%b": rf"(?:{_MONTHS})\.?",
    "%p": "[ap]m",
}
# Browsers write a comma before the time of day, and a narrow space before "PM".
_BROWSER_GAPS = {r"\ \d\d?:": r",?\ \d\d?:", r"\ [ap]m": "[ \N{NARROW NO-BREAK SPACE}][ap]m"}
_LONE_DIGIT = re.compile(r"(?<=[-T ])(?=\d(?:[-T :]|$))")
# What `strptime` would not take: a weekday, an ordinal's suffix, a month's further letters, and
# that comma.
_SURPLUS = re.compile(
    rf"(?i)^(?:{_WEEKDAYS}),? |(?<=\d)(?:{_ORDINALS})|(?<=[a-z]{{3}})[a-z]*\.?|,(?= \d\d?:)"
)
ISO = "ISO8601"
# Every run of letters that the formats above allow, in any case.
_FORMAT_WORDS = "|".join([
    *sorted(unit for unit in UNITS if unit.isalpha()),
    f"inf|infinity|t|z|utc|am|pm|{_MONTHS}|{_WEEKDAYS}|{_ORDINALS}",
    "p|pt|dt|w|day|days|h|hour|hours|m|min|minute|minutes|s|sec|second|seconds|ms",
]).split("|")  # fmt: skip
# The memory that a pattern takes in a `TextSummary`, with its count and its example.
_PATTERN_BYTES = 220


@cache
def _compile_time_formats(*forms: str) -> re.Pattern[str]:
    """Return a regular expression for any of some datetime formats, such as "%d.%m.%Y"."""

    def translate(directive: re.Match[str]) -> str:
        # A directive such as %m or %H matches one or two digits, unless it is listed.
        return _DIRECTIVES.get(directive[0], r"\d\d?")

    if forms == (ISO,):
        return _ISO_TIME
    alternatives = re.sub(r"%\w", translate, "|".join(map(re.escape, forms)))
    for plain, as_browsers_write in _BROWSER_GAPS.items():
        alternatives = alternatives.replace(plain, as_browsers_write)
    return re.compile(f"(?:(?:{_WEEKDAYS}),? )?(?:{alternatives})", re.ASCII | re.IGNORECASE)


@dataclass(frozen=True)
class NumberFormat:
    """The format of the numbers in a text column: the decimal separator and a unit such as "€"."""

    decimal: str = "."
    unit: str = ""


# A sentinel `NumberFormat` that marks a column of durations, which are parsed into seconds.
DURATION = NumberFormat("", "duration")


@dataclass
class TextSummary:
    """Counts of the value formats in a text column. ``a + b`` summarizes the rows of both.

    A pattern is a value with its digits replaced by 9: "1,234.50" has the pattern "9,999.99".

    - ``patterns``: the number of rows per pattern, with surrounding whitespace stripped.
    - ``examples``: one value for each pattern.
    - ``n_uncounted``: the number of rows whose pattern was too rare to be kept in ``patterns``.
    - ``times``: for each datetime format, such as "%d.%m.%Y", the number of rows that it can parse.
    - ``ends``: for each datetime format, the earliest and the latest time. Each is a pair of the
      microseconds since 1970 and the original text. If years have two digits, each has its own
      ends, since their order depends on the century.
    """

    patterns: Counter[str] = field(default_factory=Counter)
    examples: dict[str, str] = field(default_factory=dict)
    n_uncounted: int = 0
    times: Counter[str] = field(default_factory=Counter)
    ends: dict[str, list[tuple[int, str]]] = field(default_factory=dict)

    @property
    def known(self) -> Counter[str]:
        """Row counts per pattern, excluding missing-value markers."""
        return Counter(without_keys(self.patterns, MISSING_MARKS))

    @property
    def n_known(self) -> int:
        """Number of rows whose text is not a missing-value marker."""
        return self.known.total() + self.n_uncounted

    @property
    def nbytes(self) -> int:
        return _PATTERN_BYTES * len(self.patterns)

    def is_all_in(self, form: str) -> bool:
        """Whether a datetime format parses every value that is not a missing-value marker."""
        return self.times[form] == self.n_known

    def count_times(self, form: str) -> int:
        """Count the rows that parse in a datetime format, or else as ISO 8601."""
        if form == ISO:
            return self.times[ISO]
        return self.times[form] + self.times[ISO]

    def infer_first_year(self, form: str) -> int | None:
        """Return the first year that two digits stand for in a format, or None if it is unclear."""
        if "%y" not in form:
            return POSIX_FIRST_YEAR
        return dates.infer_first_year(np.unique([us for us, _ in self.ends[form]]).view("M8[us]"))

    def __add__(self, other: TextSummary) -> TextSummary:
        all_counts = self.patterns + other.patterns
        # Only the most frequent patterns are kept, which bounds the size of the summary.
        by_frequency = sorted(all_counts, key=lambda pattern: (-all_counts[pattern], pattern))
        kept = by_frequency[:_MAX_PATTERNS]
        kept_counts = Counter({pattern: all_counts[pattern] for pattern in kept})
        examples = other.examples | self.examples
        n_dropped = all_counts.total() - kept_counts.total()
        ends = {}
        for form in self.ends | other.ends:
            extremes = sorted(self.ends.get(form, []) + other.ends.get(form, []))
            times = np.array([us for us, _ in extremes], "M8[us]")
            ends[form] = [extremes[i] for i in _locate_ends(times, form)]
        return TextSummary(
            patterns=kept_counts,
            examples={pattern: examples[pattern] for pattern in kept_counts},
            n_uncounted=self.n_uncounted + other.n_uncounted + n_dropped,
            times=self.times + other.times,
            ends=ends,
        )


class Vocabulary(NamedTuple):
    """The sorted keys of what may occur in numbers and times, in lower case."""

    words: Keys  # runs of letters
    marks: Keys  # whole strings
    max_bytes: int


def _list_keys(words: Iterable[str]) -> Keys:
    return np.unique(np.array([hash_name(word.lower()) for word in words], np.uint64))


_VOCABULARY = Vocabulary(
    _list_keys(_FORMAT_WORDS), _list_keys({*MISSING_MARKS, *BOOLEANS}), MAX_TEXT_BYTES
)


def may_parse(text: pa.Array | pa.ChunkedArray) -> NDArray[np.bool_]:
    """Return which strings may be a number, a time, a boolean or a missing-value marker.

    This rules out most words and ids by their first letters, much faster than their patterns could
    be counted. ``text`` has no nulls.
    """
    is_candidate = np.empty(len(text), np.bool_)
    kernels.mark_parsable(get_buffers(as_large_strings(text)), _VOCABULARY, is_candidate)
    return is_candidate


def summarize_text(text: pa.Array, rows: NDArray[np.int64] | None = None) -> TextSummary:
    """Count the digit patterns and datetime formats in an Arrow string array, ignoring nulls.

    ``text`` may hold only the distinct values of a column. In that case, ``rows`` gives the number
    of rows in which each value occurs.
    """
    codes, patterns = _encode_digits(text)
    if rows is not None:
        codes = np.where(rows > 0, codes, -1)  # ignore unused categories
    summary = _count_patterns(text, codes, patterns, rows)

    forms = _list_time_formats(summary.patterns)
    pattern_texts = patterns.to_pylist() if forms else []
    for form in forms:
        # Few ids, such as "12dec345", fit a format, and only those are parsed.
        fitting = np.flatnonzero(_mark_fitting(pattern_texts, form)[codes])
        times = parse_times(text.take(fitting), form)
        is_parsed = ~np.isnat(times)
        times = times[is_parsed]
        parsed = fitting[is_parsed]
        summary.times[form] = len(parsed) if rows is None else int(rows[parsed].sum())
        if len(parsed):
            summary.ends[form] = [
                (int(times[i].astype(np.int64)), text[parsed[i]].as_py())
                for i in _locate_ends(times, form)
            ]
    return summary


def _mark_fitting(patterns: Iterable[str], form: str) -> NDArray[np.bool_]:
    """Return which digit patterns fit a datetime format, followed by False for the code -1."""
    regex = _compile_time_formats(form)
    return np.array([*(bool(regex.fullmatch(pattern.strip())) for pattern in patterns), False])


def _locate_ends(times: Times, form: str) -> list[int]:
    """Return the indices of the times that `TextSummary.ends` keeps."""
    if "%y" not in form:
        return [int(times.argmin()), int(times.argmax())]
    order = np.argsort(times, kind="stable")
    starts = np.flatnonzero(mark_run_starts(times[order].astype("M8[Y]")))
    # The index before a year's start is the end of another, and -1 is that of the last.
    ends: list[int] = order[np.concatenate([starts, starts - 1])].tolist()
    return ends


def _list_time_formats(patterns: Collection[str]) -> list[str]:
    """Return the datetime formats that at least one of the digit patterns fits."""
    forms = [ISO]
    # Most text has no dates, and is spared the compiling of each format.
    if dated := list(filter(_compile_time_formats(*_DATES).match, patterns)):
        starts = [date for date in _DATES if any(map(_compile_time_formats(date).match, dated))]
        forms += map("".join, product(starts, _CLOCKS))
    return [form for form in forms if any(map(_compile_time_formats(form).fullmatch, patterns))]


def _count_patterns(
    text: pa.Array,
    codes: NDArray[np.int32],
    patterns: pa.Array,
    rows_per_value: NDArray[np.int64] | None,
) -> TextSummary:
    """Count the rows of each digit pattern, and pick an example of it from ``text``.

    ``codes`` has the index in ``patterns`` of each string, or -1 for a null.
    """
    # The shift by 1 counts the nulls in a first entry, which we drop.
    counts = np.bincount(codes + 1, weights=rows_per_value, minlength=len(patterns) + 1)
    counts = counts[1:].astype(np.int64)
    # Writing backwards leaves the first value of each pattern. Nulls go to an unused last entry.
    first_indices = np.zeros(len(patterns) + 1, np.intp)
    first_indices[codes[::-1]] = np.arange(len(codes))[::-1]
    # Keep only the most frequent patterns, since free text may have as many patterns as rows.
    kept = locate_largest(counts, _MAX_PATTERNS)
    kept = kept[counts[kept] > 0]

    summary = TextSummary()
    stripped = [pattern.strip() for pattern in patterns.take(kept).to_pylist()]
    examples = text.take(first_indices[kept]).to_pylist()
    for pattern, count, example in zip(stripped, counts[kept].tolist(), examples, strict=True):
        summary.patterns[pattern] += count
        summary.examples.setdefault(pattern, example[:MAX_TEXT_BYTES].strip())
    summary.n_uncounted = int(counts.sum()) - summary.patterns.total()
    return summary


def _infer_unit(patterns: Counter[str]) -> str:
    """Return the most common text beside the numbers, such as "€" for "9.99 €", or ""."""
    units: Counter[str] = Counter()
    for pattern, n_rows in patterns.items():
        unit = "" if _PLAIN_NUMBER.fullmatch(pattern) else _BESIDE_UNITS.sub("", pattern)
        units[unit] += n_rows
    return max(units, key=lambda unit: (units[unit], unit), default="")


def infer_number_format(
    summary: TextSummary,
    min_fraction: float = 1.0,
    decimals: Collection[str] = ".,",
) -> NumberFormat | None:
    """Infer the format of the numbers in a column, or return None if too few values are numbers.

    At least ``min_fraction`` of the non-missing values must be numbers. ``decimals`` lists the
    candidate decimal separators. The separator in the result is "" if it is ambiguous, that is, if
    every point and comma could also be a thousands separator, as in "1,234".
    """
    patterns = summary.known
    unit = _infer_unit(patterns)
    if unit not in UNITS:
        return None

    rows_by_mark = dict.fromkeys(decimals, 0)
    number_patterns = []
    for pattern, n_rows in patterns.items():
        marks = [mark for mark in _decimals_of(pattern, unit) if mark in decimals]
        for mark in marks:
            rows_by_mark[mark] += n_rows
        if marks:
            number_patterns.append(pattern)

    best_mark = max(rows_by_mark, key=lambda mark: rows_by_mark[mark])
    if rows_by_mark[best_mark] < max(1, min_fraction * summary.n_known):
        return None
    is_tie = rows_by_mark.get(".") == rows_by_mark.get(",")
    if not is_tie:
        return NumberFormat(best_mark, unit)

    # No value settles the decimal separator, as with "12", "1,234" or "110 001". If all values have
    # the last form, they are more likely identifiers, such as postcodes.
    has_one_pattern = len(number_patterns) == 1
    if has_one_pattern and re.search(r"\d[\s']\d", number_patterns[0]):
        return None
    has_point_or_comma = any(re.search(r"\d[.,]\d", pattern) for pattern in number_patterns)
    return NumberFormat("" if has_point_or_comma else ".", unit)


def guess_number_format(summary: TextSummary) -> NumberFormat | None:
    """Guess the number format of a column, or return None unless most values are numbers.

    - If most values are durations, such as "2 days", the result is `DURATION`.
    - Identifiers such as "01067" are not numbers.
    - If every comma is followed by three digits, commas are thousands separators.
    - If every point is followed by three digits, points are thousands separators, but only if the
      column also has numbers without a point.
    - The result is None if the column is ambiguous. For example, the point in "$1.234" could be a
      decimal or a thousands separator, and "1,2" could be a list of two survey answers.
    """
    n_durations = sum(n for pattern, n in summary.patterns.items() if _DURATION.fullmatch(pattern))
    if 2 * n_durations > summary.n_known:
        return DURATION
    form = infer_number_format(summary, min_fraction=0.5)
    if form is None:
        return None
    # In a pattern, a leading zero stays 0 and other digits become 9, so [09] is any digit.
    number_patterns = [pattern for pattern in summary.patterns if _decimals_of(pattern, form.unit)]
    marked = [pattern for pattern in number_patterns if "." in pattern or "," in pattern]
    if not marked and any(re.match("0[09]{2}", pattern) for pattern in summary.patterns):
        return None  # identifiers, such as "01067"
    has_only_single_digits = not re.search("[09]{2}", " ".join(number_patterns))
    if form == NumberFormat(decimal=",") and has_only_single_digits:
        return None  # lists, such as "1,2"
    is_decimal_settled = form.decimal != ""
    if is_decimal_settled:
        return form
    unmarked = [pattern for pattern in number_patterns if pattern not in marked]
    return _guess_decimal(marked, unmarked, form.unit)


def _guess_decimal(marked: list[str], unmarked: list[str], unit: str) -> NumberFormat | None:
    """Guess the decimal separator of a column that a point and a comma fit equally well.

    ``marked`` are its digit patterns with a point or comma, and ``unmarked`` the others. Returns
    None if the column remains ambiguous.
    """
    if all(len(_decimals_of(pattern, unit)) == 1 for pattern in marked):
        return NumberFormat(".", unit)  # values like "1.5" and "2,5" are unambiguous
    n_with_point = sum("." in pattern for pattern in marked)
    if not n_with_point:
        return NumberFormat(".", unit)  # The comma in "1,234" is taken to group thousands.
    if n_with_point < len(marked):
        return None  # Nothing decides between "1.234" and "1,234".
    if unit and not unmarked:
        return None  # All values are like "$1.234".
    # "1.234" is a whole number next to "567", but a fraction next to "5678" or on its own.
    has_ungrouped_thousands = re.search("[09]{4}", " ".join(unmarked))
    points_group_thousands = unmarked and not has_ungrouped_thousands
    return NumberFormat("," if points_group_thousands else ".", unit)


def has_ambiguous_decimal(summary: TextSummary) -> bool:
    """Whether a column holds numbers whose decimal separator cannot even be guessed."""
    form = infer_number_format(summary, min_fraction=0.5)
    return form is not None and form.decimal == "" and guess_number_format(summary) is None


def count_numeric_rows(summary: TextSummary, form: NumberFormat) -> int:
    """Count the rows that parse as a finite number in the given format."""
    if form == DURATION:
        return sum(n for pattern, n in summary.patterns.items() if _is_duration(pattern))
    return sum(
        n
        for pattern, n in summary.patterns.items()
        # A pattern shows its digits as 0 or 9. Requiring one rules out "inf".
        if re.search("[09]", pattern) and _decimal_of(pattern, form)
    )


def infer_time_format(summary: TextSummary, min_fraction: float = 1.0) -> str | None:
    """Infer the datetime format of a column, such as "%d.%m.%Y" or "ISO8601".

    Returns None if less than ``min_fraction`` of the non-missing values are datetimes, and "" if
    several formats fit equally well, as when the order of day and month is ambiguous.
    """
    most = max(summary.times.values(), default=0)
    if most < max(1, min_fraction * summary.n_known):
        return None
    best = [form for form, n in summary.times.items() if n == most]
    return best[0] if len(best) == 1 else ""


def parse_numbers(
    text: pa.Array, form: NumberFormat, is_strict: bool = False
) -> NDArray[np.float64]:
    """Parse an Arrow string array as numbers; values that cannot be parsed become NaN.

    Unless ``is_strict`` is set, an unambiguous value such as "0.5" is accepted even in a column
    with decimal commas. "1,234" is rejected if the format does not specify a decimal separator.
    """
    if form == DURATION:
        return _read_durations(text)
    codes, patterns = _encode_patterns(text)
    pattern_decimals = [_decimal_of(pattern, form, is_strict) for pattern in patterns]
    numbers = np.full(len(codes), np.nan)
    # The values that share a decimal separator are parsed together.
    for decimal in sorted(set(pattern_decimals) - {""}):
        is_pattern_selected = [mark == decimal for mark in pattern_decimals]
        is_selected = np.array([*is_pattern_selected, False])[codes]  # Nulls have the code -1.
        part = text if is_selected.all() else text.filter(is_selected)
        numbers[is_selected] = _parse(
            part, list(compress(patterns, is_pattern_selected)), decimal, form.unit
        )
    return numbers


def _is_duration(text: str) -> bool:
    return bool(_DURATION.fullmatch(text) or _LOOSE_DURATION.fullmatch(text))


def _read_durations(text: pa.Array) -> NDArray[np.float64]:
    codes, values = _factorize(text)
    seconds = [parse_number(value, DURATION) for value in values]
    return np.array([*seconds, math.nan])[codes]  # nulls (code -1) select the final NaN


def _parse(text: pa.Array, patterns: list[str], decimal: str, unit: str) -> NDArray[np.float64]:
    """Convert an Arrow array of valid numeric strings to floats.

    ``patterns`` lists the digit patterns that occur in ``text``, such as "9,999.99". They show
    which characters have to be removed or replaced before the cast.
    """
    import pyarrow as pa
    from pyarrow import compute

    if unit:
        text = compute.replace_substring(text, unit, "")
        patterns = [pattern.replace(unit, "") for pattern in patterns]
    characters = set("".join(patterns))
    for unwanted in sorted(characters - {*_KEPT, decimal, _MINUS}):
        text = compute.replace_substring(text, unwanted, "")
    for mark, plain in ((_MINUS, "-"), (decimal, ".")):
        if mark in characters and mark != plain:
            text = compute.replace_substring(text, mark, plain)
    numbers: NDArray[np.float64] = text.cast(pa.float64()).to_numpy(zero_copy_only=False)
    return numbers


def parse_number(text: str, form: NumberFormat) -> float:
    """Parse one string by the rules of `parse_numbers`, avoiding the overhead of Arrow.

    In the format `DURATION`, the result is in seconds, and a bare number is accepted too.
    """
    text = text.strip()
    if form == DURATION and _is_duration(text):
        import pandas as pd

        with suppress(ValueError, OverflowError):
            # pandas has deprecated the unit "d", as in "3d", in favor of "D".
            return pd.Timedelta(re.sub("d(?![a-z])", "D", text)).total_seconds()
    if len(text.encode()) > MAX_TEXT_BYTES:
        return math.nan
    decimal = _decimal_of(text, form)
    if not decimal:
        return math.nan
    plain = text.replace(form.unit, "").replace(_MINUS, "-")
    without_grouping = re.sub(rf"[^{_KEPT}{decimal}]", "", plain)
    return float(without_grouping.replace(decimal, "."))


def has_offset(text: str) -> bool:
    """Whether a datetime string includes a UTC offset. Its digits may have been replaced by 9."""
    return _OFFSET.search(text) is not None


def list_patterns(text: pa.Array) -> list[str]:
    """Return the distinct digit patterns, such as "9,999.99", in an Arrow array of strings."""
    _, patterns = _encode_patterns(text)
    return patterns


def parse_times(
    text: pa.Array, form: str, zone: str | None = None, first_year: int | None = POSIX_FIRST_YEAR
) -> Times:
    """Parse an Arrow string array as datetime64[us]; values that cannot be parsed become NaT.

    Times with a UTC offset are converted to ``zone``, which defaults to UTC. A year of two digits
    is one of the hundred from ``first_year`` on, and cannot be parsed if that is None.
    """
    import pyarrow as pa
    from pyarrow import compute

    codes, patterns = _encode_patterns(text)
    is_pattern_valid = _mark_fitting(patterns, form)
    valid_patterns = compress(patterns, is_pattern_valid)
    is_valid = is_pattern_valid[codes]
    if not is_valid.all():
        text = compute.if_else(pa.array(is_valid), text, None)
    if form == ISO and not any(map(has_offset, valid_patterns)):
        with suppress(pa.ArrowInvalid):  # raised for impossible dates, such as 2024-02-30
            times: Times = text.cast(pa.timestamp("us")).to_numpy(zero_copy_only=False)
            return times
    times = _parse_times_with_pandas(text, form, zone)
    return dates.move_to_century(times, first_year) if "%y" in form else times


def _parse_times_with_pandas(text: pa.Array, form: str, zone: str | None) -> Times:
    """Parse each distinct value once. This is slower than Arrow, but takes any format."""
    import pandas as pd

    codes, distinct = _factorize(text)
    stripped = pd.Series([_strip_time(value, form) for value in distinct], dtype=object)
    utc_times = pd.to_datetime(stripped, format=form, errors="coerce", utc=True)
    local = utc_times.dt.tz_localize(None)
    if zone is not None:
        # Only times with a UTC offset are converted. The others are local already.
        is_absolute = np.array(list(map(has_offset, distinct)), bool)
        local = local.mask(is_absolute, utc_times.dt.tz_convert(zone).dt.tz_localize(None))
    parsed: Times = np.append(local.to_numpy("M8[us]"), np.datetime64("NaT", "us"))
    return parsed[codes]  # Nulls have the code -1, which selects the NaT.


def parse_time(text: str, form: str, first_year: int | None = POSIX_FIRST_YEAR) -> datetime | None:
    """Parse one string as a datetime, or return None if it is invalid or ambiguous.

    ISO 8601 is tried first, then the format ``form``, and then all other known formats.
    """
    text = text.strip()
    parsed = {each: _try_time_format(text, each, first_year) for each in _list_time_formats([text])}
    preferred = parsed.get(ISO) or parsed.get(form)
    if preferred:
        return preferred
    # Never swap day and month: "08/13/2024" is invalid in a column of dates like "13/08/2024".
    swapped_date = swap_day_and_month(form).partition(" ")[0].lower()
    others = {
        time
        for candidate, time in parsed.items()
        if time is not None and candidate.partition(" ")[0].lower() != swapped_date
    }
    return others.pop() if len(others) == 1 else None


def swap_day_and_month(form: str) -> str:
    """Return "%m/%d/%Y" for "%d/%m/%Y", and the other way round."""
    return form.translate(_SWAP_DAY_AND_MONTH)


def _try_time_format(text: str, form: str, first_year: int | None) -> datetime | None:
    with suppress(ValueError):  # raised for impossible dates, such as 2024-02-30
        if form == ISO:
            return datetime.fromisoformat(
                _strip_time(text, ISO).replace(" UTC", "Z").replace(" Z", "Z")
            )
        time = datetime.strptime(_strip_time(text, form), form)
        if "%y" not in form:
            return time
        moved = dates.move_to_century(np.array([time], "M8[us]"), first_year)
        return cast("datetime | None", moved.item())
    return None


def _strip_time(text: str, form: str) -> str:
    """Shorten " Friday, August 14th, 2020" to "Aug 14, 2020", which its format can parse."""
    if form == ISO:
        return _LONE_DIGIT.sub("0", text.strip())
    return " ".join(_SURPLUS.sub("", text.strip()).split())


def _factorize(text: pa.Array) -> tuple[NDArray[np.int32], list[str]]:
    """Return (codes, distinct values) like `pandas.factorize`; null rows get the code -1."""
    codes, values = encode_text(text)
    return codes, values.to_pylist()


def _encode_patterns(text: pa.Array) -> tuple[NDArray[np.int32], list[str]]:
    """Replace the digits of each string by 9, and factorize the resulting patterns.

    Returns a code for each row (-1 for null), and the list of distinct patterns that it indexes.
    """
    codes, patterns = _encode_digits(text)
    return codes, patterns.to_pylist()


def _encode_digits(text: pa.Array) -> tuple[NDArray[np.int32], pa.Array]:
    """Like `encode_text` for the strings' digit patterns, such as "9,999.99" for "1,234.50"."""
    text = as_large_strings(text)
    buffers = get_buffers(text)
    patterns = StringBuffers.allocate(len(text), len(buffers.data))
    kernels.write_patterns(buffers, MAX_TEXT_BYTES, patterns)
    return encode_buffers(patterns, mark_nulls(text))


def _decimal_of(pattern: str, form: NumberFormat, is_strict: bool = False) -> str:
    """Choose the decimal separator for parsing a string, or return "" if it cannot be parsed.

    The separator of ``form`` is preferred. Another is accepted if the string is unambiguous, unless
    ``is_strict`` is set and ``form`` has a separator.
    """
    possible = _decimals_of(pattern, form.unit)
    if form.decimal in possible:
        return form.decimal
    if is_strict and form.decimal:
        return ""
    if not possible:
        return ""
    if len(possible) == 1:
        return possible[0]
    # Both are possible: "1.234" is read with a decimal point, but "1,234" stays unparsed.
    return "" if "," in pattern else "."


def _decimals_of(pattern: str, unit: str) -> list[str]:
    """Return the decimal separators ("." or "," or both) that make a string a valid number."""
    if unit:
        before, _, after = pattern.partition(unit)
        is_unit_inside_number = before.strip(f" +-{_MINUS}") and after.strip()
        if is_unit_inside_number:
            return []
        pattern = before + after
    # Normalize the minus sign, and close a gap between the sign and the digits.
    pattern = _AFTER_SIGN.sub(r"\1", pattern.replace(_MINUS, "-").strip())
    return [mark for mark, regex in _NUMBERS.items() if regex.fullmatch(pattern)]
