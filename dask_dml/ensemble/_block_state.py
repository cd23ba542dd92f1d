"""The training state kept with each block of data, and the queries that all ensembles share.

For each of its samples, a block keeps the raw prediction and the current node in every tree being
grown. If a block is lost, both are recomputed from the finished trees and the splits made so far.
When a block moves to another worker, its raw predictions move with it. If memory is short, the
buffer manager moves this state to disk; see `PagedState`.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import chain
from types import NoneType
from typing import Any, NamedTuple, Protocol, Self
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.blocks.cache.paging import PagedState, Swap
from dask_dml._engine.data_summary import EncodeTarget
from dask_dml._engine.held_chunks import get_open_states
from dask_dml._engine.query import A, Block, Query, ShardResult, StaleBlockError, Step
from dask_dml._engine.sums import cover_blocks
from dask_dml._math import kernels
from dask_dml._math.matrix.buffer_pool import BufferPool
from dask_dml._math.matrix.operations import BlockMatrix, matrix_nbytes
from dask_dml._math.matrix.sampling import is_sampled
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml._utils.threads import holding
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import BinLayout, split_row_values
from dask_dml.ensemble._grower import GrownTrees, Splits
from dask_dml.ensemble._holdout import UNUSED, VALIDATION
from dask_dml.ensemble._predictor import Trees
from dask_dml.ensemble._thresholds import copy_columns

BLOCK_STATE = "rows"
BINS_AND_STATE: frozenset[str] = frozenset({"X", "kept"})
# Blocks keep a second, column-major copy of dense binned data if all of it is at most this large.
# With that copy, reading one feature of a node's samples is twice as fast.
_MAX_COPY_BYTES = 2**28
# If memory is short, blocks share a set of histograms only until they take this much.
BATCH_BYTES = 2**25
# Nor do more blocks than this, since each array of an open paged state takes a file descriptor.
BATCH_BLOCKS = 8
_MIN_NODES = 256
# Stands for the number of trees in raw predictions that must be recomputed.
_INVALID = -1
# Stands for the number of applied splits while no trees are being grown.
NOT_GROWING = -1
# The blocks in a process share one pool, so that they do not keep megabytes each. It is freed with
# the last of them.
_pools: WeakValueDictionary[str, BufferPool] = WeakValueDictionary()


class BlockSamples(NamedTuple):
    """All that training needs to know about the n samples of a block, apart from their features."""

    first: int  # index of the first sample in the whole dataset
    n_total: int  # number of samples in the whole dataset
    target: NDArray[Any]  # int32 class indices or float64 numbers
    weight: Array | None
    offset: Array | None
    is_validation: NDArray[np.bool_]

    @property
    def is_training(self) -> NDArray[np.bool_]:
        """Which samples the trees may be trained on."""
        if self.weight is None:
            return ~self.is_validation
        return ~self.is_validation & (self.weight > 0.0)


class Partition(NamedTuple):
    """Which samples of a block are in which node."""

    # For each tree, the indices of the samples, ordered so that those of a node are adjacent.
    sample_indices: NDArray[np.int32]
    # An array of shape (nodes, 2, 2). Its entry `[node, group]` is the (start, stop) of a node's
    # samples in the flattened `sample_indices`, where `group` is IN_BAG or OUT_OF_BAG.
    spans: NDArray[np.int64]


class DenseBins(NamedTuple):
    """Dense binned data; see `_math/kernels/trees/layout.h`."""

    by_rows: NDArray[np.uint8]
    by_columns: NDArray[np.uint8] | None = None  # its transpose


class SparseBins(NamedTuple):
    """Sparse binned data, both as a CSR and as a CSC matrix."""

    row_starts: NDArray[np.int64]
    row_bins: NDArray[np.uint32]  # numbered across all features, as in a histogram
    column_starts: NDArray[np.int64]
    column_rows: NDArray[np.int32]
    column_bins: NDArray[np.uint8]

    @classmethod
    def unpack(cls, bins: Any, layout: BinLayout) -> Self:
        """Convert a CSR array, which stores each bin XOR its feature's zero bin."""
        bins = bins if bins.has_sorted_indices else bins.sorted_indices()
        csc = bins.tocsc()
        zero_bins = layout.zero_bins
        row_bins = layout.offsets[bins.indices] + (bins.data ^ zero_bins[bins.indices])
        return cls(
            row_starts=bins.indptr.astype(np.int64),
            row_bins=row_bins.astype(np.uint32),
            column_starts=csc.indptr.astype(np.int64),
            column_rows=csc.indices.astype(np.int32),
            column_bins=csc.data ^ np.repeat(zero_bins.astype(np.uint8), np.diff(csc.indptr)),
        )


