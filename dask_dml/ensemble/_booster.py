"""The training loop of all tree ensembles.

Trees are grown in batches, and each request to the workers builds the histograms of many nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import EncodeTarget
from dask_dml._engine.query import Block, Query, Step
from dask_dml._engine.solver import Solver, State, check_convergence
from dask_dml._utils.serialization import Encoded, decode
from dask_dml._utils.threads import HelperThreads
from dask_dml._utils.typing import Array
from dask_dml.ensemble._block_state import (
    BuildHistograms,
    BuildResidualHistograms,
    InitBlockState,
    LossSums,
    Objective,
    StartTrees,
)
from dask_dml.ensemble._grower import GrownTree, HistogramPool, TreeGrower, TreeParameters
from dask_dml.ensemble._kernels.histograms import HESSIANS
from dask_dml.ensemble._kernels.scores import TRAINING, VALIDATION
from dask_dml.ensemble._leaf_quantiles import OFFSETS, QuantileSearch
from dask_dml.ensemble._predictor import Trees

# The smallest split gain typically shrinks by this factor from one tree to the next.
_GAIN_DECAY = 0.92


@dataclass(frozen=True, kw_only=True)
class EnsembleState(State):
    """State of `EnsembleSolver`."""

    trees: Trees
    # Mean training loss and mean validation loss after each iteration.
    curve: Array  # shape (n_iter + 1, 2)
    baseline: Array  # raw prediction before the first tree, shape (K,)
    # With a quantile loss, finding the baseline takes several passes. This is False until they end.
    has_baseline: bool
    # The fields below are only used while one batch of trees is being grown.
    loss_sums: LossSums | None = None  # losses and gradient statistics at the start of the batch
    growers: list[TreeGrower] | None = None  # one grower for each tree in the batch
    # With a quantile loss, the ongoing search for the residual quantiles that will become the leaf
    # values or the baseline.
    search: QuantileSearch | None = None


@dataclass(eq=False)
class EnsembleSolver(Solver[EnsembleState]):
    """Grows the trees of an ensemble, one batch at a time.

    For boosting, a batch has one tree per output. For a forest, it may have several per output.
    """

    objective: Objective
    parameters: TreeParameters
    encoder: EncodeTarget
    init_step: InitBlockState
    helpers: HelperThreads  # threads that search for splits
    max_iter: int
    # For a warm start, the trees and the loss curve of the previous fit. The baseline of that fit
    # is in `objective.baseline`.
    initial_trees: Trees
    initial_curve: Array
    patience: int = 0  # iterations without improvement before stopping early; 0 disables this
    tol: float = 0.0
    # The binned validation set `X_val`, held in this process. Its targets are already encoded, and
    # each block already has its `TreeBlockState`.
    validation_blocks: Sequence[Block] = ()

    def __post_init__(self) -> None:
        n_trees = self.objective.n_parallel_trees * len(self.objective.baseline)
        n_bins = int(self.parameters.offsets[-1])
        self._pools = [HistogramPool(n_bins, self.helpers) for _ in range(n_trees)]
        self._quantile = self.objective.loss.quantile
        # The most recently finished trees. They are sent to the blocks of data, which add the leaf
        # values to their raw predictions.
        self._last: tuple[GrownTree, ...] = ()

    def start(self) -> EnsembleState:
        n_iter = len(self.initial_trees) // len(self.objective.baseline)
        return EnsembleState(
            trees=self.initial_trees,
            curve=self.initial_curve[:n_iter],  # The last iteration's loss will be recomputed.
            baseline=self.objective.baseline,
            has_baseline=self._quantile is None or n_iter > 0,
            n_iter=n_iter,
            is_between=True,
        )

    def restore(self, stored: Encoded) -> EnsembleState:
        classes = {cls.__name__: cls for cls in (EnsembleState, Trees, LossSums)}
        state: EnsembleState = decode(stored, classes.__getitem__)
        # Checkpoints do not store gradients. With `loss_sums` cleared, the solver's next query is
        # `StartTrees`, which recomputes them.
        return replace(state, loss_sums=None)

    def steps(self, state: EnsembleState) -> list[Step]:
        return [self.encoder, self.init_step]

    def recall(self, state: EnsembleState) -> StartTrees:
        n_parallel_trees = self._count_parallel_trees(state)
        objective = self.objective._replace(
            baseline=state.baseline, n_parallel_trees=n_parallel_trees
        )
        return StartTrees(objective, len(state.trees), state.trees, self._last)

    def _count_parallel_trees(self, state: EnsembleState) -> int:
        """Return the number of trees per output to grow in the next batch."""
        n_iter = len(state.trees) // len(state.baseline)
        return min(self.objective.n_parallel_trees, self.max_iter - n_iter)

    def ask(self, state: EnsembleState) -> Query[Any]:
        start = self.recall(state)
        if state.loss_sums is None:
            return start
        growers = state.growers or self._make_growers(state, state.loss_sums)
        query = BuildHistograms(
            start,
            tuple(grower.splits for grower in growers),
            tuple(tuple(grower.nodes_to_build) for grower in growers),
            state.loss_sums.scales,
            self.parameters.offsets,
            tuple(grower.n_known for grower in growers),
        )
        if state.search is None:
            return query
        arguments: dict[str, Any] = vars(query) | {
            "nodes_to_build": (state.search.leaves,),
            "offsets": OFFSETS,
        }
        return BuildResidualHistograms(**arguments, upper=state.search.upper)

    def _make_growers(self, state: EnsembleState, loss_sums: LossSums) -> list[TreeGrower]:
        """Create a grower for each tree of the next batch. No histograms have been built yet."""
        gain, seed = _GAIN_DECAY * state.trees.last_min_gain, self.objective.seed + len(state.trees)
        scales = loss_sums.scales
        return [
            TreeGrower(self.parameters, scale, seed + t, pool, gain)
            for t, (scale, pool) in enumerate(zip(scales, self._pools, strict=False))
        ]

    def tell(self, state: EnsembleState, query: Query[Any], result: Any) -> EnsembleState:
        if isinstance(result, LossSums):
            for block in self.validation_blocks:
                result += query(block)
            return self._end_round(state, result)
        if state.search is not None:
            return self._narrow(state, state.search, result.sums[:, HESSIANS])
        assert state.loss_sums is not None
        growers = state.growers or self._make_growers(state, state.loss_sums)
        boundaries = np.cumsum([len(grower.nodes_to_build) for grower in growers])[:-1]
        for grower, histograms in zip(growers, np.split(result.sums, boundaries), strict=True):
            if len(histograms):
                grower.grow(histograms)
        state = replace(state, growers=growers, is_between=True)
        if not all(grower.is_complete for grower in growers):
            return state
        if self._quantile is not None:
            return replace(state, search=QuantileSearch(self._quantile, growers[0].leaves))
        return self._finish_trees(state, growers)

    def _narrow(
        self, state: EnsembleState, search: QuantileSearch, weight: NDArray[np.int64]
    ) -> EnsembleState:
        """Pass a histogram of the residuals to the search for their quantiles.

        Once the search is complete, its result sets the leaf values or corrects the baseline.
        """
        search.narrow(weight)
        values = search.values
        if values is None:
            return state
        state = replace(state, search=None)
        if state.growers is not None:
            state.growers[0].set_leaf_values(values)
            return self._finish_trees(state, state.growers)
        # The search has limited precision, so we keep correcting the baseline until the quantile of
        # the residuals is zero.
        is_last = not 0.0 < abs(values[0]) < np.inf
        baseline = state.baseline + (0.0 if is_last else values)
        return replace(state, baseline=baseline, has_baseline=is_last, loss_sums=None)

    def _finish_trees(self, state: EnsembleState, growers: Sequence[TreeGrower]) -> EnsembleState:
        trees, last = state.trees, list[GrownTree]()
        for t, grower in enumerate(growers):
            tree, grown = grower.finish(t % len(state.baseline))
            trees += tree
            last.append(grown)
        self._last = tuple(last)
        return replace(state, trees=trees, growers=None, loss_sums=None, is_between=True)

    def _end_round(self, state: EnsembleState, loss_sums: LossSums) -> EnsembleState:
        """Record the losses after the latest trees, and decide whether to stop."""
        if not state.has_baseline:
            assert self._quantile is not None
            return replace(state, loss_sums=loss_sums, search=QuantileSearch(self._quantile, (0,)))
        n_iter = len(state.trees) // len(state.baseline)
        # After resuming from a checkpoint, the recomputed losses replace the last row of `curve`.
        is_new, is_known = n_iter > state.n_iter, n_iter == state.n_iter and state.value < np.inf
        curve = np.vstack([state.curve[:-1] if is_known else state.curve, loss_sums.means])
        progress = np.inf
        if self.patience and len(curve) > self.patience:
            has_validation = loss_sums.weight[VALIDATION] > 0.0
            monitored = curve[:, VALIDATION if has_validation else TRAINING]
            progress = float(monitored[-self.patience - 1] - monitored[-self.patience :].min())
        return replace(
            state,
            curve=curve,
            loss_sums=loss_sums,
            value=float(curve[-1, TRAINING]),
            validation_loss=float(curve[-1, VALIDATION]),
            n_iter=n_iter,
            reason=check_convergence(progress, self.tol, n_iter, self.max_iter),
            is_between=not is_new,
        )

    def describe_difference(self, state: EnsembleState, result: LossSums) -> str:
        for block in self.validation_blocks:
            result += self.recall(state)(block)
        if np.array_equal(result.means, state.curve[-1], equal_nan=True):
            return ""
        loss = float(result.means[TRAINING])
        return f"the loss of its trees is {state.value!r} there and {loss!r} here"
