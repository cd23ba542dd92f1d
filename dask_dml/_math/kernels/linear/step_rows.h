// What stochastic gradient descent does with a row, for dense and for sparse blocks.
#pragma once

#include "core/simd.h"
#include "matrix/csr.h"

namespace dml {

// Rows are visited in random order, which the CPU cannot predict. So each step prefetches the whole
// row that will be visited this many rows later.
constexpr Index PREFETCHED_VISITS = 8;

template <class Float>
struct DenseRow {
    View<const Float> values;

    ALWAYS_INLINE Index size() const { return values.size(); }

    ALWAYS_INLINE double value(Index at) const { return values[at]; }

    ALWAYS_INLINE Index column(Index at) const { return at; }
};

template <class Float>
ALWAYS_INLINE DenseRow<Float> get_row(View<const Float, 2> X, Index i) {
    return {X[i]};
}

template <class Float, class Integer>
ALWAYS_INLINE CsrRow<Float, Integer> get_row(const CsrRows<Float, Integer>& X, Index i) {
    return X[i];
}

template <class Float>
std::array<Index, 2> get_shape(View<const Float, 2> X) {
    return X.shape();
}

template <class Float, class Integer>
std::array<Index, 2> get_shape(const CsrRows<Float, Integer>& X) {
    return {X.n_rows(), X.n_columns};
}

template <class T>
ALWAYS_INLINE void prefetch_all(View<const T> items) {
    constexpr Index items_per_line = LINE_BYTES / sizeof(T);
    for (Index at = 0; at < items.size() + items_per_line - 1; at += items_per_line) {
        prefetch(items, at);
    }
}

// Prefetch for the visits that follow that of the row `order[at]`.
template <class Float>
ALWAYS_INLINE void prefetch_visits(View<const Float, 2> X, View<const int64_t> order, Index at) {
    if (at + PREFETCHED_VISITS < order.size()) {
        prefetch_all(X[order[at + PREFETCHED_VISITS]]);
    }
}

template <class Float, class Integer>
ALWAYS_INLINE void prefetch_visits(
    const CsrRows<Float, Integer>& X, View<const int64_t> order, Index at
) {
    if (at + 2 * PREFETCHED_VISITS < order.size()) {
        prefetch(X.indptr, order[at + 2 * PREFETCHED_VISITS]);
        const auto row = X[order[at + PREFETCHED_VISITS]];
        prefetch_all(row.values);
        prefetch_all(row.indices);
    }
}

// A dense row is read one vector at a time, and its remainder value by value.
template <class Float>
ALWAYS_INLINE double dot(DenseRow<Float> row, View<const double> coefs) {
    Vector partial_sums = splat(0.0);
    Index j = 0;
    for (; j + LANES <= row.size(); j += LANES) {
        partial_sums += load(row.values, j) * load(coefs, j);
    }
    double remainder = 0.0;
    for (; j < row.size(); j++) {
        remainder += row.value(j) * coefs[j];
    }
    return total(partial_sums) + remainder;
}

template <class Float, class Integer>
ALWAYS_INLINE double dot(CsrRow<Float, Integer> row, View<const double> coefs) {
    double sum = 0.0;
    for (Index at = 0; at < row.size(); at++) {
        sum += row.value(at) * coefs[row.column(at)];
    }
    return sum;
}

// Add `factor` times a row to `coefs`.
template <class Float>
ALWAYS_INLINE void add_multiple(DenseRow<Float> row, double factor, View<double> coefs) {
    Index j = 0;
    for (; j + LANES <= row.size(); j += LANES) {
        add_to(coefs, j, splat(factor) * load(row.values, j));
    }
    for (; j < row.size(); j++) {
        coefs[j] += factor * row.value(j);
    }
}

template <class Float, class Integer>
ALWAYS_INLINE void add_multiple(CsrRow<Float, Integer> row, double factor, View<double> coefs) {
    for (Index at = 0; at < row.size(); at++) {
        coefs[row.column(at)] += factor * row.value(at);
    }
}

template <class Row>
ALWAYS_INLINE double sum_squares(Row row) {
    double sum = 0.0;
    for (Index at = 0; at < row.size(); at++) {
        sum += row.value(at) * row.value(at);
    }
    return sum;
}

}  // namespace dml
