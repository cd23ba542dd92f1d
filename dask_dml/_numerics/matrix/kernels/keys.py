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
from dask_dml._utils.typing import Array

# A word has a bit for each of 32 columns. Its upper half counts the bits in all earlier words, so
# that a column's position takes one access to memory.
WORD_BITS = 32
_LOG_WORD_BITS = 5
_KEYS = read_only(1, np.int64)
_OUTPUT = writable(1, types.int64)


@inlined
def _count_bits(word: int) -> int:
    pairs = word - ((word >> 1) & 0x55555555)
    nibbles = (pairs & 0x33333333) + ((pairs >> 2) & 0x33333333)
    octets = (nibbles + (nibbles >> 4)) & 0x0F0F0F0F
    return ((octets * 0x01010101) >> 24) & 0xFF


@lazy_jit_variants(lambda dtype: (read_only(1, dtype), _OUTPUT, writable(1, dtype)), INTEGERS)
def rank_columns(
    indices: NDArray[np.integer], words: NDArray[np.int64], positions: NDArray[np.integer]
) -> None:
    """Fill in the ``words``, which start as zeros, and each index's position among the columns."""
    for at in range(len(indices)):
        column = np.int64(indices[at])
        words[np.uint64(column >> _LOG_WORD_BITS)] |= 1 << (column & (WORD_BITS - 1))
    n_before = 0
    for i in range(len(words)):
        bits = words[i]
        words[i] = bits | (n_before << WORD_BITS)
        n_before += _count_bits(bits)
    for at in range(len(indices)):
        column = np.int64(indices[at])
        word = words[np.uint64(column >> _LOG_WORD_BITS)]
        lower_bits = word & ((1 << (column & (WORD_BITS - 1))) - 1)
        positions[at] = (word >> WORD_BITS) + _count_bits(lower_bits)


@lazy_jit(_KEYS, _OUTPUT)
def list_columns(words: NDArray[np.int64], columns: NDArray[np.int64]) -> None:
    """Write the columns whose bits are set. The last word must have none."""
    for i in range(len(words) - 1):
        word = words[i]
        for position in range(word >> WORD_BITS, words[i + 1] >> WORD_BITS):
            lowest_bit = word & -word
            columns[position] = i * WORD_BITS + _count_bits(lowest_bit - 1)
            word ^= lowest_bit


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


@lazy_jit(_KEYS, *[read_only(1)] * 4, types.float64, types.float64, types.boolean, writable(2))
def add_statistics(
    positions: NDArray[np.int64],
    mean: Array,
    scatter: Array,
    lower: Array,
    upper: Array,
    weight: float,
    earlier_weight: float,
    has_earlier_rows: bool,
    total: Array,
) -> None:
    """Merge the statistics of more rows, which are zero except at ``positions``, into ``total``.

    It has a row for each of the four. This is `Moments.__add__` without its temporary arrays.
    """
    both = earlier_weight + weight
    fraction = weight / both if both > 0.0 else 0.0
    earlier_fraction = earlier_weight / both if both > 0.0 else 0.0
    at = 0
    for j in range(total.shape[1]):
        is_stored = at < len(positions) and positions[at] == j
        new_mean = mean[at] if is_stored else 0.0
        new_scatter = scatter[at] if is_stored else 0.0
        new_lower = lower[at] if is_stored else 0.0
        new_upper = upper[at] if is_stored else 0.0
        at += is_stored
        delta = new_mean - total[0, j]
        if earlier_fraction >= fraction:
            total[0, j] += fraction * delta
        else:
            total[0, j] = new_mean - earlier_fraction * delta
        total[1, j] = total[1, j] + new_scatter + earlier_weight * fraction * delta * delta
        total[2, j] = min(total[2, j], new_lower) if has_earlier_rows else new_lower
        total[3, j] = max(total[3, j], new_upper) if has_earlier_rows else new_upper
