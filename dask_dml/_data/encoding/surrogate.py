"""Surrogate samples: small tables that have the same column statistics as a large table.

A transformer reads lazy data once, and fits scikit-learn's class on such a sample.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal, InvalidOperation
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.collections.conversion import refuse_missing
from dask_dml._data.encoding import summaries
from dask_dml._data.encoding.category_counts import N_EXTRA_SETS
from dask_dml._data.encoding.folds import AtRandom
from dask_dml._data.encoding.number_summary import (
    MAX_COUNTED_NUMBERS,
    CountLimit,
    NumberCounts,
    add_counts,
)
from dask_dml._data.encoding.summaries import SummaryOptions, TableSummary
from dask_dml._data.encoding.summarize import PartialSummary, Summarizer, summarize_partition
from dask_dml._data.encoding.target_sums import TargetSums
from dask_dml._data.values.category_names import cast_categories
from dask_dml._data.values.dtypes import INEXACT_INTEGER
from dask_dml._data.values.plain_values import plain_decimals
from dask_dml._math.matrix.statistics import ColumnStatistics, Moments
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

# Value counts that no step has requested have at most this many entries in all (12 MB).
_MAX_UNREQUESTED_COUNTS = 2**19


class ColumnValues(NamedTuple):
    """A compact stand-in for some columns of one dtype: weighted values and a random sample.

    The first axis of each array runs over the columns.
    """

    positions: NDArray[np.intp]  # in the table
    values: NDArray[Any]
    counts: Array  # how many rows of the table each entry of `values` stands for
    is_counted: NDArray[np.bool_]  # whether `values` holds all distinct values of the column
    sample: NDArray[Any]


class SurrogateMoments(NamedTuple):
    """The number of non-missing values, the mean and the variance of each column."""

    n_known: NDArray[np.int64]
    mean: Array
    variance: Array


class SurrogateSample(pd.DataFrame):
    """A small DataFrame that has the same column statistics as a large table.

    It has two sections. The first ``n_sampled`` rows are a random sample of the table's ``n_rows``
    rows. The remaining rows list representative values of each column, and each of these values has
    a weight.

    - ``counts``: the weights, that is, how many rows each representative value stands for.
    - ``is_counted``: for each column, whether all its distinct values are listed.
    - ``was_counted``: whether value counts were requested. If so, a column with too many distinct
      values is represented by its most frequent ones.
    - ``has_quantiles``: whether a sample was requested that is large enough for quantiles.
    - ``targets``: each column's target sums, if there is a target. They have a set for each
      representative value, and a last one for the categories that are not listed.
    """

    _metadata = [  # noqa: RUF012 (pandas defines this attribute)
        "n_sampled", "n_rows", "counts", "is_counted", "was_counted", "has_quantiles", "targets",
    ]  # fmt: skip
    n_sampled: int
    n_rows: int
    counts: pd.DataFrame
    is_counted: pd.Series[bool]
    was_counted: bool
    has_quantiles: bool
    targets: dict[Any, TargetSums]

    @property
    def _constructor(self) -> type[SurrogateSample]:
        return SurrogateSample

    @classmethod
    def of_columns(
        cls, names: pd.Index[Any], parts: Sequence[ColumnValues], n_rows: int, was_counted: bool
    ) -> SurrogateSample:
        """Assemble a `SurrogateSample` from columns whose ``sample`` arrays are equally long."""
        n_values = max(part.values.shape[1] for part in parts)
        counts = np.zeros((len(names), n_values))
        is_counted = np.empty(len(names), bool)
        frames = []
        for part in parts:
            # Shorter columns are padded by repeating their last value with a count of zero.
            padded = part.values.take(np.arange(n_values), axis=1, mode="clip")
            rows = np.hstack([part.sample, padded]).T
            frames.append(pd.DataFrame(rows, columns=part.positions, copy=False))
            counts[part.positions, : part.counts.shape[1]] = part.counts
            is_counted[part.positions] = part.is_counted

        # Sorting by position restores the table's order of columns.
        surrogate = cls(pd.concat(frames, axis=1).sort_index(axis=1).set_axis(names, axis=1))
        surrogate.counts = pd.DataFrame(counts.T, columns=names, copy=False)
        surrogate.is_counted = pd.Series(is_counted, names).astype(bool)
        surrogate.n_sampled = parts[0].sample.shape[1]
        surrogate.n_rows = n_rows
        surrogate.targets = {}
        surrogate.was_counted = was_counted
        return surrogate

    @classmethod
    def of_statistics(
        cls, names: pd.Index[Any], statistics: ColumnStatistics, sample: Array, was_counted: bool
    ) -> SurrogateSample:
        """Build a stand-in for numeric columns from their statistics and a made-up ``sample``.

        The weights give the exact moments, or with ``was_counted``, the frequencies in the sample.
        """
        n_rows = int(statistics.count[0] + statistics.missing[0])
        values, counts = _match_moments(statistics)
        values[statistics.n_finite == 0] = np.nan
        if was_counted:
            values = sample.T
            counts = np.ones(values.shape)
        for special, n_special in ((np.inf, statistics.infinite), (np.nan, statistics.missing)):
            values, counts = _append_value(values, counts, special, n_special)
        is_counted = np.zeros(len(names), bool)
        columns = ColumnValues(np.arange(len(names)), values, counts, is_counted, sample.T)
        surrogate = cls.of_columns(names, [columns], n_rows, was_counted)
        surrogate.has_quantiles = len(sample) > 0
        return surrogate

    @classmethod
    def of_summary(
        cls, summary: TableSummary, source: pd.DataFrame, was_counted: bool
    ) -> SurrogateSample:
        """Build a small stand-in for a table from its summary statistics.

        ``source`` is a DataFrame that provides the column names and dtypes.
        """
        if not (summary.n_rows and len(source.columns)):
            raise DataError(
                f"X has shape {(summary.n_rows, len(source.columns))}: at least one row and one "
                "column are needed"
            )
        column_groups = list(_describe_columns(summary, source, was_counted))
        surrogate = cls.of_columns(source.columns, column_groups, summary.n_rows, was_counted)
        surrogate.has_quantiles = summary.options.needs_quantiles
        # Attach the target sums of the columns that have them.
        for group in column_groups:
            j = group.positions[0]  # A column with categories is a group by itself.
            non_numeric = summary.non_numeric.get(summary.names[j])
            if non_numeric and non_numeric.categories.target is not None:
                surrogate.targets[source.columns[j]] = _align_target(
                    non_numeric.categories.target,
                    n_values=group.values.shape[1],
                    n_padded=len(surrogate.counts),
                )
        return surrogate

    @property
    def sampled_rows(self) -> pd.DataFrame:
        """The random sample of the rows, from which quantiles are estimated."""
        if not self.has_quantiles:
            raise ValueError("the sample may be too small: set _needs_quantiles in the transformer")
        return pd.DataFrame(self.iloc[: self.n_sampled])

    @property
    def counted(self) -> SurrogateSample:
        """The rows that list each column's representative values; `counts` holds their weights."""
        # We count from the end, since this may be a result of `counted`, which has no sampled rows.
        return self.iloc[len(self) - len(self.counts) :]

    def totals(self, column: int) -> pd.Series[float]:
        """Return the number of rows per distinct value of a column, sorted by value (NaN last)."""
        if not (self.was_counted or self.is_counted.iloc[column]):
            raise ValueError("the values were not counted: set _needs_counts in the transformer")
        counts = self.counts[self.columns[column]]
        values = pd.Series(self.counted.iloc[:, column].to_numpy())
        return counts.groupby(values, dropna=False).sum()

    def compute_modes(self, columns: NDArray[np.intp]) -> Array:
        """Return the mode of some float columns, which must have a value. Ties go to the lowest."""
        values = self.counted.iloc[:, columns].to_numpy(np.float64).T
        counts = self.counts.iloc[:, columns].to_numpy(np.int64).T
        is_known = ~np.isnan(values)
        column_of_value, _ = np.nonzero(is_known)
        # A value may be listed several times, so we add up its counts first.
        totals = add_counts(NumberCounts(column_of_value, values[is_known], counts[is_known]))
        return totals.keep_frequent(1).values

    def moments(self) -> SurrogateMoments:
        """Compute each column's moments in the large table, from the weighted values."""
        values = self.counted.to_numpy(np.float64)
        is_known = ~np.isnan(values)
        counts = self.counts.to_numpy() * is_known  # The mask zeroes missing values.
        values = np.where(is_known, values, 0.0)
        n_values, n_columns = values.shape
        column_of_cell = np.tile(np.arange(n_columns), n_values)
        pooled = Moments(counts.ravel(), values.ravel()).pool(column_of_cell, n_columns)
        # An all-missing column gets NaN, as in scikit-learn.
        mean, variance = np.where(pooled.weight > 0.0, [pooled.mean, pooled.variance], np.nan)
        return SurrogateMoments(np.rint(pooled.weight).astype(np.int64), mean, variance)


