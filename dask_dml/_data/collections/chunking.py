"""Block grids, which describe how the rows and columns of a dataset are split into blocks.

A dataset with ``n`` rows and ``p`` columns is an ``R x C`` grid of blocks. A horizontal layout has
``C = 1``, so every block holds complete rows. Vertical and hybrid layouts also split the columns.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, get_args

import numpy as np
from dask.utils import format_bytes

from dask_dml._utils.resources import memory_bytes
from dask_dml.errors import DataError, IncompatibleError

Layout = Literal["horizontal", "vertical", "hybrid"]
Shape = tuple[int, ...]
# The half-open range (start, stop) along each axis.
Region = tuple[tuple[int, int], ...]

# For an array of 32 MiB or more, glibc's malloc maps fresh pages and unmaps them on free. Blocks
# of that size take more than twice as long per byte to decode, so we stay just below it.
BLOCK_BYTES = 32_000_000
# Below this size, the per-block overhead of one task and one file becomes noticeable.
SMALL_BLOCK_BYTES = 4_000_000
MAX_CHUNK_BYTES = 2**31 - 2**20  # Blosc cannot compress more at once
_BLOCKS_PER_MEMORY = 32
_COLUMN_PARTS = 4
# The number of blocks is rounded up to a multiple of this, so that they can be divided evenly among
# 2, 4 or 8 workers.
_FAIR_MULTIPLE = 8
# `split_rows` splits any chunk that holds more than 1/12 of the data, so that the workers of a
# small cluster get similar loads. Chunks of up to 4 MB are never split, so small data can have
# fewer than 12 blocks.
MIN_PARTS = 12
# `split_rows` also splits any chunk above 32 MiB. A chunk of Dask's default size, 128 MiB, thus
# becomes four blocks.
PART_BYTES = 2**25


@dataclass(frozen=True, slots=True)
class BlockGrid:
    """The sizes of the blocks into which the rows and columns are split."""

    row_chunks: tuple[int, ...]  # height of each row of blocks, from top to bottom
    column_chunks: tuple[int, ...]  # width of each column of blocks, from left to right

    def __post_init__(self) -> None:
        if not self.row_chunks or min(self.row_chunks) < 1:
            raise DataError(f"row_chunks must hold positive integers, found {self.row_chunks}")
        # A width of 0 stands for a party that has no columns.
        if not self.column_chunks or min(self.column_chunks) < 0:
            raise DataError(
                f"column_chunks must hold non-negative integers, found {self.column_chunks}"
            )

    @classmethod
    def regular(
        cls, n_rows: int, n_columns: int, rows_per_block: int, columns_per_block: int
    ) -> BlockGrid:
        """Build a grid of equally shaped blocks; the last one along each axis may be smaller."""
        return cls(
            _equal_chunks(n_rows, rows_per_block, "rows"),
            _equal_chunks(n_columns, columns_per_block, "columns"),
        )

    @classmethod
    def without_columns(cls, n_rows: int, rows_per_block: int) -> BlockGrid:
        """Build a grid whose blocks have a width of 0."""
        return cls(_equal_chunks(n_rows, rows_per_block, "rows"), (0,))

    @property
    def shape(self) -> tuple[int, int]:
        """Number of blocks along the rows and along the columns, ``(R, C)``."""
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
        """Return the half-open range of rows in block row ``i``."""
        start = sum(self.row_chunks[:i])
        return start, start + self.row_chunks[i]


def chunk_region(shape: Shape, chunks: Shape, index: tuple[int, ...]) -> Region:
    """Return the region that the chunk at ``index`` covers in a regularly chunked array."""
    return tuple(
        (i * size, min((i + 1) * size, length))
        for i, size, length in zip(index, chunks, shape, strict=True)
    )


def region_shape(region: Region) -> Shape:
    """Return the length of a region along each axis."""
    return tuple(stop - start for start, stop in region)


def make_grid(
    n_rows: int,
    n_columns: int,
    itemsize: float,
    chunks: object,
    layout: Layout,
    extra_row_nbytes: float = 0.0,
) -> BlockGrid:
    """Return the grid for a user's ``chunks`` argument; "auto" sizes blocks for this machine.

    Any other value gives the shape of a block: a pair, a dict with the keys ``"rows"`` and
    ``"columns"`` (or 0 and 1), or just the number of rows. None, -1 or an omitted size means the
    whole axis. ``extra_row_nbytes`` is what a row takes besides its features, as in text. See
    `choose_grid` for the other parameters.

    Raises IncompatibleError if ``chunks`` would split the columns of a horizontal layout.
    """
    if n_columns == 0:
        return _make_grid_without_columns(n_rows, chunks, layout, extra_row_nbytes)
    if _is_auto(chunks):
        itemsize += extra_row_nbytes / n_columns
        return choose_grid(n_rows, n_columns, itemsize, layout=layout, memory_bytes=memory_bytes())
    check_layout(layout)
    height, width = _chunk_sizes(chunks)
    grid = BlockGrid.regular(
        n_rows,
        n_columns,
        n_rows if height in (None, -1) else height,
        n_columns if width in (None, -1) else width,
    )
    if layout == "horizontal" and grid.shape[1] > 1:
        raise IncompatibleError(
            f"chunks={chunks!r} splits {n_columns} columns into {grid.shape[1]} parts, and "
            "layout='horizontal' keeps rows whole: use layout='hybrid', or -1 for the columns"
        )
    block_bytes = grid.row_chunks[0] * grid.column_chunks[0] * itemsize
    if block_bytes > MAX_CHUNK_BYTES:
        raise DataError(
            f"chunks={chunks!r} makes blocks of {format_bytes(int(block_bytes))}, at most 2 GB "
            "can be compressed: use smaller chunks"
        )
    return grid


def _make_grid_without_columns(
    n_rows: int, chunks: object, layout: Layout, extra_row_nbytes: float
) -> BlockGrid:
    """Chunk a dataset that has only ids or a target as if it had one column of floats."""
    if not _is_auto(chunks):
        height, _ = _chunk_sizes(chunks)
        chunks = (height, None)
    itemsize = np.dtype(np.float64).itemsize + extra_row_nbytes
    one_column = make_grid(n_rows, n_columns=1, itemsize=itemsize, chunks=chunks, layout=layout)
    return BlockGrid.without_columns(n_rows, one_column.row_chunks[0])


def _is_auto(chunks: object) -> bool:
    return isinstance(chunks, str) and chunks == "auto"


def _chunk_sizes(chunks: Any) -> Any:
    """Normalize the ``chunks`` argument to a pair (rows, columns)."""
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
    """Choose blocks that are large enough to justify a task, yet small enough that many fit in RAM.

    A block holds at most 32 MB and at most 1/32 of ``memory_bytes``, but always at least one row.
    ``memory_bytes`` is the memory of the machine that will hold the blocks. For data of 32 MB or
    more, the number of row chunks is rounded up to a multiple of 8, so that they divide evenly
    among 2, 4 or 8 workers. This rounding is skipped for a vertical grid, or if it would make
    blocks smaller than 4 MB. Vertical and hybrid grids have up to four column chunks, and a hybrid
    grid splits the rows even if the data is small.

    ``itemsize`` is the size of one element in bytes. For sparse data, pass the total size divided
    by ``n_rows * n_columns``.
    """
    check_layout(layout)
    if n_rows < 1 or n_columns < 1:
        raise DataError(f"a dataset needs rows and columns, found shape ({n_rows}, {n_columns})")
    limit_bytes = BLOCK_BYTES
    if memory_bytes is not None:
        limit_bytes = min(limit_bytes, memory_bytes // _BLOCKS_PER_MEMORY)
    n_column_chunks = 1 if layout == "horizontal" else min(_COLUMN_PARTS, n_columns)
    columns_per_block = ceil_divide(n_columns, n_column_chunks)
    row_bytes = columns_per_block * itemsize
    max_rows = max(1, int(limit_bytes / row_bytes))
    n_row_chunks = ceil_divide(n_rows, max_rows)
    if layout == "hybrid":
        n_row_chunks = max(n_row_chunks, 2)
    if layout != "vertical":
        # Prefer a count that workers can share evenly, unless the blocks would get too small.
        n_rounded_up = ceil_divide(n_row_chunks, _FAIR_MULTIPLE) * _FAIR_MULTIPLE
        if n_rows * row_bytes >= n_rounded_up * SMALL_BLOCK_BYTES:
            n_row_chunks = n_rounded_up
    rows_per_block = ceil_divide(n_rows, min(n_row_chunks, n_rows))
    return BlockGrid.regular(n_rows, n_columns, rows_per_block, columns_per_block)


def ceil_divide(dividend: int, divisor: int) -> int:
    """Divide integers and round up, without going through floats."""
    return -(-dividend // divisor)


def split_evenly(total: int, n_parts: int) -> tuple[int, ...]:
    """Return sizes that add up to ``total`` and differ by at most one, the larger ones first."""
    size, n_larger = divmod(total, n_parts)
    return (size + 1,) * n_larger + (size,) * (n_parts - n_larger)


def choose_part_bytes(total_bytes: float, min_parts: int) -> int:
    """Return the size limit for a part: an equal share, clipped to between 4 MB and 32 MiB."""
    fair_bytes = math.ceil(total_bytes / min_parts)
    return min(max(fair_bytes, SMALL_BLOCK_BYTES), PART_BYTES)


def split_rows(
    row_chunks: Sequence[int],
    chunk_nbytes: Sequence[float],
    min_parts: int = MIN_PARTS,
    max_rows: float = math.inf,
) -> list[tuple[int, ...]]:
    """Split chunks that are too large to be distributed evenly among workers.

    ``row_chunks`` and ``chunk_nbytes`` give the number of rows and bytes in each chunk. For each
    chunk, the result lists the row counts of its parts, which differ by at most one.

    The number of parts is doubled until they are within `choose_part_bytes` and ``max_rows``, or
    until there would be more parts than rows.

    Examples
    --------
    >>> split_rows([102, 10], [60e6, 3e6], min_parts=4)
    [(26, 26, 25, 25), (10,)]
    """
    limit_bytes = choose_part_bytes(sum(chunk_nbytes), min_parts)
    split = []
    for n_rows, nbytes in zip(row_chunks, chunk_nbytes, strict=True):
        n_needed = max(nbytes / limit_bytes, n_rows / max_rows)
        n_parts = 1
        while n_parts < n_needed and 2 * n_parts <= n_rows:
            n_parts *= 2
        split.append(split_evenly(n_rows, n_parts))
    return split


def check_layout(layout: str) -> None:
    """Raise DataError if a layout is unknown."""
    if layout not in get_args(Layout):
        raise DataError(f"layout must be one of {', '.join(get_args(Layout))}, found {layout!r}")


def _equal_chunks(n: int, size: int, what: str) -> tuple[int, ...]:
    """Split ``n`` into chunks of ``size`` and a shorter rest. ``what`` names the axis in errors."""
    if n < 1 or size < 1:
        raise DataError(f"{what} and {what} per block must be at least 1, found {n} and {size}")
    n_full, rest = divmod(n, size)
    full_chunks = (size,) * n_full
    return (*full_chunks, rest) if rest else full_chunks
