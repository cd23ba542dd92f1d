"""scikit-learn's scalers, extended to data of any size; see `_base.py`."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial, wraps
from inspect import signature
from numbers import Real
from typing import Any, ClassVar, Self

import numpy as np
import pandas as pd
import sklearn.preprocessing
from scipy.sparse import csc_array, csc_matrix, csr_array, csr_matrix
from scipy.special import ndtri
from sklearn.utils.validation import FLOAT_DTYPES, check_array, validate_data

from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.collections.conversion import compute_known_columns, unwrap_if_array
from dask_dml._data.collections.coordinates import read_coordinates
from dask_dml._data.collections.dask_arrays import refuse_extra_dimensions
from dask_dml._data.encoding.surrogate import SurrogateSample, reduce_known
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.inputs.transformer_input import TransformerInput
from dask_dml._data.values.dtypes import is_numpy_number
from dask_dml.preprocessing._base import NumberTransformer
from dask_dml.preprocessing._input import as_matrix, count_one_hot, name_features, open_in_memory
from dask_dml.preprocessing._numbers import check_features, count_features, select_numbers


class _Scaler(NumberTransformer):
    """Remembers the precision in which the training data is scaled, which an export must match."""

    _learns_from_sums = True
    _training_dtype: str | None = None

    def _open_training(self, X: object) -> TransformerInput:
        opened = super()._open_training(_without_strides(X))
        self._training_dtype = _infer_float_dtype(opened.dtypes)
        return opened


def _infer_float_dtype(dtypes: set[Any]) -> str:
    """Return the name of the dtype to which scikit-learn's scalers convert their input."""
    if dtypes and all(map(is_numpy_number, dtypes)):
        common = np.result_type(*dtypes)
        return common.name if common in FLOAT_DTYPES else "float64"
    return "float64"


def _without_strides(X: object) -> object:
    """Copy a sparse X with strided arrays, which SciPy allows but scikit-learn's kernels do not."""
    if not isinstance(X, csr_array | csr_matrix | csc_array | csc_matrix):
        return X
    is_contiguous = all(array.flags.c_contiguous for array in (X.data, X.indices, X.indptr))
    return X if is_contiguous else X.copy()


def _wrap_partial_fit(method: Callable[..., object]) -> Callable[..., Any]:
    """Make scikit-learn's `partial_fit` open and check its input like our other methods."""

    @supervised
    @wraps(method)
    def partial_fit(self: _Scaler, X: Any, *args: Any, **options: Any) -> Any:
        refuse_extra_dimensions(X)
        check_coordinates(self, X)
        is_first_call = not hasattr(self, "n_features_in_")
        if n_one_hot := count_one_hot(X) if is_first_call else self._n_one_hot:
            rows = open_rows(X)
            fitted = copy(self)
            if not is_first_call:
                check_features(self, rows)
                fitted = self._for_numbers()
            fitted.partial_fit(select_numbers(rows, n_one_hot), *args, **options)
            names = getattr(self, "feature_names_in_", rows.names)
            self._adopt(fitted, n_one_hot, count_features(rows), names)
            return self
        if is_first_call or hasattr(self, "feature_names_in_"):
            X = name_features(X)
        bound = signature(method).bind(self, _without_strides(X), *args, **options).arguments
        del bound["self"]
        arguments = {name: unwrap_if_array(value, name) for name, value in bound.items()}
        method(self, **arguments)
        # Keep a dtype that is already set: within `fit`, X may be only a surrogate of the data.
        if self._training_dtype is None:
            self._training_dtype = _infer_float_dtype(open_in_memory(arguments["X"]).dtypes)
        remember_coordinates(self, self._coordinates or read_coordinates(X))
        return self

    return partial_fit


