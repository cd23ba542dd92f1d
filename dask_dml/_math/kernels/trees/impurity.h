// Finds the split of a forest's node that most reduces its impurity.
#pragma once

#include "trees/cells.h"
#include "trees/layout.h"
#include "trees/nodes.h"

namespace dml {

constexpr double LOG_2 = 0.6931471805599453;  // converts an entropy to bits

enum class Criterion { GINI, ENTROPY, SQUARED_ERROR, POISSON };

// See `ImpuritySettings` in ensemble/_bagging.py.
struct ImpuritySettings {
    Index n_classes;
    bool is_logarithmic;
    double min_samples_split;
    double min_samples_leaf;
    double min_weight_leaf;
    double min_gain;
    double weight_unit;
    double target_unit;
    double origin;
    bool has_rounded_weights;
    FIELDS(
        n_classes,
        is_logarithmic,
        min_samples_split,
        min_samples_leaf,
        min_weight_leaf,
        min_gain,
        weight_unit,
        target_unit,
        origin,
        has_rounded_weights
    )

    // Return the mean in the units of y, from sums in the integer units of the histograms.
    ALWAYS_INLINE double compute_mean(double target, double weight) const {
        return origin + target / weight * (target_unit / weight_unit);
    }

    // Return the factor that converts a gain from the integer units of the histograms.
    double get_gain_unit(Criterion criterion) const {
        if (criterion == Criterion::SQUARED_ERROR) {
            return target_unit * (target_unit / weight_unit);
        }
        return criterion == Criterion::ENTROPY ? weight_unit / LOG_2 : weight_unit;
    }
};

// Find the best splits of the m `examined` nodes, and add their children to the table.
//
// `first_child` is the first of 2 m free rows. A node that has to draw more features and be
// examined again keeps its flag `can_split`, and all other nodes lose it. Returns false if the
// histograms have a bin that does not exist.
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
);

}  // namespace dml
