// Assigns dense rows to their nearest centers.
//
// We have |x - c|**2 / 2 = |x|**2 / 2 + |c|**2 / 2 - x @ c, and call the last two terms the score.
// Scores in float32 are fast, but imprecise. They decide only if the best one leads by more than
// rounding could explain; close calls are checked in float64.
#include <algorithm>
#include <limits>

#include "cluster/assignment.h"
#include "cluster/tile_scores.h"

namespace dml {
namespace {

// Between these bounds, squared norms neither underflow nor overflow in float32.
constexpr double MIN_SQUARE = 1e-30;
constexpr double MAX_SQUARE = 1e30;

// The centers, with the origin subtracted, in the layouts of both precisions.
struct PreparedCenters {
    static constexpr Index PANEL_CENTERS = TileScores::PANEL_CENTERS;

    Buffer<double, 2> exact;  // padded with zeros to whole vectors
    Buffer<double> squares;
    double largest_square = 0.0;
    Buffer<float, 3> panels;  // See `TileScores` for these two.
    Buffer<float> half_squares;

    PreparedCenters(View<const double, 2> centers, View<const double> origin)
        : exact(zeros<double>(centers.shape(0), origin.size())),
          squares(zeros<double>(centers.shape(0))),
          panels(zeros<float>(
              (centers.shape(0) + PANEL_CENTERS - 1) / PANEL_CENTERS,
              centers.shape(1),
              PANEL_CENTERS
          )),
          half_squares(empty<float>(panels.shape(0) * PANEL_CENTERS)) {
        half_squares.fill(std::numeric_limits<float>::infinity());
        for (Index c = 0; c < centers.shape(0); c++) {
            for (Index j = 0; j < centers.shape(1); j++) {
                const double value = centers(c, j) - origin[j];
                exact(c, j) = value;
                squares[c] += value * value;
                panels(c / PANEL_CENTERS, j, c % PANEL_CENTERS) = -value;
            }
            half_squares[c] = 0.5 * squares[c];
            largest_square = std::max(largest_square, squares[c]);
        }
    }
};

struct Neighbor {
    Index center;
    double distance2;
};

// Copy the rows of X from `start` to `stop` into `rows`, relative to the origin and zero-padded.
template <class Float>
void copy_rows(
    View<const Float, 2> X, Index start, Index stop, View<const double> origin, View<double, 2> rows
) {
    const Index p = X.shape(1);
    const Index n_whole = p / LANES * LANES;
    for (Index i = start; i < stop; i++) {
        const View<double> row = rows[i - start];
        const auto shifted = [&](Index j) { return load(X, i * p + j) - load(origin, j); };
        for (Index j = 0; j < n_whole; j += LANES) {
            store(row, j, shifted(j));
        }
        const bool can_load_tail = n_whole < p && i * p + n_whole + LANES <= X.size();
        if (can_load_tail) {
            // Lanes past the last column are read from the next row, so zero them.
            store(row, n_whole, blend(shifted(n_whole), splat(0.0), p - n_whole));
        } else {
            for (Index j = n_whole; j < p; j++) {
                row[j] = X(i, j) - origin[j];
            }
        }
    }
}

// Compare all centers in float64. Among ties, the first one wins.
Neighbor find_exactly(View<const double> row, View<const double, 2> centers) {
    Neighbor nearest{0, compute_distance2(row, centers[0])};
    for (Index c = 1; c < centers.shape(0); c++) {
        const double distance2 = compute_distance2(row, centers[c]);
        if (distance2 < nearest.distance2) {
            nearest = {c, distance2};
        }
    }
    return nearest;
}

// Whether rounding cannot explain the lead of the best center of row `r`.
ALWAYS_INLINE bool has_clear_lead(
    const TileScores& scores, Index r, const PreparedCenters& centers
) {
    // A lead is the difference of two scores, each of which is rounded about p times.
    const Index p = centers.panels.shape(1);
    const double tolerance = 2.0 * (p + 8) * std::numeric_limits<float>::epsilon();
    // The rounding error of a score grows with |x|**2 + |c|**2. `rival_square` bounds |c|**2 for
    // any center c that could be nearer than the best one, b. By the triangle inequality,
    // |c| <= 2 |x| + |b|, and so |c|**2 <= 8 |x|**2 + 2 |b|**2.
    const double row_square = scores.row_square(r);
    const double best_square =
        centers.squares[checked_index("labels", scores.best(r), centers.squares.size())];
    const double rival_square =
        std::min(centers.largest_square, 8.0 * row_square + 2.0 * best_square);
    const double error_scale = row_square + rival_square;
    const bool fits_float32 = MIN_SQUARE < error_scale && error_scale < MAX_SQUARE;
    return fits_float32 && scores.lead(r) > tolerance * error_scale;
}

// Assign each row of X to its nearest center, and add it to that cluster, relative to `origin`.
//
// `origin` and the sums are padded to whole vectors. An empty `weight` means all ones.
template <class Float>
void assign_dense(
    View<const Float, 2> X,
    View<const double> weight,
    View<const double> origin,
    View<const double, 2> given_centers,
    AssignmentArrays out
) {
    const Index n_rows = X.shape(0);
    const Index n_padded = pad_length(X.shape(1));
    const Index k = out.n_clusters();
    out.check_shapes(n_rows, n_padded);
    require_shape("centers", given_centers, {k, X.shape(1)});
    require_length_or_empty("weight", weight, n_rows);
    require_shape("origin", origin, {n_padded});

    const PreparedCenters centers(given_centers, origin);
    const auto rows = zeros<double>(TileScores::N_ROWS, n_padded);
    TileScores scores(X.shape(1));
    for (Index start = 0; start < n_rows; start += TileScores::N_ROWS) {
        const Index stop = std::min(start + TileScores::N_ROWS, n_rows);
        copy_rows(X, start, stop, origin, rows);
        if (k > 1) {
            scores.compute(rows, centers.panels, centers.half_squares);
        }
        for (Index i = start; i < stop; i++) {
            const Index r = i - start;
            const View<const double> row = rows[r];
            Neighbor nearest;
            if (k == 1 || has_clear_lead(scores, r, centers)) {
                nearest.center = scores.best(r);
                nearest.distance2 = compute_distance2(row, centers.exact[nearest.center]);
            } else {
                nearest = find_exactly(row, centers.exact);
            }

            const double w = weight.empty() ? 1.0 : weight[i];
            out.labels[i] = nearest.center;
            out.distance2[i] = nearest.distance2;
            out.weights[nearest.center] += w;
            const View<double> sum = out.sums[nearest.center];
            for (Index j = 0; j < n_padded; j += LANES) {
                add_to(sum, j, splat(w) * load(row, j));
            }
        }
    }
}

}  // namespace

void bind_dense_assignment(Module& module) {
    module.add_constant("NEAREST_TILE_ROWS", TileScores::N_ROWS);
    module.add_kernel<assign_dense<double>, assign_dense<float>>(
        "assign_dense", "X, weight, origin, centers, out"
    );
}

}  // namespace dml
