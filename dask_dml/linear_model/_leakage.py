"""Detection of target leakage: single features that perfectly predict the class."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._matrix.categorical import CategoricalBlock
from dask_dml._matrix.operations import as_dense

# The check inspects at most `_MAX_ROWS` rows. It is skipped as inconclusive if there are fewer than
# `_MIN_ROWS` rows in total, or fewer than `_MIN_CLASS_ROWS` in either class.
_MAX_ROWS = 4_096
_MIN_ROWS = 1_000
_MIN_CLASS_ROWS = 50


def detect_leaky_features(X: Any, y: NDArray[Any], names: Sequence[str]) -> list[str]:
    """Return the names of features that perfectly separate two classes on their own.

    - ``X``, shape (n, p): only the first few thousand rows are inspected.
    - ``y``, shape (n,): the class labels.
    - ``names``: the feature names. One-hot encoded features have names like "state=late".
    """
    X = X[:_MAX_ROWS]
    y = np.asarray(y)[:_MAX_ROWS]
    classes, counts = np.unique(y, return_counts=True)
    if len(classes) != 2 or len(y) < _MIN_ROWS or counts.min() < _MIN_CLASS_ROWS:
        return []
    class_masks = (y == classes[0], y == classes[1])
    leaky_categorical = []
    if isinstance(X, CategoricalBlock):
        for first, size, codes in zip(X.offsets, X.sizes, X.codes.T, strict=True):
            category_counts = [
                np.bincount(codes[mask] + 1, minlength=size + 1) for mask in class_masks
            ]
            if not np.any(np.minimum(*category_counts)):
                leaky_categorical.append(names[int(first)].rpartition("=")[0] or names[int(first)])
        X = X.numbers
    numbers = np.asarray(as_dense(X))
    lowest, highest = (
        [extreme(numbers[mask], axis=0) for mask in class_masks] for extreme in (np.min, np.max)
    )
    is_separated = (highest[0] < lowest[1]) | (highest[1] < lowest[0])
    return [*(names[j] for j in np.flatnonzero(is_separated).tolist()), *leaky_categorical]
