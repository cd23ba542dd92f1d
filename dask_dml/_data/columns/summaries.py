"""Summaries of the columns of a table, made for each partition and added in order.

Counts are exact, and so are the means and ranges of numbers and times that are no text. Those in
text, and quantiles, come from a random sample of the rows, which is all of them in a small table.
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
from numpy.typing import NDArray

from dask_dml._data.columns import parse_text, target_sums
from dask_dml._data.columns.dates import as_days, time_parts
from dask_dml._data.columns.parse_text import ISO, NumberForm, TextSummary
from dask_dml._data.compute import run_sum
from dask_dml._data.dask_collections import is_dask_frame, pair_partitions
from dask_dml._data.dtypes import (
    ANY_FORM,
    LEVEL,
    TIME,
    as_text,
    factorise,
    join_types,
    kind_of,
    level_name,
    plain_column,
    read_floats,
    read_times,
    type_of,
)
from dask_dml._matrix.sampling import choose_rows, rank_rows
from dask_dml._matrix.statistics import ColumnStatistics, value_statistics
from dask_dml.errors import DataError

# Values in the sample, which take 16 MB, and the fewest and the most rows. Quantiles of so few rows
# have rank errors below 2 % with 99 % probability, and those of so many below 0.5 %.
_SAMPLE_VALUES = 2**21
_FEWEST_ROWS, _MOST_ROWS = 2**12, 2**16
# Levels of a column that are counted. Models have at most a few thousand of them.
COUNTED_LEVELS = 50_000
# Rows that are looked at before all are counted.
_FEW_ROWS = 1000
# Distinct numbers that are counted as levels too, in case they are codes.
_COUNTED_NUMBERS = 100
_NO_ROWS = ColumnStatistics()
# The type of sampled text. Objects would take four times the memory.
_TEXT = np.dtypes.StringDType(na_object=None)


@dataclass(frozen=True)
class Calendar:
    """Times in days since 1970, and the values that each of their `time_parts` takes."""

    days: ColumnStatistics = _NO_ROWS
    parts: dict[str, set[int]] = field(default_factory=dict)

    @classmethod
    def of_times(cls, times: NDArray[np.datetime64]) -> Calendar:
        """Summarise times; missing ones are left out."""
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
    """Summary of one column in some rows; ``+`` adds the rows after them.

    ``type`` is that of `type_of`, or "" if all values are missing. ``numbers`` are finite, and
    infinite values are not missing. Numbers and times in text are in ``text`` alone. If
    ``is_numbered``, the numbers are integers, each of which was found once in its partition.
    ``levels`` has the rows of each level, but not of many distinct numbers. ``n_uncounted`` rows
    have other levels, and ``n_words`` are in the rows of ``levels``. ``target`` has the sums of a
    target by the levels, if one is given; see `dask_dml._data.columns.target_sums`.
    """

    type: str = ""
    n_missing: int = 0
    n_infinite: int = 0
    numbers: ColumnStatistics = _NO_ROWS
    times: Calendar = field(default_factory=Calendar)
    is_numbered: bool = True
    text: TextSummary = field(default_factory=TextSummary)
    zone: str | None = None
    levels: Counter[str] = field(default_factory=Counter)
    n_uncounted: int = 0
    n_words: int = 0
    target: pd.DataFrame | None = None

    def __add__(self, other: ColumnSummary) -> ColumnSummary:
        levels = self.levels + other.levels
        n_levels = levels.total()
        if len(levels) > COUNTED_LEVELS:
            levels = Counter(dict(levels.most_common(COUNTED_LEVELS)))
        target = None
        if self.target is not None and other.target is not None:
            target = target_sums.add_sums([self.target, other.target], levels)
        return ColumnSummary(
            join_types(self.type, other.type),
            self.n_missing + other.n_missing,
            self.n_infinite + other.n_infinite,
            self.numbers + other.numbers,
            self.times + other.times,
            self.is_numbered and other.is_numbered,
            self.text + other.text,
            self.zone or other.zone,
            levels,
            self.n_uncounted + other.n_uncounted + n_levels - levels.total(),
            self.n_words + other.n_words,
            target,
        )


@dataclass
class TableSummary:
    """Summaries of all columns, and a random sample of the rows; ``+`` adds the rows after them.

    ``partitions`` has the rows of each partition, and ``complete`` those without a missing value.
    ``sample`` has each column's values in the sampled rows, which are those of the smallest
    ``ranks``: floats, times, or text and None; categories are left out. ``drawn`` has these rows as
    they are, with their target as the index, if there is one and no column is counted.
    """

    partitions: tuple[int, ...]
    complete: tuple[int, ...]
    columns: dict[str, ColumnSummary]
    ranks: NDArray[np.uint64]
    sample: dict[str, NDArray[Any]]
    drawn: pd.DataFrame | None = None

    @property
    def n_rows(self) -> int:
        """Number of rows."""
        return sum(self.partitions)

    def __add__(self, other: TableSummary) -> TableSummary:
        ranks = np.concatenate([self.ranks, other.ranks])
        kept = _draw_rows(ranks, len(self.columns))
        drawn = None
        if self.drawn is not None and other.drawn is not None:
            drawn = pd.concat([self.drawn, other.drawn]).iloc[kept]
        return TableSummary(
            self.partitions + other.partitions,
            self.complete + other.complete,
            {name: column + other.columns[name] for name, column in self.columns.items()},
            ranks[kept],
            {name: _join(rows, other.sample[name])[kept] for name, rows in self.sample.items()},
            drawn,
        )

    def sampled(self, name: str, form: NumberForm = ANY_FORM) -> NDArray[np.float64]:
        """Return the numbers of a column in the sampled rows, with NaN for other values."""
        values = self.sample[name]
        return values if values.dtype.kind == "f" else read_floats(_as_series(values), form)

    def numbers(self, name: str, form: NumberForm) -> ColumnStatistics:
        """Return the statistics of a column's numbers, also of those in text of this form."""
        column = self.columns[name]
        n_in_text = 0 if form == ANY_FORM else parse_text.count_numbers(column.text, form)
        if not n_in_text:
            return column.numbers
        sample = self.sampled(name, form)
        return _scale(
            value_statistics(sample[np.isfinite(sample)]), column.numbers.n_finite + n_in_text
        )

    def times(self, name: str, form: str) -> Calendar:
        """Return the times of a column, also those in text of this form or in ISO 8601."""
        column = self.columns[name]
        n_in_text = sum(column.text.times[each] for each in {form, ISO})
        if not n_in_text:
            return column.times
        # Times outside the range are extrapolated, so the range must cover all training rows.
        ends = [text for each in (form, ISO) for _, text in column.text.ends.get(each, ())]
        values = _join(self.sample[name], np.array(ends, _TEXT))
        times = read_times(_as_series(values), column.zone, form)
        sampled = Calendar.of_times(times[: len(self.ranks)])
        whole = Calendar.of_times(times) + column.times
        days = _scale(sampled.days, column.times.days.n_finite + n_in_text)
        days = replace(days, minimum=whole.days.minimum, maximum=whole.days.maximum)
        return Calendar(days, whole.parts)

    def sampled_days(self, name: str, form: str) -> NDArray[np.float64]:
        """Return the times of a column in the sampled rows as days, with NaN for other values."""
        return as_days(read_times(_as_series(self.sample[name]), self.columns[name].zone, form))


