"""The kinds of target that an estimator can learn from."""

from __future__ import annotations

from enum import Enum

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dask_dml._utils.typing import Array
from dask_dml.errors import DataError

# This hint is appended to the error when a regression target contains strings.
TEXT_ADVICE = (
    "to predict classes, use a classifier such as LogisticRegression, or give a custom model "
    "scikit-learn's ClassifierMixin"
)


class TargetKind(Enum):
    """The type of target: class labels, continuous values, or none (unsupervised)."""

    CLASSES = "classes"
    NUMBERS = "numbers"
    NONE = "none"


def count_numbers(y: ArrayLike) -> int:
    """Count the distinct values of a numeric target. Returns 0 for text and booleans."""
    values = np.asarray(y)
    return len(np.unique(values)) if values.dtype.kind in "iuf" else 0


def read_weights(sample_weight: NDArray[np.generic], block: int) -> Array:
    """Return the weights of a block as floats, or raise DataError if any is invalid."""
    try:
        weight = np.asarray(sample_weight, np.float64)
    except (TypeError, ValueError) as error:
        raise DataError(f"sample_weight of block {block} must hold numbers: {error}") from error
    bad = np.flatnonzero(~(np.isfinite(weight) & (weight >= 0.0)))
    if len(bad):
        raise DataError(
            f"sample_weight[{bad[0]}] of block {block} is {weight[bad[0]]}: "
            "weights must be finite and not negative"
        )
    return weight
