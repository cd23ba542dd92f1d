#include "trees/histograms.h"

#include <algorithm>
#include <cmath>

#include "core/buffer.h"

namespace dml {
namespace {

constexpr Index COUNT_BITS = 13;
// A packed sum must be flushed after this many samples, before its count overflows.
constexpr Index FLUSH_SAMPLES = (1 << COUNT_BITS) - 1;
// The histogram loop prefetches the data of the sample that it will reach this many steps later.
constexpr Index PREFETCH_DISTANCE = 48;
// The loop over features is unrolled for up to this many, in groups, which makes it faster.
constexpr Index MAX_UNROLLED = 32;
constexpr Index GROUP_FEATURES = 4;

ALWAYS_INLINE Index read_wide_bin(View<const uint8_t> sample, Index low_byte) {
    return sample[low_byte] + NARROW_BINS * sample[low_byte + 1];
}

// Builds histograms from dense blocks with packed gradients.
//
// From its high to its low bits, a *packed sum* has the gradients, the hessians and the count of a
// bin, so a single addition updates all three. `GradientScale` keeps it from overflowing.
class PackedSums {
  public:
    explicit PackedSums(const BinLayout& layout)
        : layout_(layout),
          n_unrolled_(count_unrolled(layout)),
          wide_start_(NARROW_BINS * std::max(layout.n_narrow, n_unrolled_)),
          sums_(zeros<uint64_t>(get_start(layout.n_features()))) {}

    template <class Int>
    void add_node(
        const std::vector<Block>& blocks,
        Index node_id,
        Index tree,
        GradientScale scale,
        View<Int, 2> histogram
    ) {
        Index n_unflushed = 0;
        for (const Block& block : blocks) {
            View<const int32_t> rows = block.partition.samples(node_id, IN_BAG);
            while (!rows.empty()) {
                if (n_unflushed == FLUSH_SAMPLES) {
                    flush(scale, histogram);
                    n_unflushed = 0;
                }
                const Index n_rows = std::min(FLUSH_SAMPLES - n_unflushed, rows.size());
                add_samples(
                    block.dense->by_rows, block.contributions[tree], scale, rows.slice(0, n_rows)
                );
                n_unflushed += n_rows;
                rows = rows.slice(n_rows, rows.size());
            }
        }
        flush(scale, histogram);
    }

  private:
    // The last group may also read bytes of the wide features. It adds those to spare sums.
    static Index count_unrolled(const BinLayout& layout) {
        const Index n =
            std::min({layout.n_narrow + GROUP_FEATURES - 1, layout.width(), MAX_UNROLLED});
        return n - n % GROUP_FEATURES;
    }

    // Where a feature's sums begin. A narrow one has 256, so that this is known at compile time.
    Index get_start(Index feature) const {
        const Index n_narrow = layout_.n_narrow;
        return feature < n_narrow
                   ? NARROW_BINS * feature
                   : wide_start_ + layout_.offsets[feature] - layout_.offsets[n_narrow];
    }

    // Give a sample's gradient and hessian the spare bits of a packed sum, and append a count of 1.
    static ALWAYS_INLINE uint64_t widen(int32_t packed, GradientScale scale) {
        const uint64_t gradient = scale.unpack_gradient(packed);
        const uint64_t hessian = scale.unpack_hessian(packed);
        return (gradient << (scale.hessian_width() + 2 * COUNT_BITS)) + (hessian << COUNT_BITS) + 1;
    }

    [[gnu::noinline]] void add_samples(
        View<const uint8_t, 2> bins,
        View<const int32_t> packed,
        GradientScale scale,
        View<const int32_t> rows
    ) {
        // The compiler must assume that a write to a sum changes the members, but not these copies.
        const BinLayout layout = layout_;
        const Index n_unrolled = n_unrolled_;
        const View<uint64_t> sums = sums_;
        const Index wide_shift = wide_start_ - layout.offsets[layout.n_narrow];
        const Index width = bins.shape(1);
        const auto prefetch_sample = [&](Index i) {
            prefetch(packed, i);
            prefetch(bins, i * width);
            prefetch(bins, i * width + width - 1);
        };

        for (Index k = 0; k < std::min(rows.size(), PREFETCH_DISTANCE); k++) {
            prefetch_sample(rows[k]);
        }
        for (Index k = 0; k < rows.size(); k++) {
            prefetch_sample(rows[std::min(k + PREFETCH_DISTANCE, rows.size() - 1)]);
            const View<const uint8_t> sample = bins[rows[k]];
            const uint64_t value = widen(packed[rows[k]], scale);
            // The constant bound lets the compiler unroll this loop.
            for (Index first = 0; first < MAX_UNROLLED; first += GROUP_FEATURES) {
                if (first >= n_unrolled) {
                    break;
                }
                // All loads come first, since a write could change the bins, for all it knows.
                const Index group[GROUP_FEATURES] = {
                    sample[first], sample[first + 1], sample[first + 2], sample[first + 3]
                };
                for (Index j = 0; j < GROUP_FEATURES; j++) {
                    sums[NARROW_BINS * (first + j) + group[j]] += value;
                }
            }
#pragma GCC unroll 4
            for (Index feature = n_unrolled; feature < layout.n_narrow; feature++) {
                sums[NARROW_BINS * feature + sample[feature]] += value;
            }
            for (Index feature = layout.n_narrow; feature < layout.n_features(); feature++) {
                const Index bin = read_wide_bin(sample, 2 * feature - layout.n_narrow);
                const Index at = wide_shift + layout.offsets[feature] + bin;
                sums[checked_index("bins", at, sums.size())] += value;
            }
        }
    }

    // Add the packed sums to a histogram, and zero them.
    template <class Int>
    void flush(GradientScale scale, View<Int, 2> histogram) {
        const Index hessian_bits = scale.hessian_width() + COUNT_BITS;
        const Index gradient_shift = hessian_bits + COUNT_BITS;
        const int64_t hessian_mask = (int64_t{1} << hessian_bits) - 1;
        for (Index feature = 0; feature < layout_.n_features(); feature++) {
            const Bins<Int> bins(histogram, layout_, feature);
            const Index start = get_start(feature);
            const View<uint64_t> sums = sums_.slice(start, start + bins.size());
            for (Index b = 0; b < bins.size(); b++) {
                const int64_t sum = sums[b];
                sums[b] = 0;
                bins.add(
                    b,
                    {sum >> gradient_shift, (sum >> COUNT_BITS) & hessian_mask, sum & FLUSH_SAMPLES}
                );
            }
        }
    }

    BinLayout layout_;
    Index n_unrolled_;
    Index wide_start_;
    Buffer<uint64_t> sums_;
};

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
                add(layout.offsets[feature] + read_wide_bin(sample, layout.first_byte(feature)));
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
