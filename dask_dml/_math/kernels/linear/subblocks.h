// What the sums of a linear model over dense rows have in common.
//
// A *score* is a raw prediction, and a *term* is one coefficient of one output. The rows are
// processed in cache-sized *sub-blocks*, whose results are added in order. Within a sub-block:
//
// - A row's score is the total of eight partial sums, each over every eighth column.
// - The loss is the total of eight partial sums, each over every eighth row.
#pragma once

#include "core/binding.h"
#include "core/buffer.h"
#include "core/simd.h"
#include "loss/losses.h"

namespace dml {

// A model of K outputs. Its arrays are padded with zeros to whole vectors.
struct LinearModel {
    CompiledLoss loss;
    // For each output, the coefficients of the centered features, then any intercept, and then a 0
    // if the loss has a width.
    View<const double, 2> theta;
    View<const double> center;
    bool has_intercept;

    FIELDS(loss, theta, center, has_intercept)

    void require_columns(Index n_columns) const;
};

struct Targets {
    // The targets are either class indices or numbers, and the other array is empty.
    View<const int32_t> classes;
    View<const double> numbers;
    View<const double> weight;  // empty if the rows are not weighted

    FIELDS(classes, numbers, weight)

    void require_rows(Index n_rows) const;
    Targets slice(Index start, Index stop) const;
};

// Evaluates a loss on one sub-block after another.
class SubblockLoss {
  public:
    SubblockLoss(const LinearModel& model, Index max_rows);

    // Compute the derivatives at `scores`, and return the weighted sum of the losses.
    double evaluate(Targets targets);

    // These have the shape (K, max_rows).
    const Buffer<double, 2> scores;
    // The weighted first derivatives, padded with zeros to a multiple of eight rows.
    const Buffer<double, 2> residuals;
    const Buffer<double, 2> curvatures;  // `TermArrays::hessians`, without the weights

  private:
    const CompiledLoss loss_;
    const Buffer<double> target_;
    const Buffer<double> losses_;
};

// Multiply the leading `values` by `weight`, which may be empty.
void weigh(View<double> values, View<const double> weight);

// Return the values that follow the features in their last vector: a 1 for any intercept, and
// zeros.
ALWAYS_INLINE Vector make_padding(Index n_columns, bool has_intercept) {
    return from_lanes([&](int k) { return has_intercept && k == n_columns % LANES ? 1.0 : 0.0; });
}

// Return whether a vector can be loaded at any column of the rows before `stop`. Such a load may
// pass the last column, and read into the next rows.
template <class Float>
ALWAYS_INLINE bool can_load_vectors(View<const Float, 2> X, Index stop) {
    return stop * X.shape(1) + LANES <= X.size();
}

}  // namespace dml
