"""Base classes that extend scikit-learn's transformers to data of any size.

A transformer inherits first from `LazyTransformer` and then from the scikit-learn class, which
handles in-memory data. For a Dask DataFrame, a Dask array, files or a dataset, the scikit-learn
class is fitted on a `SurrogateSample`: a small DataFrame with the same column statistics as the
full data. Each partition is then transformed when it is computed.

`_input.py` opens X, and `_data/inputs/set_output.py` wraps the result, so a transformer never asks
which container it has. No statistics pass from one step of a pipeline to the next.

To add a transformer (`MinMaxScaler` is a short example):

1. Write ``class Name(NumberTransformer, sklearn.preprocessing.Name)`` in `_scalers.py` or
   `_nonlinear.py`, with a docstring that has an example. An encoder of categories derives from
   `BaseEncoder` in `_encoders.py` instead, and anything else from `LazyTransformer`. Do not define
   ``fit`` or ``transform`` in this class. If scikit-learn has no such transformer, write an
   ordinary one for data in memory, with ``get_feature_names_out``, and make it the second base.
2. Define `_fit_surrogate`. Call ``self._fit_matrix(rows)``, which runs scikit-learn's ``fit``, and
   then correct what depends on how often values occur, such as ``n_samples_seen_ = X.n_rows``.

   - Minimum and maximum: fit on ``X.counted``.
   - Mean and variance: fit on ``X.counted``, and take them from ``X.moments()``, which returns
     the count, mean and variance of each column.
   - Quantiles: set ``_needs_quantiles = True``, and fit on ``X.sampled_rows``.
   - Distinct values: set ``_needs_counts = True``, and fit on ``X.counted``. ``X.totals(j)`` has
     their counts.

3. Override `_empty_output` unless the output is dense floats.
4. If the class inherits ``partial_fit``, wrap it with `_wrap_partial_fit`, and derive from
   `_Scaler`, as the scalers do.
5. Export it in `__init__.pyi`, which also lets `save` store it. Compare it with scikit-learn in
   `tests/preprocessing`, and join the shared tests (`docs/background/extending.md`).

The rest is optional, and off until you ask for it:

- ``_learns_from_sums = True`` accepts parties, with a surrogate of made-up rows; see that page.
- `_column_attributes` lets wide arrays keep their column chunks, and category codes pass through
  (`_numbers.py`). `_neutral_values` then gives the one-hot features their entries.
- `export` needs a translation in `_tools/export/transformers.py`.
- A search shares the output between candidates for classes in `model_selection/_shared_work.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Self

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike, DTypeLike, NDArray
from scipy.sparse import issparse
from sklearn.base import BaseEstimator, OneToOneFeatureMixin, TransformerMixin
from sklearn.utils.metaestimators import available_if
from sklearn.utils.validation import check_is_fitted, validate_data

from dask_dml._call.fit_wrapper import FitsNearWorkers
from dask_dml._call.monitoring.stages import track_call
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.conversion import unwrap_if_array
from dask_dml._data.collections.coordinates import read_coordinates
from dask_dml._data.encoding.summaries import TableSummary
from dask_dml._data.encoding.summarize import Summarizer
from dask_dml._data.encoding.surrogate import SurrogateSample, make_summarizer
from dask_dml._data.inputs.containers import RowFunction, container_of
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.raw_input import open_if_store, remember_raw_columns
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.inputs.set_output import in_container, like_rows, names_out
from dask_dml._data.inputs.transformer_input import (
    Converter,
    LazyInput,
    TransformerInput,
    reject_options,
)
from dask_dml._data.models.persistence import SavedWhole
from dask_dml._data.readers.file_schema import CsvOptions
from dask_dml._data.values.dtypes import float_type, type_of
from dask_dml._data.values.plain_values import check_numeric, plain_decimals
from dask_dml._math.matrix.categorical import CategoricalBlock, CodedMatrix
from dask_dml._math.matrix.operations import as_csr, as_dense
from dask_dml._utils.compat.sklearn import default_output, enable_set_output, with_default_output
from dask_dml._utils.compat.stdlib import ordering_catchers
from dask_dml.errors import DataError
from dask_dml.preprocessing._column_chunks import map_chunks, narrow
from dask_dml.preprocessing._input import (
    as_matrix,
    count_one_hot,
    is_too_wide,
    name_features,
    open_input,
    open_like_training,
)
from dask_dml.preprocessing._numbers import count_features, map_numbers


def _is_empty_table(X: Any) -> bool:
    if isinstance(X, list):
        return not X
    return hasattr(X, "columns") and 0 in X.shape


def _list_text_columns(frame: pd.DataFrame) -> list[str]:
    candidates = (j for j, dtype in enumerate(frame.dtypes) if dtype.kind in "OU")
    return [str(frame.columns[j]) for j in candidates if type_of(frame.iloc[:, j]) == "text"]


def plain_text(frame: Any) -> Any:
    """Convert decimals to numbers, and strings to objects with NaN instead of `pandas.NA`."""
    if not (hasattr(frame, "iloc") and frame.ndim == 2):
        return frame
    frame = frame.copy(deep=False)
    for name, dtype in frame.dtypes.items():
        if dtype.kind == "O" and pd.api.types.infer_dtype(frame[name]) == "decimal":
            numbers = plain_decimals(frame[name])
            # scikit-learn would turn ids with a missing value into floats.
            is_plain = isinstance(numbers.dtype, np.dtype)
            frame[name] = numbers if is_plain else numbers.to_numpy(object, na_value=np.nan)
        elif isinstance(dtype, pd.StringDtype | pd.ArrowDtype) and dtype.kind in "OU":
            frame[name] = frame[name].to_numpy(object, na_value=np.nan)
    return frame


def _transform_partition(step: LazyTransformer, dtype: DTypeLike, rows: Any) -> Any:
    """Transform a block into an array, or into a CSR matrix if the step has ``sparse_output``."""
    result = step._transform_rows(rows) if len(rows) else step._empty_output(dtype)
    if issparse(result) and getattr(step, "sparse_output", False):
        return as_csr(result)
    return np.asarray(as_dense(result))


def _restore(function: Callable[[Any], Any], empty: NDArray[Any], rows: Any) -> Any:
    """Apply `inverse_transform` to a block; scikit-learn rejects empty ones, so skip those."""
    rows = CodedMatrix(rows) if isinstance(rows, CategoricalBlock) else rows
    return function(rows) if rows.shape[0] else empty


class LazyTransformer(FitsNearWorkers, SavedWhole, BaseEstimator):
    """Mixin that extends a scikit-learn transformer to larger-than-memory data."""

    # Whether `fit` needs each column's value counts, its quantiles, and target statistics.
    _needs_counts = False
    _needs_quantiles = False
    _needs_target = False
    _takes_only_numbers = False
    # Whether statistics of numeric columns suffice for `fit`, so that parties can provide them.
    _learns_from_sums = False
    # The fitted attributes that have an entry for each column along their last axis. Only a
    # transformer that maps each column by itself, to at most one output column, lists them.
    _column_attributes: tuple[str, ...] = ()
    # Such a transformer passes through the features that `fit` got as category codes, which are
    # the last ones. These are their entries in the attributes, and their number.
    _neutral_values: ClassVar[Mapping[str, float]] = {}
    _n_one_hot = 0
    # The text columns and decimal separators seen during `fit`. They are used to parse later CSV
    # files in the same way.
    _text_columns: Sequence[str] = ()
    _decimals: dict[str, str] | None = None

    def __init_subclass__(cls, **options: object) -> None:
        position = cls.__mro__.index(LazyTransformer)
        if TransformerMixin in cls.__mro__[position:]:
            options["auto_wrap_output_keys"] = None
        super().__init_subclass__(**options)
        enable_set_output(cls)
        for base in cls.__mro__[:position]:
            if base.__module__.startswith("sklearn.") and "fit" in vars(base):
                raise TypeError(
                    f"{cls.__name__} lists scikit-learn's {base.__name__} first, whose fit would "
                    "load all the data: make it the last base class"
                )

    def fit(self, X: Any, y: Any = None, **options: Any) -> Self:
        """Fit the transformer, in a single pass if X is lazy.

        Parameters
        ----------
        X : array-like, DataFrame, Dask array or DataFrame, Dataset, or files
        y : None
            Ignored by most transformers; accepted for compatibility with pipelines.
        **options
            Further arguments for scikit-learn's ``fit``. For lazy data, only `ColumnTransformer`
            takes any, which it routes to its transformers.

        Returns
        -------
        self
        """
        coordinates = read_coordinates(X)
        X = self._name_training(open_if_store(X))
        self._open_training(X).fit(self, y, **options)
        remember_coordinates(self, coordinates)
        return self

    def fit_transform(self, X: Any, y: Any = None, **options: Any) -> Any:
        """Fit to X and transform it; see `fit` and `transform`."""
        X = self._name_training(open_if_store(X))
        result = self._open_training(X).fit_transform(self, y, **options)
        remember_coordinates(self, read_coordinates(X))
        return in_container(result, X, self)

    @ordering_catchers
    def transform(self, X: Any, **options: Any) -> Any:
        """Transform X.

        Parameters
        ----------
        X : array-like, DataFrame, Dask array or DataFrame, Dataset, files, or dict
            A dict is a single sample.
        **options
            Further arguments for scikit-learn's ``transform``. Only supported for in-memory data.

        Returns
        -------
        array, DataFrame or block of shape (n_samples, n_features_out)
            The result is lazy if X is. A pandas, polars or Dask DataFrame gives a DataFrame of the
            same library with the same index, unless the result is stored as category codes.
        """
        check_is_fitted(self)
        opened, like = open_like_training(self, X)
        self._refuse_parsed_dates(opened)
        return in_container(opened.transform(self, **options), like, self)

    @available_if(lambda self: hasattr(super(), "inverse_transform"))
    def inverse_transform(self, X: Any) -> Any:
        """Undo the transformation, returning the same type of container as X.

        Parameters
        ----------
        X : array-like, DataFrame, Dask array or DataFrame
            Output of `transform`, of shape (n_samples, n_features_out).

        Returns
        -------
        array or DataFrame of shape (n_samples, n_features)
            The result is lazy if X is.
        """
        check_is_fitted(self)
        input_names = pd.Index(getattr(self, "feature_names_in_", range(self.n_features_in_)))
        rows = open_rows(X)
        if isinstance(self, OneToOneFeatureMixin) and rows.coordinates:
            check_coordinates(self, X)
        if self._n_one_hot:
            self._check_output_width(count_features(rows))
            restored = map_numbers(rows, self._for_numbers()._restore_rows, self, input_names)
            return like_rows(restored, X, self, input_names)
        if not rows.is_lazy:
            return like_rows(super().inverse_transform(rows.X), X, self, input_names)

        dtype = self._inverse_type(rows.dtype)
        # A wide array keeps its column chunks, since whole rows would make the blocks too large.
        if not hasattr(self, "feature_names_in_") and is_too_wide(rows.X, self):
            self._check_output_width(rows.X.shape[1])
            return map_chunks(LazyTransformer._restore_rows, self, rows.X, dtype)
        empty = np.empty((0, len(input_names)), dtype)
        restore = RowFunction(
            apply=partial(_restore, super().inverse_transform, empty),
            dtype=dtype,
            row_shape=(len(input_names),),
            estimator=self,
            check_width=self._check_output_width,
            name_features=lambda: input_names,
        )
        return like_rows(rows.map(restore), X, self, input_names)

    def _check_output_width(self, n_columns: int) -> None:
        n_features_out = len(self.get_feature_names_out())
        if n_columns != n_features_out:
            raise DataError(
                f"X has {n_columns} columns, but {type(self).__name__} produces {n_features_out}: "
                "pass the output of transform to inverse_transform"
            )

    def _restore_rows(self, X: NDArray[Any]) -> NDArray[Any]:
        return np.asarray(super().inverse_transform(X))

    def _is_columnwise(self, dtype: np.dtype[Any]) -> bool:
        """Whether columns of this dtype can be fitted and transformed apart from each other."""
        return bool(self._column_attributes) and dtype.kind in "iuf"

    def _count_dense_columns(self, n_features: int) -> int:
        """Return the width of the input, or about that of a dense output if it is wider."""
        return n_features

    def _count_one_hot(self, X: object) -> int:
        """Return how many features of the training data are to pass through."""
        return count_one_hot(X) if self._column_attributes else 0

    def _for_numbers(self) -> Self:
        """Return a copy that takes the features that do not pass through; see `select_numbers`."""
        return narrow(self, np.arange(max(self.n_features_in_ - self._n_one_hot, 1)))

    def _adopt(
        self, fitted: Self, n_one_hot: int, n_features: int, names: ArrayLike | None
    ) -> None:
        """Take the attributes of a copy that was fitted on the numbers, and pad them."""
        self.__dict__.update(vars(fitted), _n_one_hot=n_one_hot, n_features_in_=n_features)
        self.__dict__.pop("feature_names_in_", None)
        if names is not None:
            self.feature_names_in_ = np.array(names, object)
        for name, neutral in self._neutral_values.items():
            values = getattr(self, name)
            if np.ndim(values):  # It may be None, or one number for all columns.
                padding = np.full(n_one_hot, neutral, values.dtype)
                setattr(self, name, np.concatenate([values[: n_features - n_one_hot], padding]))

    def _name_training(self, X: object) -> object:
        return X if self._count_one_hot(X) else name_features(X)

    def _open_training(self, X: object) -> TransformerInput:
        """Open the training data, and record its text columns and decimal separators."""
        dataset = container_of(X).dataset
        if dataset is not None:
            dataset = self._choose_columns(dataset._with_codes())
            X = dataset
        remember_raw_columns(self, dataset)
        self._n_one_hot = self._count_one_hot(X)
        opened = open_input(self, X)
        # Forget the last fit's xarray coordinates. scikit-learn's `fit` may call `partial_fit` or
        # `transform`, which would check X against them.
        remember_coordinates(self, None)
        self._text_columns = _list_text_columns(opened.source)
        self._decimals = opened.decimals
        return opened

    def _choose_columns(self, dataset: BaseDataset) -> BaseDataset:
        """Return the view of a dataset whose features this transformer is to take."""
        return dataset

    def _refuse_parsed_dates(self, opened: TransformerInput) -> None:
        """Raise DataError for dates in place of text, since they would not match its categories."""
        if not self._text_columns:
            return
        for name, dtype in opened.source.dtypes.items():
            if dtype.kind == "M" and str(name) in self._text_columns:
                raise DataError(
                    f"column {name!r} has dtype {dtype}, but training had text: write the dates "
                    "as they were then with .dt.strftime, or give the model the CSV files"
                )

    def _csv_options(self) -> CsvOptions:
        """Return the options that parse CSV files in the same way as the training data."""
        return CsvOptions(as_text=self._text_columns, known_decimals=self._decimals or {})

    def _inverse_type(self, dtype: DTypeLike) -> DTypeLike:
        """Return the dtype of the result of `inverse_transform` for lazy floats of ``dtype``."""
        return dtype

    def _fit_in_memory(self, X: object, y: object = None, **options: object) -> None:
        if _is_empty_table(X):
            raise DataError("X has no columns or no rows, and at least 1 of each is needed")
        super().fit(X, unwrap_if_array(y, "y"), **options)

    def _fit_transform_in_memory(self, X: object, y: object, **options: object) -> object:
        with default_output(self):
            return super().fit_transform(X, unwrap_if_array(y, "y"), **options)

    def _transform_in_memory(self, X: object, **options: object) -> object:
        return with_default_output(self)._transform_rows(X, **options)

    def _fit_table(self, table: LazyInput, y: object, **options: object) -> LazyInput:
        """Fit to a lazy table, and return it with the lengths of its parts."""
        reject_options(self, options)
        table, surrogate = self._learn(table, y)
        self._fit_surrogate(surrogate)
        return table

    def _fit_transform_table(self, table: LazyInput, y: object, **options: object) -> Any:
        return self._transform_table(self._fit_table(table, y, **options))

    def _transform_table(self, table: LazyInput) -> object:
        validate_data(self, table.source, reset=False, skip_check_array=True)
        dtype = float_type(table.source.dtypes)
        converter = with_default_output(self)._make_transform(dtype)
        return table.map(converter, self._empty_output(dtype), self._names_out)

    def _make_transform(self, dtype: DTypeLike) -> Converter:
        """Return the function that workers apply to each partition, whose type is ``dtype``."""
        return partial(_transform_partition, self, dtype)

    @property
    def _names_out(self) -> pd.Index[Any]:
        return names_out(self)

    def _learn(self, table: LazyInput, y: object) -> tuple[LazyInput, SurrogateSample]:
        """Read the table. Return it with the lengths of its parts, and a stand-in for it."""
        summarize = self._summarizer(table)
        if summarize is None:
            return table, SurrogateSample(0.0, index=[0], columns=table.source.columns)
        with track_call(self) as call:
            call.begin("learning the columns")
            summary: TableSummary = table.sum(summarize, self._get_target(table, y))
        surrogate = SurrogateSample.of_summary(summary, table.source, self._needs_counts)
        return replace(table, lengths=summary.partitions), surrogate

    def _summarizer(self, table: LazyInput) -> Summarizer | None:
        """Return the function that summarizes a partition, or None if only the columns matter.

        `ColumnTransformer` runs those of all its branches in one pass.
        """
        self._check_types(table.source)
        return make_summarizer(table.source, self._needs_counts, self._needs_quantiles)

    def _get_target(self, table: LazyInput, y: object) -> Any:
        """Return the target if `fit` needs one; a dataset provides its own."""
        if not self._needs_target:
            return None
        target, _ = open_rows(table.dataset, y).target_and_weight(self)
        return target

    def _check_types(self, source: pd.DataFrame) -> None:
        """Validate the column dtypes before any data is read."""

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        """Set the fitted attributes from the stand-in for a lazy table; see the module's steps."""
        raise NotImplementedError(
            f"{type(self).__name__} cannot be fitted on lazy data until it defines _fit_surrogate: "
            "see the notes at the top of dask_dml/preprocessing/_base.py"
        )

    def _fit_matrix(self, X: pd.DataFrame) -> None:
        """Fit a scikit-learn class that converts its input to one array."""
        matrix = as_matrix(X)
        super().fit(X if matrix is None else matrix)
        validate_data(self, X, skip_check_array=True)  # records the column names

    def _without_names(self, X: pd.DataFrame) -> Self:
        """Check the column names of X, and return a copy that takes its values as an array."""
        validate_data(self, X, reset=False, skip_check_array=True)
        unnamed = copy(self)
        unnamed.__dict__.pop("feature_names_in_", None)
        return unnamed

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        """Transform in-memory data."""
        return super().transform(X, **options)

    @property
    def _kept_columns(self) -> NDArray[np.intp]:
        """The input columns that have an output column; see `_column_attributes`."""
        return np.arange(self.n_features_in_)

    def _empty_output(self, dtype: DTypeLike) -> Any:
        """Return an output with zero rows, without calling scikit-learn, which rejects empty X."""
        return np.empty((0, len(self.get_feature_names_out())), dtype)


class NumberTransformer(LazyTransformer):
    """Base class for transformers that accept only numeric columns."""

    _takes_only_numbers = True

    def _check_types(self, source: pd.DataFrame) -> None:
        check_numeric(source)

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        """Transform a numeric DataFrame as one array, which scikit-learn validates faster."""
        matrix = as_matrix(X)
        if matrix is None:
            return super()._transform_rows(X, **options)
        return self._without_names(X)._transform_rows(matrix, **options)
