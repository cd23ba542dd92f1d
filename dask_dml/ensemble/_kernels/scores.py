"""Scores of the rows while trees grow, and the derivatives of the loss at them."""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import changed, compiled_late, read_only
from dask_dml._utils.typing import Array


@compiled_late(changed(1, types.int32), read_only(2, np.int64), read_only(1), changed(1))
def add_values(
    order: NDArray[np.int32], spans: NDArray[np.int64], values: Array, scores: Array
) -> None:
    """Add a value to the scores (n,) of the rows ``order[start:stop]`` of each span."""
    for s in range(len(spans)):
        for k in range(spans[s, 0], spans[s, 1]):
            scores[np.uint64(order[np.uint64(k)])] += values[s]


@compiled_late(read_only(1, np.uint8), changed(1, types.int32))
def order_rows(draws: NDArray[np.uint8], order: NDArray[np.int32]) -> None:
    """Write the numbers of the rows that are drawn, and then those of the others from the end."""
    left, right = 0, len(order) - 1
    for i in range(len(order)):
        if draws[i] > 0:
            order[left] = i
            left += 1
        else:
            order[right] = i
            right -= 1


@compiled_late(
    read_only(1),
    read_only(2),
    read_only(2),
    read_only(2),
    read_only(1),
    read_only(2, np.uint8),
    types.int64,
    changed(2, types.int32),
    changed(3),
)
def keep_derivatives(
    loss: Array,
    gradient: Array,
    curvature: Array,
    coupling: Array,
    weight: Array,
    draws: NDArray[np.uint8],
    start: int,
    memory: NDArray[np.int32],
    measures: Array,
) -> None:
    """Write the weighted derivatives of some rows, from a ``start`` on, for all trees that grow.

    Derivatives have the shape (K, m), and ``coupling`` and ``weight`` may be empty. ``draws``
    (members, n) are those of all rows, and `pack` explains the ``memory`` (trees, 2 n).
    ``measures`` (trees, 3, 2) gets the largest absolute values, their sums, and a number that is
    above 0 unless all values are whole.
    """
    n_outputs, kept = len(gradient), memory.view(np.float32)
    for t in range(len(memory)):
        member, k = t // n_outputs, t % n_outputs
        own, drawn = kept[t, 2 * start :], draws[member, start:]
        # Two loops, of which the first is compiled to vector instructions.
        for i in range(len(loss)):
            w = np.float64(drawn[i])
            if len(weight) > 0:
                w *= weight[i]
            h = curvature[k, i]
            if len(coupling) > 0:
                h -= coupling[k, i] * coupling[k, i]
            own[2 * i], own[2 * i + 1] = w * gradient[k, i], w * h
        most_g, most_h, total_g, total_h, part_h = 0.0, 0.0, 0.0, 0.0, 0.0
        for i in range(len(loss)):
            size_g, size_h = np.float64(abs(own[2 * i])), np.float64(own[2 * i + 1])
            part = size_h - np.floor(size_h)
            most_g = size_g if size_g > most_g else most_g
            most_h = size_h if size_h > most_h else most_h
            part_h = part if part > part_h else part_h
            total_g, total_h = total_g + size_g, total_h + size_h
        measures[t, 0, 0] = max(measures[t, 0, 0], most_g)
        measures[t, 0, 1] = max(measures[t, 0, 1], most_h)
        measures[t, 1, 0] += total_g
        measures[t, 1, 1] += total_h
        measures[t, 2, 1] = max(measures[t, 2, 1], part_h)


@compiled_late(read_only(1), read_only(1), read_only(1, np.bool_), types.int64, changed(2))
def add_losses(
    loss: Array, weight: Array, is_held_out: NDArray[np.bool_], start: int, losses: Array
) -> None:
    """Add up losses and weights: of the rows that grow trees, and of those held out."""
    total, weights, own_total, own_weights = 0.0, 0.0, 0.0, 0.0
    for i in range(len(loss)):
        w = weight[i] if len(weight) > 0 else 1.0
        if is_held_out[np.uint64(start + i)]:
            own_total, own_weights = own_total + w * loss[i], own_weights + w
        else:
            total, weights = total + w * loss[i], weights + w
    losses[0, 0] += total
    losses[0, 1] += own_total
    losses[1, 0] += weights
    losses[1, 1] += own_weights
