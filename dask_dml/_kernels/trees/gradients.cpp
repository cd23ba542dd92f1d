// Stores and quantizes the gradients, and adds up the losses of a block during boosting.
#include "trees/gradients.h"

#include <algorithm>
#include <cmath>

#include "core/elementary.h"
#include "trees/bits.h"

namespace dml {
namespace {

// The entries of the sums of losses and of weights.
enum Subset : Index { TRAINING, VALIDATION, N_SUBSETS };

// The layout of a float32. The exponent 0 is that of zero.
constexpr Index N_EXPONENTS = 256;
constexpr Index EXPONENT_BIAS = 127;
constexpr int FRACTION_BITS = 23;

// See `Derivatives` in ensemble/_gradients.py.
struct Derivatives {
    View<const double, 2> gradient;
    View<const double, 2> hessian;
    View<const double, 2> coupling;
    FIELDS(gradient, hessian, coupling)
};

// See `GradientStats` in ensemble/_quantization.py. Each array has an entry for each tree.
struct GradientStats {
    View<double> max_gradient;
    View<double> max_hessian;
    View<double> total_gradient;
    View<double> total_hessian;
    View<double> max_hessian_fraction;
    View<double> signed_gradient;
    FIELDS(
        max_gradient,
        max_hessian,
        total_gradient,
        total_hessian,
        max_hessian_fraction,
        signed_gradient
    )

