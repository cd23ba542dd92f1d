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
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import array_at, empty, view, zeros
from dask_dml._numerics.matrix.kernels.jit import (
    INTEGERS,
    inlined,
    lazy_jit,
    lazy_jit_variants,
    read_only,
    record_dtype,
    writable,
)
from dask_dml._numerics.matrix.kernels.simd import prefetch
from dask_dml.ensemble._kernels.nodes import mix_bits
from dask_dml.ensemble._kernels.partition import BLOCK_ADDRESSES, IN_BAG, UNBOUNDED

_FLUSH_SAMPLES = 8191
_COUNT_BITS = 13
_COUNT_MASK = (1 << _COUNT_BITS) - 1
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
_TO_UNIFORM = 2.0**-32  # converts 32 random bits to a uniform number in [0, 1)
# The histogram loop prefetches the data of the sample that it will reach this many steps later.
_PREFETCH_DISTANCE = 48
# Unsigned indices avoid numba's wraparound check for negative indices.
_ONE = np.uint64(1)
_TWO = np.uint64(2)
_THREE = np.uint64(3)
_BINS = np.uint64(256)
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

    def merge(self, other: Self) -> GradientStats:
        """Return the statistics of two sets of samples together."""
        return GradientStats(
            max_gradient=np.maximum(self.max_gradient, other.max_gradient),
            max_hessian=np.maximum(self.max_hessian, other.max_hessian),
            total_gradient=self.total_gradient + other.total_gradient,
            total_hessian=self.total_hessian + other.total_hessian,
            max_hessian_fraction=np.maximum(self.max_hessian_fraction, other.max_hessian_fraction),
            signed_gradient=self.signed_gradient + other.signed_gradient,
        )

    def coarsen(self) -> Self:
        """Keep only what `GradientScale` needs of the maxima, each of which is one row's value."""
        return self._replace(
            max_gradient=_keep_leading_ones(self.max_gradient),
            max_hessian=_keep_leading_ones(self.max_hessian),
            max_hessian_fraction=np.ceil(self.max_hessian_fraction),
        )


