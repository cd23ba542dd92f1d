"""The inner loop of stochastic gradient descent over the rows of a block.

The coefficients are stored as ``scale * theta``, so the L2 penalty costs one multiplication per
step. A step on sparse rows touches only the columns with stored values, and the other columns are
updated lazily. A column's L1 penalty is applied when a row next touches it. For averaged SGD, each
coefficient's sum over all steps is reconstructed later from the changes made to that coefficient.
Column indices are cast to unsigned integers, which spares numba's check for negative indices.

See Tsuruoka, Tsujii & Ananiadou 2009 for the cumulative L1 penalty.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import DTypeLike, NDArray

from dask_dml._numerics.matrix.kernels.arrays import empty, zeros
from dask_dml._numerics.matrix.kernels.elementary import exp, log, twice_artanh
from dask_dml._numerics.matrix.kernels.jit import (
    FLOATS,
    INTEGERS,
    borrowing,
    inlined,
    lazy_jit_variants,
    read_only,
    record,
    writable,
)
from dask_dml._numerics.matrix.kernels.simd import (
    LANES,
    LINE_BYTES,
    load,
    prefetch,
    splat,
    store,
    total,
)
from dask_dml._utils.typing import Array
from dask_dml.linear_model._objective.step_rule import (
    HINGE,
    HUBER,
    INSENSITIVE,
    INVERSE,
    LOG,
    OPTIMAL,
    PASSIVE,
    SQUARED_HINGE,
    StepRule,
)

# Derivatives of the loss are clipped to this magnitude, as in scikit-learn.
_MAX_DERIVATIVE = 1e12
# Once `scale` falls below this, it is multiplied into `theta` and reset to 1, as in scikit-learn.
# Otherwise `theta` could overflow.
_MIN_SCALE = 1e-9
# Rows are visited in random order, which the CPU cannot predict. So the kernel prefetches the whole
# row that it will visit this many rows later.
_ROWS_AHEAD = 8


class StepRows(NamedTuple):
    """The rows of a block, and the order in which SGD visits them."""

    # The features are in CSR format. For dense rows, `indices` and `indptr` are empty.
    data: NDArray[np.floating]
    indices: NDArray[np.integer]
    indptr: NDArray[np.integer]
    weight: Array  # empty if the rows are not weighted
    order: NDArray[np.int64]  # indices of the rows to visit
    target: Array  # `target[i]` is the target of row `order[i]`


def _step_types(value_dtype: DTypeLike, index_dtype: DTypeLike) -> tuple[Any, ...]:
    """Return the argument types of `run_steps`, given the dtypes of X's values and indices."""
    rows = record(
        StepRows,
        data=read_only(1, value_dtype),
        indices=read_only(1, index_dtype),
        indptr=read_only(1, index_dtype),
        weight=read_only(1),
        order=writable(1, types.int64),
        target=read_only(1),
    )
    return (
        record(StepRule),
        rows,
        writable(2),  # class_weight
        types.float64,  # clock
        types.float64,  # pace
        writable(3),  # state
        writable(2),  # losses
        writable(1),  # rate_sums
    )


@inlined
def _loss(kind: int, score: float, y: float, width: float) -> tuple[float, float]:
    """Return a row's loss, and its derivative with respect to the raw prediction ``score``.

    For the classification losses, y is -1 or 1. ``width`` is the loss's threshold parameter, such
    as epsilon for the Huber loss.
    """
    if kind == LOG:
        margin = y * score
        tail = exp(-abs(margin))
        # One division gives both ``1 / (1 + tail)`` and ``1 / (2 + tail)``, as in
        # `_numerics.loss.kernels`.
        one_plus_tail = 1.0 + tail
        two_plus_tail = 2.0 + tail
        inverse = 1.0 / (one_plus_tail * two_plus_tail)
        loss = twice_artanh(tail * (one_plus_tail * inverse))  # log(1 + tail)
        larger_probability = two_plus_tail * inverse
        if margin >= 0.0:
            return loss, -y * (tail * larger_probability)
        return loss - margin, -y * larger_probability
    if kind == HINGE:
        shortfall = width - y * score
        return (shortfall, -y) if shortfall >= 0.0 else (0.0, 0.0)
    if kind == SQUARED_HINGE:
        # A finite `width` gives the modified Huber loss, which is linear beyond it.
        shortfall = max(1.0 - y * score, 0.0)
        if shortfall > width:
            return width * (2.0 * shortfall - width), -2.0 * y * width
        return shortfall * shortfall, -2.0 * y * shortfall
    residual = score - y
    size = abs(residual)
    sign = 1.0 if residual > 0.0 else -1.0
    if kind == HUBER:
        if size > width:
            return width * (size - 0.5 * width), sign * width
        return 0.5 * (residual * residual), residual
    excess = max(size - width, 0.0)
    if kind == INSENSITIVE:
        return excess, sign if excess > 0.0 else 0.0
    return excess * excess, 2.0 * sign * excess  # SQUARED_INSENSITIVE


