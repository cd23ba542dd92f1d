"""The training state kept with each block of data, and the queries that grow trees from it.

For each of its samples, a block keeps the raw prediction and the current node in every tree being
grown. If a block is lost, both are recomputed from the finished trees and the splits made so far.
When a block moves to another worker, its raw predictions move with it.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._engine.data_summary import TARGET, EncodedTarget
from dask_dml._engine.query import Block, Query, ShardResult, Step, Stopwatch, TreeSum
from dask_dml._loss.losses import Loss, LossTerms
from dask_dml._matrix.buffer_pool import BufferPool
from dask_dml._matrix.sampling import count_draws
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import ROW_BYTES
from dask_dml.ensemble._grower import GrownTree, Splits
from dask_dml.ensemble._kernels.histograms import (
    BLOCK_ADDRESSES,
    IN_BAG,
    OUT_OF_BAG,
    BlockAddresses,
    GradientScale,
    GradientStats,
    build_histograms,
    partition_samples,
    quantize_gradients,
)
from dask_dml.ensemble._kernels.scores import (
    Derivatives,
    add_leaf_values,
    add_losses,
    init_sample_indices,
    store_gradients,
)
from dask_dml.ensemble._leaf_quantiles import bin_digits, rank_residuals
from dask_dml.ensemble._predictor import Trees
from dask_dml.errors import DataError

BLOCK_STATE = "rows"
_KEPT = frozenset({"X", "kept"})
# Losses are computed in batches of this many samples, so that they stay in the CPU cache.
_PIECE_ROWS = 32_768
# The array that records each node's range of samples is enlarged by at least this many nodes at a
# time.
_SPANS_GROWTH = 256


@dataclass(frozen=True, slots=True)
class InitBlockState(Step):
    """Attaches a training state of type ``kind`` to each block.

    A random ``validation_fraction`` of the samples is set aside as the validation set. The choice
    depends only on ``seed`` and on each row's index in the whole dataset. That index is computed
    from ``row_chunks``, the number of rows in each block.
    """

    kind: type[TreeBlockState]
    row_chunks: tuple[int, ...]
    validation_fraction: float
    seed: int

    name = BLOCK_STATE
    reads = _KEPT

    def __call__(self, block: Block) -> TreeBlockState:
        first, n_rows = sum(self.row_chunks[: block.number]), block.X.shape[0]
        is_validation = count_draws(first, n_rows, self.validation_fraction, self.seed) > 0
        return self.kind(block.kept[TARGET], first, is_validation)


@dataclass(frozen=True)
class LossSums:
    """The loss of the current ensemble, and statistics of its gradients; see `store_gradients`."""

    # Both arrays have two entries: the sum over the training set, then over the validation set.
    loss: Array
    weight: Array
    gradient_stats: Array  # one row per field of `GradientStats`, and one column per tree

    @classmethod
    def zeros(cls, n_trees: int) -> Self:
        """Return the sums over no samples."""
        return cls(np.zeros(2), np.zeros(2), np.zeros((len(GradientStats._fields), n_trees)))

    def __add__(self, other: Self) -> Self:
        stats = GradientStats(*self.gradient_stats).merge(GradientStats(*other.gradient_stats))
        return type(self)(self.loss + other.loss, self.weight + other.weight, np.array(stats))

    @property
    def nbytes(self) -> int:
        return self.loss.nbytes + self.weight.nbytes + self.gradient_stats.nbytes

    @property
    def means(self) -> Array:
        """Mean loss on the training set and on the validation set; NaN for an empty set."""
        return np.asarray(self.loss / np.where(self.weight > 0.0, self.weight, np.nan))

    @cached_property
    def scales(self) -> tuple[GradientScale, ...]:
        """For each tree, the factors that scale its gradients and hessians to integers.

        Raises DataError if the gradients or hessians overflowed float32.
        """
        if not np.isfinite(self.gradient_stats).all():
            raise DataError(
                "y or sample_weight has values that are too large to compute with: rescale them"
            )
        by_tree = self.gradient_stats.T.tolist()
        return tuple(GradientScale.choose(GradientStats(*stats)) for stats in by_tree)


class Objective(NamedTuple):
    """The loss that the trees minimise, and the settings for subsampling."""

    loss: Loss
    baseline: Array  # raw prediction before the first tree, shape (K,)
    n_narrow: int  # number of features with one-byte bins; see `_kernels`
    # The fraction of the samples that each tree is trained on. For bootstrapping, it is an array of
    # the fractions that are drawn at least once, at least twice, and so on.
    draw_fractions: float | Array
    seed: int
    # Number of trees per output that are grown at the same time. With K outputs, tree t belongs to
    # output t % K.
    n_parallel_trees: int = 1
    # Whether each block keeps a column-major copy of its binned data. With that copy, sending a
    # node's samples to its children is twice as fast.
    has_column_major_copy: bool = False


class StaleBlockError(RuntimeError):
    """Raised when a block gets an incremental update (`Query.delta`) but missed an earlier one.

    The executor then sends that block the full query.
    """


@dataclass(frozen=True)
class StartTrees(Query[LossSums]):
    """Adds the latest trees to the raw predictions, and computes gradients for the next trees."""

    objective: Objective
    n_finished: int  # number of finished trees
    # All finished trees. This is None in the incremental form of the query (`delta`), because a
    # block that is up to date needs only `last`.
    trees: Trees | None
    last: tuple[GrownTree, ...]  # the most recent batch of trees that were grown together

    reads = _KEPT
    what = "trees grown"

    @property
    def delta(self) -> Self:
        delta = (tree._replace(splits=tree.splits.after(tree.n_known)) for tree in self.last)
        return replace(self, trees=None, last=tuple(delta))

    def __call__(self, block: Block) -> LossSums:
        state: TreeBlockState = block.kept[BLOCK_STATE]
        return state.start(block.X, self)


@dataclass(frozen=True, slots=True)
class Histograms:
    """Per-bin sums of gradients, hessians and sample counts for some tree nodes."""

    sums: NDArray[np.int32] | None  # shape (nodes, 3, bins); None means that all sums are zero

    def __add__(self, other: Self) -> Self:
        if self.sums is None or other.sums is None:
            return other if self.sums is None else self
        return type(self)(self.sums + other.sums)

    @property
    def nbytes(self) -> int:
        return 0 if self.sums is None else self.sums.nbytes


@dataclass(frozen=True)
class BuildHistograms(Query[Histograms]):
    """Partitions the samples by the latest splits, and builds the histograms of the given nodes."""

    start: StartTrees
    splits: tuple[Splits, ...]  # for each tree being grown, all the splits made so far
    nodes_to_build: tuple[tuple[int, ...], ...]  # for each tree, the nodes that need a histogram
    scales: tuple[GradientScale, ...]  # gradient quantisation scale of each tree
    offsets: NDArray[np.int64]  # index of each feature's first bin, then the total number of bins
    n_known: tuple[int, ...]  # for each tree, the number of splits sent with earlier queries

    reads = _KEPT
    is_bulky = True

    @property
    def delta(self) -> Self:
        start = replace(self.start, trees=None, last=())
        delta = (splits.after(n) for splits, n in zip(self.splits, self.n_known, strict=True))
        return replace(self, start=start, splits=tuple(delta))

    def __call__(self, block: Block) -> Histograms:
        return self._build([block])

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Histograms]:
        """Accumulate all of a worker's blocks directly into one set of histograms.

        The result is still deterministic, because integer sums do not depend on their order.
        """
        watch, total = Stopwatch(), TreeSum[Histograms](n_blocks)
        blocks = sorted(blocks, key=lambda block: block.number)
        histograms, nothing = self._build(blocks), Histograms(None)
        for block in blocks:
            total.add((0, block.number), histograms if block is blocks[0] else nothing)
        return ShardResult(total.nodes, watch.seconds, worker)

    def _build(self, blocks: Sequence[Block]) -> Histograms:
        n_nodes, objective = [len(nodes) for nodes in self.nodes_to_build], self.start.objective
        states: list[TreeBlockState] = [block.kept[BLOCK_STATE] for block in blocks]
        # The output is allocated from the first block's buffer pool, which all blocks then share.
        # Otherwise, every block that had ever come first would keep megabytes of its own buffers.
        for state in states:
            state.buffer_pool = states[0].buffer_pool
        sums = states[0].buffer_pool.empty((sum(n_nodes), 3, int(self.offsets[-1])), np.int32)
        by_tree = np.split(sums, np.cumsum(n_nodes)[:-1])
        with ExitStack() as locked:
            for state, block in zip(states, blocks, strict=True):
                locked.enter_context(state.lock)
                state.prepare(block.X, self)
            for t, (splits, nodes_to_build, histograms) in enumerate(
                zip(self.splits, self.nodes_to_build, by_tree, strict=True)
            ):
                partition_blocks(states, t, splits, objective.n_narrow)
                bins = [self._get_bins(state, t) for state in states]
                addresses = np.array([state.addresses[t] for state in states], BLOCK_ADDRESSES)
                addresses["bins"] = [each.ctypes.data for each in bins]
                layout = bins[0].shape[1], self._n_narrow, self.scales[t].hessian_bits
                nodes = np.array(nodes_to_build, np.int64)
                build_histograms(addresses, *layout, nodes, self.offsets, histograms)
        return Histograms(sums)

    @property
    def _n_narrow(self) -> int:
        return self.start.objective.n_narrow

    def _get_bins(self, state: TreeBlockState, t: int) -> NDArray[np.uint8]:
        """Return the binned data from which a block's histograms are built."""
        return state.bins


