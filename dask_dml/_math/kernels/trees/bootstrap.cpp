// Draws the bootstrap samples of a forest.
#include <algorithm>
#include <cmath>

#include "core/binding.h"
#include "core/checks.h"
#include "core/elementary.h"
#include "trees/bits.h"

namespace dml {
namespace {

// Above this mean, a Poisson distribution is approximated by a normal one.
constexpr double MAX_EXACT_RATE = 64.0;
constexpr double MAX_DRAWS = std::numeric_limits<int32_t>::max();

// Turn random bits into a Poisson number, by inverting the distribution function.
int32_t draw_exactly(uint64_t bits, double rate, double probability_of_zero) {
    // We subtract P(0), P(1), ... from a uniform number, which is made of the upper 40 bits.
    double remainder = static_cast<int64_t>(bits >> 24) * 0x1p-40;
    double probability = probability_of_zero;
    int32_t n = 0;
    // The test for 0 ends the loop if the probabilities underflow.
    while (remainder >= probability && probability > 0.0 && rate > 0.0) {
        remainder -= probability;
        n++;
        probability *= rate / n;
    }
    return n;
}

// Turn random bits into a nearly Poisson number, for a large rate.
int32_t draw_approximately(uint64_t bits, double rate) {
    // The bits give four uniform numbers, whose sum is nearly normal, with mean 2 and variance 1/3.
    double sum = 0.0;
    for (int shift = 0; shift < 64; shift += 16) {
        sum += static_cast<uint16_t>(bits >> shift) / 65535.0;
    }
    const double normal = (sum - 2.0) * std::sqrt(3.0);
    const double n = rate + std::sqrt(rate) * normal + 0.5;
    return static_cast<int32_t>(n < MAX_DRAWS ? n : MAX_DRAWS);
}

// Fill `draws` (trees, n) with how many times each sample is drawn for each tree.
//
// In a large bootstrap sample, these numbers are Poisson distributed, and `rates` gives their
// means. They depend only on `seed` plus the tree's index, and on each sample's index in the whole
// dataset. `first` is that index for the first sample.
void draw_bootstrap(
    View<const double> rates, uint64_t first, uint64_t seed, View<int32_t, 2> draws
) {
    const Index n_trees = draws.shape(0);
    require_shape("draws", draws, {n_trees, rates.size()});

    for (Index i = 0; i < rates.size(); i++) {
        const double rate = rates[i];
        const uint64_t row_hash = mix_bits(first + i);
        const double probability_of_zero = exp(-std::min(rate, MAX_EXACT_RATE));
        for (Index t = 0; t < n_trees; t++) {
            const uint64_t bits = mix_bits(row_hash + seed + t);
            draws(t, i) = rate > MAX_EXACT_RATE ? draw_approximately(bits, rate)
                                                : draw_exactly(bits, rate, probability_of_zero);
        }
    }
}

}  // namespace

void bind_bootstrap(Module& module) {
    module.add_kernel<draw_bootstrap>("draw_bootstrap", "rates, first, seed, draws");
}

}  // namespace dml
