"""Categories in the columns of frames and datasets, as the numbers that blocks of rows can have."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Self

import numpy as np
import pandas as pd
from dask.base import is_dask_collection
from numpy.typing import NDArray
from sklearn.utils.validation import _check_categorical_features

from dask_dml._data.chunking import BlockGrid
from dask_dml._data.columns.encoders import FEW_ROWS, NamedBlock
from dask_dml._data.dask_collections import is_dask_frame, is_frame, map_partitions
from dask_dml._data.dtypes import NUMERIC, as_text, factorise, read_codes, type_of
from dask_dml._matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml.errors import DataError


def find_categories(X: Any, names: Sequence[str] | None, chosen: Any) -> NDArray[np.bool_] | None:
    """Mark the columns with categories, by scikit-learn's rules; None if there are none.

    The categories of a dataset are always marked.
    """
    if _get_categories(X):
        table = find_table(X)
        marks = (find_categories(table, None, each) for each in (chosen, "from_dtype"))
        return np.asarray(np.any([each for each in marks if each is not None], axis=0))
    if is_dask_frame(X) or is_frame(X):
        like = X._meta if is_dask_frame(X) else X.iloc[:0]
    elif chosen is None or isinstance(chosen, str):
        return None
    else:
        like = np.empty((0, np.shape(X)[1]))
        like = like if names is None else pd.DataFrame(like, columns=[*names])
    found: NDArray[np.bool_] | None = _check_categorical_features(like, chosen)
    return found


def as_table(
    block: CategoricalBlock, names: Sequence[Any], titles: Sequence[str] = ()
) -> pd.DataFrame:
    """Return a block as a frame, with one column of categories for each group of indicators.

    Indicators are named "title=level". By default, a title ends at the first equals sign.
    """
    table = pd.DataFrame(block.numbers, columns=[*names[: block.numbers.shape[1]]])
    for j, (start, size) in enumerate(zip(block.offsets, block.sizes, strict=True)):
        group = [str(name) for name in names[start : start + size]]
        title = titles[j] if titles else group[0].partition("=")[0]
        levels = [name.removeprefix(f"{title}=") for name in group]
        while title in table:
            title = f"{title}: levels"
        table[title] = pd.Categorical.from_codes(block.codes[:, j], pd.Index(levels))
    return table


def find_table(X: Any) -> Any:
    """Return an empty frame like the rows of a dataset with categories; other rows as they are."""
    categories = _get_categories(X)
    if not categories:
        return X
    sizes = tuple(map(len, categories.values()))
    numbers, codes = np.empty((0, X.n_columns - sum(sizes))), np.empty((0, len(sizes)), np.int32)
    return as_table(CategoricalBlock(numbers, codes, sizes), X.feature_names, [*categories])


def _get_categories(X: Any) -> Mapping[str, Sequence[Any]]:
    """Return the levels of each column that a dataset, or a selection of its rows, has as codes."""
    if not hasattr(X, "feature_names") or hasattr(X, "owners"):
        return {}
    return getattr(getattr(X, "dataset", X), "categories", {})


@dataclass(frozen=True)
class FrameLevels:
    """Names of the levels in some columns of a frame, by the numbers of the columns.

    The place of a level among them stands for it in blocks of rows. Missing and new levels are NaN.
    """

    names: Mapping[int, Sequence[str]]

    @classmethod
    def learn(cls, X: Any, is_category: NDArray[np.bool_] | None) -> Self:
        """Find the levels of the columns with categories, unless these are numbers already.

        Dask computes them if it does not know them. DataError names columns with other text.
        """
        if not (is_dask_frame(X) or is_frame(X)):
            if is_category is None or getattr(X, "dtype", None) != np.dtype(object):
                return cls({})
            X = pd.DataFrame(X)
        like, columns = X._meta if is_dask_frame(X) else X, []
        for column, name in enumerate(like.columns):
            kind = type_of(like.iloc[:, column])
            if is_category is not None and is_category[column]:
                if kind not in NUMERIC or isinstance(like.dtypes.iloc[column], pd.CategoricalDtype):
                    columns.append(column)
            elif kind in ("text", "mixed"):
                raise DataError(
                    f"column {name!r} holds text, and trees take numbers and categories: make it a "
                    f"category with X.astype({{{name!r}: 'category'}}), or put "
                    "TableVectorizer(for_trees=True) before the model"
                )
        if is_dask_frame(X):
            names = [like.columns[column] for column in columns]
            like = X.categorize(names, index=False)._meta
        levels = {column: factorise(like.iloc[:, column])[1] for column in columns}
        return cls({column: as_text(each).to_pylist() for column, each in levels.items()})

    @cached_property
    def _codes(self) -> dict[int, dict[str, int]]:
        return {
            column: {name: code for code, name in enumerate(names)}
            for column, names in self.names.items()
        }

    def has_indicators(self, X: Any) -> bool:
        """Whether rows have a column for each level, which `encode` joins into one."""
        return bool(self.names) and (isinstance(X, NamedBlock) or bool(_get_categories(X)))

    def encode(self, X: Any) -> Any:
        """Return rows with numbers in place of levels; lazily if the rows are lazy."""
        if not self.names:
            return X
        if is_dask_frame(X):
            return map_partitions(self.encode, X)
        if _get_categories(X):
            return self._encode_dataset(X)
        if isinstance(X, NamedBlock):
            X = as_table(X, [*X.columns])
        if is_dask_collection(X) or hasattr(X, "feature_names"):
            raise DataError(
                f"X is a {type(X).__name__}, and the model was fitted on a table with categories: "
                "give a DataFrame with the columns of the fit"
            )
        frame = X.copy(deep=False) if is_frame(X) else pd.DataFrame(X)
        for column, codes in self._codes.items():
            if column >= frame.shape[1]:
                break  # the number of columns is checked later
            values: Any = frame.iloc[:, column]
            values = list(values) if len(frame) <= FEW_ROWS else values
            found = read_codes(values, codes, NO_CATEGORY, NO_CATEGORY).astype(np.float32)
            found[found == NO_CATEGORY] = np.nan
            if np.isnan(found).all():
                self._refuse_codes(frame.iloc[:, column], column)
            frame.isetitem(column, found)
        return frame

    def _refuse_codes(self, values: pd.Series[Any], column: int) -> None:
        """Refuse numbers in place of text, which would all count as missing."""
        levels = pd.Series(self.names[column], dtype=object)
        has_numbers = values.dtype.kind in "iuf" and values.notna().any()
        if has_numbers and len(levels) and pd.to_numeric(levels, errors="coerce").isna().all():
            raise DataError(
                f"column {values.name!r} holds numbers, and had categories such as {levels[0]!r} "
                "in the fit: give the categories themselves, and not their codes"
            )

    def _encode_dataset(self, dataset: Any) -> Any:
        """Return a dataset with one column of numbers for each group of indicators."""
        names, X, found = [*find_table(dataset).columns], dataset.X, copy(dataset)
        encode: Any = partial(
            self._encode_block, dataset.feature_names, [*_get_categories(dataset)]
        )
        chunks, meta = (X.chunks[0], (len(names),)), np.empty((0, 0))
        vars(found).update(
            X=X.map_blocks(encode, chunks=chunks, meta=meta),
            feature_names=names,
            grid=BlockGrid(dataset.grid.row_chunks, (len(names),)),
            n_columns=len(names),
            shape=(dataset.n_rows, len(names)),
        )
        return found

    def _encode_block(self, names: Sequence[str], titles: Sequence[str], block: Any) -> Any:
        return np.asarray(self.encode(as_table(block, names, titles)), np.float64)
