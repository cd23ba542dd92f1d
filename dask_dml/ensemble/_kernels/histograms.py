"""Parts the rows of nodes, and adds up their derivatives by bin, in whole numbers.

Whole numbers have the same sum in any order. The gradient, the curvature and the count of a row
stand in one integer of 64 bits, so that one addition does for three. After at most 8,191 rows, the
sums are moved to integers of 32 bits, for which `Scale` leaves enough room.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple, Self

import numpy as np
from numba import carray, types  # type: ignore[attr-defined]
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import as_pointer, changed, compiled_late, inlined, read_only
from dask_dml._matrix.kernels.simd import prefetch

_MOST_ROWS, _COUNT_BITS = 8191, 13
# Fewest and most bits for the curvature of one row, unless all curvatures are whole numbers. There
# is one bit more, since it may be rounded up.
_CURVATURE_BITS, _MOST_CURVATURE_BITS = 11, 15
_SUM_BITS = 31
_LEAST_LEVELS = 16
_DRAW = 2.0**-32  # makes numbers from 0 to 1 of 32 random bits
# Rows whose memory is requested in advance.
_ROWS_AHEAD = 48
# Unsigned numbers, since numba lets signed ones count from the end of an array.
_NONE, _ONE, _TWO, _THREE, _BINS = map(np.uint64, (0, 1, 2, 3, 256))
# Columns whose additions the compiler writes out one by one, which is faster than a loop.
_UNROLLED = 32


class Scale(NamedTuple):
    """Factors by which derivatives become whole numbers, powers of two.

    Neither a row nor the sum of all rows is too large then.
    """

    gradient: float
    curvature: float
    curvature_bits: int

    @property
    def least_curvature(self) -> float:
        """Smaller sums of curvatures may be made of rounding errors, unless there are none."""
        is_exact = self.curvature_bits < _CURVATURE_BITS
        return np.finfo(np.float64).tiny if is_exact else _LEAST_LEVELS / self.curvature

    @classmethod
    def choose(cls, *measures: Sequence[float]) -> Self:
        """Choose factors for a tree, given what `keep_derivatives` measures."""
        largest, total, parts = measures
        is_exact = parts[1] == 0.0 and largest[1] < 2**_CURVATURE_BITS and total[1] < 2**_SUM_BITS
        choices, bits = list[Self](), range(_CURVATURE_BITS, _MOST_CURVATURE_BITS + 1)
        for own in [max(int(largest[1]).bit_length(), 1)] if is_exact else bits:
            units = largest[1] / (2.0**own - 1.0), total[1] / 2.0 ** (_SUM_BITS - 1)
            curvature = 1.0 if is_exact else _find_power(*units)
            choices.append(cls(_scale_gradients(own, largest[0], total[0]), curvature, own))
        return max(choices, key=lambda each: min(each[0] * total[0], each[1] * total[1]))


def _scale_gradients(curvature_bits: int, largest: float, total: float) -> float:
    """Return the factor for gradients, which get the bits that curvatures and counts leave.

    A row has 32 bits, and the sum of `_MOST_ROWS` has 64. This sum is small enough if each row is,
    or if all rows together are: so a few rows may have very large gradients.
    """
    row_bits, sum_bits = 30 - curvature_bits, 62 - 2 * _COUNT_BITS - curvature_bits
    small_rows = largest / (2.0 ** (sum_bits - _COUNT_BITS) - 1.0)
    small_sum = total / (2.0**sum_bits - 2.0**_COUNT_BITS)
    units = largest / (2.0**row_bits - 1.0), total / 2.0 ** (_SUM_BITS - 1)
    return _find_power(*units, min(small_rows, small_sum))


def _find_power(*units: float) -> float:
    """Return a power of two whose inverse is larger than each of these units, by up to twice."""
    return 2.0 ** -math.frexp(max(units))[1]


@compiled_late(
    changed(1, types.int32),
    types.int64,
    types.uint64,
    types.float64,
    types.float64,
    types.int64,
)
def pack(
    memory: NDArray[np.int32],
    first: int,
    seed: int,
    gradient_scale: float,
    curvature_scale: float,
    curvature_bits: int,
) -> None:
    """Make one whole number of the gradient and the curvature of each row.

    Both stand in the ``memory`` (2 n,) as float32, one after the other, and the results replace its
    first half. They are rounded up or down at random, so that sums keep their expected values; the
    draws depend on the ``seed`` and the numbers of the rows, which count from a ``first`` one.
    """
    derivatives = memory.view(np.float32)
    for i in range(len(memory) // 2):
        # splitmix64, whose two halves are independent draws.
        draw = (np.uint64(first + i) + seed) * np.uint64(0x9E3779B97F4A7C15)
        draw = (draw ^ (draw >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        draw = (draw ^ (draw >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        draw ^= draw >> np.uint64(31)
        up, down = np.int64(draw >> np.uint64(32)), np.int64(draw & np.uint64(0xFFFFFFFF))
        high = np.floor(np.float64(derivatives[2 * i]) * gradient_scale + up * _DRAW)
        low = np.floor(np.float64(derivatives[2 * i + 1]) * curvature_scale + down * _DRAW)
        memory[i] = (np.int64(high) << (curvature_bits + 1)) + np.int64(low)


@compiled_late(
    read_only(2, np.int64),
    types.int64,
    types.int64,
    types.int64,
    read_only(1, np.int64),
    read_only(1, np.int64),
    changed(3, types.int32),
)
def add_histograms(
    blocks: NDArray[np.int64],
    width: int,
    n_narrow: int,
    curvature_bits: int,
    counted: NDArray[np.int64],
    offsets: NDArray[np.int64],
    sums: NDArray[np.int32],
) -> None:
    """Add up gradients, curvatures and rows by bin, for some nodes of a tree.

    ``blocks`` (m, 8) has the number of rows of each block, and the addresses of its bins (n,
    width), its memory (see `pack`), the order of its rows, and the ``spans`` (nodes, 2, 2): the
    rows that are counted in a node are ``order[spans[node, 0, 0] : spans[node, 0, 1]]``. The last
    three are for `part_rows`: the address of bins in any layout, and the bytes from one row and
    from one column to the next.
    ``offsets`` has the first bin of each column among those of all columns, and the number of all.
    ``sums`` has the shape (nodes, 3, bins), and is overwritten.
    """
    n_columns = len(offsets) - 1
    # Narrow columns have 256 places each, whose numbers are constants for the compiler. They are
    # added in fours; if the last four reach into wide columns, those bytes go to spare places.
    n_unrolled = min(n_narrow + 3, width, _UNROLLED) // 4 * 4
    starts = np.array([256 * c for c in range(n_columns + 1)])
    starts[n_narrow] = 256 * max(n_narrow, n_unrolled)
    for c in range(n_narrow, n_columns):
        starts[c + 1] = starts[c] + offsets[c + 1] - offsets[c]
    scratch = np.zeros(starts[n_columns], np.int64)
    for s in range(len(counted)):
        sums[s], n_added = 0, 0
        for block in range(len(blocks)):
            n_rows = blocks[block, 0]
            flat = carray(as_pointer(blocks[block, 1]), (n_rows * width,), np.uint8)
            packed = carray(as_pointer(blocks[block, 2]), (n_rows,), np.int32)
            order = carray(as_pointer(blocks[block, 3]), (n_rows,), np.int32)
            spans = carray(as_pointer(blocks[block, 4]), (counted[s] + 1, 2, 2), np.int64)
            first, stop = spans[counted[s], 0, 0], spans[counted[s], 0, 1]
            while first < stop:
                if n_added == _MOST_ROWS:
                    _unpack(scratch, starts, offsets, curvature_bits, sums[s])
                    n_added = 0
                last = min(first + _MOST_ROWS - n_added, stop)
                rows, layout = order[first:last], (width, n_narrow, n_unrolled)
                _add_rows(flat, layout, packed, curvature_bits, rows, starts, scratch)
                n_added += last - first
                first = last
        _unpack(scratch, starts, offsets, curvature_bits, sums[s])


@inlined
def _add_rows(
    flat: NDArray[np.uint8],
    layout: tuple[int, int, int],
    packed: NDArray[np.int32],
    curvature_bits: int,
    rows: NDArray[np.int32],
    starts: NDArray[np.int64],
    scratch: NDArray[np.int64],
) -> None:
    """Add the numbers of some rows in all columns, whose places have these ``starts``."""
    last, (width, n_narrow, n_unrolled) = len(rows) - 1, layout
    for k in range(min(len(rows), _ROWS_AHEAD)):
        _request_row(flat, width, packed, rows[k])
    for k in range(len(rows)):
        _request_row(flat, width, packed, rows[np.uint64(min(k + _ROWS_AHEAD, last))])
        i = np.uint64(rows[k])
        value, row = _widen(packed[i], curvature_bits), i * np.uint64(width)
        for group in range(0, _UNROLLED, 4):
            if group >= n_unrolled:
                break
            # Read first: for all the compiler knows, an addition may change the bins.
            at = row + np.uint64(group)
            four = flat[at], flat[at + _ONE], flat[at + _TWO], flat[at + _THREE]
            for j in range(4):
                scratch[np.uint64(256 * (group + j)) + np.uint64(four[j])] += value
        for c in range(np.uint64(n_unrolled), np.uint64(n_narrow)):
            scratch[c * _BINS + np.uint64(flat[row + c])] += value
        low = row + np.uint64(n_narrow)
        for c in range(n_narrow, len(starts) - 1):
            b = np.uint64(flat[low]) + _BINS * np.uint64(flat[low + _ONE])
            scratch[np.uint64(starts[c]) + b] += value
            low += _TWO


@inlined
def _request_row(flat: NDArray[np.uint8], width: int, packed: NDArray[np.int32], i: int) -> None:
    prefetch(packed, i)
    prefetch(flat, i * width)
    prefetch(flat, i * width + width - 1)


@inlined
def _widen(packed: int, curvature_bits: int) -> Any:
    """Make room for sums between the gradient, the curvature, and the count of one row."""
    value, bits = np.int64(packed), curvature_bits + 1
    curvature = value & ((1 << bits) - 1)
    return ((value >> bits) << (bits + 2 * _COUNT_BITS)) + (curvature << _COUNT_BITS) + 1


@inlined
def _unpack(
    scratch: NDArray[np.int64],
    starts: NDArray[np.int64],
    offsets: NDArray[np.int64],
    curvature_bits: int,
    sums: NDArray[np.int32],
) -> None:
    """Add packed numbers to the sums (3, bins) of a node, and set them to 0."""
    shift = curvature_bits + 1 + 2 * _COUNT_BITS
    mask = (1 << (curvature_bits + 1 + _COUNT_BITS)) - 1
    gradients, curvatures, counts = sums[0], sums[1], sums[2]
    for c in range(len(starts) - 1):
        start, offset = np.uint64(starts[c]), np.uint64(offsets[c])
        for b in range(np.uint64(offsets[c + 1]) - offset):
            value, scratch[start + b] = scratch[start + b], 0
            gradients[offset + b] += np.int32(value >> shift)
            curvatures[offset + b] += np.int32((value >> _COUNT_BITS) & mask)
            counts[offset + b] += np.int32(value & _MOST_ROWS)


@compiled_late(
    read_only(2, np.int64),
    types.int64,
    read_only(1, np.int64),
    types.int64,
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(2, np.uint8),
)
def part_rows(
    blocks: NDArray[np.int64],
    n_narrow: int,
    n_done: NDArray[np.int64],
    first: int,
    nodes: NDArray[np.int64],
    columns: NDArray[np.int64],
    rules: NDArray[np.uint8],
) -> None:
    """Do splits of a tree, of which each block may have done some before.

    The rows of a node that go left are moved before those that go right, both those that are
    counted and the others. ``rules[i, b]`` is 1 if rows with bin b in the column of split i go
    left. See `Splits` for ``first`` and ``nodes``, and `add_histograms` for ``blocks``.
    """
    for block in range(len(blocks)):
        n_rows, last_node = blocks[block, 0], 2 * (first + len(nodes)) + 1
        # The second half of the memory is free, see `pack`.
        scratch = carray(as_pointer(blocks[block, 2]), (2 * n_rows,), np.int32)[n_rows:]
        order = carray(as_pointer(blocks[block, 3]), (n_rows,), np.int32)
        spans = carray(as_pointer(blocks[block, 4]), (last_node, 2, 2), np.int64)
        row_bytes, column_bytes = np.uint64(blocks[block, 6]), np.uint64(blocks[block, 7])
        for i in range(n_done[block], len(nodes)):
            column, rule, child = columns[i], rules[i], 2 * (first + i) + 1
            is_wide = column >= n_narrow
            place = 2 * column - n_narrow if is_wide else column
            start_of_column = blocks[block, 5] + place * blocks[block, 7]
            bins = carray(as_pointer(start_of_column), (n_rows * blocks[block, 6],), np.uint8)
            for group in range(2):
                start, stop = spans[nodes[i], group, 0], spans[nodes[i], group, 1]
                rows = order[start:stop]
                if is_wide:  # a loop of its own, so that the usual one has no branch
                    middle = start + _part(rows, bins, row_bytes, column_bytes, rule, scratch)
                else:
                    middle = start + _part(rows, bins, row_bytes, _NONE, rule, scratch)
                spans[child, group, 0], spans[child, group, 1] = start, middle
                spans[child + 1, group, 0], spans[child + 1, group, 1] = middle, stop


@inlined
def _part(
    rows: NDArray[np.int32],
    bins: NDArray[np.uint8],
    row_bytes: np.uint64,
    high_offset: np.uint64,
    rule: NDArray[np.uint8],
    scratch: NDArray[np.int32],
) -> Any:
    """Move the rows that go left before the others, and return their number.

    Bins of two bytes have the second one ``high_offset`` bytes later; for others this is 0.
    """
    left, right = _NONE, _NONE
    for k in range(len(rows)):
        row = rows[k]
        at = np.uint64(row) * row_bytes
        b = np.uint64(bins[at])
        if high_offset:
            b += _BINS * np.uint64(bins[at + high_offset])
        goes_left = np.uint64(rule[b])
        # Written to both places, of which one is kept: a branch would be mispredicted.
        rows[left] = row
        scratch[right] = row
        left += goes_left
        right += _ONE - goes_left
    for k in range(right):  # numba takes several times as long to copy a slice
        rows[left + np.uint64(k)] = scratch[k]
    return np.int64(left)
