"""Kernels that quantise gradients, partition samples and build histograms.

Histograms are built from integers, whose sum does not depend on the order of addition. A sample's
gradient, hessian and count are packed into one 64-bit integer, so a single addition updates all
three. After at most 8,191 samples, the packed sums are flushed to 32-bit histograms.
`GradientScale` chooses the quantisation so that neither packed sums nor histograms can overflow.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple, Self

import numpy as np
from numba import carray, types  # type: ignore[attr-defined]
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import (
    as_pointer,
    inlined,
    lazy_jit,
    read_only,
    record,
    record_dtype,
    writable,
)
from dask_dml._matrix.kernels.simd import prefetch

_FLUSH_SAMPLES, _COUNT_BITS = 8191, 13
# A sample's hessian is quantised to between `_HESSIAN_BITS` and `_MAX_HESSIAN_BITS` bits. Fewer may
# be used if all hessians are integers. One extra bit is reserved, because stochastic rounding may
# round up.
_HESSIAN_BITS, _MAX_HESSIAN_BITS = 11, 15
_SUM_BITS = 31
_MIN_QUANTIZATION_STEPS = 16
_DRAW = 2.0**-32  # converts 32 random bits to a uniform number in [0, 1)
# The histogram loop prefetches the data of the sample that it will reach this many steps later.
_PREFETCH_DISTANCE = 48
# Unsigned indices avoid numba's wraparound check for negative indices.
_ZERO, _ONE, _TWO, _THREE, _BINS = map(np.uint64, (0, 1, 2, 3, 256))
# The loop over features is unrolled for up to this many features, which makes it faster.
_UNROLLED = 32

# A histogram has shape (3, bins), so that each kind of sum is contiguous. These are its rows.
GRADIENTS, HESSIANS, COUNTS = range(3)
# A node's samples form two groups: in-bag (drawn to train this tree) and out-of-bag (not drawn).
IN_BAG, OUT_OF_BAG = range(2)


class BlockAddresses(NamedTuple):
    """The memory addresses of the arrays that the kernels use to grow one tree on one block."""

    n_samples: int
    bins: int  # address of the row-major binned data, shape (n, bytes per sample)
    gradients: int  # address of the quantised gradients and hessians; see `quantize_gradients`
    sample_indices: int  # address of the sample indices, grouped by node, shape (n,)
    # Address of an array of shape (nodes, 2, 2). Its entry `[node, group]` is the (start, stop) of
    # a node's samples in `sample_indices`, where `group` is IN_BAG or OUT_OF_BAG.
    spans: int
    # Address and byte strides of the binned data that `partition_samples` reads. That data may be
    # either row-major or column-major.
    partition_bins: int
    row_stride: int
    column_stride: int


BLOCK_ADDRESSES = record_dtype(BlockAddresses)


class GradientStats(NamedTuple):
    """The maxima and totals of the gradients and hessians, used to choose their quantisation.

    Each field is a number for a single tree, or an array with one entry per tree.
    """

    max_gradient: Any
    max_hessian: Any
    total_gradient: Any  # sum of the absolute values
    total_hessian: Any
    max_hessian_fraction: Any  # largest fractional part, which is 0 if all hessians are integers

    def merge(self, other: Self) -> Self:
        """Return the statistics of two sets of samples together."""
        return type(self)(
            np.maximum(self.max_gradient, other.max_gradient),
            np.maximum(self.max_hessian, other.max_hessian),
            self.total_gradient + other.total_gradient,
            self.total_hessian + other.total_hessian,
            np.maximum(self.max_hessian_fraction, other.max_hessian_fraction),
        )


class GradientScale(NamedTuple):
    """Scale factors, both powers of two, that quantise gradients and hessians to integers.

    They are chosen so that neither a single sample nor the sum over all samples overflows.
    """

    gradient: float
    hessian: float
    hessian_bits: int

    @property
    def min_hessian(self) -> float:
        """Smallest sum of hessians that can be distinguished from quantisation noise.

        Integer hessians are represented exactly, so in that case any positive sum is meaningful.
        """
        is_exact = self.hessian_bits < _HESSIAN_BITS
        return np.finfo(np.float64).tiny if is_exact else _MIN_QUANTIZATION_STEPS / self.hessian

    @classmethod
    def choose(cls, stats: GradientStats) -> Self:
        """Choose the scale for one tree from the statistics that `store_gradients` collects."""
        largest, total = stats.max_hessian, stats.total_hessian
        is_whole = stats.max_hessian_fraction == 0.0
        is_exact = is_whole and largest < 2**_HESSIAN_BITS and total < 2**_SUM_BITS
        choices, bits = list[Self](), range(_HESSIAN_BITS, _MAX_HESSIAN_BITS + 1)
        for n_bits in [max(int(largest).bit_length(), 1)] if is_exact else bits:
            units = largest / (2.0**n_bits - 1.0), total / 2.0 ** (_SUM_BITS - 1)
            hessian = 1.0 if is_exact else _compute_power_of_two(*units)
            gradient = _scale_gradients(n_bits, stats.max_gradient, stats.total_gradient)
            choices.append(cls(gradient, hessian, n_bits))
        return max(
            choices,
            key=lambda scale: min(scale.gradient * stats.total_gradient, scale.hessian * total),
        )


def _scale_gradients(hessian_bits: int, largest: float, total: float) -> float:
    """Return the scale factor for gradients, given their largest and their total absolute value.

    A packed integer holds a gradient, a hessian and a count, and the gradient gets the bits that
    the other two leave free. One packed sample must fit in 32 bits, and the packed sum of
    `_FLUSH_SAMPLES` samples in 64 bits. That sum fits if either ``largest`` or ``total`` is small
    enough after scaling. The bound based on ``total`` lets a few samples have very large gradients.
    """
    row_bits, sum_bits = 30 - hessian_bits, 62 - 2 * _COUNT_BITS - hessian_bits
    small_rows = largest / (2.0 ** (sum_bits - _COUNT_BITS) - 1.0)
    small_sum = total / (2.0**sum_bits - 2.0**_COUNT_BITS)
    units = largest / (2.0**row_bits - 1.0), total / 2.0 ** (_SUM_BITS - 1)
    return _compute_power_of_two(*units, min(small_rows, small_sum))


def _compute_power_of_two(*units: float) -> float:
    """Return the largest power of two, ``s``, such that ``s * unit < 1`` for all ``units``."""
    return 2.0 ** -math.frexp(max(units))[1]


@lazy_jit(writable(1, types.int32), types.int64, types.uint64, record(GradientScale))
def quantize_gradients(
    memory: NDArray[np.int32], first: int, seed: int, scale: GradientScale
) -> None:
    """Quantise each sample's gradient and hessian, and pack both into one int32.

    On entry, ``memory`` (2 n,) holds interleaved float32 gradients and hessians. The packed
    integers overwrite its first half. Rounding is stochastic, which keeps the sums unbiased. The
    random numbers depend only on ``seed`` and on each sample's index in the whole dataset.
    ``first`` is that index for the first sample.
    """
    derivatives = memory.view(np.float32)
    for i in range(len(memory) // 2):
        # This is splitmix64. The two halves of its output serve as independent random numbers.
        draw = (np.uint64(first + i) + seed) * np.uint64(0x9E3779B97F4A7C15)
        draw = (draw ^ (draw >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        draw = (draw ^ (draw >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        draw ^= draw >> np.uint64(31)
        up, down = np.int64(draw >> np.uint64(32)), np.int64(draw & np.uint64(0xFFFFFFFF))
        high = np.floor(np.float64(derivatives[2 * i]) * scale.gradient + up * _DRAW)
        low = np.floor(np.float64(derivatives[2 * i + 1]) * scale.hessian + down * _DRAW)
        memory[i] = (np.int64(high) << (scale.hessian_bits + 1)) + np.int64(low)


@lazy_jit(
    read_only(1, BLOCK_ADDRESSES),
    types.int64,
    types.int64,
    types.int64,
    read_only(1, np.int64),
    read_only(1, np.int64),
    writable(3, types.int32),
)
def build_histograms(
    blocks: NDArray[Any],
    width: int,
    n_narrow: int,
    hessian_bits: int,
    nodes: NDArray[np.int64],
    offsets: NDArray[np.int64],
    histograms: NDArray[np.int32],
) -> None:
    """Build the histograms of gradients, hessians and sample counts for the ``nodes`` of one tree.

    ``blocks`` holds the `BlockAddresses` of each block. Only in-bag samples are counted.

    ``offsets`` holds the index of each feature's first bin in a histogram, followed by the total
    number of bins. The output ``histograms`` has shape (nodes, 3, bins) and is overwritten.
    """
    n_columns = len(offsets) - 1
    # `scratch` accumulates the packed sums, with one entry per bin. Every one-byte feature gets 256
    # entries, so that its offset is a compile-time constant. The unrolled loop reads a sample four
    # bytes at a time, so it may also read bytes that belong to the two-byte features. It adds those
    # to spare entries of `scratch`, which are never read.
    n_unrolled = min(n_narrow + 3, width, _UNROLLED) // 4 * 4
    starts = np.array([256 * c for c in range(n_columns + 1)])
    starts[n_narrow] = 256 * max(n_narrow, n_unrolled)
    for c in range(n_narrow, n_columns):
        starts[c + 1] = starts[c] + offsets[c + 1] - offsets[c]
    scratch = np.zeros(starts[n_columns], np.int64)
    for s in range(len(nodes)):
        histograms[s], n_added = 0, 0
        for block in blocks:
            n_rows = block.n_samples
            flat = carray(as_pointer(block.bins), (n_rows * width,), np.uint8)
            packed = carray(as_pointer(block.gradients), (n_rows,), np.int32)
            sample_indices = carray(as_pointer(block.sample_indices), (n_rows,), np.int32)
            spans = carray(as_pointer(block.spans), (nodes[s] + 1, 2, 2), np.int64)
            first, stop = spans[nodes[s], IN_BAG]
            while first < stop:
                if n_added == _FLUSH_SAMPLES:
                    _unpack(scratch, starts, offsets, hessian_bits, histograms[s])
                    n_added = 0
                last = min(first + _FLUSH_SAMPLES - n_added, stop)
                rows, layout = sample_indices[first:last], (width, n_narrow, n_unrolled)
                _add_samples(flat, layout, packed, hessian_bits, rows, starts, scratch)
                n_added += last - first
                first = last
        _unpack(scratch, starts, offsets, hessian_bits, histograms[s])


@inlined
def _add_samples(
    flat: NDArray[np.uint8],
    layout: tuple[int, int, int],
    packed: NDArray[np.int32],
    hessian_bits: int,
    rows: NDArray[np.int32],
    starts: NDArray[np.int64],
    scratch: NDArray[np.int64],
) -> None:
    """Add the packed gradients of ``rows`` to the scratch histogram of every feature.

    ``starts`` holds the index of each feature's first bin in ``scratch``.
    """
    last, (width, n_narrow, n_unrolled) = len(rows) - 1, layout
    for k in range(min(len(rows), _PREFETCH_DISTANCE)):
        _prefetch_sample(flat, width, packed, rows[k])
    for k in range(len(rows)):
        _prefetch_sample(flat, width, packed, rows[np.uint64(min(k + _PREFETCH_DISTANCE, last))])
        i = np.uint64(rows[k])
        value, row = _widen(packed[i], hessian_bits), i * np.uint64(width)
        for group in range(0, _UNROLLED, 4):
            if group >= n_unrolled:
                break
            # We load all four bins before writing to `scratch`. Otherwise, the compiler must assume
            # that each write could change the bins that are still to be loaded.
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
def _prefetch_sample(
    flat: NDArray[np.uint8], width: int, packed: NDArray[np.int32], i: int
) -> None:
    prefetch(packed, i)
    prefetch(flat, i * width)
    prefetch(flat, i * width + width - 1)


@inlined
def _widen(packed: int, hessian_bits: int) -> Any:
    """Expand a sample's 32-bit gradient and hessian to 64 bits, and append a count of 1.

    Each of the three fields gets spare bits, so that many samples can be added without overflow.
    """
    value, bits = np.int64(packed), hessian_bits + 1
    hessian = value & ((1 << bits) - 1)
    return ((value >> bits) << (bits + 2 * _COUNT_BITS)) + (hessian << _COUNT_BITS) + 1


@inlined
def _unpack(
    scratch: NDArray[np.int64],
    starts: NDArray[np.int64],
    offsets: NDArray[np.int64],
    hessian_bits: int,
    histogram: NDArray[np.int32],
) -> None:
    """Flush the packed sums in ``scratch`` to a node's histogram (3, bins), and zero them."""
    shift = hessian_bits + 1 + 2 * _COUNT_BITS
    mask = (1 << (hessian_bits + 1 + _COUNT_BITS)) - 1
    sum_gradients, sum_hessians, counts = (
        histogram[GRADIENTS],
        histogram[HESSIANS],
        histogram[COUNTS],
    )
    for c in range(len(starts) - 1):
        start, offset = np.uint64(starts[c]), np.uint64(offsets[c])
        for b in range(np.uint64(offsets[c + 1]) - offset):
            value, scratch[start + b] = scratch[start + b], 0
            sum_gradients[offset + b] += np.int32(value >> shift)
            sum_hessians[offset + b] += np.int32((value >> _COUNT_BITS) & mask)
            counts[offset + b] += np.int32(value & _FLUSH_SAMPLES)


