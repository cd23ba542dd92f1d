// The SHAP values of fitted trees on binned data.
//
// A leaf's contribution to a feature's SHAP value is an integral from 0 to 1. The integrand is a
// product with one factor per feature on the leaf's path. It is a polynomial, so quadrature with
// enough points is exact. All factors are positive, so a feature can be removed from the product by
// division. Each lane of a `Vector` stands for one quadrature point.
#include <algorithm>

#include "core/buffer.h"
#include "core/simd.h"
#include "trees/fitted_trees.h"

namespace dml {
namespace {

// See `FeaturePaths` in ensemble/_shap.py.
struct FeaturePaths {
    View<Index> above;
    View<double> fractions;
    View<Index> counts;
    FIELDS(above, fractions, counts)

    void check(Index n_nodes) const {
        require_shape("above", above, {n_nodes});
        require_shape("fractions", fractions, {n_nodes});
        require_shape("counts", counts, {n_nodes});
    }
};

// Fill `paths` for all nodes. `weights` is the number of training samples in each.
void trace_feature_paths(TreeArrays trees, View<const double> weights, FeaturePaths paths) {
    trees.check();
    paths.check(trees.n_nodes());
    require_shape("weights", weights, {trees.n_nodes()});

    const auto parents = empty<Index>(trees.n_nodes());
    for (Index t = 0; t < trees.n_trees(); t++) {
        const Tree tree = trees.get_tree(t);
        // Only the root keeps these values, unless a forged tree has other nodes without a parent.
        parents.slice(tree.root, tree.end).fill(tree.root);
        paths.above.slice(tree.root, tree.end).fill(tree.root);
        paths.fractions.slice(tree.root, tree.end).fill(1.0);
        paths.counts.slice(tree.root, tree.end).fill(0);
        for (Index node = tree.root; node < tree.end; node++) {
            if (trees.is_leaf(node)) {
                continue;
            }
            // Walk up to the nearest node that was created by a split on this node's feature.
            const Index column = trees.columns[node];
            Index ancestor = node;
            while (ancestor != tree.root && trees.columns[parents[ancestor]] != column) {
                ancestor = parents[ancestor];
            }
            const bool is_new_feature = ancestor == tree.root;
            const Index left = trees.get_left_child(tree, node);
            for (const Index child : {left, left + 1}) {
                parents[child] = node;
                paths.above[child] = ancestor;
                paths.fractions[child] = paths.fractions[ancestor] * weights[child] / weights[node];
                paths.counts[child] = paths.counts[node] + is_new_feature;
            }
        }
    }
}

// Whether a sample follows the path from the root to a node, considering only the splits on the
// feature that the node's parent uses.
enum Course : Index {
    DEPARTED,  // It has departed from the path at an earlier such split.
    DEPARTS,   // It departs from the path at the node's parent.
    STAYS,     // It follows the path at all such splits.
    N_COURSES
};

// The multipliers of one node for one `Course`.
//
// At the point t, a feature whose splits let a fraction f of the training samples through has the
// factor `f + t (1 - f)` if the sample stays on the path, and `f (1 - t)` if not. Both multipliers
// also cancel what the previous split on the same feature has applied.
enum Multiplier : Index {
    // That factor, in a leaf times its value. It is applied on the way down, to the running product
    // over the features on the path.
    PRODUCT,
    // The derivative of the factor's logarithm with respect to t, times the weight of the point. It
    // is applied on the way up, to the sum over the leaves below the node. The result is added to
    // the feature's SHAP value.
    CONTRIBUTION,
    N_MULTIPLIERS
};

// Fill `multipliers`, of shape (nodes of the tree, N_COURSES, N_MULTIPLIERS, LANES).
void compute_multipliers(
    TreeArrays trees,
    Tree tree,
    FeaturePaths paths,
    View<const double, 2> points,
    View<double, 4> multipliers
) {
    const Vector t = load(points[0], 0);
    const Vector weight = load(points[1], 0);
    const Vector one = splat(1.0);
    for (Index node = tree.root; node < tree.end; node++) {
        const Vector fraction = splat(paths.fractions[node]);
        const Vector previous = splat(paths.fractions[tree.checked_node(paths.above[node])]);
        const Vector value = trees.is_leaf(node) ? splat(trees.values(node, 0)) : one;
        const Vector factor = fraction + t * (one - fraction);
        const Vector previous_factor = previous + t * (one - previous);
        const Vector previous_term = (one - previous) / previous_factor;
        const auto set = [&](Course course, Multiplier which, Vector multiplier) {
            store(multipliers[node - tree.root][course][which], 0, multiplier);
        };
        set(DEPARTED, PRODUCT, value * fraction / previous);
        set(DEPARTED, CONTRIBUTION, splat(0.0));
        set(DEPARTS, PRODUCT, value * fraction * (one - t) / previous_factor);
        set(DEPARTS, CONTRIBUTION, weight * (splat(-1.0) / (one - t) - previous_term));
        set(STAYS, PRODUCT, value * factor / previous_factor);
        set(STAYS, CONTRIBUTION, weight * ((one - fraction) / factor - previous_term));
    }
}

// The indices of nodes in a split are relative to the root.
struct Split {
    Index node;
    Index left;
    Index column;
    // The child that the path took at the previous split on the same feature, or else the root.
    Index above;
};

std::vector<Split> list_splits(
    TreeArrays trees, Tree tree, FeaturePaths paths, const BinLayout& layout
) {
    std::vector<Split> splits;
    for (Index node = tree.root; node < tree.end; node++) {
        if (!trees.is_leaf(node)) {
            const Index left = trees.get_left_child(tree, node);
            const Index column = trees.get_column(node, layout);
            const Index above = tree.checked_node(paths.above[left]);
            splits.push_back({node - tree.root, left - tree.root, column, above - tree.root});
        }
    }
    return splits;
}

// Return the distinct features of the splits, in ascending order.
std::vector<Index> list_used_columns(const std::vector<Split>& splits, Index n_features) {
    std::vector<bool> is_used(n_features);
    for (const Split& split : splits) {
        is_used[split.column] = true;
    }
    std::vector<Index> columns;
    for (Index column = 0; column < n_features; column++) {
        if (is_used[column]) {
            columns.push_back(column);
        }
    }
    return columns;
}

// Add the part of the SHAP values that comes from eight quadrature points to `shap_values`.
//
// `points` has shape (2, 8) and holds the abscissas and weights of the points. `shap_values` has
// shape (n, p, K). Each node must have a single value.
void add_shap_values(
    View<const uint8_t, 2> bins,
    BinLayout layout,
    TreeArrays trees,
    FeaturePaths paths,
    View<const double, 2> points,
    View<double, 3> shap_values
) {
    const Index n_rows = bins.shape(0);
    const Index n_outputs = shap_values.shape(2);
    layout.check();
    trees.check();
    paths.check(trees.n_nodes());
    require_shape("bins", bins, {n_rows, layout.width()});
    require_shape("values", trees.values, {trees.n_nodes(), 1});
    require_shape("points", points, {2, LANES});
    require_shape("shap_values", shap_values, {n_rows, layout.n_features(), n_outputs});

    Index max_nodes = 0;
    for (Index t = 0; t < trees.n_trees(); t++) {
        const Tree tree = trees.get_tree(t);
        max_nodes = std::max(max_nodes, tree.end - tree.root);
    }
    const auto multipliers = empty<double>(max_nodes, N_COURSES, N_MULTIPLIERS, LANES);
    const auto get_multiplier = [&](Index node, Index course, Multiplier which) {
        return load(multipliers[node][course][which], 0);
    };
    // In the downward pass, this is the product over the features on the path to a node. The upward
    // pass replaces that product with the sum over the leaves below the node.
    const auto sums = zeros<double>(max_nodes, LANES);
    const auto courses = empty<Index>(max_nodes);
    courses.fill(STAYS);
    const auto contributions = zeros<double>(layout.n_features(), LANES);

    for (Index t = 0; t < trees.n_trees(); t++) {
        const Tree tree = trees.get_tree(t);
        const Index output = trees.get_output(t, n_outputs);
        const std::vector<Split> splits = list_splits(trees, tree, paths, layout);
        const std::vector<Index> used_columns = list_used_columns(splits, layout.n_features());
        compute_multipliers(trees, tree, paths, points, multipliers);
        for (Index i = 0; i < n_rows; i++) {
            // The downward pass.
            store(sums[0], 0, splat(1.0));
            for (const auto [node, left, column, above] : splits) {
                const Index right = left + 1;
                const Index bin = layout.get_bin(bins[i], column);
                const Index goes_left = trees.goes_left(tree.root + node, bin);
                // Branch-free: if the sample has stayed on the path so far, the child that it takes
                // gets STAYS and the other DEPARTS. If not, both get DEPARTED.
                const Index has_stayed = courses[above] >> 1;
                const Index left_course = has_stayed * (DEPARTS + goes_left);
                const Index right_course = has_stayed * (STAYS - goes_left);
                courses[left] = left_course;
                courses[right] = right_course;
                const Vector product = load(sums[node], 0);
                store(sums[left], 0, product * get_multiplier(left, left_course, PRODUCT));
                store(sums[right], 0, product * get_multiplier(right, right_course, PRODUCT));
            }

            // The upward pass.
            for (auto split = splits.rbegin(); split != splits.rend(); ++split) {
                const auto [node, left, column, above] = *split;
                const Index right = left + 1;
                const Vector left_sum = load(sums[left], 0);
                const Vector right_sum = load(sums[right], 0);
                const Vector of_left = left_sum * get_multiplier(left, courses[left], CONTRIBUTION);
                const Vector of_right =
                    right_sum * get_multiplier(right, courses[right], CONTRIBUTION);
                store(sums[node], 0, left_sum + right_sum);
                add_to(contributions[column], 0, of_left + of_right);
            }

            // Sum over the quadrature points.
            for (const Index column : used_columns) {
                shap_values(i, column, output) += total(load(contributions[column], 0));
                store(contributions[column], 0, splat(0.0));
            }
        }
    }
}

}  // namespace

void bind_shapley(Module& module) {
    module.add_kernel<trace_feature_paths>("trace_feature_paths", "trees, weights, paths");
    module.add_kernel<add_shap_values>(
        "add_shap_values", "bins, layout, trees, paths, points, shap_values"
    );
}

}  // namespace dml
