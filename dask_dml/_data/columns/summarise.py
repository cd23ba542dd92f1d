"""The pass over a table's partitions that computes its `TableSummary`.

Summarising and merging have a fixed cost for each column. Small partitions therefore travel up the
reduction as they are, until they make a *batch* that is worth that cost.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
import pandas as pd
import pyarrow as pa
from dask.delayed import delayed
from dask.sizeof import sizeof
from numpy.typing import NDArray
from pandas.api.types import union_categoricals
from pyarrow import compute

from dask_dml._compat.pandas import column_arrays
from dask_dml._data.columns import parse_text, target_sums
from dask_dml._data.columns.category_counts import CategoryCounts
from dask_dml._data.columns.category_keys import Keys, hash_names
from dask_dml._data.columns.number_summary import NumberSummary
from dask_dml._data.columns.summaries import (
    Calendar,
    NonNumericSummary,
    SampledCells,
    SummaryOptions,
    TableSummary,
    draw_rows,
    evict_rare_categories,
)
from dask_dml._data.columns.target_sums import TargetSums
from dask_dml._data.compute import add_in_tree, run
from dask_dml._data.conversion import pair_partitions
from dask_dml._data.dask_frames import is_dask_frame
from dask_dml._data.dtypes import (
    CATEGORY,
    NUMBER,
    R_MISSING_INTEGER,
    TIME,
    kind_of,
    plain_column,
    read_categories,
    read_floats,
    read_times,
    type_of,
)
from dask_dml._matrix.sampling import rank_rows
from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

_BATCH_BYTES = 2**24
# Numeric columns are summarised in tiles of about this many values, which stay in the CPU cache.
_TILE_VALUES = 2**17
_DEFAULT_OPTIONS = SummaryOptions()


def summarise_table(
    table: Any, options: SummaryOptions = _DEFAULT_OPTIONS, y: Any = None, is_local: bool = False
) -> TableSummary:
    """Summarise a pandas DataFrame, or a Dask DataFrame partition by partition.

    If ``is_local`` is set, the partitions are computed by threads in this process.
    """
    if not is_dask_frame(table):
        return summarise_partition(table, options=options, y=y).finish()
    summarise = partial(summarise_partition, options=options, columns=table.columns)
    summary: TableSummary = sum_partitions(summarise, table, y, is_local)
    return summary


def sum_partitions(summarise: Any, frame: Any, y: Any = None, is_local: bool = False) -> Any:
    """Call ``summarise(partition, index, y=...)`` on every partition, and `finish` their sum."""
    task = delayed(_summarise_partition, pure=False)
    pairs = enumerate(pair_partitions(frame, y))
    total = add_in_tree([task(summarise, part, i, y_part) for i, (part, y_part) in pairs])
    return run([delayed(finish, pure=False)(total)], is_local)[0]


def _summarise_partition(summarise: Any, part: Any, number: int, y: Any) -> Any:
    return summarise(part, number, y=y)


@runtime_checkable
class _Unfinished(Protocol):
    def finish(self) -> object: ...


def finish(total: object) -> object:
    """Do the work that a sum of summaries has put off, if any."""
    return total.finish() if isinstance(total, _Unfinished) else total


def release_unused_memory() -> None:
    """Release the memory that PyArrow's pool retains after reading earlier Parquet partitions.

    Otherwise Dask pauses or kills workers that have little memory.
    """
    pa.default_memory_pool().release_unused()


def drop_incomplete(part: pd.DataFrame) -> pd.DataFrame:
    """Drop the rows that have a missing value, by the same rule as `TableSummary.complete`."""
    columns = [plain_column(part[name]) for name in part.columns]
    return part[np.all([column.notna() for column in columns], axis=0)]


def select_text(frame: pd.DataFrame) -> pd.DataFrame:
    """Select the columns whose dtype can hold text or categories."""
    return frame.iloc[:, [j for j, dtype in enumerate(frame.dtypes) if _may_hold_text(dtype)]]


def _may_hold_text(dtype: Any) -> bool:
    return dtype.kind not in "biufmM"


# -- batches --------------------------------------------------------------------------------------


class _Partition(NamedTuple):
    frame: pd.DataFrame
    number: int
    y: NDArray[Any] | None
    groups: NDArray[np.int64] | None
    dtypes: list[Any]
    nbytes: int


@dataclass(frozen=True, eq=False)
class PartialSummary:
    """The summary of some partitions, and the small ones after them that wait for a batch."""

    options: SummaryOptions
    done: TableSummary | None
    waiting: tuple[_Partition, ...] = ()

    def __sizeof__(self) -> int:
        return int(sizeof(self.done)) + sum(part.nbytes for part in self.waiting)

    def __add__(self, other: PartialSummary) -> PartialSummary:
        if other.done is not None:
            return replace(other, done=self.finish() + other.done)
        waiting = self.waiting + other.waiting
        total = replace(self, waiting=waiting)
        if sum(part.nbytes for part in waiting) < _BATCH_BYTES:
            return total
        return PartialSummary(self.options, total.finish())

    def finish(self) -> TableSummary:
        """Return the summary of all the partitions."""
        total = self.done
        for _, batch in groupby(self.waiting, self._describe_types):
            release_unused_memory()
            summary = _summarise_batch([*batch], self.options)
            total = summary if total is None else total + summary
        assert total is not None
        return total

    def _describe_types(self, part: _Partition) -> list[object]:
        """Return a key that is equal for partitions which `_concatenate` can join without loss."""
        types = [*part.dtypes]
        for j, dtype in enumerate(part.dtypes):
            if type(dtype) is pd.CategoricalDtype:
                types[j] = f"categories of {dtype.categories.dtype}"
            elif type(dtype) is np.dtypes.ObjectDType:
                types[j] = f"objects of {type_of(part.frame.iloc[:, j])}"
            elif type(dtype) is np.dtypes.Int64DType and not self.options.counted:
                types[j] = np.dtype(np.float64)  # as in the files where a value is missing
        return [*zip(map(type, types), types, strict=True)]


def summarise_partition(
    frame: pd.DataFrame,
    number: int = 0,
    *,
    options: SummaryOptions = _DEFAULT_OPTIONS,
    columns: pd.Index[Any] | None = None,
    y: NDArray[Any] | None = None,
    groups: NDArray[np.int64] | None = None,
) -> PartialSummary:
    """Start the summary of ``frame``, which is partition ``number`` of a table.

    - ``columns``: the columns to summarise, in order. The default is all columns.
    - ``y``: the target. If it is given, categories get target sums.
    - ``groups``: each row's group for cross fitting. The default is the result of `group_rows` for
      the columns of `select_text`.
    """
    if columns is not None and not frame.columns.equals(columns):
        if absent := [name for name in columns if name not in frame.columns]:
            raise DataError(f"partition {number} lacks the columns {', '.join(map(repr, absent))}")
        frame = frame[columns]
    if y is not None:
        target_sums.check_target_length(len(frame), y, number)
    dtypes = frame.dtypes.tolist()
    part = _Partition(frame, number, y, groups, dtypes, _estimate_nbytes(frame, dtypes))
    return PartialSummary(options, None) + PartialSummary(options, None, (part,))


def _estimate_nbytes(frame: pd.DataFrame, dtypes: Sequence[Any]) -> int:
    """Estimate a frame's size from its values alone, so that batches are the same in every run."""
    nbytes = 8 * (frame.size + len(frame))
    if nbytes >= _BATCH_BYTES or not any(map(_may_hold_text, dtypes)):
        return nbytes
    text = []
    for array in column_arrays(frame):
        values: Any = array.categories.array if type(array) is pd.Categorical else array
        if values is not array:
            nbytes += 8 * len(values)
        if isinstance(values, pd.arrays.ArrowStringArray):
            text += values.__arrow_array__().chunks
        elif isinstance(values, pd.arrays.ArrowExtensionArray):
            nbytes += values.dropna().__arrow_array__().combine_chunks().nbytes
        elif _may_hold_text(values.dtype):
            nbytes += sum(map(len, map(str, values))) + len(values) * sys.getsizeof("")
    lengths = compute.binary_length(pa.chunked_array(text, pa.large_string()))
    return nbytes + int(compute.sum(lengths, min_count=0).as_py())


