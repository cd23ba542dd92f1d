"""The pass over a table's partitions that computes its `TableSummary`.

Summarizing and merging have a fixed cost for each column. Small partitions therefore travel up the
reduction as they are, until they make a *batch* that is worth that cost.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from operator import length_hint
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
import pandas as pd
import pyarrow as pa
from dask.delayed import Delayed, delayed
from dask.sizeof import sizeof
from numpy.typing import NDArray
from pandas.api.types import union_categoricals
from pyarrow import compute

from dask_dml._data.collections.compute import add_in_tree, compute_tasks, snapshot_function
from dask_dml._data.collections.conversion import call_on_partitions
from dask_dml._data.collections.dask_frames import is_dask_frame
from dask_dml._data.encoding import target_sums
from dask_dml._data.encoding.category_counts import CategoryCounts
from dask_dml._data.encoding.folds import AtRandom, Folds
from dask_dml._data.encoding.frame_reader import FrameReader
from dask_dml._data.encoding.number_summary import NumberSummary
from dask_dml._data.encoding.summaries import (
    FEW_NUMBERS,
    Calendar,
    NonNumericSummary,
    SampledCells,
    SummaryOptions,
    TableSummary,
    draw_rows,
    evict_rare_categories,
)
from dask_dml._data.encoding.target_sums import TargetSums, join_targets
from dask_dml._data.values import parse_text
from dask_dml._data.values.dates import name_zone
from dask_dml._data.values.dtypes import CATEGORY, INEXACT_INTEGER, NUMBER, TIME, type_of
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.nested import NESTED, NestedSummary, is_nested
from dask_dml._data.values.plain_values import plain_column
from dask_dml._data.values.targets import read_weights
from dask_dml._data.values.texts import take_texts
from dask_dml._data.values.times import read_times
from dask_dml._math.matrix.sampling import rank_rows
from dask_dml._utils.arrays import locate_largest, take_optional
from dask_dml._utils.batches import consecutive_slices
from dask_dml._utils.compat.pandas import column_arrays
from dask_dml._utils.objects import join_reprs
from dask_dml._utils.resources import release_arrow_memory
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import dask.dataframe as dd

# ``summarize(partition, number, y=...)`` returns a summary that can be added to the next one.
# The sum has a method ``finish``.
Summarizer: TypeAlias = Callable[..., Any]

_BATCH_BYTES = 2**23
_CELL_BYTES = 8
# A partition without a usable index gets a range of this many row ids.
_IDS_PER_PARTITION = 2**40
# Among so many distinct words or ids, this fraction of the rows may look like numbers or dates by
# chance, as "12dec345" does. Only the most frequent of those are tested, since they may be "NA".
_MANY_WORDS = 1_000
_CHANCE_FRACTION = 0.125
_TESTED_AMONG_WORDS = 20
_DEFAULT_OPTIONS = SummaryOptions()


def summarize_table(
    table: Any,
    options: SummaryOptions = _DEFAULT_OPTIONS,
    y: Any = None,
    is_local: bool = False,
    sample_weight: Any = None,
) -> TableSummary:
    """Summarize a pandas DataFrame, or a Dask DataFrame partition by partition.

    If ``is_local`` is set, the partitions are computed by threads in this process.
    """
    if not is_dask_frame(table):
        return summarize_partition(
            table, options=options, y=y, sample_weight=sample_weight
        ).finish()
    summarize = partial(summarize_partition, options=options, columns=table.columns)
    summary: TableSummary = sum_partitions(summarize, table, y, is_local, sample_weight)
    return summary


def sum_partitions(
    summarize: Summarizer,
    frame: dd.DataFrame,
    y: Any = None,
    is_local: bool = False,
    sample_weight: Any = None,
) -> Any:
    """Call ``summarize(partition, index, y=...)`` on every partition, and `finish` their sum."""
    summarize = snapshot_function(summarize)
    return sum_summaries(call_on_partitions(summarize, frame, y, sample_weight), is_local)


def sum_summaries(summaries: list[Delayed], is_local: bool = False) -> Any:
    """Compute the summaries of a table's parts, and `finish` their sum."""
    # A worker holds all inputs of a task at once, and a summary can take tens of MB.
    total = add_in_tree(summaries, additions_per_task=1)
    return compute_tasks([delayed(finish, pure=False)(total)], is_local)[0]