def reduce_known(reduce: Callable[..., Array], rows: Array) -> Array:
    """Apply a reduction such as `np.median` to the values of each column that are not NaN.

    `np.nanmedian` and its kin loop over the columns in Python. Here, columns with equally many
    values share one call.
    """
    ordered = np.sort(rows.T)  # NaN comes last.
    # An all-missing column keeps one NaN, so that its result is NaN.
    n_known = np.maximum(np.count_nonzero(~np.isnan(ordered), axis=1), 1)
    results = [reduce(ordered[n_known == n, :n], axis=1) for n in np.unique(n_known)]
    # The results are sorted by their number of values, so restore the order of the columns.
    result_order = np.argsort(n_known, kind="stable")
    return np.concatenate(results, axis=-1)[..., np.argsort(result_order)]


def _is_exact_in_float64(dtype: Any) -> bool:
    is_short_integer = isinstance(dtype, np.dtype) and dtype.kind in "iu" and dtype.itemsize < 8
    return is_short_integer or dtype.kind == "f"


def choose_options(source: pd.DataFrame, counts: bool, quantiles: bool) -> SummaryOptions:
    """Choose how to summarize a table with the dtypes of ``source``.

    ``counts`` and ``quantiles`` say whether the transformer needs value counts and quantiles.
    """
    if not counts:
        # Columns with few distinct numbers are counted anyway, within a budget for the table.
        n_values = min(_MAX_UNREQUESTED_COUNTS // max(source.shape[1], 1), MAX_COUNTED_NUMBERS)
        return SummaryOptions(needs_quantiles=quantiles, count_limit=CountLimit(n_values))
    # Numbers are counted as floats, which would confuse long integers. Those are counted by name.
    is_counted_by_name = [not _is_exact_in_float64(dtype) for dtype in source.dtypes]
    frequent_limit = CountLimit(summaries.MAX_COUNTED_CATEGORIES, keeps_frequent=True)
    return SummaryOptions(
        counted=set(map(str, source.columns[is_counted_by_name])),
        needs_quantiles=quantiles,
        count_limit=CountLimit() if all(is_counted_by_name) else frequent_limit,
    )


def make_summarizer(source: pd.DataFrame, counts: bool, quantiles: bool) -> Summarizer:
    """Return a function that computes the `TableSummary` of one partition of a table.

    If ``counts`` is set, the function also counts the distinct values of every column, even numeric
    ones, and computes target statistics for each value. If ``quantiles`` is set, the sample is
    large enough for them however wide the table is.
    """
    return partial(_summarize, source.columns, choose_options(source, counts, quantiles))


def _summarize(
    columns: pd.Index[Any], options: SummaryOptions, part: pd.DataFrame, number: int, y: Any
) -> PartialSummary:
    """Summarize partition ``number``. A target y is summed for each distinct value."""
    if y is not None:  # Only values that are counted by name get target sums.
        refuse_missing(y, "y")
        counted = set(map(str, columns))
        options = replace(options, counted=counted, count_limit=CountLimit(), folds=AtRandom())
    return summarize_partition(part, number, options=options, columns=columns, y=y)


def _align_target(target: TargetSums, n_values: int, n_padded: int) -> TargetSums:
    """Reorder a column's target sums to match its values in a `SurrogateSample`.

    ``target`` has sums for each category, then for the uncounted rows, then for the missing ones.
    The surrogate lists ``n_values`` values, with the missing one last, and pads them to
    ``n_padded``. The result follows that order, and has the uncounted rows after the padding.
    """
    n_categories = target.matrix.shape[0] - N_EXTRA_SETS
    uncounted_set = n_padded
    missing_set = n_values - 1
    destinations = np.append(np.arange(n_categories), [uncounted_set, missing_set])
    return target.pool(destinations, n_padded + 1)


def _describe_columns(
    summary: TableSummary, source: pd.DataFrame, was_counted: bool
) -> Iterator[ColumnValues]:
    """Build stand-ins for the numeric columns of each dtype, and for each other column."""
    dtypes = source.dtypes.to_numpy()
    is_numeric = np.array([dtype.kind in "biuf" for dtype in dtypes])
    is_numeric &= [name not in summary.non_numeric for name in summary.names]
    numeric = np.flatnonzero(is_numeric)
    dtype_codes, distinct_dtypes = pd.factorize(dtypes[numeric])
    for code, dtype in enumerate(distinct_dtypes):
        yield from _describe_numbers(summary, numeric[dtype_codes == code], dtype)
    for j in np.flatnonzero(~is_numeric).tolist():
        yield _describe_column(summary, j, dtypes[j], was_counted)


def _describe_numbers(
    summary: TableSummary, positions: NDArray[np.intp], dtype: Any
) -> Iterator[ColumnValues]:
    """Describe numeric columns by their value counts, or else by their moments."""
    numeric = summary.numeric
    # The masks below have an entry for each numeric column of the table.
    is_selected = np.isin(numeric.columns, positions)
    value_counts = numeric.counts.select(is_selected)
    n_distinct = np.bincount(value_counts.columns, minlength=len(is_selected))
    has_lost_counts = (n_distinct == 0) & ~numeric.is_counted  # It had too many distinct values.
    needs_moments = is_selected & has_lost_counts
    if needs_moments.any():
        yield _describe_moments(summary, numeric.columns[needs_moments])

    has_non_finite = numeric.statistics.n_finite < summary.n_rows
    numpy_dtype = cast_categories([], dtype).dtype  # such as int64 for pandas' Int64
    has_counts = is_selected & ~needs_moments
    # Columns without missing or infinite values form a part of their own, which keeps its dtype.
    for is_in_part in (has_counts & has_non_finite, has_counts & ~has_non_finite):
        if not is_in_part.any():
            continue
        values, counts = _pad_counts(value_counts.select(is_in_part), n_distinct[is_in_part])
        yield _complete_columns(
            summary,
            numeric.columns[is_in_part],
            values=_cast_if_possible(values, numpy_dtype),
            counts=counts,
            is_counted=numeric.is_counted[is_in_part],
            n_infinite=numeric.statistics.infinite[is_in_part],
        )


def _cast_if_possible(values: Array, dtype: np.dtype[Any]) -> NDArray[Any]:
    """Cast floats back to their column's dtype, unless integers or Booleans cannot hold them."""
    with np.errstate(invalid="ignore", over="ignore"):
        cast = values.astype(dtype)
    # A partition may hold fractions although Dask expects integers.
    is_castable = dtype.kind == "f" or np.array_equal(cast, values)
    return cast if is_castable else values


def _pad_counts(entries: NumberCounts, sizes: NDArray[np.intp]) -> tuple[Array, Array]:
    """Arrange value counts as two matrices, values and counts, with a row for each table column.

    ``sizes`` is each column's number of distinct values. Short rows are padded with their last
    value, or with NaN if they have none. The padding has a count of zero.
    """
    has_values = sizes > 0
    last_entries = np.cumsum(sizes) - 1
    padding = np.full(len(sizes), np.nan)
    padding[has_values] = entries.values[last_entries[has_values]]

    width = max(int(sizes.max()), 1)
    is_filled = np.arange(width) < sizes[:, None]
    values = np.repeat(padding[:, None], width, axis=1)
    values[is_filled] = entries.values
    counts = np.zeros(is_filled.shape)
    counts[is_filled] = entries.counts
    return values, counts


def _describe_moments(summary: TableSummary, positions: NDArray[np.intp]) -> ColumnValues:
    """Describe numeric columns by a few weighted values with the same mean, variance and range."""
    statistics = summary.numeric.statistics.take(summary.numeric.columns.searchsorted(positions))
    values, counts = _match_moments(statistics)
    is_counted = np.zeros(len(positions), bool)
    return _complete_columns(
        summary,
        positions,
        values=values,
        counts=counts,
        is_counted=is_counted,
        n_infinite=statistics.infinite,
    )


def _describe_column(summary: TableSummary, j: int, dtype: Any, was_counted: bool) -> ColumnValues:
    """Build the stand-in for column ``j`` from its value counts.

    A numeric column with incomplete counts is described by its moments instead. But if counts were
    requested (``was_counted``), it keeps its most frequent values.
    """
    column = summary.columns[summary.names[j]]
    n_known = summary.n_rows - column.n_missing
    n_kept = summaries.compute_count_limit(column.categories, summary.options)
    categories = column.categories.keep_frequent(n_kept)
    has_all_values = categories.n_counted + column.n_infinite >= n_known
    is_numeric = column.numbers.n_finite + column.n_infinite >= n_known
    keeps_frequent = was_counted and len(categories) > 0
    if is_numeric and not (has_all_values or keeps_frequent):
        return _describe_moments(summary, np.array([j]))

    has_only_times = column.times.days.n_finite > 0 and not categories
    if has_only_times:
        # A single date string stands in for a datetime column. That is enough to make scikit-learn
        # reject the column as non-numeric.
        values = np.array([str(np.datetime64(int(column.times.days.minimum), "D"))], object)
        counts = np.array([float(n_known)])
    else:
        values = cast_categories(categories.names, dtype)
        if values.dtype == object and column.type in ("integer", "float"):  # such as decimals
            with suppress(InvalidOperation):  # Booleans may be among them.
                values = plain_decimals(pd.Series(values).map(Decimal)).to_numpy()
        has_long_ids = values.dtype.kind in "iu" and np.any(np.abs(values) >= INEXACT_INTEGER)
        if has_long_ids and was_counted and column.n_missing:
            values = values.astype(object)  # Beside NaN, they would be rounded.
        counts = categories.counts.astype(np.float64)
    if not len(values):
        # `_complete_columns` needs at least one value, so we add one that stands for no rows.
        values = np.append(values, [np.nan])
        counts = np.zeros(1)
    return _complete_columns(
        summary,
        np.array([j]),
        values=values[None],
        counts=counts[None],
        is_counted=np.array([has_all_values]),
        n_infinite=np.array([column.n_infinite if values.dtype.kind in "biuf" else 0]),
    )


def _complete_columns(
    summary: TableSummary,
    positions: NDArray[np.intp],
    values: NDArray[Any],
    counts: Array,
    is_counted: NDArray[np.bool_],
    n_infinite: NDArray[np.int64],
) -> ColumnValues:
    """Append infinity and NaN to the finite ``values`` of some columns, and give them a sample.

    ``values`` and ``counts`` have a row for each of the table's columns at ``positions``.
    """
    for special, n_special in ((np.inf, n_infinite), (np.nan, summary.n_missing[positions])):
        values, counts = _append_value(values, counts, special, n_special)
    sample = _generate_sample(values, counts, len(summary.ranks))
    if values.dtype.kind in "biuf":
        sample = _follow_real_sample(sample, _read_sample(summary, positions), values, is_counted)
    return ColumnValues(positions, values, counts, is_counted=is_counted, sample=sample)


def _append_value(
    values: NDArray[Any], counts: Array, value: float, n_rows: NDArray[np.int64]
) -> tuple[NDArray[Any], Array]:
    """Append a value that each column has in ``n_rows`` of its rows, unless none has it."""
    if not n_rows.any():
        return values, counts
    # A column without such rows repeats its last value, with a count of zero.
    appended = np.where(n_rows > 0, np.float64(value), values[:, -1])
    return np.column_stack([values, appended]), np.column_stack([counts, n_rows])


def _generate_sample(values: NDArray[Any], counts: Array, n_sampled: int) -> NDArray[Any]:
    """Make up a sample of each column, by repeating its values in proportion to their counts.

    The arrays have a row for each column of the table.
    """
    sample = _repeat_by_counts(values, counts, n_sampled)
    # A nearly empty column may get only missing values. We sample it again from its known ones.
    known_counts = np.where(pd.isna(values), 0.0, counts)
    nearly_empty = np.flatnonzero(pd.isna(sample).all(axis=1) & known_counts.any(axis=1))
    sample[nearly_empty] = _repeat_by_counts(
        values[nearly_empty], known_counts[nearly_empty], n_sampled
    )
    return sample


def _follow_real_sample(
    sample: NDArray[Any], real: Array, values: NDArray[Any], is_counted: NDArray[np.bool_]
) -> NDArray[Any]:
    """Make a generated sample resemble the ``real`` one. All arrays have a row for each column.

    ``values`` are the representative values, which include the extremes. ``sample`` is overwritten.
    """
    has_numbers = ~np.isnan(real).all(axis=1)

    # A column whose values were all counted keeps its generated values. They are put in the rank
    # order of the real sample, which preserves the correlations between columns.
    counted = np.flatnonzero(has_numbers & is_counted)
    order = np.argsort(real[counted], kind="stable")
    sample[counted[:, None], order] = np.sort(sample[counted])

    # The others become the real sample, with its extremes replaced by those of the whole column.
    others = np.flatnonzero(has_numbers & ~is_counted)
    if len(others):
        sample = sample.astype(np.float64, copy=False)
        sample[others] = real[others]
        lowest_positions = np.nanargmin(sample[others], axis=1)
        sample[others, lowest_positions] = np.nanmin(values[others], axis=1)
        highest_positions = np.nanargmax(sample[others], axis=1)
        sample[others, highest_positions] = np.nanmax(values[others], axis=1)
    return sample


def _read_sample(summary: TableSummary, positions: NDArray[np.intp]) -> Array:
    """Return the sampled numbers of one column of any type, or of several numeric columns.

    ``positions`` are column indices in the table. The result has a row for each of them.
    """
    if len(positions) == 1:
        return summary.sampled(summary.names[positions[0]])[None]
    return summary.numeric.sample[summary.numeric.columns.searchsorted(positions)]


def _match_moments(numbers: ColumnStatistics) -> tuple[Array, Array]:
    """Return, for each column, three weighted points with the same mean, variance and range.

    The points are the maximum, a second point, and the minimum with weight zero. If the maximum is
    z standard deviations above the mean, it gets 1 / (1 + z**2) of the weight, and the second point
    lies 1 / z below the mean. By the Bhatia-Davis inequality (2000), that is within the range.
    """
    varies = (numbers.minimum < numbers.mean) & (numbers.mean < numbers.maximum)
    has_variance = (numbers.scatter > 0.0) & np.isfinite(numbers.scatter)
    half_range = 0.5 * numbers.maximum - 0.5 * numbers.minimum  # Halving first avoids overflow.
    with np.errstate(all="ignore"):
        # If the variance has underflowed or overflowed, half the range stands in for its root.
        deviation = np.where(has_variance, np.sqrt(numbers.variance), half_range)
        z = np.where(varies, (numbers.maximum - numbers.mean) / deviation, 0.0)
        # A constant column has z = 0, so the maximum gets all the weight, and `fmax` drops the NaN.
        n_highest = numbers.n_finite / (1.0 + z**2)
        second = np.fmax(numbers.mean - deviation / z, numbers.minimum)
    values = np.column_stack([numbers.maximum, second, numbers.minimum])
    counts = np.column_stack([n_highest, numbers.n_finite - n_highest, np.zeros(len(values))])
    return values, counts


def _repeat_by_counts(values: NDArray[Any], counts: Array, n_sampled: int) -> NDArray[Any]:
    """Return ``n_sampled`` values for each column, each repeated in proportion to its count.

    The arguments and the result have a row for each column of the table.
    """
    cumulative = np.cumsum(counts, axis=1)
    totals = np.maximum(cumulative[:, -1:], 1.0)
    # Where each value's run ends in the sample, rounded half down.
    ends = np.ceil(cumulative * n_sampled / totals - 0.5).astype(np.intp)
    ends[:, -1] = n_sampled  # This fills the sample even if all counts are zero.
    n_repeats = np.diff(ends, prepend=0)
    return np.repeat(values, n_repeats.ravel()).reshape(len(values), n_sampled)
