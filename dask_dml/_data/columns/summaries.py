"""Summary statistics of a table's columns, computed per partition and merged in order.

Counts are exact, and so are the means and ranges of numeric and datetime columns. Quantiles, and
the statistics of numbers and datetimes stored as text, are estimated from a random sample of the
rows. For a small table, the sample contains every row.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from dask.delayed import delayed
from dask.sizeof import sizeof
from numpy.typing import NDArray

from dask_dml._data.columns import parse_text, target_sums
from dask_dml._data.columns.dates import as_days, time_parts
from dask_dml._data.columns.parse_text import ISO, NumberFormat, TextSummary
from dask_dml._data.compute import run_sum
from dask_dml._data.conversion import pair_partitions
from dask_dml._data.dask_frames import is_dask_frame
from dask_dml._data.dtypes import (
    ANY_FORM,
    CATEGORY,
    TIME,
    as_text,
    category_name,
    factorise,
    join_types,
    kind_of,
    plain_column,
    read_floats,
    read_times,
    type_of,
)
from dask_dml._matrix.sampling import choose_rows, rank_rows
from dask_dml._matrix.statistics import ColumnStatistics, value_statistics
from dask_dml.errors import DataError

# Quantiles are estimated from a random sample of about `_SAMPLE_VALUES` cells (16 MB), which has
# between `_MIN_SAMPLE_ROWS` and `_MAX_SAMPLE_ROWS` rows. With 99 % probability, the rank error of a
# quantile is below 2 % for the smallest sample, and below 0.5 % for the largest.
_SAMPLE_VALUES = 2**21
_MIN_SAMPLE_ROWS, _MAX_SAMPLE_ROWS = 2**12, 2**16
# At most this many categories are counted per column. Models use at most a few thousand.
MAX_COUNTED_CATEGORIES = 50_000
# Before all distinct values of a numeric column are counted, a subsample of about this many rows is
# checked. The full count is skipped if the subsample already has too many distinct values.
_PROBE_ROWS = 1000
# A numeric column with at most this many distinct values also gets value counts, because its
# numbers may be category codes.
_MAX_COUNTED_NUMBERS = 100
_NO_ROWS = ColumnStatistics()
# The dtype for the strings in the random sample. An object array would take four times the memory.
_TEXT = np.dtypes.StringDType(na_object=None)


@dataclass(frozen=True)
class Calendar:
    """Summary statistics of a datetime column.

    - ``days``: the mean, range and other statistics of the times, measured in days since 1970.
    - ``parts``: the values that occur for each date component, such as "month" or "weekday".
    """

    days: ColumnStatistics = _NO_ROWS
    parts: dict[str, set[int]] = field(default_factory=dict)

    @classmethod
    def of_times(cls, times: NDArray[np.datetime64]) -> Calendar:
        """Summarise an array of datetimes, ignoring NaT."""
        times = times[~np.isnat(times)]
        days = value_statistics(as_days(times))
        parts = time_parts(times).items()
        return cls(days, {name: set(np.unique(values).tolist()) for name, values in parts})

    def __add__(self, other: Calendar) -> Calendar:
        names = {**self.parts, **other.parts}
        parts = {name: self.parts.get(name, set()) | other.parts.get(name, set()) for name in names}
        return Calendar(self.days + other.days, parts)


@dataclass
class ColumnSummary:
    """Summary statistics of one column. ``a + b`` summarises the rows of both.

    - ``type``: a type name from `type_of`, such as "float", or "" if all values are missing.
    - ``n_infinite``: the number of infinite values, which ``n_missing`` does not include.
    - ``numbers``, ``times``: statistics of the finite numbers and of the datetimes.
    - ``is_id_like``: whether values are unique within each partition and, if numeric, integers.
    - ``text``: counts of the formats of text values, used to detect numbers and dates in text.
    - ``category_counts``: rows per category; empty for a numeric column with many distinct values.
    - ``n_uncounted``: the number of rows whose category was too rare for ``category_counts``.
    - ``n_words``: the total number of words in the rows that ``category_counts`` covers.
    - ``target``: target statistics per category, or None; see `target_sums`.
    """

    type: str = ""
    n_missing: int = 0
    n_infinite: int = 0
    numbers: ColumnStatistics = _NO_ROWS
    times: Calendar = field(default_factory=Calendar)
    is_id_like: bool = True
    text: TextSummary = field(default_factory=TextSummary)
    zone: str | None = None
    category_counts: Counter[str] = field(default_factory=Counter)
    n_uncounted: int = 0
    n_words: int = 0
    target: pd.DataFrame | None = None

    def __add__(self, other: ColumnSummary) -> ColumnSummary:
        counts = self.category_counts + other.category_counts
        n_counted = counts.total()
        if len(counts) > MAX_COUNTED_CATEGORIES:
            counts = Counter(dict(counts.most_common(MAX_COUNTED_CATEGORIES)))
        target = None
        if self.target is not None and other.target is not None:
            target = target_sums.add_sums([self.target, other.target], counts)
        return ColumnSummary(
            join_types(self.type, other.type),
            self.n_missing + other.n_missing,
            self.n_infinite + other.n_infinite,
            self.numbers + other.numbers,
            self.times + other.times,
            self.is_id_like and other.is_id_like,
            self.text + other.text,
            self.zone or other.zone,
            counts,
            self.n_uncounted + other.n_uncounted + n_counted - counts.total(),
            self.n_words + other.n_words,
            target,
        )


@dataclass
class TableSummary:
    """Column summaries and a random sample of a table. ``a + b`` summarises the rows of both.

    - ``partitions``: the length of each partition.
    - ``complete``: for each partition, the number of rows that have no missing value.
    - ``ranks``: the random sort key of each sampled row. Every row of the table gets such a key,
      and the rows with the smallest keys form the sample.
    - ``sample``: each column's values in the sampled rows, as floats, datetimes or strings (None if
      missing). For a column of categorical dtype, the entry is all NaN.
    - ``sampled_rows``: the sampled rows in their original dtypes, with the target values as the
      index. It is None if there is no target, or if value counts were requested.
    """

    partitions: tuple[int, ...]
    complete: tuple[int, ...]
    columns: dict[str, ColumnSummary]
    ranks: NDArray[np.uint64]
    sample: dict[str, NDArray[Any]]
    sampled_rows: pd.DataFrame | None = None

    @property
    def n_rows(self) -> int:
        """Number of rows."""
        return sum(self.partitions)

    def __sizeof__(self) -> int:
        """Estimate the memory, by which Dask decides what to spill and how much to fetch."""
        tables = [(column.category_counts, column.target) for column in self.columns.values()]
        parts = (self.ranks, self.sampled_rows, *self.sample.values(), *tables)
        return sum(map(sizeof, parts))

    def __add__(self, other: TableSummary) -> TableSummary:
        ranks = np.concatenate([self.ranks, other.ranks])
        kept = _draw_rows(ranks, len(self.columns))
        sampled_rows = None
        if self.sampled_rows is not None and other.sampled_rows is not None:
            sampled_rows = pd.concat([self.sampled_rows, other.sampled_rows]).iloc[kept]
        return TableSummary(
            self.partitions + other.partitions,
            self.complete + other.complete,
            {name: column + other.columns[name] for name, column in self.columns.items()},
            ranks[kept],
            {name: _join(rows, other.sample[name])[kept] for name, rows in self.sample.items()},
            sampled_rows,
        )

    def sampled(self, name: str, form: NumberFormat = ANY_FORM) -> NDArray[np.float64]:
        """Return a column's sampled values as numbers, with NaN for non-numeric values."""
        values = self.sample[name]
        return values if values.dtype.kind == "f" else read_floats(_as_series(values), form)

    def numbers(self, name: str, form: NumberFormat) -> ColumnStatistics:
        """Return a column's numeric statistics, including numbers stored as text in ``form``."""
        column = self.columns[name]
        n_in_text = 0 if form == ANY_FORM else parse_text.count_numbers(column.text, form)
        if not n_in_text:
            return column.numbers
        sample = self.sampled(name, form)
        statistics = value_statistics(sample[np.isfinite(sample)])
        return statistics.with_weight(column.numbers.n_finite + n_in_text)

    def times(self, name: str, form: str) -> Calendar:
        """Return a column's datetime statistics, parsing any text as ``form`` or as ISO 8601."""
        column = self.columns[name]
        n_in_text = sum(column.text.times[each] for each in {form, ISO})
        if not n_in_text:
            return column.times
        # The random sample may lack the earliest and the latest time, so we add them. Otherwise
        # some training rows would later be treated as outside the training data's date range.
        ends = [text for each in (form, ISO) for _, text in column.text.ends.get(each, ())]
        values = _join(self.sample[name], np.array(ends, _TEXT))
        times = read_times(_as_series(values), column.zone, form)
        sampled = Calendar.of_times(times[: len(self.ranks)])
        whole = Calendar.of_times(times) + column.times
        days = sampled.days.with_weight(column.times.days.n_finite + n_in_text)
        days = replace(days, minimum=whole.days.minimum, maximum=whole.days.maximum)
        return Calendar(days, whole.parts)

    def sampled_days(self, name: str, form: str) -> NDArray[np.float64]:
        """Return a column's sampled values as days since 1970, with NaN for non-datetimes."""
        return as_days(read_times(_as_series(self.sample[name]), self.columns[name].zone, form))


