// The least-squares problems of ALS, one for each user or item.
#include <algorithm>

#include "core/buffer.h"
#include "core/simd.h"
#include "matrix/csr.h"

namespace dml {
namespace {

// The squared preconditioned residual estimates how much further a row's loss can fall. Conjugate
// gradients stop when it is below this fraction both of its initial value and of the loss.
constexpr double TOLERANCE = 1e-3;
constexpr double TINY = 1e-200;  // If the initial value is below this, the solution is zero.
constexpr Index PREFETCH_DISTANCE = 4;

template <class T>
ALWAYS_INLINE double dot(View<T> a, View<const double> b) {
    Vector sums = splat(0.0);
    for (Index j = 0; j < b.size(); j += LANES) {
        sums += load(a, j) * load(b, j);
    }
    return total(sums);
}

template <class T>
ALWAYS_INLINE void add_scaled(View<double> out, double factor, View<T> values) {
    for (Index j = 0; j < out.size(); j += LANES) {
        add_to(out, j, splat(factor) * load(values, j));
    }
}

// For each row of a CSR matrix, solve `(diag(diagonal) + sum w v v^T) x = sum t v`.
//
// The sums run over the row's entries: w and t are an entry's weight and target, and v is the row
// of `other` for its column. The width of `other` must be a multiple of `LANES`. The method is
// conjugate gradients, preconditioned with `mean_square`, the column means of `other**2`.
// `factors` receives x. `losses` holds each row's loss at zero, and receives that at x.
void solve_factors(
    View<const Index> indptr,
    View<const Index> indices,
    View<const double> weights,
    View<const double> targets,
    View<const float, 2> other,
    View<const double> diagonal,
    View<const double> mean_square,
    View<float, 2> factors,
    View<double> losses
) {
    const Index n_rows = losses.size();
    const Index n_entries = indices.size();
    const Index k = other.shape(1);
    require_shape("indptr", indptr, {n_rows + 1});
    require_shape("weights", weights, {n_entries});
    require_shape("targets", targets, {n_entries});
    require_shape("other", other, {other.shape(0), pad_length(k)});
    require_shape("diagonal", diagonal, {k});
    require_shape("mean_square", mean_square, {k});
    require_shape("factors", factors, {n_rows, k});
    for (Index entry = 0; entry < n_entries; entry++) {
        checked_index("indices", indices[entry], other.shape(0));
    }

    const auto x = empty<double>(k);
    const auto residual = empty<double>(k);
    const auto preconditioner = empty<double>(k);
    const auto direction = empty<double>(k);
    const auto product = empty<double>(k);
    const auto preconditioned = empty<double>(k);
    for (Index row = 0; row < n_rows; row++) {
        const Index start = indptr[row];
        const Index stop = indptr[row + 1];
        require_row_pointers(start, stop, n_entries);

        // At x = 0, the residual is the right-hand side.
        double total_weight = 0.0;
        x.fill(0.0);
        residual.fill(0.0);
        for (Index entry = start; entry < stop; entry++) {
            // Have the CPU load the row of `other` that a later entry will need.
            const Index ahead = indices[std::min(entry + PREFETCH_DISTANCE, n_entries - 1)];
            for (Index j = 0; j < k; j += LINE_BYTES / sizeof(float)) {
                prefetch(other[ahead], j);
            }
            add_scaled(residual, targets[entry], other[indices[entry]]);
            total_weight += std::max(weights[entry], 0.0);  // A confidence below 1 gives w < 0.
        }
        for (Index j = 0; j < k; j++) {
            preconditioner[j] = 1.0 / (diagonal[j] + total_weight * mean_square[j]);
            direction[j] = residual[j] * preconditioner[j];
        }
        double norm2 = dot(residual, direction);
        const double initial_norm2 = norm2;

        const Index max_steps = norm2 > TINY ? k : 0;
        for (Index n_steps = 0; n_steps < max_steps; n_steps++) {
            // Multiply the direction by the matrix, which is never formed.
            for (Index j = 0; j < k; j++) {
                product[j] = diagonal[j] * direction[j];
            }
            for (Index entry = start; entry < stop; entry++) {
                const View<const float> v = other[indices[entry]];
                add_scaled(product, weights[entry] * dot(v, direction), v);
            }

            // Step to the minimum along the direction.
            const double step = norm2 / dot(product, direction);
            losses[row] -= step * norm2;
            add_scaled(x, step, direction);
            add_scaled(residual, -step, product);

            // Stop, or choose the next direction.
            for (Index j = 0; j < k; j++) {
                preconditioned[j] = residual[j] * preconditioner[j];
            }
            const double previous_norm2 = norm2;
            norm2 = dot(residual, preconditioned);
            if (norm2 <= TOLERANCE * std::min(initial_norm2, losses[row])) {
                break;
            }
            for (Index j = 0; j < k; j++) {
                direction[j] = preconditioned[j] + norm2 / previous_norm2 * direction[j];
            }
        }
        for (Index j = 0; j < k; j++) {
            factors(row, j) = static_cast<float>(x[j]);
        }
    }
}

}  // namespace

void bind_factors(Module& module) {
    module.add_kernel<solve_factors>(
        "solve_factors",
        "indptr, indices, weights, targets, other, diagonal, mean_square, factors, losses"
    );
}

}  // namespace dml
