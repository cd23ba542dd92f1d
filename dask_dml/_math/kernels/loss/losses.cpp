// To add a loss, write a function like the ones below, give it a `LossKind`, and map its class to
// that in _math/loss/compiled.py.
//
// Use only basic arithmetic, which rounds identically on every CPU, and the functions in
// core/elementary.h. Math libraries give different results on different CPUs.
#include "loss/losses.h"

#include <cmath>

#include "core/buffer.h"
#include "core/checks.h"
#include "core/elementary.h"

// clang vectorizes a loop over this many arrays only on request. That also lets it reorder sums, so
// never put this before a loop that adds up its iterations.
#ifdef __clang__
#pragma clang diagnostic ignored "-Wpass-failed"  // Assertions prevent vectorizing.
#define VECTORIZE _Pragma("clang loop vectorize(enable)")
#else
#define VECTORIZE
#endif

namespace dml {
namespace {

// Raw predictions are clipped to this magnitude, so that their exponentials cannot overflow. This
// does not affect the solution, because the loss at such values is too large for a solver to
// accept.
constexpr Index MAX_RAW_PREDICTION = 700;

ALWAYS_INLINE double clip_raw(double raw_prediction) {
    return clip(raw_prediction, -MAX_RAW_PREDICTION, MAX_RAW_PREDICTION);
}

void squared(View<double, 2> raw_prediction, View<const double> target, TermArrays terms) {
    const auto [losses, gradients, hessians] = terms;
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double residual = raw_prediction(0, i) - target[i];
        losses[i] = 0.5 * (residual * residual);
        gradients(0, i) = residual;
        hessians(0, i) = 1.0;
    }
}

// Evaluate the loss log(1 + tail) + max(-margin, 0), with tail = exp(-|margin|).
//
// Writing the loss in terms of the margin avoids cancellation for samples that are classified
// correctly with high confidence.
void logistic(View<double, 2> raw_prediction, View<const double> target, TermArrays terms) {
    const auto [losses, gradients, hessians] = terms;
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        losses[i] = exp(-std::abs(raw_prediction(0, i)));  // Kept here until the next loop.
    }
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double sign = 1.0 - 2.0 * target[i];  // +1 for class 0, and -1 for class 1
        const double neg_margin = sign * raw_prediction(0, i);
        const double tail = losses[i];
        // Division is slow, so one reciprocal provides both 1 / (1 + tail) and 1 / (2 + tail). The
        // second is needed for log(1 + tail) = 2 artanh(tail / (2 + tail)).
        const double one_plus_tail = 1.0 + tail;
        const double two_plus_tail = 2.0 + tail;
        const double inverse = 1.0 / (one_plus_tail * two_plus_tail);
        const double p_likely = two_plus_tail * inverse;
        const double p_unlikely = tail * p_likely;
        gradients(0, i) = sign * (neg_margin >= 0.0 ? p_likely : p_unlikely);
        hessians(0, i) = p_likely * p_unlikely;
        losses[i] = twice_artanh(tail * (one_plus_tail * inverse)) + positive(neg_margin);
    }
}

// Evaluate the softmax loss, relative to the highest raw prediction of each sample.
//
// The inner loops run over the samples and have no branches, so that they are vectorized.
// `hessians` first holds the exponentials, and ends up with the class probabilities.
void multinomial(View<double, 2> raw_prediction, View<const double> target, TermArrays terms) {
    const auto [losses, gradients, hessians] = terms;
    const Index n_outputs = raw_prediction.shape(0);
    const Index n_rows = target.size();
    const auto scratch = zeros<double>(4, n_rows);
    const View<double> top = scratch[0];
    const View<double> top_class = scratch[1];
    for (Index i = 0; i < n_rows; i++) {
        top[i] = raw_prediction(0, i);
    }
    for (Index k = 1; k < n_outputs; k++) {
        const double label = k;
        VECTORIZE
        for (Index i = 0; i < n_rows; i++) {
            const double value = raw_prediction(k, i);
            const double old_top = top[i];
            const double old_class = top_class[i];
            top[i] = value > old_top ? value : old_top;
            top_class[i] = value > old_top ? label : old_class;
        }
    }
    // Confident, correct predictions would lose precision through cancellation. We prevent this in
    // two ways:
    // - `rest` sums all exponentials except the largest, which is 1, so the loss can use log1p.
    // - The true class's gradient is computed as minus the sum of the other probabilities, rather
    //   than as p - 1.
    const View<double> rest = scratch[2];
    const View<double> shifted_at_target = scratch[3];
    for (Index k = 0; k < n_outputs; k++) {
        const double label = k;
        VECTORIZE
        for (Index i = 0; i < n_rows; i++) {
            const double shifted = raw_prediction(k, i) - top[i];
            const double exponential = exp(shifted);
            const double old_shifted = shifted_at_target[i];
            hessians(k, i) = exponential;
            rest[i] += top_class[i] == label ? 0.0 : exponential;
            shifted_at_target[i] = target[i] == label ? shifted : old_shifted;
        }
    }

    const View<double> inverse_sum = rest;
    const View<double> p_other_classes = shifted_at_target;
    VECTORIZE
    for (Index i = 0; i < n_rows; i++) {
        losses[i] = log1p(rest[i]) - shifted_at_target[i];
        inverse_sum[i] = 1.0 / (1.0 + rest[i]);
        p_other_classes[i] = 0.0;
    }
    for (Index k = 0; k < n_outputs; k++) {
        const double label = k;
        VECTORIZE
        for (Index i = 0; i < n_rows; i++) {
            const double probability = hessians(k, i) * inverse_sum[i];
            const double gradient = target[i] == label ? 0.0 : probability;
            hessians(k, i) = probability;
            gradients(k, i) = gradient;
            p_other_classes[i] += gradient;
        }
    }
    for (Index i = 0; i < n_rows; i++) {
        const double label = target[i];
        require(0.0 <= label && label < n_outputs, "target must hold the numbers of classes");
        gradients(static_cast<Index>(label), i) = -p_other_classes[i];
    }
}

