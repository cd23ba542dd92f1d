"""Mergeable statistics of a table's numeric columns, computed for many columns at once."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._math.matrix.statistics import ColumnStatistics, value_statistics
from dask_dml._utils.arrays import mark_run_starts
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

# A column with at most this many distinct numbers gets value counts, because they may be codes.
MAX_COUNTED_NUMBERS = 100
# Sorting a column is slow, so a subsample of about this many rows is checked first.
_PROBE_ROWS = 500
_MERGED_VALUES = 2**17  # of a sample at a time, so that no third copy of it is needed


class CountLimit(NamedTuple):
    """How many distinct numbers are counted in a column.

    A column with more keeps its most frequent ones if ``keeps_frequent``, and otherwise none.
    """

    n_values: int = MAX_COUNTED_NUMBERS
    keeps_frequent: bool = False


class NumberCounts(NamedTuple):
    """How often each finite value occurs in some columns, sorted by column and then by value."""

    columns: NDArray[np.intp]
    values: Array
    counts: NDArray[np.int64]

    def select(self, is_selected: NDArray[np.bool_]) -> NumberCounts:
        """Keep the columns of a mask."""
        return self.filter(is_selected[self.columns])

    def keep_frequent(self, n_values: int) -> NumberCounts:
        """Keep the most frequent values of each column. Ties go to the smaller value."""
        # The entries are grouped by column. This marks the first `n_values` slots of each group.
        is_leading = self.ranks < n_values
        if is_leading.all():
            return self
        # Sort each group by descending count, and keep the entries that land in a marked slot.
        by_column_and_frequency = np.lexsort((-self.counts, self.columns))
        is_kept = np.empty_like(is_leading)
        is_kept[by_column_and_frequency] = is_leading
        return self.filter(is_kept)

    @property
    def ranks(self) -> NDArray[np.intp]:
        """The position of each entry among those of its column."""
        sizes = np.bincount(self.columns)
        starts = np.cumsum(sizes) - sizes
        return np.arange(len(self.columns)) - np.repeat(starts, sizes)

    def filter(self, is_kept: NDArray[np.bool_]) -> NumberCounts:
        """Keep the entries that a mask selects."""
        return NumberCounts(self.columns[is_kept], self.values[is_kept], self.counts[is_kept])


@dataclass(frozen=True, eq=False)
class NumberSummary:
    """Statistics of p numeric columns.

    - ``columns``: their positions in the table, in increasing order.
    - ``is_id_like``: whether the values are integers that are unique within each partition.
    - ``is_counted``: whether a column has so few distinct values that ``counts`` lists them all.
      Its ``columns`` are indices below p.
    - ``sample``: the values in the sampled rows, of shape (p, n_sampled).
    """

    columns: NDArray[np.intp]
    statistics: ColumnStatistics
    is_id_like: NDArray[np.bool_]
    is_counted: NDArray[np.bool_]
    counts: NumberCounts
    sample: Array

    @classmethod
    def of_values(
        cls, columns: NDArray[np.intp], values: Array, sampled: NDArray[np.intp], limit: CountLimit
    ) -> NumberSummary:
        """Summarize values of shape (p, n_rows); ``sampled`` lists the rows of the sample."""
        statistics = value_statistics(values)

        # Both properties, few distinct values and only distinct integers, can be disproved on a
        # subsample. Only the columns that pass, or need counts anyway, are sorted in full.
        stride = max(values.shape[1] // _PROBE_ROWS, 1)
        is_counted, is_id_like = _classify(np.sort(values[:, ::stride]), limit)
        candidates = np.flatnonzero(is_counted | is_id_like | limit.keeps_frequent)
        ordered = np.sort(values[candidates])
        is_counted[candidates], is_id_like[candidates] = _classify(ordered, limit)

        # With `keeps_frequent`, even a column that has too many values gets some counts.
        is_listed = is_counted | limit.keeps_frequent
        # Every listed column is a candidate, and so has a row in `ordered`.
        counts = _count_runs(np.flatnonzero(is_listed), ordered[is_listed[candidates]])
        return cls(
            columns=columns,
            statistics=statistics,
            is_id_like=is_id_like,
            is_counted=is_counted,
            counts=counts.keep_frequent(limit.n_values),
            sample=values.take(sampled, axis=1),
        )

    @classmethod
    def side_by_side(cls, parts: Sequence[NumberSummary]) -> NumberSummary:
        """Join the summaries of consecutive columns of the same rows."""
        starts = np.cumsum([0, *(len(part.columns) for part in parts[:-1])])
        counts = [
            part.counts._replace(columns=part.counts.columns + start)
            for part, start in zip(parts, starts, strict=True)
        ]
        return cls(
            columns=np.concatenate([part.columns for part in parts]),
            statistics=ColumnStatistics.concatenate([part.statistics for part in parts]),
            is_id_like=np.concatenate([part.is_id_like for part in parts]),
            is_counted=np.concatenate([part.is_counted for part in parts]),
            counts=_concatenate(counts),
            sample=np.concatenate([part.sample for part in parts]),
        )

    @property
    def magnitudes(self) -> Array:
        """The largest absolute value of each column."""
        return np.asarray(np.maximum(self.statistics.maximum, -self.statistics.minimum))

    @property
    def nbytes(self) -> int:
        parts = (self.columns, self.statistics, self.is_id_like, self.is_counted, self.sample)
        return sum(part.nbytes for part in (*parts, *self.counts))

    def merge(
        self, other: NumberSummary, kept_rows: NDArray[np.intp], limit: CountLimit
    ) -> NumberSummary:
        """Combine the summaries of two sets of rows.

        ``kept_rows`` chooses the new sample: sorted indices into the sampled rows of ``self``,
        followed by those of ``other``.
        """
        columns = np.union1d(self.columns, other.columns)
        first = self._widen(columns)
        second = other._widen(columns)
        counts = add_counts(_concatenate([first.counts, second.counts]))
        has_few = np.bincount(counts.columns, minlength=len(columns)) <= limit.n_values
        is_counted = first.is_counted & second.is_counted & has_few
        # Columns with too many values lose their counts, unless the most frequent are wanted.
        keeps_counts = is_counted | limit.keeps_frequent
        return NumberSummary(
            columns=columns,
            statistics=first.statistics + second.statistics,
            is_id_like=first.is_id_like & second.is_id_like,
            is_counted=is_counted,
            counts=counts.select(keeps_counts).keep_frequent(limit.n_values),
            sample=_merge_samples(first.sample, second.sample, kept_rows),
        )

    def _widen(self, all_columns: NDArray[np.intp]) -> NumberSummary:
        """Extend the summary to ``all_columns``, with empty entries for those that it lacks.

        Such columns are numeric only in other partitions.
        """
        if len(all_columns) == len(self.columns):
            return self
        new_indices = np.searchsorted(all_columns, self.columns)
        old_indices = np.full(len(all_columns), -1)  # -1 selects the empty entry, appended below.
        old_indices[new_indices] = np.arange(len(new_indices))
        no_values = value_statistics(np.empty((1, 0)))
        return NumberSummary(
            columns=all_columns,
            statistics=ColumnStatistics.concatenate([self.statistics, no_values]).take(old_indices),
            is_id_like=np.append(self.is_id_like, True)[old_indices],
            is_counted=np.append(self.is_counted, True)[old_indices],
            counts=self.counts._replace(columns=new_indices[self.counts.columns]),
            sample=np.vstack([self.sample, np.full(self.sample.shape[1], np.nan)])[old_indices],
        )

    def get_counts(self, index: int) -> dict[float, int]:
        """Return the value counts of a column, which are incomplete unless it `is_counted`.

        ``index`` is the column's position among the numeric columns, not in the table.
        """
        start, stop = self.counts.columns.searchsorted([index, index + 1])
        values = self.counts.values[start:stop].tolist()
        counts = self.counts.counts[start:stop].tolist()
        return dict(zip(values, counts, strict=True))


def _merge_samples(first: Array, second: Array, kept_rows: NDArray[np.intp]) -> Array:
    """Return ``hstack([first, second])[:, kept_rows]`` for sorted indices, without the stack."""
    n_first = first.shape[1]
    n_kept_first = np.searchsorted(kept_rows, n_first)
    sample = np.empty((len(first), len(kept_rows)))
    first_rows = kept_rows[:n_kept_first]
    second_rows = kept_rows[n_kept_first:] - n_first
    for tile in batch_slices(len(sample), max(_MERGED_VALUES // max(len(kept_rows), 1), 1)):
        sample[tile, :n_kept_first] = first[tile].take(first_rows, axis=1)
        sample[tile, n_kept_first:] = second[tile].take(second_rows, axis=1)
    return sample


def _classify(ordered: Array, limit: CountLimit) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
    """Return which columns have few distinct values, and which hold only distinct integers.

    ``ordered`` has a sorted row for each column.
    """
    is_finite = np.isfinite(ordered)
    n_finite = is_finite.sum(axis=1)
    n_repeated = ((ordered[:, 1:] == ordered[:, :-1]) & is_finite[:, 1:]).sum(axis=1)
    has_fractions = (np.floor(ordered) < ordered).any(axis=1)
    is_counted = n_finite - n_repeated <= limit.n_values
    is_id_like = (n_repeated == 0) & ~has_fractions
    return is_counted, is_id_like


def _count_runs(columns: NDArray[np.intp], ordered: Array) -> NumberCounts:
    """Count how often each finite value occurs in each column.

    Row i of ``ordered`` has the sorted values of column ``columns[i]``, so equal values form runs.
    """
    is_start = np.ones(ordered.shape, bool)
    # NaNs are sorted last, and form a single run although they compare as unequal.
    is_start[:, 1:] = (ordered[:, 1:] != ordered[:, :-1]) & ~np.isnan(ordered[:, :-1])
    starts = np.flatnonzero(is_start)
    values = ordered.ravel()[starts] + 0.0  # Adding zero turns -0.0 into 0.0.
    counts = np.diff(starts, append=ordered.size)
    values_per_column = max(ordered.shape[1], 1)
    run_columns = columns[starts // values_per_column]
    return NumberCounts(run_columns, values, counts).filter(np.isfinite(values))


def _concatenate(parts: Sequence[NumberCounts]) -> NumberCounts:
    return NumberCounts(
        columns=np.concatenate([part.columns for part in parts]),
        values=np.concatenate([part.values for part in parts]),
        counts=np.concatenate([part.counts for part in parts]),
    )


def add_counts(entries: NumberCounts) -> NumberCounts:
    """Sort the entries, and add up those for the same column and value."""
    # Complex numbers sort like pairs. Unlike `lexsort`, this merges sorted runs in linear time.
    order = np.argsort(entries.columns + 1j * entries.values, kind="stable")
    columns = entries.columns[order]
    values = entries.values[order]
    starts = np.flatnonzero(mark_run_starts(columns) | mark_run_starts(values))
    counts = np.add.reduceat(entries.counts[order], starts)
    return NumberCounts(columns[starts], values[starts], counts)
