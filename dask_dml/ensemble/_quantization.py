"""How finely the gradients of boosting are rounded to integers.

Histograms are built from integers, whose sum does not depend on the order of addition. A sample's
gradient, hessian and count are packed into one 64-bit integer, so a single addition updates all
three. After at most 8,191 samples, the packed sums are flushed to the histograms, which hold
32-bit integers, or 64-bit integers for very large datasets. `_math/kernels/trees/scales.cpp`
chooses the quantization so that neither packed sums nor histograms can overflow.

If a few samples are so much larger than the others that packing would round those to zero, the
gradients and hessians are instead converted to 64-bit integers and added separately.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

# Above this many samples, 32-bit sums would leave less than 8 quantization steps per sample, and
# from 2**31 samples on, the counts would overflow.
_MAX_SAMPLES_FOR_INT32 = 2**27
# See `GradientScale` in `_math/kernels/trees/gradients.h`.
GRADIENT_SCALE = np.dtype(
    [
        ("gradient", np.float64),
        ("hessian", np.float64),
        ("hessian_bits", np.int64),
        ("min_hessian", np.float64),
    ],
    align=True,
)

Integers = NDArray[np.signedinteger[Any]]  # see `choose_histogram_dtype`


def choose_histogram_dtype(n_samples: int) -> np.dtype[Any]:
    """Return int32, which halves the network traffic, unless the dataset is too large for it."""
    return np.dtype(np.int32 if n_samples <= _MAX_SAMPLES_FOR_INT32 else np.int64)


class GradientStats(NamedTuple):
    """The maxima and totals of the gradients and hessians, used to choose their quantization.

    Each field is a number for a single tree, or an array with one entry per tree. The maxima are
    rounded, since each is one row's value.
    """

    max_gradient: Any
    max_hessian: Any
    total_gradient: Any  # sum of the absolute values
    total_hessian: Any
    max_hessian_fraction: Any  # rounded up to 1, unless all hessians are integers
    signed_gradient: Any  # sum of the gradients with their signs


class ScaleRule(NamedTuple):
    """What the choice of each tree's `GradientScale` depends on, apart from the gradients."""

    sum_bits: int  # of a histogram's packed integers, without the sign
    min_hessian_leaf: float
    # Such hessians depend on the unit of the target, so that limit is multiplied by their mean.
    has_relative_hessian: bool
