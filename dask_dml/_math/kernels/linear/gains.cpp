// Turns a sparse block's steps into its change of the model; see sparse_steps.py.
#include <algorithm>

#include "core/binding.h"
#include "core/checks.h"
#include "core/elementary.h"

namespace dml {
namespace {

// Python's `GainRule` documents the fields.
struct GainRule {
    double length;
    double ratio;
    double strength;
    double hessian;
    Index l1_index;

    FIELDS(length, ratio, strength, hessian, l1_index)

    // Return how much further sequential SGD would get along a direction with this curvature.
    //
    // For a curvature h, a walk of the length t covers about h t / (1 + h t) of the way.
    double compute_gain(double curvature) const {
        return 1.0 + (ratio - 1.0) / (1.0 + ratio * length * curvature);
    }
};

// Overwrite the state `walked` with the change that it causes, if its block has `weight`.
//
// `idle` is the state after as many steps on empty rows. See `MeasureUsage` for `usage`.
void weigh_change(
    GainRule rule,
    double weight,
    View<const float, 2> usage,
    View<const double, 3> before,
    View<const double, 3> idle,
    View<double, 3> walked
) {
    const auto [n_arrays, n_outputs, n_terms] = before.shape();
    require_shape("usage", usage, {2, n_terms});
    require_shape("idle", idle, before.shape());
    require_shape("walked", walked, before.shape());

    const double max_gain = rule.compute_gain(rule.strength);
    for (Index j = 0; j < n_terms; j++) {
        const double coverage = usage(0, j);
        double gain = 1.0 / coverage;  // the mean over the blocks with the key, as for embeddings
        if (rule.hessian < INF) {
            gain = std::max(gain, rule.compute_gain(rule.hessian * usage(1, j)));
        }
        gain = std::min(gain, max_gain);
        // A slow block has a large weight, but its steps must never be amplified.
        const double key_weight = std::min(std::min(weight, coverage), 1.0 / gain);
        const double others_share = 1.0 / coverage - 1.0;
        for (Index s = 0; s < n_arrays; s++) {
            const bool has_gain = s == 0 || s == rule.l1_index;
            const double factor = has_gain ? key_weight * gain : key_weight;
            for (Index k = 0; k < n_outputs; k++) {
                const double owed_by_others = (idle(s, k, j) - before(s, k, j)) * others_share;
                walked(s, k, j) = factor * (walked(s, k, j) - before(s, k, j) + owed_by_others);
            }
        }
    }
}

}  // namespace

void bind_gains(Module& module) {
    module.add_kernel<weigh_change>("weigh_change", "rule, weight, usage, before, idle, walked");
}

}  // namespace dml
