// As in the XGBoost paper, G and H are the sums of the gradients and hessians of a node, and N is
// its number of samples. The lowercase letters are such sums over some of its bins.
#include "trees/splits.h"

#include <algorithm>
#include <cmath>

#include "core/buffer.h"
#include "core/elementary.h"
#include "core/team.h"
#include "trees/gain_screen.h"
#include "trees/pooled_histograms.h"

namespace dml {
namespace {

// Choosing the best of many subsets of categories tends to overfit, so there are these limits:
// - Categories are sorted, and their gains are computed, with extra L2 regularization. Its unit is
//   the node's mean hessian, so that it does not depend on the unit of the weights.
// - At most `MAX_LEFT_CATEGORIES` categories go left.
// - Rare categories always go right, and candidate subsets must differ by a number of samples; see
//   `CategoryLimits`.
constexpr double CATEGORY_SMOOTHING = 15.0;
constexpr double CATEGORY_L2 = 25.0;
constexpr Index MAX_LEFT_CATEGORIES = 32;
// For a categorical feature with at most this many bins, including the bin for missing values, the
// gain is computed without `CATEGORY_L2`, and every subset in the sorted order is a candidate.
constexpr Index FEW_BINS = 5;
// A split is made only if its gain is more than this many times the gain that would typically
// result from the rounding noise of gradient quantization alone.
constexpr double MIN_GAIN_TO_NOISE = 16.0;
// Gains below this fraction of a node's loss are floating-point rounding errors.
constexpr double ROUNDING = 1e-14;
// An arbitrary number, which keeps the ranks of a node's features apart from its children's hashes.
constexpr uint64_t RANK_OFFSET = 0x4E93CA8D0D52BDA3;
// A thread is worth waking for this many bins.
constexpr Index MIN_THREAD_BINS = 2048;

// Sums over the samples of a node.
struct NodeSums {
    double gradients;
    double hessians;
    double n_samples;
};

// The rule for the value of a leaf. Its conditional expressions let the compiler vectorize loops.
struct LeafRule {
    double l1;
    double l2;
    double lower;
    double upper;

    // Apply the L1 penalty, which moves a sum of gradients towards zero.
    ALWAYS_INLINE double shrink(double sum_gradients) const {
        const double clipped = sum_gradients < l1 ? sum_gradients : l1;
        return sum_gradients - (clipped > -l1 ? clipped : -l1);
    }

    // Return a Newton step, clipped to the bounds. The learning rate is not applied yet.
    ALWAYS_INLINE double compute_value(double sum_gradients, double sum_hessians) const {
        const double curvature = sum_hessians + l2;
        const double step = -shrink(sum_gradients) / curvature;
        double value = curvature > 0.0 ? step : 0.0;
        value = value > lower ? value : lower;
        return value < upper ? value : upper;
    }
};

// The node whose split is being searched.
struct SearchedNode {
    NodeSums sums;
    LeafRule rule;
    // Multiplying by these converts the integers in a histogram back to floats.
    double gradient_unit;
    double hessian_unit;
    double min_samples_leaf;
    double min_hessian_leaf;
    double loss;  // twice the change in the objective if the node stays a leaf; normally negative
    GainScreen screen;

    // Whether a threshold among some bins may gain more than `min_gain`.
    template <class Int>
    bool may_exceed(double min_gain, Bins<Int> bins, bool is_missing_left) const {
        // Penalties and bounds only lower a gain, unless the bounds push the values away from 0.
        if (rule.lower > 0.0 || rule.upper < 0.0) {
            return true;
        }
        const double score_unit = gradient_unit * gradient_unit / hessian_unit;
        return screen.may_exceed((min_gain - loss) / score_unit, bins, is_missing_left);
    }

    template <class Int>
    ALWAYS_INLINE NodeSums to_floats(IntegerSums<Int> integers) const {
        return {
            integers.gradients * gradient_unit,
            integers.hessians * hessian_unit,
            static_cast<double>(integers.count)
        };
    }

    struct Outcome {
        double gain;      // twice the decrease in the objective, as in LightGBM
        double increase;  // from the left value to the right one
    };

