// The sparse matrices of `TargetSums` in _data/encoding/target_sums.py.
#pragma once

#include <algorithm>
#include <numeric>
#include <utility>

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

// Add up the rows of a CSC matrix by their `codes`, which begin at -1.
//
// The total of code c becomes row `destinations[1 + c]` of `pooled`. No two may be equal.
template <class Sum>
void pool_rows(
    const Lines<Sum> columns,
    const View<const int32_t> codes,
    const View<const int32_t> destinations,
    const NewRows<Sum> pooled
) {
    pooled.check(columns.data.size());
    struct Cell {
        int32_t place;  // its latest column in `totals`, and its code or row in `cells`
        Sum sum;
    };
    const auto totals_buffer = empty<Cell>(destinations.size());
    const auto cells_buffer = empty<Cell>(columns.data.size() + 1);
    const View<Cell> totals = totals_buffer;
    const View<Cell> cells = cells_buffer;
    std::vector<Index> column_ends;
    totals.fill({-1, 0});
    pooled.indptr.fill(0);
    Index n_cells = 0;
    for (int32_t column = 0; column < columns.size(); column++) {
        const auto [start, stop] = columns.locate(column);
        const Index first_cell = n_cells;
        for (Index at = start; at < stop; at++) {
            const Index row = checked_index("indices", columns.indices[at], codes.size());
            const Index code = checked_index("codes", Index{1} + codes[row], totals.size());
            const Cell total = totals[code];
            totals[code] = {column, total.sum + columns.data[at]};
            cells[n_cells].place = code;
            n_cells += total.place != column;  // A branch could not be predicted.
        }
        for (Cell& cell : cells.slice(first_cell, n_cells)) {
            cell = {destinations[cell.place], std::exchange(totals[cell.place].sum, 0)};
            pooled.indptr[cell.place]++;
        }
        column_ends.push_back(n_cells);
    }

    // Each pointer begins at the end of its row, and moves to its start.
    std::partial_sum(pooled.indptr.begin(), pooled.indptr.end(), pooled.indptr.begin());
    for (Index column = columns.size() - 1; column >= 0; column--) {
        for (const Cell cell :
             cells.slice(column ? column_ends[column - 1] : 0, column_ends[column])) {
            const Index position = --pooled.indptr[cell.place];
            pooled.indices[position] = column;
            pooled.data[position] = cell.sum;
        }
    }
}

}  // namespace dml
