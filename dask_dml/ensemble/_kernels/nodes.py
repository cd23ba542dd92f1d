"""The table of nodes of the trees that are being grown, and kernels that decide which to split.

The first rows of the table are the roots. All other nodes come in pairs of siblings, with the left
one at an even index. A node's children are added when its best split is found, but that split is
made only if `split_best_nodes` selects it.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty, zeros
from dask_dml._numerics.matrix.kernels.jit import (
    borrowing,
    inlined,
    jitable,
    lazy_jit,
    read_only,
    record,
    record_dtype,
    writable,
)
from dask_dml._utils.typing import Array

# A split whose gain is below the smallest gain expected in the finished tree will probably be
# discarded. Such splits are postponed if at least this fraction of the candidate splits reach the
# expected gain.
_HIGH_GAIN_FRACTION = 0.25
ALL_BITS = np.uint64(2**64 - 1)
# The columns of a table of splits: the node that is split, its left child, and the feature.
SPLIT_NODE, SPLIT_CHILD, SPLIT_COLUMN = range(3)
# The entries of `counts` in `split_best_nodes`, and the rows of `flat` in `flatten_trees`.
_N_SPLITS, _N_PENDING = range(2)
_FLAT_NODE, _FLAT_COLUMN, _FLAT_CHILD, _FLAT_BITSET_START = range(4)


class Node(NamedTuple):
    """The fields of a node. Its value and the bitset of its split are in separate arrays."""

    tree: int
    parent: int
    depth: int
    # A hash of the tree's seed and of the turns from the root to this node. Unlike the node's
    # index, it does not depend on the order in which nodes are split.
    path: np.uint64
    n_samples: float
    lower: float  # bounds on the values of the node and of those below it
    upper: float
    gain: float  # gain of the node's best split; 0 if it has none, or none is known yet
    column: int  # the feature of that split
    children: int  # index of the left child
    pool_slot: int  # for boosting, where the node's histogram is stored
    n_features: int  # for forests, how many features the node draws
    selection: int  # the number of the latest selection of best splits that included this node
    can_split: bool
    is_split: bool


NODE = record_dtype(Node)


class NodeTable(NamedTuple):
    """The m nodes of a batch of trees."""

    nodes: NDArray[Any]  # of dtype `NODE`, shape (m,)
    values: Array  # shape (m, values per node)
    bitsets: NDArray[np.uint64]  # one row per node; bit b is set if its best split sends bin b left


NODE_TABLE = record(
    NodeTable, nodes=writable(1, NODE), values=writable(2), bitsets=writable(2, types.uint64)
)


class GrowthLimits(NamedTuple):
    """When to stop splitting. Infinity stands for no limit."""

    max_splits: float
    max_depth: float
    min_samples_split: float
    expected_min_gain: float  # the smallest gain expected in a finished tree
    # Once enough splits are selected to reach `max_splits`, a tree is finished when at most this
    # fraction of them are still to be made. Those are then made, and their children become leaves.
    final_fraction: float


@inlined
def mix_bits(bits: np.uint64) -> np.uint64:
    """Hash 64 bits, with the output function of splitmix64."""
    bits *= np.uint64(0x9E3779B97F4A7C15)
    bits = (bits ^ (bits >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    bits = (bits ^ (bits >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return bits ^ (bits >> np.uint64(31))


@borrowing
def send_left_up_to(bitset: NDArray[np.uint64], last: int, is_missing_left: bool) -> None:
    """Fill the bitset of a numeric split, which sends the bins from 1 to ``last`` to the left."""
    last_word = last >> 6
    last_bit = last & 63
    for word in range(len(bitset)):
        bitset[word] = ALL_BITS if word < last_word else np.uint64(0)
    bitset[last_word] = ALL_BITS >> np.uint64(63 - last_bit)
    if not is_missing_left:
        bitset[0] -= np.uint64(1)  # This clears bit 0, the bin of missing values.


@borrowing
def flip_bit(bitset: NDArray[np.uint64], index: int) -> None:
    """Invert one bit of a bitset."""
    bitset[index >> 6] ^= np.uint64(1) << np.uint64(index & 63)


@jitable
def bound_children(nodes: NDArray[Any], values: Array, parent: int, monotonic_cst: int) -> None:
    """Clip the children's values to a node's bounds, and apply its monotonic constraint.

    Each child also gets its own bounds, so that the leaves below it respect the constraint too.
    """
    left = nodes[parent]["children"]
    lower = nodes[parent]["lower"]
    upper = nodes[parent]["upper"]
    for child in range(left, left + 2):
        nodes[child]["lower"] = lower
        nodes[child]["upper"] = upper
        values[child, 0] = min(max(values[child, 0], lower), upper)
    if monotonic_cst != 0:
        middle = 0.5 * (values[left, 0] + values[left + 1, 0])
        low_child = left if monotonic_cst > 0 else left + 1
        high_child = low_child ^ 1  # its sibling
        nodes[low_child]["upper"] = middle
        nodes[high_child]["lower"] = middle
        values[low_child, 0] = min(values[low_child, 0], middle)
        values[high_child, 0] = max(values[high_child, 0], middle)


@borrowing
def _is_better(node: Node, other: Node) -> bool | np.bool_:
    """Whether a node is split before another. The hash `path` breaks ties."""
    return node.gain > other.gain or (node.gain == other.gain and node.path < other.path)


# These two functions keep a binary heap with the best node first. `heapq` is slow to compile.


@borrowing
def _sift_up(nodes: NDArray[Any], heap: NDArray[np.int64], n: int, node_id: int) -> None:
    """Add a node to a heap of ``n`` nodes."""
    at = n
    while at > 0:
        above = (at - 1) >> 1
        if not _is_better(nodes[node_id], nodes[heap[above]]):
            break
        heap[at] = heap[above]
        at = above
    heap[at] = node_id


@borrowing
def _sift_down(nodes: NDArray[Any], heap: NDArray[np.int64], n: int, node_id: int) -> None:
    """Replace the best of a heap's ``n`` nodes by another node."""
    at = 0
    while 2 * at + 1 < n:
        below = 2 * at + 1
        if below + 1 < n and _is_better(nodes[heap[below + 1]], nodes[heap[below]]):
            below += 1
        if not _is_better(nodes[heap[below]], nodes[node_id]):
            break
        heap[at] = heap[below]
        at = below
    heap[at] = node_id