    // Evaluate the split whose left child has these sums.
    ALWAYS_INLINE Outcome evaluate(double g, double h) const {
        const double g_right = sums.gradients - g;
        const double left = rule.compute_value(g, h);
        const double right = rule.compute_value(g_right, sums.hessians - h);
        return {loss - (rule.shrink(g) * left + rule.shrink(g_right) * right), right - left};
    }
};

// The best split of a node so far. Until there is one, `left` holds the whole node.
struct BestSplit {
    double gain;
    NodeSums left;
    View<uint64_t> bitset;
};

// Finds the best threshold of a numeric feature, whose first bin is for missing values.
template <class Int>
class ThresholdSearch {
  public:
    ThresholdSearch(Index max_bins, double max_thresholds)
        : max_thresholds_(max_thresholds),
          sums_(empty<Int>(N_HISTOGRAM_ROWS, max_bins)),
          gains_(empty<double>(max_bins)) {}

    // Replace the `best` split if a threshold has a higher gain. If there are too many thresholds,
    // `seed` draws some.
    void improve(
        BestSplit& best,
        const SearchedNode& node,
        Bins<Int> bins,
        Index monotonic_cst,
        uint64_t seed
    ) {
        const bool has_missing = bins.counts[0] > 0;
        for (const bool tries_missing_left : {false, true}) {
            if (tries_missing_left && !has_missing) {
                break;
            }
            if (!node.may_exceed(best.gain, bins, tries_missing_left)) {
                continue;
            }
            const Bins<Int> left = list_thresholds(bins, tries_missing_left);
            const std::optional<Index> k = find_better(best.gain, node, left, monotonic_cst, seed);
            if (!k) {
                continue;
            }
            best.gain = gains_[*k];
            best.left = node.to_floats(left[*k]);
            const Index last_bin = place_threshold(bins, *k);
            // If training has no missing values, those at prediction time go to the larger child.
            const bool is_left_larger = 2.0 * best.left.n_samples > node.sums.n_samples;
            send_left_up_to(
                best.bitset, last_bin, has_missing ? tries_missing_left : is_left_larger
            );
        }
    }

  private:
    // Return the sums of the left child for each threshold.
    //
    // An empty bin changes no sum, and small nodes have many. So there are thresholds only after
    // the occupied bins, and after the first, which may separate the missing values from the rest.
    Bins<Int> list_thresholds(Bins<Int> bins, bool is_missing_left) const {
        const Bins<Int> left(sums_, 0, bins.size());
        IntegerSums<Int> sums = is_missing_left ? bins[0] : IntegerSums<Int>();
        Index n_thresholds = 0;
        const auto write_next = [&](Index b) {
            const IntegerSums<Int> bin = bins[b];
            sums.add(bin);
            left.gradients[n_thresholds] = sums.gradients;
            left.hessians[n_thresholds] = sums.hessians;
            left.counts[n_thresholds] = sums.count;
            return bin.count != 0;
        };
        if (bins.size() > 1) {
            write_next(1);
            n_thresholds = 1;
        }
        for (Index b = 2; b < bins.size(); b++) {
            const bool is_occupied = write_next(b);
            n_thresholds += is_occupied;  // A branch would often be mispredicted.
        }
        return Bins<Int>(sums_, 0, n_thresholds);
    }

    // Return the last bin that threshold `k` of `list_thresholds` sends left. It lies amid the
    // empty bins before the next threshold, where new samples may fall.
    static Index place_threshold(Bins<Int> bins, Index k) {
        Index occupied = 1;
        for (Index n_passed = 0; n_passed < k; n_passed += bins.counts[occupied] != 0) {
            occupied++;
        }
        Index last_empty = occupied;
        while (last_empty + 1 < bins.size() && bins.counts[last_empty + 1] == 0) {
            last_empty++;
        }
        const bool has_numbers_on_right = last_empty + 1 < bins.size();
        return has_numbers_on_right ? (occupied + last_empty) / 2 : last_empty;
    }

