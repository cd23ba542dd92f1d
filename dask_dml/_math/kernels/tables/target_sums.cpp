#include "tables/target_sums.h"

namespace dml {
namespace {

// The rows of the result of `compute_set_moments`, which first hold the sums of the powers.
enum Moment : Index { WEIGHT, MEAN, SCATTER, N_MOMENTS };

template <class Sum>
void pool_sets(Lines<Sum> columns, View<const int32_t> destinations, NewRows<Sum> pooled) {
    const auto rows = empty<int32_t>(1 + pooled.size());
    std::iota(rows.begin(), rows.end(), -1);
    for (Index i = 0; i < destinations.size(); i++) {
        checked_index("destinations", destinations[i], pooled.size());
    }
    pool_rows(columns, destinations, rows, pooled);
}

// Write the moments of each set in each of some folds, in the shape (3, folds, sets).
//
// For each column of `sums`, `powers` has what it adds to the sums of the powers 0, 1 and 2 of the
// target minus `shift`, and `folds` has its fold, or -1 if it is left out.
template <class Sum>
void compute_set_moments(
    Lines<Sum> sums,
    View<const double, 2> powers,
    View<const int64_t> folds,
    double shift,
    View<double, 3> moments
) {
    const Index n_folds = moments.shape(1);
    require_shape("powers", powers, {folds.size(), N_MOMENTS});
    require_shape("moments", moments, {N_MOMENTS, n_folds, sums.size()});
    moments.fill(0.0);
    for (Index set = 0; set < sums.size(); set++) {
        const auto [start, stop] = sums.locate(set);
        for (Index at = start; at < stop; at++) {
            const Index column = checked_index("indices", sums.indices[at], folds.size());
            if (folds[column] < 0) {
                continue;
            }
            const Index fold = checked_index("folds", folds[column], n_folds);
            for (Index power = 0; power < N_MOMENTS; power++) {
                moments(power, fold, set) += sums.data[at] * powers(column, power);
            }
        }
    }
    const View<double> weights = moments[WEIGHT].flat();
    const View<double> means = moments[MEAN].flat();
    const View<double> scatters = moments[SCATTER].flat();
    for (Index i = 0; i < weights.size(); i++) {
        const double mean = means[i] / (weights[i] > 0.0 ? weights[i] : 1.0);
        scatters[i] = std::max(scatters[i] - means[i] * mean, 0.0);
        means[i] = mean + shift;
    }
}

}  // namespace

void bind_target_sums(Module& module) {
    module.add_kernel<pool_sets<uint32_t>, pool_sets<double>>(
        "pool_sets", "columns, destinations, pooled"
    );
    module.add_kernel<compute_set_moments<uint32_t>, compute_set_moments<double>>(
        "compute_set_moments", "sums, powers, folds, shift, moments"
    );
}

}  // namespace dml
