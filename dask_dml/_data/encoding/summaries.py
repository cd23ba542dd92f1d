"""Summary statistics of a table's columns, which are merged in order and have a bounded size.

The means and ranges of numeric and datetime columns are exact. So are the counts of categories,
unless they outgrow their budget. Quantiles, and the statistics of numbers and datetimes stored as
text, are estimated from a random sample of the rows. For a small table, the sample contains every
row. The module `summarize` computes the summaries.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
from dask.sizeof import sizeof
from numpy.typing import NDArray

from dask_dml._data.encoding.category_counts import CategoryCounts, compute_fair_share
from dask_dml._data.encoding.folds import ByValues, Folds
from dask_dml._data.encoding.number_summary import CountLimit, NumberSummary
from dask_dml._data.encoding.target_sums import MAX_TARGET_CLASSES, N_GROUPS
from dask_dml._data.encoding.words import count_words, have_several_words
from dask_dml._data.values import parse_text
from dask_dml._data.values.category_names import category_name
from dask_dml._data.values.dates import POSIX_FIRST_YEAR, Times, as_days, time_parts
from dask_dml._data.values.dtypes import ANY_FORM, join_types
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.nested import NestedSummary
from dask_dml._data.values.parse_text import ISO, NumberFormat, TextSummary
from dask_dml._data.values.times import read_times
from dask_dml._math.matrix.sampling import choose_rows
from dask_dml._math.matrix.statistics import ColumnStatistics, value_statistics

# Quantiles are estimated from a random sample of about `_SAMPLE_VALUES` cells (16 MB), which has
# between `_MIN_SAMPLE_ROWS` and `_MAX_SAMPLE_ROWS` rows. With 99 % probability, the rank error of a
# quantile is below 2 % for the smallest sample, and below 0.5 % for the largest.
_SAMPLE_VALUES = 2**21
_MIN_SAMPLE_ROWS = 2**12
_MAX_SAMPLE_ROWS = 2**16
# At most this many categories are counted in a column whose value counts were requested. One
# with target sums keeps more, if they fit in an equal share of the budget below.
MAX_COUNTED_CATEGORIES = 50_000
# The categories of all other columns share this much memory, with their names and target sums.
# Their words and whole numbers get half as much again.
CATEGORY_BUDGET_BYTES = 32_000_000
# A numeric column with at most this many distinct values is also one-hot encoded, since its effect
# is rarely linear. Whole numbers with more values are tested for being ids.
FEW_NUMBERS = 10
_NO_ROWS = ColumnStatistics()
_NO_CATEGORIES = CategoryCounts()


@dataclass(frozen=True)
class SummaryOptions:
    """What a summary is to contain.

    - ``counted``: columns that get value counts even if they have many distinct numbers or times.
    - ``parsed``: columns that are searched for numbers and times even if they are categorical.
    - ``min_categories``: how many categories a column keeps even if they exceed their budget.
    - ``n_groups``: into how many groups the rows are split for the target sums. It divides
      `N_GROUPS`, and fewer groups take less memory.
    - ``folds``: how the rows get these groups.
    - ``max_classes``: see `TargetSums`.
    - ``samples_rows``: whether to fill `TableSummary.sampled_rows`.
    - ``is_weighted``: whether the partitions come with sample weights.
    - ``needs_quantiles``: whether to sample more than a single row.
    - ``count_limit``: how many distinct values are counted in numeric columns.
    - ``texts``: columns whose evicted values leave the target sums of their words.
    - ``possible_texts``: columns for which that holds if their values have several words.
    - ``possible_ids``: columns that get target sums for their values, if these are whole numbers.
    """

    counted: Collection[str] = ()
    parsed: Collection[str] = ()
    min_categories: int = 2_000
    n_groups: int = N_GROUPS
    folds: Folds = field(default_factory=ByValues)
    max_classes: int = MAX_TARGET_CLASSES
    samples_rows: bool = False
    is_weighted: bool = False
    needs_quantiles: bool = True
    count_limit: CountLimit = field(default_factory=CountLimit)
    texts: Collection[str] = ()
    possible_texts: Collection[str] = ()
    possible_ids: Collection[str] = ()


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
        """Summarize an array of datetimes, ignoring NaT."""
        times = times[~np.isnat(times)]
        days = value_statistics(as_days(times))
        hours = pd.unique(times.astype("M8[h]").view(np.int64)).view("M8[h]")
        parts = time_parts(hours).items()
        return cls(days, {name: set(pd.unique(values).tolist()) for name, values in parts})

    @property
    def varying_parts(self) -> dict[str, list[int]]:
        """The sorted values of each date component that has more than one."""
        return {part: sorted(values) for part, values in self.parts.items() if len(values) > 1}

    def __add__(self, other: Calendar) -> Calendar:
        names = {**self.parts, **other.parts}
        parts = {name: self.parts.get(name, set()) | other.parts.get(name, set()) for name in names}
        return Calendar(self.days + other.days, parts)


class SampledCells(NamedTuple):
    """A column's values in some rows of the sample, and the positions of these rows in it."""

    rows: NDArray[np.intp]
    values: pa.Array

    def merge(self, other: SampledCells, new_positions: _NewPositions) -> SampledCells:
        """Join the cells of two samples, without the rows that leave the joined sample."""
        if len(self.rows) == 0 and len(other.rows) == 0:
            return self
        rows = np.concatenate([new_positions.first[self.rows], new_positions.second[other.rows]])
        stays = rows >= 0  # A row that leaves has a negative position.
        values = pa.concat_arrays([self.values, other.values])
        return SampledCells(rows[stays], values.filter(stays))


