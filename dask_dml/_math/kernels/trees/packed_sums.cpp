// These loops are fast only while the sums that they update fit in the L1 cache. Each therefore
// takes a few features at a time, whose number is a constant, so that the compiler unrolls it.
#include "trees/packed_sums.h"

#include <algorithm>
#include <utility>

namespace dml {
namespace {

// A packed sum must be flushed after this many samples, before its count overflows.
constexpr Index FLUSH_SAMPLES = (1 << COUNT_BITS) - 1;
// Columns are read if a node has at least this fraction of the samples between its first and last.
constexpr double MIN_COLUMN_DENSITY = 0.75;
constexpr Index COLUMN_FEATURES = 6;
// Up to this many features are read straight from the rows. More are gathered in groups first.
constexpr Index MAX_ROW_FEATURES = 32;
constexpr Index GATHERED_FEATURES = 8;
constexpr Index GATHERED_SAMPLES = 2048;
// Keeps the groups from lying a power of two apart, where they would compete for cache lines.
constexpr Index GATHERED_PADDING = LINE_BYTES / GATHERED_FEATURES;
// The loops prefetch the data of the sample that they will reach this many steps later.
constexpr Index PREFETCH_DISTANCE = 24;

// Call `function` with `n` as a constant, if it is from 1 to MAX.
template <Index MAX, class Function>
ALWAYS_INLINE void with_constant(Index n, Function function) {
    if (n == MAX) {
        function(std::integral_constant<Index, MAX>());
    } else if constexpr (MAX > 1) {
        with_constant<MAX - 1>(n, function);
    }
}

// Add one sample to N narrow features, whose bins `get_bin` returns.
template <Index N, class GetBin>
ALWAYS_INLINE void add_sample(View<uint64_t> sums, uint64_t value, GetBin get_bin) {
    constexpr Index group_size = N <= GATHERED_FEATURES ? N : 4;
#pragma GCC unroll 8
    for (Index first = 0; first < N; first += group_size) {
        // All loads come first, since for all the compiler knows, a write could change the bins.
        const Index n = std::min(group_size, N - first);
        std::array<Index, group_size> bins = {};
        for (Index j = 0; j < n; j++) {
            bins[j] = get_bin(first + j);
        }
        for (Index j = 0; j < n; j++) {
            sums[NARROW_BINS * (first + j) + bins[j]] += value;
        }
    }
}

Index count_sums(const BinLayout& layout) {
    const Index n_wide_bins = layout.total_bins() - layout.offsets[layout.n_narrow];
    return NARROW_BINS * layout.n_narrow + n_wide_bins;
}

Index count_gathered_groups(const BinLayout& layout) {
    return layout.n_narrow > MAX_ROW_FEATURES ? layout.n_narrow / GATHERED_FEATURES : 0;
}

}  // namespace

// Some samples of a block.
struct PackedSums::Samples {
    View<const int32_t> rows;    // their indices
    View<const int32_t> packed;  // of all samples of the block
    GradientScale scale;

    ALWAYS_INLINE Index size() const { return rows.size(); }

    Samples slice(Index start, Index stop) const {
        return {rows.slice(start, stop), packed, scale};
    }

    // How many rows of the block lie from the first sample to the last.
    Index count_spanned() const { return rows[size() - 1] - rows[0] + 1; }

    // Whether they ascend, and are most of the rows that they span.
    bool are_dense() const {
        if (size() < MIN_COLUMN_DENSITY * count_spanned()) {
            return false;
        }
        int32_t n_descents = 0;
        for (Index k = 1; k < size(); k++) {
            n_descents += rows[k] <= rows[k - 1];
        }
        return n_descents == 0;
    }

    // Give a row's gradient and hessian the spare bits of a packed sum, and append a count of 1.
    ALWAYS_INLINE uint64_t widen(Index row) const {
        const uint64_t gradient = scale.unpack_gradient(packed[row]);
        const uint64_t hessian = scale.unpack_hessian(packed[row]);
        return (gradient << (scale.hessian_width() + 2 * COUNT_BITS)) + (hessian << COUNT_BITS) + 1;
    }

