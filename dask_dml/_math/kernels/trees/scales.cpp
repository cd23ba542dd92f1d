#include "trees/scales.h"

#include <algorithm>
#include <cmath>

namespace dml {
namespace {

// A sample's hessian is quantized to between this many and `MAX_HESSIAN_BITS` bits. Fewer may be
// used if all hessians are integers.
constexpr Index HESSIAN_BITS = 11;
// The smallest sum of hessians that can be told from quantization noise has this many steps.
constexpr double MIN_QUANTIZATION_STEPS = 16;
// Gradients are packed only if those of a typical sample are at least this many steps. Its size is
// this quantile of the sizes of all samples.
constexpr double MIN_TYPICAL_STEPS = 8;
constexpr double TYPICAL_QUANTILE = 0.9;
constexpr double TINY = 1e-200;

// The largest and the total absolute value of a tree's gradients, or of its hessians.
struct Sizes {
    double largest;
    double total;
};

double power_of_two(Index exponent) {
    return std::ldexp(1.0, exponent);
}

// Return the largest power of two whose product with each of the `units` is below 1.
double fit_scale(std::initializer_list<double> units) {
    int exponent = 0;
    std::frexp(std::max(units), &exponent);
    return power_of_two(-exponent);
}

// Return the scale of the gradients, which get the bits that the hessian and the count leave free.
//
// One packed sample must fit in 32 bits, and a packed sum in 64 bits. That sum fits if either the
// largest or the total gradient is small enough; the latter lets a few samples be very large.
// Finally, the sum over all samples must fit in the `sum_bits` of a histogram.
double scale_gradients(Sizes gradients, Index hessian_bits, Index sum_bits) {
    // The gradient's sign takes one bit, and the hessian has a spare one. In a packed sum, the
    // count takes `COUNT_BITS`, and the hessians need as many more.
    const Index sample_bits = 30 - hessian_bits;
    const Index packed_bits = 62 - 2 * COUNT_BITS - hessian_bits;
    // The limits leave room for stochastic rounding, which may add 1 to each sample.
    const double unit_for_sample = gradients.largest / (power_of_two(sample_bits) - 1.0);
    const double unit_for_packed_sum = std::min(
        gradients.largest / (power_of_two(packed_bits - COUNT_BITS) - 1.0),
        gradients.total / (power_of_two(packed_bits) - power_of_two(COUNT_BITS))
    );
    const double unit_for_histogram = gradients.total / power_of_two(sum_bits - 1);
    return fit_scale({unit_for_sample, unit_for_packed_sum, unit_for_histogram});
}

// Integer hessians are represented exactly, so any positive sum of them is meaningful.
GradientScale pack_exact_hessians(Sizes gradients, Sizes hessians, Index sum_bits) {
    Index n_bits = 1;
    while (power_of_two(n_bits) <= hessians.largest) {
        n_bits++;
    }
    return {scale_gradients(gradients, n_bits, sum_bits), 1.0, n_bits, 0.5};
}

// Try each way of dividing the bits of an int32, and take the best for the coarser of its parts.
GradientScale pack_rounded_hessians(Sizes gradients, Sizes hessians, Index sum_bits) {
    GradientScale best = {};
    double best_steps = 0.0;
    for (Index n_bits = HESSIAN_BITS; n_bits <= MAX_HESSIAN_BITS; n_bits++) {
        const double unit_for_sample = hessians.largest / (power_of_two(n_bits) - 1.0);
        const double unit_for_histogram = hessians.total / power_of_two(sum_bits - 1);
        const double hessian = fit_scale({unit_for_sample, unit_for_histogram});
        const double gradient = scale_gradients(gradients, n_bits, sum_bits);
        const double n_steps = std::min(gradient * gradients.total, hessian * hessians.total);
        if (!best.is_packed() || n_steps > best_steps) {
            best = {gradient, hessian, n_bits, MIN_QUANTIZATION_STEPS / hessian};
            best_steps = n_steps;
        }
    }
    return best;
}

// Return the finest scale at which the sums over all samples fit in 64 bits.
GradientScale keep_apart(Sizes gradients, Sizes hessians) {
    const double hessian = fit_scale({hessians.total / 0x1p61});
    return {fit_scale({gradients.total / 0x1p61}), hessian, 0, MIN_QUANTIZATION_STEPS / hessian};
}

// Return the typical one of the positive sizes, or 0 if there are none.
//
// It is rounded down to a power of two, which loses nothing, since scales are powers of two too.
double compute_typical(View<const int64_t> counts) {
    double n_positive = 0.0;
    for (Index exponent = 1; exponent < N_EXPONENTS; exponent++) {
        n_positive += counts[exponent];
    }
    double n_passed = 0.0;
    for (Index exponent = 1; exponent < N_EXPONENTS && n_positive > 0.0; exponent++) {
        n_passed += counts[exponent];
        if (n_passed > TYPICAL_QUANTILE * (n_positive - 1.0)) {
            return power_of_two(exponent - EXPONENT_BIAS);
        }
    }
    return 0.0;
}

// Whether a scale is fine enough for a gradient and a hessian of these sizes.
bool resolves(GradientScale scale, double gradient, double hessian) {
    const auto is_coarse = [](double steps) { return 0.0 < steps && steps < MIN_TYPICAL_STEPS; };
    const bool has_exact_hessians = scale.hessian_bits < HESSIAN_BITS;
    return !is_coarse(gradient * scale.gradient) &&
           (has_exact_hessians || !is_coarse(hessian * scale.hessian));
}

}  // namespace

void choose_scales(
    View<const double, 2> stats,
    View<const int64_t, 2> magnitudes,
    double training_weight,
    ScaleRule rule,
    View<GradientScale> scales
) {
    require(!scales.empty(), "there must be a tree");
    require(rule.sum_bits == 31 || rule.sum_bits == 63, "sum_bits must be 31 or 63");
    require_shape("gradient_stats", stats, {N_STATISTICS, scales.size()});
    require_shape("magnitudes", magnitudes, {2, N_EXPONENTS});
    const auto get_gradients = [=](Index tree) {
        return Sizes{stats(MAX_GRADIENT, tree), stats(TOTAL_GRADIENT, tree)};
    };
    const auto get_hessians = [=](Index tree) {
        return Sizes{stats(MAX_HESSIAN, tree), stats(TOTAL_HESSIAN, tree)};
    };

    const double typical_gradient = compute_typical(magnitudes[0]);
    const double typical_hessian = compute_typical(magnitudes[1]);
    bool can_pack = true;
    for (Index tree = 0; tree < scales.size(); tree++) {
        const Sizes hessians = get_hessians(tree);
        const bool are_small_integers = stats(MAX_HESSIAN_FRACTION, tree) == 0.0 &&
                                        hessians.largest < power_of_two(HESSIAN_BITS) &&
                                        hessians.total < power_of_two(rule.sum_bits);
        const auto pack = are_small_integers ? pack_exact_hessians : pack_rounded_hessians;
        scales[tree] = pack(get_gradients(tree), hessians, rule.sum_bits);
        can_pack &= resolves(scales[tree], typical_gradient, typical_hessian);
    }

    const double mean_hessian = stats(TOTAL_HESSIAN, 0) / std::max(training_weight, TINY);
    const double min_hessian =
        rule.min_hessian_leaf * (rule.has_relative_hessian ? mean_hessian : 1);
    for (Index tree = 0; tree < scales.size(); tree++) {
        if (!can_pack) {
            scales[tree] = keep_apart(get_gradients(tree), get_hessians(tree));
        }
        scales[tree].min_hessian = std::max(min_hessian, scales[tree].min_hessian);
    }
}

void bind_scales(Module& module) {
    module.add_kernel<choose_scales>(
        "choose_scales", "gradient_stats, magnitudes, training_weight, rule, scales"
    );
}

}  // namespace dml
