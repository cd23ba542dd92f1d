// The histograms of boosting.
//
// They are built from integers, whose sum does not depend on the order of addition. They hold
// 32-bit integers, or 64-bit integers for very large datasets and for gradients that are not
// packed.
#pragma once

#include <cmath>

#include "trees/block.h"
#include "trees/gradients.h"

namespace dml {

// A histogram has shape (3, bins), so that each kind of sum is contiguous. These are its rows.
enum HistogramRow : Index { GRADIENTS, HESSIANS, COUNTS, N_HISTOGRAM_ROWS };

// The columns of a request for histograms.
enum RequestField : Index { REQUEST_NODE, REQUEST_TREE, N_REQUEST_FIELDS };

// The scales keep true sums from overflowing, but a faulty worker may send anything.

template <class Int>
ALWAYS_INLINE Int wrapping_add(Int a, int64_t b) {
    using Unsigned = std::make_unsigned_t<Int>;
    return static_cast<Int>(static_cast<Unsigned>(a) + static_cast<Unsigned>(b));
}

template <class Int>
ALWAYS_INLINE Int wrapping_subtract(Int a, Int b) {
    using Unsigned = std::make_unsigned_t<Int>;
    return static_cast<Int>(static_cast<Unsigned>(a) - static_cast<Unsigned>(b));
}

// Sums over some samples, in the integer units of a histogram.
template <class Int>
struct IntegerSums {
    Int gradients = 0;
    Int hessians = 0;
    Int count = 0;

    template <class Other>
    ALWAYS_INLINE void add(IntegerSums<Other> other) {
        gradients = wrapping_add(gradients, other.gradients);
        hessians = wrapping_add(hessians, other.hessians);
        count = wrapping_add(count, other.count);
    }
};

// Some consecutive bins of a histogram.
template <class Int>
struct Bins {
    View<Int> gradients;
    View<Int> hessians;
    View<Int> counts;

    Bins(View<Int, 2> histogram, Index start, Index stop)
        : gradients(histogram[GRADIENTS].slice(start, stop)),
          hessians(histogram[HESSIANS].slice(start, stop)),
          counts(histogram[COUNTS].slice(start, stop)) {}

    // The bins of one feature.
    Bins(View<Int, 2> histogram, const BinLayout& layout, Index feature)
        : Bins(histogram, layout.offsets[feature], layout.offsets[feature + 1]) {}

    ALWAYS_INLINE Index size() const { return counts.size(); }

    ALWAYS_INLINE IntegerSums<Int> operator[](Index b) const {
        return {gradients[b], hessians[b], counts[b]};
    }

    ALWAYS_INLINE void add(Index b, IntegerSums<int64_t> sums) const {
        gradients[b] = wrapping_add(gradients[b], sums.gradients);
        hessians[b] = wrapping_add(hessians[b], sums.hessians);
        counts[b] = wrapping_add(counts[b], sums.count);
    }

    IntegerSums<int64_t> total() const {
        IntegerSums<int64_t> sums;
        for (Index b = 0; b < size(); b++) {
            sums.add((*this)[b]);
        }
        return sums;
    }

    // Add to one bin what all bins together lack of the `whole`.
    void complete(Index b, IntegerSums<int64_t> whole) const {
        IntegerSums<Int> present;
        for (Index k = 0; k < size(); k++) {
            present.add((*this)[k]);
        }
        gradients[b] =
            wrapping_add(wrapping_subtract(gradients[b], present.gradients), whole.gradients);
        hessians[b] =
            wrapping_add(wrapping_subtract(hessians[b], present.hessians), whole.hessians);
        counts[b] = wrapping_add(wrapping_subtract(counts[b], present.count), whole.count);
    }
};

template <class Int>
void add_histogram_row(View<Int> sums, View<Int> added) {
    for (Index i = 0; i < sums.size(); i++) {
        sums[i] = wrapping_add(sums[i], added[i]);
    }
}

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

// Some of a node's in-bag samples, which lie in one block.
struct BlockRows {
    const Block* block;
    View<const int32_t> rows;
};

// Like `PackedSums::build_histogram`, but slower, and also for sparse blocks and unpacked
// gradients.
template <class Int>
void build_any_histogram(
    const std::vector<BlockRows>& samples,
    BinLayout layout,
    Index tree,
    GradientScale scale,
    View<Int, 2> histogram
);

}  // namespace dml
