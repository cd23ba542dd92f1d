// The table of nodes of the trees that are being grown.
//
// The first rows of the table are the roots. All other nodes come in pairs of siblings, with the
// left one at an even index. A node's children are added when its best split is found, but that
// split is made only if `split_best_nodes` selects it.
#pragma once

#include "core/binding.h"
#include "core/checks.h"
#include "trees/bits.h"

namespace dml {

// The fields of a node. Its values and the bitset of its split are in separate arrays.
struct Node {
    Index tree;
    Index parent;
    Index depth;
    // A hash of the tree's seed and of the turns from the root to this node. Unlike the node's
    // index, it does not depend on the order in which nodes are split.
    uint64_t path;
    double n_samples;
    // Bounds on the values of the node and of those below it.
    double lower;
    double upper;
    double gain;       // of the node's best split; 0 if it has none, or none is known yet
    Index column;      // the feature of that split
    Index children;    // index of the left child
    Index pool_slot;   // for boosting, where the node's histogram is stored
    Index n_listed;    // for sparse data, how it is stored; see `ListSlot`
    Index n_features;  // for forests, how many features the node draws
    Index selection;   // the number of the latest selection of best splits that included this node
    bool can_split;
    bool is_split;
    FIELDS(
        tree,
        parent,
        depth,
        path,
        n_samples,
        lower,
        upper,
        gain,
        column,
        children,
        pool_slot,
        n_listed,
        n_features,
        selection,
        can_split,
        is_split
    )
};

// The m nodes of a batch of trees.
struct NodeTable {
    View<Node> nodes;
    View<double, 2> values;     // shape (m, values per node)
    View<uint64_t, 2> bitsets;  // Bit b of a row is set if the node's best split sends bin b left.
    FIELDS(nodes, values, bitsets)

    Index size() const { return nodes.size(); }

    // Return the node at an index that came from Python or from another node.
    Node& at(Index node_id) const { return nodes[checked_index("nodes", node_id, size())]; }

    // Require that the arrays fit together, and that a bitset has room for `max_bins`.
    void check(Index max_bins) const {
        require_shape("values", values, {size(), values.shape(1)});
        require(values.shape(1) > 0, "a node must have a value");
        require_shape("bitsets", bitsets, {size(), count_words(max_bins)});
    }
};

}  // namespace dml
