// The loss, gradient and Gram matrices of a linear model, from a centered copy of each sub-block.
//
// The copy is of float64. It gains a column of ones for the intercept, and another column if the
// loss has a scale parameter to estimate (its *width*), as in Huber regression. It is laid out in
// *panels*: the first eight columns of all rows, then the next eight, and so on. Spare columns are
// zero, and spare rows have zero residuals, so neither adds to the sums.
//
// A sub-block's gradient is the total of four partial sums, each over every fourth row. It is
// summed in row order instead where eight outputs are computed at once, as Gram matrices are.
#include <algorithm>

#include "core/checks.h"
#include "linear/subblocks.h"
#include "matrix/products.h"

namespace dml {
namespace {

// Prefetch this many rows ahead, because reading from memory takes as long as the arithmetic.
constexpr Index ROWS_AHEAD = 64;
// The partial sums of this many rows fit in the registers of the CPU.
constexpr Index GROUP_ROWS = REGISTER_LANES;

using Panels = View<double, 3>;  // shape (panels, rows, 8)
using GroupSums = std::array<Vector, GROUP_ROWS>;

// Which Gram matrices to compute, and from which rows.
struct GramPlan {
    View<const int64_t, 2> pairs;  // the two outputs of each matrix, shape (matrices, 2)
    // Only this many consecutive rows of each sub-block contribute. If that is a subsample, it
    // costs little, because the rows are already in the CPU cache.
    Index n_rows;

