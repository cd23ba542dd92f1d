// Maps the values of features to bins.
#include <cmath>

#include "core/buffer.h"
#include "trees/layout.h"

namespace dml {
namespace {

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

// Map the values in the binner's columns of X to bins.
void map_to_bins(View<const double, 2> X, Binner binner, View<uint8_t, 2> bins) {
    constexpr Index group_size = 4;
    const Index n_rows = X.shape(0);
    binner.check();
    require_shape("bins", bins, {n_rows, binner.layout.width()});

    // The padding completes the last group of samples.
    const auto x = zeros<double>(n_rows + group_size - 1);
    const auto n_below = empty<Index>(n_rows + group_size - 1);
    for (Index feature = 0; feature < binner.n_features(); feature++) {
        const Thresholds thresholds = binner.get_thresholds(feature);
        const Index column = checked_index("columns", binner.columns[feature], X.shape(1));
        for (Index i = 0; i < n_rows; i++) {
            x[i] = X(i, column);
        }
        for (Index i = 0; i < n_rows; i += group_size) {
            const auto counts =
                thresholds.count_below<group_size>({x[i], x[i + 1], x[i + 2], x[i + 3]});
            for (Index k = 0; k < group_size; k++) {
                n_below[i + k] = counts[k];
            }
        }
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

}  // namespace

void bind_bins(Module& module) {
    module.add_constant("NARROW_BINS", NARROW_BINS);
    module.add_kernel<map_to_bins>("map_to_bins", "X, binner, bins");
    module.add_kernel<map_stored_values_to_bins>(
        "map_stored_values_to_bins", "values, features, binner, bins"
    );
}

}  // namespace dml
