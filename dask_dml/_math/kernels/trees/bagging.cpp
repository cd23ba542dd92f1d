// The levels of a forest's trees; see ensemble/_bagging.py.
//
// A level has three steps: `request_nodes`, the blocks' histograms, and `split_purest_nodes`. On a
// cluster, Python calls them. If all blocks are open in one process, `grow_forest` does.
#include <algorithm>

#include "core/buffer.h"
#include "trees/impurity.h"
#include "trees/open_blocks.h"
#include "trees/selection.h"
#include "trees/sparse_histograms.h"

namespace dml {
namespace {

// See `ForestRules` in ensemble/_bagging.py.
struct ForestRules {
    ImpuritySettings settings;
    CellFormat cell_format;
    View<const int32_t> feature_of_bin;
    Index n_features;
    Index max_request_cells;
    FIELDS(settings, cell_format, feature_of_bin, n_features, max_request_cells)
};

// See `GrowForest` in ensemble/_bagging.py.
struct ForestQuery {
    Growth growth;
    ForestRules rules;
    View<int64_t> n_requests;
    FIELDS(growth, rules, n_requests)
};

// Fill `request` with as many pending nodes as fit in one, and at least one. Return their number.
Index request_nodes(const Growth& growth, const ForestRules& rules, View<int64_t, 2> request) {
    growth.check();
    rules.cell_format.check();
    const BinLayout& layout = growth.features.layout;
    const Index max_bins = layout.check();
    const Index n_pending = growth.lengths[N_PENDING];
    require_shape("request", request, {n_pending, N_REQUEST_COLUMNS});
    Index n_cells = 0;
    for (Index i = 0; i < n_pending; i++) {
        Node& node = growth.table.at(growth.pending[i]);
        // A node that is examined again has asked for more than the usual number of features.
        node.n_features = std::max(node.n_features, rules.n_features);
        n_cells += bound_cells(node.n_samples, node.n_features, max_bins, rules.cell_format);
        if (i > 0 && n_cells > rules.max_request_cells) {
            return i;
        }
        request(i, NODE_INDEX) = growth.pending[i];
        request(i, NODE_TREE) = node.tree;
        request(i, NODE_PATH) = node.path;
        request(i, NODE_FEATURES) = node.n_features;
    }
    return n_pending;
}

// Examine the first pending nodes, whose histograms these are, and make the next splits.
//
// Returns false if the histograms have a bin that does not exist.
bool split_purest_nodes(
    const Growth& growth, const ForestRules& rules, SparseHistograms histograms, Index n_threads
) {
    growth.check();
    Index& n_pending = growth.lengths[N_PENDING];
    const Index n_examined = checked_index("starts", histograms.starts.size() - 1, n_pending + 1);
    const bool has_valid_bins = find_purest_splits(
        histograms,
        /*examined=*/growth.pending.slice(0, n_examined),
        /*first_child=*/growth.lengths[N_NODES],
        growth.table,
        growth.features,
        rules.feature_of_bin,
        rules.cell_format,
        rules.settings,
        n_threads
    );
    if (!has_valid_bins) {
        return false;
    }
    growth.lengths[N_NODES] += 2 * n_examined;

    // The nodes that are still waiting come first. An examined node keeps `can_split`, and is
    // examined again, only if its drawn features were all constant. The new children follow.
    const int64_t* pending = growth.pending.begin();
    std::vector<Index> queue(pending + n_examined, pending + n_pending);
    const auto enqueue = [&](Index node_id) {
        if (growth.table.at(node_id).can_split) {
            queue.push_back(node_id);
        }
    };
    std::for_each(pending, pending + n_examined, enqueue);
    n_pending = n_examined;
    split_best_nodes(growth);
    for (const Index smaller_child : growth.pending.slice(0, n_pending)) {
        enqueue(smaller_child);
        enqueue(smaller_child ^ 1);  // its sibling
    }
    n_pending = checked_index("pending", queue.size(), growth.pending.size() + 1);
    std::copy(queue.begin(), queue.end(), growth.pending.begin());
    return true;
}

// Grow the trees level by level, while there is room and time.
//
// The blocks must have applied all splits so far, and will have applied the new ones too.
void grow_forest(
    const ForestQuery& query,
    const std::vector<Block>& blocks,
    const std::vector<View<const int64_t, 2>>& weights_and_targets,
    Index n_threads
) {
    const auto& [growth, rules, n_requests] = query;
    growth.check();
    require_shape("n_requests", n_requests, {1});
    const BinLayout& layout = growth.features.layout;
    const CellFormat format = rules.cell_format;
    const Clock::time_point start_time = Clock::now();
    OpenBlocks open(blocks, layout, n_threads);
    std::optional<Buffer<int64_t, 2>> cells;
    while (growth.lengths[N_PENDING] > 0 && Clock::now() - start_time < MAX_CALL_TIME) {
        const Index n_pending = growth.lengths[N_PENDING];
        if (growth.lengths[N_NODES] + 2 * n_pending > growth.table.size()) {
            return;
        }
        const auto room = empty<int64_t>(n_pending, N_REQUEST_COLUMNS);
        const View<int64_t, 2> nodes = room.slice(0, request_nodes(growth, rules, room));
        const auto starts = empty<int64_t>(nodes.shape(0) + 1);
        reserve_cells(blocks, layout, format, nodes, starts);
        const Index n_cells = starts[nodes.shape(0)];
        if (!cells || cells->shape(0) < n_cells) {
            cells.emplace(empty<int64_t>(2 * n_cells, format.width()));
        }
        build_sparse_histograms(
            blocks, weights_and_targets, layout, format, nodes, *cells, starts, n_threads
        );
        const Index n_applied = growth.lengths[N_SPLITS];
        const bool has_valid_bins = split_purest_nodes(growth, rules, {*cells, starts}, n_threads);
        require(has_valid_bins, "feature_of_bin is too short");
        open.partition(growth.splits_after(n_applied), std::vector<Index>(blocks.size()));
        n_requests[0]++;
    }
}

}  // namespace

void bind_bagging(Module& module) {
    module.add_kernel<request_nodes>("request_nodes", "growth, rules, request");
    module.add_kernel<split_purest_nodes>(
        "split_purest_nodes", "growth, rules, histograms, n_threads"
    );
    module.add_kernel<grow_forest>("grow_forest", "query, blocks, weights_and_targets, n_threads");
}

}  // namespace dml
