"""Transformers that keep some features, in the form in which they come: dense, sparse or codes."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, Self

import numpy as np
import pandas as pd
import sklearn.feature_selection
from numpy.typing import NDArray
from scipy.sparse import eye_array
from sklearn.base import BaseEstimator
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.fit_wrapper import FitsNearWorkers
from dask_dml._call.runtime.runtime import default_runtime
from dask_dml._data.collections.conversion import is_frame
from dask_dml._data.collections.dask_arrays import refuse_extra_dimensions
from dask_dml._data.encoding.encoders import NamedBlock
from dask_dml._data.inputs.containers import RowFunction
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.interop import takes_lazy_data
from dask_dml._data.inputs.raw_input import get_raw_columns, read_like_training
from dask_dml._data.inputs.rows import Rows, open_rows
from dask_dml._data.inputs.set_output import RowTransformer
from dask_dml._data.models.persistence import SavedWhole
from dask_dml._math.matrix.categorical import expand_codes
from dask_dml._math.matrix.operations import BlockMatrix, Csr
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import validate_params, with_default_output
from dask_dml._utils.functions import SavedFunction
from dask_dml._utils.typing import Array
from dask_dml.core._features import FeatureSchema
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.feature_selection._queries import (
    VarianceQuery,
    count_selected_categories,
    select_columns,
)
from dask_dml.feature_selection._scores import FeatureSelection, chi2, f_classif, f_regression
from dask_dml.feature_selection._tree_features import score_columns

_SCORE_FUNCTIONS = {"f_classif": f_classif, "f_regression": f_regression, "chi2": chi2}


def _find_ours(function: Any) -> Callable[..., Any] | None:
    """Return our function for one of ours or of scikit-learn, with the arguments of a `partial`."""
    if isinstance(function, partial) and (ours := _find_ours(function.func)):
        return partial(ours, **function.keywords)
    for name, ours in _SCORE_FUNCTIONS.items():
        if function in (ours, getattr(sklearn.feature_selection, name)):
            return ours
    return None


def _multiply(X: BlockMatrix, matrix: Csr) -> object:
    return expand_codes(X) @ matrix


def _list_required(rows: Rows) -> tuple[int, ...]:
    return tuple(j for j, origin in enumerate(rows.feature_origins) if origin.chooses_validation)


def _compute_variances(X: object, threshold: float) -> tuple[Array]:
    columns = FeatureSelection(lambda _: VarianceQuery()).fit(X).total_
    if columns.infinite.any():
        raise DataError(
            f"Input X contains infinity in column {columns.infinite.argmax()}: replace it "
            "with NaN, or drop such rows"
        )
    variances = np.where(columns.count > 0, columns.variance, np.nan)
    if threshold == 0:  # scikit-learn reports the range instead, if that is smaller.
        ranges = np.where(columns.missing > 0, np.nan, columns.maximum - columns.minimum)
        variances = np.fmin(variances, ranges)
    return (variances,)


class Selector(FitsNearWorkers, SavedWhole, RowTransformer, BaseEstimator):
    """Mixin that extends a selector of scikit-learn to data of any size."""

    _ownership = None  # `FeatureSchema` looks for parties that hold different columns.
    _required = tuple[int, ...]()  # the features that choose the validation rows

    def _record(self, rows: Rows, width: int) -> None:
        FeatureSchema(self).record(rows, width)
        self._required = _list_required(rows)

    def _get_support_mask(self) -> NDArray[np.bool_]:
        mask: NDArray[np.bool_] = super()._get_support_mask()
        mask[list(self._required)] = True
        return mask

    def transform(self, X: Any) -> Any:
        """Keep the selected features. Sparse rows stay sparse, and category codes stay codes.

        Parameters
        ----------
        X : array-like, sparse matrix, DataFrame, Dask array or DataFrame, Dataset, or files

        Returns
        -------
        array, DataFrame or block of shape (n_samples, n_features_out)
            The result is lazy if X is. A DataFrame keeps its index and its dtypes.
        """
        check_is_fitted(self)
        rows = open_rows(read_like_training(self, X), reads_files=True)
        check_coordinates(self, X if rows.dataset is None else rows.dataset)
        refuse_extra_dimensions(rows.X)
        table = rows.container.table
        is_encoded = isinstance(rows.X, NamedBlock)
        if not (rows.is_lazy or is_encoded or table):
            return super(Selector, with_default_output(self)).transform(rows.X)

        schema = FeatureSchema(self)
        schema.check_columns(rows.X)
        columns = self.get_support(indices=True)
        if not len(columns):
            warn_at_call_site("No features were selected: the selection is too strict", UserWarning)
        if table:
            schema.check_width(len(table.values.columns))
            return table.take_columns(columns)
        features: Any = rows.container.collection
        select = RowFunction(
            partial(select_columns, columns),
            dtype=features.dtype,
            row_shape=columns.shape,
            estimator=self,
            check_width=schema.check_width,
            name_features=lambda: self._names_out,
            place=default_runtime().place,
            group_sizes=count_selected_categories(columns, rows.group_sizes, schema.width),
            is_sparse=rows.container.is_sparse,
        )
        selected: Any = rows.map(select)
        if is_encoded and not (select.group_sizes or is_frame(X)):
            return pd.DataFrame(selected, columns=self._names_out)  # for the next step's names
        return selected

    def inverse_transform(self, X: Any) -> Any:
        """Put zeros in place of the removed features. The result is a Dask array if X is lazy."""
        rows = open_rows(X)
        refuse_extra_dimensions(rows.X)
        if not rows.container.is_lazy:
            return super().inverse_transform(expand_codes(rows.X))
        X = rows.container.to_dask_array()
        width = self.n_features_in_
        placement = eye_array(width, dtype=X.dtype, format="csr")[self.get_support()]
        meta = placement[:0] if rows.container.is_sparse or rows.group_sizes else X._meta
        return X.map_blocks(_multiply, placement, chunks=(X.chunks[0], (width,)), meta=meta)

    def _state(self) -> dict[str, Any]:
        return {
            name: SavedFunction.of(name, value) if callable(value) else value
            for name, value in vars(self).items()
        }


class VarianceThreshold(Selector, sklearn.feature_selection.VarianceThreshold):
    """Remove the features whose variance is at most ``threshold``; by default, the constant ones.

    The parameters and attributes are those of :class:`sklearn.feature_selection.VarianceThreshold`.
    Missing values are skipped.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.feature_selection import VarianceThreshold
    >>> X = da.from_array([[1.0, 7.0], [2.0, 7.0], [3.0, 7.0]], chunks=2)
    >>> VarianceThreshold().fit_transform(X).compute().tolist()
    [[1.0], [2.0], [3.0]]
    """

    def fit(self, X: Any, y: Any = None) -> Self:
        """Compute the variances in one pass over X; see `transform`. y is ignored."""
        validate_params(self)
        rows = open_rows(X, reads_files=True)
        (variances,) = score_columns(rows, partial(_compute_variances, threshold=self.threshold))
        if not np.any(variances > self.threshold):
            raise DataError(
                f"No feature in X meets the variance threshold {self.threshold:.5f}: lower it, or "
                "give features that vary, which takes more than n_samples=1"
            )
        self.variances_ = variances
        self._record(rows, len(variances))
        return self


class SelectKBest(Selector, sklearn.feature_selection.SelectKBest):
    """Keep the ``k`` features with the highest scores.

    The parameters and attributes are those of :class:`sklearn.feature_selection.SelectKBest`.
    For lazy data, ``score_func`` must be `f_classif`, `f_regression` or `chi2`, from this package
    or from scikit-learn, or a `functools.partial` of one.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.feature_selection import SelectKBest, chi2
    >>> X = da.from_array([[1, 3], [1, 1], [1, 0], [1, 0]], chunks=2)
    >>> SelectKBest(chi2, k=1).fit(X, [0, 0, 1, 1]).get_support().tolist()
    [False, True]
    """

    score_func: Any

    def __init__(self, score_func: Callable[..., Any] = f_classif, *, k: int | str = 10) -> None:
        super().__init__(score_func, k=k)

    def fit(self, X: Any, y: Any = None) -> Self:
        """Score the features in one pass over X; see `transform`. A dataset brings its own y."""
        validate_params(self)
        rows = open_rows(X, y, reads_files=True)
        if score_func := _find_ours(self.score_func):
            rows.target_and_weight(self)  # raises if there is no target
            score = partial(score_func, y=rows.y)
            self.scores_, self.pvalues_ = score_columns(rows, score, fills_blanks=True)
            self._check_params(self.scores_[None], y)  # This needs only the width of X.
        elif rows.is_lazy:
            raise IncompatibleError(
                f"SelectKBest(score_func={self.score_func!r}) would load all rows: use f_classif, "
                "f_regression or chi2 for lazy data, or fit on a sample that is in memory"
            )
        else:
            super().fit(rows.X, rows.y)
        self._record(rows, len(self.scores_))
        return self

    def _state(self) -> dict[str, Any]:
        state = super()._state()
        for name, function in _SCORE_FUNCTIONS.items():
            if _find_ours(self.score_func) is function:
                state["score_func"] = name
        return state

    def _restore(self, state: dict[str, Any]) -> None:
        super()._restore(state)
        self.score_func = _SCORE_FUNCTIONS.get(self.score_func, self.score_func)


class SelectFromModel(Selector, sklearn.feature_selection.SelectFromModel):
    """Keep the features to which a model gives large coefficients or importances.

    The parameters and attributes are those of :class:`sklearn.feature_selection.SelectFromModel`.
    For lazy data, ``estimator`` must take such data, unless it is fitted already and
    ``prefit=True``. Trees judge a dataset's categorical column as a whole, so all of its one-hot
    features are kept or none, and it counts once towards ``max_features``.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.feature_selection import SelectFromModel
    >>> from dask_dml.linear_model import Lasso
    >>> X = da.random.default_rng(0).normal(size=(100, 3), chunks=(50, 3))
    >>> SelectFromModel(Lasso(alpha=0.1)).fit(X, 2 * X[:, 1]).get_support().tolist()
    [False, True, False]
    """

    def fit(self, X: Any, y: Any = None, **fit_params: Any) -> Self:
        """Fit a clone of ``estimator`` with these arguments, or copy it if ``prefit=True``."""
        if not (self.prefit or takes_lazy_data(self.estimator)) and open_rows(X).is_lazy:
            raise IncompatibleError(
                f"SelectFromModel(estimator={self.estimator!r}) would load all rows: use a model "
                "of dask_dml for lazy data, or fit this one on a sample and pass prefit=True"
            )
        super().fit(X, y, **fit_params)
        self._required = _list_required(Rows(X))
        remember_coordinates(self, getattr(self.estimator_, "_coordinates", None))
        self._raw_columns = get_raw_columns(self.estimator_)
        if self._raw_columns is not None:
            self.feature_names_in_ = np.array(self._raw_columns.feature_names, object)
        return self

    def transform(self, X: Any) -> Any:
        """Keep the selected features, lazily if X is lazy. ``prefit=True`` needs no fit."""
        if self.prefit and not hasattr(self, "estimator_"):
            self.get_support()  # raises if a parameter needs a fit
            return copy(self).fit(X).transform(X)
        return super().transform(X)

    @property
    def n_features_in_(self) -> int:
        """The number of features seen during `fit`."""
        check_is_fitted(self)
        return len(self.get_support())

    def _get_support_mask(self) -> NDArray[np.bool_]:
        mask: NDArray[np.bool_] = super()._get_support_mask()
        raw = self._raw_columns
        if raw is None or len(mask) == len(raw.feature_names):
            return mask
        # Trees have one importance for each categorical column, and these columns come last.
        sizes = list(map(len, raw.categorical.values()))
        return np.repeat(mask, [1] * (len(mask) - len(sizes)) + sizes)
