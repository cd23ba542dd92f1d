"""Steps of stochastic gradient descent over the rows of a block.

Coefficients are ``scale * theta``, so that the L2 penalty costs one product a step. Steps on sparse
rows only touch the columns of their stored values. The L1 penalty of the other columns is applied
when a row touches them, and the sum of their coefficients over the steps follows from the changes.

References
----------
Tsuruoka, Tsujii & Ananiadou 2009 (cumulative L1 penalty).
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, get_type_hints

import numpy as np
from numba import types

from dask_dml._loss.kernels import _exp, _log, _twice_artanh
from dask_dml._matrix.kernels.jit import changed, compiled, inlined, read_only
from dask_dml._matrix.kernels.simd import (
    LANES,
    LINE_BYTES,
    load,
    prefetch,
    spread,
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

# Slopes are clipped at this value, as in scikit-learn.
_MOST_SLOPE = 1e12
# Below this scale, coefficients are multiplied out, as in scikit-learn: `theta` would overflow.
_LEAST_SCALE = 1e-9
# Rows come in random order, so they are prefetched, one cache line after the other.
_ROWS_AHEAD = 8


@functools.cache
def stepper(value: Any, index: Any) -> Callable[..., None]:
    """Compile `_run_steps` for these types of values and column numbers."""
    kinds = {int: types.int64, float: types.float64, bool: types.boolean}
    rule = types.NamedTuple([kinds[kind] for kind in get_type_hints(StepRule).values()], StepRule)
    rows = read_only(1, value), read_only(1, index), read_only(1, index), read_only(1), read_only(1)
    clock = types.float64, types.float64
    arguments = rule, *rows, changed(1, types.int64), changed(2), *clock, changed(3), changed(1)
    run: Callable[..., None] = compiled(_run_steps, types.void(*arguments))
    return run


@inlined
def _loss(kind: int, score: float, y: float, width: float) -> Any:
    """Return a row's loss and its derivative; y is -1 or 1 for the first three kinds."""
    if kind == LOG:
        margin = y * score
        tail = _exp(-abs(margin))
        # One division serves for two; see `losses`.
        one, two = 1.0 + tail, 2.0 + tail
        inverse = 1.0 / (one * two)
        loss, near = _twice_artanh(tail * (one * inverse)), two * inverse
        return (loss, -y * (tail * near)) if margin >= 0.0 else (loss - margin, -y * near)
    if kind == HINGE:
        short = width - y * score
        return (short, -y) if short >= 0.0 else (0.0, 0.0)
    if kind == SQUARED_HINGE:
        short = max(1.0 - y * score, 0.0)
        if short > width:
            return width * (2.0 * short - width), -2.0 * y * width
        return short * short, -2.0 * y * short
    residual = score - y
    size, side = abs(residual), 1.0 if residual > 0.0 else -1.0
    if kind == HUBER:
        if size > width:
            return width * (size - 0.5 * width), side * width
        return 0.5 * (residual * residual), residual
    beyond = max(size - width, 0.0)
    if kind == INSENSITIVE:
        return beyond, side if beyond > 0.0 else 0.0
    return beyond * beyond, 2.0 * side * beyond


@inlined
def _dot(data: Any, indices: Any, first: int, last: int, theta: Array, k: int) -> Any:
    """Return the product of a row and the coefficients of one output."""
    sum_, at = 0.0, first
    if len(indices):
        for at in range(first, last):
            sum_ += np.float64(data[at]) * theta[k, indices[at]]
        return sum_
    offset, lanes = k * theta.shape[1] - first, spread(0.0)
    while at + LANES <= last:
        lanes += load(data, at) * load(theta, offset + at)
        at += LANES
    while at < last:
        sum_ += np.float64(data[at]) * theta[k, at - first]
        at += 1
    return total(lanes) + sum_


@inlined
def _add(
    data: Any, indices: Any, first: int, last: int, factor: float, theta: Array, k: int
) -> Any:
    """Add a multiple of a row to the coefficients of one output."""
    at = first
    if len(indices):
        for at in range(first, last):
            theta[k, indices[at]] += factor * np.float64(data[at])
        return
    offset, factors = k * theta.shape[1] - first, spread(factor)
    while at + LANES <= last:
        store(theta, offset + at, load(theta, offset + at) + factors * load(data, at))
        at += LANES
    while at < last:
        theta[k, at - first] += factor * np.float64(data[at])
        at += 1


@inlined
def _penalise(
    theta: Array, paid: Array, missed: Array, j: int, scale: float, scale_sum: float
) -> Any:
    """Apply to a column the L1 penalty of the steps since the last row that touched it."""
    due = paid[0, -1]
    for k in range(len(theta)):
        old = theta[k, j]
        if old > 0.0:
            theta[k, j] = max(old - (due + paid[k, j]) / scale, 0.0)
        elif old < 0.0:
            theta[k, j] = min(old + (due - paid[k, j]) / scale, 0.0)
        change = theta[k, j] - old
        paid[k, j] += scale * change
        if len(missed):
            missed[k, j] += scale_sum * change


