// The raw predictions of fitted trees on binned data.
//
// For speed, samples do not walk down a tree one at a time. Instead, each sample has a one-byte
// label, its *slot*, that identifies its current node. All samples start in slot 0, the root.
//
// Each split is translated into one or more *moves*. A move is a rule of the form "if a sample is
// in slot a and its bin for feature f lies in this range, put it in slot b". Slot b stands for the
// left child. Samples that go right keep their slot, which from then on stands for the right child.
// Slots and bins are single bytes, so one SIMD instruction applies a move to many samples without
// branching.
#include <algorithm>
#include <numeric>

#include "core/buffer.h"
#include "trees/fitted_trees.h"
#include "trees/transpose.h"

namespace dml {
namespace {

// A byte can tell apart only this many nodes. In larger trees, samples walk the rest of the way.
constexpr Index MAX_SLOTS = 256;
// Moves are applied to `BATCH_SIZE` samples at a time. Fewer than `MIN_BATCH_SIZE` samples walk all
// the way instead.
constexpr Index BATCH_SIZE = 1024;
constexpr Index MIN_BATCH_SIZE = 16;

// Puts a sample of `old_slot` into `new_slot` if the low byte of its bin for the feature `column`
// is between `low` and `low + extent`, inclusive. For a wide feature, the high byte must also equal
// `high`.
struct Move {
    Index column;
    uint8_t old_slot;
    uint8_t new_slot;
    uint8_t low;
    uint8_t extent;
    uint8_t high;
    FIELDS(column, old_slot, new_slot, low, extent, high)

    ALWAYS_INLINE bool applies_to(uint8_t slot, uint8_t low_byte) const {
        // The difference wraps around to a large value if the byte is below `low`. A single
        // comparison therefore checks both ends of the range.
        const bool is_in_range = static_cast<uint8_t>(low_byte - low) <= extent;
        return (slot == old_slot) & is_in_range;
    }
};

// All that a walk needs of most nodes, in so few bytes that a large tree stays in the cache.
struct Step {
    enum : int32_t { AT_LEAF = 0, BY_BITSET = -1 };

    int32_t to_left_child;  // the distance, or one of the above
    uint16_t column;        // a narrow feature
    // The bins from `low` to `low + extent` go left.
    uint8_t low;
    uint8_t extent;
    FIELDS(to_left_child, column, low, extent)
};

// See `MoveTable` in ensemble/_predictor.py.
struct MoveTable {
    View<Move> moves;
    View<Index> starts;
    View<Index, 2> nodes;
    View<Step> steps;
    FIELDS(moves, starts, nodes, steps)

    void check(Index n_trees, Index n_nodes) const {
        require_shape("steps", steps, {n_nodes});
        require_shape("starts", starts, {n_trees + 1});
        require_shape("nodes", nodes, {n_trees, MAX_SLOTS});
    }

