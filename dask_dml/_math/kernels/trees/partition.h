// Keeps track of which samples of a block are in which node.
#pragma once

#include "trees/bits.h"
#include "trees/block.h"

namespace dml {

// The columns of a table of splits: the node that is split, its left child, and the feature.
enum SplitField : Index { SPLIT_NODE, SPLIT_CHILD, SPLIT_COLUMN, N_SPLIT_FIELDS };

// See `Splits` in ensemble/_grower.py.
struct Splits {
    View<const int32_t, 2> table;
    View<const uint64_t, 2> bitsets;
    FIELDS(table, bitsets)

    Index size() const { return table.shape(0); }

    // The splits from position `n` on, if there are any.
    Splits after(Index n) const {
        const Index first = std::clamp(n, Index{0}, size());
        return {table.slice(first, size()), bitsets.slice(first, size())};
    }

    void check(const BinLayout& layout) const {
        require_shape("table", table, {size(), N_SPLIT_FIELDS});
        require_shape("bitsets", bitsets, {size(), count_words(layout.check())});
    }
};

// Put all samples into the root of each tree, with the in-bag samples first.
//
// `is_drawn` has one row for each tree, or a single row that applies to all of them.
void init_sample_indices(View<const bool, 2> is_drawn, const Partition& partition);

// Add each leaf's values to the raw predictions (K, n) of its samples, from `first_group` on.
//
// The values of a leaf belong to consecutive outputs, starting at its entry in `outputs`.
void add_leaf_values(
    const Partition& partition,
    Group first_group,
    View<const int64_t> leaves,
    View<const int64_t> outputs,
    View<const double, 2> values,
    View<double, 2> raw_predictions
);

// Move the samples of a checked block into the children of the splits, one split after the other.
void apply_splits(
    const Block& block, const BinLayout& layout, Splits splits, View<int32_t> scratch
);

// Return the length of the `scratch` that `apply_splits` needs.
inline Index count_scratch_items(const Block& block) {
    return 2 * block.n_samples();
}

}  // namespace dml
