// Matrix products that work on 8 x 8 tiles, and the completion of Gram matrices.
#include "matrix/products.h"

#include <algorithm>

#include "core/binding.h"
#include "core/buffer.h"
#include "core/checks.h"

namespace dml {
namespace {

// The upper triangle of a matrix is copied to the lower one in square tiles of this size, which fit
// in the CPU cache.
constexpr Index MIRROR_TILE = 32;

// Like `add_product`, for eight rows. Inlined, its inner loop would run out of registers.
__attribute__((noinline)) void add_tiles(
    View<const double, 2> left, View<const double, 3> panels, View<double, 2> out
) {
    const StridedPanel left_panel{left.flat(), 0, left.shape(1), 1};
    for (Index panel = 0; panel < panels.shape(0); panel++) {
        add_tile(left_panel, panels[panel], out, 0, panel * LANES);
    }
}

// Add `left @ right` to `out`, whose shape is padded to whole tiles.
//
// `left` has the shape (n, q). Each of the `panels` holds eight columns of `right`, as (q, 8).
void add_product(View<const double, 2> left, View<const double, 3> panels, View<double, 2> out) {
    const Index n_rows = left.shape(0);
    const Index n_terms = left.shape(1);
    const Index n_panels = panels.shape(0);
    require_shape("panels", panels, {n_panels, n_terms, LANES});
    require_shape("out", out, {pad_length(n_rows), n_panels * LANES});

    const Index n_tiled = n_rows / LANES * LANES;
    for (Index i = 0; i < n_tiled; i += LANES) {
        add_tiles(left.slice(i, i + LANES), panels, out.slice(i, i + LANES));
    }
    if (n_tiled < n_rows) {
        // The last rows are padded with zeros to a whole tile.
        const auto tail = zeros<double>(LANES, n_terms);
        for (Index i = n_tiled; i < n_rows; i++) {
            for (Index j = 0; j < n_terms; j++) {
                tail(i - n_tiled, j) = left(i, j);
            }
        }
        add_tiles(tail, panels, out.slice(n_tiled, n_tiled + LANES));
    }
}

// Center the upper triangle of a Gram matrix, and copy it to the lower one.
//
// Centering subtracts `outer(half, center) + outer(center, half)`; `complete_gram` derives this.
// The last of the p + 1 columns is already centered.
void center_and_mirror(View<double, 2> upper, View<const double> half, View<const double> center) {
    const Index n_columns = center.size();
    const Index n_terms = n_columns + 1;
    require_shape("upper", upper, {n_terms, n_terms});
    require_shape("half", half, {n_columns});

    for (Index first_row = 0; first_row < n_terms; first_row += MIRROR_TILE) {
        const Index row_stop = std::min(first_row + MIRROR_TILE, n_terms);
        for (Index first_column = first_row; first_column < n_terms; first_column += MIRROR_TILE) {
            const Index column_stop = std::min(first_column + MIRROR_TILE, n_terms);
            for (Index i = first_row; i < row_stop; i++) {
                for (Index j = std::max(first_column, i); j < column_stop; j++) {
                    if (j < n_columns) {
                        upper(i, j) -= half[i] * center[j] + center[i] * half[j];
                    }
                    upper(j, i) = upper(i, j);
                }
            }
        }
    }
}

}  // namespace

void bind_products(Module& module) {
    module.add_kernel<add_product>("add_product", "left, panels, out");
    module.add_kernel<center_and_mirror>("center_and_mirror", "upper, half, center");
}

}  // namespace dml