def finish(total: Any) -> object:
    """Do the work that a sum of summaries has put off."""
    return total.finish()


def drop_incomplete(part: pd.DataFrame) -> pd.DataFrame:
    """Drop the rows that have a missing value, by the same rule as `TableSummary.complete`."""
    columns = [plain_column(part[name]) for name in part.columns]
    return part[np.all([column.notna() for column in columns], axis=0)]


def has_text_columns(frame: pd.DataFrame) -> bool:
    """Whether the dtype of any column can hold text or categories."""
    return any(map(_may_hold_text, frame.dtypes))


def _may_hold_text(dtype: Any) -> bool:
    return dtype.kind not in "biufmM"


# -- batches --------------------------------------------------------------------------------------


class _WaitingPartition(NamedTuple):
    frame: pd.DataFrame
    number: int
    length: int  # including the rows of weight 0, which `frame` lacks
    weight: Array | None
    y: NDArray[Any] | None
    groups: NDArray[np.int64] | None
    dtypes: list[Any]
    nbytes: int


@dataclass(frozen=True, eq=False)
class PartialSummary:
    """The summary of some partitions, and the small ones after them that wait for a batch."""

    options: SummaryOptions
    done: TableSummary | None
    waiting: tuple[_WaitingPartition, ...] = ()

    def __sizeof__(self) -> int:
        return int(sizeof(self.done)) + sum(part.nbytes for part in self.waiting)

    def __add__(self, other: PartialSummary) -> PartialSummary:
        # Summaries are added in row order. So if `other` already has one, our waiting partitions
        # must be summarized now.
        if other.done is not None:
            release_arrow_memory()
            return replace(other, done=self.finish() + other.done)
        return replace(self, waiting=self.waiting + other.waiting).flush_if_full()

    def flush_if_full(self) -> PartialSummary:
        """Summarize the waiting partitions if they make a batch."""
        if sum(part.nbytes for part in self.waiting) < _BATCH_BYTES:
            return self
        return PartialSummary(self.options, self.finish())

    def finish(self) -> TableSummary:
        """Return the summary of all the partitions."""
        total = self.done
        # Consecutive partitions with the same column types are summarized as one frame.
        for _, batch in groupby(self.waiting, self._describe_types):
            release_arrow_memory()
            summary = _summarize_batch(list(batch), self.options)
            total = summary if total is None else total + summary
        assert total is not None
        return total

    def _describe_types(self, part: _WaitingPartition) -> list[object]:
        """Return a key that is equal for partitions which `_concatenate` can join without loss."""
        types = list(part.dtypes)
        for j, dtype in enumerate(part.dtypes):
            if type(dtype) is pd.CategoricalDtype:
                types[j] = f"categories of {dtype.categories.dtype}"
            elif type(dtype) is np.dtypes.ObjectDType:
                types[j] = f"objects of {type_of(part.frame.iloc[:, j])}"
            elif type(dtype) is np.dtypes.Int64DType and not self.options.counted:
                # Match the partitions in which a missing value has made this column float. With
                # `counted` columns we do not, since floats would round long integers.
                types[j] = np.dtype(np.float64)
        # Comparing the classes first keeps NumPy from reading a string as the name of a dtype.
        return [(type(dtype), dtype) for dtype in types]


