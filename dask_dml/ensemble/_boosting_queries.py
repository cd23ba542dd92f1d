"""The requests of gradient boosting to its blocks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.held_chunks import OpenStates, get_open_states
from dask_dml._engine.query import Block, ShardResult
from dask_dml._engine.sums import Node, Payload, add_all, cover_blocks
from dask_dml._math import kernels
from dask_dml._math.loss.compiled import compiled_loss
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.ensemble._binning import BinLayout
from dask_dml.ensemble._block_state import (
    NOT_GROWING,
    DenseBins,
    HistogramQuery,
    StartTrees,
    TreeBlockState,
    count_applied_splits,
    lock_predictions,
    partition_blocks,
)
from dask_dml.ensemble._gradients import BoostingBlockState, BoostingObjective, get_rounding_seed
from dask_dml.ensemble._leaf_quantiles import DIGIT_LAYOUT
from dask_dml.ensemble._quantization import Integers
from dask_dml.ensemble._sparse_histograms import SparseHistograms


@dataclass(frozen=True)
class StartBoostedTrees(StartTrees):
    """Starts the trees on all open blocks of a process in one call, if that needs no Python."""

    objective: BoostingObjective

    is_aggregate = True

    @property
    def takes_open_states(self) -> bool:
        is_compiled = compiled_loss(self.objective.loss) is not None
        return is_compiled and self.objective.scorer is None and self.last is not None

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Any]:
        watch = Stopwatch()
        if (opened := get_open_states(blocks)) is not None:
            with TreeBlockState.locked_together(opened.states):
                if all(state.can_follow(self) for state in opened.states):
                    return ShardResult(self._start_all(n_blocks, opened), watch.seconds, worker)
        return super().evaluate_shard(n_blocks, blocks, worker)

    def _start_all(self, n_blocks: int, opened: OpenStates) -> list[tuple[Node, Any]]:
        states: Sequence[BoostingBlockState] = opened.states
        loss = compiled_loss(self.objective.loss)
        assert self.last is not None
        assert loss is not None
        splits = self.last.splits
        runs = cover_blocks(n_blocks, opened.numbers)
        blocks = [state.describe(self.objective, splits.n_nodes) for state in states]
        with lock_predictions(states):
            kernels.finish_and_start_trees(
                blocks,
                layout=states[0].layout,
                n_done=count_applied_splits(states, splits),
                splits=splits,
                last=self.last,
                loss=loss,
                subsample=self.objective.get_subsample(self.n_finished // self.last.n_trees),
                run_edges=[0, *(run.stop for run in runs)],
                n_threads=opened.n_threads,
            )
            for state in states:
                state.n_splits = 0
                state.is_quantized = False
                state.n_finished = self.n_finished
        return [(run.node, blocks[run.start].store.sums) for run in runs]


@dataclass(frozen=True, slots=True)
class Histograms(Payload):
    """Per-bin sums of gradients, hessians and sample counts for some tree nodes."""

    sums: Integers | None  # shape (nodes, 3, bins); None means that all sums are zero

    def __add__(self, other: Self) -> Self:
        return type(self)(add_all(self.sums, other.sums))

    @property
    def zero(self) -> Self:
        """Empty histograms; this declares that the order of additions is free (see `TreeSum`)."""
        return type(self)(None)


@dataclass(frozen=True)
class BuildHistograms(HistogramQuery[Any]):
    """Builds the histograms of the gradients and hessians of some nodes, for all features."""

    scales: NDArray[Any]  # the `GradientScale` of each tree
    dtype: np.dtype[Any]  # integer type of the histograms

    is_aggregate = True

    @property
    def takes_open_states(self) -> bool:
        return True

    @property
    def seed(self) -> int:
        """The seed for the rounding of the gradients."""
        return get_rounding_seed(self.start)

    def _allocate(self, state: BoostingBlockState, layout: BinLayout) -> Integers:
        return state.allocate((len(self.nodes), 3, int(layout.offsets[-1])), self.dtype)

    def _build_level(self, states: Sequence[BoostingBlockState], n_threads: int) -> Any:
        sums = self._allocate(states[0], states[0].layout)
        self._fill(sums, states, n_threads)
        return Histograms(sums)

    def _fill(
        self,
        room: Integers | SparseHistograms,
        states: Sequence[BoostingBlockState],
        n_threads: int,
    ) -> None:
        splits = self.splits
        n_done = count_applied_splits(states, splits)
        blocks = [state.locate(splits.n_nodes) for state in states]
        unrounded = [state.unrounded for state in states if not state.is_quantized]
        for state in states:  # If the kernel fails half way, the trees have to be started again.
            state.n_splits = NOT_GROWING
        kernels.build_level(self, blocks, n_done, unrounded, states[0].layout, room, n_threads)
        for state, n_applied in zip(states, n_done, strict=True):
            state.is_quantized = True
            state.n_splits = splits.first + max(n_applied, len(splits.table))


@dataclass(frozen=True)
class BuildCells(BuildHistograms):
    """Like `BuildHistograms` for sparse data; see `_math/kernels/trees/cell_sums.h`."""

    is_aggregate = True

    def _build_level(
        self, states: Sequence[BoostingBlockState], n_threads: int
    ) -> SparseHistograms:
        state = states[0]
        room = allocate_cells(len(self.nodes), state.layout, state.samples.n_total, state.allocate)
        self._fill(room, states, n_threads)
        return replace(room, cells=room.cells[: room.starts[-1]])


def allocate_cells(
    n_nodes: int, layout: BinLayout, n_rows: int, allocate: Callable[..., NDArray[Any]]
) -> SparseHistograms:
    """Return room for the histograms of some nodes of sparse data, most of which stays unused."""
    n_columns = 3  # the bin with its count, the hessians and the gradients
    cells = allocate((n_nodes * int(layout.offsets[-1]), n_columns), np.int64)
    return SparseHistograms(cells, np.empty(n_nodes + 1, np.int64), count_bits=n_rows.bit_length())


@dataclass(frozen=True)
class BuildResidualHistograms(BuildHistograms):
    """Builds a histogram of the residuals in each leaf, in order to find their quantile.

    Residuals are mapped to 20-bit integers. The first pass bins them by their upper 10 bits, and
    the second by their lower 10 bits; see `_leaf_quantiles`.
    """

    # The upper 10 bits of each leaf's quantile, as found by the first pass. Empty during that pass.
    upper: NDArray[np.int64]

    is_aggregate = True

    @property
    def takes_open_states(self) -> bool:
        return False  # The residuals are binned by NumPy, which needs a thread for each shard.

    def _build_level(self, states: Sequence[BoostingBlockState], n_threads: int) -> Histograms:
        # The kernel reads the bins of the residuals in place of the blocks' data.
        of_residuals = []
        for state, block in zip(
            states, partition_blocks(states, self.splits, n_threads), strict=True
        ):
            state.quantize(self.scales, self.start)
            bins = state.bin_residuals(self.nodes[:, 0], self.upper)
            of_residuals.append(block._replace(dense=DenseBins(bins), sparse=None))
        sums = self._allocate(states[0], DIGIT_LAYOUT)
        kernels.build_histograms(of_residuals, DIGIT_LAYOUT, self.scales, self.nodes, sums)
        return Histograms(sums)
