"""Encoders for categorical columns and labels: `Categorizer`, `DummyEncoder`, `LabelEncoder`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import call
from typing import Any, NamedTuple, Self

import dask.array as da
import numpy as np
import pandas as pd
import sklearn.preprocessing
from dask.delayed import delayed
from numpy.typing import ArrayLike, NDArray
from sklearn.base import BaseEstimator, TransformerMixin
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.fit_wrapper import FitsNearWorkers
from dask_dml._data.collections.compute import compute_sum, snapshot_function, to_parts
from dask_dml._data.collections.conversion import (
    column_names,
    lazy_arrays,
    refuse_missing,
    unwrap_array,
)
from dask_dml._data.collections.dask_arrays import ravel_column
from dask_dml._data.collections.dask_frames import get_meta, map_partitions
from dask_dml._data.encoding.category_codes import warn_of_temporal_categories
from dask_dml._data.inputs.containers import LocalTable, Table, container_of, table_of
from dask_dml._data.inputs.set_output import in_container
from dask_dml._data.models.persistence import SavedWhole
from dask_dml._data.values.category_keys import ABSENT
from dask_dml._data.values.distinct_values import (
    CodeLookup,
    PartialCounts,
    factorize_values,
    pack_values,
)
from dask_dml._data.values.dtypes import has_known_categories
from dask_dml._data.values.plain_values import as_pandas
from dask_dml._faults.interrupts import spare_workers
from dask_dml.errors import DataError


def with_categories(column: pd.Series[Any], dtype: pd.CategoricalDtype) -> pd.Series[Any]:
    """Cast a column to a categorical dtype; values outside its categories become missing."""
    return column.astype("category").cat.set_categories(dtype.categories, ordered=dtype.ordered)


def _convert_columns(part: pd.DataFrame, dtypes: Mapping[Any, pd.CategoricalDtype]) -> pd.DataFrame:
    """Cast columns to the given categorical dtypes; column names need not be strings."""
    converted = part.copy(deep=False)
    for name, dtype in dtypes.items():
        converted[name] = with_categories(part[name], dtype)
    return converted


def _read_dictionaries(columns: Sequence[Any], part: pd.DataFrame) -> pd.DataFrame:
    """Convert some columns from Arrow's dictionaries to pandas' categoricals."""
    arrays: dict[Any, Any] = {name: part[name].array for name in columns}
    return part.assign(
        **{name: array.__arrow_array__().to_pandas().array for name, array in arrays.items()}
    )


class _FrameTransformer(FitsNearWorkers, SavedWhole, BaseEstimator):
    """Base class for transformers that map a pandas, polars or Dask DataFrame to the same type."""

    # `columns_` lists the input columns that `transform` requires, and `_names_out` its outputs.
    columns_: pd.Index[Any]
    _names_out: pd.Index[Any]

    def get_feature_names_out(self, input_features: ArrayLike | None = None) -> NDArray[np.object_]:
        """Return the names of the columns after `transform`."""
        check_is_fitted(self)
        return np.asarray(self._names_out, dtype=object)

    def fit_transform(self, X: Any, y: object = None) -> Any:
        """Fit to a DataFrame and transform it; y is ignored."""
        return self.fit(X, y).transform(X)

    def transform(self, X: Any) -> Any:
        """Transform a DataFrame into one of the same library; a Dask result is lazy."""
        check_is_fitted(self)
        absent = list(self.columns_.difference(list(self._open(X).values.columns)))
        if absent:
            raise DataError(
                f"Columns of 'X' do not match the training columns: {absent[0]!r} is missing"
            )
        return self._map(self._convert, X)

    def _open(self, X: object) -> Table:
        """Open X as a pandas or Dask DataFrame with unique column names."""
        table = container_of(X).table or container_of(as_pandas(X)).table
        if table is None:
            raise TypeError(
                f"{type(self).__name__} takes a DataFrame of pandas, polars or Dask, and got "
                f"{type(X).__name__}: name the columns, as in pandas.DataFrame(X, columns=[...])"
            )
        column_names(table.values)  # raises on duplicate column names
        # polars categoricals arrive as Arrow dictionary columns.
        dtypes = table.values.dtypes
        coded = [name for name, dtype in dtypes.items() if str(dtype).startswith("dictionary")]
        if coded and not table.is_lazy:
            return LocalTable(_read_dictionaries(coded, table.values))
        return table

    def _choose_columns(self, X: Any) -> list[Any]:
        """Return the ``columns`` that were given, or else those with text or categories."""
        if self.columns is not None:
            return list(self.columns)
        return [name for name, dtype in X.dtypes.items() if dtype.kind in "OU"]

    def _map(self, function: Callable[[pd.DataFrame], pd.DataFrame], X: object) -> Any:
        return in_container(self._open(X).map_partitions(function), X, self)


class Categorizer(_FrameTransformer, TransformerMixin):
    """Convert DataFrame columns to categorical dtype, with the same categories in all partitions.

    `fit` makes one pass over a Dask DataFrame. In `transform`, values that were not seen during
    `fit` become missing.

    Parameters
    ----------
    categories : dict, optional
        Maps each column to convert to a `pandas.CategoricalDtype`, or to a tuple
        ``(categories, ordered)``. If it is given, `fit` does not read any data.
    columns : sequence, optional
        Columns to convert. The default is all string, object and categorical columns.

    Attributes
    ----------
    columns_ : pandas.Index
        The columns that are converted.
    categories_ : dict
        The `pandas.CategoricalDtype` of each converted column.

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

    def fit(self, X: Any, y: object = None) -> Self:
        """Learn the categories of each column; y is ignored."""
        X = self._open(X).values
        self._names_out = pd.Index(list(X.columns))
        if self.categories is not None:
            # Each entry is a categorical dtype, or the pair (categories, ordered).
            self.categories_ = {
                name: dtype if hasattr(dtype, "categories") else pd.CategoricalDtype(*dtype)
                for name, dtype in self.categories.items()
            }
        else:
            self.categories_ = self._learn_dtypes(X)
        self.columns_ = pd.Index(list(self.categories_))
        return self

    def _learn_dtypes(self, X: Any) -> dict[Any, pd.CategoricalDtype]:
        categorized = table_of(X[self._choose_columns(X)]).learn_categories()
        warn_of_temporal_categories(categorized)
        # Dask names the categories after their column and changes their string dtype, so the
        # dtypes are rebuilt from plain lists.
        return {
            name: pd.CategoricalDtype(dtype.categories.tolist(), dtype.ordered)
            for name, dtype in categorized.dtypes.items()
        }

    def _convert(self, part: pd.DataFrame) -> pd.DataFrame:
        return _convert_columns(part, self.categories_)


