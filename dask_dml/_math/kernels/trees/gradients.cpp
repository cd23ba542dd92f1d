// Stores and quantizes the gradients, and adds up the losses of a block during boosting.
#include "trees/gradients.h"

#include <algorithm>
#include <cmath>

#include "core/buffer.h"
#include "core/elementary.h"
#include "core/simd.h"
#include "trees/bits.h"

namespace dml {
namespace {

constexpr int FRACTION_BITS = 23;  // of a float32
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

double sum(View<const double> items) {
    Vector sums = splat(0.0);
    for_each_vector(items, [&](Vector values) { sums += values; });
    return total(sums);
}

// Update a tree's statistics with interleaved gradients and hessians.
void add_statistics(View<const float> derivatives, Index tree, View<double, 2> stats) {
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
        stats(MAX_GRADIENT, tree) = std::max(stats(MAX_GRADIENT, tree), largest[g]);
        stats(MAX_HESSIAN, tree) = std::max(stats(MAX_HESSIAN, tree), largest[h]);
        if (squared_fractions[h] > 0.0) {
            stats(MAX_HESSIAN_FRACTION, tree) = 1.0;
        }
        stats(TOTAL_GRADIENT, tree) += sizes[g];
        stats(TOTAL_HESSIAN, tree) += sums[h];
        stats(SIGNED_GRADIENT, tree) += sums[g];
    }
}

// Write the weights of the samples from `start` on whose flag is as `wanted`, and 0 for the others.
void select_weights(
    View<const double> weights, View<const bool> flags, bool wanted, Index start, View<double> out
) {
    for (Index i = 0; i < out.size(); i++) {
        const double weight = weights.empty() ? 1.0 : weights[start + i];
        out[i] = flags[start + i] == wanted ? weight : 0.0;
    }
}

// Add to the loss and the weight of a subset. This overwrites the `weights`.
void add_losses(View<const double> losses, View<double> weights, Subset subset, BoostingSums sums) {
    const double subset_weight = sum(weights);
    if (subset_weight == 0.0) {
        return;
    }
    for (Index i = 0; i < weights.size(); i++) {
        const double weighted = weights[i] * losses[i];
        weights[i] = weights[i] == 0.0 ? 0.0 : weighted;  // The loss may be infinite.
    }
    sums.weight[subset] += subset_weight;
    sums.loss[subset] += sum(weights);
}

// The two forms of one tree's row of contributions. The second overwrites the first.
struct ContributionRow {
    View<float> derivatives;  // interleaved gradients and hessians
    View<int32_t> packed;     // one integer for each sample

