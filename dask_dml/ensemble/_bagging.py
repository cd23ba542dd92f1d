"""The training loop of random forests, and what the blocks compute for it.

A tree predicts all classes at once. Several trees grow at the same time, to share the requests.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.held_chunks import OpenStates
from dask_dml._engine.query import Block, Query
from dask_dml._engine.solver import check_convergence
from dask_dml._engine.sums import SumRecord
from dask_dml._math import kernels
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._utils.arrays import weights_or_ones
from dask_dml._utils.resources import n_cores
from dask_dml._utils.typing import Array
from dask_dml.ensemble import _solver
from dask_dml.ensemble._block_state import (
    NOT_GROWING,
    HistogramQuery,
    InitBlockState,
    StartTrees,
    TreeBlockState,
    partition_blocks,
)
from dask_dml.ensemble._grower import GrownTrees, TreeGrower, TreeParameters
from dask_dml.ensemble._local_growth import LocalGrowth
from dask_dml.ensemble._predictor import Trees
from dask_dml.ensemble._solver import EnsembleSolver, EnsembleState, TrainingSetup
from dask_dml.ensemble._sparse_histograms import CELL_BYTES, WRONG_HISTOGRAMS, SparseHistograms
from dask_dml.errors import FitError
from dask_dml.metrics._r2 import SquaredErrors

# The trees that grow at the same time may take this much memory on the blocks, where a tree takes
# `_TREE_ROW_BYTES` for each sample.
_GROWING_BYTES = 2**26
_TREE_ROW_BYTES = 8
# Their nodes may take this much in the driver. The next batch then reuses that memory, which is
# faster than touching new pages.
_TABLE_BYTES = 2**24
_NODE_BYTES = 160
# More trees in a batch save requests, but their histograms should not be much larger than this.
_BATCH_CELLS = 2**20
# Threads divide a request by nodes if it has this many, and otherwise by blocks.
_MIN_SHARED_NODES = 16


class CellFormat(NamedTuple):
    """How many bits a histogram cell's class and its number of samples take."""

    class_bits: int  # 0 for regression
    count_bits: int


class ImpuritySettings(NamedTuple):
    """The settings that all splits of a forest share."""

    n_classes: int  # 0 for regression
    # Whether the impurity is entropy or Poisson deviance, and not Gini impurity or squared error.
    is_logarithmic: bool
    min_samples_split: float
    min_samples_leaf: float
    min_weight_leaf: float
    min_gain: float
    # A sum of integers is converted to a float by multiplying it by its unit. Targets are measured
    # from `origin`, the smallest one.
    weight_unit: float
    target_unit: float
    origin: float
    has_rounded_weights: bool


class ForestRules(NamedTuple):
    """What the kernels need in order to request nodes, and to split them."""

    settings: ImpuritySettings
    cell_format: CellFormat
    feature_of_bin: NDArray[np.int32]
    n_features: int  # that a node draws at first
    max_request_cells: int


class ForestObjective(NamedTuple):
    """How the samples are drawn for the next ``n_trees`` trees, and converted to integers."""

    baseline: Array  # zeros, one for each output
    n_trees: int
    seed: int
    # The mean number of times that a sample of weight 1 is drawn; 0 without bootstrapping.
    rate: float
    settings: ImpuritySettings
    cell_format: CellFormat

    @property
    def identity(self) -> bytes:
        return self.baseline.tobytes()


@dataclass(frozen=True, slots=True)
class TargetRange(SumRecord):
    """The smallest and the largest target among the samples that have weight."""

    lowest: float
    highest: float

    def __add__(self, other: Self) -> Self:
        return type(self)(min(self.lowest, other.lowest), max(self.highest, other.highest))


class FindTargetRange(Query[TargetRange]):
    """Finds the `TargetRange`."""

    reads = frozenset({"y", "sample_weight"})
    is_aggregate = True

    def __call__(self, block: Block) -> TargetRange:
        y = np.asarray(block.y, np.float64)
        weight = block.sample_weight
        y = y if weight is None else y[weight > 0]
        return TargetRange(float(y.min(initial=np.inf)), float(y.max(initial=-np.inf)))