def summarize_partition(
    frame: pd.DataFrame,
    number: int = 0,
    *,
    options: SummaryOptions = _DEFAULT_OPTIONS,
    columns: pd.Index[Any] | None = None,
    y: NDArray[Any] | None = None,
    sample_weight: NDArray[Any] | None = None,
) -> PartialSummary:
    """Start the summary of ``frame``, which is partition ``number`` of a table.

    - ``columns``: the columns to summarize, in order. The default is all columns.
    - ``y``: the target. If it is given, categories get target sums.
    - ``sample_weight``: weights the target sums. Rows of weight 0 are left out altogether.
    """
    whole = frame
    if columns is not None and not frame.columns.equals(columns):
        if absent := [name for name in columns if name not in frame.columns]:
            raise DataError(f"partition {number} lacks the columns {join_reprs(absent)}")
        frame = frame[columns]
    length = len(frame)
    if y is not None:
        target_sums.check_length(length, y, "y", number)
    weight = None
    rows: slice | NDArray[np.intp] = slice(None)
    if sample_weight is not None:
        target_sums.check_length(length, sample_weight, "sample_weight", number)
        weight = read_weights(sample_weight, number)
        rows = slice(None) if weight.all() else np.flatnonzero(weight)
        frame = frame.iloc[rows]
        weight = weight[rows]
    groups = None
    if y is not None and isinstance(options.folds, AtRandom) and frame.shape != whole.shape:
        # Random groups depend on the whole partition, which the batch will not have.
        groups = target_sums.group_rows(whole, y, number)[rows]
    y = take_optional(y, rows)
    dtypes = frame.dtypes.tolist()
    nbytes = _estimate_nbytes(frame, dtypes)
    # A small partition waits, to be summarized in one batch with its neighbors.
    part = _WaitingPartition(
        frame, number, length, weight=weight, y=y, groups=groups, dtypes=dtypes, nbytes=nbytes
    )
    return PartialSummary(options, done=None, waiting=(part,)).flush_if_full()


def _estimate_nbytes(frame: pd.DataFrame, dtypes: Sequence[Any]) -> int:
    """Estimate a frame's size from its values alone, so that batches are the same in every run.

    The text is not measured if the cells alone fill a batch.
    """
    # The index counts as one more column.
    nbytes = _CELL_BYTES * (frame.size + len(frame.index))
    if nbytes >= _BATCH_BYTES or not any(map(_may_hold_text, dtypes)):
        return nbytes
    # Arrow strings are collected, and measured in a single call at the end.
    text_chunks = []
    for array in column_arrays(frame):
        values: Any = array
        if type(array) is pd.Categorical:
            values = array.categories.array
            nbytes += _CELL_BYTES * len(values)
        if isinstance(values, pd.arrays.ArrowStringArray):
            text_chunks += values.__arrow_array__().chunks
        elif isinstance(values, pd.arrays.ArrowExtensionArray):
            nbytes += values.dropna().__arrow_array__().combine_chunks().nbytes
        elif is_nested(values):
            nbytes += _CELL_BYTES * sum(map(length_hint, values))
        elif _may_hold_text(values.dtype):
            nbytes += sum(map(len, map(str, values))) + len(values) * sys.getsizeof("")
    lengths = compute.binary_length(pa.chunked_array(text_chunks, pa.large_string()))
    return nbytes + int(compute.sum(lengths, min_count=0).as_py())


def _concatenate(batch: Sequence[_WaitingPartition]) -> pd.DataFrame:
    """Concatenate the partitions of a batch.

    A column's dtypes can differ in only two ways: categoricals with different categories, which are
    united, and integers next to floats, which become floats.
    """
    if len(batch) == 1:
        return batch[0].frame
    joined = pd.concat([part.frame for part in batch], ignore_index=True)
    dtypes_by_column = zip(*(part.dtypes for part in batch), strict=True)
    for j, dtypes in enumerate(dtypes_by_column):
        are_all_equal = dtypes.count(dtypes[0]) == len(dtypes)
        if are_all_equal:
            continue
        columns = [part.frame.iloc[:, j] for part in batch]
        if isinstance(dtypes[0], pd.CategoricalDtype):
            joined.isetitem(j, union_categoricals(columns, ignore_order=True))
        else:
            joined.isetitem(j, np.concatenate(list(map(read_floats, columns))))
    return joined


def _number_rows(index: pd.Index[Any], partition: int) -> NDArray[np.int64]:
    """Assign an id to each row of a partition, matching its position in the table if possible.

    The ids are the index values, provided that they are increasing integers and do not restart at
    0 in a later partition. Otherwise the ids come from a range that is reserved for this partition.
    """
    if index.dtype.kind in "iu" and index.is_monotonic_increasing and index.is_unique:
        numbers: NDArray[np.int64] = index.to_numpy(np.int64)
        restarts = partition > 0 and len(numbers) > 0 and numbers[0] <= 0
        if not restarts:
            return numbers
    return partition * _IDS_PER_PARTITION + np.arange(len(index))


