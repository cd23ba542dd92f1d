// A quick test that rules out most numeric features before their exact gains are computed.
//
// A split's *score* is g^2 / (h + l2) summed over both children, in the integer units of a
// histogram. The test may let a feature pass in vain, but never stops one that reaches the score,
// so the trees are the same without it.
#pragma once

#include <algorithm>

#include "trees/histograms.h"

#ifdef __AVX2__
#include <immintrin.h>
#endif

namespace dml {

struct GainScreen {
    IntegerSums<int64_t> total;  // of the node
    double l2;
    double min_samples_leaf;

    // Whether a threshold may have a score above `min_score`.
    template <class Int>
    bool may_exceed(double, Bins<Int>, bool) const {
        return true;
    }

#ifdef __AVX2__
    [[gnu::noinline]] bool may_exceed(
        double min_score, const Bins<int32_t> bins, bool is_missing_left
    ) const {
        // Within these limits, no product overflows a float32.
        constexpr double max_l2 = 0x1p31;
        constexpr double max_score = 0x1p62;
        constexpr double rounding_margin = 1e-5;
        if (!(l2 < max_l2 && min_score > 0.0 && min_samples_leaf >= 0.0)) {
            return true;
        }
        const float score = std::min(min_score, max_score) * (1.0 - rounding_margin);
        const int32_t min_count = std::min<double>(min_samples_leaf, INT32_MAX);

        // The sums begin with the bin of missing values, which cancels if those go right.
        const IntegerSums<int32_t> skipped = is_missing_left ? IntegerSums<int32_t>() : bins[0];
        RunningSums gradients{-splat(skipped.gradients)};
        RunningSums hessians{-splat(skipped.hessians)};
        RunningSums counts{-splat(skipped.count)};
        Integers passes = {};
        for (Index b = 0; b < bins.size(); b += N_LANES) {
            const Unsigned g = gradients.advance(bins.gradients, b);
            const Unsigned h = hessians.advance(bins.hessians, b);
            const Unsigned n = counts.advance(bins.counts, b);
            const Floats g_left = to_floats(g);
            const Floats g_right = to_floats(splat(total.gradients) - g);
            const Floats h_left = to_floats(h) + float(l2);
            const Floats h_right = to_floats(splat(total.hessians) - h) + float(l2);
            // Both sides are multiplied by the denominators, since division is slow.
            const Floats scaled = g_left * g_left * h_right + g_right * g_right * h_left;
            const Integers has_samples =
                (Integers(n) >= min_count) & (Integers(splat(total.count) - n) >= min_count);
            passes |= has_samples & (scaled >= score * h_left * h_right);
        }
        return _mm256_movemask_epi8(__m256i(passes)) != 0;
    }

  private:
    static constexpr Index N_LANES = 8;
    using Integers = int32_t __attribute__((vector_size(32)));
    using Unsigned = uint32_t __attribute__((vector_size(32)));  // whose sums may wrap around
    using Floats = float __attribute__((vector_size(32)));

    static ALWAYS_INLINE Unsigned splat(uint32_t value) { return Unsigned{} + value; }

    static ALWAYS_INLINE Floats to_floats(Unsigned sums) {
        return _mm256_cvtepi32_ps(__m256i(sums));
    }

    // Items beyond the end count as 0.
    static ALWAYS_INLINE __m256i load(View<int32_t> items, Index at) {
        if (at + N_LANES <= items.size()) {
            return _mm256_loadu_si256(reinterpret_cast<const __m256i*>(&items[at]));
        }
        const Integers lanes = {0, 1, 2, 3, 4, 5, 6, 7};
        const Integers is_inside = lanes < static_cast<int32_t>(items.size() - at);
        return _mm256_maskload_epi32(&items[at], __m256i(is_inside));
    }

    struct RunningSums {
        Unsigned so_far;  // in all lanes

        // Return the sums up to each of the next items.
        ALWAYS_INLINE Unsigned advance(View<int32_t> items, Index at) {
            __m256i sums = load(items, at);
            // Add up within each half of the register, and then add the lower half to the upper.
            sums = _mm256_add_epi32(sums, _mm256_slli_si256(sums, 4));
            sums = _mm256_add_epi32(sums, _mm256_slli_si256(sums, 8));
            const __m256i halves = _mm256_shuffle_epi32(sums, 0xFF);
            const __m256i swapped = _mm256_permute2x128_si256(halves, halves, 0x01);
            const __m256i lower_half = _mm256_blend_epi32(_mm256_setzero_si256(), swapped, 0xF0);
            const Unsigned running = so_far + Unsigned(sums) + Unsigned(lower_half);
            so_far += Unsigned(halves) + Unsigned(swapped);
            return running;
        }
    };
#endif
};

}  // namespace dml