    explicit ContributionRow(View<int32_t> row)
        : derivatives(row.reinterpret<float>()), packed(row.slice(0, row.size() / 2)) {}
};

// Interleave one tree's weighted gradients and hessians.
void write_weighted(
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

// Store the derivatives of the samples from `start` on. `scratch` has a number for each of them.
void add_derivatives(
    Derivatives derivatives, Index start, const GradientStore& store, View<double> scratch
) {
    const Index stop = start + scratch.size();
    for (const Subset subset : {TRAINING, VALIDATION}) {
        select_weights(store.weight, store.is_validation, subset == VALIDATION, start, scratch);
        add_losses(derivatives.loss, scratch, subset, store.sums);
    }
    select_weights(store.weight, store.is_drawn, true, start, scratch);
    for (Index tree = 0; tree < store.n_trees(); tree++) {
        const ContributionRow row(store.contributions[tree]);
        const View<float> out = row.derivatives.slice(2 * start, 2 * stop);
        write_weighted(derivatives, tree, scratch, out);
        add_statistics(out, tree, store.sums.gradient_stats);
    }
}

// Takes the place of `compute_gradients` for some samples, if their loss is not compiled.
void store_gradients(Derivatives derivatives, Index start, const GradientStore& store) {
    const Index n_samples = derivatives.loss.size();
    store.check();
    require_shape("gradient", derivatives.gradient, {store.n_trees(), n_samples});
    require_shape("hessian", derivatives.hessian, {store.n_trees(), n_samples});
    if (!derivatives.coupling.empty()) {
        require_shape("coupling", derivatives.coupling, {store.n_trees(), n_samples});
    }
    const bool is_inside = 0 <= start && start <= store.n_samples() - n_samples;
    require(is_inside, "the samples must lie within the block");
    add_derivatives(derivatives, start, store, empty<double>(n_samples));
}

template <class T>
void copy_as_floats(View<const T> items, Index start, View<double> out) {
    for (Index i = 0; i < out.size(); i++) {
        out[i] = items[start + i];
    }
}

// Count the exponents of interleaved gradients and hessians.
void count_exponents(View<const float> derivatives, View<int64_t, 2> counts) {
    const View<const int32_t> bits = derivatives.reinterpret<const int32_t>();
    require_shape("counts", counts, {2, N_EXPONENTS});
    // Neighbors often have the same exponent. With a table each, they do not wait for each other.
    constexpr Index n_tables = 8;
    const auto tables = zeros<uint32_t>(n_tables, N_EXPONENTS);
    const View<uint32_t> cells = tables.flat();
    for (Index i = 0; i < bits.size(); i++) {
        const Index exponent = (bits[i] >> FRACTION_BITS) & (N_EXPONENTS - 1);
        cells[N_EXPONENTS * (i & (n_tables - 1)) + exponent]++;
    }
    for (Index table = 0; table < n_tables; table++) {
        for (Index exponent = 0; exponent < N_EXPONENTS; exponent++) {
            counts(table % 2, exponent) += tables(table, exponent);
        }
    }
}

void add_boosting_sums(const BoostingSums& total, const BoostingSums& added) {
    total.check(total.gradient_stats.shape(1));
    total.add(added);
}

// Round down to the leading run of binary ones, as from 110101 to 110000.
//
// The limits of all scales have that form, so each value stays on its side of them.
double keep_leading_ones(double value) {
    constexpr int head_bits = WORD_BITS - MANTISSA_BITS;
    const uint64_t bits = bit_cast<uint64_t>(value);
    const int n_ones = __builtin_clzll(~(bits << head_bits));
    const int n_dropped = MANTISSA_BITS - n_ones;
    return bit_cast<double>(bits >> n_dropped << n_dropped);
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

}  // namespace

void BoostingSums::check(Index n_trees) const {
    require_shape("loss", loss, {N_SUBSETS});
    require_shape("weight", weight, {N_SUBSETS});
    require_shape("gradient_stats", gradient_stats, {N_STATISTICS, n_trees});
    require_shape("magnitudes", magnitudes, {2, N_EXPONENTS});
}

bool BoostingSums::are_finite() const {
    const auto is_finite = [](double x) { return std::isfinite(x); };
    return std::all_of(gradient_stats.begin(), gradient_stats.end(), is_finite);
}

void BoostingSums::add(const BoostingSums& other) const {
    other.check(gradient_stats.shape(1));
    for (Index subset = 0; subset < N_SUBSETS; subset++) {
        loss[subset] += other.loss[subset];
        weight[subset] += other.weight[subset];
    }
    for (Index tree = 0; tree < gradient_stats.shape(1); tree++) {
        for (const Index row : {MAX_GRADIENT, MAX_HESSIAN, MAX_HESSIAN_FRACTION}) {
            double& largest = gradient_stats(row, tree);
            largest = std::max(largest, other.gradient_stats(row, tree));
        }
        for (const Index row : {TOTAL_GRADIENT, TOTAL_HESSIAN, SIGNED_GRADIENT}) {
            gradient_stats(row, tree) += other.gradient_stats(row, tree);
        }
    }
    for (Index i = 0; i < magnitudes.size(); i++) {
        magnitudes.flat()[i] += other.magnitudes.flat()[i];
    }
}

void GradientStore::check() const {
    require(n_trees() > 0, "there must be a tree");
    require_length_or_empty("weight", weight, n_samples());
    require_shape("is_validation", is_validation, {n_samples()});
    require_shape("contributions", contributions, {n_trees(), 2 * n_samples()});
    if (fixed_magnitudes) {
        require_shape("fixed_magnitudes", *fixed_magnitudes, {2, N_EXPONENTS});
    }
    sums.check(n_trees());
}

void draw_samples(const GradientStore& store, std::optional<Subsample> subsample) {
    store.check();
    const View<bool> is_drawn = store.is_drawn;
    const View<const bool> is_validation = store.is_validation;
    const View<const double> weight = store.weight;
    for (Index i = 0; i < is_drawn.size(); i++) {
        is_drawn[i] = !is_validation[i];
    }
    for (Index i = 0; i < weight.size(); i++) {
        is_drawn[i] &= weight[i] > 0.0;
    }
    if (subsample) {
        const Subsample rule = *subsample;
        const uint64_t first = store.first;
        for (Index i = 0; i < is_drawn.size(); i++) {
            is_drawn[i] &= rule.has(first + i);
        }
    }
    store.sums.loss.fill(0.0);
    store.sums.weight.fill(0.0);
    store.sums.gradient_stats.fill(0.0);
    store.sums.magnitudes.fill(0);
}

void compute_gradients(
    const CompiledLoss& loss,
    View<const double, 2> raw_predictions,
    BlockTargets targets,
    const GradientStore& store
) {
    const Index n_trees = store.n_trees();
    const Index n_samples = store.n_samples();
    store.check();
    require_shape("raw_predictions", raw_predictions, {n_trees, n_samples});
    require(targets.classes || targets.numbers, "there must be targets");
    const Index n_targets = targets.classes ? targets.classes->size() : targets.numbers->size();
    require(n_targets == n_samples, "each sample must have a target");

    // The extra vector keeps the rows from lying a power of two apart.
    const Index tile = pad_length(std::max(TILE_VALUES / n_trees, MIN_TILE_SAMPLES)) + LANES;
    const auto by_sample = empty<double>(2, tile);
    const auto by_output = empty<double>(3, n_trees * tile);
    for (Index start = 0; start < n_samples; start += tile) {
        const Index n = std::min(tile, n_samples - start);
        const View<double> y = by_sample[0].slice(0, n);
        const View<double, 2> raw = by_output[0].reshape(n_trees, n);
        const TermArrays terms{
            by_sample[1].slice(0, n),
            by_output[1].reshape(n_trees, n),
            by_output[2].reshape(n_trees, n)
        };
        if (targets.classes) {
            copy_as_floats(*targets.classes, start, y);
        } else {
            copy_as_floats(*targets.numbers, start, y);
        }
        for (Index tree = 0; tree < n_trees; tree++) {
            copy_as_floats(raw_predictions[tree], start, raw[tree]);
        }
        evaluate_loss(loss, raw, y, terms);
        const View<double, 2> coupling = loss.is_coupled ? terms.hessians : View<double, 2>();
        const Derivatives derivatives{terms.losses, terms.gradients, terms.hessians, coupling};
        add_derivatives(derivatives, start, store, /*scratch=*/y);
    }
}

void summarize_gradients(const GradientStore& store) {
    store.check();
    const View<int64_t, 2> magnitudes = store.sums.magnitudes;
    if (store.fixed_magnitudes) {
        const size_t n_bytes = magnitudes.size() * sizeof(int64_t);
        std::memcpy(magnitudes.bytes(), store.fixed_magnitudes->bytes(), n_bytes);
    } else {
        count_exponents(ContributionRow(store.contributions[0]).derivatives, magnitudes);
    }
    for (const Index row : {MAX_GRADIENT, MAX_HESSIAN}) {
        for (double& largest : store.sums.gradient_stats[row]) {
            largest = keep_leading_ones(largest);
        }
    }
}

void quantize_gradients(
    View<int32_t, 2> contributions, uint64_t first, uint64_t seed, View<const GradientScale> scales
) {
    std::array<uint64_t, TILE_VALUES> draws;
    std::array<float, 2 * TILE_VALUES> derivatives;  // a copy, since the results overwrite them
    for (Index tree = 0; tree < contributions.shape(0); tree++) {
        const ContributionRow row(contributions[tree]);
        const GradientScale scale = get_scale(scales, tree);
        if (!scale.is_packed()) {
            continue;
        }
        const uint64_t first_seed = mix_bits(seed + tree) + first;
        const int hessian_width = scale.hessian_width();
        for (Index start = 0; start < row.packed.size(); start += TILE_VALUES) {
            const Index n = std::min(TILE_VALUES, row.packed.size() - start);
            std::memcpy(derivatives.data(), &row.derivatives[2 * start], 2 * n * sizeof(float));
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
                row.packed[start + i] = static_cast<int32_t>((gradient << hessian_width) + hessian);
            }
        }
    }
}

void bind_gradients(Module& module) {
    module.add_constant("TRAINING", TRAINING);
    module.add_constant("VALIDATION", VALIDATION);
    module.add_constant("N_EXPONENTS", N_EXPONENTS);
    module.add_kernel<draw_samples>("draw_samples", "store, subsample");
    module.add_kernel<store_gradients>("store_gradients", "derivatives, start, store");
    module.add_kernel<compute_gradients>(
        "compute_gradients", "loss, raw_predictions, targets, store"
    );
    module.add_kernel<summarize_gradients>("summarize_gradients", "store");
    module.add_kernel<quantize_gradients>(
        "quantize_gradients", "contributions, first, seed, scales"
    );
    module.add_kernel<add_boosting_sums>("add_boosting_sums", "total, added");
    module.add_kernel<count_exponents>("count_exponents", "derivatives, counts");
}

}  // namespace dml