    View<Move> get_moves(Index t) const {
        const Index stop = checked_index("starts", starts[t + 1], moves.size() + 1);
        return moves.slice(checked_index("starts", starts[t], stop + 1), stop);
    }
};

// Return the step of a split, whose bitset ends at `bitset_end`.
Step make_step(const TreeArrays& trees, Tree tree, Index node, Index bitset_end) {
    const Index stop = checked_index("bitset_ends", bitset_end, trees.bitsets.size() + 1);
    const Index start = checked_index("bitset_starts", trees.bitset_starts[node], stop);
    Index n_left = 0;
    Index first = 0;
    Index last = 0;
    for (Index w = start; w < stop; w++) {
        if (const uint64_t word = trees.bitsets[w]) {
            first = n_left ? first : WORD_BITS * (w - start) + __builtin_ctzll(word);
            last = WORD_BITS * (w - start + 1) - 1 - __builtin_clzll(word);
            n_left += __builtin_popcountll(word);
        }
    }
    const Index distance = trees.get_left_child(tree, node) - node;
    const Index column = trees.columns[node];
    const bool is_narrow_range =
        stop - start <= count_words(NARROW_BINS) && n_left == last - first + 1;
    if (!is_narrow_range || distance > INT32_MAX || column < 0 || column > UINT16_MAX) {
        return {Step::BY_BITSET, 0, 0, 0};
    }
    return {int32_t(distance), uint16_t(column), uint8_t(first), uint8_t(last - first)};
}

// Translate the first `MAX_SLOTS - 1` splits of each tree into moves, and all nodes into steps.
//
// The bins that go left at a node are given by `bitsets[bitset_starts[node] : bitset_ends[node]]`.
void build_moves(TreeArrays trees, View<const Index> bitset_ends, MoveTable table) {
    trees.check();
    table.check(trees.n_trees(), trees.n_nodes());
    require_shape("bitset_ends", bitset_ends, {trees.n_nodes()});

    const auto slot_of_node = zeros<uint8_t>(trees.n_nodes());
    Index n_moves = 0;
    table.starts[0] = 0;
    for (Index t = 0; t < trees.n_trees(); t++) {
        const Tree tree = trees.get_tree(t);
        for (Index node = tree.root; node < tree.end; node++) {
            table.steps[node] =
                trees.is_leaf(node) ? Step{} : make_step(trees, tree, node, bitset_ends[node]);
        }
        const View<Index> node_of_slot = table.nodes[t];
        node_of_slot[0] = tree.root;
        Index n_slots = 1;
        for (Index node = tree.root; node < tree.end && n_slots < MAX_SLOTS; node++) {
            if (trees.is_leaf(node)) {
                continue;
            }
            // The left child gets a new slot, and the right one takes over its parent's.
            const Index left = trees.get_left_child(tree, node);
            const uint8_t slot = slot_of_node[node];
            const auto new_slot = static_cast<uint8_t>(n_slots++);
            slot_of_node[left] = new_slot;
            slot_of_node[left + 1] = slot;
            node_of_slot[new_slot] = left;
            node_of_slot[slot] = left + 1;

            // Each run of adjacent bins that go left becomes one move. Ranges cover only the low
            // byte of a bin, so a run also ends at each multiple of 256.
            const Index stop =
                checked_index("bitset_ends", bitset_ends[node], trees.bitsets.size() + 1);
            const Index start = checked_index("bitset_starts", trees.bitset_starts[node], stop);
            bool previous_goes_left = false;
            for (Index bin = 0; bin < WORD_BITS * (stop - start); bin++) {
                const bool goes_left = trees.goes_left(node, bin);
                const auto low = static_cast<uint8_t>(bin);
                const auto high = static_cast<uint8_t>(bin >> 8);
                if (goes_left && previous_goes_left && low != 0) {
                    table.moves[n_moves - 1].extent++;
                } else if (goes_left) {
                    require(n_moves < table.moves.size(), "moves is too short for these trees");
                    table.moves[n_moves++] = {trees.columns[node], slot, new_slot, low, 0, high};
                }
                previous_goes_left = goes_left;
            }
        }
        table.starts[t + 1] = n_moves;
    }
}

using Slots = std::array<uint8_t, BATCH_SIZE>;

// Return the slot of each sample after the `moves`. `batch` has a row for each byte of a sample.
Slots apply_moves(View<Move> moves, View<const uint8_t, 2> batch, const BinLayout& layout) {
    Slots slots = {};
    for (const Move move : moves) {
        const Index column = checked_index("columns", move.column, layout.n_features());
        if (!layout.is_wide(column)) {
            const View<const uint8_t> bins = batch[column];
#pragma GCC unroll 4
            for (Index i = 0; i < BATCH_SIZE; i++) {
                const uint8_t slot = slots[i];
                slots[i] = move.applies_to(slot, bins[i]) ? move.new_slot : slot;
            }
        } else {
            const View<const uint8_t> low_bytes = batch[layout.first_byte(column)];
            const View<const uint8_t> high_bytes = batch[layout.first_byte(column) + 1];
#pragma GCC unroll 4
            for (Index i = 0; i < BATCH_SIZE; i++) {
                const uint8_t slot = slots[i];
                const bool has_high_byte = high_bytes[i] == move.high;
                const bool is_moved = move.applies_to(slot, low_bytes[i]) & has_high_byte;
                slots[i] = is_moved ? move.new_slot : slot;
            }
        }
    }
    return slots;
}

// Move each sample from its node to its leaf.
//
// All samples take one step at a time, so that their loads overlap, and no branch depends on the
// depth of a leaf.
void walk_to_leaves(
    const TreeArrays trees,
    View<Step> steps,
    Tree tree,
    View<const uint8_t, 2> samples,
    const BinLayout layout,
    View<Index> nodes
) {
    std::array<int32_t, BATCH_SIZE> walking;
    Index n_walking = samples.shape(0);
    std::iota(walking.begin(), walking.begin() + n_walking, 0);
    while (n_walking > 0) {
        Index n_kept = 0;
        for (Index k = 0; k < n_walking; k++) {
            walking[n_kept] = walking[k];
            n_kept += steps[nodes[walking[k]]].to_left_child != Step::AT_LEAF;
        }
        n_walking = n_kept;
        for (Index k = 0; k < n_walking; k++) {
            const Index i = walking[k];
            const Index node = nodes[i];
            const Step step = steps[node];
            if (step.to_left_child == Step::BY_BITSET) {
                const Index bin = layout.get_bin(samples[i], trees.get_column(node, layout));
                nodes[i] = trees.get_left_child(tree, node) + 1 - trees.goes_left(node, bin);
                continue;
            }
            const uint8_t bin = samples(i, checked_index("columns", step.column, layout.n_narrow));
            const bool goes_right = static_cast<uint8_t>(bin - step.low) > step.extent;
            nodes[i] = checked_index("steps", node + step.to_left_child + goes_right, steps.size());
        }
    }
}

// Add the values of each sample's leaf to its row of `sums`, from the column `output` on.
void add_rows(
    View<const double, 2> values, View<Index> leaves, Index output, View<double, 2> sums
) {
    constexpr Index prefetch_distance = 16;
    const Index n_values = values.shape(1);
    for (Index i = 0; i < leaves.size(); i++) {
        const Index later_leaf = leaves[std::min(i + prefetch_distance, leaves.size() - 1)];
        for (Index v = 0; v < n_values; v += LINE_BYTES / sizeof(double)) {
            prefetch(values, later_leaf * n_values + v);
        }
        const View<const double> added = values[leaves[i]];
        const View<double> row = sums[i].slice(output, output + n_values);
        for (Index v = 0; v < n_values; v++) {
            row[v] += added[v];
        }
    }
}

// Add each sample's leaf value in every tree to `raw_predictions`, of shape (K, n).
void add_predictions(
    View<const uint8_t, 2> bins,
    BinLayout layout,
    TreeArrays trees,
    MoveTable table,
    View<double, 2> raw_predictions
) {
    const Index n_rows = bins.shape(0);
    const Index n_outputs = raw_predictions.shape(0);
    layout.check();
    trees.check();
    table.check(trees.n_trees(), trees.n_nodes());
    require_shape("bins", bins, {n_rows, layout.width()});
    require_shape("raw_predictions", raw_predictions, {n_outputs, n_rows});

    const auto transposed =
        zeros<uint8_t>(n_rows < MIN_BATCH_SIZE ? 0 : layout.width(), BATCH_SIZE);
    const auto leaves = empty<Index>(BATCH_SIZE);
    // If a leaf has several values, these are added to a batch's predictions in their own order.
    const bool has_rows_of_values = trees.values.shape(1) != 1;
    const auto rows =
        empty<double>(has_rows_of_values ? std::min(n_rows, BATCH_SIZE) : 0, n_outputs);
    for (Index first = 0; first < n_rows; first += BATCH_SIZE) {
        const Index n = std::min(BATCH_SIZE, n_rows - first);
        const View<const uint8_t, 2> batch = bins.slice(first, first + n);
        const bool uses_moves = n >= MIN_BATCH_SIZE;
        if (uses_moves) {
            transpose<uint8_t>(batch, 0, transposed);
        }
        const View<double, 2> by_sample = rows.slice(0, has_rows_of_values ? n : 0);
        transpose<double>(raw_predictions, first, by_sample);
        for (Index t = 0; t < trees.n_trees(); t++) {
            const Tree tree = trees.get_tree(t);
            const Index output = trees.get_output(t, n_outputs);
            const View<const Index> node_of_slot = table.nodes[t];
            const Slots slots =
                uses_moves ? apply_moves(table.get_moves(t), transposed, layout) : Slots{};
            for (Index i = 0; i < n; i++) {
                leaves[i] = uses_moves ? tree.checked_node(node_of_slot[slots[i]]) : tree.root;
            }
            const bool has_slot_for_each_leaf = tree.end - tree.root < 2 * MAX_SLOTS;
            if (!uses_moves || !has_slot_for_each_leaf) {
                walk_to_leaves(trees, table.steps, tree, batch, layout, leaves);
            }
            if (has_rows_of_values) {
                add_rows(trees.values, leaves.slice(0, n), output, by_sample);
                continue;
            }
            const View<double> out = raw_predictions[output].slice(first, first + n);
            for (Index i = 0; i < n; i++) {
                out[i] += trees.values(leaves[i], 0);
            }
        }
        if (has_rows_of_values) {
            for (Index k = 0; k < n_outputs; k++) {
                for (Index i = 0; i < n; i++) {
                    raw_predictions(k, first + i) = by_sample(i, k);
                }
            }
        }
    }
}

}  // namespace

void bind_predictions(Module& module) {
    module.add_constant("MAX_SLOTS", MAX_SLOTS);
    module.add_kernel<build_moves>("build_moves", "trees, bitset_ends, table");
    module.add_kernel<add_predictions>(
        "add_predictions", "bins, layout, trees, table, raw_predictions"
    );
}

}  // namespace dml
