"""Drift between two tables or datasets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

from dask_dml._call.monitoring.stages import report_stage, with_progress
from dask_dml._data.block_statistics import (
    MEDIAN_RANK,
    Columns,
)
from dask_dml._math.matrix.statistics import (
    Counts,
    Quantiles,
    indicator_statistics,
)
from dask_dml._utils.html.printed import Printed
from dask_dml._utils.objects import shorten_list
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError
from dask_dml.inspection._column_plots import plot_columns
from dask_dml.inspection._effects import (
    COHEN,
    NOT_COMPARED,
    SEVERITIES,
    STABILITY,
    Effect,
    mean_difference,
    proportion_difference,
    stability_index,
)
from dask_dml.inspection._profile import Profile, profile
from dask_dml.inspection._rare_values import (
    compare_rare_categories,
    compare_rare_numbers,
    round_to_float32,
)
from dask_dml.inspection._raw_columns import RawColumn

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# The stability index of categories has a bin for at most this many, and one for all the others.
_MAX_BINS = 50
# A bin must be expected in this many rows of the smaller table, or the chi-squared test would fail.
_MIN_BIN_ROWS = 5
# Categories compete for bins by their fraction of both tables together. The fraction of a single
# table counts only if it is more than this many times as large.
_MIN_CONCENTRATION = 4
_DECILES = slice(20, -1, 20)  # among the quantiles of a profile
_TYPE_CHANGED = "type changed"


@dataclass(frozen=True, eq=False, repr=False)
class Drift(Printed):
    """The differences between an old and a new dataset, as returned by `compare`.

    Attributes
    ----------
    old, new : str
        Locations of the data.
    columns : DataFrame
        One row per column of the data, largest drift first. Columns that cannot be compared come
        first, marked "only in old", "only in new" or "type changed". The statistics are:

        - ``mean_difference``: new mean minus old mean, divided by the square root of the average of
          the two variances.
        - ``variance_ratio``: new variance divided by old variance.
        - ``missing_change``: new minus old fraction of missing values.
        - ``missing_effect``: Cohen's h of those two fractions.
        - ``stability_index``, ``verdict``: see Notes.
    target : DataFrame or None
        For class labels, one row per class with its ``old`` and ``new`` proportion, ``effect``
        (Cohen's h) and ``verdict``. For a numeric target, one row with the same statistics as
        `columns`. None if either dataset has no target, or if only one target is numeric.

    Notes
    -----
    A column's verdict is the most severe rating of these three statistics:

    - ``mean_difference`` and ``missing_effect`` are "small" from an absolute value of 0.2,
      "moderate" from 0.5 and "large" from 0.8 (Cohen 1988, where "moderate" is called "medium").
    - ``stability_index``, the population stability index, is "moderate" from 0.1 and "large" from
      0.25 (Siddiqi 2006).

    A difference that is not significant at the 1 % level after Bonferroni correction is rated
    "none".

    The stability index compares the fractions of rows in ten bins, whose edges are the deciles of
    the old data. These fractions are derived from the quantiles in the profiles, and inherit their
    approximation error. For categories, the bins are the 50 most frequent ones and the rest.

    Such bins hide changes among rare values, so a second index is reported if it is rated higher.
    If most rows have one value, such as 0, it compares the other rows alone. For up to 200,000
    categories, it uses ten bins, from those that shrank most to those that grew most. These bins
    are chosen on one half of the rows, and compared on the other.

    Times are expected to advance, so their mean counts only if it has moved back. Their stability
    index is that of the weekdays or of the hours, if both tables span three weeks or one day. For
    ids and free text, only the missing values are compared.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> old = np.random.default_rng(0).normal(size=(1000, 2))
    >>> drift = dml.compare(old, old + [0.0, 1.0])
    >>> round(float(drift.columns.loc["x1", "mean_difference"]), 1)
    1.0
    """

    old: str
    new: str
    columns: pd.DataFrame
    target: pd.DataFrame | None
    _profiles: Mapping[str, Profile] = field(default_factory=dict)

    def drifted(self, at_least: str = "moderate") -> list[str]:
        """List the columns whose verdict is at least "small", "moderate" or "large".

        A column that has disappeared or changed its type is always listed, and a new column never.
        A dataset's target is listed as "target".
        """
        if at_least not in SEVERITIES[1:]:
            raise ValueError(f"at_least must be 'small', 'moderate' or 'large', got {at_least!r}")
        severity = SEVERITIES.tolist().index(at_least)
        harmless = [*SEVERITIES[:severity], "only in new"]
        names: list[str] = self.columns.index[~self.columns["verdict"].isin(harmless)].tolist()
        is_target_stable = self.target is None or self.target["verdict"].isin(harmless).all()
        return names if is_target_stable else [*names, "target"]

    def plot(self, columns: Sequence[str] | None = None) -> Figure:
        """Draw the old and the new distribution of some columns.

        By default, these are the nine that have drifted most, or the first three if none has.
        Numbers are drawn from their 1st to their 99th percentile.

        Raises
        ------
        ModuleNotFoundError
            If matplotlib is not installed.
        """
        verdicts = self.columns["verdict"]
        if columns is None:
            columns = [name for name in self.drifted("small")[:9] if name in verdicts]
            if not columns:
                columns = list(verdicts.index[:3])
        wording = {severity: f"{severity} drift" for severity in SEVERITIES} | {"none": "stable"}
        labels = verdicts.replace(wording)
        titles = {name: f"{name}: {labels.get(name)}" for name in columns}
        return plot_columns(self._profiles, titles)

    def _parts(self) -> list[str | pd.DataFrame]:
        counts = self.columns["verdict"].value_counts()
        verdicts = ", ".join(f"{n:,} {verdict}" for verdict, n in counts.items())
        head = f"{self.new} compared with {self.old}, column drift: {verdicts}"
        target: list[str | pd.DataFrame] = [] if self.target is None else ["target", self.target]
        return [head, self.columns, *target]


@with_progress("reading the tables")
def compare(old: Any, new: Any) -> Drift:
    """Measure how the columns and the target have drifted from old data to new data.

    Parameters
    ----------
    old, new : Profile, or anything that `profile` takes
        These may be raw tables, with categories, times and missing values.
        Columns are matched by name, in any order.

    Returns
    -------
    Drift

    Raises
    ------
    DataError
        If the datasets have no column in common, or one of them cannot be profiled.
    StoreError
        If there is no dataset at a given location.

    See Also
    --------
    dask_dml.compare_models : Compare models by cross-validation.

    Examples
    --------
    >>> import numpy as np
    >>> import dask_dml as dml
    >>> old = np.random.default_rng(0).normal(size=(1000, 2))
    >>> dml.compare(old, old + [0.0, 1.0]).columns["verdict"].to_dict()
    {'x1': 'large', 'x0': 'none'}
    """
    before = old if isinstance(old, Profile) else profile(old)
    report_stage("reading the tables", n_done=1, n_total=2)
    after = new if isinstance(new, Profile) else profile(new)
    return Drift(
        old=before.source,
        new=after.source,
        columns=_column_drift(before, after),
        target=_target_drift(before, after),
        _profiles={"old": before, "new": after},
    )


def _column_drift(before: Profile, after: Profile) -> pd.DataFrame:
    """Return the table `Drift.columns`, which begins with the columns that cannot be compared."""
    old = before.features
    new = after.features
    in_both = set(old.names) & set(new.names)
    names = [name for name in old.names if name in in_both]
    if not names:
        raise DataError(
            f"old and new have no column in common: old has {shorten_list(old.names)}, new has "
            f"{shorten_list(new.names)}"
        )
    raw_pairs = [(before.get_raw_column(name), after.get_raw_column(name)) for name in names]
    table = _drift(old.select(names), new.select(names), raw_pairs)
    incomparable = {name: "only in old" for name in old.names if name not in in_both}
    incomparable |= {name: "only in new" for name in new.names if name not in in_both}
    for name, pair in zip(names, raw_pairs, strict=True):
        if _has_changed_type(*pair):
            incomparable[name] = _TYPE_CHANGED
    if not incomparable:
        return table
    incomparable_rows = pd.DataFrame(
        {"verdict": incomparable.values()}, index=pd.Index(incomparable, dtype=object)
    )
    compared_rows = table.drop(list(incomparable), errors="ignore")
    return pd.concat([incomparable_rows, compared_rows])[table.columns].rename_axis("column")


def _has_changed_type(old: RawColumn, new: RawColumn) -> bool:
    """Whether two versions of a column differ so much in type that they cannot be compared."""
    if old.family == new.family or "empty" in (old.family, new.family):
        return False
    return not (old.has_numbers and new.has_numbers)


def _target_drift(old: Profile, new: Profile) -> pd.DataFrame | None:
    """Return the table `Drift.target`, or None unless both targets are numeric or both classes."""
    if old.response is not None and new.response is not None:
        # The two targets are compared even if their names differ.
        return _drift(old.response, new.response)
    if old.class_counts is None or new.class_counts is None:
        return None
    totals_by_class = [old.class_counts.sum(), new.class_counts.sum()]
    counts = pd.concat(totals_by_class, axis=1, keys=["old", "new"]).fillna(0).astype(np.int64)
    # Treat each class as a 0/1 column, whose mean is the frequency of the class.
    before, after = (
        indicator_statistics(by_class.to_numpy(), np.full(len(by_class), by_class.sum()))
        for by_class in (counts["old"], counts["new"])
    )
    effect = proportion_difference(before, after)
    table = pd.DataFrame(
        {
            "old": before.mean,
            "new": after.mean,
            "effect": effect.size,
            "verdict": SEVERITIES[effect.severities(COHEN, len(counts))],
        },
        index=counts.index.rename("class"),
    )
    return table.sort_values("effect", key=np.abs, ascending=False)


def _drift(
    old: Columns, new: Columns, raw: Sequence[tuple[RawColumn, RawColumn]] = ()
) -> pd.DataFrame:
    """Return the `Drift.columns` table for two datasets that have the same columns.

    ``raw`` pairs the old and the new description of each column. Without it, all are taken as
    measurements: plain numbers, as opposed to times, ids or categories.
    """
    before = old.statistics
    after = new.statistics
    missing_before = before.missingness
    missing_after = after.missingness
    mean = mean_difference(before, after)
    missing = proportion_difference(missing_before, missing_after)
    stability = _measure_stability(old.quantiles, new.quantiles)
    rare = compare_rare_numbers(old, new)

    # These effects suit only measurements. Replace them for the other kinds of columns.
    for j, (old_column, new_column) in enumerate(raw):
        if _are_measurements(old_column, new_column):
            continue
        # The next two calls give `NOT_COMPARED` unless both columns hold times.
        mean.size[j], mean.p_value[j] = _compare_times(old_column, new_column)
        stability.size[j], stability.p_value[j] = _compare_cycles(old_column, new_column)
        rare.size[j], rare.p_value[j] = NOT_COMPARED
        has_counts = not (old_column.counts.empty or new_column.counts.empty)
        if has_counts and "category" in (old_column.kind, new_column.kind):
            counts = old_column.align_counts(new_column)
            n_values = np.array([before.count[j], after.count[j]])
            stability.size[j], stability.p_value[j] = _compare_categories(counts, n_values)
            rare.size[j], rare.p_value[j] = compare_rare_categories(counts, n_values)

    # Each column has three effects, and some have a fourth for their rare values.
    n_comparisons = 3 * len(old.names) + int(np.isfinite(rare.size).sum())
    stability = _prefer_rare_if_worse(stability, rare, n_comparisons)
    severities = [
        mean.severities(COHEN, n_comparisons),
        missing.severities(COHEN, n_comparisons),
        stability.severities(STABILITY, n_comparisons),
    ]
    worst_severity = np.max(severities, axis=0)

    with np.errstate(divide="ignore", invalid="ignore"):
        variance_ratio = after.sample_variance / before.sample_variance
    table = pd.DataFrame(
        {
            "mean_difference": mean.size,
            "variance_ratio": variance_ratio,
            "missing_change": missing_after.mean - missing_before.mean,
            "missing_effect": missing.size,
            "stability_index": stability.size,
            "verdict": SEVERITIES[worst_severity],
        },
        index=pd.Index(old.names, name="column"),
    )
    sizes = np.nan_to_num([mean.size, missing.size, stability.size], nan=0.0)
    largest_size = np.abs(sizes).max(axis=0)
    # Sort by severity, and then by size.
    return table.iloc[np.lexsort((-largest_size, -worst_severity))]


def _prefer_rare_if_worse(stability: Effect, rare: Effect, n_comparisons: int) -> Effect:
    """Return each column's stability index, or that of its rare values if it is more severe."""
    stability_severity = stability.severities(STABILITY, n_comparisons)
    is_rare_worse = rare.severities(STABILITY, n_comparisons) > stability_severity
    return Effect(*np.where(is_rare_worse, rare, stability))


def _are_measurements(old: RawColumn, new: RawColumn) -> bool:
    """Whether both columns hold numbers that are not ids."""
    # A small table's ids count as numbers, because they cannot be told apart with certainty.
    are_ids = "id" in (old.kind, new.kind) and old.is_id_like and new.is_id_like
    return old.family == new.family == "number" and not are_ids


def _compare_times(old: RawColumn, new: RawColumn) -> tuple[float, float]:
    """Return the standardized mean difference of two datetime columns, and its p-value.

    New data is expected to be later, so only a shift into the past counts as drift.
    """
    are_times = old.kind == new.kind == "time"
    if not are_times or new.days.mean >= old.days.mean:
        return NOT_COMPARED
    size, p_value = mean_difference(old.days, new.days)
    return float(size), float(p_value)


def _compare_cycles(old: RawColumn, new: RawColumn) -> tuple[float, float]:
    """Compare how two datetime columns are distributed over the weekdays, and over the hours.

    Returns the larger of the two stability indices, with its p-value.
    """
    if old.kind != "time" or new.kind != "time":
        return NOT_COMPARED
    # Each needs the other column, because times are counted in UTC if the zones differ.
    before = old.count_cycles([new])
    after = new.count_cycles([old])
    results = [
        stability_index(np.asarray(before[cycle], float), np.asarray(after[cycle], float))
        for cycle in before
        if cycle in after
    ]
    return max(results, default=NOT_COMPARED)


def _compare_categories(counts: pd.DataFrame, n_values: Counts) -> tuple[float, float]:
    """Return the stability index of the frequent categories, and its p-value.

    ``counts`` has a column for each of the two tables, which have ``n_values`` non-missing values.
    """
    pooled_fractions = counts.sum(axis=1) / sum(n_values)
    expected_in_smaller = pooled_fractions * min(n_values)
    # A category that occurs only in the smaller table gets a bin if it is frequent there.
    seen_in_smaller = counts.iloc[:, int(np.argmin(n_values))]
    is_frequent = (expected_in_smaller >= _MIN_BIN_ROWS) | (seen_in_smaller >= 2 * _MIN_BIN_ROWS)

    # Give bins to the categories that are most frequent overall. A category's frequency in a single
    # table counts only at a discount, or we would pick those that differ most by chance.
    peak_fractions = (counts / n_values).max(axis=1)
    priorities = pooled_fractions.clip(lower=peak_fractions / _MIN_CONCENTRATION)
    largest = priorities[is_frequent].nlargest(_MAX_BINS).index

    bins = counts.loc[largest].to_numpy()
    rest = n_values - bins.sum(axis=0)
    if rest.any():
        bins = np.vstack([bins, rest])
    old_bins, new_bins = bins.T
    return stability_index(old_bins, new_bins)


def _measure_stability(old: Quantiles, new: Quantiles) -> Effect:
    """Return each column's population stability index, binned by the deciles of the old data."""
    old = old._replace(values=round_to_float32(old.values))
    new = new._replace(values=round_to_float32(new.values))
    results = []
    for j in range(old.values.shape[1]):
        edges = _choose_decile_edges(old.values[:, j], new.values[:, j])
        results.append(
            stability_index(_estimate_histogram(old, j, edges), _estimate_histogram(new, j, edges))
        )
    return Effect(*np.transpose(results))


def _choose_decile_edges(old_quantiles: Array, new_quantiles: Array) -> Array:
    """Return the upper edges of one column's bins."""
    deciles = old_quantiles[_DECILES]
    edges: Array = np.append(np.unique(deciles), [np.inf])
    # If the deciles up to the median are all equal, smaller values get a bin of their own.
    has_tied_lower_half = deciles[0] == old_quantiles[MEDIAN_RANK]
    lowest_quantile = min(old_quantiles[1], new_quantiles[1])  # Entry 0 is the minimum.
    if has_tied_lower_half and lowest_quantile < deciles[0]:
        just_below_tie = np.nextafter(edges[0], -np.inf)
        edges = np.insert(edges, 0, just_below_tie)
    return edges


def _estimate_histogram(quantiles: Quantiles, column: int, upper_edges: Array) -> Array:
    """Estimate how many of a column's values lie in each bin, from its quantiles.

    The quantiles are evenly spaced, so each one after the minimum stands for equally many rows.
    """
    points = quantiles.values[1:, column]
    rows_per_point = quantiles.n_values[column] / len(points)
    n_points = np.diff(np.searchsorted(points, upper_edges, side="right"), prepend=0)
    return np.asarray(n_points * rows_per_point)
