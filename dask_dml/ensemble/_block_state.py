"""The rows of a block while trees grow on them, and the queries that grow trees.

Blocks keep the place of every row in the trees that grow, and its score. If a block is lost, both
are derived again from the finished trees and the splits so far. Scores move with their block.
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
from dask_dml._loss.losses import Loss
from dask_dml._matrix.buffer_pool import SpareMemory
from dask_dml._matrix.sampling import count_draws
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import ROW_BYTES
from dask_dml.ensemble._grower import GrownTree, Splits
from dask_dml.ensemble._kernels.histograms import Scale, add_histograms, pack, part_rows
from dask_dml.ensemble._kernels.scores import add_losses, add_values, keep_derivatives, order_rows
from dask_dml.ensemble._leaf_quantiles import bin_digits, rank_residuals
from dask_dml.ensemble._predictor import Trees
from dask_dml.errors import DataError

ROWS = "rows"
_KEPT = frozenset({"X", "kept"})
# Rows whose losses are computed together, so that they stay in a processor's cache.
_PIECE_ROWS = 32_768
# Nodes for which memory is added at least.
_MORE_NODES = 256


@dataclass(frozen=True, slots=True)
class KeepRows(Step):
    """Makes blocks keep the scores of their rows and their places in trees, as a ``kind`` of rows.

    Trees do not grow from the share of rows that is ``held_out``. Draws depend on the ``seed`` and
    the numbers of the rows; ``row_chunks`` has the number of rows of each block.
    """

    kind: type[GrowingRows]
    row_chunks: tuple[int, ...]
    held_out: float
    seed: int

    name = ROWS
    reads = _KEPT

    def __call__(self, block: Block) -> GrowingRows:
        first, n_rows = sum(self.row_chunks[: block.number]), block.X.shape[0]
        held_out = count_draws(first, n_rows, self.held_out, self.seed) > 0
        return self.kind(block.kept[TARGET], first, held_out)


@dataclass(frozen=True)
class LossSums:
    """Losses of the trees so far, and how large the derivatives are; see `keep_derivatives`."""

    losses: Array  # shape (2, 2)
    measures: Array  # shape (trees, 3, 2)
    scatter: float = 0.0  # forests only: sum of weight * (target - baseline) ** 2

    def __add__(self, other: Self) -> Self:
        measures = np.maximum(self.measures, other.measures)
        measures[:, 1] = self.measures[:, 1] + other.measures[:, 1]
        return type(self)(self.losses + other.losses, measures, self.scatter + other.scatter)

    @property
    def nbytes(self) -> int:
        return self.losses.nbytes + self.measures.nbytes

    @property
    def means(self) -> Array:
        """Mean loss of the rows that grow trees, and of those held out; NaN without rows."""
        loss, weight = self.losses
        return np.asarray(loss / np.where(weight > 0.0, weight, np.nan))

    @cached_property
    def scales(self) -> tuple[Scale, ...]:
        """Factors for the derivatives of each tree; DataError if these exceed float32."""
        if not np.isfinite(self.measures).all():
            raise DataError(
                "y or sample_weight has values that are too large to compute with: rescale them"
            )
        return tuple(Scale.choose(*own) for own in self.measures.tolist())


class Objective(NamedTuple):
    """The loss that trees lower, and how rows are drawn for them."""

    loss: Loss
    baseline: Array  # scores without trees, shape (K,)
    n_narrow: int  # see `kernels`
    drawn: float | Array  # shares of the rows that are drawn for each tree, see `count_draws`
    seed: int
    # Trees of each output that grow at a time. Tree t has the output t % K.
    n_members: int = 1
    # Whether blocks keep a copy of the bins by columns, in which rows are parted twice as fast.
    has_copy: bool = False


class BehindError(RuntimeError):
    """A block did not answer the query before this one, and needs the whole query."""


@dataclass(frozen=True)
class StartTrees(Query[LossSums]):
    """Adds the last trees to the scores, and computes the gradients for the next ones."""

    objective: Objective
    n_finished: int  # trees so far
    trees: Trees | None  # all of them; None for blocks that know all but the last ones
    last: tuple[GrownTree, ...]  # the last trees that grew together

    reads = _KEPT
    what = "trees grown"

    @property
    def brief(self) -> Self:
        news = (tree._replace(splits=tree.splits.after(tree.n_known)) for tree in self.last)
        return replace(self, trees=None, last=tuple(news))

    def __call__(self, block: Block) -> LossSums:
        rows: GrowingRows = block.kept[ROWS]
        return rows.start(block.X, self)


@dataclass(frozen=True, slots=True)
class Histograms:
    """Sums of gradients, curvatures and rows by bin, for some nodes; None for nothing."""

    sums: NDArray[np.int32] | None  # shape (nodes, 3, bins)

    def __add__(self, other: Self) -> Self:
        if self.sums is None or other.sums is None:
            return other if self.sums is None else self
        return type(self)(self.sums + other.sums)

    @property
    def nbytes(self) -> int:
        return 0 if self.sums is None else self.sums.nbytes


@dataclass(frozen=True)
class CountNodes(Query[Histograms]):
    """Splits nodes, and counts the rows of some of their children by bin."""

    start: StartTrees
    splits: tuple[Splits, ...]  # all splits of each tree that grows
    counted: tuple[tuple[int, ...], ...]  # nodes of each tree whose rows are counted
    scales: tuple[Scale, ...]  # of the derivatives of each tree
    offsets: NDArray[np.int64]  # see `Binner`
    n_known: tuple[int, ...]  # splits that blocks know from the query before

    reads = _KEPT
    is_bulky = True

    @property
    def brief(self) -> Self:
        start = replace(self.start, trees=None, last=())
        news = (splits.after(n) for splits, n in zip(self.splits, self.n_known, strict=True))
        return replace(self, start=start, splits=tuple(news))

    def __call__(self, block: Block) -> Histograms:
        return self._count([block])

    def answer_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Histograms]:
        """Add all blocks up at once: whole numbers have the same sum in any order."""
        watch, total = Stopwatch(), TreeSum[Histograms](n_blocks)
        blocks = sorted(blocks, key=lambda block: block.number)
        found, nothing = self._count(blocks), Histograms(None)
        for block in blocks:
            total.add((0, block.number), found if block is blocks[0] else nothing)
        return ShardResult(total.nodes, watch.seconds, worker)

    def _count(self, blocks: Sequence[Block]) -> Histograms:
        n_counted, objective = [len(nodes) for nodes in self.counted], self.start.objective
        growing: list[GrowingRows] = [block.kept[ROWS] for block in blocks]
        for rows in growing:  # otherwise each block that once led a shard would keep megabytes
            rows.spare = growing[0].spare
        sums = growing[0].spare.empty((sum(n_counted), 3, int(self.offsets[-1])), np.int32)
        by_tree = np.split(sums, np.cumsum(n_counted)[:-1])
        with ExitStack() as locked:
            for rows, block in zip(growing, blocks, strict=True):
                locked.enter_context(rows.lock)
                rows.prepare(block.X, self)
            for t, (splits, counted, own) in enumerate(
                zip(self.splits, self.counted, by_tree, strict=True)
            ):
                part_blocks(growing, t, splits, objective.n_narrow)
                bins = [self._find_bins(rows, t) for rows in growing]
                addresses = np.array([rows.addresses[t] for rows in growing])
                addresses[:, 1] = [each.ctypes.data for each in bins]
                layout = bins[0].shape[1], self._n_narrow, self.scales[t].curvature_bits
                nodes = np.array(counted, np.int64)
                add_histograms(addresses, *layout, nodes, self.offsets, own)
        return Histograms(sums)

    @property
    def _n_narrow(self) -> int:
        return self.start.objective.n_narrow

    def _find_bins(self, rows: GrowingRows, t: int) -> NDArray[np.uint8]:
        """Return the bins by which the rows of a block are counted."""
        return rows.bins


@dataclass(frozen=True)
class CountResiduals(CountNodes):
    """Counts the rows of some leaves by digits of their residuals; see `quantiles`."""

    upper: NDArray[np.int64]  # upper digit of each leaf's quantile; empty before it is known

    _n_narrow = 0

    def _find_bins(self, rows: GrowingRows, t: int) -> NDArray[np.uint8]:
        return rows.bin_residuals(t, self.counted[t], self.upper)


def part_blocks(growing: Sequence[GrowingRows], t: int, splits: Splits, n_narrow: int) -> None:
    """Do the splits of a tree that some blocks have not done yet."""
    n_done = [rows.n_splits[t] for rows in growing]
    if min(n_done) < splits.first:
        raise BehindError
    n_splits = splits.first + len(splits.nodes)
    if min(n_done) >= n_splits:
        return
    for rows in growing:
        rows.make_room(t, n_splits)
    part_rows(
        np.array([rows.addresses[t] for rows in growing]),
        n_narrow,
        np.array(n_done) - splits.first,
        *splits[:3],
        np.unpackbits(splits.rules, axis=1, bitorder="little"),
    )
    for rows in growing:
        rows.n_splits[t] = max(n_splits, rows.n_splits[t])


class GrowingRows:
    """The rows of a block while trees grow on them, each of which corrects those before it.

    Queries may come in any order, and several at a time: a worker that was given up may still work
    on an old one.
    """

    # Groups of rows whose scores a tree changes: 0 are those that it grew from, 1 the others.
    _scored = slice(0, 2)
    # Attributes that go along to a disk or another worker: computing them again needs all trees.
    _pickled: tuple[str, ...] = ("_n_finished", "_baseline", "_scores")

    def __init__(self, encoded: EncodedTarget, first: int, is_held_out: NDArray[np.bool_]) -> None:
        self._encoded, self._first, self._is_held_out = encoded, first, is_held_out
        self.lock, self._scoring, self.spare = threading.Lock(), threading.Lock(), SpareMemory()
        self._n_finished = -1  # trees in the scores; -1 if they have to be computed anew
        self.bins = self._copy = np.empty((0, 0), np.uint8)
        self._scores = np.empty((0, 0))  # shape (K, n)
        self._baseline = np.empty(0)  # part of the scores
        # One for each tree that grows: derivatives, see `pack`, and the order of the rows.
        self._memory, self._order = np.empty((0, 0), np.int32), np.empty((0, 0), np.int32)
        # Where the rows of each node stand in the order: those that are counted, and the others.
        # Shape (nodes, 2, 2), of which 2 * splits + 1 are in use.
        self._spans: list[NDArray[np.int64]] = []
        self.n_splits: list[int] = []  # empty until trees are started here
        self.addresses: list[tuple[int, ...]] = []
        self._is_packed = False

    def __reduce__(self) -> tuple[Any, ...]:
        known = {}
        # Dask pickles in the event loop of its worker, which must not wait.
        if self._scoring.acquire(blocking=False):
            try:
                known = deepcopy({k: v for k, v in vars(self).items() if k in self._pickled})
            finally:
                self._scoring.release()
        return type(self), (self._encoded, self._first, self._is_held_out), known

    def __setstate__(self, known: dict[str, Any]) -> None:
        vars(self).update(deepcopy(known))  # arrays from the network may be read-only

    def __sizeof__(self) -> int:
        """Count what will be kept: Dask asks once, before trees grow."""
        return ROW_BYTES * len(self._is_held_out)

    def start(self, bins: NDArray[np.uint8], query: StartTrees) -> LossSums:
        """Go to the start of the next trees, and measure the loss of the last ones."""
        with self.lock:
            return self._start(bins, query)

    def _start(self, bins: NDArray[np.uint8], query: StartTrees) -> LossSums:
        objective = query.objective
        n_rows, n_trees = len(bins), len(objective.baseline) * objective.n_members
        with self._scoring:
            self._update_scores(bins, query)
        # Arrays that belong together are assigned together, as memory may run out for one of them.
        if self.bins is not bins:
            by_rows = np.ascontiguousarray(bins)
            copy = np.asfortranarray(bins) if objective.has_copy else by_rows
            self.bins, self._copy = by_rows, copy
        if self._order.shape != (n_trees, n_rows):
            self._memory, self._order = (np.empty((n_trees, n * n_rows), np.int32) for n in (2, 1))
        draws = self._draw(objective, query.n_finished)
        self._spans = []
        for t, order in enumerate(self._order):
            own = draws[t // len(objective.baseline)]
            n_drawn = int(np.count_nonzero(own))
            order_rows(own, order)
            self._spans.append(np.array([[[0, n_drawn], [n_drawn, n_rows]]]))
        found = self._find_derivatives(objective, draws)
        self.addresses = [self._locate(t, spans) for t, spans in enumerate(self._spans)]
        self.n_splits = [0] * n_trees
        return found

    def _update_scores(self, bins: NDArray[np.uint8], query: StartTrees) -> None:
        """Add the trees that the scores lack: by the places of the rows, or else by predicting."""
        objective, n_scored = query.objective, self._count_known(query.objective)
        has_earlier_splits = bool(self.n_splits and query.last) and all(
            n_done >= tree.splits.first
            for n_done, tree in zip(self.n_splits, query.last, strict=False)
        )
        grew_last_trees = has_earlier_splits and n_scored == query.n_finished - len(query.last)
        if not grew_last_trees and n_scored != query.n_finished and query.trees is None:
            raise BehindError
        self._n_finished = -1  # in case memory runs out before all is done
        if grew_last_trees:
            for t, tree in enumerate(query.last):
                part_blocks([self], t, tree.splits, objective.n_narrow)
                self._add_leaves(t, tree)
        elif n_scored != query.n_finished:
            assert query.trees is not None
            if not 0 <= n_scored < query.n_finished:
                self._baseline, n_scored = objective.baseline, 0
                self._clear_scores()
            if n_scored < query.n_finished:
                self._add_trees(bins, query.trees, n_scored, objective)
        self._n_finished, self.n_splits = query.n_finished, []

    def _count_known(self, objective: Objective) -> int:
        """Return the number of trees in the scores, or -1 if these have another baseline."""
        return self._n_finished if np.array_equal(self._baseline, objective.baseline) else -1

    def _clear_scores(self) -> None:
        self._scores = np.repeat(self._baseline[:, None], len(self._is_held_out), axis=1)

    def _add_trees(self, bins: Any, trees: Trees, first: int, objective: Objective) -> None:
        """Add the predictions of the trees from a ``first`` one on."""
        missing = trees.take(first, len(trees)) if first else trees  # all blocks share its cache
        missing.add_predictions(bins, objective.n_narrow, self._scores)

    def _draw(self, objective: Objective, n_finished: int) -> NDArray[np.uint8]:
        """Return how many times each row is drawn for the next trees, shape (members, n)."""
        n_rows, weight = len(self._is_held_out), self._encoded.weight
        seed = objective.seed + 1 + n_finished // len(objective.baseline)
        draws = np.zeros((objective.n_members, n_rows), np.uint8)
        for member, drawn in enumerate(draws):
            drawn[:] = count_draws(self._first, n_rows, objective.drawn, seed + member)
        may_grow = ~self._is_held_out if weight is None else ~self._is_held_out & (weight > 0.0)
        return np.multiply(draws, may_grow, out=draws)

    def _find_derivatives(self, objective: Objective, draws: NDArray[np.uint8]) -> LossSums:
        """Compute the derivatives of the loss, which stay as float32 until they are packed."""
        from dask_dml._loss.kernels import row_terms

        target, weight, _ = self._encoded
        losses, measures = np.zeros((2, 2)), np.zeros((len(self._memory), 3, 2))
        terms, none = row_terms(objective.loss, self.spare.empty), np.empty((0, 0))
        for start in range(0, len(target), _PIECE_ROWS):
            own = slice(start, start + _PIECE_ROWS)
            found = terms(self._scores[:, own].T, target[own], 2)
            gradient, curvature, coupling = (
                none if part is None else np.ascontiguousarray(part.T)
                for part in (found.residual, found.curvature, found.coupling)
            )
            w = none.ravel() if weight is None else weight[own]
            keep_derivatives(
                found.loss, gradient, curvature, coupling, w, draws, start, self._memory, measures
            )
            add_losses(found.loss, w, self._is_held_out, start, losses)
        self._is_packed = False
        return LossSums(losses, measures)

    def prepare(self, bins: NDArray[np.uint8], query: CountNodes) -> None:
        """Go to the trees that grow, and make whole numbers of the derivatives."""
        if not self.n_splits or self._count_known(query.start.objective) != query.start.n_finished:
            self._start(bins, query.start)
        if self._is_packed:
            return
        seed = query.start.objective.seed + query.start.n_finished
        for t, (memory, scale) in enumerate(zip(self._memory, query.scales, strict=False)):
            pack(memory, self._first, seed + t, *scale)
        self._is_packed = True

    def make_room(self, t: int, n_splits: int) -> None:
        """Have room for the nodes of so many splits, which are about to be done."""
        n_missing = 2 * n_splits + 1 - len(self._spans[t])
        if n_missing > 0:
            more = np.empty((max(n_missing, _MORE_NODES), 2, 2), np.int64)
            spans = np.concatenate([self._spans[t], more])
            self._spans[t], self.addresses[t] = spans, self._locate(t, spans)

    def bin_residuals(
        self, t: int, leaves: Sequence[int], upper: NDArray[np.int64]
    ) -> NDArray[np.uint8]:
        """Return digits of the residuals of a tree's rows, as `CountResiduals` counts them."""
        ranks = rank_residuals(self._encoded.target - self._scores[t % len(self._scores)])
        if not len(upper):
            return bin_digits(ranks)
        wanted = np.full(len(ranks), -1)
        for (start, stop), digit in zip(self._spans[t][list(leaves), 0], upper, strict=True):
            wanted[self._order[t, start:stop]] = digit
        return bin_digits(ranks, wanted)

    def _locate(self, t: int, spans: NDArray[np.int64]) -> tuple[int, ...]:
        """Return where compiled functions find what belongs to a tree; see `add_histograms`."""
        arrays = self.bins, self._memory[t], self._order[t], spans, self._copy
        return len(self.bins), *(array.ctypes.data for array in arrays), *self._copy.strides

    def _add_leaves(self, t: int, tree: GrownTree) -> None:
        spans = self._spans[t][tree.leaves, self._scored]
        scores = self._scores[t % len(self._scores)]
        values = np.repeat(tree.values, spans.shape[1])
        add_values(self._order[t], spans.reshape(-1, 2), values, scores)
