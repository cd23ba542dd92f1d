// Maps the values of features to bins.
#include <cmath>

#include "core/buffer.h"
#include "trees/layout.h"
#include "trees/transpose.h"

#ifdef __AVX2__
#include <immintrin.h>
#endif

namespace dml {
namespace {

// This many binary searches advance together.
constexpr Index GROUP_SIZE = 4;

// The sorted thresholds of one feature, padded with NaN so that their number is one less than a
// power of two. For a categorical feature, they are the known categories.
struct Thresholds {
    View<const double> values;
    bool is_category;

    // Return the number of thresholds below each of `x`, by a binary search without branches.
    //
    // Advancing several searches together hides the latency of their loads. Vectorizing them would
    // need gather instructions, which are slow on many CPUs.
    template <size_t N>
    ALWAYS_INLINE std::array<Index, N> count_below(std::array<double, N> x) const {
        // The leading bits of each count. `step` is the place value of the next bit.
        std::array<Index, N> bits = {};
        for (Index step = (values.size() + 1) >> 1; step > 0; step >>= 1) {
            for (size_t k = 0; k < N; k++) {
                const double pivot = values[(2 * bits[k] + 1) * step - 1];
                bits[k] = 2 * bits[k] + (pivot < x[k]);
            }
        }
        return bits;
    }

    // Missing values and unknown categories go to bin 0. A value that exceeds k thresholds goes to
    // bin k + 1.
    ALWAYS_INLINE Index choose_bin(double x, Index n_below) const {
        const bool is_known =
            is_category ? n_below < values.size() && values[n_below] == x : !std::isnan(x);
        return is_known ? n_below + 1 : 0;
    }
};

// See `Binner` in ensemble/_binning.py.
struct Binner {
    View<const Index> columns;
    View<const double> edges;
    View<const Index> starts;
    BinLayout layout;
    FIELDS(columns, edges, starts, layout)

    Index n_features() const { return layout.n_features(); }

    void check() const {
        layout.check();
        require_shape("columns", columns, {n_features()});
        require_shape("starts", starts, {n_features() + 1});
    }

