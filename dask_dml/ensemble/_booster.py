"""The training loop of gradient boosting. A batch of trees has one tree per output."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
from dask.utils import format_bytes
from numpy.typing import NDArray

from dask_dml._data.memory.buffer_manager import reclaim_memory
from dask_dml._engine.executor import Executor
from dask_dml._engine.query import Query
from dask_dml._engine.solver import check_convergence
from dask_dml._math import kernels
from dask_dml._math.loss.compiled import compiled_loss
from dask_dml._utils.resources import n_cores
from dask_dml._utils.typing import Array
from dask_dml.ensemble import _solver
from dask_dml.ensemble._baseline import BaselineSearch
from dask_dml.ensemble._block_state import InitBlockState, StartTrees
from dask_dml.ensemble._boosting_queries import (
    BuildCells,
    BuildHistograms,
    BuildResidualHistograms,
    StartBoostedTrees,
    allocate_cells,
)
from dask_dml.ensemble._early_stopping import EarlyStopping
from dask_dml.ensemble._gradients import (
    BoostingObjective,
    BoostingSums,
    SplitSettings,
    compute_means,
    get_rounding_seed,
)
from dask_dml.ensemble._grower import FlatTrees, TreeGrower, TreeParameters
from dask_dml.ensemble._leaf_quantiles import QuantileSearch
from dask_dml.ensemble._local_growth import GrowthResult, GrowTrees, HistogramPool, Iterations
from dask_dml.ensemble._predictor import Trees
from dask_dml.ensemble._quantization import (
    Integers,
    ScaleRule,
    choose_histogram_dtype,
)
from dask_dml.ensemble._solver import EnsembleSolver, EnsembleState, TrainingSetup
from dask_dml.ensemble._sparse_histograms import CELL_BYTES, WRONG_HISTOGRAMS, SparseHistograms
from dask_dml.errors import FitError, IncompatibleError

# Each request for histograms costs a few milliseconds on a cluster. A tree that has reached its
# leaf limit is therefore finished early, once only this fraction of its splits could still change.
_FINAL_SPLITS_FRACTION = 1 / 32
# One call in this process has room for at most this many iterations, and for this many nodes
# beyond those of its first.
_MAX_CALL_ITERATIONS = 64
_MAX_CALL_NODES = 2**13
# One tree may change a log or log-odds prediction by at most this much. The hessian of a rare class
# is so small that a full Newton step would overshoot, and the following steps would diverge.
_MAX_STEP = 2.0
# The trees of an iteration grow in groups whose histograms take about this much memory. The free
# memory is checked only if they take more.
_SMALL_POOL_BYTES = 2**26


@dataclass(frozen=True)
class BoostingSettings:
    """The hyperparameters of boosting. Features are numbered as in the binned data."""

    splits: SplitSettings
    learning_rate: float
    min_hessian_leaf: float
    is_baseline_exact: bool  # if not, the objective's baseline is only the start of a search


class BoostingSolver(EnsembleSolver):
    """Grows boosted trees.

    ``validation`` holds the binned blocks of ``X_val``, if there is one.
    """

    _start_type = StartBoostedTrees

    def __init__(
        self,
        setup: TrainingSetup,
        parameters: TreeParameters,
        init_step: InitBlockState,
        max_iter: int,
        objective: BoostingObjective,
        settings: BoostingSettings,
        stopping: EarlyStopping,
        validation: Executor | None,
    ) -> None:
        super().__init__(setup, parameters, init_step, max_iter)
        self._setup = setup
        self._final_reason = ""
        self._objective = objective
        self._settings = settings
        self.stopping = stopping
        self._validation = validation
        self._quantile = objective.loss.quantile
        self._trees_per_iteration = len(objective.baseline)
        self._n_bins = int(parameters.layout.offsets[-1])
        self._max_step = math.inf if objective.loss.link == "identity" else _MAX_STEP
        # A user's function for the derivatives declares no link, but may work on logarithms. The
        # search for the baseline can afford to be careful, since it doubles its limit at each step.
        gives_only_derivatives = not objective.loss.has_value
        first_max_step = _MAX_STEP if gives_only_derivatives else self._max_step
        self._baseline_search = BaselineSearch(first_max_step)
        self._packed_dtype = choose_histogram_dtype(setup.summary.n_rows)
        self._dtype = self._packed_dtype  # of the current trees' histograms
        self._scale_rule = ScaleRule(
            sum_bits=np.iinfo(self._packed_dtype).bits - 1,
            min_hessian_leaf=settings.min_hessian_leaf,
            has_relative_hessian=objective.loss.has_relative_hessian,
        )
        self._scales: NDArray[Any] = np.empty(0)  # each current tree's `GradientScale`
        # The histograms of the current trees' nodes. Their memory is reused for later trees.
        self._pool: Integers = np.empty((0, 3, self._n_bins), self._dtype)
        self._n_pooled = 0
        self._waiting_roots = np.empty(0, np.int64)  # of the trees in later groups
        self._n_examined = 0  # how many of the grower's pending nodes have been examined
        # With a quantile loss, the ongoing search for the residual quantiles that will become the
        # leaf values or the baseline.
        self._quantile_search: QuantileSearch | None = None
        self._has_baseline = settings.is_baseline_exact or len(setup.initial.trees) > 0
        # Parties add up histograms of a fixed size.
        self._may_list_cells = (
            setup.summary.is_sparse and not setup.run.executor.source.columns.is_owned
        )
        self._n_call_iterations = 1  # for which the next `GrowTrees` gets room
        self._trees_ahead = Trees.none()  # with those that it has grown, but not reported yet

    def for_refit(self, n_iter: int, reason: str) -> BoostingSolver:
        """Return a solver that grows so many iterations anew, and ends for this one's reason."""
        solver = BoostingSolver(
            self._setup,
            parameters=self._parameters,
            init_step=replace(self.init_step, validation_fraction=0.0),
            max_iter=min(n_iter, self._max_iter),
            objective=self._objective._replace(scorer=None, is_refit=True),
            settings=self._settings,
            stopping=EarlyStopping(
                patience=0,
                tol=0.0,
                is_tol_relative=False,
                initial_curve=self.stopping.initial_curve,
                has_validation_set=False,
            ),
            validation=None,
        )
        solver._final_reason = reason
        return solver

    def start(self) -> EnsembleState:
        trees = self._initial.trees
        baseline = self._objective.baseline
        curve = self.stopping.initial_curve
        n_iter = len(trees) // self._trees_per_iteration
        return EnsembleState(
            trees=trees, baseline=baseline, sums=np.empty(0), curve=curve, n_iter=n_iter
        )

    def _get_objective(self, state: EnsembleState) -> BoostingObjective:
        return self._objective._replace(baseline=state.baseline)

    @property
    def _node_bytes(self) -> int:
        """The size of a node's histogram. Each bin has three sums: gradient, hessian and count."""
        return 3 * self._n_bins * self._dtype.itemsize

    @property
    def _tree_bytes(self) -> float:
        """About the most that the histograms of a tree take."""
        return self._parameters.max_leaves * self._node_bytes

    @property
    def _max_request_nodes(self) -> int:
        node_bytes = CELL_BYTES * self._n_bins if self._lists_cells else self._node_bytes
        return max(_solver.MAX_HISTOGRAM_BYTES // node_bytes, 1)

    @property
    def _lists_cells(self) -> bool:
        """Whether the current trees get sparse histograms, whose sums have 32 bits."""
        return self._may_list_cells and self._dtype == np.int32

    @cached_property
    def _room_for_cells(self) -> SparseHistograms:
        parameters = self._parameters
        return allocate_cells(
            self._max_request_nodes, parameters.layout, parameters.n_rows, np.empty
        )

    @property
    def _max_value(self) -> float:
        """The bound on a node's value, which is later multiplied by the learning rate."""
        return self._max_step / self._settings.learning_rate

    @property
    def _group_size(self) -> int:
        """How many trees of an iteration grow at the same time."""
        return max(int(_SMALL_POOL_BYTES / self._tree_bytes), 1)

    def _ask_to_grow(self, start: StartTrees, grower: TreeGrower) -> Query[Any]:
        if self._grows_locally and self._quantile_search is None:
            return self._ask_for_whole_trees(start, grower)
        return self._ask_for_histograms(start, grower)

    def _ask_for_whole_trees(self, start: StartTrees, grower: TreeGrower) -> GrowTrees:
        """Make room for at least the next level. Earlier trees have usually left room for all."""
        n_pending = len(grower.pending)
        self._make_room_in_pool(n_pending)
        growth = grower.lend(kernels.CHILDREN_PER_BUILT_NODE * n_pending)
        iterations = self._plan_iterations(start.n_finished, grower)
        return GrowTrees(
            start=start,
            growth=growth,
            pool=HistogramPool(self._pool, n_used=np.array([self._n_pooled], np.int64)),
            room_for_cells=self._room_for_cells if self._lists_cells else None,
            settings=self._settings.splits,
            scales=self._scales,
            seed=get_rounding_seed(start),
            max_request_nodes=self._max_request_nodes,
            iterations=iterations,
            n_requests=np.zeros(1 if iterations is None else len(iterations.losses), np.int64),
        )

    def _plan_iterations(self, n_finished: int, grower: TreeGrower) -> Iterations | None:
        """Let the kernel finish the trees and go on, unless that takes anything in Python."""
        objective = self._objective
        loss = compiled_loss(objective.loss)
        n_trees = self._trees_per_iteration
        needs_scores = objective.scorer is not None or self._validation is not None
        has_groups = n_trees > self._group_size
        if loss is None or self._quantile is not None or needs_scores or has_groups:
            return None
        iteration = n_finished // n_trees
        n_iterations = min(self._n_call_iterations, self._max_iter - iteration)
        next_paths = self._hash_trees(n_finished + n_trees, n_iterations * n_trees)
        max_nodes = len(grower.table.nodes) + (_MAX_CALL_NODES if n_iterations > 1 else 0)
        return Iterations(
            loss=loss,
            scale_rule=self._scale_rule,
            learning_rate=self._settings.learning_rate,
            max_value=self._max_value,
            gain_decay=_solver.GAIN_DECAY,
            next_paths=next_paths.reshape(n_iterations, n_trees),
            next_subsamples=[
                objective.get_subsample(iteration + 1 + i) for i in range(n_iterations)
            ],
            trees=FlatTrees.allocate(n_iterations * n_trees, max_nodes, grower.table),
            losses=np.empty((n_iterations, 2)),
            weights=np.empty((n_iterations, 2)),
        )

    def _list_requested(self, grower: TreeGrower) -> NDArray[np.int64]:
        """Return the pending nodes that the next request has room for."""
        return grower.pending[self._n_examined :][: self._max_request_nodes]

    def _ask_for_histograms(self, start: StartTrees, grower: TreeGrower) -> BuildHistograms:
        """Ask for the gradients of pending nodes or, in a quantile search, for leaf residuals."""
        make_query: Callable[..., BuildHistograms]
        if self._quantile_search is None:
            node_ids = self._list_requested(grower)
            make_query = BuildCells if self._lists_cells else BuildHistograms
        else:
            node_ids = self._quantile_search.leaves
            make_query = partial(BuildResidualHistograms, upper=self._quantile_search.upper)
        nodes_and_trees = np.column_stack([node_ids, grower.table.nodes["tree"][node_ids]])
        return make_query(
            start=start,
            splits=grower.splits,
            n_known=grower.n_known,
            nodes=nodes_and_trees,
            scales=self._scales,
            dtype=self._dtype,
        )

    def tell(self, state: EnsembleState, query: Query[Any], result: Any) -> EnsembleState:
        """Start a batch given `BoostingSums`, or go on with it after `Histograms` or `GrowTrees`.

        Histograms of gradients yield the next splits. With a quantile loss, histograms of residuals
        then yield the leaf values.
        """
        if isinstance(query, StartTrees):
            return self._start_trees(state, self._add_validation_set(query, result))
        grower = self._grower
        assert grower is not None
        if self._quantile_search is not None:
            # The hessians of a pinball loss are 1, so their sums are the sample weights.
            self._quantile_search.narrow(result.sums[:, kernels.HESSIANS])
            quantiles = self._quantile_search.values
            return state if quantiles is None else self._use_quantiles(state, grower, quantiles)
        if isinstance(query, GrowTrees):
            self._grows_locally = result is not None
            if result is not None and result.n_iterations:
                return self._report_next_iteration(state, query, result)
            grower.take_back(query.growth)
            self._n_pooled = query.pool.n_used.item()
        else:
            self._find_best_splits(grower, result if self._lists_cells else result.sums)
            self._split_if_all_are_examined(grower)
        if not len(grower.pending):
            self._start_group(grower, self._waiting_roots)
        if not len(grower.pending):
            if self._quantile is None:
                return self._finish_trees(state, grower)
            self._quantile_search = QuantileSearch(self._quantile, grower.leaves)
        # `is_between` asks for another query within the same round.
        return state if state.is_between else replace(state, is_between=True)

    def _report_next_iteration(
        self, state: EnsembleState, query: GrowTrees, result: GrowthResult
    ) -> EnsembleState:
        """Take one more of the iterations that a call has finished. Each is a round of its own."""
        iterations = query.iterations
        assert iterations is not None
        n_trees = self._trees_per_iteration
        position = (len(state.trees) - query.start.n_finished) // n_trees
        if position == 0:
            outputs = np.tile(np.arange(n_trees, dtype=np.int64), result.n_iterations)
            added = iterations.trees.to_trees(outputs)
            self._trees_ahead = self._append_trees(state, added)
        if position + 1 < result.n_iterations:
            trees = self._trees_ahead.take(0, len(state.trees) + n_trees)
            losses = compute_means(iterations.losses[position], iterations.weights[position])
            return self._record_iteration(state, trees, losses)

        self._n_call_iterations = min(2 * result.n_iterations, _MAX_CALL_ITERATIONS)
        state = replace(state, trees=self._trees_ahead)
        self._last = None
        self._start = self.start_trees(state)  # The blocks have answered it already.
        return self._start_trees(state, result.sums)

    def _split_if_all_are_examined(self, grower: TreeGrower) -> None:
        """Splitting waits for all pending nodes, so that the size of a request affects no tree."""
        if self._n_examined == len(grower.pending):
            # Only the smaller child needs a histogram; its sibling's follows by subtraction.
            grower.split()
            self._n_examined = 0

    def _add_validation_set(self, query: StartTrees, sums: BoostingSums) -> BoostingSums:
        """Evaluate the query on the blocks of ``X_val``, and add their answers to ``sums``."""
        if self._validation is None:
            return sums
        if query.last is not None:  # These blocks were sent no splits while the trees grew.
            query = replace(query, last=query.last._replace(n_known=0))
        validation_sums: BoostingSums = self._validation.run_round(query).total
        # Validation samples must not influence the quantization of the gradients.
        return sums + replace(validation_sums, magnitudes=np.zeros_like(sums.magnitudes))

    def _start_trees(self, state: EnsembleState, sums: BoostingSums) -> EnsembleState:
        """Record the losses after the latest trees, decide whether to stop, and start the next.

        Before the first tree, this may instead take one step in the search for the baseline.
        """
        self._scales = sums.choose_scales(self._scale_rule)
        is_packed = self._scales["hessian_bits"][0] > 0
        self._dtype = self._packed_dtype if is_packed else np.dtype(np.int64)
        gives_only_derivatives = not self._objective.loss.has_value
        if gives_only_derivatives and sums.first_stats.total_hessian <= 0.0:
            raise IncompatibleError(
                "loss returned a hessian of 0 for every sample, so no tree can be grown: for a "
                "loss without curvature, return a constant such as 1"
            )

        if len(state.trees) > 0:  # The fit may have resumed from a checkpoint.
            self._has_baseline = True
        # Most losses find their baseline by Newton's method, which ends when it no longer moves.
        if not self._has_baseline and self._quantile is None:
            baseline = self._baseline_search.improve(float(state.baseline[0]), sums.first_stats)
            if baseline != state.baseline[0]:
                return replace(state, baseline=np.array([baseline]), is_between=True)
            self._has_baseline = True

        self._grower = self._prepare_growth(state)
        if not self._has_baseline and self._quantile is not None:
            # The baseline needs the quantile of all residuals. `pending` holds just the root.
            self._quantile_search = QuantileSearch(self._quantile, self._grower.pending)
            return replace(state, is_between=True)
        return self._record_iteration(state, state.trees, sums.means, sums.scores)

    def _prepare_growth(self, state: EnsembleState) -> TreeGrower:
        """Reset the stored histograms, and return the next grower."""
        grower = self._make_grower(
            state.trees,
            self._trees_per_iteration,
            final_fraction=_FINAL_SPLITS_FRACTION,
            n_values=1,
            max_value=self._max_value,
        )
        self._start_group(grower, grower.pending)
        return grower

    def _start_group(self, grower: TreeGrower, roots: NDArray[np.int64]) -> None:
        """Empty the pool of histograms, and start as many of these trees as it has room for."""
        grower.pending = roots[: self._group_size]
        self._waiting_roots = roots[self._group_size :]
        self._n_pooled = 0

    def _record_iteration(
        self, state: EnsembleState, trees: Trees, losses: Array, scores: object = None
    ) -> EnsembleState:
        """Add the losses and scores of some trees to the curve, and decide whether to stop."""
        n_iter = len(trees) // self._trees_per_iteration
        # After a warm start or resuming from a checkpoint, the last row of `curve` is recomputed.
        row = self.stopping.evaluate(losses, scores, trees, state.baseline)
        curve = np.vstack([state.curve[:n_iter], row])
        if n_iter > state.n_iter:
            self.stopping.log(curve, self._max_iter)
        progress = self.stopping.measure_progress(curve)
        reason = check_convergence(progress, self.stopping.tol, n_iter, self._max_iter)
        return replace(
            state,
            trees=trees,
            curve=curve,
            value=float(losses[kernels.TRAINING]),
            validation_loss=float(losses[kernels.VALIDATION]),
            n_iter=n_iter,
            reason=reason and (self._final_reason or reason),
            is_between=n_iter == state.n_iter,  # Without new trees, there is no round to report.
        )

    def _use_quantiles(
        self, state: EnsembleState, grower: TreeGrower, quantiles: Array
    ) -> EnsembleState:
        """Set the leaf values to the quantiles of their residuals, or correct the baseline."""
        self._quantile_search = None
        if self._has_baseline:
            grower.set_leaf_values(quantiles)
            return self._finish_trees(state, grower)
        return self._correct_baseline(state, quantiles)

    def _correct_baseline(self, state: EnsembleState, quantiles: Array) -> EnsembleState:
        """Move the baseline by the quantile of all residuals.

        That quantile has limited precision, so this is repeated until it is zero, or overflows.
        """
        self._grower = None  # No tree is grown until the baseline is final.
        self._has_baseline = quantiles[0] == 0.0 or math.isinf(quantiles[0])
        correction = 0.0 if self._has_baseline else quantiles
        return replace(state, baseline=state.baseline + correction)

    def _finish_trees(self, state: EnsembleState, grower: TreeGrower) -> EnsembleState:
        outputs = np.arange(self._trees_per_iteration, dtype=np.int64)
        trees, grown = grower.finish(outputs, shrinkage=self._settings.learning_rate)
        return self._add_batch(state, trees, grown)

    def _find_best_splits(
        self, grower: TreeGrower, histograms: Integers | SparseHistograms
    ) -> None:
        """Examine the pending nodes whose histograms have arrived, and their siblings."""
        built = self._list_requested(grower)
        n_built = len(built)
        self._n_examined += n_built
        first_slot = self._n_pooled
        self._make_room_in_pool(n_built)
        self._n_pooled += n_built
        first_child = grower.reserve(kernels.CHILDREN_PER_BUILT_NODE * n_built)
        if not isinstance(histograms, SparseHistograms):
            self._pool[first_slot : first_slot + n_built] = histograms
        elif histograms.is_malformed or not histograms.fits(n_built, self._n_bins):
            raise FitError(WRONG_HISTOGRAMS)
        kernels.find_best_splits(
            built,
            pool=self._pool,
            first_slot=first_slot,
            sparse=histograms if isinstance(histograms, SparseHistograms) else None,
            table=grower.table,
            first_child=first_child,
            features=self._parameters,
            settings=self._settings.splits,
            scales=self._scales,
            n_threads=n_cores(),
        )

    def _make_room_in_pool(self, n: int) -> None:
        """Make room for ``n`` more histograms."""
        n_used = self._n_pooled
        old_pool = self._pool
        # The dtype changes only between batches, when there are no histograms to keep.
        if n_used + n > len(old_pool) or old_pool.dtype != self._dtype:
            capacity = (n_used + n) * 3 // 2 + 8  # with room to grow
            self._pool = self._allocate_histograms(capacity)
            self._pool[:n_used] = old_pool[:n_used]

    def _allocate_histograms(self, capacity: int) -> Integers:
        """Return an uninitialized pool, or raise if it exceeds the free memory."""
        shape = (capacity, 3, self._n_bins)
        wanted_bytes = self._dtype.itemsize * math.prod(shape)
        if wanted_bytes > _SMALL_POOL_BYTES and wanted_bytes > reclaim_memory(wanted_bytes):
            raise IncompatibleError(
                f"the trees need {format_bytes(wanted_bytes)} for their histograms, which "
                "exceeds the free memory: lower max_leaf_nodes or max_bins, or use fewer "
                "features"
            )
        return np.empty(shape, self._dtype)
