// The losses and learning rates of stochastic gradient descent.
#pragma once

#include <algorithm>
#include <cmath>

#include "core/binding.h"
#include "core/elementary.h"

namespace dml {

enum class StepLoss : Index { LOG, HINGE, SQUARED_HINGE, HUBER, INSENSITIVE, SQUARED_INSENSITIVE };

enum class RateSchedule : Index { CONSTANT, OPTIMAL, INVERSE, PASSIVE, PASSIVE_SQUARED };

struct RowLoss {
    double value;
    double slope;  // the derivative with respect to the raw prediction
};

// Python's `StepRule` documents the fields.
struct StepRule {
    StepLoss loss;
    double width;
    bool is_classifier;
    double alpha;
    double fourth_root_of_alpha;
    double strength;
    double absolute;
    RateSchedule schedule;
    double eta;
    double safe_eta;
    double curvature;
    double power;
    double momentum;
    bool has_intercept;
    double average_from;
    Index batch_size;
    double eta_factor;
    double max_eta;
    double max_intercept_eta;

    FIELDS(
        loss,
        width,
        is_classifier,
        alpha,
        fourth_root_of_alpha,
        strength,
        absolute,
        schedule,
        eta,
        safe_eta,
        curvature,
        power,
        momentum,
        has_intercept,
        average_from,
        batch_size,
        eta_factor,
        max_eta,
        max_intercept_eta
    )

    // Return the learning rate of sequential SGD at the global step count `clock`.
    ALWAYS_INLINE double schedule_rate(double clock) const {
        if (schedule == RateSchedule::OPTIMAL) {
            // This is 1 / (alpha * (t0 + t - 1)). In scikit-learn, t0 is always alpha**-0.75.
            const double offset = std::max(fourth_root_of_alpha, 1.0 / max_eta);
            return 1.0 / (offset + alpha * (clock - 1.0));
        }
        if (schedule == RateSchedule::INVERSE) {
            return eta * exp(-power * log(clock));
        }
        return eta;
    }

    // Return the learning rate of a block's step that stands for `pace` global steps.
    //
    // Blocks that run in parallel need larger steps to make as much progress as they would one
    // after another, and averaging over them cancels the extra noise. The raise fades near
    // `safe_eta`, since clipping it there would give many scheduled rates the same steps.
    ALWAYS_INLINE double raise_rate(double scheduled_eta, double clock, double pace) const {
        const double own_eta = eta_factor * scheduled_eta;
        const double sequential_eta = pace * scheduled_eta;
        if (own_eta >= std::min(sequential_eta, safe_eta)) {
            return own_eta;
        }
        const double raised_eta = sequential_eta / (1.0 + (sequential_eta - own_eta) / safe_eta);
        // After its own t = clock / pace steps, a block needs no more than 1 / (curvature * t).
        return std::max(own_eta, std::min(raised_eta, pace / (curvature * clock)));
    }

    // Return a row's loss at the raw prediction `score`. For classifiers, y is -1 or 1.
    ALWAYS_INLINE RowLoss evaluate(double score, double y) const {
        if (loss == StepLoss::LOG) {
            const double margin = y * score;
            const double tail = exp(-std::abs(margin));
            // One division gives both 1 / (1 + tail) and 1 / (2 + tail), as in loss/losses.cpp.
            const double one_plus_tail = 1.0 + tail;
            const double two_plus_tail = 2.0 + tail;
            const double inverse = 1.0 / (one_plus_tail * two_plus_tail);
            const double log1p_tail = twice_artanh(tail * (one_plus_tail * inverse));
            const double larger_probability = two_plus_tail * inverse;
            if (margin >= 0.0) {
                return {log1p_tail, -y * (tail * larger_probability)};
            }
            return {log1p_tail - margin, -y * larger_probability};
        }
        if (loss == StepLoss::HINGE) {
            const double shortfall = width - y * score;
            return shortfall >= 0.0 ? RowLoss{shortfall, -y} : RowLoss{0.0, 0.0};
        }
        if (loss == StepLoss::SQUARED_HINGE) {
            // A finite `width` gives the modified Huber loss, which is linear beyond it.
            const double shortfall = positive(1.0 - y * score);
            if (shortfall > width) {
                return {width * (2.0 * shortfall - width), -2.0 * y * width};
            }
            return {shortfall * shortfall, -2.0 * y * shortfall};
        }
        const double residual = score - y;
        const double size = std::abs(residual);
        const double sign = residual > 0.0 ? 1.0 : -1.0;
        if (loss == StepLoss::HUBER) {
            if (size > width) {
                return {width * (size - 0.5 * width), sign * width};
            }
            return {0.5 * (residual * residual), residual};
        }
        const double excess = positive(size - width);
        if (loss == StepLoss::INSENSITIVE) {
            return {excess, excess > 0.0 ? sign : 0.0};
        }
        return {excess * excess, 2.0 * sign * excess};
    }

    ALWAYS_INLINE bool is_passive() const {
        return schedule == RateSchedule::PASSIVE || schedule == RateSchedule::PASSIVE_SQUARED;
    }

    // Return the multiple of a row to add, by the rules PA-I and PA-II of Crammer et al. 2006.
    ALWAYS_INLINE double move_passively(RowLoss row_loss, double squared_norm, double rate) const {
        double size = 0.0;
        if (schedule == RateSchedule::PASSIVE_SQUARED) {
            size = row_loss.value / (squared_norm + 0.5 / rate);
        } else if (squared_norm > 0.0) {
            size = std::min(rate, row_loss.value / squared_norm);
        }
        return row_loss.slope < 0.0 ? size : -size;
    }
};

}  // namespace dml
