"""Which calendar features a training period can identify, and how they are extrapolated.

A running count of days is nearly collinear with the one-hot year and month. Its slope would be
estimated only from variation within months, while the one-hot coefficients cancel that slope
between months. Predictions would then jump in an unseen year or month. The count is therefore
replaced by two numeric features, the year and the day of the month. They fit the training data
equally well, but extrapolate only effects that were seen in training.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

Days: TypeAlias = NDArray[np.float64]  # days since 1970, with NaN for missing times
Times: TypeAlias = NDArray[np.datetime64]

YEAR_DAYS = 365.25
# Names of the numeric (not one-hot) calendar features.
DAYS, DAY_OF_MONTH, TREND = "days", "day of month", "trend"
# For each date part, the number of calendar days of training data needed to extrapolate its effect.
# The day of the month needs two months, since within one month its effect looks like a trend.
_CYCLE_DAYS = {"hour": 2, "weekday": 7, DAY_OF_MONTH: 59, "month": 364}
# Separating a trend from seasonality takes two whole years.
_TREND_DAYS = 2 * _CYCLE_DAYS["month"]
# Test samples from a random split may fall just outside the training period, so the period has a
# margin of this many times the mean gap between consecutive training times.
_MARGIN_GAPS = 3
_DAY_US = 86_400e6


def as_days(times: Times) -> Days:
    """Convert times in microseconds to days since 1970."""
    return np.where(np.isnat(times), np.nan, times.astype(np.int64) / _DAY_US)


def time_parts(times: Times) -> dict[str, NDArray[np.int64]]:
    """Return the year, month (1-12), weekday (0 is Monday), hour and day of the month (1-31)."""
    days, months = times.astype("M8[D]"), times.astype("M8[M]")
    return {
        "year": times.astype("M8[Y]").astype(np.int64) + 1970,
        "month": months.astype(np.int64) % 12 + 1,
        "weekday": (days.astype(np.int64) + 3) % 7,  # day 0 was a Thursday
        "hour": (times - days).astype("m8[h]").astype(np.int64),
        DAY_OF_MONTH: (days - months).astype(np.int64) + 1,
    }


def years_of(days: Days) -> NDArray[np.int64]:
    """Return the calendar year of each value, given as a finite number of days since 1970."""
    return np.floor(days).astype("M8[D]").astype("M8[Y]").astype(np.int64) + 1970


@dataclass(frozen=True)
class TrainingPeriod:
    """The time span of the training data, in days since 1970.

    Times up to ``margin`` days outside the span are clipped to its nearest end.
    """

    first: float
    last: float
    margin: float

    @classmethod
    def of_rows(cls, first: float, last: float, n_rows: int) -> TrainingPeriod:
        """Create the period from the earliest and latest training time and the number of rows."""
        return cls(first, last, _MARGIN_GAPS * (last - first) / n_rows)

    @property
    def n_days(self) -> int:
        """Number of calendar days from the first time to the last."""
        return int(self.last // 1 - self.first // 1) + 1

    def repeats(self, part: str) -> bool:
        """Whether the period is long enough to extrapolate the effect of a date part."""
        return self.n_days >= _CYCLE_DAYS[part]

    def counterparts(self, days: Days) -> Days:
        """Map each time to a comparable time within the training period.

        Times within ``margin`` days of the period are clipped to it. Other times map to the same
        date in the nearest training year, or to NaN if the period is shorter than a year.
        """
        nearest = np.clip(days, self.first, self.last)
        beyond = days - nearest
        is_outside = np.abs(beyond) > self.margin
        if not self.repeats("month"):
            return np.where(is_outside, np.nan, nearest)
        # Leap years shift a date by up to 0.75 days relative to a year of average length.
        years = np.sign(beyond) * np.maximum(np.ceil((np.abs(beyond) - 0.75) / YEAR_DAYS), 1.0)
        moved = np.clip(_move_by_years(days, -years), self.first, self.last)
        return np.where(is_outside, moved, nearest)

    def choose_slopes(self, varying: Collection[str], has_periods: bool) -> list[str]:
        """Choose the numeric features among `DAYS`, `TREND` and `DAY_OF_MONTH`.

        ``varying`` names the date parts that vary in the training data. ``has_periods`` is set if
        the column is also split into time bins.
        """
        if not self.repeats("month" if has_periods else DAY_OF_MONTH):
            return [DAYS]
        return [TREND] * (self.n_days >= _TREND_DAYS) + [DAY_OF_MONTH] * (DAY_OF_MONTH in varying)

    def choose_cycles(self, parts: Mapping[str, Sequence[int]]) -> dict[str, Sequence[int]]:
        """Select the date parts whose effects can be extrapolated beyond the period."""
        return {
            part: values for part, values in parts.items() if part != "year" and self.repeats(part)
        }


def _move_by_years(days: Days, years: Days) -> Days:
    """Shift dates by whole calendar years; missing times stay NaN."""
    dates = np.floor(np.nan_to_num(days)).astype("M8[D]")
    months = dates.astype("M8[M]")
    moved = months + (12 * np.nan_to_num(years)).astype("m8[M]") + (dates - months)
    return np.asarray(moved.astype(np.int64) + days % 1.0)
