"""Weighted quantiles of the residuals in leaves, by two histograms of their digits.

A residual becomes a whole number with two digits of ten bits, which keep the order and 12
significant bits. The first histogram tells the upper digit of the quantile, and the second one the
lower digit among the rows that have this upper one.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.typing import Array

_DIGIT_BITS, _DROPPED_BITS = 10, 12
_ZERO = 1 << (2 * _DIGIT_BITS - 1)  # rank of a residual of 0
# First and last bin of a digit; see `Binner`. Bin 0 is for rows that no longer count.
OFFSETS = np.array([0, 1 + (1 << _DIGIT_BITS)])


def rank_residuals(residuals: Array) -> NDArray[np.int32]:
    """Return numbers of 20 bits in the order of the residuals."""
    with np.errstate(over="ignore"):  # infinity has a rank too
        bits = residuals.astype(np.float32).view(np.int32)
    size = ((bits & 0x7FFFFFFF) + (1 << (_DROPPED_BITS - 1))) >> _DROPPED_BITS
    return np.where(bits < 0, _ZERO - size, _ZERO + size)


def bin_digits(
    ranks: NDArray[np.int32], upper: NDArray[np.int64] | None = None
) -> NDArray[np.uint8]:
    """Return the bins of the upper digits, or of the lower ones of rows with these upper ones.

    The shape is (n, 2), for a column of two bytes; see `kernels`.
    """
    found = 1 + (ranks >> _DIGIT_BITS)
    if upper is not None:
        lower = 1 + (ranks & ((1 << _DIGIT_BITS) - 1))
        found = np.where(found == 1 + upper, lower, 0)
    return found.astype("<u2").view(np.uint8).reshape(-1, 2)


class QuantileSearch:
    """Finds the quantile at a ``level`` from 0 to 1 for each of some leaves, given by number.

    `narrow` takes the weight of the rows in each bin, shape (leaves, bins), first for the upper
    digits and then for the lower ones. Then ``values`` has the quantiles, shape (leaves,).
    """

    def __init__(self, level: float, leaves: Sequence[int]) -> None:
        self._level, self.leaves = level, tuple(leaves)
        self.upper = np.empty(0, np.int64)
        self._missing = np.empty(0)  # weight up to the quantile, less that of smaller upper digits
        self.values: Array | None = None

    def narrow(self, weight: NDArray[np.int64]) -> None:
        """Take the next histograms."""
        weight = weight[:, 1:]
        total = weight.cumsum(axis=1)
        if not len(self.upper):
            self._missing = np.maximum(self._level * total[:, -1], 1.0)
        digits = (total >= self._missing[:, None]).argmax(axis=1)
        if not len(self.upper):
            self.upper, every = digits, np.arange(len(digits))
            self._missing -= (total - weight)[every, digits]
            return
        ranks = (self.upper << _DIGIT_BITS) + digits - _ZERO
        sizes = (np.abs(ranks) << _DROPPED_BITS).astype(np.int32).view(np.float32)
        # A leaf without weight, which only a root can be, leaves its rows as they are.
        self.values = np.where(total[:, -1] > 0, np.sign(ranks) * sizes.astype(np.float64), 0.0)
