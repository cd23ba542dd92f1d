// Scores and gradients of dense rows that are read in place, because a copy would cost too much.
//
// That is so for rows with many columns, if only one gradient is needed, and for data that is split
// by columns, whose scores and gradients each take one pass. A sub-block's gradient is summed in
// row order.
#include <algorithm>

#include "core/checks.h"
#include "linear/subblocks.h"

namespace dml {
namespace {

constexpr Index GROUP_ROWS = 4;  // This many rows are processed at once.

// The centered rows of one sub-block.
template <class Float>
struct Subblock {
    View<const Float, 2> X;
    View<const double> center;
    // A centered copy of the columns that do not fill a vector, with their padding, shape (n, 8).
    View<const double, 2> tails;

    ALWAYS_INLINE Index tail_start() const { return X.shape(1) / LANES * LANES; }

    // Return the index of row `i`, or of the last row if there are not so many.
    ALWAYS_INLINE Index clip_row(Index i) const { return std::min(i, X.shape(0) - 1); }

    ALWAYS_INLINE std::array<View<const Float>, GROUP_ROWS> get_group(Index i) const {
        return {X[i], X[clip_row(i + 1)], X[clip_row(i + 2)], X[clip_row(i + 3)]};
    }
};

// Splits X into sub-blocks, which share one buffer for their tails.
template <class Float>
class SubblockReader {
  public:
    SubblockReader(
        View<const Float, 2> X, View<const double> center, bool has_intercept, Index max_rows
    )
        : X_(X),
          center_(center),
          has_intercept_(has_intercept),
          tails_(empty<double>(max_rows, LANES)) {
        require_shape("center", center, {pad_length(X.shape(1))});
        require(max_rows > 0, "max_rows must be positive");
        for (Index i = 0; i < max_rows; i++) {
            store(tails_[i], 0, make_padding(X.shape(1), has_intercept));
        }
    }

    // Return the sub-block that begins at the row `start`.
    Subblock<Float> read(Index start) {
        const View<const Float, 2> rest = X_.slice(start, X_.shape(0));
        const Index n_rows = std::min(tails_.shape(0), rest.shape(0));
        const View<double, 2> tails = tails_.slice(0, n_rows);
        const Subblock<Float> rows{rest.slice(0, n_rows), center_, tails};
        const Index n_columns = rest.shape(1);
        const Index tail_start = rows.tail_start();
        if (tail_start == n_columns) {
            return rows;
        }
        const Vector shift = load(center_, tail_start);
        const Vector padding = make_padding(n_columns, has_intercept_);
        Index i = 0;
        for (; i < n_rows && can_load_vectors(rest, i + 1); i++) {
            const Vector centered = load(rest, i * n_columns + tail_start) - shift;
            store(tails, i * LANES, blend(centered, padding, n_columns - tail_start));
        }
        for (; i < n_rows; i++) {
            for (Index j = tail_start; j < n_columns; j++) {
                tails(i, j - tail_start) = rest(i, j) - center_[j];
            }
        }
        return rows;
    }

