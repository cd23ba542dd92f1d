// The steps of growth that take all blocks of a process at once, on its team of threads.
#pragma once

#include <chrono>

#include "loss/losses.h"
#include "trees/cell_sums.h"
#include "trees/packed_sums.h"
#include "trees/partition.h"

namespace dml {

using Clock = std::chrono::steady_clock;

// After this time, a kernel begins no further level, so that Python can react to Ctrl-C.
constexpr std::chrono::milliseconds MAX_CALL_TIME{250};

// See `BoostedBlock` in ensemble/_gradients.py.
struct BoostedBlock {
    Block arrays;
    View<double, 2> raw_predictions;
    BlockTargets targets;
    GradientStore store;
    FIELDS(arrays, raw_predictions, targets, store)
};

// The leaves of finished trees; see `add_leaf_values`.
struct Leaves {
    View<const int64_t> leaves;
    View<const int64_t> outputs;
    View<const double, 2> values;
    FIELDS(leaves, outputs, values)
};

// Some blocks, and the memory in which threads work on them.
class OpenBlocks {
  public:
    OpenBlocks(std::vector<Block> blocks, const BinLayout& layout, Index n_threads);

    // Apply the `splits`, of which each block has already applied its entry in `n_done`.
    void partition(Splits splits, const std::vector<Index>& n_done);

    // Overwrite `histograms` (m, 3, bins) with those of the in-bag samples of m requested `nodes`.
    template <class Int>
    void build_histograms(
        View<const GradientScale> scales, View<const int64_t, 2> nodes, View<Int, 3> histograms
    );

    // The same as lists of cells. Those must have room for all bins of each node.
    void build_histograms(
        View<const GradientScale> scales, View<const int64_t, 2> nodes, LevelCells<int64_t> level
    );

  private:
    // What a thread keeps from one level to the next.
    struct Workspace {
        std::optional<Buffer<int32_t>> scratch;
        std::optional<PackedSums> packed_sums;
        std::optional<CellSums> cell_sums;
    };

    // Some consecutive samples of the node at a position of a request.
    struct Part {
        Index position;
        Index start;
        Index stop;
        Index node_size;
    };

    void check_request(View<const GradientScale> scales, View<const int64_t, 2> nodes) const;
    // Divide a level into about `max_parts` or fewer, each with about `min_updates` or more.
    std::vector<Part> divide_nodes(
        View<const int64_t, 2> nodes, double min_updates, double max_parts
    ) const;
    Index locate_feature(Index numerator, Index denominator) const;
    std::vector<BlockRows> select_rows(Index node_id, Part part) const;

    std::vector<Block> blocks_;
    BinLayout layout_;
    Index n_threads_;
    Index max_scratch_items_ = 0;
    bool are_all_dense_ = true;
    double updates_per_sample_ = 0.0;  // how many bins of a histogram it adds to, on average
    std::vector<Workspace> workspaces_;
};

std::vector<Block> list_arrays(const std::vector<BoostedBlock>& blocks);

// Add the `last` leaves to the predictions, and put the samples into the roots of the next trees.
//
// Each block's store receives its gradients and their sums.
void start_trees(
    const std::vector<BoostedBlock>& blocks,
    Leaves last,
    const CompiledLoss& loss,
    std::optional<Subsample> subsample,
    Index n_threads
);

// Add the sums of some blocks to those of the first, in the order of a `TreeSum`.
void add_block_sums(const std::vector<BoostedBlock>& blocks, Index start, Index stop);

}  // namespace dml
