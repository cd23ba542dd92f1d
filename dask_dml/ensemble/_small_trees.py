"""Grows small boosted trees in one call, if all blocks are in this process.

A tree takes about a dozen requests for histograms. On little data, their Python takes longer than
their kernels. `GrowTrees` has a kernel make these requests itself, which gives the same trees.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml import _kernels
from dask_dml._engine.executor import Executor
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.query import Block, Query, ShardResult
from dask_dml._engine.sums import TreeSum
from dask_dml._utils.batches import even_edges
from dask_dml._utils.resources import n_cores
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.ensemble._block_state import (
    BATCH_BLOCKS,
    BATCH_BYTES,
    BINS_AND_STATE,
    BLOCK_STATE,
    StartTrees,
    open_states,
    partition_blocks,
)
from dask_dml.ensemble._gradients import SplitSettings
from dask_dml.ensemble._grower import Growth, Splits
from dask_dml.ensemble._quantization import Integers

# For each tree, a sample has a raw prediction, a gradient, a hessian and an index.
_STATE_BYTES = 20


def has_small_local_blocks(executor: Executor, n_trees: int) -> bool:
    """Whether one call may hold all blocks, in order to grow a batch of ``n_trees``.

    They must take no more than a request for histograms holds at once even if memory is short. That
    also keeps the call short. An executor that wraps another one must see every request.
    """
    source = executor.source
    if not isinstance(executor, LocalExecutor) or source.columns.is_owned:
        return False
    total_bytes = sum(source.block_nbytes) + _STATE_BYTES * n_trees * sum(source.row_chunks)
    return total_bytes <= BATCH_BYTES


@dataclass(frozen=True)
class GrowTrees(Query[Any]):
    """Grows the trees as far as ``growth`` and ``pool`` have room, and updates those in place.

    It does nothing if there are more blocks than may be open while some are on disk.
    """

    start: StartTrees
    splits: Splits  # all the splits made so far
    growth: Growth
    pool: Integers  # the histograms of the nodes
    counters: NDArray[np.int64]  # at `N_POOLED` and `N_REQUESTS`
    settings: SplitSettings
    scales: NDArray[Any]  # the `GradientScale` of each tree
    max_request_nodes: int

    reads = BINS_AND_STATE
    needs_single_shard = True

    @property
    def share(self) -> float:
        """Once it is evaluated, one pass over the data for each request that it has replaced."""
        return float(self.counters[_kernels.N_REQUESTS])

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Any]:
        watch = Stopwatch()
        held = list(blocks)
        has_evicted = any(block.kept[BLOCK_STATE].has_fit_evicted for block in held)
        if n_blocks <= BATCH_BLOCKS or not has_evicted:
            self._grow(held)
        total: TreeSum[Any] = TreeSum(n_blocks)
        total.update(((0, number), None) for number in range(n_blocks))
        return ShardResult(total.nodes, watch.seconds, worker)

    def _grow(self, blocks: Sequence[Block]) -> None:
        with open_states(blocks, self.start) as states:
            for state in states:
                state.quantize(self.scales)
            splits = self.splits._replace(n_nodes=len(self.growth.table.nodes))
            arrays = partition_blocks(states, splits)
            edges = even_edges(len(blocks), min(len(blocks), n_cores()))
            shards = [arrays[start:stop] for start, stop in pairwise(edges)]
            _kernels.grow_trees(self, shards, n_threads=n_cores())
            for state in states:
                state.n_splits = self.growth.n_splits
