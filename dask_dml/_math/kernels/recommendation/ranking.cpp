// Selects the items with the highest scores.
#include <algorithm>

#include "matrix/csr.h"

namespace dml {
namespace {

// Scores are compared with the threshold in runs of this length, using SIMD.
constexpr Index RUN_LENGTH = 64;

struct Candidate {
    float score;
    Index item;

    // Among equal scores, the lower item number is the better one.
    bool is_worse_than(Candidate other) const {
        return score < other.score || (score == other.score && item > other.item);
    }
};

// A user's best items so far, in a heap whose root is the worst of them.
struct BestItems {
    View<float> scores;
    View<Index> items;

    float worst_score() const { return scores[0]; }

    Candidate get(Index node) const { return {scores[node], items[node]}; }

    void put(Index node, Candidate candidate) const {
        scores[node] = candidate.score;
        items[node] = candidate.item;
    }

    // Replace the root, and sift the candidate down.
    void replace_worst(Candidate candidate) const {
        Index node = 0;
        while (2 * node + 1 < scores.size()) {
            const Index left = 2 * node + 1;
            const Index right = std::min(left + 1, scores.size() - 1);  // `left`, if it is alone
            const Index child = get(right).is_worse_than(get(left)) ? right : left;
            if (!get(child).is_worse_than(candidate)) {
                break;
            }
            put(node, get(child));
            node = child;
        }
        put(node, candidate);
    }
};

bool contains(View<const Index> sorted, Index item) {
    Index low = 0;
    Index high = sorted.size();
    while (low < high) {
        const Index middle = (low + high) / 2;
        if (sorted[middle] < item) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low < sorted.size() && sorted[low] == item;
}

// Most runs have no better score. Counting has no branches, so it finds that out with SIMD.
ALWAYS_INLINE bool has_score_above(View<const float> run, float threshold) {
    int32_t n_above = 0;
    for (Index j = 0; j < run.size(); j++) {
        n_above += run[j] > threshold;
    }
    return n_above > 0;
}

// Merge a tile of new scores into each user's heap of the k best items so far.
//
// - `tile` (users, m): the new scores, for the m item numbers in `items`.
// - `indptr`, `excluded`: a CSR pattern of the items to leave out, with sorted indices.
// - `scores`, `best` (users, k): the scores and items of the heaps, with the worst first.
void keep_best(
    View<const float, 2> tile,
    View<const Index> items,
    View<const Index> indptr,
    View<const Index> excluded,
    View<float, 2> scores,
    View<Index, 2> best
) {
    const Index n_users = tile.shape(0);
    const Index n_items = tile.shape(1);
    const Index k = scores.shape(1);
    require_shape("items", items, {n_items});
    require_shape("indptr", indptr, {n_users + 1});
    require_shape("scores", scores, {n_users, k});
    require_shape("best", best, {n_users, k});
    require(k > 0, "the heaps must have room for an item");

    for (Index user = 0; user < n_users; user++) {
        require_row_pointers(indptr[user], indptr[user + 1], excluded.size());
        const View<const Index> user_excluded = excluded.slice(indptr[user], indptr[user + 1]);
        const View<const float> row = tile[user];
        const BestItems heap{scores[user], best[user]};
        for (Index start = 0; start < n_items; start += RUN_LENGTH) {
            const Index stop = std::min(start + RUN_LENGTH, n_items);
            if (!has_score_above(row.slice(start, stop), heap.worst_score())) {
                continue;
            }
            for (Index j = start; j < stop; j++) {
                if (row[j] > heap.worst_score() && !contains(user_excluded, items[j])) {
                    heap.replace_worst({row[j], items[j]});
                }
            }
        }
    }
}

}  // namespace

void bind_ranking(Module& module) {
    module.add_kernel<keep_best>("keep_best", "tile, items, indptr, excluded, scores, best");
}

}  // namespace dml
