"""Locates the values of a partition among the categories of a fitted encoder.

scikit-learn keeps text categories as Python objects, and builds a set and a dict of them in each
call. A `CategoryLookup` is built once, and holds arrays.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray

from dask_dml._data.values.category_keys import ABSENT, hash_names
from dask_dml._data.values.category_names import list_float_aliases
from dask_dml._data.values.distinct_values import CodeLookup, Values, are_numbers, pack_values
from dask_dml._data.values.factorized import read_categories


class CategoryLookup:
    """The positions of one column's categories, of which a missing one is the last."""

    def __init__(self, categories: NDArray[Any]) -> None:
        is_missing = pd.isna(categories)
        positions = np.flatnonzero(~is_missing).astype(np.int32)
        values = _pack(categories[positions])
        self._is_text = isinstance(values, pa.Array) and len(values) > 0
        # Hashes keep long names out of the task graph.
        self._lookup = CodeLookup(hash_names(values) if self._is_text else values, positions)
        # Float categories are kept to recognize values that were rounded to float32.
        self._floats = categories if categories.dtype == np.float64 else np.empty(0, object)
        # If "missing" is a category, scikit-learn puts it last.
        self._missing_position = np.int32(len(categories) - 1 if is_missing[-1] else ABSENT)

    def locate(self, column: pd.Series[Any]) -> NDArray[np.int32]:
        """Return the position of each row's category, or `ABSENT` if it is unknown."""
        # Each distinct value is looked up only once. `key_of_row` holds indices into `keys`.
        key_of_row: NDArray[np.integer[Any]]
        if self._is_text:
            key_of_row, names = read_categories(column)
            keys = hash_names(names)
        else:
            key_of_row, distinct = pd.factorize(column)
            keys = _pack(resolve_float_aliases(np.asarray(distinct), self._floats))
        # A missing value has the index -1, which selects the appended position.
        return np.append(self._lookup.get_codes(keys), [self._missing_position]).take(key_of_row)


def resolve_float_aliases(values: NDArray[Any], categories: NDArray[Any]) -> NDArray[Any]:
    """Replace each value that is an alias of a float category, or a decimal, by that float.

    For example, 0.10000000149 becomes 0.1. A fit on Dask data counts both as one category.
    """
    if categories.dtype != np.float64 or values.dtype.kind not in "fO":
        return values
    if pd.api.types.infer_dtype(values) == "decimal":
        values = values.astype(np.float64)
    if pd.Index(values).isin(categories).all():  # Listing the aliases takes longer.
        return values
    rounded, category_indices = list_float_aliases(categories)
    if not len(rounded):
        return values
    matches = pd.Index(rounded).get_indexer(pd.Index(values))
    return np.where(matches < 0, values, categories[category_indices[matches]])


def _pack(values: NDArray[Any]) -> Values:
    return values if are_numbers(values) else pack_values(values)
