// The inner loop of stochastic gradient descent over the rows of a block.
//
// The coefficients are stored as `scale * theta`, so the L2 penalty costs one multiplication per
// step. A step on sparse rows touches only the columns with stored values, and the other columns
// are updated lazily. A column's L1 penalty is applied when a row next touches it. For averaged
// SGD, each coefficient's sum over all steps is reconstructed later from the changes made to that
// coefficient.
//
// See Tsuruoka, Tsujii & Ananiadou 2009 for the cumulative L1 penalty.
#include "core/buffer.h"
#include "linear/step_rows.h"
#include "linear/step_rule.h"

namespace dml {
namespace {

// Derivatives of the loss are clipped to this magnitude, as in scikit-learn.
constexpr double MAX_DERIVATIVE = 1e12;
// Once `scale` falls below this, it is multiplied into `theta` and reset to 1, as in scikit-learn.
// Otherwise `theta` could overflow.
constexpr double MIN_SCALE = 1e-9;

// The rows that SGD visits.
struct Visits {
    View<const int64_t> order;  // indices of the rows
    View<const double> target;  // `target[at]` is the target of the row `order[at]`
    View<const double> weight;  // of all rows of the block; empty if they are not weighted

    FIELDS(order, target, weight)
};

// What the steps add up.
struct StepTotals {
    View<double> losses;  // of each output
    View<double> weighted_losses;
    View<double> rates;  // the sum of the scheduled learning rates, and that of the raised ones

    FIELDS(losses, weighted_losses, rates)
};

// K linear models, with the work that the steps have deferred.
//
// The arrays have the shape (K, p + 1), or no rows if the rule does not need them. Their last
// column is for the intercepts, which are always up to date.
struct LazyModel {
    View<double, 2> theta;
    double scale = 1.0;  // The coefficients are `scale * theta`.

    // Averaged SGD needs the sum of the coefficients over all steps. For the steps since the last
    // `flush`, that sum is `scale_sum * theta - missed`. The product alone would count each change
    // to `theta` as if it had been there from the start; `missed` is the excess.
    View<double, 2> theta_sum;
    View<double, 2> missed;
    double scale_sum = 0.0;

    View<double, 2> l1_due;  // the L1 penalty that each coefficient was due before the first step
    double l1_added = 0.0;   // what the steps have added to that
    View<double, 2> l1_applied;  // the signed amount that each coefficient has received

    View<double, 2> velocity;

    ALWAYS_INLINE Index n_outputs() const { return theta.shape(0); }

    ALWAYS_INLINE Index n_columns() const { return theta.shape(1) - 1; }

    ALWAYS_INLINE bool is_averaged() const { return missed.shape(0) > 0; }

    ALWAYS_INLINE bool has_l1() const { return l1_applied.shape(0) > 0; }

    ALWAYS_INLINE bool has_momentum() const { return velocity.shape(0) > 0; }

    template <class Row>
    ALWAYS_INLINE double score(Row row, Index k) const {
        return scale * dot(row, theta[k]) + theta(k, n_columns());
    }

    // Apply the L1 penalty that column j has accumulated since a row last touched it.
    ALWAYS_INLINE void penalize(Index j) const {
        for (Index k = 0; k < n_outputs(); k++) {
            const double due = l1_due(k, j) + l1_added;
            const double old = theta(k, j);
            double penalized = old;
            if (old > 0.0) {
                penalized = std::max(old - (due + l1_applied(k, j)) / scale, 0.0);
            } else if (old < 0.0) {
                penalized = std::min(old + (due - l1_applied(k, j)) / scale, 0.0);
            }
            const double change = penalized - old;
            theta(k, j) = penalized;
            l1_applied(k, j) += scale * change;
            if (is_averaged()) {
                missed(k, j) += scale_sum * change;
            }
        }
    }

    // Add a multiple of a row to the output k, directly or through the velocity.
    template <class Row>
    ALWAYS_INLINE void add(Row row, Index k, double move, double intercept_move) const {
        if (has_momentum()) {
            add_multiple(row, move, velocity[k]);
            velocity(k, n_columns()) += intercept_move;
            return;
        }
        add_multiple(row, move / scale, theta[k]);
        if (is_averaged()) {
            add_multiple(row, move / scale * scale_sum, missed[k]);
        }
        theta(k, n_columns()) += intercept_move;
    }

    ALWAYS_INLINE void add_velocity() const {
        for (Index k = 0; k < n_outputs(); k++) {
            for (Index j = 0; j < n_columns(); j++) {
                const double change = velocity(k, j) / scale;
                theta(k, j) += change;
                if (is_averaged()) {
                    missed(k, j) += scale_sum * change;
                }
            }
            theta(k, n_columns()) += velocity(k, n_columns());
        }
    }

