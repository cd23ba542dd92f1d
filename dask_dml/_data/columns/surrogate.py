"""Surrogate samples: small tables that have the same column statistics as a large table.

A transformer is fitted on a surrogate sample, transforms it, and passes the result to the next
pipeline step. That step can then be fitted without another pass over the data. The sample is passed
on only if fitting on it gives the same result as another pass would, which holds in three cases:

- The transform is element-wise, and all distinct values of the column and their counts are known.
- The transform is affine, apart from imputing missing values, so the mean, variance and range of
  its output are known exactly.
- The sample contains all rows of the table, so any row-wise transform can be applied to it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.columns import summaries, target_sums
from dask_dml._data.columns.summaries import SummaryOptions, TableSummary
from dask_dml._data.columns.summarise import PartialSummary, summarise_partition
from dask_dml._data.columns.target_sums import TargetSums
from dask_dml._data.conversion import refuse_missing
from dask_dml._data.dask_frames import FrameEncoding, as_frame, bind_converter, unchanged
from dask_dml._data.dtypes import cast_categories
from dask_dml._matrix.statistics import ColumnStatistics, Moments
from dask_dml.errors import DataError


class ColumnValues(NamedTuple):
    """A compact stand-in for one column of a large table: weighted values and a random sample."""

    values: NDArray[Any]
    counts: NDArray[np.float64]  # how many rows of the table each entry of `values` stands for
    is_counted: bool  # whether `values` holds all distinct values of the column
    sample: NDArray[Any]

    @classmethod
    def of_counts(
        cls, values: NDArray[Any], counts: NDArray[np.float64], n_sampled: int
    ) -> ColumnValues:
        """Create a column from all of its distinct numeric values and their counts."""
        order = np.argsort(values, kind="stable")
        order = order[counts[order] > 0]
        values, counts = values[order], counts[order]
        return cls(values, counts, True, _repeat_by_counts(values, counts, n_sampled))


class SurrogateSample(pd.DataFrame):
    """A small DataFrame that has the same column statistics as a large table.

    It has two sections. The first ``n_sampled`` rows are a random sample of the table's ``n_rows``
    rows. The remaining rows list representative values of each column, and each of these values has
    a weight.

    - ``is_whole``: whether the random sample is the entire table.
    - ``counts``: the weights, that is, how many rows each representative value stands for.
    - ``is_counted``: for each column, whether all its distinct values are listed.
    - ``was_counted``: whether value counts were requested. If so, a column with too many distinct
      values is represented by its most frequent ones.
    - ``targets``: each column's target sums, if there is a target. They have a set for each
      representative value, and a last one for the categories that are not listed.
    """

    _metadata = [  # noqa: RUF012 (pandas defines this attribute)
        "n_sampled", "n_rows", "is_whole", "counts", "is_counted", "was_counted", "targets",
    ]  # fmt: skip
    n_sampled: int
    n_rows: int
    is_whole: bool
    counts: pd.DataFrame
    is_counted: pd.Series[bool]
    was_counted: bool
    targets: dict[Any, TargetSums]

    @property
    def _constructor(self) -> Any:
        return SurrogateSample

    @classmethod
    def of_columns(
        cls, names: pd.Index[Any], columns: Sequence[ColumnValues], n_rows: int
    ) -> SurrogateSample:
        """Assemble a `SurrogateSample` from columns whose ``sample`` arrays are equally long."""
        n_values = max(len(column.values) for column in columns)
        values, counts = {}, {}
        for name, column in zip(names, columns, strict=True):
            # Shorter columns are padded by repeating their last value with a count of zero.
            at = np.minimum(np.arange(n_values), len(column.values) - 1)
            values[name] = np.concatenate([column.sample, column.values[at]])
            counts[name] = np.append(column.counts, np.zeros(n_values - len(column.counts)))
        surrogate = cls(values)
        surrogate.counts = pd.DataFrame(counts)
        surrogate.is_counted = pd.Series(
            [column.is_counted for column in columns], surrogate.columns
        )
        surrogate.n_sampled, surrogate.n_rows, surrogate.targets = (
            len(columns[0].sample),
            n_rows,
            {},
        )
        surrogate.is_whole = surrogate.was_counted = False
        return surrogate

    @classmethod
    def of_rows(cls, rows: NDArray[Any], names: pd.Index[Any]) -> SurrogateSample:
        """Build a `SurrogateSample` that contains all rows of a small numeric table."""
        columns = [ColumnValues(values, np.ones(len(rows)), True, values) for values in rows.T]
        surrogate = cls.of_columns(names, columns, len(rows))
        surrogate.is_whole = True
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
        types = source.dtypes.items()
        columns = [_describe(summary, str(name), dtype, was_counted) for name, dtype in types]
        surrogate = cls.of_columns(source.columns, columns, summary.n_rows)
        surrogate.was_counted = was_counted
        # The sample of a non-numeric column is generated from its value counts, independently of
        # the other columns. So the sampled rows are real rows only if all columns are numeric.
        surrogate.is_whole = surrogate.n_sampled == surrogate.n_rows and all(
            column.values.dtype.kind in "biuf" and not np.isnan(summary.sampled(str(name))).all()
            for name, column in zip(source.columns, columns, strict=True)
        )
        surrogate.targets = {
            name: _align_target(own.categories.target, len(column.values), len(surrogate.counts))
            for name, column in zip(source.columns, columns, strict=True)
            if (own := summary.non_numeric.get(str(name))) and own.categories.target is not None
        }
        return surrogate

    @classmethod
    def side_by_side(
        cls, parts: Sequence[SurrogateSample], names: pd.Index[Any], dtype: Any
    ) -> SurrogateSample:
        """Join the columns of several numeric `SurrogateSample` objects for the same rows."""
        n_sampled, columns = min(part.n_sampled for part in parts), []
        for part in parts:
            sample, values = part.sampled_rows.to_numpy(dtype), part.counted.to_numpy(dtype)
            if (
                part.n_sampled > n_sampled
            ):  # shrink it to evenly spaced quantiles, which keep its distribution and range
                ranks = np.linspace(0, part.n_sampled - 1, n_sampled).round().astype(np.intp)
                sample = np.sort(sample, axis=0)[ranks]
            counts = part.selected_counts.to_numpy()
            columns += [*map(ColumnValues, values.T, counts.T, part.selected_is_counted, sample.T)]
        surrogate = cls.of_columns(names, columns, parts[0].n_rows)
        surrogate.is_whole = all(part.is_whole for part in parts)
        return surrogate

    def derive(self, values: Any, columns: list[int], names: pd.Index[Any]) -> SurrogateSample:
        """Wrap the output of an element-wise transform of this sample in a new `SurrogateSample`.

        ``values`` are the transformed rows. Output column ``j`` was computed from input column
        ``columns[j]``, and inherits its weights.
        """
        surrogate = SurrogateSample(pd.DataFrame(np.asarray(values), columns=names).infer_objects())
        surrogate.counts = self.selected_counts.take(columns, axis=1).set_axis(names, axis=1)
        surrogate.is_counted = self.selected_is_counted.take(columns).set_axis(names)
        surrogate.n_sampled, surrogate.n_rows = self.n_sampled, self.n_rows
        surrogate.is_whole, surrogate.was_counted = self.is_whole, self.was_counted
        sources = zip(names, self.columns[columns], strict=True)
        surrogate.targets = {name: self.targets[source] for name, source in sources if self.targets}
        return surrogate

    def rounded(self) -> SurrogateSample:
        """Return a copy whose values are marked as inexact because of rounding.

        A categorical encoder needs the exact distinct values. When it receives such a copy, it
        therefore reads the full data instead.
        """
        surrogate = self.copy(deep=False)
        surrogate.is_counted, surrogate.was_counted = self.is_counted & False, False
        return surrogate

    @property
    def has_moments(self) -> bool:
        """Whether `moments` is exact: in every numeric column, the weights sum to ``n_rows``."""
        is_number = [dtype.kind in "biuf" for dtype in self.dtypes]
        return bool(np.all(self.selected_counts.sum().to_numpy()[is_number] > self.n_rows - 0.5))

    @property
    def selected_counts(self) -> pd.DataFrame:
        """The weights in `counts`, without any columns that were dropped from this DataFrame."""
        return self.counts[self.columns]

    @property
    def selected_is_counted(self) -> pd.Series[bool]:
        """The flags in `is_counted`, without any columns that were dropped from this DataFrame."""
        return self.is_counted[self.columns]

    @property
    def sampled_rows(self) -> pd.DataFrame:
        """The random sample of the rows, from which quantiles are estimated."""
        return pd.DataFrame(self.iloc[: self.n_sampled])

    @property
    def counted(self) -> SurrogateSample:
        """The rows that list each column's representative values; `counts` holds their weights."""
        return self.iloc[len(self) - len(self.counts) :]

    def totals(self, column: int) -> pd.Series[float]:
        """Return the number of rows per distinct value of a column, sorted by value (NaN last)."""
        counts = self.selected_counts.iloc[:, column]
        values = pd.Series(self.counted.iloc[:, column].to_numpy())
        return counts.groupby(values, dropna=False).sum()

    def moments(self) -> tuple[NDArray[np.int64], NDArray[np.float64], NDArray[np.float64]]:
        """Return the number of non-missing values, the mean and the variance of each column."""
        values = self.counted.to_numpy(np.float64)
        is_known = ~np.isnan(values)
        counts, values = self.selected_counts.to_numpy() * is_known, np.where(is_known, values, 0.0)
        columns = np.indices(values.shape)[1].ravel()
        pooled = Moments(counts.ravel(), values.ravel()).pool(columns, values.shape[1])
        # An all-missing column gets NaN, as in scikit-learn.
        mean, variance = np.where(pooled.weight > 0.0, [pooled.mean, pooled.variance], np.nan)
        return np.rint(pooled.weight).astype(np.int64), mean, variance


