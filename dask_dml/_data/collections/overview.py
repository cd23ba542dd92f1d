"""Report the sizes of a dataset's blocks, and suggest better ones."""

from __future__ import annotations

import heapq
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape

import dask.array as da
from dask.utils import format_bytes

from dask_dml._data.collections.chunking import (
    BLOCK_BYTES,
    SMALL_BLOCK_BYTES,
    BlockGrid,
    Layout,
    ceil_divide,
    choose_grid,
)
from dask_dml._data.collections.compute import THIS_PROCESS, Worker, is_cluster
from dask_dml._utils.html.formats import format_count
from dask_dml._utils.html.rendering import wrap_for_notebook

# The thresholds of `advise` follow.
_MANY_BLOCKS = 64
_MAX_IMBALANCE = 1.2
# For an out-of-core fit, six blocks per thread must fit in a worker's memory.
_BLOCKS_PER_THREAD = 6
# Data is wide above this many columns, and narrow from this many rows per column on.
_WIDE_COLUMNS = 2_000
_NARROW_RATIO = 10


@dataclass(frozen=True)
class Overview:
    """Sizes of a dataset's blocks."""

    n_blocks: int
    block_bytes: int  # size of the largest block in memory
    total_bytes: int  # size of all features in memory
    workers: int  # number of workers, or 0 if there is no cluster
    # The number of bytes on the least loaded and on the most loaded worker, assuming that the
    # blocks are spread as evenly as possible.
    worker_bytes: tuple[int, int]
    advice: tuple[str, ...]  # suggestions for better block sizes or a better layout, from `advise`

    @classmethod
    def of_blocks(
        cls, grid: BlockGrid, layout: Layout, row_nbytes: Sequence[int], workers: Sequence[Worker]
    ) -> Overview:
        """Summarize the block sizes; see `advise` for the parameters."""
        sizes = block_sizes(grid.column_chunks, row_nbytes)
        loads = balanced_loads(sizes, len(workers))
        return cls(
            n_blocks=len(sizes),
            block_bytes=int(max(sizes)),
            total_bytes=sum(row_nbytes),
            workers=len(workers) if is_cluster(workers) else 0,
            worker_bytes=(int(loads[0]), int(loads[-1])),
            advice=tuple(advise(grid, layout, row_nbytes, workers)),
        )

    def lines(self) -> dict[str, str]:
        """Return the sizes as human-readable text, keyed by label."""
        least, most = map(format_bytes, self.worker_bytes)
        per_worker = most if least == most else f"{least} to {most}"
        workers = format_count(self.workers, "worker")
        where = f"on each of {workers}" if self.workers else f"in {THIS_PROCESS}"
        return {
            "bytes": format_bytes(self.total_bytes),
            "bytes a block": f"{format_bytes(self.block_bytes)} at most",
            "bytes a worker": f"{per_worker} {where}",
        }


def block_sizes(widths: Sequence[int], row_nbytes: Sequence[int]) -> list[float]:
    """Return the bytes of each block in memory, in row-major order.

    ``row_nbytes`` has the size of each row chunk, which its blocks share by their widths.
    """
    total = max(sum(widths), 1)
    return [nbytes * (width / total) for nbytes in row_nbytes for width in widths]


def balanced_loads(sizes: Sequence[float], n_workers: int) -> list[float]:
    """Spread blocks as evenly as possible over the workers; return each worker's bytes, sorted."""
    heap = [0.0] * n_workers
    # Greedily assign the largest remaining block to the least loaded worker.
    for size in sorted(sizes, reverse=True):
        heapq.heapreplace(heap, heap[0] + size)
    return sorted(heap)


def advise(
    grid: BlockGrid, layout: Layout, row_nbytes: Sequence[int], workers: Sequence[Worker]
) -> list[str]:
    """Suggest better block sizes or a better layout for a dataset, one sentence per problem.

    ``row_nbytes`` is the in-memory size of each row chunk, across all columns.
    """
    if grid.n_columns == 0:
        return []
    sizes = block_sizes(grid.column_chunks, row_nbytes)
    advice = [
        _advise_on_block_size(grid, layout, sizes, workers),
        _advise_on_unequal_blocks("rows", row_nbytes),
        _advise_on_unequal_blocks("columns", grid.column_chunks),
        _advise_on_block_count(grid, sizes, workers),
        _advise_on_layout(grid, layout),
    ]
    return [sentence for sentence in advice if sentence is not None]


