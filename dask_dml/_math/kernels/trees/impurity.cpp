// Weights and targets stay in the integer units of the histograms (see cells.h), and only the
// results are converted.
#include "trees/impurity.h"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "core/buffer.h"
#include "core/elementary.h"
#include "core/team.h"

namespace dml {
namespace {

// With more than two classes, categories are sorted by the frequency of one class at a time. This
// many of the node's most frequent classes are tried.
constexpr Index MAX_CLASS_ORDERS = 3;
// For sorting, a category's mean is shrunk as if it had this many more samples at the node's mean.
constexpr double CATEGORY_SMOOTHING = 2.0;
// With many categories and few samples, some subset always has a high gain by chance. The gain is
// therefore divided by 1 plus this factor times their number over the root of the number of
// samples.
constexpr double CATEGORY_DISCOUNT = 0.75;
// If all the features that a node has drawn are constant in it, their number is multiplied by this.
constexpr Index REDRAW_FACTOR = 4;
constexpr double ROUNDING = 1e-15;
// The gain of a split that does not reduce a node's impurity. It is positive, because the splits
// below such a split may well reduce it.
constexpr double NO_GAIN = 1e-200;
// The gain of a split that must not be made.
constexpr double FORBIDDEN = -1.0;

// Return a class's term in the impurity, given its weight w: w log(w) for entropy, or w^2 for Gini.
template <Criterion criterion>
ALWAYS_INLINE double compute_term(double weight) {
    return criterion == Criterion::ENTROPY ? weight * log(std::max(weight, 1.0)) : weight * weight;
}

// Sums over the samples of a node or of one child of a split.
struct Totals {
    SampleSums sums;  // For classification, the target is the weight of the second class.
    View<int64_t> class_weights;

    void clear() {
        sums = {};
        class_weights.fill(0);
    }

    void add(Cells cells, CellFormat format) {
        for (Index k = 0; k < cells.shape(0); k++) {
            int64_t& class_weight = class_weights[format.get_label(cells[k])];
            class_weight = add_modulo(class_weight, cells(k, WEIGHT));
            sums += format.get_sums(cells[k]);
        }
        if (format.has_classes()) {
            sums.target = class_weights[1];
        }
    }

