// Sums over the stored values of a CSR matrix.
//
// `shift` is subtracted from the stored values of each column, unless it is empty.
#include <algorithm>
#include <numeric>

#include "core/simd.h"
#include "matrix/csr.h"
#include "matrix/moments.h"

namespace dml {
namespace {

ALWAYS_INLINE double apply_shift(double value, View<const double> shift, Index column) {
    return shift.empty() ? value : value - shift[column];
}

// Call `visit(first, values)` with room for each group of outputs. Groups have 8, 4, 2 or 1
// outputs, so that their values stay in registers.
template <Index WIDTH = 8, class Visit>
ALWAYS_INLINE void for_each_group(Index first, Index n_outputs, Visit visit) {
    for (; first + WIDTH <= n_outputs; first += WIDTH) {
        visit(first, std::array<double, WIDTH>{});
    }
    if constexpr (WIDTH > 1) {
        for_each_group<WIDTH / 2>(first, n_outputs, visit);
    }
}

// Write `X @ coef + constant` into `scores`.
template <class Float, class Integer>
void put_csr_scores(
    CsrRows<Float, Integer> X,
    View<const double> shift,
    View<const double, 2> coef,
    View<const double> constant,
    View<double, 2> scores
) {
    const Index n_outputs = constant.size();
    require_length_or_empty("shift", shift, X.n_columns);
    require_shape("coef", coef, {X.n_columns, n_outputs});
    require_shape("scores", scores, {X.n_rows(), n_outputs});

    for (Index i = 0; i < X.n_rows(); i++) {
        const auto row = X[i];
        for_each_group(0, n_outputs, [=](Index first, auto sums) {
            for (Index at = 0; at < row.size(); at++) {
                const Index j = row.column(at);
                const double x = apply_shift(row.value(at), shift, j);
                for (size_t k = 0; k < sums.size(); k++) {
                    sums[k] += x * coef(j, first + k);
                }
            }
            for (size_t k = 0; k < sums.size(); k++) {
                scores(i, first + k) = sums[k] + constant[first + k];
            }
        });
    }
}

// Add `X.T @ residuals` to `gradient`, whose last row belongs to the intercept.
template <class Float, class Integer>
void add_csr_gradient(
    CsrRows<Float, Integer> X,
    View<const double> shift,
    View<const double, 2> residuals,
    View<double, 2> gradient
) {
    const Index n_outputs = residuals.shape(1);
    const Index intercept = gradient.shape(0) - 1;
    require(intercept >= 0, "gradient must have a row for the intercept");
    require_length_or_empty("shift", shift, X.n_columns);
    require_shape("residuals", residuals, {X.n_rows(), n_outputs});
    require_shape("gradient", gradient, {X.n_columns + 1, n_outputs});

    for (Index i = 0; i < X.n_rows(); i++) {
        const auto row = X[i];
        for_each_group(0, n_outputs, [=](Index first, auto factors) {
            for (size_t k = 0; k < factors.size(); k++) {
                factors[k] = residuals(i, first + k);
            }
            const auto add_to_row = [=](View<double> sums, double x) {
                for (size_t k = 0; k < factors.size(); k++) {
                    sums[first + k] += x * factors[k];
                }
            };
            for (Index at = 0; at < row.size(); at++) {
                const Index j = row.column(at);
                add_to_row(gradient[j], apply_shift(row.value(at), shift, j));
            }
            add_to_row(gradient[intercept], 1.0);
        });
    }
}

// Add the weighted outer products of the rows to the upper triangle of a Gram matrix.
//
// Column indices are sorted and the column of ones is last, so no write falls below the diagonal.
template <class Float, class Integer>
void add_csr_gram(
    CsrRows<Float, Integer> X,
    View<const double> shift,
    View<const double> hessians,
    View<double, 2> gram
) {
    const Index intercept = gram.shape(0) - 1;
    require(intercept >= 0, "gram must have a row for the intercept");
    require_length_or_empty("shift", shift, X.n_columns);
    require_shape("hessians", hessians, {X.n_rows()});
    require_shape("gram", gram, {X.n_columns + 1, X.n_columns + 1});

    for (Index i = 0; i < X.n_rows(); i++) {
        const auto row = X[i];
        const double hessian = hessians[i];
        for (Index at = 0; at < row.size(); at++) {
            const Index a = row.column(at);
            const double scaled = hessian * apply_shift(row.value(at), shift, a);
            const View<double> gram_row = gram[a];
            for (Index other = at; other < row.size(); other++) {
                const Index b = row.column(other);
                gram_row[b] += scaled * apply_shift(row.value(other), shift, b);
            }
            gram_row[intercept] += scaled;
        }
        gram(intercept, intercept) += hessian;
    }
}

// For each column, count how many leading rows all store a value in it. `count` starts as zeros.
//
// The count equals the number of rows only if the column has a value in every row. The loop stops
// early once every column has been missing from some row.
template <class Float, class Integer>
void count_leading_rows(CsrRows<Float, Integer> X, View<Index> count) {
    require_shape("count", count, {X.n_columns});

    bool has_full_column = true;
    for (Index i = 0; i < X.n_rows() && has_full_column; i++) {
        const auto row = X[i];
        has_full_column = false;
        for (Index at = 0; at < row.size(); at++) {
            const Index j = row.column(at);
            if (count[j] == i) {
                count[j] = i + 1;
                has_full_column = true;
            }
        }
    }
}

// Update each column's `moments` and `count` with its stored values.
//
// An empty `weight` means all ones. Implicit zeros are left to the caller.
template <class Float, class Integer>
void add_csr_moments(
    CsrRows<Float, Integer> X, View<const double> weight, View<double, 2> moments, View<Index> count
) {
    require_length_or_empty("weight", weight, X.n_rows());
    require_shape("moments", moments, {N_MOMENTS, X.n_columns});
    require_shape("count", count, {X.n_columns});

    for (Index i = 0; i < X.n_rows(); i++) {
        const auto row = X[i];
        const double w = weight.empty() ? 1.0 : weight[i];
        for (Index at = 0; at < row.size(); at++) {
            const Index j = row.column(at);
            const double x = row.value(at);
            moments(SUM, j) += w * x;
            moments(SUM_SQUARES, j) += w * (x * x);
            moments(MINIMUM, j) = std::min(moments(MINIMUM, j), x);
            moments(MAXIMUM, j) = std::max(moments(MAXIMUM, j), x);
            count[j] += 1;
        }
    }
}

// Write the positions of the stored values, in the order of their columns within each row.
template <class Float, class Integer>
void order_stored_values(CsrRows<Float, Integer> X, View<Index> order) {
    // A short row is sorted by counting, which is vectorized and has no branch to mispredict.
    constexpr Index max_counted = 256;
    require_shape("order", order, {X.indices.size()});
    using Keys = int32_t __attribute__((vector_size(LANES * sizeof(int32_t))));
    std::array<int32_t, max_counted> keys;
    for (Index i = 0; i < X.n_rows(); i++) {
        const auto row = X[i];
        const Index start = X.indptr[i];
        const View<Index> positions = order.slice(start, start + row.size());
        if (row.size() > max_counted || X.n_columns > INT32_MAX / max_counted) {
            std::iota(positions.begin(), positions.end(), start);
            std::stable_sort(positions.begin(), positions.end(), [=](Index left, Index right) {
                return X.indices[left] < X.indices[right];
            });
            continue;
        }
        const Index n_padded = pad_length(row.size());
        for (Index at = 0; at < n_padded; at++) {
            keys[at] = at < row.size() ? row.column(at) * max_counted + at : INT32_MAX;
        }
        for (Index first = 0; first < n_padded; first += LANES) {
            Keys own;
            Keys ranks = {};
            std::memcpy(&own, &keys[first], sizeof own);
            for (Index other = 0; other < row.size(); other++) {
                ranks -= keys[other] < own;  // True is -1.
            }
            for (Index at = first; at < std::min(first + LANES, row.size()); at++) {
                positions[ranks[at - first]] = start + at;
            }
        }
    }
}

}  // namespace

void bind_sparse(Module& module) {
    module.add_kernel<CSR_VARIANTS(order_stored_values)>("order_stored_values", "X, order");
    module.add_kernel<CSR_VARIANTS(put_csr_scores)>(
        "put_csr_scores", "X, shift, coef, constant, scores"
    );
    module.add_kernel<CSR_VARIANTS(add_csr_gradient)>(
        "add_csr_gradient", "X, shift, residuals, gradient"
    );
    module.add_kernel<CSR_VARIANTS(add_csr_gram)>("add_csr_gram", "X, shift, hessians, gram");
    module.add_kernel<CSR_VARIANTS(count_leading_rows)>("count_leading_rows", "X, count");
    module.add_kernel<CSR_VARIANTS(add_csr_moments)>(
        "add_csr_moments", "X, weight, moments, count"
    );
}

}  // namespace dml
