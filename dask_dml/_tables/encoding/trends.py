"""Decides from the target whether a trend is extrapolated, and whether forecasts will miss it.

Until some months have been seen twice, dates alone cannot tell a trend from a season, and
extrapolating every slope would hurt most forecasts. We therefore cut the period into bins, and test
whether the mean target of the bins follows a line. The bins, not the rows, are the observations of
this test, since the rows of a day or a week share much of their noise.

A longer period always extrapolates its mean yearly growth, so we compare that with the latest.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import betainc

from dask_dml._partitions.values.dates import (
    DAY_OF_MONTH,
    STEADY_TREND,
    Days,
    TrainingPeriod,
    count_months,
    time_parts,
)
from dask_dml._tables.encoding.encoders import NumberEncoder, RowMask, TimeEncoder
from dask_dml._tables.encoding.interactions import NumericTarget, split_target
from dask_dml._tables.encoding.select_encoder import EncoderChoice, counts_time
from dask_dml._tables.encoding.summaries import TableSummary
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
_MIN_RESIDUAL_STDS = 0.5  # the same for leaving a line
# Seasons cancel when months are compared with a year earlier, so a smaller shift counts there.
_MIN_YEARLY_SHIFT_STDS = 0.3
# A column that leaves more of the target's variance than this could hide a shift only by chance.
_MAX_UNEXPLAINED = 0.9
# In a shorter period, too few months are seen twice to show a gradual change of the yearly growth.
_MIN_DAYS_FOR_PACE = 540
_OUTLIER_FRACTION = 0.02
_STDS_PER_MAD = 1.48
_SHORTEST_MONTH_DAYS = 28
# The feature of a steady trend is enlarged by up to this factor, so that regularization leaves
# little of the trend to the one-hot years and months, which do not extrapolate it.
_EMPHASIS = 3.0
_MIN_ROWS_FOR_MONTHS = 120


class _TargetSeries(NamedTuple):
    """The times and the standardized target of the sampled ``rows`` that have both."""

    rows: RowMask
    days: Days
    y: Array
    is_class: bool

    def without_effect_of(self, numbers: Array) -> _TargetSeries:
        """Return the residuals of a linear regression on a column, unless it is mostly missing."""
        is_known = np.isfinite(numbers)
        if is_known.mean() < 0.5:
            return self
        centered = np.where(is_known, numbers - numbers[is_known].mean(), 0.0)
        slope = np.linalg.lstsq(centered[:, None], self.y, rcond=None)[0]
        residuals = self.y - self.y[is_known].mean() - slope * centered
        # A lag feature is missing on the earliest days. Those rows are taken to be explained.
        is_leading = self.days < self.days[is_known].min()
        return self._replace(y=np.where(is_leading, 0.0, residuals))


class _BinMeans(NamedTuple):
    """The mean time, the mean standardized target and the number of rows of each bin."""

    days: Days
    means: Array
    n_rows: Array

    def is_steady(self) -> bool:
        """Whether the means follow a line, by the t-test of their correlation with time."""
        if len(self.means) < _MIN_BINS or np.ptp(self.means) == 0.0:
            return False
        unexplained = 1.0 - np.corrcoef(self.days, self.means)[0, 1] ** 2
        degrees_of_freedom = len(self.means) - 2
        # This is the two-sided p-value of the t-test, written in terms of 1 - r**2.
        p_value = betainc(degrees_of_freedom / 2, 0.5, unexplained)
        return bool(p_value < _SIGNIFICANCE)

    def has_shifted(self, period: TrainingPeriod) -> bool:
        """Whether the target ends far from the level that later dates would get.

        That level is the overall mean, which is 0 since the target is standardized. If the months
        repeat, later dates get the level of the first bin instead.
        """
        shifts = self.means[-_N_RECENT_BINS:]
        variances = 1.0 / self.n_rows[-_N_RECENT_BINS:]
        if period.repeats("month"):
            shifts = shifts - self.means[0]
            variances = variances + 1.0 / self.n_rows[0]
        limits = np.maximum(_MIN_SHIFT_STDS, _MIN_SHIFT_ERRORS * np.sqrt(variances))
        return _exceeds(shifts, limits)

    def leaves_line(self) -> bool:
        """Whether the last bin is far from the line through the others.

        That bin matters most, because a trend is extrapolated from there.
        """
        line = np.polynomial.Polynomial.fit(self.days[:-1], self.means[:-1], deg=1)
        residuals = self.means - line(self.days)
        # Second differences ignore a smooth curve, and have 6 times the variance of the noise.
        noise = math.sqrt(np.mean(np.diff(residuals[:-1], n=2) ** 2) / 6.0)
        return bool(abs(residuals[-1]) > max(_MIN_RESIDUAL_STDS, _MIN_SHIFT_ERRORS * noise))


def choose_trends(
    choices: Sequence[EncoderChoice], table: TableSummary
) -> tuple[list[EncoderChoice], list[str]]:
    """Give a trend feature to each datetime column along which the target changes steadily.

    Returns the updated choices, and the names of the datetime columns along which the target moves
    in a way that no feature extrapolates. Encoders for trees (no ``training``) are skipped, as are
    those that measure an ``interval`` from another column.
    """
    adapted = []
    unfollowed = []
    for choice in choices:
        encoder = choice.encoder
        if isinstance(encoder, TimeEncoder) and encoder.training and not encoder.interval:
            period = encoder.training
            targets = _sample_targets(table, table.sampled_days(choice.column, encoder.form))
            steady_targets = [
                target for target in targets if _compute_bin_means(target, period).is_steady()
            ]
            has_trend = bool(steady_targets) and period.n_days >= _MIN_DAYS
            if has_trend:
                choice = _with_trend(choice, encoder, period, table)
            checked_targets = steady_targets if has_trend else targets
            if any(
                _is_unfollowed(target, period, _sample_numbers(choices, table), has_trend=has_trend)
                for target in checked_targets
            ):
                unfollowed.append(choice.column)
        adapted.append(choice)
    return adapted, unfollowed


def _with_trend(
    choice: EncoderChoice, encoder: TimeEncoder, training: TrainingPeriod, table: TableSummary
) -> EncoderChoice:
    """Return the choice with an encoder that extrapolates the target's steady trend."""
    training = replace(training, has_short_trend=not training.repeats("month"))
    times = table.times(choice.column, encoder.form)
    # Over several years, the encoder already has a trend in yearly steps. That is enough if the
    # one-hot months fit the growth within a year. They cannot if one-hot periods take a share of
    # it, or if they have so few rows that regularization shrinks them.
    months_fit_growth = not encoder.periods and times.days.n_finite >= _MIN_ROWS_FOR_MONTHS
    if training.compares_years and months_fit_growth:
        slopes = encoder.slopes
    elif DAY_OF_MONTH in times.varying_parts and training.repeats(DAY_OF_MONTH):
        slopes = [STEADY_TREND, DAY_OF_MONTH]
    else:
        slopes = [STEADY_TREND]
    # Round numbers keep the trend exact in float32. Without a penalty, a model would otherwise fit
    # the rounding errors, which are all that tells it from the one-hot features.
    scale = 2.0 ** math.ceil(math.log2(encoder.scale / _EMPHASIS))
    center = float(round(encoder.center))
    encoder = replace(encoder, training=training, slopes=slopes, center=center, scale=scale)
    reason = f"{choice.reason}; the target's steady trend is extrapolated"
    return replace(choice, encoder=encoder, reason=reason)


