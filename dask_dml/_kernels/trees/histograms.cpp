#include "trees/histograms.h"

#include <cmath>

namespace dml {
namespace {

// Round toward zero. A proper scale keeps `x` in range, but the cast must be defined in any case.
ALWAYS_INLINE int64_t to_integer(double x) {
    constexpr double limit = 0x1p62;
    return std::fabs(x) < limit ? static_cast<int64_t>(x) : 0;
}

ALWAYS_INLINE IntegerSums<int64_t> read_sample(
    View<const int32_t> contributions, GradientScale scale, Index i
) {
    if (scale.is_packed()) {
        return {scale.unpack_gradient(contributions[i]), scale.unpack_hessian(contributions[i]), 1};
    }
    const View<const float> floats = contributions.reinterpret<const float>();
    return {
        to_integer(floats[2 * i] * scale.gradient), to_integer(floats[2 * i + 1] * scale.hessian), 1
    };
}

}  // namespace

template <class Int>
void build_any_histogram(
    const std::vector<BlockRows>& samples,
    const BinLayout layout,
    Index tree,
    GradientScale scale,
    View<Int, 2> histogram
) {
    histogram.fill(0);
    const Bins<Int> bins(histogram, 0, layout.total_bins());
    IntegerSums<int64_t> total;
    for (const BlockRows& each : samples) {
        const Block& block = *each.block;
        const View<const int32_t> contributions = block.contributions[tree];
        for (Index position = 0; position < each.rows.size(); position++) {
            const Index i = each.rows[position];
            const IntegerSums<int64_t> sums = read_sample(contributions, scale, i);
            const auto add = [&](Index b) {
                bins.add(checked_index("bins", b, bins.size()), sums);
            };
            total.add(sums);
            if (block.sparse) {
                const View<const uint32_t> stored = block.sparse->row(i);
                for (Index k = 0; k < stored.size(); k++) {
                    add(stored[k]);
                }
                continue;
            }
            const View<const uint8_t> sample = block.dense->by_rows[i];
            for (Index feature = 0; feature < layout.n_narrow; feature++) {
                add(layout.offsets[feature] + sample[feature]);
            }
            for (Index feature = layout.n_narrow; feature < layout.n_features(); feature++) {
                add(layout.offsets[feature] + layout.get_bin(sample, feature));
            }
        }
    }

    // The samples that store no value for a feature belong to its zero bin. Dense blocks have no
    // such samples, so for them this adds 0.
    for (Index feature = 0; feature < layout.n_features(); feature++) {
        const Bins<Int> feature_bins(histogram, layout, feature);
        const IntegerSums<int64_t> stored = feature_bins.total();
        feature_bins.add(
            layout.zero_bins[feature],
            {wrapping_subtract(total.gradients, stored.gradients),
             wrapping_subtract(total.hessians, stored.hessians),
             wrapping_subtract(total.count, stored.count)}
        );
    }
}

template decltype(build_any_histogram<int32_t>) build_any_histogram<int32_t>;
template decltype(build_any_histogram<int64_t>) build_any_histogram<int64_t>;

}  // namespace dml
