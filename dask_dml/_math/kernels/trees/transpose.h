// Turns rows into columns.
#pragma once

#include <algorithm>

#include "core/view.h"

namespace dml {

// Copy the columns of `rows` from `first_column` on to the beginning of each row of `columns`.
template <class T>
void transpose(View<const T, 2> rows, Index first_column, View<T, 2> columns) {
    constexpr Index tile_rows = 64;  // which stay in the cache until all columns have been read
    for (Index start = 0; start < rows.shape(0); start += tile_rows) {
        const Index stop = std::min(start + tile_rows, rows.shape(0));
        for (Index j = 0; j < columns.shape(0); j++) {
#pragma GCC unroll 8
            for (Index i = start; i < stop; i++) {
                columns(j, i) = rows(i, first_column + j);
            }
        }
    }
}

}  // namespace dml
