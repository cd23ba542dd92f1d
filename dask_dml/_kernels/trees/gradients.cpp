// Stores and quantizes the gradients, and adds up the losses of a block during boosting.
#include "trees/gradients.h"

#include <algorithm>
#include <cmath>

#include "core/buffer.h"
#include "core/elementary.h"
#include "core/simd.h"
#include "loss/losses.h"
#include "trees/bits.h"

namespace dml {
namespace {

// The entries of the sums of losses and of weights.
enum Subset : Index { TRAINING, VALIDATION, N_SUBSETS };

// The layout of a float32. The exponent 0 is that of zero.
constexpr Index N_EXPONENTS = 256;
constexpr Index EXPONENT_BIAS = 127;
constexpr int FRACTION_BITS = 23;

// Samples are processed in tiles of about this many values, whose results stay in the L1 cache.
constexpr Index TILE_VALUES = 512;
constexpr Index MIN_TILE_SAMPLES = 64;

// See `Derivatives` in ensemble/_gradients.py.
struct Derivatives {
    View<const double> loss;
    View<const double, 2> gradient;
    View<const double, 2> hessian;
    View<const double, 2> coupling;
    FIELDS(loss, gradient, hessian, coupling)
};

// Call `add` with each vector of `items`. The last one is padded with zeros.
template <class T, class Add>
ALWAYS_INLINE void for_each_vector(View<const T> items, Add add) {
    const Index n_whole = items.size() / LANES * LANES;
    for (Index i = 0; i < n_whole; i += LANES) {
        add(load(items, i));
    }
    add(from_lanes([&](int k) { return n_whole + k < items.size() ? items[n_whole + k] : 0.0; }));
}

// See `GradientStats` in ensemble/_quantization.py. Each array has an entry for each tree.
struct GradientStats {
    View<double> max_gradient;
    View<double> max_hessian;
    View<double> total_gradient;
    View<double> total_hessian;
    View<double> has_fractional_hessian;
    View<double> signed_gradient;
    FIELDS(
        max_gradient,
        max_hessian,
        total_gradient,
        total_hessian,
        has_fractional_hessian,
        signed_gradient
    )

    // Add a tree's interleaved gradients and hessians.
    void add(Index tree, View<const float> derivatives) const {
        Vector largest = splat(0.0);
        Vector squared_fractions = splat(0.0);
        Vector sizes = splat(0.0);
        Vector sums = splat(0.0);
        for_each_vector(derivatives, [&](Vector values) {
            const Vector size = maximum(splat(0.0) - values, values);
            const Vector fraction = size - ((size + splat(ROUNDER)) - splat(ROUNDER));
            largest = maximum(size, largest);
            squared_fractions += fraction * fraction;
            sizes += size;
            sums += values;
        });
        for (int g = 0; g < LANES; g += 2) {
            const int h = g + 1;
            max_gradient[tree] = std::max(max_gradient[tree], largest[g]);
            max_hessian[tree] = std::max(max_hessian[tree], largest[h]);
            if (squared_fractions[h] > 0.0) {
                has_fractional_hessian[tree] = 1.0;
            }
            total_gradient[tree] += sizes[g];
            total_hessian[tree] += sums[h];
            signed_gradient[tree] += sums[g];
        }
    }
};

// See `GradientStore` in ensemble/_gradients.py.
struct GradientStore {
    View<const double> weight;
    View<const bool> is_drawn;
    View<const bool> is_validation;
    View<int32_t, 2> contributions;
    GradientStats stats;
    View<double> loss_sums;
    View<double> weight_sums;
    FIELDS(weight, is_drawn, is_validation, contributions, stats, loss_sums, weight_sums)

    Index n_trees() const { return contributions.shape(0); }

    Index n_samples() const { return is_drawn.size(); }

    void check() {
        require_length_or_empty("weight", weight, n_samples());
        require_shape("is_validation", is_validation, {n_samples()});
        require_shape("contributions", contributions, {n_trees(), 2 * n_samples()});
        require_shape("loss_sums", loss_sums, {N_SUBSETS});
        require_shape("weight_sums", weight_sums, {N_SUBSETS});
        std::apply(
            [&](auto... each) { (require_shape("stats", each, {n_trees()}), ...); },
            stats.tie_fields()
        );
    }