def _concatenate(batch: Sequence[_Partition]) -> pd.DataFrame:
    if len(batch) == 1:
        return batch[0].frame
    joined = pd.concat([part.frame for part in batch], ignore_index=True)
    for j, dtypes in enumerate(zip(*(part.dtypes for part in batch), strict=True)):
        if dtypes.count(dtypes[0]) == len(dtypes):
            continue
        columns = [part.frame.iloc[:, j] for part in batch]
        if isinstance(dtypes[0], pd.CategoricalDtype):
            joined.isetitem(j, union_categoricals(columns, ignore_order=True))
        else:
            joined.isetitem(j, np.concatenate([*map(read_floats, columns)]))
    return joined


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


# -- the summary of a batch -----------------------------------------------------------------------


class _Categories(NamedTuple):
    """The result of `read_categories`, and the key of each name."""

    codes: NDArray[np.int32]
    names: pa.LargeStringArray
    keys: Keys


def _summarise_batch(batch: Sequence[_Partition], options: SummaryOptions) -> TableSummary:
    frame = _concatenate(batch)
    names = tuple(map(str, frame.columns.tolist()))
    lengths = tuple(len(part.frame) for part in batch)
    ranks = rank_rows(np.concatenate([_number_rows(p.frame.index, p.number) for p in batch]))
    sampled = draw_rows(ranks, len(names))
    reader = _BatchReader(frame, sampled)
    numeric = reader.summarise_numbers()

    text = [j for j in reader.others if _may_hold_text(reader.dtypes[j])]
    counted = [j for j, name in enumerate(names) if name in options.counted]
    categorical = [j for j, kind in reader.kinds.items() if kind == CATEGORY]
    target = None
    sampled_rows = None
    if targets := [part.y for part in batch if part.y is not None]:
        y = np.concatenate([*filter(len, targets)] or targets)
        groups = _group_rows(batch, partial(reader.hash_rows, text)) % options.n_groups
        target = TargetSums.of_rows(y, groups, options.max_classes)
        if options.samples_rows:
            sampled_rows = frame.iloc[sampled].set_axis(y[sampled])

    non_numeric = {
        names[j]: reader.summarise_times(j) for j, kind in reader.kinds.items() if kind == TIME
    }
    for j in sorted({*categorical, *counted}):
        categories = reader.pop_categories(j)
        own = non_numeric.get(names[j], NonNumericSummary())
        if isinstance(reader.dtypes[j], pd.CategoricalDtype):
            own = NonNumericSummary(is_categorical=True)
        elif reader.kinds.get(j) == CATEGORY:
            own = _summarise_text(categories, sampled)
        non_numeric[names[j]] = replace(own, categories=CategoryCounts.of_rows(*categories, target))
    evict_rare_categories(non_numeric, options)

    are_complete = np.split(reader.is_complete, np.cumsum(lengths[:-1], dtype=np.intp))
    return TableSummary(
        options=options,
        partitions=lengths,
        complete=tuple(int(np.count_nonzero(each)) for each in are_complete),
        names=names,
        types=np.where(reader.n_missing == len(frame), "", reader.types),
        n_missing=reader.n_missing,
        numeric=numeric,
        non_numeric=non_numeric,
        ranks=ranks[sampled],
        sampled_rows=sampled_rows,
    )


