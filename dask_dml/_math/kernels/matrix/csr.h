// A view of a CSR matrix. The matrix may be a user's, so every index is checked as it is read.
#pragma once

#include "core/binding.h"
#include "core/checks.h"

// The variants of a kernel for each dtype of a CSR matrix's values and indices.
#define CSR_VARIANTS(kernel) \
    kernel<double, int32_t>, kernel<float, int32_t>, kernel<double, int64_t>, kernel<float, int64_t>

namespace dml {

// Check that the row pointers `start` and `stop` delimit some of `n_values` stored values.
ALWAYS_INLINE void require_row_pointers(Index start, Index stop, Index n_values) {
    require(
        0 <= start && start <= stop && stop <= n_values,
        "indptr must not decrease, and must lie between 0 and the number of stored values"
    );
}

// The stored values of one row.
template <class Float, class Integer>
struct CsrRow {
    View<const Float> values;
    View<const Integer> indices;
    Index n_columns;

    ALWAYS_INLINE Index size() const { return values.size(); }

    ALWAYS_INLINE double value(Index at) const { return values[at]; }

    ALWAYS_INLINE Index column(Index at) const {
        return checked_index("indices", indices[at], n_columns);
    }
};

// Consecutive rows of a CSR matrix, so `indptr` need not start at 0. Python passes its `CsrRows`.
template <class Float, class Integer>
struct CsrRows {
    View<const Float> data;
    View<const Integer> indices;
    View<const Integer> indptr;
    Index n_columns;
    FIELDS(data, indices, indptr, n_columns)

    ALWAYS_INLINE Index n_rows() const { return indptr.size() - 1; }

    ALWAYS_INLINE CsrRow<Float, Integer> operator[](Index i) const {
        const Index start = indptr[i];
        const Index stop = indptr[i + 1];
        const Index n_values = data.size() < indices.size() ? data.size() : indices.size();
        require_row_pointers(start, stop, n_values);
        return {data.slice(start, stop), indices.slice(start, stop), n_columns};
    }
};

}  // namespace dml