class OutOfBagSums(SquaredErrors):
    """Sums over the samples that have an out-of-bag prediction. A wrong class is an error of 1."""

    @property
    def mean_loss(self) -> float:
        """The error rate or the mean squared error; NaN if there are no such samples."""
        return float(self.squares[0] / self.n_rows) if self.n_rows else math.nan


class ForestBlockState(TreeBlockState):
    """A block's training state for a random forest.

    A sample's contribution to a tree is the number of times that it is drawn. The raw predictions
    are out-of-bag: for each sample, they sum only the trees that were not trained on it. Their
    last row counts those trees.
    """

    _first_updated_group = kernels.OUT_OF_BAG
    weights_and_targets: NDArray[np.int64] | None = None  # see `build_sparse_histograms`

    def _reset_raw_predictions(self, objective: ForestObjective) -> Array:
        return np.zeros((len(objective.baseline) + 1, len(self.samples.target)))

    def _add_trees(
        self, bins: BlockMatrix, trees: Trees, first: int, objective: ForestObjective
    ) -> None:
        """Add each tree from index ``first`` onwards to the samples that were not drawn for it."""
        n_draws = np.empty((1, len(self.samples.target)), np.int32)
        for tree in range(first, len(trees)):
            self._draw(objective, n_finished=tree, draws=n_draws)
            out_of_bag = np.flatnonzero(n_draws == 0)
            votes = np.zeros((len(self.raw_predictions), len(out_of_bag)))
            votes[-1] = 1.0  # The last row counts the trees.
            trees.take(tree, tree + 1).add_predictions(bins[out_of_bag], self.layout, votes)
            self.raw_predictions[:, out_of_bag] += votes

    def _add_leaves(self, grown: GrownTrees) -> None:
        super()._add_leaves(grown)
        # The last row counts the trees.
        last_row = np.full_like(grown.outputs, len(self.raw_predictions) - 1)
        super()._add_leaves(grown._replace(outputs=last_row, values=np.ones((len(last_row), 1))))

    def _draw(self, objective: ForestObjective, n_finished: int, draws: NDArray[np.int32]) -> None:
        """Fill ``draws`` with how many times each sample is drawn, one row for each next tree."""
        samples = self.samples
        if objective.rate == 0.0:  # no bootstrapping
            draws[:] = samples.is_training
        else:
            weight = weights_or_ones(samples.weight, len(samples.target))
            # The kernel adds each tree's index in the batch, so every tree has its own seed.
            seed = (objective.seed << 32) + n_finished
            kernels.draw_bootstrap(objective.rate * weight, samples.first, seed, draws)

    def _begin_trees(
        self, objective: ForestObjective, n_finished: int
    ) -> tuple[OutOfBagSums, NDArray[np.bool_]]:
        """Draw the next bootstrap samples; return the out-of-bag sums, and which rows are drawn."""
        settings = objective.settings
        shape = objective.n_trees, len(self.samples.target)
        if self._contributions.shape != shape:
            self._contributions = np.empty(shape, np.int32)
        self._draw(objective, n_finished, self._contributions)
        if self.weights_and_targets is None:
            self.weights_and_targets = self._convert_to_integers(settings)
        return self._score_out_of_bag(settings), self._contributions > 0

    def _score_out_of_bag(self, settings: ImpuritySettings) -> OutOfBagSums:
        """Sum the errors of the samples that at least one tree was not trained on."""
        n_votes = self.raw_predictions[-1]
        is_scored = (n_votes > 0.0) & self.samples.is_training
        predictions = self.out_of_bag_predictions[is_scored]
        target = self.samples.target[is_scored]
        if settings.n_classes:
            is_binary = predictions.shape[1] == 1
            labels = predictions[:, 0] > 0.5 if is_binary else predictions.argmax(axis=1)
            predictions = (labels != target)[:, None]
            target = np.zeros(len(target))
        return OutOfBagSums.of(target[:, None], predictions, weight=np.ones(len(target)))

    def _convert_to_integers(self, settings: ImpuritySettings) -> NDArray[np.int64]:
        """Return each sample's weight, and its class or weighted target, as integers (n, 2).

        They count multiples of the units in ``settings``, and a weight is at least one unit. With
        bootstrapping, every weight is 1, because the number of draws already reflects it.
        """
        samples = self.samples
        is_bootstrapped = not settings.has_rounded_weights
        weight = samples.weight
        if is_bootstrapped or weight is None:
            weight = samples.is_training.astype(np.float64)
        target = samples.target
        is_regression = settings.n_classes == 0
        if is_regression:
            shifted = np.where(weight > 0.0, target - settings.origin, 0.0)
            target = np.rint(weight * shifted / settings.target_unit)
        weight_in_units = np.maximum(np.rint(weight / settings.weight_unit), 1.0)
        return np.column_stack([weight_in_units.astype(np.int64), target.astype(np.int64)])

    @property
    def out_of_bag_predictions(self) -> Array:
        """The mean of the trees that were not trained on a sample, shape (n, K); NaN if none."""
        n_votes = self.raw_predictions[-1]
        return np.asarray((self.raw_predictions[:-1] / np.where(n_votes > 0.0, n_votes, np.nan)).T)


