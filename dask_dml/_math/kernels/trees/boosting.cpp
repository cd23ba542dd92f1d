// Grows boosted trees without returning to Python; see ensemble/_local_growth.py.
//
// This is the loop of `BoostingSolver` and its requests. It calls the same kernels in the same
// order, and so gives the same trees.
#include <algorithm>

#include "core/team.h"
#include "trees/open_blocks.h"
#include "trees/scales.h"
#include "trees/selection.h"
#include "trees/splits.h"

namespace dml {
namespace {

// After this time, a call begins no further iteration, so that callbacks hear of the finished ones.
constexpr std::chrono::milliseconds BATCH_TIME{25};

// See `HistogramPool` in ensemble/_local_growth.py.
template <class Int>
struct HistogramPool {
    View<Int, 3> slots;
    View<int64_t> n_used;
    FIELDS(slots, n_used)
};

// See `Iterations` in ensemble/_local_growth.py.
struct Iterations {
    CompiledLoss loss;
    ScaleRule scale_rule;
    double learning_rate;
    double max_value;
    double gain_decay;
    View<const uint64_t, 2> next_paths;
    std::vector<std::optional<Subsample>> next_subsamples;
    FlatTrees trees;
    View<double, 2> losses;
    View<double, 2> weights;
    FIELDS(
        loss,
        scale_rule,
        learning_rate,
        max_value,
        gain_decay,
        next_paths,
        next_subsamples,
        trees,
        losses,
        weights
    )

    Index size() const { return next_subsamples.size(); }
};

// See `GrowTrees` in ensemble/_local_growth.py.
template <class Int>
struct GrowthQuery {
    Growth growth;
    HistogramPool<Int> pool;
    std::optional<LevelCells<int64_t>> room_for_cells;
    SplitSettings settings;
    View<GradientScale> scales;
    uint64_t seed;
    Index max_request_nodes;
    std::optional<Iterations> iterations;
    View<int64_t> n_requests;
    FIELDS(
        growth,
        pool,
        room_for_cells,
        settings,
        scales,
        seed,
        max_request_nodes,
        iterations,
        n_requests
    )
};

template <class Int>
class Booster {
  public:
    Booster(const GrowthQuery<Int>& query, const std::vector<BoostedBlock>& blocks, Index n_threads)
        : query_(query),
          growth_(query.growth),
          blocks_(blocks),
          n_threads_(n_threads),
          open_(list_arrays(blocks), growth_.features.layout, n_threads) {}

    // Return the number of finished iterations.
    Index boost(bool is_quantized) {
        if (!is_quantized) {
            quantize();
        }
        while (grow_trees() && can_finish_trees()) {
            finish_trees();
            if (!plant_next_trees()) {
                return n_finished_;
            }
            quantize();
        }
        if (n_finished_ > 0) {  // Only a call's first trees can be left unfinished.
            start_blocks(Leaves{});
        }
        return n_finished_;
    }

  private:
    // Grow the trees level by level, and return whether there was room and time for all levels.
    bool grow_trees() {
        while (growth_.lengths[N_PENDING] > 0 && has_room_for_level()) {
            View<const int64_t> waiting = growth_.pending.slice(0, growth_.lengths[N_PENDING]);
            while (!waiting.empty()) {
                const Index n_nodes = std::min(waiting.size(), query_.max_request_nodes);
                examine(waiting.slice(0, n_nodes));
                waiting = waiting.slice(n_nodes, waiting.size());
            }
            const Index n_applied = growth_.lengths[N_SPLITS];
            split_best_nodes(growth_);
            open_.partition(growth_.splits_after(n_applied), std::vector<Index>(blocks_.size()));
            if (Clock::now() - start_time_ > MAX_CALL_TIME) {
                break;
            }
        }
        return growth_.lengths[N_PENDING] == 0;
    }

    // Build the histograms of some nodes, and find the best splits of them and their siblings.
    void examine(View<const int64_t> built) {
        const Index first_slot = query_.pool.n_used[0];
        const auto request = empty<int64_t>(built.size(), N_REQUEST_FIELDS);
        for (Index i = 0; i < built.size(); i++) {
            request(i, REQUEST_NODE) = built[i];
            request(i, REQUEST_TREE) = growth_.table.at(built[i]).tree;
        }
        const View<Int, 3> slots = query_.pool.slots;
        std::optional<LevelCells<const int64_t>> sparse;
        if (query_.room_for_cells) {
            const auto [cells, all_starts, count_bits] = *query_.room_for_cells;
            const View<int64_t> starts = all_starts.slice(0, built.size() + 1);
            open_.build_histograms(
                query_.scales, request, LevelCells<int64_t>{cells, starts, count_bits}
            );
            sparse = {cells, starts, count_bits};
        } else {
            open_.build_histograms(
                query_.scales, request, slots.slice(first_slot, first_slot + built.size())
            );
        }
        find_best_splits(
            built,
            slots,
            first_slot,
            sparse,
            growth_.table,
            /*first_child=*/growth_.lengths[N_NODES],
            growth_.features,
            query_.settings,
            query_.scales,
            n_threads_
        );
        growth_.lengths[N_NODES] += CHILDREN_PER_BUILT_NODE * built.size();
        query_.pool.n_used[0] += built.size();
        query_.n_requests[n_finished_]++;
    }

    bool has_room_for_level() const {
        const Index n_pending = growth_.lengths[N_PENDING];
        const Index n_nodes = growth_.lengths[N_NODES] + CHILDREN_PER_BUILT_NODE * n_pending;
        const Index n_slots = query_.pool.n_used[0] + n_pending;
        return n_nodes <= growth_.table.size() && n_slots <= query_.pool.slots.shape(0);
    }

