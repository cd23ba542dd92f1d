"""Base classes that extend scikit-learn's transformers to data of any size.

A transformer inherits first from `LazyTransformer` and then from the scikit-learn class, which
handles in-memory data. For a Dask DataFrame, a Dask array, files or a dataset, the scikit-learn
class is fitted on a `SurrogateSample`: a small DataFrame with the same column statistics as the
full data. Each partition is then transformed when it is computed.

To add a transformer (`MinMaxScaler` is a short example):

1. Write ``class Name(NumberTransformer, sklearn.preprocessing.Name)`` in `_scalers.py` or
   `_nonlinear.py`, with a docstring that has an example. An encoder of categories derives from
   `BaseEncoder` in `_encoders.py` instead, and anything else from `LazyTransformer`. Do not define
   ``fit`` or ``transform`` in this class. If scikit-learn has no such transformer, write an
   ordinary one for data in memory, with ``get_feature_names_out``, and make it the second base.
2. Override `_fit_surrogate`, since by default the fit gets only the range of each column right.
   Call ``self._fit_matrix(rows)``, which runs scikit-learn's ``fit``, and then correct what depends
   on how often values occur, such as ``n_samples_seen_ = X.n_rows``.

   - Minimum and maximum: fit on ``X.counted``.
   - Mean and variance: fit on ``X.counted``, and take them from ``X.moments()``, which returns
     the count, mean and variance of each column.
   - Quantiles: set ``_needs_quantiles = True``, and fit on ``X.sampled_rows``.
   - Distinct values: set ``_needs_counts = True``, and fit on ``X.counted``. ``X.totals(j)`` has
     their counts.

   A `NumberTransformer` inherits ``_learns_from_sums = True``, and so accepts parties, whose
   surrogate is made up from sums and binned counts of each column by itself. Set it to False if
   the fit needs real rows or exact distinct values.

3. Say how the output depends on the input. The default is that output column j is a function of
   input column j alone. If that is not so, set ``_sources = None``, or the next step of a pipeline
   may be fitted to wrong statistics. If it is, list the `_column_attributes`, so that wide arrays
   keep their column chunks; and if the function only shifts and scales, override `_is_affine`,
   which saves the next step a pass. Override `_empty_output` unless the output is dense floats.
4. If the class inherits ``partial_fit``, wrap it with `_wrap_partial_fit`, and derive from
   `_Scaler`, as the scalers do.
5. Export it in `__init__.pyi`, which also lets `save` store it. List it in `docs/reference/api.md`,
   `docs/data/preprocessing.md` and `CHANGELOG.md`.
6. Add it above ``fit_transform`` in `tests/support/entry_points.py`, which gives it the shared
   tests of faults, federated data and foreign arrays, and to ``FEATURES`` in
   `tests/fuzzing/programs/catalog.py`. Compare it with scikit-learn in `tests/preprocessing`.

Two features are optional. `export` needs a translation in `_export/transformers.py`, and a search
shares the output between candidates only for the classes in `model_selection/_shared_work.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from copy import copy, deepcopy
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Self

import dask.array as da
import numpy as np
import pandas as pd
from dask.base import is_dask_collection
from numpy.typing import DTypeLike, NDArray
from scipy.sparse import issparse
from sklearn.base import BaseEstimator, OneToOneFeatureMixin
from sklearn.utils.metaestimators import available_if
from sklearn.utils.validation import check_is_fitted, validate_data

from dask_dml._compat.sklearn import default_output, with_default_output
from dask_dml._compat.stdlib import ordering_catchers
from dask_dml._engine.query import Block
from dask_dml._inputs.rows import Rows, get_parties, open_rows
from dask_dml._jobs.placement import FitsNearWorkers
from dask_dml._monitoring.stages import track_call
from dask_dml._numerics.matrix.categorical import CategoricalBlock, CodedMatrix, expand_codes
from dask_dml._numerics.matrix.operations import (
    BlockMatrix,
    as_csr,
    as_dense,
    is_csr,
    max_row_nbytes,
)
from dask_dml._partitions.base_dataset import BaseDataset
from dask_dml._partitions.chunking import BLOCK_BYTES
from dask_dml._partitions.compute import snapshot_function
from dask_dml._partitions.conversion import column_names, is_frame, unwrap_array, unwrap_if_array
from dask_dml._partitions.coordinates import is_data_array, read_coordinates
from dask_dml._partitions.dask_arrays import (
    count_joined_bytes,
    has_column_chunks,
    known_lengths,
    map_row_blocks,
    refuse_extra_dimensions,
    with_whole_samples,
)
from dask_dml._partitions.dask_frames import (
    EncodedRows,
    FrameEncoding,
    bind_converter,
    get_meta,
    has_partitions,
    is_dask_frame,
    map_frame,
    unchanged,
)
from dask_dml._partitions.integer_features import widen_integers
from dask_dml._partitions.values.dtypes import (
    check_numeric,
    float_type,
    is_numpy_number,
    plain_decimals,
    type_of,
)
from dask_dml._partitions.values.notation import get_decimals
from dask_dml._partitions.values.parse_warnings import warn_of_columns
from dask_dml._runtime.coordinates import check_coordinates, remember_coordinates
from dask_dml._runtime.party_sums import open_party_sums
from dask_dml._runtime.persistence import SavedWhole
from dask_dml._runtime.raw_input import read_like_training, remember_raw_columns
from dask_dml._runtime.runtime import default_runtime
from dask_dml._runtime.set_output import in_container, like_rows, names_out
from dask_dml._storage.parties.federated_dataset import JoinedRows, TransformedRows
from dask_dml._tables.block_statistics import count_sample_rows
from dask_dml._tables.encoding.encoders import NamedBlock
from dask_dml._tables.encoding.summaries import TableSummary
from dask_dml._tables.encoding.summarize import Summarizer, sum_partitions
from dask_dml._tables.encoding.surrogate import SurrogateSample, make_summarizer
from dask_dml._tables.readers.file_schema import CsvOptions
from dask_dml._tables.readers.read_frame import are_table_files, open_for_model
from dask_dml.errors import DataError, IncompatibleError
from dask_dml.preprocessing._column_chunks import fit_chunks, map_chunks, transform_chunks

if TYPE_CHECKING:
    import dask.dataframe as dd

# A small table's transformed rows are kept in memory, so that the next pipeline step can be fitted
# without another pass. This is the maximum number of values (rows times columns) to keep.
_MAX_SURROGATE_VALUES = 2**21


def open_for_transformer(X: Any) -> Any:
    """Open X for a transformer. In-memory input stays in memory.

    Lazy input becomes a `FrameEncoding`: a Dask DataFrame plus the function that converts each of
    its partitions to features.
    """
    if isinstance(X, FrameEncoding):
        return X
    rows = open_rows(X, reads_files=True)
    refuse_extra_dimensions(rows.X)
    X = rows.collections("this transformer").X
    # The lazy output of an earlier step is used as it is, unless it has sparse blocks.
    if isinstance(X, EncodedRows) and X.encoding.meta is None:
        return X.encoding
    if rows.dataset is not None and rows.dataset.categories:
        X = X.map_blocks(as_dense, meta=X._meta)
    lengths = None
    if isinstance(X, da.Array):
        array = X
        X = _array_to_frame(array, rows.names)
        lengths = known_lengths(array)
    if not is_dask_frame(X):
        return X
    if X.ndim != 2:
        raise DataError(
            f"Expected 2D array, got 1D array instead: X is the column {X.name!r}; give a frame "
            f"with that column, frame[[{X.name!r}]]"
        )
    column_names(X)  # raises on duplicate column names
    return FrameEncoding(
        frame=X,
        converter=unchanged,
        columns=X.columns,
        dtype=float_type(X.dtypes),
        row_nbytes=np.nan,
        lengths=lengths,
        dataset=rows.dataset,
    )


def _open_if_dataset(X: object) -> BaseDataset | None:
    return None if isinstance(X, FrameEncoding) or are_table_files(X) else open_rows(X).dataset


def _array_to_frame(X: da.Array, names: Sequence[str] | None) -> dd.DataFrame:
    if X.ndim != 2:
        raise DataError(f"Expected 2D array, got {X.ndim}D array instead: reshape X")
    if not isinstance(X._meta, np.ndarray):
        raise DataError(
            f"X is a dask array of {type(X._meta).__name__}, but dense blocks are required: "
            "scale sparse rows with Incremental(sklearn.preprocessing.MaxAbsScaler()), or "
            "convert them with X.map_blocks(lambda rows: rows.toarray())"
        )
    import dask.dataframe as dd

    from dask_dml._compat.dask import keep_objects

    X = with_whole_samples(X)
    # Every task carries the labels, and a range takes no space.
    labels = pd.RangeIndex(X.shape[1]) if names is None else names
    frame: dd.DataFrame = keep_objects(dd.from_dask_array(X, columns=labels))
    return frame


def _is_empty_table(X: Any) -> bool:
    if isinstance(X, list):
        return not X
    return hasattr(X, "columns") and 0 in X.shape


def _rename_columns(table: FrameEncoding, names: pd.Index[Any]) -> FrameEncoding:
    """Rename the columns of a raw table. The output of an earlier step is returned unchanged."""
    if not table.is_raw:
        return table
    frame = table.frame.rename(columns=dict(zip(table.columns, names, strict=True)))
    return replace(table, frame=frame, columns=names)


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


def as_matrix(X: object) -> NDArray[Any] | None:
    """Return a DataFrame of NumPy numbers as one array, and None for anything else.

    scikit-learn would make the same array, after inspecting each column in Python.
    """
    if not isinstance(X, pd.DataFrame):
        return None
    dtypes = set(X.dtypes.tolist())
    if dtypes and all(map(is_numpy_number, dtypes)):
        return X.to_numpy(np.result_type(*dtypes))
    return None


def any_step(steps: Iterable[object], flag: str) -> bool:
    """Whether any step sets a flag such as "_needs_counts", which other libraries' steps lack."""
    return any(getattr(step, flag, False) for step in steps)


