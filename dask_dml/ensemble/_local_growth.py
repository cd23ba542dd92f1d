"""Grows trees in one call of a kernel, if all blocks are open in this process.

A tree takes about a dozen requests for histograms. Here the kernel makes these itself, and for
boosting goes on with further iterations for a few milliseconds. That gives the same trees.

The kernel returns after 0.25 s or a level, whichever is longer, so Ctrl-C does not wait long. Each
iteration is still reported as a round, with an equal share of the call's time. Callbacks,
checkpoints and early stopping see them one by one, and those after a stop are dropped.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.held_chunks import OpenStates, get_open_states
from dask_dml._engine.query import Block, Query, ShardResult
from dask_dml._engine.sums import cover_blocks
from dask_dml._math import kernels
from dask_dml._math.loss.compiled import CompiledLoss
from dask_dml._math.matrix.sampling import Subsample
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml._utils.typing import Array
from dask_dml.ensemble._block_state import StartTrees, TreeBlockState, lock_predictions
from dask_dml.ensemble._gradients import BoostingBlockState, BoostingSums, SplitSettings
from dask_dml.ensemble._grower import FlatTrees, Growth
from dask_dml.ensemble._quantization import Integers, ScaleRule
from dask_dml.ensemble._sparse_histograms import SparseHistograms


@dataclass(frozen=True)
class LocalGrowth(Query[Any]):
    """Base class for queries that grow trees while there is time and room.

    They update their own arrays in place. If the blocks are not open, they do nothing, and the
    total is None.
    """

    start: StartTrees
    growth: Growth
    n_requests: NDArray[np.int64]  # receives how many requests it replaces, for each round

    reads = frozenset[str]()
    what = "trees grown"

    @property
    def takes_open_states(self) -> bool:
        return True

    def __call__(self, block: Block) -> None:
        """Do nothing, since a single block cannot grow a tree."""

    def _count_passes_by_round(self, total: object) -> list[float]:
        n_rounds = max(total.n_iterations, 1) if isinstance(total, GrowthResult) else 1
        return [float(n) for n in self.n_requests[:n_rounds].tolist()]

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Any]:
        opened = get_open_states(blocks)
        if opened is None:
            return super().evaluate_shard(n_blocks, blocks, worker)
        watch = Stopwatch()
        with TreeBlockState.locked_together(opened.states):
            is_ready = all(state.is_ready_for(self.start) for state in opened.states)
            result = self._grow(opened) if is_ready else None
        (root,) = cover_blocks(n_blocks, opened.numbers)
        return ShardResult([(root.node, result)], watch.seconds, worker)

    def _grow(self, opened: OpenStates) -> object:
        """Call the kernel on the locked states, and return the total."""
        raise NotImplementedError


class HistogramPool(NamedTuple):
    """The histograms of the nodes of the trees that are growing."""

    slots: Integers
    n_used: NDArray[np.int64]  # a single number, which the kernel updates


class Iterations(NamedTuple):
    """What the kernel needs to finish up to m iterations of K trees, and room for the results."""

    loss: CompiledLoss
    scale_rule: ScaleRule
    learning_rate: float
    max_value: float  # of a node
    gain_decay: float  # of the smallest gain of a tree, from one iteration to the next
    # For the iteration that follows each of the m: the `Node.path` of its roots, and its samples.
    next_paths: NDArray[np.uint64]
    next_subsamples: Sequence[Subsample | None]
    trees: FlatTrees
    # `BoostingSums.loss` and `BoostingSums.weight` after each iteration, shape (m, 2).
    losses: Array
    weights: Array


class GrowthResult(NamedTuple):
    """How far `GrowTrees` has come."""

    n_iterations: int  # If none was finished, its `growth` and `pool` say where to go on.
    sums: BoostingSums  # after the last of them


@dataclass(frozen=True)
class GrowTrees(LocalGrowth):
    """Grows boosted trees. The total is a `GrowthResult`, unless the blocks are not open."""

    pool: HistogramPool
    room_for_cells: SparseHistograms | None  # of a request, if the histograms are sparse
    settings: SplitSettings
    scales: NDArray[Any]  # the `GradientScale` of each tree
    seed: int  # for the rounding of the gradients
    max_request_nodes: int
    iterations: Iterations | None  # None if Python has to finish the trees

    def _grow(self, opened: OpenStates) -> GrowthResult:
        states: Sequence[BoostingBlockState] = opened.states
        is_quantized = states[0].is_quantized
        n_nodes = len(self.growth.table.nodes)
        blocks = [state.describe(self.start.objective, n_nodes) for state in states]
        with lock_predictions(states):
            n_iterations = kernels.grow_trees(self, blocks, is_quantized, opened.n_threads)
            n_finished = self.start.n_finished + n_iterations * len(self.scales)
            for state in states:
                state.n_finished = n_finished
                state.n_splits = 0 if n_iterations else self.growth.n_splits
                state.is_quantized = not n_iterations
        return GrowthResult(n_iterations, blocks[0].store.sums)