@lazy_jit(
    read_only(1, BLOCK_ADDRESSES),
    types.int64,
    read_only(1, np.int64),
    types.int64,
    read_only(1, np.int64),
    read_only(1, np.int64),
    read_only(2, np.uint8),
)
def partition_samples(
    blocks: NDArray[Any],
    n_narrow: int,
    n_done: NDArray[np.int64],
    first: int,
    nodes: NDArray[np.int64],
    columns: NDArray[np.int64],
    left_masks: NDArray[np.uint8],
) -> None:
    """Partition the samples of each block according to a sequence of splits.

    Within a node, the samples that go left are moved in front of those that go right, separately
    for the in-bag and the out-of-bag samples.

    - ``blocks``: the `BlockAddresses` of each block.
    - ``n_done``: for each block, how many of these splits it has already applied and will skip.
    - ``first``: the number of splits in the tree that precede this sequence.
    - ``nodes``, ``columns``: the node and the feature of each split.
    - ``left_masks``: entry ``[i, b]`` is 1 if split i sends bin b of its feature to the left.
    """
    for number, block in enumerate(blocks):
        n_rows, last_node = block.n_samples, 2 * (first + len(nodes)) + 1
        # `quantize_gradients` leaves the second half of the gradient buffer free for scratch use.
        scratch = carray(as_pointer(block.gradients), (2 * n_rows,), np.int32)[n_rows:]
        sample_indices = carray(as_pointer(block.sample_indices), (n_rows,), np.int32)
        spans = carray(as_pointer(block.spans), (last_node, 2, 2), np.int64)
        row_bytes, column_bytes = np.uint64(block.row_stride), np.uint64(block.column_stride)
        for i in range(n_done[number], len(nodes)):
            column, left_mask, child = columns[i], left_masks[i], 2 * (first + i) + 1
            is_wide = column >= n_narrow
            byte_index = 2 * column - n_narrow if is_wide else column
            start_of_column = block.partition_bins + byte_index * block.column_stride
            bins = carray(as_pointer(start_of_column), (n_rows * block.row_stride,), np.uint8)
            for group in (IN_BAG, OUT_OF_BAG):
                start, stop = spans[nodes[i], group]
                rows = sample_indices[start:stop]
                # Passing the constant `_ZERO` for one-byte features lets the compiler remove the
                # check for a high byte from the inner loop of `_partition`.
                if is_wide:
                    middle = start + _partition(
                        rows, bins, row_bytes, column_bytes, left_mask, scratch
                    )
                else:
                    middle = start + _partition(rows, bins, row_bytes, _ZERO, left_mask, scratch)
                spans[child, group] = start, middle
                spans[child + 1, group] = middle, stop


@inlined
def _partition(
    rows: NDArray[np.int32],
    bins: NDArray[np.uint8],
    row_bytes: np.uint64,
    high_offset: np.uint64,
    left_mask: NDArray[np.uint8],
    scratch: NDArray[np.int32],
) -> Any:
    """Move the samples that go left in front of the others, and return how many go left.

    For a feature with two-byte bins, ``high_offset`` is the distance in bytes from the low byte of
    a bin to its high byte. For a feature with one-byte bins, it is 0.
    """
    left, right = _ZERO, _ZERO
    for k in range(len(rows)):
        row = rows[k]
        at = np.uint64(row) * row_bytes
        b = np.uint64(bins[at])
        if high_offset:
            b += _BINS * np.uint64(bins[at + high_offset])
        goes_left = np.uint64(left_mask[b])
        # We write the sample to both the left and the right list, and advance only the correct one.
        # This avoids a branch that the CPU would often mispredict.
        rows[left] = row
        scratch[right] = row
        left += goes_left
        right += _ONE - goes_left
    for k in range(right):  # In numba, this loop is several times faster than a slice assignment.
        rows[left + np.uint64(k)] = scratch[k]
    return np.int64(left)
