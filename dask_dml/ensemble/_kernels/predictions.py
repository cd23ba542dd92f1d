"""Kernels that compute the raw predictions of fitted trees on binned data.

For speed, a tree is translated into a list of *moves*. Each sample has a *slot* that identifies its
current node, and all samples start in slot 0. A move takes the samples in one slot whose bin lies
in a given range, and assigns them a new slot, which stands for the left child. The right child
inherits its parent's slot. Slots and bins are single bytes, so one SIMD instruction moves many
samples without branching.
"""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import lazy_jit, read_only, writable
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.bins import get_bin

# Maximum number of slots per tree. In larger trees, samples continue by ordinary node traversal.
MAX_SLOTS = 256
# Samples are moved in batches of `_BATCH_SIZE`. Batches of fewer than `_MIN_BATCH_SIZE` samples
# skip the moves and use ordinary traversal from the root.
_BATCH_SIZE, _MIN_BATCH_SIZE = 1024, 16


@lazy_jit(
    read_only(2, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.uint64),
    writable(2, types.int32),
    writable(1, types.int64),
    writable(2, types.int64),
)
def build_moves(
    trees: NDArray[np.int64],
    columns: NDArray[np.int64],
    children: NDArray[np.int64],
    bitset_starts: NDArray[np.int64],
    bitset_ends: NDArray[np.int64],
    bitsets: NDArray[np.uint64],
    moves: NDArray[np.int32],
    starts: NDArray[np.int64],
    nodes: NDArray[np.int64],
) -> None:
    """Translate the first splits of each tree into moves; see `Trees` and `add_predictions`.

    Each node's split bitset is ``bitsets[bitset_starts[node] : bitset_ends[node]]``. The moves of
    tree t are ``moves[starts[t] : starts[t + 1]]``. A move has six fields: the feature, the old
    slot, the first bin of the range, the number of bins minus 1, the new slot, and the high byte.
    The last field is for wide features, whose ranges are cut so that all bins in a range have the
    same high byte.
    """
    slots, n_moves = np.zeros(len(children), np.int64), 0
    for t in range(len(trees)):
        node, n_slots = trees[t, 0], 1
        end = trees[t + 1, 0] if t + 1 < len(trees) else len(children)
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
                        moves[n_moves - 1, 3] += 1
                    elif goes_left:
                        move = moves[n_moves]
                        move[0], move[1], move[2] = columns[node], slot, b & 255
                        move[3], move[4], move[5] = 0, n_slots, b >> 8
                        n_moves += 1
                    previous_left = goes_left
                n_slots += 1
            node += 1
        starts[t + 1] = n_moves


@lazy_jit(
    read_only(2, np.uint8),
    types.int64,
    read_only(2, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.uint64),
    read_only(1),
    read_only(2, np.int32),
    read_only(1, np.int64),
    read_only(2, np.int64),
    writable(2),
)
def add_predictions(
    bins: NDArray[np.uint8],
    n_narrow: int,
    trees: NDArray[np.int64],
    columns: NDArray[np.int64],
    children: NDArray[np.int64],
    bitset_starts: NDArray[np.int64],
    bitsets: NDArray[np.uint64],
    values: Array,
    moves: NDArray[np.int32],
    starts: NDArray[np.int64],
    nodes: NDArray[np.int64],
    raw_predictions: Array,
) -> None:
    """Add each sample's leaf value in every tree to ``raw_predictions``, shape (K, n).

    The node arrays are described in `Trees`, and the moves in `build_moves`. A sample that ends up
    in slot s of tree t has reached the node ``nodes[t, s]``.
    """
    n_rows, width = bins.shape
    block, slots = np.zeros((width, _BATCH_SIZE), np.uint8), np.empty(_BATCH_SIZE, np.uint8)
    for first in range(0, n_rows, _BATCH_SIZE):
        n = min(_BATCH_SIZE, n_rows - first)
        for i in range(n):
            for k in range(width):
                block[k, i] = bins[first + i, k]
        for t in range(len(trees)):
            slots[:] = 0
            for m in range(starts[t], starts[t + 1] if n >= _MIN_BATCH_SIZE else starts[t]):
                # An unsigned index avoids numba's wraparound check for negative indices.
                column, old = np.uint64(moves[m, 0]), np.uint8(moves[m, 1])
                low, extent = np.uint8(moves[m, 2]), np.uint8(moves[m, 3])
                new, high = np.uint8(moves[m, 4]), np.uint8(moves[m, 5])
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
            output = trees[t, 1]
            for i in range(n):
                node = nodes[t, slots[i]] if n >= _MIN_BATCH_SIZE else trees[t, 0]
                while children[node] != node:
                    b = get_bin(bins, first + i, columns[node], n_narrow)
                    word = bitsets[bitset_starts[node] + (b >> 6)]
                    node = children[node] + 1 - (np.int64(word >> np.uint64(b & 63)) & 1)
                raw_predictions[output, first + i] += values[node]
