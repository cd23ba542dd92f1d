"""Vectorizable versions of exp, log and related functions that round identically on every CPU."""

from __future__ import annotations

from typing import Any

from dask_dml._numerics.matrix.kernels.arrays import from_bits, to_bits
from dask_dml._numerics.matrix.kernels.jit import (
    inlined,
)

_LOG2_E = 1.4426950408889634
# log(2) is split into a high and a low part. The product of the high part with an integer of up to
# 11 bits is exact.
_LN2_HIGH = 6.93147180369123816490e-01
_LN2_LOW = 1.90821492927058770002e-10
# Adding this constant to a number below 2**51 rounds it to an integer, which can then be read from
# the low bits of the sum.
_ROUNDER = 6755399441055744.0
_BITS_OF_ROUNDER = 0x4338000000000000
_BITS_OF_ONE = 0x3FF0000000000000
_BITS_OF_SQRT_HALF = 0x3FE6A09E667F3BCD
_MANTISSA_BITS = 52
_MIN_NORMAL = 2.2250738585072014e-308
# Multiplying by 2 to this power turns every subnormal number into a normal one.
_SUBNORMAL_EXPONENT = 54.0
_SUBNORMAL_SCALE = 2.0**_SUBNORMAL_EXPONENT


# `clip` and `positive` order their comparisons so that NaN is propagated.


@inlined
def clip(x: float, lower: float, upper: float) -> float:
    x = lower if x < lower else x
    return upper if x > upper else x


@inlined
def positive(x: float) -> float:
    return 0.0 if x < 0.0 else x


@inlined
def exp(x: float) -> Any:
    """Compute exp(x) to about one unit in the last place, with x clipped to [-708, 709].

    We write ``x = k log(2) + r`` with an integer k and a small r, so ``exp(x) = 2**k exp(r)``.
    """
    x = clip(x, -708.0, 709.0)
    # Adding `_ROUNDER` leaves k in the low bits, from where it is moved into the exponent.
    shifted = x * _LOG2_E + _ROUNDER
    two_to_the_k = from_bits((to_bits(shifted) << _MANTISSA_BITS) + _BITS_OF_ONE)
    k = shifted - _ROUNDER
    # log(2) is split into a high and a low part, for extra precision.
    r = (x - k * _LN2_HIGH) - k * _LN2_LOW
    # The Taylor series is split into independent parts that the CPU can evaluate in parallel.
    r2 = r * r
    r4 = r2 * r2
    a = (0.5 + r * (1.0 / 6.0)) + r2 * (1.0 / 24.0 + r * (1.0 / 120.0))
    b = (1.0 / 720.0 + r * (1.0 / 5040.0)) + r2 * (1.0 / 40320.0 + r * (1.0 / 362880.0))
    c = (1.0 / 3628800.0 + r * (1.0 / 39916800.0)) + r2 * (
        1.0 / 479001600.0 + r * (1.0 / 6227020800.0)
    )
    return (1.0 + (r + r2 * ((a + r4 * b) + (r4 * r4) * c))) * two_to_the_k


@inlined
def twice_artanh(s: float) -> float:
    """Compute ``log((1 + s) / (1 - s))`` for s up to 1/3.

    This sums the series ``2 (s + s**3 / 3 + s**5 / 5 + ...)`` in independent parts, like `exp`.
    """
    u = s * s
    u2 = u * u
    u4 = u2 * u2
    u8 = u4 * u4
    a = (1.0 + u * (1.0 / 3.0)) + u2 * (1.0 / 5.0 + u * (1.0 / 7.0))
    b = (1.0 / 9.0 + u * (1.0 / 11.0)) + u2 * (1.0 / 13.0 + u * (1.0 / 15.0))
    c = (1.0 / 17.0 + u * (1.0 / 19.0)) + u2 * (1.0 / 21.0 + u * (1.0 / 23.0))
    d = (1.0 / 25.0 + u * (1.0 / 27.0)) + u2 * (1.0 / 29.0 + u * (1.0 / 31.0))
    return 2.0 * s * ((a + u4 * b) + u8 * ((c + u4 * d) + u8 * (1.0 / 33.0)))


@inlined
def log(x: float) -> Any:
    """Compute the logarithm of a positive number to about one unit in the last place.

    We write ``x = 2**k m`` with m between sqrt(1/2) and sqrt(2), so ``log(x) = k log(2) + log(m)``.
    """
    is_subnormal = x < _MIN_NORMAL
    bits = to_bits(x * _SUBNORMAL_SCALE if is_subnormal else x)
    # Subtracting the bits of sqrt(1/2) leaves k in the exponent field. Removing k from x gives m.
    exponent = (bits - _BITS_OF_SQRT_HALF) >> _MANTISSA_BITS
    m = from_bits(bits - (exponent << _MANTISSA_BITS))
    # This is ``float(exponent)``, for which most CPUs have no SIMD instruction.
    k = from_bits(exponent + _BITS_OF_ROUNDER) - _ROUNDER
    k = k - _SUBNORMAL_EXPONENT if is_subnormal else k
    log_m = twice_artanh((m - 1.0) / (m + 1.0))
    return k * _LN2_HIGH + (log_m + k * _LN2_LOW)


@inlined
def log1p(x: float) -> Any:
    """Compute ``log(1 + x)`` for x >= 0, without losing precision when x is small."""
    sum_ = 1.0 + x
    rounding_error = x - (sum_ - 1.0)
    return log(sum_) + rounding_error / sum_
