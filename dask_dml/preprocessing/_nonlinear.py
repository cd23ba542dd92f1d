"""Non-linear transformers: polynomials, splines, quantiles and user-defined functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Self

import numpy as np
import sklearn.preprocessing
from numpy.typing import DTypeLike
from sklearn.base import BaseEstimator, TransformerMixin, clone
from sklearn.utils.validation import check_array, has_fit_parameter

from dask_dml._data.collections.coordinates import read_coordinates
from dask_dml._data.encoding.surrogate import SurrogateSample
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.transformer_input import LazyInput
from dask_dml._math.matrix.operations import empty_csr
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml.preprocessing._base import NumberTransformer
from dask_dml.preprocessing._input import map_as_given


@init_accepts_dask_ml_arguments
class PolynomialFeatures(NumberTransformer, sklearn.preprocessing.PolynomialFeatures):
    """Generate polynomial and interaction features.

    Parameters and attributes are the same as in `sklearn.preprocessing.PolynomialFeatures`. Dask
    arrays and DataFrames, files and datasets are transformed lazily; `fit` does not read them.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import PolynomialFeatures
    >>> PolynomialFeatures().fit_transform(da.from_array([[2.0, 3.0]])).compute().tolist()
    [[1.0, 2.0, 3.0, 4.0, 6.0, 9.0]]
    """

    _learns_from_sums = True

    def _count_dense_columns(self, n_features: int) -> int:
        return int(clone(self).fit(np.zeros((1, n_features))).n_output_features_)

    def _summarizer(self, table: LazyInput) -> None:
        """Ask for no pass, since fitting needs only the number of features."""
        self._check_types(table.source)

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        self._fit_matrix(X)


class SplineTransformer(NumberTransformer, sklearn.preprocessing.SplineTransformer):
    """Generate a B-spline basis for each feature.

    Parameters and attributes are the same as in `sklearn.preprocessing.SplineTransformer`. Dask
    arrays and DataFrames, files and datasets are fitted in one pass and transformed lazily. With
    ``knots="quantile"``, the inner knots for such input are estimated from a random sample; see
    `RobustScaler` for the accuracy.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import SplineTransformer
    >>> hours = da.from_array([[0.0], [6.0], [24.0]])
    >>> SplineTransformer(n_knots=3, degree=1).fit_transform(hours).compute().round(2).tolist()
    [[1.0, 0.0, 0.0], [0.5, 0.5, 0.0], [0.0, 0.0, 1.0]]
    """

    _learns_from_sums = True

    @property
    def _needs_quantiles(self) -> bool:  # type: ignore[override]
        return isinstance(self.knots, str) and self.knots == "quantile"

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        self._fit_matrix(X.sampled_rows if self._needs_quantiles else X)

    def _count_dense_columns(self, n_features: int) -> int:
        return n_features if self.sparse_output else n_features * int(self.n_knots + self.degree)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        # Arrays that Dask has sent may be unaligned, and SciPy's splines refuse those.
        for spline in getattr(self, "bsplines_", ()):
            spline.t = np.require(spline.t, requirements="A")
            spline.c = np.require(spline.c, requirements="A")

    def _empty_output(self, dtype: DTypeLike) -> Any:
        empty = super()._empty_output(dtype)
        return empty_csr(empty.shape[1], empty.dtype) if self.sparse_output else empty


class QuantileTransformer(NumberTransformer, sklearn.preprocessing.QuantileTransformer):
    """Map each feature to a uniform or normal distribution.

    Parameters and attributes are the same as in `sklearn.preprocessing.QuantileTransformer`. Dask
    arrays and DataFrames, files and datasets are fitted in one pass and transformed lazily.

    For such input, the minimum and maximum are exact and the other quantiles are estimated from a
    random sample; see `RobustScaler` for the accuracy. ``subsample`` and ``random_state`` apply
    only to in-memory data.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import QuantileTransformer
    >>> incomes = da.from_array([[10.0], [20.0], [900.0]])
    >>> QuantileTransformer(n_quantiles=3).fit_transform(incomes).compute().round(2).tolist()
    [[0.0], [0.5], [1.0]]
    """

    _learns_from_sums = True
    _column_attributes = ("quantiles_",)
    _needs_quantiles = True

    # Metadata routing inspects the signature of `fit`, so accept `sample_weight` only if
    # scikit-learn's class does (since 1.10).
    if has_fit_parameter(sklearn.preprocessing.QuantileTransformer, "sample_weight"):

        def fit(  # type: ignore[override]
            self, X: Any, y: Any = None, sample_weight: Any = None
        ) -> Self:
            """Compute the quantiles. ``sample_weight`` is only supported for in-memory data."""
            return super().fit(X, y, sample_weight=sample_weight)

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        self._fit_matrix(X.sampled_rows)
        # scikit-learn's `fit` may have used only part of our random sample. Recompute the
        # quantiles from all of it.
        sample = X.sampled_rows.to_numpy(np.float64)
        without_subsampling = sklearn.preprocessing.QuantileTransformer(
            n_quantiles=self.n_quantiles_, subsample=None
        )
        self.quantiles_ = without_subsampling.fit(sample).quantiles_


class BlockTransformer(TransformerMixin, BaseEstimator):
    """Apply a function to each block of rows, lazily for Dask arrays and DataFrames.

    Parameters
    ----------
    func : callable
        Takes an array or a DataFrame, and returns one with the same number of rows.
    validate : bool, default False
        Whether to raise an error on non-numeric, missing or infinite values.
    **kw_args
        Keyword arguments passed to ``func``.

    Examples
    --------
    >>> import dask.array as da
    >>> import numpy as np
    >>> from dask_dml.preprocessing import BlockTransformer
    >>> X = da.from_array([[1.0, 4.0], [9.0, 16.0]], chunks=(1, 2))
    >>> BlockTransformer(np.sqrt).fit_transform(X).compute().tolist()
    [[1.0, 2.0], [3.0, 4.0]]
    """

    _coordinates: list[str] | None = None  # see `remember_coordinates`

    def __init__(self, func: Callable[..., Any], *, validate: bool = False, **kw_args: Any) -> None:
        self.func = func
        self.validate = validate
        self._names = list(kw_args)
        self.__dict__.update(kw_args)

    def get_params(self, deep: bool = True) -> dict[str, Any]:
        """Return the parameters, including the keyword arguments of ``func``."""
        kw_args = {name: getattr(self, name) for name in self._names}
        return {**super().get_params(deep), **kw_args}

    def fit(self, X: Any, y: object = None) -> Self:
        """Record the number of features. `transform` also works without calling `fit`."""
        self.n_features_in_ = X.shape[1]
        remember_coordinates(self, read_coordinates(X))
        return self

    def transform(self, X: Any) -> Any:
        """Apply the function to an array or a frame."""
        check_coordinates(self, X)
        return map_as_given(self._apply, X)

    def _apply(self, rows: Any) -> Any:
        if self.validate and len(rows):
            check_array(rows)
        return self.func(rows, **{name: getattr(self, name) for name in self._names})