    // Return the threshold with the highest gain, if that beats `min_gain`, and store it in
    // `gains_`.
    std::optional<Index> find_better(
        double min_gain,
        const SearchedNode node,
        Bins<Int> left,
        double monotonic_cst,
        uint64_t seed
    ) const {
        // The counts ascend, so the thresholds that leave both children enough samples are
        // adjacent.
        const double n_samples = node.sums.n_samples;
        Index start = 0;
        Index stop = left.size();
        while (start < stop && left.counts[start] < node.min_samples_leaf) {
            start++;
        }
        while (start < stop && n_samples - left.counts[stop - 1] < node.min_samples_leaf) {
            stop--;
        }

        const View<double> gains = gains_;
        const auto evaluate = [&](Index k) {
            const double g = left.gradients[k] * node.gradient_unit;
            const double h = left.hessians[k] * node.hessian_unit;
            const auto outcome = node.evaluate(g, h);
            double gain = h >= node.min_hessian_leaf ? outcome.gain : 0.0;
            gain = node.sums.hessians - h >= node.min_hessian_leaf ? gain : 0.0;
            gains[k] = monotonic_cst * outcome.increase >= 0.0 ? gain : 0.0;
        };
        std::optional<Index> best;
        const auto keep_if_better = [&](Index k) {
            if (gains[k] > min_gain) {
                min_gain = gains[k];
                best = k;
            }
        };

        if (stop - start > max_thresholds_) {
            for (Index draw = 0; draw < max_thresholds_; draw++) {
                const Index k = start + mix_bits(seed + draw) % (stop - start);
                evaluate(k);
                keep_if_better(k);
            }
            const bool can_split_off_missing = stop == left.size();
            if (can_split_off_missing) {
                evaluate(stop - 1);
                keep_if_better(stop - 1);
            }
            return best;
        }

        Index n_better = 0;
        for (Index k = start; k < stop; k++) {
            evaluate(k);
            n_better += gains[k] > min_gain;  // Unlike finding the maximum, this is vectorized.
        }
        for (Index k = start; k < stop && n_better > 0; k++) {
            keep_if_better(k);
        }
        return best;
    }

    double max_thresholds_;
    // For each threshold: the sums of the left child, and the gain.
    Buffer<Int, 2> sums_;
    Buffer<double> gains_;
};

// Two minimum numbers of samples for the categorical splits of a node.
//
// In a large node and by default, these are about LightGBM's 10 and 100. They shrink with
// `min_samples_leaf` and with the node, since a small node could otherwise never be split.
struct CategoryLimits {
    double min_category_samples;  // what a category needs to go left
    double min_added_samples;     // what each candidate subset needs more than the previous one

    CategoryLimits(double n_samples, double min_samples_leaf) {
        const double lowest = min_samples_leaf / 4;
        const double highest = std::min(min_samples_leaf / 2, 10.0);
        min_category_samples = std::min(std::max(n_samples / 400, lowest), highest);
        min_added_samples = std::min({5 * (min_samples_leaf - 1), n_samples / 20, 100.0});
    }
};

// The categories with the lowest scores, in ascending order. Of equal ones, the earlier is first.
class LowestCategories {
  public:
    void insert(double score, Index category) {
        const Index last = MAX_LEFT_CATEGORIES - 1;
        const bool is_full = size_ > last;
        if (is_full && score >= scores_[last]) {
            return;
        }
        Index k = is_full ? last : size_++;
        for (; k > 0 && scores_[k - 1] > score; k--) {
            scores_[k] = scores_[k - 1];
            categories_[k] = categories_[k - 1];
        }
        scores_[k] = score;
        categories_[k] = category;
    }

    Index operator[](Index k) const { return categories_[k]; }