@borrowing
def _select_splits(
    nodes: NDArray[Any],
    root: int,
    max_splits: float,
    selected: NDArray[np.int64],
    heap: NDArray[np.int64],
) -> int:
    """Choose up to ``max_splits`` nodes of one tree to split, and return their number.

    Starting at ``root``, we repeatedly take the node with the highest gain among those whose parent
    has been taken. A gain of 0 means that no split is known. The indices of the chosen nodes are
    written to the start of ``selected``. ``heap`` is scratch space.
    """
    # First try to take every node that has a gain, which needs no heap. `selected` doubles as the
    # queue of nodes whose children are still to be visited.
    selected[0] = root
    n_selected = 1 if nodes[root].gain > 0.0 else 0
    n_visited = 0
    while n_visited < n_selected:
        if n_selected > max_splits:
            break
        node = nodes[selected[n_visited]]
        n_visited += 1
        if not node.is_split:
            continue
        for child in range(node.children, node.children + 2):
            selected[n_selected] = child
            n_selected += nodes[child].gain > 0.0  # Branch-free: keep it if it has a split.
    if n_selected <= max_splits:
        return n_selected

    # There are too many, so start again, best gain first.
    heap[0] = root
    n_in_heap = np.int64(1)
    n_selected = 0
    while n_selected < max_splits:
        node_id = heap[0]
        n_in_heap -= 1
        _sift_down(nodes, heap, n_in_heap, heap[n_in_heap])
        selected[n_selected] = node_id
        node = nodes[node_id]
        n_selected += 1
        if not node.is_split:
            continue
        for child in range(node.children, node.children + 2):
            if nodes[child].gain > 0.0:
                _sift_up(nodes, heap, n_in_heap, child)
                n_in_heap += 1
    return n_selected


