// Builds and adds the histograms of a forest's nodes; see cells.h.
#include "trees/sparse_histograms.h"

#include <algorithm>
#include <utility>

#include "core/buffer.h"
#include "core/team.h"
#include "trees/bits.h"

namespace dml {
namespace {

// Draws random subsets of the features, by Floyd's algorithm.
class FeatureSampler {
  public:
    explicit FeatureSampler(Index n_features)
        : is_drawn_(zeros<uint64_t>(count_words(n_features))), drawn_(empty<Index>(n_features)) {}

    // Return the features of the node with the hash `path`, in ascending order.
    View<Index> draw(uint64_t path, Index n_drawn) const {
        const Index n_features = drawn_.size();
        checked_index("nodes", n_drawn, n_features + 1);
        const uint64_t seed = mix_bits(path ^ (static_cast<uint64_t>(n_drawn) << 32));
        for (Index last = n_features - n_drawn; last < n_features; last++) {
            // Scale 32 random bits to a feature from 0 to `last`.
            const uint64_t random = mix_bits(seed + last) >> 32;
            const Index feature = (random * (last + 1)) >> 32;
            set_bit(is_drawn_, has_bit(is_drawn_, feature) ? last : feature);
        }
        Index n_listed = 0;
        for (Index w = 0; w < is_drawn_.size(); w++) {
            const uint64_t word = std::exchange(is_drawn_[w], 0);
            for_each_set_bit(w, word, [&](Index feature) { drawn_[n_listed++] = feature; });
        }
        return drawn_.slice(0, n_drawn);
    }

  private:
    Buffer<uint64_t> is_drawn_;  // a bitset, which is empty between calls
    Buffer<Index> drawn_;
};

// A node's in-bag samples in one block, copied together since every feature reads them.
struct NodeSamples {
    enum ScratchRow : Index { ROWS, WEIGHTS, TARGETS, N_SCRATCH_ROWS };

    View<int64_t> rows;  // each sample's index in the block
    View<int64_t> weights;
    View<int64_t> targets;  // classes or weighted targets
    // For a sparse block, where each of its samples is in these arrays. It is never cleared, so an
    // entry is valid only if `rows` points back to it.
    View<int64_t> positions;
    Index size = 0;

    NodeSamples(View<int64_t, 2> scratch, View<int64_t> room_for_positions)
        : rows(scratch[ROWS]),
          weights(scratch[WEIGHTS]),
          targets(scratch[TARGETS]),
          positions(room_for_positions) {}

    ALWAYS_INLINE SampleSums get_sums(Index j) const { return {1, weights[j], targets[j]}; }

    ALWAYS_INLINE Index get_label(Index j, CellFormat format) const {
        return format.has_classes() ? targets[j] : 0;
    }
};

// Copy the samples of the requested node to `samples`, and return their number.
Index gather_samples(
    const Block& block,
    View<const int64_t, 2> per_draw,
    View<const int64_t> request,
    CellFormat format,
    NodeSamples samples
) {
    const View<const int32_t> indices = block.partition.samples(request[NODE_INDEX], IN_BAG);
    const Index tree = checked_index("nodes", request[NODE_TREE], block.contributions.shape(0));
    const View<const int32_t> draws = block.contributions[tree];
    for (Index j = 0; j < indices.size(); j++) {
        const Index i = checked_index("sample_indices", indices[j], draws.size());
        const int64_t target = per_draw(i, 1);
        samples.rows[j] = i;
        samples.weights[j] = draws[i] * per_draw(i, 0);
        samples.targets[j] = format.has_classes()
                                 ? checked_index("weights_and_targets", target, format.n_labels())
                                 : draws[i] * target;
    }
    return indices.size();
}

// Record the `positions` of a sparse block's samples, and add them to the totals of their classes.
void index_sparse_samples(NodeSamples samples, CellFormat format, View<SampleSums> class_totals) {
    for (Index j = 0; j < samples.size; j++) {
        samples.positions[samples.rows[j]] = j;
        class_totals[samples.get_label(j, format)] += samples.get_sums(j);
    }
}

// All cells of one feature while they are accumulated, indexed by bin and class.
struct FeatureCells {
    View<SampleSums> sums;
    View<uint64_t> is_occupied;  // a bitset over the cells
    CellFormat format;
    // Whether `is_occupied` is kept up to date. If not, every cell has to be looked at.
    bool is_marking;

    ALWAYS_INLINE Index locate(Index bin, Index label) const {
        return (bin << format.class_bits) + label;
    }