class BlockArrays(NamedTuple):
    """What the kernels read of a block. It is valid only while the block's state is open."""

    partition: Partition
    # For each tree, what each sample contributes: its gradient and hessian, or its number of draws.
    contributions: NDArray[np.int32]
    # A block has exactly one of these.
    dense: DenseBins | None
    sparse: SparseBins | None


@dataclass(frozen=True, slots=True)
class InitBlockState(Step):
    """Attaches a training state of type ``kind`` to each block.

    A random ``validation_fraction`` of the samples is set aside as the validation set. The choice
    depends only on ``seed`` and on each row's index in the whole dataset. That index is computed
    from ``row_chunks``, the number of rows in each block. If the block has parts, those choose the
    validation set instead, without the ``unlearned_classes``.
    """

    kind: type[TreeBlockState]
    encoder: EncodeTarget
    layout: BinLayout
    row_chunks: tuple[int, ...]
    validation_fraction: float = 0.0
    seed: int = 0
    unlearned_classes: tuple[int, ...] = ()

    name = BLOCK_STATE
    reads = frozenset({"y", "sample_weight"})
    is_stateful = True

    def __call__(self, block: Block) -> TreeBlockState:
        first = sum(self.row_chunks[: block.number])
        n_total = sum(self.row_chunks)
        given_weight, offset, parts = split_row_values(block.sample_weight)
        target, weight, _ = self.encoder.encode(block.y, given_weight)
        is_validation = is_sampled(first, len(target), self.validation_fraction, self.seed)
        if parts is not None and self.validation_fraction:
            is_used = (parts != UNUSED) & ~np.isin(target, self.unlearned_classes)
            is_validation = is_used & (parts == VALIDATION)
            weight = weight * is_used
        samples = BlockSamples(
            first=first,
            n_total=n_total,
            target=target,
            weight=weight,
            offset=offset,
            is_validation=is_validation,
        )
        return self.kind(samples, self.layout)


class EnsembleObjective(Protocol):
    """What a kind of ensemble tells its blocks about the next batch of trees."""

    @property
    def baseline(self) -> Array:
        """The raw prediction before the first tree, shape (K,)."""

    @property
    def identity(self) -> bytes:
        """What tells the raw predictions of this ensemble from those of an earlier one."""


@dataclass(frozen=True)
class StartTrees(Query[Any]):
    """Adds the latest trees to the raw predictions, and prepares the samples for the next trees.

    The result has the losses of the ensemble so far; see `TreeBlockState._begin_trees`.
    """

    objective: EnsembleObjective
    n_finished: int  # number of finished trees
    # All finished trees. This is None in the incremental form of the query (`delta`), because a
    # block that is up to date needs only `last`.
    trees: Trees | None
    last: GrownTrees | None  # the most recent batch of trees

    reads = BINS_AND_STATE
    is_aggregate = True
    what = "trees grown"

    @property
    def delta(self) -> Self:
        """The query without the trees and splits that an up-to-date block already has."""
        last = self.last
        if last is not None:
            last = last._replace(splits=last.splits.after(last.n_known))
        return replace(self, trees=None, last=last)

    def __call__(self, block: Block) -> Any:
        with _open_state(block) as state:
            return state.start(block.X, self)


@contextmanager
def _open_state(block: Block) -> Iterator[TreeBlockState]:
    """Lock and yield a block's state, with the block's binned features attached."""
    state: TreeBlockState = block.kept[BLOCK_STATE]
    with state.opened():
        state.attach(block.X)
        yield state


@contextmanager
def open_states(blocks: Sequence[Block], start: StartTrees) -> Iterator[list[Any]]:
    """Lock and yield the states of several blocks, which have begun the trees of ``start``."""
    with ExitStack() as locked:
        in_order = sorted(blocks, key=lambda block: block.number)  # All threads lock in this order.
        states = [locked.enter_context(_open_state(block)) for block in in_order]
        for state, block in zip(states, in_order, strict=True):
            if not state.has_started(start):
                state.start(block.X, start)
        yield states


@contextmanager
def lock_predictions(states: Sequence[TreeBlockState]) -> Iterator[None]:
    """Let a kernel update raw predictions. They count as invalid until `n_finished` is set."""
    with holding([state.predictions_lock for state in states]):
        for state in states:
            state.n_finished = _INVALID
        yield


