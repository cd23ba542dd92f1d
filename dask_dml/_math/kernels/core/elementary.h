// Vectorizable versions of exp, log and related functions that round identically on every CPU.
//
// They hide those of the C library, whose results differ between systems.
#pragma once

#include <limits>

#include "core/view.h"

namespace dml {

constexpr double INF = std::numeric_limits<double>::infinity();

// log(2) is split into a high and a low part. The product of the high part with an integer of up to
// 11 bits is exact.
constexpr double LN2_HIGH = 6.93147180369123816490e-01;
constexpr double LN2_LOW = 1.90821492927058770002e-10;
// Adding this constant to a number below 2**51 rounds it to an integer, which can then be read from
// the low bits of the sum.
constexpr double ROUNDER = 6755399441055744.0;
constexpr int MANTISSA_BITS = 52;

// `clip` and `positive` order their comparisons so that NaN is propagated.

ALWAYS_INLINE double clip(double x, double lower, double upper) {
    x = x < lower ? lower : x;
    return x > upper ? upper : x;
}

ALWAYS_INLINE double positive(double x) {
    return x < 0.0 ? 0.0 : x;
}

// Compute exp(x) to about one unit in the last place, with x clipped to [-708, 709].
//
// We write x = k log(2) + r with an integer k and a small r, so exp(x) = 2**k exp(r).
ALWAYS_INLINE double exp(double x) {
    constexpr double log2_e = 1.4426950408889634;
    x = clip(x, -708.0, 709.0);
    // Adding `ROUNDER` leaves k in the low bits, from where it is moved into the exponent.
    const double shifted = x * log2_e + ROUNDER;
    const uint64_t exponent_bits = bit_cast<uint64_t>(shifted) << MANTISSA_BITS;
    const double two_to_the_k = bit_cast<double>(exponent_bits + bit_cast<uint64_t>(1.0));
    const double k = shifted - ROUNDER;
    const double r = (x - k * LN2_HIGH) - k * LN2_LOW;
    // The Taylor series is split into independent parts that the CPU can evaluate in parallel.
    const double r2 = r * r;
    const double r4 = r2 * r2;
    const double a = (0.5 + r * (1.0 / 6.0)) + r2 * (1.0 / 24.0 + r * (1.0 / 120.0));
    const double b =
        (1.0 / 720.0 + r * (1.0 / 5040.0)) + r2 * (1.0 / 40320.0 + r * (1.0 / 362880.0));
    const double c = (1.0 / 3628800.0 + r * (1.0 / 39916800.0)) +
                     r2 * (1.0 / 479001600.0 + r * (1.0 / 6227020800.0));
    return (1.0 + (r + r2 * ((a + r4 * b) + (r4 * r4) * c))) * two_to_the_k;
}

// Compute log((1 + s) / (1 - s)) for s up to 1/3.
//
// This sums the series 2 (s + s**3 / 3 + s**5 / 5 + ...) in independent parts, like `exp`.
ALWAYS_INLINE double twice_artanh(double s) {
    const double u = s * s;
    const double u2 = u * u;
    const double u4 = u2 * u2;
    const double u8 = u4 * u4;
    const double a = (1.0 + u * (1.0 / 3.0)) + u2 * (1.0 / 5.0 + u * (1.0 / 7.0));
    const double b = (1.0 / 9.0 + u * (1.0 / 11.0)) + u2 * (1.0 / 13.0 + u * (1.0 / 15.0));
    const double c = (1.0 / 17.0 + u * (1.0 / 19.0)) + u2 * (1.0 / 21.0 + u * (1.0 / 23.0));
    const double d = (1.0 / 25.0 + u * (1.0 / 27.0)) + u2 * (1.0 / 29.0 + u * (1.0 / 31.0));
    return 2.0 * s * ((a + u4 * b) + u8 * ((c + u4 * d) + u8 * (1.0 / 33.0)));
}

// Compute the logarithm of a positive number to about one unit in the last place.
//
// We write x = 2**k m with m between sqrt(1/2) and sqrt(2), so log(x) = k log(2) + log(m).
ALWAYS_INLINE double log(double x) {
    constexpr uint64_t bits_of_sqrt_half = 0x3FE6A09E667F3BCD;
    // Multiplying by 2 to this power turns every subnormal number into a normal one.
    constexpr double subnormal_exponent = 54.0;
    constexpr double subnormal_scale = 0x1p54;
    const bool is_subnormal = x < std::numeric_limits<double>::min();
    const uint64_t bits = bit_cast<uint64_t>(is_subnormal ? x * subnormal_scale : x);
    // Subtracting the bits of sqrt(1/2) leaves k in the exponent field. Removing k from x gives m.
    const uint64_t exponent = static_cast<int64_t>(bits - bits_of_sqrt_half) >> MANTISSA_BITS;
    const double m = bit_cast<double>(bits - (exponent << MANTISSA_BITS));
    // This converts the exponent to a double, for which most CPUs have no SIMD instruction.
    double k = bit_cast<double>(exponent + bit_cast<uint64_t>(ROUNDER)) - ROUNDER;
    k = is_subnormal ? k - subnormal_exponent : k;
    const double log_m = twice_artanh((m - 1.0) / (m + 1.0));
    return k * LN2_HIGH + (log_m + k * LN2_LOW);
}

// Compute log(1 + x) for x >= 0, without losing precision when x is small.
ALWAYS_INLINE double log1p(double x) {
    const double sum = 1.0 + x;
    const double rounding_error = x - (sum - 1.0);
    return log(sum) + rounding_error / sum;
}

}  // namespace dml
