// Learns the thresholds between the bins of numeric features.
#include <algorithm>
#include <cmath>
#include <functional>
#include <limits>

#include "core/binding.h"
#include "core/bisect.h"
#include "core/buffer.h"
#include "core/checks.h"

namespace dml {
namespace {

// The number of thresholds of a feature that no tree could split.
constexpr Index UNSPLITTABLE = -1;
// More than the rounding error of a sum of fractions of bins, and less than the fraction of a row.
constexpr double BIN_ROUNDING = 1e-7;
// If a feature is zero in this fraction of the samples, each of its other bins gets at least this
// many samples. Otherwise, most bins of a vocabulary would hold a single document.
constexpr double SPARSE_FRACTION = 0.9;
constexpr Index SPARSE_BIN_SAMPLES = 3;

// See `BinSettings` in ensemble/_thresholds.py.
struct BinSettings {
    Index n_rows;
    Index max_bins;
    Index min_samples;
    double equal_width_fraction;
    FIELDS(n_rows, max_bins, min_samples, equal_width_fraction)

    void check() const {
        require(n_rows >= 0 && max_bins > 0, "n_rows and max_bins must be positive");
        const bool is_fraction = 0.0 <= equal_width_fraction && equal_width_fraction < 1.0;
        require(is_fraction, "equal_width_fraction must be in [0, 1)");
    }
};

// A feature's distinct values in ascending order, and how often each occurs.
struct Distribution {
    View<const double> values;
    View<const Index> counts;
    FIELDS(values, counts)

    Index size() const { return counts.size(); }

    // Return how many values are below `x`. That includes a leading NaN; see `_bin_ranges`.
    Index count_below(double x) const {
        return bisect(size(), [&](Index k) { return !(values[k] >= x); });
    }