@dataclass(frozen=True)
class HistogramQuery(Query[A]):
    """Base class for queries that apply the latest splits, and then build histograms of nodes.

    Their results must be sums of integers, with the property ``zero``; see `TreeSum`.
    """

    start: StartTrees
    splits: Splits  # all the splits made so far
    n_known: int  # the number of splits that were sent with earlier queries
    nodes: NDArray[np.int64]  # one row per node, which starts with the node's index and its tree

    reads = BINS_AND_STATE
    is_bulky = True

    @property
    def delta(self) -> Self:
        """The query without the trees and splits that an up-to-date block already has."""
        start = replace(self.start, trees=None, last=None)
        return replace(self, start=start, splits=self.splits.after(self.n_known))

    def __call__(self, block: Block) -> A:
        _, histograms = self._evaluate_batch(block, iter(()))
        return histograms

    def evaluate_shard(self, n_blocks: int, blocks: Iterable[Block], worker: str) -> ShardResult[A]:
        """Accumulate as many blocks at a time as the memory allows into one set of histograms."""
        watch = Stopwatch()
        numbers, histograms = self._evaluate_open_states(blocks) or self._evaluate_batches(blocks)
        # The sum expects a term for each block, so the first gets everything and the others zero.
        first, *others = cover_blocks(n_blocks, numbers)
        nodes = [(first.node, histograms), *((run.node, histograms.zero) for run in others)]
        return ShardResult(nodes, watch.seconds, worker)

    def _evaluate_open_states(self, blocks: Iterable[Block]) -> tuple[tuple[int, ...], Any] | None:
        if (opened := get_open_states(blocks)) is None:
            return None
        with TreeBlockState.locked_together(opened.states):
            if not all(state.is_ready_for(self.start) for state in opened.states):
                return None
            return opened.numbers, self._build_level(opened.states, opened.n_threads)

    def _evaluate_batches(self, blocks: Iterable[Block]) -> tuple[tuple[int, ...], Any]:
        histograms: Any = None
        block_numbers: list[int] = []
        remaining = iter(blocks)
        for block in remaining:
            numbers, built = self._evaluate_batch(block, remaining)
            histograms = built if histograms is None else histograms + built
            block_numbers += numbers
            del block, built  # free the memory before the next batch is read
        return tuple(sorted(block_numbers)), histograms

    def _evaluate_batch(self, first: Block, others: Iterator[Block]) -> tuple[list[int], A]:
        """Return the numbers of the next few blocks, and one set of histograms for them all."""
        batch = []
        batch_bytes = 0
        for block in chain([first], others):
            batch.append(block)
            state: TreeBlockState = block.kept[BLOCK_STATE]
            if not state.has_started(self.start):
                # States are rebuilt one at a time, so that each can be evicted as memory fills.
                with open_states([block], self.start):
                    pass
            if state.has_fit_evicted:
                batch_bytes += matrix_nbytes(block.X) + state.nbytes
                if batch_bytes >= BATCH_BYTES or len(batch) >= BATCH_BLOCKS:
                    break
        with open_states(batch, self.start) as states:
            histograms = self._build_level(states, n_threads=1)
        return [block.number for block in batch], histograms

    def _build_level(self, states: Sequence[Any], n_threads: int) -> A:
        """Apply the splits to the locked states, and build the histograms."""
        raise NotImplementedError


def count_applied_splits(states: Sequence[TreeBlockState], splits: Splits) -> list[int]:
    """Return how many of some splits each block has applied.

    Raises StaleBlockError if a block has missed a split that comes before them.
    """
    n_done = [state.n_splits - splits.first for state in states]
    if min(n_done) < 0:
        raise StaleBlockError
    return n_done


def partition_blocks(
    states: Sequence[TreeBlockState], splits: Splits, n_threads: int = 1
) -> list[BlockArrays]:
    """Move each block's samples into the children of the splits that it has not applied yet.

    Returns the arrays of the blocks.
    """
    n_done = count_applied_splits(states, splits)
    blocks = [state.locate(splits.n_nodes) for state in states]
    if min(n_done) < len(splits.table):
        kernels.partition_samples(blocks, states[0].layout, n_done, splits, n_threads)
        for state in states:
            state.n_splits = max(splits.first + len(splits.table), state.n_splits)
    return blocks


