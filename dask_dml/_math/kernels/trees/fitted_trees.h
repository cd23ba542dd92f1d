// Fitted trees, whose arrays may come from a forged or damaged file.
//
// Kernels therefore follow the indices in them only through the methods here, which check each one
// as it is used. A pass over all nodes would take far longer than predicting a few samples does.
#pragma once

#include "trees/bits.h"
#include "trees/layout.h"

namespace dml {

// The nodes from `root` up to `end`.
struct Tree {
    Index root;
    Index end;

    ALWAYS_INLINE Index checked_node(Index node) const {
        require(root <= node && node < end, "a node lies outside its tree");
        return node;
    }
};

// See `TreeArrays` in ensemble/_predictor.py.
struct TreeArrays {
    View<const Index> roots;
    View<const Index> ends;
    View<const Index> outputs;
    View<const Index> columns;
    View<const Index> children;
    View<const Index> bitset_starts;
    View<const uint64_t> bitsets;
    View<const double, 2> values;
    FIELDS(roots, ends, outputs, columns, children, bitset_starts, bitsets, values)

    Index n_trees() const { return roots.size(); }

    Index n_nodes() const { return children.size(); }

    void check() const {
        require_shape("ends", ends, {n_trees()});
        require_shape("outputs", outputs, {n_trees()});
        require_shape("columns", columns, {n_nodes()});
        require_shape("bitset_starts", bitset_starts, {n_nodes()});
        require_shape("values", values, {n_nodes(), values.shape(1)});
    }

    ALWAYS_INLINE Tree get_tree(Index t) const {
        const Index end = checked_index("ends", ends[t], n_nodes() + 1);
        return {checked_index("roots", roots[t], end), end};
    }

    // The first of the consecutive outputs to which tree `t` adds its values.
    ALWAYS_INLINE Index get_output(Index t, Index n_outputs) const {
        require(values.shape(1) <= n_outputs, "the trees have more values than there are outputs");
        return checked_index("outputs", outputs[t], n_outputs - values.shape(1) + 1);
    }

    ALWAYS_INLINE bool is_leaf(Index node) const { return children[node] == node; }

    ALWAYS_INLINE Index get_column(Index node, const BinLayout& layout) const {
        return checked_index("columns", columns[node], layout.n_features());
    }

    // The right child follows the left one. Both come after their parent, so every descent ends.
    ALWAYS_INLINE Index get_left_child(Tree tree, Index node) const {
        const Index left = children[node];
        require(
            node < left && left < tree.end - 1, "children must follow their parent in its tree"
        );
        return left;
    }

    // Whether the split of `node` sends `bin` to the left.
    ALWAYS_INLINE bool goes_left(Index node, uint64_t bin) const {
        const uint64_t at = static_cast<uint64_t>(bitset_starts[node]) + bin / WORD_BITS;
        const uint64_t word = bitsets[checked_index("bitset_starts", at, bitsets.size())];
        return (word >> (bin % WORD_BITS)) & 1;
    }
};

}  // namespace dml