    // Turn the totals of one child into those of its sibling.
    void complement(const Totals& parent) {
        sums = parent.sums - sums;
        for (Index label = 0; label < class_weights.size(); label++) {
            class_weights[label] =
                subtract_modulo(parent.class_weights[label], class_weights[label]);
        }
    }
};

// One child of a candidate split, or the node that is split.
struct Side {
    double weight;
    double target;
    double terms;  // the sum of `compute_term` over the classes
};

// Return the decrease in half the Poisson deviance. A child's mean must not be zero.
ALWAYS_INLINE double compute_poisson_gain(Side left, Side right, const ImpuritySettings& settings) {
    const double left_mean = settings.compute_mean(left.target, left.weight);
    const double right_mean = settings.compute_mean(right.target, right.weight);
    if (std::min(left_mean, right_mean) <= 0.0) {
        return FORBIDDEN;
    }
    const double mean =
        settings.compute_mean(left.target + right.target, left.weight + right.weight);
    return left.weight * left_mean * log(left_mean / mean) +
           right.weight * right_mean * log(right_mean / mean);
}

// The difference of the children's means, times both of their weights.
ALWAYS_INLINE double compute_difference(Side left, Side right) {
    return right.target * left.weight - left.target * right.weight;
}

// Return the decrease in the impurity times the weight of `node`, which has `n_samples`.
template <Criterion criterion>
ALWAYS_INLINE double compute_gain(
    Side left, Side right, Side node, double n_samples, const ImpuritySettings& settings
) {
    if constexpr (criterion == Criterion::ENTROPY) {
        const auto score = [](Side side) { return side.terms - side.weight * log(side.weight); };
        return std::max(score(left) + score(right) - score(node), 0.0);
    } else if constexpr (criterion == Criterion::GINI) {
        const double score =
            (left.terms * right.weight + right.terms * left.weight) / (left.weight * right.weight);
        return std::max(score - node.terms / node.weight, 0.0);
    } else {
        // Skip the split if rounding errors could explain the difference of the means.
        const double difference = compute_difference(left, right);
        double noise = ROUNDING * left.target * right.weight;
        if (settings.has_rounded_weights) {
            // Each sample's weight and weighted target may be off by one unit.
            noise += n_samples * (node.weight + node.target);
        }
        if (std::fabs(difference) <= noise) {
            return FORBIDDEN;
        }
        if constexpr (criterion == Criterion::POISSON) {
            return compute_poisson_gain(left, right, settings);
        }
        return difference * difference / (left.weight * right.weight * node.weight);
    }
}

// A bin that has samples of the node, in the node's cells from `start` up to `stop`.
struct OccupiedBin {
    Index start;
    Index stop;
};

// A candidate split sends the first few of a feature's occupied bins to the left.
struct Cut {
    double gain = 0.0;  // 0 if no split is allowed
    Index n_left = 0;
};

// Move a feature's `bins` to the left child one by one, and return the best cut.
//
// `node_terms` is the node's sum of `compute_term`. `left_weights` is scratch space.
template <Criterion criterion>
Cut scan_bins(
    Cells cells,
    CellFormat format,
    View<const OccupiedBin> bins,
    Totals totals,
    double node_terms,
    double monotonic_cst,
    ImpuritySettings settings,
    View<int64_t> left_weights
) {
    constexpr bool has_classes = criterion == Criterion::GINI || criterion == Criterion::ENTROPY;
    const auto to_side = [](SampleSums sums, double terms) {
        return Side{static_cast<double>(sums.weight), static_cast<double>(sums.target), terms};
    };
    const Side node = to_side(totals.sums, node_terms);
    if constexpr (has_classes) {
        left_weights.fill(0);
    }
    SampleSums left_sums = {};
    double left_terms = 0.0;
    double right_terms = node_terms;
    Cut best{FORBIDDEN, 0};
    for (Index i = 0; i < bins.size() - 1; i++) {
        // Move one bin to the left.
        const OccupiedBin bin = bins[i];
        for (Index k = bin.start; k < bin.stop; k++) {
            const Cell cell = cells[k];
            left_sums += {format.get_count(cell), cell[WEIGHT], has_classes ? 0 : cell[TARGET]};
            if constexpr (has_classes) {
                const Index label = format.get_label(cell);
                const int64_t old_left = left_weights[label];
                const int64_t new_left = add_modulo(old_left, cell[WEIGHT]);
                const int64_t old_right = subtract_modulo(totals.class_weights[label], old_left);
                const int64_t new_right = subtract_modulo(totals.class_weights[label], new_left);
                left_weights[label] = new_left;
                left_terms += compute_term<criterion>(new_left) - compute_term<criterion>(old_left);
                right_terms +=
                    compute_term<criterion>(new_right) - compute_term<criterion>(old_right);
            }
        }
        if constexpr (has_classes) {
            // A monotonic constraint applies to the frequency of the second class.
            left_sums.target = left_weights[1];
        }

        const SampleSums right_sums = totals.sums - left_sums;
        const Side left = to_side(left_sums, left_terms);
        const Side right = to_side(right_sums, right_terms);
        const bool is_forbidden =
            std::min(left_sums.n_samples, right_sums.n_samples) < settings.min_samples_leaf ||
            std::min(left.weight, right.weight) * settings.weight_unit < settings.min_weight_leaf ||
            monotonic_cst * compute_difference(left, right) < 0.0;
        if (is_forbidden) {
            continue;
        }
        const double gain =
            compute_gain<criterion>(left, right, node, totals.sums.n_samples, settings);
        if (gain > best.gain) {
            best = {gain, i + 1};
        }
    }
    if (best.n_left == 0) {
        return {};
    }
    return {std::max(best.gain * settings.get_gain_unit(criterion), NO_GAIN), best.n_left};
}

// Group a feature's cells by their bin, and return the occupied bins, which are written to `out`.
//
// The feature's cells begin at `start`, and end before the first one of `end_bin` or a later bin.
ALWAYS_INLINE View<OccupiedBin> group_by_bin(
    Cells cells, CellFormat format, Index start, Index end_bin, View<OccupiedBin> out
) {
    Index n_bins = 0;
    Index previous_bin = -1;
    Index at = start;
    for (; at < cells.shape(0); at++) {
        const Index bin = format.get_bin(cells[at]);
        // Bins that a faulty worker has sent out of order must not overflow `out`.
        if (bin >= end_bin || bin < previous_bin) {
            break;
        }
        out[n_bins].start = at;
        n_bins += bin != previous_bin;  // Branch-free: only a new bin keeps the entry.
        out[n_bins - 1].stop = at + 1;
        previous_bin = bin;
    }
    return out.slice(0, n_bins);
}

struct ScoredBin {
    double score;
    OccupiedBin bin;
};

// Sort by score, with Shellsort. Ties are frequent, and models depend on the order it gives them.
void sort_by_score(View<ScoredBin> bins) {
    for (Index gap = bins.size(); gap > 1;) {
        gap = gap / 3 + 1;
        for (Index i = gap; i < bins.size(); i++) {
            const ScoredBin moved = bins[i];
            Index j = i;
            for (; j >= gap && bins[j - gap].score > moved.score; j -= gap) {
                bins[j] = bins[j - gap];
            }
            bins[j] = moved;
        }
    }
}

struct Split {
    Cut cut;
    uint64_t tiebreak = 0;
    Index column = 0;
    View<OccupiedBin> bins;  // in the order to which `cut` refers

