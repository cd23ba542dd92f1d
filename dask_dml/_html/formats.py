"""Formats of numbers and times for people. A value that is unknown is None or NaN."""

from __future__ import annotations

import math
from datetime import UTC, datetime

import numpy as np


def format_number(value: float | None, n_digits: int = 4) -> str:
    """Round to significant digits. Only tiny and huge numbers get scientific notation."""
    if value is None or math.isnan(value):
        return "unknown"
    rounded = float(f"{value:.{n_digits}g}") + 0.0  # Adding 0.0 turns -0.0 into 0.0.
    return f"{rounded:,.{max(n_digits, 15)}g}" if abs(rounded) < 1e15 else f"{rounded:g}"


def format_whole(value: float) -> str:
    """Round to a whole number, with commas between the thousands."""
    return f"{value:,.0f}"


def format_count(count: float, noun: str) -> str:
    """Return a text such as "1 row" or "2,000 rows"."""
    return f"{count:,.0f} {noun}{'' if count == 1 else 's'}"


def format_percent(fraction: float | None, n_digits: int = 3) -> str:
    """Return a text such as "12.5 %", with a no-break space."""
    if fraction is None or math.isnan(fraction):
        return "unknown"
    return f"{format_number(100 * fraction, n_digits)}\N{NO-BREAK SPACE}%"


def format_duration(duration_s: float) -> str:
    """Return a duration in seconds, minutes or hours."""
    if duration_s < 100:
        return f"{format_number(duration_s, 2)} s"
    return f"{duration_s / 60:.0f} min" if duration_s < 6_000 else f"{duration_s / 3_600:.1f} h"


def format_date(days: float) -> str:
    """Return the date that is so many days after the start of 1970."""
    return str(np.datetime64(math.floor(days), "D"))


def format_minute(days: float) -> str:
    """Like `format_date`, with the hour and the minute."""
    return str(np.datetime64(round(86_400 * days) // 60, "m")).replace("T", " ")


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
