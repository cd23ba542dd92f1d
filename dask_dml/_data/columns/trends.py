"""Decides from the target whether the trend of a short training period is extrapolated.

Until some months have been seen twice, dates alone cannot tell a trend from a season, and
extrapolating every slope would hurt most forecasts. We therefore cut the period into bins, and test
whether the mean target of the bins follows a line. The bins, not the rows, are the observations of
this test, since the rows of a day or a week share much of their noise.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pandas as pd
from scipy.special import betainc

from dask_dml._data.columns.dates import STEADY_TREND, TREND, Days, TrainingPeriod
from dask_dml._data.columns.encoders import NumberEncoder, TimeEncoder
from dask_dml._data.columns.interactions import split_target
from dask_dml._data.columns.select_encoder import TOO_SHORT, EncoderChoice, counts_time
from dask_dml._data.columns.summaries import TableSummary
from dask_dml._utils.typing import Array

_N_BINS = 12
_MIN_BINS = 5
# With 12 bins this takes a correlation of 0.85. A whole cycle of a sine wave reaches 0.79.
_SIGNIFICANCE = 5e-4
# In a shorter period, a trend cannot be told apart from the effect of the weekday.
_MIN_DAYS = 14
# The target has left a level if its last bins are all this many standard deviations away from it,
# and this many standard errors.
_N_RECENT_BINS = 2
_MIN_SHIFT_STDS = 0.8
_MIN_SHIFT_ERRORS = 3.0
# The feature of a steady trend is enlarged by up to this factor, so that regularization leaves
# little of the trend to the one-hot years and months, which do not extrapolate it.
_EMPHASIS = 3.0
_MIN_ROWS_FOR_MONTHS = 120


class _Levels(NamedTuple):
    """The mean time, the mean standardized target and the number of rows of each bin."""

    days: Days
    means: Array
    n_rows: Array

    def is_steady(self) -> bool:
        """Whether the means follow a line, by the t-test of their correlation with time."""
        if np.ptp(self.means) == 0.0:
            return False
        unexplained = 1.0 - np.corrcoef(self.days, self.means)[0, 1] ** 2
        return bool(betainc(len(self.means) / 2 - 1, 0.5, unexplained) < _SIGNIFICANCE)

    def has_shifted(self, period: TrainingPeriod) -> bool:
        """Whether the target ends far from the level that later dates would get."""
        shifts = self.means[-_N_RECENT_BINS:]
        variances = 1.0 / self.n_rows[-_N_RECENT_BINS:]
        if period.repeats("month"):
            shifts = shifts - self.means[0]
            variances = variances + 1.0 / self.n_rows[0]
        limits = np.maximum(_MIN_SHIFT_STDS, _MIN_SHIFT_ERRORS * np.sqrt(variances))
        return bool(np.all(shifts > limits) or np.all(shifts < -limits))


def choose_trends(
    choices: Sequence[EncoderChoice], table: TableSummary
) -> tuple[list[EncoderChoice], list[str]]:
    """Let datetime columns extrapolate a steady trend of the target.

    Also returns the columns along which the target moves in a way that no feature extrapolates.
    """
    adapted = []
    unfollowed = []
    for choice in choices:
        encoder = choice.encoder
        if isinstance(encoder, TimeEncoder) and encoder.training and not encoder.interval:
            period = encoder.training
            days = table.sampled_days(choice.column, encoder.form)
            levels = _measure_levels(days, table, period)
            is_steady = any(each.is_steady() for each in levels)
            has_moved = is_steady or any(each.has_shifted(period) for each in levels)
            if is_steady and period.n_days >= _MIN_DAYS:
                choice = _with_trend(choice, encoder, period, table)
            elif has_moved and not (period.compares_years or _has_counter(choices, table, days)):
                unfollowed.append(choice.column)
        adapted.append(choice)
    return adapted, unfollowed


def _with_trend(
    choice: EncoderChoice, encoder: TimeEncoder, period: TrainingPeriod, table: TableSummary
) -> EncoderChoice:
    period = replace(period, has_short_trend=not period.compares_years)
    times = table.times(choice.column, encoder.form)
    slopes = period.choose_slopes(times.varying_parts, has_periods=bool(encoder.periods))
    # A trend in yearly steps needs the one-hot months to fit the growth within a year. They fail
    # to if they share it with periods, or have so few rows that regularization shrinks them.
    if encoder.periods or times.days.n_finite < _MIN_ROWS_FOR_MONTHS:
        slopes = [STEADY_TREND if each == TREND else each for each in slopes]
    # Round numbers keep the trend exact in float32. Without a penalty, a model would otherwise fit
    # the rounding errors, which are all that tells it from the one-hot features.
    scale = 2.0 ** math.ceil(math.log2(encoder.scale / _EMPHASIS))
    center = float(round(encoder.center))
    encoder = replace(encoder, training=period, slopes=slopes, center=center, scale=scale)
    reason = f"{choice.reason.replace(TOO_SHORT, '')}; the target's steady trend is extrapolated"
    return replace(choice, encoder=encoder, reason=reason)


def _has_counter(choices: Sequence[EncoderChoice], table: TableSummary, days: Days) -> bool:
    return any(
        counts_time(table.sampled(each.column, each.encoder.form), days)
        for each in choices
        if isinstance(each.encoder, NumberEncoder)
    )


def _measure_levels(days: Days, table: TableSummary, period: TrainingPeriod) -> list[_Levels]:
    """Return the levels of the target, or of each class; none if there are too few times."""
    target = table.sampled_target
    if target is None:
        return []
    has_target = np.isfinite(target) if target.dtype.kind == "f" else pd.notna(target)
    is_known = has_target & ~np.isnan(days)
    days = days[is_known]
    edges = np.linspace(period.first, period.last, _N_BINS + 1)[1:-1]
    bins = np.unique(np.digitize(days, edges), return_inverse=True)[1]
    n_rows = np.bincount(bins).astype(np.float64)
    if len(n_rows) < _MIN_BINS:
        return []
    mean_days = np.bincount(bins, days) / n_rows
    levels = []
    for y in _as_numbers(pd.Index(target[is_known].tolist())):
        if y.std() > 0.0:
            scores = _remove_weekdays((y - y.mean()) / y.std(), days)
            levels.append(_Levels(mean_days, np.bincount(bins, scores) / n_rows, n_rows))
    return levels


def _as_numbers(target: pd.Index) -> list[Array]:
    """Return the target if it is numeric, and an indicator of each class if it may have classes."""
    numbers = [target.to_numpy(np.float64)] if target.dtype.kind in "iuf" else []
    return numbers + [y for y, is_class in split_target(target) if is_class]


def _remove_weekdays(y: Array, days: Days) -> Array:
    """Subtract the effect of the weekday, which would hide a trend in bins of a few days."""
    dates = np.floor(days)
    if len(np.unique(dates)) < _MIN_DAYS:
        return y
    rows = pd.DataFrame({"y": y, "days": days - days.mean()})
    means = rows.groupby(dates % 7).transform("mean")
    within = rows - means
    slope = (within["y"] * within["days"]).sum() / (within["days"] ** 2).sum()
    return np.asarray(within["y"] + slope * means["days"])
