// The features of binned data.
//
// Dense binned data is a uint8 array of shape (n, width), where `width` is the number of bytes per
// sample. The first `n_narrow` features are *narrow* and take one byte each. The remaining features
// are *wide*: they have more than 256 bins and take two bytes each, in little-endian order.
//
// Sparse binned data is a CSR array of uint8, and has only narrow features. It stores each bin XOR
// the feature's *zero bin*, the bin of the value 0, so that zeros of the input take no space.
#pragma once

#include <algorithm>

#include "core/binding.h"
#include "core/checks.h"

namespace dml {

constexpr Index NARROW_BINS = 256;

// See `BinLayout` in ensemble/_binning.py.
struct BinLayout {
    Index n_narrow;
    View<const int64_t> offsets;  // each feature's first bin, then the total number of bins
    View<const int64_t> zero_bins;
    View<const uint8_t> is_category;
    FIELDS(n_narrow, offsets, zero_bins, is_category)

    Index n_features() const { return zero_bins.size(); }

    Index total_bins() const { return offsets[n_features()]; }

    Index n_bins(Index feature) const { return offsets[feature + 1] - offsets[feature]; }

    bool is_wide(Index feature) const { return feature >= n_narrow; }

    // Where a feature's bin begins among the bytes of a sample.
    Index first_byte(Index feature) const {
        return feature + std::max(feature - n_narrow, Index{0});
    }

    Index width() const { return first_byte(n_features()); }

    // Return the bin of one feature, given the bytes of a dense sample.
    ALWAYS_INLINE Index get_bin(View<const uint8_t> sample, Index feature) const {
        if (!is_wide(feature)) {
            return sample[feature];
        }
        return sample[first_byte(feature)] + NARROW_BINS * sample[first_byte(feature) + 1];
    }

    // Require that the arrays fit together. Return the largest number of bins of a feature.
    Index check() const {
        require_shape("offsets", offsets, {n_features() + 1});
        require_shape("is_category", is_category, {n_features()});
        require(n_features() > 0 && offsets[0] == 0, "offsets must begin with a feature at 0");
        checked_index("n_narrow", n_narrow, n_features() + 1);
        Index max_bins = 0;
        for (Index feature = 0; feature < n_features(); feature++) {
            const Index limit = is_wide(feature) ? NARROW_BINS * NARROW_BINS : NARROW_BINS;
            const Index start = offsets[feature];
            const Index stop = offsets[feature + 1];
            require(start < stop && stop <= start + limit, "offsets has a wrong number of bins");
            checked_index("zero_bins", zero_bins[feature], stop - start);
            max_bins = std::max(max_bins, stop - start);
        }
        return max_bins;
    }
};

// What the search for splits needs to know about each feature. Python passes its `TreeParameters`.
struct FeatureInfo {
    BinLayout layout;
    View<const int64_t> monotonic_cst;  // 1 for increasing, -1 for decreasing, 0 for none
    FIELDS(layout, monotonic_cst)

    // Like `BinLayout::check`.
    Index check() const {
        require_shape("monotonic_cst", monotonic_cst, {layout.n_features()});
        return layout.check();
    }
};

}  // namespace dml
