"""Weighted quantiles of the residuals in each leaf, computed by a two-pass radix selection.

Each residual is mapped to a 20-bit integer that preserves the order and 12 significant bits, and
that integer is split into two 10-bit digits. A histogram of the upper digits gives the upper digit
of the quantile. A second histogram, restricted to the samples with that upper digit, gives the
lower digit.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.typing import Array

_DIGIT_BITS, _DROPPED_BITS = 10, 12
_ZERO = 1 << (2 * _DIGIT_BITS - 1)  # rank of a residual of 0
# Histogram offsets, as in `Binner.offsets`, for one digit. Bin 0 collects the excluded samples.
OFFSETS = np.array([0, 1 + (1 << _DIGIT_BITS)])


def rank_residuals(residuals: Array) -> NDArray[np.int32]:
    """Map residuals to 20-bit integers that sort in the same order."""
    with np.errstate(over="ignore"):  # Overflow is harmless, as infinity has a rank too.
        bits = residuals.astype(np.float32).view(np.int32)
    size = ((bits & 0x7FFFFFFF) + (1 << (_DROPPED_BITS - 1))) >> _DROPPED_BITS
    return np.where(bits < 0, _ZERO - size, _ZERO + size)


def bin_digits(
    ranks: NDArray[np.int32], upper: NDArray[np.int64] | None = None
) -> NDArray[np.uint8]:
    """Bin the ranks by their upper digit or, if ``upper`` is given, by their lower digit.

    In the second case, samples whose upper digit differs from ``upper`` go to bin 0. The result has
    shape (n, 2), which is the layout of one wide feature; see `_kernels`.
    """
    bins = 1 + (ranks >> _DIGIT_BITS)
    if upper is not None:
        lower = 1 + (ranks & ((1 << _DIGIT_BITS) - 1))
        bins = np.where(bins == 1 + upper, lower, 0)
    return bins.astype("<u2").view(np.uint8).reshape(-1, 2)


class QuantileSearch:
    """Computes the ``level`` quantile, between 0 and 1, of the residuals in each given leaf.

    Call `narrow` twice with the total sample weight per bin, shape (leaves, bins): first for the
    upper digits, then for the lower digits. After that, ``values`` holds the quantiles, shape
    (leaves,).
    """

    def __init__(self, level: float, leaves: Sequence[int]) -> None:
        self._level, self.leaves = level, tuple(leaves)
        self.upper = np.empty(0, np.int64)
        # After the first pass: the weight still needed to reach each quantile, counted from the
        # start of the bin `upper`.
        self._remaining_weight = np.empty(0)
        self.values: Array | None = None

    def narrow(self, weight: NDArray[np.int64]) -> None:
        """Determine the next digit of each quantile from that digit's histograms."""
        weight = weight[:, 1:]
        total = weight.cumsum(axis=1)
        if not len(self.upper):
            self._remaining_weight = np.maximum(self._level * total[:, -1], 1.0)
        digits = (total >= self._remaining_weight[:, None]).argmax(axis=1)
        if not len(self.upper):
            self.upper, every = digits, np.arange(len(digits))
            self._remaining_weight -= (total - weight)[every, digits]
            return
        ranks = (self.upper << _DIGIT_BITS) + digits - _ZERO
        sizes = (np.abs(ranks) << _DROPPED_BITS).astype(np.int32).view(np.float32)
        # A leaf with zero weight, which can only be the root, gets the value 0.
        self.values = np.where(total[:, -1] > 0, np.sign(ranks) * sizes.astype(np.float64), 0.0)
