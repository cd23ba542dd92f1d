"""Growth of a tree: nodes are split where the gain is largest, many of them in one round."""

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
from dask_dml.ensemble._kernels.histograms import Scale
from dask_dml.ensemble._predictor import Trees
from dask_dml.errors import IncompatibleError

_WORD = 64
_PATH_FACTOR = 6364136223846793005  # Knuth's, for numbers of 64 bits that differ in all of them
# Splits with small gains wait if at least this share of the next ones has a usual gain.
_USUAL_SHARE = 0.25
# A full tree is complete once at most this share of its splits is new; their children are leaves.
_LAST_SHARE = 1 / 32
# Least gain, relative to the usual rounding error of a row's gradient: less may be made of errors.
_LEAST_GAIN = 16.0
# Pairs of siblings whose splits a thread finds at a time.
_PAIRS = 4
# Histograms for which memory is added at a time, and the bytes of those that are counted together.
_MORE_HISTOGRAMS, _COUNTED_BYTES = 64, 2**28


@dataclass(frozen=True)
class TreeParameters:
    """Parameters of the splits and leaves of a tree; columns are numbered as in `Binner`."""

    offsets: NDArray[np.int64]  # see `Binner`
    is_category: NDArray[np.uint8]
    max_leaves: float
    max_depth: float
    min_rows: int
    min_curvature: float
    direction: NDArray[np.int64]  # 1 or -1 where predictions may only rise or fall, otherwise 0
    penalty: float = 0.0  # on the squared values of leaves
    learning_rate: float = 1.0
    share_of_columns: float = 1.0  # drawn at random for each node
    min_rows_to_split: int = 2
    pure_value: float = math.inf  # absolute value of nodes whose rows are all alike
    largest_value: float = math.inf  # absolute, of a leaf before the learning rate
    groups: tuple[frozenset[int], ...] = ()  # columns that may act together; empty if all may

    @cached_property
    def n_words(self) -> NDArray[np.int64]:
        """Words of 64 bits in the rule of a split, for each column."""
        found: NDArray[np.int64] = -(-np.diff(self.offsets) // _WORD)
        return found


class Splits(NamedTuple):
    """Splits of nodes in their order, from a ``first`` one on.

    The children of split i are the nodes 2 i + 1 and 2 i + 2.
    """

    first: int
    nodes: NDArray[np.int64]  # shape (s,)
    columns: NDArray[np.int64]  # shape (s,)
    rules: NDArray[np.uint8]  # packed bits, of which bit b is 1 if rows with bin b go left

    def after(self, n: int) -> Splits:
        """Return the splits without the first ``n`` of all."""
        kept = slice(max(n - self.first, 0), None)
        return Splits(max(n, self.first), self.nodes[kept], self.columns[kept], self.rules[kept])


class GrownTree(NamedTuple):
    """A finished tree, for the blocks on which it has grown."""

    splits: Splits
    n_known: int  # splits that blocks know from the query before
    leaves: NDArray[np.int64]  # their numbers among all nodes
    values: Array  # predictions of the leaves


@dataclass(slots=True)
class _Node:
    """A node. Sums are those of the gradients, the curvatures and the rows."""

    sums: tuple[float, float, float]
    value: float = 0.0
    depth: int = 0
    path: int = 0  # tells apart the nodes of a tree, whatever the order in which they are split
    bounds: tuple[float, float] = (-np.inf, np.inf)
    groups: Sequence[frozenset[int]] = ()  # those in which all columns split on the way here are
    histogram: int = 0  # its place in the memory of the tree
    # The best split; without gain there is none.
    gain: float = 0.0
    column: int = 0
    rule: Any = None  # packed bits; see `Splits`
    left: tuple[float, float, float] = (0.0, 0.0, 0.0)  # sums of the left child
    children: int = 0  # number of the left child; 0 if the node is not split


class HistogramMemory:
    """Memory for the histograms of the nodes of a tree, which later trees use again.

    The threads ``helpers`` search these histograms for splits.
    """

    def __init__(self, n_bins: int, helpers: HelperThreads) -> None:
        self.histograms = np.empty((_MORE_HISTOGRAMS, 3, n_bins), np.int32)
        self.helpers = helpers
        self._n_taken = 0

    def clear(self) -> None:
        """Forget all histograms."""
        self._n_taken = 0

    def take(self, n: int) -> int:
        """Take places for some histograms, and return the first one."""
        first = self._n_taken
        self._n_taken += n
        if self._n_taken > len(self.histograms):
            shape = (max(n, _MORE_HISTOGRAMS), *self.histograms.shape[1:])
            wanted_bytes = self.histograms.nbytes + 4 * math.prod(shape)
            if wanted_bytes > free_memory_bytes():
                raise IncompatibleError(
                    f"a tree needs {wanted_bytes / 1e9:.3g} GB for the sums of its nodes, and "
                    "there is less: lower max_leaf_nodes or max_bins, or leave out columns"
                )
            self.histograms = np.concatenate([self.histograms, np.empty(shape, np.int32)])
        return first


class Growth:
    """A tree that grows.

    Blocks do the ``splits``, of which they know the first ``n_known``, and count the nodes
    ``counted``: the root, and later the smaller children. `grow` takes their histograms and goes
    on, until ``is_complete``. ``usual_gain`` is about the least gain of a split in other trees.
    """

    def __init__(
        self,
        parameters: TreeParameters,
        scale: Scale,
        seed: int,
        memory: HistogramMemory,
        usual_gain: float,
    ) -> None:
        self._parameters, self._scale, self._seed = parameters, scale, seed
        self._memory, self._usual_gain = memory, usual_gain
        memory.clear()
        self._nodes, self._split = list[_Node](), list[int]()
        self.counted, self.n_known, self.is_complete = [0], 0, False
        numbers, n_bytes = np.empty(0, np.int64), 8 * int(parameters.n_words.max())
        self.splits = Splits(0, numbers, numbers, np.empty((0, n_bytes), np.uint8))

    def grow(self, histograms: NDArray[np.int32]) -> None:
        """Take the histograms (c, 3, bins) of the nodes ``counted``, and split further ones."""
        first, places = self._memory.take(len(histograms)), np.full((len(histograms), 2), -1)
        if not self._nodes:
            self._add_root(histograms[0])
            nodes, places[0, 0] = [self._nodes[0]], first
        else:
            nodes = []
            for i, number in enumerate(self.counted):
                parent = self._nodes[self._split[(number - 1) // 2]]
                smaller, larger = self._nodes[number], self._nodes[(number - 1 ^ 1) + 1]
                # The larger child is the parent less the smaller one, and takes its place.
                smaller.histogram, larger.histogram = places[i] = first + i, parent.histogram
                nodes += [smaller, larger]
        self._find_splits(nodes, histograms, places)
        self._go_on()

    def _add_root(self, histogram: NDArray[np.int32]) -> None:
        column = histogram[:, : self._parameters.offsets[1]]  # each has all rows
        gradient, curvature, n_rows = column.sum(axis=1).tolist()
        sums = gradient / self._scale.gradient, curvature / self._scale.curvature, float(n_rows)
        bounds = -self._parameters.largest_value, self._parameters.largest_value
        self._add_node(_Node(sums, bounds=bounds, groups=self._parameters.groups))

    def _go_on(self) -> None:
        """Split the next nodes, and choose the children to count.

        In a full tree, later splits may replace those with small gains. So these wait while enough
        others have usual gains: the tree stays the same, and fewer nodes are counted in vain.
        """
        self.n_known, self.counted = len(self._split), list[int]()
        while not (self.counted or self.is_complete):
            best = self._choose_splits()
            new = [number for number in best if not self._nodes[number].children]
            # The last splits of a full tree do without children: a round takes some milliseconds.
            is_full = len(best) >= self._parameters.max_leaves - 1
            self.is_complete = len(new) <= (_LAST_SHARE * len(best) if is_full else 0)
            likely = [number for number in new if self._nodes[number].gain >= self._usual_gain]
            if not self.is_complete:
                new = likely if len(likely) >= _USUAL_SHARE * len(new) else new
                new = new[: max(_COUNTED_BYTES // self._memory.histograms[0].nbytes, 1)]
            for number in new:
                self._split_node(number)
            if not self.is_complete:
                self.counted = [
                    self._find_smaller(number) for number in new if self._may_go_on(number)
                ]
        if nodes := [self._nodes[number] for number in self._split[self.n_known :]]:
            columns = np.append(self.splits.columns, [node.column for node in nodes])
            rules = np.concatenate([self.splits.rules, [node.rule for node in nodes]])
            self.splits = Splits(0, np.array(self._split), columns, rules)

    def _choose_splits(self) -> list[int]:
        """Return the nodes of the best tree so far that are split, in the order of their gains.

        The children of new ones have no gain before they are counted, so the choice may change.
        """
        chosen, heap = list[int](), [(-self._nodes[0].gain, 0)]
        while heap and heap[0][0] < 0.0 and len(chosen) < self._parameters.max_leaves - 1:
            _, number = heapq.heappop(heap)
            chosen.append(number)
            if left := self._nodes[number].children:
                for child in (left, left + 1):
                    heapq.heappush(heap, (-self._nodes[child].gain, child))
        return chosen

    def _split_node(self, number: int) -> None:
        node = self._nodes[number]
        node.children = len(self._nodes)
        self._split.append(number)
        groups = [group for group in node.groups if node.column in group]
        (G, H, n), (g, h, m) = node.sums, node.left
        for side, sums in enumerate((node.left, (G - g, H - h, n - m)), 1):
            path = (node.path * _PATH_FACTOR + side) % 2**64
            self._add_node(_Node(sums, depth=node.depth + 1, path=path, groups=groups))
        self._bound_children(node)

    def _bound_children(self, node: _Node) -> None:
        """Keep the values of both children, and later those below them, in the right order."""
        direction, children = self._parameters.direction[node.column], self._children(node)
        for child in children:
            child.bounds = node.bounds
            child.value = min(max(child.value, child.bounds[0]), child.bounds[1])
        if direction:
            middle = 0.5 * (children[0].value + children[1].value)
            below, above = children[::direction]
            below.bounds, above.bounds = (node.bounds[0], middle), (middle, node.bounds[1])
            below.value, above.value = min(below.value, middle), max(above.value, middle)

    def _children(self, node: _Node) -> list[_Node]:
        return self._nodes[node.children : node.children + 2]

    def _may_go_on(self, number: int) -> bool:
        """Return whether a child of a node may be split."""
        return any(map(self._may_split, self._children(self._nodes[number])))

    def _may_split(self, node: _Node) -> bool:
        parameters = self._parameters
        least_rows = max(parameters.min_rows_to_split, 2 * parameters.min_rows)
        is_pure = abs(node.value) >= parameters.pure_value
        return node.depth < parameters.max_depth and node.sums[2] >= least_rows and not is_pure

    def _find_smaller(self, number: int) -> int:
        left = self._nodes[number].children
        return left + int(self._nodes[left].sums[2] > self._nodes[left + 1].sums[2])

    def _add_node(self, node: _Node) -> None:
        """Add a node with the value that lowers the loss most."""
        gradient, curvature, _ = node.sums
        curvature += self._parameters.penalty
        node.value = -gradient / curvature if curvature > 0.0 else 0.0
        self._nodes.append(node)

    def _find_splits(
        self, nodes: Sequence[_Node], counted: NDArray[np.int32], places: NDArray[np.int64]
    ) -> None:
        """Find the best splits of some nodes; see the compiled function."""
        from dask_dml.ensemble._kernels.splits import find_splits

        parameters, scale, n = self._parameters, self._scale, len(nodes)
        gains, columns, left = np.empty(n), np.zeros(n, np.int64), np.empty((n, 3))
        goes_left = np.zeros((n, _WORD * int(parameters.n_words.max())), np.uint8)
        units = 1.0 / scale.gradient, 1.0 / scale.curvature
        least = parameters.min_rows, max(parameters.min_curvature, scale.least_curvature)
        settings = np.array([*units, parameters.penalty, *least], np.float64)
        allowed, bounds = self._find_allowed(nodes), np.array([node.bounds for node in nodes])

        def find(first: int) -> None:
            pairs, both = slice(first, first + _PAIRS), slice(2 * first, 2 * (first + _PAIRS))
            find_splits(
                counted[pairs],
                places[pairs],
                self._memory.histograms,
                parameters.offsets,
                parameters.is_category,
                allowed[both],
                parameters.direction,
                bounds[both],
                settings,
                gains[both],
                columns[both],
                goes_left[both],
                left[both],
            )

        self._memory.helpers.run(find, range(0, len(counted), _PAIRS))
        rules = np.packbits(goes_left, axis=1, bitorder="little")
        found = zip(gains.tolist(), columns.tolist(), rules, left.tolist(), strict=True)
        for node, (gain, column, rule, (g, h, m)) in zip(nodes, found, strict=True):
            node.column, node.rule, node.left = column, rule, (g, h, m)
            is_real = gain * node.sums[1] > _LEAST_GAIN * units[0] ** 2 * node.sums[2]
            node.gain = gain if is_real else 0.0

    def _find_allowed(self, nodes: Sequence[_Node]) -> NDArray[np.uint8]:
        """Return which columns may split each node, shape (nodes, p)."""
        parameters, n_columns = self._parameters, len(self._parameters.offsets) - 1
        allowed = np.ones((len(nodes), n_columns), np.bool_)
        for node, own in zip(nodes, allowed, strict=True):
            if not self._may_split(node):
                own[:] = False
            elif parameters.groups:
                own[:] = False
                own[list(frozenset().union(*node.groups))] = True
        if parameters.share_of_columns < 1.0:
            n_drawn = np.ceil(parameters.share_of_columns * allowed.sum(axis=1) - 1e-9)
            # Nodes share no numbers: the columns of siblings would depend on each other.
            numbers = np.array([[node.path] for node in nodes], np.uint64) * np.uint64(n_columns)
            numbers = numbers + np.arange(n_columns).astype(np.uint64)
            ranks = rank_rows(numbers, self._seed)
            keys = np.where(allowed, ranks, np.uint64(2**64 - 1))
            allowed &= keys.argsort(axis=1).argsort(axis=1) < n_drawn[:, None]
        return allowed.astype(np.uint8)

    @property
    def leaves(self) -> tuple[int, ...]:
        """Numbers of the leaves of the best tree so far, among all nodes."""
        split = self._choose_splits()
        below = {self._nodes[number].children + side for number in split for side in (0, 1)}
        return tuple(sorted({0, *below} - set(split)))

    def set_leaves(self, values: Array) -> None:
        """Replace the values of the ``leaves``; those against a constraint move to the middle."""
        for number, value in zip(self.leaves, values, strict=True):
            self._nodes[number].value = float(value)
        if not self._parameters.direction.any():
            return
        split = [self._nodes[number] for number in sorted(self._choose_splits())]
        for node in reversed(split):  # children have higher numbers than their parents
            left, right = self._children(node)
            share = left.sums[2] / (left.sums[2] + right.sums[2])
            node.value = share * left.value + (1.0 - share) * right.value
        for node in split:
            self._bound_children(node)

    def finish(self, output: int) -> tuple[Trees, GrownTree]:
        """Return the tree as it predicts, and as blocks add it to their scores.

        Splits that were done early and have fallen behind others are left out.
        """
        kept = set(self._choose_splits())
        places, order = {0: 0}, [0]
        for number in order:  # grows: the children of each node follow later
            if number in kept:
                left = self._nodes[number].children
                places |= {left: len(order), left + 1: len(order) + 1}
                order += [left, left + 1]
        nodes = [self._nodes[number] for number in order]
        is_split = np.array([number in kept for number in order])
        split = [node for node, is_kept in zip(nodes, is_split, strict=True) if is_kept]
        columns, rules = np.zeros((2, len(nodes)), np.int64)
        children = np.arange(len(nodes))
        columns[is_split] = [node.column for node in split]
        children[is_split] = [places[node.children] for node in split]
        # The first words are the rule of all leaves, by which every row goes left.
        n_words = self._parameters.n_words.tolist()
        words = [np.full(n_words[0], 2**64 - 1, np.uint64)]
        words += [node.rule[: 8 * n_words[node.column]].view(np.uint64) for node in split]
        rules[is_split] = np.cumsum([len(rule) for rule in words])[:-1]
        values = self._parameters.learning_rate * np.array([node.value for node in nodes])
        tree = Trees(
            np.array([[0, output]]),
            columns,
            children,
            rules,
            np.concatenate(words),
            values,
            np.where(is_split, [node.gain for node in nodes], 0.0),
            np.array([node.sums[2] for node in nodes]),
        )
        leaves = np.flatnonzero(~is_split)
        return tree, GrownTree(self.splits, self.n_known, np.array(order)[leaves], values[leaves])