    bool is_better_than(const Split& other) const {
        const bool is_tie = cut.gain == other.cut.gain && cut.gain > 0.0;
        return cut.gain > other.cut.gain || (is_tie && tiebreak > other.tiebreak);
    }
};

// A histogram has a bin that no feature has, so a worker has miscalculated.
struct UnknownBin {};

// Examines one node after the other.
class SplitSearch {
  public:
    SplitSearch(
        NodeTable table,
        FeatureInfo features,
        View<const int32_t> feature_of_bin,
        CellFormat format,
        ImpuritySettings settings
    )
        : table_(table),
          layout_(features.layout),
          monotonic_cst_(features.monotonic_cst),
          feature_of_bin_(feature_of_bin),
          format_(format),
          settings_(settings),
          class_weights_(empty<int64_t>(2, format.n_labels())),
          ranked_labels_(empty<Index>(settings.n_classes)),
          grouped_(empty<OccupiedBin>(WORD_BITS * table.bitsets.shape(1) + 1)),
          ordered_(empty<OccupiedBin>(grouped_.size())),
          best_order_(empty<OccupiedBin>(grouped_.size())),
          scored_(empty<ScoredBin>(grouped_.size())),
          totals_{{}, class_weights_[0]},
          child_{{}, class_weights_[1]} {}

    // Find the best split of a node with the given cells, and put its children at `left_child`.
    void examine(Index node_id, Cells cells, Index left_child) {
        Node& node = table_.at(node_id);
        node.can_split = false;
        if (cells.empty()) {  // The tree's bootstrap sample is empty.
            return;
        }
        cells_ = cells;

        // Every sample is in exactly one cell of the first feature.
        const View<OccupiedBin> first_bins = group_feature(get_feature(0), 0);
        totals_.clear();
        totals_.add(cells.slice(0, first_bins[first_bins.size() - 1].stop), format_);
        if (node.depth == 0) {
            const bool is_mixed = set_value(node_id, totals_);
            if (!is_mixed || totals_.sums.n_samples < settings_.min_samples_split) {
                return;
            }
        }
        node_terms_ = sum_terms();

        Split best;
        bool has_varying_feature = false;
        for (Index start = 0; start < cells.shape(0);) {
            const Index column = get_feature(start);
            const View<OccupiedBin> bins = start == 0 ? first_bins : group_feature(column, start);
            start = bins[bins.size() - 1].stop;
            if (bins.size() > 1) {
                has_varying_feature = true;
                try_feature(column, bins, node.path, best);
            }
        }
        // If all drawn features are constant in this node, try again with more of them.
        if (!has_varying_feature && node.n_features < layout_.n_features()) {
            node.can_split = true;
            node.n_features = std::min(REDRAW_FACTOR * node.n_features, layout_.n_features());
        }
        if (best.cut.gain != 0.0 && best.cut.gain >= settings_.min_gain) {
            record_split(node_id, best, left_child);
        }
    }