  private:
    const View<const Float, 2> X_;
    const View<const double> center_;
    const bool has_intercept_;
    const Buffer<double, 2> tails_;
};

// Write the scores of the rows, shape (K, n). Up to three meaningless scores follow those.
template <class Float>
void score_rows(Subblock<Float> rows, View<const double, 2> theta, View<double, 2> scores) {
    const Index tail_start = rows.tail_start();
    for (Index i = 0; i < rows.X.shape(0); i += GROUP_ROWS) {
        const auto group = rows.get_group(i);
        for (Index k = 0; k < theta.shape(0); k++) {
            auto sums = zero_vectors<GROUP_ROWS>();
            for (Index j = 0; j < tail_start; j += LANES) {
                const Vector coef = load(theta[k], j);
                const Vector shift = load(rows.center, j);
                for (Index r = 0; r < GROUP_ROWS; r++) {
                    sums[r] += (load(group[r], j) - shift) * coef;
                }
            }
            if (theta.shape(1) > tail_start) {
                const Vector coef = load(theta[k], tail_start);
                for (Index r = 0; r < GROUP_ROWS; r++) {
                    sums[r] += load(rows.tails, rows.clip_row(i + r) * LANES) * coef;
                }
            }
            for (Index r = 0; r < GROUP_ROWS; r++) {
                scores(k, i + r) = total(sums[r]);
            }
        }
    }
}

// Add `residuals @ rows` to `gradient`. The residuals are padded with zeros to whole groups.
//
// `subtotals` is a buffer with the shape of `gradient`.
template <class Float>
void add_gradient(
    Subblock<Float> rows,
    View<const double, 2> residuals,
    View<double, 2> subtotals,
    View<double, 2> gradient
) {
    const Index n_rows = rows.X.shape(0);
    const Index tail_start = rows.tail_start();
    subtotals.fill(0.0);
    for (Index i = 0; i < n_rows; i += GROUP_ROWS) {
        const auto group = rows.get_group(i);
        for (Index k = 0; k < gradient.shape(0); k++) {
            std::array<Vector, GROUP_ROWS> factors;
            for (Index r = 0; r < GROUP_ROWS; r++) {
                factors[r] = splat(residuals(k, i + r));
            }
            for (Index j = 0; j < tail_start; j += LANES) {
                const Vector shift = load(rows.center, j);
                Vector subtotal = load(subtotals[k], j);
                for (Index r = 0; r < GROUP_ROWS; r++) {
                    subtotal += factors[r] * (load(group[r], j) - shift);
                }
                store(subtotals[k], j, subtotal);
            }
        }
    }
    for (Index k = 0; k < gradient.shape(0); k++) {
        for (Index j = 0; j < tail_start; j += LANES) {
            add_to(gradient[k], j, load(subtotals[k], j));
        }
        if (gradient.shape(1) > tail_start) {
            Vector subtotal = splat(0.0);
            for (Index i = 0; i < n_rows; i++) {
                subtotal += splat(residuals(k, i)) * load(rows.tails, i * LANES);
            }
            add_to(gradient[k], tail_start, subtotal);
        }
    }
}

// Like `add_dense_sums`, for a loss without a width, and without Gram matrices.
template <class Float>
double add_wide_sums(
    View<const Float, 2> X,
    Targets targets,
    LinearModel model,
    Index max_rows,
    double loss_sum,
    View<double, 2> gradient
) {
    targets.require_rows(X.shape(0));
    model.require_columns(X.shape(1));
    require_shape("gradient", gradient, model.theta.shape());
    require(!model.loss.has_width, "the loss must not have a width");

    SubblockLoss loss(model, max_rows);
    SubblockReader<Float> reader(X, model.center, model.has_intercept, max_rows);
    const Buffer<double, 2> subtotals(gradient.shape());
    for (Index start = 0; start < X.shape(0); start += max_rows) {
        const Subblock<Float> rows = reader.read(start);
        score_rows(rows, model.theta, loss.scores);
        loss_sum += loss.evaluate(targets.slice(start, start + rows.X.shape(0)));
        add_gradient(rows, loss.residuals, subtotals, gradient);
    }
    return loss_sum;
}

// Write `(X - center) @ theta.T` to `scores`. `center` and `theta` are padded to whole vectors.
template <class Float>
void write_dense_scores(
    View<const Float, 2> X,
    View<const double> center,
    View<const double, 2> theta,
    Index max_rows,
    View<double, 2> scores
) {
    const Index n_outputs = theta.shape(0);
    require_shape("theta", theta, {n_outputs, center.size()});
    require_shape("scores", scores, {X.shape(0), n_outputs});

    SubblockReader<Float> reader(X, center, /*has_intercept=*/false, max_rows);
    const auto by_output = empty<double>(n_outputs, pad_length(max_rows));
    for (Index start = 0; start < X.shape(0); start += max_rows) {
        const Subblock<Float> rows = reader.read(start);
        score_rows(rows, theta, by_output);
        for (Index k = 0; k < n_outputs; k++) {
            for (Index i = 0; i < rows.X.shape(0); i++) {
                scores(start + i, k) = by_output(k, i);
            }
        }
    }
}

// Add `residual.T @ (X - center)` to `gradient`, which like `center` is padded to whole vectors.
template <class Float>
void add_dense_gradient(
    View<const Float, 2> X,
    View<const double> center,
    View<const double, 2> residual,
    Index max_rows,
    View<double, 2> gradient
) {
    const Index n_outputs = residual.shape(1);
    require_shape("residual", residual, {X.shape(0), n_outputs});
    require_shape("gradient", gradient, {n_outputs, center.size()});

    SubblockReader<Float> reader(X, center, /*has_intercept=*/false, max_rows);
    const auto by_output = empty<double>(n_outputs, pad_length(max_rows));
    const Buffer<double, 2> subtotals(gradient.shape());
    for (Index start = 0; start < X.shape(0); start += max_rows) {
        const Subblock<Float> rows = reader.read(start);
        const Index n_rows = rows.X.shape(0);
        for (Index k = 0; k < n_outputs; k++) {
            const View<double> residuals = by_output[k];
            for (Index i = 0; i < n_rows; i++) {
                residuals[i] = residual(start + i, k);
            }
            residuals.slice(n_rows, pad_length(n_rows)).fill(0.0);
        }
        add_gradient(rows, by_output, subtotals, gradient);
    }
}

}  // namespace

void bind_wide_sums(Module& module) {
    module.add_kernel<add_wide_sums<double>, add_wide_sums<float>>(
        "add_wide_sums", "X, targets, model, max_rows, loss_sum, gradient"
    );
    module.add_kernel<write_dense_scores<double>, write_dense_scores<float>>(
        "write_dense_scores", "X, center, theta, max_rows, scores"
    );
    module.add_kernel<add_dense_gradient<double>, add_dense_gradient<float>>(
        "add_dense_gradient", "X, center, residual, max_rows, gradient"
    );
}

}  // namespace dml