def predict_out_of_bag(
    init_step: InitBlockState,
    query: StartTrees,
    number: int,
    bins: BlockMatrix,
    y: object,
    weight: object,
) -> Array:
    """Return the out-of-bag predictions of a fitted forest for one block of its training data."""
    state = init_step(Block(number, bins, y, weight))
    assert isinstance(state, ForestBlockState)
    # This adds all finished trees to the new state's predictions.
    state.start(bins, query)
    return state.out_of_bag_predictions


@dataclass(frozen=True)
class BuildSparseHistograms(HistogramQuery[SparseHistograms]):
    """Builds the histograms of some nodes, for the features that each has drawn."""

    is_aggregate = True

    @property
    def takes_open_states(self) -> bool:
        return len(self.nodes) >= _MIN_SHARED_NODES

    def _build_level(self, states: Sequence[Any], n_threads: int) -> SparseHistograms:
        blocks = partition_blocks(states, self.splits, n_threads)
        objective = self.start.objective
        layout = states[0].layout
        assert isinstance(objective, ForestObjective)

        starts = np.empty(len(self.nodes) + 1, np.int64)
        kernels.reserve_cells(blocks, layout, objective.cell_format, self.nodes, starts)
        cell_width = 2 if objective.settings.n_classes else 3  # Only regression sums the targets.
        cells = states[0].allocate((int(starts[-1]), cell_width), np.int64)
        kernels.build_sparse_histograms(
            blocks,
            weights_and_targets=[state.weights_and_targets for state in states],
            layout=layout,
            cell_format=objective.cell_format,
            nodes=self.nodes,
            cells=cells,
            starts=starts,
            n_threads=n_threads,
        )
        return SparseHistograms(cells[: starts[-1]], starts, objective.cell_format.count_bits)


@dataclass(frozen=True)
class GrowForest(LocalGrowth):
    """Grows a batch of trees. The total is True, unless the blocks are not open."""

    rules: ForestRules

    def _grow(self, opened: OpenStates) -> bool:
        states = opened.states
        blocks = [state.locate(len(self.growth.table.nodes)) for state in states]
        weights_and_targets = [state.weights_and_targets for state in states]
        for state in states:  # If the kernel fails half way, the trees have to be started again.
            state.n_splits = NOT_GROWING
        kernels.grow_forest(self, blocks, weights_and_targets, opened.n_threads)
        for state in states:
            state.n_splits = self.growth.n_splits
        return True