def bind_step(function: Callable[..., Any], before: FrameEncoding) -> Any:
    """Return the converter ``part -> function(before.columns, before.converter, part)``.

    The function is copied. A large converter becomes a Delayed, so that it is sent only once.
    """
    converter = bind_converter(partial(deepcopy(function), before.columns), before.converter)
    return converter if is_dask_collection(converter) else snapshot_function(converter)


def _apply(
    transform: Callable[[Any], Any],
    columns: pd.Index[Any],
    before: Callable[[Any], Any],
    part: pd.DataFrame,
) -> Any:
    """Transform one partition with the earlier steps, ``before``, and then with ``transform``.

    ``columns`` are the names of the features that ``before`` produces.
    """
    rows = before(part)
    rows = rows.toarray() if is_csr(rows) or isinstance(rows, CategoricalBlock) else rows
    if isinstance(rows, np.ndarray):
        rows = pd.DataFrame(rows, part.index, columns)
    return transform(rows)


def _transform_partition(step: LazyTransformer, dtype: DTypeLike, rows: Any) -> Any:
    """Transform a block into an array, or into a CSR matrix if the step has ``sparse_output``."""
    result = step._transform_rows(rows) if len(rows) else step._empty_output(dtype)
    if issparse(result) and getattr(step, "sparse_output", False):
        return as_csr(result)
    return np.asarray(as_dense(result))


