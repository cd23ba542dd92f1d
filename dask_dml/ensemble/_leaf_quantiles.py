"""Weighted quantiles of the residuals in each leaf, computed by a two-pass radix selection.

Each residual is mapped to a 20-bit integer, its *rank*. Ranks sort in the same order as residuals,
and keep 12 significant bits of their values. A rank is split into two 10-bit digits. A histogram of
the upper digits gives the upper digit of the quantile. A second histogram, restricted to the
samples with that upper digit, gives the lower digit.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.typing import Array
from dask_dml.ensemble._binning import BinLayout

_DIGIT_BITS = 10
_DROPPED_BITS = 12
_WITHOUT_SIGN = 0x7FFFFFFF
_ZERO = 1 << (2 * _DIGIT_BITS - 1)  # the integer that `rank_residuals` maps a residual of 0 to
# A digit is binned like a single wide feature. There is one bin per value of the digit, plus bin 0
# for the samples that are left out.
DIGIT_LAYOUT = BinLayout(
    n_narrow=0,
    offsets=np.array([0, 1 + (1 << _DIGIT_BITS)], np.int64),
    zero_bins=np.zeros(1, np.int64),
    is_category=np.zeros(1, np.uint8),
)


def rank_residuals(residuals: Array) -> NDArray[np.int32]:
    """Map residuals to 20-bit integers that sort in the same order."""
    # A residual that overflows float32 becomes infinite, which still sorts correctly.
    with np.errstate(over="ignore"):
        bits = residuals.astype(np.float32).view(np.int32)
    # Without the sign, the bits of floats sort like their magnitudes. We round off the last ones.
    half = 1 << (_DROPPED_BITS - 1)
    magnitude = ((bits & _WITHOUT_SIGN) + half) >> _DROPPED_BITS
    return np.where(bits < 0, _ZERO - magnitude, _ZERO + magnitude)


def _restore_residuals(ranks: NDArray[Any]) -> Array:
    """Invert `rank_residuals`, up to its rounding."""
    signed_ranks = ranks - _ZERO
    magnitudes = (np.abs(signed_ranks) << _DROPPED_BITS).astype(np.int32).view(np.float32)
    return np.asarray(np.sign(signed_ranks) * magnitudes.astype(np.float64))


def bin_digits(
    ranks: NDArray[np.int32], upper: NDArray[np.int64] | None = None
) -> NDArray[np.uint8]:
    """Return a histogram bin for each 20-bit integer from `rank_residuals`.

    By default, the bin is 1 plus the integer's upper 10 bits. If ``upper`` is given, the bin is 1
    plus the lower 10 bits where the upper bits equal ``upper``, and 0 elsewhere. Each bin is stored
    as two bytes, as the histogram kernels expect, so the result has shape (n, 2).
    """
    upper_digits = ranks >> _DIGIT_BITS
    if upper is None:
        bins = 1 + upper_digits
    else:
        lower_digits = ranks & ((1 << _DIGIT_BITS) - 1)
        bins = np.where(upper_digits == upper, 1 + lower_digits, 0)
    return bins.astype("<u2").view(np.uint8).reshape(-1, 2)


def _find_first_reaching(cumulative: NDArray[Any], targets: Array) -> NDArray[np.int64]:
    """Return the first bin of each leaf at which the cumulative weight reaches its target."""
    return np.asarray((cumulative >= targets[:, None]).argmax(axis=1))


class QuantileSearch:
    """Computes the ``level`` quantile, between 0 and 1, of the residuals in each given leaf.

    The quantiles are 20-bit integers from `rank_residuals`, determined 10 bits at a time. Call
    `narrow` twice with a histogram of sample weights, shape (leaves, bins): first for the upper 10
    bits, then for the lower 10. After that, ``values`` holds the quantiles as floats, one per leaf.
    """

    def __init__(self, level: float, leaves: NDArray[np.int64]) -> None:
        self._level = level
        self.leaves = leaves
        self.upper = np.empty(0, np.int64)
        # The first pass locates the bin that contains each quantile (`upper`). This is how much
        # sample weight within that bin lies at or below the quantile.
        self._remaining_weight = np.empty(0)
        self.values: Array | None = None

    def narrow(self, weight: NDArray[np.int64]) -> None:
        """Determine the next 10 bits of each leaf's quantile from a histogram of those bits."""
        is_first_pass = len(self.upper) == 0
        weight = weight[:, 1:]  # Bin 0 holds the samples that are left out.
        cumulative = weight.cumsum(axis=1)
        if is_first_pass:
            # Weights are integers, so a target of at least 1 skips the empty bins at the start.
            target_weight = np.maximum(self._level * cumulative[:, -1], 1.0)
            self.upper = _find_first_reaching(cumulative, target_weight)
            # The second pass sees only the chosen bin, so discount the weight in the bins below.
            weight_below = (cumulative - weight)[np.arange(len(self.upper)), self.upper]
            self._remaining_weight = target_weight - weight_below
            return

        lower = _find_first_reaching(cumulative, self._remaining_weight)
        quantiles = _restore_residuals((self.upper << _DIGIT_BITS) + lower)
        # A leaf with zero weight, which can only be the root, gets the value 0.
        has_weight = cumulative[:, -1] > 0
        self.values = np.where(has_weight, quantiles, 0.0)
