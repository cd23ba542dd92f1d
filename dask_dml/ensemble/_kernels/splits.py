"""What the forests' kernels need to know about the features."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numba import types
from numpy.typing import NDArray

from dask_dml._numerics.matrix.kernels.jit import (
    read_only,
    record,
)


class FeatureInfo(NamedTuple):
    """What the search needs to know about each feature; see `BinLayout` and `TreeParameters`."""

    offsets: NDArray[np.int64]
    zero_bins: NDArray[np.int64]
    monotonic_cst: NDArray[np.int64]


FEATURE_INFO = record(
    FeatureInfo,
    offsets=read_only(1, np.int64),
    zero_bins=read_only(1, np.int64),
    monotonic_cst=read_only(1, np.int64),
)


def category_flags_type(has_categories: bool) -> Any:
    """Return the type of the argument ``category_flags``, which is None for numeric data."""
    return read_only(1, np.uint8) if has_categories else types.none
