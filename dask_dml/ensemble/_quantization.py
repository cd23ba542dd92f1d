"""How finely the gradients of boosting are rounded to integers.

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
from typing import Any, NamedTuple, Self, get_type_hints

import numpy as np
from numpy.typing import NDArray

from dask_dml import _kernels

# A sample's hessian is quantized to between `_HESSIAN_BITS` and `MAX_HESSIAN_BITS` bits. Fewer may
# be used if all hessians are integers. One extra bit is reserved, because stochastic rounding may
# round up.
_HESSIAN_BITS = 11
# Above this many samples, 32-bit sums would leave less than 8 quantization steps per sample, and
# from 2**31 samples on, the counts would overflow.
_MAX_SAMPLES_FOR_INT32 = 2**27
_MIN_QUANTIZATION_STEPS = 16
# Gradients are packed only if those of a typical sample are at least this many quantization steps.
_MIN_TYPICAL_STEPS = 8

Integers = NDArray[np.signedinteger[Any]]  # see `choose_histogram_dtype`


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
    has_fractional_hessian: Any  # 0 if all hessians are integers, and otherwise 1
    signed_gradient: Any  # sum of the gradients with their signs

    def merge(self, other: Self) -> GradientStats:
        """Return the statistics of two sets of samples together."""
        return GradientStats(
            max_gradient=np.maximum(self.max_gradient, other.max_gradient),
            max_hessian=np.maximum(self.max_hessian, other.max_hessian),
            total_gradient=self.total_gradient + other.total_gradient,
            total_hessian=self.total_hessian + other.total_hessian,
            has_fractional_hessian=np.maximum(self.has_fractional_hessian, other.has_fractional_hessian),
            signed_gradient=self.signed_gradient + other.signed_gradient,
        )

    def coarsen(self) -> Self:
        """Keep only what `GradientScale` needs of the maxima, each of which is one row's value."""
        max_gradient, max_hessian = _keep_leading_ones(
            np.array([self.max_gradient, self.max_hessian])
        )
        return self._replace(max_gradient=max_gradient, max_hessian=max_hessian)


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
        """Choose the scale for one tree from the statistics that a `GradientStore` collects.

        ``dtype`` is the integer type of the histograms.
        """
        sum_bits = np.iinfo(dtype).bits - 1
        are_hessians_small_integers = (
            not stats.has_fractional_hessian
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
        for n_bits in range(_HESSIAN_BITS, _kernels.MAX_HESSIAN_BITS + 1):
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


GRADIENT_SCALE = np.dtype(list(get_type_hints(GradientScale).items()), align=True)


def _scale_gradients(hessian_bits: int, sum_bits: int, largest: float, total: float) -> float:
    """Return the scale factor for gradients, given their largest and their total absolute value.

    A packed integer holds a gradient, a hessian and a count, and the gradient gets the bits that
    the other two leave free. One packed sample must fit in 32 bits, and the packed sum of
    `FLUSH_SAMPLES` samples in 64 bits. That sum fits if either ``largest`` or ``total`` is small
    enough after scaling. The bound based on ``total`` lets a few samples have very large gradients.
    Finally, the sum over all samples must fit in the ``sum_bits`` bits of a histogram.
    """
    # The gradient's sign takes one bit, and the hessian has a spare one. In a packed sum, the count
    # takes `COUNT_BITS`, and the hessians need as many more.
    sample_bits = 30 - hessian_bits
    packed_bits = 62 - 2 * _kernels.COUNT_BITS - hessian_bits
    # The limits leave room for stochastic rounding, which may add 1 to each sample.
    unit_for_sample = largest / (2.0**sample_bits - 1.0)
    unit_for_packed_sum = min(
        largest / (2.0 ** (packed_bits - _kernels.COUNT_BITS) - 1.0),
        total / (2.0**packed_bits - 2.0**_kernels.COUNT_BITS),
    )
    unit_for_histogram = total / 2.0 ** (sum_bits - 1)
    return _compute_power_of_two(unit_for_sample, unit_for_histogram, unit_for_packed_sum)


def _compute_power_of_two(*units: float) -> float:
    """Return the largest power of two, ``s``, such that ``s * unit < 1`` for all ``units``."""
    _, exponent = math.frexp(max(units))
    return 2.0**-exponent
