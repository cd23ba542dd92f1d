// Sums over rows of numeric values and category codes, which stand for one-hot columns.
//
// `_math/matrix/coded_rows.py` explains groups, and the strips of the table of Gram sums. Every
// sum has a fixed order, which depends on the shape of the block but not on the CPU.
#include <algorithm>

#include "core/binding.h"
#include "core/buffer.h"
#include "core/checks.h"
#include "matrix/products.h"

namespace dml {
namespace {

constexpr int32_t NO_CATEGORY = -1;
// Numeric values are copied this many rows at a time, so that the copy stays in the CPU cache.
constexpr Index PANEL_ROWS = 64;

template <class Float>
struct CodedRows {
    View<const Float, 2> numbers;
    View<const int32_t, 2> codes;
    View<const Index> edges;  // the first one-hot column of each group, and the number of columns
    FIELDS(numbers, codes, edges)

    ALWAYS_INLINE Index n_rows() const { return codes.shape(0); }

    ALWAYS_INLINE Index n_numbers() const { return numbers.shape(1); }

    ALWAYS_INLINE Index n_groups() const { return codes.shape(1); }

    ALWAYS_INLINE Index n_columns() const { return edges[n_groups()]; }

    ALWAYS_INLINE Index n_categories(Index group) const { return edges[group + 1] - edges[group]; }

    ALWAYS_INLINE void check_shapes() const {
        require_shape("numbers", numbers, {n_rows(), n_numbers()});
        require_shape("edges", edges, {n_groups() + 1});
        require(edges[0] == n_numbers(), "edges must start after the numeric columns");
        for (Index group = 0; group < n_groups(); group++) {
            require(edges[group] <= edges[group + 1], "edges must not decrease");
        }
    }

    // Call `visit` with each one-hot column that is 1 in row `i`, whose codes have been checked.
    template <class Visit>
    ALWAYS_INLINE void visit_columns(Index i, Visit visit) const {
        const View<const int32_t> row = codes[i];
        const Index n_codes = row.size();  // gcc cannot unroll a loop whose condition has a call.
#pragma GCC unroll 4
        for (Index group = 0; group < n_codes; group++) {
            if (row[group] != NO_CATEGORY) {
                visit(edges[group] + row[group]);
            }
        }
    }
};

// Refuses codes other than `NO_CATEGORY` and the categories of their group.
//
// It checks a batch with SIMD, which is faster than checking each code as it is used.
class CodeChecker {
  public:
    template <class Float>
    explicit CodeChecker(CodedRows<Float> X)
        : codes_(X.codes), sizes_(empty<int32_t>(PANEL_ROWS, X.n_groups())) {
        for (Index i = 0; i < PANEL_ROWS; i++) {
            for (Index group = 0; group < X.n_groups(); group++) {
                sizes_(i, group) = std::min<Index>(X.n_categories(group), INT32_MAX);
            }
        }
    }

    void check_batch(Index first, Index n_batch) const {
        const View<const int32_t> codes = codes_.slice(first, first + n_batch).flat();
        const View<const int32_t> sizes = sizes_.flat();
        int32_t has_invalid = 0;
        for (Index at = 0; at < codes.size(); at++) {
            has_invalid |= codes[at] < NO_CATEGORY;
            has_invalid |= codes[at] >= sizes[at];
        }
        if (!has_invalid) {
            return;
        }
        for (Index at = 0; at < codes.size(); at++) {
            if (codes[at] != NO_CATEGORY) {
                checked_index("codes", codes[at], sizes[at]);
            }
        }
    }

  private:
    View<const int32_t, 2> codes_;
    Buffer<int32_t, 2> sizes_;  // the number of categories, repeated for each row of a batch
};

// A batch of rows' numeric values, split into panels of eight columns for SIMD loads.
//
// The column after the last numeric one is filled with ones, for the intercept.
class Panels {
  public:
    // `shift` will be subtracted from the numeric columns, and is padded to whole vectors.
    Panels(Index n_numbers, View<const double> shift)
        : shift_(shift),
          values_(zeros<double>(pad_length(n_numbers + 1) / LANES, PANEL_ROWS, LANES)) {
        require_shape("shift", shift, {size() * LANES});
        for (Index i = 0; i < PANEL_ROWS; i++) {
            values_(n_numbers / LANES, i, n_numbers % LANES) = 1.0;
        }
    }

