"""Columns of lists, structs or bytes. Of these, only vectors, such as embeddings, make features."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import reduce
from operator import add
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from dask_dml._data.values.dtypes import Column, is_missing_value
from dask_dml._math.matrix.statistics import ColumnStatistics, value_statistics
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

if TYPE_CHECKING:
    import pandas as pd
    import pyarrow as pa

# A fourth kind of column, beside those of `kind_of`.
NESTED = "nested"
_PYTHON_TYPES = (list, np.ndarray, dict, bytes)
_CONTAINERS = (list, np.ndarray, dict, tuple, set)
# Vectors are converted to float64 this many at a time.
BATCH_ROWS = 1_024


def is_nested(column: Column) -> bool:
    """Whether all values of a column are lists, structs or bytes."""
    dtype = getattr(column, "dtype", np.dtype(object))
    if dtype.type is not np.object_:
        return issubclass(dtype.type, _PYTHON_TYPES)
    matches = (isinstance(x, _PYTHON_TYPES) for x in column if not is_missing_value(x))
    return next(matches, False) and all(matches)


def _is_flat(cell: object) -> bool:
    """Whether a cell is no struct, and none of its items is a container."""
    has_objects = isinstance(cell, list | tuple | set) or getattr(cell, "dtype", None) == np.object_
    if not has_objects:
        return not isinstance(cell, dict)
    item_types = set(map(type, cast("Iterable[object]", cell)))
    return not any(issubclass(item_type, _CONTAINERS) for item_type in item_types)


def _as_number_lists(column: Column) -> pa.Array | None:
    """Convert a column to Arrow, or return None if it holds anything but lists of numbers."""
    import pyarrow as pa

    # Arrow's memory would grow with the square of the depth of a nested Python object.
    is_of_objects = getattr(column, "dtype", np.dtype(object)).type is np.object_
    if is_of_objects and not all(map(_is_flat, column)):
        return None
    with suppress(pa.ArrowException, OverflowError, TypeError):
        lists = pa.array(column, from_pandas=True)
        item = getattr(lists.type, "value_field", None)  # Only lists have one.
        numeric = (pa.types.is_floating, pa.types.is_integer, pa.types.is_decimal, pa.types.is_null)
        if item is not None and any(is_type(item.type) for is_type in numeric):
            return lists
    return None


def read_vectors(column: Column, length: int) -> Array:
    """Return shape (n, length), with NaN in the rows that are no lists of that many numbers."""
    from pyarrow import compute

    vectors = np.full((len(column), length), np.nan)
    if (lists := _as_number_lists(column)) is not None:
        fits = np.asarray(compute.list_value_length(lists)) == length
        items = np.asarray(compute.list_flatten(lists.filter(fits)))
        vectors[fits] = items.reshape(-1, length)
    elif len(column) > 1:  # One odd value must not cost the other rows theirs.
        vectors[:] = [read_vectors([value], length)[0] for value in column]
    return vectors


@dataclass(frozen=True, eq=False)
class NestedSummary:
    """Says whether a nested column holds vectors. ``a + b`` covers the rows of both.

    If all values are lists of the same number of numbers, ``items`` has the statistics of each
    position. Otherwise ``length`` is 0.
    """

    length: int = 0
    items: ColumnStatistics = field(default_factory=ColumnStatistics)

    @classmethod
    def of(cls, column: pd.Series[Any]) -> NestedSummary:
        """Summarize a column that has at least one value, and no missing ones."""
        batches = batch_slices(len(column), BATCH_ROWS)
        return reduce(add, (cls._of_batch(column.iloc[batch]) for batch in batches))

    @classmethod
    def _of_batch(cls, column: pd.Series[Any]) -> NestedSummary:
        from pyarrow import compute

        lists = _as_number_lists(column)
        lengths = [] if lists is None else compute.list_value_length(lists).unique().to_pylist()
        if len(lengths) != 1 or not lengths[0]:
            return cls()
        vectors = np.asarray(compute.list_flatten(lists), np.float64).reshape(-1, lengths[0])
        return cls(lengths[0], value_statistics(np.ascontiguousarray(vectors.T)))

    def __add__(self, other: NestedSummary) -> NestedSummary:
        if self.length and self.length == other.length:
            return NestedSummary(self.length, self.items + other.items)
        return NestedSummary()