class StandardScaler(_Scaler, sklearn.preprocessing.StandardScaler):
    """Standardize features to zero mean and unit variance.

    Parameters and attributes are the same as in `sklearn.preprocessing.StandardScaler`. Dask arrays
    and DataFrames, files and datasets are fitted in one pass and transformed lazily.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import StandardScaler
    >>> StandardScaler().fit_transform(da.from_array([[1.0], [3.0]])).compute().round(2).tolist()
    [[-1.0], [1.0]]
    """

    _neutral_values: ClassVar = {"mean_": 0, "var_": 1, "scale_": 1, "n_samples_seen_": 0}
    _column_attributes = tuple(_neutral_values)

    partial_fit = _wrap_partial_fit(sklearn.preprocessing.StandardScaler.partial_fit)

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None, **params: Any) -> Self:
        """Compute the mean and variance. ``sample_weight`` is only supported for in-memory data."""
        if not isinstance(sample_weight, Real | None):  # a scalar applies to all samples
            sample_weight = compute_known_columns(sample_weight=sample_weight)["sample_weight"]
        return super().fit(X, y, sample_weight=sample_weight, **params)

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        """Let scikit-learn set all attributes, and then put in the moments of the whole table."""
        self._fit_matrix(X.counted)
        n, mean, variance = X.moments()
        # As in scikit-learn, this is one number unless missing values make the counts differ.
        self.n_samples_seen_ = n[0] if n.min() == n.max() else n
        if self.with_mean or self.with_std:
            self.mean_ = mean
        if self.with_std:
            self.var_ = variance
            # As in scikit-learn, a feature is constant if its variance is within rounding error.
            eps = np.finfo(np.float64).eps
            is_constant = variance <= n * eps * variance + (n * mean * eps) ** 2
            self.scale_ = np.where(is_constant, 1.0, np.sqrt(variance))


class MinMaxScaler(_Scaler, sklearn.preprocessing.MinMaxScaler):
    """Scale each feature to a given range.

    Parameters and attributes are the same as in `sklearn.preprocessing.MinMaxScaler`. Dask arrays
    and DataFrames, files and datasets are fitted in one pass and transformed lazily.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import MinMaxScaler
    >>> X = da.from_array([[10.0], [20.0], [50.0]], chunks=2)
    >>> MinMaxScaler().fit_transform(X).compute().round(2).tolist()
    [[0.0], [0.25], [1.0]]
    """

    _neutral_values: ClassVar = {
        "min_": 0,
        "scale_": 1,
        "data_min_": 0,
        "data_max_": 1,
        "data_range_": 1,
    }
    _column_attributes = tuple(_neutral_values)

    partial_fit = _wrap_partial_fit(sklearn.preprocessing.MinMaxScaler.partial_fit)

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        self._fit_matrix(X.counted)
        self.n_samples_seen_ = X.n_rows


class RobustScaler(_Scaler, sklearn.preprocessing.RobustScaler):
    """Scale features by their median and quantile range, which are robust to outliers.

    Parameters and attributes are the same as in `sklearn.preprocessing.RobustScaler`. Dask arrays
    and DataFrames, files and datasets are fitted in one pass and transformed lazily.

    For such input, quantiles are estimated from a random sample, which contains every row of a
    small table. With up to 32 features, the sample has 65,536 rows and the rank error is below
    0.5 % with 99 % probability. With 512 features or more, it has 4,096 rows and the rank error is
    below 2 %. If parties hold the rows, quantiles come from counts on a grid; see the guide to
    federated learning.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import RobustScaler
    >>> X = da.from_array([[1.0], [2.0], [3.0], [4.0], [103.0]], chunks=3)
    >>> RobustScaler().fit_transform(X).compute().ravel().round(2).tolist()
    [-1.0, -0.5, 0.0, 0.5, 50.0]
    """

    _neutral_values: ClassVar = {"center_": 0, "scale_": 1}
    _column_attributes = tuple(_neutral_values)
    _needs_quantiles = True

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        # scikit-learn loops over the columns in Python, so we compute the quantiles ourselves.
        # Its `fit` gets a dummy value, and only checks the parameters.
        self._fit_matrix(pd.DataFrame([0.0]))
        validate_data(self, X, skip_check_array=True)  # records the real columns
        matrix = as_matrix(X.sampled_rows)
        sample = check_array(
            X.sampled_rows if matrix is None else matrix,
            dtype=FLOAT_DTYPES,
            ensure_all_finite="allow-nan",
            input_name="X",
        )
        if self.with_centering:
            self.center_ = reduce_known(np.median, sample)
        if self.with_scaling:
            low, high = reduce_known(partial(np.percentile, q=self.quantile_range), sample)
            is_constant = high - low < 10 * np.finfo(high.dtype).eps
            self.scale_ = np.where(is_constant, 1.0, high - low)
            if self.unit_variance:
                # The distance between the same two quantiles of a standard normal distribution.
                normal_range = np.diff(ndtri(np.divide(self.quantile_range, 100.0)))
                self.scale_ = self.scale_ / normal_range
