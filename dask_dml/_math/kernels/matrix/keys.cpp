// Sets of columns, given as sorted numbers (their keys) or as one bit for each column.
#include <algorithm>

#include "core/binding.h"
#include "core/buffer.h"
#include "core/checks.h"

namespace dml {
namespace {

// A bit for each of 32 columns. The count beside them lets a column's position take one access to
// memory.
struct Word {
    static constexpr uint64_t N_BITS = 32;

    uint32_t bits;
    uint32_t n_before;  // the number of bits that are set in all earlier words
};

// Find the columns that occur among `indices`, and return their number.
//
// They are written to the start of `columns` in ascending order, and each index's position among
// them to `positions`.
template <class Integer>
Index rank_columns(
    View<const Integer> indices, Index n_columns, View<Index> columns, View<Integer> positions
) {
    require(n_columns >= 0, "n_columns must not be negative");
    require_shape("columns", columns, {std::min(indices.size(), n_columns)});
    require_shape("positions", positions, {indices.size()});
    require(columns.size() <= Index{UINT32_MAX}, "a block must use fewer than 2**32 columns");

    const auto words = zeros<Word>(n_columns / Index{Word::N_BITS} + 1);
    for (Index at = 0; at < indices.size(); at++) {
        const uint64_t column = checked_index("indices", indices[at], n_columns);
        words[column / Word::N_BITS].bits |= 1u << (column % Word::N_BITS);
    }
    Index n_used = 0;
    for (Index i = 0; i < words.size(); i++) {
        words[i].n_before = n_used;
        for (uint32_t bits = words[i].bits; bits != 0; bits &= bits - 1) {
            columns[n_used++] = i * Word::N_BITS + __builtin_ctz(bits);
        }
    }
    for (Index at = 0; at < indices.size(); at++) {
        const uint64_t column = indices[at];
        const Word word = words[column / Word::N_BITS];
        const uint32_t lower_bits = word.bits & ((1u << (column % Word::N_BITS)) - 1);
        positions[at] = word.n_before + __builtin_popcount(lower_bits);
    }
    return n_used;
}

// Write the position that each key of two sorted sets has in their union, and return its size.
Index locate_in_union(
    View<const Index> left,
    View<const Index> right,
    View<Index> left_positions,
    View<Index> right_positions
) {
    require_shape("left_positions", left_positions, {left.size()});
    require_shape("right_positions", right_positions, {right.size()});

    Index i = 0;
    Index j = 0;
    Index position = 0;
    while (i < left.size() && j < right.size()) {
        const Index left_key = left[i];
        const Index right_key = right[j];
        // The larger key's entry is overwritten later. A branch could not be predicted.
        left_positions[i] = position;
        right_positions[j] = position;
        i += left_key <= right_key;
        j += left_key >= right_key;
        position++;
    }
    for (; i < left.size(); i++) {
        left_positions[i] = position++;
    }
    for (; j < right.size(); j++) {
        right_positions[j] = position++;
    }
    return position;
}

// The rows of an array of column statistics that `add_statistics` merges.
enum Statistic : Index { MEAN, SCATTER, LOWER, UPPER, N_STATISTICS };

// Merge the statistics of more rows, which are zero except at `positions`, into `total`.
//
// It has a row for each of the four. This is `Moments.__add__` without its temporary arrays.
void add_statistics(
    View<const Index> positions,
    View<const double> mean,
    View<const double> scatter,
    View<const double> lower,
    View<const double> upper,
    double weight,
    double earlier_weight,
    bool has_earlier_rows,
    View<double, 2> total
) {
    const Index n_columns = total.shape(1);
    require_shape("mean", mean, {positions.size()});
    require_shape("scatter", scatter, {positions.size()});
    require_shape("lower", lower, {positions.size()});
    require_shape("upper", upper, {positions.size()});
    require_shape("total", total, {N_STATISTICS, n_columns});

    const double both = earlier_weight + weight;
    const double fraction = both > 0.0 ? weight / both : 0.0;
    const double earlier_fraction = both > 0.0 ? earlier_weight / both : 0.0;
    Index at = 0;
    for (Index j = 0; j < n_columns; j++) {
        const bool is_stored = at < positions.size() && positions[at] == j;
        const double new_mean = is_stored ? mean[at] : 0.0;
        const double new_scatter = is_stored ? scatter[at] : 0.0;
        const double new_lower = is_stored ? lower[at] : 0.0;
        const double new_upper = is_stored ? upper[at] : 0.0;
        at += is_stored;
        const double delta = new_mean - total(MEAN, j);
        if (earlier_fraction >= fraction) {
            total(MEAN, j) += fraction * delta;
        } else {
            total(MEAN, j) = new_mean - earlier_fraction * delta;
        }
        const double scatter_between_means = earlier_weight * fraction * delta * delta;
        total(SCATTER, j) = total(SCATTER, j) + new_scatter + scatter_between_means;
        total(LOWER, j) = has_earlier_rows ? std::min(total(LOWER, j), new_lower) : new_lower;
        total(UPPER, j) = has_earlier_rows ? std::max(total(UPPER, j), new_upper) : new_upper;
    }
}

}  // namespace

void bind_keys(Module& module) {
    module.add_kernel<rank_columns<int32_t>, rank_columns<int64_t>>(
        "rank_columns", "indices, n_columns, columns, positions"
    );
    module.add_kernel<locate_in_union>(
        "locate_in_union", "left, right, left_positions, right_positions"
    );
    module.add_kernel<add_statistics>(
        "add_statistics",
        "positions, mean, scatter, lower, upper, weight, earlier_weight, has_earlier_rows, total"
    );
}

}  // namespace dml
