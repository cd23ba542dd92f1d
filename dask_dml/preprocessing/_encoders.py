"""scikit-learn's categorical encoders, extended to data of any size; see `_base.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
import sklearn.preprocessing
from numpy.typing import DTypeLike, NDArray
from sklearn.utils.validation import validate_data

from dask_dml._data.collections.dask_frames import compose_converters
from dask_dml._data.encoding.category_codes import warn_of_temporal_categories
from dask_dml._data.encoding.encoders import NamedBlock
from dask_dml._data.encoding.summaries import MAX_COUNTED_CATEGORIES
from dask_dml._data.encoding.surrogate import SurrogateSample
from dask_dml._data.values.category_keys import ABSENT
from dask_dml._data.values.category_names import category_name
from dask_dml._data.values.plain_values import as_pandas
from dask_dml._math.matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml._math.matrix.operations import as_dense
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.compat.sklearn import with_default_output
from dask_dml._utils.compat.stdlib import filtering_warnings
from dask_dml._utils.dask_ml_names import init_accepts_dask_ml_arguments
from dask_dml._utils.objects import shorten_reprs
from dask_dml.errors import DataError, DataWarning
from dask_dml.preprocessing._base import LazyTransformer, plain_text
from dask_dml.preprocessing._category_lookup import CategoryLookup, resolve_float_aliases
from dask_dml.preprocessing._input import open_in_memory

_MIN_SHORTENED_ROWS = 5_000


class BaseEncoder(LazyTransformer):
    """Base class for categorical encoders, which learn the distinct values of each column."""

    _needs_counts = True

    def _fit_surrogate(self, X: SurrogateSample) -> None:
        """Fit, but raise if a column has too many categories and rare ones are not grouped."""
        uncounted = [name for name, is_counted in X.is_counted.items() if not is_counted]
        is_grouped = self.min_frequency is not None or self.max_categories is not None
        # `transform` will find the rare values of uncounted columns unknown, and must accept them.
        may_lack_rare_values = is_grouped and self.handle_unknown != "error"
        if uncounted and not may_lack_rare_values:
            encoder = type(self).__name__
            advised = "infrequent_if_exist" if encoder == "OneHotEncoder" else "use_encoded_value"
            raise DataError(
                f"column {uncounted[0]!r} has more than {MAX_COUNTED_CATEGORIES:,} distinct "
                f"values, too many for {encoder}: drop it if it is an id, or keep only frequent "
                f"values, with {encoder}(min_frequency=..., handle_unknown={advised!r}) or "
                "TableVectorizer()"
            )
        self._fit_in_memory(X.counted)

    def _fit(self, X: object, **options: Any) -> Any:
        """Learn the categories with scikit-learn.

        If X is a `SurrogateSample`, a small stand-in for the data, its rows do not reflect how
        often each category occurs. Infrequent categories are then found from its stored counts.
        """
        X = as_pandas(X)
        self._check_types(open_in_memory(X).source)  # `_summarizer` checks lazy data earlier.
        is_counting = any(getattr(self, name, None) for name in ("min_frequency", "max_categories"))
        fit_results = super()._fit(plain_text(X if is_counting else _drop_repeats(X)), **options)
        if isinstance(X, SurrogateSample) and self._infrequent_enabled:
            counts = [
                X.totals(j).reindex(categories, fill_value=0).to_numpy()
                for j, categories in enumerate(self.categories_)
            ]
            missing = fit_results.get("missing_indices", {})
            self._fit_infrequent_category_mapping(X.n_rows, counts, missing)
        return fit_results

    @property
    def _sources(self) -> list[int]:
        """For each output column, the index of the input column that it is computed from."""
        return list(range(self.n_features_in_))

    def _check_types(self, source: pd.DataFrame) -> None:
        warn_of_temporal_categories(source)

    def _empty_output(self, dtype: DTypeLike) -> Any:
        return super()._empty_output(self.dtype)

    def _inverse_type(self, dtype: DTypeLike) -> DTypeLike:
        types = {categories.dtype for categories in self.categories_}
        # Unknown categories are restored as None, which needs the object dtype.
        return np.result_type(*types) if self.handle_unknown == "error" else object

    def _tabulate(self, encode: Callable[[Any, Any], NDArray[Any]]) -> list[NDArray[Any]]:
        """Return a lookup table per column: each category's output, and last an unknown value's.

        To fill the tables, ``encode(encoder, X)`` is called on a copy of this encoder, in which the
        categories are replaced by the numbers 0, 1, 2, ...
        """
        sizes = list(map(len, self.categories_))
        numbered = copy(self)
        numbered.categories_ = list(map(np.arange, sizes))
        numbered.sparse_output = True  # Only `OneHotEncoder` reads this.
        numbered.__dict__.pop("feature_names_in_", None)

        # Row i has category i of each column, or an unknown value if the column has no more.
        row_numbers = np.arange(max(sizes) + 1)[:, None]
        # An encoder that refuses unknown values gets its first category as a placeholder.
        unknown = 0 if self.handle_unknown == "error" else ABSENT
        every_category = np.where(row_numbers < sizes, row_numbers, unknown)
        with filtering_warnings("ignore", "Found unknown categories"):
            outputs = encode(numbered, every_category)
        return [outputs[: size + 1, j].copy() for j, size in enumerate(sizes)]

    def _distinct_rows(self, X: object) -> tuple[Any, NDArray[np.intp]]:
        """Return a small table of each column's distinct values, and the index that expands it.

        ``X[i, j]`` equals ``distinct[inverse[i, j], j]``, so scikit-learn need only encode
        ``distinct``.
        """
        X = as_pandas(X)
        if not hasattr(X, "iloc"):
            columns, *_ = self._check_X(X, ensure_all_finite="allow-nan")
            X = np.column_stack(columns)
        frame = pd.DataFrame(X)
        first_rows, inverse = _factorize_columns(frame)
        if not isinstance(X, np.ndarray):
            return self._as_fitted(frame, first_rows), inverse

        distinct = np.take_along_axis(X, np.column_stack(first_rows), axis=0)
        return self._undo_rounding(distinct), inverse

    def _undo_rounding(self, X: NDArray[Any]) -> NDArray[Any]:
        """Restore the categories that were rounded to float32. This may overwrite X."""
        restored = X.astype(np.float64) if X.dtype == np.float32 else X
        for values, categories in zip(restored.T, self.categories_, strict=False):
            values[:] = resolve_float_aliases(values, categories)
        return restored

    def _as_fitted(
        self, frame: pd.DataFrame, rows: Sequence[NDArray[np.intp]] = ()
    ) -> pd.DataFrame:
        """Cast each column to the type seen during `fit`.

        If ``rows`` is given, column j is reduced to the row positions in ``rows[j]``.
        """
        columns = {}
        for j, name in enumerate(frame.columns):
            values = frame.iloc[:, j]
            converted = self._cast_column(values.take(rows[j]) if rows else values, j)
            # The explicit dtype stops pandas from turning None into NaN.
            columns[name] = pd.Series(converted, dtype=converted.dtype)
        return pd.DataFrame(columns)

    def _cast_column(self, values: pd.Series[Any], j: int) -> NDArray[Any]:
        """Cast column ``j`` to the type seen in `fit`, since partitions may differ in dtype."""
        # X may have too many columns, which scikit-learn reports later.
        categories = self.categories_[j] if j < len(self.categories_) else []
        had_missing = len(categories) > 0 and pd.isna(categories[-1])
        had_text = len(categories) > 0 and isinstance(categories[0], str)
        if isinstance(values.dtype, np.dtype) and values.dtype.kind in "biuf":
            converted: NDArray[Any] = values.to_numpy()
        else:
            # Missing values may be None or NaN, so use whichever of the two `fit` saw.
            missing = categories[-1] if had_missing else np.nan
            converted = np.where(values.isna(), missing, values.to_numpy(object))
        if converted.dtype.kind in "iuf" and len(categories) > 0 and type(categories[0]) is int:
            converted = converted.astype(object)  # Long ids beside a missing value are objects.
        if had_text and not isinstance(values.dtype, pd.StringDtype):
            has_value = ~pd.isna(converted)
            converted = converted.astype(object)
            converted[has_value] = [category_name(value) for value in converted[has_value]]
        return resolve_float_aliases(converted, np.asarray(categories))


def _drop_repeats(X: Any) -> Any:
    """Shorten a long frame to its columns' distinct values, unless pandas would confuse some."""
    if type(X) is not pd.DataFrame or len(X) < _MIN_SHORTENED_ROWS or not X.shape[1]:
        return X
    if np.dtype(object) in X.dtypes.tolist():  # It takes None for NaN, and 1 for True.
        return X
    first_rows, _ = _factorize_columns(X)
    columns = [X.iloc[rows, j].reset_index(drop=True) for j, rows in enumerate(first_rows)]
    return pd.concat(columns, axis=1).set_axis(X.columns, axis=1)