// Evaluate half the Poisson deviance with a log link, taking 0 log 0 as 0.
void poisson(View<double, 2> raw_prediction, View<const double> target, TermArrays terms) {
    const auto [losses, gradients, hessians] = terms;
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double y = target[i];
        const double log_y = log(y);
        losses[i] = y * (y > 0.0 ? log_y : 0.0) - y;  // Two short loops are faster than one.
    }
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double z = clip_raw(raw_prediction(0, i));
        const double y = target[i];
        const double mean = exp(z);
        losses[i] += mean - y * z;
        gradients(0, i) = mean - y;
        hessians(0, i) = mean;
    }
}

void gamma(View<double, 2> raw_prediction, View<const double> target, TermArrays terms) {
    const auto [losses, gradients, hessians] = terms;
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double z = clip_raw(raw_prediction(0, i));
        const double y = target[i];
        const double ratio = y * exp(-z);
        losses[i] = ratio - 1.0 + (z - log(y));
        gradients(0, i) = 1.0 - ratio;
        hessians(0, i) = ratio;
    }
}

// Evaluate half the Tweedie deviance, for the log of the predicted mean, z.
//
// One term rises with z and one falls. Subtracting their minimum gives an exact prediction the
// loss 0.
void tweedie(
    View<double, 2> raw_prediction,
    View<const double> target,
    View<const double> parameters,
    TermArrays terms
) {
    require_shape("parameters", parameters, {1});
    const auto [losses, gradients, hessians] = terms;
    const double power = parameters[0];
    const double two_minus_p = 2.0 - power;
    const double p_minus_one = power - 1.0;
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double y = target[i];
        const double minimum = exp(two_minus_p * log(y)) / (p_minus_one * two_minus_p);
        losses[i] = y > 0.0 ? minimum : 0.0;  // Kept here until the next loop.
    }
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double z = clip_raw(raw_prediction(0, i));
        const double y = target[i];
        const double rising = exp(two_minus_p * z);
        const double falling = y * exp(-p_minus_one * z);
        losses[i] = rising / two_minus_p + falling / p_minus_one - losses[i];
        gradients(0, i) = rising - falling;
        hessians(0, i) = two_minus_p * rising + p_minus_one * falling;
    }
}

// Evaluate the squared hinge loss one-vs-rest. A single output stands for class 1.
void squared_hinge(View<double, 2> raw_prediction, View<const double> target, TermArrays terms) {
    const auto [losses, gradients, hessians] = terms;
    const Index n_outputs = raw_prediction.shape(0);
    losses.slice(0, target.size()).fill(0.0);
    for (Index k = 0; k < n_outputs; k++) {
        const double positive_class = n_outputs == 1 ? 1 : k;
        VECTORIZE
        for (Index i = 0; i < target.size(); i++) {
            const double sign = target[i] == positive_class ? 1.0 : -1.0;
            const double slack = positive(1.0 - sign * raw_prediction(k, i));
            losses[i] += slack * slack;
            gradients(k, i) = -2.0 * sign * slack;
            hessians(k, i) = slack > 0.0 ? 2.0 : 0.0;
        }
    }
}