    // Count the current parameters `n_steps` times in the average.
    ALWAYS_INLINE void add_to_average(double n_steps) {
        scale_sum += n_steps * scale;
        for (Index k = 0; k < n_outputs(); k++) {
            theta_sum(k, n_columns()) += n_steps * theta(k, n_columns());
        }
    }
};

void penalize_all(LazyModel model) {
    if (!model.has_l1()) {
        return;
    }
    for (Index j = 0; j < model.n_columns(); j++) {
        model.penalize(j);
    }
}

// Apply the pending L1 penalties, update `theta_sum`, and multiply `scale` into `theta`.
LazyModel flush(LazyModel model) {
    penalize_all(model);
    for (Index k = 0; k < model.n_outputs(); k++) {
        for (Index j = 0; j < model.n_columns(); j++) {
            if (model.is_averaged()) {
                model.theta_sum(k, j) += model.scale_sum * model.theta(k, j) - model.missed(k, j);
                model.missed(k, j) = 0.0;
            }
            model.theta(k, j) *= model.scale;
        }
    }
    model.scale = 1.0;
    model.scale_sum = 0.0;
    return model;
}

// Return the model in `state`, whose layout `LinearSteps` describes.
//
// `missed` and `l1_applied` are zeroed buffers, without rows if they are not needed.
LazyModel open_state(
    View<double, 3> state, View<double, 2> missed, View<double, 2> l1_applied, bool has_momentum
) {
    Index n_taken = 0;
    const auto take_array = [&] {
        return state[checked_index("state", n_taken++, state.shape(0))];
    };
    LazyModel model;
    model.missed = missed;
    model.l1_applied = l1_applied;
    model.theta = take_array();
    if (model.is_averaged()) {
        model.theta_sum = take_array();
    }
    if (model.has_l1()) {
        model.l1_due = take_array();
    }
    if (has_momentum) {
        model.velocity = take_array();
    }
    penalize_all(model);
    return model;
}

// Bring the state up to date. It keeps the L1 penalty apart from the coefficients.
void close_state(LazyModel model) {
    flush(model);
    const Index n_columns = model.n_columns();
    for (Index k = 0; k < model.l1_applied.shape(0); k++) {
        for (Index j = 0; j < n_columns; j++) {
            model.theta(k, j) -= model.l1_applied(k, j);
        }
        for (double& due : model.l1_due[k]) {
            due += model.l1_added;
        }
    }
}

// Take one step per mini-batch of the visited rows of X, updating `state` in place.
//
// `clock` is the global step count at the first step, and determines the learning rate. It advances
// by `pace` per step, to include the steps that other blocks take in parallel. See `LinearSteps`
// for `class_weight`.
template <class Matrix>
void run_steps(
    Matrix X,
    Visits visits,
    StepRule rule,
    View<const double, 2> class_weight,
    double clock,
    double pace,
    View<double, 3> state,
    StepTotals totals
) {
    const auto [order, target, weight] = visits;
    const auto [n_rows, n_columns] = get_shape(X);
    const Index n_outputs = state.shape(1);
    require(n_columns >= 0, "n_columns must not be negative");
    require(rule.batch_size > 0, "rule.batch_size must be positive");
    require_shape("state", state, {state.shape(0), n_outputs, n_columns + 1});
    require_shape("class_weight", class_weight, {n_outputs, 2});
    require_shape("visits.target", target, order.shape());
    require_length_or_empty("visits.weight", weight, n_rows);
    require_shape("totals.losses", totals.losses, {n_outputs});
    require_shape("totals.weighted_losses", totals.weighted_losses, {n_outputs});
    require_shape("totals.rates", totals.rates, {2});
    for (Index at = 0; at < order.size(); at++) {
        checked_index("visits.order", order[at], n_rows);
    }

    const auto missed = zeros<double>(rule.average_from > 0.0 ? n_outputs : 0, n_columns + 1);
    const auto l1_applied = zeros<double>(rule.absolute > 0.0 ? n_outputs : 0, n_columns + 1);
    LazyModel model = open_state(state, missed, l1_applied, rule.momentum > 0.0);
    const Index batch_size = std::min(rule.batch_size, order.size());
    const auto moves = empty<double>(batch_size, n_outputs);
    const double max_intercept_eta = rule.eta_factor * rule.max_intercept_eta;
    for (Index start = 0; start < order.size(); start += batch_size) {
        const Index stop = std::min(start + batch_size, order.size());
        const double scheduled_eta = rule.schedule_rate(clock);
        const double eta = rule.raise_rate(scheduled_eta, clock, pace);
        totals.rates[0] += scheduled_eta;
        totals.rates[1] += eta;
        // Momentum repeats each step of the loss, so the penalty needs as much to keep its weight.
        const double penalty_eta = eta / (1.0 - rule.momentum);

        // 1. For each row and output, compute the multiple of the row to add to `theta`.
        for (Index at = start; at < stop; at++) {
            prefetch_visits(X, order, at);
            const auto row = get_row(X, order[at]);
            if (model.has_l1()) {
                for (Index entry = 0; entry < row.size(); entry++) {
                    model.penalize(row.column(entry));
                }
            }
            for (Index k = 0; k < n_outputs; k++) {
                const double score = model.score(row, k);
                double y = target[at];
                double row_weight = weight.empty() ? 1.0 : weight[order[at]];
                if (rule.is_classifier) {
                    const double positive_class = n_outputs == 1 ? 1 : k;
                    const bool is_positive = y == positive_class;
                    y = 2.0 * is_positive - 1.0;
                    row_weight *= class_weight(k, is_positive);
                }
                const RowLoss loss = rule.evaluate(score, y);
                // Adding `0.0 * score` makes the total NaN if the prediction is NaN. Some losses
                // would otherwise hide that by returning 0.
                totals.losses[k] += loss.value + 0.0 * score;
                totals.weighted_losses[k] += row_weight * loss.value;
                const double move = rule.is_passive()
                                        ? rule.move_passively(loss, sum_squares(row), eta)
                                        : -eta * clip(loss.slope, -MAX_DERIVATIVE, MAX_DERIVATIVE);
                moves(at - start, k) = move * row_weight / (stop - start);
            }
        }

        // 2. Apply the L2 penalty.
        model.scale *= std::max(0.0, 1.0 - rule.strength * penalty_eta);
        if (model.scale < MIN_SCALE) {
            model = flush(model);
        }

        // 3. Add the rows.
        const double intercept_factor = eta > max_intercept_eta ? max_intercept_eta / eta : 1.0;
        for (double& speed : model.velocity) {
            speed *= rule.momentum;
        }
        for (Index at = start; at < stop; at++) {
            const auto row = get_row(X, order[at]);
            for (Index k = 0; k < n_outputs; k++) {
                const double move = moves(at - start, k);
                if (move != 0.0) {
                    model.add(row, k, move, intercept_factor * move);
                }
            }
        }
        if (model.has_momentum()) {
            model.add_velocity();
        }
        if (!rule.has_intercept) {
            for (Index k = 0; k < n_outputs; k++) {
                model.theta(k, n_columns) = 0.0;
            }
        }

        // 4. Record what the L1 penalty and the average are due.
        model.l1_added += rule.absolute * penalty_eta;
        // This step stands for `pace` global steps, of which those from `average_from` on count.
        const double n_averaged = std::min(pace, clock + pace - rule.average_from);
        if (model.is_averaged() && n_averaged > 0.0) {
            model.add_to_average(n_averaged);
        }
        clock += pace;
    }
    close_state(model);
}

template <class Float>
constexpr auto run_dense_steps = run_steps<View<const Float, 2>>;

template <class Float, class Integer>
constexpr auto run_sparse_steps = run_steps<CsrRows<Float, Integer>>;

}  // namespace

void bind_steps(Module& module) {
    module.add_constant("SGD_LOG", StepLoss::LOG);
    module.add_constant("SGD_HINGE", StepLoss::HINGE);
    module.add_constant("SGD_SQUARED_HINGE", StepLoss::SQUARED_HINGE);
    module.add_constant("SGD_HUBER", StepLoss::HUBER);
    module.add_constant("SGD_INSENSITIVE", StepLoss::INSENSITIVE);
    module.add_constant("SGD_SQUARED_INSENSITIVE", StepLoss::SQUARED_INSENSITIVE);
    module.add_constant("CONSTANT_RATE", RateSchedule::CONSTANT);
    module.add_constant("OPTIMAL_RATE", RateSchedule::OPTIMAL);
    module.add_constant("INVERSE_RATE", RateSchedule::INVERSE);
    module.add_constant("PASSIVE_RATE", RateSchedule::PASSIVE);
    module.add_constant("PASSIVE_SQUARED_RATE", RateSchedule::PASSIVE_SQUARED);
    module.add_kernel<
        run_dense_steps<double>,
        run_dense_steps<float>,
        CSR_VARIANTS(run_sparse_steps)>(
        "run_steps", "X, visits, rule, class_weight, clock, pace, state, totals"
    );
}

}  // namespace dml