def _factorize_columns(frame: pd.DataFrame) -> tuple[list[NDArray[np.intp]], NDArray[np.intp]]:
    """Return the rows in which each column's values first occur, and the code of each cell.

    The lists of rows are padded to the same length, by repeating their last entry.
    """
    codes = np.empty(frame.shape, np.intp)
    first_rows = []
    for j in range(frame.shape[1]):
        codes[:, j], _ = pd.factorize(frame.iloc[:, j], use_na_sentinel=False)
        # Codes are assigned in order of appearance, so the running maximum increases exactly at
        # the first occurrence of each value.
        running_maximum = np.maximum.accumulate(codes[:, j])
        first_rows.append(np.flatnonzero(np.diff(running_maximum, prepend=-1)))
    max_distinct = max(map(len, first_rows))
    padded = [rows.take(np.arange(max_distinct), mode="clip") for rows in first_rows]
    return padded, codes


@init_accepts_dask_ml_arguments
class OneHotEncoder(BaseEncoder, sklearn.preprocessing.OneHotEncoder):
    """One-hot encode categorical features.

    Parameters and attributes are the same as in `sklearn.preprocessing.OneHotEncoder`. Dask arrays
    and DataFrames, files and datasets are fitted in one pass and transformed lazily.

    The result is stored compactly as category codes, which the estimators of this package use
    directly. To NumPy and other estimators it behaves like an array, or like a Dask array of CSR
    blocks if it is lazy. With ``sparse_output=False``, the result is a dense array, or a DataFrame
    for DataFrame input.

    A column of Dask data may have at most 50,000 distinct values. It may have more if infrequent
    categories are grouped, using ``min_frequency`` or ``max_categories`` together with
    ``handle_unknown="infrequent_if_exist"``.

    Examples
    --------
    >>> import pandas as pd
    >>> from dask_dml.preprocessing import OneHotEncoder
    >>> encoder = OneHotEncoder()
    >>> block = encoder.fit_transform(pd.DataFrame({"country": ["NL", "DE", "NL"]}))
    >>> block.codes.ravel().tolist()
    [1, 0, 1]
    >>> block.toarray().tolist()
    [[0.0, 1.0], [1.0, 0.0], [0.0, 1.0]]
    """

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        if not self.sparse_output:
            return super()._transform_rows(self._as_fitted(X) if hasattr(X, "iloc") else X)
        # Encode each distinct value only once, and then look up the code of each cell.
        distinct, inverse = self._distinct_rows(X)
        codes = np.take_along_axis(self._compute_codes(distinct), inverse, axis=0)
        return self._block(codes)

    def _compute_codes(self, X: object) -> NDArray[np.int32]:
        """Encode X with scikit-learn, and convert its CSR matrix to a code for each cell of X.

        The code says which of its column's one-hot features is 1, or is `NO_CATEGORY` if none is.
        """
        one_hot = super()._transform_rows(X)
        n_rows = one_hot.shape[0]
        feature_starts = np.cumsum([0, *self._n_features_outs])
        # Find the row and the input column of each stored 1.
        rows = np.repeat(np.arange(n_rows), np.diff(one_hot.indptr))
        input_columns = np.searchsorted(feature_starts, one_hot.indices, side="right") - 1
        codes = np.full((n_rows, len(self.categories_)), NO_CATEGORY, np.int32)
        codes[rows, input_columns] = one_hot.indices - feature_starts[input_columns]
        return codes

    def _make_transform(self, dtype: DTypeLike) -> Callable[[Any], Any]:
        """Return a function that encodes a partition by looking its cells up in tables of codes."""
        tables = self._tabulate(OneHotEncoder._compute_codes)
        to_codes = partial(_look_up, CategoryLocator(self), tables)
        to_block = partial(_make_block, self._n_features_outs, self.dtype)
        transform: Callable[[Any], Any] = compose_converters(to_codes, to_block)
        if not self.sparse_output:
            transform = compose_converters(transform, as_dense)
        return transform

    def _empty_output(self, dtype: DTypeLike) -> Any:
        if not self.sparse_output:
            return super()._empty_output(dtype)
        return self._block(np.empty((0, len(self.categories_)), np.int32))

    def _block(self, codes: NDArray[np.int32]) -> NamedBlock:
        """Wrap category codes in a block that stands for their named one-hot features."""
        block = _make_block(self._n_features_outs, self.dtype, codes)
        names = pd.Index(self.get_feature_names_out(), dtype=object)
        return NamedBlock.of_block(block, names)

    @property
    def _sources(self) -> list[int]:
        return [j for j, size in enumerate(self._n_features_outs) for _ in range(size)]


