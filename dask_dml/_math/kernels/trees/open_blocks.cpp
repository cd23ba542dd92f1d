#include "trees/open_blocks.h"

#include <algorithm>

#include "core/bisect.h"
#include "core/team.h"

namespace dml {
namespace {

// Threads finish at about the same time if each gets a few parts of a level.
constexpr Index PARTS_PER_THREAD = 4;
// A further part of a node needs a further histogram, so it must update each bin this often.
constexpr Index MIN_UPDATES_PER_BIN = 8;
// Those histograms take at most about this much memory.
constexpr double MAX_SPARE_BYTES = 1 << 26;
// For sparse data, a further part needs another visit to each sample.
constexpr Index MIN_SPARSE_UPDATES = 1 << 16;
// Each thread has sums for a whole vocabulary, and all of them take about this much at most.
constexpr Index MAX_CELL_SUMS_BYTES = 1 << 25;

// A block whose gradients are still floats; see `quantize_gradients`.
struct UnroundedBlock {
    View<int32_t, 2> contributions;
    uint64_t first;
    FIELDS(contributions, first)
};

// See `BuildHistograms` in ensemble/_boosting_queries.py.
struct LevelRequest {
    Splits splits;
    View<const int64_t, 2> nodes;
    View<const GradientScale> scales;
    uint64_t seed;
    FIELDS(splits, nodes, scales, seed)
};

// Do all that a request for histograms asks of the blocks of a process.
template <class Histograms>
void build_level(
    const LevelRequest& request,
    const std::vector<Block>& blocks,
    const std::vector<Index>& n_done,
    const std::vector<UnroundedBlock>& unrounded,
    const BinLayout& layout,
    Histograms histograms,
    Index n_threads
) {
    OpenBlocks open(blocks, layout, n_threads);
    run_in_team(unrounded.size(), n_threads, [&](Index i, Index) {
        const UnroundedBlock block = unrounded[i];
        quantize_gradients(block.contributions, block.first, request.seed, request.scales);
    });
    open.partition(request.splits, n_done);
    open.build_histograms(request.scales, request.nodes, histograms);
}

// Only partition the samples.
void partition_samples(
    const std::vector<Block>& blocks,
    const BinLayout& layout,
    const std::vector<Index>& n_done,
    Splits splits,
    Index n_threads
) {
    OpenBlocks(blocks, layout, n_threads).partition(splits, n_done);
}

// Only build the histograms, in this thread.
template <class Int>
void build_histograms(
    const std::vector<Block>& blocks,
    const BinLayout& layout,
    View<const GradientScale> scales,
    View<const int64_t, 2> nodes,
    View<Int, 3> histograms
) {
    OpenBlocks(blocks, layout, /*n_threads=*/1).build_histograms(scales, nodes, histograms);
}

// Apply the last splits, and call `start_trees`.
//
// The sums of the blocks from each of the `run_edges` up to the next are added to those of the
// first.
void finish_and_start_trees(
    const std::vector<BoostedBlock>& blocks,
    const BinLayout& layout,
    const std::vector<Index>& n_done,
    Splits splits,
    Leaves last,
    const CompiledLoss& loss,
    std::optional<Subsample> subsample,
    const std::vector<Index>& run_edges,
    Index n_threads
) {
    OpenBlocks(list_arrays(blocks), layout, n_threads).partition(splits, n_done);
    start_trees(blocks, last, loss, subsample, n_threads);
    for (size_t i = 1; i < run_edges.size(); i++) {
        const Index stop = checked_index("run_edges", run_edges[i], blocks.size() + 1);
        add_block_sums(blocks, checked_index("run_edges", run_edges[i - 1], stop), stop);
    }
}

}  // namespace

OpenBlocks::OpenBlocks(std::vector<Block> blocks, const BinLayout& layout, Index n_threads)
    : blocks_(std::move(blocks)), layout_(layout), n_threads_(n_threads) {
    require(n_threads > 0, "n_threads must be positive");
    layout.check();
    workspaces_.resize(n_threads);
    Index n_samples = 0;
    Index n_values = 0;
    for (const Block& block : blocks_) {
        block.check(layout);
        max_scratch_items_ = std::max(max_scratch_items_, count_scratch_items(block));
        are_all_dense_ &= block.dense.has_value();
        n_samples += block.n_samples();
        n_values += block.dense ? block.dense->by_rows.size() : block.sparse->row_bins.size();
    }
    updates_per_sample_ = (n_values + 1.0) / (n_samples + 1.0);
}

void OpenBlocks::partition(Splits splits, const std::vector<Index>& n_done) {
    splits.check(layout_);
    require(n_done.size() == blocks_.size(), "n_done must have a number for each block");
    run_in_team(splits.size() ? blocks_.size() : 0, n_threads_, [&](Index i, Index seat) {
        auto& scratch = workspaces_[seat].scratch;
        if (!scratch) {
            scratch.emplace(empty<int32_t>(max_scratch_items_));
        }
        apply_splits(blocks_[i], layout_, splits.after(n_done[i]), *scratch);
    });
}

void OpenBlocks::check_request(View<const GradientScale> scales, View<const int64_t, 2> nodes)
    const {
    require_shape("nodes", nodes, {nodes.shape(0), N_REQUEST_FIELDS});
    for (const Block& block : blocks_) {
        require_shape("contributions", block.contributions, {scales.size(), 2 * block.n_samples()});
    }
}

std::vector<OpenBlocks::Part> OpenBlocks::divide_nodes(
    View<const int64_t, 2> nodes, double min_updates, double max_parts
) const {
    std::vector<Index> sizes(nodes.shape(0));
    double n_samples = 0.0;
    for (Index i = 0; i < nodes.shape(0); i++) {
        for (const Block& block : blocks_) {
            sizes[i] += block.partition.samples(nodes(i, REQUEST_NODE), IN_BAG).size();
        }
        n_samples += sizes[i];
    }
    const double part_size =
        std::max({min_updates / updates_per_sample_, n_samples / max_parts, 1.0});

    std::vector<Part> parts;
    for (Index i = 0; i < nodes.shape(0); i++) {
        const Index n_parts = std::max<Index>(sizes[i] / part_size + 0.5, 1);
        for (Index k = 0; k < n_parts; k++) {
            parts.push_back({i, sizes[i] * k / n_parts, sizes[i] * (k + 1) / n_parts, sizes[i]});
        }
    }
    return parts;
}

std::vector<BlockRows> OpenBlocks::select_rows(Index node_id, Part part) const {
    std::vector<BlockRows> selected;
    Index n_passed = 0;
    for (const Block& block : blocks_) {
        const View<const int32_t> rows = block.partition.samples(node_id, IN_BAG);
        const Index start = std::max(part.start - n_passed, Index{0});
        const Index stop = std::min(part.stop - n_passed, rows.size());
        if (start < stop) {
            selected.push_back({&block, rows.slice(start, stop)});
        }
        n_passed += rows.size();
    }
    return selected;
}

template <class Int>
void OpenBlocks::build_histograms(
    View<const GradientScale> scales, View<const int64_t, 2> nodes, View<Int, 3> histograms
) {
    const Index n_nodes = nodes.shape(0);
    const Index n_bins = layout_.total_bins();
    check_request(scales, nodes);
    require_shape("histograms", histograms, {n_nodes, N_HISTOGRAM_ROWS, n_bins});

    // A node's first part goes to its histogram, and each further one to the next spare histogram.
    const double n_useful = n_threads_ > 1 ? PARTS_PER_THREAD * n_threads_ : 1;
    const double n_affordable = MAX_SPARE_BYTES / (N_HISTOGRAM_ROWS * n_bins * sizeof(Int));
    const std::vector<Part> parts =
        divide_nodes(nodes, MIN_UPDATES_PER_BIN * n_bins, std::min(n_useful, n_affordable));
    const Index n_parts = parts.size();
    const auto spares = empty<Int>(n_parts - n_nodes, N_HISTOGRAM_ROWS, n_bins);
    const auto is_first = [&](Index k) {
        return k == 0 || parts[k - 1].position != parts[k].position;
    };
    const auto get_spare = [&](Index k) { return spares[k - parts[k].position - 1]; };
    const Index thread_bytes = are_all_dense_ ? PackedSums::count_bytes(layout_) : 0;
    run_in_team(n_parts, limit_threads(n_threads_, thread_bytes), [&](Index k, Index seat) {
        const Index position = parts[k].position;
        const Index tree = nodes(position, REQUEST_TREE);
        const GradientScale scale = get_scale(scales, tree);
        const auto samples = select_rows(nodes(position, REQUEST_NODE), parts[k]);
        const View<Int, 2> histogram = is_first(k) ? histograms[position] : get_spare(k);
        if (!are_all_dense_ || !scale.is_packed()) {
            return build_any_histogram(samples, layout_, tree, scale, histogram);
        }
        auto& packed_sums = workspaces_[seat].packed_sums;
        if (!packed_sums) {
            packed_sums.emplace(layout_);
        }
        packed_sums->build_histogram(samples, tree, scale, histogram);
    });

    run_in_team(spares.empty() ? 0 : histograms.shape(1), n_threads_, [&](Index row, Index) {
        for (Index k = 0; k < n_parts; k++) {
            if (!is_first(k)) {
                add_histogram_row(histograms[parts[k].position][row], get_spare(k)[row]);
            }
        }
    });
}

template void OpenBlocks::
    build_histograms(View<const GradientScale>, View<const int64_t, 2>, View<int32_t, 3>);
template void OpenBlocks::
    build_histograms(View<const GradientScale>, View<const int64_t, 2>, View<int64_t, 3>);

// Return the first feature before which the blocks store this fraction of their values.
Index OpenBlocks::locate_feature(Index numerator, Index denominator) const {
    const auto count_before = [&](Index feature) {
        double n_values = 0.0;
        for (const Block& block : blocks_) {
            n_values +=
                block.sparse ? block.sparse->column_starts[feature] : feature * block.n_samples();
        }
        return n_values;
    };
    const Index n_features = layout_.n_features();
    const double n_wanted = count_before(n_features) * numerator / std::max(denominator, Index{1});
    return bisect(n_features, [&](Index feature) { return count_before(feature) < n_wanted; });
}

void OpenBlocks::build_histograms(
    View<const GradientScale> scales, View<const int64_t, 2> nodes, LevelCells<int64_t> level
) {
    const Index n_bins = layout_.total_bins();
    check_request(scales, nodes);
    level.check(nodes.shape(0));
    require(level.cells.shape(0) >= nodes.shape(0) * n_bins, "cells is too short for these nodes");

    const Index n_threads =
        limit_threads(n_threads_, CellSums::count_bytes(layout_), MAX_CELL_SUMS_BYTES);
    // A part takes all samples and its share of the features, so no cells have to be merged.
    const std::vector<Part> parts = divide_nodes(nodes, MIN_SPARSE_UPDATES, n_threads);
    std::vector<View<int64_t, 2>> filled(parts.size());
    run_in_team(parts.size(), n_threads, [&](Index k, Index seat) {
        const auto [position, start, stop, size] = parts[k];
        const Index first_feature = locate_feature(start, size);
        const Index stop_feature = stop == size ? layout_.n_features() : locate_feature(stop, size);
        const Index tree = nodes(position, REQUEST_TREE);
        const auto samples = select_rows(nodes(position, REQUEST_NODE), {position, 0, size, size});
        auto& sums = workspaces_[seat].cell_sums;
        if (!sums) {
            sums.emplace(layout_);
        }
        sums->add(samples, tree, get_scale(scales, tree), first_feature, stop_feature);
        const View<int64_t, 2> room = level.cells.slice(
            position * n_bins + layout_.offsets[first_feature],
            position * n_bins + layout_.offsets[stop_feature]
        );
        filled[k] = room.slice(0, sums->flush(first_feature, stop_feature, level.format(), room));
    });

    Index n_cells = 0;
    level.starts[0] = 0;
    for (size_t k = 0; k < parts.size(); k++) {
        n_cells = move_cells(filled[k], level.cells, n_cells);
        level.starts[parts[k].position + 1] = n_cells;
    }
}

std::vector<Block> list_arrays(const std::vector<BoostedBlock>& blocks) {
    std::vector<Block> arrays;
    for (const BoostedBlock& block : blocks) {
        arrays.push_back(block.arrays);
    }
    return arrays;
}

void start_trees(
    const std::vector<BoostedBlock>& blocks,
    Leaves last,
    const CompiledLoss& loss,
    std::optional<Subsample> subsample,
    Index n_threads
) {
    run_in_team(blocks.size(), n_threads, [&](Index i, Index) {
        const auto& [arrays, raw_predictions, targets, store] = blocks[i];
        const Partition& partition = arrays.partition;
        add_leaf_values(partition, IN_BAG, last.leaves, last.outputs, last.values, raw_predictions);
        draw_samples(store, subsample);
        compute_gradients(loss, raw_predictions, targets, store);
        summarize_gradients(store);
        init_sample_indices(store.is_drawn.reshape(1, store.n_samples()), partition);
    });
}

void add_block_sums(const std::vector<BoostedBlock>& blocks, Index start, Index stop) {
    for (Index step = 1; step < stop - start; step *= 2) {
        for (Index i = start; i + step < stop; i += 2 * step) {
            blocks[i].store.sums.add(blocks[i + step].store.sums);
        }
    }
}

void bind_open_blocks(Module& module) {
    module.add_constant("HESSIANS", HESSIANS);
    module.add_kernel<
        build_level<View<int32_t, 3>>,
        build_level<View<int64_t, 3>>,
        build_level<LevelCells<int64_t>>>(
        "build_level", "request, blocks, n_done, unrounded, layout, histograms, n_threads"
    );
    module.add_kernel<partition_samples>(
        "partition_samples", "blocks, layout, n_done, splits, n_threads"
    );
    module.add_kernel<build_histograms<int32_t>, build_histograms<int64_t>>(
        "build_histograms", "blocks, layout, scales, nodes, histograms"
    );
    module.add_kernel<finish_and_start_trees>(
        "finish_and_start_trees",
        "blocks, layout, n_done, splits, last, loss, subsample, run_edges, n_threads"
    );
}

}  // namespace dml
