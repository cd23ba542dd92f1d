"""Copy a dataset into blocks of a different shape.

The new store is filled in *windows*, which are rectangles of complete target chunks. Each task
reads every source chunk that overlaps its window and writes the window's chunks. Larger windows
therefore need more memory but reread fewer chunks. Chunks are written atomically, so an interrupted
copy resumes with the windows that still lack a chunk. Tasks are idempotent: running one again, even
on another worker, writes identical bytes. Values are copied as they are stored.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import numpy as np
from dask.delayed import delayed
from numpy.typing import NDArray

from dask_dml._data.collections.chunking import (
    BlockGrid,
    Layout,
    Region,
    Shape,
    ceil_divide,
    chunk_region,
    region_shape,
)
from dask_dml._data.collections.coded_array import slice_columns
from dask_dml._data.collections.compute import (
    Worker,
    compute_in_order,
    compute_tasks,
    current_workers,
    is_cluster,
)
from dask_dml._data.collections.indexing import cut_rows, locate_chunks
from dask_dml._data.zarr.atomic_write import Destination, explaining_write_errors, staged_write
from dask_dml._data.zarr.chunks import (
    Group,
    ZarrArray,
    check_all_chunks_arrived,
    read_chunk,
    write_arrays,
    write_chunk,
    written_chunks,
)
from dask_dml._data.zarr.column_arrays import ColumnArrays
from dask_dml._data.zarr.feature_formats import FeatureFormat, SparseFeatures
from dask_dml._data.zarr.locations import StoreLocation, is_process_local
from dask_dml._data.zarr.store import COLUMNS_GROUP, MANAGED_KEYS, mark_complete
from dask_dml._data.zarr.stored_rows import ReadChunk, StoredRows
from dask_dml._faults.scope import using_cluster
from dask_dml._math.matrix.operations import stack_rows
from dask_dml._utils.batches import batch_slices, consecutive_slices, iter_batches
from dask_dml._utils.compat.tqdm import Bar
from dask_dml._utils.config import DELAY_S, shows_progress_bars
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.objects import without_keys
from dask_dml._utils.worker_memory import MemoryBudget
from dask_dml.errors import DataError


@dataclass(frozen=True, slots=True)
class CopyProgress:
    """Progress of copying a dataset, measured in uncompressed bytes.

    Blocks written by an earlier, interrupted call count as done. ``stage`` is always "writing".
    """

    stage: str
    done_bytes: int
    total_bytes: int


ProgressCallback = Callable[[CopyProgress], object]

# Extra memory that a task needs while it compresses a chunk, as a multiple of the chunk size.
_CHUNK_COPIES = 3
_ID_BYTES = 64  # the assumed size of a string in memory
_BATCH_PER_THREAD = 4
# Larger copy tasks reread fewer source chunks, but take more memory and leave threads idle. To keep
# the tasks small, `plan_windows` accepts up to 25 % more chunk reads than the minimum.
_MAX_READ_RATIO = 1.25


@dataclass(frozen=True)
class DatasetArrays:
    """The Zarr arrays of a dataset, with their storage format and block grid."""

    features: FeatureFormat
    grid: BlockGrid
    arrays: dict[str, ZarrArray]


def repartition(
    source: StoredRows,
    location: StoreLocation,
    layout: Layout,
    features: FeatureFormat,
    grid: BlockGrid,
    overwrite: bool,
    memory_bytes: int | None,
    callbacks: Sequence[ProgressCallback],
) -> None:
    """Copy a dataset to ``location``, with the blocks of ``grid``; see `Dataset.repartition`."""
    stores = [location.store, *(array.store for array in source.parts[0].arrays.values())]
    has_store_in_memory = any(map(is_process_local, stores))
    resume_key = {
        "source": source.uids[-1],
        "layout": layout,
        "block": [grid.row_chunks[0], *grid.column_chunks],
    }
    # The last part has all columns that any part holds apart from its features.
    vector_dtypes = source.vector_dtypes | {
        name: array.dtype
        for name, array in source.parts[-1].arrays.items()
        if name.startswith(COLUMNS_GROUP)
    }
    with nullcontext() if has_store_in_memory else using_cluster():
        if isinstance(features, SparseFeatures):
            features = _plan_sparse_format(source, grid)
        # The arrays are added once the new store exists.
        target = DatasetArrays(features, grid, arrays={})
        workers = current_workers()
        is_local = has_store_in_memory or not is_cluster(workers)
        chunk_bytes = max(
            _measure_chunks(source.schema.features, source.grid), _measure_chunks(features, grid)
        )
        n_at_once, window_bytes = plan_budget(workers, is_local, memory_bytes, chunk_bytes)
        batch_size = n_at_once if is_local else _BATCH_PER_THREAD * n_at_once

        with explaining_write_errors(location, "repeat the call to resume"):
            destination = Destination.resume(location, overwrite, resume_key)
            destination.check_up_to_date(source.uids[-1:])
            with staged_write(destination) as group:
                target.arrays.update(features.create(group, grid, vector_dtypes))
                tasks = _plan_tasks(source, target, n_at_once, window_bytes)
                _run(tasks, batch_size, is_local, callbacks)
                _copy_columns(source, target, is_local)
                check_all_chunks_arrived(target.arrays, location)
                sample = _copy_sample(source, target, group)
                manifest = without_keys(source.schema.manifest, MANAGED_KEYS)
                manifest |= {
                    "layout": layout,
                    "features": features.manifest(),
                    "sample": manifest["sample"] | {"rows": len(sample["sample/index"])},
                }
                mark_complete(group, "dataset", [*target.arrays, *sample], manifest)


def _measure_chunks(features: FeatureFormat, grid: BlockGrid) -> int:
    """Return the memory of the largest block of features, or of ids if there are no features."""
    if grid.n_columns == 0:
        return _ID_BYTES * max(grid.row_chunks)
    return round(max(features.column_block_nbytes(grid)))


def _plan_sparse_format(source: StoredRows, grid: BlockGrid) -> SparseFeatures:
    """Count the non-zeros in each row, and use the counts to plan sparse blocks for a new grid."""
    counts = []
    for part in source.parts:
        for i, n_rows in enumerate(part.grid.row_chunks):
            (padded_indptr,) = read_chunk(part.arrays["X/indptr"], (i, 0))
            counts.append(np.diff(padded_indptr[: n_rows + 1]))
    return SparseFeatures.of_rows(source.schema.features.dtype, np.concatenate(counts), grid)


def plan_budget(
    workers: Sequence[Worker], is_local: bool, memory_bytes: int | None, chunk_bytes: int
) -> tuple[int, int]:
    """Return the number of concurrent tasks and the maximum window size in bytes.

    A window is the group of target chunks that one task fills.

    - ``is_local``: whether the copy runs in this process, with as many tasks as its memory and
      threads allow. If False, the cluster's workers run one task per thread.
    - ``memory_bytes``: the budget for chunks in each copying process. None means half of the free
      memory if ``is_local``, and otherwise 30 % of the smallest worker memory limit.
    - ``chunk_bytes``: the size of the largest chunk.

    Raises DataError if the budget is too small.
    """
    n_threads = max(worker.n_threads for worker in workers)
    if memory_bytes is None:
        memory = min((worker.memory for worker in workers), key=lambda each: each.limit_bytes)
        if memory.limit_bytes == math.inf:  # A window must not grow with the dataset.
            memory = MemoryBudget.of_this_process()
        # Half of a worker's room is left for its other data.
        memory_bytes = int(
            memory.resident_bytes if is_local else memory.get_room_below("target") / 2
        )
    elif isinstance(memory_bytes, bool) or not isinstance(memory_bytes, int | np.integer):
        raise DataError(f"memory_bytes must be a number of bytes, found {memory_bytes!r}")
    compression_bytes = _CHUNK_COPIES * chunk_bytes
    task_bytes = chunk_bytes + compression_bytes  # The smallest window is one chunk.
    needed_bytes = task_bytes if is_local else task_bytes * n_threads
    if memory_bytes < needed_bytes:
        where = "" if is_local else f" on each of {format_count(n_threads, 'thread')} of a worker"
        raise DataError(
            f"memory_bytes is {memory_bytes:,}, and copying chunks of {chunk_bytes:,} bytes takes "
            f"{task_bytes:,}{where}: allow {needed_bytes:,}, or use smaller chunks"
        )
    if is_local:
        n_per_process = min(n_threads, int(memory_bytes // task_bytes))
        n_at_once = n_per_process
    else:
        n_per_process = n_threads
        n_at_once = sum(worker.n_threads for worker in workers)
    window_bytes = int(memory_bytes) // n_per_process - compression_bytes
    return n_at_once, window_bytes


class CopyTask(NamedTuple):
    """A task that copies one group of chunks. ``call`` is a picklable function that runs it."""

    call: Callable[[], None]
    nbytes: int
    is_done: bool


def _run(
    tasks: Sequence[CopyTask],
    batch_size: int,
    is_local: bool,
    callbacks: Sequence[ProgressCallback],
) -> None:
    """Run the remaining tasks in batches of ``batch_size``, and report progress."""
    remaining = [task for task in tasks if not task.is_done]
    if not remaining:
        return
    total_bytes = sum(task.nbytes for task in tasks)
    done_bytes = total_bytes - sum(task.nbytes for task in remaining)
    bar = Bar(
        desc="writing",
        total=total_bytes,
        initial=done_bytes,
        unit="B",
        unit_scale=True,
        delay=DELAY_S,
        disable=not shows_progress_bars(),
    )

    def report(nbytes: int) -> None:
        nonlocal done_bytes
        done_bytes += nbytes
        bar.update(nbytes)
        for callback in callbacks:
            callback(CopyProgress("writing", done_bytes, total_bytes))

    with bar:
        report(0)
        for batch in iter_batches(remaining, batch_size):
            calls = [delayed(task.call, pure=False, traverse=False)() for task in batch]
            compute_tasks(calls, is_local)
            report(sum(task.nbytes for task in batch))


def _plan_tasks(
    source: StoredRows, target: DatasetArrays, n_at_once: int, window_bytes: int
) -> list[CopyTask]:
    """Create the tasks that copy all arrays, each task filling one rectangle of target chunks."""
    features = target.features
    # Limit the data per task so that every thread gets work, even if memory allows larger tasks.
    window_bytes = min(window_bytes, sum(features.block_nbytes(target.grid)) // n_at_once)
    # Sparse and appended rows cannot be copied as they are stored.
    has_one_part = len(source.parts) == 1
    plain_names = list(source.vector_dtypes) if has_one_part else []
    tasks = []
    if has_one_part and not isinstance(features, SparseFeatures):
        plain_names += features.names
    elif features.names:
        tasks += _plan_feature_tasks(source, target, window_bytes)
    for name in plain_names:
        tasks += _plan_array_tasks(source.parts[0].arrays[name], target.arrays[name], window_bytes)
    for name in source.vector_dtypes:
        if name not in plain_names:
            tasks += _plan_vector_tasks(source, target, name, window_bytes)
    return tasks


def _plan_array_tasks(source: ZarrArray, target: ZarrArray, window_bytes: int) -> list[CopyTask]:
    """Create a task for each window of a dense array, marked as done if all its chunks exist."""
    is_text = source.dtype.kind == "T"
    itemsize = _ID_BYTES if is_text else source.dtype.itemsize
    written = written_chunks(target)
    windows = plan_windows(
        source.shape, source.chunks, target.chunks, itemsize=itemsize, window_bytes=window_bytes
    )
    return [
        CopyTask(
            call=partial(_copy_window, source, target, window),
            nbytes=itemsize * math.prod(region_shape(window)),
            is_done=written.issuperset(chunks_overlapping(target.chunks, window)),
        )
        for window in windows
    ]


@dataclass(frozen=True)
class _RowCopy:
    """How to copy one column of blocks, from chunks that may have any lengths.

    - ``chunks``: a function that reads each chunk of the source.
    - ``columns``: those to take of each chunk, or None for all.
    - ``write``: a function of the number of a row chunk in the target, and its values.
    - ``is_written``: whether an interrupted call has written the row chunk with that number.
    """

    chunks: Sequence[ReadChunk]
    columns: slice | None
    write: Callable[[int, Any], object]
    is_written: Callable[[int], bool]
    row_bytes: int

    def plan(self, source: BlockGrid, target: BlockGrid, window_bytes: int) -> list[CopyTask]:
        """Create a task for each window."""
        height = target.row_chunks[0]
        # The size per row is doubled, because stacking the source chunks copies their rows.
        itemsize = 2 * self.row_bytes
        windows = plan_windows(
            (target.n_rows,), (max(source.row_chunks),), (height,), itemsize, window_bytes
        )
        tasks = []
        lengths = [stop - start for ((start, stop),) in windows]
        locations = locate_chunks(source.row_chunks, lengths)
        for ((start, stop),), location in zip(windows, locations, strict=True):
            chunks = [self.chunks[i] for i in location.blocks]
            pieces = list(zip(chunks, location.selections, strict=True))
            numbers = _chunk_range(start, stop, height)
            copy = partial(_copy_rows, pieces, self.columns, self.write, numbers, height)
            is_done = all(map(self.is_written, numbers))
            tasks.append(CopyTask(copy, itemsize * (stop - start), is_done))
        return tasks


def _copy_rows(
    pieces: Sequence[tuple[ReadChunk, slice | NDArray[np.int32]]],
    columns: slice | None,
    write: Callable[[int, Any], object],
    numbers: range,
    height: int,
) -> None:
    """Stack some rows of each chunk, and write them as the row chunks with these ``numbers``."""
    blocks = (read()[rows] for read, rows in pieces)
    if columns is not None:  # A copy lets go of the other columns.
        blocks = (stack_rows([slice_columns(block, columns)]) for block in blocks)
    stacked = stack_rows(list(blocks))
    for number, rows in zip(numbers, batch_slices(stacked.shape[0], height), strict=True):
        write(number, stacked[rows])


def _plan_feature_tasks(
    source: StoredRows, target: DatasetArrays, window_bytes: int
) -> list[CopyTask]:
    """Create the tasks that copy the features, with all arrays of a block together."""
    features = target.features
    grid = target.grid
    written = {name: written_chunks(target.arrays[name]) for name in features.names}
    row_bytes = ceil_divide(_measure_chunks(features, grid), grid.row_chunks[0])
    chunks = source.list_blocks()

    def is_written(j: int, i: int) -> bool:
        return all(index in written[name] for name, index in features.list_chunks((i, j)))

    tasks = []
    for j, columns in enumerate(consecutive_slices(grid.column_chunks)):
        copy = _RowCopy(
            chunks,
            columns=columns if len(grid.column_chunks) > 1 else None,
            write=partial(_write_block, target, j),
            is_written=partial(is_written, j),
            row_bytes=row_bytes,
        )
        tasks += copy.plan(source.grid, grid, window_bytes)
    return tasks


def _write_block(target: DatasetArrays, j: int, i: int, block: object) -> None:
    target.features.write(target.arrays, target.grid, (i, j), block)


def _plan_vector_tasks(
    source: StoredRows, target: DatasetArrays, name: str, window_bytes: int
) -> list[CopyTask]:
    """Create the tasks that copy y, the weights or the ids."""
    array = target.arrays[name]
    written = written_chunks(array)
    copy = _RowCopy(
        source.list_vector_chunks(name),
        columns=None,
        write=partial(_write_values, array),
        is_written=lambda i: (i,) in written,
        row_bytes=_ID_BYTES if array.dtype.kind == "T" else array.dtype.itemsize,
    )
    return copy.plan(source.grid, target.grid, window_bytes)


def _write_values(array: ZarrArray, i: int, values: NDArray[Any]) -> None:
    write_chunk(array, (i,), values)


def _copy_columns(source: StoredRows, target: DatasetArrays, is_local: bool) -> None:
    """Write the dates and text anew, since each chunk has codes of its own."""
    for name, column in source.read_table().arrays.items():
        arrays = ColumnArrays.open(target.arrays, source.schema.table["paths"][name])
        write = delayed(arrays.write, pure=False)
        chunks = cut_rows(column, target.grid.row_chunks).to_delayed()
        compute_in_order([write((i,), chunk) for i, chunk in enumerate(chunks)], is_local)


def _copy_sample(source: StoredRows, target: DatasetArrays, group: Group) -> dict[str, Any]:
    """Write the random sample, and return its values by their paths."""
    sample = source.read_sample(["X", "y", "index", "sample_weight"])
    sample |= target.features.stack_sample(target.arrays, [[sample.pop("X")]])
    by_path = {f"sample/{name}": values for name, values in sample.items()}
    write_arrays(group, by_path)
    return by_path


def _copy_window(source: ZarrArray, target: ZarrArray, window: Region) -> None:
    """Copy the region ``window``, which consists of whole target chunks, from source to target."""
    is_text = source.dtype.kind == "T"
    values = np.empty(region_shape(window), object if is_text else source.dtype)
    for index in chunks_overlapping(source.chunks, window):
        region = chunk_region(source.shape, source.chunks, index)
        chunk = read_chunk(source, index)
        # Both sides select the same elements, each relative to its own corner.
        values[overlap(window, region)] = chunk[overlap(region, window)]
    for index in chunks_overlapping(target.chunks, window):
        region = chunk_region(target.shape, target.chunks, index)
        write_chunk(target, index, values[overlap(window, region)])


def plan_windows(
    shape: Shape, source_chunks: Shape, target_chunks: Shape, itemsize: int, window_bytes: int
) -> list[Region]:
    """Divide the target array into windows: rectangles of whole chunks, each copied by one task.

    ``source_chunks`` and ``target_chunks`` are the chunk shapes of the two arrays. A window takes
    at most ``window_bytes``, but always contains at least one chunk. Larger windows reread fewer
    source chunks, so we choose the smallest shape whose number of reads is close to the minimum.
    The windows are returned in row-major order.
    """
    candidates_by_axis = [
        _list_window_lengths(axis_length, chunk_length)
        for axis_length, chunk_length in zip(shape, target_chunks, strict=True)
    ]
    n_reads = {}  # how many source chunks are read in all, by window shape
    for candidate in product(*candidates_by_axis):
        fits = math.prod(candidate) * itemsize <= window_bytes
        is_single_chunk = candidate == target_chunks
        if fits or is_single_chunk:
            reads_by_axis = map(_count_reads, shape, source_chunks, candidate)
            n_reads[candidate] = math.prod(reads_by_axis)
    max_reads = _MAX_READ_RATIO * min(n_reads.values())
    economical = [window_shape for window_shape, count in n_reads.items() if count <= max_reads]
    window_shape = min(economical, key=math.prod)
    n_windows = map(ceil_divide, shape, window_shape)
    return [chunk_region(shape, window_shape, index) for index in np.ndindex(*n_windows)]


def _list_window_lengths(axis_length: int, chunk_length: int) -> list[int]:
    """List the multiples of ``chunk_length`` that cut an axis into 1, 2, 3, ... similar parts."""
    n_chunks = ceil_divide(axis_length, chunk_length)
    chunks_per_window = {ceil_divide(n_chunks, n_windows) for n_windows in range(1, n_chunks + 1)}
    return [count * chunk_length for count in sorted(chunks_per_window)]


def _count_reads(length: int, chunk: int, window: int) -> int:
    """Count the chunk reads needed to read an axis in consecutive pieces of length ``window``."""
    spans = batch_slices(length, window)
    return sum(len(_chunk_range(span.start, span.stop, chunk)) for span in spans)


def _chunk_range(start: int, stop: int, chunk: int) -> range:
    """Return the indices of the chunks of length ``chunk`` that overlap a range of an axis."""
    return range(start // chunk, ceil_divide(stop, chunk))


def chunks_overlapping(chunks: Shape, region: Region) -> list[tuple[int, ...]]:
    """Return the indices of all chunks that overlap a region, in row-major order."""
    by_axis = [
        _chunk_range(start, stop, chunk)
        for (start, stop), chunk in zip(region, chunks, strict=True)
    ]
    return list(product(*by_axis))


def overlap(region: Region, other: Region) -> tuple[slice, ...]:
    """Return slices that select the intersection of two regions, relative to the first region."""
    return tuple(
        slice(max(start, other_start) - start, min(stop, other_stop) - start)
        for (start, stop), (other_start, other_stop) in zip(region, other, strict=True)
    )
