// A tree keeps only the splits that best-first growth would make. A new child has no gain until it
// is examined, so a split may later be displaced by a better one. We therefore postpone splits
// whose gain is low, as long as there are enough others.
#include "trees/selection.h"

#include <algorithm>
#include <cmath>
#include <queue>

namespace dml {
namespace {

// A split whose gain is below the smallest gain expected in the finished tree will probably be
// discarded. Such splits are postponed if at least this fraction of the candidate splits reach the
// expected gain.
constexpr double HIGH_GAIN_FRACTION = 0.25;

// Return the index of a node's left child. Since it is larger, no walk down a tree can be endless.
Index get_left_child(const NodeTable& table, Index node_id) {
    const Index left = table.at(node_id).children;
    require(node_id < left && left < table.size() - 1, "a node's children must come after it");
    return left;
}

// Clip the children's values to a node's bounds, and apply its monotonic constraint.
//
// Each child also gets its own bounds, so that the leaves below it respect the constraint too.
void bound_children(const NodeTable& table, View<const int64_t> monotonic_cst, Index parent_id) {
    const Index left = get_left_child(table, parent_id);
    const Node& parent = table.nodes[parent_id];
    const View<double, 2> values = table.values;
    for (Index child : {left, left + 1}) {
        table.nodes[child].lower = parent.lower;
        table.nodes[child].upper = parent.upper;
        values(child, 0) = std::min(std::max(values(child, 0), parent.lower), parent.upper);
    }
    const Index constraint =
        monotonic_cst[checked_index("column", parent.column, monotonic_cst.size())];
    if (constraint != 0) {
        const double middle = 0.5 * (values(left, 0) + values(left + 1, 0));
        const Index low_child = constraint > 0 ? left : left + 1;
        const Index high_child = constraint > 0 ? left + 1 : left;
        table.nodes[low_child].upper = middle;
        table.nodes[high_child].lower = middle;
        values(low_child, 0) = std::min(values(low_child, 0), middle);
        values(high_child, 0) = std::max(values(high_child, 0), middle);
    }
}

// Bound the children of each of the `parents`, in this order.
void bound_all_children(const Growth& growth, View<const int64_t> parents) {
    growth.check();
    for (Index i = 0; i < parents.size(); i++) {
        bound_children(growth.table, growth.features.monotonic_cst, parents[i]);
    }
}

// Choose up to `max_splits` nodes of one tree to split.
//
// Starting at `root`, we repeatedly take the node with the highest gain among those whose parent
// has been taken. A gain of 0 means that no split is known.
std::vector<Index> select_splits(const NodeTable& table, Index root, double max_splits) {
    const View<Node> nodes = table.nodes;
    const auto for_children_with_gain = [&](Index node_id, auto take) {
        if (nodes[node_id].is_split) {
            const Index left = get_left_child(table, node_id);
            for (Index child : {left, left + 1}) {
                if (nodes[child].gain > 0.0) {
                    take(child);
                }
            }
        }
    };

    // First try to take every node that has a gain, which needs no heap. `selected` doubles as the
    // queue of nodes whose children are still to be visited.
    std::vector<Index> selected;
    if (nodes[root].gain > 0.0) {
        selected.push_back(root);
    }
    for (size_t i = 0; i < selected.size() && selected.size() <= max_splits; i++) {
        for_children_with_gain(selected[i], [&](Index child) { selected.push_back(child); });
    }
    if (selected.size() <= max_splits) {
        return selected;
    }

    // There are too many, so start again, best gain first. The hash `path` breaks ties.
    const auto is_worse = [nodes](Index one, Index other) {
        const Node& a = nodes[one];
        const Node& b = nodes[other];
        return a.gain < b.gain || (a.gain == b.gain && a.path > b.path);
    };
    std::priority_queue<Index, std::vector<Index>, decltype(is_worse)> heap(is_worse);
    heap.push(root);
    selected.clear();
    while (selected.size() < max_splits && !heap.empty()) {
        selected.push_back(heap.top());
        heap.pop();
        for_children_with_gain(selected.back(), [&](Index child) { heap.push(child); });
    }
    return selected;
}

// Append a node's best split to the splits, and initialize its children.
void make_split(const Growth& growth, Index node_id) {
    const NodeTable& table = growth.table;
    const Index left = get_left_child(table, node_id);
    const Index number = checked_index("splits", growth.lengths[N_SPLITS], growth.splits.shape(0));
    Node& node = table.nodes[node_id];
    bound_children(table, growth.features.monotonic_cst, node_id);
    node.is_split = true;
    growth.splits(number, SPLIT_NODE) = node_id;
    growth.splits(number, SPLIT_CHILD) = left;
    growth.splits(number, SPLIT_COLUMN) = node.column;
    const View<uint64_t> bitset = table.bitsets[node_id];
    std::copy(bitset.begin(), bitset.end(), growth.split_bitsets[number].begin());
    growth.lengths[N_SPLITS]++;
    for (Index side = 0; side < 2; side++) {
        Node& child = table.nodes[left + side];
        child.tree = node.tree;
        child.parent = node_id;
        child.depth = node.depth + 1;
        child.path = mix_bits(node.path + 1 + side);
        child.can_split &= child.depth < growth.limits.max_depth;
        child.can_split &= child.n_samples >= growth.limits.min_samples_split;
    }
}

// Add the smaller child of a split node to the pending nodes, if either child can be split.
void add_pending_child(const Growth& growth, const Node& node) {
    const Node& left = growth.table.nodes[node.children];
    const Node& right = growth.table.nodes[node.children + 1];
    if (left.can_split || right.can_split) {
        const Index at = checked_index("pending", growth.lengths[N_PENDING], growth.pending.size());
        growth.pending[at] = node.children + (left.n_samples > right.n_samples);
        growth.lengths[N_PENDING]++;
    }
}

// Select a tree's best splits, and make those that are due. Return whether they were its last.
bool make_best_splits(const Growth& growth, Index tree) {
    const GrowthLimits& limits = growth.limits;
    const View<Node> nodes = growth.table.nodes;
    const Index root = tree;
    const std::vector<Index> selected = select_splits(growth.table, root, limits.max_splits);
    const Index selection = ++growth.selections[tree];
    std::vector<Index> unsplit;
    Index n_high_gains = 0;
    for (Index node_id : selected) {
        Node& node = nodes[node_id];
        node.selection = selection;
        if (!node.is_split) {
            unsplit.push_back(node_id);
            n_high_gains += node.gain >= limits.expected_min_gain;
        }
    }

    // A full tree with only a few splits left makes them without examining their children. Any
    // other tree goes on until no split is left.
    const bool is_full = selected.size() >= limits.max_splits;
    const double max_final_splits = is_full ? limits.final_fraction * selected.size() : 0.0;
    const bool are_last_splits = unsplit.empty() || unsplit.size() <= max_final_splits;
    const bool has_enough_high_gains = n_high_gains >= HIGH_GAIN_FRACTION * unsplit.size();
    const bool can_postpone = has_enough_high_gains && !are_last_splits;
    for (Index node_id : unsplit) {
        if (can_postpone && nodes[node_id].gain < limits.expected_min_gain) {
            continue;
        }
        make_split(growth, node_id);
        if (!are_last_splits) {
            add_pending_child(growth, nodes[node_id]);
        }
    }
    return are_last_splits;
}

// Without a limit on the splits, none is ever displaced, so all that were just found are made.
void make_all_splits(const Growth& growth) {
    const View<int64_t> pending = growth.pending.slice(0, growth.lengths[N_PENDING]);
    const std::vector<Index> examined(pending.begin(), pending.end());
    growth.lengths[N_PENDING] = 0;
    const auto split_if_found = [&](Index node_id) {
        const Node& node = growth.table.at(node_id);
        if (node.gain > 0.0 && !node.is_split) {
            make_split(growth, node_id);
            add_pending_child(growth, node);
        }
    };
    for (const Index node_id : examined) {
        split_if_found(node_id);
        if (node_id >= growth.n_trees()) {
            split_if_found(node_id ^ 1);  // its sibling
        }
    }
}

// Return the smallest positive gain, or 0 if there is none.
double find_min_gain(View<const double> gains) {
    double smallest = 0.0;
    for (Index i = 0; i < gains.size(); i++) {
        if (gains[i] > 0.0 && (smallest == 0.0 || gains[i] < smallest)) {
            smallest = gains[i];
        }
    }
    return smallest;
}

void check_and_split_best_nodes(const Growth& growth) {
    growth.check();
    split_best_nodes(growth);
}

}  // namespace

void FlatTrees::check(const NodeTable& table) const {
    const Index capacity = node_ids.size();
    require_shape("columns", columns, {capacity});
    require_shape("children", children, {capacity});
    require_shape("bitset_starts", bitset_starts, {capacity});
    require_shape("values", values, {capacity, table.values.shape(1)});
    require_shape("gains", gains, {capacity});
    require_shape("weights", weights, {capacity});
    require_shape("lengths", lengths, {N_FLAT_LENGTHS});
    checked_index("lengths", lengths[N_FLAT_TREES], roots.size() + 1);
    checked_index("lengths", lengths[N_FLAT_NODES], capacity + 1);
    checked_index("lengths", lengths[N_FLAT_WORDS], bitsets.size() + 1);
}

bool FlatTrees::has_room_for(const Growth& growth) const {
    const Index n_splits = growth.lengths[N_SPLITS];
    const Index max_words = (growth.n_trees() + n_splits) * growth.table.bitsets.shape(1);
    return lengths[N_FLAT_TREES] + growth.n_trees() <= roots.size() &&
           lengths[N_FLAT_NODES] + growth.n_trees() + 2 * n_splits <= node_ids.size() &&
           lengths[N_FLAT_WORDS] + max_words <= bitsets.size();
}

double FlatTrees::last_min_gain() const {
    return find_min_gain(gains.slice(roots[lengths[N_FLAT_TREES] - 1], lengths[N_FLAT_NODES]));
}

void plant_roots(const Growth& growth, View<const uint64_t> paths, double max_value) {
    const NodeTable& table = growth.table;
    const Index n_trees = growth.n_trees();
    growth.check();
    require_shape("paths", paths, {n_trees});
    require(n_trees < table.size() && n_trees <= growth.pending.size(), "no room for the roots");
    const Index n_used = growth.lengths[N_NODES];
    table.nodes.slice(0, n_used).fill({});
    table.values.slice(0, n_used).fill(0.0);
    table.bitsets.slice(0, n_used).fill(0);
    growth.selections.fill(0);
    for (Index tree = 0; tree < n_trees; tree++) {
        Node& root = table.nodes[tree];
        root.tree = tree;
        root.path = paths[tree];
        root.can_split = true;
        root.lower = -max_value;
        root.upper = max_value;
        growth.pending[tree] = tree;
    }
    growth.lengths[N_NODES] = n_trees + n_trees % 2;  // Left children get even indices.
    growth.lengths[N_SPLITS] = 0;
    growth.lengths[N_PENDING] = n_trees;
}

void flatten_trees(const Growth& growth, double shrinkage, const FlatTrees& flat) {
    growth.check();
    flat.check(growth.table);
    require(flat.has_room_for(growth), "flat has no room for the trees");

    const BinLayout& layout = growth.features.layout;
    const Index capacity = flat.node_ids.size();
    Index& n_nodes = flat.lengths[N_FLAT_NODES];
    Index& n_words = flat.lengths[N_FLAT_WORDS];
    const auto append_node = [&](Index node_id) {
        flat.node_ids[checked_index("node_ids", n_nodes++, capacity)] = node_id;
    };
    const auto append_word = [&](uint64_t word) {
        flat.bitsets[checked_index("bitsets", n_words++, flat.bitsets.size())] = word;
    };
    for (Index tree = 0; tree < growth.n_trees(); tree++) {
        const Index root = n_nodes;
        flat.roots[flat.lengths[N_FLAT_TREES]++] = root;
        append_node(tree);
        // The tree's leaves share a dummy bitset, which sends all bins of feature 0 to the left.
        const Index leaf_bitset_start = n_words;
        for (Index word = 0; word < count_words(layout.n_bins(0)); word++) {
            append_word(ALL_BITS);
        }
        // The nodes from `at` on are the queue of the breadth-first search.
        for (Index at = root; at < n_nodes; at++) {
            const Index node_id = flat.node_ids[at];
            const Node& node = growth.table.at(node_id);
            const bool is_leaf = !node.is_split || node.selection != growth.selections[tree];
            flat.gains[at] = is_leaf ? 0.0 : node.gain;
            flat.weights[at] = node.n_samples;
            for (Index v = 0; v < flat.values.shape(1); v++) {
                flat.values(at, v) = shrinkage * growth.table.values(node_id, v);
            }
            if (is_leaf) {
                flat.columns[at] = 0;
                flat.children[at] = at;
                flat.bitset_starts[at] = leaf_bitset_start;
                continue;
            }
            const Index left = get_left_child(growth.table, node_id);
            flat.columns[at] = checked_index("column", node.column, layout.n_features());
            flat.children[at] = n_nodes;
            flat.bitset_starts[at] = n_words;
            append_node(left);
            append_node(left + 1);
            for (Index word = 0; word < count_words(layout.n_bins(node.column)); word++) {
                append_word(growth.table.bitsets(node_id, word));
            }
        }
    }
}

void Growth::check() const {
    const Index max_splits = splits.shape(0);
    table.check(features.check());
    require(n_trees() <= table.size(), "each tree must have a root");
    require(table.size() <= INT32_MAX, "the trees have too many nodes");
    require_shape("splits", splits, {max_splits, N_SPLIT_FIELDS});
    require_shape("split_bitsets", split_bitsets, {max_splits, table.bitsets.shape(1)});
    require_shape("lengths", lengths, {N_LENGTHS});
    checked_index("lengths", lengths[N_NODES], table.size() + 1);
    checked_index("lengths", lengths[N_SPLITS], max_splits + 1);
    checked_index("lengths", lengths[N_PENDING], pending.size() + 1);
}

void split_best_nodes(const Growth& growth) {
    if (std::isinf(growth.limits.max_splits)) {
        return make_all_splits(growth);
    }
    std::vector<bool> was_examined(growth.n_trees());
    for (Index node_id : growth.pending.slice(0, growth.lengths[N_PENDING])) {
        was_examined[checked_index("tree", growth.table.at(node_id).tree, growth.n_trees())] = true;
    }
    growth.lengths[N_PENDING] = 0;
    for (Index tree = 0; tree < growth.n_trees(); tree++) {
        // Go on until the tree has a new node to examine, or has made its last splits.
        const Index n_pending_before = growth.lengths[N_PENDING];
        bool is_done = !was_examined[tree];
        while (!is_done && growth.lengths[N_PENDING] == n_pending_before) {
            is_done = make_best_splits(growth, tree);
        }
    }
}

void bind_selection(Module& module) {
    module.add_kernel<check_and_split_best_nodes>("split_best_nodes", "growth");
    module.add_kernel<bound_all_children>("bound_children", "growth, parents");
    module.add_kernel<flatten_trees>("flatten_trees", "growth, shrinkage, flat");
    module.add_kernel<find_min_gain>("find_min_gain", "gains");
    module.add_kernel<plant_roots>("plant_roots", "growth, paths, max_value");
}

}  // namespace dml
