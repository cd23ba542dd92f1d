"""What the tasks of a lazy prediction call. Workers import this without the estimators."""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._numerics.matrix.keyed import KeyedValues, drop_empty_columns
from dask_dml._numerics.matrix.operations import BlockMatrix
from dask_dml._partitions.conversion import check_finite
from dask_dml._partitions.parties.region_key import RegionKey
from dask_dml._utils.typing import Array

# A function that converts raw predictions of shape (n, K) to outputs of shape (n,) or (n, m).
Finish = Callable[[Array], NDArray[Any]]


def add_masked(finish: Finish, key: RegionKey, *contributions: object) -> NDArray[Any]:
    with np.errstate(over="ignore"):  # `finish` reports any overflow.
        return finish(reduce(np.add, map(key.unmask, contributions)))


def multiply(X: Any, coef: Array) -> Array:
    return np.asarray(X @ coef.T, dtype=np.float64)


def multiply_sparse(X: BlockMatrix, coef: KeyedValues) -> Array:
    columns, narrow = drop_empty_columns(X)
    return multiply(narrow, coef.take(columns))


def add_intercept(products: Array, intercept: Array, finish: Finish) -> NDArray[Any]:
    with np.errstate(over="ignore"):  # `check_finite` reports any overflow
        raw_prediction = products + intercept
    check_finite(raw_prediction)
    return finish(raw_prediction)


def predict_labels(classes: NDArray[Any], raw_prediction: Array) -> NDArray[Any]:
    is_binary = raw_prediction.shape[1] == 1
    if is_binary:
        indices = (raw_prediction[:, 0] > 0.0).astype(np.intp)
    else:
        indices = raw_prediction.argmax(axis=1)
    return np.asarray(classes[indices])
