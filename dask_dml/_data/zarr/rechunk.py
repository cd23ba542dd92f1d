"""Copy a dataset into blocks of a different shape.

The new store is filled in *windows*, which are rectangles of complete target chunks. Each task
reads every source chunk that overlaps its window and writes the window's chunks. Larger windows
therefore need more memory but reread fewer chunks. Chunks are written atomically, so an interrupted
copy resumes with the windows that still lack a chunk. Tasks are idempotent: running one again, even
on another worker, writes identical bytes. Values are copied as they are stored.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Any, NamedTuple

import numpy as np
from dask.delayed import delayed
from tqdm import tqdm

from dask_dml._data.chunking import BlockGrid, Layout, Region, Shape, chunk_region
from dask_dml._data.compute import Worker, compute_tasks, current_workers, is_cluster
from dask_dml._data.zarr.atomic_write import staged_write
from dask_dml._data.zarr.feature_formats import Features, SparseFeatures
from dask_dml._data.zarr.locations import StoreLocation, is_process_local
from dask_dml._data.zarr.store import (
    MANAGED_KEYS,
    ZarrArray,
    check_all_chunks_arrived,
    create_array,
    mark_complete,
    read_chunk,
    read_whole,
    write_chunk,
    write_whole,
    written_chunks,
)
from dask_dml._matrix.operations import stack_rows
from dask_dml._supervision.scope import using_cluster
from dask_dml._utils.config import DELAY_S, shows_progress_bars
from dask_dml.errors import DaskDMLError, DataError, StoreError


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
_FREE_MEMORY_FRACTION = 0.5
# Fraction of a worker's memory limit that copying may use by default. The worker also holds other
# data, and it starts spilling to disk at 60 % of the limit.
_WORKER_LIMIT_FRACTION = 0.3
_ID_BYTES = 64
_BATCH_PER_THREAD = 4
# Larger copy tasks reread fewer source chunks, but take more memory and leave threads idle. To keep
# the tasks small, `plan_windows` accepts up to 25 % more chunk reads than the minimum.
_MAX_READ_RATIO = 1.25


@dataclass(frozen=True)
class Stored:
    """The Zarr arrays of a dataset, with their storage format and block grid."""

    features: Features
    grid: BlockGrid
    arrays: dict[str, ZarrArray]

    @property
    def chunk_bytes(self) -> int:
        """In-memory size of the largest block of features, or of ids if there are no features."""
        if self.grid.n_columns == 0:
            return _ID_BYTES * max(self.grid.row_chunks)
        rows_bytes = max(self.features.block_nbytes(self.grid))
        return -(-rows_bytes * max(self.grid.column_chunks) // self.grid.n_columns)


def repartition(
    source: Stored,
    manifest: dict[str, Any],
    location: StoreLocation,
    layout: Layout,
    grid: BlockGrid,
    overwrite: bool,
    memory_bytes: int | None,
    callbacks: Sequence[ProgressCallback],
) -> None:
    """Copy a dataset to ``location``, with the blocks of ``grid``; see `Dataset.repartition`."""
    stores = [location.store, *(array.store for array in source.arrays.values())]
    in_process = any(map(is_process_local, stores))
    job = {
        "source": manifest["uid"],
        "layout": layout,
        "block": [grid.row_chunks[0], grid.column_chunks[0]],
    }
    with nullcontext() if in_process else using_cluster():
        features = source.features
        if isinstance(features, SparseFeatures):
            features = _count_values(source, grid)
        target = Stored(features, grid, {})
        workers = current_workers()
        is_local = in_process or not is_cluster(workers)
        chunk_bytes = max(source.chunk_bytes, target.chunk_bytes)
        n_tasks, window_bytes = plan_budget(workers, is_local, memory_bytes, chunk_bytes)
        n_batch = n_tasks if is_local else _BATCH_PER_THREAD * n_tasks
        try:
            with staged_write(location, overwrite, job=job) as group:
                target.arrays.update(features.create(group, grid))
                for name, array in source.arrays.items():
                    if name in ("y", "sample_weight", "ids"):
                        target.arrays[name] = create_array(
                            group, name, array.shape, array.dtype, grid.row_chunks[:1]
                        )
                tasks = _plan_tasks(source, target, n_tasks, window_bytes)
                _run(tasks, n_batch, is_local, callbacks)
                check_all_chunks_arrived(target.arrays, location)
                for name, array in source.arrays.items():
                    if name.startswith("sample/"):
                        write_whole(group, name, read_whole(array))
                kept = {k: v for k, v in manifest.items() if k not in MANAGED_KEYS}
                changed = {"layout": layout, "features": features.manifest()}
                mark_complete(group, "dataset", source.arrays, kept | changed)
        except DaskDMLError:
            raise
        except OSError as error:
            raise StoreError(
                f"{location.url} could not be written ({error}). The finished part is kept beside "
                "it: repeat the call to resume"
            ) from error


def _count_values(source: Stored, grid: BlockGrid) -> SparseFeatures:
    """Count the non-zeros in each row, and use the counts to plan sparse blocks for a new grid."""
    counts = [
        np.diff(read_chunk(source.arrays["X/indptr"], (i, 0))[0, : n_rows + 1])
        for i, n_rows in enumerate(source.grid.row_chunks)
    ]
    return SparseFeatures.of_rows(source.features.dtype, np.concatenate(counts), grid)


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
        fraction = _FREE_MEMORY_FRACTION if is_local else _WORKER_LIMIT_FRACTION
        memory_bytes = int(fraction * min(worker.memory_bytes for worker in workers))
    elif isinstance(memory_bytes, bool) or not isinstance(memory_bytes, int | np.integer):
        raise DataError(f"memory_bytes must be a number of bytes, found {memory_bytes!r}")
    task_bytes = (1 + _CHUNK_COPIES) * chunk_bytes
    needed_bytes = task_bytes if is_local else task_bytes * n_threads
    if memory_bytes < needed_bytes:
        where = "" if is_local else f" on each of {n_threads} threads of a worker"
        raise DataError(
            f"memory_bytes is {memory_bytes:,}, and copying chunks of {chunk_bytes:,} bytes takes "
            f"{task_bytes:,}{where}: allow {needed_bytes:,}, or use smaller chunks"
        )
    n_tasks = min(n_threads, int(memory_bytes // task_bytes)) if is_local else n_threads
    window_bytes = int(memory_bytes) // n_tasks - _CHUNK_COPIES * chunk_bytes
    n_at_once = n_tasks if is_local else sum(worker.n_threads for worker in workers)
    return n_at_once, window_bytes


class Task(NamedTuple):
    """A task that copies one group of chunks. ``call`` is a picklable function that runs it."""

    call: Callable[[], None]
    nbytes: int
    is_done: bool


def _run(
    tasks: Sequence[Task], n_batch: int, is_local: bool, callbacks: Sequence[ProgressCallback]
) -> None:
    """Run the remaining tasks in batches of ``n_batch``, and report progress."""
    remaining = [task for task in tasks if not task.is_done]
    if not remaining:
        return
    total_bytes = sum(task.nbytes for task in tasks)
    done_bytes = total_bytes - sum(task.nbytes for task in remaining)
    bar = tqdm(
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
        for start in range(0, len(remaining), n_batch):
            batch = remaining[start : start + n_batch]
            compute_tasks(
                [delayed(task.call, pure=False, traverse=False)() for task in batch], is_local
            )
            report(sum(task.nbytes for task in batch))


def _plan_tasks(source: Stored, target: Stored, n_tasks: int, window_bytes: int) -> list[Task]:
    """Create the tasks that copy all arrays, each task filling one rectangle of target chunks."""
    features = target.features
    # Limit the data per task so that every thread gets work, even if memory allows larger tasks.
    window_bytes = min(window_bytes, sum(features.block_nbytes(target.grid)) // n_tasks)
    tasks = []

    def plan(
        copy: Callable[[Region], None],
        shape: Shape,
        chunks: tuple[Shape, Shape],  # chunk shapes of the source array and the target array
        itemsize: int,
        written: Collection[tuple[int, ...]],
    ) -> None:
        for window in plan_windows(shape, *chunks, itemsize, window_bytes):
            nbytes = itemsize * math.prod(stop - start for start, stop in window)
            is_done = all(index in written for index in chunks_within(chunks[1], window))
            tasks.append(Task(partial(copy, window), nbytes, is_done))

    names = list(target.arrays)
    if isinstance(features, SparseFeatures):  # The three CSR arrays are copied together.
        names = [name for name in names if name not in features.names]
        written = [{i for i, _ in written_chunks(target.arrays[name])} for name in features.names]
        chunks = source.grid.row_chunks[:1], target.grid.row_chunks[:1]
        # The size per row is doubled, because concatenating the source blocks copies their rows.
        row_bytes = -(-2 * max(features.block_nbytes(target.grid)) // chunks[1][0])
        copy = partial(_copy_sparse_rows, source, target)
        done = {(i,) for i in set.intersection(*written)}
        plan(copy, (target.grid.n_rows,), chunks, row_bytes, done)
    for name in names:
        old = source.arrays[name]
        new = target.arrays[name]
        itemsize = _ID_BYTES if old.dtype.kind == "T" else old.dtype.itemsize
        copy = partial(_copy_window, old, new)
        plan(copy, old.shape, (old.chunks, new.chunks), itemsize, written_chunks(new))
    return tasks


def _copy_window(source: ZarrArray, target: ZarrArray, window: Region) -> None:
    """Copy the region ``window``, which consists of whole target chunks, from source to target."""
    shape = [stop - start for start, stop in window]
    values = np.empty(shape, object if source.dtype.kind == "T" else source.dtype)
    for index in chunks_within(source.chunks, window):
        region = chunk_region(source.shape, source.chunks, index)
        chunk = read_chunk(source, index)
        values[overlap(window, region)] = chunk[overlap(region, window)]
    for index in chunks_within(target.chunks, window):
        region = chunk_region(target.shape, target.chunks, index)
        write_chunk(target, index, values[overlap(window, region)])


def _copy_sparse_rows(source: Stored, target: Stored, window: Region) -> None:
    """Copy the range of rows ``window`` of a sparse dataset, writing whole target blocks."""
    shape = target.grid.n_rows, target.grid.n_columns
    parts = []
    for (i,) in chunks_within(source.grid.row_chunks[:1], window):
        block = source.features.read(source.arrays, shape, (i, 0))
        parts.append(block[overlap((source.grid.row_bounds(i),), window)[0]])
    rows = stack_rows(parts)
    for (i,) in chunks_within(target.grid.row_chunks[:1], window):
        (own,) = overlap(window, (target.grid.row_bounds(i),))
        target.features.write(target.arrays, target.grid, (i, 0), rows[own])


def plan_windows(
    shape: Shape, source_chunks: Shape, target_chunks: Shape, itemsize: int, window_bytes: int
) -> list[Region]:
    """Divide the target array into windows: rectangles of whole chunks, each copied by one task.

    ``source_chunks`` and ``target_chunks`` are the chunk shapes of the two arrays. A window takes
    at most ``window_bytes``, but always contains at least one chunk. Larger windows reread fewer
    source chunks, so we choose the smallest shape whose number of reads is close to the minimum.
    The windows are returned in row-major order.
    """
    sizes = []
    for length, chunk in zip(shape, target_chunks, strict=True):
        n_chunks = -(-length // chunk)
        # List the window lengths that split this axis into 1, 2, 3, ... nearly equal parts. Each
        # length is a whole number of chunks.
        sizes.append(sorted({-(-n_chunks // n) * chunk for n in range(1, n_chunks + 1)}))
    n_reads = {
        window: math.prod(map(_count_reads, shape, source_chunks, window))
        for window in product(*sizes)
        if math.prod(window) * itemsize <= window_bytes or window == target_chunks
    }
    max_reads = _MAX_READ_RATIO * min(n_reads.values())
    window = min((w for w, n in n_reads.items() if n <= max_reads), key=math.prod)
    whole = tuple((0, length) for length in shape)
    return [chunk_region(shape, window, index) for index in chunks_within(window, whole)]


def _count_reads(length: int, chunk: int, window: int) -> int:
    """Count the chunk reads needed to read an axis in consecutive pieces of length ``window``."""
    starts = range(0, length, window)
    return sum(-(-min(start + window, length) // chunk) - start // chunk for start in starts)


def chunks_within(chunks: Shape, region: Region) -> list[tuple[int, ...]]:
    """Return the indices of all chunks that overlap a region, in row-major order."""
    spans = zip(region, chunks, strict=True)
    return list(product(*(range(a // size, -(-b // size)) for (a, b), size in spans)))


def overlap(region: Region, other: Region) -> tuple[slice, ...]:
    """Return slices that select the intersection of two regions, relative to the first region."""
    return tuple(
        slice(max(a, c) - a, min(b, d) - a) for (a, b), (c, d) in zip(region, other, strict=True)
    )
