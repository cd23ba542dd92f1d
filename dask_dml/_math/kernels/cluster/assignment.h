// The results of assigning n samples to k clusters, whether the samples are dense or sparse.
#pragma once

#include "core/binding.h"
#include "core/checks.h"
#include "core/simd.h"

namespace dml {

struct AssignmentArrays {
    View<double> weights;    // the total sample weight of each cluster
    View<double, 2> sums;    // the weighted sum of each cluster's samples
    View<int32_t> labels;    // each sample's nearest center
    View<double> distance2;  // the squared distance from each sample to that center
    FIELDS(weights, sums, labels, distance2)

    ALWAYS_INLINE Index n_clusters() const { return weights.size(); }

    ALWAYS_INLINE void check_shapes(Index n_rows, Index sum_width) const {
        require(n_clusters() > 0, "there must be at least one center");
        require_shape("out.sums", sums, {n_clusters(), sum_width});
        require_shape("out.labels", labels, {n_rows});
        require_shape("out.distance2", distance2, {n_rows});
    }
};

// Return the squared distance between two zero-padded rows.
ALWAYS_INLINE double compute_distance2(View<const double> row, View<const double> center) {
    Vector sum_squares = splat(0.0);
    for (Index j = 0; j < row.size(); j += LANES) {
        const Vector difference = load(row, j) - load(center, j);
        sum_squares += difference * difference;
    }
    return total(sum_squares);
}

}  // namespace dml