    ALWAYS_INLINE Index size() const { return values_.shape(0); }

    ALWAYS_INLINE View<const double, 2> operator[](Index panel) const { return values_[panel]; }

    // Copy `n_batch` rows, starting at row `first`.
    template <class Float>
    void fill(View<const Float, 2> numbers, Index first, Index n_batch) const {
        const Index n_numbers = numbers.shape(1);
        for (Index j = 0; j < n_numbers; j += LANES) {
            const View<double, 2> panel = values_[j / LANES];
            const Vector shift = load(shift_, j);
            // Lanes past the end of the row keep their contents: the column of ones, and zeros.
            const Vector padding = load(panel, 0);
            // A load reads eight values, so it may run past the end of a row. Where it would leave
            // the array, rows are copied value by value.
            Index i = 0;
            for (; i < n_batch && (first + i) * n_numbers + j + LANES <= numbers.size(); i++) {
                const Vector row = load(numbers, (first + i) * n_numbers + j) - shift;
                store(panel, i * LANES, blend(row, padding, n_numbers - j));
            }
            for (; i < n_batch; i++) {
                for (Index k = j; k < std::min(j + LANES, n_numbers); k++) {
                    panel(i, k - j) = numbers(first + i, k) - shift_[k];
                }
            }
        }
    }

    // Return the dot products of `coef` with the eight rows from `first` on.
    ALWAYS_INLINE Vector score(Index first, View<const double> coef) const {
        std::array<Vector, LANES> sums;
        for (Index i = 0; i < LANES; i++) {
            sums[i] = splat(0.0);
        }
        for (Index panel = 0; panel < size(); panel++) {
            const Vector panel_coef = load(coef, panel * LANES);
            for (Index i = 0; i < LANES; i++) {
                sums[i] += load(values_, (panel * PANEL_ROWS + first + i) * LANES) * panel_coef;
            }
        }
        return totals(sums);
    }