    // Call `visit(k, row)` for each sample, and `fetch(row)` some steps earlier.
    template <class Fetch, class Visit>
    ALWAYS_INLINE void for_each(Fetch fetch, Visit visit) const {
        const auto fetch_all = [&](Index row) {
            prefetch(packed, row);
            fetch(row);
        };
        for (Index k = 0; k < std::min(size(), PREFETCH_DISTANCE); k++) {
            fetch_all(rows[k]);
        }
        for (Index k = 0; k < size(); k++) {
            fetch_all(rows[std::min(k + PREFETCH_DISTANCE, size() - 1)]);
            visit(k, rows[k]);
        }
    }
};

PackedSums::PackedSums(const BinLayout& layout)
    : layout_(layout),
      sums_(zeros<uint64_t>(count_sums(layout))),
      values_(empty<uint64_t>(Index(FLUSH_SAMPLES / MIN_COLUMN_DENSITY) + 1)),
      gathered_(empty<uint8_t>(
          count_gathered_groups(layout), GATHERED_SAMPLES + GATHERED_PADDING, GATHERED_FEATURES
      )) {}

Index PackedSums::count_bytes(const BinLayout& layout) {
    const Index n_gathered = count_gathered_groups(layout) * GATHERED_FEATURES * GATHERED_SAMPLES;
    return count_sums(layout) * sizeof(uint64_t) + n_gathered;
}

View<uint64_t> PackedSums::get_sums(Index feature) const {
    const Index n_narrow = std::min(feature, layout_.n_narrow);
    const Index n_wide_bins = layout_.offsets[feature] - layout_.offsets[n_narrow];
    return sums_.slice(NARROW_BINS * n_narrow + n_wide_bins, sums_.size());
}

template <class Int>
void PackedSums::build_histogram(
    const std::vector<BlockRows>& samples, Index tree, GradientScale scale, View<Int, 2> histogram
) {
    Index n_unflushed = 0;
    bool is_first = true;
    for (const auto& [block, rows] : samples) {
        Samples rest{rows, block->contributions[tree], scale};
        while (rest.size() > 0) {
            if (n_unflushed == FLUSH_SAMPLES) {
                flush(scale, std::exchange(is_first, false), histogram);
                n_unflushed = 0;
            }
            const Index n_samples = std::min(FLUSH_SAMPLES - n_unflushed, rest.size());
            add_samples(*block->dense, rest.slice(0, n_samples));
            n_unflushed += n_samples;
            rest = rest.slice(n_samples, rest.size());
        }
    }
    flush(scale, is_first, histogram);
}

void PackedSums::add_samples(const DenseBins& bins, Samples samples) {
    if (bins.by_columns && samples.are_dense()) {
        add_by_columns(*bins.by_columns, samples);
    } else if (gathered_.empty()) {
        add_by_rows(bins.by_rows, 0, samples);
    } else {
        for (Index start = 0; start < samples.size(); start += GATHERED_SAMPLES) {
            const Index stop = std::min(start + GATHERED_SAMPLES, samples.size());
            const Index n_gathered = gathered_.shape(0) * GATHERED_FEATURES;
            add_gathered(bins.by_rows, samples.slice(start, stop));
            add_by_rows(bins.by_rows, n_gathered, samples.slice(start, stop));
        }
    }
    for (Index feature = layout_.n_narrow; feature < layout_.n_features(); feature++) {
        add_wide_feature(bins, feature, samples);
    }
}

// Visit all rows that the samples span, in order. Those of other nodes add 0.
void PackedSums::add_by_columns(View<const uint8_t, 2> columns, const Samples samples) {
    const Index first_row = samples.rows[0];
    const Index n_spanned = samples.count_spanned();
    const View<uint64_t> values = values_.slice(0, n_spanned);
    if (n_spanned == samples.size()) {
        for (Index i = 0; i < n_spanned; i++) {
            values[i] = samples.widen(first_row + i);
        }
    } else {
        values.fill(0);
        for (Index k = 0; k < samples.size(); k++) {
            const Index row = samples.rows[k];
            values[row - first_row] = samples.widen(row);
        }
    }

    for (Index first = 0; first < layout_.n_narrow; first += COLUMN_FEATURES) {
        const Index stop = std::min(first + COLUMN_FEATURES, layout_.n_narrow);
        const View<uint64_t> sums = get_sums(first);
        const View<const uint8_t, 2> group = columns.slice(first, stop);
        with_constant<COLUMN_FEATURES>(stop - first, [=](auto n_features) {
            for (Index i = 0; i < n_spanned; i++) {
                add_sample<n_features>(sums, values[i], [&](Index j) {
                    return group(j, first_row + i);
                });
            }
        });
    }
}

// Add the narrow features from `first_feature` on.
void PackedSums::add_by_rows(View<const uint8_t, 2> rows, Index first_feature, Samples samples) {
    const View<uint64_t> sums = get_sums(first_feature);
    with_constant<MAX_ROW_FEATURES>(layout_.n_narrow - first_feature, [=](auto n_features) {
        constexpr Index N = n_features;
        const auto fetch = [=](Index row) {
            prefetch(rows, row * rows.shape(1) + first_feature);
            prefetch(rows, row * rows.shape(1) + first_feature + N - 1);
        };
        const Samples local = samples;
        local.for_each(fetch, [=](Index, Index row) {
            const View<const uint8_t> sample = rows[row];
            add_sample<N>(sums, local.widen(row), [&](Index j) {
                return sample[first_feature + j];
            });
        });
    });
}

// Read each row once, and then add one whole group of features at a time.
void PackedSums::add_gathered(View<const uint8_t, 2> rows, const Samples samples) {
    const View<uint64_t> values = values_;
    const View<uint8_t, 3> gathered = gathered_;
    const Index width = rows.shape(1);
    const auto fetch = [=](Index row) {
        for (Index at = 0; at < width; at += LINE_BYTES) {
            prefetch(rows, row * width + at);
        }
        prefetch(rows, row * width + width - 1);
    };
    samples.for_each(fetch, [=](Index k, Index row) {
        values[k] = samples.widen(row);
        for (Index group = 0; group < gathered.shape(0); group++) {
            const char* bins = rows[row].bytes() + group * GATHERED_FEATURES;
            std::memcpy(gathered[group][k].bytes(), bins, GATHERED_FEATURES);
        }
    });

    for (Index group = 0; group < gathered.shape(0); group++) {
        const View<uint64_t> sums = get_sums(group * GATHERED_FEATURES);
        const View<uint8_t> bins = gathered[group].flat();
        for (Index k = 0; k < samples.size(); k++) {
            add_sample<GATHERED_FEATURES>(sums, values[k], [&](Index j) {
                return bins[k * GATHERED_FEATURES + j];
            });
        }
    }
}

void PackedSums::add_wide_feature(const DenseBins& bins, Index feature, const Samples samples) {
    const View<uint64_t> sums = get_sums(feature).slice(0, layout_.n_bins(feature));
    const DenseColumn column = bins.column(layout_, feature);
    for (Index k = 0; k < samples.size(); k++) {
        const Index row = samples.rows[k];
        sums[checked_index("bins", column.get_bin<true>(row), sums.size())] += samples.widen(row);
    }
}

template <class Int>
void PackedSums::flush(GradientScale scale, bool is_first, View<Int, 2> histogram) {
    const Index hessian_bits = scale.hessian_width() + COUNT_BITS;
    const Index gradient_shift = hessian_bits + COUNT_BITS;
    const int64_t hessian_mask = (int64_t{1} << hessian_bits) - 1;
    for (Index feature = 0; feature < layout_.n_features(); feature++) {
        const Bins<Int> bins(histogram, layout_, feature);
        const View<uint64_t> sums = get_sums(feature);
        for (Index b = 0; b < bins.size(); b++) {
            const int64_t sum = sums[b];
            sums[b] = 0;
            const IntegerSums<Int> before = is_first ? IntegerSums<Int>() : bins[b];
            bins.gradients[b] = wrapping_add(before.gradients, sum >> gradient_shift);
            bins.hessians[b] = wrapping_add(before.hessians, (sum >> COUNT_BITS) & hessian_mask);
            bins.counts[b] = wrapping_add(before.count, sum & FLUSH_SAMPLES);
        }
    }
}

template void
PackedSums::build_histogram(const std::vector<BlockRows>&, Index, GradientScale, View<int32_t, 2>);
template void
PackedSums::build_histogram(const std::vector<BlockRows>&, Index, GradientScale, View<int64_t, 2>);

}  // namespace dml
