"""Kernels that compute the raw predictions of fitted trees on binned data.

For speed, samples do not walk down a tree one at a time. Instead, each sample has a one-byte label,
its *slot*, that identifies its current node. All samples start in slot 0, the root.

Each split is translated into one or more *moves*. A move is a rule of the form "if a sample is in
slot a and its bin for feature f lies in this range, put it in slot b". Slot b stands for the left
child. Samples that go right keep their slot, which from then on stands for the right child. Slots
and bins are single bytes, so one SIMD instruction applies a move to many samples without branching.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty, zeros
from dask_dml._numerics.matrix.kernels.jit import (
    lazy_jit,
    read_only,
    record,
    writable,
)
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.bins import get_bin

# The SIMD code identifies a sample's current node by one byte, its slot, so it can distinguish only
# this many nodes. In larger trees, samples go the rest of the way by ordinary tree traversal.
MAX_SLOTS = 256
# The SIMD code handles `_BATCH_SIZE` samples at a time. A batch of fewer than `_MIN_BATCH_SIZE`
# samples uses ordinary tree traversal instead.
_BATCH_SIZE = 1024
_MIN_BATCH_SIZE = 16


class TreeArrays(NamedTuple):
    """The arrays of a `Trees` object, as a named tuple that Numba kernels accept."""

    # `roots`, `ends` and `outputs` have one entry per tree. Tree t consists of the nodes
    # `roots[t]:ends[t]`, and contributes to output `outputs[t]`. `bitsets` concatenates the bitsets
    # that say which bins go left at each split. The other arrays have one entry per node.
    roots: NDArray[np.int64]
    ends: NDArray[np.int64]
    outputs: NDArray[np.int64]
    columns: NDArray[np.int64]
    children: NDArray[np.int64]
    bitset_starts: NDArray[np.int64]
    bitsets: NDArray[np.uint64]
    values: Array  # shape (nodes, V); a tree adds to V consecutive outputs


_INDICES = read_only(1, np.int64)
TREE_ARRAYS = record(
    TreeArrays,
    roots=_INDICES,
    ends=_INDICES,
    outputs=_INDICES,
    columns=_INDICES,
    children=_INDICES,
    bitset_starts=_INDICES,
    bitsets=read_only(1, np.uint64),
    values=read_only(2),
)
# A move is a rule that sends samples to a left child. It changes a sample's node label from
# `old_slot` to `new_slot` if the low byte of its bin for the feature `column` is between `low` and
# `low + extent`, inclusive. For a feature with two-byte bins, the high byte must also equal `high`.
MOVE = np.dtype(
    [(name, np.int32) for name in ("column", "old_slot", "new_slot", "low", "extent", "high")],
    align=True,
)


class MoveTable(NamedTuple):
    """A sequence of trees, translated into `MOVE` rules that SIMD code can apply to samples."""

    moves: NDArray[Any]  # the rules of all trees, with dtype `MOVE`
    starts: NDArray[np.int64]  # The rules of tree t are `moves[starts[t] : starts[t + 1]]`.
    # A sample whose label (slot) is s after all the rules of tree t is at node `nodes[t, s]`.
    nodes: NDArray[np.int64]


@lazy_jit(
    TREE_ARRAYS,
    _INDICES,
    record(
        MoveTable,
        moves=writable(1, MOVE),
        starts=writable(1, types.int64),
        nodes=writable(2, types.int64),
    ),
)
def build_moves(trees: TreeArrays, bitset_ends: NDArray[np.int64], out: MoveTable) -> None:
    """Translate each tree's splits into `MOVE` rules, which send samples to the left child.

    A *slot* is a byte that stands for a sample's current node. A move gives a new slot to the
    samples of one slot whose bin lies between ``low`` and ``low + extent``.

    Splits are translated in node order, up to ``MAX_SLOTS - 1`` of them per tree. The bins that go
    left at a node are given by ``bitsets[bitset_starts[node] : bitset_ends[node]]``.
    """
    columns = trees.columns
    children = trees.children
    bitset_starts = trees.bitset_starts
    bitsets = trees.bitsets
    moves = out.moves
    starts = out.starts
    node_of_slot = out.nodes
    slot_of_node = zeros(len(children), np.int64)
    n_moves = 0
    for t in range(len(trees.roots)):
        root = trees.roots[t]
        n_slots = 1
        node_of_slot[t, 0] = root
        for node in range(root, trees.ends[t]):
            if n_slots >= MAX_SLOTS:
                break
            left_child = children[node]
            if left_child == node:  # a leaf
                continue
            slot = slot_of_node[node]
            # The left child gets a new slot, and the right one takes over its parent's.
            slot_of_node[left_child] = n_slots
            slot_of_node[left_child + 1] = slot
            node_of_slot[t, n_slots] = left_child
            node_of_slot[t, slot] = left_child + 1
            # Each run of adjacent bins that go left becomes one move. Ranges cover only
            # the low byte of a bin, so a run also ends at each multiple of 256.
            previous_goes_left = False
            for b in range(64 * (bitset_ends[node] - bitset_starts[node])):
                word = bitsets[bitset_starts[node] + (b >> 6)]
                goes_left = (word >> np.uint64(b & 63)) & np.uint64(1) != 0
                has_same_high_byte = (b & 255) != 0
                if goes_left and previous_goes_left and has_same_high_byte:
                    moves[n_moves - 1].extent += 1
                elif goes_left:
                    move = moves[n_moves]
                    move.column = columns[node]
                    move.old_slot = slot
                    move.new_slot = n_slots
                    move.low = b & 255
                    move.extent = 0
                    move.high = b >> 8
                    n_moves += 1
                previous_goes_left = goes_left
            n_slots += 1
        starts[t + 1] = n_moves


@lazy_jit(
    read_only(2, np.uint8),
    types.int64,
    TREE_ARRAYS,
    record(MoveTable, moves=read_only(1, MOVE), starts=_INDICES, nodes=read_only(2, np.int64)),
    writable(2),
)
def add_predictions(
    bins: NDArray[np.uint8],
    n_narrow: int,
    trees: TreeArrays,
    translated: MoveTable,
    raw_predictions: Array,
) -> None:
    """Add each sample's leaf value in every tree to ``raw_predictions``, shape (K, n).

    A sample's *slot* is a byte that stands for its current node. ``translated`` has the first
    splits of each tree as *moves*: "samples in slot a whose bin is in this range go to slot b".
    A move is applied to many samples at once with SIMD instructions.
    """
    columns = trees.columns
    children = trees.children
    values = trees.values
    bitset_starts = trees.bitset_starts
    bitsets = trees.bitsets
    moves = translated.moves
    move_starts = translated.starts
    node_of_slot = translated.nodes
    n_rows, width = bins.shape
    batch = zeros((width, _BATCH_SIZE), np.uint8)
    slots = empty(_BATCH_SIZE, np.uint8)
    for first in range(0, n_rows, _BATCH_SIZE):
        n = min(_BATCH_SIZE, n_rows - first)
        uses_moves = n >= _MIN_BATCH_SIZE
        # Transpose the batch, so that the bins of one feature are contiguous.
        for i in range(n):
            for k in range(width):
                batch[k, i] = bins[first + i, k]
        for t in range(len(trees.roots)):
            # 1. Apply the tree's moves to the whole batch, unless the batch is small.
            for i in range(_BATCH_SIZE):
                slots[i] = 0
            stop = move_starts[t + 1] if uses_moves else move_starts[t]
            for m in range(move_starts[t], stop):
                move = moves[m]
                # An unsigned index avoids numba's wraparound check for negative indices.
                column = np.uint64(move.column)
                old_slot = np.uint8(move.old_slot)
                low = np.uint8(move.low)
                extent = np.uint8(move.extent)
                new_slot = np.uint8(move.new_slot)
                high = np.uint8(move.high)
                # In uint8, `bin - low` wraps around to a large value if the bin is below `low`. A
                # single comparison with `extent` therefore checks both ends of the range.
                if column < np.uint64(n_narrow):
                    for i in range(_BATCH_SIZE):
                        is_in_range = np.uint8(batch[column, i] - low) <= extent
                        is_moved = (slots[i] == old_slot) & is_in_range
                        slots[i] = new_slot if is_moved else slots[i]
                else:  # The bin has two bytes, and the high one must match exactly.
                    byte = np.uint64(2) * column - np.uint64(n_narrow)
                    for i in range(_BATCH_SIZE):
                        is_in_range = np.uint8(batch[byte, i] - low) <= extent
                        is_moved = (slots[i] == old_slot) & is_in_range
                        is_moved &= batch[byte + np.uint64(1), i] == high
                        slots[i] = new_slot if is_moved else slots[i]

            # 2. Walk each sample the rest of the way to its leaf, which is its own child.
            root = trees.roots[t]
            output = trees.outputs[t]
            for i in range(n):
                node = node_of_slot[t, slots[i]] if uses_moves else root
                while children[np.uint64(node)] != node:
                    b = get_bin(bins, first + i, columns[node], n_narrow)
                    word = bitsets[bitset_starts[node] + (b >> 6)]
                    goes_left = np.int64(word >> np.uint64(b & 63)) & 1
                    node = children[node] + 1 - goes_left  # Branch-free choice of the child.
                for v in range(values.shape[1]):
                    value = values[np.uint64(node), v]
                    raw_predictions[np.uint64(output + v), np.uint64(first + i)] += value
