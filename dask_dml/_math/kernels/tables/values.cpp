// The statistics of columns with missing values; see `value_statistics` in statistics.py.
#include <algorithm>
#include <cmath>

#include "core/binding.h"
#include "core/checks.h"
#include "core/elementary.h"
#include "core/simd.h"

namespace dml {
namespace {

// Sums are made for tiles of this many values first, which keeps their rounding errors small.
constexpr Index TILE_VALUES = 1024;

// The rows of the result, in the order of the fields of `ColumnStatistics`.
enum Statistic : Index { N_FINITE, MEAN, SCATTER, LOWEST, HIGHEST, N_MISSING, N_STATISTICS };

// Call `visit` with each vector of `values`. The last one is padded with infinity.
template <class Visit>
ALWAYS_INLINE void for_each_vector(View<const double> values, Visit visit) {
    const Index n_whole = values.size() / LANES * LANES;
    for (Index i = 0; i < n_whole; i += LANES) {
        visit(load(values, i));
    }
    visit(from_lanes([&](int k) { return n_whole + k < values.size() ? values[n_whole + k] : INF; })
    );
}

// Take `chosen` in the lanes in which `values` is finite, and `other` in the rest.
ALWAYS_INLINE Vector where_finite(Vector values, Vector chosen, double other) {
    const Vector others = splat(other);
    return from_registers([&](int r) {
        const Register x = values.registers[r];
        return x - x == 0.0 ? chosen.registers[r] : others.registers[r];
    });
}

// Add up a function of the finite values.
template <class Term>
double sum_finite(View<const double> values, Term compute_term) {
    double sum = 0.0;
    for (Index start = 0; start < values.size(); start += TILE_VALUES) {
        Vector sums = splat(0.0);
        const Index stop = std::min(start + TILE_VALUES, values.size());
        for_each_vector(values.slice(start, stop), [&](Vector x) {
            sums += where_finite(x, compute_term(x), 0.0);
        });
        sum += total(sums);
    }
    return sum;
}

void describe_column(View<const double> values, Index column, View<double, 2> out) {
    Vector counts = splat(0.0);
    Vector lowest = splat(INF);
    Vector highest = splat(-INF);
    for_each_vector(values, [&](Vector x) {
        counts += where_finite(x, splat(1.0), 0.0);
        lowest = minimum(where_finite(x, x, INF), lowest);
        highest = maximum(where_finite(x, x, -INF), highest);
    });
    double low = INF;
    double high = -INF;
    for (int k = 0; k < LANES; k++) {
        low = std::min(low, lowest[k]);
        high = std::max(high, highest[k]);
    }
    const double n_finite = total(counts);
    Index n_missing = 0;
    if (n_finite < values.size()) {
        for (Index i = 0; i < values.size(); i++) {
            n_missing += std::isnan(values[i]);
        }
    }

    const double divisor = std::max(n_finite, 1.0);
    // Sums from the nearest end keep their digits far from zero, and give a constant its value.
    const double origin = n_finite > 0.0 ? clip(0.0, low, high) : 0.0;
    const auto shift = [=](Vector x) { return x - splat(origin); };
    double mean = origin + sum_finite(values, shift) / divisor;
    if (!std::isfinite(mean)) {  // The sum has overflowed.
        mean = origin + sum_finite(values, [=](Vector x) { return shift(x) / splat(divisor); });
    }
    const auto square = [=](Vector x) { return (x - splat(mean)) * (x - splat(mean)); };
    out(N_FINITE, column) = n_finite;
    out(MEAN, column) = mean;
    out(SCATTER, column) = sum_finite(values, square);
    out(LOWEST, column) = low;
    out(HIGHEST, column) = high;
    out(N_MISSING, column) = n_missing;
}

// Write the statistics of each row of `columns` to a column of `out`.
void describe_values(View<const double, 2> columns, View<double, 2> out) {
    require_shape("out", out, {N_STATISTICS, columns.shape(0)});
    for (Index column = 0; column < columns.shape(0); column++) {
        describe_column(columns[column], column, out);
    }
}

}  // namespace

void bind_values(Module& module) {
    module.add_kernel<describe_values>("describe_values", "columns, out");
}

}  // namespace dml