def _transform_block(step: LazyTransformer, columns: pd.Index[Any], X: BlockMatrix) -> NDArray[Any]:
    transformed = step._transform_rows(pd.DataFrame(as_dense(X), columns=columns))
    return np.asarray(as_dense(transformed), X.dtype)


def _select_one_hot(block: Block) -> BlockMatrix:
    """Return the features as `transform` gets them."""
    expanded: BlockMatrix = expand_codes(block.X)
    return expanded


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
    # Whether statistics of numeric columns suffice for `fit`, so that parties can provide them.
    _learns_from_sums = False
    # The fitted attributes that have an entry for each column along their last axis. Only a
    # transformer that maps each column by itself, to at most one output column, lists them.
    _column_attributes: tuple[str, ...] = ()
    # The text columns and decimal separators seen during `fit`. They are used to parse later CSV
    # files in the same way.
    _text_columns: Sequence[str] = ()
    _decimals: dict[str, str] | None = None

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
        X = self._open_training(self._name_features(X))
        if isinstance(X, Rows):
            self._reject_options(options)
            self._fit_at_parties(X)
        elif isinstance(X, FrameEncoding):
            self._fit_table(X, y, **self._check_fit_options(options))
        elif isinstance(X, da.Array):
            self._reject_options(options)
            fit_chunks(self, X)
        elif _is_empty_table(X):
            raise DataError("X has no columns or no rows, and at least 1 of each is needed")
        else:
            super().fit(X, unwrap_if_array(y, "y"), **options)
        remember_coordinates(self, coordinates)
        return self

    def fit_transform(self, X: Any, y: Any = None, **options: Any) -> Any:
        """Fit to X and transform it; see `fit` and `transform`."""
        if self._open_wide(X) is not None or get_parties(X) is not None:
            return self.fit(X, y, **options).transform(X)
        X = self._name_features(X)
        original = X
        X = self._open_training(X)
        if isinstance(X, FrameEncoding):
            result = self._fit_transform_table(X, y, **self._check_fit_options(options))
        else:
            with default_output(self):
                result = super().fit_transform(X, unwrap_if_array(y, "y"), **options)
        remember_coordinates(self, read_coordinates(original))
        return in_container(result, original, self)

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
        given = X
        X = read_like_training(self, X)
        if (party_rows := self._open_party_rows(X)) is not None:
            self._reject_options(options)
            return in_container(self._transform_at_parties(party_rows), X, self)
        if hasattr(self, "feature_names_in_"):
            X = self._name_features(X)
        original = given if is_dask_frame(given) or is_frame(given) else X
        X = open_for_model(self, X).frame if are_table_files(X) else X
        wide_array = None if hasattr(self, "feature_names_in_") else self._open_wide(X)
        X = open_for_transformer(X) if wide_array is None else wide_array
        check_coordinates(self, original if is_data_array(original) else X)
        self._warn_of_parsed_dates(get_meta(X))

        # A dataset that was written from a DataArray has its coordinates as column names. They have
        # just been compared, so scikit-learn need not warn that only one of the two has names.
        if self._coordinates and isinstance(X, FrameEncoding) and X.dataset is not None:
            # Fitted on a DataArray, and given a dataset: remove the names.
            X = _rename_columns(X, pd.RangeIndex(len(X.columns)))
        elif hasattr(self, "feature_names_in_") and read_coordinates(original):
            # Fitted with names, and given a DataArray: add the names.
            if isinstance(X, FrameEncoding):
                X = _rename_columns(X, pd.Index(self.feature_names_in_))
            else:
                X = pd.DataFrame(X, columns=self.feature_names_in_)
                original = X  # The next step of a pipeline expects names too.

        if isinstance(X, FrameEncoding):
            self._reject_options(options)
            result = self._transform_table(X)
        elif wide_array is not None:
            self._reject_options(options)
            result = transform_chunks(self, wide_array)
        else:
            result = with_default_output(self)._transform_rows(X, **options)
        return in_container(result, original, self)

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
        if isinstance(self, OneToOneFeatureMixin) and is_data_array(X):
            check_coordinates(self, X)
        rows = open_rows(X).X
        if not is_dask_collection(rows):
            return like_rows(super().inverse_transform(rows), X, self, input_names)
        n_columns = rows.shape[1]
        n_features_out = len(self.get_feature_names_out())
        if n_columns != n_features_out:
            raise DataError(
                f"X has {n_columns} columns, but {type(self).__name__} produces {n_features_out}: "
                "pass the output of transform to inverse_transform"
            )

        dtype = self._inverse_type(rows)
        # A wide array keeps its column chunks, since whole rows would make the blocks too large.
        if not hasattr(self, "feature_names_in_") and self._open_wide(rows) is not None:
            return map_chunks(LazyTransformer._restore_rows, self, rows, dtype)
        empty = np.empty((0, len(input_names)), dtype)
        restore = partial(_restore, super().inverse_transform, empty)
        if has_partitions(rows):
            return like_rows(map_frame(restore, rows, dtype, input_names), X, self, input_names)
        return map_row_blocks(restore, with_whole_samples(rows), dtype, len(input_names))

    def _restore_rows(self, X: NDArray[Any]) -> NDArray[Any]:
        return np.asarray(super().inverse_transform(X))

    def _name_features(self, X: Any) -> Any:
        """Turn encoded rows into a DataFrame, so that their names reach the next step."""
        if (self._learns_from_sums or self._raw_columns) and isinstance(X, NamedBlock):
            return pd.DataFrame(X.toarray(), columns=X.columns)
        return X

    def _open_party_rows(self, X: object) -> Rows | None:
        """Open X if parties hold its rows, and return None if it may be pooled."""
        if get_parties(X) is None:
            return None
        rows = open_rows(X)
        if not (rows.has_party_rows and self._learns_from_sums):
            rows.require_poolable(type(self).__name__)
        if issparse(rows.X.X._meta):
            raise IncompatibleError(
                f"{type(self).__name__} needs dense blocks, but the stores of the parties "
                f"{rows.parties} are sparse: leave out this step, or write dense stores"
            )
        return rows

    def _fit_at_parties(self, rows: Rows) -> None:
        columns = pd.Index(rows.names or range(rows.X.n_columns))
        needs_bins = self._needs_quantiles or self._needs_counts
        if needs_bins:
            rows.disclose_bins(repr(self))
        with open_party_sums(rows.source()) as sums:
            statistics = sums.describe_columns(_select_one_hot)
            sample = np.empty((0, len(columns)))
            if needs_bins:
                sample = sums.make_sample(
                    statistics, count_sample_rows(len(columns)), _select_one_hot
                ).toarray()
        self._fit_surrogate(
            SurrogateSample.of_statistics(columns, statistics, sample, self._needs_counts)
        )

    def _transform_at_parties(self, rows: Rows) -> TransformedRows:
        dataset: JoinedRows = rows.X
        assert dataset.parties is not None
        X = widen_integers(dataset.X)
        columns = pd.Index(rows.names or range(X.shape[1]))
        validate_data(self, pd.DataFrame(columns=columns), reset=False, skip_check_array=True)
        transform = partial(_transform_block, with_default_output(self), columns)
        names = self._names_out
        transformed = map_row_blocks(transform, X, X.dtype, len(names))
        placement = default_runtime().place(dataset.parties)
        return dataset.with_features(
            transformed, placement, list(map(str, names)) if rows.names else None
        )

    def _open_wide(self, X: Any) -> da.Array | None:
        """Return X as a Dask array if it is to be handled by column chunks, and otherwise None.

        Small chunks are joined into rows instead, since a pipeline's steps then share one pass.
        """
        array = unwrap_array(X, "X") if hasattr(X, "chunks") else None
        if not (isinstance(array, da.Array) and array.ndim == 2 and has_column_chunks(array)):
            return None
        is_large = count_joined_bytes(array) > BLOCK_BYTES
        return array if is_large and self._is_columnwise(array.dtype) else None

    def _is_columnwise(self, dtype: np.dtype[Any]) -> bool:
        """Whether columns of this dtype can be fitted and transformed apart from each other."""
        return bool(self._column_attributes) and dtype.kind in "iuf"

    def _open_training(self, X: Any) -> Any:
        """Open the training data, and record its text columns and decimal separators."""
        dataset = _open_if_dataset(X)
        if dataset is not None:
            dataset = self._choose_columns(dataset)
            X = dataset
        remember_raw_columns(self, dataset)
        opened = self._open_party_rows(X) or self._open_wide(X)
        X = open_for_transformer(X) if opened is None else opened
        # Forget the last fit's xarray coordinates. scikit-learn's `fit` may call `partial_fit` or
        # `transform`, which would check X against them.
        remember_coordinates(self, None)
        table = get_meta(X)
        self._text_columns = _list_text_columns(table) if is_frame(table) else []
        self._decimals = get_decimals(X.frame if isinstance(X, FrameEncoding) else X)
        return X

    def _choose_columns(self, dataset: BaseDataset) -> BaseDataset:
        """Return the view of a dataset whose features this transformer is to take."""
        return dataset

    def _warn_of_parsed_dates(self, table: Any) -> None:
        """Warn of parsed dates in place of text, since they would not match its categories."""
        if not (self._text_columns and is_frame(table)):
            return
        changes = {
            str(name): f"{dtype} values, but training had text: convert them, or fit again"
            for name, dtype in table.dtypes.items()
            if dtype.kind == "M" and str(name) in self._text_columns
        }
        warn_of_columns(changes)

    def _csv_options(self) -> CsvOptions:
        """Return the options that parse CSV files in the same way as the training data."""
        return CsvOptions(as_text=self._text_columns, known_decimals=self._decimals or {})

    def _inverse_type(self, X: Any) -> DTypeLike:
        """Return the dtype of the result of `inverse_transform` for lazy input."""
        return float_type(X.dtypes if is_dask_frame(X) else [X.dtype])

    def _fit_table(self, table: FrameEncoding, y: Any) -> FrameEncoding:
        """Fit to a lazy table, and return it with its column statistics and partition lengths."""
        table = self._learn(table, y)
        self._fit_surrogate(table.surrogate)
        return table

    def _fit_transform_table(self, table: FrameEncoding, y: Any) -> Any:
        return self._transform_table(self._fit_table(table, y))

    def _transform_table(self, before: FrameEncoding) -> Any:
        """Append this step to the lazy encoding ``before``, and return the resulting rows.

        If possible, the surrogate sample is transformed too, which saves the next step a pass.
        """
        step = with_default_output(self)
        frame = self._select(before.frame) if before.is_raw else before.frame
        empty_output = self._empty_output(before.dtype)
        surrogate = None
        if isinstance(before.surrogate, SurrogateSample):
            surrogate = step._transform_surrogate(before.surrogate)
        uses_float32 = np.float32 in (before.dtype, empty_output.dtype)
        if isinstance(surrogate, SurrogateSample) and uses_float32:
            # The statistics may have been computed in float64, so round them like the data.
            surrogate = surrogate.rounded()
        encoding = replace(
            before,
            frame=frame,
            converter=bind_step(partial(_apply, step._make_transform(before.dtype)), before),
            columns=self._names_out,
            dtype=empty_output.dtype,
            row_nbytes=max_row_nbytes(empty_output),
            surrogate=surrogate,
            has_codes=isinstance(empty_output, CategoricalBlock),
        )
        return EncodedRows.of_frame(encoding)

    def _make_transform(self, dtype: DTypeLike) -> Callable[[Any], Any]:
        """Return the function that workers apply to each partition, whose type is ``dtype``."""
        return partial(_transform_partition, self, dtype)

    @property
    def _names_out(self) -> pd.Index[Any]:
        return names_out(self)

    def _check_fit_options(self, options: dict[str, Any]) -> dict[str, Any]:
        """Return the options for `_fit_table`, and reject those that lazy data cannot have."""
        self._reject_options(options)
        return {}

    def _reject_options(self, options: dict[str, Any]) -> None:
        given = [name for name, value in options.items() if value is not None]
        if given:
            raise IncompatibleError(
                f"{type(self).__name__} supports {given[0]}=... only for in-memory data: omit it "
                "for Dask collections and datasets"
            )

    def _learn(self, table: FrameEncoding, y: Any = None) -> FrameEncoding:
        """Return the table with the column statistics that `fit` needs, in ``table.surrogate``.

        This makes a pass over the data, unless an earlier step has already provided them.
        """
        summarize = self._summarizer(table)
        if summarize is None:
            return table
        with track_call(self) as call:
            call.begin("learning the columns")
            summary = sum_partitions(summarize, table.frame, self._get_target(table, y))
        return self._with_summary(table, summary)

    def _summarizer(
        self, table: FrameEncoding, later: Sequence[BaseEstimator] = ()
    ) -> Summarizer | None:
        """Return the function that summarizes a partition, or None if no pass is needed.

        If possible, the summary also covers what the ``later`` pipeline steps need.
        `ColumnTransformer` makes one pass for all of its branches, and hands each branch's summary
        to `_with_summary`.
        """
        surrogate = table.surrogate
        if table.is_raw and surrogate is None:
            self._check_types(table.source)
        if isinstance(surrogate, CategoricalBlock):
            raise IncompatibleError(
                f"{type(self).__name__} follows a step that outputs category codes, on which it "
                "cannot be fitted: put it before that step, or into another branch of a "
                "ColumnTransformer"
            )
        if surrogate is not None and self._can_learn_from(surrogate):
            return None
        steps = [self, *later]
        return make_summarizer(
            table,
            counts=any_step(steps, "_needs_counts"),
            quantiles=any_step(steps, "_needs_quantiles"),
        )

    def _with_summary(
        self, table: FrameEncoding, summary: TableSummary, later: Sequence[BaseEstimator] = ()
    ) -> FrameEncoding:
        """Attach the column statistics in ``summary``, so that `fit` needs no further pass."""
        was_counted = any_step([self, *later], "_needs_counts")
        surrogate = SurrogateSample.of_summary(summary, table.source, was_counted)
        return replace(table, lengths=summary.partitions, surrogate=surrogate)

    def _can_learn_from(self, X: SurrogateSample) -> bool:
        """Whether the surrogate sample from an earlier step has all statistics that `fit` needs."""
        if self._needs_target and not X.targets:
            return False
        if self._needs_quantiles and not X.has_quantiles:
            return False
        if self._needs_counts:
            # If the earlier pass has tried to count the values, another would find no more.
            return X.was_counted or bool(X.selected_is_counted.all())
        return X.has_moments

    def _get_target(self, table: FrameEncoding, y: Any) -> Any:
        """Return the target if `fit` needs one; a dataset provides its own."""
        if not self._needs_target:
            return None
        rows = Rows(EncodedRows.of_frame(table), unwrap_array(y, "y"))
        target, _ = rows.target_and_weight(self)
        return target

    def _check_types(self, source: pd.DataFrame) -> None:
        """Validate the column dtypes before any data is read."""

    def _select(self, frame: Any) -> Any:
        """Check that a Dask DataFrame has the columns seen in `fit`, and return it."""
        validate_data(self, frame._meta, reset=False, skip_check_array=True)
        return frame

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        """Set the fitted attributes from the stand-in for a lazy table; see the module's steps."""
        super().fit(X)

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

    def _transform_surrogate(self, X: SurrogateSample) -> SurrogateSample | CategoricalBlock | None:
        """Derive the column statistics of the output from X, which holds those of the input.

        Returns None if they can only be computed by a pass over the data. For an output of category
        codes it returns an empty block, which makes the next step's `_summarizer` raise.
        """
        sources = self._sources  # the input column of each output column
        names = self._names_out
        if sources is None:
            return self._transform_whole_sample(X, names)
        empty = self._empty_output(np.float64)
        if isinstance(empty, CategoricalBlock):
            return empty
        # Counts of all distinct values carry over to any function of a column. Moments carry over
        # only if it shifts and scales.
        if not (X.selected_is_counted.all() or self._is_affine(X)):
            return None
        return X.derive(self._transform_rows(X), sources, names)

    def _transform_whole_sample(
        self, X: SurrogateSample, names: pd.Index[Any]
    ) -> SurrogateSample | None:
        """Transform the sampled rows if they are all rows of a small table, or else return None."""
        if not X.is_whole or X.n_rows * len(names) > _MAX_SURROGATE_VALUES:
            return None
        rows = self._transform_rows(X.sampled_rows)
        return SurrogateSample.of_rows(as_dense(rows), names)

    def _is_affine(self, X: SurrogateSample) -> bool:
        """Whether the transform only shifts and scales the non-missing values of each column."""
        return False

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        """Transform in-memory data."""
        return super().transform(X, **options)

    @property
    def _sources(self) -> list[int] | None:
        """For each output column, the index of the input column that it is computed from.

        Subclasses set this to None if the statistics of an output column cannot be derived from
        those of one input column, as for polynomials or quantiles.
        """
        return list(range(self.n_features_in_))

    def _empty_output(self, dtype: DTypeLike) -> Any:
        """Return an output with zero rows, without calling scikit-learn, which rejects empty X."""
        return np.empty((0, len(self.get_feature_names_out())), dtype)


class NumberTransformer(LazyTransformer):
    """Base class for transformers that accept only numeric columns."""

    _learns_from_sums = True

    def _check_types(self, source: pd.DataFrame) -> None:
        check_numeric(source)

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        self._fit_matrix(X)

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        """Transform a numeric DataFrame as one array, which scikit-learn validates faster."""
        matrix = as_matrix(X)
        if matrix is None:
            return super()._transform_rows(X, **options)
        return self._without_names(X)._transform_rows(matrix, **options)
