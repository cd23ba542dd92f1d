"""scikit-learn's scalers and encoders for data of any size.

Each class inherits from `LazyTransformer` first, then from scikit-learn's class, whose own code
fits and transforms data in this process. For a dask DataFrame, a dask array, files or a dataset,
the class is fitted to a small stand-in (see `_data.columns.stand_ins`), and transforms each
partition when it is computed.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from numbers import Real
from typing import Any, Self

import dask
import dask.array as da
import numpy as np
import pandas as pd
import sklearn.preprocessing
from dask.base import is_dask_collection
from numpy.typing import NDArray
from scipy.sparse import issparse
from sklearn.base import BaseEstimator
from sklearn.utils.metaestimators import available_if
from sklearn.utils.validation import check_is_fitted, validate_data

from dask_dml._base.persistence import SavedWhole
from dask_dml._base.set_output import in_container, like_rows, names_out
from dask_dml._data.columns.encoders import NamedBlock
from dask_dml._data.columns.stand_ins import StandIn, make_summariser
from dask_dml._data.columns.summaries import COUNTED_LEVELS, TableSummary, sum_partitions
from dask_dml._data.dask_collections import (
    EncodedRows,
    FrameEncoding,
    bind_form,
    column_names,
    compute_known_columns,
    has_partitions,
    is_dask_frame,
    is_frame,
    known_lengths,
    map_frame,
    map_rows,
    unchanged,
    unwrap_array,
)
from dask_dml._data.dtypes import as_pandas, check_numeric, float_type, level_name, type_of
from dask_dml._data.inputs import Rows, open_rows
from dask_dml._data.io.file_schema import CsvOptions
from dask_dml._data.io.notation import get_decimals
from dask_dml._data.io.read_frame import are_table_files, open_for
from dask_dml._matrix.categorical import NO_CATEGORY, CategoricalBlock, CodedMatrix
from dask_dml._matrix.operations import as_csr, is_csr
from dask_dml._monitoring.stages import followed
from dask_dml._utils.param_validation import accepts_former
from dask_dml.errors import DataError, IncompatibleError

_PLAIN_OUTPUT = {"transform": "default"}
# A transformed table with more values than this is not kept whole as a stand-in.
_WHOLE_VALUES = 2**21


def open_table(X: Any) -> Any:
    """Return a `FrameEncoding` of lazy data, and other data unchanged."""
    if isinstance(X, FrameEncoding):
        return X
    rows = open_rows(X, reads_files=True)
    X, dataset, lengths = rows.X, rows.dataset, None
    if dataset is not None:
        if hasattr(dataset, "owners"):
            raise IncompatibleError(
                f"the data of {dataset.url} would have to leave their owners: transform the table "
                "of each owner before write_dataset or ingest"
            )
        X = dataset.X
    if isinstance(X, EncodedRows) and X.encoding.meta is None:
        return X.encoding
    if isinstance(X, da.Array):
        if X.ndim != 2:
            raise DataError(f"Expected 2D array, got {X.ndim}D array instead: reshape X")
        if not isinstance(X._meta, np.ndarray):
            raise DataError(
                f"X is a dask array of {type(X._meta).__name__}, and dense blocks are needed: "
                "scale sparse rows with Incremental(sklearn.preprocessing.MaxAbsScaler()), or "
                "convert them with X.map_blocks(lambda rows: rows.toarray())"
            )
        import dask.dataframe as dd

        lengths = known_lengths(X)
        with dask.config.set({"dataframe.convert-string": False}):  # objects may be numbers
            X = dd.from_dask_array(X, columns=rows.names)
    if not is_dask_frame(X):
        return X
    if X.ndim != 2:
        raise DataError(
            f"Expected 2D array, got 1D array instead: X is the column {X.name!r}; give a frame "
            f"with that column, frame[[{X.name!r}]]"
        )
    column_names(X)  # refuses names that occur twice
    dtype = float_type(X.dtypes)
    return FrameEncoding(X, unchanged, X.columns, dtype, np.nan, lengths, dataset=dataset)


def _list_text_columns(frame: pd.DataFrame) -> list[str]:
    others = (j for j, dtype in enumerate(frame.dtypes) if dtype.kind in "OU")
    return [str(frame.columns[j]) for j in others if type_of(frame.iloc[:, j]) == "text"]


def plain_text(frame: Any) -> Any:
    """Convert text of a DataFrame to Python strings, with NaN where scikit-learn refuses NA."""
    if not (hasattr(frame, "iloc") and frame.ndim == 2):
        return frame
    frame = frame.copy(deep=False)
    for name, dtype in frame.dtypes.items():
        if isinstance(dtype, pd.StringDtype | pd.ArrowDtype) and dtype.kind in "OU":
            frame[name] = frame[name].to_numpy(object, na_value=np.nan)
    return frame


def _apply(
    step: LazyTransformer, columns: pd.Index[Any], before: Callable[[Any], Any], part: Any
) -> Any:
    """Transform one partition with all steps; the earlier ones make these columns."""
    rows = before(part)
    dtype = getattr(rows, "dtype", np.dtype(np.float64))
    rows = rows.toarray() if is_csr(rows) else rows
    if isinstance(rows, np.ndarray):
        rows = pd.DataFrame(rows, part.index, columns)
    found = step._transform_rows(rows) if len(rows) else step._transform_none(dtype)
    if isinstance(found, CategoricalBlock):
        return CategoricalBlock(found.numbers, found.codes, found.sizes)
    if issparse(found) and getattr(step, "sparse_output", False):
        return as_csr(found)
    return np.asarray(found.toarray() if hasattr(found, "toarray") else found)


def _restore(function: Callable[[Any], Any], none: NDArray[Any], rows: Any) -> Any:
    """Apply scikit-learn's `inverse_transform` to a block, which it refuses without rows."""
    rows = CodedMatrix(rows) if isinstance(rows, CategoricalBlock) else rows
    return function(rows) if rows.shape[0] else none


