"""Categories of frames and targets: `Categorizer`, `DummyEncoder` and `LabelEncoder`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any, Self

import dask.array as da
import numpy as np
import pandas as pd
import sklearn.preprocessing
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, TransformerMixin
from sklearn.utils.validation import check_is_fitted

from dask_dml._base.persistence import SavedWhole
from dask_dml._base.set_output import in_container
from dask_dml._data.dask_collections import (
    column_names,
    compute_known_columns,
    is_dask_frame,
    is_frame,
    lazy_arrays,
    map_partitions,
    ravel_column,
    refuse_missing,
    unwrap_array,
)
from dask_dml._data.dtypes import as_pandas
from dask_dml.errors import DataError


def with_categories(column: pd.Series[Any], dtype: Any) -> pd.Series[Any]:
    """Convert a column to a type with categories; other values become missing."""
    return column.astype("category").cat.set_categories(dtype.categories, ordered=dtype.ordered)


def _convert_columns(part: pd.DataFrame, dtypes: Mapping[Any, Any]) -> pd.DataFrame:
    """Convert some columns to types with categories; their names need not be text."""
    found = part.copy(deep=False)
    for name, dtype in dtypes.items():
        found[name] = with_categories(part[name], dtype)
    return found


class _FrameTransformer(SavedWhole, BaseEstimator):
    """Takes frames of pandas, polars or Dask, and returns one of the same library."""

    # The columns that `transform` needs, and those of its result.
    columns_: pd.Index[Any]
    _names_out: pd.Index[Any]

    def get_feature_names_out(self, input_features: Any = None) -> Any:
        """Return the names of the columns after `transform`."""
        check_is_fitted(self)
        return np.asarray(self._names_out, dtype=object)

    def fit_transform(self, X: Any, y: Any = None) -> Any:
        """Fit to a frame and transform it; y is not used."""
        return self.fit(X, y).transform(X)

    def transform(self, X: Any) -> Any:
        """Return a frame of the same library, lazily for one of Dask."""
        check_is_fitted(self)
        if absent := [*self.columns_.difference([*self._open(X).columns])]:
            raise DataError(
                f"Columns of 'X' do not match the training columns: {absent[0]!r} is missing"
            )
        return self._map(copy(self)._convert, X)  # a later fit does not change lazy results

    def _open(self, X: Any) -> Any:
        X = X if is_dask_frame(X) else as_pandas(X)
        if not (is_frame(X) or (is_dask_frame(X) and X.ndim == 2)):
            raise TypeError(
                f"{type(self).__name__} takes a DataFrame of pandas, polars or Dask, and got "
                f"{type(X).__name__}: name the columns, as in pandas.DataFrame(X, columns=[...])"
            )
        column_names(X)  # refuses names that occur twice
        if is_frame(X):  # categories of polars
            coded = [name for name in X.columns if str(X[name].dtype).startswith("dictionary")]
            X = X.assign(**{name: X[name].array.__arrow_array__().to_pandas() for name in coded})
        return X

    def _map(self, function: Callable[[pd.DataFrame], pd.DataFrame], X: Any) -> Any:
        frame = self._open(X)
        if is_dask_frame(frame):
            return map_partitions(function, frame)
        return in_container(function(frame), X, self)


class Categorizer(_FrameTransformer, TransformerMixin):
    """Convert columns of a frame to the type category, with the same categories in all partitions.

    `fit` reads dask DataFrames once. Values that it has not seen become missing in `transform`.

    Parameters
    ----------
    categories : dict, optional
        A `pandas.CategoricalDtype`, or a pair of categories and whether they are ordered, for each
        column to convert. `fit` then reads no data.
    columns : sequence, optional
        Columns to convert. By default, these are all columns with text, objects or categories.

    Attributes
    ----------
    columns_ : pandas.Index
        The columns that are converted.
    categories_ : dict
        Their types, `pandas.CategoricalDtype`.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.preprocessing import Categorizer
    >>> orders = pd.DataFrame({"amount": [1, 2, 3], "country": ["NL", "NL", "DE"]})
    >>> Categorizer().fit_transform(orders)["country"].cat.categories.tolist()
    ['DE', 'NL']
    """

    def __init__(
        self, categories: Mapping[Any, Any] | None = None, columns: Sequence[Any] | None = None
    ) -> None:
        self.categories = categories
        self.columns = columns

    def fit(self, X: Any, y: Any = None) -> Self:
        """Find the categories of the columns of a frame; y is not used."""
        X = self._open(X)
        self._names_out = pd.Index([*X.columns])
        if self.categories is not None:
            self.categories_ = {
                name: each if hasattr(each, "categories") else pd.CategoricalDtype(*each)
                for name, each in self.categories.items()
            }
        else:
            levels = [name for name, dtype in X.dtypes.items() if dtype.kind in "OU"]
            columns = levels if self.columns is None else self.columns
            X = X[[*columns]]
            if is_dask_frame(X) and len(X.columns):
                X = X.categorize(columns=[*columns], index=False)
            else:
                X = X.astype("category")
            # Dask gives categories the name of their column, and another type of text.
            self.categories_ = {
                name: pd.CategoricalDtype(each.categories.tolist(), each.ordered)
                for name, each in X.dtypes.items()
            }
        self.columns_ = pd.Index([*self.categories_])
        return self

    def _convert(self, part: pd.DataFrame) -> pd.DataFrame:
        return _convert_columns(part, self.categories_)


class DummyEncoder(_FrameTransformer, TransformerMixin):
    """Replace columns of the type category by a column of indicators for each category.

    A missing value, or one that is no category of the fit, has no indicator. For models of this
    package, `OneHotEncoder` takes less memory.

    Parameters
    ----------
    columns : sequence, optional
        Columns to encode. By default, these are all columns of the type category, and columns of
        text are refused.
    drop_first : bool, default False
        Leave out the first category of each column.

    Attributes
    ----------
    columns_, transformed_columns_ : pandas.Index
        The columns before and after `transform`, which puts indicators last.
    dtypes_ : dict
        Types of the encoded columns, `pandas.CategoricalDtype`.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.preprocessing import DummyEncoder
    >>> orders = pd.DataFrame({"country": pd.Categorical(["NL", "DE"]), "amount": [1, 2]})
    >>> DummyEncoder().fit_transform(orders)
       amount  country_DE  country_NL
    0       1       False        True
    1       2        True       False
    """

    def __init__(self, columns: Sequence[Any] | None = None, drop_first: bool = False) -> None:
        self.columns = columns
        self.drop_first = drop_first

    def fit(self, X: Any, y: Any = None) -> Self:
        """Find the categories by the types of the columns; no data are read, and y is not used."""
        X = self._open(X)
        meta = X._meta if is_dask_frame(X) else X.iloc[:0]
        # Text is refused below, since it would otherwise silently stay text.
        texts = [name for name, dtype in meta.dtypes.items() if dtype.kind in "OU"]
        columns = texts if self.columns is None else self.columns
        self.dtypes_ = meta.dtypes[[*columns]].to_dict()
        for name, dtype in self.dtypes_.items():
            is_category = isinstance(dtype, pd.CategoricalDtype)
            if not is_category or (is_dask_frame(X) and not X[name].cat.known):
                raise DataError(
                    f"column {name!r} must be categorical, with known categories, and has type "
                    f"{dtype}: put Categorizer() before DummyEncoder(), or name the other "
                    "columns in DummyEncoder(columns=...)"
                )
        self.columns_ = pd.Index([*X.columns])
        self.transformed_columns_ = self._names_out = pd.Index([*self._convert(meta).columns])
        return self

    def inverse_transform(self, X: Any) -> Any:
        """Return the columns before `transform`, from a frame like its result."""
        check_is_fitted(self)
        return self._map(copy(self)._decode, X)

    def _convert(self, part: pd.DataFrame) -> pd.DataFrame:
        part = _convert_columns(part[[*self.columns_]], self.dtypes_)
        return pd.get_dummies(part, columns=[*self.dtypes_], drop_first=self.drop_first)

    def _decode(self, part: pd.DataFrame) -> pd.DataFrame:
        if {*self.transformed_columns_} <= {*part.columns}:
            part = part[[*self.transformed_columns_]]
        found, stop = part.copy(deep=False), len(self.columns_) - len(self.dtypes_)
        for name, dtype in self.dtypes_.items():
            start, stop = stop, stop + max(len(dtype.categories) - self.drop_first, 0)
            indicators = part.iloc[:, start:stop].to_numpy(bool)
            # Without an indicator, it is the first category that was left out, or a missing value.
            none = np.zeros((len(part), 1), bool)
            codes = np.hstack([none, indicators]).argmax(axis=1) - (not self.drop_first)
            found[name] = pd.Categorical.from_codes(codes, dtype=dtype)
        return found[[*self.columns_]]


class LabelEncoder(SavedWhole, sklearn.preprocessing.LabelEncoder):
    """Encode the classes of a target as numbers from 0, like scikit-learn's class of this name.

    Dask arrays and Series are read once, and transformed lazily. The categories of a Series of the
    type category are its classes, in their order, also those without rows. If Dask knows them,
    `fit` reads nothing.

    Parameters
    ----------
    use_categorical : bool, default True
        Use the categories of a Series. Otherwise, classes are sorted, as in scikit-learn.

    Attributes
    ----------
    classes_ : ndarray of shape (n_classes,)
        The classes.
    dtype_ : pandas.CategoricalDtype or None
        Type of the target, if its categories are used.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import LabelEncoder
    >>> encoder = LabelEncoder()
    >>> encoder.fit_transform(da.from_array(["late", "early", "late"])).compute()
    array([1, 0, 1])
    >>> encoder.inverse_transform([0, 1]).tolist()
    ['early', 'late']
    """

    def __init__(self, use_categorical: bool = True) -> None:
        self.use_categorical = use_categorical

    def fit(self, y: Any) -> Self:
        """Find the classes of y, an array-like, dask array or Series of shape (n,)."""
        y = _one_column(y)
        self.dtype_ = None
        if isinstance(getattr(y, "dtype", None), pd.CategoricalDtype) and self.use_categorical:
            self.dtype_ = (y.cat.as_known() if is_dask_frame(y) else y).dtype
            self.classes_ = np.asarray(self.dtype_.categories)
        elif isinstance(y := _as_blocks(y), da.Array):
            sizes = (np.nan,) * y.numblocks[0]
            classes = y.map_blocks(_find_classes, chunks=(sizes,), meta=y._meta)
            self.classes_ = np.unique(compute_known_columns(y=classes)["y"])
        else:
            super().fit(y)
        return self

    def fit_transform(self, y: Any) -> Any:
        """Find the classes of y, and return their numbers."""
        return self.fit(y).transform(y)

    def transform(self, y: Any) -> Any:
        """Return the number of each class, lazily for dask data; ValueError names new classes."""
        check_is_fitted(self)
        return _map(self._encode, _one_column(y))

    def inverse_transform(self, y: Any) -> Any:
        """Return the class of each number; a Series if the fit has used categories."""
        check_is_fitted(self)
        y = _as_blocks(unwrap_array(y, "y"))
        if self.dtype_ is None or not isinstance(y, da.Array):
            return _map(self._decode, y)
        import dask.dataframe as dd

        return dd.from_dask_array(y).map_partitions(self._decode, meta=self._decode([]))

    def _encode(self, y: Any) -> NDArray[Any]:
        if self.dtype_ is None:
            found: NDArray[Any] = super().transform(np.asarray(y))
            return found.astype(np.intp, copy=False)  # no rows would be floats
        codes = with_categories(pd.Series(y), self.dtype_).cat.codes.to_numpy()
        if (codes < 0).any():
            new = np.asarray(y)[codes < 0]
            raise DataError(f"y contains missing or previously unseen labels: {pd.unique(new)}")
        return codes

    def _decode(self, y: Any) -> Any:
        if self.dtype_ is None:
            return super().inverse_transform(y).astype(self.classes_.dtype, copy=False)
        codes = pd.Categorical.from_codes(np.asarray(y, np.intp), dtype=self.dtype_)
        return pd.Series(codes, y.index if isinstance(y, pd.Series) else None)


def _one_column(y: Any) -> Any:
    """Open a target, and take it out of a frame with one column."""
    y = unwrap_array(y, "y")
    columns: Any = y.columns if getattr(y, "ndim", 1) == 2 and hasattr(y, "columns") else ()
    return y[columns[0]] if len(columns) == 1 else y


def _as_blocks(y: Any) -> Any:
    """Return a dask array of dask data, and other data unchanged."""
    is_lazy = is_dask_frame(y) or isinstance(y, da.Array)
    return ravel_column(lazy_arrays(y=y)["y"], "y") if is_lazy else y


def _map(function: Callable[[Any], Any], y: Any) -> Any:
    """Apply a function to labels, block by block to dask data."""
    y = _as_blocks(y)
    if not isinstance(y, da.Array):
        return function(y)
    meta = function(np.empty(0, y.dtype))
    return y.map_blocks(function, dtype=meta.dtype, meta=meta)


def _find_classes(y: NDArray[Any]) -> NDArray[Any]:
    return np.unique(refuse_missing(y, "y"))