    ALWAYS_INLINE Thresholds get_thresholds(Index feature) const {
        const Index stop = checked_index("starts", starts[feature + 1], edges.size() + 1);
        const Index start = checked_index("starts", starts[feature], stop + 1);
        const Index length = stop - start;
        const bool is_padded = (length & (length + 1)) == 0;
        require(is_padded, "the number of a feature's edges must be one less than a power of two");
        return {edges.slice(start, stop), layout.is_category[feature] != 0};
    }
};

// Write how many thresholds are below each of `x`, whose length is a multiple of `GROUP_SIZE`.
void search_by_halves(Thresholds thresholds, View<double> x, View<Index> n_below) {
    for (Index i = 0; i < x.size(); i += GROUP_SIZE) {
        const auto counts =
            thresholds.count_below<GROUP_SIZE>({x[i], x[i + 1], x[i + 2], x[i + 3]});
        for (Index k = 0; k < GROUP_SIZE; k++) {
            n_below[i + k] = counts[k];
        }
    }
}

#ifdef __AVX2__

constexpr Index FAN_OUT = 16;
// Below these numbers, halving takes so few steps, or is done so rarely, that it is faster.
constexpr Index MIN_FANNED_THRESHOLDS = 31;
constexpr Index MIN_FANNED_VALUES = 32;

// Return how many of `FAN_OUT` aligned numbers are below `x`.
ALWAYS_INLINE Index count_lanes_below(const double* numbers, __m256d x) {
    const auto is_below = [&](int k) {
        return _mm256_castpd_si256(_mm256_cmp_pd(_mm256_load_pd(numbers + 4 * k), x, _CMP_LT_OQ));
    };
    const __m256i masks = _mm256_packs_epi32(
        _mm256_packs_epi32(is_below(0), is_below(1)), _mm256_packs_epi32(is_below(2), is_below(3))
    );
    const unsigned n_bytes = __builtin_popcount(_mm256_movemask_epi8(masks));
    return n_bytes / 2;  // Packing has left each comparison two bytes.
}

// Like `search_by_halves`. Up to 255 thresholds take only two steps, each of which compares 16.
void search(Thresholds thresholds, View<double> x, View<Index> n_below) {
    const Index n_thresholds = thresholds.values.size();
    const bool is_too_small = n_thresholds < MIN_FANNED_THRESHOLDS || x.size() < MIN_FANNED_VALUES;
    if (is_too_small || n_thresholds >= FAN_OUT * FAN_OUT) {
        return search_by_halves(thresholds, x, n_below);
    }
    alignas(LINE_BYTES) double groups[FAN_OUT][FAN_OUT];
    alignas(LINE_BYTES) double last_of_group[FAN_OUT];
    for (Index k = 0; k < FAN_OUT * FAN_OUT; k++) {
        // No value exceeds the NaN at the end, so the search stays within the groups.
        const double threshold = k < n_thresholds ? thresholds.values[k] : NAN;
        groups[k / FAN_OUT][k % FAN_OUT] = threshold;
        last_of_group[k / FAN_OUT] = threshold;
    }
    for (Index i = 0; i < x.size(); i++) {
        const __m256d value = _mm256_set1_pd(x[i]);
        const Index group = count_lanes_below(last_of_group, value);
        n_below[i] = FAN_OUT * group + count_lanes_below(groups[group], value);
    }
}

#else

constexpr auto search = search_by_halves;

#endif

// Map the values in the binner's columns of X to bins.
template <class Float>
void map_to_bins(View<const Float, 2> X, Binner binner, View<uint8_t, 2> bins) {
    const Index n_rows = X.shape(0);
    binner.check();
    require_shape("bins", bins, {n_rows, binner.layout.width()});

    const Index n_padded = (n_rows + GROUP_SIZE - 1) / GROUP_SIZE * GROUP_SIZE;
    const auto values = zeros<double>(n_padded);
    const auto counts = empty<Index>(n_padded);
    const View<double> x = values;
    const View<Index> n_below = counts;
    for (Index feature = 0; feature < binner.n_features(); feature++) {
        const Thresholds thresholds = binner.get_thresholds(feature);
        const Index column = checked_index("columns", binner.columns[feature], X.shape(1));
        for (Index i = 0; i < n_rows; i++) {
            x[i] = X(i, column);
        }
        search(thresholds, x, n_below);
        const Index byte = binner.layout.first_byte(feature);
        const bool is_wide = binner.layout.is_wide(feature);
        for (Index i = 0; i < n_rows; i++) {
            const Index bin = thresholds.choose_bin(x[i], n_below[i]);
            bins(i, byte) = static_cast<uint8_t>(bin);
            if (is_wide) {
                bins(i, byte + 1) = static_cast<uint8_t>(bin >> 8);
            }
        }
    }
}

// Like `map_to_bins`, for a list of values, each with the index of its narrow feature.
void map_stored_values_to_bins(
    View<const double> values, View<const Index> features, Binner binner, View<uint8_t> bins
) {
    binner.check();
    require_shape("features", features, values.shape());
    require_shape("bins", bins, values.shape());

    for (Index i = 0; i < values.size(); i++) {
        const Index feature = checked_index("features", features[i], binner.n_features());
        const Thresholds thresholds = binner.get_thresholds(feature);
        const auto [n_below] = thresholds.count_below<1>({values[i]});
        bins[i] = static_cast<uint8_t>(thresholds.choose_bin(values[i], n_below));
    }
}

// Copy as many columns of `rows` as `columns` has rows, from `first_column` on.
template <class T>
void copy_columns(View<const T, 2> rows, Index first_column, View<T, 2> columns) {
    const Index n_columns = columns.shape(0);
    require_shape("columns", columns, {n_columns, rows.shape(0)});
    require(0 <= first_column && first_column <= rows.shape(1) - n_columns, "too few columns");
    transpose(rows, first_column, columns);
}

}  // namespace

void bind_bins(Module& module) {
    module.add_constant("NARROW_BINS", NARROW_BINS);
    module.add_kernel<copy_columns<uint8_t>, copy_columns<float>, copy_columns<double>>(
        "copy_columns", "rows, first_column, columns"
    );
    module.add_kernel<map_to_bins<double>, map_to_bins<float>>("map_to_bins", "X, binner, bins");
    module.add_kernel<map_stored_values_to_bins>(
        "map_stored_values_to_bins", "values, features, binner, bins"
    );
}

}  // namespace dml
