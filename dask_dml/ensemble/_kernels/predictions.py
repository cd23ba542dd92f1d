"""Sends binned rows down finished trees.

A tree is a list of moves. All rows start at place 0. A move takes the rows at one place, whose bins
are in some range, to a new place. This is the left child; the right one keeps its parent's place.
Places and bins are bytes, so a CPU moves many rows with one instruction, and without a branch.
"""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled_late, read_only
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.bins import get_bin

# Places of a tree. Below them, rows of larger trees go from node to node, one after the other.
PLACES = 256
# Rows that are moved together. Fewer than the second number go from node to node all the way.
_TOGETHER, _FEW = 1024, 16


@compiled_late(
    read_only(2, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(1, np.uint64),
    changed(2, types.int32),
    changed(1, types.int64),
    changed(2, types.int64),
)
def find_moves(
    trees: NDArray[np.int64],
    columns: NDArray[np.int64],
    children: NDArray[np.int64],
    rules: NDArray[np.int64],
    ends: NDArray[np.int64],
    words: NDArray[np.uint64],
    moves: NDArray[np.int32],
    starts: NDArray[np.int64],
    nodes: NDArray[np.int64],
) -> None:
    """Turn the first splits of each tree into moves; see `Trees` and `add_predictions`.

    ``ends`` is the end of the rule of each node. The moves of tree t are ``starts[t]`` to
    ``starts[t + 1]``: column, old place, first bin, number of bins - 1, and new place. Columns of
    two bytes have ranges with one high byte, which comes last.
    """
    places, n_moves = np.zeros(len(children), np.int64), 0
    for t in range(len(trees)):
        node, n_places = trees[t, 0], 1
        end = trees[t + 1, 0] if t + 1 < len(trees) else len(children)
        nodes[t, 0] = node
        while node < end and n_places < PLACES:
            left, place = children[node], places[node]
            if left != node:
                places[left], places[left + 1] = n_places, place
                nodes[t, n_places], nodes[t, place] = left, left + 1
                followed = False
                for b in range(64 * (ends[node] - rules[node])):
                    word = words[rules[node] + (b >> 6)]
                    goes_left = (word >> np.uint64(b & 63)) & np.uint64(1) != 0
                    if goes_left and followed and b & 255:
                        moves[n_moves - 1, 3] += 1
                    elif goes_left:
                        move = moves[n_moves]
                        move[0], move[1], move[2] = columns[node], place, b & 255
                        move[3], move[4], move[5] = 0, n_places, b >> 8
                        n_moves += 1
                    followed = goes_left
                n_places += 1
            node += 1
        starts[t + 1] = n_moves


@compiled_late(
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
    changed(2),
)
def add_predictions(
    bins: NDArray[np.uint8],
    n_narrow: int,
    trees: NDArray[np.int64],
    columns: NDArray[np.int64],
    children: NDArray[np.int64],
    rules: NDArray[np.int64],
    words: NDArray[np.uint64],
    values: Array,
    moves: NDArray[np.int32],
    starts: NDArray[np.int64],
    nodes: NDArray[np.int64],
    scores: Array,
) -> None:
    """Add the values of the leaves of all rows to the scores (K, n).

    `Trees` describes the arrays of nodes, and `find_moves` the moves. Rows whose place in tree t is
    p have come to the node ``nodes[t, p]``.
    """
    n_rows, width = bins.shape
    block, places = np.zeros((width, _TOGETHER), np.uint8), np.empty(_TOGETHER, np.uint8)
    for first in range(0, n_rows, _TOGETHER):
        n = min(_TOGETHER, n_rows - first)
        for i in range(n):
            for k in range(width):
                block[k, i] = bins[first + i, k]
        for t in range(len(trees)):
            places[:] = 0
            for m in range(starts[t], starts[t + 1] if n >= _FEW else starts[t]):
                # Unsigned, as numba lets negative indices count from the end.
                column, old = np.uint64(moves[m, 0]), np.uint8(moves[m, 1])
                low, most = np.uint8(moves[m, 2]), np.uint8(moves[m, 3])
                new, high = np.uint8(moves[m, 4]), np.uint8(moves[m, 5])
                # Bins below the range wrap around, so one comparison is enough.
                if column < np.uint64(n_narrow):
                    for i in range(_TOGETHER):
                        is_moved = (places[i] == old) & (np.uint8(block[column, i] - low) <= most)
                        places[i] = new if is_moved else places[i]
                else:
                    byte = np.uint64(2) * column - np.uint64(n_narrow)
                    for i in range(_TOGETHER):
                        is_moved = (places[i] == old) & (np.uint8(block[byte, i] - low) <= most)
                        is_moved &= block[byte + np.uint64(1), i] == high
                        places[i] = new if is_moved else places[i]
            output = trees[t, 1]
            for i in range(n):
                node = nodes[t, places[i]] if n >= _FEW else trees[t, 0]
                while children[node] != node:
                    b = get_bin(bins, first + i, columns[node], n_narrow)
                    word = words[rules[node] + (b >> 6)]
                    node = children[node] + 1 - (np.int64(word >> np.uint64(b & 63)) & 1)
                scores[output, first + i] += values[node]
