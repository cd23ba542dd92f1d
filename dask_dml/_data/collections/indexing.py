"""Select rows of lazy data by position, in any order, as scikit-learn's splitters require."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypeVar

import dask.array as da
import numpy as np
from dask.base import is_dask_collection, tokenize
from dask.core import flatten
from dask.delayed import delayed
from dask.task_spec import Task, TaskRef
from dask.typing import Key
from numpy.typing import NDArray

from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.chunking import BlockGrid, split_evenly
from dask_dml._data.collections.coded_array import CodedArray, get_group_sizes
from dask_dml._data.collections.conversion import lazy_arrays
from dask_dml._data.collections.dask_arrays import (
    array_of_tasks,
    with_known_chunks,
    with_whole_samples,
)
from dask_dml._data.collections.dask_frames import (
    DaskFrame,
    FramePartitions,
    arrays_from_partitions,
    count_rows,
    freeze_frames,
    is_dask_frame,
    unchanged,
)
from dask_dml._data.collections.raw_columns import RawColumns, rearrange
from dask_dml._data.collections.raw_table import RawTable
from dask_dml._data.collections.selection import ChunkedColumn, RowSet, Selection
from dask_dml._math.matrix.operations import stack_rows, take_rows
from dask_dml._utils.batches import chunk_edges, split_by_lengths
from dask_dml.errors import DataError

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True, eq=False, repr=False)
class DatasetView(BaseDataset):
    """Base class for subsets and joins of datasets, which estimators accept like a `Dataset`."""

    _matrix: da.Array
    y: da.Array | None
    sample_weight: da.Array | None
    ids: da.Array | None
    grid: BlockGrid
    # The in-memory size of the features of each row chunk, in bytes.
    block_nbytes: tuple[int, ...]
    feature_names: Sequence[str]
    sample_shape: tuple[int, ...]
    target: str | None  # the name of the target column
    # The sorted distinct values of y. It is None unless y holds labels or few distinct integers.
    classes: NDArray[Any] | None
    url: str
    _raw_columns: RawColumns
    _table: RawTable

    def __post_init__(self) -> None:
        object.__setattr__(self, "_matrix", self._raw_columns.mark_codes(self._matrix))

    def _with_columns(self, columns: RawColumns) -> Self:
        names = columns.feature_names
        fraction = columns.n_stored / max(self._raw_columns.n_stored, 1)
        return replace(
            self,
            _matrix=rearrange(self._matrix, self._raw_columns, columns),
            grid=BlockGrid(self.grid.row_chunks, (len(names),)),
            block_nbytes=tuple(round(fraction * nbytes) for nbytes in self.block_nbytes),
            feature_names=names,
            sample_shape=(len(names),),
            _raw_columns=columns,
        )


View = TypeVar("View", bound=DatasetView)


@dataclass(frozen=True, eq=False, repr=False)
class DatasetRows(DatasetView):
    """Selected rows of a dataset, made by `select_rows` or `take`."""

    def __getitem__(self, key: Any) -> DatasetRows:
        """Select a subset of these rows by position."""
        return select_rows(self, select_indices(key, self.n_rows))


def select_rows(
    dataset: BaseDataset, rows: NDArray[np.int64], row_chunks: tuple[int, ...] | None = None
) -> DatasetRows:
    """Select rows of a dataset by position, in any order.

    ``row_chunks`` gives the number of rows in each resulting block. By default, the blocks have the
    sizes that they would have if the rows were sorted and cut at the dataset's own boundaries.
    """
    if row_chunks is None:
        stored_chunks = dataset.grid.row_chunks
        row_chunks = choose_row_chunks(np.sort(rows), stored_chunks, max(stored_chunks))
    return take_view(view_all_rows(dataset), rows, row_chunks)


def view_all_rows(dataset: BaseDataset) -> DatasetRows:
    """Return a view of a dataset, in blocks of whole rows."""
    return DatasetRows(
        _matrix=with_whole_samples(dataset._matrix),
        y=dataset.y,
        sample_weight=dataset.sample_weight,
        ids=dataset.ids,
        grid=BlockGrid(dataset.grid.row_chunks, (dataset.n_columns,)),
        block_nbytes=dataset.block_nbytes,
        feature_names=dataset.feature_names,
        sample_shape=dataset.sample_shape,
        target=dataset.target,
        classes=dataset.classes,
        url=dataset.url,
        _raw_columns=dataset._raw_columns,
        _table=dataset._table,
    )


def take_view(view: View, rows: NDArray[np.int64], row_chunks: tuple[int, ...]) -> View:
    """Return a view of the same class with only some rows, in chunks of the given lengths."""
    return combine_views(partial(take_chunked, rows, row_chunks), view)


def combine_views(function: Callable[..., Any], view: View, *others: View) -> View:
    """Return a view whose X is a function of the X of all views, and likewise for y and so on."""
    views = (view, *others)
    arrays = {
        name: function(*(getattr(each, name) for each in views))
        for name in ("_matrix", "y", "sample_weight", "ids")
        if getattr(view, name) is not None
    }
    columns = {
        name: function(*(each._table.arrays[name] for each in views)) for name in view._table.arrays
    }
    row_chunks = arrays["_matrix"].chunks[0]
    row_nbytes = sum(view.block_nbytes) / view.n_rows
    return replace(
        view,
        **arrays,
        _table=replace(view._table, arrays=columns),
        grid=BlockGrid(row_chunks, view.grid.column_chunks),
        block_nbytes=tuple(round(n_rows * row_nbytes) for n_rows in row_chunks),
    )


def take_chunked(rows: NDArray[np.int64], row_chunks: tuple[int, ...], array: da.Array) -> da.Array:
    """Select rows of a dask array and split them into ``row_chunks``.

    The array must have a single column chunk. Its blocks may be NumPy, CSR or categorical, and the
    result has the same block type. If the selection changes nothing, the array itself is returned.
    """
    if array.chunks[0] == row_chunks and np.array_equal(rows, np.arange(array.shape[0])):
        return array
    locations = (locate_rows(own, array.chunks[0]) for own in split_by_lengths(rows, row_chunks))
    return _gather(array, locations, row_chunks, token=tokenize(array.name, rows, row_chunks))


def cut_rows(array: da.Array, row_chunks: tuple[int, ...]) -> da.Array:
    """Like ``rechunk``, but for blocks of any type that `stack_rows` takes."""
    locations = locate_chunks(array.chunks[0], row_chunks)
    return _gather(array, locations, row_chunks, token=tokenize(array.name, row_chunks))


def _gather(
    array: da.Array, locations: Iterable[RowLocations], row_chunks: tuple[int, ...], token: str
) -> da.Array:
    """Build each new chunk from the rows at one of the ``locations``."""
    name = f"dml-rows-{token}"
    source_keys = list(flatten(array.__dask_keys__()))
    column_index = (0,) * (array.ndim - 1)
    tasks: dict[Key, Any] = {}
    for i, (block_indices, selections, order) in enumerate(locations):
        needed_keys = [source_keys[index] for index in block_indices]
        tasks[name, i, *column_index] = (_gather_rows, needed_keys, selections, order)
    taken = array_of_tasks(name, tasks, [array], (row_chunks, *array.chunks[1:]), meta=array._meta)
    return CodedArray.wrap(taken, get_group_sizes(array))


def select_indices(key: Any, n_rows: int) -> NDArray[np.int64]:
    """Return the positions that ``key`` selects, which is integers, a mask or a slice.

    If ``key`` is a tuple, as in ``X[rows, ...]``, only its first element is used.
    """
    row_key = key[0] if isinstance(key, tuple) else key
    selected: NDArray[np.int64] = np.atleast_1d(np.arange(n_rows)[row_key])
    return selected


def _gather_rows(
    blocks: list[Any],
    selections: Sequence[slice | NDArray[np.int32]],
    order: NDArray[np.int32] | None,
) -> Any:
    """Stack the selected rows of each block, and permute them by ``order`` if it is given."""
    stacked: Any = stack_rows(
        [block[selection] for block, selection in zip(blocks, selections, strict=True)]
    )
    return stacked if order is None else stacked[order]


def choose_row_chunks(
    rows: NDArray[np.int64], row_chunks: Sequence[int], target_size: int
) -> tuple[int, ...]:
    """Return the chunk sizes for a subset of an array's rows, keeping the array's own boundaries.

    ``rows`` holds the selected row indices in ascending order, and ``row_chunks`` holds the array's
    chunk sizes. Chunks much larger than ``target_size`` rows are split into equal parts, so that
    none exceeds 1.5 times that size. Small adjacent chunks are merged.

    Examples
    --------
    >>> import numpy as np
    >>> choose_row_chunks(np.arange(10), [4, 4, 2], 4)
    (4, 4, 2)
    >>> choose_row_chunks(np.array([0, 1, 2, 5, 9]), [4, 4, 2], 4)
    (4, 1)
    """
    ends = np.searchsorted(rows, np.cumsum(row_chunks))
    new_chunks: list[int] = []
    for n_selected in np.diff(ends, prepend=0).tolist():
        n_parts = max(1, round(n_selected / target_size))
        for part_rows in split_evenly(n_selected, n_parts):
            if new_chunks and new_chunks[-1] + part_rows <= target_size:
                new_chunks[-1] += part_rows
            elif part_rows:
                new_chunks.append(part_rows)
    return tuple(new_chunks)


class RowLocations(NamedTuple):
    """Where some rows are in a chunked array. Indices are int32, to keep tasks small."""

    blocks: list[int]  # the indices of the blocks that contain any of the rows
    # For each of these blocks, the rows to take, counted from the block's first row.
    selections: list[slice | NDArray[np.int32]]
    # The permutation that puts the stacked rows in the requested order, or None if not needed.
    order: NDArray[np.int32] | None


_LENGTHS = "_dml_lengths"
# An empty slice of the first block, which keeps the columns.
_NO_ROWS = RowLocations(blocks=[0], selections=[slice(0)], order=None)


def locate_chunks(old_chunks: Sequence[int], new_chunks: Sequence[int]) -> Iterator[RowLocations]:
    """Locate the rows of each new chunk in the old ones."""
    edges = chunk_edges(old_chunks)
    for start, stop in pairwise(chunk_edges(new_chunks)):
        blocks = list(range(bisect_right(edges, start) - 1, bisect_left(edges, stop)))
        selections: list[slice | NDArray[np.int32]] = [
            slice(max(start - edges[block], 0), stop - edges[block]) for block in blocks
        ]
        yield _NO_ROWS if start == stop else RowLocations(blocks, selections, order=None)


def locate_rows(rows: NDArray[np.int64], row_chunks: Sequence[int]) -> RowLocations:
    """Locate rows in the blocks of an array. ``rows`` must not be empty, but may be unsorted."""
    edges = chunk_edges(row_chunks)
    block_of_row = np.searchsorted(edges, rows, side="right") - 1
    sorter = np.argsort(block_of_row, kind="stable")
    blocks, group_starts = np.unique(block_of_row[sorter], return_index=True)
    groups = np.split(rows[sorter], group_starts[1:])

    selections: list[slice | NDArray[np.int32]] = []
    for block, group in zip(blocks, groups, strict=True):
        positions = group - edges[block]
        is_consecutive = np.all(np.diff(positions) == 1)
        if is_consecutive:
            selections.append(slice(int(positions[0]), int(positions[-1]) + 1))
        else:
            selections.append(positions.astype(np.int32))

    is_in_block_order = np.all(np.diff(block_of_row) >= 0)
    # Sorting a permutation inverts it, which undoes the grouping by block.
    order = None if is_in_block_order else np.argsort(sorter).astype(np.int32)
    return RowLocations(blocks.tolist(), selections, order)


# -- dask DataFrames ------------------------------------------------------------------------------


def _count_rows_once(frame: DaskFrame) -> tuple[int, ...]:
    """Return the number of rows in each partition, which is remembered on this very object."""
    remembered = vars(frame)
    if _LENGTHS not in remembered:
        remembered[_LENGTHS] = count_rows(frame)
    lengths: tuple[int, ...] = remembered[_LENGTHS]
    return lengths


def _take_from_frame(frame: DaskFrame, positions: NDArray[np.int64]) -> Any:
    """Select rows by position, in any order. Negative positions count from the end.

    Partition i of the result gets as many rows as are selected from the frame's partition i.
    """
    from dask_dml._utils.compat.dask import per_partition

    lengths = _count_rows_once(frame)
    n_rows = sum(lengths)
    rows = np.where(positions < 0, positions + n_rows, positions)
    if not _are_in_bounds(rows, n_rows):
        raise IndexError(f"the positions of rows must lie between {-n_rows} and {n_rows - 1}")
    (frame,) = freeze_frames(frame)
    partition_of_row = np.searchsorted(np.cumsum(lengths), rows, side="right")
    new_lengths = np.bincount(partition_of_row, minlength=len(lengths)).tolist()
    rows_by_partition = split_by_lengths(rows, new_lengths)
    starts = chunk_edges(lengths[:-1])
    within = [wanted - start for wanted, start in zip(rows_by_partition, starts, strict=True)]
    if all(map(_are_in_bounds, within, lengths)):
        # No row leaves its partition, so Dask can fuse the selection with the read.
        return frame.map_partitions(_take_positions, per_partition(within), meta=frame._meta)
    locations = (
        locate_rows(wanted, lengths) if len(wanted) else _NO_ROWS for wanted in rows_by_partition
    )
    return _gather_across_partitions(frame, locations)


def _gather_across_partitions(frame: DaskFrame, locations: Iterable[RowLocations]) -> Any:
    """Build each new partition from all partitions of a frozen frame that hold any of its rows."""
    from dask_dml._utils.compat.dask import join_partitions

    parts = frame.to_delayed()
    pick = delayed(_take_positions, pure=True)
    gather = delayed(_gather_parts, pure=True)
    gathered = []
    for sources, selections, order in locations:
        taken = [
            pick(parts[i], selection) for i, selection in zip(sources, selections, strict=True)
        ]
        gathered.append(gather(taken, order))
    return join_partitions(gathered, frame._meta)


def _are_in_bounds(positions: NDArray[np.int64], length: int) -> bool:
    return bool(np.all((positions >= 0) & (positions < length)))


def _take_positions(
    part: pd.DataFrame, positions: slice | NDArray[np.integer[Any]]
) -> pd.DataFrame:
    return part.iloc[positions]


def _gather_parts(parts: Sequence[Any], order: NDArray[np.int32] | None) -> Any:
    """Concatenate DataFrames, and permute the rows by ``order`` if it is given."""
    from dask.dataframe.dispatch import concat  # Unlike pandas, it unites the categories.

    joined = concat(parts)
    return joined if order is None else joined.iloc[order]


def map_frames(function: Callable[[list[Any]], Iterable[Any]], values: Sequence[Any]) -> list[Any]:
    """Replace the dask frames among the values by the results of one call with all of them."""
    frames = list(filter(is_dask_frame, values))
    results = iter(function(frames) if frames else ())
    return [next(results) if is_dask_frame(value) else value for value in values]


def are_partitioned_alike(values: Sequence[object]) -> bool:
    """Whether all values are dask frames from the same source."""
    if not all(map(is_dask_frame, values)):
        return False
    from dask_dml._utils.compat.dask import share_source

    return share_source(values)


def are_from_several_sources(values: Sequence[object]) -> bool:
    """Whether the dask frames among the values have more than one source."""
    frames = list(filter(is_dask_frame, values))
    return bool(frames) and not are_partitioned_alike(frames)


def prepare_for_indexing(values: Sequence[Any]) -> list[Any]:
    """Freeze the partitions of dask frames, and compute any unknown chunk sizes of dask arrays."""
    values = freeze_together(values)
    # If X is a dask array, its predictions will be arrays too. Convert any dask Series, such as y,
    # to an array so that it can be compared with them.
    if any(isinstance(value, da.Array) for value in values):
        values = map_frames(partial(map, _series_as_array), values)
    measured = iter(with_known_chunks(*(value for value in values if isinstance(value, da.Array))))
    return [next(measured) if isinstance(value, da.Array) else value for value in values]


def freeze_together(values: Sequence[Any]) -> list[Any]:
    """Stop Dask from repartitioning the frames among the values. They keep a shared source."""
    # A copy has not cached its lengths, which may have changed since an earlier call.
    return map_frames(lambda frames: freeze_frames(*(frame.copy() for frame in frames)), values)


def _series_as_array(frame: DaskFrame) -> Any:
    return lazy_arrays(y=frame)["y"] if frame.ndim == 1 else frame


def count_samples(X: Any) -> int:
    """Return the number of rows of any input. Sparse matrices have no `len`, and lists no shape."""
    if row_chunks := measure_row_chunks(X):
        return sum(row_chunks)
    n_rows = getattr(X, "shape", [None])[0]
    return int(n_rows) if isinstance(n_rows, int | np.integer) else len(X)


# -- selections ------------------------------------------------------------------------------------


def measure_row_chunks(data: Any) -> tuple[int, ...] | None:
    """Return the number of rows in each chunk or partition, or None for in-memory data."""
    if is_dask_frame(data):
        return _count_rows_once(data)
    if isinstance(data, BaseDataset):
        return data.grid.row_chunks
    return with_known_chunks(data)[0].chunks[0] if isinstance(data, da.Array) else None


def take(data: Any, rows: RowSet) -> Any:
    """Select rows of any input; None is passed through.

    With a `Selection`, each chunk of a lazy result comes from one chunk of the data.
    """
    # These imports are slow, and workers do not need them.
    from dask_dml._utils.compat.dask import per_chunk
    from dask_dml._utils.compat.sklearn import safe_indexing

    if isinstance(rows, Selection):
        if isinstance(data, BaseDataset):
            return combine_views(partial(take, rows=rows), view_all_rows(data))
        if isinstance(data, da.Array):
            taken = _take_from_chunks(_rechunk(data, rows.row_chunks), rows.positions.array)
            return CodedArray.wrap(taken, get_group_sizes(data))
        if is_dask_frame(data):
            positions = per_chunk(rows.positions.array)
            frame = _rechunk(data, rows.row_chunks)
            return frame.map_partitions(_take_positions, positions, meta=frame._meta)
    if is_dask_frame(data):
        return _take_from_frame(data, np.asarray(rows))
    return None if data is None else safe_indexing(data, np.asarray(rows))


def _take_from_chunks(array: Any, positions: Any) -> da.Array:
    """Index each row chunk with the same chunk of ``positions``, and leave out empty results."""
    name = f"dml-rows-{tokenize(array.name, positions.name)}"
    (lengths,) = positions.chunks
    kept = np.flatnonzero(lengths).tolist() or [0]
    tasks: dict[Key, Task] = {}
    for i, *others in np.ndindex(len(kept), *array.numblocks[1:]):
        key = (name, i, *others)
        block = TaskRef((array.name, kept[i], *others))
        tasks[key] = Task(key, take_rows, block, TaskRef((positions.name, kept[i])))
    chunks = (tuple(lengths[i] for i in kept), *array.chunks[1:])
    return array_of_tasks(name, tasks, [array, positions], chunks, meta=array._meta)


def _rechunk(data: Any, row_chunks: tuple[int, ...]) -> Any:
    """Give a dask array or frame these chunks of rows."""
    if isinstance(data, da.Array):
        return with_known_chunks(data)[0].rechunk({0: row_chunks}, method="tasks")
    (frame,) = freeze_frames(data)
    if _count_rows_once(data) == row_chunks:
        return frame
    return _gather_across_partitions(frame, locate_chunks(_count_rows_once(data), row_chunks))


def open_column(values: Any, row_chunks: tuple[int, ...], argument: str) -> ChunkedColumn:
    """Cut lazy or in-memory values into the chunks of the rows that they belong to."""
    import pandas as pd

    if np.ndim(values) != 1:
        raise DataError(f"{argument} must be one column, but has {np.ndim(values)} dimensions")
    if isinstance(values, da.Array):
        (values,) = with_known_chunks(values)
    n_values = count_samples(values)
    if n_values != sum(row_chunks):
        raise DataError(
            f"{argument} has {n_values:,} values, but the data has {sum(row_chunks):,} rows: "
            "inconsistent numbers of samples"
        )
    if not is_dask_collection(values):
        column = pd.Series(values).reset_index(drop=True)
        return ChunkedColumn.of_chunks(split_by_lengths(column, row_chunks))
    values = _rechunk(values, row_chunks)
    return open_partitions(values, row_chunks) if is_dask_frame(values) else ChunkedColumn(values)


def open_partitions(series: DaskFrame, lengths: tuple[int, ...] | None = None) -> ChunkedColumn:
    """Wrap the partitions of a frozen dask Series, whose lengths may be unknown."""
    parts = FramePartitions(series, unchanged, meta=np.empty(0, object), lengths=lengths)
    return ChunkedColumn(arrays_from_partitions({"column": parts})["column"])
