"""Formats of numbers, times and names for people. An unknown value is None or NaN."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import takewhile

import numpy as np

from dask_dml._utils.objects import group_by, shorten_text

# Sums of fractions can miss 1 by rounding errors beyond this many digits.
_MAX_SCORE_DIGITS = 10
# A shortened name goes on for this many characters from where it differs from the others.
_N_DISTINCT_CHARS = 6


def format_number(value: float | None, n_digits: int = 4) -> str:
    """Round to significant digits. Only tiny and huge numbers get scientific notation."""
    if value is None or math.isnan(value):
        return "unknown"
    rounded = float(f"{value:.{n_digits}g}") + 0.0  # Adding 0.0 turns -0.0 into 0.0.
    comma = "," if abs(rounded) >= 10_000 else ""  # A number of four digits may be a year.
    return f"{rounded:{comma}.{max(n_digits, 15)}g}" if abs(rounded) < 1e15 else f"{rounded:g}"


def count_digits(low: float, high: float, at_least: int = 4) -> int:
    """Return how many significant digits tell the values of a range apart."""
    if not 0.0 < high - low < math.inf:
        return at_least
    n_shared = math.ceil(math.log10(max(abs(low), abs(high)) / (high - low)))
    return min(max(n_shared + 2, at_least), 15)


def format_score(value: float | None, n_digits: int = 4, perfect: float = 1.0) -> str:
    """Like `format_number`, with as many more digits as keep a value from seeming perfect."""
    for n_shown in range(n_digits, _MAX_SCORE_DIGITS):
        if (text := format_number(value, n_shown)) != format_number(perfect):
            return text
    return format_number(value, _MAX_SCORE_DIGITS)


def format_whole(value: float) -> str:
    """Round to a whole number, with commas between the thousands."""
    return f"{value:,.0f}"


def format_count(count: float, noun: str) -> str:
    """Return a text such as "1 row", "2,000 rows", "3 classes" or "0 categories"."""
    number = format_whole(count)
    if number == "1":
        return f"1 {noun}"
    if noun.endswith("y") and noun[-2] not in "aeou":
        return f"{number} {noun[:-1]}ies"
    return f"{number} {noun}{'es' if noun.endswith(('s', 'x', 'ch')) else 's'}"


def format_shape(n_rows: int, n_columns: int) -> str:
    """Return a text such as "2,000 rows x 1 column"."""
    return f"{format_count(n_rows, 'row')} x {format_count(n_columns, 'column')}"


def format_percent(fraction: float | None, n_digits: int = 3) -> str:
    """Return a text such as "12.5 %", with a no-break space. Only all is 100 %, and none 0 %."""
    if fraction is None or math.isnan(fraction):
        return "unknown"
    return f"{format_score(100 * fraction, n_digits, perfect=100.0)}\N{NO-BREAK SPACE}%"


def format_duration(duration_s: float) -> str:
    """Return a duration in seconds, minutes or hours."""
    if duration_s < 100:
        return f"{format_number(duration_s, 2)} s"
    return f"{duration_s / 60:.0f} min" if duration_s < 6_000 else f"{duration_s / 3_600:.1f} h"


def format_date(days: float) -> str:
    """Return the date that is so many days after the start of 1970."""
    return str(np.datetime64(math.floor(days), "D"))


def format_time(days: float, span_days: float) -> str:
    """Like `format_date`, with minutes or seconds if it is one of times that lie close together."""
    if span_days >= 2.0:
        return format_date(days)
    time = np.datetime64(round(86_400 * days), "s")
    has_seconds = 0.0 < 1_440 * span_days < 10.0
    return str(time if has_seconds else time.astype("M8[m]")).replace("T", " ")


def format_clock(time_s: float) -> str:
    """Return a Unix time in UTC, since the scheduler need not be in the reader's time zone."""
    return f"{datetime.fromtimestamp(time_s, UTC):%d %b, %H:%M:%S} UTC"


def describe_gap(gap: float | None) -> str:
    """Say in plain words what a bound on the relative optimality gap guarantees, if anything."""
    if gap is None or not gap < 1.0:
        return ""
    if gap > 1e-3:
        return f"more rounds could lower the objective by at most {format_percent(gap, 2)}"
    n_digits = math.floor(-math.log10(max(gap, 1e-15)))
    return f"more rounds would not change the first {n_digits} digits of the objective"


def shorten_names(names: Iterable[object], max_chars: int) -> list[str]:
    """Shorten names that are shown together, so that different ones still look different."""
    texts = list(map(str, names))
    labels = {}
    by_label = group_by(dict.fromkeys(texts), lambda text: shorten_text(text, max_chars))
    for label, alike in by_label.items():
        shared = takewhile(lambda chars: len(set(chars)) == 1, zip(*alike, strict=False))
        stop = len(list(shared)) + _N_DISTINCT_CHARS
        for text in alike:
            is_distinct = len(alike) == 1 or text == label
            labels[text] = label if is_distinct else shorten_text(f"{text[:stop]}...", max_chars)
    # Names that differ in several places can still be alike, and are then numbered.
    n_uses: Counter[str] = Counter()
    for text, label in labels.items():
        n_uses[label] += 1
        if n_uses[label] > 1:
            labels[text] = f"{label} ({n_uses[label]})"
    return [labels[text] for text in texts]