  private:
    // Return the feature of the node's cell `k`.
    ALWAYS_INLINE Index get_feature(Index k) const {
        const Index bin = format_.get_bin(cells_[k]);
        if (bin < 0 || bin >= feature_of_bin_.size()) {
            throw UnknownBin();
        }
        const Index column =
            checked_index("feature_of_bin", feature_of_bin_[bin], layout_.n_features());
        const Index start = layout_.offsets[column];
        const Index stop = layout_.offsets[column + 1];
        require(0 <= start && start <= bin && bin < stop, "feature_of_bin does not match offsets");
        require(stop - start < grouped_.size(), "a feature has more bins than a bitset has bits");
        return column;
    }

    ALWAYS_INLINE View<OccupiedBin> group_feature(Index column, Index start) const {
        return group_by_bin(cells_, format_, start, layout_.offsets[column + 1], grouped_);
    }

    // Return the index of a bin within its feature.
    Index get_index(OccupiedBin bin, Index column) const {
        return format_.get_bin(cells_[bin.start]) - layout_.offsets[column];
    }

    double sum_terms() const {
        double terms = 0.0;
        for (const int64_t weight : totals_.class_weights.slice(0, settings_.n_classes)) {
            terms += settings_.is_logarithmic ? compute_term<Criterion::ENTROPY>(weight)
                                              : compute_term<Criterion::GINI>(weight);
        }
        return terms;
    }

    // Scan a feature's ascending `bins` in one or more orders, and keep the best split in `best`.
    void try_feature(Index column, View<OccupiedBin> bins, uint64_t path, Split& best) {
        const Index n_bins = bins.size();
        const bool is_category = layout_.is_category[column] != 0;
        const bool has_missing = get_index(bins[0], column) == 0;
        const Index n_orders = count_orders(n_bins, is_category, has_missing);
        for (Index order = 0; order < n_orders; order++) {
            View<OccupiedBin> ordered = bins;
            if (is_category && n_bins > 2) {
                ordered = sort_categories(bins, settings_.n_classes > 2 ? rank_class(order) : 1);
            } else if (!is_category && has_missing && order == 0) {
                // In a numeric feature's first order, missing values come last and so go right.
                ordered = ordered_.slice(0, n_bins);
                std::rotate_copy(bins.begin(), bins.begin() + 1, bins.end(), ordered.begin());
            }
            Cut cut = scan(ordered, monotonic_cst_[column]);
            if (is_category) {
                const double n_samples = totals_.sums.n_samples;
                cut.gain /= 1.0 + CATEGORY_DISCOUNT * (n_bins - 2) / std::sqrt(n_samples);
            }
            // Ties are frequent in small nodes. Breaking them at random decorrelates the trees. The
            // offsets 1 and 2 are taken by the hashes of the node's children.
            const uint64_t tiebreak = mix_bits(path + (3 + 2 * column + order));
            const Split split{cut, tiebreak, column, best_order_.slice(0, n_bins)};
            if (split.is_better_than(best)) {
                best = split;
                std::copy(ordered.begin(), ordered.end(), best.bins.begin());
            }
        }
    }

    Index count_orders(Index n_bins, bool is_category, bool has_missing) const {
        if (n_bins <= 2) {
            return 1;
        }
        if (is_category) {
            return settings_.n_classes > 2 ? std::min(MAX_CLASS_ORDERS, settings_.n_classes) : 1;
        }
        return has_missing ? 2 : 1;  // Missing values may go right or left.
    }

