"""Copies a dataset into blocks of another shape.

The new store is filled in *windows*: rectangles of whole target chunks. A task reads every source
chunk that overlaps its window, and writes the window's chunks. So larger windows need more memory
and read fewer chunks twice. A chunk is written as a whole or not at all, so a call that was stopped
goes on with the windows that miss a chunk, and a task that runs twice, also on another worker,
writes the same bits. Values are copied as they are stored.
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
from dask_dml._data.compute import Worker, current_workers, is_cluster, run, using_cluster
from dask_dml._data.zarr.atomic_write import draft
from dask_dml._data.zarr.feature_formats import Features, SparseFeatures
from dask_dml._data.zarr.locations import Place, is_process_local
from dask_dml._data.zarr.store import (
    SEALED,
    ZarrArray,
    check_all_chunks_arrived,
    create_array,
    read_chunk,
    read_whole,
    seal,
    write_chunk,
    write_whole,
    written_chunks,
)
from dask_dml._matrix.operations import stack_rows
from dask_dml._utils.config import DELAY_S, shows_progress_bars
from dask_dml.errors import DaskDMLError, DataError, StoreError


@dataclass(frozen=True, slots=True)
class Copied:
    """Progress of copying a dataset, in bytes of values in memory.

    Blocks that an earlier call has written count as done. ``stage`` is "writing".
    """

    stage: str
    done_bytes: int
    total_bytes: int


Listener = Callable[[Copied], object]

# Memory of a task beside its window, in chunks: compressing one takes three copies of it.
_CHUNK_COPIES = 3
_SHARE_OF_FREE = 0.5
# A worker spills at 60 % of its limit, and holds other things too.
_SHARE_OF_LIMIT = 0.3
_ID_BYTES = 64
_BATCH_PER_THREAD = 4
# Reading a quarter of the chunks twice costs less than the memory and the idle threads of windows
# that are larger.
_MOST_READS = 1.25


@dataclass(frozen=True)
class Stored:
    """The arrays of a dataset, and how they are cut."""

    features: Features
    grid: BlockGrid
    arrays: dict[str, ZarrArray]

    @property
    def chunk_bytes(self) -> int:
        """Memory of the largest block of features."""
        rows_bytes = max(self.features.block_nbytes(self.grid))
        return -(-rows_bytes * max(self.grid.column_chunks) // self.grid.n_columns)


def repartition(
    source: Stored,
    manifest: dict[str, Any],
    place: Place,
    layout: Layout,
    grid: BlockGrid,
    overwrite: bool,
    memory_bytes: int | None,
    callbacks: Sequence[Listener],
) -> None:
    """Copy a dataset with a manifest to another place and grid; see `Dataset.repartition`."""
    stores = [place.store, *(array.store for array in source.arrays.values())]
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
            with draft(place, overwrite, job=job) as group:
                target.arrays.update(features.create(group, grid))
                for name, array in source.arrays.items():
                    if name in ("y", "sample_weight", "ids"):
                        target.arrays[name] = create_array(
                            group, name, array.shape, array.dtype, grid.row_chunks[:1]
                        )
                tasks = _plan_tasks(source, target, n_tasks, window_bytes)
                _run(tasks, n_batch, is_local, callbacks)
                check_all_chunks_arrived(target.arrays, place)
                for name, array in source.arrays.items():
                    if name.startswith("sample/"):
                        write_whole(group, name, read_whole(array))
                kept = {k: v for k, v in manifest.items() if k not in SEALED}
                changed = {"layout": layout, "features": features.manifest()}
                seal(group, "dataset", source.arrays, kept | changed)
        except DaskDMLError:
            raise
        except OSError as error:
            raise StoreError(
                f"{place.url} could not be written ({error}). The finished part is kept beside it: "
                "the same call goes on from there"
            ) from error


def _count_values(source: Stored, grid: BlockGrid) -> SparseFeatures:
    """Plan sparse blocks of another grid, after counting the values of each row."""
    counts = [
        np.diff(read_chunk(source.arrays["X/indptr"], (i, 0))[0, : n_rows + 1])
        for i, n_rows in enumerate(source.grid.row_chunks)
    ]
    return SparseFeatures.of_rows(source.features.dtype, np.concatenate(counts), grid)


def plan_budget(
    workers: Sequence[Worker], is_local: bool, memory_bytes: int | None, chunk_bytes: int
) -> tuple[int, int]:
    """Return how many tasks run at once, and the largest size of a window.

    If the copy ``is_local``, this process runs as many tasks as memory and threads allow. Otherwise
    workers run a task on each thread. ``memory_bytes`` is the memory for chunks in each process
    that copies; None allows half of the memory that is free, or three tenths of the smallest limit
    of a worker. ``chunk_bytes`` is the size of the largest chunk. DataError says that memory is not
    enough.
    """
    n_threads = max(worker.n_threads for worker in workers)
    if memory_bytes is None:
        share = _SHARE_OF_FREE if is_local else _SHARE_OF_LIMIT
        memory_bytes = int(share * min(worker.memory_bytes for worker in workers))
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
    """A window to copy: a picklable call without arguments, and the bytes of its values."""

    call: Callable[[], None]
    nbytes: int
    is_done: bool


def _run(
    tasks: Sequence[Task], n_batch: int, is_local: bool, listeners: Sequence[Listener]
) -> None:
    """Run the tasks that are left, so many at a time, and report progress."""
    left = [task for task in tasks if not task.is_done]
    if not left:
        return
    total_bytes = sum(task.nbytes for task in tasks)
    done_bytes = total_bytes - sum(task.nbytes for task in left)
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
        for listener in listeners:
            listener(Copied("writing", done_bytes, total_bytes))

    with bar:
        report(0)
        for start in range(0, len(left), n_batch):
            batch = left[start : start + n_batch]
            run([delayed(task.call, pure=False, traverse=False)() for task in batch], is_local)
            report(sum(task.nbytes for task in batch))


def _plan_tasks(source: Stored, target: Stored, n_tasks: int, window_bytes: int) -> list[Task]:
    """Plan the copy of all arrays."""
    features = target.features
    # Enough windows for all threads, where memory would allow larger ones.
    window_bytes = min(window_bytes, sum(features.block_nbytes(target.grid)) // n_tasks)
    tasks = []

    def plan(
        copy: Callable[[Region], None],
        shape: Shape,
        chunks: tuple[Shape, Shape],  # of the source and of the target
        itemsize: int,
        written: Collection[tuple[int, ...]],
    ) -> None:
        for window in plan_windows(shape, *chunks, itemsize, window_bytes):
            nbytes = itemsize * math.prod(stop - start for start, stop in window)
            is_done = all(index in written for index in chunks_within(chunks[1], window))
            tasks.append(Task(partial(copy, window), nbytes, is_done))

    names = list(target.arrays)
    if isinstance(features, SparseFeatures):  # whose three arrays are copied together
        names = [name for name in names if name not in features.names]
        written = [{i for i, _ in written_chunks(target.arrays[name])} for name in features.names]
        chunks = source.grid.row_chunks[:1], target.grid.row_chunks[:1]
        # The window's rows are in memory twice while blocks are stacked.
        row_bytes = -(-2 * max(features.block_nbytes(target.grid)) // chunks[1][0])
        copy = partial(_copy_sparse_rows, source, target)
        done = {(i,) for i in set.intersection(*written)}
        plan(copy, (target.grid.n_rows,), chunks, row_bytes, done)
    for name in names:
        old, new = source.arrays[name], target.arrays[name]
        itemsize = _ID_BYTES if old.dtype.kind == "T" else old.dtype.itemsize
        copy = partial(_copy_window, old, new)
        plan(copy, old.shape, (old.chunks, new.chunks), itemsize, written_chunks(new))
    return tasks


def _copy_window(source: ZarrArray, target: ZarrArray, window: Region) -> None:
    """Fill the target chunks of a window from the source chunks that overlap it."""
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
    """Fill the target blocks of some rows from the source blocks that overlap them."""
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
    """Group the chunks of the target into windows, in row-major order.

    ``source_chunks`` and ``target_chunks`` are the shapes of a chunk of each array. Windows take at
    most ``window_bytes``, but have at least one chunk. Their size is the smallest one that reads
    hardly more chunks than the best size does.
    """
    sizes = []
    for length, chunk in zip(shape, target_chunks, strict=True):
        n_chunks = -(-length // chunk)
        # A side is cut into 1, 2, 3, ... windows of whole chunks, as equal as possible.
        sizes.append(sorted({-(-n_chunks // n) * chunk for n in range(1, n_chunks + 1)}))
    n_reads = {
        window: math.prod(map(_count_reads, shape, source_chunks, window))
        for window in product(*sizes)
        if math.prod(window) * itemsize <= window_bytes or window == target_chunks
    }
    most_reads = _MOST_READS * min(n_reads.values())
    window = min((w for w, n in n_reads.items() if n <= most_reads), key=math.prod)
    whole = tuple((0, length) for length in shape)
    return [chunk_region(shape, window, index) for index in chunks_within(window, whole)]


def _count_reads(length: int, chunk: int, window: int) -> int:
    """Count how often windows along one side read a chunk."""
    starts = range(0, length, window)
    return sum(-(-min(start + window, length) // chunk) - start // chunk for start in starts)


def chunks_within(chunks: Shape, region: Region) -> list[tuple[int, ...]]:
    """Return the indices of all chunks that overlap a region, in row-major order."""
    spans = zip(region, chunks, strict=True)
    return list(product(*(range(a // size, -(-b // size)) for (a, b), size in spans)))


def overlap(region: Region, other: Region) -> tuple[slice, ...]:
    """Select the part of a region that another region overlaps, counted from the region's start."""
    return tuple(
        slice(max(a, c) - a, min(b, d) - a) for (a, b), (c, d) in zip(region, other, strict=True)
    )
