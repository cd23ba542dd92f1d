"""Kernels that store the gradients and add up the losses of a block during boosting."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.arrays import view
from dask_dml._numerics.matrix.kernels.jit import (
    lazy_jit,
    read_only,
    record,
    writable,
)
from dask_dml._utils.typing import Array
from dask_dml.ensemble._kernels.histograms import GradientStats

# Indices of the training set and the validation set in the losses and weights of `BoostingSums`.
TRAINING, VALIDATION = range(2)
# The layout of a float32. The exponent 0 is that of zero.
N_EXPONENTS = 256
EXPONENT_BIAS = 127
_FRACTION_BITS = 23


class Derivatives(NamedTuple):
    """The derivatives of the loss for m samples and K outputs; each has shape (K, m)."""

    gradient: Array
    hessian: Array
    # If outputs are coupled, as in softmax, the true hessian diagonal is `hessian - coupling**2`.
    # Otherwise, this array is empty.
    coupling: Array


@lazy_jit(
    record(Derivatives, gradient=read_only(2), hessian=read_only(2), coupling=read_only(2)),
    read_only(1),
    read_only(1, np.bool_),
    types.int64,
    writable(2, types.int32),
    record(GradientStats, **dict.fromkeys(GradientStats._fields, writable(1))),
)
def store_gradients(
    derivatives: Derivatives,
    weight: Array,
    is_drawn: NDArray[np.bool_],
    start: int,
    memory: NDArray[np.int32],
    stats: GradientStats,
) -> None:
    """Store the weighted gradients and hessians of m samples for every tree being grown.

    - ``weight``: the weights of the m samples, or empty if they are unweighted.
    - ``is_drawn``: which of the block's n samples the trees are trained on.
    - ``start``: the position within the block where the m samples begin.
    - ``memory`` (trees, 2 n): receives the results; see `quantize_gradients` for the layout.
    - ``stats``: updated with the maxima and totals of the results.
    """
    gradient = derivatives.gradient
    hessian = derivatives.hessian
    coupling = derivatives.coupling
    n_samples = gradient.shape[1]
    floats = view(memory, memory.shape, np.float32)
    drawn = is_drawn[start:]
    for t in range(len(memory)):
        out = floats[t, 2 * start :]
        # The statistics are collected in a separate loop, so that this one can be vectorized.
        for i in range(n_samples):
            w = np.float64(drawn[i])  # A sample that is not drawn has no weight.
            if len(weight) > 0:
                w *= weight[i]
            h = hessian[t, i]
            if len(coupling) > 0:
                h -= coupling[t, i] * coupling[t, i]
            out[2 * i] = w * gradient[t, i]
            out[2 * i + 1] = w * h
        max_g = 0.0
        max_h = 0.0
        total_abs_g = 0.0
        total_h = 0.0
        max_fraction = 0.0
        signed_g = 0.0
        for i in range(n_samples):
            abs_g = np.float64(abs(out[2 * i]))
            stored_h = np.float64(out[2 * i + 1])
            # If no hessian has a fractional part, they may need no rounding later.
            fraction = stored_h - np.floor(stored_h)
            max_g = abs_g if abs_g > max_g else max_g
            max_h = stored_h if stored_h > max_h else max_h
            max_fraction = fraction if fraction > max_fraction else max_fraction
            total_abs_g += abs_g
            total_h += stored_h
            signed_g += np.float64(out[2 * i])
        stats.max_gradient[t] = max(stats.max_gradient[t], max_g)
        stats.max_hessian[t] = max(stats.max_hessian[t], max_h)
        stats.total_gradient[t] += total_abs_g
        stats.total_hessian[t] += total_h
        stats.signed_gradient[t] += signed_g
        stats.max_hessian_fraction[t] = max(stats.max_hessian_fraction[t], max_fraction)


@lazy_jit(read_only(1, np.int32), writable(2, types.int64))
def count_exponents(bits: NDArray[np.int32], counts: NDArray[np.int64]) -> None:
    """Count the exponents of alternating gradients and hessians, given the bits of their floats."""
    for i in range(len(bits)):
        counts[i & 1, (bits[i] >> _FRACTION_BITS) & (N_EXPONENTS - 1)] += 1


@lazy_jit(read_only(1), read_only(1), read_only(1, np.bool_), types.int64, writable(1), writable(1))
def add_losses(
    loss: Array,
    weight: Array,
    is_validation: NDArray[np.bool_],
    start: int,
    loss_sums: Array,
    weight_sums: Array,
) -> None:
    """Add the weighted losses and the weights of a batch of samples to the sums of their block.

    - ``loss``, ``weight``: one entry per sample of the batch. An empty ``weight`` means all ones.
    - ``is_validation``: one entry per sample of the whole block.
    - ``start``: the position within the block where the batch begins.
    - ``loss_sums``, ``weight_sums``: updated at the indices `TRAINING` and `VALIDATION`.
    """
    training_loss = 0.0
    training_weight = 0.0
    validation_loss = 0.0
    validation_weight = 0.0
    for i in range(len(loss)):
        w = weight[i] if len(weight) > 0 else 1.0
        # An unsigned index spares numba's check for negative indices.
        if is_validation[np.uint64(start + i)]:
            validation_loss += w * loss[i]
            validation_weight += w
        else:
            training_loss += w * loss[i]
            training_weight += w
    loss_sums[TRAINING] += training_loss
    loss_sums[VALIDATION] += validation_loss
    weight_sums[TRAINING] += training_weight
    weight_sums[VALIDATION] += validation_weight
