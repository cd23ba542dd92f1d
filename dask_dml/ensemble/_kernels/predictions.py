"""Kernels that compute the raw predictions of fitted trees on binned data.

For speed, a tree is translated into a list of *moves*. Each sample has a *slot* that identifies its
current node, and all samples start in slot 0. A move takes the samples in one slot whose bin lies
in a given range, and assigns them a new slot, which stands for the left child. The right child
inherits its parent's slot. Slots and bins are single bytes, so one SIMD instruction moves many
samples without branching.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import lazy_jit, read_only, record, writable
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.bins import get_bin

# Maximum number of slots per tree. In larger trees, samples continue by ordinary node traversal.
MAX_SLOTS = 256
# Samples are moved in batches of `_BATCH_SIZE`. Batches of fewer than `_MIN_BATCH_SIZE` samples
# skip the moves and use ordinary traversal from the root.
_BATCH_SIZE, _MIN_BATCH_SIZE = 1024, 16


class TreeArrays(NamedTuple):
    """The arrays of `Trees` in the form that kernels take."""

    # `roots`, `ends` and `outputs` have one entry per tree. Tree t has the nodes `roots[t]:ends[t]`
    # and adds to output `outputs[t]`. `bitsets` holds all split bitsets. Other arrays are per node.
    roots: NDArray[np.int64]
    ends: NDArray[np.int64]
    outputs: NDArray[np.int64]
    columns: NDArray[np.int64]
    children: NDArray[np.int64]
    bitset_starts: NDArray[np.int64]
    bitsets: NDArray[np.uint64]
    values: Array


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
    values=read_only(1),
)
# A move applies to the bins whose low byte is between `low` and `low + extent`, inclusive. For a
# feature with two-byte bins, the high byte must also equal `high`.
MOVE = np.dtype(
    [(name, np.int32) for name in ("column", "old_slot", "new_slot", "low", "extent", "high")],
    align=True,
)


class Moves(NamedTuple):
    """A sequence of trees, translated into moves."""

    moves: NDArray[Any]  # of dtype `MOVE`
    starts: NDArray[np.int64]  # tree t has the moves from `starts[t]` to `starts[t + 1]`
    nodes: NDArray[np.int64]  # a sample that ends in slot s of tree t is at node `nodes[t, s]`


@lazy_jit(
    TREE_ARRAYS,
    _INDICES,
    record(
        Moves,
        moves=writable(1, MOVE),
        starts=writable(1, types.int64),
        nodes=writable(2, types.int64),
    ),
)
def build_moves(trees: TreeArrays, bitset_ends: NDArray[np.int64], out: Moves) -> None:
    """Translate each tree's splits into moves, in node order, until `MAX_SLOTS` slots are used.

    Each node's split bitset is ``bitsets[bitset_starts[node] : bitset_ends[node]]``.
    """
    columns, children = trees.columns, trees.children
    bitset_starts, bitsets = trees.bitset_starts, trees.bitsets
    moves, starts, nodes = out.moves, out.starts, out.nodes
    slots, n_moves = np.zeros(len(children), np.int64), 0
    for t in range(len(trees.roots)):
        node, end, n_slots = trees.roots[t], trees.ends[t], 1
        nodes[t, 0] = node
        while node < end and n_slots < MAX_SLOTS:
            left, slot = children[node], slots[node]
            if left != node:
                slots[left], slots[left + 1] = n_slots, slot
                nodes[t, n_slots], nodes[t, slot] = left, left + 1
                previous_left = False
                for b in range(64 * (bitset_ends[node] - bitset_starts[node])):
                    word = bitsets[bitset_starts[node] + (b >> 6)]
                    goes_left = (word >> np.uint64(b & 63)) & np.uint64(1) != 0
                    if goes_left and previous_left and b & 255:
                        moves[n_moves - 1].extent += 1
                    elif goes_left:
                        move = moves[n_moves]
                        move.column, move.old_slot, move.new_slot = columns[node], slot, n_slots
                        move.low, move.extent, move.high = b & 255, 0, b >> 8
                        n_moves += 1
                    previous_left = goes_left
                n_slots += 1
            node += 1
        starts[t + 1] = n_moves


@lazy_jit(
    read_only(2, np.uint8),
    types.int64,
    TREE_ARRAYS,
    record(Moves, moves=read_only(1, MOVE), starts=_INDICES, nodes=read_only(2, np.int64)),
    writable(2),
)
def add_predictions(
    bins: NDArray[np.uint8],
    n_narrow: int,
    trees: TreeArrays,
    translated: Moves,
    raw_predictions: Array,
) -> None:
    """Add each sample's leaf value in every tree to ``raw_predictions``, shape (K, n)."""
    columns, children, values = trees.columns, trees.children, trees.values
    bitset_starts, bitsets = trees.bitset_starts, trees.bitsets
    moves, starts, nodes = translated.moves, translated.starts, translated.nodes
    n_rows, width = bins.shape
    block, slots = np.zeros((width, _BATCH_SIZE), np.uint8), np.empty(_BATCH_SIZE, np.uint8)
    for first in range(0, n_rows, _BATCH_SIZE):
        n = min(_BATCH_SIZE, n_rows - first)
        for i in range(n):
            for k in range(width):
                block[k, i] = bins[first + i, k]
        for t in range(len(trees.roots)):
            slots[:] = 0
            for m in range(starts[t], starts[t + 1] if n >= _MIN_BATCH_SIZE else starts[t]):
                move = moves[m]
                # An unsigned index avoids numba's wraparound check for negative indices.
                column, old = np.uint64(move.column), np.uint8(move.old_slot)
                low, extent = np.uint8(move.low), np.uint8(move.extent)
                new, high = np.uint8(move.new_slot), np.uint8(move.high)
                # Bins below the range wrap around to large values, so one comparison is enough.
                if column < np.uint64(n_narrow):
                    for i in range(_BATCH_SIZE):
                        is_moved = (slots[i] == old) & (np.uint8(block[column, i] - low) <= extent)
                        slots[i] = new if is_moved else slots[i]
                else:
                    byte = np.uint64(2) * column - np.uint64(n_narrow)
                    for i in range(_BATCH_SIZE):
                        is_moved = (slots[i] == old) & (np.uint8(block[byte, i] - low) <= extent)
                        is_moved &= block[byte + np.uint64(1), i] == high
                        slots[i] = new if is_moved else slots[i]
            root, output = trees.roots[t], trees.outputs[t]
            for i in range(n):
                node = nodes[t, slots[i]] if n >= _MIN_BATCH_SIZE else root
                while children[node] != node:
                    b = get_bin(bins, first + i, columns[node], n_narrow)
                    word = bitsets[bitset_starts[node] + (b >> 6)]
                    node = children[node] + 1 - (np.int64(word >> np.uint64(b & 63)) & 1)
                raw_predictions[output, first + i] += values[node]
