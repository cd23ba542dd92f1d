// How finely gradients are rounded to integers; see ensemble/_quantization.py.
#pragma once

#include "trees/gradients.h"

namespace dml {

// See `ScaleRule` in ensemble/_quantization.py.
struct ScaleRule {
    Index sum_bits;
    double min_hessian_leaf;
    bool has_relative_hessian;
    FIELDS(sum_bits, min_hessian_leaf, has_relative_hessian)
};

// Write the scale of each tree, given the fields of finite `BoostingSums`.
//
// Normally, a sample's gradient and hessian are packed into one int32. If that would round typical
// samples too coarsely, they stay apart, and their histograms need 64 bits.
void choose_scales(
    View<const double, 2> gradient_stats,
    View<const int64_t, 2> magnitudes,
    double training_weight,
    ScaleRule rule,
    View<GradientScale> scales
);

}  // namespace dml
