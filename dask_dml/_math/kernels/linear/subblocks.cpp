#include "linear/subblocks.h"

#include "core/checks.h"

namespace dml {
namespace {

template <class T>
View<T> slice_unless_empty(View<T> vector, Index start, Index stop) {
    return vector.empty() ? vector : vector.slice(start, stop);
}

}  // namespace

void LinearModel::require_columns(Index n_columns) const {
    const Index n_terms = n_columns + has_intercept + loss.has_width;
    require(theta.shape(0) > 0, "theta must have a row for each output");
    require_shape("theta", theta, {theta.shape(0), pad_length(n_terms)});
    require_shape("center", center, {pad_length(n_columns)});
}

void Targets::require_rows(Index n_rows) const {
    require_shape("numbers", numbers, {classes.empty() ? n_rows : 0});
    require_length_or_empty("classes", classes, n_rows);
    require_length_or_empty("weight", weight, n_rows);
}

Targets Targets::slice(Index start, Index stop) const {
    return {
        slice_unless_empty(classes, start, stop),
        slice_unless_empty(numbers, start, stop),
        slice_unless_empty(weight, start, stop),
    };
}

SubblockLoss::SubblockLoss(const LinearModel& model, Index max_rows)
    : scores(zeros<double>(model.theta.shape(0), max_rows)),
      residuals(zeros<double>(model.theta.shape(0), max_rows)),
      curvatures(zeros<double>(model.theta.shape(0), max_rows)),
      loss_(model.loss),
      target_(empty<double>(max_rows)),
      losses_(empty<double>(max_rows)) {
    require(max_rows > 0 && max_rows % LANES == 0, "max_rows must be a positive multiple of eight");
}

double SubblockLoss::evaluate(Targets targets) {
    const auto [classes, numbers, weight] = targets;
    // Converting the classes here avoids a copy of all of them in each call.
    const View<double> converted = target_.slice(0, classes.size());
    for (Index i = 0; i < classes.size(); i++) {
        converted[i] = classes[i];
    }
    const View<const double> target = classes.empty() ? numbers : View<const double>(converted);
    evaluate_loss(loss_, scores, target, {losses_, residuals, curvatures});

    const Index n_rows = target.size();
    const auto weigh_and_pad = [&](View<double> values) {
        weigh(values, targets.weight);
        values.slice(n_rows, pad_length(n_rows)).fill(0.0);
    };
    for (Index k = 0; k < residuals.shape(0); k++) {
        weigh_and_pad(residuals[k]);
    }
    weigh_and_pad(losses_);
    Vector subtotal = splat(0.0);
    for (Index i = 0; i < n_rows; i += LANES) {
        subtotal += load(losses_, i);
    }
    return total(subtotal);
}

void weigh(View<double> values, View<const double> weight) {
    for (Index i = 0; i < weight.size(); i++) {
        const double weighted = values[i] * weight[i];
        // A row with zero weight must add nothing, even if its loss has overflowed.
        values[i] = weight[i] > 0.0 ? weighted : 0.0;
    }
}

}  // namespace dml