@dataclass(frozen=True)
class BuildResidualHistograms(BuildHistograms):
    """Builds a histogram of the residuals in each leaf, in order to find their quantile.

    Residuals are mapped to 20-bit integers. The first pass bins them by their upper 10 bits, and
    the second by their lower 10 bits; see `_leaf_quantiles`.
    """

    # The upper 10 bits of each leaf's quantile, as found by the first pass. Empty during that pass.
    upper: NDArray[np.int64]

    _n_narrow = 0

    def _get_bins(self, state: TreeBlockState, t: int) -> NDArray[np.uint8]:
        return state.bin_residuals(t, self.nodes_to_build[t], self.upper)


def partition_blocks(
    states: Sequence[TreeBlockState], t: int, splits: Splits, n_narrow: int
) -> None:
    """Apply the new splits of tree ``t`` to each block, moving its samples into the child nodes.

    A block skips the splits that it has already applied.
    """
    n_done = [state.n_splits[t] for state in states]
    if min(n_done) < splits.first:
        raise StaleBlockError
    n_splits = splits.first + len(splits.nodes)
    if min(n_done) >= n_splits:
        return
    for state in states:
        state.reserve_nodes(t, n_splits)
    partition_samples(
        np.array([state.addresses[t] for state in states], BLOCK_ADDRESSES),
        n_narrow,
        np.array(n_done) - splits.first,
        splits.first,
        splits.nodes,
        splits.columns,
        np.unpackbits(splits.bitsets, axis=1, bitorder="little"),
    )
    for state in states:
        state.n_splits[t] = max(n_splits, state.n_splits[t])