@inlined
def _schedule_rate(rule: StepRule, clock: float) -> float:
    """Return the learning rate of sequential SGD at the global step count ``clock``."""
    if rule.schedule == OPTIMAL:
        # This is ``1 / (alpha * (t0 + t - 1))``. In scikit-learn, t0 is always ``alpha**-0.75``.
        offset: float = max(rule.alpha**0.25, 1.0 / rule.max_eta)
        return 1.0 / (offset + rule.alpha * (clock - 1.0))
    if rule.schedule == INVERSE:
        decay: float = exp(-rule.power * log(clock))
        return rule.eta * decay
    return rule.eta


@inlined
def _raise_rate(rule: StepRule, scheduled_eta: float, clock: float, pace: float) -> float:
    """Return the learning rate of a block's step that stands for ``pace`` global steps.

    Blocks that run in parallel need larger steps to make as much progress as they would one after
    another, and averaging over them cancels the extra noise. The raise fades near `safe_eta`,
    since clipping it there would give many scheduled rates the same steps.
    """
    eta = rule.eta_factor * scheduled_eta
    sequential_eta = pace * scheduled_eta
    if eta >= min(sequential_eta, rule.safe_eta):
        return eta
    raised_eta = sequential_eta / (1.0 + (sequential_eta - eta) / rule.safe_eta)
    # After its own ``t = clock / pace`` steps, a block needs no more than ``1 / (curvature * t)``.
    return max(eta, min(raised_eta, pace / (rule.curvature * clock)))


@inlined
def _dot(
    data: NDArray[np.floating],
    indices: NDArray[np.integer],
    first: int,
    last: int,
    theta: Array,
    k: int,
) -> Any:
    """Return the dot product of the row ``data[first:last]`` and the coefficients ``theta[k]``.

    `indices` holds the column of each value in `data`, or is empty if the rows are dense.
    """
    sum_ = 0.0
    at = first
    if len(indices):
        for at in range(first, last):
            sum_ += np.float64(data[at]) * theta[np.uint64(k), np.uint64(indices[at])]
        return sum_
    # A dense row is read one SIMD vector at a time, and its remainder value by value.
    offset = k * theta.shape[1] - first  # from an index of `data` to a flat index of `theta`
    partial_sums = splat(0.0)
    while at + LANES <= last:
        partial_sums += load(data, at) * load(theta, offset + at)
        at += LANES
    while at < last:
        sum_ += np.float64(data[at]) * theta[k, at - first]
        at += 1
    return total(partial_sums) + sum_


@inlined
def _add(
    data: NDArray[np.floating],
    indices: NDArray[np.integer],
    first: int,
    last: int,
    factor: float,
    theta: Array,
    k: int,
) -> None:
    """Add ``factor`` times the row ``data[first:last]`` to the coefficients ``theta[k]``.

    `indices` holds the column of each value in `data`, or is empty if the rows are dense.
    """
    at = first
    if len(indices):
        for at in range(first, last):
            theta[np.uint64(k), np.uint64(indices[at])] += factor * np.float64(data[at])
        return
    # A dense row is added one SIMD vector at a time, and its remainder value by value.
    offset = k * theta.shape[1] - first  # from an index of `data` to a flat index of `theta`
    factor_vector = splat(factor)
    while at + LANES <= last:
        store(theta, offset + at, load(theta, offset + at) + factor_vector * load(data, at))
        at += LANES
    while at < last:
        theta[k, at - first] += factor * np.float64(data[at])
        at += 1


@borrowing
def _penalize(
    theta: Array,
    l1_due: Array,
    l1_applied: Array,
    missed: Array,
    j: int,
    scale: float,
    scale_sum: float,
) -> None:
    """Apply the L1 penalty that column j has accumulated since a row last touched it.

    `l1_due` holds what each coefficient was due before the first step. The last column of
    `l1_applied` holds what the steps have added to that, and the others the signed amount that each
    coefficient has received. The true coefficients are ``scale * theta``.

    For averaged SGD, `missed` is adjusted so that the sum over past steps,
    ``scale_sum * theta - missed``, stays the same. Without averaging it is empty.
    """
    for k in range(len(theta)):
        due = l1_due[k, j] + l1_applied[k, -1]
        old = theta[k, j]
        if old > 0.0:
            theta[k, j] = max(old - (due + l1_applied[k, j]) / scale, 0.0)
        elif old < 0.0:
            theta[k, j] = min(old + (due - l1_applied[k, j]) / scale, 0.0)
        change = theta[k, j] - old
        l1_applied[k, j] += scale * change
        if len(missed):
            missed[k, j] += scale_sum * change