class LazyTransformer(SavedWhole, BaseEstimator):
    """Makes a transformer of scikit-learn take data that do not fit into memory."""

    # Whether `fit` needs all distinct values of each column, and sums of the target by these.
    _needs_counts = False
    _needs_target = False
    # Columns that were text in training, and decimal marks, by which later CSV files are read.
    _text_columns: Sequence[str] = ()
    _decimals: dict[str, str] | None = None

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if cls.__init__ is not object.__init__:  # otherwise scikit-learn's class is yet to come
            cls.__init__ = accepts_former(cls.__init__)  # type: ignore[method-assign]

    def fit(self, X: Any, y: Any = None, **options: Any) -> Self:
        """Learn the columns of X. Data that are read lazily are read once.

        Parameters
        ----------
        X : array-like, DataFrame, dask array or DataFrame, Dataset, or files
        y : None
            Not used by most transformers; pipelines pass it.
        **options
            Further arguments of scikit-learn, for data in this process.

        Returns
        -------
        self
        """
        X = self._open_training(X)
        if isinstance(X, FrameEncoding):
            self._refuse(options)
            self._fit_table(X, y)
        elif (hasattr(X, "columns") and 0 in X.shape) or (isinstance(X, list) and not X):
            raise DataError("X has no columns or no rows, and at least 1 of each is needed")
        else:
            super().fit(X, y, **options)
        return self

    def fit_transform(self, X: Any, y: Any = None, **options: Any) -> Any:
        """Learn the columns of X and transform them; see `fit` and `transform`."""
        given, X = X, self._open_training(X)
        if isinstance(X, FrameEncoding):
            self._refuse(options)
            return in_container(self._fit_transform_table(X, y), given, self)
        config = vars(self).get("_sklearn_output_config")
        self._sklearn_output_config = _PLAIN_OUTPUT
        try:
            found = super().fit_transform(X, y, **options)
        finally:
            del self._sklearn_output_config
            if config is not None:
                self._sklearn_output_config = config
        return in_container(found, given, self)

    def transform(self, X: Any, **options: Any) -> Any:
        """Transform the columns of X.

        Parameters
        ----------
        X : array-like, DataFrame, dask array or DataFrame, Dataset, files, or dict
            A dict is one row.
        **options
            Further arguments of scikit-learn, for data in this process.

        Returns
        -------
        array, frame or block of shape (n, q)
            Lazy for data that are read lazily. DataFrames of pandas, polars and Dask become frames
            of the same library, with their index, unless the result has categories.
        """
        check_is_fitted(self)
        given, X = X, open_table(open_for(self, X).frame if are_table_files(X) else X)
        if isinstance(X, FrameEncoding):
            self._refuse(options)
            found = self._transform_table(X)
        else:
            found = self._without_output_config()._transform_rows(X, **options)
        return in_container(found, given, self)

    @available_if(lambda self: hasattr(super(), "inverse_transform"))
    def inverse_transform(self, X: Any) -> Any:
        """Return the values that transformed rows were made of, in the container of these.

        Parameters
        ----------
        X : array-like, DataFrame, dask array or DataFrame
            Rows of shape (n, q), as `transform` returns them.

        Returns
        -------
        array or frame of shape (n, p)
            Lazy for lazy rows.
        """
        check_is_fitted(self)
        names = getattr(self, "feature_names_in_", pd.RangeIndex(self.n_features_in_))
        rows = open_rows(X).X
        if not is_dask_collection(rows):
            return like_rows(super().inverse_transform(rows), X, self, names)
        n_found, n_features = rows.shape[1], len(self.get_feature_names_out())
        if n_found != n_features:
            raise DataError(
                f"X has {n_found} columns, and {type(self).__name__} makes {n_features}: give "
                "inverse_transform what transform returns"
            )
        dtype = self._inverse_type(rows)
        restore = partial(_restore, super().inverse_transform, np.empty((0, len(names)), dtype))
        if has_partitions(rows):
            return like_rows(map_frame(restore, rows, dtype, names), X, self, names)
        return map_rows(restore, rows.rechunk({1: -1}), dtype, len(names))

    def _open_training(self, X: Any) -> Any:
        """Open the rows of a fit, and remember how their columns were written."""
        X = open_table(X)
        table = X.source if isinstance(X, FrameEncoding) else X
        self._text_columns = _list_text_columns(table) if is_frame(table) else []
        self._decimals = get_decimals(X.frame if isinstance(X, FrameEncoding) else X)
        return X

    def _csv_options(self) -> CsvOptions:
        """Return the options with which CSV files are read as in training."""
        return CsvOptions(as_text=self._text_columns, known_decimals=self._decimals or {})

    def _inverse_type(self, X: Any) -> Any:
        """Return the type of the values that `inverse_transform` makes of lazy rows."""
        return float_type(X.dtypes if is_dask_frame(X) else [X.dtype])

    def _without_output_config(self) -> Self:
        """Return a copy without `set_output`, which a later fit does not change."""
        plain = copy(self)
        plain._sklearn_output_config = _PLAIN_OUTPUT
        return plain

    def _fit_table(self, table: FrameEncoding, y: Any) -> FrameEncoding:
        """Fit to a lazy table, and return it with its stand-in and partition lengths."""
        table = self._learn(table, y)
        self._fit_stand_in(table.stand_in)
        return table

    def _fit_transform_table(self, table: FrameEncoding, y: Any) -> Any:
        return self._transform_table(self._fit_table(table, y))

    def _transform_table(self, before: FrameEncoding) -> Any:
        """Transform each partition when it is computed."""
        step = self._without_output_config()
        frame = self._select(before.frame) if before.is_raw else before.frame
        none = self._transform_none(before.dtype)
        row_nbytes = none.dtype.itemsize * none.shape[1]
        if isinstance(none, CategoricalBlock):
            row_nbytes = none.dtype.itemsize * none.numbers.shape[1] + 4 * none.codes.shape[1]
        stand_in = step._follow(before.stand_in) if isinstance(before.stand_in, StandIn) else None
        if isinstance(stand_in, StandIn) and np.float32 in (before.dtype, none.dtype):
            stand_in = stand_in.rounded()  # it may have been computed in double precision
        encoding = replace(
            before,
            frame=frame,
            form=bind_form(partial(_apply, step, before.columns), before.form),
            columns=self._names_out,
            dtype=none.dtype,
            row_nbytes=row_nbytes,
            stand_in=stand_in,
            has_codes=isinstance(none, CategoricalBlock),
        )
        return EncodedRows.of_frame(encoding)

    @property
    def _names_out(self) -> pd.Index[Any]:
        return names_out(self)

    def _refuse(self, options: dict[str, Any]) -> None:
        given = [name for name, value in options.items() if value is not None]
        if given:
            raise IncompatibleError(
                f"{type(self).__name__} takes {given[0]}=... with data in this process: leave it "
                "out for dask data and datasets"
            )

    def _learn(self, table: FrameEncoding, y: Any = None) -> FrameEncoding:
        """Return a table with a stand-in that has all that `fit` needs."""
        if (summarise := self._summariser(table)) is None:
            return table
        with followed(self) as call:
            call.begin("learning the columns")
            summary = sum_partitions(summarise, table.frame, self._find_target(table, y))
        return self._with_summary(table, summary)

    def _summariser(self, table: FrameEncoding, later: Sequence[Any] = ()) -> Any:
        """Return the function that summarises partitions, or None if no pass is needed.

        The summary also serves ``later`` steps, if possible. `ColumnTransformer` makes one pass
        for all of its branches, and gives each summary to `_with_summary`.
        """
        known = table.stand_in
        if table.is_raw and known is None:
            self._check_types(table.source)
        if isinstance(known, CategoricalBlock):
            raise IncompatibleError(
                f"{type(self).__name__} follows a step that makes categories, which have no "
                "values to learn from: put it before that step, or into another branch of a "
                "ColumnTransformer"
            )
        if known is not None and self._can_learn_from(known):
            return None
        return make_summariser(table, self._counts(later))

    def _with_summary(
        self, table: FrameEncoding, summary: TableSummary, later: Sequence[Any] = ()
    ) -> FrameEncoding:
        """Return a table from which `fit` learns without reading it."""
        stand_in = StandIn.of_summary(summary, table.source, self._counts(later))
        return replace(table, lengths=summary.partitions, stand_in=stand_in)

    def _counts(self, later: Sequence[Any]) -> bool:
        return any(getattr(step, "_needs_counts", False) for step in (self, *later))

    def _can_learn_from(self, X: StandIn) -> bool:
        if self._needs_target and not X.targets:
            return False
        if self._needs_counts:
            return X.was_counted or bool(X.own_is_counted.all())
        return X.has_moments

    def _find_target(self, table: FrameEncoding, y: Any) -> Any:
        """Return the target if `fit` needs it; datasets bring theirs along."""
        if not self._needs_target:
            return None
        return Rows(EncodedRows.of_frame(table), unwrap_array(y, "y")).target_and_weight(self)[0]

    def _check_types(self, source: pd.DataFrame) -> None:
        """Refuse columns by their types, before any data are read."""

    def _select(self, frame: Any) -> Any:
        """Refuse a dask DataFrame whose columns differ from those of the fit."""
        validate_data(self, frame._meta, reset=False, skip_check_array=True)
        return frame

    def _fit_stand_in(self, X: StandIn) -> None:
        super().fit(X)

    def _follow(self, X: StandIn) -> Any:
        """Return the stand-in of the result, or None if that needs a pass over the data."""
        sources, names = self._sources, self._names_out
        if sources is None:
            if not X.is_whole or X.n_rows * len(names) > _WHOLE_VALUES:
                return None
            rows = self._transform_rows(X.drawn)
            return StandIn.of_rows(rows.toarray() if hasattr(rows, "toarray") else rows, names)
        if isinstance(none := self._transform_none(np.float64), CategoricalBlock):
            return none
        if not (X.own_is_counted.all() or self._is_affine(X)):
            return None
        return X.follow(self._transform_rows(X), sources, names)

    def _is_affine(self, X: StandIn) -> bool:
        """Whether the known values of each of these columns are only shifted and scaled."""
        return False

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        """Transform rows in this process."""
        return super().transform(X, **options)

    @property
    def _sources(self) -> list[int] | None:
        """For each column of the result, the column whose distinct values became its own.

        None if there is no such column, so that moments of the result are not known.
        """
        return [*range(self.n_features_in_)]

    def _transform_none(self, dtype: Any) -> Any:
        """Return the result of no rows, which scikit-learn refuses; ``dtype`` is theirs."""
        return np.empty((0, len(self.get_feature_names_out())), dtype)

    def _state(self) -> dict[str, Any]:
        """Return the parameters and fitted attributes to save."""
        return dict(vars(self))