void squared_epsilon_insensitive(
    View<double, 2> raw_prediction,
    View<const double> target,
    View<const double> parameters,
    TermArrays terms
) {
    require_shape("parameters", parameters, {1});
    const auto [losses, gradients, hessians] = terms;
    const double epsilon = parameters[0];
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double error = raw_prediction(0, i) - target[i];
        const double excess = positive(std::abs(error) - epsilon);
        losses[i] = excess * excess;
        gradients(0, i) = error < 0.0 ? -2.0 * excess : 2.0 * excess;
        hessians(0, i) = excess > 0.0 ? 2.0 : 0.0;
    }
}

// Evaluate `HuberLoss`, whose slope is the scaled error, clipped to [lower, upper].
void huber(
    View<double, 2> raw_prediction,
    View<const double> target,
    View<const double> parameters,
    TermArrays terms
) {
    require_shape("parameters", parameters, {3});
    const auto [losses, gradients, hessians] = terms;
    const double lower = parameters[0];
    const double upper = parameters[1];
    const double width = parameters[2];
    const double inverse_width = 1.0 / width;
    VECTORIZE
    for (Index i = 0; i < target.size(); i++) {
        const double error = (raw_prediction(0, i) - target[i]) / width;
        const double slope = clip(error, lower, upper);
        const bool is_quadratic = slope == error;
        losses[i] = width * (slope * error - 0.5 * (slope * slope));
        gradients(0, i) = slope;
        hessians(0, i) = is_quadratic ? inverse_width : 0.0;
        raw_prediction(0, i) = -error;  // This becomes `LossTerms.width_column`.
    }
}

}  // namespace

void evaluate_loss(
    const CompiledLoss& loss,
    View<double, 2> raw_prediction,
    View<const double> target,
    TermArrays terms
) {
    const Index n_outputs = raw_prediction.shape(0);
    const Index row_length = raw_prediction.shape(1);
    const bool allows_outputs = loss.kind == MULTINOMIAL_LOSS || loss.kind == SQUARED_HINGE_LOSS;
    require(
        n_outputs == 1 || (allows_outputs && n_outputs > 1),
        "raw_prediction must have a row for each output of the loss"
    );
    require(target.size() <= row_length, "raw_prediction must have a column for each target");
    require_shape("terms.losses", terms.losses, {row_length});
    require_shape("terms.gradients", terms.gradients, raw_prediction.shape());
    require_shape("terms.hessians", terms.hessians, raw_prediction.shape());

    switch (loss.kind) {
        case SQUARED_LOSS:
            return squared(raw_prediction, target, terms);
        case LOGISTIC_LOSS:
            return logistic(raw_prediction, target, terms);
        case MULTINOMIAL_LOSS:
            return multinomial(raw_prediction, target, terms);
        case POISSON_LOSS:
            return poisson(raw_prediction, target, terms);
        case GAMMA_LOSS:
            return gamma(raw_prediction, target, terms);
        case TWEEDIE_LOSS:
            return tweedie(raw_prediction, target, loss.parameters, terms);
        case SQUARED_HINGE_LOSS:
            return squared_hinge(raw_prediction, target, terms);
        case SQUARED_EPSILON_INSENSITIVE_LOSS:
            return squared_epsilon_insensitive(raw_prediction, target, loss.parameters, terms);
        case HUBER_LOSS:
            return huber(raw_prediction, target, loss.parameters, terms);
    }
    refuse("loss.kind must be one of the kinds of losses");
}

void bind_losses(Module& module) {
    module.add_constant("MAX_RAW_PREDICTION", MAX_RAW_PREDICTION);
    module.add_constant("SQUARED_LOSS", SQUARED_LOSS);
    module.add_constant("LOGISTIC_LOSS", LOGISTIC_LOSS);
    module.add_constant("MULTINOMIAL_LOSS", MULTINOMIAL_LOSS);
    module.add_constant("POISSON_LOSS", POISSON_LOSS);
    module.add_constant("GAMMA_LOSS", GAMMA_LOSS);
    module.add_constant("TWEEDIE_LOSS", TWEEDIE_LOSS);
    module.add_constant("SQUARED_HINGE_LOSS", SQUARED_HINGE_LOSS);
    module.add_constant("SQUARED_EPSILON_INSENSITIVE_LOSS", SQUARED_EPSILON_INSENSITIVE_LOSS);
    module.add_constant("HUBER_LOSS", HUBER_LOSS);
    module.add_kernel<evaluate_loss>("evaluate_loss", "loss, raw_prediction, target, terms");
}

}  // namespace dml