  private:
    std::array<double, MAX_LEFT_CATEGORIES> scores_;
    std::array<Index, MAX_LEFT_CATEGORIES> categories_;
    Index size_ = 0;
};

// Replace the `best` split if a subset of categories has a higher gain.
//
// Categories are sorted by their sum of gradients divided by their sum of hessians. Each candidate
// subset is the first k or the last k categories in that order.
template <class Int>
void improve_by_categories(BestSplit& best, SearchedNode node, Bins<Int> bins) {
    const double H = node.sums.hessians;
    const double N = node.sums.n_samples;
    const double smoothing = CATEGORY_SMOOTHING * H / N;
    CategoryLimits limits(N, node.min_samples_leaf);
    LowestCategories ascending;
    LowestCategories descending;
    Index n_eligible = 0;
    for (Index b = 0; b < bins.size(); b++) {
        if (bins.counts[b] >= limits.min_category_samples) {
            const NodeSums category = node.to_floats(bins[b]);
            const double score = category.gradients / (category.hessians + smoothing);
            ascending.insert(score, b);
            descending.insert(-score, b);
            n_eligible++;
        }
    }
    // Only a feature with many categories needs the extra protection against overfitting.
    if (bins.size() > FEW_BINS) {
        node.rule.l2 += CATEGORY_L2 * H / N;
    } else {
        limits.min_added_samples = 0.0;
    }

    // From either end of the order up to its middle, send one more category to the left at a time.
    const double min_right_samples = std::max(node.min_samples_leaf, limits.min_added_samples);
    for (const LowestCategories* order : {&ascending, &descending}) {
        double g = 0.0;
        double h = 0.0;
        double n = 0.0;
        double n_last_tried = 0.0;
        for (Index k = 0; k < std::min(MAX_LEFT_CATEGORIES, (n_eligible + 1) / 2); k++) {
            const NodeSums category = node.to_floats(bins[(*order)[k]]);
            g += category.gradients;
            h += category.hessians;
            n += category.n_samples;
            const bool is_left_too_small = n < node.min_samples_leaf || h < node.min_hessian_leaf;
            if (is_left_too_small || n - n_last_tried < limits.min_added_samples) {
                continue;
            }
            const bool is_right_too_small =
                N - n < min_right_samples || H - h < node.min_hessian_leaf;
            if (is_right_too_small) {
                break;
            }
            n_last_tried = n;
            const double gain = node.evaluate(g, h).gain;
            if (gain > best.gain) {
                best.gain = gain;
                best.left = {g, h, n};
                best.bitset.fill(0);
                for (Index j = 0; j <= k; j++) {
                    set_bit(best.bitset, (*order)[j]);
                }
            }
        }
    }
}

// Draws the features that a node may split on.
class FeatureSampler {
  public:
    explicit FeatureSampler(Index n_features)
        : features_(empty<Index>(n_features)), ranks_(empty<uint64_t>(n_features)) {}

    // Return them in ascending order, until the next call. A tree draws with the inverted hash of
    // its root, and a node with its own hash, among the features that are then allowed.
    View<Index> draw(const NodeTable& table, const Node& node, const SplitSettings& settings) {
        size_ = features_.size();
        for (Index feature = 0; feature < size_; feature++) {
            features_[feature] = feature;
        }
        keep_fraction(settings.tree_feature_fraction, ~table.at(node.tree).path);
        if (settings.interaction_groups) {
            const auto is_allowed = mark_interacting(table, node, *settings.interaction_groups);
            keep_if([&](Index feature) { return is_allowed[feature]; });
        }
        keep_fraction(settings.node_feature_fraction, node.path);
        return features_.slice(0, size_);
    }

  private:
    // Mark the features that share a group with all those that a node's ancestors split on.
    std::vector<bool> mark_interacting(
        const NodeTable& table, const Node& node, InteractionGroups groups
    ) const {
        const Index n_features = features_.size();
        std::vector<bool> is_used(n_features);
        const Node* ancestor = &node;
        for (Index depth = std::min(node.depth, table.size()); depth > 0; depth--) {
            ancestor = &table.at(ancestor->parent);
            is_used[checked_index("column", ancestor->column, n_features)] = true;
        }
        const Index n_used = std::count(is_used.begin(), is_used.end(), true);

        std::vector<bool> is_allowed(n_features);
        for (Index g = 1; g < groups.starts.size(); g++) {
            const Index stop =
                checked_index("starts", groups.starts[g], groups.features.size() + 1);
            const Index start = checked_index("starts", groups.starts[g - 1], stop + 1);
            Index n_shared = 0;
            for (Index k = start; k < stop; k++) {
                n_shared += is_used[checked_index("features", groups.features[k], n_features)];
            }
            for (Index k = start; k < stop && n_shared == n_used; k++) {
                is_allowed[groups.features[k]] = true;
            }
        }
        return is_allowed;
    }

    // Keep the features with the lowest random ranks, and at least one.
    void keep_fraction(double fraction, uint64_t seed) {
        if (!(fraction < 1.0) || size_ == 0) {
            return;
        }
        const auto rank = [&](Index feature) { return mix_bits(seed + feature + RANK_OFFSET); };
        // The small term keeps a product such as 7.000000000000001 from being rounded up.
        const Index n_kept = std::max(std::ceil(fraction * size_ - 1e-9), 1.0);
        uint64_t* ranks = &ranks_[0];
        for (Index i = 0; i < size_; i++) {
            ranks[i] = rank(features_[i]);
        }
        std::nth_element(ranks, ranks + n_kept - 1, ranks + size_);
        const uint64_t highest = ranks[n_kept - 1];
        keep_if([&](Index feature) { return rank(feature) <= highest; });
    }