    bool can_finish_trees() const {
        return query_.iterations && query_.iterations->trees.has_room_for(growth_);
    }

    // Add the trees to the model and to the blocks' predictions, and record the loss.
    void finish_trees() {
        const Iterations& iterations = *query_.iterations;
        const FlatTrees& flat = iterations.trees;
        const Index first_node = flat.lengths[N_FLAT_NODES];
        flatten_trees(growth_, iterations.learning_rate, flat);

        std::vector<int64_t> leaves;
        std::vector<int64_t> outputs;
        std::vector<double> values;
        for (Index at = first_node; at < flat.lengths[N_FLAT_NODES]; at++) {
            if (flat.children[at] == at) {
                leaves.push_back(flat.node_ids[at]);
                outputs.push_back(growth_.table.at(flat.node_ids[at]).tree);
                values.push_back(flat.values(at, 0));
            }
        }
        const Index n = leaves.size();
        n_finished_++;
        start_blocks({{leaves.data(), {n}}, {outputs.data(), {n}}, {values.data(), {n, 1}}});
        query_.n_requests[n_finished_ - 1]++;
        for (Index subset = 0; subset < N_SUBSETS; subset++) {
            iterations.losses(n_finished_ - 1, subset) = get_totals().loss[subset];
            iterations.weights(n_finished_ - 1, subset) = get_totals().weight[subset];
        }
    }

    void start_blocks(Leaves last) {
        const Iterations& iterations = *query_.iterations;
        const auto subsample = iterations.next_subsamples[n_finished_ - 1];
        start_trees(blocks_, last, iterations.loss, subsample, n_threads_);
        add_block_sums(blocks_, 0, blocks_.size());
    }

    // Begin the next iteration, and return true, unless Python has to.
    bool plant_next_trees() {
        const Iterations& iterations = *query_.iterations;
        const BoostingSums& totals = get_totals();
        const bool is_due = Clock::now() - start_time_ > BATCH_TIME;
        if (is_due || n_finished_ == iterations.size() || !totals.are_finite()) {
            return false;
        }
        const bool was_packed = query_.scales[0].is_packed();
        choose_scales(
            totals.gradient_stats,
            totals.magnitudes,
            totals.weight[TRAINING],
            iterations.scale_rule,
            query_.scales
        );
        if (query_.scales[0].is_packed() != was_packed) {
            return false;  // The pool may need another dtype.
        }
        growth_.limits.expected_min_gain = iterations.gain_decay * iterations.trees.last_min_gain();
        plant_roots(growth_, iterations.next_paths[n_finished_ - 1], iterations.max_value);
        query_.pool.n_used[0] = 0;
        return true;
    }

    void quantize() const {
        const uint64_t seed = query_.seed + n_finished_ * growth_.n_trees();
        run_in_team(blocks_.size(), n_threads_, [&](Index i, Index) {
            const GradientStore& store = blocks_[i].store;
            quantize_gradients(store.contributions, store.first, seed, query_.scales);
        });
    }

    const BoostingSums& get_totals() const { return blocks_[0].store.sums; }

    const GrowthQuery<Int>& query_;
    Growth growth_;
    const std::vector<BoostedBlock>& blocks_;
    Index n_threads_;
    OpenBlocks open_;
    Index n_finished_ = 0;
    const Clock::time_point start_time_ = Clock::now();
};

// Go on with the trees of `growth` and, if there are `iterations`, finish them and grow further
// ones.
//
// The blocks must have applied all splits so far. Returns the number of finished iterations. If
// there are any, the blocks have started the next, and the first block has the sums of all.
// Otherwise, they have applied all splits that `growth` has now.
template <class Int>
Index grow_trees(
    const GrowthQuery<Int>& query,
    const std::vector<BoostedBlock>& blocks,
    bool is_quantized,
    Index n_threads
) {
    const Index n_slots = query.pool.slots.shape(0);
    const Index n_trees = query.growth.n_trees();
    const Index n_iterations = query.iterations ? query.iterations->size() : 1;
    query.growth.check();
    const Index n_bins = query.growth.features.layout.total_bins();
    require_shape("pool", query.pool.slots, {n_slots, N_HISTOGRAM_ROWS, n_bins});
    require_shape("n_used", query.pool.n_used, {1});
    checked_index("n_used", query.pool.n_used[0], n_slots + 1);
    require_shape("scales", query.scales, {n_trees});
    require_shape("n_requests", query.n_requests, {n_iterations});
    require(query.max_request_nodes > 0, "max_request_nodes must be positive");
    require(!blocks.empty() && n_trees > 0 && n_iterations > 0, "there must be a block and a tree");
    if (query.room_for_cells) {
        query.room_for_cells->check(query.max_request_nodes);
    }
    if (query.iterations) {
        require_shape("next_paths", query.iterations->next_paths, {n_iterations, n_trees});
        require_shape("losses", query.iterations->losses, {n_iterations, N_SUBSETS});
        require_shape("weights", query.iterations->weights, {n_iterations, N_SUBSETS});
        query.iterations->trees.check(query.growth.table);
    }
    return Booster<Int>(query, blocks, n_threads).boost(is_quantized);
}

}  // namespace

void bind_boosting(Module& module) {
    module.add_kernel<grow_trees<int32_t>, grow_trees<int64_t>>(
        "grow_trees", "query, blocks, is_quantized, n_threads"
    );
}

}  // namespace dml