    Cut scan(View<OccupiedBin> bins, double monotonic_cst) const {
        const auto for_classes =
            settings_.is_logarithmic ? scan_bins<Criterion::ENTROPY> : scan_bins<Criterion::GINI>;
        const auto for_numbers = settings_.is_logarithmic ? scan_bins<Criterion::POISSON>
                                                          : scan_bins<Criterion::SQUARED_ERROR>;
        const auto scan_with_criterion = format_.has_classes() ? for_classes : for_numbers;
        return scan_with_criterion(
            cells_,
            format_,
            bins,
            totals_,
            node_terms_,
            monotonic_cst,
            settings_,
            child_.class_weights
        );
    }

    // Return the node's heaviest class for rank 0, the next for 1, and so on.
    Index rank_class(Index rank) const {
        const View<int64_t> weights = totals_.class_weights;
        const auto comes_first = [&](Index a, Index b) {
            return weights[a] > weights[b] || (weights[a] == weights[b] && a < b);
        };
        Index* first = ranked_labels_.begin();
        std::iota(first, ranked_labels_.end(), 0);
        std::partial_sort(first, first + rank + 1, ranked_labels_.end(), comes_first);
        return ranked_labels_[rank];
    }

    // Sort categories by their smoothed mean target, or by the frequency of the class `label`.
    View<OccupiedBin> sort_categories(View<OccupiedBin> bins, Index label) const {
        const bool has_classes = format_.has_classes();
        const double node_weight = totals_.sums.weight;
        const double node_target = has_classes ? totals_.class_weights[label] : totals_.sums.target;
        const double node_mean = node_target / node_weight;
        const double prior_weight = CATEGORY_SMOOTHING * node_weight / totals_.sums.n_samples;
        const View<ScoredBin> scored = scored_.slice(0, bins.size());
        for (Index i = 0; i < bins.size(); i++) {
            SampleSums sums = {};
            for (Index k = bins[i].start; k < bins[i].stop; k++) {
                SampleSums of_cell = format_.get_sums(cells_[k]);
                if (has_classes && format_.get_label(cells_[k]) == label) {
                    of_cell.target = of_cell.weight;
                }
                sums += of_cell;
            }
            const double excess = sums.target - node_mean * sums.weight;
            scored[i] = {excess / (sums.weight + prior_weight), bins[i]};
        }
        sort_by_score(scored);
        for (Index i = 0; i < bins.size(); i++) {
            ordered_[i] = scored[i].bin;
        }
        return ordered_.slice(0, bins.size());
    }

    // Set a node's size, and its mean or class frequencies. Return false if it has one class.
    bool set_value(Index node_id, const Totals& totals) const {
        const View<double> values = table_.values[node_id];
        const double weight = totals.sums.weight;
        table_.nodes[node_id].n_samples = totals.sums.n_samples;
        if (!format_.has_classes()) {
            values[0] = settings_.compute_mean(totals.sums.target, weight);
            return true;
        }
        // Of two classes, only the second one has a value.
        const View<int64_t> weights = totals.class_weights.slice(0, settings_.n_classes);
        const Index n_omitted = weights.size() - values.size();
        for (Index v = 0; v < values.size(); v++) {
            values[v] = weights[n_omitted + v] / weight;
        }
        return *std::max_element(weights.begin(), weights.end()) < totals.sums.weight;
    }

    void record_split(Index node_id, const Split& split, Index left_child) {
        Node& node = table_.nodes[node_id];
        node.gain = split.cut.gain;
        node.column = split.column;
        node.children = left_child;

        child_.clear();
        for (const OccupiedBin bin : split.bins.slice(0, split.cut.n_left)) {
            child_.add(cells_.slice(bin.start, bin.stop), format_);
        }
        const int64_t n_left_samples = child_.sums.n_samples;
        table_.nodes[left_child].can_split = set_value(left_child, child_);
        child_.complement(totals_);
        table_.nodes[left_child + 1].can_split = set_value(left_child + 1, child_);

        // Categories and missing values that the node has not seen go to the larger child.
        const bool is_left_larger = n_left_samples > child_.sums.n_samples;
        if (layout_.is_category[split.column]) {
            fill_category_bitset(table_.bitsets[node_id], split, is_left_larger);
        } else {
            fill_numeric_bitset(table_.bitsets[node_id], split, is_left_larger);
        }
    }