class DummyEncoder(_FrameTransformer, TransformerMixin):
    """One-hot encode the categorical columns of a DataFrame, like `pandas.get_dummies`.

    Missing values and categories that were not seen during `fit` are False in every dummy column.
    For the estimators of this package, `OneHotEncoder` uses less memory.

    Parameters
    ----------
    columns : sequence, optional
        Columns to encode. By default, all categorical columns are encoded, and string columns
        raise an error.
    drop_first : bool, default False
        Whether to drop the first category of each column.

    Attributes
    ----------
    columns_, transformed_columns_ : pandas.Index
        The columns before and after `transform`. The dummy columns come last.
    dtypes_ : dict
        The `pandas.CategoricalDtype` of each encoded column.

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

    def fit(self, X: Any, y: object = None) -> Self:
        """Take the categories from the column dtypes, without reading data; y is ignored."""
        X = self._open(X).values
        meta = get_meta(X).iloc[:0]
        # Include string columns here so that the check below rejects them. Otherwise they would
        # silently pass through unencoded.
        columns = self._choose_columns(meta)
        self.dtypes_ = meta.dtypes[columns].to_dict()
        for name, dtype in self.dtypes_.items():
            if not has_known_categories(dtype):
                raise DataError(
                    f"column {name!r} must be categorical, with known categories, and has type "
                    f"{dtype}: put Categorizer() before DummyEncoder(), or name the other "
                    "columns in DummyEncoder(columns=...)"
                )
        warn_of_temporal_categories(meta[columns])
        self.columns_ = pd.Index(list(X.columns))
        self.transformed_columns_ = pd.Index(list(self._convert(meta).columns))
        self._names_out = self.transformed_columns_
        return self

    def inverse_transform(self, X: Any) -> Any:
        """Convert the dummy columns back to the original categorical columns."""
        check_is_fitted(self)
        return self._map(self._decode, X)

    def _convert(self, part: pd.DataFrame) -> pd.DataFrame:
        part = _convert_columns(part[list(self.columns_)], self.dtypes_)
        return pd.get_dummies(part, columns=list(self.dtypes_), drop_first=self.drop_first)

    def _decode(self, part: pd.DataFrame) -> pd.DataFrame:
        """Undo `_convert`. Dummy columns are found by name if possible, and else by position."""
        if set(self.transformed_columns_) <= set(part.columns):
            part = part[list(self.transformed_columns_)]
        decoded = part.copy(deep=False)
        n_dropped = 1 if self.drop_first else 0
        start = len(self.columns_) - len(self.dtypes_)  # The dummy columns come last.
        for name, dtype in self.dtypes_.items():
            n_dummies = max(len(dtype.categories) - n_dropped, 0)
            one_hot = part.iloc[:, start : start + n_dummies].to_numpy(bool)
            start += n_dummies
            # With a column of False in front, `argmax` gives 0 for a row with no True. Such a row
            # is the first category if `drop_first`, and otherwise missing, which has the code -1.
            no_category = np.zeros((len(part), 1), bool)
            positions = np.hstack([no_category, one_hot]).argmax(axis=1)
            codes = positions if self.drop_first else positions - 1
            decoded[name] = pd.Categorical.from_codes(codes, dtype=dtype)
        return decoded[list(self.columns_)]


class LabelEncoder(SavedWhole, sklearn.preprocessing.LabelEncoder):
    """Encode target labels as integers from 0 to ``n_classes - 1``.

    This extends `sklearn.preprocessing.LabelEncoder` to Dask arrays and Series, which are read once
    in `fit` and transformed lazily. For a categorical Series, the classes are its categories in
    their given order, including unused ones. If Dask already knows them, `fit` reads no data.

    Parameters
    ----------
    use_categorical : bool, default True
        Whether to use the categories of a categorical Series. If False, the classes are the sorted
        distinct values, as in scikit-learn.

    Attributes
    ----------
    classes_ : ndarray of shape (n_classes,)
        The label of each class.
    dtype_ : pandas.CategoricalDtype or None
        The dtype of the target if its categories are used, and otherwise None.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import LabelEncoder
    >>> encoder = LabelEncoder()
    >>> encoder.fit_transform(da.from_array(["late", "early", "late"])).compute().tolist()
    [1, 0, 1]
    >>> encoder.inverse_transform([0, 1]).tolist()
    ['early', 'late']
    """

    def __init__(self, use_categorical: bool = True) -> None:
        self.use_categorical = use_categorical

    def fit(self, y: Any) -> Self:
        """Learn the classes of y, an array-like, Dask array or Series of shape (n_samples,)."""
        y = _one_column(y)
        self.dtype_ = None
        if isinstance(getattr(y, "dtype", None), pd.CategoricalDtype) and self.use_categorical:
            self.dtype_ = (y if has_known_categories(y.dtype) else y.cat.as_known()).dtype
            self.classes_ = np.asarray(self.dtype_.categories)
        else:
            self.classes_ = _open_labels(y).list_classes()
        return self

    def fit_transform(self, y: Any) -> Any:
        """Learn the classes of y and return the encoded labels."""
        return self.fit(y).transform(y)

    def transform(self, y: Any) -> Any:
        """Encode labels, lazily for Dask input. Unseen labels raise ValueError."""
        check_is_fitted(self)
        return _open_labels(_one_column(y)).encode(self)

    def inverse_transform(self, y: Any) -> Any:
        """Convert codes back to labels, as a Series if `fit` used a categorical dtype."""
        check_is_fitted(self)
        return _open_labels(unwrap_array(y, "y")).decode(self)

    def _encode(self, y: object) -> NDArray[Any]:
        """Return the labels' codes, taken from the categorical `dtype_` if `fit` used one."""
        if self.dtype_ is None:
            encoded: NDArray[Any] = super().transform(np.asarray(y))
            return encoded.astype(np.intp, copy=False)  # empty input would give floats
        codes = with_categories(pd.Series(y), self.dtype_).cat.codes.to_numpy()
        if (codes < 0).any():
            labels = np.asarray(y)[codes < 0]
            raise DataError(f"y contains missing or previously unseen labels: {pd.unique(labels)}")
        # pandas gives int8 for no rows, which would become the dtype of a lazy result.
        code_dtype = pd.Categorical.from_codes([], dtype=self.dtype_).codes.dtype
        return codes.astype(code_dtype)

    def _decode(self, y: object) -> Any:
        if self.dtype_ is None:
            return super().inverse_transform(y).astype(self.classes_.dtype, copy=False)
        labels = pd.Categorical.from_codes(np.asarray(y, np.intp), dtype=self.dtype_)
        return pd.Series(labels, pd.Series(y).index)