  private:
    View<const double> shift_;
    Buffer<double, 3> values_;
};

// Write `X @ coef + constant` into `scores`.
//
// The numeric columns are multiplied with SIMD, and each category adds its coefficient. `constant`
// serves as the coefficient of the column of ones. See `Panels` for `shift`.
template <class Float>
void put_coded_scores(
    CodedRows<Float> X,
    View<const double> shift,
    View<const double, 2> coef,
    View<const double> constant,
    View<double, 2> scores
) {
    const Index n_outputs = constant.size();
    X.check_shapes();
    require_shape("coef", coef, {X.n_columns(), n_outputs});
    require_shape("scores", scores, {X.n_rows(), n_outputs});

    const CodeChecker checker(X);
    const Panels panels(X.n_numbers(), shift);
    const auto numeric_scores = empty<double>(PANEL_ROWS);
    const auto padded_coef = zeros<double>(n_outputs, shift.size());
    for (Index k = 0; k < n_outputs; k++) {
        for (Index j = 0; j < X.n_numbers(); j++) {
            padded_coef(k, j) = coef(j, k);
        }
        padded_coef(k, X.n_numbers()) = constant[k];
    }
    for (Index first = 0; first < X.n_rows(); first += PANEL_ROWS) {
        const Index n_batch = std::min(PANEL_ROWS, X.n_rows() - first);
        checker.check_batch(first, n_batch);
        panels.fill(X.numbers, first, n_batch);
        for (Index k = 0; k < n_outputs; k++) {
            for (Index i = 0; i < n_batch; i += LANES) {
                store(numeric_scores, i, panels.score(i, padded_coef[k]));
            }
            for (Index i = 0; i < n_batch; i++) {
                double category_score = 0.0;
                X.visit_columns(first + i, [&](Index j) { category_score += coef(j, k); });
                scores(first + i, k) = numeric_scores[i] + category_score;
            }
        }
    }
}

// Return the sum of the leading rows of a panel, each multiplied by its `residuals(i, output)`.
ALWAYS_INLINE Vector
sum_rows(View<const double, 2> panel, View<const double, 2> residuals, Index output) {
    // Four accumulators let the CPU overlap the additions of consecutive rows.
    constexpr Index n_sums = 4;
    std::array<Vector, n_sums> sums{splat(0.0), splat(0.0), splat(0.0), splat(0.0)};
    const auto term = [&](Index i) { return splat(residuals(i, output)) * load(panel, i * LANES); };
    Index i = 0;
    for (; i + n_sums <= residuals.shape(0); i += n_sums) {
        for (Index s = 0; s < n_sums; s++) {
            sums[s] += term(i + s);
        }
    }
    for (; i < residuals.shape(0); i++) {
        sums[0] += term(i);
    }
    return (sums[0] + sums[1]) + (sums[2] + sums[3]);
}

// Add `X.T @ residuals` to `gradient`, whose last row belongs to the intercept.
//
// `shifted_ones` has the value that each one-hot column stores, which is 1 minus its shift. See
// `Panels` for `shift`.
template <class Float>
void add_coded_gradient(
    CodedRows<Float> X,
    View<const double> shift,
    View<const double> shifted_ones,
    View<const double, 2> residuals,
    View<double, 2> gradient
) {
    const Index n_outputs = residuals.shape(1);
    X.check_shapes();
    require_shape("shifted_ones", shifted_ones, {X.n_columns()});
    require_shape("residuals", residuals, {X.n_rows(), n_outputs});
    require_shape("gradient", gradient, {X.n_columns() + 1, n_outputs});

    const CodeChecker checker(X);
    const Panels panels(X.n_numbers(), shift);
    const auto numeric_sums = zeros<double>(n_outputs, shift.size());
    for (Index first = 0; first < X.n_rows(); first += PANEL_ROWS) {
        const Index n_batch = std::min(PANEL_ROWS, X.n_rows() - first);
        const auto batch_residuals = residuals.slice(first, first + n_batch);
        checker.check_batch(first, n_batch);
        panels.fill(X.numbers, first, n_batch);
        for (Index k = 0; k < n_outputs; k++) {
            for (Index panel = 0; panel < panels.size(); panel++) {
                add_to(numeric_sums[k], panel * LANES, sum_rows(panels[panel], batch_residuals, k));
            }
            for (Index i = 0; i < n_batch; i++) {
                const double residual = batch_residuals(i, k);
                X.visit_columns(first + i, [&](Index j) {
                    gradient(j, k) += residual * shifted_ones[j];
                });
            }
        }
    }
    for (Index k = 0; k < n_outputs; k++) {
        for (Index j = 0; j < X.n_numbers(); j++) {
            gradient(j, k) += numeric_sums(k, j);
        }
        gradient(X.n_columns(), k) += numeric_sums(k, X.n_numbers());
    }
}

// Where the strips of each group lie in the table; see Python's `TableLayout`.
struct TableLayout {
    View<const Index> order;
    View<const Index> start;
    View<const Index> width;
    FIELDS(order, start, width)
};

// The strips of one group.
struct GroupStrips {
    Index group;
    View<double, 2> strips;  // a row for each category
};

// Split the table into the strips of each group, starting with the largest group.
template <class Float>
Buffer<GroupStrips> split_table(
    View<double> table, TableLayout layout, CodedRows<Float> X, Index n_padded
) {
    require_shape("layout.order", layout.order, {X.n_groups()});
    require_shape("layout.start", layout.start, {X.n_groups()});
    require_shape("layout.width", layout.width, {X.n_groups()});
    auto groups = empty<GroupStrips>(X.n_groups());
    Index min_width = n_padded;
    for (Index rank = X.n_groups() - 1; rank >= 0; rank--) {
        const Index group = checked_index("layout.order", layout.order[rank], X.n_groups());
        const Index start = checked_index("layout.start", layout.start[rank], table.size() + 1);
        const Index width = layout.width[rank];
        const Index n_strips = X.n_categories(group);
        require(width >= min_width, "a strip must have room for all smaller groups");
        require(n_strips <= (table.size() - start) / width, "the strips must fit in the table");
        groups[rank] = {group, table.slice(start, table.size()).reshape(n_strips, width)};
        min_width = width + n_strips;
    }
    return groups;
}

// One of a row's categories.
struct Category {
    View<double> strip;
    Index slot;  // its place in the strips of larger groups
};

// Add the rows' outer products, weighted by `hessians`, to `table`. See `Panels` for `shift`.
template <class Float>
void add_coded_gram(
    CodedRows<Float> X,
    TableLayout layout,
    View<const double> shift,
    View<const double> hessians,
    View<double> table
) {
    X.check_shapes();
    require_shape("hessians", hessians, {X.n_rows()});
    const CodeChecker checker(X);
    const Panels panels(X.n_numbers(), shift);
    const Index n_padded = shift.size();
    require(n_padded <= table.size() / n_padded, "the numeric products must fit in the table");

    const auto numeric_products = table.reshape(n_padded, n_padded);
    const auto groups = split_table(table, layout, X, n_padded);
    const auto weighted = empty<double>(panels.size(), PANEL_ROWS, LANES);
    const auto categories = empty<Category>(X.n_groups());
    for (Index first = 0; first < X.n_rows(); first += PANEL_ROWS) {
        const Index n_batch = std::min(PANEL_ROWS, X.n_rows() - first);
        checker.check_batch(first, n_batch);
        panels.fill(X.numbers, first, n_batch);
        for (Index panel = 0; panel < panels.size(); panel++) {
            const auto values = panels[panel];
            for (Index i = 0; i < n_batch; i++) {
                const Vector row = splat(hessians[first + i]) * load(values, i * LANES);
                store(weighted[panel], i * LANES, row);
            }
        }

        // Numeric columns times numeric columns, for the tiles of the upper triangle.
        for (Index panel = 0; panel < panels.size(); panel++) {
            const auto right = panels[panel].slice(0, n_batch);
            for (Index left_panel = 0; left_panel <= panel; left_panel++) {
                const StridedPanel left{weighted[left_panel].flat(), 0, 1, LANES};
                add_tile(left, right, numeric_products, left_panel * LANES, panel * LANES);
            }
        }
        for (Index i = 0; i < n_batch; i++) {
            // Smaller groups come first in a strip, so a group's slots start at its own width.
            Index n_present = 0;
            for (const auto& [group, strips] : groups) {
                const Index code = X.codes(first + i, group);
                if (code != NO_CATEGORY) {
                    categories[n_present++] = {strips[code], strips.shape(1) + code};
                }
            }
            // Categories times numeric columns.
            for (Index panel = 0; panel < panels.size(); panel++) {
                const Vector weighted_row = load(weighted[panel], i * LANES);
                for (Index k = 0; k < n_present; k++) {
                    add_to(categories[k].strip, panel * LANES, weighted_row);
                }
            }
            // Categories times categories.
            const double hessian = hessians[first + i];
            for (Index k = 0; k < n_present; k++) {
                const View<double> strip = categories[k].strip;
                for (const Category& smaller : categories.slice(k + 1, n_present)) {
                    strip[smaller.slot] += hessian;
                }
            }
        }
    }
}

// Accumulate the total weight and the number of rows of each category, at its one-hot column.
//
// An empty `weight` means all ones.
template <class Float>
void count_codes(
    CodedRows<Float> X, View<const double> weight, View<double> total, View<Index> count
) {
    X.check_shapes();
    require_length_or_empty("weight", weight, X.n_rows());
    require_shape("total", total, {X.n_columns()});
    require_shape("count", count, {X.n_columns()});

    const CodeChecker checker(X);
    for (Index first = 0; first < X.n_rows(); first += PANEL_ROWS) {
        const Index n_batch = std::min(PANEL_ROWS, X.n_rows() - first);
        checker.check_batch(first, n_batch);
        for (Index i = first; i < first + n_batch; i++) {
            const double w = weight.empty() ? 1.0 : weight[i];
            X.visit_columns(i, [&](Index j) {
                total[j] += w;
                count[j] += 1;
            });
        }
    }
}

}  // namespace

void bind_codes(Module& module) {
    module.add_constant("NO_CATEGORY", NO_CATEGORY);
    module.add_kernel<put_coded_scores<double>, put_coded_scores<float>>(
        "put_coded_scores", "X, shift, coef, constant, scores"
    );
    module.add_kernel<add_coded_gradient<double>, add_coded_gradient<float>>(
        "add_coded_gradient", "X, shift, shifted_ones, residuals, gradient"
    );
    module.add_kernel<add_coded_gram<double>, add_coded_gram<float>>(
        "add_coded_gram", "X, layout, shift, hessians, table"
    );
    module.add_kernel<count_codes<double>, count_codes<float>>(
        "count_codes", "X, weight, total, count"
    );
}

}  // namespace dml
