"""Kernels that update the raw predictions, gradients and losses of a block during training."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._matrix.kernels.jit import lazy_jit, read_only, record, writable
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.histograms import GradientStats

# Indices of the training set and the validation set in `LossSums.loss` and `LossSums.weight`.
TRAINING, VALIDATION = range(2)


class Derivatives(NamedTuple):
    """The derivatives of the loss for m samples and K outputs; each has shape (K, m)."""

    gradient: Array
    hessian: Array
    # If outputs are coupled, as in softmax, the true hessian diagonal is `hessian - coupling**2`.
    # Otherwise, this array is empty.
    coupling: Array


@lazy_jit(writable(1, types.int32), read_only(2, np.int64), read_only(1), writable(1))
def add_leaf_values(
    sample_indices: NDArray[np.int32],
    spans: NDArray[np.int64],
    leaf_values: Array,
    raw_predictions: Array,
) -> None:
    """Add each leaf's value to the raw predictions (n,) of the samples in that leaf.

    ``spans[s]`` is the start and stop of the samples of leaf s in ``sample_indices``.
    """
    for s in range(len(spans)):
        start, stop = spans[s]
        for k in range(start, stop):
            raw_predictions[np.uint64(sample_indices[np.uint64(k)])] += leaf_values[s]


@lazy_jit(read_only(1, np.uint8), writable(1, types.int32))
def init_sample_indices(draws: NDArray[np.uint8], sample_indices: NDArray[np.int32]) -> None:
    """Fill ``sample_indices`` so that the samples drawn for this tree come before the others."""
    left, right = 0, len(sample_indices) - 1
    for i in range(len(sample_indices)):
        if draws[i] > 0:
            sample_indices[left] = i
            left += 1
        else:
            sample_indices[right] = i
            right -= 1


@lazy_jit(
    record(Derivatives, gradient=read_only(2), hessian=read_only(2), coupling=read_only(2)),
    read_only(1),
    read_only(2, np.uint8),
    types.int64,
    writable(2, types.int32),
    record(GradientStats, **dict.fromkeys(GradientStats._fields, writable(1))),
)
def store_gradients(
    derivatives: Derivatives,
    weight: Array,
    draws: NDArray[np.uint8],
    start: int,
    memory: NDArray[np.int32],
    stats: GradientStats,
) -> None:
    """Store the weighted gradients and hessians of m samples for every tree being grown.

    - ``weight``: the weights of the m samples, or empty if they are unweighted.
    - ``draws`` (n_parallel_trees, n): how many times each of the block's n samples was drawn.
    - ``start``: the position within the block where the m samples begin.
    - ``memory`` (trees, 2 n): receives the results; see `quantize_gradients` for the layout.
    - ``stats``: updated with the maxima and totals of the results.
    """
    gradient, hessian, coupling = derivatives.gradient, derivatives.hessian, derivatives.coupling
    (n_outputs, n_samples), floats = gradient.shape, memory.view(np.float32)
    for t in range(len(memory)):
        parallel_tree, k = t // n_outputs, t % n_outputs
        out, drawn = floats[t, 2 * start :], draws[parallel_tree, start:]
        # The statistics are collected in a separate loop, so that this one can be vectorised.
        for i in range(n_samples):
            w = np.float64(drawn[i])
            if len(weight) > 0:
                w *= weight[i]
            h = hessian[k, i]
            if len(coupling) > 0:
                h -= coupling[k, i] * coupling[k, i]
            out[2 * i], out[2 * i + 1] = w * gradient[k, i], w * h
        max_g, max_h, total_g, total_h, part_h = 0.0, 0.0, 0.0, 0.0, 0.0
        for i in range(n_samples):
            size_g, size_h = np.float64(abs(out[2 * i])), np.float64(out[2 * i + 1])
            part = size_h - np.floor(size_h)
            max_g = size_g if size_g > max_g else max_g
            max_h = size_h if size_h > max_h else max_h
            part_h = part if part > part_h else part_h
            total_g, total_h = total_g + size_g, total_h + size_h
        stats.max_gradient[t] = max(stats.max_gradient[t], max_g)
        stats.max_hessian[t] = max(stats.max_hessian[t], max_h)
        stats.total_gradient[t] += total_g
        stats.total_hessian[t] += total_h
        stats.max_hessian_fraction[t] = max(stats.max_hessian_fraction[t], part_h)


@lazy_jit(read_only(1), read_only(1), read_only(1, np.bool_), types.int64, writable(1), writable(1))
def add_losses(
    loss: Array,
    weight: Array,
    is_validation: NDArray[np.bool_],
    start: int,
    loss_sums: Array,
    weight_sums: Array,
) -> None:
    """Accumulate weighted losses and weights separately for training and validation samples."""
    total, weights, val_total, val_weights = 0.0, 0.0, 0.0, 0.0
    for i in range(len(loss)):
        w = weight[i] if len(weight) > 0 else 1.0
        if is_validation[np.uint64(start + i)]:
            val_total, val_weights = val_total + w * loss[i], val_weights + w
        else:
            total, weights = total + w * loss[i], weights + w
    loss_sums[TRAINING] += total
    loss_sums[VALIDATION] += val_total
    weight_sums[TRAINING] += weights
    weight_sums[VALIDATION] += val_weights
