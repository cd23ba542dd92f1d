// Grows boosted trees without returning to Python; see ensemble/_small_trees.py.
//
// This is the loop of `BoostingSolver` and its requests for histograms. It calls the same kernels
// in the same order, and so gives the same trees.
#include <algorithm>

#include "core/buffer.h"
#include "core/team.h"
#include "trees/selection.h"
#include "trees/splits.h"

namespace dml {
namespace {

// A call stays short even if a tree is very deep, so that Python can react to Ctrl-C.
constexpr Index MAX_LEVELS = 64;
// A task of the search for splits handles about this many bins. Fewer are not worth waking a
// thread.
constexpr Index TASK_BINS = 65536;

// What a call counts: the used slots of the pool, and the requests for histograms that it replaces.
enum Counter : Index { N_POOLED, N_REQUESTS, N_COUNTERS };

// The blocks of one thread.
using Shard = std::vector<Block>;

// See `GrowTrees` in ensemble/_small_trees.py.
template <class Int>
struct GrowthQuery {
    Growth growth;
    View<Int, 3> pool;
    View<int64_t> counters;
    SplitSettings settings;
    View<const GradientScale> scales;
    Index max_request_nodes;
    FIELDS(growth, pool, counters, settings, scales, max_request_nodes)
};

template <class Int>
class Grower {
  public:
    Grower(const GrowthQuery<Int>& query, const std::vector<Shard>& shards, Index n_threads)
        : query_(query),
          growth_(query.growth),
          layout_(query.growth.features.layout),
          shards_(shards),
          n_applied_splits_(growth_.lengths[N_SPLITS]),
          team_(n_threads) {
        for (const Shard& shard : shards) {
            Index n_items = 0;
            for (const Block& block : shard) {
                block.check(layout_);
                n_items = std::max(n_items, count_scratch_items(block));
            }
            scratches_.push_back(empty<int32_t>(n_items));
        }
    }

    void grow() {
        for (Index level = 0; level < MAX_LEVELS && can_examine_pending(); level++) {
            View<const int64_t> waiting = growth_.pending.slice(0, growth_.lengths[N_PENDING]);
            while (!waiting.empty()) {
                const Index n_nodes = std::min(waiting.size(), query_.max_request_nodes);
                examine(waiting.slice(0, n_nodes));
                waiting = waiting.slice(n_nodes, waiting.size());
            }
            split_best_nodes(growth_);
        }
        partition_and_then([](Index) {});
    }

  private:
    bool can_examine_pending() const {
        const Index n_pending = growth_.lengths[N_PENDING];
        const Index n_nodes = growth_.lengths[N_NODES] + CHILDREN_PER_BUILT_NODE * n_pending;
        const Index n_pooled = query_.counters[N_POOLED] + n_pending;
        return n_pending > 0 && n_nodes <= growth_.table.size() && n_pooled <= query_.pool.shape(0);
    }

    // Apply the new splits to each shard, and then call `proceed` with its number, in its thread.
    template <class Proceed>
    void partition_and_then(Proceed proceed) {
        const Splits splits = growth_.splits_after(n_applied_splits_);
        team_.run(shards_.size(), [&](Index shard) {
            for (const Block& block : shards_[shard]) {
                apply_splits(block, layout_, splits, scratches_[shard]);
            }
            proceed(shard);
        });
        n_applied_splits_ += splits.size();
    }

    // Build the histograms of some nodes, and find the best splits of them and their siblings.
    void examine(View<const int64_t> built) {
        const Index n_built = built.size();
        const Index n_bins = layout_.total_bins();
        const Index first_slot = query_.counters[N_POOLED];
        const Index first_child = growth_.lengths[N_NODES];
        const auto request = empty<int64_t>(n_built, N_REQUEST_FIELDS);
        for (Index i = 0; i < n_built; i++) {
            request(i, REQUEST_NODE) = built[i];
            request(i, REQUEST_TREE) = growth_.table.at(built[i]).tree;
        }

        // The first shard builds its histograms in the pool, where those of the others are added.
        const View<Int, 3> totals = query_.pool.slice(first_slot, first_slot + n_built);
        const auto others =
            empty<Int>(Index(shards_.size()) - 1, n_built, N_HISTOGRAM_ROWS, n_bins);
        partition_and_then([&](Index shard) {
            const View<Int, 3> histograms = shard == 0 ? totals : others[shard - 1];
            build_histograms(shards_[shard], layout_, query_.scales, request, histograms);
        });

        const Index n_per_task = std::max(TASK_BINS / n_bins, Index{1});
        team_.run((n_built + n_per_task - 1) / n_per_task, [&](Index task) {
            const Index start = task * n_per_task;
            const Index stop = std::min(start + n_per_task, n_built);
            for (Index other = 0; other < others.shape(0); other++) {
                add(totals.slice(start, stop).flat(), others[other].slice(start, stop).flat());
            }
            find_best_splits(
                built.slice(start, stop),
                query_.pool,
                first_slot + start,
                growth_.table,
                first_child + CHILDREN_PER_BUILT_NODE * start,
                growth_.features,
                query_.settings,
                query_.scales,
                /*is_allowed=*/{}
            );
        });
        growth_.lengths[N_NODES] += CHILDREN_PER_BUILT_NODE * n_built;
        query_.counters[N_POOLED] += n_built;
        query_.counters[N_REQUESTS]++;
    }

    static void add(View<Int> sums, View<Int> added) {
        for (Index i = 0; i < sums.size(); i++) {
            sums[i] = wrapping_add(sums[i], added[i]);
        }
    }

    const GrowthQuery<Int>& query_;
    const Growth& growth_;
    const BinLayout& layout_;
    const std::vector<Shard>& shards_;
    std::vector<Buffer<int32_t>> scratches_;
    Index n_applied_splits_;
    Team team_;
};

// Examine and split the pending nodes, level by level, while the table and the pool have room.
//
// The blocks must have applied all splits so far, and will have applied the new ones too.
template <class Int>
void grow_trees(const GrowthQuery<Int>& query, const std::vector<Shard>& shards, Index n_threads) {
    const Index n_slots = query.pool.shape(0);
    query.growth.check();
    const Index n_bins = query.growth.features.layout.total_bins();
    require_shape("pool", query.pool, {n_slots, N_HISTOGRAM_ROWS, n_bins});
    require_shape("counters", query.counters, {N_COUNTERS});
    require_shape("scales", query.scales, {query.growth.n_trees()});
    checked_index("counters", query.counters[N_POOLED], n_slots + 1);
    require(query.max_request_nodes > 0, "max_request_nodes must be positive");
    require(!shards.empty(), "there must be a shard");
    Grower<Int>(query, shards, n_threads).grow();
}

}  // namespace

void bind_small_trees(Module& module) {
    module.add_constant("N_POOLED", N_POOLED);
    module.add_constant("N_REQUESTS", N_REQUESTS);
    module.add_kernel<grow_trees<int32_t>, grow_trees<int64_t>>(
        "grow_trees", "query, shards, n_threads"
    );
}

}  // namespace dml