class NumberTransformer(LazyTransformer):
    """Common base of transformers that take numbers alone."""

    def _check_types(self, source: pd.DataFrame) -> None:
        check_numeric(source)


class StandardScaler(NumberTransformer, sklearn.preprocessing.StandardScaler):
    """Scale columns to mean 0 and variance 1, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.preprocessing.StandardScaler`. Dask arrays and
    DataFrames, files and datasets are read once, partition by partition, and transformed lazily.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.preprocessing import StandardScaler
    >>> StandardScaler().fit_transform(da.from_array([[1.0], [3.0]])).compute()
    array([[-1.],
           [ 1.]])
    """

    def fit(  # type: ignore[override]
        self, X: Any, y: Any = None, sample_weight: Any = None
    ) -> Self:
        """Learn mean and variance; ``sample_weight`` is for data in this process."""
        if not isinstance(sample_weight, Real | None):  # a number is the weight of all rows
            sample_weight = compute_known_columns(sample_weight=sample_weight)["sample_weight"]
        return super().fit(X, y, sample_weight=sample_weight)

    def _is_affine(self, X: StandIn) -> bool:
        return True

    def _fit_stand_in(self, X: StandIn) -> None:
        super()._fit_stand_in(X.counted)
        n, mean, variance = X.moments()
        self.n_samples_seen_ = n[0] if n.min() == n.max() else n
        if self.with_mean or self.with_std:
            self.mean_ = mean
        if self.with_std:
            self.var_ = variance
            # As in scikit-learn, rounding errors alone do not make a column vary.
            eps = np.finfo(np.float64).eps
            is_constant = variance <= n * eps * variance + (n * mean * eps) ** 2
            self.scale_ = np.where(is_constant, 1.0, np.sqrt(variance))


