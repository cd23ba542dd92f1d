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

// How much of the arrays of `FlatTrees` is filled.
enum FlatLength : Index { N_FLAT_TREES, N_FLAT_NODES, N_FLAT_WORDS, N_FLAT_LENGTHS };

// See `FlatTrees` in ensemble/_grower.py.
struct FlatTrees {
    View<int64_t> roots;
    View<int64_t> node_ids;
    View<int64_t> columns;
    View<int64_t> children;
    View<int64_t> bitset_starts;
    View<uint64_t> bitsets;
    View<double, 2> values;
    View<double> gains;
    View<double> weights;
    View<int64_t> lengths;
    FIELDS(
        roots, node_ids, columns, children, bitset_starts, bitsets, values, gains, weights, lengths
    )

    void check(const NodeTable& table) const;
    bool has_room_for(const Growth& growth) const;
    // The smallest gain of a split of the last tree, or 0 if it has none.
    double last_min_gain() const;
};

// Begin anew, with one pending root for each of the `paths`. Node t is the root of tree t.
void plant_roots(const Growth& growth, View<const uint64_t> paths, double max_value);

// Append each tree to `flat`, in breadth-first order, with its values multiplied by `shrinkage`.
//
// The splits that were not part of a tree's latest selection are pruned.
void flatten_trees(const Growth& growth, double shrinkage, const FlatTrees& flat);

// Make the next splits in each tree that has one of the `pending` nodes, which have been examined.
// Replace those by the smaller child of each new split whose children should be examined.
void split_best_nodes(const Growth& growth);

}  // namespace dml
