"""Chooses calendar features that the training dates can support, and extrapolates them.

A running count of days is nearly collinear with the one-hot year and month. Its slope would be
estimated only from variation within months, and the one-hot coefficients would cancel that slope
between months. An unseen year or month has no such coefficient, so predictions would jump there.
The count is therefore replaced by two numeric features, the year and the day of the month. They fit
the training data equally well, but extrapolate only effects that were seen in training.

A period that is too short to compare two years gets a trend only if the user asks for one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, timezone, tzinfo
from typing import TypeAlias
from zoneinfo import ZoneInfo

import numpy as np
from numpy.typing import NDArray

Days: TypeAlias = NDArray[np.float64]  # days since 1970, with NaN for missing times
Times: TypeAlias = NDArray[np.datetime64]

YEAR_DAYS = 365.25
MONTH_DAYS = YEAR_DAYS / 12
# Leap years shift a date by up to this much, relative to a year of average length.
LEAP_SHIFT_DAYS = 0.75
# Names of the numeric (not one-hot) calendar features.
DAYS = "days"
DAY_OF_MONTH = "day of month"
TREND = "trend"
STEADY_TREND = "steady trend"
# How many days the training data must span before the effect of each date part is applied to dates
# outside that span. The day of the month needs two months, since within a single month its effect
# cannot be told apart from a trend.
_CYCLE_DAYS = {"hour": 2, "weekday": 7, DAY_OF_MONTH: 59, "month": 364}
# Separating a trend from seasonality takes two months that were seen in two years.
_TREND_DAYS = _CYCLE_DAYS["month"] + _CYCLE_DAYS[DAY_OF_MONTH]
# After a random split, test dates may fall just outside the range of the training dates. The range
# is therefore extended by a margin: this many times the mean gap between consecutive training
# times.
_MARGIN_GAPS = 3
# A trend of less than a year may be a season. It goes on for this fraction of the training period,
# but at least for a month.
_SHORT_REACH = 0.25
_MIN_REACH_DAYS = 31
_DAY_US = 86_400e6
# `strptime` reads a year of two digits as one of the hundred that begin with this year.
POSIX_FIRST_YEAR = 1969
# Due dates and expiry dates commonly lie up to this many years ahead.
_NEAR_FUTURE_YEARS = 10


def as_days(times: Times) -> Days:
    """Convert times in microseconds to days since 1970."""
    return np.where(np.isnat(times), np.nan, times.astype(np.int64) / _DAY_US)


def time_parts(times: Times) -> dict[str, NDArray[np.int64]]:
    """Return the year, month (1-12), weekday (0 is Monday), hour and day of the month (1-31)."""
    days = times.astype("M8[D]")
    months = days.astype("M8[M]")
    return {
        "year": months.astype(np.int64) // 12 + 1970,
        "month": months.astype(np.int64) % 12 + 1,
        "weekday": (days.astype(np.int64) + 3) % 7,  # day 0 was a Thursday
        "hour": (times - days).astype("m8[h]").astype(np.int64),
        DAY_OF_MONTH: (days - months).astype(np.int64) + 1,
    }


def years_of(days: Days) -> NDArray[np.int64]:
    """Return the calendar year of each value, given as a finite number of days since 1970."""
    return count_months(days) // 12 + 1970


def count_months(days: Days) -> NDArray[np.int64]:
    """Return the whole months since 1970, given a finite number of days since then."""
    return np.floor(days).astype("M8[D]").astype("M8[M]").astype(np.int64)


def are_month_starts(days: Days) -> bool:
    """Whether dates are the first days of months, at nearly regular steps over several years."""
    distinct = np.unique(days[~np.isnan(days)])
    months = count_months(distinct)
    starts = months.astype("M8[M]").astype("M8[D]").astype(np.int64)
    if np.any(distinct != starts) or len(np.unique(months // 12)) < 2:
        return False
    steps = np.diff(months)
    return bool(steps.mean() <= 1.5 * steps.min())


def surround_years(earliest: int, latest: int) -> int | None:
    """Return the first of a hundred years that include these, or None if they are too far apart.

    Two thirds of the spare years come first, since dates reach further back than ahead.
    """
    n_spare = 99 - (latest - earliest)
    return earliest - 2 * n_spare // 3 if n_spare >= 0 else None


def infer_first_year(times: Times) -> int | None:
    """Return the first of the hundred years that years of two digits stand for, or None if unclear.

    ``times`` are distinct, and were parsed from `POSIX_FIRST_YEAR` on. Today's date decides only
    whether the result is None.
    """
    years = time_parts(times)["year"]
    digits = np.unique(years % 100)
    # As in 24/03/15, the last number may be the day.
    if set(range(1, 29)) <= set(digits.tolist()) <= set(range(1, 32)):
        return None
    as_parsed = surround_years(int(years.min()), int(years.max()))
    n_far_ahead = np.count_nonzero(years > date.today().year + _NEAR_FUTURE_YEARS)
    if n_far_ahead == 0:
        return as_parsed

    # On a dial of a hundred years, the dates begin after the widest gap.
    gaps = np.diff(digits, prepend=digits[-1] - 100)
    widest = int(gaps.argmax())
    earliest = 1900 + int(digits[widest])
    latest = earliest + 100 - int(gaps[widest])
    is_gap_clear = gaps[widest] >= max(10, 2 * np.delete(gaps, widest).max(initial=0))
    # Other periods may as well lie a century later: 30 to 60 suits both births and maturities.
    if is_gap_clear and earliest >= 1930 and latest >= 1980:
        return surround_years(earliest, latest)
    return as_parsed if n_far_ahead == 1 < len(times) else None  # One stray date is no reason.


def move_to_century(times: Times, first_year: int | None) -> Times:
    """Move times by whole centuries to the hundred years from ``first_year``; None gives NaT."""
    if first_year is None:
        return np.full_like(times, "NaT")
    months = times.astype("M8[M]")
    n_centuries = (time_parts(times)["year"] - first_year) // 100
    moved_months = months - (1_200 * n_centuries).astype("m8[M]")
    return np.asarray(moved_months + (times - months))


@dataclass(frozen=True)
class TrainingPeriod:
    """The time span of the training data, in days since 1970.

    Times up to ``margin`` days outside the span are clipped to its nearest end. With
    ``has_short_trend``, a steady trend of less than a year, all times are, so that the trend
    continues from the level at that end.
    """

    first: float
    last: float
    margin: float
    has_short_trend: bool = False

    @classmethod
    def of_rows(cls, first: float, last: float, n_rows: int) -> TrainingPeriod:
        """Create the period from the earliest and latest training time and the number of rows."""
        return cls(first, last, _MARGIN_GAPS * (last - first) / n_rows)

    @property
    def n_days(self) -> int:
        """Number of calendar days from the first time to the last."""
        return int(self.last // 1 - self.first // 1) + 1

    @property
    def compares_years(self) -> bool:
        """Whether the span is long enough to measure the growth from one year to the next."""
        return self.n_days >= _TREND_DAYS

    @property
    def horizon(self) -> tuple[float, float]:
        """The times before and after training at which a steady trend levels off."""
        reach_days = float(self.n_days)
        if self.has_short_trend:
            reach_days = max(_SHORT_REACH * self.n_days, _MIN_REACH_DAYS, self.margin)
        return self.first - reach_days, self.last + reach_days

    def repeats(self, part: str) -> bool:
        """Whether the training data spans enough days to extrapolate a date part's effect."""
        return self.n_days >= _CYCLE_DAYS[part]

    def counterparts(self, days: Days) -> Days:
        """Map each time to a comparable time within the span of the training data.

        Times up to ``margin`` days outside the span are clipped to it. Times further out map to the
        same date in the nearest training year, or to NaN if the span is shorter than a year.
        With ``has_short_trend``, all times are clipped.
        """
        nearest = np.clip(days, self.first, self.last)
        if self.has_short_trend:
            return nearest
        days_beyond = days - nearest
        is_outside = np.abs(days_beyond) > self.margin
        spans_a_year = self.repeats("month")
        if not spans_a_year:
            return np.where(is_outside, np.nan, nearest)
        # The fewest whole years that lead back into the span, with some slack for leap years.
        n_years = np.ceil((np.abs(days_beyond) - LEAP_SHIFT_DAYS) / YEAR_DAYS).clip(min=1.0)
        shift_years = -np.sign(days_beyond) * n_years
        moved = np.clip(_move_by_years(days, shift_years), self.first, self.last)
        return np.where(is_outside, moved, nearest)

    def choose_slopes(self, varying: Collection[str], has_periods: bool) -> list[str]:
        """Choose the numeric features: a running day count, or else a trend and day of month.

        ``varying`` names the date parts that vary in the training data. ``has_periods`` is set if
        the column is also split into time bins.
        """
        # The day count is used unless the data spans a year (with time bins) or two months.
        needed_cycle = "month" if has_periods else DAY_OF_MONTH
        if not self.repeats(needed_cycle):
            return [DAYS]
        slopes = []
        if self.compares_years:
            slopes.append(TREND)
        if DAY_OF_MONTH in varying and self.repeats(DAY_OF_MONTH):
            slopes.append(DAY_OF_MONTH)
        return slopes

    def choose_cycles(self, parts: Mapping[str, Sequence[int]]) -> dict[str, Sequence[int]]:
        """Select the date parts, such as the weekday, that can be extrapolated to new dates."""
        return {
            part: values for part, values in parts.items() if part != "year" and self.repeats(part)
        }


def _move_by_years(days: Days, years: Days) -> Days:
    """Shift dates by whole calendar years; missing times stay NaN."""
    dates = np.floor(np.nan_to_num(days)).astype("M8[D]")
    months = dates.astype("M8[M]")
    moved_months = months + (12 * np.nan_to_num(years)).astype("m8[M]")
    days_into_month = dates - months
    moved_dates = moved_months + days_into_month
    time_of_day = days % 1.0  # NaN for a missing time, which makes the result NaN again
    return np.asarray(moved_dates.astype(np.int64) + time_of_day)


def name_zone(zone: tzinfo) -> str:
    """Return a name from which pandas makes the same time zone, or else "UTC"."""
    import pyarrow as pa

    if isinstance(zone, ZoneInfo) and zone.key:
        return zone.key
    if (offset := zone.utcoffset(None)) is not None:
        return str(timezone(offset))
    # Arrow knows the zones of dateutil and pytz. One that was read from a file may have no name.
    with suppress(KeyError, ValueError):
        return ZoneInfo(pa.timestamp("us", zone).tz).key
    return "UTC"