def make_summariser(table: FrameEncoding, counts: bool) -> Any:
    """Return a function that computes the `TableSummary` of one partition, for `sum_partitions`.

    If ``counts`` is set, the function also counts the distinct values of every column, even numeric
    ones, and computes target statistics for each value.
    """
    return bind_converter(partial(_summarise, table.columns, counts), table.converter)


def _summarise(
    columns: pd.Index[Any],
    counts: bool,
    converter: Callable[[Any], Any],
    part: Any,
    number: int,
    y: Any,
) -> PartialSummary:
    groups = None if y is None else target_sums.group_rows(part, refuse_missing(y, "y"), number)
    rows = part if converter is unchanged else as_frame(part, converter, columns)
    options = SummaryOptions(counted={*map(str, columns)} if counts else ())
    target = y if counts else None
    return summarise_partition(
        rows, number, options=options, columns=columns, y=target, groups=groups
    )


def _align_target(target: TargetSums, n_values: int, n_padded: int) -> TargetSums:
    """Arrange `CategoryCounts.target` like a column's values, of which a missing one is last."""
    n_categories = target.matrix.shape[0] - 2
    return target.pool(np.append(np.arange(n_categories), [n_padded, n_values - 1]), n_padded + 1)


def _describe(summary: TableSummary, name: str, dtype: Any, was_counted: bool) -> ColumnValues:
    """Build a compact stand-in for one column from the table's summary statistics."""
    column, sampled_rows = summary.columns[name], summary.sampled(name)
    n_known = summary.n_rows - column.n_missing
    categories = column.categories.keep_frequent(summaries.MAX_COUNTED_CATEGORIES)
    is_counted = categories.n_counted + column.n_infinite >= n_known
    values: NDArray[Any]
    is_numeric = column.numbers.n_finite + column.n_infinite >= n_known
    if is_numeric and not is_counted and not (was_counted and categories):
        values, counts = _match_moments(column.numbers)
    elif column.times.days.n_finite and not categories:
        # A single date string stands in for a datetime column. That is enough to make scikit-learn
        # reject the column as non-numeric.
        values = np.array([str(np.datetime64(int(column.times.days.minimum), "D"))], object)
        counts = np.array([float(n_known)])
    else:
        values = cast_categories(categories.names, dtype)
        counts = categories.counts.astype(np.float64)
    is_number = values.dtype.kind in "biuf"
    if column.n_infinite and is_number:
        values, counts = np.append(values, np.inf), np.append(counts, column.n_infinite)
    known = values, counts
    if column.n_missing or not len(values):
        values = values if is_number else values.astype(object)
        values, counts = np.append(values, np.nan), np.append(counts, column.n_missing)
    sample: NDArray[Any] = sampled_rows
    has_numbers = is_number and not np.isnan(sampled_rows).all()
    if is_counted or not has_numbers:
        sample = _repeat_by_counts(values, counts, len(sampled_rows))
        if pd.isna(sample).all() and len(known[0]):  # nearly all values are missing
            sample = _repeat_by_counts(*known, len(sampled_rows))
        if has_numbers:  # copy the real sample's rank order, to keep correlations between columns
            sample[np.argsort(sampled_rows, kind="stable")] = np.sort(sample)
    else:
        sample[np.nanargmin(sample)] = np.nanmin(values)
        sample[np.nanargmax(sample)] = np.nanmax(values)
    return ColumnValues(values, counts, is_counted, sample)


