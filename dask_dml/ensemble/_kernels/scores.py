"""Kernels that update the raw predictions, gradients and losses of a block during training."""

from __future__ import annotations

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import lazy_jit, read_only, writable
from dask_dml._utils.typing import Array


@lazy_jit(writable(1, types.int32), read_only(2, np.int64), read_only(1), writable(1))
def add_leaf_values(
    sample_indices: NDArray[np.int32],
    spans: NDArray[np.int64],
    leaf_values: Array,
    raw_predictions: Array,
) -> None:
    """Add each leaf's value to the raw predictions (n,) of the samples in that leaf.

    The samples of leaf s are ``sample_indices[spans[s, 0] : spans[s, 1]]``.
    """
    for s in range(len(spans)):
        for k in range(spans[s, 0], spans[s, 1]):
            raw_predictions[np.uint64(sample_indices[np.uint64(k)])] += leaf_values[s]


@lazy_jit(read_only(1, np.uint8), writable(1, types.int32))
def init_sample_indices(draws: NDArray[np.uint8], sample_indices: NDArray[np.int32]) -> None:
    """Fill ``sample_indices`` with in-bag samples from the front and the rest from the back."""
    left, right = 0, len(sample_indices) - 1
    for i in range(len(sample_indices)):
        if draws[i] > 0:
            sample_indices[left] = i
            left += 1
        else:
            sample_indices[right] = i
            right -= 1


@lazy_jit(
    read_only(1),
    read_only(2),
    read_only(2),
    read_only(2),
    read_only(1),
    read_only(2, np.uint8),
    types.int64,
    writable(2, types.int32),
    writable(3),
)
def store_gradients(
    loss: Array,
    gradient: Array,
    hessian: Array,
    coupling: Array,
    weight: Array,
    draws: NDArray[np.uint8],
    start: int,
    memory: NDArray[np.int32],
    gradient_stats: Array,
) -> None:
    """Store the weighted gradients and hessians of m samples for every tree being grown.

    The samples start at index ``start`` of the block. The derivatives have shape (K, m);
    ``coupling`` and ``weight`` may be empty. ``draws`` (parallel trees, n) holds how often each
    sample of the block was drawn. See `quantize_gradients` for the layout of ``memory``, shape
    (trees, 2 n).

    ``gradient_stats`` (trees, 3, 2) accumulates three statistics of the gradients and the hessians:
    the maximum absolute value, the sum of absolute values, and, for hessians only, the largest
    fractional part, which is 0 if they are all integers.
    """
    n_outputs, derivatives = len(gradient), memory.view(np.float32)
    for t in range(len(memory)):
        parallel_tree, k = t // n_outputs, t % n_outputs
        out, drawn = derivatives[t, 2 * start :], draws[parallel_tree, start:]
        # The statistics are collected in a separate loop, so that this one can be vectorised.
        for i in range(len(loss)):
            w = np.float64(drawn[i])
            if len(weight) > 0:
                w *= weight[i]
            h = hessian[k, i]
            if len(coupling) > 0:
                h -= coupling[k, i] * coupling[k, i]
            out[2 * i], out[2 * i + 1] = w * gradient[k, i], w * h
        max_g, max_h, total_g, total_h, part_h = 0.0, 0.0, 0.0, 0.0, 0.0
        for i in range(len(loss)):
            size_g, size_h = np.float64(abs(out[2 * i])), np.float64(out[2 * i + 1])
            part = size_h - np.floor(size_h)
            max_g = size_g if size_g > max_g else max_g
            max_h = size_h if size_h > max_h else max_h
            part_h = part if part > part_h else part_h
            total_g, total_h = total_g + size_g, total_h + size_h
        gradient_stats[t, 0, 0] = max(gradient_stats[t, 0, 0], max_g)
        gradient_stats[t, 0, 1] = max(gradient_stats[t, 0, 1], max_h)
        gradient_stats[t, 1, 0] += total_g
        gradient_stats[t, 1, 1] += total_h
        gradient_stats[t, 2, 1] = max(gradient_stats[t, 2, 1], part_h)


@lazy_jit(read_only(1), read_only(1), read_only(1, np.bool_), types.int64, writable(2))
def add_losses(
    loss: Array, weight: Array, is_validation: NDArray[np.bool_], start: int, losses: Array
) -> None:
    """Accumulate weighted losses and weights separately for training and validation samples.

    ``losses`` has shape (2, 2). Its rows are the loss and the weight, and its columns are the
    training set and the validation set.
    """
    total, weights, val_total, val_weights = 0.0, 0.0, 0.0, 0.0
    for i in range(len(loss)):
        w = weight[i] if len(weight) > 0 else 1.0
        if is_validation[np.uint64(start + i)]:
            val_total, val_weights = val_total + w * loss[i], val_weights + w
        else:
            total, weights = total + w * loss[i], weights + w
    losses[0, 0] += total
    losses[0, 1] += val_total
    losses[1, 0] += weights
    losses[1, 1] += val_weights