class MinMaxScaler(NumberTransformer, sklearn.preprocessing.MinMaxScaler):
    """Scale columns to a range, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.preprocessing.MinMaxScaler`. Dask arrays and
    DataFrames, files and datasets are read once, partition by partition, and transformed lazily.
    """

    def _fit_stand_in(self, X: StandIn) -> None:
        super()._fit_stand_in(X.counted)
        self.n_samples_seen_ = X.n_rows

    def _is_affine(self, X: StandIn) -> bool:
        values = X.counted.to_numpy(np.float64)
        return not (self.clip and np.any((values < self.data_min_) | (values > self.data_max_)))


class RobustScaler(NumberTransformer, sklearn.preprocessing.RobustScaler):
    """Scale columns by their median and quantiles, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.preprocessing.RobustScaler`. Dask arrays and
    DataFrames, files and datasets are read once, partition by partition, and transformed lazily.

    Their quantiles are those of a random sample, which has all rows of small tables. With up to 32
    columns it has 65,536 rows, and ranks are right to 0.5 % with 99 % probability. With 512 columns
    or more it has 4,096 rows, and ranks are right to 2 %.
    """

    def _fit_stand_in(self, X: StandIn) -> None:
        super()._fit_stand_in(X.drawn)  # type: ignore[arg-type]

    def _is_affine(self, X: StandIn) -> bool:
        return True