class ForestSolver(EnsembleSolver):
    """Grows a random forest, each node of which draws ``n_features`` features.

    ``prior`` is the prediction of a tree whose bootstrap sample is empty.
    """

    # The out-of-bag sums of the trees of a warm start, unless the fit resumed from a checkpoint.
    initial_sums: OutOfBagSums | None = None

    def __init__(
        self,
        setup: TrainingSetup,
        parameters: TreeParameters,
        init_step: InitBlockState,
        max_iter: int,
        objective: ForestObjective,
        n_features: int,
        prior: Array,
    ) -> None:
        super().__init__(setup, parameters, init_step, max_iter)
        self._objective = objective
        self._prior = prior
        sizes = np.diff(parameters.layout.offsets)
        self._rules = ForestRules(
            settings=objective.settings,
            cell_format=objective.cell_format,
            feature_of_bin=np.repeat(np.arange(len(sizes), dtype=np.int32), sizes),
            n_features=n_features,
            max_request_cells=_solver.MAX_HISTOGRAM_BYTES // CELL_BYTES,
        )
        self._batch_size = self._choose_batch_size(setup.summary.n_rows)

    def _choose_batch_size(self, n_rows: int) -> int:
        """Return how many trees can grow at once within the limits on memory and on histograms."""
        parameters = self._parameters
        n_leaves = parameters.max_leaves
        # Each leaf takes about four rows of the node table: itself, one inner node, and the two
        # children of its best split, which is not made.
        n_nodes = min(4 * n_leaves, n_rows)
        n_values_and_words = len(self._prior) + parameters.layout.max_words
        node_bytes = _NODE_BYTES + 8 * n_values_and_words
        cells_per_feature = parameters.layout.max_bins << self._rules.cell_format.class_bits
        tree_cells = self._rules.n_features * min(n_rows, n_leaves * cells_per_feature)
        n_trees = min(
            _GROWING_BYTES / (_TREE_ROW_BYTES * n_rows),
            _TABLE_BYTES / (n_nodes * node_bytes),
            _BATCH_CELLS / tree_cells,
        )
        return max(int(n_trees), 1)

    def start(self) -> EnsembleState:
        trees = self._initial.trees
        baseline = self._objective.baseline
        return EnsembleState(
            trees=trees, baseline=baseline, sums=np.empty(0), curve=np.empty(0), n_iter=len(trees)
        )

    def _get_objective(self, state: EnsembleState) -> ForestObjective:
        n_trees = min(self._batch_size, self._max_iter - len(state.trees))
        return self._objective._replace(n_trees=n_trees)

    def _ask_to_grow(self, start: StartTrees, grower: TreeGrower) -> Query[Any]:
        """Ask for whole trees, or for as many of the pending nodes as fit in one request."""
        growth = grower.lend(2 * len(grower.pending))
        if self._grows_locally:
            return GrowForest(start, growth, np.zeros(1, np.int64), self._rules)
        request = np.empty((len(grower.pending), kernels.N_REQUEST_COLUMNS), np.int64)
        n_requested = kernels.request_nodes(growth, self._rules, request)
        return BuildSparseHistograms(start, grower.splits, grower.n_known, request[:n_requested])

    def tell(self, state: EnsembleState, query: Query[Any], result: Any) -> EnsembleState:
        """Start a batch given `OutOfBagSums`, or go on after `SparseHistograms` or `GrowForest`."""
        if isinstance(result, OutOfBagSums):
            return self._start_trees(state, result)
        grower = self._grower
        assert grower is not None
        if isinstance(query, GrowForest):
            self._grows_locally = result is not None
            grower.take_back(query.growth)
        else:
            self._split_nodes(grower, result)
        if len(grower.pending):
            return state if state.is_between else replace(state, is_between=True)
        trees, grown = grower.finish(outputs=np.zeros(grower.n_trees, np.int64))
        return self._add_batch(state, trees, grown)

    def _start_trees(self, state: EnsembleState, sums: OutOfBagSums) -> EnsembleState:
        """Record the out-of-bag loss after the latest trees, and start the next batch."""
        n_iter = len(state.trees)
        if n_iter == len(self._initial.trees):
            self.initial_sums = sums
        n_next_trees = self._get_objective(state).n_trees
        if n_next_trees:
            self._grower = self._make_grower(
                state.trees,
                n_next_trees,
                final_fraction=0.0,
                n_values=len(self._prior),
                max_value=math.inf,
            )
            self._grower.table.values[:n_next_trees] = self._prior  # the roots
        return replace(
            state,
            sums=np.append(sums.mean_loss, sums.r2),
            value=sums.mean_loss,
            n_iter=n_iter,
            reason=check_convergence(n_iter=n_iter, max_iter=self._max_iter),
            is_between=n_iter == state.n_iter,  # Without new trees, there is no round to report.
        )

    def _split_nodes(self, grower: TreeGrower, histograms: SparseHistograms) -> None:
        """Examine the pending nodes whose histograms have arrived, and make the next splits."""
        growth = grower.lend(2 * len(grower.pending))
        if histograms.is_malformed or not kernels.split_purest_nodes(
            growth, self._rules, histograms, n_cores()
        ):
            raise FitError(WRONG_HISTOGRAMS)
        grower.take_back(growth)
