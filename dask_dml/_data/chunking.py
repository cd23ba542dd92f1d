"""Block grids: how the rows and columns of a dataset are cut into blocks.

A dataset of ``n`` rows and ``p`` columns is an ``R x C`` grid of blocks. A horizontal layout has
one block across, so that rows are whole. Vertical and hybrid layouts cut the columns too. An
`Overview` tells the sizes of the blocks, and advises better ones.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any, Literal, get_args

import dask.array as da
import numpy as np
from dask.utils import format_bytes

from dask_dml._data.compute import THIS_PROCESS, Worker, is_cluster
from dask_dml._utils.resources import memory_bytes
from dask_dml.errors import DataError, IncompatibleError

Layout = Literal["horizontal", "vertical", "hybrid"]
Shape = tuple[int, ...]
# First index and the index after the last, along each axis.
Region = tuple[tuple[int, int], ...]

# From 32 MiB on, glibc's malloc gets new pages from the system for each array and returns them at
# once: decoding a byte of a larger block takes more than twice as long.
BLOCK_BYTES = 32_000_000
# Below this size a block's overhead, a task and a file, counts.
SMALL_BLOCK_BYTES = 4_000_000
MAX_CHUNK_BYTES = 2**31 - 2**20  # Blosc cannot compress more at once
_BLOCKS_PER_MEMORY = 32
_COLUMN_PARTS = 4
# Blocks come in multiples of this number, so that 2, 4 or 8 workers share them evenly.
_FAIR_MULTIPLE = 8
# Given chunks are cut into a dozen parts or more, which any few workers share about evenly.
FEWEST_PARTS = 12
# Dask's default chunks of 128 MiB make four parts.
PART_BYTES = 2**25

_MANY_BLOCKS = 64
_MOST_IMBALANCE = 1.2
# A fit that reads its data in each pass keeps half of the memory free for six blocks a thread.
_BLOCKS_PER_THREAD = 6
_MEMORY_SHARE = 0.5
_WIDE_COLUMNS = 2_000
_NARROW_RATIO = 10


@dataclass(frozen=True, slots=True)
class BlockGrid:
    """Sizes of the blocks into which rows and columns are cut."""

    row_chunks: tuple[int, ...]  # number of rows of each row of blocks, from the top
    column_chunks: tuple[int, ...]  # number of columns of each column of blocks, from the left

    def __post_init__(self) -> None:
        for name in ("row_chunks", "column_chunks"):
            chunks = getattr(self, name)
            if not chunks or min(chunks) < 1:
                raise DataError(f"{name} must hold positive integers, found {chunks}")

    @classmethod
    def regular(
        cls, n_rows: int, n_columns: int, rows_per_block: int, columns_per_block: int
    ) -> BlockGrid:
        """Cut into blocks of equal shape; the last ones may be smaller."""
        return cls(
            _equal_chunks(n_rows, rows_per_block, "rows"),
            _equal_chunks(n_columns, columns_per_block, "columns"),
        )

    @property
    def shape(self) -> tuple[int, int]:
        """Number of blocks down and across, ``(R, C)``."""
        return len(self.row_chunks), len(self.column_chunks)

    @property
    def n_rows(self) -> int:
        """Number of rows of the data."""
        return sum(self.row_chunks)

    @property
    def n_columns(self) -> int:
        """Number of columns of the data."""
        return sum(self.column_chunks)

    def row_bounds(self, i: int) -> tuple[int, int]:
        """Return the first row of block row ``i`` and the row after its last."""
        start = sum(self.row_chunks[:i])
        return start, start + self.row_chunks[i]


def chunk_region(shape: Shape, chunks: Shape, index: tuple[int, ...]) -> Region:
    """Return where the chunk with an index lies in an array with chunks of one shape."""
    return tuple(
        (i * size, min((i + 1) * size, length))
        for i, size, length in zip(index, chunks, shape, strict=True)
    )


def make_grid(
    n_rows: int, n_columns: int, itemsize: float, chunks: Any, layout: Layout
) -> BlockGrid:
    """Return the grid that a user's ``chunks`` ask for; "auto" fits blocks to this machine.

    Otherwise ``chunks`` are the rows and columns of a block: a pair, a dict with the keys
    ``"rows"`` and ``"columns"`` or 0 and 1, or the rows alone. None, -1 and a missing number stand
    for the whole side. See `choose_grid` for the other parameters.

    IncompatibleError says that ``chunks`` cut the columns of a horizontal layout.
    """
    if isinstance(chunks, str) and chunks == "auto":
        return choose_grid(n_rows, n_columns, itemsize, layout, memory_bytes())
    check_layout(layout)
    rows, columns = _chunk_sizes(chunks)
    grid = BlockGrid.regular(
        n_rows,
        n_columns,
        n_rows if rows in (None, -1) else rows,
        n_columns if columns in (None, -1) else columns,
    )
    if layout == "horizontal" and grid.shape[1] > 1:
        raise IncompatibleError(
            f"chunks={chunks!r} cuts {n_columns} columns into {grid.shape[1]} parts, and "
            "layout='horizontal' keeps rows whole: use layout='hybrid', or -1 for the columns"
        )
    block_bytes = grid.row_chunks[0] * grid.column_chunks[0] * itemsize
    if block_bytes > MAX_CHUNK_BYTES:
        raise DataError(
            f"chunks={chunks!r} makes blocks of {block_bytes / 1e9:.1f} GB, at most 2 GB can be "
            "compressed: use smaller chunks"
        )
    return grid


def _chunk_sizes(chunks: Any) -> Any:
    """Return the rows and columns of a block as they were asked for."""
    sizes = chunks
    if isinstance(chunks, int | np.integer) and not isinstance(chunks, bool):
        sizes = (chunks, None)
    elif isinstance(chunks, dict) and set(chunks) <= {"rows", "columns", 0, 1}:
        sizes = (chunks.get("rows", chunks.get(0)), chunks.get("columns", chunks.get(1)))
    is_pair = isinstance(sizes, tuple | list) and len(sizes) == 2
    if is_pair and all(isinstance(size, int | np.integer | None) for size in sizes):
        return sizes
    raise DataError(
        "chunks must be 'auto', (rows, columns), {'rows': ..., 'columns': ...} or a number of "
        f"rows, found {chunks!r}"
    )


def choose_grid(
    n_rows: int,
    n_columns: int,
    itemsize: float,
    layout: Layout = "horizontal",
    memory_bytes: int | None = None,
) -> BlockGrid:
    """Choose blocks that are large enough to be worth a task and small enough to hold many.

    A block has at most 32 MB and a 32nd of ``memory_bytes``, the memory of the machine that will
    hold blocks, but at least one row. From 32 MB on, the number of blocks down is a multiple of 8,
    so that 2, 4 or 8 workers share them evenly, unless blocks would be smaller than 4 MB. Vertical
    and hybrid grids have up to four blocks across.

    ``itemsize`` has the bytes of a value; for sparse data, all bytes divided by rows times columns.
    """
    check_layout(layout)
    if n_rows < 1 or n_columns < 1:
        raise DataError(f"a dataset needs rows and columns, found shape ({n_rows}, {n_columns})")
    limit_bytes = BLOCK_BYTES
    if memory_bytes is not None:
        limit_bytes = min(limit_bytes, memory_bytes // _BLOCKS_PER_MEMORY)
    n_parts = 1 if layout == "horizontal" else min(_COLUMN_PARTS, n_columns)
    columns_per_block = -(-n_columns // n_parts)
    row_bytes = columns_per_block * itemsize
    n_blocks = -(-n_rows // max(1, int(limit_bytes / row_bytes)))
    if layout == "hybrid":
        n_blocks = max(n_blocks, 2)
    if layout != "vertical":
        n_fair = -(-n_blocks // _FAIR_MULTIPLE) * _FAIR_MULTIPLE
        if n_rows * row_bytes >= n_fair * SMALL_BLOCK_BYTES:
            n_blocks = n_fair
    return BlockGrid.regular(
        n_rows, n_columns, -(-n_rows // min(n_blocks, n_rows)), columns_per_block
    )


def split_rows(
    row_chunks: Sequence[int], chunk_nbytes: Sequence[float], fewest: int = FEWEST_PARTS
) -> list[tuple[int, ...]]:
    """Cut chunks that are too large to be shared evenly into parts.

    ``row_chunks`` and ``chunk_nbytes`` have the rows and the bytes of each chunk. The result has
    the rows of each chunk's parts, which differ by one at most. A chunk has the fewest parts, out
    of 1, 2, 4, ..., that are no larger than all bytes over ``fewest``. That limit is at least 4 MB
    and at most 32 MiB. A single row may be larger.

    Examples
    --------
    >>> split_rows([100, 10], [60e6, 6e6])
    [(13, 13, 13, 13, 12, 12, 12, 12), (10,)]
    """
    fair = math.ceil(sum(chunk_nbytes) / fewest)
    limit = min(max(fair, SMALL_BLOCK_BYTES), PART_BYTES)
    split = []
    for n_rows, nbytes in zip(row_chunks, chunk_nbytes, strict=True):
        n_parts = 1
        while nbytes > n_parts * limit and 2 * n_parts <= n_rows:
            n_parts *= 2
        least, n_more = divmod(n_rows, n_parts)
        split.append((least + 1,) * n_more + (least,) * (n_parts - n_more))
    return split


def check_layout(layout: str) -> None:
    """Raise DataError if a layout is unknown."""
    if layout not in get_args(Layout):
        raise DataError(f"layout must be one of {', '.join(get_args(Layout))}, found {layout!r}")


def _equal_chunks(n: int, size: int, what: str) -> tuple[int, ...]:
    if n < 1 or size < 1:
        raise DataError(f"{what} and {what} per block must be at least 1, found {n} and {size}")
    whole, rest = divmod(n, size)
    return (size,) * whole + ((rest,) if rest else ())


@dataclass(frozen=True)
class Overview:
    """Sizes of a dataset's blocks."""

    n_blocks: int
    block_bytes: int  # size of the largest block in memory
    total_bytes: int  # size of all features in memory
    workers: int  # number of workers; 0 if this process computes
    # Smallest and largest share of a worker, if blocks are shared as evenly as possible.
    worker_bytes: tuple[int, int]
    advice: tuple[str, ...]  # see `advise`

    @classmethod
    def of_blocks(
        cls, grid: BlockGrid, layout: Layout, row_nbytes: Sequence[int], workers: Sequence[Worker]
    ) -> Overview:
        """Sum up the sizes of blocks; see `advise` for the parameters."""
        sizes = block_sizes(grid, row_nbytes)
        shared = share_out(sizes, len(workers))
        return cls(
            n_blocks=len(sizes),
            block_bytes=int(max(sizes)),
            total_bytes=sum(row_nbytes),
            workers=len(workers) if is_cluster(workers) else 0,
            worker_bytes=(int(shared[0]), int(shared[-1])),
            advice=tuple(advise(grid, layout, row_nbytes, workers)),
        )

    def lines(self) -> dict[str, str]:
        """Describe the sizes in words."""
        least, most = map(format_bytes, self.worker_bytes)
        share = most if least == most else f"{least} to {most}"
        return {
            "bytes": format_bytes(self.total_bytes),
            "bytes a block": f"{format_bytes(self.block_bytes)} at most",
            "bytes a worker": f"{share} on each of {self.workers} workers"
            if self.workers
            else f"{share} in {THIS_PROCESS}",
        }