@inlined
def _flush_lazy_updates(
    theta: Array,
    theta_sum: Array,
    l1_due: Array,
    l1_applied: Array,
    missed: Array,
    scale: float,
    scale_sum: float,
) -> None:
    """Bring all coefficients up to date with the work that the SGD steps have deferred.

    This applies the pending L1 penalties, updates the running sum `theta_sum` for averaged SGD, and
    multiplies `scale` into `theta`.

    `l1_applied` is empty without an L1 penalty, and `missed` without averaging. The last column of
    `theta` holds the intercepts, which are always up to date.
    """
    for j in range(theta.shape[1] - 1):
        if len(l1_applied):
            _penalize(theta, l1_due, l1_applied, missed, j, scale, scale_sum)
        for k in range(len(theta)):
            if len(missed):
                # The product counts each change to `theta` as if it dated from the last flush.
                # `missed` is the excess.
                theta_sum[k, j] += scale_sum * theta[k, j] - missed[k, j]
                missed[k, j] = 0.0
            theta[k, j] *= scale


@lazy_jit_variants(_step_types, FLOATS, INTEGERS)
def run_steps(
    rule: StepRule,
    rows: StepRows,
    class_weight: Array,
    clock: float,
    pace: float,
    state: Array,
    losses: Array,
    rate_sums: Array,
) -> None:
    """Take one step per mini-batch of the rows, updating `state` in place.

    `clock` is the global step count at the first step, and determines the learning rate. It
    advances by `pace` per step, to include the steps that other blocks take in parallel. `losses`
    gets each output's total loss, without weights in its first row and with them in its second.
    `rate_sums` gets the sum of the scheduled learning rates, and that of the raised ones. See
    `LinearSteps` for the other arguments.

    This is one long function because moving parts of it into helpers makes the steps slower.
    """
    data = rows.data
    indices = rows.indices
    indptr = rows.indptr
    weight = rows.weight
    order = rows.order
    target = rows.target
    theta = state[0]
    n_outputs = state.shape[1]
    n_columns = state.shape[2] - 1
    # `theta` is followed by 0 or 1 array each for the average, the L1 penalty and the momentum.
    # Without their arrays, `missed` and `l1_applied` have no rows, while `theta_sum`, `l1_due` and
    # `velocity` are views of other arrays and stay unused.
    n_averages = 1 if rule.average_from > 0.0 else 0
    n_l1_tables = 1 if rule.absolute > 0.0 else 0
    theta_sum = state[n_averages]
    velocity = state[len(state) - 1]
    l1_due = state[n_averages + n_l1_tables]
    l1_applied = zeros((n_outputs * n_l1_tables, n_columns + 1), np.float64)
    # Averaged SGD needs the sum of the coefficients over all steps. For the steps since the last
    # `_flush_lazy_updates`, that sum is ``scale_sum * theta - missed``. The product alone would
    # count each change to `theta` as if it had been there from the start; `missed` is the excess.
    scale = 1.0  # The coefficients are ``scale * theta``, so L2 shrinkage changes just one number.
    scale_sum = 0.0
    missed = zeros((n_outputs * n_averages, n_columns), np.float64)
    moves = empty((rule.batch_size, n_outputs), np.float64)
    max_intercept_eta = rule.eta_factor * rule.max_intercept_eta
    is_dense = len(indptr) == 0
    line_values = LINE_BYTES // data.itemsize  # values per cache line
    for column in range(n_columns * n_l1_tables):
        _penalize(theta, l1_due, l1_applied, missed, column, scale, scale_sum)
    for start in range(0, len(order), rule.batch_size):
        stop = min(start + rule.batch_size, len(order))
        scheduled_eta = _schedule_rate(rule, clock)
        eta = _raise_rate(rule, scheduled_eta, clock, pace)
        rate_sums[0] += scheduled_eta
        rate_sums[1] += eta
        # Momentum repeats each step of the loss, so the penalty needs as much to keep its weight.
        penalty_eta = eta / (1.0 - rule.momentum)

        # 1. For each row and output, compute the multiple of the row to add to `theta`.
        for at in range(start, stop):
            i = order[at]
            first = i * n_columns if is_dense else np.int64(indptr[i])
            last = first + n_columns if is_dense else np.int64(indptr[i + 1])
            if is_dense and at + _ROWS_AHEAD < len(order):
                ahead = order[at + _ROWS_AHEAD] * n_columns
                # The CPU cannot predict shuffled rows, so load a later one into its cache.
                for entry in range(ahead, ahead + n_columns + line_values - 1, line_values):
                    prefetch(data, entry)
            if not is_dense and at + 2 * _ROWS_AHEAD < len(order):
                prefetch(indptr, order[at + 2 * _ROWS_AHEAD])
                ahead = order[at + _ROWS_AHEAD]
                for entry in range(indptr[ahead], indptr[ahead + 1] + line_values - 1, line_values):
                    prefetch(data, entry)
                    prefetch(indices, entry)
            if len(l1_applied):
                for entry in range(first, last):
                    j = entry - first if is_dense else np.int64(indices[entry])
                    _penalize(theta, l1_due, l1_applied, missed, j, scale, scale_sum)
            for k in range(n_outputs):
                score = scale * _dot(data, indices, first, last, theta, k) + theta[k, n_columns]
                y = target[at]
                row_weight = 1.0
                if rule.is_classifier:
                    positive_class = 1.0 if n_outputs == 1 else float(k)
                    is_positive = y == positive_class
                    y = 1.0 if is_positive else -1.0
                    row_weight = class_weight[k, 1 if is_positive else 0]
                loss, slope = _loss(rule.loss, score, y, rule.width)
                # Adding ``0.0 * score`` makes the total NaN if the prediction is NaN. Some losses
                # would otherwise hide that by returning 0.
                losses[0, k] += loss + 0.0 * score
                move = -eta * min(max(slope, -_MAX_DERIVATIVE), _MAX_DERIVATIVE)
                if rule.schedule >= PASSIVE:
                    squared_norm = 0.0
                    for entry in range(first, last):
                        squared_norm += np.float64(data[entry]) ** 2
                    # These are the rules PA-II and PA-I of Crammer et al. 2006.
                    size = loss / (squared_norm + 0.5 / eta)
                    if rule.schedule == PASSIVE:
                        size = min(eta, loss / squared_norm) if squared_norm > 0.0 else 0.0
                    move = size if slope < 0.0 else -size
                row_weight *= weight[i] if len(weight) else 1.0
                losses[1, k] += row_weight * loss
                moves[at - start, k] = move * row_weight / (stop - start)

        # 2. Apply the L2 penalty.
        scale *= max(0.0, 1.0 - rule.strength * penalty_eta)
        if scale < _MIN_SCALE:
            _flush_lazy_updates(theta, theta_sum, l1_due, l1_applied, missed, scale, scale_sum)
            scale = 1.0
            scale_sum = 0.0

        # 3. Add the rows to `theta`, directly or through the velocity.
        intercept_factor = max_intercept_eta / eta if eta > max_intercept_eta else 1.0
        if rule.momentum > 0.0:
            for k in range(n_outputs):
                for j in range(n_columns + 1):
                    velocity[k, j] *= rule.momentum
        for at in range(start, stop):
            i = order[at]
            first = i * n_columns if is_dense else np.int64(indptr[i])
            last = first + n_columns if is_dense else np.int64(indptr[i + 1])
            for k in range(n_outputs):
                move = moves[at - start, k]
                if move == 0.0:
                    continue
                if rule.momentum > 0.0:
                    _add(data, indices, first, last, move, velocity, k)
                    velocity[k, n_columns] += intercept_factor * move
                    continue
                _add(data, indices, first, last, move / scale, theta, k)
                if len(missed):
                    _add(data, indices, first, last, move / scale * scale_sum, missed, k)
                theta[k, n_columns] += intercept_factor * move
        if rule.momentum > 0.0:
            for k in range(n_outputs):
                for j in range(n_columns):
                    change = velocity[k, j] / scale
                    theta[k, j] += change
                    if len(missed):
                        missed[k, j] += scale_sum * change
                theta[k, n_columns] += velocity[k, n_columns]
        if not rule.has_intercept:
            theta[:, n_columns] = 0.0

        # 4. Record what the L1 penalty and the average are due.
        if len(l1_applied):
            for k in range(n_outputs):
                l1_applied[k, n_columns] += rule.absolute * penalty_eta
        # This step stands for `pace` global steps, of which those from `average_from` on count.
        n_averaged = min(pace, clock + pace - rule.average_from)
        if len(missed) and n_averaged > 0.0:
            scale_sum += n_averaged * scale
            for k in range(n_outputs):
                theta_sum[k, n_columns] += n_averaged * theta[k, n_columns]
        clock += pace
    _flush_lazy_updates(theta, theta_sum, l1_due, l1_applied, missed, scale, scale_sum)
    for k in range(len(l1_applied)):  # The state keeps the L1 penalty apart; see `LinearSteps`.
        for j in range(n_columns):
            theta[k, j] -= l1_applied[k, j]
        for j in range(n_columns + 1):
            l1_due[k, j] += l1_applied[k, n_columns]