    Index count_zeros() const {
        const Index at = count_below(0.0);
        return at < size() && values[at] == 0.0 ? counts[at] : 0;
    }
};

// Return the samples of a full bin, if each value that would overfill one gets a bin to itself.
double count_samples_per_bin(View<const Index> counts, Index n_samples, Index n_bins) {
    std::vector<Index> repeated;
    for (Index k = 0; k < counts.size(); k++) {
        if (counts[k] > 1) {
            repeated.push_back(counts[k]);
        }
    }
    const Index n_candidates = std::min<Index>(repeated.size(), n_bins - 1);
    std::partial_sort(
        repeated.begin(), repeated.begin() + n_candidates, repeated.end(), std::greater()
    );
    for (Index k = 0; k < n_candidates && repeated[k] > double(n_samples) / n_bins; k++) {
        n_samples -= repeated[k];
        n_bins--;
    }
    return double(n_samples) / n_bins;
}

// Append the ends of bins that have about equally many samples.
void divide_by_frequency(
    View<const Index> counts, Index n_samples, Index n_bins, std::vector<Index>& ends
) {
    const double samples_per_bin = count_samples_per_bin(counts, n_samples, n_bins);
    const auto to_fraction = [=](Index count) { return std::min(count / samples_per_bin, 1.0); };
    const double fraction_of_one = to_fraction(1);  // Most values need no division.
    // Each value takes up a fraction of a bin, and belongs to the bin that its middle falls into.
    double n_filled = 0.0;
    double previous_bin = 0.0;
    for (Index k = 0; k < counts.size(); k++) {
        const double fraction = counts[k] == 1 ? fraction_of_one : to_fraction(counts[k]);
        n_filled += fraction;
        const double middle = n_filled - 0.5 * fraction + BIN_ROUNDING;
        if (middle >= previous_bin + 1.0) {
            previous_bin = std::floor(middle);
            ends.push_back(k - 1);
        }
    }
}

// Append the last value below each of `n_thresholds` that divide the finite range evenly.
void divide_by_width(Distribution feature, Index n_thresholds, std::vector<Index>& ends) {
    const Index last = feature.size() - 1;
    const double lowest = feature.values[std::isinf(feature.values[0]) ? 1 : 0];
    const double highest = feature.values[std::isinf(feature.values[last]) ? last - 1 : last];
    for (Index k = 1; k <= n_thresholds; k++) {
        const double step = double(k) / (n_thresholds + 1);
        const Index last_below = feature.count_below((1.0 - step) * lowest + step * highest) - 1;
        ends.push_back(std::clamp(last_below, Index{0}, last - 1));  // with a value on either side
    }
}

// Return the index of the last value of each bin but the last one.
//
// Returns nothing if no split could put `min_samples` samples on each side.
std::optional<std::vector<Index>> choose_bin_ends(Distribution feature, BinSettings settings) {
    const Index n_rows = settings.n_rows;
    Index n_present = 0;
    Index max_count = 0;
    for (Index k = 0; k < feature.size(); k++) {
        n_present += checked_index("counts", feature.counts[k], n_rows - n_present + 1);
        max_count = std::max(max_count, feature.counts[k]);
    }
    if (n_rows - std::max(max_count, n_rows - n_present) < settings.min_samples) {
        return std::nullopt;
    }

    const Index n_zeros = feature.count_zeros();
    Index n_bins = settings.max_bins;
    if (n_zeros >= SPARSE_FRACTION * n_rows) {
        n_bins = std::min(n_bins, 3 + (n_rows - n_zeros) / SPARSE_BIN_SAMPLES);
    }
    std::vector<Index> ends;
    if (feature.size() <= n_bins) {
        for (Index k = 0; k < feature.size() - 1; k++) {
            ends.push_back(k);
        }
        return ends;
    }
    const Index n_by_width = settings.equal_width_fraction * n_bins;
    divide_by_width(feature, n_by_width, ends);
    divide_by_frequency(feature.counts, n_present, n_bins - n_by_width, ends);
    std::sort(ends.begin(), ends.end());
    ends.erase(std::unique(ends.begin(), ends.end()), ends.end());
    return ends;
}

// Write a finite threshold after each of the `ends`, and return how many of them differ.
Index place_thresholds(Distribution feature, const std::vector<Index>& ends, View<double> out) {
    constexpr double largest = std::numeric_limits<double>::max();
    checked_index("thresholds", ends.size(), out.size() + 1);
    double* stop = out.begin();
    for (const Index end : ends) {
        const double middle = 0.5 * feature.values[end] + 0.5 * feature.values[end + 1];
        *stop++ = std::isnan(middle) ? 0.0 : std::clamp(middle, -largest, largest);
    }
    const Index last = feature.size() - 1;
    const bool has_infinity =
        last > 0 && (std::isinf(feature.values[0]) || std::isinf(feature.values[last]));
    return (has_infinity ? std::unique(out.begin(), stop) : stop) - out.begin();
}

// Write the `ends` of one feature's bins and its `thresholds`, and leave the rest of both as it is.
//
// Returns the number of thresholds, or `UNSPLITTABLE`.
Index divide_distribution(
    Distribution feature, BinSettings settings, View<Index> ends, View<double> thresholds
) {
    settings.check();
    require_shape("values", feature.values, feature.counts.shape());
    const auto chosen = choose_bin_ends(feature, settings);
    if (!chosen) {
        return UNSPLITTABLE;
    }
    checked_index("ends", chosen->size(), ends.size() + 1);
    std::copy(chosen->begin(), chosen->end(), ends.begin());
    return place_thresholds(feature, *chosen, thresholds);
}

// Append each run of equal numbers after the first `size` values and counts. Return the new size.
template <class Float>
Index add_runs(
    const Float* begin, const Float* end, View<double> values, View<Index> counts, Index size
) {
    Index run_length = 0;
    Float previous = NAN;
    for (const Float* x = begin; x != end; x++) {
        const bool is_new = *x != previous;
        size += is_new;
        run_length = is_new ? 1 : run_length + 1;
        values[size - 1] = *x;
        counts[size - 1] = run_length;
        previous = *x;
    }
    return size;
}

// Write the distinct `values` of a column without NaN, and their `counts`. Return their number.
//
// The column may lack some of the zeros among its `n_rows` values. It is sorted in place.
template <class Float>
Index count_distinct(View<Float> column, Index n_rows, View<double> values, View<Index> counts) {
    require(column.size() <= n_rows, "a column has more values than there are rows");
    require(column.size() < values.size(), "values must be longer than the column");
    require_shape("counts", counts, values.shape());
    Float* begin = column.begin();
    Float* end = std::partition(begin, column.end(), [](Float x) { return !std::isnan(x); });
    if (!std::is_sorted(begin, end)) {
        std::sort(begin, end);
    }
    const auto [zeros_begin, zeros_end] = std::equal_range(begin, end, Float{0});
    const Index n_negative = add_runs(begin, zeros_begin, values, counts, 0);
    values[n_negative] = 0.0;
    counts[n_negative] = n_rows - column.size() + (zeros_end - zeros_begin);
    const bool has_zeros = counts[n_negative] > 0;
    return add_runs(zeros_end, end, values, counts, n_negative + has_zeros);
}

// Write the thresholds of each column to its row of `thresholds`, and their number to `lengths`.
//
// A column has the `values` from one of the `starts` to the next; see `count_distinct`.
template <class Float>
void learn_thresholds(
    View<Float> values,
    View<const Index> starts,
    BinSettings settings,
    View<double, 2> thresholds,
    View<Index> lengths
) {
    settings.check();
    require_shape("starts", starts, {lengths.size() + 1});
    require_shape("thresholds", thresholds, {lengths.size(), settings.max_bins});
    const Index capacity = std::min(settings.n_rows, values.size()) + 1;
    const auto distinct = empty<double>(capacity);
    const auto counts = empty<Index>(capacity);
    for (Index j = 0; j < lengths.size(); j++) {
        const Index stop = checked_index("starts", starts[j + 1], values.size() + 1);
        const Index start = checked_index("starts", starts[j], stop + 1);
        const Index n =
            count_distinct(values.slice(start, stop), settings.n_rows, distinct, counts);
        const Distribution feature{distinct.slice(0, n), counts.slice(0, n)};
        const auto ends = choose_bin_ends(feature, settings);
        lengths[j] = ends ? place_thresholds(feature, *ends, thresholds[j]) : UNSPLITTABLE;
    }
}

}  // namespace

void bind_thresholds(Module& module) {
    module.add_constant("UNSPLITTABLE", UNSPLITTABLE);
    module.add_kernel<count_distinct<double>>("count_distinct", "column, n_rows, values, counts");
    module.add_kernel<divide_distribution>(
        "divide_distribution", "feature, settings, ends, thresholds"
    );
    module.add_kernel<learn_thresholds<float>, learn_thresholds<double>>(
        "learn_thresholds", "values, starts, settings, thresholds, lengths"
    );
}

}  // namespace dml
