"""Kernels that quantize the gradients of boosting, and build their histograms.

Histograms are built from integers, whose sum does not depend on the order of addition. A sample's
gradient, hessian and count are packed into one 64-bit integer, so a single addition updates all
three. After at most 8,191 samples, the packed sums are flushed to the histograms, which hold
32-bit integers, or 64-bit integers for very large datasets. `GradientScale` chooses the
quantization so that neither packed sums nor histograms can overflow.

If a few samples are so much larger than the others that packing would round those to zero, the
gradients and hessians are instead converted to 64-bit integers and added separately.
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
    lazy_jit_by_dtype,
    read_only,
    record_dtype,
    writable,
)
from dask_dml._matrix.kernels.simd import prefetch
from dask_dml.ensemble._kernels.nodes import mix_bits
from dask_dml.ensemble._kernels.partition import BLOCK_ADDRESSES, IN_BAG, UNBOUNDED

_FLUSH_SAMPLES = 8191
_COUNT_BITS = 13
# A sample's hessian is quantized to between `_HESSIAN_BITS` and `_MAX_HESSIAN_BITS` bits. Fewer may
# be used if all hessians are integers. One extra bit is reserved, because stochastic rounding may
# round up.
_HESSIAN_BITS = 11
_MAX_HESSIAN_BITS = 15
# Above this many samples, 32-bit sums would leave less than 8 quantization steps per sample, and
# from 2**31 samples on, the counts would overflow.
_MAX_SAMPLES_FOR_INT32 = 2**27
_MIN_QUANTIZATION_STEPS = 16
# Gradients are packed only if those of a typical sample are at least this many quantization steps.
_MIN_TYPICAL_STEPS = 8
_DRAW = 2.0**-32  # converts 32 random bits to a uniform number in [0, 1)
# The histogram loop prefetches the data of the sample that it will reach this many steps later.
_PREFETCH_DISTANCE = 48
# Unsigned indices avoid numba's wraparound check for negative indices.
_ONE, _TWO, _THREE, _BINS = map(np.uint64, (1, 2, 3, 256))
# The loop over features is unrolled for up to this many features, which makes it faster.
_UNROLLED = 32

Integers = NDArray[np.signedinteger[Any]]  # see `choose_histogram_dtype`
# A histogram has shape (3, bins), so that each kind of sum is contiguous. These are its rows.
GRADIENTS, HESSIANS, COUNTS = range(3)


def choose_histogram_dtype(n_samples: int) -> np.dtype[Any]:
    """Return int32, which halves the network traffic, unless the dataset is too large for it."""
    return np.dtype(np.int32 if n_samples <= _MAX_SAMPLES_FOR_INT32 else np.int64)


class GradientStats(NamedTuple):
    """The maxima and totals of the gradients and hessians, used to choose their quantization.

    Each field is a number for a single tree, or an array with one entry per tree.
    """

    max_gradient: Any
    max_hessian: Any
    total_gradient: Any  # sum of the absolute values
    total_hessian: Any
    max_hessian_fraction: Any  # largest fractional part, which is 0 if all hessians are integers
    signed_gradient: Any  # sum of the gradients with their signs

    def merge(self, other: Self) -> Self:
        """Return the statistics of two sets of samples together."""
        return type(self)(
            np.maximum(self.max_gradient, other.max_gradient),
            np.maximum(self.max_hessian, other.max_hessian),
            self.total_gradient + other.total_gradient,
            self.total_hessian + other.total_hessian,
            np.maximum(self.max_hessian_fraction, other.max_hessian_fraction),
            self.signed_gradient + other.signed_gradient,
        )


class GradientScale(NamedTuple):
    """Scale factors, both powers of two, that quantize gradients and hessians to integers.

    They are chosen so that neither a single sample nor the sum over all samples overflows.
    """

    gradient: float
    hessian: float
    hessian_bits: int  # 0 if gradients and hessians are not packed
    # The smallest sum of hessians that can be distinguished from quantization noise.
    min_hessian: float

    @classmethod
    def unpacked(cls, stats: GradientStats) -> Self:
        """Return the finest scale at which the sums over all samples fit in 64 bits."""
        gradient = _compute_power_of_two(stats.total_gradient / 2.0**61)
        hessian = _compute_power_of_two(stats.total_hessian / 2.0**61)
        return cls(gradient, hessian, 0, _MIN_QUANTIZATION_STEPS / hessian)

    def resolves(self, gradient: float, hessian: float) -> bool:
        """Whether this gradient and hessian keep enough precision. Zeros always do."""
        is_exact = self.hessian_bits < _HESSIAN_BITS
        steps = gradient * self.gradient, 0.0 if is_exact else hessian * self.hessian
        return not any(0.0 < each < _MIN_TYPICAL_STEPS for each in steps)

    @classmethod
    def choose(cls, stats: GradientStats, dtype: np.dtype[Any]) -> Self:
        """Choose the scale for one tree from the statistics that `store_gradients` collects.

        ``dtype`` is the integer type of the histograms.
        """
        largest = stats.max_hessian
        total = stats.total_hessian
        sum_bits = np.iinfo(dtype).bits - 1
        is_whole = stats.max_hessian_fraction == 0.0
        is_exact = is_whole and largest < 2**_HESSIAN_BITS and total < 2**sum_bits
        choices = list[Self]()
        bits = range(_HESSIAN_BITS, _MAX_HESSIAN_BITS + 1)
        for n_bits in [max(int(largest).bit_length(), 1)] if is_exact else bits:
            units = largest / (2.0**n_bits - 1.0), total / 2.0 ** (sum_bits - 1)
            hessian = 1.0 if is_exact else _compute_power_of_two(*units)
            gradient = _scale_gradients(n_bits, sum_bits, stats.max_gradient, stats.total_gradient)
            # Integer hessians are represented exactly, so any positive sum of them is meaningful.
            min_hessian = (0.5 if is_exact else _MIN_QUANTIZATION_STEPS) / hessian
            choices.append(cls(gradient, hessian, n_bits, min_hessian))
        return max(
            choices,
            key=lambda scale: min(scale.gradient * stats.total_gradient, scale.hessian * total),
        )


GRADIENT_SCALE = record_dtype(GradientScale)


def _scale_gradients(hessian_bits: int, sum_bits: int, largest: float, total: float) -> float:
    """Return the scale factor for gradients, given their largest and their total absolute value.

    A packed integer holds a gradient, a hessian and a count, and the gradient gets the bits that
    the other two leave free. One packed sample must fit in 32 bits, and the packed sum of
    `_FLUSH_SAMPLES` samples in 64 bits. That sum fits if either ``largest`` or ``total`` is small
    enough after scaling. The bound based on ``total`` lets a few samples have very large gradients.
    Finally, the sum over all samples must fit in the ``sum_bits`` bits of a histogram.
    """
    row_bits = 30 - hessian_bits
    packed_bits = 62 - 2 * _COUNT_BITS - hessian_bits
    small_rows = largest / (2.0 ** (packed_bits - _COUNT_BITS) - 1.0)
    small_sum = total / (2.0**packed_bits - 2.0**_COUNT_BITS)
    units = largest / (2.0**row_bits - 1.0), total / 2.0 ** (sum_bits - 1)
    return _compute_power_of_two(*units, min(small_rows, small_sum))


def _compute_power_of_two(*units: float) -> float:
    """Return the largest power of two, ``s``, such that ``s * unit < 1`` for all ``units``."""
    return 2.0 ** -math.frexp(max(units))[1]


@lazy_jit(writable(2, types.int32), types.int64, types.uint64, read_only(1, GRADIENT_SCALE))
def quantize_gradients(
    memory: NDArray[np.int32], first: int, seed: int, scales: NDArray[Any]
) -> None:
    """Quantize each sample's gradient and hessian, and pack both into one int32.

    On entry, each row of ``memory`` (trees, 2 n) holds interleaved float32 gradients and hessians.
    The packed integers overwrite its first half. Rounding is stochastic, which keeps the sums
    unbiased. The random numbers depend only on ``seed``, on the tree, and on each sample's index in
    the whole dataset. ``first`` is that index for the first sample.
    """
    for t in range(len(memory)):
        packed = memory[t]
        derivatives = memory[t].view(np.float32)
        to_gradient = scales[t].gradient
        to_hessian = scales[t].hessian
        shift = scales[t].hessian_bits + 1
        start = mix_bits(seed + np.uint64(t)) + np.uint64(first)
        for i in range(len(packed) // 2):
            draw = mix_bits(start + np.uint64(i))  # Its halves serve as independent random numbers.
            up = np.int64(draw >> np.uint64(32))
            down = np.int64(draw & np.uint64(0xFFFFFFFF))
            high = np.floor(np.float64(derivatives[2 * i]) * to_gradient + up * _DRAW)
            low = np.floor(np.float64(derivatives[2 * i + 1]) * to_hessian + down * _DRAW)
            packed[i] = (np.int64(high) << shift) + np.int64(low)


def _histogram_arguments(dtype: np.dtype[Any]) -> tuple[Any, ...]:
    blocks = read_only(1, BLOCK_ADDRESSES)
    scales = read_only(1, GRADIENT_SCALE)
    indices = read_only(1, np.int64)
    return blocks, types.int64, indices, scales, read_only(2, np.int64), writable(3, dtype)


@lazy_jit_by_dtype("histograms", _histogram_arguments)
def build_packed_histograms(
    blocks: NDArray[Any],
    n_narrow: int,
    offsets: NDArray[np.int64],
    scales: NDArray[Any],
    nodes: NDArray[np.int64],
    histograms: Integers,
) -> None:
    """Build the histograms of gradients, hessians and sample counts for dense, packed blocks.

    - ``blocks``: the `BlockAddresses` of each block. Only in-bag samples are counted.
    - ``offsets``: the index of each feature's first bin, followed by the total number of bins.
    - ``scales``: the `GradientScale` of each tree.
    - ``nodes``: the index of each node and the number of its tree, shape (m, 2).
    - ``histograms``: the output, shape (m, 3, bins), which is overwritten.
    """
    n_columns = len(offsets) - 1
    width = 2 * n_columns - n_narrow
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
        node = nodes[s, 0]
        tree = nodes[s, 1]
        histograms[s], n_added, hessian_bits = 0, 0, scales[tree].hessian_bits
        for block in blocks:
            flat = carray(as_pointer(block.row_bins), UNBOUNDED, np.uint8)
            packed = carray(as_pointer(block.contributions), UNBOUNDED, np.int32)
            packed = packed[2 * tree * block.n_samples :]
            sample_indices = carray(as_pointer(block.sample_indices), UNBOUNDED, np.int32)
            spans = carray(as_pointer(block.spans), (node + 1, 2, 2), np.int64)
            first = spans[node, IN_BAG, 0]
            stop = spans[node, IN_BAG, 1]
            while first < stop:
                if n_added == _FLUSH_SAMPLES:
                    _unpack(scratch, starts, offsets, hessian_bits, histograms[s])
                    n_added = 0
                last = min(first + _FLUSH_SAMPLES - n_added, stop)
                rows = sample_indices[first:last]
                layout = (width, n_narrow, n_unrolled)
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
    last = len(rows) - 1
    width, n_narrow, n_unrolled = layout
    for k in range(min(len(rows), _PREFETCH_DISTANCE)):
        _prefetch_sample(flat, width, packed, rows[k])
    for k in range(len(rows)):
        _prefetch_sample(flat, width, packed, rows[np.uint64(min(k + _PREFETCH_DISTANCE, last))])
        i = np.uint64(rows[k])
        value = _widen(packed[i], hessian_bits)
        row = i * np.uint64(width)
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
    value = np.int64(packed)
    bits = hessian_bits + 1
    hessian = value & ((1 << bits) - 1)
    return ((value >> bits) << (bits + 2 * _COUNT_BITS)) + (hessian << _COUNT_BITS) + 1


@inlined
def _unpack(
    scratch: NDArray[np.int64],
    starts: NDArray[np.int64],
    offsets: NDArray[np.int64],
    hessian_bits: int,
    histogram: Integers,
) -> None:
    """Flush the packed sums in ``scratch`` to a node's histogram (3, bins), and zero them."""
    shift = hessian_bits + 1 + 2 * _COUNT_BITS
    mask = (1 << (hessian_bits + 1 + _COUNT_BITS)) - 1
    sum_gradients = histogram[GRADIENTS]
    sum_hessians = histogram[HESSIANS]
    counts = histogram[COUNTS]
    for c in range(len(starts) - 1):
        start = np.uint64(starts[c])
        offset = np.uint64(offsets[c])
        for b in range(np.uint64(offsets[c + 1]) - offset):
            value = scratch[start + b]
            scratch[start + b] = 0
            sum_gradients[offset + b] += value >> shift
            sum_hessians[offset + b] += (value >> _COUNT_BITS) & mask
            counts[offset + b] += value & _FLUSH_SAMPLES


