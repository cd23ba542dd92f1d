// Best-first growth: which of the known splits are made.
#pragma once

#include "trees/layout.h"
#include "trees/nodes.h"
#include "trees/partition.h"

namespace dml {

// See `GrowthLimits` in ensemble/_grower.py.
struct GrowthLimits {
    double max_splits;
    double max_depth;
    double min_samples_split;
    double expected_min_gain;
    double final_fraction;
    FIELDS(max_splits, max_depth, min_samples_split, expected_min_gain, final_fraction)
};

// How many rows of the arrays of `Growth` are in use.
enum Length : Index { N_NODES, N_SPLITS, N_PENDING, N_LENGTHS };

// The state of a `TreeGrower`; see `Growth` in ensemble/_grower.py.
struct Growth {
    NodeTable table;
    FeatureInfo features;
    GrowthLimits limits;
    View<int64_t> selections;
    View<int32_t, 2> splits;
    View<uint64_t, 2> split_bitsets;
    View<int64_t> pending;
    View<int64_t> lengths;
    FIELDS(table, features, limits, selections, splits, split_bitsets, pending, lengths)

    Index n_trees() const { return selections.size(); }

    // The splits from number `first` on.
    Splits splits_after(Index first) const {
        const Index stop = lengths[N_SPLITS];
        return {splits.slice(first, stop), split_bitsets.slice(first, stop)};
    }

    void check() const;
};

// Make the next splits in each tree that has one of the `pending` nodes, which have been examined.
// Replace those by the smaller child of each new split whose children should be examined.
void split_best_nodes(const Growth& growth);

}  // namespace dml