class TreeBlockState:
    """A block's training state for boosting, where each tree corrects the previous ones.

    Methods may be called concurrently and out of order, because a worker that was declared dead may
    still be running an old query.
    """

    # In boosting, a new tree updates the raw predictions of all samples: those that it was trained
    # on (in-bag) and the others (out-of-bag).
    _updated_groups = slice(IN_BAG, OUT_OF_BAG + 1)
    # These attributes are kept when the block is spilled or moved to another worker, because
    # recomputing them requires all trees.
    _pickled: tuple[str, ...] = ("_n_finished", "_baseline", "_raw_predictions")

    def __init__(
        self, encoded: EncodedTarget, first: int, is_validation: NDArray[np.bool_]
    ) -> None:
        self._encoded, self._first, self._is_validation = encoded, first, is_validation
        self.lock, self._predictions_lock, self.buffer_pool = (
            threading.Lock(),
            threading.Lock(),
            BufferPool(),
        )
        # Number of trees included in `_raw_predictions`, or -1 if that array must be recomputed.
        self._n_finished = -1
        self.bins = self._partition_bins = np.empty((0, 0), np.uint8)
        self._raw_predictions = np.empty((0, 0))  # shape (K, n)
        self._baseline = np.empty(0)  # the baseline that the raw predictions started from
        # Both arrays have one row per tree being grown. `_gradient_buffer` holds the gradients and
        # hessians (see `quantize_gradients`). `_sample_indices` holds the indices of the samples,
        # ordered so that each node's samples are adjacent.
        self._gradient_buffer, self._sample_indices = (
            np.empty((0, 0), np.int32),
            np.empty((0, 0), np.int32),
        )
        # `_spans[t][node, group]` is the (start, stop) of a node's samples in `_sample_indices[t]`,
        # where `group` is IN_BAG or OUT_OF_BAG. Only the first 2 * n_splits + 1 nodes are in use.
        self._spans: list[NDArray[np.int64]] = []
        # For each tree being grown, the number of splits that this block has applied. The list is
        # empty until a batch of trees is started.
        self.n_splits: list[int] = []
        self.addresses: list[BlockAddresses] = []
        self._is_quantized = False

    def __reduce__(self) -> tuple[Any, ...]:
        attributes = {}
        # Dask pickles on the worker's event loop, so we must not block on the lock.
        if self._predictions_lock.acquire(blocking=False):
            try:
                attributes = deepcopy({k: v for k, v in vars(self).items() if k in self._pickled})
            finally:
                self._predictions_lock.release()
        return type(self), (self._encoded, self._first, self._is_validation), attributes

    def __setstate__(self, attributes: dict[str, Any]) -> None:
        vars(self).update(deepcopy(attributes))  # We copy because received arrays may be read-only.

    def __sizeof__(self) -> int:
        """Report the eventual size, because Dask measures it only once, before training starts."""
        return ROW_BYTES * len(self._is_validation)

    def start(self, bins: NDArray[np.uint8], query: StartTrees) -> LossSums:
        """Prepare for the next batch of trees, and return the loss of the trees so far."""
        with self.lock:
            return self._start(bins, query)

    def _start(self, bins: NDArray[np.uint8], query: StartTrees) -> LossSums:
        objective = query.objective
        n_rows, n_trees = len(bins), len(objective.baseline) * objective.n_parallel_trees
        with self._predictions_lock:
            self._update_raw_predictions(bins, query)
        # Related arrays are assigned together, so a MemoryError cannot leave them inconsistent.
        if self.bins is not bins:
            by_rows = np.ascontiguousarray(bins)
            copy = np.asfortranarray(bins) if objective.has_column_major_copy else by_rows
            self.bins, self._partition_bins = by_rows, copy
        if self._sample_indices.shape != (n_trees, n_rows):
            self._gradient_buffer, self._sample_indices = (
                np.empty((n_trees, n * n_rows), np.int32) for n in (2, 1)
            )
        draws = self._draw(objective, query.n_finished)
        self._spans = []
        for t, sample_indices in enumerate(self._sample_indices):
            tree_draws = draws[t // len(objective.baseline)]
            n_drawn = int(np.count_nonzero(tree_draws))
            init_sample_indices(tree_draws, sample_indices)
            self._spans.append(np.array([[[0, n_drawn], [n_drawn, n_rows]]]))
        loss_sums = self._compute_gradients(objective, draws)
        self.addresses = [self._locate(t, spans) for t, spans in enumerate(self._spans)]
        self.n_splits = [0] * n_trees
        return loss_sums

    def _update_raw_predictions(self, bins: NDArray[np.uint8], query: StartTrees) -> None:
        """Bring the raw predictions up to date with the finished trees.

        If this block took part in growing the trees that must be added, it already knows each
        sample's leaf. Otherwise, it has to pass its samples through those trees.
        """
        objective, n_scored = query.objective, self._count_applied_trees(query.objective)
        has_earlier_splits = bool(self.n_splits and query.last) and all(
            n_done >= tree.splits.first
            for n_done, tree in zip(self.n_splits, query.last, strict=False)
        )
        grew_last_trees = has_earlier_splits and n_scored == query.n_finished - len(query.last)
        if not grew_last_trees and n_scored != query.n_finished and query.trees is None:
            raise StaleBlockError
        self._n_finished = -1  # This marks the predictions invalid in case the update fails.
        if grew_last_trees:
            for t, tree in enumerate(query.last):
                partition_blocks([self], t, tree.splits, objective.n_narrow)
                self._add_leaves(t, tree)
        elif n_scored != query.n_finished:
            assert query.trees is not None
            if not 0 <= n_scored < query.n_finished:
                self._baseline, n_scored = objective.baseline, 0
                self._reset_raw_predictions()
            if n_scored < query.n_finished:
                self._add_trees(bins, query.trees, n_scored, objective)
        self._n_finished, self.n_splits = query.n_finished, []

    def _count_applied_trees(self, objective: Objective) -> int:
        """Return how many trees the raw predictions include, or -1 if they must be recomputed."""
        return self._n_finished if np.array_equal(self._baseline, objective.baseline) else -1

    def _reset_raw_predictions(self) -> None:
        self._raw_predictions = np.repeat(self._baseline[:, None], len(self._is_validation), axis=1)

    def _add_trees(self, bins: Any, trees: Trees, first: int, objective: Objective) -> None:
        """Add the predictions of the trees from index ``first`` onwards."""
        # If all trees are needed, we use `trees` itself, because it caches its prediction tables
        # (`Trees._moves`). `take` returns a new object, which would have to rebuild them.
        missing = trees.take(first, len(trees)) if first else trees
        missing.add_predictions(bins, objective.n_narrow, self._raw_predictions)

    def _draw(self, objective: Objective, n_finished: int) -> NDArray[np.uint8]:
        """Return how many times each sample is drawn to train each of the next trees.

        The result has shape (n_parallel_trees, n).
        """
        n_rows, weight = len(self._is_validation), self._encoded.weight
        seed = objective.seed + 1 + n_finished // len(objective.baseline)
        draws = np.zeros((objective.n_parallel_trees, n_rows), np.uint8)
        for parallel_tree, drawn in enumerate(draws):
            drawn[:] = count_draws(
                self._first, n_rows, objective.draw_fractions, seed + parallel_tree
            )
        is_eligible = (
            ~self._is_validation if weight is None else ~self._is_validation & (weight > 0.0)
        )
        return np.multiply(draws, is_eligible, out=draws)

    def _compute_gradients(self, objective: Objective, draws: NDArray[np.uint8]) -> LossSums:
        """Compute the gradients and hessians, and keep them as float32 until quantisation."""
        from dask_dml._loss.kernels import make_loss_evaluator

        target, weight, _ = self._encoded
        sums = LossSums.zeros(len(self._gradient_buffer))
        evaluate = make_loss_evaluator(objective.loss, self.buffer_pool.empty)
        for start in range(0, len(target), _PIECE_ROWS):
            batch = slice(start, start + _PIECE_ROWS)
            terms = evaluate(self._raw_predictions[:, batch].T, target[batch], 2)
            w = np.empty(0) if weight is None else weight[batch]
            self._store_gradients(terms, w, draws, start, sums)
            add_losses(terms.loss, w, self._is_validation, start, sums.loss, sums.weight)
        return sums

    def _store_gradients(
        self, terms: LossTerms, weight: Array, draws: NDArray[np.uint8], start: int, sums: LossSums
    ) -> None:
        """Store the gradients and hessians of a batch of samples that begins at index ``start``.

        Their maxima and totals are accumulated in ``sums``.
        """
        derivatives = Derivatives._make(
            np.empty((0, 0)) if part is None else np.ascontiguousarray(part.T)
            for part in (terms.gradient, terms.hessian, terms.coupling)
        )
        stats = GradientStats(*sums.gradient_stats)
        store_gradients(derivatives, weight, draws, start, self._gradient_buffer, stats)
        self._is_quantized = False

    def prepare(self, bins: NDArray[np.uint8], query: BuildHistograms) -> None:
        """Get ready to build histograms: compute the gradients if stale, and quantise them."""
        if (
            not self.n_splits
            or self._count_applied_trees(query.start.objective) != query.start.n_finished
        ):
            self._start(bins, query.start)
        if self._is_quantized:
            return
        seed = query.start.objective.seed + query.start.n_finished
        for t, (memory, scale) in enumerate(zip(self._gradient_buffer, query.scales, strict=False)):
            quantize_gradients(memory, self._first, seed + t, scale)
        self._is_quantized = True

    def reserve_nodes(self, t: int, n_splits: int) -> None:
        """Make room for the sample ranges of all nodes of tree ``t``, given ``n_splits`` splits."""
        n_missing = 2 * n_splits + 1 - len(self._spans[t])
        if n_missing > 0:
            more = np.empty((max(n_missing, _SPANS_GROWTH), 2, 2), np.int64)
            spans = np.concatenate([self._spans[t], more])
            self._spans[t], self.addresses[t] = spans, self._locate(t, spans)

    def bin_residuals(
        self, t: int, leaves: Sequence[int], upper: NDArray[np.int64]
    ) -> NDArray[np.uint8]:
        """Return a histogram bin for each sample's residual; see `BuildResidualHistograms`."""
        ranks = rank_residuals(
            self._encoded.target - self._raw_predictions[t % len(self._raw_predictions)]
        )
        if not len(upper):
            return bin_digits(ranks)
        wanted = np.full(len(ranks), -1)
        for (start, stop), digit in zip(self._spans[t][list(leaves), IN_BAG], upper, strict=True):
            wanted[self._sample_indices[t, start:stop]] = digit
        return bin_digits(ranks, wanted)

    def _locate(self, t: int, spans: NDArray[np.int64]) -> BlockAddresses:
        """Return the memory addresses of the arrays that the kernels need to grow tree ``t``."""
        row_stride, column_stride = self._partition_bins.strides
        return BlockAddresses(
            n_samples=len(self.bins),
            bins=self.bins.ctypes.data,
            gradients=self._gradient_buffer[t].ctypes.data,
            sample_indices=self._sample_indices[t].ctypes.data,
            spans=spans.ctypes.data,
            partition_bins=self._partition_bins.ctypes.data,
            row_stride=row_stride,
            column_stride=column_stride,
        )

    def _add_leaves(self, t: int, tree: GrownTree) -> None:
        spans = self._spans[t][tree.leaves, self._updated_groups]
        raw_predictions = self._raw_predictions[t % len(self._raw_predictions)]
        values = np.repeat(tree.values, spans.shape[1])
        add_leaf_values(self._sample_indices[t], spans.reshape(-1, 2), values, raw_predictions)