def _advise_on_block_size(
    grid: BlockGrid, layout: Layout, sizes: Sequence[float], workers: Sequence[Worker]
) -> str | None:
    """Suggest other chunks if the blocks, whose ``sizes`` are in bytes, are tiny or too large."""
    smallest = min(workers, key=lambda worker: worker.memory.limit_bytes / worker.n_threads)
    thread_bytes = int(min(smallest.memory.limit_bytes / smallest.n_threads, sys.maxsize))
    if len(sizes) > _MANY_BLOCKS and sum(sizes) < len(sizes) * SMALL_BLOCK_BYTES:
        mean = format_bytes(int(sum(sizes) / len(sizes)))
        problem = f"{len(sizes):,} blocks of {mean} on average are too many and too small"
    elif max(sizes) * _BLOCKS_PER_THREAD * smallest.n_threads > smallest.memory.resident_bytes:
        problem = (
            f"blocks of {format_bytes(int(max(sizes)))} are too large for workers with "
            f"{format_bytes(thread_bytes)} per thread"
        )
    else:
        return None
    itemsize = sum(sizes) / (grid.n_rows * grid.n_columns)
    better = choose_grid(grid.n_rows, grid.n_columns, itemsize, layout, memory_bytes=thread_bytes)
    chunks = (better.row_chunks[0], better.column_chunks[0])
    return f"{problem}: repartition with chunks={chunks}"


def _advise_on_unequal_blocks(axis: str, sizes: Sequence[float]) -> str | None:
    ratio = _imbalance(sizes)
    if ratio <= _MAX_IMBALANCE:
        return None
    return (
        f"the largest of the {axis} of blocks has {ratio:.2f} times the mean of their "
        f"bytes: repartition with chunks that divide the {axis} evenly"
    )


def _advise_on_block_count(
    grid: BlockGrid, sizes: Sequence[float], workers: Sequence[Worker]
) -> str | None:
    """Suggest more blocks if threads would be idle, or else if workers' loads would be uneven."""
    n_threads = sum(worker.n_threads for worker in workers)
    if len(sizes) < n_threads:
        is_worth_splitting = sum(sizes) >= max(BLOCK_BYTES, n_threads * SMALL_BLOCK_BYTES)
        if not is_worth_splitting:
            return None
        rows_per_block = ceil_divide(grid.n_rows * len(grid.column_chunks), n_threads)
        return (
            f"{format_count(len(sizes), 'block')} for {n_threads} threads, "
            "some of which have nothing to do: "
            f"repartition with chunks=({rows_per_block}, {max(grid.column_chunks)})"
        )
    ratio = _imbalance(balanced_loads(sizes, len(workers)))
    if ratio <= _MAX_IMBALANCE:
        return None
    return (
        f"{len(sizes)} blocks cannot be distributed evenly among {len(workers)} workers, of "
        f"which one has {ratio:.2f} times the mean: repartition into more blocks, ideally a "
        f"multiple of {len(workers)}"
    )


def _advise_on_layout(grid: BlockGrid, layout: Layout) -> str | None:
    shape = f"{grid.n_rows:,} rows x {grid.n_columns:,} columns"
    is_wide = grid.n_columns > max(_WIDE_COLUMNS, grid.n_rows)
    if layout == "horizontal" and is_wide:
        return f"{shape} are wide: layout='vertical' distributes the columns"
    is_narrow = grid.n_columns <= min(_WIDE_COLUMNS, grid.n_rows / _NARROW_RATIO)
    if layout == "vertical" and is_narrow:
        return (
            f"{shape} are narrow: layout='horizontal' is faster, unless the columns belong to "
            "different parties"
        )
    return None


def _imbalance(values: Sequence[float]) -> float:
    """Divide the largest value by the mean."""
    return max(values) * len(values) / sum(values)


def as_html(facts: Mapping[str, str], X: da.Array, below: str = "") -> str:
    """Render a table of dataset properties next to Dask's chunk diagram, for notebooks."""
    rows = "".join(
        f'<tr><th scope="row">{escape(name)}</th><td>{escape(fact)}</td></tr>'
        for name, fact in facts.items()
    )
    diagram = X.to_svg(size=240) if X.size else ""  # Dask cannot draw an empty array.
    return wrap_for_notebook(
        '<div style="display: flex; flex-wrap: wrap; gap: 1em; align-items: flex-start">'
        f"<div><table>{rows}</table>{below}</div>{diagram}</div>"
    )
