// Losses that evaluate the loss, gradient and hessian of many samples at once.
#pragma once

#include "core/binding.h"
#include "core/view.h"

namespace dml {

enum LossKind : Index {
    SQUARED_LOSS,
    LOGISTIC_LOSS,
    MULTINOMIAL_LOSS,
    POISSON_LOSS,
    GAMMA_LOSS,
    TWEEDIE_LOSS,
    SQUARED_HINGE_LOSS,
    SQUARED_EPSILON_INSENSITIVE_LOSS,
    HUBER_LOSS,
};

struct CompiledLoss {
    LossKind kind;
    View<const double> parameters;  // the fields of the loss, such as the power of Tweedie's
    // Whether a sample's hessian is diag(u) - u u^T, as for the multinomial loss, or diagonal.
    bool is_coupled;
    // Whether the loss has a width (scale) parameter. If so, `evaluate_loss` overwrites each raw
    // prediction z with (y - z) / width.
    bool has_width;

    FIELDS(kind, parameters, is_coupled, has_width)
};

// The results for n samples and K outputs.
struct TermArrays {
    View<double> losses;        // shape (n,)
    View<double, 2> gradients;  // first derivatives, shape (K, n)
    // Second derivatives, shape (K, n). For the multinomial loss, this holds the class
    // probabilities u instead.
    View<double, 2> hessians;

    FIELDS(losses, gradients, hessians)
};

// Fill `terms`, for raw predictions of shape (K, n) and a target of shape (n,).
//
// The rows of `raw_prediction` and of the terms may be longer than n; the rest is not touched.
void evaluate_loss(
    const CompiledLoss& loss,
    View<double, 2> raw_prediction,
    View<const double> target,
    TermArrays terms
);

}  // namespace dml
