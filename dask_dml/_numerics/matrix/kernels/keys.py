"""Kernels for sets of columns, given as sorted numbers or as one bit for each column."""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.jit import (
    INTEGERS,
    inlined,
    lazy_jit,
    lazy_jit_variants,
    read_only,
    writable,
)

WORD_BITS = 32  # Words are stored as int64, whose spare bits rule out overflows.
_KEYS = read_only(1, np.int64)
_OUTPUT = writable(1, types.int64)


@inlined
def _count_bits(word: int) -> int:
    pairs = word - ((word >> 1) & 0x55555555)
    nibbles = (pairs & 0x33333333) + ((pairs >> 2) & 0x33333333)
    octets = (nibbles + (nibbles >> 4)) & 0x0F0F0F0F
    return ((octets * 0x01010101) >> 24) & 0xFF


@lazy_jit_variants(lambda dtype: (read_only(1, dtype), _OUTPUT, _OUTPUT), INTEGERS)
def mark_columns(
    indices: NDArray[np.integer], words: NDArray[np.int64], ranks: NDArray[np.int64]
) -> None:
    """Set each index's bit. ``ranks[i]`` becomes the number of bits in the first i words."""
    for at in range(len(indices)):
        column = np.int64(indices[at])
        words[column // WORD_BITS] |= 1 << (column % WORD_BITS)
    for i in range(len(words)):
        ranks[i + 1] = ranks[i] + _count_bits(words[i])


@lazy_jit_variants(
    lambda dtype: (read_only(1, dtype), _KEYS, _KEYS, writable(1, dtype), _OUTPUT), INTEGERS
)
def rank_columns(
    indices: NDArray[np.integer],
    words: NDArray[np.int64],
    ranks: NDArray[np.int64],
    positions: NDArray[np.integer],
    columns: NDArray[np.int64],
) -> None:
    """After `mark_columns`, list the marked ``columns`` and each index's position among them."""
    for at in range(len(indices)):
        column = np.int64(indices[at])
        i = column // WORD_BITS
        lower_bits = words[i] & ((1 << (column % WORD_BITS)) - 1)
        position = ranks[i] + _count_bits(lower_bits)
        positions[at] = position
        columns[position] = column


@lazy_jit(_KEYS, _KEYS, _OUTPUT, _OUTPUT)
def locate_in_union(
    left: NDArray[np.int64],
    right: NDArray[np.int64],
    left_positions: NDArray[np.int64],
    right_positions: NDArray[np.int64],
) -> None:
    """Write the position that each key of two sorted sets has in their union."""
    i = 0
    j = 0
    position = 0
    while i < len(left) and j < len(right):
        # The larger key's entry is overwritten later. A branch could not be predicted.
        left_positions[i] = position
        right_positions[j] = position
        difference = left[i] - right[j]
        i += difference <= 0
        j += difference >= 0
        position += 1
    for at in range(i, len(left)):
        left_positions[at] = position + at - i
    for at in range(j, len(right)):
        right_positions[at] = position + at - j