def _is_unfollowed(
    target: _TargetSeries, period: TrainingPeriod, columns: Iterable[Array], *, has_trend: bool
) -> bool:
    """Whether forecasts would miss the target's recent level, despite the numeric ``columns``.

    ``has_trend`` says whether the datetime column extrapolates a steady trend.
    """
    if not _is_missed_by_date(target, period, has_trend=has_trend):
        return False
    date_extrapolates = has_trend or period.compares_years

    def helps(numbers: Array) -> bool:
        """Whether a column supplies the lacking trend, or explains what the date misses."""
        if counts_time(numbers, target.days):
            return not date_extrapolates  # A counter of time adds nothing but a trend.
        residuals = target.without_effect_of(numbers)
        explains_enough = residuals.y.var() < _MAX_UNEXPLAINED * target.y.var()
        if not explains_enough:
            return False
        return not _is_missed_by_date(residuals, period, has_trend=has_trend)

    return not any(helps(column[target.rows]) for column in columns)


def _is_missed_by_date(series: _TargetSeries, period: TrainingPeriod, *, has_trend: bool) -> bool:
    """Whether the features of the date fail to extrapolate the end of the series."""
    if period.compares_years and _has_growth_changed(series):
        return True
    bins = _compute_bin_means(series, period)
    if len(bins.means) < _MIN_BINS:
        return False
    if has_trend:
        # In a longer period, the comparison of years above would have found a change of pace.
        return period.n_days < _MIN_DAYS_FOR_PACE and bins.leaves_line()
    if period.compares_years:
        return False  # The yearly growth is extrapolated, and we found above that it still holds.
    # With neither a trend nor yearly growth to extrapolate, any drift or shift is missed.
    return bins.is_steady() or bins.has_shifted(period)


def _has_growth_changed(target: _TargetSeries) -> bool:
    """Whether the year-on-year growth of the last months is far from its average."""
    row_months = _count_aligned_months(target.days)
    months, month_codes, n_rows = np.unique(row_months, return_inverse=True, return_counts=True)
    means = np.bincount(month_codes, target.y) / n_rows

    # Compare each month with the same month of the year before.
    _, later, earlier = np.intersect1d(months, months + 12, return_indices=True)
    if len(later) <= _N_RECENT_BINS:
        return False
    growth = means[later] - means[earlier]
    variances = 1.0 / n_rows[later] + 1.0 / n_rows[earlier]
    shifts = growth - np.average(growth, weights=1.0 / variances)

    noise = _estimate_lasting_noise(growth)
    # The few rows of a month may all have one class by chance. So a class gets its overall
    # deviation, which is 1 since the target is standardized.
    row_std = 1.0 if target.is_class else np.std(target.y - means[month_codes])
    errors = np.maximum(noise, row_std * np.sqrt(variances))
    limits = np.maximum(_MIN_YEARLY_SHIFT_STDS, _MIN_SHIFT_ERRORS * errors)
    return _exceeds(shifts[-_N_RECENT_BINS:], limits[-_N_RECENT_BINS:])


