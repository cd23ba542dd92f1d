"""The calendar features that a training period can identify, and their values outside of it.

A running count of days is nearly collinear with the one-hot year and month. Its slope is then
identified only by variation within months, and the one-hot coefficients offset it, so predictions
jump in an unseen year or month. The count is therefore split into the year and the day of the
month. These span the same models, but extrapolate only effects that were seen in training.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

Days: TypeAlias = NDArray[np.float64]  # since 1970, with NaN for missing times
Times: TypeAlias = NDArray[np.datetime64]

YEAR_DAYS = 365.25
# Names of the features that are numbers.
DAYS, DAY_OF_MONTH, TREND = "days", "day of month", "trend"
# Shortest training period, in calendar days, for which a part's effect is extrapolated. The day of
# the month needs two cycles, since within one it cannot be distinguished from a trend.
_CYCLE_DAYS = {"hour": 2, "weekday": 7, DAY_OF_MONTH: 59, "month": 364}
# Separating a trend from seasonality takes two whole years.
_TREND_DAYS = 2 * _CYCLE_DAYS["month"]
# Test rows of a random split may fall just outside the period. The margin for them is this many
# times the mean gap between consecutive training times.
_MARGIN_GAPS = 3
_DAY_US = 86_400e6


def as_days(times: Times) -> Days:
    """Convert times in microseconds to days since 1970."""
    return np.where(np.isnat(times), np.nan, times.astype(np.int64) / _DAY_US)


def time_parts(times: Times) -> dict[str, NDArray[np.int64]]:
    """Return year, month from 1, weekday from 0 for Monday, hour, and day of the month from 1."""
    days, months = times.astype("M8[D]"), times.astype("M8[M]")
    return {
        "year": times.astype("M8[Y]").astype(np.int64) + 1970,
        "month": months.astype(np.int64) % 12 + 1,
        "weekday": (days.astype(np.int64) + 3) % 7,  # day 0 was a Thursday
        "hour": (times - days).astype("m8[h]").astype(np.int64),
        DAY_OF_MONTH: (days - months).astype(np.int64) + 1,
    }


def years_of(days: Days) -> NDArray[np.int64]:
    """Return the calendar years of finite days."""
    return np.floor(days).astype("M8[D]").astype("M8[Y]").astype(np.int64) + 1970


@dataclass(frozen=True)
class TrainingPeriod:
    """The first and the last training time in days since 1970.

    Times up to ``margin`` days outside of it count as its ends.
    """

    first: float
    last: float
    margin: float

    @classmethod
    def of_rows(cls, first: float, last: float, n_rows: int) -> TrainingPeriod:
        """Make the period from the range and the number of the training times."""
        return cls(first, last, _MARGIN_GAPS * (last - first) / n_rows)

    @property
    def n_days(self) -> int:
        """Number of calendar days from the first time to the last."""
        return int(self.last // 1 - self.first // 1) + 1

    def repeats(self, part: str) -> bool:
        """Whether the period is long enough for a part's effect to apply outside of it."""
        return self.n_days >= _CYCLE_DAYS[part]

    def counterparts(self, days: Days) -> Days:
        """Map each time to its counterpart in the training period.

        Outside the period, that is the same date in the nearest training year. If the period is
        shorter than a year, it is NaN.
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
        """Choose the numeric features, given the parts that vary in the training rows."""
        if not self.repeats("month" if has_periods else DAY_OF_MONTH):
            return [DAYS]
        return [TREND] * (self.n_days >= _TREND_DAYS) + [DAY_OF_MONTH] * (DAY_OF_MONTH in varying)

    def choose_cycles(self, parts: Mapping[str, Sequence[int]]) -> dict[str, Sequence[int]]:
        """Choose the parts whose effects apply outside the period."""
        return {part: own for part, own in parts.items() if part != "year" and self.repeats(part)}


def _move_by_years(days: Days, years: Days) -> Days:
    """Shift dates by whole calendar years; missing times stay NaN."""
    dates = np.floor(np.nan_to_num(days)).astype("M8[D]")
    months = dates.astype("M8[M]")
    moved = months + (12 * np.nan_to_num(years)).astype("m8[M]") + (dates - months)
    return np.asarray(moved.astype(np.int64) + days % 1.0)
