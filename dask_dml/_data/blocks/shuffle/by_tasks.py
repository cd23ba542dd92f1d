"""Shuffles rows with a task graph, which Dask runs and repairs as it does any other."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any
from uuid import uuid4

import numpy as np
from dask.task_spec import List, TaskRef
from dask.typing import Key

from dask_dml._data.blocks.block_source import DaskSource, RawBlock, merge_graphs
from dask_dml._data.blocks.shuffle.plan import (
    RoutedRows,
    ShufflePlan,
    stack_blocks,
    take_block_rows,
)
from dask_dml._data.collections.compute import TaskGraph
from dask_dml._data.collections.dask_arrays import select_item
from dask_dml._utils.batches import group_neighbors, iter_batches

# A stage cuts its inputs into at most this many pieces. More blocks take several stages, so that
# the number of tasks does not grow with the square of theirs.
_MAX_PIECES = 32


def shuffle_by_tasks(source: DaskSource, plan: ShufflePlan) -> DaskSource:
    """Return the shuffled source. Compute its chunks together, since each depends on all rows."""
    chunks = source.loaded_chunks(is_local=False)
    graph = _ShuffleGraph(plan)
    n_rows_by_task: dict[Key, float] = {}
    chunk_lengths = source.parts[0].chunks[0]
    for group in plan.group_chunks(chunk_lengths):
        inputs = []
        for number in group.numbers:
            references = [TaskRef(value.key) for value in chunks[number]]
            inputs.append(List(*references))
        key = graph.add("shuffle-deal", plan.deal, group, *inputs).key
        n_rows_by_task[key] = sum(group.lengths)
    block_keys = list(graph.route(n_rows_by_task, range(plan.n_blocks)))
    return make_shuffled_source(source, plan, merge_graphs(chunks) | graph.tasks, block_keys)


class _ShuffleGraph(TaskGraph):
    """The tasks of a shuffle."""

    def __init__(self, plan: ShufflePlan) -> None:
        super().__init__()
        self._plan = plan

    def route(self, inputs: Mapping[Key, float], blocks: range) -> Iterator[Key]:
        """Add the tasks that take rows to ``blocks``, and yield the key of each block.

        ``inputs`` maps the keys of `RoutedRows` to their expected lengths. Each stage of this
        recursion divides the blocks into ranges, and selects the rows of each range.
        """
        if len(blocks) == 1:
            yield self.add(
                "shuffle-assemble", _assemble, self._plan, blocks[0], *map(TaskRef, inputs)
            ).key
            return
        blocks_per_range = _choose_range_length(len(blocks))
        for block_range in iter_batches(blocks, blocks_per_range):
            fraction = len(block_range) / len(blocks)
            pieces = {}
            for key, n_rows in inputs.items():
                piece_key = self.add(
                    "shuffle-select", RoutedRows.select, TaskRef(key), block_range
                ).key
                pieces[piece_key] = fraction * n_rows
            if len(block_range) > 1:  # The pieces of a single block are joined by `_assemble`.
                pieces = self._merge(pieces)
            yield from self.route(pieces, block_range)

    def _merge(self, pieces: Mapping[Key, float]) -> dict[Key, float]:
        """Add tasks that join neighboring pieces, up to the length of a block.

        Both ``pieces`` and the result map the keys of tasks to their expected numbers of rows.
        """
        keys = list(pieces)
        lengths = list(pieces.values())
        merged = {}
        for span in group_neighbors(lengths, max_size=self._plan.row_chunks[0]):
            key = self.add("shuffle-merge", _merge, *map(TaskRef, keys[span])).key
            merged[key] = sum(lengths[span])
        return merged


def _choose_range_length(n_blocks: int) -> int:
    """Return how many of ``n_blocks`` blocks go into each range of the next stage."""
    n_stages = math.ceil(math.log(n_blocks, _MAX_PIECES))
    # All stages divide by the same factor, n_blocks ** (1 / n_stages): 100 blocks in 2 stages give
    # 10 ranges of 10.
    length: int = math.ceil(n_blocks ** (1.0 - 1.0 / n_stages))
    return length


def _merge(*pieces: RoutedRows) -> RoutedRows:
    rows, destinations = zip(*pieces, strict=True)
    return RoutedRows(stack_blocks(rows), np.concatenate(destinations))


def _assemble(plan: ShufflePlan, block: int, *pieces: RoutedRows) -> RawBlock:
    return take_block_rows(stack_blocks([piece.rows for piece in pieces]), plan.permute(block))


def make_shuffled_source(
    source: DaskSource, plan: ShufflePlan, tasks: Mapping[Key, Any], keys: Sequence[Key]
) -> DaskSource:
    """Return a source like ``source``, whose blocks are the results of the tasks ``keys``."""
    name = f"shuffled-{uuid4().hex}"
    arrays = [
        select_item(
            tasks, name, keys, index, chunks=(plan.row_chunks, *array.chunks[1:]), meta=array._meta
        )
        for index, array in enumerate(source.arrays)
    ]
    row_nbytes = sum(source.block_nbytes) / plan.n_rows
    return replace(
        source.with_arrays(arrays),
        known_nbytes=tuple(n_rows * row_nbytes for n_rows in plan.row_chunks),
        min_parts=0,  # Each chunk is one block, and must not be split further.
        mixes_all_chunks=True,
    )
