// Builds the histograms of a forest's nodes; see cells.h.
#pragma once

#include "trees/block.h"
#include "trees/cells.h"

namespace dml {

// The columns of a request for histograms: the node's index and tree, `Node::path`, and how many
// features it draws.
enum RequestColumn : Index { NODE_INDEX, NODE_TREE, NODE_PATH, NODE_FEATURES, N_REQUEST_COLUMNS };

// Return the most cells that a node can have, given the most bins that a feature has.
inline Index bound_cells(Index n_samples, Index n_features, Index max_bins, CellFormat format) {
    return std::min(n_samples, max_bins * format.n_labels()) * n_features;
}

// Write the `starts` that `build_sparse_histograms` expects. The last is the number of cells.
void reserve_cells(
    const std::vector<Block>& blocks,
    BinLayout layout,
    CellFormat format,
    View<const int64_t, 2> nodes,
    View<int64_t> starts
);

// Build the sparse histograms of some nodes from their in-bag samples.
//
// - `blocks`: their contributions are numbers of draws.
// - `weights_and_targets`: for each block, an array of shape (n, 2). It has the weight of one draw
//   of each sample, and its class or its weighted target.
// - `nodes`: the request, with a row for each node.
// - `cells`, `starts`: the output. Node i gets `cells[starts[i] : starts[i + 1]]`. Beforehand, that
//   must be room for one cell more than the node can have.
void build_sparse_histograms(
    const std::vector<Block>& blocks,
    const std::vector<View<const int64_t, 2>>& weights_and_targets,
    BinLayout layout,
    CellFormat format,
    View<const int64_t, 2> nodes,
    View<int64_t, 2> cells,
    View<int64_t> starts,
    Index n_threads
);

}  // namespace dml
