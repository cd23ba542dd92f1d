// Adds up the rows of the sparse matrices of `TargetSums` in _tables/encoding/target_sums.py.
#include "core/buffer.h"
#include "matrix/csr.h"

namespace dml {
namespace {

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

// Add each row of a CSC matrix to the row of `pooled` that is its destination.
template <class Sum>
void pool_rows(Lines<Sum> columns, View<const int32_t> destinations, NewRows<Sum> pooled) {
    pooled.check(columns.data.size());
    // Columns come in order, so an entry either begins a cell or adds to the last one of its row.
    struct Cursor {
        int32_t column;
        int32_t position;
    };
    const auto cursors = empty<Cursor>(pooled.size());
    const auto for_each_entry = [&](auto visit) {
        for (Index column = 0; column < columns.size(); column++) {
            const auto [start, stop] = columns.locate(column);
            for (Index at = start; at < stop; at++) {
                const Index row =
                    checked_index("indices", columns.indices[at], destinations.size());
                Cursor& cursor =
                    cursors[checked_index("destinations", destinations[row], pooled.size())];
                cursor.position += cursor.column != column;
                cursor.column = column;
                visit(cursor, at);
            }
        }
    };

    cursors.fill({-1, 0});
    for_each_entry([](Cursor, Index) {});
    pooled.indptr[0] = 0;
    for (Index row = 0; row < pooled.size(); row++) {
        pooled.indptr[row + 1] = pooled.indptr[row] + cursors[row].position;
        cursors[row] = {-1, pooled.indptr[row] - 1};
    }
    pooled.data.slice(0, pooled.indptr[pooled.size()]).fill(0);
    for_each_entry([&](Cursor cursor, Index at) {
        pooled.indices[cursor.position] = cursor.column;
        pooled.data[cursor.position] += columns.data[at];
    });
}

// Add two CSR matrices with sorted indices, and leave out the zeros.
template <class Sum>
void add_rows(Lines<Sum> left, Lines<Sum> right, NewRows<Sum> total) {
    total.check(left.data.size() + right.data.size());
    require(left.size() == total.size() && right.size() == total.size(), "the rows must match");
    Index n_entries = 0;
    total.indptr[0] = 0;
    const auto append = [&](int32_t column, Sum sum) {
        total.indices[n_entries] = column;
        total.data[n_entries] = sum;
        n_entries += sum != 0;
    };
    for (Index row = 0; row < total.size(); row++) {
        auto [i, left_stop] = left.locate(row);
        auto [j, right_stop] = right.locate(row);
        while (i < left_stop && j < right_stop) {
            const int32_t column = std::min(left.indices[i], right.indices[j]);
            const bool is_in_left = left.indices[i] == column;
            const bool is_in_right = right.indices[j] == column;
            append(column, (is_in_left ? left.data[i] : 0) + (is_in_right ? right.data[j] : 0));
            i += is_in_left;
            j += is_in_right;
        }
        for (; i < left_stop; i++) {
            append(left.indices[i], left.data[i]);
        }
        for (; j < right_stop; j++) {
            append(right.indices[j], right.data[j]);
        }
        total.indptr[row + 1] = n_entries;
    }
}

}  // namespace

void bind_target_sums(Module& module) {
    module.add_kernel<pool_rows<uint32_t>, pool_rows<double>>(
        "pool_rows", "columns, destinations, pooled"
    );
    module.add_kernel<add_rows<uint32_t>, add_rows<double>>("add_rows", "left, right, total");
}

}  // namespace dml