class Encoder(LazyTransformer):
    """Common base of encoders, which learn and look up distinct values."""

    _needs_counts = True

    def _fit_stand_in(self, X: StandIn) -> None:
        """Refuse columns with too many distinct values, unless rare ones share a category."""
        names = [name for name, is_counted in X.own_is_counted.items() if not is_counted]
        is_grouped = self.min_frequency is not None or self.max_categories is not None
        if names and not (is_grouped and self.handle_unknown != "error"):
            name = type(self).__name__
            unknown = "infrequent_if_exist" if name == "OneHotEncoder" else "use_encoded_value"
            raise DataError(
                f"column {names[0]!r} has more than {COUNTED_LEVELS:,} distinct values, too many "
                f"for {name}: leave it out if it is an id, or keep only frequent values, with "
                f"{name}(min_frequency=..., handle_unknown={unknown!r}) or TableVectorizer()"
            )
        super()._fit_stand_in(X.counted)

    def _fit(self, X: Any, **options: Any) -> Any:
        """Learn the categories, as scikit-learn does, and take their counts from a stand-in."""
        found = super()._fit(plain_text(as_pandas(X)), **options)
        if isinstance(X, StandIn) and self._infrequent_enabled:
            counts = [
                X.totals(j).reindex(categories, fill_value=0).to_numpy()
                for j, categories in enumerate(self.categories_)
            ]
            missing = found.get("missing_indices", {})
            self._fit_infrequent_category_mapping(X.n_rows, counts, missing)
        return found

    def _transform_none(self, dtype: Any) -> Any:
        return super()._transform_none(self.dtype)

    def _inverse_type(self, X: Any) -> Any:
        types = {categories.dtype for categories in self.categories_}
        return np.result_type(*types) if self.handle_unknown == "error" else object

    def _distinct_rows(self, X: Any) -> tuple[Any, NDArray[np.intp]]:
        """Return rows with the distinct values of each column, and where the values of X are.

        scikit-learn then encodes a few rows, whose results are looked up for all others.
        """
        X = as_pandas(X)
        if not hasattr(X, "iloc"):
            X = np.column_stack(self._check_X(X, ensure_all_finite="allow-nan")[0])
        frame = pd.DataFrame(X)
        at, firsts = np.empty(frame.shape, np.intp), []
        for j in range(frame.shape[1]):
            at[:, j] = pd.factorize(frame.iloc[:, j], use_na_sentinel=False)[0]
            # Numbers are given in the order of the first rows.
            firsts.append(np.flatnonzero(np.diff(np.maximum.accumulate(at[:, j]), prepend=-1)))
        n_distinct = max(map(len, firsts))
        rows = [first[np.minimum(np.arange(n_distinct), len(first) - 1)] for first in firsts]
        if isinstance(X, np.ndarray):
            return X[np.column_stack(rows), np.arange(X.shape[1])], at
        return self._as_fitted(frame, rows), at

    def _as_fitted(self, frame: pd.DataFrame, rows: Any = None) -> pd.DataFrame:
        """Return values of the fit's type; ``rows`` selects some for each column."""
        columns: dict[Any, Any] = {}
        for j, name in enumerate(frame.columns):
            values = frame.iloc[:, j]
            found = self._plain(values.take(rows[j]) if rows else values, j)
            columns[name] = pd.Series(found, dtype=found.dtype)  # pandas would make NaN of None
        return pd.DataFrame(columns)

    def _plain(self, values: pd.Series[Any], j: int) -> Any:
        """Convert values to the type of the fit: a partition may have numbers, others text."""
        known = self.categories_[j] if j < len(self.categories_) else []
        if isinstance(values.dtype, np.dtype) and values.dtype.kind in "biuf":
            found: Any = values.to_numpy()
        else:
            # A missing value is None or NaN, and the fit may have seen the other one.
            missing = known[-1] if len(known) and pd.isna(known[-1]) else np.nan
            found = np.where(values.isna(), missing, values.to_numpy(object))
        if len(known) and isinstance(known[0], str):
            is_known = ~pd.isna(found)
            found = found.astype(object)
            found[is_known] = [level_name(value) for value in found[is_known]]
        return found