def block_sizes(grid: BlockGrid, row_nbytes: Sequence[int]) -> list[float]:
    """Return the bytes of each block in memory, in row-major order."""
    return [
        nbytes * (columns / grid.n_columns)
        for nbytes in row_nbytes
        for columns in grid.column_chunks
    ]


def share_out(sizes: Sequence[float], n_workers: int) -> list[float]:
    """Return the bytes of each worker, sorted, if blocks are shared as evenly as possible."""
    heap = [0.0] * n_workers
    # The largest block that is left goes to the worker with the smallest share.
    for size in sorted(sizes, reverse=True):
        heapq.heapreplace(heap, heap[0] + size)
    return sorted(heap)


def advise(
    grid: BlockGrid, layout: Layout, row_nbytes: Sequence[int], workers: Sequence[Worker]
) -> list[str]:
    """Advise how to change a dataset's grid, in a sentence for each problem.

    ``row_nbytes`` has the bytes in memory of each row of blocks. The page on data lists when there
    is advice.
    """
    sizes, found = block_sizes(grid, row_nbytes), []
    n_threads = sum(worker.n_threads for worker in workers)
    thread_bytes = int(min(worker.memory_bytes / worker.n_threads for worker in workers))
    problem = ""
    if len(sizes) > _MANY_BLOCKS and sum(sizes) < len(sizes) * SMALL_BLOCK_BYTES:
        mean = format_bytes(int(sum(sizes) / len(sizes)))
        problem = f"{len(sizes):,} blocks of {mean} on average are many small ones"
    elif max(sizes) * _BLOCKS_PER_THREAD > _MEMORY_SHARE * thread_bytes:
        problem = (
            f"blocks of {format_bytes(int(max(sizes)))} are too large for workers with "
            f"{format_bytes(thread_bytes)} a thread"
        )
    if problem:
        itemsize = sum(sizes) / (grid.n_rows * grid.n_columns)
        better = choose_grid(grid.n_rows, grid.n_columns, itemsize, layout, thread_bytes)
        chunks = better.row_chunks[0], better.column_chunks[0]
        found.append(f"{problem}: repartition with chunks={chunks}")
    for name, side in {"rows": row_nbytes, "columns": grid.column_chunks}.items():
        if (ratio := _imbalance(side)) > _MOST_IMBALANCE:
            found.append(
                f"the largest of the {name} of blocks has {ratio:.2f} times the mean of their "
                f"bytes: repartition with chunks that divide the {name} evenly"
            )
    if len(sizes) < n_threads:
        if sum(sizes) >= max(BLOCK_BYTES, n_threads * SMALL_BLOCK_BYTES):
            rows = -(-grid.n_rows * grid.shape[1] // n_threads)
            found.append(
                f"{len(sizes)} blocks for {n_threads} threads, some of which have nothing to do: "
                f"repartition with chunks=({rows}, {max(grid.column_chunks)})"
            )
    elif (ratio := _imbalance(share_out(sizes, len(workers)))) > _MOST_IMBALANCE:
        found.append(
            f"{len(sizes)} blocks cannot be shared out evenly among {len(workers)} workers, of "
            f"which one has {ratio:.2f} times the mean: repartition into more blocks, best a "
            f"multiple of {len(workers)}"
        )
    shape = f"{grid.n_rows:,} rows x {grid.n_columns:,} columns"
    if layout == "horizontal" and grid.n_columns > max(_WIDE_COLUMNS, grid.n_rows):
        found.append(f"{shape} are wide: layout='vertical' shares out the columns")
    is_narrow = grid.n_columns <= min(_WIDE_COLUMNS, grid.n_rows / _NARROW_RATIO)
    if layout == "vertical" and is_narrow:
        found.append(
            f"{shape} are narrow: layout='horizontal' is faster, unless the columns belong to "
            "different owners"
        )
    return found


def _imbalance(values: Sequence[float]) -> float:
    """Divide the largest value by the mean."""
    return max(values) * len(values) / sum(values)


def as_html(facts: Mapping[str, str], X: da.Array, below: str = "") -> str:
    """Show facts about a dataset beside Dask's picture of its blocks, for notebooks."""
    rows = "".join(
        f'<tr><th scope="row">{escape(name)}</th><td>{escape(fact)}</td></tr>'
        for name, fact in facts.items()
    )
    return (
        '<div style="display: flex; flex-wrap: wrap; gap: 1em; align-items: flex-start">'
        f"<div><table>{rows}</table>{below}</div>{X.to_svg(size=240)}</div>"
    )
