"""Decides to which block each row goes, and takes chunks apart and puts blocks together.

Rows are dealt like cards: each run of ``n_blocks`` consecutive rows gives one row to every block,
starting with a random one. Every block is therefore a stratified sample of the stored order, and
a row's place depends only on its position in the data, not on the chunk that it is in.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import issparse

from dask_dml._data.blocks.block_source import RawBlock, Source, make_raw_block
from dask_dml._data.collections.chunking import BLOCK_BYTES, ceil_divide, split_evenly
from dask_dml._math.matrix.operations import (
    as_csr,
    check_structure,
    is_csr,
    stack_rows,
    take_rows,
)
from dask_dml._utils.batches import chunk_edges, group_neighbors
from dask_dml.errors import DataError

# Small chunks are merged into this many blocks, since an average of many short runs of SGD gets
# less far than an average of a few long ones.
USUAL_BLOCKS = 8
_SPARE_BLOCK = 0.1  # Rows that would fill less of a block than this do not get one of their own.
# The random starts are drawn for this many runs of rows at a time.
_RUNS_PER_DRAW = 4096
# These keep the two uses of the seed apart.
_SHIFT_STREAM = 0
_PERMUTATION_STREAM = 1


def count_shuffled_blocks(source: Source, n_usual: int = USUAL_BLOCKS) -> int:
    """Return the number of blocks to shuffle a source into.

    This is the smallest multiple of ``n_usual`` that keeps blocks within `BLOCK_BYTES`. It is
    capped at the number of blocks that the rows fill at the length of the source's largest block: a
    round takes as long as its largest block, so shorter ones are not needed.
    """
    n_for_memory = max(math.ceil(sum(source.block_nbytes) / BLOCK_BYTES), 1)
    n_at_largest_length = math.ceil(sum(source.row_chunks) / max(source.row_chunks) - _SPARE_BLOCK)
    n_rounded_up = math.ceil(n_for_memory / n_usual) * n_usual
    return min(n_rounded_up, n_at_largest_length)


class RoutedRows(NamedTuple):
    """Rows in their stored order, and the number of the block that each goes to."""

    rows: RawBlock
    blocks: NDArray[np.int32]

    def select(self, wanted: range) -> RoutedRows:
        """Return the rows whose destination is among the ``wanted`` blocks."""
        chosen = np.flatnonzero((self.blocks >= wanted.start) & (self.blocks < wanted.stop))
        return RoutedRows(take_block_rows(self.rows, chosen), self.blocks[chosen])


class ChunkGroup(NamedTuple):
    """Consecutive chunks of the data, which are dealt together."""

    numbers: tuple[int, ...]
    lengths: tuple[int, ...]
    first_row: int


@dataclass(frozen=True)
class ShufflePlan:
    """A permutation of ``n_rows`` rows into blocks whose lengths differ by at most one."""

    n_rows: int
    n_blocks: int
    seed: int

    @property
    def row_chunks(self) -> tuple[int, ...]:
        """The number of rows in each block."""
        return split_evenly(self.n_rows, self.n_blocks)

    def assign(self, start: int, stop: int) -> NDArray[np.int32]:
        """Return the block that each of the rows from ``start`` up to ``stop`` goes to.

        Each *run* of ``n_blocks`` consecutive rows gives one row to every block, starting with a
        random one.
        """
        runs, positions = np.divmod(np.arange(start, stop), self.n_blocks)
        shift_of_run = self._draw_shifts(runs[0], runs[-1] + 1)
        shifts = shift_of_run[runs - runs[0]]
        return np.asarray((positions + shifts) % self.n_blocks, np.int32)

    def list_rows(self, block: int) -> NDArray[np.intp]:
        """Return the rows that `assign` gives to a block, in their stored order."""
        n_runs = self.row_chunks[block]  # It gets one row from each run of `n_blocks` rows.
        # A row goes to the block `(position in its run + shift) % n_blocks`. We solve this for the
        # position.
        positions = (block - self._draw_shifts(0, n_runs)) % self.n_blocks
        return np.asarray(np.arange(n_runs) * self.n_blocks + positions, np.intp)

    def _draw_shifts(self, first_run: int, stop_run: int) -> NDArray[np.int64]:
        """Return a random shift for each run from ``first_run`` up to ``stop_run``.

        A run is ``n_blocks`` consecutive rows. Its i-th row goes to the block ``(i + shift) %
        n_blocks``.
        """
        # Each batch of runs has its own generator, so that any range can be drawn by itself.
        batches = range(first_run // _RUNS_PER_DRAW, ceil_divide(stop_run, _RUNS_PER_DRAW))
        generators = [np.random.default_rng([self.seed, _SHIFT_STREAM, batch]) for batch in batches]
        drawn = np.concatenate([rng.integers(2**31, size=_RUNS_PER_DRAW) for rng in generators])
        first_drawn_run = batches.start * _RUNS_PER_DRAW
        runs = np.arange(first_run, stop_run)
        shifts = drawn[runs - first_drawn_run]
        # The last run may be incomplete, and then goes to the first blocks.
        is_incomplete = runs == self.n_rows // self.n_blocks
        return np.where(is_incomplete, 0, shifts)

    def permute(self, block: int) -> NDArray[np.intp]:
        """Return the order in which a block holds the rows that it is dealt."""
        rng = np.random.default_rng([self.seed, _PERMUTATION_STREAM, block])
        return rng.permutation(self.row_chunks[block])

    def group_chunks(self, chunk_lengths: Sequence[int]) -> list[ChunkGroup]:
        """Group the chunks that have rows, so that many small ones are not cut into tiny pieces."""
        numbers = np.flatnonzero(chunk_lengths).tolist()
        lengths = [int(chunk_lengths[number]) for number in numbers]
        starts = chunk_edges(lengths)
        return [
            ChunkGroup(tuple(numbers[span]), tuple(lengths[span]), starts[span.start])
            for span in group_neighbors(lengths, max_size=self.row_chunks[0])
        ]

    def deal(self, group: ChunkGroup, *chunks: Sequence[Any]) -> RoutedRows:
        """Stack the chunks of a group, and determine the block that each row goes to.

        Each chunk is given as (X, y) or (X, y, sample_weight).
        """
        loaded = [
            check_chunk(make_raw_block(chunk), number, n_rows)
            for chunk, number, n_rows in zip(chunks, group.numbers, group.lengths, strict=True)
        ]
        stop = group.first_row + sum(group.lengths)
        return RoutedRows(stack_blocks(loaded), self.assign(group.first_row, stop))


def check_chunk(chunk: RawBlock, number: int, n_rows: int) -> RawBlock:
    """Return a chunk from which rows can safely be selected by position, or raise a `DataError`."""
    if issparse(chunk.X) and not is_csr(chunk.X):
        chunk = chunk._replace(X=as_csr(chunk.X))
    for name, values in zip(RawBlock._fields, chunk, strict=True):
        if values is not None and values.shape[0] != n_rows:
            raise DataError(
                f"{name} has {values.shape[0]} rows in chunk {number}, but its array declares "
                f"{n_rows}: call compute_chunk_sizes() on the array"
            )
    check_structure(chunk.X, f"X of chunk {number}")
    return chunk


def take_block_rows(block: RawBlock, rows: NDArray[np.intp]) -> RawBlock:
    """Copy some rows of a block."""
    return RawBlock._make(None if values is None else take_rows(values, rows) for values in block)


def stack_blocks(blocks: Sequence[RawBlock]) -> RawBlock:
    """Join blocks one below the other."""
    if len(blocks) == 1:
        return blocks[0]
    by_field = zip(*blocks, strict=True)
    try:
        return RawBlock._make(None if parts[0] is None else stack_rows(parts) for parts in by_field)
    except (TypeError, ValueError, AttributeError) as error:
        raise DataError(
            f"the chunks of X or y cannot be joined to shuffle their rows ({error}): give all "
            "chunks the same columns and format"
        ) from error