# -- the summary of a batch -----------------------------------------------------------------------


def _summarize_batch(batch: Sequence[_WaitingPartition], options: SummaryOptions) -> TableSummary:
    """Summarize consecutive partitions as one frame."""
    frame = _concatenate(batch)
    reader = FrameReader(frame)
    names = reader.names
    lengths = tuple(len(part.frame) for part in batch)
    partition_slices = consecutive_slices(lengths)
    # Each row gets a pseudo-random rank from its id, which decides whether it is sampled.
    ranks = rank_rows(
        np.concatenate([_number_rows(part.frame.index, part.number) for part in batch])
    )
    sample_indices = draw_rows(ranks, len(names), options)

    # The target.
    row_sums = None
    checksums = frozenset[tuple[int, int]]()
    sampled_rows = frame.iloc[sample_indices] if options.samples_rows else None
    y_parts = [part.y for part in batch if part.y is not None]
    if y_parts:
        y = join_targets(y_parts)
        groups, checksums = _assign_groups(batch, reader, partition_slices, options.folds)
        weights = [part.weight for part in batch if part.weight is not None]
        weight = np.concatenate(weights) if weights else None
        row_sums = TargetSums.of_rows(y, groups % options.n_groups, options.max_classes, weight)
        if sampled_rows is not None:
            sampled_rows = sampled_rows.set_axis(y[sample_indices])  # The target is the index.

    # The numeric columns, many at a time.
    n_missing = np.zeros(len(names), np.int64)
    is_complete = np.ones(len(frame), bool)
    tiles = []
    possible_ids: set[int] = set()
    for columns, values in reader.read_numbers():
        tiles.append(NumberSummary.of_values(columns, values, sample_indices, options.count_limit))
        n_missing[columns] = tiles[-1].statistics.missing
        if n_missing[columns].any():
            is_complete &= ~np.isnan(values).any(axis=0)
        if options.possible_ids and row_sums is not None:
            whole = columns[_may_be_ids(values, tiles[-1])].tolist()
            possible_ids.update(j for j in whole if names[j] in options.possible_ids)
        for j in columns[tiles[-1].magnitudes >= INEXACT_INTEGER].tolist():
            is_exact = reader.read_series(j).dtype.kind in "iuO"
            if is_exact and names[j] not in options.counted:
                possible_ids.add(j)

    # The other columns, and those whose numbers are counted by name.
    non_numeric = {}
    for j, (name, kind) in enumerate(zip(names, reader.kinds, strict=True)):
        is_counted = name in options.counted
        if kind == NUMBER and not is_counted:
            continue
        is_missing = np.asarray(reader.read_series(j).array.isna())
        n_missing[j] = np.count_nonzero(is_missing)
        is_complete &= ~is_missing
        non_numeric[name] = _summarize_formats(reader, j, sample_indices, options)
        if kind == CATEGORY or is_counted:
            counts = CategoryCounts.of_rows(reader.read_categories(j), row_sums)
            non_numeric[name] = replace(non_numeric[name], categories=counts)
            reader.release(j)
    for j in sorted(possible_ids):
        counts = CategoryCounts.of_rows(reader.read_categories(j), row_sums)
        non_numeric[names[j]] = NonNumericSummary(whole_numbers=counts)
        reader.release(j)
    sizes = {name: column.categories.nbytes for name, column in non_numeric.items()}
    non_numeric = evict_rare_categories(non_numeric.pop, sizes, options)

    is_column_empty = n_missing == len(frame)
    return TableSummary(
        options=options,
        partitions=tuple(part.length for part in batch),
        n_rows=len(frame),
        complete=tuple(int(np.count_nonzero(is_complete[rows])) for rows in partition_slices),
        checksums=checksums,
        names=names,
        types=np.where(is_column_empty, "", reader.types),
        n_missing=n_missing,
        numeric=NumberSummary.side_by_side(tiles),
        non_numeric=non_numeric,
        ranks=ranks[sample_indices],
        sampled_rows=sampled_rows,
    )