def _match_moments(numbers: ColumnStatistics) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return three weighted points with the same mean, variance and range as a column.

    The points are the maximum, a second point, and the minimum with weight zero. The second point
    and the weights are chosen to match the mean and variance. By the Bhatia-Davis inequality
    (2000), the second point is never below the minimum.
    """
    if not numbers.minimum < numbers.mean < numbers.maximum:  # the column is (nearly) constant
        return np.array([numbers.maximum, numbers.minimum]), np.array(
            [float(numbers.n_finite), 0.0]
        )
    ratio = (numbers.maximum - numbers.mean) / numbers.deviation
    n_highest = numbers.n_finite / (1.0 + ratio**2)
    other = max(numbers.mean - numbers.deviation / ratio, numbers.minimum)
    values = np.array([numbers.maximum, other, numbers.minimum])
    return values, np.array([n_highest, numbers.n_finite - n_highest, 0.0])


def _repeat_by_counts(
    values: NDArray[Any], counts: NDArray[np.float64], n_sampled: int
) -> NDArray[Any]:
    """Return a sample of ``n_sampled`` values, each repeated in proportion to its count."""
    ends = np.cumsum(counts)
    ranks = (np.arange(n_sampled) + 0.5) * (ends[-1] / max(n_sampled, 1))
    at = np.minimum(np.searchsorted(ends, ranks, side="right"), len(values) - 1)
    spread: NDArray[Any] = values[at]
    return spread
