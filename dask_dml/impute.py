"""Imputation of missing values in tables and matrices of any size."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import Any, ClassVar

import numpy as np
import pandas as pd
import sklearn.impute
from dask.delayed import delayed
from numpy.typing import ArrayLike, DTypeLike, NDArray
from sklearn.base import OneToOneFeatureMixin
from sklearn.utils.validation import validate_data

from dask_dml._call.runtime.party_sums import open_party_sums
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.compute import compute_sum
from dask_dml._data.collections.raw_columns import Category, RawColumns, drop_blank
from dask_dml._data.encoding.surrogate import SurrogateSample, reduce_known
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.values.dtypes import float_type
from dask_dml._data.values.plain_values import as_pandas, check_numeric
from dask_dml._math.matrix.statistics import column_statistics
from dask_dml.errors import IncompatibleError
from dask_dml.preprocessing._base import LazyTransformer, plain_text
from dask_dml.preprocessing._input import as_matrix

__all__ = ["SimpleImputer"]


class SimpleImputer(LazyTransformer, sklearn.impute.SimpleImputer):
    """Replace missing values with a per-column statistic, such as the mean, or with a constant.

    Parameters and attributes are the same as in `sklearn.impute.SimpleImputer`. Dask arrays and
    DataFrames, files and datasets are fitted in one pass and transformed lazily.

    For those inputs, the median is estimated from a random sample; see
    `dask_dml.preprocessing.RobustScaler` for the accuracy. The most frequent value is exact for
    columns with up to 50,000 distinct values. If parties hold the rows, both come from counts on a
    grid; see the guide to federated learning.

    As the first step on a dataset, "most_frequent" and "constant" also fill blank categories.
    Otherwise, and with ``add_indicator``, blanks stay a category of their own. If ``fill_value`` is
    text, missing numbers become 0.

    Examples
    --------
    >>> import dask.array as da
    >>> import numpy as np
    >>> from dask_dml.impute import SimpleImputer
    >>> X = da.from_array([[1.0], [np.nan], [3.0]], chunks=2)
    >>> SimpleImputer().fit_transform(X).compute().round(2).tolist()
    [[1.0], [2.0], [3.0]]
    """

    _neutral_values: ClassVar = {"statistics_": 0}
    _column_attributes = tuple(_neutral_values)
    _learns_from_sums = True

    def get_feature_names_out(self, input_features: ArrayLike | None = None) -> NDArray[np.object_]:
        """Return the output feature names; one-hot features that pass through come last."""
        if not (self._n_one_hot and self.add_indicator):
            return np.asarray(super().get_feature_names_out(input_features))
        names = OneToOneFeatureMixin.get_feature_names_out(self, input_features)
        numbers, one_hot = np.split(names, [-self._n_one_hot])
        if len(numbers):
            numbers = self._for_numbers().get_feature_names_out(numbers)
        return np.concatenate([numbers, one_hot])

    def _is_columnwise(self, dtype: np.dtype[Any]) -> bool:
        # For integers, the dtype of the output depends on the values of all columns.
        return dtype.kind == "f" and not self.add_indicator

    @property
    def _needs_counts(self) -> bool:  # type: ignore[override]
        return bool(self.strategy == "most_frequent")

    @property
    def _needs_quantiles(self) -> bool:  # type: ignore[override]
        return bool(self.strategy == "median")

    def _choose_columns(self, dataset: BaseDataset) -> BaseDataset:
        """Fill blank categories before they become one-hot features, where they are no NaN."""
        columns = dataset._raw_columns
        # A category for blanks already says all that a filled value and an indicator would.
        if self.add_indicator or not columns.encoded:
            return dataset
        if self.strategy == "most_frequent":
            fills = _compute_frequent_categories(dataset)
        elif self.strategy == "constant":
            value = 0 if self.fill_value is None else self.fill_value
            if self.fill_value is not None:
                columns = columns.with_categories(_rename_blanks(columns, value))
            fills = {name: value for name in columns.encoded if columns.get_code(name, value) >= 0}
        else:
            return dataset
        return dataset._with_columns(replace(columns.without_blanks(fills), fills=fills))

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        if callable(self.strategy) or not pd.isna(self.missing_values):
            argument = "strategy" if callable(self.strategy) else "missing_values"
            raise IncompatibleError(
                f"SimpleImputer({argument}={getattr(self, argument)!r}) is only supported for "
                "in-memory data: for Dask data, use the strategy 'mean', 'median', 'most_frequent' "
                "or 'constant', and replace other missing-value markers with NaN"
            )
        non_empty = np.flatnonzero(X.counted.notna().any())
        if self.strategy == "most_frequent":
            self._fit_modes(X, non_empty)
            return
        has_categories = self._raw_columns is not None and bool(self._raw_columns.encoded)
        if has_categories and self.strategy == "constant" and isinstance(self.fill_value, str):
            self._fit_beside_text(X)
            return
        # `X.counted` lists representative values without their frequencies. Fitting on it sets all
        # attributes, but the mean or median must then be corrected.
        self._fit_matrix(X.counted)
        if self.strategy == "mean":
            self.statistics_[non_empty] = X.moments().mean[non_empty]
        elif self.strategy == "median":
            sample = X.sampled_rows.to_numpy(np.float64)
            self.statistics_[non_empty] = reduce_known(np.median, sample)[non_empty]

    def _fit_beside_text(self, X: SurrogateSample) -> None:
        """Fit a text constant, which has filled the categories. Numbers get the default of 0."""
        fitted = copy(self).set_params(fill_value=None)
        fitted._fit_matrix(X.counted)
        self.__dict__.update(vars(fitted), fill_value=self.fill_value)

    def _fit_modes(self, X: SurrogateSample, non_empty: NDArray[np.intp]) -> None:
        """Fit the strategy "most_frequent". ``non_empty`` lists the columns that have any value."""
        matrix = as_matrix(X.counted)
        if matrix is None or matrix.dtype.kind != "f":
            self._fit_matrix(X.counted)
            for j in non_empty.tolist():
                self.statistics_[j] = X.totals(j).drop(np.nan, errors="ignore").idxmax()
            return
        # scikit-learn finds modes with a slow loop over the columns. So fit a copy with "mean",
        # adopt its fitted attributes, and then replace the means with the modes.
        fitted = copy(self).set_params(strategy="mean")
        fitted._fit_matrix(X.counted)
        self.__dict__.update(vars(fitted), strategy=self.strategy)
        validate_data(self, X, skip_check_array=True)  # records the feature names
        self.statistics_: NDArray[Any] = fitted.statistics_.astype(np.float64)
        self.statistics_[non_empty] = X.compute_modes(non_empty)

    def _check_types(self, source: pd.DataFrame) -> None:
        if self.strategy in ("mean", "median"):
            check_numeric(source)

    def _validate_input(self, X: object, in_fit: bool) -> Any:
        """Convert text to objects, and a DataFrame's columns to floats if `fit` had floats."""
        X = as_pandas(X)
        expects_floats = not in_fit and self._fit_dtype.kind == "f"
        # A partition without NaN may have an integer dtype.
        matrix = as_matrix(X) if expects_floats else None
        if matrix is not None:
            # A shortcut: check the column names here, and validate the values as a plain array.
            floats = matrix.astype(float_type(set(X.dtypes.tolist())), copy=False)
            return self._without_names(X)._validate_input(floats, in_fit)
        X = plain_text(X)
        if expects_floats and hasattr(X, "columns"):
            X = X.astype(float_type(X.dtypes))
        return super()._validate_input(X, in_fit)

    def _empty_output(self, dtype: DTypeLike) -> Any:
        is_float = self._fit_dtype.kind == "f"
        return super()._empty_output(dtype if is_float else self._fit_dtype)

    @property
    def _kept_columns(self) -> NDArray[np.intp]:
        # A column that was empty in `fit` has no statistic, and is dropped.
        return np.flatnonzero(~pd.isna(self.statistics_))


