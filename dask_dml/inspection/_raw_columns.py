"""The columns of a raw table, for profiles: which kind each is, and its categories or times."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal, NamedTuple

import numpy as np
import pandas as pd

from dask_dml._data.collections.conversion import column_names
from dask_dml._data.encoding.encoders import (
    WEEKDAYS,
    CategoryEncoder,
    HighCardinalityEncoder,
    NumberEncoder,
    TimeEncoder,
)
from dask_dml._data.encoding.select_encoder import (
    EncoderChoice,
    EncoderOptions,
    choose_encoder,
    resembles_row_numbers,
)
from dask_dml._data.encoding.summaries import ColumnSummary, SummaryOptions, TableSummary
from dask_dml._data.encoding.summarize import summarize_table
from dask_dml._data.inputs.containers import Table
from dask_dml._data.values.category_names import category_name, plain_name
from dask_dml._data.values.dates import as_days
from dask_dml._data.values.dtypes import ANY_FORM
from dask_dml._data.values.factorized import factorize
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.parse_text import ISO, guess_number_format
from dask_dml._data.values.plain_values import plain_column
from dask_dml._data.values.times import read_times
from dask_dml._math.matrix.statistics import ColumnStatistics
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

# We let `TableVectorizer`'s rules decide the kinds. These options hide as few columns as they can.
_OPTIONS = EncoderOptions(min_frequency=2, max_categories=1_000, text="drop", for_trees=True)
# A profile keeps the counts of this many categories of a column, and of fewer if they are ids.
_MAX_CATEGORIES = 200_000
_MAX_IDS = 10_000
# Times must span this many days before their distribution over a cycle says anything.
_CYCLE_DAYS = {"weekday": 21.0, "hour": 0.9}


@dataclass(frozen=True, eq=False)
class RawColumn:
    """What a profile knows of a column besides the statistics of its numbers.

    An "id" is a sequential identifier, and "text" has hardly any repeated values.
    """

    kind: Literal["number", "id", "category", "text", "time", "empty"]
    form: Any = None  # the format in which numbers or times are parsed
    is_id_like: bool = False  # whether the values are distinct integers, as ids are
    counts: pd.Series[int] = field(default_factory=lambda: pd.Series(dtype=np.int64))
    zone: str | None = None
    days: ColumnStatistics = field(default_factory=ColumnStatistics)  # since 1970
    sampled_days: Array = field(default_factory=lambda: np.empty(0))
    is_duration: bool = False  # Its numbers are then seconds.

    @property
    def family(self) -> str:
        """The kind, without the distinctions that can depend on the number of rows."""
        return {"id": "number", "text": "category"}.get(self.kind, self.kind)

    @property
    def has_numbers(self) -> bool:
        """Whether the values are numbers, even if they are categories such as postcodes."""
        is_number = np.isfinite(read_floats(self.counts.index.tolist()))
        are_mostly_numbers = 2 * self.counts[is_number].sum() > self.counts.sum()
        return self.family == "number" or are_mostly_numbers

    def align_counts(self, other: RawColumn) -> pd.DataFrame:
        """Return the counts of both columns side by side, with a row for each category."""
        # As in `TableVectorizer`, spaces and leading zeros do not make another category.
        both = [column.counts.groupby(plain_name).sum() for column in (self, other)]
        return pd.concat(both, axis=1, sort=True).fillna(0.0)

    def count_cycles(self, others: Iterable[RawColumn]) -> dict[str, pd.Series[int]]:
        """Count the sampled times by "weekday" and by "hour"; omit either if they span few days.

        Local times are counted, or UTC if any of ``others`` has another time zone.
        """
        days = self.sampled_days
        if self.zone and any(other.zone != self.zone for other in others):
            local = pd.to_datetime(np.round(days * 86_400), unit="s")
            times = local.tz_localize(self.zone, ambiguous="NaT", nonexistent="NaT").dropna()
            days = as_days(times.tz_convert(None).to_numpy("M8[us]"))
        weekdays = (np.floor(days).astype(int) + 3) % 7  # Day 0 was a Thursday.
        seconds = np.round(days * 86_400).astype(np.int64)
        hours = seconds // 3_600 % 24
        counts = {
            "weekday": pd.Series(np.bincount(weekdays, minlength=7), WEEKDAYS),
            "hour": pd.Series(np.bincount(hours, minlength=24)),
        }
        span = self.days.maximum - self.days.minimum
        return {cycle: n for cycle, n in counts.items() if span >= _CYCLE_DAYS[cycle]}


class TableContents(NamedTuple):
    """A table whose columns are described, with a category or a time as 0 unless it is missing."""

    numbers: Any
    columns: dict[str, RawColumn] | None = None
    # If requested, some random rows as numbers, days since 1970, and names of categories.
    sample: dict[str, pd.Series[Any]] | None = None


def read_raw_table(table: Table, samples_rows: bool) -> TableContents:
    """Describe the columns of a pandas or Dask DataFrame in one pass, and convert it to numbers.

    A table of floats or sparse columns is returned as it is, without a description.
    """
    frame = table.values
    if not table.is_lazy and frame.empty:
        raise DataError(f"data has shape {frame.shape}, but needs at least one row and one column")
    if all(dtype.kind == "f" or isinstance(dtype, pd.SparseDtype) for dtype in frame.dtypes):
        return TableContents(frame)
    column_names(frame)  # raises on duplicate column names
    summary = summarize_table(frame, SummaryOptions(samples_rows=samples_rows))
    choices = [choose_encoder(name, summary, _OPTIONS) for name in summary.columns]
    columns = {
        choice.column: replace(_describe(choice, summary), is_duration=dtype.kind == "m")
        for choice, dtype in zip(choices, frame.dtypes, strict=True)
    }
    kinds = {name: (column.family, column.form) for name, column in columns.items()}
    numbers = table.map_partitions(partial(_as_numbers, kinds), summary.partitions)
    if summary.sampled_rows is None:
        return TableContents(numbers, columns)
    sample = {
        name: _read_values(summary.sampled_rows.iloc[:, j], column, summary.columns[name])
        for j, (name, column) in enumerate(columns.items())
    }
    return TableContents(numbers, columns, sample)


def _read_values(
    values: pd.Series[Any], column: RawColumn, summary: ColumnSummary
) -> pd.Series[Any]:
    if column.family == "time":
        return pd.Series(as_days(summary.read_times(values, column.form)))
    if column.family != "category":
        return pd.Series(read_floats(values, column.form))
    codes, categories = factorize(plain_column(values))
    names = np.array([*map(category_name, categories), None], object)
    return pd.Series(names[codes], dtype=object)  # The code of a missing value is -1.


def _describe(choice: EncoderChoice, table: TableSummary) -> RawColumn:
    """Determine a column's kind, from the encoder that `TableVectorizer` would give it."""
    name = choice.column
    encoder = choice.encoder
    summary = table.columns[name]
    if summary.n_missing == table.n_rows:
        return RawColumn("empty", ANY_FORM)
    has_categories = isinstance(encoder, CategoryEncoder | HighCardinalityEncoder)
    max_categories = _MAX_CATEGORIES if has_categories else _MAX_IDS
    counts = pd.Series(summary.categories.most_common(max_categories), dtype=np.int64)
    if isinstance(encoder, NumberEncoder):
        # The vectorizer keeps row numbers that are floats, but they too are expected to advance.
        is_id = resembles_row_numbers(name, encoder.form, table)
        return RawColumn("id" if is_id else "number", encoder.form, summary.is_id_like, counts)
    if isinstance(encoder, TimeEncoder):
        return _describe_times(table, name, encoder.form)

    # The vectorizer has no encoder for a constant column, but a profile must still know its kind.
    n_present = table.n_rows - summary.n_missing
    if table.times(name, ISO).days.n_finite == n_present:
        return _describe_times(table, name, ISO)
    if summary.numbers.n_finite + summary.n_infinite == n_present:
        # The vectorizer drops a column of numbers only if it is a constant or an id.
        is_id = summary.numbers.minimum < summary.numbers.maximum
        return RawColumn("id" if is_id else "number", ANY_FORM, summary.is_id_like, counts)
    # A constant column of text may still be a formatted number.
    number_form = guess_number_format(summary.text) if len(counts) == 1 else None
    if number_form:
        return RawColumn("number", number_form, counts=counts)
    is_text = summary.nested is not None or (encoder is None and len(counts) > 1)
    return RawColumn("text" if is_text else "category", counts=counts)


def _describe_times(table: TableSummary, name: str, form: Any) -> RawColumn:
    days = table.times(name, form).days
    sample = table.sampled_days(name, form)
    zone = table.columns[name].zone
    return RawColumn("time", form, zone=zone, days=days, sampled_days=sample[~np.isnan(sample)])


def _as_numbers(kinds: Mapping[str, tuple[str, Any]], part: pd.DataFrame) -> pd.DataFrame:
    """Convert a partition to floats. ``kinds`` has the family and the format of each column.

    A time or a category becomes 0, or NaN if it is missing.
    """
    numbers = {}
    for j, (name, (family, form)) in enumerate(kinds.items()):
        column = part.iloc[:, j]
        if family == "time":
            numbers[name] = np.where(np.isnat(read_times(column, None, form)), np.nan, 0.0)
        elif family == "category":
            numbers[name] = np.where(plain_column(column).isna(), np.nan, 0.0)
        else:
            numbers[name] = read_floats(column, form)
    return pd.DataFrame(numbers, part.index)