def _group_rows(batch: Sequence[_Partition], hash_rows: Callable[[], Keys]) -> NDArray[np.int64]:
    if given := [part.groups for part in batch if part.groups is not None]:
        return np.concatenate(given)
    ends = np.cumsum([len(part.frame) for part in batch])
    groups = [
        target_sums.group_hashed_rows(hashes, np.asarray(part.y), part.number)
        for part, hashes in zip(batch, np.split(hash_rows(), ends[:-1]), strict=True)
    ]
    return np.concatenate(groups)


class _BatchReader:
    """Reads the columns of a frame, and records their types and missing values.

    Columns of NumPy numbers are read many at a time. Only the ``others`` become a Series each.
    """

    def __init__(self, frame: pd.DataFrame, sampled: NDArray[np.intp]) -> None:
        self._frame = frame
        self._sampled = sampled
        self._categories: dict[int, _Categories] = {}
        self.dtypes: list[Any] = frame.dtypes.tolist()
        plain_types = {
            dtype: type_of(pd.Series(dtype=dtype))
            for dtype in {dtype for dtype in self.dtypes if dtype.kind in "biuf"}
            if isinstance(dtype, np.dtype)
        }
        self.types = np.array([*map(plain_types.get, self.dtypes)], object)
        self.others: dict[int, pd.Series[Any]] = {}
        self.kinds: dict[int, str] = {}
        self.n_missing = np.zeros(frame.shape[1], np.int64)
        self.is_complete = np.ones(len(frame), bool)
        for j in np.flatnonzero(pd.isna(self.types)).tolist():
            column = plain_column(frame.iloc[:, j])
            is_missing = np.asarray(column.array.isna())
            self.others[j] = column
            self.types[j] = type_of(column)
            self.kinds[j] = kind_of(column)
            self.n_missing[j] = np.count_nonzero(is_missing)
            self.is_complete &= ~is_missing

    def summarise_numbers(self) -> NumberSummary:
        is_numeric = np.ones(len(self.dtypes), bool)
        is_numeric[[j for j, kind in self.kinds.items() if kind != NUMBER]] = False
        columns = np.flatnonzero(is_numeric)
        width = max(_TILE_VALUES // max(len(self._frame), 1), 1)
        arrays = column_arrays(self._frame)
        summaries = []
        for tile in np.split(columns, range(width, len(columns), width)):
            values = self._read_numbers(arrays, tile)
            summary = NumberSummary.of_values(tile, values, self._sampled)
            self.n_missing[tile] = summary.statistics.missing
            if summary.statistics.missing.any():
                self.is_complete &= ~np.isnan(values).any(axis=0)
            summaries.append(summary)
        return NumberSummary.side_by_side(summaries)

    def _read_numbers(self, arrays: Sequence[Any], columns: NDArray[np.intp]) -> Array:
        values = np.empty((len(columns), len(self._frame)))
        for row, j in zip(values, columns.tolist(), strict=True):
            row[:] = read_floats(self.others[j]) if j in self.others else arrays[j]
        # Whether this value is missing depends on the dtype of its column.
        for index in np.flatnonzero((values == R_MISSING_INTEGER).any(axis=1)):
            column = plain_column(self._frame.iloc[:, columns[index]])
            values[index] = read_floats(column)
            self.types[columns[index]] = type_of(column)
        return values

    def summarise_times(self, j: int) -> NonNumericSummary:
        column = self.others[j]
        if self.n_missing[j] == len(column):
            return NonNumericSummary()
        zone = getattr(column.dtype, "tz", None)
        if column.dtype == object and any(getattr(value, "tzinfo", None) for value in column):
            zone = "UTC"
        zone = None if zone is None else str(zone)
        times = read_times(column, zone)
        cells = SampledCells(np.arange(len(self._sampled)), pa.array(times[self._sampled]))
        return NonNumericSummary(times=Calendar.of_times(times), sampled_times=cells, zone=zone)

    def hash_rows(self, columns: Sequence[int]) -> Keys:
        """Hash text columns as `group_rows` does, and keep their categories for counting."""
        self._categories = {j: self.pop_categories(j) for j in columns}
        cells = (target_sums.spread_keys(c.keys, c.codes) for c in self._categories.values())
        return target_sums.hash_rows(cells, len(self._frame))

    def pop_categories(self, j: int) -> _Categories:
        if j in self._categories:
            return self._categories.pop(j)
        column = self.others[j] if j in self.others else plain_column(self._frame.iloc[:, j])
        codes, names = read_categories(column)
        return _Categories(codes, names, hash_names(names))


def _summarise_text(categories: _Categories, sampled: NDArray[np.intp]) -> NonNumericSummary:
    """Count the formats of a text column, and sample what may be numbers or times."""
    codes, names, _ = categories
    may_parse = parse_text.may_parse(names)
    if not may_parse.any():
        n_known = int(np.count_nonzero(codes >= 0))
        return NonNumericSummary(text=parse_text.TextSummary(n_uncounted=n_known))
    counts = np.bincount(codes + 1, minlength=len(names) + 1)[1:]
    text = parse_text.summarise_text(names.filter(may_parse), counts[may_parse])
    text.n_uncounted += int(counts[~may_parse].sum())
    sampled_codes = codes[sampled]
    rows = np.flatnonzero(np.append(may_parse, False).take(sampled_codes))
    cells = SampledCells(rows, names.take(sampled_codes[rows]))
    return NonNumericSummary(text=text, sampled_text=cells)
