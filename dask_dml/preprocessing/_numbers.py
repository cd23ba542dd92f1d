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

from dask_dml._inputs.containers import RowFunction
from dask_dml._inputs.rows import Rows
from dask_dml._numerics.matrix.categorical import CategoricalBlock
from dask_dml._numerics.matrix.operations import BlockMatrix, as_csr, as_dense
from dask_dml._partitions.collections.dask_arrays import RowArray
from dask_dml._runtime.runtime import default_runtime


def select_numbers(rows: Rows, n_numbers: int) -> RowArray:
    """Return the first features as dense rows. A column of zeros stands in if there are none."""
    width = max(n_numbers, 1)
    function = RowFunction(
        partial(_copy_numbers, n_numbers, rows.dtype),
        rows.dtype,
        row_shape=(width,),
        estimator=None,
        check_width=lambda n_columns: None,
        name_features=lambda: pd.RangeIndex(width),
        place=default_runtime().place,
    )
    return rows.map(function)


def map_numbers(
    rows: Rows,
    convert: Callable[[NDArray[Any]], NDArray[Any]],
    step: Any,
    names: pd.Index[Any],
    check_width: Callable[[int], None],
) -> RowArray:
    """Convert the numbers before a step's one-hot features, to give features with these names."""
    n_one_hot = step._n_one_hot
    function = RowFunction(
        partial(_convert_numbers, convert, n_one_hot, len(names) - n_one_hot, rows.dtype),
        rows.dtype,
        row_shape=(len(names),),
        estimator=step,
        check_width=check_width,
        name_features=lambda: names,
        place=default_runtime().place,
        group_sizes=rows.group_sizes if sum(rows.group_sizes) == n_one_hot else (),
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
    convert: Callable[[NDArray[Any]], NDArray[Any]],
    n_one_hot: int,
    n_converted: int,
    dtype: DTypeLike,
    X: BlockMatrix,
) -> BlockMatrix:
    n_rows, n_features = X.shape
    n_numbers = n_features - n_one_hot
    numbers = np.empty((n_rows, n_converted), dtype)
    if n_rows and n_numbers:  # scikit-learn rejects empty input.
        numbers[:] = convert(_copy_numbers(n_numbers, dtype, X))
    if isinstance(X, CategoricalBlock) and sum(X.sizes) == n_one_hot:
        return CategoricalBlock(numbers, X.codes, X.sizes)
    one_hot = X[:, n_numbers:]
    if issparse(X):
        return csr_array(hstack([as_csr(numbers), as_csr(one_hot)]))
    return np.hstack([numbers, as_dense(one_hot)], dtype=dtype)
