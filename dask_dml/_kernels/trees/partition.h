// Keeps track of which samples of a block are in which node.
#pragma once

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
};

// Move the samples of a checked block into the children of the splits, one split after the other.
void apply_splits(
    const Block& block, const BinLayout& layout, Splits splits, View<int32_t> scratch
);

// Return the length of the `scratch` that `apply_splits` needs.
inline Index count_scratch_items(const Block& block) {
    return 2 * block.n_samples();
}

}  // namespace dml