    template <class Condition>
    void keep_if(Condition is_kept) {
        Index n_kept = 0;
        for (Index i = 0; i < size_; i++) {
            features_[n_kept] = features_[i];
            n_kept += is_kept(features_[i]);
        }
        size_ = n_kept;
    }

    Buffer<Index> features_;
    Buffer<uint64_t> ranks_;
    Index size_ = 0;
};

// Finds the best splits of nodes, one after the other.
template <class Int>
class SplitSearch {
  public:
    SplitSearch(
        const NodeTable& table,
        const FeatureInfo& features,
        const SplitSettings& settings,
        View<const GradientScale> scales
    )
        : table_(table),
          features_(features),
          settings_(settings),
          scales_(scales),
          sampler_(features.layout.n_features()),
          thresholds_(WORD_BITS * table.bitsets.shape(1), settings.max_thresholds),
          feature_bins_(empty<Int>(N_HISTOGRAM_ROWS, WORD_BITS * table.bitsets.shape(1))) {}

    // Write a node's best split to the table, with its children in two rows from `left_child` on.
    template <class Slot>
    void examine(Index node_id, Slot histogram, Index left_child) {
        const BinLayout& layout = features_.layout;
        Node& node = table_.nodes[node_id];
        const IntegerSums<int64_t> total = histogram.total();
        const SearchedNode searched = describe(node, total);
        const auto [G, H, N] = searched.sums;
        const bool is_root = node_id < scales_.size();
        if (is_root) {
            node.n_samples = N;
            table_.values(node_id, 0) = searched.rule.compute_value(G, H);
        }
        if (!(H > 0.0)) {
            return;
        }

        // A split must gain more than two kinds of error could: quantization, which gives G^2 an
        // error of about `N * unit^2`, and floating-point rounding of the loss.
        const double unit = searched.gradient_unit;
        const double noise = MIN_GAIN_TO_NOISE * unit * unit * N / H - ROUNDING * searched.loss;
        BestSplit best{std::max(noise, settings_.min_gain), searched.sums, table_.bitsets[node_id]};
        for (const Index feature : sampler_.draw(table_, node, settings_)) {
            const auto bins = histogram.read(feature, total, settings_.min_samples_leaf);
            if (!bins) {
                continue;  // In sparse data, this rules out most features.
            }
            const double gain_before = best.gain;
            if (layout.is_category[feature]) {
                improve_by_categories(best, searched, *bins);
            } else {
                const uint64_t seed = mix_bits(mix_bits(node.path) + feature);
                thresholds_.improve(best, searched, *bins, features_.monotonic_cst[feature], seed);
            }
            if (best.gain > gain_before) {
                node.column = feature;
            }
        }

        const bool has_split = best.left.n_samples < N;
        if (has_split) {
            const auto [g, h, n] = best.left;
            node.gain = best.gain;
            node.children = left_child;
            add_child(left_child, best.left);
            add_child(left_child + 1, {G - g, H - h, N - n});
        }
    }

    ListSlot<Int> open_list(View<Int, 2> slot, const Node& node) const {
        return {slot, features_.layout, node.n_listed, feature_bins_};
    }

  private:
    SearchedNode describe(const Node& node, IntegerSums<int64_t> total) const {
        const GradientScale scale = get_scale(scales_, node.tree);
        SearchedNode searched;
        searched.rule = get_rule(node.lower, node.upper);
        searched.gradient_unit = 1.0 / scale.gradient;
        searched.hessian_unit = 1.0 / scale.hessian;
        searched.min_samples_leaf = settings_.min_samples_leaf;
        searched.min_hessian_leaf = scale.min_hessian;
        searched.sums = searched.to_floats(total);
        searched.screen = {total, searched.rule.l2 * scale.hessian, searched.min_samples_leaf};
        const double G = searched.sums.gradients;
        const double H = searched.sums.hessians;
        searched.loss = searched.rule.shrink(G) * searched.rule.compute_value(G, H);
        return searched;
    }

