"""The rows of a profile as people see it: each column's values, and their bearing on the target."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.values.floats import read_floats
from dask_dml._math.matrix.statistics import ColumnStatistics
from dask_dml._utils.html.formats import (
    count_digits,
    format_number,
    format_percent,
    format_time,
    shorten_names,
)
from dask_dml._utils.objects import shorten_reprs, shorten_text
from dask_dml._utils.typing import Array
from dask_dml.inspection._raw_columns import RawColumn

_N_BARS = 16
_MAX_EXACT = 2.0**53  # Floats cannot tell larger integers apart.
_MAX_DRAWN = 1e300  # The width of a larger range could overflow.
_N_COMMONEST = 3
_LABEL_LENGTH = 24
# Values that never repeat suggest an id only if there are this many.
_MIN_ID_ROWS = 100
# The target is averaged over groups of at least this many rows.
_MIN_GROUP_ROWS = 10
# Columns are to explain a few of the most frequent classes.
_MIN_CLASS_ROWS = 5
_MAX_CLASSES = 10
# A column gets a hint if it explains this fraction of the target. See the benchmark "leaks".
_MIN_LEAK_STRENGTH = 0.75


class ColumnData(NamedTuple):
    """What the passes over a table have learned about one of its raw columns."""

    name: str
    raw: RawColumn
    statistics: ColumnStatistics
    quantiles: Array  # of numbers, from 1 % to 99 %
    # Its values in a sample of the rows, as numbers, days or the names of categories. All columns
    # have the same rows. It is empty for parties, and for categories if there is no target.
    sample: pd.Series[Any]


class TargetLabel(NamedTuple):
    """What a profile says of the target."""

    name: str
    measure: str  # what its means are, such as "rate of late = 1"
    average: float
    show: Callable[[float], str]  # formats a mean


@dataclass(frozen=True)
class Target:
    """The target in the sampled rows."""

    label: TargetLabel
    values: Array  # NaN where it is missing
    # What columns are to explain, shape (n, K): its ranks, or which class each row has. Weights
    # balance the classes, so that a column that gives away a rare one counts as much.
    responses: Array
    weight: Array

    @classmethod
    def of(cls, name: str, sample: pd.Series[Any], family: str) -> Target | None:
        """Describe a target by its sampled values, or return None if there are none."""
        if family != "category":
            sample = sample.astype(float).where(np.isfinite(sample))
        counts = sample.value_counts()
        if counts.empty:
            return None
        if family == "category" or (family == "number" and len(counts) <= 2):
            return cls._of_classes(name, sample, counts)
        low = float(sample.min())
        high = float(sample.max())
        show = partial(format_number, n_digits=count_digits(low, high, at_least=3))
        if family == "time":
            show = partial(format_time, span_days=high - low)
        label = TargetLabel(name, f"mean of {name}", sample.mean(), show)
        ranks = np.asarray(sample.rank(pct=True).fillna(0.0), np.float64)
        return cls(label, sample.to_numpy(), ranks[:, None], np.asarray(sample.notna(), np.float64))

    @classmethod
    def _of_classes(cls, name: str, labels: pd.Series[Any], counts: pd.Series[int]) -> Target:
        """Show the rate of the greater of two classes, or else of the most frequent one."""
        shown = counts.index.max() if len(counts) == 2 else counts.index[0]
        values = (labels == shown).astype(float).where(labels.notna())
        show = partial(format_percent, n_digits=2)
        measure = f"rate of {name} = {shorten_text(_name_value(shown))}"
        label = TargetLabel(name, measure, values.mean(), show)
        n_shown = min((counts >= _MIN_CLASS_ROWS).sum(), _MAX_CLASSES)
        codes = counts.index.get_indexer(pd.Index(labels))
        is_in_class = codes[:, None] == np.arange(n_shown)
        # The code of a missing label is -1. The classes that are too small to learn count less.
        weight = np.append(1.0 / np.maximum(counts.to_numpy(), _MIN_GROUP_ROWS), 0.0)[codes]
        return cls(label, values.to_numpy(), is_in_class.astype(float), weight)

    def average_by(self, groups: NDArray[np.intp], n_groups: int) -> list[float | None]:
        """Return the mean in each of the groups from 0 to ``n_groups``, unless it is too small."""
        by_group = pd.Series(self.values).groupby(groups).agg(["mean", "count"])
        means = by_group["mean"][by_group["count"] >= _MIN_GROUP_ROWS]
        return [means.get(group) for group in range(n_groups)]

    def measure_strength(self, groups: NDArray[np.intp]) -> float:
        """Return the R2 of predicting each row's response from the other rows of its group."""
        weight = self.weight
        if not weight.any():
            return np.nan
        deviations = self.responses - np.average(self.responses, axis=0, weights=weight)
        weight_of_others = np.bincount(groups, weight)[groups] - weight
        squares = 0.0
        for deviation in deviations.T:
            sum_of_others = np.bincount(groups, weight * deviation)[groups] - weight * deviation
            # A row that is alone in its group gets the overall mean.
            predicted = sum_of_others / np.where(weight_of_others > 1e-12, weight_of_others, np.inf)
            squares += weight @ (deviation - predicted) ** 2
        total = float(weight @ (deviations**2).sum(axis=1))
        return max(1.0 - float(squares) / total, 0.0) if total > 1e-12 else np.nan