    ALWAYS_INLINE void add(Index cell, SampleSums added) const {
        sums[cell] += added;
        if (is_marking) {
            set_bit(is_occupied, cell);
        }
    }
};

template <bool is_wide>
void add_dense_column(FeatureCells cells, NodeSamples samples, DenseColumn column) {
    for (Index j = 0; j < samples.size; j++) {
        const Index bin = column.get_bin<is_wide>(samples.rows[j]);
        cells.add(cells.locate(bin, samples.get_label(j, cells.format)), samples.get_sums(j));
    }
}

// All samples of sparse blocks start in the zero bin.
void fill_zero_bin(FeatureCells cells, View<const SampleSums> class_totals, Index zero_bin) {
    for (Index label = 0; label < class_totals.size(); label++) {
        if (class_totals[label].n_samples > 0) {
            cells.add(cells.locate(zero_bin, label), class_totals[label]);
        }
    }
}

// Move the samples that store a value in a sparse column from the zero bin to their own bin.
void move_stored_values(
    FeatureCells cells, NodeSamples samples, SparseColumn column, Index zero_bin
) {
    for (Index k = 0; k < column.rows.size(); k++) {
        const Index j = samples.positions[column.rows[k]];
        const bool is_in_node = 0 <= j && j < samples.size && samples.rows[j] == column.rows[k];
        if (is_in_node) {
            const Index label = samples.get_label(j, cells.format);
            const SampleSums moved = samples.get_sums(j);
            SampleSums& in_zero_bin = cells.sums[cells.locate(zero_bin, label)];
            in_zero_bin = in_zero_bin - moved;
            cells.add(cells.locate(column.bins[k], label), moved);
        }
    }
}

// Append a feature's occupied cells to the first `n_out` rows of `out`, and return their new
// number. This also clears `cells`.
Index flush_cells(FeatureCells cells, Index first_bin, View<int64_t, 2> out, Index n_out) {
    const Index first_key = cells.locate(first_bin, 0);
    for (Index w = 0; w < cells.is_occupied.size(); w++) {
        const uint64_t marks = std::exchange(cells.is_occupied[w], 0);
        for_each_set_bit(w, cells.is_marking ? marks : ALL_BITS, [&](Index cell) {
            const SampleSums sums = std::exchange(cells.sums[cell], {});
            require(n_out < out.shape(0), "cells is too short for these nodes");
            cells.format.write(out[n_out], first_key + cell, sums);
            n_out += sums.n_samples > 0;  // Branch-free: an empty cell is overwritten next.
        });
    }
    return n_out;
}

// The room that a block's `NodeSamples` need.
struct ScratchSize {
    Index n_samples = 0;
    Index n_positions = 0;

    ScratchSize(const Block& block, View<const int64_t, 2> nodes)
        : n_positions(block.sparse ? block.n_samples() : 0) {
        for (Index i = 0; i < nodes.shape(0); i++) {
            const Index size = block.partition.samples(nodes(i, NODE_INDEX), IN_BAG).size();
            n_samples = std::max(n_samples, size);
        }
    }

    Index n_bytes() const {
        return (NodeSamples::N_SCRATCH_ROWS * n_samples + n_positions) * sizeof(int64_t);
    }
};

// Builds the histograms of nodes, one after the other.
class CellBuilder {
  public:
    CellBuilder(
        const std::vector<Block>& blocks,
        const std::vector<View<const int64_t, 2>>& weights_and_targets,
        const BinLayout& layout,
        Index max_bins,
        CellFormat format,
        const std::vector<ScratchSize>& scratch_sizes
    )
        : blocks_(blocks),
          weights_and_targets_(weights_and_targets),
          layout_(layout),
          format_(format),
          is_occupied_(zeros<uint64_t>(count_words(max_bins * format.n_labels()))),
          sums_(zeros<SampleSums>(WORD_BITS * is_occupied_.size())),
          sparse_totals_(empty<SampleSums>(format.n_labels())),
          sampler_(layout.n_features()) {
        for (const ScratchSize size : scratch_sizes) {
            scratches_.push_back(empty<int64_t>(NodeSamples::N_SCRATCH_ROWS, size.n_samples));
            positions_.push_back(empty<int64_t>(size.n_positions));
            samples_.emplace_back(scratches_.back(), positions_.back());
        }
    }

    // Append a node's cells to the first `n_out` rows of `out`, and return their new number.
    Index add_node(View<const int64_t> request, View<int64_t, 2> out, Index n_out) {
        const Index n_samples = gather(request);
        const Index n_drawn = n_samples > 0 ? request[NODE_FEATURES] : 0;
        for (const Index feature : sampler_.draw(request[NODE_PATH], n_drawn)) {
            const Index n_words = count_words(layout_.n_bins(feature) * format_.n_labels());
            // Dense blocks mark the occupied cells only if there are fewer than half as many
            // samples as cells, since it is otherwise faster to look at all cells.
            const bool is_marking = has_sparse_ || 2 * n_samples < WORD_BITS * n_words;
            const FeatureCells cells{sums_, is_occupied_.slice(0, n_words), format_, is_marking};
            add_feature(feature, cells);
            n_out = flush_cells(cells, layout_.offsets[feature], out, n_out);
        }
        return n_out;
    }

