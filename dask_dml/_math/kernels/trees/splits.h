// Finds the best split of a boosted tree's nodes, and the values of their children.
#pragma once

#include "trees/cell_sums.h"
#include "trees/nodes.h"

namespace dml {

// A built node and its sibling have this many children.
constexpr Index CHILDREN_PER_BUILT_NODE = 4;

// See `InteractionGroups` in ensemble/_gradients.py.
struct InteractionGroups {
    View<const Index> starts;
    View<const Index> features;
    FIELDS(starts, features)
};

// See `SplitSettings` in ensemble/_gradients.py.
struct SplitSettings {
    double l1_regularization;
    double l2_regularization;
    double min_samples_leaf;
    double min_gain;
    double tree_feature_fraction;
    double node_feature_fraction;
    double max_thresholds;
    std::optional<InteractionGroups> interaction_groups;
    FIELDS(
        l1_regularization,
        l2_regularization,
        min_samples_leaf,
        min_gain,
        tree_feature_fraction,
        node_feature_fraction,
        max_thresholds,
        interaction_groups
    )
};

// Find the best splits of the m `built` nodes and of their siblings, and add their children.
//
// - `pool`: has the histograms of the built nodes from `first_slot` on. A sibling's histogram is
//   computed by subtraction from the parent's, which it overwrites.
// - `sparse`: for sparse data, those histograms, which this puts into the pool.
// - `first_child`: the first of 4 m free rows of the table.
// - `scales`: the scale of each tree.
template <class Int>
void find_best_splits(
    View<const int64_t> built,
    View<Int, 3> pool,
    Index first_slot,
    std::optional<LevelCells<const int64_t>> sparse,
    const NodeTable& table,
    Index first_child,
    const FeatureInfo& features,
    const SplitSettings& settings,
    View<const GradientScale> scales,
    Index n_threads
);

}  // namespace dml