class TreeBlockState(PagedState):
    """Base class for a block's training state. Use it only while it is `opened`.

    Queries may come twice or out of order, because a worker that was declared dead may still be
    running an old one.
    """

    # A new tree updates the raw predictions of this group of samples, and of any later one.
    _first_updated_group = kernels.IN_BAG

    def __init__(self, samples: BlockSamples, layout: BinLayout) -> None:
        super().__init__()
        self.samples = samples
        self.layout = layout
        self.predictions_lock = threading.Lock()
        self.buffer_pool = _pools.setdefault("shared", BufferPool())
        self.n_finished = _INVALID  # number of trees included in `raw_predictions`
        self.raw_predictions = np.empty((0, 0))  # one row per output
        self._identity = b""  # of the objective that the raw predictions belong to
        self._dense: DenseBins | None = None
        self._sparse: SparseBins | None = None
        self.n_splits = NOT_GROWING  # how many splits of the current trees have been applied
        # See `BlockArrays` for these three arrays.
        self.sample_indices = np.empty((0, 0), np.int32)
        self._contributions = np.empty((0, 0), np.int32)
        self.spans = np.empty((0, 2, 2), np.int64)

    def __reduce__(self) -> tuple[Any, ...]:
        # The raw predictions move with their block, because recomputing them requires all trees.
        # Dask pickles on the worker's event loop, which must not wait for the lock or the disk. A
        # state that would need either becomes None, and is rebuilt.
        if self.predictions_lock.acquire(blocking=False):
            try:
                if not self.is_paged:
                    names = "n_finished", "_identity", "raw_predictions"
                    kept = deepcopy({name: getattr(self, name) for name in names})
                    return type(self), (self.samples, self.layout), kept
            finally:
                self.predictions_lock.release()
        return NoneType, ()

    def __setstate__(self, attributes: dict[str, Any]) -> None:
        # Received arrays may be read-only, and keep their whole message in memory.
        vars(self).update(deepcopy(attributes), samples=deepcopy(self.samples))

    @property
    def nbytes(self) -> int:
        """The size of the arrays that grow with the outputs."""
        return self.raw_predictions.nbytes + self.sample_indices.nbytes + self._contributions.nbytes

    @property
    def _is_attached(self) -> bool:
        return self._dense is not None or self._sparse is not None

    def allocate(self, shape: tuple[int, ...], dtype: DTypeLike) -> NDArray[Any]:
        """Return an uninitialized array from a pool, which is emptied if memory is short."""
        if self._store is not None:
            self._store.manager.touch(self.buffer_pool)
        return self.buffer_pool.empty(shape, dtype)

    def attach(self, bins: BlockMatrix) -> None:
        """Let the kernels read the block's binned features, until the state is paged out."""
        if self._is_attached:
            return
        if not isinstance(bins, np.ndarray):
            self._sparse = SparseBins.unpack(bins, self.layout)
            return
        # A column-major copy speeds up splitting, but doubles the memory of the bins.
        is_small = self.samples.n_total * bins.shape[1] <= _MAX_COPY_BYTES
        has_column_copy = is_small and not self.has_fit_evicted
        by_rows = np.ascontiguousarray(bins, np.uint8)
        by_columns = copy_columns(by_rows, slice(None)) if has_column_copy else None
        self._dense = DenseBins(by_rows, by_columns)

    def _swap_attributes(self, swap: Swap) -> None:
        with self.predictions_lock:
            self._dense = None
            self._sparse = None
            vars(self).update({name: swap(name, value) for name, value in vars(self).items()})
            self.samples = BlockSamples._make(map(swap, BlockSamples._fields, self.samples))

    def has_started(self, query: StartTrees) -> bool:
        """Whether `start` has run for this batch of trees, so that its splits can be applied.

        It has not if the block was lost or moved since, or if it last answered for another batch.
        """
        is_growing = self.n_splits != NOT_GROWING
        return is_growing and self._count_applied_trees(query) == query.n_finished

    def is_ready_for(self, query: StartTrees) -> bool:
        """Whether the trees of ``query`` can grow on this state, without its block."""
        return self._is_attached and self.has_started(query)

    def can_follow(self, query: StartTrees) -> bool:
        """Whether this state can add the last trees of ``query``, without its block."""
        return self._is_attached and self._knows_leaves(query)

    def start(self, bins: BlockMatrix, query: StartTrees) -> Any:
        """Prepare for the next batch of trees, and return the loss of the trees so far."""
        with self.predictions_lock:
            self._update_raw_predictions(bins, query)
        loss_sums, is_drawn = self._begin_trees(query.objective, query.n_finished)
        self._put_samples_in_roots(is_drawn)
        return loss_sums

    def _put_samples_in_roots(self, is_drawn: NDArray[np.bool_]) -> None:
        """Begin one tree without splits for each row of ``_contributions``."""
        n_trees = len(self._contributions)
        shape = n_trees, len(self.samples.target)
        if self.sample_indices.shape != shape:
            self.sample_indices = np.empty(shape, np.int32)
        self._reserve_nodes(n_trees)
        kernels.init_sample_indices(is_drawn, Partition(self.sample_indices, self.spans))
        self.n_splits = 0

    def _begin_trees(self, objective: Any, n_finished: int) -> tuple[Any, NDArray[np.bool_]]:
        """Fill ``_contributions``, with one row for each of the next trees.

        Returns the result of `StartTrees`, and which samples are in-bag; see `init_sample_indices`.
        """
        raise NotImplementedError

    def _reset_raw_predictions(self, objective: Any) -> Array:
        """Return the raw predictions without any trees."""
        raise NotImplementedError

    def _add_trees(self, bins: BlockMatrix, trees: Trees, first: int, objective: Any) -> None:
        """Add the predictions of the trees from index ``first`` onwards."""
        raise NotImplementedError

    def _update_raw_predictions(self, bins: BlockMatrix, query: StartTrees) -> None:
        """Bring the raw predictions up to date with the finished trees.

        If this block took part in growing the trees that must be added, it already knows each
        sample's leaf. Otherwise, it has to pass its samples through those trees.
        """
        n_applied = self._count_applied_trees(query)
        last = query.last
        # The predictions are marked invalid during an update, in case it fails half way.
        if last is not None and self._knows_leaves(query):
            self.n_finished = _INVALID
            partition_blocks([self], last.splits)
            self._add_leaves(last)
        elif n_applied != query.n_finished:
            self._walk_missing_trees(bins, query, n_applied)
        self.n_finished = query.n_finished
        self.n_splits = NOT_GROWING

    def _walk_missing_trees(self, bins: BlockMatrix, query: StartTrees, n_applied: int) -> None:
        """Add the trees after the first ``n_applied``, or start over if those are unusable."""
        if query.trees is None:  # The query was shortened for blocks that are up to date.
            raise StaleBlockError
        self.n_finished = _INVALID
        is_ahead = n_applied > query.n_finished  # An old query has come late.
        if n_applied == _INVALID or is_ahead:
            self.raw_predictions = self._reset_raw_predictions(query.objective)
            self._identity = query.objective.identity
            n_applied = 0
        if n_applied < query.n_finished:
            self._add_trees(bins, query.trees, n_applied, query.objective)

    def _knows_leaves(self, query: StartTrees) -> bool:
        """Whether the block can tell the leaves of its samples without walking the last trees.

        Its predictions must lack only those, and it must have applied all splits that precede
        the ones in the query.
        """
        last = query.last
        n_applied = self._count_applied_trees(query)
        if last is None or n_applied == _INVALID:
            return False
        lacks_only_last_trees = n_applied + last.n_trees == query.n_finished
        has_earlier_splits = self.n_splits >= last.splits.first
        return lacks_only_last_trees and has_earlier_splits

    def _count_applied_trees(self, query: StartTrees) -> int:
        """Return how many trees the raw predictions include, or `_INVALID` if they are unusable.

        Those from another baseline, or from before a refit, are unusable too.
        """
        is_same_ensemble = self._identity == query.objective.identity
        return self.n_finished if is_same_ensemble else _INVALID

    def _add_leaves(self, grown: GrownTrees) -> None:
        """Add the value of each leaf to the raw predictions of the samples that are in it."""
        kernels.add_leaf_values(
            Partition(self.sample_indices, self.spans),
            first_group=self._first_updated_group,
            leaves=grown.leaves,
            outputs=grown.outputs,
            values=grown.values,
            raw_predictions=self.raw_predictions,
        )

    def _reserve_nodes(self, n_nodes: int) -> None:
        """Enlarge ``spans`` to at least ``n_nodes`` rows."""
        if n_nodes > len(self.spans):
            spans = np.empty((max(2 * n_nodes, _MIN_NODES), 2, 2), np.int64)
            spans[: len(self.spans)] = self.spans
            self.spans = spans

    def locate(self, n_nodes: int) -> BlockArrays:
        """Return the block's arrays, after making room for ``n_nodes`` nodes."""
        self._reserve_nodes(n_nodes)
        partition = Partition(self.sample_indices, self.spans)
        return BlockArrays(partition, self._contributions, self._dense, self._sparse)