  private:
    // Copy the node's samples together, and return their number.
    Index gather(View<const int64_t> request) {
        Index n_samples = 0;
        has_sparse_ = false;
        for (size_t b = 0; b < blocks_.size(); b++) {
            NodeSamples& samples = samples_[b];
            samples.size =
                gather_samples(blocks_[b], weights_and_targets_[b], request, format_, samples);
            n_samples += samples.size;
            if (blocks_[b].sparse && samples.size > 0) {
                if (!std::exchange(has_sparse_, true)) {
                    sparse_totals_.fill({});
                }
                index_sparse_samples(samples, format_, sparse_totals_);
            }
        }
        return n_samples;
    }

    void add_feature(Index feature, FeatureCells cells) const {
        const Index zero_bin = layout_.zero_bins[feature];
        if (has_sparse_) {
            fill_zero_bin(cells, sparse_totals_, zero_bin);
        }
        for (size_t b = 0; b < blocks_.size(); b++) {
            const Block& block = blocks_[b];
            const NodeSamples& samples = samples_[b];
            if (samples.size == 0) {
                continue;
            }
            if (block.sparse) {
                move_stored_values(cells, samples, block.sparse->column(feature), zero_bin);
            } else if (layout_.is_wide(feature)) {
                add_dense_column<true>(cells, samples, block.dense->column(layout_, feature));
            } else {
                add_dense_column<false>(cells, samples, block.dense->column(layout_, feature));
            }
        }
    }