class OneHotEncoder(Encoder, sklearn.preprocessing.OneHotEncoder):
    """Encode categories as indicators, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.preprocessing.OneHotEncoder`. Dask arrays and
    DataFrames, files and datasets are read once, partition by partition, and transformed lazily.

    Indicators are stored as codes, with which the estimators of this package compute. NumPy and
    other estimators see an array, or CSR matrices in the blocks of lazy rows. With
    ``sparse_output=False``, the result is an array, or a frame for a frame.

    A column of dask data may have at most 50,000 distinct values, or more if rare ones share a
    category, by ``min_frequency`` or ``max_categories`` with
    ``handle_unknown="infrequent_if_exist"``.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.preprocessing import OneHotEncoder
    >>> encoder = OneHotEncoder()
    >>> block = encoder.fit_transform(pd.DataFrame({"country": ["NL", "DE", "NL"]}))
    >>> block.codes.ravel()
    array([1, 0, 1], dtype=int32)
    >>> block.toarray()
    array([[0., 1.],
           [1., 0.],
           [0., 1.]])
    """

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        if not self.sparse_output:
            return super()._transform_rows(self._as_fitted(X) if hasattr(X, "iloc") else X)
        distinct, at = self._distinct_rows(X)
        found = super()._transform_rows(distinct)
        edges = np.cumsum([0, *self._n_features_outs])
        group = np.searchsorted(edges, found.indices, side="right") - 1
        codes = np.full((found.shape[0], len(self.categories_)), NO_CATEGORY, np.int32)
        codes[np.repeat(np.arange(len(codes)), np.diff(found.indptr)), group] = (
            found.indices - edges[group]
        )
        return self._block(np.take_along_axis(codes, at, axis=0))

    def _transform_none(self, dtype: Any) -> Any:
        if not self.sparse_output:
            return super()._transform_none(dtype)
        return self._block(np.empty((0, len(self.categories_)), np.int32))

    def _block(self, codes: NDArray[np.int32]) -> NamedBlock:
        sizes = tuple(map(int, self._n_features_outs))
        if 0 in sizes:  # a column whose only category is dropped has no features
            codes = np.ascontiguousarray(codes[:, np.array(sizes) > 0])
            sizes = tuple(size for size in sizes if size)
        names = pd.Index(self.get_feature_names_out(), dtype=object)
        return NamedBlock(np.empty((len(codes), 0), self.dtype), codes, sizes, names)

    @property
    def _sources(self) -> list[int]:
        return [j for j, size in enumerate(self._n_features_outs) for _ in range(size)]