@init_accepts_dask_ml_arguments
class OrdinalEncoder(BaseEncoder, sklearn.preprocessing.OrdinalEncoder):
    """Encode categorical features as integers from 0 to ``n_categories - 1``.

    Parameters and attributes are the same as in `sklearn.preprocessing.OrdinalEncoder`. Dask arrays
    and DataFrames, files and datasets are fitted in one pass and transformed lazily. Their columns
    may have up to 50,000 distinct values, or more if infrequent categories are grouped.

    Unlike in dask-ml, all columns are encoded. If a DataFrame has both numeric and categorical
    columns, a warning lists the numeric ones.

    Examples
    --------
    >>> import dask.dataframe as dd
    >>> import pandas as pd
    >>> from dask_dml.preprocessing import OrdinalEncoder
    >>> orders = dd.from_pandas(pd.DataFrame({"country": ["NL", "DE", "NL"]}), npartitions=2)
    >>> OrdinalEncoder().fit_transform(orders).compute()["country"].tolist()
    [1.0, 0.0, 1.0]
    """

    def _check_types(self, source: pd.DataFrame) -> None:
        super()._check_types(source)
        numbers = [name for name, dtype in source.dtypes.items() if dtype.kind in "iuf"]
        if numbers and any(isinstance(dtype, pd.CategoricalDtype) for dtype in source.dtypes):
            warn_at_call_site(
                "OrdinalEncoder encodes all columns, so the numbers in "
                f"{shorten_reprs(numbers, 50)} become codes too. To keep them, use "
                "make_column_transformer((OrdinalEncoder(), categorical_columns), "
                "remainder='passthrough'); if they are categories, give them that type.",
                DataWarning,
            )

    def _transform_rows(self, X: Any, **options: Any) -> Any:
        distinct, inverse = self._distinct_rows(X)
        return np.take_along_axis(np.asarray(super()._transform_rows(distinct)), inverse, axis=0)

    def _make_transform(self, dtype: DTypeLike) -> Callable[[Any], Any]:
        tables = self._tabulate(sklearn.preprocessing.OrdinalEncoder.transform)
        return partial(_look_up, CategoryLocator(self), tables)


