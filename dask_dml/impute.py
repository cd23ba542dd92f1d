"""Missing values in tables and matrices of any size."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import sklearn.impute

from dask_dml._data.columns.stand_ins import StandIn
from dask_dml._data.dtypes import check_numeric, float_type
from dask_dml.errors import IncompatibleError
from dask_dml.preprocessing._scalers import LazyTransformer, plain_text

__all__ = ["SimpleImputer"]


class SimpleImputer(LazyTransformer, sklearn.impute.SimpleImputer):
    """Fill missing values with one value for each column, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.impute.SimpleImputer`. Dask arrays and
    DataFrames, files and datasets are read once, partition by partition, and transformed lazily.

    Their medians are those of a random sample, as exact as the quantiles of
    `dask_dml.preprocessing.RobustScaler`. The most frequent value is exact for columns with up to
    50,000 distinct values.
    """

    @property
    def _needs_counts(self) -> bool:  # type: ignore[override]
        return bool(self.strategy == "most_frequent")

    def _fit_stand_in(self, X: StandIn) -> None:
        if callable(self.strategy) or not pd.isna(self.missing_values):
            argument = "strategy" if callable(self.strategy) else "missing_values"
            raise IncompatibleError(
                f"SimpleImputer({argument}={getattr(self, argument)!r}) is for data in this "
                "process: for dask data, use the strategy 'mean', 'median', 'most_frequent' or "
                "'constant', and replace non-NA values that mark missing ones by NaN"
            )
        super()._fit_stand_in(X.counted)
        known = np.flatnonzero(X.counted.notna().any())
        if self.strategy == "mean":
            self.statistics_[known] = X.moments()[1][known]
        elif self.strategy == "median":
            drawn = X.drawn.to_numpy(np.float64)[:, known]
            self.statistics_[known] = np.nanmedian(drawn, axis=0)
        elif self.strategy == "most_frequent":
            for j in known:
                self.statistics_[j] = X.totals(j).drop(np.nan, errors="ignore").idxmax()

    def _is_affine(self, X: StandIn) -> bool:
        return bool(pd.isna(self.missing_values))

    def _check_types(self, source: pd.DataFrame) -> None:
        if self.strategy in ("mean", "median"):
            check_numeric(source)

    def _validate_input(self, X: Any, in_fit: bool) -> Any:
        X = plain_text(X)
        if hasattr(X, "iloc") and not in_fit and self._fit_dtype.kind == "f":
            X = X.astype(float_type(X.dtypes))  # a partition may have integers
        return super()._validate_input(X, in_fit)

    def _transform_none(self, dtype: Any) -> Any:
        is_float = self._fit_dtype.kind == "f"
        return super()._transform_none(dtype if is_float else self._fit_dtype)

    @property
    def _sources(self) -> list[int]:
        kept = np.flatnonzero(~pd.isna(self.statistics_)).tolist()
        return [*kept, *(self.indicator_.features_.tolist() if self.add_indicator else ())]


def __dir__() -> list[str]:
    return __all__
