// Moments, minima and maxima of the columns of a dense block.
//
// Rows are summed in order within small batches, and the batch totals are then added in order.
#include "matrix/moments.h"

#include <algorithm>

#include "core/binding.h"
#include "core/checks.h"
#include "core/simd.h"

namespace dml {
namespace {

// The statistics of eight columns.
struct MomentVectors {
    Vector sum;
    Vector sum_squares;
    Vector lower;
    Vector upper;

    ALWAYS_INLINE void add(Vector x, double weight) {
        sum += splat(weight) * x;
        sum_squares += splat(weight) * (x * x);
        lower = minimum(x, lower);
        upper = maximum(x, upper);
    }
};

// Update the column statistics in `sums` with the rows of X, eight columns at a time.
//
// `sums` has a row for each `Moment`, padded to whole vectors. An empty `weight` means all ones.
template <class Float>
void add_columns(
    View<const Float, 2> X, View<const double> weight, Index batch_rows, View<double, 2> sums
) {
    const Index n_rows = X.shape(0);
    const Index n_columns = X.shape(1);
    require_length_or_empty("weight", weight, n_rows);
    require_shape("sums", sums, {N_MOMENTS, pad_length(n_columns)});
    require(batch_rows > 0, "batch_rows must be positive");

    const bool is_weighted = !weight.empty();
    constexpr Index values_per_line = LINE_BYTES / sizeof(Float);
    for (Index start = 0; start < n_rows; start += batch_rows) {
        const Index stop = std::min(start + batch_rows, n_rows);
        const Index next_stop = stop + (stop - start);
        for (Index at = stop * n_columns; at < next_stop * n_columns; at += values_per_line) {
            prefetch(X, at);
        }
        for (Index j = 0; j < n_columns; j += LANES) {
            MomentVectors batch{
                splat(0.0), splat(0.0), load(sums[MINIMUM], j), load(sums[MAXIMUM], j)
            };
            // Each load reads eight values. Any values past the last column belong to the next row,
            // and their results are ignored. Near the end of X, such a load would be out of bounds,
            // so the last rows are read one value at a time.
            Index i = start;
            for (; i < stop && i * n_columns + j + LANES <= X.size(); i++) {
                batch.add(load(X, i * n_columns + j), is_weighted ? weight[i] : 1.0);
            }
            for (; i < stop; i++) {
                const auto read = [&](int k) { return j + k < n_columns ? X(i, j + k) : 0.0; };
                batch.add(from_lanes(read), is_weighted ? weight[i] : 1.0);
            }
            add_to(sums[SUM], j, batch.sum);
            add_to(sums[SUM_SQUARES], j, batch.sum_squares);
            store(sums[MINIMUM], j, batch.lower);
            store(sums[MAXIMUM], j, batch.upper);
        }
    }
}

// Write each row's sum of squared distances from each class's `means`, times its `precisions`.
template <class Float>
void sum_standardized_squares(
    View<const Float, 2> X,
    View<const double, 2> means,
    View<const double, 2> precisions,
    View<double, 2> sums
) {
    const Index n_columns = X.shape(1);
    const Index n_whole = n_columns / LANES * LANES;
    require_shape("means", means, {sums.shape(1), n_columns});
    require_shape("precisions", precisions, means.shape());
    require_shape("sums", sums, {X.shape(0), means.shape(0)});
    for (Index i = 0; i < X.shape(0); i++) {
        for (Index k = 0; k < means.shape(0); k++) {
            Vector squares = splat(0.0);
            for (Index j = 0; j < n_whole; j += LANES) {
                const Vector difference = load(X[i], j) - load(means[k], j);
                squares += difference * difference * load(precisions[k], j);
            }
            double sum = total(squares);
            for (Index j = n_whole; j < n_columns; j++) {
                const double difference = X(i, j) - means(k, j);
                sum += difference * difference * precisions(k, j);
            }
            sums(i, k) = sum;
        }
    }
}

}  // namespace

void bind_moments(Module& module) {
    module.add_kernel<sum_standardized_squares<double>, sum_standardized_squares<float>>(
        "sum_standardized_squares", "X, means, precisions, sums"
    );
    module.add_constant("LANES", LANES);
    module.add_constant("SUM", SUM);
    module.add_constant("SUM_SQUARES", SUM_SQUARES);
    module.add_constant("MINIMUM", MINIMUM);
    module.add_constant("MAXIMUM", MAXIMUM);
    module.add_kernel<add_columns<double>, add_columns<float>>(
        "add_columns", "X, weight, batch_rows, sums"
    );
}

}  // namespace dml
