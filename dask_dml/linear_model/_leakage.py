"""Finds columns that give the target away."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._matrix.categorical import CategoricalBlock

# Rows that are looked at, the fewest that tell anything, and those that each class must have.
_ROWS, _FEWEST_ROWS, _ROWS_OF_CLASS = 4_096, 1_000, 50


def find_telling_columns(X: Any, y: NDArray[Any], names: Sequence[str]) -> list[str]:
    """Return the columns that alone tell two classes apart, without an exception.

    - ``X``, shape (n, p): only the first few thousand rows are looked at.
    - ``y``, shape (n,).
    - ``names``: names of the features. Those of categories are like "state=late".
    """
    X, y = X[:_ROWS], np.asarray(y)[:_ROWS]
    classes, counts = np.unique(y, return_counts=True)
    if len(classes) != 2 or len(y) < _FEWEST_ROWS or counts.min() < _ROWS_OF_CLASS:
        return []
    sides = (y == classes[0], y == classes[1])
    found = []
    if isinstance(X, CategoricalBlock):
        for first, size, codes in zip(X.offsets, X.sizes, X.codes.T, strict=True):
            levels = [np.bincount(codes[own] + 1, minlength=size + 1) for own in sides]
            if not np.any(np.minimum(*levels)):
                found.append(names[int(first)].rpartition("=")[0] or names[int(first)])
        X = X.numbers
    numbers = X.toarray() if hasattr(X, "toarray") else np.asarray(X)
    lowest, highest = (
        [extreme(numbers[own], axis=0) for own in sides] for extreme in (np.min, np.max)
    )
    is_apart = (highest[0] < lowest[1]) | (highest[1] < lowest[0])
    return [*(names[j] for j in np.flatnonzero(is_apart).tolist()), *found]