class OrdinalEncoder(Encoder, sklearn.preprocessing.OrdinalEncoder):
    """Encode categories as numbers from 0, like scikit-learn's class of this name.

    Parameters and attributes are those of `sklearn.preprocessing.OrdinalEncoder`. Dask arrays and
    DataFrames, files and datasets are read once, partition by partition, and transformed lazily.
    Their columns may have 50,000 distinct values, or more if rare ones share a number.

    All columns are encoded, unlike in dask-ml. If a frame has both numeric and categorical columns,
    a warning names the numeric ones.
    """

    def _fit(self, X: Any, **options: Any) -> Any:
        if is_frame(X):  # a stand-in has no columns of the type category
            self._check_types(X)
        return super()._fit(X, **options)

    def _check_types(self, source: pd.DataFrame) -> None:
        numbers = [name for name, dtype in source.dtypes.items() if dtype.kind in "iuf"]
        if numbers and any(isinstance(dtype, pd.CategoricalDtype) for dtype in source.dtypes):
            warnings.warn(
                "OrdinalEncoder encodes all columns, as in scikit-learn, so the numbers in "
                f"{', '.join(map(repr, numbers))} become codes too. To keep them, use "
                "make_column_transformer((OrdinalEncoder(), categorical_columns), "
                "remainder='passthrough'); if they are categories, give them that type.",
                UserWarning,
                stacklevel=2,
            )

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        distinct, at = self._distinct_rows(X)
        return np.take_along_axis(np.asarray(super()._transform_rows(distinct)), at, axis=0)
