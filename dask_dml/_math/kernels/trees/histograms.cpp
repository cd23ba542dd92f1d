#include "trees/histograms.h"

namespace dml {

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
        Bins<Int>(histogram, layout, feature).complete(layout.zero_bins[feature], total);
    }
}

template decltype(build_any_histogram<int32_t>) build_any_histogram<int32_t>;
template decltype(build_any_histogram<int64_t>) build_any_histogram<int64_t>;

}  // namespace dml
