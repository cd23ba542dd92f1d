// The gradients and hessians of boosting, as a block stores them.
//
// A row of a block's contributions first holds interleaved float32 gradients and hessians. Usually
// they are then *packed*: rounded to integers that share an int32, in the first half of the row.
#pragma once

#include "core/binding.h"
#include "core/checks.h"

namespace dml {

constexpr Index MAX_HESSIAN_BITS = 15;

// See `GradientScale` in ensemble/_quantization.py.
struct GradientScale {
    double gradient;
    double hessian;
    Index hessian_bits;
    double min_hessian;
    FIELDS(gradient, hessian, hessian_bits, min_hessian)

    bool is_packed() const { return hessian_bits != 0; }

    // The bits below a packed gradient. One is spare, because stochastic rounding may round up.
    Index hessian_width() const { return hessian_bits + 1; }

    ALWAYS_INLINE int64_t unpack_gradient(int64_t packed) const {
        return packed >> hessian_width();
    }

    ALWAYS_INLINE int64_t unpack_hessian(int64_t packed) const {
        return packed & ((int64_t{1} << hessian_width()) - 1);
    }
};

inline GradientScale get_scale(View<const GradientScale> scales, Index tree) {
    const GradientScale scale = scales[checked_index("trees", tree, scales.size())];
    checked_index("hessian_bits", scale.hessian_bits, MAX_HESSIAN_BITS + 1);
    return scale;
}

}  // namespace dml