    FIELDS(pairs, n_rows)
};

struct RowRange {
    Index start;
    Index stop;
};

Buffer<double, 3> allocate_panels(Index n_panels, Index n_rows) {
    // With eight spare rows, the panels do not lie a multiple of 4096 bytes apart. At that
    // distance, the CPU mistakes a load for a read of data that it has just stored, and stalls (4K
    // aliasing).
    return zeros<double>(n_panels, n_rows + LANES, LANES);
}

ALWAYS_INLINE double& get_item(Panels panels, Index row, Index column) {
    return panels(column / LANES, row, column % LANES);
}

// Add the terms from `first_panel` on to the partial sums of the group of rows that starts at `i`.
ALWAYS_INLINE void add_terms(
    Panels panels, Index i, View<const double> coefs, Index first_panel, GroupSums& sums
) {
    for (Index panel = first_panel; panel < panels.shape(0); panel++) {
        const Vector coef = load(coefs, panel * LANES);
        for (Index r = 0; r < GROUP_ROWS; r++) {
            sums[r] += load(panels[panel], (i + r) * LANES) * coef;
        }
    }
}

// Center the first `n_rows` rows of X, copy them into `panels`, and write their scores.
//
// The first output is scored while the rows are copied, and the other outputs from the copy.
template <class Float>
void fill_and_score(
    View<const Float, 2> X, Index n_rows, LinearModel model, Panels panels, View<double, 2> scores
) {
    constexpr Index values_per_line = LINE_BYTES / sizeof(Float);
    const Index n_columns = X.shape(1);
    const View<const double> center = model.center;
    const View<const double, 2> theta = model.theta;
    const Vector padding = make_padding(n_columns, model.has_intercept);
    for (Index i = 0; i < n_rows; i += GROUP_ROWS) {
        GroupSums sums = zero_vectors<GROUP_ROWS>();
        Index panel = 0;
        if (can_load_vectors(X, i + GROUP_ROWS)) {
            for (Index at = 0; at < GROUP_ROWS * n_columns; at += values_per_line) {
                prefetch(X, (i + ROWS_AHEAD) * n_columns + at);
            }
            const auto copy_panel = [&](Index n_valid) {
                const Vector coef = load(theta[0], panel * LANES);
                const Vector shift = load(center, panel * LANES);
                for (Index r = 0; r < GROUP_ROWS; r++) {
                    const Vector centered = load(X, (i + r) * n_columns + panel * LANES) - shift;
                    const Vector x = n_valid < LANES ? blend(centered, padding, n_valid) : centered;
                    store(panels[panel], (i + r) * LANES, x);
                    sums[r] += x * coef;
                }
                panel++;
            };
            while (panel < n_columns / LANES) {
                copy_panel(LANES);
            }
            if (n_columns % LANES > 0) {
                copy_panel(n_columns % LANES);
            }
        } else {
            for (Index row = i; row < std::min(i + GROUP_ROWS, n_rows); row++) {
                for (Index j = 0; j < n_columns; j++) {
                    get_item(panels, row, j) = X(row, j) - center[j];
                }
            }
        }
        add_terms(panels, i, theta[0], panel, sums);
        store(scores[0], i, totals(sums));
        for (Index k = 1; k < theta.shape(0); k++) {
            GroupSums other_sums = zero_vectors<GROUP_ROWS>();
            add_terms(panels, i, theta[k], 0, other_sums);
            store(scores[k], i, totals(other_sums));
        }
    }
}

// Add `residuals @ rows` to `gradient`, for the first `n_rows` rows of `panels`.
void add_gradient(
    Panels panels, View<double, 2> residuals, Index n_rows, View<double, 2> gradient
) {
    constexpr Index n_partial_sums = 4;
    const Index n_outputs = residuals.shape(0);
    const Index stride = residuals.shape(1);
    const Index n_tiled = n_outputs / LANES * LANES;
    for (Index panel = 0; panel < panels.shape(0); panel++) {
        const View<const double, 2> rows = panels[panel].slice(0, pad_length(n_rows));
        for (Index k = 0; k < n_tiled; k += LANES) {
            add_tile({residuals.flat(), k * stride, stride, 1}, rows, gradient, k, panel * LANES);
        }
        for (Index k = n_tiled; k < n_outputs; k++) {
            auto sums = zero_vectors<n_partial_sums>();
            for (Index i = 0; i < rows.shape(0); i += n_partial_sums) {
                for (Index r = 0; r < n_partial_sums; r++) {
                    sums[r] += splat(residuals(k, i + r)) * load(rows, (i + r) * LANES);
                }
            }
            add_to(gradient[k], panel * LANES, (sums[0] + sums[1]) + (sums[2] + sums[3]));
        }
    }
}

// Add some rows of `panels`, weighted by `factors`, to the upper triangle of a Gram matrix.
//
// The diagonal 8 x 8 tiles are written in full. `scaled` is a buffer with the shape of `panels`.
void add_gram(
    Panels panels, View<const double> factors, RowRange rows, Panels scaled, View<double, 2> gram
) {
    for (Index right = 0; right < panels.shape(0); right++) {
        for (Index i = rows.start; i < rows.stop; i++) {
            store(scaled[right], i * LANES, splat(factors[i]) * load(panels[right], i * LANES));
        }
        const View<const double, 2> right_panel = panels[right].slice(rows.start, rows.stop);
        for (Index left = 0; left <= right; left++) {
            const StridedPanel transposed{scaled[left].flat(), rows.start * LANES, 1, LANES};
            add_tile(transposed, right_panel, gram, left * LANES, right * LANES);
        }
    }
}

// Write the weights of the rows in the Gram matrix of the outputs k and j; see `iterate_pairs`.
//
// Only a coupled loss has k != j, and its `curvatures` are probabilities.
void write_pair_weights(View<double, 2> curvatures, Index k, Index j, View<double> pair_weights) {
    for (Index i = 0; i < pair_weights.size(); i++) {
        pair_weights[i] = curvatures(k, i) * (k == j ? 1.0 : curvatures(j, i));
    }
}

// Choose up to `n_wanted` consecutive rows of a sub-block, by a hash of its index.
RowRange draw_rows(Index subblock, Index n_rows, Index n_wanted) {
    constexpr uint32_t knuth_multiplier = 2654435761;  // a prime near 2**32 over the golden ratio
    const Index draw = (static_cast<uint32_t>(subblock) * knuth_multiplier) >> 16;
    const Index n_drawn = std::min(n_wanted, n_rows);
    const Index start = draw % (n_rows - n_drawn + 1);
    return {start, start + n_drawn};
}

// Add the sums over the rows of X to `gradient` and `grams`. Return `loss_sum` plus their loss.
//
// X is a piece of a block, which starts at that block's sub-block `first_subblock`. `gradient` has
// the shape of theta, (K, terms), and `grams` the shape (pairs, terms, terms).
template <class Float>
double add_dense_sums(
    View<const Float, 2> X,
    Targets targets,
    LinearModel model,
    Index max_rows,
    Index first_subblock,
    GramPlan plan,
    double loss_sum,
    View<double, 2> gradient,
    View<double, 3> grams
) {
    const Index n_columns = X.shape(1);
    const auto [n_outputs, n_padded_terms] = model.theta.shape();
    const Index n_grams = grams.shape(0);
    targets.require_rows(X.shape(0));
    model.require_columns(n_columns);
    require_shape("gradient", gradient, model.theta.shape());
    require_shape("grams", grams, {n_grams, n_padded_terms, n_padded_terms});
    require_shape("plan.pairs", plan.pairs, {n_grams, 2});
    require(plan.n_rows >= 0, "plan.n_rows must not be negative");

    SubblockLoss loss(model, max_rows);
    const Index n_panels = n_padded_terms / LANES;
    const auto panels = allocate_panels(n_panels, max_rows);
    const auto scaled = allocate_panels(n_grams > 0 ? n_panels : 0, max_rows);
    const auto pair_weights = empty<double>(max_rows);
    const auto fill_column = [&](Index column, double value) {
        for (Index i = 0; i < max_rows; i++) {
            get_item(panels, i, column) = value;
        }
    };
    if (model.has_intercept) {
        fill_column(n_columns, 1.0);
    }
    const Index width_column = n_columns + model.has_intercept;
    for (Index start = 0; start < X.shape(0); start += max_rows) {
        const Index n_rows = std::min(max_rows, X.shape(0) - start);
        const Targets own_targets = targets.slice(start, start + n_rows);
        const View<const double> weight = own_targets.weight;

        if (model.loss.has_width) {
            fill_column(width_column, 0.0);  // The previous sub-block's must not enter the scores.
        }
        fill_and_score(X.slice(start, X.shape(0)), n_rows, model, panels, loss.scores);
        loss_sum += loss.evaluate(own_targets);
        if (model.loss.has_width) {
            // The loss has replaced the scores with the column of its width.
            for (Index i = 0; i < n_rows; i++) {
                const bool has_weight = weight.empty() || weight[i] > 0.0;
                get_item(panels, i, width_column) = has_weight ? loss.scores(0, i) : 0.0;
            }
        }
        add_gradient(panels, loss.residuals, n_rows, gradient);

        const RowRange drawn = draw_rows(first_subblock + start / max_rows, n_rows, plan.n_rows);
        for (Index pair = 0; pair < n_grams; pair++) {
            const Index k = checked_index("plan.pairs", plan.pairs(pair, 0), n_outputs);
            const Index j = checked_index("plan.pairs", plan.pairs(pair, 1), n_outputs);
            write_pair_weights(loss.curvatures, k, j, pair_weights.slice(0, n_rows));
            weigh(pair_weights, weight);
            add_gram(panels, pair_weights, drawn, scaled, grams[pair]);
        }
    }
    return loss_sum;
}

}  // namespace

void bind_dense_sums(Module& module) {
    module.add_kernel<add_dense_sums<double>, add_dense_sums<float>>(
        "add_dense_sums",
        "X, targets, model, max_rows, first_subblock, plan, loss_sum, gradient, grams"
    );
}

}  // namespace dml
