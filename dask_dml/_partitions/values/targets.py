"""The kinds of target that an estimator can learn from."""

from __future__ import annotations

from enum import Enum

import numpy as np
from numpy.typing import ArrayLike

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