def _rename_blanks(columns: RawColumns, value: Category) -> dict[str, list[Category]]:
    """Put a value in the place of the blanks, in each column that does not have it yet."""
    known = columns.without_blanks(columns.encoded)
    return {
        name: [value if category is None else category for category in categories]
        for name, categories in columns.encoded.items()
        if known.get_code(name, value) < 0
    }


def _compute_frequent_categories(dataset: BaseDataset) -> dict[str, Category]:
    """Return the most frequent category of each encoded column; in a tie, the first."""
    encoded = dataset.select(list(dataset._raw_columns.encoded))
    rows = open_rows(encoded)
    if not rows.has_party_rows:
        rows.require_poolable("SimpleImputer")
    counts = _count_ones(rows)
    columns = encoded._raw_columns
    modes = {}
    for name, span in columns.locate_features().items():
        sizes = dict(zip(columns.encoded[name], counts[span], strict=True))
        if values := drop_blank(list(sizes)):
            modes[name] = max(values, key=sizes.__getitem__)
    return modes


def _count_ones(rows: Rows) -> NDArray[np.float64]:
    """Return the number of rows in which each one-hot feature is 1."""
    if rows.has_party_rows:
        with open_party_sums(rows.source()) as sums:
            statistics = sums.describe_columns()
    else:
        blocks = rows.container.to_dask_array().to_delayed().ravel()
        statistics = compute_sum(list(map(delayed(column_statistics, pure=False), blocks)))
    return np.asarray(np.rint(statistics.mean * statistics.count))


def __dir__() -> list[str]:
    return __all__
