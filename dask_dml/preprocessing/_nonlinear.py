"""Functions of columns of numbers: polynomials, splines, quantiles, and those of one's own.

Means and variances of their results do not follow from those of the columns. So a later step of a
pipeline reads dask data again to learn them, unless the table is small.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Self

import dask.array as da
import numpy as np
import sklearn.preprocessing
from sklearn.base import BaseEstimator, TransformerMixin
from sklearn.utils.validation import check_array

from dask_dml._data.columns.stand_ins import StandIn
from dask_dml._data.dask_collections import FrameEncoding, is_dask_frame, map_partitions, map_rows
from dask_dml._matrix.operations import empty_csr
from dask_dml.preprocessing._scalers import NumberTransformer


class PolynomialFeatures(NumberTransformer, sklearn.preprocessing.PolynomialFeatures):
    """Add powers and products of the columns, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.preprocessing.PolynomialFeatures`. Dask arrays
    and DataFrames, files and datasets are transformed lazily; `fit` does not read them.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import PolynomialFeatures
    >>> PolynomialFeatures().fit_transform(da.from_array([[2.0, 3.0]])).compute()
    array([[1., 2., 3., 4., 6., 9.]])
    """

    _sources = None

    def _summariser(self, table: FrameEncoding, later: Sequence[Any] = ()) -> Any:
        super()._summariser(table, later)  # refuses non-numeric columns
        return None  # the number of columns is enough

    def _fit_table(self, table: FrameEncoding, y: Any) -> FrameEncoding:
        table = self._learn(table, y)
        self._fit_stand_in(StandIn(0.0, [0], table.columns))
        return table


class SplineTransformer(NumberTransformer, sklearn.preprocessing.SplineTransformer):
    """Make B-splines of each column, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.preprocessing.SplineTransformer`. Dask arrays
    and DataFrames, files and datasets are read once, partition by partition, and transformed
    lazily. With ``knots="quantile"``, inner knots are as exact as the quantiles of `RobustScaler`.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import SplineTransformer
    >>> hours = da.from_array([[0.0], [6.0], [24.0]])
    >>> SplineTransformer(n_knots=3, degree=1).fit_transform(hours).compute()
    array([[1. , 0. , 0. ],
           [0.5, 0.5, 0. ],
           [0. , 0. , 1. ]])
    """

    _sources = None

    def _fit_stand_in(self, X: StandIn) -> None:
        is_quantile = isinstance(self.knots, str) and self.knots == "quantile"
        super()._fit_stand_in(X.drawn if is_quantile else X)  # type: ignore[arg-type]

    def _transform_none(self, dtype: Any) -> Any:
        none = super()._transform_none(dtype)
        return empty_csr(none.shape[1], none.dtype) if self.sparse_output else none


class QuantileTransformer(NumberTransformer, sklearn.preprocessing.QuantileTransformer):
    """Map columns to a uniform or normal distribution, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.preprocessing.QuantileTransformer`. Dask arrays
    and DataFrames, files and datasets are read once, partition by partition, and transformed
    lazily.

    Their quantiles are as exact as those of `RobustScaler`, and the lowest and the highest value
    are exact. ``subsample`` and ``random_state`` are for data in this process.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import QuantileTransformer
    >>> incomes = da.from_array([[10.0], [20.0], [900.0]])
    >>> QuantileTransformer(n_quantiles=3).fit_transform(incomes).compute()
    array([[0. ],
           [0.5],
           [1. ]])
    """

    _sources = None

    def _fit_stand_in(self, X: StandIn) -> None:
        super()._fit_stand_in(X.drawn)  # type: ignore[arg-type]
        # scikit-learn has drawn a smaller sample of this one.
        drawn = X.drawn.to_numpy(np.float64)
        self.quantiles_ = np.nanpercentile(drawn, 100 * self.references_, axis=0)


class BlockTransformer(TransformerMixin, BaseEstimator):
    """Apply a function to blocks of rows, lazily to dask arrays and DataFrames.

    Parameters
    ----------
    func : callable
        Takes some rows, in an array or a frame, and returns as many.
    validate : bool, default False
        Refuse text, missing and infinite values.
    **kw_args
        Further arguments of ``func``.
    """

    def __init__(self, func: Callable[..., Any], *, validate: bool = False, **kw_args: Any) -> None:
        self.func, self.validate, self._names = func, validate, [*kw_args]
        self.__dict__.update(kw_args)

    def get_params(self, deep: bool = True) -> dict[str, Any]:
        """Return the parameters, with the arguments of ``func``."""
        own = {name: getattr(self, name) for name in self._names}
        return {**super().get_params(deep), **own}

    def fit(self, X: Any, y: Any = None) -> Self:
        """Note the number of columns, which `transform` does not need."""
        self.n_features_in_ = X.shape[1]
        return self

    def transform(self, X: Any) -> Any:
        """Apply the function to an array or a frame."""
        if is_dask_frame(X):
            return map_partitions(self._apply, X)
        if not isinstance(X, da.Array):
            return self._apply(X)
        row = self._apply(np.ones((1, X.shape[1]), X.dtype))
        return map_rows(self._apply, X.rechunk({1: -1}), row.dtype, row.shape[1:])

    def _apply(self, rows: Any) -> Any:
        if self.validate and len(rows):
            check_array(rows)
        return self.func(rows, **{name: getattr(self, name) for name in self._names})
