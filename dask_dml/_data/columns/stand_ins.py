"""Stand-ins: small tables, built from a summary, to which transformers are fitted.

A transformer hands its stand-in on to the next one, which then need not read the data again, but
only if the result is what reading would give. There are three such cases:

- An element-wise function keeps the counts of a column whose distinct values are all known.
- An affine function, which may also fill in missing values, keeps the moments and the range.
- Any row-wise function can be applied to a sample that contains all rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.columns import target_sums
from dask_dml._data.columns.summaries import TableSummary, summarise_frame
from dask_dml._data.dask_collections import FrameEncoding, as_frame, bind_form, unchanged
from dask_dml._data.dtypes import type_levels
from dask_dml._matrix.statistics import ColumnStatistics
from dask_dml.errors import DataError


class ColumnValues(NamedTuple):
    """One column of a `StandIn`."""

    values: NDArray[Any]
    counts: NDArray[np.float64]  # the rows that each value stands for
    is_counted: bool
    sample: NDArray[Any]

    @classmethod
    def of_counts(
        cls, values: NDArray[Any], counts: NDArray[np.float64], n_drawn: int
    ) -> ColumnValues:
        """Describe a column by all of its distinct numbers."""
        order = np.argsort(values, kind="stable")
        order = order[counts[order] > 0]
        values, counts = values[order], counts[order]
        return cls(values, counts, True, _spread(values, counts, n_drawn))


class StandIn(pd.DataFrame):
    """A stand-in: first a random sample of the rows, then for each column its values with counts.

    The sample has ``n_drawn`` of the table's ``n_rows``; ``is_whole`` says that it is the entire
    table. ``counts`` has the frequency of each value after the sample, and ``is_counted`` says
    for each column whether these are all of its distinct values. If the table
    ``was_counted``, other columns have their most frequent values. ``targets`` has the sums of a
    target for each column, if there is one; their ``level`` is the position of a value among those
    with counts, or -1 for other values.
    """

    _metadata = [  # noqa: RUF012 (an interface of pandas)
        "n_drawn", "n_rows", "is_whole", "counts", "is_counted", "was_counted", "targets",
    ]  # fmt: skip
    n_drawn: int
    n_rows: int
    is_whole: bool
    counts: pd.DataFrame
    is_counted: pd.Series[bool]
    was_counted: bool
    targets: dict[Any, Any]

    @property
    def _constructor(self) -> Any:
        return StandIn

    @classmethod
    def of_columns(
        cls, names: pd.Index[Any], columns: Sequence[ColumnValues], n_rows: int
    ) -> StandIn:
        """Put columns side by side; their samples have the same length."""
        n_values = max(len(column.values) for column in columns)
        values, counts = {}, {}
        for name, column in zip(names, columns, strict=True):
            # Short columns repeat their last value, which then counts for no row.
            at = np.minimum(np.arange(n_values), len(column.values) - 1)
            values[name] = np.concatenate([column.sample, column.values[at]])
            counts[name] = np.append(column.counts, np.zeros(n_values - len(column.counts)))
        made = cls(values)
        made.counts = pd.DataFrame(counts)
        made.is_counted = pd.Series([column.is_counted for column in columns], made.columns)
        made.n_drawn, made.n_rows, made.targets = len(columns[0].sample), n_rows, {}
        made.is_whole = made.was_counted = False
        return made

    @classmethod
    def of_rows(cls, rows: NDArray[Any], names: pd.Index[Any]) -> StandIn:
        """Return the stand-in of a small table of numbers."""
        columns = [ColumnValues(values, np.ones(len(rows)), True, values) for values in rows.T]
        made = cls.of_columns(names, columns, len(rows))
        made.is_whole = True
        return made

    @classmethod
    def of_summary(cls, summary: TableSummary, source: pd.DataFrame, was_counted: bool) -> StandIn:
        """Return the stand-in of a table whose columns have the types of ``source``."""
        if not (summary.n_rows and len(source.columns)):
            raise DataError(
                f"X has shape {(summary.n_rows, len(source.columns))}: at least one row and one "
                "column are needed"
            )
        types = source.dtypes.items()
        columns = [_describe(summary, str(name), dtype, was_counted) for name, dtype in types]
        made = cls.of_columns(source.columns, columns, summary.n_rows)
        made.was_counted = was_counted
        # Samples of non-numeric columns are rebuilt from counts, so their rows do not line up.
        made.is_whole = made.n_drawn == made.n_rows and all(
            column.values.dtype.kind in "biuf" and not np.isnan(summary.sampled(str(name))).all()
            for name, column in zip(source.columns, columns, strict=True)
        )
        made.targets = {
            name: target_sums.place_levels(own.target, own.levels, len(column.values))
            for name, column in zip(source.columns, columns, strict=True)
            if (own := summary.columns[str(name)]).target is not None
        }
        return made

    @classmethod
    def side_by_side(cls, parts: Sequence[StandIn], names: pd.Index[Any], dtype: Any) -> StandIn:
        """Join the stand-ins of several tables of numbers that have the same rows."""
        n_drawn, columns = min(part.n_drawn for part in parts), []
        for part in parts:
            sample, values = part.drawn.to_numpy(dtype), part.counted.to_numpy(dtype)
            if part.n_drawn > n_drawn:  # evenly spaced quantiles keep the distribution and range
                ranks = np.linspace(0, part.n_drawn - 1, n_drawn).round().astype(np.intp)
                sample = np.sort(sample, axis=0)[ranks]
            counts = part.own_counts.to_numpy()
            columns += [*map(ColumnValues, values.T, counts.T, part.own_is_counted, sample.T)]
        made = cls.of_columns(names, columns, parts[0].n_rows)
        made.is_whole = all(part.is_whole for part in parts)
        return made

    def follow(self, values: Any, columns: list[int], names: pd.Index[Any]) -> StandIn:
        """Return the stand-in of a table whose values were made from those in these columns."""
        made = StandIn(pd.DataFrame(np.asarray(values), columns=names).infer_objects())
        made.counts = self.own_counts.take(columns, axis=1).set_axis(names, axis=1)
        made.is_counted = self.own_is_counted.take(columns).set_axis(names)
        made.n_drawn, made.n_rows = self.n_drawn, self.n_rows
        made.is_whole, made.was_counted = self.is_whole, self.was_counted
        sources = zip(names, self.columns[columns], strict=True)
        made.targets = {name: self.targets[source] for name, source in sources if self.targets}
        return made

    def rounded(self) -> StandIn:
        """Return a copy marked as exact only up to rounding, so that encoders do not use it."""
        made = self.copy(deep=False)
        made.is_counted, made.was_counted = self.is_counted & False, False
        return made

    @property
    def has_moments(self) -> bool:
        """Whether the counts of every numeric column cover all rows."""
        is_number = [dtype.kind in "biuf" for dtype in self.dtypes]
        return bool(np.all(self.own_counts.sum().to_numpy()[is_number] > self.n_rows - 0.5))

    @property
    def own_counts(self) -> pd.DataFrame:
        """The counts of the columns that are still here, after some were selected."""
        return self.counts[self.columns]

    @property
    def own_is_counted(self) -> pd.Series[bool]:
        """`is_counted` for the columns that are still here."""
        return self.is_counted[self.columns]

    @property
    def drawn(self) -> pd.DataFrame:
        """The sample of the rows, for quantiles."""
        return pd.DataFrame(self.iloc[: self.n_drawn])

    @property
    def counted(self) -> StandIn:
        """The values with counts."""
        return self.iloc[len(self) - len(self.counts) :]

    def totals(self, column: int) -> pd.Series[float]:
        """Count the rows of each distinct value of a column, in sorted order; NaN comes last."""
        counts = self.own_counts.iloc[:, column]
        values = pd.Series(self.counted.iloc[:, column].to_numpy())
        return counts.groupby(values, dropna=False).sum()

    def moments(self) -> tuple[NDArray[np.int64], NDArray[np.float64], NDArray[np.float64]]:
        """Return the known values, the mean and the variance of each column."""
        values = self.counted.to_numpy(np.float64)
        is_known = ~np.isnan(values)
        counts, values = self.own_counts.to_numpy() * is_known, np.where(is_known, values, 0.0)
        n = counts.sum(axis=0)
        with np.errstate(invalid="ignore"):  # no known value: the mean is NaN, as in scikit-learn
            mean = (counts * values).sum(axis=0) / n
            variance = (counts * (values - mean) ** 2).sum(axis=0) / n
        return np.rint(n).astype(np.int64), mean, variance


def make_summariser(table: FrameEncoding, counts: bool) -> Any:
    """Return the function with which `sum_partitions` summarises a table for its stand-in.

    With ``counts``, it counts distinct values, even numeric ones, and sums the target for each.
    """
    return bind_form(partial(_summarise, table.columns, counts), table.form)


def _summarise(
    columns: pd.Index[Any], counts: bool, form: Callable[[Any], Any], part: Any, number: int, y: Any
) -> TableSummary:
    groups = None if y is None else target_sums.group_rows(part, y, number)
    rows = part if form is unchanged else as_frame(part, form, columns)
    return summarise_frame(
        rows, number, {*map(str, columns)} if counts else (), [*columns], y, groups
    )


def _describe(summary: TableSummary, name: str, dtype: Any, was_counted: bool) -> ColumnValues:
    """Choose the values that stand in for a column."""
    column, drawn = summary.columns[name], summary.sampled(name)
    n_known = summary.n_rows - column.n_missing
    is_counted = column.levels.total() + column.n_infinite >= n_known
    values: NDArray[Any]
    is_numeric = column.numbers.n_finite + column.n_infinite >= n_known
    if is_numeric and not is_counted and not (was_counted and column.levels):
        values, counts = _points(column.numbers)
    elif column.times.days.n_finite and not column.levels:
        # It is a single time, which scikit-learn refuses as a number.
        values = np.array([str(np.datetime64(int(column.times.days.minimum), "D"))], object)
        counts = np.array([float(n_known)])
    else:
        values = type_levels([*column.levels], dtype)
        counts = np.array([*column.levels.values()], np.float64)
    is_number = values.dtype.kind in "biuf"
    if column.n_infinite and is_number:
        values, counts = np.append(values, np.inf), np.append(counts, column.n_infinite)
    known = values, counts
    if column.n_missing or not len(values):
        values = values if is_number else values.astype(object)
        values, counts = np.append(values, np.nan), np.append(counts, column.n_missing)
    sample: NDArray[Any] = drawn
    has_numbers = is_number and not np.isnan(drawn).all()
    if is_counted or not has_numbers:
        sample = _spread(values, counts, len(drawn))
        if pd.isna(sample).all() and len(known[0]):  # nearly all are missing
            sample = _spread(*known, len(drawn))
        if has_numbers:  # in the order of the sampled rows, so that columns vary together
            sample[np.argsort(drawn, kind="stable")] = np.sort(sample)
    else:
        sample[np.nanargmin(sample)] = np.nanmin(values)
        sample[np.nanargmax(sample)] = np.nanmax(values)
    return ColumnValues(values, counts, is_counted, sample)


def _points(numbers: ColumnStatistics) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Choose two numbers with the mean and the variance of others, and add the lowest.

    One of the two is the highest. The other is above the lowest (Bhatia & Davis, 2000).
    """
    if not numbers.minimum < numbers.mean < numbers.maximum:  # constant, to rounding
        return np.array([numbers.maximum, numbers.minimum]), np.array(
            [float(numbers.n_finite), 0.0]
        )
    ratio = (numbers.maximum - numbers.mean) / numbers.deviation
    n_highest = numbers.n_finite / (1.0 + ratio**2)
    other = max(numbers.mean - numbers.deviation / ratio, numbers.minimum)
    values = np.array([numbers.maximum, other, numbers.minimum])
    return values, np.array([n_highest, numbers.n_finite - n_highest, 0.0])


def _spread(values: NDArray[Any], counts: NDArray[np.float64], n_drawn: int) -> NDArray[Any]:
    """Repeat values by their counts, in proportion."""
    ends = np.cumsum(counts)
    ranks = (np.arange(n_drawn) + 0.5) * (ends[-1] / max(n_drawn, 1))
    at = np.minimum(np.searchsorted(ends, ranks, side="right"), len(values) - 1)
    spread: NDArray[Any] = values[at]
    return spread