def _keep_leading_ones(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Round down to the leading run of binary ones, as from 110101 to 110000.

    The limits of all scales have that form, so each value stays on its side of them.
    """
    fractions, exponents = np.frexp(values)
    with np.errstate(invalid="ignore"):  # An overflow becomes NaN.
        gaps = 2.0 ** np.ceil(np.log2(1.0 - fractions))
    return np.asarray(np.ldexp(1.0 - gaps, exponents))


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
        """Return the finest scale at which the sums over all samples fit in 64 bits.

        ``hessian_bits=0`` tells the kernels that gradient and hessian do not share an integer.
        """
        gradient_scale = _compute_power_of_two(stats.total_gradient / 2.0**61)
        hessian_scale = _compute_power_of_two(stats.total_hessian / 2.0**61)
        return cls(
            gradient_scale,
            hessian_scale,
            hessian_bits=0,
            min_hessian=_MIN_QUANTIZATION_STEPS / hessian_scale,
        )

    def resolves(self, typical_gradient: float, typical_hessian: float) -> bool:
        """Whether this scale is fine enough for a gradient and a hessian of these sizes.

        Each must come to at least `_MIN_TYPICAL_STEPS` integer steps, unless it is represented
        exactly. That is the case for zeros, and for hessians that are all small integers.
        """
        if 0.0 < typical_gradient * self.gradient < _MIN_TYPICAL_STEPS:
            return False
        # `choose` gives so few bits only to integer hessians.
        has_exact_hessians = self.hessian_bits < _HESSIAN_BITS
        is_hessian_coarse = 0.0 < typical_hessian * self.hessian < _MIN_TYPICAL_STEPS
        return has_exact_hessians or not is_hessian_coarse

    @classmethod
    def choose(cls, stats: GradientStats, dtype: np.dtype[Any]) -> Self:
        """Choose the scale for one tree from the statistics that `store_gradients` collects.

        ``dtype`` is the integer type of the histograms.
        """
        sum_bits = np.iinfo(dtype).bits - 1
        are_hessians_small_integers = (
            stats.max_hessian_fraction == 0.0
            and stats.max_hessian < 2**_HESSIAN_BITS
            and stats.total_hessian < 2**sum_bits
        )
        if are_hessians_small_integers:
            n_bits = max(int(stats.max_hessian).bit_length(), 1)
            gradient_scale = _scale_gradients(
                n_bits, sum_bits, stats.max_gradient, stats.total_gradient
            )
            # Integer hessians are represented exactly, so any positive sum of them is meaningful.
            return cls(gradient_scale, hessian=1.0, hessian_bits=n_bits, min_hessian=0.5)

        # A sample's gradient and hessian share one int32. Try each way of dividing its bits, and
        # take the one that is best for the coarser of the two.
        choices = []
        for n_bits in range(_HESSIAN_BITS, _MAX_HESSIAN_BITS + 1):
            # The largest hessian must fit into `n_bits`, and the total into a histogram's bin.
            unit_for_sample = stats.max_hessian / (2.0**n_bits - 1.0)
            unit_for_histogram = stats.total_hessian / 2.0 ** (sum_bits - 1)
            hessian_scale = _compute_power_of_two(unit_for_sample, unit_for_histogram)
            gradient_scale = _scale_gradients(
                n_bits, sum_bits, stats.max_gradient, stats.total_gradient
            )
            choices.append(
                cls(gradient_scale, hessian_scale, n_bits, _MIN_QUANTIZATION_STEPS / hessian_scale)
            )

        def count_steps(scale: GradientScale) -> float:
            gradient_steps = scale.gradient * stats.total_gradient
            hessian_steps = scale.hessian * stats.total_hessian
            return float(min(gradient_steps, hessian_steps))

        return max(choices, key=count_steps)


GRADIENT_SCALE = record_dtype(GradientScale)


def _scale_gradients(hessian_bits: int, sum_bits: int, largest: float, total: float) -> float:
    """Return the scale factor for gradients, given their largest and their total absolute value.

    A packed integer holds a gradient, a hessian and a count, and the gradient gets the bits that
    the other two leave free. One packed sample must fit in 32 bits, and the packed sum of
    `_FLUSH_SAMPLES` samples in 64 bits. That sum fits if either ``largest`` or ``total`` is small
    enough after scaling. The bound based on ``total`` lets a few samples have very large gradients.
    Finally, the sum over all samples must fit in the ``sum_bits`` bits of a histogram.
    """
    # The gradient's sign takes one bit, and the hessian has a spare one. In a packed sum, the count
    # takes `_COUNT_BITS`, and the hessians need as many more.
    sample_bits = 30 - hessian_bits
    packed_bits = 62 - 2 * _COUNT_BITS - hessian_bits
    # The limits leave room for stochastic rounding, which may add 1 to each sample.
    unit_for_sample = largest / (2.0**sample_bits - 1.0)
    unit_for_packed_sum = min(
        largest / (2.0 ** (packed_bits - _COUNT_BITS) - 1.0),
        total / (2.0**packed_bits - 2.0**_COUNT_BITS),
    )
    unit_for_histogram = total / 2.0 ** (sum_bits - 1)
    return _compute_power_of_two(unit_for_sample, unit_for_histogram, unit_for_packed_sum)


def _compute_power_of_two(*units: float) -> float:
    """Return the largest power of two, ``s``, such that ``s * unit < 1`` for all ``units``."""
    _, exponent = math.frexp(max(units))
    return 2.0**-exponent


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
        derivatives = view(packed, len(packed), np.float32)
        gradient_scale = scales[t].gradient
        hessian_scale = scales[t].hessian
        shift = scales[t].hessian_bits + 1
        first_seed = mix_bits(seed + np.uint64(t)) + np.uint64(first)
        for i in range(len(packed) // 2):
            # The two halves of the hash serve as independent random numbers.
            draw = mix_bits(first_seed + np.uint64(i))
            gradient_noise = np.int64(draw >> np.uint64(32)) * _TO_UNIFORM
            hessian_noise = np.int64(draw & np.uint64(0xFFFFFFFF)) * _TO_UNIFORM
            gradient = np.floor(np.float64(derivatives[2 * i]) * gradient_scale + gradient_noise)
            hessian = np.floor(np.float64(derivatives[2 * i + 1]) * hessian_scale + hessian_noise)
            packed[i] = (np.int64(gradient) << shift) + np.int64(hessian)


def _histogram_arguments(dtype: np.dtype[Any]) -> tuple[Any, ...]:
    """Return the numba types of the arguments of `build_packed_histograms`."""
    blocks = read_only(1, BLOCK_ADDRESSES)
    scales = read_only(1, GRADIENT_SCALE)
    offsets = read_only(1, np.int64)
    return blocks, types.int64, offsets, scales, read_only(2, np.int64), writable(3, dtype)


@lazy_jit_variants(_histogram_arguments, INTEGERS)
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
    - ``n_narrow``: how many features take one byte. They come first, and the others take two.
    - ``offsets``: the index of each feature's first bin, followed by the total number of bins.
    - ``scales``: the `GradientScale` of each tree.
    - ``nodes``: the index of each node and the number of its tree, shape (m, 2).
    - ``histograms``: the output, shape (m, 3, bins), which is overwritten.
    """
    n_columns = len(offsets) - 1
    width = 2 * n_columns - n_narrow  # bytes per sample
    # `scratch` accumulates the packed sums, with one entry per bin. Every one-byte feature gets 256
    # entries, so that its offset is a compile-time constant. The unrolled loop reads a sample four
    # bytes at a time, so it may also read bytes that belong to the two-byte features. It adds those
    # to spare entries of `scratch`, which are never read.
    n_unrolled = min(n_narrow + 3, width, _UNROLLED) // 4 * 4
    scratch_starts = empty(n_columns + 1, np.int64)
    for c in range(n_narrow):
        scratch_starts[c] = 256 * c
    scratch_starts[n_narrow] = 256 * max(n_narrow, n_unrolled)
    for c in range(n_narrow, n_columns):
        scratch_starts[c + 1] = scratch_starts[c] + offsets[c + 1] - offsets[c]
    scratch = zeros(scratch_starts[n_columns], np.int64)
    for s in range(len(nodes)):
        node = nodes[s, 0]
        tree = nodes[s, 1]
        hessian_bits = scales[tree].hessian_bits
        sums = view(histograms[s], 3 * histograms.shape[2], histograms.dtype)
        for b in range(len(sums)):
            sums[b] = 0
        n_unflushed = 0
        for block in blocks:
            row_bins = array_at(block.row_bins, UNBOUNDED, np.uint8)
            packed = array_at(block.contributions, UNBOUNDED, np.int32)
            # Each tree has two slots for each sample. The packed values fill the first half.
            packed = packed[2 * tree * block.n_samples :]
            sample_indices = array_at(block.sample_indices, UNBOUNDED, np.int32)
            spans = array_at(block.spans, (node + 1, 2, 2), np.int64)
            first = spans[node, IN_BAG, 0]
            stop = spans[node, IN_BAG, 1]
            while first < stop:
                # Empty `scratch` into the histogram before its packed fields can overflow.
                if n_unflushed == _FLUSH_SAMPLES:
                    _unpack(scratch, scratch_starts, offsets, hessian_bits, histogram=histograms[s])
                    n_unflushed = 0
                batch_stop = min(first + _FLUSH_SAMPLES - n_unflushed, stop)
                _add_samples(
                    row_bins,
                    width=width,
                    n_narrow=n_narrow,
                    n_unrolled=n_unrolled,
                    packed=packed,
                    hessian_bits=hessian_bits,
                    rows=sample_indices[first:batch_stop],
                    starts=scratch_starts,
                    scratch=scratch,
                )
                n_unflushed += batch_stop - first
                first = batch_stop
        _unpack(scratch, scratch_starts, offsets, hessian_bits, histogram=histograms[s])


@inlined
def _add_samples(
    row_bins: NDArray[np.uint8],
    width: int,
    n_narrow: int,
    n_unrolled: int,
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
    for k in range(min(len(rows), _PREFETCH_DISTANCE)):
        _prefetch_sample(row_bins, width, packed, rows[k])
    for k in range(len(rows)):
        ahead = np.uint64(min(k + _PREFETCH_DISTANCE, last))
        _prefetch_sample(row_bins, width, packed, rows[ahead])
        i = np.uint64(rows[k])
        value = _widen(packed[i], hessian_bits)
        row_start = i * np.uint64(width)

        # The first one-byte features. The constant bound lets the compiler unroll this loop.
        for group in range(0, _UNROLLED, 4):
            if group >= n_unrolled:
                break
            # We load all four bins before writing to `scratch`. Otherwise, the compiler must assume
            # that each write could change the bins that are still to be loaded.
            at = row_start + np.uint64(group)
            bins = row_bins[at], row_bins[at + _ONE], row_bins[at + _TWO], row_bins[at + _THREE]
            for j in range(4):
                scratch[np.uint64(256 * (group + j)) + np.uint64(bins[j])] += value

        # The other one-byte features.
        for c in range(np.uint64(n_unrolled), np.uint64(n_narrow)):
            scratch[c * _BINS + np.uint64(row_bins[row_start + c])] += value

        # The two-byte features.
        low_byte = row_start + np.uint64(n_narrow)
        for c in range(n_narrow, len(starts) - 1):
            b = np.uint64(row_bins[low_byte]) + _BINS * np.uint64(row_bins[low_byte + _ONE])
            scratch[np.uint64(starts[c]) + b] += value
            low_byte += _TWO


@inlined
def _prefetch_sample(
    row_bins: NDArray[np.uint8], width: int, packed: NDArray[np.int32], i: int
) -> None:
    """Start loading sample i into the CPU cache: its gradient, and both ends of its bins."""
    prefetch(packed, i)
    prefetch(row_bins, i * width)
    prefetch(row_bins, i * width + width - 1)


@inlined
def _widen(packed: int, hessian_bits: int) -> np.int64:
    """Expand a sample's 32-bit gradient and hessian to 64 bits, and append a count of 1.

    Each of the three fields gets spare bits, so that many samples can be added without overflow.
    """
    value = np.int64(packed)
    bits = hessian_bits + 1
    hessian = value & ((1 << bits) - 1)
    gradient = value >> bits
    return (gradient << (bits + 2 * _COUNT_BITS)) + (hessian << _COUNT_BITS) + 1


@inlined
def _unpack(
    scratch: NDArray[np.int64],
    starts: NDArray[np.int64],
    offsets: NDArray[np.int64],
    hessian_bits: int,
    histogram: Integers,
) -> None:
    """Flush the packed sums in ``scratch`` to a node's histogram (3, bins), and zero them.

    Feature c begins at ``starts[c]`` in ``scratch``, and at ``offsets[c]`` in the histogram.
    """
    # From its high to its low bits, a packed sum has the gradients, the hessians and the count.
    gradient_shift = hessian_bits + 1 + 2 * _COUNT_BITS
    hessian_mask = (1 << (hessian_bits + 1 + _COUNT_BITS)) - 1
    sum_gradients = histogram[GRADIENTS]
    sum_hessians = histogram[HESSIANS]
    counts = histogram[COUNTS]
    for c in range(len(starts) - 1):
        start = np.uint64(starts[c])
        offset = np.uint64(offsets[c])
        for b in range(np.uint64(offsets[c + 1]) - offset):
            value = scratch[start + b]
            scratch[start + b] = 0
            sum_gradients[offset + b] += value >> gradient_shift
            sum_hessians[offset + b] += (value >> _COUNT_BITS) & hessian_mask
            counts[offset + b] += value & _COUNT_MASK


@lazy_jit_variants(lambda dtype: (read_only(1, np.int64), *_histogram_arguments(dtype)), INTEGERS)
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
        scale = scales[tree]
        histograms[s] = 0
        total_g = 0
        total_h = 0
        total_n = 0
        gradients = histograms[s, GRADIENTS]
        hessians = histograms[s, HESSIANS]
        counts = histograms[s, COUNTS]
        is_packed = scale.hessian_bits != 0
        shift = scale.hessian_bits + 1
        for block in blocks:
            is_sparse = block.row_starts != 0
            # A tree has 8 bytes for each sample, which are either `packed` or `floats`. Likewise,
            # the bins are either `dense_bins` or `sparse_bins`.
            address = block.contributions + 8 * tree * block.n_samples
            packed = array_at(address, UNBOUNDED, np.int32)
            floats = array_at(address, UNBOUNDED, np.float32)
            dense_bins = array_at(block.row_bins, UNBOUNDED, np.uint8)
            sparse_bins = array_at(block.row_bins, UNBOUNDED, np.uint32)
            row_starts = array_at(block.row_starts, UNBOUNDED, np.uint64)
            sample_indices = array_at(block.sample_indices, UNBOUNDED, np.int32)
            spans = array_at(block.spans, (node + 1, 2, 2), np.int64)
            for k in range(spans[node, IN_BAG, 0], spans[node, IN_BAG, 1]):
                i = np.int64(sample_indices[k])
                if is_packed:
                    g = np.int64(packed[i]) >> shift
                    h = np.int64(packed[i]) & ((1 << shift) - 1)
                else:
                    g = np.int64(np.float64(floats[2 * i]) * scale.gradient)
                    h = np.int64(np.float64(floats[2 * i + 1]) * scale.hessian)
                total_g += g
                total_h += h
                total_n += 1
                if is_sparse:
                    for j in range(row_starts[i], row_starts[i + 1]):
                        gradients[sparse_bins[j]] += g
                        hessians[sparse_bins[j]] += h
                        counts[sparse_bins[j]] += 1
                    continue
                byte_index = np.uint64(i * width)
                for c in range(n_columns):
                    b = np.uint64(offsets[c]) + np.uint64(dense_bins[byte_index])
                    if c >= n_narrow:  # The bin has a second byte.
                        byte_index += _ONE
                        b += _BINS * np.uint64(dense_bins[byte_index])
                    gradients[b] += g
                    hessians[b] += h
                    counts[b] += 1
                    byte_index += _ONE

        # The samples that store no value for a feature belong to its zero bin. Dense blocks have no
        # such samples, so for them this adds 0.
        for c in range(n_columns):
            g = total_g
            h = total_h
            n = total_n
            for j in range(np.uint64(offsets[c]), np.uint64(offsets[c + 1])):
                g -= gradients[j]
                h -= hessians[j]
                n -= counts[j]
            zero_bin = offsets[c] + zero_bins[c]
            gradients[zero_bin] += g
            hessians[zero_bin] += h
            counts[zero_bin] += n