    // Take the derivatives of the samples from `start` on. `scratch` has a number for each of them.
    void add(Derivatives derivatives, Index start, View<double> scratch) const {
        const Index stop = start + scratch.size();
        const View<const bool> validates = is_validation.slice(start, stop);
        for (const Subset subset : {TRAINING, VALIDATION}) {
            select_weights(validates, subset == VALIDATION, start, scratch);
            add_losses(subset, derivatives.loss, scratch);
        }
        select_weights(is_drawn.slice(start, stop), true, start, scratch);
        for (Index tree = 0; tree < n_trees(); tree++) {
            const auto out = contributions[tree].reinterpret<float>().slice(2 * start, 2 * stop);
            write_weighted(derivatives, tree, scratch, out);
            stats.add(tree, out);
        }
    }

  private:
    // Write the weights of the samples whose flag is as wanted, and 0 for the others.
    void select_weights(View<const bool> flags, bool wanted, Index start, View<double> out) const {
        const View<const double> weights = weight;
        for (Index i = 0; i < out.size(); i++) {
            const double w = weights.empty() ? 1.0 : weights[start + i];
            out[i] = flags[i] == wanted ? w : 0.0;
        }
    }

    // This overwrites the `weights`.
    void add_losses(Subset subset, View<const double> losses, View<double> weights) const {
        const double subset_weight = sum(weights);
        if (subset_weight == 0.0) {
            return;
        }
        for (Index i = 0; i < weights.size(); i++) {
            const double weighted = weights[i] * losses[i];
            weights[i] = weights[i] == 0.0 ? 0.0 : weighted;  // The loss may be infinite.
        }
        weight_sums[subset] += subset_weight;
        loss_sums[subset] += sum(weights);
    }

    static double sum(View<const double> items) {
        Vector sums = splat(0.0);
        for_each_vector(items, [&](Vector values) { sums += values; });
        return total(sums);
    }

