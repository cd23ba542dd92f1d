// The gradients and hessians of boosting, as a block stores them.
//
// A row of a block's contributions first holds interleaved float32 gradients and hessians. Usually
// they are then *packed*: rounded to integers that share an int32, in the first half of the row.
#pragma once

#include "core/binding.h"
#include "core/checks.h"
#include "loss/losses.h"
#include "trees/sampling.h"

namespace dml {

constexpr Index MAX_HESSIAN_BITS = 15;
// The bits of the number of samples in a packed sum; see packed_sums.h.
constexpr Index COUNT_BITS = 13;
// The layout of a float32. The exponent 0 is that of zero.
constexpr Index N_EXPONENTS = 256;
constexpr Index EXPONENT_BIAS = 127;

// The entries of the sums of losses and of weights.
enum Subset : Index { TRAINING, VALIDATION, N_SUBSETS };

// The fields of `GradientStats` in ensemble/_quantization.py.
enum Statistic : Index {
    MAX_GRADIENT,
    MAX_HESSIAN,
    TOTAL_GRADIENT,
    TOTAL_HESSIAN,
    MAX_HESSIAN_FRACTION,
    SIGNED_GRADIENT,
    N_STATISTICS
};

// How one tree's gradients and hessians become integers, so that none of their sums overflows.
struct GradientScale {
    // The factors, which are powers of two.
    double gradient;
    double hessian;
    Index hessian_bits;  // 0 if gradients and hessians are not packed
    double min_hessian;  // the smallest sum of hessians that a leaf may have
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

// See `BoostingSums` in ensemble/_gradients.py.
struct BoostingSums {
    View<double> loss;
    View<double> weight;
    View<double, 2> gradient_stats;
    View<int64_t, 2> magnitudes;
    FIELDS(loss, weight, gradient_stats, magnitudes)

    void check(Index n_trees) const;
    bool are_finite() const;
    void add(const BoostingSums& other) const;
};

// See `GradientStore` in ensemble/_gradients.py.
struct GradientStore {
    uint64_t first;
    View<const double> weight;
    View<const bool> is_validation;
    std::optional<View<const int64_t, 2>> fixed_magnitudes;
    View<bool> is_drawn;
    View<int32_t, 2> contributions;
    BoostingSums sums;
    FIELDS(first, weight, is_validation, fixed_magnitudes, is_drawn, contributions, sums)

    Index n_trees() const { return contributions.shape(0); }

    Index n_samples() const { return is_drawn.size(); }

    void check() const;
};

// See `BlockTargets` in ensemble/_gradients.py.
struct BlockTargets {
    std::optional<View<const int32_t>> classes;
    std::optional<View<const double>> numbers;
    FIELDS(classes, numbers)
};

// A store is filled by these three, in this order.

// Choose the samples that the next trees are trained on, and zero the sums.
void draw_samples(const GradientStore& store, std::optional<Subsample> subsample);

// Evaluate a compiled loss on all samples, and store its derivatives.
void compute_gradients(
    const CompiledLoss& loss,
    View<const double, 2> raw_predictions,
    BlockTargets targets,
    const GradientStore& store
);

// Count the magnitudes, and keep only what a scale needs of the maxima, which single rows have.
void summarize_gradients(const GradientStore& store);

// Quantize each sample's gradient and hessian, and pack both into one int32, if the scales say so.
//
// Rounding is stochastic, which keeps the sums unbiased. The random numbers depend only on `seed`,
// on the tree, and on each sample's index in the whole dataset, which starts at `first`.
void quantize_gradients(
    View<int32_t, 2> contributions, uint64_t first, uint64_t seed, View<const GradientScale> scales
);

}  // namespace dml