class _NewPositions(NamedTuple):
    """For each row of two samples, its position in the joined sample, or -1."""

    first: NDArray[np.intp]
    second: NDArray[np.intp]


_NO_TEXT = SampledCells(np.empty(0, np.intp), pa.array([], pa.large_string()))
_NO_TIMES = SampledCells(np.empty(0, np.intp), pa.array([], pa.timestamp("us")))


@dataclass(frozen=True, eq=False)
class NonNumericSummary:
    """The categories, text and times of one column; see `ColumnSummary`.

    ``sampled_text`` holds only such text as may be a number or a time.
    """

    categories: CategoryCounts = _NO_CATEGORIES
    is_categorical: bool = False
    text: TextSummary = field(default_factory=TextSummary)
    sampled_text: SampledCells = _NO_TEXT
    times: Calendar = field(default_factory=Calendar)
    sampled_times: SampledCells = _NO_TIMES
    zone: str | None = None
    nested: NestedSummary | None = None
    evicted_words: CategoryCounts = _NO_CATEGORIES
    whole_numbers: CategoryCounts = _NO_CATEGORIES

    @property
    def nbytes(self) -> int:
        counts = self.categories, self.evicted_words, self.whole_numbers
        parts = (*counts, self.text, *self.sampled_text, *self.sampled_times)
        return sum(part.nbytes for part in parts)

    def merge(self, other: NonNumericSummary, new_positions: _NewPositions) -> NonNumericSummary:
        """Summarize the rows of both.

        ``new_positions`` tells where the sampled rows of each are in the merged sample.
        """
        other_has_times = bool(other.times.parts)
        nested = self.nested or other.nested
        if self.nested and other.nested:
            nested = self.nested + other.nested
        return NonNumericSummary(
            categories=self.categories + other.categories,
            is_categorical=self.is_categorical or other.is_categorical,
            text=self.text + other.text,
            sampled_text=self.sampled_text.merge(other.sampled_text, new_positions),
            times=(self.times + other.times) if other_has_times else self.times,
            sampled_times=self.sampled_times.merge(other.sampled_times, new_positions),
            zone=self.zone or other.zone,
            nested=nested,
            evicted_words=self.evicted_words + other.evicted_words,
            whole_numbers=self.whole_numbers + other.whole_numbers,
        )


_ONLY_NUMBERS = NonNumericSummary()