class CategoryLocator:
    """Locates the cells of partitions among the categories of a fitted encoder.

    To get scikit-learn's errors and warnings, the column names and the unknown values are shown to
    a small encoder, which knows one category of each column.
    """

    def __init__(self, encoder: BaseEncoder) -> None:
        self._lookups = list(map(CategoryLookup, encoder.categories_))
        self._names = getattr(encoder, "feature_names_in_", range(encoder.n_features_in_))
        # The checker exists only to give scikit-learn's errors and warnings about unknown values
        # and column names. One category per column is enough for that.
        handle_unknown = getattr(encoder, "handle_unknown", "ignore")
        checker = OneHotEncoder(
            handle_unknown="ignore" if handle_unknown == "use_encoded_value" else handle_unknown,
            # This drops nothing here, but any `drop` makes scikit-learn warn of unknown values.
            drop=None if getattr(encoder, "drop", None) is None else "if_binary",
        )
        self._checker = with_default_output(checker)
        first_categories = self._make_frame([categories[:1] for categories in encoder.categories_])
        # The real fit has already warned of dates.
        with filtering_warnings("ignore", category=DataWarning):
            sklearn.preprocessing.OneHotEncoder.fit(self._checker, first_categories)

    def locate(self, rows: pd.DataFrame) -> list[NDArray[np.int32]]:
        """For each column, return the index of each row's category, or `ABSENT` if unknown."""
        if not len(rows):
            return [np.empty(0, np.int32)] * len(self._lookups)
        validate_data(self._checker, rows, reset=False, skip_check_array=True)
        columns = [column for _, column in rows.items()]
        positions = [lookup.locate(columns[j]) for j, lookup in enumerate(self._lookups)]
        if any(ABSENT in column_positions for column_positions in positions):
            # Show the unknown values to scikit-learn, which raises or warns as configured.
            examples = [
                self._select_unknown(j, column, positions[j]) for j, column in enumerate(columns)
            ]
            self._checker._compute_codes(self._make_frame(examples))
        return positions

    def _select_unknown(
        self, j: int, column: pd.Series[Any], positions: NDArray[np.int32]
    ) -> NDArray[Any]:
        """Return the unknown values of column ``j`` that scikit-learn should report.

        If there are none, a known category is returned as a placeholder.
        """
        rows = np.flatnonzero(positions == ABSENT)
        if not len(rows):
            return np.asarray(self._checker.categories_[j])
        if self._checker.handle_unknown == "error":
            return self._checker._cast_column(column.take(rows), j)
        # One value is enough for a warning. Infinity is preferred, since it must still raise.
        if column.dtype.kind == "f":
            is_infinite = column.take(rows).isin([np.inf, -np.inf]).to_numpy(bool)
            if is_infinite.any():
                rows = rows[is_infinite]
        return self._checker._cast_column(column.take(rows[:1]), j)

    def _make_frame(self, columns: Sequence[NDArray[Any]]) -> pd.DataFrame:
        """Make a frame with the encoder's column names. Short columns repeat their last value."""
        rows = np.arange(max(map(len, columns)))
        padded = (values.take(rows, mode="clip") for values in columns)
        series = (pd.Series(values, dtype=values.dtype) for values in padded)
        return pd.DataFrame(dict(zip(self._names, series, strict=True)))


def _look_up(locator: CategoryLocator, tables: Sequence[NDArray[Any]], rows: Any) -> NDArray[Any]:
    """Replace each cell by its entry in its column's table; unknown values get the last entry."""
    encoded = np.empty((len(rows), len(tables)), tables[0].dtype)
    for j, positions in enumerate(locator.locate(rows)):
        encoded[:, j] = tables[j].take(positions)  # `ABSENT` is -1.
    return encoded


def _make_block(
    sizes: Sequence[int], dtype: DTypeLike, codes: NDArray[np.int32]
) -> CategoricalBlock:
    """Store one-hot features as category codes. ``sizes`` has each column's number of features."""
    if 0 in sizes:  # a column whose only category is dropped has no features
        codes = np.ascontiguousarray(codes[:, np.array(sizes) > 0])
    kept_sizes = tuple(int(size) for size in sizes if size)
    no_numeric_columns = np.empty((len(codes), 0), dtype)
    return CategoricalBlock(no_numeric_columns, codes, kept_sizes)
