"""The tree grower: best-first (leaf-wise) growth, splitting many nodes per request to the workers.

A leaf's value comes from `compute_leaf_value` in `_kernels/splits.py`. The search for the best
split uses the same function. With a quantile loss, `set_leaf_values` later replaces each leaf's
value with a quantile of its residuals.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._matrix.sampling import rank_rows
from dask_dml._utils.resources import free_memory_bytes
from dask_dml._utils.threads import HelperThreads
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.histograms import GradientScale
from dask_dml.ensemble._kernels.splits import (
    SPLIT_INFO,
    Features,
    NodeSums,
    SplitSettings,
    compute_leaf_value,
    find_best_splits,
)
from dask_dml.ensemble._predictor import Trees
from dask_dml.errors import IncompatibleError

_WORD_BITS = 64
# Multiplier for hashing a node's path from the root. It is Knuth's 64-bit LCG constant, which
# spreads any difference between two paths over all bits of the hash.
_PATH_FACTOR = 6364136223846793005
# A split whose gain is below the smallest gain expected in the finished tree will probably be
# discarded. Such splits are postponed if at least this fraction of the candidate splits reach the
# expected gain; see `TreeGrower._split_next`.
_TYPICAL_GAIN_FRACTION = 0.25
# Once enough splits have been selected to reach `max_leaf_nodes`, growth ends when at most this
# fraction of them are still to be made. Those are then made, and their children become leaves.
_FINAL_SPLITS_FRACTION = 1 / 32
# A split is made only if its gain is more than this many times the gain that would typically result
# from the rounding noise of gradient quantisation alone.
_MIN_GAIN_TO_NOISE = 16.0
# The search for splits runs on several threads. Each task handles this many pairs of sibling nodes.
_PAIRS_PER_TASK = 4
# A `HistogramPool` grows by at least `_POOL_GROWTH` histograms at a time. One request to the
# workers builds at most `_MAX_HISTOGRAM_BYTES` of histograms per tree.
_POOL_GROWTH, _MAX_HISTOGRAM_BYTES = 64, 2**28
_NO_SAMPLES = NodeSums(0.0, 0.0, 0.0)


@dataclass(frozen=True)
class TreeParameters:
    """The hyperparameters for growing a tree. Features are numbered as in the binned data."""

    offsets: NDArray[np.int64]  # index of each feature's first bin, then the total number of bins
    is_category: NDArray[np.uint8]
    max_leaf_nodes: float
    max_depth: float
    min_samples_leaf: int
    min_hessian_to_split: float
    monotonic_cst: NDArray[np.int64]  # per feature: 1 for increasing, -1 for decreasing, 0 for none
    l2_regularization: float = 0.0  # penalty on the squared leaf values
    learning_rate: float = 1.0
    feature_fraction: float = 1.0  # fraction of the features that is sampled at each node
    min_samples_split: int = 2
    # A node whose absolute value is at least this large contains only one class, and is not split.
    pure_value: float = math.inf
    max_leaf_value: float = math.inf  # bound on the absolute leaf value, before the learning rate
    # Sets of features that may interact within a branch; empty if there is no constraint.
    interaction_groups: tuple[frozenset[int], ...] = ()

    @cached_property
    def n_words(self) -> NDArray[np.int64]:
        """For each feature, the number of 64-bit words in a bitset with one bit per bin."""
        n_words: NDArray[np.int64] = -(-np.diff(self.offsets) // _WORD_BITS)
        return n_words


class Splits(NamedTuple):
    """The splits of a tree in the order they were made, starting with split number ``first``.

    Split i creates the nodes 2 i + 1 and 2 i + 2.
    """

    first: int
    nodes: NDArray[np.int64]  # the node that each split divides
    columns: NDArray[np.int64]  # the feature that each split uses
    bitsets: NDArray[np.uint8]  # one bitset per split; bit b is set if bin b goes left

    def after(self, n: int) -> Splits:
        """Return the splits from number ``n`` onwards, counted from the start of the tree."""
        kept = slice(max(n - self.first, 0), None)
        return Splits(max(n, self.first), self.nodes[kept], self.columns[kept], self.bitsets[kept])


class GrownTree(NamedTuple):
    """A finished tree, as sent to the workers so that they can update their raw predictions."""

    splits: Splits
    n_known: int  # number of splits that the workers already received while the tree was growing
    leaves: NDArray[np.int64]  # node index of each leaf
    values: Array  # value of each leaf


@dataclass(slots=True)
class _Node:
    """A node of a tree that is being grown."""

    sums: NodeSums
    value: float = 0.0
    depth: int = 0
    # A hash of the left and right turns from the root to this node. Unlike the node's index, it
    # does not depend on the order in which nodes are split.
    path: int = 0
    bounds: tuple[float, float] = (-np.inf, np.inf)
    # Of the feature sets allowed by the interaction constraints, those that contain every feature
    # used on the path from the root.
    interaction_groups: Sequence[frozenset[int]] = ()
    histogram: int = 0  # index of the node's histogram in the `HistogramPool`
    # The remaining fields describe the node's best split. A gain of 0 means that it has none.
    gain: float = 0.0
    column: int = 0
    bitset: Any = None  # bit b is set if bin b goes left
    left: NodeSums = _NO_SAMPLES  # gradient sum, hessian sum and sample count of the left child
    children: int = 0  # index of the left child; 0 if the node has not been split


class HistogramPool:
    """Storage for the histograms of one tree's nodes, which is reused for later trees.

    ``helpers`` is the thread pool that searches these histograms for splits.
    """

    def __init__(self, n_bins: int, helpers: HelperThreads) -> None:
        self.histograms = np.empty((_POOL_GROWTH, 3, n_bins), np.int32)
        self.helpers = helpers
        self._n_taken = 0

    def clear(self) -> None:
        """Mark all histograms as unused, but keep their memory allocated."""
        self._n_taken = 0

    def take(self, n: int) -> int:
        """Reserve space for ``n`` consecutive histograms, and return the index of the first."""
        first = self._n_taken
        self._n_taken += n
        if self._n_taken > len(self.histograms):
            shape = (max(n, _POOL_GROWTH), *self.histograms.shape[1:])
            wanted_bytes = self.histograms.nbytes + 4 * math.prod(shape)
            if wanted_bytes > free_memory_bytes():
                raise IncompatibleError(
                    f"a tree needs {wanted_bytes / 1e9:.3g} GB for its histograms, which exceeds "
                    "the free memory: lower max_leaf_nodes or max_bins, or use fewer features"
                )
            self.histograms = np.concatenate([self.histograms, np.empty(shape, np.int32)])
        return first


class TreeGrower:
    """Grows one tree from histograms that are built on the blocks of data.

    In each step, the blocks apply ``splits`` and build the histograms of ``nodes_to_build``. Pass
    the histograms to `grow`, and repeat until ``is_complete`` is true.

    - ``nodes_to_build``: the root at first, and afterwards the smaller child of each new split.
    - ``n_known``: how many of the ``splits`` the blocks already received in earlier steps.
    - ``typical_gain``: the smallest split gain expected in the finished tree, as estimated from
      earlier trees.
    """

    def __init__(
        self,
        parameters: TreeParameters,
        scale: GradientScale,
        seed: int,
        pool: HistogramPool,
        typical_gain: float,
    ) -> None:
        self._parameters, self._scale, self._seed = parameters, scale, seed
        self._pool, self._usual_gain = pool, typical_gain
        pool.clear()
        self._nodes, self._split = list[_Node](), list[int]()
        self.nodes_to_build, self.n_known, self.is_complete = [0], 0, False
        numbers, n_bytes = np.empty(0, np.int64), 8 * int(parameters.n_words.max())
        self.splits = Splits(0, numbers, numbers, np.empty((0, n_bytes), np.uint8))

    def grow(self, histograms: NDArray[np.int32]) -> None:
        """Find the best splits in the new histograms, and split the next batch of nodes.

        ``histograms`` has shape (nodes, 3, bins), with one entry for each of ``nodes_to_build``.
        """
        first, slots = self._pool.take(len(histograms)), np.full((len(histograms), 2), -1)
        if not self._nodes:
            self._add_root(histograms[0])
            nodes, slots[0, 0] = [self._nodes[0]], first
        else:
            nodes = []
            for i, node_id in enumerate(self.nodes_to_build):
                parent = self._nodes[self._split[(node_id - 1) // 2]]
                smaller, larger = self._nodes[node_id], self._nodes[(node_id - 1 ^ 1) + 1]
                # The larger child's histogram is computed by subtracting the smaller child's from
                # the parent's. The result overwrites the parent's histogram.
                smaller.histogram, larger.histogram = slots[i] = first + i, parent.histogram
                nodes += [smaller, larger]
        self._find_best_splits(nodes, histograms, slots)
        self._split_next()

    def _add_root(self, histogram: NDArray[np.int32]) -> None:
        # Every sample is in exactly one bin of the first feature, so those bins give the totals.
        column = histogram[:, : self._parameters.offsets[1]]
        sum_gradients, sum_hessians, n_rows = column.sum(axis=1).tolist()
        sums = NodeSums(
            sum_gradients / self._scale.gradient,
            sum_hessians / self._scale.hessian,
            float(n_rows),
        )
        bounds = -self._parameters.max_leaf_value, self._parameters.max_leaf_value
        self._add_node_with_leaf_value(
            _Node(sums, bounds=bounds, interaction_groups=self._parameters.interaction_groups)
        )

    def _split_next(self) -> None:
        """Split the next batch of nodes, and choose the children whose histograms to build.

        A tree keeps only its best ``max_leaf_nodes - 1`` splits, so a low-gain split may be
        discarded when a better one is found later. We therefore postpone splits whose gain is below
        ``typical_gain``, as long as enough other candidates reach that gain. Postponing does not
        change the final tree, but it avoids building histograms for nodes that get discarded.
        """
        self.n_known, self.nodes_to_build = len(self._split), list[int]()
        while not (self.nodes_to_build or self.is_complete):
            best = self._select_splits()
            new = [node_id for node_id in best if not self._nodes[node_id].children]
            # Each request for histograms costs a few milliseconds. If the tree has reached its leaf
            # limit and only a few splits remain, we make them without examining their children.
            is_full = len(best) >= self._parameters.max_leaf_nodes - 1
            self.is_complete = len(new) <= (_FINAL_SPLITS_FRACTION * len(best) if is_full else 0)
            likely = [node_id for node_id in new if self._nodes[node_id].gain >= self._usual_gain]
            if not self.is_complete:
                new = likely if len(likely) >= _TYPICAL_GAIN_FRACTION * len(new) else new
                new = new[: max(_MAX_HISTOGRAM_BYTES // self._pool.histograms[0].nbytes, 1)]
            for node_id in new:
                self._split_node(node_id)
            if not self.is_complete:
                self.nodes_to_build = [
                    self._get_smaller_child(node_id)
                    for node_id in new
                    if self._has_splittable_child(node_id)
                ]
        if nodes := [self._nodes[node_id] for node_id in self._split[self.n_known :]]:
            columns = np.append(self.splits.columns, [node.column for node in nodes])
            bitsets = np.concatenate([self.splits.bitsets, [node.bitset for node in nodes]])
            self.splits = Splits(0, np.array(self._split), columns, bitsets)

    def _select_splits(self) -> list[int]:
        """Return the internal nodes of the best tree found so far, in best-first order.

        A new child has no gain until its histogram is built, so the selection may still change.
        """
        chosen, heap = list[int](), [(-self._nodes[0].gain, 0)]
        while heap and heap[0][0] < 0.0 and len(chosen) < self._parameters.max_leaf_nodes - 1:
            _, node_id = heapq.heappop(heap)
            chosen.append(node_id)
            if left := self._nodes[node_id].children:
                for child in (left, left + 1):
                    heapq.heappush(heap, (-self._nodes[child].gain, child))
        return chosen

    def _split_node(self, node_id: int) -> None:
        node = self._nodes[node_id]
        node.children = len(self._nodes)
        self._split.append(node_id)
        interaction_groups = [group for group in node.interaction_groups if node.column in group]
        (G, H, n), (g, h, m) = node.sums, node.left
        for side, sums in enumerate((node.left, NodeSums(G - g, H - h, n - m)), 1):
            path = (node.path * _PATH_FACTOR + side) % 2**64
            self._add_node_with_leaf_value(
                _Node(sums, depth=node.depth + 1, path=path, interaction_groups=interaction_groups)
            )
        self._bound_children(node)

    def _bound_children(self, node: _Node) -> None:
        """Clip the children's values to the node's bounds, and apply its monotonic constraint.

        Each child also gets its own bounds, so that the leaves below it respect the constraint too.
        """
        monotonic_cst, children = self._parameters.monotonic_cst[node.column], self._children(node)
        lower, upper = node.bounds
        for child in children:
            child.bounds, child.value = node.bounds, min(max(child.value, lower), upper)
        if monotonic_cst:
            middle = 0.5 * (children[0].value + children[1].value)
            below, above = children[::monotonic_cst]
            below.bounds, above.bounds = (lower, middle), (middle, upper)
            below.value, above.value = min(below.value, middle), max(above.value, middle)

    def _children(self, node: _Node) -> list[_Node]:
        return self._nodes[node.children : node.children + 2]

    def _has_splittable_child(self, node_id: int) -> bool:
        """Return whether at least one child of a node can be split further."""
        return any(map(self._can_split, self._children(self._nodes[node_id])))

    def _can_split(self, node: _Node) -> bool:
        parameters = self._parameters
        min_samples = max(parameters.min_samples_split, 2 * parameters.min_samples_leaf)
        is_pure = abs(node.value) >= parameters.pure_value
        return (
            node.depth < parameters.max_depth and node.sums.n_samples >= min_samples and not is_pure
        )

    def _get_smaller_child(self, node_id: int) -> int:
        left = self._nodes[node_id].children
        return left + int(self._nodes[left].sums.n_samples > self._nodes[left + 1].sums.n_samples)

    def _add_node_with_leaf_value(self, node: _Node) -> None:
        """Compute a node's unclipped leaf value, and append the node to the tree."""
        sums, l2 = node.sums, self._parameters.l2_regularization
        node.value = compute_leaf_value(sums.sum_gradients, sums.sum_hessians, l2, -np.inf, np.inf)
        self._nodes.append(node)

    def _find_best_splits(
        self, nodes: Sequence[_Node], histograms: NDArray[np.int32], slots: NDArray[np.int64]
    ) -> None:
        """Find the best split of each node, using the `find_best_splits` kernel."""
        parameters, scale, n = self._parameters, self._scale, len(nodes)
        splits = np.zeros(n, SPLIT_INFO)
        goes_left = np.zeros((n, _WORD_BITS * int(parameters.n_words.max())), np.uint8)
        features = Features(parameters.offsets, parameters.is_category, parameters.monotonic_cst)
        settings = SplitSettings(
            gradient_unit=1.0 / scale.gradient,
            hessian_unit=1.0 / scale.hessian,
            l2_regularization=float(parameters.l2_regularization),
            min_samples_leaf=float(parameters.min_samples_leaf),
            min_hessian_leaf=float(max(parameters.min_hessian_to_split, scale.min_hessian)),
        )
        allowed, bounds = self._select_features(nodes), np.array([node.bounds for node in nodes])

        def search(first: int) -> None:
            pairs, both = (
                slice(first, first + _PAIRS_PER_TASK),
                slice(2 * first, 2 * (first + _PAIRS_PER_TASK)),
            )
            find_best_splits(
                histograms[pairs],
                slots[pairs],
                self._pool.histograms,
                features,
                settings,
                allowed[both],
                bounds[both],
                splits[both],
                goes_left[both],
            )

        self._pool.helpers.run(search, range(0, len(histograms), _PAIRS_PER_TASK))
        bitsets = np.packbits(goes_left, axis=1, bitorder="little")
        noise = _MIN_GAIN_TO_NOISE * settings.gradient_unit**2
        for node, split, bitset in zip(nodes, splits.tolist(), bitsets, strict=True):
            gain, node.column, g, h, m = split
            node.bitset, node.left = bitset, NodeSums(g, h, m)
            is_above_noise = gain * node.sums.sum_hessians > noise * node.sums.n_samples
            node.gain = gain if is_above_noise else 0.0

    def _select_features(self, nodes: Sequence[_Node]) -> NDArray[np.uint8]:
        """Return a mask of the features that each node may split on, shape (nodes, p)."""
        parameters, n_columns = self._parameters, len(self._parameters.offsets) - 1
        allowed = np.ones((len(nodes), n_columns), np.bool_)
        for node, mask in zip(nodes, allowed, strict=True):
            if not self._can_split(node):
                mask[:] = False
            elif parameters.interaction_groups:
                mask[:] = False
                mask[list(frozenset().union(*node.interaction_groups))] = True
        if parameters.feature_fraction < 1.0:
            n_drawn = np.ceil(parameters.feature_fraction * allowed.sum(axis=1) - 1e-9)
            # Features are sampled by hashing a number that is unique to each (node, feature) pair.
            # If nodes shared these numbers, siblings would get correlated feature subsets.
            hash_inputs = np.array([[node.path] for node in nodes], np.uint64) * np.uint64(
                n_columns
            )
            hash_inputs = hash_inputs + np.arange(n_columns).astype(np.uint64)
            ranks = rank_rows(hash_inputs, self._seed)
            keys = np.where(allowed, ranks, np.uint64(2**64 - 1))
            allowed &= keys.argsort(axis=1).argsort(axis=1) < n_drawn[:, None]
        return allowed.astype(np.uint8)

    @property
    def leaves(self) -> tuple[int, ...]:
        """Node indices of the leaves of the best tree found so far."""
        split = self._select_splits()
        below = {self._nodes[node_id].children + side for node_id in split for side in (0, 1)}
        return tuple(sorted({0, *below} - set(split)))

    def set_leaf_values(self, values: Array) -> None:
        """Overwrite the values of the ``leaves``.

        If two siblings violate a monotonic constraint, their values are clipped to their midpoint.
        """
        for node_id, value in zip(self.leaves, values, strict=True):
            self._nodes[node_id].value = float(value)
        if not self._parameters.monotonic_cst.any():
            return
        split = [self._nodes[node_id] for node_id in sorted(self._select_splits())]
        for node in reversed(split):  # Reverse order visits children before their parents.
            left, right = self._children(node)
            fraction = left.sums.n_samples / (left.sums.n_samples + right.sums.n_samples)
            node.value = fraction * left.value + (1.0 - fraction) * right.value
        for node in split:
            self._bound_children(node)

    def finish(self, output: int) -> tuple[Trees, GrownTree]:
        """Return the finished tree in two forms.

        `Trees` is used for prediction, and `GrownTree` is sent to the workers to update their raw
        predictions. Splits that were made early but later displaced by better ones are pruned.
        """
        kept = set(self._select_splits())
        new_ids, order = {0: 0}, [0]
        for node_id in order:  # The list grows as we iterate, giving breadth-first order.
            if node_id in kept:
                left = self._nodes[node_id].children
                new_ids |= {left: len(order), left + 1: len(order) + 1}
                order += [left, left + 1]
        nodes = [self._nodes[node_id] for node_id in order]
        is_split = np.array([node_id in kept for node_id in order])
        split = [node for node, is_kept in zip(nodes, is_split, strict=True) if is_kept]
        columns, bitset_starts = np.zeros((2, len(nodes)), np.int64)
        children = np.arange(len(nodes))
        columns[is_split] = [node.column for node in split]
        children[is_split] = [new_ids[node.children] for node in split]
        # The first bitset is a dummy that all leaves share. It sends every sample to the left.
        n_words = self._parameters.n_words.tolist()
        words = [np.full(n_words[0], 2**64 - 1, np.uint64)]
        words += [node.bitset[: 8 * n_words[node.column]].view(np.uint64) for node in split]
        bitset_starts[is_split] = np.cumsum([len(bitset) for bitset in words])[:-1]
        values = self._parameters.learning_rate * np.array([node.value for node in nodes])
        tree = Trees(
            np.array([[0, output]]),
            columns,
            children,
            bitset_starts,
            np.concatenate(words),
            values,
            np.where(is_split, [node.gain for node in nodes], 0.0),
            np.array([node.sums.n_samples for node in nodes]),
        )
        leaves = np.flatnonzero(~is_split)
        return tree, GrownTree(self.splits, self.n_known, np.array(order)[leaves], values[leaves])
