"""Detection of target leakage: single features that perfectly predict the class."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import issparse

from dask_dml._data.values.names import select_names
from dask_dml._engine.query import Block, Query
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.keyed import drop_empty_columns
from dask_dml._math.matrix.operations import BlockMatrix, as_dense

# The check inspects at most `_MAX_ROWS` rows. It is skipped as inconclusive if there are fewer than
# `_MIN_ROWS` rows in total, or fewer than `_MIN_CLASS_ROWS` in either class.
_MAX_ROWS = 4_096
_MIN_ROWS = 1_000
_MIN_CLASS_ROWS = 50


@dataclass(frozen=True)
class LeakageQuery(Query[Any]):
    """Looks for leaky features in the first block. Their names are the keys of the answer."""

    names: Sequence[str]

    def __call__(self, block: Block) -> dict[str, int]:
        return dict.fromkeys(detect_leaky_features(block.X, block.y, self.names), 1)

    def needed_blocks(self) -> list[int]:
        return [0]


def detect_leaky_features(X: BlockMatrix, y: NDArray[Any], names: Sequence[str]) -> list[str]:
    """Return the names of features that perfectly separate two classes on their own.

    - ``X``, shape (n, p): only the first few thousand rows are inspected.
    - ``y``, shape (n,): the class labels.
    - ``names``: the feature names. One-hot encoded features have names like "state=late".

    The list is empty unless there are exactly two classes, with enough rows to be conclusive.
    """
    X = X[:_MAX_ROWS]
    y = np.asarray(y)[:_MAX_ROWS]
    classes, counts = np.unique(y, return_counts=True)
    if len(classes) != 2 or len(y) < _MIN_ROWS or counts.min() < _MIN_CLASS_ROWS:
        return []
    in_first_class = y == classes[0]
    in_second_class = y == classes[1]

    leaky_categorical = []
    if isinstance(X, CategoricalBlock):
        for offset, codes in zip(X.offsets, X.codes.T, strict=True):
            shares_a_category = np.isin(codes[in_first_class], codes[in_second_class]).any()
            if not shares_a_category:
                one_hot_name = names[int(offset)]
                column, _, _ = one_hot_name.rpartition("=")
                leaky_categorical.append(column or one_hot_name)
        X = X.numbers

    if issparse(X):
        columns, X = drop_empty_columns(X)
        names = select_names(names, columns)
    first_lower, first_upper = _compute_ranges(X[in_first_class])
    second_lower, second_upper = _compute_ranges(X[in_second_class])
    is_below = first_upper < second_lower
    is_above = first_lower > second_upper
    leaky_numeric = [names[j] for j in np.flatnonzero(is_below | is_above).tolist()]
    return leaky_numeric + leaky_categorical


def _compute_ranges(X: Any) -> tuple[NDArray[Any], NDArray[Any]]:
    return np.ravel(as_dense(X.min(axis=0))), np.ravel(as_dense(X.max(axis=0)))