@dataclass
class ColumnOverview:
    """One row of a profile. Its bars are those of a histogram, or its commonest values."""

    name: str
    kind: str
    n_missing: int
    n_distinct: int = 0
    is_lower_bound: bool = False  # whether there may be more distinct values
    is_id: bool = False
    summary: str = ""  # for a table of text
    caption: str = ""  # the same facts, in words that do not read as the axis of the histogram
    ends: tuple[str, str] | None = None  # the labels of a histogram's outer bars
    labels: list[str] = field(default_factory=list)
    fractions: list[float] = field(default_factory=list)
    target_means: list[float | None] = field(default_factory=list)  # for each bar
    target_if_missing: float | None = None
    strength: float = np.nan  # see `Target.measure_strength`

    @property
    def distinct(self) -> str:
        """The number of distinct values, as far as it is known."""
        if not self.is_lower_bound:
            return f"{self.n_distinct:,}"
        return f"{self.n_distinct:,}+" if self.n_distinct else ""

    @property
    def is_leak(self) -> bool:
        """Whether the column alone nearly gives the target."""
        return self.strength >= _MIN_LEAK_STRENGTH

    @property
    def is_constant(self) -> bool:
        """Whether all rows are alike."""
        return not self.is_lower_bound and self.n_distinct + (self.n_missing > 0) == 1


def describe_column(column: ColumnData, target: Target | None) -> ColumnOverview:
    """Return a column's row in the profile."""
    n_present = int(column.statistics.count)
    overview = ColumnOverview(column.name, column.raw.kind, int(column.statistics.missing))
    if not n_present:
        overview.kind = "empty"
        return overview
    counts = _count_values(column)
    is_constant = column.raw.family == "number" and _has_one_number(column.statistics)
    is_rounded = max(column.statistics.maximum, -column.statistics.minimum) > _MAX_EXACT
    overview.n_distinct = max(len(counts), is_constant)
    overview.is_lower_bound = is_rounded or (counts.sum() < n_present and not is_constant)
    overview.is_id = column.raw.kind == "id" or _resembles_id(column, counts)

    has_target = target is not None and column.name != target.label.name
    grouped = column.sample if has_target else column.sample.iloc[:0]
    has_few_numbers = column.raw.family == "number" and 0 < len(counts) <= _N_COMMONEST
    if column.raw.family == "category" or has_few_numbers:
        n_counted = n_present if column.raw.family == "category" else counts.sum()
        groups = _list_commonest(overview, counts.nlargest(_N_COMMONEST) / n_counted, grouped)
    else:
        groups = _draw_histogram(overview, column, grouped)
    if column.raw.is_duration:
        overview.summary = f"seconds: {overview.summary}"
        overview.caption = f"seconds: {overview.caption}".removesuffix(": ")
    if target is not None and has_target:
        n_bars = len(overview.labels)
        groups = np.where(column.sample.isna(), n_bars, groups)
        *overview.target_means, overview.target_if_missing = target.average_by(groups, n_bars + 1)
        overview.strength = target.measure_strength(_group_similar_values(column))
    return overview


def _count_values(column: ColumnData) -> pd.Series[int]:
    """Count each value in the whole table if the pass has done so, and else in the sample."""
    if column.raw.family == "category":
        return column.raw.counts
    if column.raw.counts.sum() == column.statistics.count:  # They are counted by their names.
        numbers = read_floats(column.raw.counts.index.tolist(), column.raw.form)
        return column.raw.counts.groupby(numbers).sum()
    values = column.raw.sampled_days if column.raw.kind == "time" else column.sample
    distinct, counts = np.unique(pd.Series(values).dropna().to_numpy(), return_counts=True)
    return pd.Series(counts, distinct)


def _has_one_number(statistics: ColumnStatistics) -> bool:
    return bool(statistics.minimum == statistics.maximum and not statistics.infinite)


def _resembles_id(column: ColumnData, counts: pd.Series[int]) -> bool:
    """Whether no value repeats, and they are whole numbers or single words."""
    if len(counts) < _MIN_ID_ROWS or counts.max() > 1:
        return False
    if column.raw.family == "category":
        return not counts.index.str.contains(" ").any()
    return column.raw.family == "number" and all(value.is_integer() for value in counts.index)


def _name_value(value: object) -> str:
    """Return a value as one line of text."""
    if isinstance(value, float):
        return f"{value:.15g}" if value % 1 == 0 else f"{value:.10g}"
    return " ".join(str(value).split()) or repr(value)


