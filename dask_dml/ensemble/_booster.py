"""The solver of all ensembles: it grows some trees at a time, many nodes of each in a query."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import TargetEncoder
from dask_dml._engine.query import Block, Query, Step
from dask_dml._engine.solver import Solver, State, check_convergence
from dask_dml._loss.losses import PinballLoss
from dask_dml._utils.threads import HelperThreads
from dask_dml._utils.typing import Array
from dask_dml.ensemble._block_state import (
    CountNodes,
    CountResiduals,
    KeepRows,
    LossSums,
    Objective,
    StartTrees,
)
from dask_dml.ensemble._grower import GrownTree, Growth, HistogramMemory, TreeParameters
from dask_dml.ensemble._leaf_quantiles import OFFSETS, QuantileSearch
from dask_dml.ensemble._predictor import Trees

# Gains usually fall to this share from one tree to the next.
_NEXT_GAIN = 0.92


@dataclass(frozen=True, kw_only=True)
class EnsembleState(State):
    """State of `EnsembleSolver`."""

    trees: Trees
    # Mean loss of the rows that grow trees, and of those held out, after each iteration.
    curve: Array  # shape (n_iter + 1, 2)
    baseline: Array  # scores without trees, shape (K,)
    has_baseline: bool  # False while the quantile that is the baseline is searched
    # Only within a round: the sums at its start, the trees that grow, and the search for the values
    # of their leaves.
    found: LossSums | None = None
    growths: list[Growth] | None = None
    search: QuantileSearch | None = None


@dataclass(eq=False)
class EnsembleSolver(Solver[EnsembleState]):
    """Grows trees in rounds: one of each output for boosting, and several for forests."""

    objective: Objective
    parameters: TreeParameters
    encoder: TargetEncoder
    rows: KeepRows
    helpers: HelperThreads  # they find splits
    max_iter: int
    # Trees that are there already, and their curve; the objective has their baseline.
    first: Trees
    first_curve: Array
    patience: int = 0  # iterations without progress after which to stop; 0 never stops
    tol: float = 0.0
    # Rows in this process from which no trees grow, with the values of both steps.
    held_out: Sequence[Block] = ()

    def __post_init__(self) -> None:
        n_trees = self.objective.n_members * len(self.objective.baseline)
        n_bins = int(self.parameters.offsets[-1])
        self._memory = [HistogramMemory(n_bins, self.helpers) for _ in range(n_trees)]
        loss = self.objective.loss
        # Leaves of a loss without curvature get the quantile of their residuals at this level.
        self._level = loss.level if isinstance(loss, PinballLoss) else None
        # The last trees as blocks have grown them.
        self._last: tuple[GrownTree, ...] = ()

    def start(self) -> EnsembleState:
        n_iter = len(self.first) // len(self.objective.baseline)
        return EnsembleState(
            trees=self.first,
            curve=self.first_curve[:n_iter],  # the loss of the last iteration is measured again
            baseline=self.objective.baseline,
            has_baseline=self._level is None or n_iter > 0,
            n_iter=n_iter,
            is_between=True,
        )

    def steps(self, state: EnsembleState) -> list[Step]:
        return [self.encoder, self.rows]

    def recall(self, state: EnsembleState) -> StartTrees:
        n_members = self._count_members(state)
        objective = self.objective._replace(baseline=state.baseline, n_members=n_members)
        return StartTrees(objective, len(state.trees), state.trees, self._last)

    def _count_members(self, state: EnsembleState) -> int:
        """Return how many trees of each output grow next."""
        n_iter = len(state.trees) // len(state.baseline)
        return min(self.objective.n_members, self.max_iter - n_iter)

    def ask(self, state: EnsembleState) -> Query[Any]:
        start = self.recall(state)
        if state.found is None:
            return start
        growths = state.growths or self._start_growths(state, state.found)
        query = CountNodes(
            start,
            tuple(growth.splits for growth in growths),
            tuple(tuple(growth.counted) for growth in growths),
            state.found.scales,
            self.parameters.offsets,
            tuple(growth.n_known for growth in growths),
        )
        if state.search is None:
            return query
        own: dict[str, Any] = vars(query) | {"counted": (state.search.leaves,), "offsets": OFFSETS}
        return CountResiduals(**own, upper=state.search.upper)

    def _start_growths(self, state: EnsembleState, found: LossSums) -> list[Growth]:
        """Return the next trees, whose roots have not been counted yet."""
        gain, seed = _NEXT_GAIN * state.trees.last_gain, self.objective.seed + len(state.trees)
        scales = found.scales
        return [
            Growth(self.parameters, scale, seed + t, memory, gain)
            for t, (scale, memory) in enumerate(zip(scales, self._memory, strict=False))
        ]

    def tell(self, state: EnsembleState, query: Query[Any], answer: Any) -> EnsembleState:
        if isinstance(answer, LossSums):
            for block in self.held_out:
                answer += query(block)
            return self._end_round(state, answer)
        if state.search is not None:
            return self._narrow(state, state.search, answer.sums[:, 1])
        assert state.found is not None
        growths = state.growths or self._start_growths(state, state.found)
        edges = np.cumsum([len(growth.counted) for growth in growths])[:-1]
        for growth, own in zip(growths, np.split(answer.sums, edges), strict=True):
            if len(own):
                growth.grow(own)
        state = replace(state, growths=growths, is_between=True)
        if not all(growth.is_complete for growth in growths):
            return state
        if self._level is not None:
            return replace(state, search=QuantileSearch(self._level, growths[0].leaves))
        return self._finish_trees(state, growths)

    def _narrow(
        self, state: EnsembleState, search: QuantileSearch, weight: NDArray[np.int64]
    ) -> EnsembleState:
        """Go on with the search for quantiles, which are values of leaves or the baseline."""
        search.narrow(weight)
        values = search.values
        if values is None:
            return state
        state = replace(state, search=None)
        if state.growths is not None:
            state.growths[0].set_leaves(values)
            return self._finish_trees(state, state.growths)
        # Residuals lose digits, so that the search is repeated until nothing is left.
        is_last = not 0.0 < abs(values[0]) < np.inf
        baseline = state.baseline + (0.0 if is_last else values)
        return replace(state, baseline=baseline, has_baseline=is_last, found=None)

    def _finish_trees(self, state: EnsembleState, growths: Sequence[Growth]) -> EnsembleState:
        trees, last = state.trees, list[GrownTree]()
        for t, growth in enumerate(growths):
            tree, grown = growth.finish(t % len(state.baseline))
            trees += tree
            last.append(grown)
        self._last = tuple(last)
        return replace(state, trees=trees, growths=None, found=None, is_between=True)

    def _end_round(self, state: EnsembleState, found: LossSums) -> EnsembleState:
        """Take the losses after the last trees, and decide whether others follow."""
        if not state.has_baseline:
            assert self._level is not None
            return replace(state, found=found, search=QuantileSearch(self._level, (0,)))
        n_iter = len(state.trees) // len(state.baseline)
        # After a restart from a checkpoint, the losses of the last trees are computed once more.
        is_new, is_known = n_iter > state.n_iter, n_iter == state.n_iter and state.value < np.inf
        curve = np.vstack([state.curve[:-1] if is_known else state.curve, found.means])
        progress = np.inf
        if self.patience and len(curve) > self.patience:
            has_held_out = bool(found.losses[1, 1] > 0.0)
            own = curve[:, int(has_held_out)]
            progress = float(own[-self.patience - 1] - own[-self.patience :].min())
        return replace(
            state,
            curve=curve,
            found=found,
            value=float(curve[-1, 0]),
            held_out=float(curve[-1, 1]),
            n_iter=n_iter,
            reason=check_convergence(progress, self.tol, n_iter, self.max_iter),
            is_between=not is_new,
        )

    def find_difference(self, state: EnsembleState, answer: LossSums) -> str:
        for block in self.held_out:
            answer += self.recall(state)(block)
        if np.array_equal(answer.means, state.curve[-1], equal_nan=True):
            return ""
        return f"the loss of its trees is {state.value!r} there and {float(answer.means[0])!r} here"
