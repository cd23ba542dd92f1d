"""What the tasks of a lazy prediction call. Workers import this without the estimators."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import dask.array as da
import numpy as np
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.collections.column_sums import ColumnSum
from dask_dml._data.collections.conversion import check_finite
from dask_dml._data.collections.dask_arrays import has_column_chunks
from dask_dml._math.matrix.keyed import KeyedValues, drop_empty_columns
from dask_dml._math.matrix.operations import BlockMatrix, is_csr
from dask_dml._utils.typing import Array

# A function that converts raw predictions of shape (n, K) to outputs of shape (n,) or (n, m).
Finish = Callable[[Array], NDArray[Any]]


class LinearSum(ColumnSum):
    """The prediction of a linear model, whose only parameter is ``coef``."""

    may_cross_parties = True

    def map(self, X: da.Array, dtype: DTypeLike, across: tuple[int, ...]) -> da.Array:
        if has_column_chunks(X) or not is_csr(X._meta):
            return super().map(X, dtype, across)
        # Most coefficients of a wide sparse model are 0, and need not travel.
        contribution = partial(multiply_sparse, coef=KeyedValues.of(self.parameters["coef"]))
        compact = replace(self, contribution=contribution, parameters={})
        return ColumnSum.map(compact, X, dtype, across)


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
