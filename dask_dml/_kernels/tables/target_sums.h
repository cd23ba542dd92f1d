// The sparse matrices of `TargetSums` in _tables/encoding/target_sums.py.
#pragma once

#include <algorithm>

#include "core/buffer.h"
#include "matrix/csr.h"

namespace dml {

// A compressed sparse matrix: a CSR matrix by its rows, or a CSC matrix by its columns.
template <class Sum>
struct Lines {
    View<const Sum> data;
    View<const int32_t> indices;
    View<const int32_t> indptr;
    FIELDS(data, indices, indptr)

    Index size() const { return indptr.size() - 1; }

    // Return where the entries of a line start and stop.
    ALWAYS_INLINE std::pair<Index, Index> locate(Index line) const {
        require_row_pointers(indptr[line], indptr[line + 1], std::min(data.size(), indices.size()));
        return {indptr[line], indptr[line + 1]};
    }
};

// Room for a CSR matrix.
template <class Sum>
struct NewRows {
    View<Sum> data;
    View<int32_t> indices;
    View<int32_t> indptr;
    FIELDS(data, indices, indptr)

    Index size() const { return indptr.size() - 1; }

    void check(Index n_entries) const {
        require(size() >= 0 && n_entries <= INT32_MAX, "the sums must have 0 to 2**31 entries");
        require_shape("data", data, {n_entries});
        require_shape("indices", indices, {n_entries});
    }
};

// Add each of the `n_rows` of a CSC matrix to the row of `pooled` that `get_destination` names.
template <class Sum, class GetDestination>
void pool_rows(
    Lines<Sum> columns, Index n_rows, GetDestination get_destination, NewRows<Sum> pooled
) {
    pooled.check(columns.data.size());
    // Columns come in order, so an entry either begins a cell or adds to the last one of its row.
    const auto last_columns = empty<int32_t>(pooled.size());
    const View<int32_t> sizes = pooled.indptr.slice(1, pooled.size() + 1);
    struct Place {
        int32_t row;
        int32_t cell;  // counted from 1
    };
    const auto places = empty<Place>(columns.data.size());
    last_columns.fill(-1);
    pooled.indptr.fill(0);
    for (Index column = 0; column < columns.size(); column++) {
        const auto [start, stop] = columns.locate(column);
        for (Index at = start; at < stop; at++) {
            const Index source = checked_index("indices", columns.indices[at], n_rows);
            const int32_t row =
                checked_index("destinations", get_destination(source), sizes.size());
            sizes[row] += last_columns[row] != column;
            last_columns[row] = column;
            places[at] = {row, sizes[row]};
        }
    }

    for (Index row = 0; row < pooled.size(); row++) {
        pooled.indptr[row + 1] += pooled.indptr[row];
    }
    pooled.data.slice(0, pooled.indptr[pooled.size()]).fill(0);
    for (Index column = 0; column < columns.size(); column++) {
        const auto [start, stop] = columns.locate(column);
        for (Index at = start; at < stop; at++) {
            const Index position = pooled.indptr[places[at].row] + places[at].cell - 1;
            pooled.indices[position] = column;
            pooled.data[position] += columns.data[at];
        }
    }
}

}  // namespace dml
