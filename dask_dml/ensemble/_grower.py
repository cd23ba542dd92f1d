"""The tree grower: best-first (leaf-wise) growth, splitting many nodes per request to the workers.

The grower decides which nodes to split. Finding a node's best split and the values of its children
is left to the solvers, whose kernels are in `_math/kernels/trees/splits.cpp` for boosting and in
`_math/kernels/trees/impurity.cpp` for forests.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._utils.arrays import squeeze_outputs
from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import BinLayout
from dask_dml.ensemble._predictor import Trees

_MAX_INITIAL_NODES_PER_TREE = 2**15
# See `Node` in `_math/kernels/trees/nodes.h`.
NODE = np.dtype(
    [
        ("tree", np.int64),
        ("parent", np.int64),
        ("depth", np.int64),
        ("path", np.uint64),
        ("n_samples", np.float64),
        ("lower", np.float64),
        ("upper", np.float64),
        ("gain", np.float64),
        ("column", np.int64),
        ("children", np.int64),
        ("pool_slot", np.int64),
        ("n_listed", np.int64),
        ("n_features", np.int64),
        ("selection", np.int64),
        ("can_split", np.bool_),
        ("is_split", np.bool_),
    ],
    align=True,
)


class NodeTable(NamedTuple):
    """The m nodes of a batch of trees; see `_math/kernels/trees/nodes.h`."""

    nodes: NDArray[Any]  # of dtype `NODE`, shape (m,)
    values: Array  # shape (m, values per node)
    bitsets: NDArray[np.uint64]  # one row per node; bit b is set if its best split sends bin b left


class GrowthLimits(NamedTuple):
    """When to stop splitting. Infinity stands for no limit."""

    max_splits: float
    max_depth: float
    min_samples_split: float
    expected_min_gain: float  # the smallest gain expected in a finished tree
    # Once enough splits are selected to reach `max_splits`, a tree is finished when at most this
    # fraction of them are still to be made. Those are then made, and their children become leaves.
    final_fraction: float


@dataclass(frozen=True)
class TreeParameters:
    """The hyperparameters that all kinds of tree share. Features are numbered as in `layout`."""

    layout: BinLayout
    n_rows: int
    monotonic_cst: NDArray[np.int64]  # per feature: 1 for increasing, -1 for decreasing, 0 for none
    max_leaf_nodes: float
    max_depth: float
    min_samples_split: int
    min_samples_leaf: int

    @property
    def max_leaves(self) -> float:
        """An upper bound on the leaves of a tree, which is always finite."""
        return min(self.max_leaf_nodes, self.n_rows / self.min_samples_leaf)

    def get_limits(self, expected_min_gain: float, final_fraction: float) -> GrowthLimits:
        """Return the limits for one batch of trees.

        Splits that gain less than ``expected_min_gain`` may be postponed. A full tree is finished
        in one go once at most ``final_fraction`` of its splits remain to be made.
        """
        min_samples = max(self.min_samples_split, 2 * self.min_samples_leaf)
        can_be_full = self.max_leaves == self.max_leaf_nodes
        return GrowthLimits(
            max_splits=self.max_leaf_nodes - 1.0 if can_be_full else math.inf,
            max_depth=float(self.max_depth),
            min_samples_split=float(min_samples),
            expected_min_gain=expected_min_gain,
            final_fraction=final_fraction,
        )


class Splits(NamedTuple):
    """The splits of a batch of trees in the order they were made, starting at number ``first``."""

    first: int
    n_nodes: int  # an upper bound on the indices of the nodes
    table: NDArray[np.int32]  # one row per split; see `SPLIT_NODE`
    bitsets: NDArray[np.uint64]  # one row per split; bit b is set if bin b goes left

    def after(self, n: int) -> Splits:
        """Return the splits from number ``n`` onwards, counted from the start of the batch."""
        first = max(n, self.first)
        kept = slice(first - self.first, None)
        return Splits(
            first=first,
            n_nodes=self.n_nodes,
            table=self.table[kept],
            bitsets=self.bitsets[kept],
        )


class GrownTrees(NamedTuple):
    """A finished batch of trees, as sent to the blocks to update their predictions."""

    n_trees: int
    splits: Splits
    n_known: int  # number of splits that the blocks already received while the trees were growing
    leaves: NDArray[np.int64]  # node index of each leaf, tree after tree
    outputs: NDArray[np.int64]  # the first output that each leaf adds to
    values: Array  # one row per leaf


class Growth(NamedTuple):
    """The state of a `TreeGrower`, in the form in which kernels update it."""

    table: NodeTable
    features: TreeParameters
    limits: GrowthLimits
    # How often each tree's best splits have been selected. Selected nodes are stamped with this
    # count, so an older stamp marks a displaced split.
    selections: NDArray[np.int64]
    splits: NDArray[np.int32]  # see `Splits.table`
    split_bitsets: NDArray[np.uint64]
    pending: NDArray[np.int64]
    lengths: NDArray[np.int64]  # how many rows of `table`, `splits` and `pending` are in use

    @property
    def n_splits(self) -> int:
        """How many splits have been made."""
        _, n_splits, _ = self.lengths
        return int(n_splits)


class FlatTrees(NamedTuple):
    """Finished trees in breadth-first order. `Trees` explains the fields that it shares."""

    roots: NDArray[np.int64]
    node_ids: NDArray[np.int64]  # each node's index in the grower's table
    columns: NDArray[np.int64]
    children: NDArray[np.int64]
    bitset_starts: NDArray[np.int64]  # `Trees.rules`, whose name is a key in saved models
    bitsets: NDArray[np.uint64]  # `Trees.words`
    values: Array
    gains: Array
    weights: Array
    lengths: NDArray[np.int64]  # how many trees, nodes and words the kernels have written

    @classmethod
    def allocate(cls, n_trees: int, n_nodes: int, table: NodeTable) -> FlatTrees:
        """Return room for so many trees and nodes, whose values and splits are like a table's."""
        node_ids, columns, children, bitset_starts = np.empty((4, n_nodes), np.int64)
        gains, weights = np.empty((2, n_nodes))
        return cls(
            roots=np.empty(n_trees, np.int64),
            node_ids=node_ids,
            columns=columns,
            children=children,
            bitset_starts=bitset_starts,
            bitsets=np.empty((n_trees + n_nodes) // 2 * table.bitsets.shape[1], np.uint64),
            values=np.empty((n_nodes, table.values.shape[1])),
            gains=gains,
            weights=weights,
            lengths=np.zeros(3, np.int64),
        )

    @property
    def is_leaf(self) -> NDArray[np.bool_]:
        """Which of the written nodes are leaves. A leaf is marked by being its own child."""
        _, n_nodes, _ = self.lengths
        return np.asarray(self.children[:n_nodes] == np.arange(n_nodes))

    def select_node_ids(self, is_selected: NDArray[np.bool_]) -> NDArray[np.int64]:
        """Return the indices in the grower's table of some of the written nodes."""
        return self.node_ids[: len(is_selected)][is_selected]

    def to_trees(self, outputs: NDArray[np.int64]) -> Trees:
        """Return the written trees, given the first of the model's outputs that each predicts."""
        n_trees, n_nodes, n_words = self.lengths.tolist()
        return Trees(
            roots=np.column_stack([self.roots[:n_trees], outputs]),
            columns=self.columns[:n_nodes],
            children=self.children[:n_nodes],
            rules=self.bitset_starts[:n_nodes],
            words=self.bitsets[:n_words],
            values=squeeze_outputs(self.values[:n_nodes]),
            gains=self.gains[:n_nodes],
            weights=self.weights[:n_nodes],
        )


class TreeGrower:
    """Grows a batch of trees from histograms that are built on the blocks of data.

    In each step, a solver examines some of the ``pending`` nodes: it has the blocks apply
    ``splits`` and build histograms, and writes the best splits that it finds into ``table``. It
    then calls `split`, and repeats until nothing is pending.

    - ``paths``: a random number for each tree; see `Node.path`.
    - ``n_values``: how many outputs each tree predicts.
    - ``max_value``: a bound on the absolute value of a node.
    """

    def __init__(
        self,
        parameters: TreeParameters,
        limits: GrowthLimits,
        paths: NDArray[np.uint64],
        n_values: int,
        max_value: float,
    ) -> None:
        self._parameters = parameters
        self._limits = limits
        self.n_trees = len(paths)
        n_rows = parameters.n_rows
        # This is only a generous guess. Memory that is never written to costs nothing, whereas
        # enlarging the table in `reserve` takes time.
        n_per_tree = int(
            min(8 * parameters.max_leaf_nodes, _MAX_INITIAL_NODES_PER_TREE, 2 * n_rows)
        )
        capacity = 2 + n_per_tree * self.n_trees
        n_words = parameters.layout.max_words
        bitsets = np.zeros((capacity, n_words), np.uint64)
        self.table = NodeTable(
            nodes=np.zeros(capacity, NODE), values=np.zeros((capacity, n_values)), bitsets=bitsets
        )
        self._splits = np.empty((capacity // 2, 3), np.int32)
        self._bitsets = np.empty((capacity // 2, n_words), np.uint64)
        self._n_nodes = 0
        self._n_splits = 0
        self._selections = np.zeros(self.n_trees, np.int64)
        self.n_known = 0  # how many of the `splits` the blocks received in earlier steps
        self.pending = np.empty(0, np.int64)
        growth = self._pack()
        kernels.plant_roots(growth, paths, max_value)
        self.take_back(growth)

    @property
    def splits(self) -> Splits:
        """All splits that have been made so far."""
        n = self._n_splits
        return Splits(
            first=0, n_nodes=self._n_nodes, table=self._splits[:n], bitsets=self._bitsets[:n]
        )

    def reserve(self, n: int) -> int:
        """Make room for ``n`` more nodes in ``table``, and return the index of the first."""
        first = self._n_nodes
        self._make_room(n)
        self._n_nodes += n
        return first

    def _make_room(self, n: int) -> None:
        if self._n_nodes + n > len(self.table.nodes):
            capacity = 2 * (self._n_nodes + n)
            self.table = NodeTable._make(_enlarge(part, capacity) for part in self.table)
            n_splits = capacity // 2  # Each split adds two nodes.
            self._splits = _enlarge(self._splits, n_splits)
            self._bitsets = _enlarge(self._bitsets, n_splits)

    def lend(self, n: int) -> Growth:
        """Return the state for a kernel that grows the trees, with room for ``n`` or more nodes."""
        self._make_room(n)
        return self._pack()

    def take_back(self, growth: Growth) -> None:
        """Go on from where a kernel has left the result of `lend`."""
        self.n_known = self._n_splits
        self._n_nodes, self._n_splits, n_pending = growth.lengths.tolist()
        self.pending = growth.pending[:n_pending]

    def split(self) -> None:
        """Make the next splits, now that the pending nodes are examined.

        The smaller child of each new split becomes pending, if its children should be examined.
        """
        growth = self._pack()
        kernels.split_best_nodes(growth)
        self.take_back(growth)

    def _pack(self) -> Growth:
        """Return the state for a kernel."""
        pending = self.pending
        room_for_pending = np.empty(len(self.table.nodes), np.int64)
        room_for_pending[: len(pending)] = pending
        return Growth(
            table=self.table,
            features=self._parameters,
            limits=self._limits,
            selections=self._selections,
            splits=self._splits,
            split_bitsets=self._bitsets,
            pending=room_for_pending,
            lengths=np.array([self._n_nodes, self._n_splits, len(pending)], np.int64),
        )

    def _flatten(self, shrinkage: float = 1.0) -> FlatTrees:
        """Return the trees as flat arrays in breadth-first order, without the displaced splits."""
        flat = FlatTrees.allocate(self.n_trees, self.n_trees + 2 * self._n_splits, self.table)
        kernels.flatten_trees(self._pack(), shrinkage, flat)
        return flat

    @property
    def leaves(self) -> NDArray[np.int64]:
        """Node indices of the leaves of the finished trees."""
        flat = self._flatten()
        return flat.select_node_ids(flat.is_leaf)

    def set_leaf_values(self, leaf_values: Array) -> None:
        """Overwrite the values of the ``leaves``.

        If two siblings violate a monotonic constraint, their values are clipped to their midpoint.
        """
        self.table.values[self.leaves, 0] = leaf_values
        if self._parameters.monotonic_cst.any():
            self._enforce_monotonic_cst()

    def _enforce_monotonic_cst(self) -> None:
        """Give each parent the mean of its children, then clip the values from the top down."""
        nodes, values, _ = self.table
        flat = self._flatten()
        parents = flat.select_node_ids(~flat.is_leaf)
        for parent in parents[::-1].tolist():  # Children come before their parents.
            left = nodes["children"][parent]
            children = slice(left, left + 2)
            values[parent] = np.average(values[children, 0], weights=nodes["n_samples"][children])
        kernels.bound_children(self._pack(), parents)

    def finish(
        self, outputs: NDArray[np.int64], shrinkage: float = 1.0
    ) -> tuple[Trees, GrownTrees]:
        """Return the finished trees as `Trees` for prediction, and `GrownTrees` for the blocks.

        ``outputs[t]`` is the first of the model's outputs that tree t predicts. Splits that were
        made early but later displaced by better ones are pruned.
        """
        flat = self._flatten(shrinkage)
        is_leaf = flat.is_leaf
        leaves = flat.select_node_ids(is_leaf)
        grown = GrownTrees(
            n_trees=self.n_trees,
            splits=self.splits,
            n_known=self.n_known,
            leaves=leaves,
            outputs=outputs[self.table.nodes["tree"][leaves]],
            values=flat.values[: len(is_leaf)][is_leaf],
        )
        return flat.to_trees(outputs), grown


def _enlarge(array: NDArray[Any], n_rows: int) -> NDArray[Any]:
    """Return a copy of an array that is padded with zeros to ``n_rows`` rows."""
    enlarged = np.zeros((n_rows, *array.shape[1:]), array.dtype)
    # NumPy would copy records field by field, which is much slower than copying their bytes.
    enlarged[: len(array)].view(np.uint8)[:] = array.view(np.uint8)
    return enlarged