def _list_commonest(
    overview: ColumnOverview, fractions: pd.Series[float], sample: pd.Series[Any]
) -> NDArray[np.intp]:
    """Give a row a bar for each of some values. Return the bar of each sampled value, or -1."""
    values = fractions.index
    overview.labels = shorten_names(map(_name_value, values), _LABEL_LENGTH)
    overview.fractions = fractions.tolist()
    pairs = zip(overview.labels, overview.fractions, strict=True)
    overview.summary = ", ".join(
        f"{label} ({format_percent(fraction, 2)})" for label, fraction in pairs
    )
    return values.get_indexer(pd.Index(sample))


def _draw_histogram(
    overview: ColumnOverview, column: ColumnData, sample: pd.Series[Any]
) -> NDArray[np.intp]:
    """Give a row a histogram, whose outer bars include the tails. Return each sampled row's bar."""
    if column.raw.kind == "time":
        statistics = column.raw.days
        show = partial(format_time, span_days=statistics.maximum - statistics.minimum)
        values = column.raw.sampled_days
        _summarize(overview, statistics, show, facts=[])
    else:
        statistics = column.statistics
        values = column.quantiles[np.isfinite(column.quantiles)]
        n_digits = count_digits(float(values[0]), float(values[-1])) if len(values) else 4
        show = partial(_format_value, n_digits=n_digits)
        if len(values) and column.sample.notna().any():  # Parties have only their quantiles.
            values = np.clip(column.sample.dropna().to_numpy(), values[0], values[-1])
        _summarize(overview, statistics, show, facts=_list_moments(statistics, n_digits))
    if not len(values):
        return np.full(len(sample), -1)
    values = np.clip(values, -_MAX_DRAWN, _MAX_DRAWN)
    edges = np.linspace(values.min(), values.max(), _N_BARS + 1)
    are_whole = np.all(np.floor(values) == values)
    if are_whole:  # Bars of unequal numbers of whole values would look like a comb.
        step = np.ceil((values.max() - values.min() + 1) / _N_BARS)
        edges = values.min() + step * np.arange((values.max() - values.min()) // step + 2)
    bars = np.searchsorted(edges[1:-1], values, side="right")
    low = show(values.min())
    high = show(values.max())
    overview.ends = (
        low if low == show(statistics.minimum) else f"≤ {low}",
        high if high == show(statistics.maximum) else f"≥ {high}",
    )
    overview.labels = [f"from {show(edge)}" for edge in edges[:-1]]
    overview.labels[0] = f"from {show(statistics.minimum)}"
    overview.fractions = (np.bincount(bars, minlength=len(edges) - 1) / len(bars)).tolist()
    return np.searchsorted(edges[1:-1], sample.to_numpy(float), side="right")


def _summarize(
    overview: ColumnOverview,
    statistics: ColumnStatistics,
    show: Callable[[float], str],
    facts: list[str],
) -> None:
    """Give a row its range, followed by other facts."""
    low = show(statistics.minimum)
    high = show(statistics.maximum)
    has_range = statistics.n_finite > 0
    overview.summary = ", ".join([f"{low} to {high}", *facts] if has_range else facts)
    overview.caption = ", ".join([f"min {low}", f"max {high}", *facts] if has_range else facts)


def _list_moments(statistics: ColumnStatistics, n_digits: int) -> list[str]:
    facts = []
    if statistics.n_finite:
        facts.append(f"mean {format_number(statistics.mean, n_digits)}")
    if statistics.n_finite > 1:
        facts.append(f"std {format_number(float(np.sqrt(statistics.sample_variance)))}")
    if statistics.infinite:
        facts.append(f"{statistics.infinite:,} infinite")
    return facts


def _format_value(value: float, n_digits: int) -> str:
    """Keep all digits of a whole number, which may be an id."""
    return f"{value:.15g}" if value % 1 == 0 else format_number(value, n_digits)


def _group_similar_values(column: ColumnData) -> NDArray[np.intp]:
    """Group the sampled rows by category, or by small ranges. Missing values are one group."""
    codes, _ = pd.factorize(column.sample, sort=column.raw.family != "category")
    if column.raw.family != "category":
        counts = np.bincount(codes + 1)[1:]
        # The middle of a frequent value's ranks is far from all others, so it stays apart.
        group_of_code = (2 * counts.cumsum() - counts) // (2 * _MIN_GROUP_ROWS)
        codes = np.append(group_of_code, -1)[codes]
    return np.asarray(codes + 1)


def list_hints(columns: Sequence[ColumnOverview], target: TargetLabel | None) -> list[str]:
    """Name the columns that should probably not be features."""
    hints = []
    leaks = sorted((each for each in columns if each.is_leak), key=lambda each: -each.strength)
    if target is not None and leaks:
        hints.append(
            f"Nearly gives the target {target.name!r} alone: "
            f"{shorten_reprs(each.name for each in leaks)}. Drop what is not known at the time of "
            "a prediction, since that leaks the target."
        )
    if ids := [each.name for each in columns if each.is_id]:
        hints.append(f"Looks like an id, since no value repeats: {shorten_reprs(ids)}.")
    if constants := [each.name for each in columns if each.is_constant]:
        hints.append(f"Constant or empty: {shorten_reprs(constants)}.")
    return hints
