"""Applies a column-wise transformer to the numbers of rows that end in one-hot features.

Those features are stored as category codes, which cannot be centered or scaled, and have no gaps.
So they pass through. The step remembers how many there are, as ``_n_one_hot``, and treats them
alike if later rows spell them out in an array or a frame.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import DTypeLike, NDArray
from scipy.sparse import csr_array, hstack, issparse
from sklearn.base import BaseEstimator
from sklearn.utils.validation import validate_data

from dask_dml._call.runtime.runtime import default_runtime
from dask_dml._data.collections.dask_arrays import RowArray
from dask_dml._data.inputs.containers import BlockFunction, RowFunction
from dask_dml._data.inputs.rows import Rows
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml._math.matrix.operations import BlockMatrix, as_csr, as_dense
from dask_dml.errors import DataError


def count_features(rows: Rows) -> int:
    """Return the number of columns, without reading lazy rows."""
    X: Any = rows.container.collection if rows.is_lazy else rows.features()
    if X.ndim != 2:
        raise DataError(f"Expected 2D array, got {X.ndim}D array instead: reshape X")
    return int(X.shape[1])


def check_features(step: BaseEstimator, rows: Rows) -> None:
    """Compare the number and the names of the features with those in `fit`."""
    empty: object = np.empty((0, count_features(rows)))
    if hasattr(step, "feature_names_in_") and rows.names:
        if rows.names == step.feature_names_in_.tolist():  # It is slow for many categories.
            return
        empty = pd.DataFrame(columns=rows.names)
    validate_data(step, empty, reset=False, skip_check_array=True)


def select_numbers(rows: Rows, n_one_hot: int) -> RowArray:
    """Return the features before the one-hot ones. If there are none, zeros stand in for them."""
    n_numbers = count_features(rows) - n_one_hot
    select = partial(_copy_numbers, n_numbers, rows.dtype)
    names = rows.names[:n_numbers] if rows.is_pinned and rows.names else []  # for a study's errors
    return _map_blocks(rows, select, pd.Index(names or range(max(n_numbers, 1))), group_sizes=())


def map_numbers(
    rows: Rows,
    convert: Callable[[NDArray[Any]], BlockMatrix],
    step: BaseEstimator,
    names: pd.Index[Any],
) -> RowArray:
    """Convert the numbers before a step's one-hot features, to give features with these names."""
    n_one_hot = step._n_one_hot
    function = partial(_convert_numbers, convert, n_one_hot, len(names) - n_one_hot, rows.dtype)
    keeps_codes = sum(rows.group_sizes) == n_one_hot
    if issparse(getattr(rows.container.collection, "_meta", None)) and not rows.group_sizes:
        raise DataError(
            f"X is lazy and sparse, but {type(step).__name__} was fitted on category codes: pass "
            "the rows in the same form, or compute them first"
        )
    return _map_blocks(rows, function, names, rows.group_sizes if keeps_codes else ())


def _map_blocks(
    rows: Rows, apply: BlockFunction, names: pd.Index[Any], group_sizes: tuple[int, ...]
) -> RowArray:
    function = RowFunction(
        apply,
        rows.dtype,
        row_shape=(len(names),),
        estimator=None,
        check_width=lambda n_columns: None,  # The callers have checked it.
        name_features=lambda: names,
        place=default_runtime().place,
        group_sizes=group_sizes,
    )
    return rows.map(function)


def _copy_numbers(n_numbers: int, dtype: DTypeLike, X: BlockMatrix) -> NDArray[Any]:
    """Return a copy, since a step with ``copy=False`` changes its input."""
    if not n_numbers:
        return np.zeros((X.shape[0], 1), dtype)
    if isinstance(X, CategoricalBlock) and X.numbers.shape[1] == n_numbers:
        return np.array(X.numbers, dtype, order="C")
    return np.array(as_dense(X[:, :n_numbers]), dtype, order="C")


def _convert_numbers(
    convert: Callable[[NDArray[Any]], BlockMatrix],
    n_one_hot: int,
    n_converted: int,
    dtype: DTypeLike,
    X: BlockMatrix,
) -> BlockMatrix:
    """Convert the numbers of a block, and keep its last ``n_one_hot`` columns as they are.

    X has the shape (n, n_numbers + n_one_hot), and the result (n, n_converted + n_one_hot). Codes
    stay codes, and sparse rows stay sparse.
    """
    n_rows, n_features = X.shape
    n_numbers = n_features - n_one_hot
    numbers = np.empty((n_rows, n_converted), dtype)
    if n_rows and n_numbers:  # scikit-learn rejects empty input.
        numbers[:] = as_dense(convert(_copy_numbers(n_numbers, dtype, X)))
    if isinstance(X, CategoricalBlock) and sum(X.sizes) == n_one_hot:
        return CategoricalBlock(numbers, X.codes, X.sizes)
    one_hot = X[:, n_numbers:]
    if issparse(X):
        return csr_array(hstack([as_csr(numbers), as_csr(one_hot)]))
    return np.hstack([numbers, as_dense(one_hot)], dtype=dtype)