    // Add a tree's interleaved gradients and hessians.
    void add(Index tree, View<const float> derivatives) const {
        double max_g = 0.0;
        double max_h = 0.0;
        double max_fraction = 0.0;
        double total_g = 0.0;
        double total_h = 0.0;
        double signed_g = 0.0;
        for (Index i = 0; i < derivatives.size(); i += 2) {
            const double g = derivatives[i];
            const double h = derivatives[i + 1];
            max_g = std::max(max_g, std::fabs(g));
            max_h = std::max(max_h, h);
            // If no hessian has a fractional part, they may need no rounding later.
            max_fraction = std::max(max_fraction, h - std::floor(h));
            total_g += std::fabs(g);
            total_h += h;
            signed_g += g;
        }
        max_gradient[tree] = std::max(max_gradient[tree], max_g);
        max_hessian[tree] = std::max(max_hessian[tree], max_h);
        max_hessian_fraction[tree] = std::max(max_hessian_fraction[tree], max_fraction);
        total_gradient[tree] += total_g;
        total_hessian[tree] += total_h;
        signed_gradient[tree] += signed_g;
    }
};

// Store the weighted gradients and hessians of m samples for every tree being grown.
//
// - `weight`: their weights, or empty if they are unweighted.
// - `is_drawn`: which of them the trees are trained on.
// - `start`: the position within the block where they begin.
// - `contributions` (trees, 2 n): receives the results.
// - `stats`: updated with the maxima and totals of the results.
void store_gradients(
    Derivatives derivatives,
    View<const double> weight,
    View<const bool> is_drawn,
    Index start,
    View<int32_t, 2> contributions,
    GradientStats stats
) {
    const Index n_trees = contributions.shape(0);
    const Index n_samples = is_drawn.size();
    const bool is_weighted = !weight.empty();
    const bool is_coupled = !derivatives.coupling.empty();
    require_shape("gradient", derivatives.gradient, {n_trees, n_samples});
    require_shape("hessian", derivatives.hessian, {n_trees, n_samples});
    if (is_coupled) {
        require_shape("coupling", derivatives.coupling, {n_trees, n_samples});
    }
    require_length_or_empty("weight", weight, n_samples);
    const Index last_start = contributions.shape(1) / 2 - n_samples;
    require(0 <= start && start <= last_start, "the samples must lie within the block");
    std::apply(
        [&](auto... each) { (require_shape("stats", each, {n_trees}), ...); }, stats.tie_fields()
    );

    for (Index tree = 0; tree < n_trees; tree++) {
        const View<const double> gradient = derivatives.gradient[tree];
        const View<const double> hessian = derivatives.hessian[tree];
        const View<const double> coupling =
            is_coupled ? derivatives.coupling[tree] : View<const double>();
        const View<float> out =
            contributions[tree].reinterpret<float>().slice(2 * start, 2 * (start + n_samples));
        for (Index i = 0; i < n_samples; i++) {
            const double drawn = is_drawn[i] ? 1.0 : 0.0;
            const double w = is_weighted ? drawn * weight[i] : drawn;
            const double h = is_coupled ? hessian[i] - coupling[i] * coupling[i] : hessian[i];
            out[2 * i] = w * gradient[i];
            out[2 * i + 1] = w * h;
        }
        stats.add(tree, out);  // in a separate loop, so that the one above can be vectorized
    }
}

// Round down, and return the low bits of that integer. Unlike a cast, this is defined for any `x`.
ALWAYS_INLINE uint32_t floor_to_bits(double x) {
    return bit_cast<uint64_t>(std::floor(x) + ROUNDER);
}

// Quantize each sample's gradient and hessian, and pack both into one int32.
//
// Rounding is stochastic, which keeps the sums unbiased. The random numbers depend only on `seed`,
// on the tree, and on each sample's index in the whole dataset, which starts at `first`.
void quantize_gradients(
    View<int32_t, 2> contributions, uint64_t first, uint64_t seed, View<const GradientScale> scales
) {
    constexpr double to_uniform = 0x1p-32;  // converts 32 random bits to a number in [0, 1)
    for (Index tree = 0; tree < contributions.shape(0); tree++) {
        const View<int32_t> packed = contributions[tree];
        const View<const float> derivatives = packed.reinterpret<float>();
        const GradientScale scale = get_scale(scales, tree);
        const uint64_t first_seed = mix_bits(seed + tree) + first;
        for (Index i = 0; i < packed.size() / 2; i++) {
            // The two halves of the hash serve as independent random numbers.
            const uint64_t draw = mix_bits(first_seed + i);
            const double gradient_noise = static_cast<uint32_t>(draw >> 32) * to_uniform;
            const double hessian_noise = static_cast<uint32_t>(draw) * to_uniform;
            const uint32_t gradient =
                floor_to_bits(derivatives[2 * i] * scale.gradient + gradient_noise);
            const uint32_t hessian =
                floor_to_bits(derivatives[2 * i + 1] * scale.hessian + hessian_noise);
            packed[i] = static_cast<int32_t>((gradient << scale.hessian_width()) + hessian);
        }
    }
}

// Count the exponents of interleaved gradients and hessians, given the bits of their floats.
void count_exponents(View<const int32_t> bits, View<int64_t, 2> counts) {
    require_shape("counts", counts, {2, N_EXPONENTS});
    for (Index i = 0; i < bits.size(); i++) {
        counts(i % 2, (bits[i] >> FRACTION_BITS) & (N_EXPONENTS - 1))++;
    }
}

// Add the weighted losses and the weights of some samples to the sums of their `Subset`.
//
// An empty `weight` means all ones.
void add_losses(
    View<const double> loss,
    View<const double> weight,
    View<const bool> is_validation,
    View<double> loss_sums,
    View<double> weight_sums
) {
    require_length_or_empty("weight", weight, loss.size());
    require_shape("is_validation", is_validation, {loss.size()});
    require_shape("loss_sums", loss_sums, {N_SUBSETS});
    require_shape("weight_sums", weight_sums, {N_SUBSETS});

    double training_loss = 0.0;
    double training_weight = 0.0;
    double validation_loss = 0.0;
    double validation_weight = 0.0;
    for (Index i = 0; i < loss.size(); i++) {
        const double w = weight.empty() ? 1.0 : weight[i];
        if (is_validation[i]) {
            validation_loss += w * loss[i];
            validation_weight += w;
        } else {
            training_loss += w * loss[i];
            training_weight += w;
        }
    }
    loss_sums[TRAINING] += training_loss;
    loss_sums[VALIDATION] += validation_loss;
    weight_sums[TRAINING] += training_weight;
    weight_sums[VALIDATION] += validation_weight;
}

}  // namespace

void bind_gradients(Module& module) {
    module.add_constant("TRAINING", TRAINING);
    module.add_constant("VALIDATION", VALIDATION);
    module.add_constant("N_EXPONENTS", N_EXPONENTS);
    module.add_constant("EXPONENT_BIAS", EXPONENT_BIAS);
    module.add_constant("MAX_HESSIAN_BITS", MAX_HESSIAN_BITS);
    module.add_kernel<store_gradients>(
        "store_gradients", "derivatives, weight, is_drawn, start, contributions, stats"
    );
    module.add_kernel<quantize_gradients>(
        "quantize_gradients", "contributions, first, seed, scales"
    );
    module.add_kernel<count_exponents>("count_exponents", "bits, counts");
    module.add_kernel<add_losses>(
        "add_losses", "loss, weight, is_validation, loss_sums, weight_sums"
    );
}

}  // namespace dml