    void fill_category_bitset(View<uint64_t> bitset, const Split& split, bool is_left_larger)
        const {
        bitset.fill(is_left_larger ? ALL_BITS : 0);
        for (Index i = 0; i < split.bins.size(); i++) {
            const bool goes_left = i < split.cut.n_left;
            if (goes_left != is_left_larger) {
                flip_bit(bitset, get_index(split.bins[i], split.column));
            }
        }
    }

    // The bins of a numeric split ascend, except that the bin of missing values may come last.
    void fill_numeric_bitset(View<uint64_t> bitset, const Split& split, bool is_left_larger) const {
        const auto index_at = [&](Index i) { return get_index(split.bins[i], split.column); };
        const Index last_left = index_at(split.cut.n_left - 1);
        const Index first_right = index_at(split.cut.n_left);
        // The threshold goes in the middle of any empty bins, where new samples may fall.
        Index threshold = (last_left + first_right - 1) / 2;
        if (last_left == 0) {  // Only missing values go left.
            threshold = 0;
        } else if (first_right == 0) {  // Only missing values go right.
            threshold = layout_.n_bins(split.column) - 1;
        }
        const bool is_missing_first = index_at(0) == 0;
        const bool is_missing_last = index_at(split.bins.size() - 1) == 0;
        send_left_up_to(
            bitset, threshold, is_missing_first || (is_left_larger && !is_missing_last)
        );
    }

    const NodeTable table_;
    const BinLayout layout_;
    const View<const int64_t> monotonic_cst_;
    const View<const int32_t> feature_of_bin_;
    const CellFormat format_;
    const ImpuritySettings settings_;

    const Buffer<int64_t, 2> class_weights_;  // of `totals_` and of `child_`
    const Buffer<Index> ranked_labels_;
    // The occupied bins of a feature: ascending, in another order, and in that of the best split.
    const Buffer<OccupiedBin> grouped_;
    const Buffer<OccupiedBin> ordered_;
    const Buffer<OccupiedBin> best_order_;
    const Buffer<ScoredBin> scored_;

    // The node that is being examined.
    Cells cells_;
    Totals totals_;
    double node_terms_ = 0.0;
    Totals child_;
};

}  // namespace

bool find_purest_splits(
    SparseHistograms histograms,
    View<const int64_t> examined,
    Index first_child,
    NodeTable table,
    FeatureInfo features,
    View<const int32_t> feature_of_bin,
    CellFormat format,
    ImpuritySettings settings,
    Index n_threads
) {
    const Index n_classes = settings.n_classes;
    require(n_threads > 0, "n_threads must be positive");
    format.check();
    histograms.check(examined.size(), format.width());
    // With sparse data, a pass over all features would cost a fifth of a call. `get_feature` checks
    // only those that occur.
    const Index n_features = features.layout.n_features();
    require_shape("offsets", features.layout.offsets, {n_features + 1});
    require_shape("is_category", features.layout.is_category, {n_features});
    require_shape("monotonic_cst", features.monotonic_cst, {n_features});
    require_shape("bitsets", table.bitsets, {table.size(), table.bitsets.shape(1)});
    checked_index("n_classes", n_classes, format.n_labels() + 1);
    require(format.has_classes() == (n_classes > 0), "class_bits must be 0 only for regression");
    require_shape("values", table.values, {table.size(), n_classes > 2 ? n_classes : 1});
    const bool has_room = 0 <= first_child && first_child <= table.size() - 2 * examined.size();
    require(has_room, "the table has no room for the children");

    const std::vector<Index> edges = divide_into_tasks(histograms.starts);
    std::vector<std::optional<SplitSearch>> searches(n_threads);
    try {
        run_in_team(edges.size() - 1, n_threads, [&](Index task, Index seat) {
            if (!searches[seat]) {
                searches[seat].emplace(table, features, feature_of_bin, format, settings);
            }
            for (Index i = edges[task]; i < edges[task + 1]; i++) {
                searches[seat]->examine(examined[i], histograms.get_cells(i), first_child + 2 * i);
            }
        });
    } catch (const UnknownBin&) {
        return false;
    }
    return true;
}

}  // namespace dml