def _scale(sample: ColumnStatistics, n: int) -> ColumnStatistics:
    """Return the statistics of ``n`` numbers, of which these are a sample."""
    scatter = sample.scatter * (n / max(sample.n_finite, 1))
    return replace(sample, n_finite=n if sample.n_finite else 0, scatter=scatter)


def _as_series(sample: NDArray[Any]) -> pd.Series[Any]:
    return pd.Series(sample.astype(object) if sample.dtype == _TEXT else sample)


def _join(first: NDArray[Any], second: NDArray[Any]) -> NDArray[Any]:
    """Concatenate values, also of a column that is text in some partitions only."""
    if first.dtype != second.dtype:
        first, second = first.astype(object), second.astype(object)
    return np.concatenate([first, second])


def _draw_rows(ranks: NDArray[np.uint64], n_columns: int) -> NDArray[np.intp]:
    """Choose the sample of a table with so many columns."""
    n_drawn = min(max(_SAMPLE_VALUES // max(n_columns, 1), _FEWEST_ROWS), _MOST_ROWS)
    return choose_rows(ranks, n_drawn)


def summarise_table(
    table: Any, counted: Collection[str] = (), is_local: bool = False, y: Any = None
) -> TableSummary:
    """Summarise a pandas DataFrame, or a dask DataFrame partition by partition.

    `summarise_frame` explains ``counted``. Threads of this process do it if the data ``is_local``.
    With a target y, the sampled rows are kept with it.
    """
    if not is_dask_frame(table):
        return summarise_frame(table, counted=counted, y=y)
    summarise = partial(summarise_frame, counted=counted, columns=list(table.columns))
    summary: TableSummary = sum_partitions(summarise, table, y, is_local)
    return summary


def sum_partitions(summarise: Any, frame: Any, y: Any = None, is_local: bool = False) -> Any:
    """Read a dask DataFrame once, and add ``summarise(part, number, y=...)`` of its partitions."""
    task = delayed(_summarise_partition, pure=False)
    pairs = enumerate(pair_partitions(frame, y))
    return run_sum([task(summarise, part, i, own) for i, (part, own) in pairs], is_local)


def _summarise_partition(summarise: Any, part: Any, number: int, y: Any) -> Any:
    return summarise(part, number, y=y)


def release_unused_memory() -> None:
    """Give back the memory of earlier partitions, which PyArrow keeps after reading Parquet files.

    Otherwise workers with little memory are paused or killed.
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
    """Summarise one partition of a table, which has these ``columns``, perhaps in another order.

    In the columns ``counted``, many distinct numbers and times are counted too, and the target y is
    summed by their levels and the ``groups`` of the rows. If there is no such column, the sampled
    rows are kept with their target.
    """
    release_unused_memory()
    if absent := [name for name in columns or () if name not in frame.columns]:
        raise DataError(f"partition {partition} lacks the columns {', '.join(map(repr, absent))}")
    frame = frame if columns is None else frame[columns]
    ranks = rank_rows(_number_rows(frame.index, partition))
    rows = _draw_rows(ranks, frame.shape[1])
    target = None if y is None or groups is None else target_sums.describe_target(y, groups)
    drawn = None if y is None or counted else frame.iloc[rows].set_axis(y[rows])
    is_complete = np.ones(len(frame), bool)
    found, sample = {}, {}
    for j, name in enumerate(map(str, frame.columns)):
        column = plain_column(frame.iloc[:, j])
        is_complete &= column.notna().to_numpy()
        found[name], sample[name] = _summarise_column(column, rows, name in counted)
        if target is not None and name in counted:
            found[name].target = target_sums.sum_by_level(column, target, found[name].levels)
    n_complete = int(is_complete.sum())
    return TableSummary((len(frame),), (n_complete,), found, ranks[rows], sample, drawn)


def drop_incomplete(part: pd.DataFrame) -> pd.DataFrame:
    """Leave out the rows of a partition that `TableSummary` does not count as complete."""
    columns = [plain_column(part[name]) for name in part.columns]
    return part[np.all([column.notna() for column in columns], axis=0)]


def _number_rows(index: pd.Index[Any], partition: int) -> NDArray[np.int64]:
    """Number the rows of a partition, if possible as in the whole table.

    This is so if their index counts on from earlier partitions. Otherwise, each partition has
    numbers of its own.
    """
    if index.dtype.kind in "iu" and index.is_monotonic_increasing and index.is_unique:
        numbers: NDArray[np.int64] = index.to_numpy(np.int64)
        if partition == 0 or (numbers[:1] > 0).all():
            return numbers
    return (partition << 40) + np.arange(len(index))


def _summarise_column(
    column: pd.Series[Any], rows: NDArray[np.intp], is_counted: bool
) -> tuple[ColumnSummary, NDArray[Any]]:
    """Summarise a column, and return its values in some of its rows."""
    found = ColumnSummary(n_missing=int(column.isna().sum()))
    if found.n_missing == len(column):
        return found, np.full(len(rows), np.nan)
    found.type, kind = type_of(column), kind_of(column)
    if kind == LEVEL or is_counted:
        levels, counts = _count_levels(found, column)
    if kind == LEVEL:
        if isinstance(column.dtype, pd.CategoricalDtype):
            return found, np.full(len(rows), np.nan)
        found.text = parse_text.summarise_text(levels, counts)
        found.is_numbered = bool(counts.max() == 1)
        from pyarrow import compute

        text = as_text(column.iloc[rows])
        sample = compute.utf8_slice_codeunits(
            text, 0, parse_text.LONGEST + 1
        )  # no number is longer
        return found, sample.to_numpy(zero_copy_only=False).astype(_TEXT)
    if kind == TIME:
        zone = getattr(column.dtype, "tz", None)
        if column.dtype == object and any(getattr(value, "tzinfo", None) for value in column):
            zone = "UTC"
        found.zone = None if zone is None else str(zone)
        times = read_times(column, found.zone)
        found.times = Calendar.of_times(times)
        return found, times[rows]
    numbers = read_floats(column)
    known = numbers[np.isfinite(numbers)]
    found.n_infinite = int(np.isinf(numbers).sum())
    found.numbers = value_statistics(known)
    # A few rows mostly tell enough: reading all of them takes longer than the moments.
    few = known[:: max(len(known) // _FEW_ROWS, 1)]
    n_distinct = len(np.unique(few))
    if not found.levels and n_distinct <= _COUNTED_NUMBERS:
        distinct = pd.Series(known).value_counts()
        if len(distinct) <= _COUNTED_NUMBERS:
            found.levels = Counter({level_name(x): n for x, n in distinct.to_dict().items()})
    is_numbered = n_distinct == len(few) and np.all(known == np.rint(known))
    found.is_numbered = bool(is_numbered) and pd.Series(known).is_unique
    return found, numbers[rows]


def _count_levels(found: ColumnSummary, column: pd.Series[Any]) -> tuple[Any, NDArray[np.int64]]:
    """Count the levels of a column, and return their names and rows."""
    codes, levels = factorise(column)
    text = as_text(levels)
    counts = np.bincount(codes[codes >= 0], minlength=len(text))
    kept = np.flatnonzero(counts)  # categories may have no rows
    if len(kept) > COUNTED_LEVELS:
        kept = np.sort(np.argsort(-counts, kind="stable")[:COUNTED_LEVELS])
    for name, count in zip(text.take(kept).to_pylist(), counts[kept].tolist(), strict=True):
        found.levels[name] += count  # two may have the same name, if a column mixes types
    found.n_uncounted = int(counts.sum()) - found.levels.total()
    found.n_words = sum(n * len(name.split()) for name, n in found.levels.items())
    return text, counts