def _may_be_ids(values: Array, summary: NumberSummary) -> NDArray[np.bool_]:
    """Tell which columns have only whole numbers, apart from flags and other small codes."""
    is_candidate: NDArray[np.bool_] = summary.magnitudes >= FEW_NUMBERS
    large = values[is_candidate]
    is_candidate[is_candidate] = ~np.any(np.floor(large) < large, axis=1)
    return is_candidate


def _assign_groups(
    batch: Sequence[_WaitingPartition],
    reader: FrameReader,
    partitions: Sequence[slice],
    folds: Folds,
) -> tuple[NDArray[np.int64], frozenset[tuple[int, int]]]:
    """Return each row's group for cross fitting, and the checksums of `TableSummary`."""
    hashes = reader.hash_rows()
    if isinstance(folds, AtRandom):
        groups = [
            target_sums.group_hashed_rows(hashes.of_values[rows], part.y, part.number)
            if part.groups is None
            else part.groups
            for part, rows in zip(batch, partitions, strict=True)
        ]
        return np.concatenate(groups), frozenset()
    checksums = frozenset(hashes.checksum(rows) for rows in partitions)
    return folds.assign(reader, hashes.of_values), checksums


def _summarize_formats(
    reader: FrameReader, j: int, sample_indices: NDArray[np.intp], options: SummaryOptions
) -> NonNumericSummary:
    """Summarize the times or text of column ``j``, without counting its categories."""
    column = reader.read_series(j)
    if isinstance(column.dtype, pd.CategoricalDtype) and reader.names[j] not in options.parsed:
        return NonNumericSummary(is_categorical=True)
    if reader.kinds[j] == CATEGORY:
        return _summarize_text(reader.read_categories(j), sample_indices)
    if reader.kinds[j] == NESTED and column.notna().any():
        return NonNumericSummary(nested=NestedSummary.of(column.dropna()))
    if reader.kinds[j] == TIME and column.notna().any():
        return _summarize_times(column, sample_indices)
    return NonNumericSummary()


def _summarize_times(column: pd.Series[Any], sample_indices: NDArray[np.intp]) -> NonNumericSummary:
    """Summarize a datetime column. Objects may each have their own zone, so they go to UTC."""
    dtype_zone = getattr(column.dtype, "tz", None)
    zone = None if dtype_zone is None else name_zone(dtype_zone)
    if column.dtype == object and any(getattr(value, "tzinfo", None) for value in column):
        zone = "UTC"
    times = read_times(column, zone)
    cells = SampledCells(np.arange(len(sample_indices)), pa.array(times[sample_indices]))
    return NonNumericSummary(times=Calendar.of_times(times), sampled_times=cells, zone=zone)


def _summarize_text(
    categories: FactorizedColumn, sample_indices: NDArray[np.intp]
) -> NonNumericSummary:
    """Count the formats of a text column, and sample what may be numbers or times."""
    distinct_texts = categories.names
    counts = categories.counts
    may_parse = parse_text.may_parse(distinct_texts)
    if not may_parse.any():
        return NonNumericSummary(text=parse_text.TextSummary(n_uncounted=int(counts.sum())))
    candidates = np.flatnonzero(may_parse)
    has_many_words = len(counts) - len(candidates) >= _MANY_WORDS
    if has_many_words and counts[candidates].sum() < _CHANCE_FRACTION * counts.sum():
        candidates = np.sort(candidates[locate_largest(counts[candidates], _TESTED_AMONG_WORDS)])
    formats = parse_text.summarize_text(take_texts(distinct_texts, candidates), counts[candidates])
    formats.n_uncounted += int(counts.sum() - counts[candidates].sum())
    sampled_codes = categories.codes[sample_indices]
    # A missing value has the code -1, which selects the appended False.
    rows = np.flatnonzero(np.append(may_parse, False).take(sampled_codes))
    cells = SampledCells(rows, take_texts(distinct_texts, sampled_codes[rows].astype(np.intp)))
    return NonNumericSummary(text=formats, sampled_text=cells)