    static void write_weighted(
        Derivatives derivatives, Index tree, View<const double> weights, View<float> out
    ) {
        const bool is_coupled = !derivatives.coupling.empty();
        const View<const double> gradient = derivatives.gradient[tree];
        const View<const double> hessian = derivatives.hessian[tree];
        const View<const double> coupling = is_coupled ? derivatives.coupling[tree] : hessian;
        for (Index i = 0; i < weights.size(); i++) {
            const double h = is_coupled ? hessian[i] - coupling[i] * coupling[i] : hessian[i];
            out[2 * i] = weights[i] * gradient[i];
            out[2 * i + 1] = weights[i] * h;
        }
    }
};

// Store the derivatives of some samples, which begin at `start` within their block.
void store_gradients(Derivatives derivatives, Index start, GradientStore store) {
    const Index n_samples = derivatives.loss.size();
    store.check();
    require_shape("gradient", derivatives.gradient, {store.n_trees(), n_samples});
    require_shape("hessian", derivatives.hessian, {store.n_trees(), n_samples});
    if (!derivatives.coupling.empty()) {
        require_shape("coupling", derivatives.coupling, {store.n_trees(), n_samples});
    }
    const bool is_inside = 0 <= start && start <= store.n_samples() - n_samples;
    require(is_inside, "the samples must lie within the block");
    store.add(derivatives, start, empty<double>(n_samples));
}

// Evaluate a compiled loss on all samples of a block, and store its derivatives.
template <class Target>
void compute_gradients(
    const CompiledLoss& loss,
    View<const double, 2> raw_predictions,
    View<const Target> target,
    GradientStore store
) {
    const Index n_trees = store.n_trees();
    store.check();
    require(n_trees > 0, "there must be a tree");
    require_shape("raw_predictions", raw_predictions, {n_trees, store.n_samples()});
    require_shape("target", target, {store.n_samples()});

    // The extra vector keeps the rows from lying a power of two apart.
    const Index tile = pad_length(std::max(TILE_VALUES / n_trees, MIN_TILE_SAMPLES)) + LANES;
    const auto by_sample = empty<double>(2, tile);
    const auto by_output = empty<double>(3, n_trees * tile);
    for (Index start = 0; start < target.size(); start += tile) {
        const Index n = std::min(tile, target.size() - start);
        const View<double> y = by_sample[0].slice(0, n);
        const View<double, 2> raw = by_output[0].reshape(n_trees, n);
        const TermArrays terms{
            by_sample[1].slice(0, n),
            by_output[1].reshape(n_trees, n),
            by_output[2].reshape(n_trees, n)
        };
        for (Index i = 0; i < n; i++) {
            y[i] = target[start + i];
        }
        for (Index tree = 0; tree < n_trees; tree++) {
            const View<const double> source = raw_predictions[tree].slice(start, start + n);
            std::memcpy(raw[tree].bytes(), source.bytes(), n * sizeof(double));
        }
        evaluate_loss(loss, raw, y, terms);
        const View<double, 2> coupling = loss.is_coupled ? terms.hessians : View<double, 2>();
        store.add({terms.losses, terms.gradients, terms.hessians, coupling}, start, /*scratch=*/y);
    }
}

// Convert 32 random bits to a number in [0, 1). Unlike a cast, this is vectorized without AVX-512.
ALWAYS_INLINE double to_uniform(uint64_t bits) {
    constexpr double integer_offset = 0x1p52;
    const double integer = bit_cast<double>(bits | bit_cast<uint64_t>(integer_offset));
    return (integer - integer_offset) * 0x1p-32;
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
    std::array<uint64_t, TILE_VALUES> draws;
    std::array<float, 2 * TILE_VALUES> derivatives;  // a copy, since the results overwrite them
    for (Index tree = 0; tree < contributions.shape(0); tree++) {
        const View<int32_t> packed = contributions[tree];
        const GradientScale scale = get_scale(scales, tree);
        const uint64_t first_seed = mix_bits(seed + tree) + first;
        const int hessian_width = scale.hessian_width();
        for (Index start = 0; start < packed.size() / 2; start += TILE_VALUES) {
            const Index n = std::min(TILE_VALUES, packed.size() / 2 - start);
            std::memcpy(derivatives.data(), &packed[2 * start], 2 * n * sizeof(float));
            for (Index i = 0; i < n; i++) {
                uint64_t draw = mix_bits(first_seed + start + i);
                asm("" : "+r"(draw));  // Vectors multiply 64-bit integers slowly, so avoid them.
                draws[i] = draw;
            }
            for (Index i = 0; i < n; i++) {
                // The two halves of the hash serve as independent random numbers.
                const double gradient_noise = to_uniform(draws[i] >> 32);
                const double hessian_noise = to_uniform(draws[i] & UINT32_MAX);
                const uint32_t gradient =
                    floor_to_bits(derivatives[2 * i] * scale.gradient + gradient_noise);
                const uint32_t hessian =
                    floor_to_bits(derivatives[2 * i + 1] * scale.hessian + hessian_noise);
                packed[start + i] = static_cast<int32_t>((gradient << hessian_width) + hessian);
            }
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

}  // namespace

void bind_gradients(Module& module) {
    module.add_constant("TRAINING", TRAINING);
    module.add_constant("VALIDATION", VALIDATION);
    module.add_constant("N_EXPONENTS", N_EXPONENTS);
    module.add_constant("EXPONENT_BIAS", EXPONENT_BIAS);
    module.add_constant("MAX_HESSIAN_BITS", MAX_HESSIAN_BITS);
    module.add_kernel<store_gradients>("store_gradients", "derivatives, start, store");
    module.add_kernel<compute_gradients<int32_t>, compute_gradients<double>>(
        "compute_gradients", "loss, raw_predictions, target, store"
    );
    module.add_kernel<quantize_gradients>(
        "quantize_gradients", "contributions, first, seed, scales"
    );
    module.add_kernel<count_exponents>("count_exponents", "bits, counts");
}

}  // namespace dml