def _as_series(sample: NDArray[Any]) -> pd.Series[Any]:
    return pd.Series(sample.astype(object) if sample.dtype == _TEXT else sample)


def _join(first: NDArray[Any], second: NDArray[Any]) -> NDArray[Any]:
    """Concatenate two samples of a column, as an object array if their dtypes differ.

    The dtypes differ if the column is text in one partition but not in the other.
    """
    if first.dtype != second.dtype:
        first, second = first.astype(object), second.astype(object)
    return np.concatenate([first, second])


def _draw_rows(ranks: NDArray[np.uint64], n_columns: int) -> NDArray[np.intp]:
    """Return the indices of the rows to sample; the wider the table, the fewer rows are kept."""
    n_sampled = min(max(_SAMPLE_VALUES // max(n_columns, 1), _MIN_SAMPLE_ROWS), _MAX_SAMPLE_ROWS)
    return choose_rows(ranks, n_sampled)


def summarise_table(
    table: Any, counted: Collection[str] = (), is_local: bool = False, y: Any = None
) -> TableSummary:
    """Summarise a pandas DataFrame, or a Dask DataFrame partition by partition.

    See `summarise_frame` for ``counted`` and ``y``. If ``is_local`` is set, the partitions are
    computed by threads in this process.
    """
    if not is_dask_frame(table):
        return summarise_frame(table, counted=counted, y=y)
    summarise = partial(summarise_frame, counted=counted, columns=list(table.columns))
    summary: TableSummary = sum_partitions(summarise, table, y, is_local)
    return summary


def sum_partitions(summarise: Any, frame: Any, y: Any = None, is_local: bool = False) -> Any:
    """Call ``summarise(partition, index, y=...)`` on every partition, and add up the results."""
    task = delayed(_summarise_partition, pure=False)
    pairs = enumerate(pair_partitions(frame, y))
    return run_sum([task(summarise, part, i, y_part) for i, (part, y_part) in pairs], is_local)


def _summarise_partition(summarise: Any, part: Any, number: int, y: Any) -> Any:
    return summarise(part, number, y=y)


def release_unused_memory() -> None:
    """Release the memory that PyArrow's pool retains after reading earlier Parquet partitions.

    Otherwise Dask pauses or kills workers that have little memory.
    """
    pyarrow: Any = sys.modules.get("pyarrow")
    if pyarrow is not None:
        pyarrow.default_memory_pool().release_unused()


def summarise_frame(
    frame: pd.DataFrame,
    partition: int = 0,
    counted: Collection[str] = (),
    columns: Sequence[Any] | None = None,
    y: NDArray[Any] | None = None,
    groups: NDArray[np.int64] | None = None,
) -> TableSummary:
    """Summarise ``frame``, which is partition number ``partition`` of a table.

    - ``counted``: columns that get value counts even if they have many distinct numbers or times.
    - ``columns``: the columns to summarise, in order. The default is all columns.
    - ``y``: the target. If ``counted`` is empty, the result's ``sampled_rows`` are indexed by it.
    - ``groups``: the random group of each row, from which folds for cross fitting are built. If
      both ``groups`` and ``y`` are given, each column in ``counted`` gets target statistics per
      category and group.
    """
    release_unused_memory()
    if absent := [name for name in columns or () if name not in frame.columns]:
        raise DataError(f"partition {partition} lacks the columns {', '.join(map(repr, absent))}")
    frame = frame if columns is None else frame[columns]
    ranks = rank_rows(_number_rows(frame.index, partition))
    rows = _draw_rows(ranks, frame.shape[1])
    target = None if y is None or groups is None else target_sums.describe_target(y, groups)
    sampled_rows = None if y is None or counted else frame.iloc[rows].set_axis(y[rows])
    is_complete = np.ones(len(frame), bool)
    summaries, sample = {}, {}
    for j, name in enumerate(map(str, frame.columns)):
        column = plain_column(frame.iloc[:, j])
        is_complete &= column.notna().to_numpy()
        summaries[name], sample[name] = _summarise_column(column, rows, name in counted)
        if target is not None and name in counted:
            summaries[name].target = target_sums.sum_by_category(
                column, target, summaries[name].category_counts
            )
    n_complete = int(is_complete.sum())
    return TableSummary((len(frame),), (n_complete,), summaries, ranks[rows], sample, sampled_rows)


def drop_incomplete(part: pd.DataFrame) -> pd.DataFrame:
    """Drop the rows that have a missing value, by the same rule as `TableSummary.complete`."""
    columns = [plain_column(part[name]) for name in part.columns]
    return part[np.all([column.notna() for column in columns], axis=0)]


def _number_rows(index: pd.Index[Any], partition: int) -> NDArray[np.int64]:
    """Assign an id to each row of a partition, matching its position in the table if possible.

    The ids are the index values, provided that they are increasing integers and do not restart at
    0 in a later partition. Otherwise the ids come from a range that is reserved for this partition.
    """
    if index.dtype.kind in "iu" and index.is_monotonic_increasing and index.is_unique:
        numbers: NDArray[np.int64] = index.to_numpy(np.int64)
        if partition == 0 or (numbers[:1] > 0).all():
            return numbers
    return (partition << 40) + np.arange(len(index))


def _summarise_column(
    column: pd.Series[Any], rows: NDArray[np.intp], is_counted: bool
) -> tuple[ColumnSummary, NDArray[Any]]:
    """Return the summary of a column and its values in the sampled ``rows``."""
    summary = ColumnSummary(n_missing=int(column.isna().sum()))
    if summary.n_missing == len(column):
        return summary, np.full(len(rows), np.nan)
    summary.type, kind = type_of(column), kind_of(column)
    if kind == CATEGORY or is_counted:
        categories, counts = _count_categories(summary, column)
    if kind == CATEGORY:
        if isinstance(column.dtype, pd.CategoricalDtype):
            return summary, np.full(len(rows), np.nan)
        summary.text = parse_text.summarise_text(categories, counts)
        summary.is_id_like = bool(counts.max() == 1)
        from pyarrow import compute

        text = as_text(column.iloc[rows])
        # Text longer than `MAX_TEXT_BYTES` is never parsed, so we truncate it to save memory. The
        # one extra character ensures that a truncated value is still recognised as too long.
        sample = compute.utf8_slice_codeunits(text, 0, parse_text.MAX_TEXT_BYTES + 1)
        return summary, sample.to_numpy(zero_copy_only=False).astype(_TEXT)
    if kind == TIME:
        zone = getattr(column.dtype, "tz", None)
        if column.dtype == object and any(getattr(value, "tzinfo", None) for value in column):
            zone = "UTC"
        summary.zone = None if zone is None else str(zone)
        times = read_times(column, summary.zone)
        summary.times = Calendar.of_times(times)
        return summary, times[rows]
    numbers = read_floats(column)
    known = numbers[np.isfinite(numbers)]
    summary.n_infinite = int(np.isinf(numbers).sum())
    summary.numbers = value_statistics(known)
    # Counting distinct values is slower than computing the mean and variance, so we first check on
    # a small subsample whether the column has few enough of them.
    few = known[:: max(len(known) // _PROBE_ROWS, 1)]
    n_distinct = len(np.unique(few))
    if not summary.category_counts and n_distinct <= _MAX_COUNTED_NUMBERS:
        distinct = pd.Series(known).value_counts()
        if len(distinct) <= _MAX_COUNTED_NUMBERS:
            summary.category_counts = Counter(
                {category_name(x): n for x, n in distinct.to_dict().items()}
            )
    is_id_like = n_distinct == len(few) and np.all(known == np.rint(known))
    summary.is_id_like = bool(is_id_like) and pd.Series(known).is_unique
    return summary, numbers[rows]


def _count_categories(
    summary: ColumnSummary, column: pd.Series[Any]
) -> tuple[Any, NDArray[np.int64]]:
    """Record a column's category counts in ``summary``; return all categories and their counts."""
    codes, categories = factorise(column)
    text = as_text(categories)
    counts = np.bincount(codes[codes >= 0], minlength=len(text))
    kept = np.flatnonzero(counts)  # skip unused categories
    if len(kept) > MAX_COUNTED_CATEGORIES:
        kept = np.sort(np.argsort(-counts, kind="stable")[:MAX_COUNTED_CATEGORIES])
    for name, count in zip(text.take(kept).to_pylist(), counts[kept].tolist(), strict=True):
        summary.category_counts[name] += count  # 1 and "1" have the same name, so counts add up
    summary.n_uncounted = int(counts.sum()) - summary.category_counts.total()
    summary.n_words = sum(n * len(name.split()) for name, n in summary.category_counts.items())
    return text, counts
