"""Shuffles rows that are in this process."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from dask_dml._data.blocks.block_source import ArraySource, BlockLoader, RawBlock, Source
from dask_dml._data.blocks.shuffle.plan import (
    ShufflePlan,
    check_chunk,
    stack_blocks,
    take_block_rows,
)
from dask_dml._math.matrix.operations import matrix_nbytes


def shuffle_in_memory(source: Source, plan: ShufflePlan) -> ArraySource:
    """Return the shuffled source, which copies the rows of a block only when it is loaded.

    A lazy source is first read into memory as a whole.
    """
    if isinstance(source, ArraySource):
        rows = RawBlock(source.X, source.y, source.sample_weight)
        whole = check_chunk(rows, number=0, n_rows=plan.n_rows)
    else:
        blocks = [
            check_chunk(load(), number, source.row_chunks[number])
            for number, load in enumerate(source.loaders())
        ]
        whole = stack_blocks([block for block in blocks if len(block.y)])
    return _ShuffledArrays(
        whole.X,
        whole.y,
        whole.sample_weight,
        feature_names=source.feature_names,
        row_chunks=plan.row_chunks,
        plan=plan,
    )


@dataclass(frozen=True, eq=False)
class _ShuffledArrays(ArraySource):
    plan: ShufflePlan = field(kw_only=True)

    @property
    def block_nbytes(self) -> tuple[float, ...]:
        row_nbytes = matrix_nbytes(self.X) / self.plan.n_rows
        return tuple(n_rows * row_nbytes for n_rows in self.row_chunks)

    def loaders(self) -> list[BlockLoader]:
        return [partial(self._load, block) for block in range(self.plan.n_blocks)]

    def _load(self, block: int) -> RawBlock:
        rows = self.plan.list_rows(block)[self.plan.permute(block)]
        return take_block_rows(RawBlock(self.X, self.y, self.sample_weight), rows)
