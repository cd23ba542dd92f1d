#include "trees/histograms.h"

#include <cmath>

#include "trees/packed_sums.h"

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

// Like `PackedSums::add_node`, but slower, and also for sparse blocks and unpacked gradients.
template <class Int>
void add_any_node(
    const std::vector<Block>& blocks,
    const BinLayout layout,
    Index node_id,
    Index tree,
    GradientScale scale,
    View<Int, 2> histogram
) {
    const Bins<Int> bins(histogram, 0, layout.total_bins());
    IntegerSums<int64_t> total;
    for (const Block& block : blocks) {
        const View<const int32_t> contributions = block.contributions[tree];
        for (const Index i : block.partition.samples(node_id, IN_BAG)) {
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

}  // namespace

template <class Int>
void build_histograms(
    const std::vector<Block>& blocks,
    const BinLayout& layout,
    View<const GradientScale> scales,
    View<const int64_t, 2> nodes,
    View<Int, 3> histograms
) {
    const Index n_nodes = nodes.shape(0);
    layout.check();
    require_shape("nodes", nodes, {n_nodes, N_REQUEST_FIELDS});
    require_shape("histograms", histograms, {n_nodes, N_HISTOGRAM_ROWS, layout.total_bins()});
    bool are_all_dense = true;
    for (const Block& block : blocks) {
        block.check(layout);
        require_shape("contributions", block.contributions, {scales.size(), 2 * block.n_samples()});
        are_all_dense &= block.dense.has_value();
    }

    std::optional<PackedSums> packed_sums;
    for (Index i = 0; i < n_nodes; i++) {
        const Index node_id = nodes(i, REQUEST_NODE);
        const Index tree = nodes(i, REQUEST_TREE);
        const GradientScale scale = get_scale(scales, tree);
        histograms[i].fill(0);
        if (!are_all_dense || !scale.is_packed()) {
            add_any_node(blocks, layout, node_id, tree, scale, histograms[i]);
            continue;
        }
        if (!packed_sums) {
            packed_sums.emplace(layout);
        }
        packed_sums->add_node(blocks, node_id, tree, scale, histograms[i]);
    }
}

// `grow_trees` calls these too.
template decltype(build_histograms<int32_t>) build_histograms<int32_t>;
template decltype(build_histograms<int64_t>) build_histograms<int64_t>;

void bind_histograms(Module& module) {
    module.add_constant("HESSIANS", HESSIANS);
    module.add_constant("COUNT_BITS", COUNT_BITS);
    module.add_kernel<build_histograms<int32_t>, build_histograms<int64_t>>(
        "build_histograms", "blocks, layout, scales, nodes, histograms"
    );
}

}  // namespace dml