def _estimate_lasting_noise(monthly: Array) -> float:
    """Robustly estimate the deviation of noise that lasts for weeks, from monthly changes."""
    changes = np.diff(monthly)
    median_deviation = np.median(np.abs(changes - np.median(changes)))
    # The difference of two months has twice the variance of one.
    return float(_STDS_PER_MAD * median_deviation / math.sqrt(2.0))


def _count_aligned_months(days: Days) -> NDArray[np.int64]:
    """Number the month of each time, so that the last month is complete.

    If the data ends on the 10th, each month runs from one 11th to the next 10th.
    """
    day_of_month = time_parts(np.floor(days).astype("M8[D]"))[DAY_OF_MONTH]
    last_day = day_of_month[days.argmax()]
    months = count_months(days)
    if last_day >= _SHORTEST_MONTH_DAYS:
        return months
    return np.where(day_of_month > last_day, months + 1, months)


def _exceeds(shifts: Array, limits: Array) -> bool:
    """Whether all shifts exceed their limits in one direction, or the last is twice its limit."""
    ratios = shifts / limits
    return bool(ratios.min() > 1.0 or ratios.max() < -1.0 or abs(ratios[-1]) > 2.0)


def _compute_bin_means(target: _TargetSeries, period: TrainingPeriod) -> _BinMeans:
    """Split the training period into bins of equal length, and average the target in each."""
    edges = np.linspace(period.first, period.last, _N_BINS + 1)[1:-1]
    _, bins = np.unique(np.digitize(target.days, edges), return_inverse=True)  # skips empty bins
    n_rows = np.bincount(bins).astype(np.float64)
    mean_days = np.bincount(bins, target.days) / n_rows
    return _BinMeans(mean_days, np.bincount(bins, target.y) / n_rows, n_rows)


def _sample_numbers(choices: Sequence[EncoderChoice], table: TableSummary) -> Iterator[Array]:
    """Yield the sampled values of each column that is encoded as numbers."""
    for choice in choices:
        if isinstance(choice.encoder, NumberEncoder):
            yield table.sampled(choice.column, choice.encoder.form)


def _sample_targets(table: TableSummary, days: Days) -> list[_TargetSeries]:
    """Return a time series of the target if it is numeric, and one for each class if it has any.

    Constant series are left out. The list is empty without a target, or with too few rows.
    """
    target = table.sampled_target
    if target is None:
        return []
    has_target = np.isfinite(target) if target.dtype.kind == "f" else pd.notna(target)
    is_known = has_target & ~np.isnan(days)
    days = days[is_known]
    if len(days) < _MIN_BINS:
        return []
    series = []
    for y, is_class in _as_numbers(pd.Index(target[is_known].tolist())):
        if y.std() > 0.0:
            standardized = (y - y.mean()) / y.std()
            series.append(
                _TargetSeries(is_known, days, _remove_weekdays(standardized, days), is_class)
            )
    return series


def _as_numbers(target: pd.Index) -> list[NumericTarget]:
    """Return the numeric series in which to look for a trend of the target.

    These are the target itself if it is numeric, and 0/1 indicators of its classes. A target with a
    few distinct numbers may be either, so it gets both.
    """
    indicators = [numeric for numeric in split_target(target) if numeric.is_class]
    if target.dtype.kind not in "iuf":
        return indicators
    y = _clip_outliers(target.to_numpy(np.float64))
    return [NumericTarget(y, is_class=False), *indicators]


def _clip_outliers(y: Array) -> Array:
    """Keep a few extreme rows, such as those of a sale, from deciding the mean of their bin."""
    low, high = np.quantile(y, [_OUTLIER_FRACTION, 1.0 - _OUTLIER_FRACTION])
    margin = high - low
    return np.clip(y, low - margin, high + margin) if margin else y


def _remove_weekdays(y: Array, days: Days) -> Array:
    """Subtract the effect of the weekday, which would hide a trend in bins of a few days."""
    dates = np.floor(days)
    if len(np.unique(dates)) < _MIN_DAYS:
        return y
    rows = pd.DataFrame({"y": y, "days": days - days.mean()})
    weekday_means = rows.groupby(dates % 7).transform("mean")
    deviations = rows - weekday_means
    # Some weekdays come later on average, so their means include some of the trend. Add that back.
    slope = (deviations["y"] * deviations["days"]).sum() / (deviations["days"] ** 2).sum()
    return np.asarray(deviations["y"] + slope * weekday_means["days"])