    LeafRule get_rule(double lower, double upper) const {
        return {settings_.l1_regularization, settings_.l2_regularization, lower, upper};
    }

    // The child's value is bounded only when the split is made.
    void add_child(Index child, NodeSums sums) const {
        table_.nodes[child].n_samples = sums.n_samples;
        table_.nodes[child].can_split = true;
        table_.values(child, 0) = get_rule(-INF, INF).compute_value(sums.gradients, sums.hessians);
    }

    NodeTable table_;
    FeatureInfo features_;
    SplitSettings settings_;
    View<const GradientScale> scales_;
    FeatureSampler sampler_;
    ThresholdSearch<Int> thresholds_;
    Buffer<Int, 2> feature_bins_;
};

}  // namespace

template <class Int>
void find_best_splits(
    View<const int64_t> built,
    View<Int, 3> pool,
    Index first_slot,
    std::optional<LevelCells<const int64_t>> sparse,
    const NodeTable& table,
    Index first_child,
    const FeatureInfo& features,
    const SplitSettings& settings,
    View<const GradientScale> scales,
    Index n_threads
) {
    const Index n_built = built.size();
    const Index n_slots = pool.shape(0);
    const Index last_first_child = table.size() - CHILDREN_PER_BUILT_NODE * n_built;
    table.check(features.check());
    require_shape("pool", pool, {n_slots, N_HISTOGRAM_ROWS, features.layout.total_bins()});
    require(0 <= first_slot && first_slot <= n_slots - n_built, "the pool is too short");
    require(0 <= first_child && first_child <= last_first_child, "the table is too short");
    require(n_threads > 0, "n_threads must be positive");
    if (sparse) {
        sparse->check(n_built);
    }

    const Index n_bins = n_built * features.layout.total_bins();
    n_threads = std::clamp(n_bins / MIN_THREAD_BINS, Index{1}, n_threads);
    std::vector<std::optional<SplitSearch<Int>>> searches(n_threads);
    // Each built node and its sibling are two tasks. Both only read the built histogram.
    run_in_team(2 * n_built, n_threads, [&](Index task, Index seat) {
        const Index built_slot = first_slot + task / 2;
        const Index built_id = checked_index("built", built[task / 2], table.size());
        const bool is_sibling = task % 2 == 1;
        const bool is_root = built_id < scales.size();
        const Index node_id = built_id ^ is_sibling;
        if ((is_root && is_sibling) || !table.at(node_id).can_split) {
            return;
        }
        if (!searches[seat]) {
            searches[seat].emplace(table, features, settings, scales);
        }
        SplitSearch<Int>& search = *searches[seat];
        const Index left_child = first_child + 2 * task;
        Node& node = table.nodes[node_id];
        node.pool_slot = is_sibling ? table.at(node.parent).pool_slot : built_slot;
        const View<Int, 2> slot = pool[checked_index("pool_slot", node.pool_slot, n_slots)];
        if (!sparse) {
            const DenseSlot<Int> histogram(slot, features.layout);
            if (is_sibling) {
                histogram.subtract(pool[built_slot]);
            }
            return search.examine(node_id, histogram, left_child);
        }
        const NodeCells cells{sparse->histograms().get_cells(task / 2), sparse->format()};
        const auto update_and_examine = [&](auto histogram) {
            is_sibling ? histogram.subtract(cells) : histogram.assign(cells);
            search.examine(node_id, histogram, left_child);
        };
        node.n_listed = is_sibling ? table.at(node.parent).n_listed
                                   : ListSlot<Int>::choose_length(cells, features.layout);
        if (node.n_listed > 0) {
            return update_and_examine(search.open_list(slot, node));
        }
        update_and_examine(DenseSlot<Int>(slot, features.layout));
    });
}

// `grow_trees` calls these too.
template decltype(find_best_splits<int32_t>) find_best_splits<int32_t>;
template decltype(find_best_splits<int64_t>) find_best_splits<int64_t>;

void bind_splits(Module& module) {
    module.add_constant("CHILDREN_PER_BUILT_NODE", CHILDREN_PER_BUILT_NODE);
    module.add_kernel<find_best_splits<int32_t>, find_best_splits<int64_t>>(
        "find_best_splits",
        "built, pool, first_slot, sparse, table, first_child, features, settings, scales, "
        "n_threads"
    );
}

}  // namespace dml