def _one_column(y: object) -> Any:
    """Return the target y as an array or Series; a single-column DataFrame becomes a Series."""
    spare_workers()
    y = unwrap_array(y, "y")
    is_table = getattr(y, "ndim", 1) == 2 and hasattr(y, "columns")
    if is_table and len(y.columns) == 1:
        return y[y.columns[0]]
    return y


class _Labels(NamedTuple):
    """Labels or their codes, in memory."""

    values: ArrayLike

    def list_classes(self) -> NDArray[Any]:
        classes: NDArray[Any] = sklearn.preprocessing.LabelEncoder().fit(self.values).classes_
        return classes

    def encode(self, encoder: LabelEncoder) -> NDArray[Any]:
        return encoder._encode(self.values)

    def decode(self, encoder: LabelEncoder) -> Any:
        return encoder._decode(self.values)


class _LazyLabels(NamedTuple):
    """Labels or their codes, in a Dask array with one dimension."""

    values: da.Array

    def list_classes(self) -> NDArray[Any]:
        count = delayed(_count_labels, pure=False)
        counts = compute_sum([count(chunk) for chunk in to_parts(self.values)]).finish()
        return np.asarray(counts.values)

    def encode(self, encoder: LabelEncoder) -> Any:
        classes = encoder.classes_
        if (
            encoder.dtype_ is not None
            or pd.api.types.infer_dtype(classes, skipna=False) != "string"
        ):
            return self._map(encoder._encode)
        # For each block, scikit-learn would build a dict of all classes.
        lookup = CodeLookup(pack_values(classes), np.arange(len(classes), dtype=np.int32))
        return self._map(partial(_encode_text, lookup))

    def decode(self, encoder: LabelEncoder) -> Any:
        if encoder.dtype_ is None:
            return self._map(encoder._decode)
        from dask_dml._utils.compat.dask import frame_of_array

        return map_partitions(encoder._decode, frame_of_array(self.values))

    def _map(self, function: Callable[[Any], Any]) -> Any:
        meta = function(np.empty(0, self.values.dtype))
        # The function is passed as an argument of `call`, because a large one becomes a Delayed.
        shared = snapshot_function(function)
        return da.map_blocks(call, shared, self.values, dtype=meta.dtype, meta=meta)


def _open_labels(y: Any) -> _Labels | _LazyLabels:
    if container_of(y).is_lazy:
        return _LazyLabels(ravel_column(lazy_arrays(y=y)["y"], "y"))
    return _Labels(y)


def _count_labels(y: NDArray[Any]) -> PartialCounts:
    y = refuse_missing(y, "y")
    if y.dtype != object:
        return PartialCounts.of(*np.unique(y, return_counts=True))
    positions, labels = factorize_values(pack_values(y))
    return PartialCounts.of(labels, np.bincount(positions))


def _encode_text(classes: CodeLookup, y: NDArray[Any]) -> NDArray[np.intp]:
    label_of_row, labels = factorize_values(pack_values(y))
    label_codes = classes.get_codes(labels)
    unseen = np.flatnonzero(label_codes == ABSENT)
    if len(unseen):
        raise DataError(f"y contains previously unseen labels: {np.asarray(labels.take(unseen))}")
    return label_codes.astype(np.intp)[label_of_row]