@dataclass(frozen=True, eq=False)
class ColumnSummary:
    """All that a `TableSummary` knows of one column, whose type may differ between partitions.

    - ``type``: a type name from `type_of`, such as "float", or "" if all values are missing.
    - ``numbers``, ``times``: statistics of the finite numbers and of the datetimes.
    - ``is_id_like``: whether no value is known to repeat, and all numbers are integers.
    - ``is_categorical``: whether the column has a categorical dtype.
    - ``text``: counts of the formats of text values, used to detect numbers and dates in text.
    - ``name_counts``: rows per text value, or per value of any type if the column was ``counted``.
    - ``number_counts``: rows per number that is not in ``name_counts``; empty if there are many.
    - ``nested``: None unless the column holds lists, structs or bytes.
    - ``evicted_words``: the words of the rows that ``name_counts`` has no room for.
    - ``whole_numbers``: the values of the batches in which a numeric column may hold ids, or has
      integers that floats round.
    """

    type: str
    n_missing: int
    numbers: ColumnStatistics
    times: Calendar
    zone: str | None
    is_id_like: bool
    is_categorical: bool
    text: TextSummary
    name_counts: CategoryCounts
    number_counts: Mapping[float, int]
    nested: NestedSummary | None
    evicted_words: CategoryCounts
    whole_numbers: CategoryCounts

    @property
    def n_infinite(self) -> int:
        """Number of infinite values, which ``n_missing`` does not include."""
        return int(self.numbers.infinite)

    @property
    def has_all_whole_numbers(self) -> bool:
        """Whether ``whole_numbers`` covers every batch that has numbers."""
        counts = self.whole_numbers
        return bool(counts and counts.n_counted + counts.n_uncounted == self.numbers.n_finite)

    def read_times(self, text: pd.Series[Any], form: str) -> Times:
        """Parse some of the column's text. If the century is unclear, `strptime` chooses it."""
        first_year = self.text.infer_first_year(form) or POSIX_FIRST_YEAR
        return read_times(text, self.zone, form, first_year)

    @cached_property
    def categories(self) -> CategoryCounts:
        """The number of rows per distinct value, with numbers converted to category names."""
        if self.has_all_whole_numbers:  # Unlike `number_counts`, these are not rounded to floats.
            return self.name_counts + self.whole_numbers
        if not self.number_counts:
            return self.name_counts
        named: Counter[str] = Counter()
        for number, n_rows in self.number_counts.items():
            named[category_name(number)] += n_rows
        return self.name_counts + CategoryCounts.of_mapping(named)