@lazy_jit(
    NODE_TABLE,
    read_only(1, np.int64),
    read_only(1, np.int64),
    record(GrowthLimits),
    writable(1, types.int64),
    writable(2, types.int32),
    writable(2, types.uint64),
    writable(1, types.int64),
    writable(1, types.int64),
)
def split_best_nodes(
    table: NodeTable,
    examined: NDArray[np.int64],
    monotonic_cst: NDArray[np.int64],
    limits: GrowthLimits,
    selections: NDArray[np.int64],
    splits: NDArray[np.int32],
    split_bitsets: NDArray[np.uint64],
    pending: NDArray[np.int64],
    counts: NDArray[np.int64],
) -> None:
    """Make the next splits in each tree that has a node among the newly ``examined`` ones.

    A tree keeps only the splits that best-first growth would make. A new child has no gain until it
    is examined, so a split may later be displaced by a better one. We therefore postpone splits
    whose gain is low, as long as there are enough others.

    - ``selections``: counts how often each tree's best splits have been selected. Selected nodes
      are stamped with the count, so an older stamp marks a displaced split.
    - ``splits``, ``split_bitsets``: the new splits are appended to these.
    - ``pending``: receives the smaller child of each new split whose children should be examined.
    - ``counts``: the lengths of ``splits`` and ``pending``, which are updated.
    """
    nodes = table.nodes
    values = table.values
    bitsets = table.bitsets
    was_examined = zeros(len(selections), np.uint8)
    candidates = empty(len(nodes), np.int64)
    heap = empty(len(nodes), np.int64)
    for node_id in examined:
        was_examined[nodes[node_id].tree] = 1
    for tree in range(len(selections)):
        if was_examined[tree] == 0:
            continue
        root = tree  # The first rows of the table are the roots.
        n_pending_before = counts[_N_PENDING]
        # Go on until the tree has a new node to examine, or has made its last splits.
        while counts[_N_PENDING] == n_pending_before:
            # 1. Select the best splits, and keep in `candidates` those that are still to be made.
            selections[tree] += 1
            n_selected = _select_splits(nodes, root, limits.max_splits, candidates, heap)
            n_unsplit = 0
            n_high_gain = 0
            for node_id in candidates[:n_selected]:
                node = nodes[node_id]
                node.selection = selections[tree]
                if not node.is_split:
                    candidates[n_unsplit] = node_id
                    n_unsplit += 1
                    if node.gain >= limits.expected_min_gain:
                        n_high_gain += 1
            # A full tree with only a few splits left makes them without examining their children.
            # Any other tree goes on until no split is left.
            is_full = n_selected >= limits.max_splits
            max_final_splits = limits.final_fraction * n_selected if is_full else 0.0
            are_last_splits = n_unsplit <= max_final_splits
            has_enough_high_gains = n_high_gain >= _HIGH_GAIN_FRACTION * n_unsplit
            can_postpone = has_enough_high_gains and not are_last_splits

            # 2. Make these splits, and initialize their children.
            for node_id in candidates[:n_unsplit]:
                node = nodes[node_id]
                if can_postpone and node.gain < limits.expected_min_gain:
                    continue
                left = node.children
                split = counts[_N_SPLITS]
                node.is_split = True
                splits[split, SPLIT_NODE] = node_id
                splits[split, SPLIT_CHILD] = left
                splits[split, SPLIT_COLUMN] = node.column
                counts[_N_SPLITS] = split + 1
                for word in range(bitsets.shape[1]):
                    split_bitsets[split, word] = bitsets[node_id, word]
                bound_children(nodes, values, node_id, monotonic_cst[node.column])
                for side in range(2):
                    child = nodes[left + side]
                    child.tree = tree
                    child.parent = node_id
                    child.depth = node.depth + 1
                    child.path = mix_bits(node.path + np.uint64(1 + side))
                    child.can_split &= child.depth < limits.max_depth
                    child.can_split &= child.n_samples >= limits.min_samples_split
                if not are_last_splits and (nodes[left].can_split or nodes[left + 1].can_split):
                    is_left_larger = nodes[left].n_samples > nodes[left + 1].n_samples
                    pending[counts[_N_PENDING]] = left + 1 if is_left_larger else left
                    counts[_N_PENDING] += 1
            if are_last_splits:
                break


@lazy_jit(
    NODE_TABLE,
    read_only(1, np.int64),
    read_only(1, np.int64),
    writable(1, types.int64),
    writable(2, types.int64),
    writable(1, types.uint64),
    writable(1, types.int64),
)
def flatten_trees(
    table: NodeTable,
    selections: NDArray[np.int64],
    n_words: NDArray[np.int64],
    roots: NDArray[np.int64],
    flat: NDArray[np.int64],
    flat_bitsets: NDArray[np.uint64],
    counts: NDArray[np.int64],
) -> None:
    """Lay out the selected splits of each tree in breadth-first order, as in `Trees`.

    ``n_words`` is the length of each feature's bitsets. The four rows of ``flat`` receive each
    node's index in the table, its feature, its left child, and the start of its bitset.
    ``counts`` receives the numbers of nodes and of words. ``selections`` has the number of each
    tree's latest choice of best splits; the splits that were not part of it are pruned.
    """
    nodes = table.nodes
    bitsets = table.bitsets
    n_flat = 0
    n_used_words = 0
    for tree in range(len(roots)):
        at = n_flat
        leaf_bitset_start = n_used_words
        roots[tree] = at
        flat[_FLAT_NODE, at] = tree
        n_flat += 1
        # The tree's leaves share a dummy bitset, which sends all bins of feature 0 to the left.
        for _ in range(n_words[0]):
            flat_bitsets[n_used_words] = ALL_BITS
            n_used_words += 1
        # The nodes from `at` to `n_flat` are the queue of the breadth-first search.
        while at < n_flat:
            node_id = flat[_FLAT_NODE, at]
            node = nodes[node_id]
            # A node is a leaf, and so its own child, unless its split is selected.
            flat[_FLAT_COLUMN, at] = 0
            flat[_FLAT_CHILD, at] = at
            flat[_FLAT_BITSET_START, at] = leaf_bitset_start
            if node.is_split and node.selection == selections[tree]:
                flat[_FLAT_COLUMN, at] = node.column
                flat[_FLAT_CHILD, at] = n_flat
                flat[_FLAT_BITSET_START, at] = n_used_words
                flat[_FLAT_NODE, n_flat] = node.children
                flat[_FLAT_NODE, n_flat + 1] = node.children + 1
                n_flat += 2
                for word in range(n_words[node.column]):
                    flat_bitsets[n_used_words] = bitsets[node_id, word]
                    n_used_words += 1
            at += 1
    counts[0] = n_flat
    counts[1] = n_used_words
