// The loops here are *branch-free*: they write a sample to both of two lists, and advance only the
// one that keeps it. The CPU would often mispredict a branch that depends on the data.
#include "trees/partition.h"

#include <algorithm>
#include <climits>
#include <numeric>

#ifdef __AVX2__
#include <immintrin.h>
#endif

namespace dml {
namespace {

void set_span(const Partition& partition, Index node_id, Group group, Index start, Index stop) {
    const Index n_nodes = partition.spans.shape(0);
    const View<int64_t> span = partition.spans[checked_index("nodes", node_id, n_nodes)][group];
    span[START] = start;
    span[STOP] = stop;
}

#ifdef __AVX2__

constexpr Index MASK_LANES = 8;

// For each mask, the numbers of the lanes whose bits are set, one in each byte.
constexpr auto LANES_OF_MASK = [] {
    std::array<uint64_t, 1 << MASK_LANES> table = {};
    for (size_t mask = 0; mask < table.size(); mask++) {
        for (int lane = MASK_LANES - 1; lane >= 0; lane--) {
            if ((mask >> lane) & 1) {
                table[mask] = (table[mask] << CHAR_BIT) | lane;
            }
        }
    }
    return table;
}();

// Append the lanes that a mask selects to a list, and overwrite the items of the other lanes too.
ALWAYS_INLINE void compress(__m256i rows, uint8_t mask, View<int32_t> list, Index& length) {
    const __m256i lanes = _mm256_cvtepu8_epi32(_mm_cvtsi64_si128(LANES_OF_MASK[mask]));
    const __m256i selected = _mm256_permutevar8x32_epi32(rows, lanes);
    std::memcpy(list.slice(length, length + MASK_LANES).bytes(), &selected, sizeof selected);
    length += __builtin_popcount(mask);
}

#endif

// Move the samples that go left in front of the others, and return how many go left.
template <class GoesLeft>
Index partition_rows(View<int32_t> rows, View<int32_t> scratch, GoesLeft goes_left) {
    Index n_left = 0;
    Index n_right = 0;
#ifdef __AVX2__
    // The sides of many samples are found first, so that no store waits for a cache miss.
    std::array<uint8_t, 64> masks;
    while (rows.size() - n_left - n_right >= MASK_LANES) {
        const View<int32_t> rest = rows.slice(n_left + n_right, rows.size());
        const Index n_masks = std::min<Index>(rest.size() / MASK_LANES, masks.size());
        for (Index k = 0; k < n_masks; k++) {
            unsigned mask = 0;
            for (Index lane = MASK_LANES - 1; lane >= 0; lane--) {
                mask = 2 * mask + goes_left(rest[MASK_LANES * k + lane]);
            }
            masks[k] = mask;
        }
        for (Index k = 0; k < n_masks; k++) {
            __m256i lanes;
            std::memcpy(&lanes, &rest[MASK_LANES * k], sizeof lanes);
            compress(lanes, masks[k], rows, n_left);
            compress(lanes, ~masks[k], scratch, n_right);
        }
    }
#endif
    for (const int32_t row : rows.slice(n_left + n_right, rows.size())) {
        const Index is_left = goes_left(row);
        rows[n_left] = row;
        scratch[n_right] = row;
        n_left += is_left;
        n_right += 1 - is_left;
    }
    std::copy_n(scratch.begin(), n_right, rows.begin() + n_left);
    return n_left;
}

// Divide each group of a node's samples between its children.
template <class GoesLeft>
void split_node(
    const Partition& partition, View<const int32_t> split, View<int32_t> scratch, GoesLeft goes_left
) {
    const Index node_id = split[SPLIT_NODE];
    const Index left = split[SPLIT_CHILD];
    for (Group group : {IN_BAG, OUT_OF_BAG}) {
        const View<int32_t> rows = partition.samples(node_id, group);
        const Index start = partition.spans(node_id, group, START);
        const Index middle = start + partition_rows(rows, scratch, goes_left);
        set_span(partition, left, group, start, middle);
        set_span(partition, left + 1, group, middle, start + rows.size());
    }
}

// For every possible bin of a narrow feature, 1 if it goes left. So the bins need no check.
using Sides = std::array<uint8_t, NARROW_BINS>;

Sides list_sides(View<const uint64_t> bitset) {
    constexpr uint64_t lowest_bits = 0x0101010101010101;
    constexpr uint64_t diagonal_bits = 0x8040201008040201;
    const View<const uint8_t> bytes = bitset.reinterpret<const uint8_t>();
    Sides sides = {};
    for (Index k = 0; k < std::min(bytes.size(), NARROW_BINS / CHAR_BIT); k++) {
        // Byte b keeps only bit b. Adding 127 carries that to the highest bit of the byte.
        const uint64_t isolated = (bytes[k] * lowest_bits) & diagonal_bits;
        const uint64_t spread = ((isolated + 127 * lowest_bits) >> 7) & lowest_bits;
        std::memcpy(&sides[CHAR_BIT * k], &spread, sizeof spread);
    }
    return sides;
}

// Expand a sparse feature into `bins`, which are then valid for the samples of one node.
DenseColumn expand_column(
    const Block& block, Index node_id, Index feature, uint8_t zero_bin, View<uint8_t> bins
) {
    for (Group group : {IN_BAG, OUT_OF_BAG}) {
        for (const int32_t row : block.partition.samples(node_id, group)) {
            bins[row] = zero_bin;
        }
    }
    const SparseColumn stored = block.sparse->column(feature);
    for (Index k = 0; k < stored.rows.size(); k++) {
        bins[checked_index("column_rows", stored.rows[k], bins.size())] = stored.bins[k];
    }
    return {bins, 1, 0};
}

}  // namespace

void init_sample_indices(View<const bool, 2> is_drawn, const Partition& partition) {
    const Index n_samples = partition.n_samples();
    const bool is_shared = is_drawn.shape(0) == 1;
    partition.check();
    require_shape("is_drawn", is_drawn, {is_shared ? 1 : partition.n_trees(), n_samples});
    require(n_samples <= INT32_MAX, "a block has too many samples");

    for (Index tree = 0; tree < partition.n_trees(); tree++) {
        const View<const bool> drawn = is_drawn[is_shared ? 0 : tree];
        const View<int32_t> rows = partition.sample_indices[tree];
        const bool are_all_drawn = n_samples == 0 || !std::memchr(drawn.bytes(), 0, n_samples);
        Index left = are_all_drawn ? n_samples : 0;
        Index right = n_samples - 1;
        std::iota(rows.begin(), rows.begin() + left, 0);
        for (Index i = left; i < n_samples; i++) {
            const bool is_in_bag = drawn[i];
            rows[left] = i;
            rows[right] = i;
            left += is_in_bag;
            right -= !is_in_bag;
        }
        const Index root = tree;
        const Index start = tree * n_samples;
        set_span(partition, root, IN_BAG, start, start + left);
        set_span(partition, root, OUT_OF_BAG, start + left, start + n_samples);
    }
}

void add_leaf_values(
    const Partition& partition,
    Group first_group,
    View<const int64_t> leaves,
    View<const int64_t> outputs,
    View<const double, 2> values,
    View<double, 2> raw_predictions
) {
    const Index n_values = values.shape(1);
    const Index n_outputs = raw_predictions.shape(0);
    partition.check();
    checked_index("first_group", first_group, N_GROUPS);
    require_shape("outputs", outputs, {leaves.size()});
    require_shape("values", values, {leaves.size(), n_values});
    require_shape("raw_predictions", raw_predictions, {n_outputs, partition.n_samples()});
    require(n_values <= n_outputs, "a leaf has more values than there are outputs");

    for (Index leaf = 0; leaf < leaves.size(); leaf++) {
        const Index first = checked_index("outputs", outputs[leaf], n_outputs - n_values + 1);
        for (Index v = 0; v < n_values; v++) {
            const double value = values(leaf, v);
            const View<double> predictions = raw_predictions[first + v];
            if (value == 0.0) {
                continue;
            }
            for (Index group = first_group; group < N_GROUPS; group++) {
                for (const int32_t row : partition.samples(leaves[leaf], Group{group})) {
                    predictions[row] += value;
                }
            }
        }
    }
}

void apply_splits(
    const Block& block, const BinLayout& layout, Splits splits, View<int32_t> scratch
) {
    const Index n_samples = block.n_samples();
    require(scratch.size() >= count_scratch_items(block), "scratch is too short");
    const View<int32_t> right_rows = scratch.slice(0, n_samples);
    const View<uint8_t> expanded =
        scratch.slice(n_samples, scratch.size()).reinterpret<uint8_t>().slice(0, n_samples);

    for (Index i = 0; i < splits.size(); i++) {
        const View<const int32_t> split = splits.table[i];
        const View<const uint64_t> bitset = splits.bitsets[i];
        const Index n_bits = bitset.size() * WORD_BITS;
        const Index feature = checked_index("splits", split[SPLIT_COLUMN], layout.n_features());
        const Index zero_bin = layout.zero_bins[feature];
        const DenseColumn column =
            block.dense ? block.dense->column(layout, feature)
                        : expand_column(block, split[SPLIT_NODE], feature, zero_bin, expanded);
        if (layout.is_wide(feature)) {
            split_node(block.partition, split, right_rows, [=](Index row) {
                return has_bit(bitset, checked_index("bins", column.get_bin<true>(row), n_bits));
            });
            continue;
        }
        const Sides sides = list_sides(bitset);
        if (column.row_stride == 1) {  // This saves a multiplication.
            split_node(block.partition, split, right_rows, [&sides, column](Index row) {
                return sides[column.bytes[row]];
            });
            continue;
        }
        split_node(block.partition, split, right_rows, [&sides, column](Index row) {
            return sides[column.get_bin<false>(row)];
        });
    }
}

void bind_partition(Module& module) {
    module.add_constant("SPLIT_COLUMN", SPLIT_COLUMN);
    module.add_constant("IN_BAG", IN_BAG);
    module.add_constant("OUT_OF_BAG", OUT_OF_BAG);
    module.add_kernel<init_sample_indices>("init_sample_indices", "is_drawn, partition");
    module.add_kernel<add_leaf_values>(
        "add_leaf_values", "partition, first_group, leaves, outputs, values, raw_predictions"
    );
}

}  // namespace dml