@dataclass(frozen=True, eq=False)
class TableSummary:
    """Column summaries and a random sample of a table. ``a + b`` summarizes the rows of both.

    - ``partitions``: the length of each partition.
    - ``n_rows``: the number of rows that are summarized, which excludes those of weight 0.
    - ``complete``: for each partition, the number of rows that have no missing value.
    - ``checksums``: the `RowHashes.checksum` of each partition whose folds are not random.
    - ``names``, ``types``, ``n_missing``: one entry for each column.
    - ``numeric``, ``non_numeric``: the statistics, which `columns` presents column by column.
    - ``ranks``: the random sort key of each sampled row. Every row of the table gets such a key,
      and the rows with the smallest keys form the sample.
    - ``sampled_rows``: if requested, the sampled rows in their original dtypes, with the target
      values as the index if there are any.
    """

    options: SummaryOptions
    partitions: tuple[int, ...]
    n_rows: int
    complete: tuple[int, ...]
    checksums: frozenset[tuple[int, int]]
    names: tuple[str, ...]
    types: NDArray[np.object_]
    n_missing: NDArray[np.int64]
    numeric: NumberSummary
    non_numeric: Mapping[str, NonNumericSummary]
    ranks: NDArray[np.uint64]
    sampled_rows: pd.DataFrame | None

    def __sizeof__(self) -> int:
        """Return the memory, by which Dask decides what to spill and how much to fetch."""
        samples = (self.ranks, self.sampled_rows)
        others = (self.names, self.types, self.n_missing, *samples)
        non_numeric_bytes = sum(column.nbytes for column in self.non_numeric.values())
        return self.numeric.nbytes + non_numeric_bytes + int(sum(map(sizeof, others)))

    def __add__(self, other: TableSummary) -> TableSummary:
        # The joint sample consists of the rows with the smallest ranks in either sample.
        ranks = np.concatenate([self.ranks, other.ranks])
        kept = draw_rows(ranks, len(self.names), self.options)
        positions = np.full(len(ranks), -1)
        positions[kept] = np.arange(len(kept))
        n_first = len(self.ranks)
        new_positions = _NewPositions(first=positions[:n_first], second=positions[n_first:])

        def merge(name: str) -> NonNumericSummary:
            return self._get_non_numeric(name).merge(other._get_non_numeric(name), new_positions)

        max_sizes = {
            name: sum(table._get_non_numeric(name).categories.nbytes for table in (self, other))
            for name in {**self.non_numeric, **other.non_numeric}
        }
        non_numeric = evict_rare_categories(merge, max_sizes, self.options)
        types = self.types.copy()
        for j in np.flatnonzero(types != other.types):
            types[j] = join_types(types[j], other.types[j])

        sampled_rows = None
        if self.sampled_rows is not None and other.sampled_rows is not None:
            sampled_rows = pd.concat([self.sampled_rows, other.sampled_rows]).iloc[kept]
        return replace(
            self,
            partitions=self.partitions + other.partitions,
            n_rows=self.n_rows + other.n_rows,
            complete=self.complete + other.complete,
            checksums=self.checksums | other.checksums,
            types=types,
            n_missing=self.n_missing + other.n_missing,
            numeric=self.numeric.merge(other.numeric, kept, self.options.count_limit),
            non_numeric=non_numeric,
            ranks=ranks[kept],
            sampled_rows=sampled_rows,
        )

    def _get_non_numeric(self, name: str) -> NonNumericSummary:
        return self.non_numeric.get(name, _ONLY_NUMBERS)

    @cached_property
    def _numeric_indices(self) -> dict[str, int]:
        return {self.names[j]: index for index, j in enumerate(self.numeric.columns.tolist())}

    @cached_property
    def columns(self) -> dict[str, ColumnSummary]:
        """The summary of each column, by name."""
        statistics = self.numeric.statistics.split()
        columns = {}
        for j, name in enumerate(self.names):
            numbers = _NO_ROWS
            has_unique_numbers = True
            number_counts: dict[float, int] = {}
            if name in self._numeric_indices:
                numeric_index = self._numeric_indices[name]
                numbers = statistics[numeric_index]
                has_unique_numbers = bool(self.numeric.is_id_like[numeric_index])
                # The numbers of a `counted` column are already among its categories.
                if name not in self.options.counted:
                    number_counts = self.numeric.get_counts(numeric_index)

            non_numeric = self._get_non_numeric(name)
            has_unique_names = non_numeric.categories.n_counted == len(non_numeric.categories)
            columns[name] = ColumnSummary(
                type=self.types[j],
                n_missing=int(self.n_missing[j]),
                numbers=numbers,
                times=non_numeric.times,
                zone=non_numeric.zone,
                is_id_like=has_unique_numbers and has_unique_names,
                is_categorical=non_numeric.is_categorical,
                text=non_numeric.text,
                name_counts=non_numeric.categories,
                number_counts=number_counts,
                nested=non_numeric.nested,
                evicted_words=non_numeric.evicted_words,
                whole_numbers=non_numeric.whole_numbers,
            )
        return columns

    def sampled(self, name: str, form: NumberFormat = ANY_FORM) -> NDArray[np.float64]:
        """Return a column's sampled values as numbers, with NaN for non-numeric values."""
        numbers = np.full(len(self.ranks), np.nan)
        if name in self._numeric_indices:
            numbers[:] = self.numeric.sample[self._numeric_indices[name]]
        rows, text = self._get_non_numeric(name).sampled_text
        if len(rows):
            numbers[rows] = read_floats(text.to_pandas(), form)
        return numbers

    def numbers(self, name: str, form: NumberFormat, n_padded: int = 0) -> ColumnStatistics:
        """Return a column's numeric statistics, including numbers stored as text in ``form``.

        If there is such text, only the count is exact, and the rest is estimated from the sample.
        `ANY_FORM` means that no format was found for the text, which is then ignored, unless
        ``n_padded`` rows with leading zeros, such as "01067", are to count as numbers too.
        """
        column = self.columns[name]
        n_in_text = n_padded
        if n_padded or form != ANY_FORM:
            n_in_text += parse_text.count_numeric_rows(column.text, form)
        if not n_in_text:
            return column.numbers
        sample = self.sampled(name, form)
        statistics = value_statistics(sample[np.isfinite(sample)])
        return statistics.with_weight(column.numbers.n_finite + n_in_text)

    def times(self, name: str, form: str) -> Calendar:
        """Return a column's datetime statistics, parsing any text as ``form`` or as ISO 8601."""
        column = self.columns[name]
        n_in_text = column.text.count_times(form)
        if not n_in_text:
            return column.times
        # The random sample may lack the earliest and the latest time, so we add them. Otherwise
        # some training rows would later be treated as outside the training data's date range.
        ends = column.text.ends.get(form, []) + column.text.ends.get(ISO, [])
        end_texts = pd.Series([text for _, text in ends])
        extremes = Calendar.of_times(column.read_times(end_texts, form))
        sampled = Calendar.of_times(self._read_sampled_times(name, form))
        # These three overlap, so only the range and the `parts` of their sum are valid.
        coverage = sampled + extremes + column.times
        # The mean and variance come from the sample, but the count and range from all rows.
        days = sampled.days.with_weight(column.times.days.n_finite + n_in_text)
        days = replace(days, minimum=coverage.days.minimum, maximum=coverage.days.maximum)
        return Calendar(days, coverage.parts)

    def sampled_days(self, name: str, form: str) -> NDArray[np.float64]:
        """Return a column's sampled values as days since 1970, with NaN for non-datetimes."""
        return as_days(self._read_sampled_times(name, form))

    def _read_sampled_times(self, name: str, form: str) -> Times:
        """Return a column's sampled times, whether stored as such or as text; all else is NaT."""
        non_numeric = self._get_non_numeric(name)
        times: Times = np.full(len(self.ranks), "NaT", "M8[us]")
        time_rows, values = non_numeric.sampled_times
        times[time_rows] = values.to_numpy(zero_copy_only=False)
        text_rows, text = non_numeric.sampled_text
        if len(text_rows):
            times[text_rows] = self.columns[name].read_times(text.to_pandas(), form)
        return times


