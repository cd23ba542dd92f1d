"""Padding to whole SIMD vectors, which the kernels expect of many arrays."""

from __future__ import annotations

import math

import numpy as np

from dask_dml._math.kernels import LANES
from dask_dml._utils.typing import Array


def pad_length(length: int) -> int:
    """Round a length up to a multiple of `LANES`."""
    return math.ceil(length / LANES) * LANES


def pad_with_zeros(values: Array) -> Array:
    """Return a C-ordered float64 copy, whose last axis is padded to a multiple of `LANES`."""
    length = values.shape[-1]
    padded = np.zeros((*values.shape[:-1], pad_length(length)))
    padded[..., :length] = values
    return padded
