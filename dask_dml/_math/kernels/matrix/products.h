// The product of two panels, from which all deterministic matrix products are built.
#pragma once

#include "core/simd.h"

namespace dml {

// A matrix of eight rows, which lie among `values` in any order.
struct StridedPanel {
    View<const double> values;
    Index start;
    Index row_stride;
    Index column_stride;

    ALWAYS_INLINE double operator()(Index row, Index column) const {
        return values[start + row * row_stride + column * column_stride];
    }
};

// Multiply `left`, of shape (8, m), by `right`, of shape (m, 8), and add the result to the tile of
// `out` whose first item is `out(first_row, first_column)`.
//
// The m terms of each entry are summed in index order.
ALWAYS_INLINE void add_tile(
    StridedPanel left,
    View<const double, 2> right,
    View<double, 2> out,
    Index first_row,
    Index first_column
) {
    assert(right.shape(1) == LANES);
    // This many accumulators fit in the registers of the CPU.
    constexpr Index n_rows_at_once = REGISTER_LANES;
    for (Index row = 0; row < LANES; row += n_rows_at_once) {
        auto sums = zero_vectors<n_rows_at_once>();
        for (Index i = 0; i < right.shape(0); i++) {
            const Vector factors = load(right, i * LANES);
            for (Index r = 0; r < n_rows_at_once; r++) {
                sums[r] += splat(left(row + r, i)) * factors;
            }
        }
        for (Index r = 0; r < n_rows_at_once; r++) {
            add_to(out[first_row + row + r], first_column, sums[r]);
        }
    }
}

}  // namespace dml