    const std::vector<Block>& blocks_;
    const std::vector<View<const int64_t, 2>>& weights_and_targets_;
    const BinLayout layout_;
    const CellFormat format_;
    const Buffer<uint64_t> is_occupied_;
    const Buffer<SampleSums> sums_;
    const Buffer<SampleSums> sparse_totals_;
    const FeatureSampler sampler_;
    std::vector<Buffer<int64_t, 2>> scratches_;
    std::vector<Buffer<int64_t>> positions_;
    std::vector<NodeSamples> samples_;  // of the current node, in each block
    bool has_sparse_ = false;           // whether a sparse block has any of them
};

// Merge the cells of one node into `out`, and return their number.
Index merge_cells(Cells one, Cells other, Index count_bits, View<int64_t, 2> out) {
    const Index n_one = one.shape(0);
    const Index n_other = other.shape(0);
    require(n_one + n_other <= out.shape(0), "cells is too short for the sum");
    Index i = 0;
    Index j = 0;
    Index n_out = 0;
    for (; i < n_one && j < n_other; n_out++) {
        // Branch-free: take the smaller key from each list that has it, and advance those lists.
        const Index one_key = one(i, KEY_AND_COUNT) >> count_bits;
        const Index other_key = other(j, KEY_AND_COUNT) >> count_bits;
        const Index is_in_one = one_key <= other_key;
        const Index is_in_other = other_key <= one_key;
        const View<int64_t> sum = out[n_out];
        for (Index k = 0; k < sum.size(); k++) {
            sum[k] = add_modulo(is_in_one * one(i, k), is_in_other * other(j, k));
        }
        // The key shares an integer with the count, but only the counts should add up.
        const uint64_t key_added_twice = is_in_one * is_in_other * one_key;
        sum[KEY_AND_COUNT] = subtract_modulo(sum[KEY_AND_COUNT], key_added_twice << count_bits);
        i += is_in_one;
        j += is_in_other;
    }
    const Cells rest = i < n_one ? one.slice(i, n_one) : other.slice(j, n_other);
    const View<int64_t, 2> tail = out.slice(n_out, n_out + rest.shape(0));
    for (Index k = 0; k < rest.size(); k++) {
        tail.flat()[k] = rest.flat()[k];
    }
    return n_out + rest.shape(0);
}

// Merge two sets of sparse histograms of the same nodes into `cells` and `starts`.
void add_sparse_histograms(
    SparseHistograms one,
    SparseHistograms other,
    Index count_bits,
    View<int64_t, 2> cells,
    View<int64_t> starts
) {
    const Index n_nodes = starts.size() - 1;
    require(n_nodes >= 0 && cells.shape(1) > 0, "starts and the rows of cells must not be empty");
    require(0 < count_bits && count_bits < 64, "count_bits do not fit in a cell");
    one.check(n_nodes, cells.shape(1));
    other.check(n_nodes, cells.shape(1));

    Index n_cells = 0;
    starts[0] = 0;
    for (Index i = 0; i < n_nodes; i++) {
        const View<int64_t, 2> unused = cells.slice(n_cells, cells.shape(0));
        n_cells += merge_cells(one.get_cells(i), other.get_cells(i), count_bits, unused);
        starts[i + 1] = n_cells;
    }
}

}  // namespace

void reserve_cells(
    const std::vector<Block>& blocks,
    BinLayout layout,
    CellFormat format,
    View<const int64_t, 2> nodes,
    View<int64_t> starts
) {
    const Index max_bins = layout.check();
    format.check();
    require_shape("nodes", nodes, {nodes.shape(0), N_REQUEST_COLUMNS});
    require_shape("starts", starts, {nodes.shape(0) + 1});
    for (const Block& block : blocks) {
        block.partition.check();
    }
    starts[0] = 0;
    for (Index i = 0; i < nodes.shape(0); i++) {
        const Index n_features =
            checked_index("nodes", nodes(i, NODE_FEATURES), layout.n_features() + 1);
        Index n_samples = 0;
        for (const Block& block : blocks) {
            n_samples += block.partition.samples(nodes(i, NODE_INDEX), IN_BAG).size();
        }
        starts[i + 1] = starts[i] + bound_cells(n_samples, n_features, max_bins, format) + 1;
    }
}

void build_sparse_histograms(
    const std::vector<Block>& blocks,
    const std::vector<View<const int64_t, 2>>& weights_and_targets,
    BinLayout layout,
    CellFormat format,
    View<const int64_t, 2> nodes,
    View<int64_t, 2> cells,
    View<int64_t> starts,
    Index n_threads
) {
    const Index n_nodes = nodes.shape(0);
    const Index max_bins = layout.check();
    format.check();
    require(n_threads > 0, "n_threads must be positive");
    require(weights_and_targets.size() == blocks.size(), "each block needs weights_and_targets");
    require_shape("nodes", nodes, {n_nodes, N_REQUEST_COLUMNS});
    require_shape("cells", cells, {cells.shape(0), format.width()});
    require_shape("starts", starts, {n_nodes + 1});
    for (Index i = 0; i < n_nodes; i++) {
        checked_index(
            "starts", starts[i], checked_index("starts", starts[i + 1], cells.shape(0) + 1)
        );
    }
    std::vector<ScratchSize> scratch_sizes;
    Index thread_bytes = 0;
    for (size_t b = 0; b < blocks.size(); b++) {
        const Index n = blocks[b].n_samples();
        blocks[b].check(layout);
        require_shape("contributions", blocks[b].contributions, {blocks[b].partition.n_trees(), n});
        require_shape("weights_and_targets", weights_and_targets[b], {n, 2});
        thread_bytes += scratch_sizes.emplace_back(blocks[b], nodes).n_bytes();
    }
    n_threads = limit_threads(n_threads, thread_bytes);

    // Each task fills its room from the start. The gaps between the tasks are closed afterwards.
    const auto edges = n_threads > 1 ? divide_into_tasks(starts) : std::vector<Index>{0, n_nodes};
    const Index n_tasks = edges.size() - 1;
    const auto stops = empty<Index>(n_nodes);  // of the cells of each node, within its task
    std::vector<std::optional<CellBuilder>> builders(n_threads);
    std::vector<View<int64_t, 2>> filled(n_tasks);
    run_in_team(n_nodes ? n_tasks : 0, n_threads, [&](Index task, Index seat) {
        if (!builders[seat]) {
            builders[seat].emplace(
                blocks, weights_and_targets, layout, max_bins, format, scratch_sizes
            );
        }
        const View<int64_t, 2> room = cells.slice(starts[edges[task]], starts[edges[task + 1]]);
        Index n_cells = 0;
        for (Index i = edges[task]; i < edges[task + 1]; i++) {
            n_cells = builders[seat]->add_node(nodes[i], room, n_cells);
            stops[i] = n_cells;
        }
        filled[task] = room.slice(0, n_cells);
    });

    starts[0] = 0;
    for (Index task = 0; task < n_tasks; task++) {
        const Index first = starts[edges[task]];
        move_cells(filled[task], cells, first);
        for (Index i = edges[task]; i < edges[task + 1]; i++) {
            starts[i + 1] = first + stops[i];
        }
    }
}

void bind_sparse_histograms(Module& module) {
    module.add_constant("N_REQUEST_COLUMNS", N_REQUEST_COLUMNS);
    module.add_kernel<reserve_cells>("reserve_cells", "blocks, layout, cell_format, nodes, starts");
    module.add_kernel<build_sparse_histograms>(
        "build_sparse_histograms",
        "blocks, weights_and_targets, layout, cell_format, nodes, cells, starts, n_threads"
    );
    module.add_kernel<add_sparse_histograms>(
        "add_sparse_histograms", "one, other, count_bits, cells, starts"
    );
}

}  // namespace dml
