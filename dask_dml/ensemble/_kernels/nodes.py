"""What the forests' kernels need of the table of nodes."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.jit import (
    borrowing,
    inlined,
    record,
    record_dtype,
    writable,
)
from dask_dml._utils.typing import Array

ALL_BITS = np.uint64(2**64 - 1)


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