@inlined
def _settle(
    theta: Array, theta_sum: Array, paid: Array, missed: Array, scale: float, scale_sum: float
) -> Any:
    """Apply outstanding L1 penalties and the scale to all columns, and add up `theta_sum`."""
    for j in range(theta.shape[1] - 1):
        if len(paid):
            _penalise(theta, paid, missed, j, scale, scale_sum)
        for k in range(len(theta)):
            if len(missed):
                theta_sum[k, j] += scale_sum * theta[k, j] - missed[k, j]
                missed[k, j] = 0.0
            theta[k, j] *= scale


def _run_steps(
    rule: StepRule,
    data: Any,
    indices: Any,
    indptr: Any,
    target: Array,
    weight: Array,
    order: Array,
    class_weight: Array,
    clock: float,
    pace: float,
    state: Array,
    losses: Array,
) -> None:
    """Take a step for each batch of the rows in `order`, and change `state` in place.

    `clock` is the number of the first step, which sets its size, and grows by `pace` with each.
    `target` is in the order of the steps. Dense rows have neither `indices` nor `indptr`. See
    `StepRequest` for the other arguments.
    """
    theta, n_outputs, n_columns = state[0], state.shape[1], state.shape[2] - 1
    n_averages, n_paid = int(rule.average_from > 0.0), int(rule.absolute > 0.0)
    theta_sum, velocity = state[n_averages], state[len(state) - 1]
    paid = state[n_averages + n_paid][: n_outputs * n_paid]
    # The sum of coefficients over steps is ``scale_sum * theta - missed``.
    scale, scale_sum, eta = 1.0, 0.0, rule.eta
    missed = np.zeros((n_outputs * n_averages, n_columns))
    moves = np.empty((rule.batch_size, n_outputs))
    is_dense, line = len(indptr) == 0, LINE_BYTES // data.itemsize
    for start in range(0, len(order), rule.batch_size):
        stop = min(start + rule.batch_size, len(order))
        if rule.schedule == OPTIMAL:
            eta = 1.0 / (rule.alpha**0.25 + rule.alpha * (clock - 1.0))
        elif rule.schedule == INVERSE:
            eta = rule.eta * _exp(-rule.power * _log(clock))
        if rule.schedule < PASSIVE:
            # Blocks that take their steps at the same time need longer ones to get as far as one
            # block after the other. The mean over the blocks takes out the additional noise.
            eta = max(eta, min(pace * eta, pace / (rule.curvature * clock), rule.safe_eta))
        for at in range(start, stop):
            i = order[at]
            first = i * n_columns if is_dense else np.int64(indptr[i])
            last = first + n_columns if is_dense else np.int64(indptr[i + 1])
            if is_dense and at + _ROWS_AHEAD < len(order):
                ahead = order[at + _ROWS_AHEAD] * n_columns
                for place in range(ahead, ahead + n_columns + line - 1, line):
                    prefetch(data, place)
            if len(paid):
                for place in range(first, last):
                    j = place - first if is_dense else np.int64(indices[place])
                    _penalise(theta, paid, missed, j, scale, scale_sum)
            for k in range(n_outputs):
                score = scale * _dot(data, indices, first, last, theta, k) + theta[k, n_columns]
                y, factor = target[at], 1.0
                if rule.is_classifier:
                    is_inside = y == (1.0 if n_outputs == 1 else float(k))
                    y = 1.0 if is_inside else -1.0
                    factor = class_weight[k, int(is_inside)]
                loss, slope = _loss(rule.loss, score, y, rule.width)
                losses[k] += loss + 0.0 * score  # NaN if the score is, which some losses hide
                move = -eta * min(max(slope, -_MOST_SLOPE), _MOST_SLOPE)
                if rule.schedule >= PASSIVE:
                    norm = 0.0
                    for place in range(first, last):
                        norm += np.float64(data[place]) ** 2
                    size = loss / (norm + 0.5 / eta)
                    if rule.schedule == PASSIVE:
                        size = min(eta, loss / norm) if norm > 0.0 else 0.0
                    move = size if slope < 0.0 else -size
                factor *= weight[i] if len(weight) else 1.0
                moves[at - start, k] = move * factor / (stop - start)
        scale *= max(0.0, 1.0 - rule.strength * eta)
        if scale < _LEAST_SCALE:
            _settle(theta, theta_sum, paid, missed, scale, scale_sum)
            scale, scale_sum = 1.0, 0.0
        if rule.momentum > 0.0:
            velocity *= rule.momentum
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
                    velocity[k, n_columns] += move
                    continue
                _add(data, indices, first, last, move / scale, theta, k)
                if len(missed):
                    _add(data, indices, first, last, move / scale * scale_sum, missed, k)
                theta[k, n_columns] += move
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
        if len(paid):
            paid[:, n_columns] += rule.absolute * eta
        share = min(pace, clock + pace - rule.average_from)
        if len(missed) and share > 0.0:
            scale_sum += share * scale
            theta_sum[:, n_columns] += share * theta[:, n_columns]
        clock += pace
    _settle(theta, theta_sum, paid, missed, scale, scale_sum)
