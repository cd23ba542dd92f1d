// Assigns the rows of a CSR matrix to their nearest centers.
#include <algorithm>

#include "cluster/assignment.h"
#include "core/buffer.h"
#include "matrix/csr.h"

namespace dml {
namespace {

// Assign each row x to the center c with the lowest score `|c|**2 / 2 - x @ c`.
//
// `centers` has the shape (p, k), and `shift` has already been subtracted from it. An empty
// `weight` means all ones.
template <class Float, class Integer>
void assign_csr(
    CsrRows<Float, Integer> X,
    View<const double> weight,
    View<const double> shift,
    View<const double, 2> centers,
    AssignmentArrays out
) {
    const Index k = out.n_clusters();
    out.check_shapes(X.n_rows(), X.n_columns);
    require_length_or_empty("weight", weight, X.n_rows());
    require_shape("shift", shift, {X.n_columns});
    require_shape("centers", centers, {X.n_columns, k});

    const auto center_squares = zeros<double>(k);
    for (Index j = 0; j < X.n_columns; j++) {
        for (Index c = 0; c < k; c++) {
            center_squares[c] += centers(j, c) * centers(j, c);
        }
    }
    const auto scores = empty<double>(k);
    for (Index i = 0; i < X.n_rows(); i++) {
        const auto row = X[i];
        for (Index c = 0; c < k; c++) {
            scores[c] = 0.5 * center_squares[c];
        }
        for (Index at = 0; at < row.size(); at++) {
            const Index j = row.column(at);
            const double x = row.value(at) - shift[j];
            for (Index c = 0; c < k; c++) {
                scores[c] -= x * centers(j, c);
            }
        }
        const Index nearest = std::min_element(scores.begin(), scores.end()) - scores.begin();

        const double w = weight.empty() ? 1.0 : weight[i];
        // `covered` is the center's squared norm over the columns stored in this row. It is summed
        // in the same order as the full norm, so the two cancel exactly if the row equals its
        // center, and the distance is 0.
        double stored_distance2 = 0.0;
        double covered = 0.0;
        for (Index at = 0; at < row.size(); at++) {
            const Index j = row.column(at);
            const double x = row.value(at) - shift[j];
            const double center = centers(j, nearest);
            stored_distance2 += (x - center) * (x - center);
            covered += center * center;
            out.sums(nearest, j) += w * x;
        }
        out.labels[i] = nearest;
        out.distance2[i] = stored_distance2 + std::max(center_squares[nearest] - covered, 0.0);
        out.weights[nearest] += w;
    }
}

}  // namespace

void bind_sparse_assignment(Module& module) {
    module.add_kernel<CSR_VARIANTS(assign_csr)>("assign_csr", "X, weight, shift, centers, out");
}

}  // namespace dml
