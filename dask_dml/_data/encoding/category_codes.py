"""Conversion of categorical columns in DataFrames and datasets to numeric codes for trees."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, partial
from operator import call
from typing import Any, Self

import dask.array as da
import numpy as np
import pandas as pd
from dask.base import is_dask_collection
from numpy.typing import NDArray

from dask_dml._data.blocks.block_source import DaskSource, Source
from dask_dml._data.collections.base_dataset import BaseDataset
from dask_dml._data.collections.chunking import BlockGrid
from dask_dml._data.collections.compute import snapshot_function
from dask_dml._data.collections.conversion import is_any_frame, is_frame
from dask_dml._data.collections.dask_frames import (
    compose_converters,
    get_dataset,
    get_meta,
    is_dask_frame,
    map_partitions,
    open_blocks,
)
from dask_dml._data.collections.indexing import view_all_rows
from dask_dml._data.encoding.encoders import FEW_ROWS, NamedBlock
from dask_dml._data.parties.federated_dataset import OwnedDataset
from dask_dml._data.values.category_keys import ABSENT
from dask_dml._data.values.category_names import as_text, plain_names, read_codes
from dask_dml._data.values.distinct_values import CodeLookup
from dask_dml._data.values.dtypes import (
    NUMERIC,
    TEMPORAL_ADVICE,
    float_type,
    is_sparse,
    is_temporal,
    type_of,
)
from dask_dml._data.values.factorized import factorize, read_categories
from dask_dml._data.values.parse_warnings import warn_of_columns
from dask_dml._data.values.plain_values import frame_block
from dask_dml._math.matrix.categorical import CategoricalBlock, empty_codes
from dask_dml._utils.compat.pandas import column_arrays
from dask_dml._utils.objects import index_by_value
from dask_dml.errors import DataError


def detect_categorical_features(
    X: Any, names: Sequence[str] | None, chosen: object
) -> NDArray[np.bool_] | None:
    """Return a mask of the categorical features, or None if there are none.

    ``chosen`` is interpreted like scikit-learn's ``categorical_features``. Columns that a dataset
    stores as category codes are always categorical.
    """
    if _get_categories(X):
        table = get_table_meta(X)
        # Combine the chosen columns with those that the dataset stores as codes.
        masks = [
            detect_categorical_features(table, names=None, chosen=chosen),
            detect_categorical_features(table, names=None, chosen="from_dtype"),
        ]
        return np.asarray(np.any([mask for mask in masks if mask is not None], axis=0))
    if is_dask_frame(X):
        meta = X._meta
    elif is_frame(X):
        meta = X.iloc[:0]
    elif chosen is None or isinstance(chosen, str):
        # Without a dtype for each column, "from_dtype" selects nothing.
        return None
    else:
        meta = np.empty((0, np.shape(X)[1]))
        if names is not None:
            meta = pd.DataFrame(meta, columns=list(names))
    from dask_dml._utils.compat.sklearn import check_categorical_features  # Workers do without it.

    is_categorical: NDArray[np.bool_] | None = check_categorical_features(meta, chosen)
    return is_categorical


def as_table(
    block: CategoricalBlock, names: Sequence[Any], titles: Sequence[str] = ()
) -> pd.DataFrame:
    """Convert a block to a DataFrame, with one categorical column per group of one-hot features.

    ``names`` are the block's feature names, with one-hot features named "title=category".
    ``titles`` gives the title of each group, which becomes the name of its column. By default,
    the title is the text before the first equals sign.
    """
    table = pd.DataFrame(block.numbers, columns=list(names[: block.numbers.shape[1]]))
    for j, (start, size) in enumerate(zip(block.offsets, block.sizes, strict=True)):
        group = [str(name) for name in names[start : start + size]]
        title = titles[j] if titles else group[0].partition("=")[0]
        categories = [name.removeprefix(f"{title}=") for name in group]
        # A numeric feature may have this name already.
        while title in table:
            title = f"{title}: categories"
        table[title] = pd.Categorical.from_codes(block.codes[:, j], pd.Index(categories))
    return table


def get_table_meta(X: Any) -> Any:
    """If X is a dataset with categorical columns, return an empty DataFrame with its schema.

    Any other input is returned unchanged.
    """
    categories = _get_categories(X)
    if not categories:
        return X
    sizes = tuple(map(len, categories.values()))
    return as_table(empty_codes(X.n_columns, sizes, np.float64), X.feature_names, list(categories))


def _get_categories(X: object) -> Mapping[str, Sequence[Any]]:
    """Return {column: categories} for the columns that a dataset stores as category codes.

    X may also be a selection of a dataset's rows. Any other input gives an empty dict.
    """
    return X.categories if isinstance(X, BaseDataset) else {}


def _looks_temporal(column: pd.Series[Any]) -> bool:
    """Like `is_temporal`, but also for the text into which Dask turns date objects."""
    values = column.cat.categories if column.dtype == "category" else column.dropna()
    first = str(next(iter(values), ""))
    return is_temporal(column) or bool(re.fullmatch(r"\d{4}-\d\d-\d\d( \d\d:.*)?", first))


def warn_of_temporal_categories(frame: pd.DataFrame) -> None:
    """Warn of dates and durations among the columns whose categories are being learned."""
    warn_of_columns(
        {str(name): TEMPORAL_ADVICE for name, column in frame.items() if _looks_temporal(column)},
        "Dates and durations that are categories may count as unseen in rows from JSON or CSV. "
        "Text needs to_datetime first.",
    )


def _list_columns_to_encode(meta: pd.DataFrame, is_category: NDArray[np.bool_] | None) -> list[int]:
    """Return the categorical columns that are not plain numbers, and refuse text in the others."""
    categorical = set() if is_category is None else set(np.flatnonzero(is_category).tolist())
    columns = []
    for column, name in enumerate(meta.columns):
        kind = type_of(meta.iloc[:, column])
        if column in categorical:
            if kind not in NUMERIC or isinstance(meta.dtypes.iloc[column], pd.CategoricalDtype):
                columns.append(column)
        elif kind in ("text", "mixed"):
            raise DataError(
                f"column {name!r} holds text, but trees need numeric or categorical features: "
                f"convert it with X.astype({{{name!r}: 'category'}}), or put "
                "TableVectorizer(for_trees=True) before the model"
            )
    return columns


@dataclass(frozen=True)
class UnknownCategories:
    """The columns of a Dask DataFrame whose categories only its partitions can tell."""

    frame: Any
    columns: tuple[int, ...]

    @classmethod
    def find(cls, X: Any, is_category: NDArray[np.bool_] | None) -> Self | None:
        """Return None if all categories can be learned without reading X."""
        if not is_dask_frame(X):
            return None
        is_known = [dtype == "category" and X[name].cat.known for name, dtype in X.dtypes.items()]
        columns = _list_columns_to_encode(X._meta, is_category)
        unknown = tuple(column for column in columns if not is_known[column])
        return cls(X, unknown) if unknown else None

    def open_partitions(self) -> da.Array:
        """Return an array of the pandas partitions, in which each has its own categories."""
        return open_blocks(map_partitions(partial(_factorize_columns, self.columns), self.frame))

    @property
    def inspect(self) -> Callable[[pd.DataFrame], object]:
        """The function that lists the categories of such a partition."""
        return partial(_list_categories, self.columns)

    def complete_meta(self, findings: Sequence[Sequence[pd.Series[Any]]]) -> pd.DataFrame:
        """Return an empty frame with the sorted categories that `inspect` has found."""
        meta: pd.DataFrame = self.frame._meta.copy()
        for column, by_partition in zip(self.columns, zip(*findings, strict=True), strict=True):
            categories = pd.concat(by_partition).drop_duplicates().sort_values()
            meta.isetitem(column, pd.Categorical([], categories))
        return meta


def _factorize_columns(columns: Sequence[int], part: pd.DataFrame) -> pd.DataFrame:
    part = part.copy(deep=False)
    for column in columns:
        part.isetitem(column, pd.Categorical.from_codes(*factorize(part.iloc[:, column])))
    return part


def _list_categories(columns: Sequence[int], part: pd.DataFrame) -> list[pd.Series[Any]]:
    return [pd.Series(part.iloc[:, column].cat.categories) for column in columns]


@dataclass(frozen=True)
class FrameCategories:
    """The category names of a DataFrame's categorical columns, keyed by column position.

    The code of a category is its index in ``names[column]``. Missing values and unseen categories
    become NaN.
    """

    names: Mapping[int, Sequence[str]]

    @classmethod
    def learn(cls, X: Any, is_category: NDArray[np.bool_] | None) -> Self:
        """Collect the categories of the categorical columns that are not already numeric.

        Those of a Dask DataFrame must be known; see `UnknownCategories`. Raises DataError if a
        column that is not marked as categorical contains text.
        """
        if not is_any_frame(X):
            # An array can have non-numeric categories only if it holds objects.
            if is_category is None or getattr(X, "dtype", None) != np.dtype(object):
                return cls({})
            X = pd.DataFrame(X)
        local_frame = get_meta(X)
        columns = _list_columns_to_encode(local_frame, is_category)
        warn_of_temporal_categories(local_frame.iloc[:, columns])
        category_names = {}
        for column in columns:
            _, categories = factorize(local_frame.iloc[:, column])
            category_names[column] = as_text(categories).to_pylist()
        return cls(category_names)

    @cached_property
    def _codes(self) -> dict[int, dict[str, int]]:
        return {column: index_by_value(names) for column, names in self.names.items()}

    @cached_property
    def _lookups(self) -> dict[int, CodeLookup]:
        return {column: CodeLookup.from_mapping(codes) for column, codes in self._codes.items()}

    def _read_codes(
        self, column: int, values: pd.Series[Any] | pd.Index[Any]
    ) -> NDArray[np.float64]:
        """Return the code of each value, or NaN, without going through all known categories."""
        if len(values) <= FEW_ROWS:
            codes = read_codes(list(values), self._codes[column], other=ABSENT, missing=ABSENT)
        else:
            lookup = self._lookups[column]
            name_of_row, names = read_categories(pd.Series(values))
            name_codes = lookup.get_codes(names)
            unknown = np.flatnonzero(name_codes == ABSENT)
            if len(unknown):  # They may match once normalized, as "1.10" matches "1.1".
                name_codes[unknown] = lookup.get_codes(plain_names(names.take(unknown)))
            codes = np.append(name_codes, [ABSENT])[name_of_row]  # A missing value has index -1.
        return np.where(codes == ABSENT, np.nan, codes)

    def is_one_hot_encoded(self, X: object) -> bool:
        """Whether X has one-hot features that `encode` will turn back into categorical columns."""
        return bool(self.names) and (isinstance(X, NamedBlock) or bool(_get_categories(X)))

    def encode(self, X: Any) -> Any:
        """Replace the categories in X by their codes; the result is lazy if X is."""
        if not self.names:
            return X
        if is_dask_frame(X):
            return map_partitions(self.encode, X, dataset=get_dataset(X))
        if _get_categories(X):
            return self._encode_dataset(X)
        if isinstance(X, NamedBlock):
            X = as_table(X, list(X.columns))
        if is_dask_collection(X) or isinstance(X, BaseDataset):
            raise DataError(
                f"X is a {type(X).__name__}, but the model was fitted on a table with categorical "
                "columns: pass a DataFrame with the same columns as in fit"
            )
        frame = X.copy(deep=False) if is_frame(X) else pd.DataFrame(X)
        for column in self.names:
            if column >= frame.shape[1]:
                break  # the number of columns is checked later
            encoded = self._read_codes(column, frame.iloc[:, column]).astype(np.float32)
            # If nothing matches, the caller may have passed codes in place of categories.
            if np.isnan(encoded).all():
                self._refuse_codes(frame.iloc[:, column], column)
            frame.isetitem(column, encoded)
        return frame

    def encode_partitions(self, source: Source, meta: pd.DataFrame) -> Source:
        """Return a source of numbers, given one of `UnknownCategories.open_partitions`."""
        assert isinstance(source, DaskSource)
        encoded_meta = self.encode(meta)
        dtypes = list(encoded_meta.dtypes)
        to_block = partial(frame_block, dtype=float_type(dtypes), is_sparse=is_sparse(dtypes))
        convert = snapshot_function(compose_converters(self.encode, to_block))
        X = da.map_blocks(call, convert, source.parts[0], meta=to_block(encoded_meta))
        return replace(source, parts=(X,), row_nbytes=None)

    def encode_few_rows(self, X: Any) -> NDArray[np.float64] | None:
        """Like `encode`, but without the overhead of pandas.

        Returns None unless X is a short DataFrame of floats and categoricals, as `TableVectorizer`
        makes them.
        """
        if not (is_frame(X) and 0 < len(X) <= FEW_ROWS):
            return None
        arrays = column_arrays(X)
        encoded = np.empty((len(X), len(arrays)))
        for j, array in enumerate(arrays):
            was_categorical = j in self.names
            if was_categorical and isinstance(array, pd.Categorical):
                encoded[:, j] = self._get_recoding(j, array.dtype)[array.codes]
            elif not was_categorical and type(array) is np.ndarray and array.dtype.kind == "f":
                encoded[:, j] = array
            else:
                return None
        return encoded

    @cached_property
    def _recodings(self) -> dict[int, tuple[pd.CategoricalDtype, NDArray[np.float64]]]:
        """For each column, the dtype that it had last, and the result of `_get_recoding`."""
        return {}

    def _get_recoding(self, column: int, dtype: pd.CategoricalDtype) -> NDArray[np.float64]:
        """Return our code for each of a dtype's categories, followed by NaN for missing values."""
        if column in self._recodings:
            cached_dtype, cached_codes = self._recodings[column]
            if cached_dtype is dtype:
                return cached_codes
        codes: NDArray[np.float64] = np.append(self._read_codes(column, dtype.categories), np.nan)
        self._recodings[column] = dtype, codes
        return codes

    def __getstate__(self) -> dict[str, Any]:
        return {"names": self.names}  # without the caches

    def _refuse_codes(self, values: pd.Series[Any], column: int) -> None:
        """Raise DataError if a column held text categories during `fit` but now holds numbers.

        No number would match a category, so the whole column would silently become NaN.
        """
        has_numbers = values.dtype.kind in "iuf" and values.notna().any()
        if not has_numbers:
            return
        categories = pd.Series(self.names[column], dtype=object)
        had_only_text = len(categories) and pd.to_numeric(categories, errors="coerce").isna().all()
        if had_only_text:
            raise DataError(
                f"column {values.name!r} is numeric, but had categories such as {categories[0]!r} "
                "during fit: pass the categories themselves, not their codes"
            )

    def _encode_dataset(self, dataset: Any) -> Any:
        """Return a copy of a dataset in which each one-hot encoded column is a column of codes."""
        table = get_table_meta(dataset)
        names = list(table.columns)
        encoded = view_all_rows(dataset) if dataset.parties is None else copy(dataset)
        vars(encoded).update(
            _matrix=self._encode_columns(encoded.X, table, np.arange(len(names))),
            feature_names=names,
            grid=BlockGrid(dataset.grid.row_chunks, (len(names),)),
        )
        if isinstance(encoded, OwnedDataset):
            pairs = zip(dataset.parts, dataset._locate_parts(), strict=True)
            parts = (self._encode_columns(part, table, columns) for part, columns in pairs)
            vars(encoded).update(parts=tuple(parts))
        return encoded

    def _encode_columns(self, X: da.Array, table: pd.DataFrame, columns: NDArray[Any]) -> da.Array:
        """Lazily encode an array that holds these columns of a dataset's `get_table_meta`."""
        own_table = table.iloc[:, columns]
        if not any(dtype == "category" for dtype in own_table.dtypes):
            return X
        own_names = {
            j: self.names[column] for j, column in enumerate(columns) if column in self.names
        }
        encode = snapshot_function(partial(FrameCategories(own_names)._encode_block, own_table))
        chunks = (X.chunks[0], (len(columns),))
        # `encode` may be a Delayed, which Dask resolves only if it is an argument.
        encoded: da.Array = da.map_blocks(call, encode, X, chunks=chunks, meta=np.empty((0, 0)))
        return encoded

    def _encode_block(self, meta: pd.DataFrame, block: CategoricalBlock) -> NDArray[np.float64]:
        """Convert a dataset's block to floats, with our category codes in place of its own."""
        dtypes = meta.dtypes.iloc[block.numbers.shape[1] :]
        categoricals = [
            pd.Categorical.from_codes(codes, dtype=dtype)
            for codes, dtype in zip(block.codes.T, dtypes, strict=True)
        ]
        table = pd.DataFrame(dict(enumerate([*block.numbers.T, *categoricals])))
        return np.asarray(self.encode(table.set_axis(meta.columns, axis=1)), np.float64)