def compute_count_limit(categories: CategoryCounts, options: SummaryOptions) -> int:
    """Return how many categories a column keeps if its value counts were requested."""
    if categories.target is None:
        return MAX_COUNTED_CATEGORIES
    # For target encoding, keep as many as fit in this column's share of the memory budget.
    n_fitting = categories.count_fitting(CATEGORY_BUDGET_BYTES / len(options.counted))
    return max(n_fitting, MAX_COUNTED_CATEGORIES)


def evict_rare_categories(
    make_column: Callable[[str], NonNumericSummary],
    max_sizes: Mapping[str, int],
    options: SummaryOptions,
) -> dict[str, NonNumericSummary]:
    """Return a table's columns, with their category counts cut down to their limits.

    The columns in ``options.counted`` each have their own limit. The others share one budget, and
    leave what they do not need to the larger ones. Only one column at a time is made whole.
    """
    columns = dict.fromkeys(max_sizes, _ONLY_NUMBERS)
    free_bytes: float = CATEGORY_BUDGET_BYTES
    n_sharing = sum(name not in options.counted for name in columns)
    for name in sorted(max_sizes, key=max_sizes.__getitem__):
        column = make_column(name)
        counts = column.categories
        if name in options.counted:
            column = _evict(column, name, compute_count_limit(counts, options), options)
        else:
            share_bytes = free_bytes / n_sharing
            free_bytes -= min(counts.nbytes, share_bytes)
            n_sharing -= 1
            if counts.nbytes > share_bytes:
                n_kept = max(counts.count_fitting(share_bytes), options.min_categories)
                column = _evict(column, name, n_kept, options)
        columns[name] = column
    _evict_words_and_numbers(columns)
    return columns


def _evict(
    column: NonNumericSummary, name: str, n_kept: int, options: SummaryOptions
) -> NonNumericSummary:
    """Keep a column's most frequent categories, and of the others only the words."""
    counts = column.categories
    words = column.evicted_words
    has_times = 2 * column.text.times.total() > column.text.n_known
    may_hold_text = name in options.possible_texts and not has_times
    holds_text = name in options.texts or (may_hold_text and have_several_words(counts.names))
    if holds_text and counts.target is not None:
        words += count_words(counts, np.flatnonzero(~counts.select_frequent(n_kept)))
    return replace(column, categories=counts.keep_frequent(n_kept), evicted_words=words)


def _evict_words_and_numbers(columns: dict[str, NonNumericSummary]) -> None:
    sizes = {
        name: column.evicted_words.nbytes + column.whole_numbers.nbytes
        for name, column in columns.items()
        if column.evicted_words or column.whole_numbers
    }
    share_bytes = compute_fair_share(sizes.values(), CATEGORY_BUDGET_BYTES // 2)

    def cut(counts: CategoryCounts) -> CategoryCounts:
        return counts.keep_frequent(max(counts.count_fitting(share_bytes), 1))

    for name, nbytes in sizes.items():
        if nbytes > share_bytes:
            column = columns[name]
            columns[name] = replace(
                column,
                evicted_words=cut(column.evicted_words),
                whole_numbers=cut(column.whole_numbers),
            )


def draw_rows(
    ranks: NDArray[np.uint64], n_columns: int, options: SummaryOptions
) -> NDArray[np.intp]:
    """Return the indices of the rows to sample; the wider the table, the fewer rows are kept."""
    return choose_rows(ranks, count_drawn_rows(n_columns) if options.needs_quantiles else 1)


def count_drawn_rows(n_columns: int) -> int:
    """Return the number of rows in the sample of a large table."""
    n_fitting = _SAMPLE_VALUES // max(n_columns, 1)
    return min(max(n_fitting, _MIN_SAMPLE_ROWS), _MAX_SAMPLE_ROWS)
