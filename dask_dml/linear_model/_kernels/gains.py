"""Turns a sparse block's steps into its change of the model; see `sparse_steps`."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.jit import inlined, lazy_jit, read_only, record, writable
from dask_dml._utils.typing import Array


class GainRule(NamedTuple):
    """What decides the gains of one walk."""

    length: float  # the sum of its learning rates
    ratio: float  # how many times as long that of sequential SGD would be
    strength: float  # of the L2 penalty
    hessian: float  # of a row's loss; may be inf
    l1_index: int  # of the L1 penalty in the state, or 0 without one


@inlined
def _compute_gain(rule: GainRule, curvature: float) -> float:
    """Return how much further sequential SGD would get along a direction with this curvature.

    For a curvature h, a walk of the length t covers about ``h t / (1 + h t)`` of the way.
    """
    return 1.0 + (rule.ratio - 1.0) / (1.0 + rule.ratio * rule.length * curvature)


@lazy_jit(
    record(GainRule),
    types.float64,
    read_only(2, np.float32),
    read_only(3),
    read_only(3),
    writable(3),
)
def weigh_change(
    rule: GainRule,
    weight: float,
    usage: NDArray[np.float32],
    before: Array,
    idle: Array,
    walked: Array,
) -> None:
    """Overwrite the state ``walked`` with the change that it causes, if its block has ``weight``.

    ``idle`` is the state after as many steps on empty rows. See `MeasureUsage` for ``usage``.
    """
    max_gain = _compute_gain(rule, rule.strength)
    for j in range(before.shape[2]):
        coverage = np.float64(usage[0, j])
        gain = 1.0 / coverage  # the mean over the blocks with the key, as for embeddings
        if rule.hessian < np.inf:
            gain = max(gain, _compute_gain(rule, rule.hessian * usage[1, j]))
        gain = min(gain, max_gain)
        # A slow block has a large weight, but its steps must never be amplified.
        key_weight = min(weight, coverage, 1.0 / gain)
        for s in range(before.shape[0]):
            has_gain = s in (0, rule.l1_index)
            factor = key_weight * gain if has_gain else key_weight
            for k in range(before.shape[1]):
                owed_by_others = (idle[s, k, j] - before[s, k, j]) * (1.0 / coverage - 1.0)
                walked[s, k, j] = factor * (walked[s, k, j] - before[s, k, j] + owed_by_others)