@lazy_jit_by_dtype(
    "histograms", lambda dtype: (read_only(1, np.int64), *_histogram_arguments(dtype))
)
def build_histograms(
    zero_bins: NDArray[np.int64],
    blocks: NDArray[Any],
    n_narrow: int,
    offsets: NDArray[np.int64],
    scales: NDArray[Any],
    nodes: NDArray[np.int64],
    histograms: Integers,
) -> None:
    """Like `build_packed_histograms`, but slower, and also for sparse or unpacked blocks.

    A sparse block adds only its stored values. What is then missing from a feature's bins belongs
    to its entry in ``zero_bins``.
    """
    n_columns = len(offsets) - 1
    width = 2 * n_columns - n_narrow
    for s in range(len(nodes)):
        node = nodes[s, 0]
        tree = nodes[s, 1]
        histograms[s], scale, total_g, total_h, total_n = 0, scales[tree], 0, 0, 0
        gradients = histograms[s, GRADIENTS]
        hessians = histograms[s, HESSIANS]
        counts = histograms[s, COUNTS]
        shift = scale.hessian_bits + 1
        for block in blocks:
            address = block.contributions + 8 * tree * block.n_samples
            packed = carray(as_pointer(address), UNBOUNDED, np.int32)
            floats = carray(as_pointer(address), UNBOUNDED, np.float32)
            dense = carray(as_pointer(block.row_bins), UNBOUNDED, np.uint8)
            stored = carray(as_pointer(block.row_bins), UNBOUNDED, np.uint32)
            row_starts = carray(as_pointer(block.row_starts), UNBOUNDED, np.uint64)
            sample_indices = carray(as_pointer(block.sample_indices), UNBOUNDED, np.int32)
            spans = carray(as_pointer(block.spans), (node + 1, 2, 2), np.int64)
            for k in range(spans[node, IN_BAG, 0], spans[node, IN_BAG, 1]):
                i = np.int64(sample_indices[k])
                if scale.hessian_bits:
                    g = np.int64(packed[i]) >> shift
                    h = np.int64(packed[i]) & ((1 << shift) - 1)
                else:
                    g = np.int64(np.float64(floats[2 * i]) * scale.gradient)
                    h = np.int64(np.float64(floats[2 * i + 1]) * scale.hessian)
                total_g = total_g + g
                total_h = total_h + h
                total_n = total_n + 1
                if block.row_starts:
                    for j in range(row_starts[i], row_starts[i + 1]):
                        gradients[stored[j]] += g
                        hessians[stored[j]] += h
                        counts[stored[j]] += 1
                    continue
                at = np.uint64(i * width)
                for c in range(n_columns):
                    b = np.uint64(offsets[c]) + np.uint64(dense[at])
                    if c >= n_narrow:
                        at += _ONE
                        b += _BINS * np.uint64(dense[at])
                    gradients[b] += g
                    hessians[b] += h
                    counts[b] += 1
                    at += _ONE
        for c in range(n_columns):
            g = total_g
            h = total_h
            n = total_n
            for j in range(np.uint64(offsets[c]), np.uint64(offsets[c + 1])):
                g = g - gradients[j]
                h = h - hessians[j]
                n = n - counts[j]
            gradients[offsets[c] + zero_bins[c]] += g
            hessians[offsets[c] + zero_bins[c]] += h
            counts[offsets[c] + zero_bins[c]] += n
