"""Locates the values of a partition among the categories of a fitted encoder.

scikit-learn keeps text categories as Python objects, and builds a set and a dict of them in each
call. A `CategoryLookup` is built once, and holds arrays.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray

from dask_dml._data.columns.category_keys import ABSENT, hash_names, locate_keys
from dask_dml._data.dtypes import read_categories


class CategoryLookup:
    """The positions of one column's categories, of which a missing one is the last."""

    def __init__(self, categories: NDArray[Any]) -> None:
        is_missing = pd.isna(categories)
        positions = np.flatnonzero(~is_missing)
        keys = categories[positions]
        self._is_text = False
        if pd.api.types.infer_dtype(keys) == "string":
            with suppress(UnicodeError):  # Arrow refuses lone surrogates.
                keys = hash_names(pa.array(keys.astype(object), pa.large_string()))
                self._is_text = True
        order = np.argsort(keys) if _are_numbers(keys) else np.arange(len(keys))
        self._keys = keys[order]
        self._positions = np.append(positions[order], ABSENT).astype(np.int32)
        self._missing_position = np.int32(len(categories) - 1 if is_missing[-1] else ABSENT)

    def locate(self, column: pd.Series[Any]) -> NDArray[np.int32]:
        """Return the position of each row's category, or `ABSENT` if it is unknown."""
        codes: NDArray[np.integer[Any]]
        if self._is_text:
            codes, names = read_categories(column)
            keys = hash_names(names)
        else:
            codes, distinct = pd.factorize(column)
            keys = np.asarray(distinct)
        if _are_numbers(self._keys) and _are_numbers(keys):
            at = locate_keys(self._keys, keys)
        else:
            indices = {key: index for index, key in enumerate(self._keys)}
            at = np.array([indices.get(key, ABSENT) for key in keys], np.intp)
        return np.append(self._positions[at], self._missing_position).take(codes)


def _are_numbers(values: NDArray[Any]) -> bool:
    return values.dtype.kind in "biuf"
