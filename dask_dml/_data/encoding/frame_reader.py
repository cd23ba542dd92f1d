"""Reads all columns of a DataFrame as arrays of numbers, categories or times."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray

from dask_dml._data.values.category_keys import Keys, hash_names
from dask_dml._data.values.dtypes import (
    CATEGORY,
    NUMBER,
    R_MISSING_INTEGER,
    TIME,
    is_numpy_number,
    kind_of,
    type_of,
)
from dask_dml._data.values.factorized import FactorizedColumn
from dask_dml._data.values.floats import read_floats
from dask_dml._data.values.nested import NESTED, is_nested
from dask_dml._data.values.plain_values import plain_column
from dask_dml._data.values.times import read_times
from dask_dml._math import kernels
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.compat.pandas import column_arrays
from dask_dml._utils.splitmix import scramble
from dask_dml._utils.typing import Array

# Numeric columns are read in tiles of about this many values, which stay in the CPU cache.
_TILE_VALUES = 2**17
_LINE_VALUES = 8  # in a line of that cache
_COPIED_ROWS = 2**12  # A tile is transposed in pieces of so many rows.


class RowHashes(NamedTuple):
    """For each row, a hash of its categories and a hash of all its values."""

    of_categories: Keys
    of_values: Keys

    def checksum(self, rows: slice = slice(None)) -> tuple[int, int]:
        """Return the sum of each kind of hash, which does not depend on the order of the rows."""
        return int(self.of_categories[rows].sum()), int(self.of_values[rows].sum())


class FrameReader:
    """Reads the columns of a frame, which are addressed by position.

    ``types`` and ``kinds`` hold each column's `type_of` and `kind_of`. Columns of NumPy numbers
    are read many at a time, without making a Series of each. Columns that are read as categories
    are kept in ``factorized``, by name, so that others need not factorize them again.
    """

    def __init__(
        self, frame: pd.DataFrame, factorized: dict[str, FactorizedColumn] | None = None
    ) -> None:
        self._frame = frame
        self._series: dict[int, pd.Series[Any]] = {}
        self._factorized = {} if factorized is None else factorized
        self.names = tuple(map(str, frame.columns.tolist()))

        # NumPy's numeric dtypes tell the type by themselves. Other columns have to be inspected.
        dtypes: list[Any] = frame.dtypes.tolist()
        numeric_dtypes = set(filter(is_numpy_number, dtypes))
        type_of_dtype = {dtype: type_of(pd.Series(dtype=dtype)) for dtype in numeric_dtypes}
        self.types = np.array([type_of_dtype.get(dtype) for dtype in dtypes], object)
        self.kinds = np.full(len(dtypes), NUMBER, object)
        other_columns = np.flatnonzero(pd.isna(self.types)).tolist()
        for j in other_columns:
            column = self.read_series(j)
            self.types[j] = type_of(column)
            self.kinds[j] = NESTED if is_nested(column) else kind_of(column)
        self._is_matrix = len(numeric_dtypes) == 1 and not other_columns

    def list_columns(self, kind: str) -> list[int]:
        """Return the columns of one kind."""
        columns: list[int] = np.flatnonzero(self.kinds == kind).tolist()
        return columns

    def read_series(self, j: int) -> pd.Series[Any]:
        """Return column ``j``, converted by `plain_column` and cached."""
        if j not in self._series:
            self._series[j] = plain_column(self._frame.iloc[:, j])
        return self._series[j]

    def read_categories(self, j: int) -> FactorizedColumn:
        """Read a column of any kind as categories."""
        name = self.names[j]
        if name not in self._factorized:
            self._factorized[name] = FactorizedColumn.of(self.read_series(j))
        return self._factorized[name]

    def release(self, j: int) -> None:
        """Free the memory of a column's categories."""
        del self._factorized[self.names[j]]

    def read_numbers(self) -> Iterator[tuple[NDArray[np.intp], Array]]:
        """Yield the numeric columns in tiles, of which there is at least one.

        A tile is the positions of p columns, and their values in the shape (p, n_rows).
        """
        columns = np.flatnonzero(self.kinds == NUMBER)
        values_per_column = max(len(self._frame), 1)
        columns_per_tile = max(_TILE_VALUES // values_per_column, self._count_adjacent_columns())
        for tile in np.split(columns, range(columns_per_tile, len(columns), columns_per_tile)):
            values = self._read_tile(tile)
            # R writes a missing integer as this value. Whether it counts as missing depends on the
            # dtype, so such columns are read again, one by one.
            may_have_missing = (values == R_MISSING_INTEGER).any(axis=1)
            for index_in_tile in np.flatnonzero(may_have_missing):
                column = tile[index_in_tile]
                series = self.read_series(column)
                values[index_in_tile] = read_floats(series)
                self.types[column] = type_of(series)
            yield tile, values

    def _count_adjacent_columns(self) -> int:
        """Return how many columns share a line of the CPU's cache."""
        is_by_rows = self._is_matrix and not self._frame.iloc[:, 0].to_numpy().flags.contiguous
        return _LINE_VALUES if is_by_rows else 1

    def _read_tile(self, columns: NDArray[np.intp]) -> Array:
        """Return some numeric columns as floats, in the shape (n_columns, n_rows)."""
        values = np.empty((len(columns), len(self._frame)))
        if self._is_matrix:  # All columns have one dtype, so those of a tile are adjacent.
            tile = self._frame.iloc[:, columns[0] : columns[-1] + 1].to_numpy()
            for rows in batch_slices(len(tile), _COPIED_ROWS):
                values[:, rows] = tile[rows].T
            return values
        for column_values, j in zip(values, columns.tolist(), strict=True):
            # `__init__` has put all columns without a numeric NumPy dtype into `_series`.
            if j in self._series:
                column_values[:] = read_floats(self._series[j])
            else:
                column_values[:] = self._arrays[j]
        return values

    @cached_property
    def _arrays(self) -> list[Any]:
        return column_arrays(self._frame)

    def hash_rows(self, ignored: Collection[str] = ()) -> RowHashes:
        """Hash each row's values, regardless of their dtypes and of the order of the columns.

        A hash is a sum over the columns: the bits of the value times an odd factor, which comes
        from the column's name. Missing values are masked, and so add nothing, like nested ones
        and the ``ignored`` columns.
        """
        factors = hash_names(pa.array(self.names, pa.large_string())) | np.uint64(1)
        factors[[name in ignored for name in self.names]] = 0
        hashes = np.zeros(len(self._frame), np.uint64)
        for j in self.list_columns(CATEGORY):
            categories = self.read_categories(j)
            terms = np.append(np.uint64(0), categories.keys * factors[j])
            kernels.add_to_hashes(categories.codes, terms, hashes)
        # The first hash covers only the categories. The second adds the numbers and times.
        of_categories = scramble(~hashes)
        for columns, values in self.read_numbers():
            # Rounding to float32 hides the last bits, which may differ from one read to the next.
            with np.errstate(over="ignore"):
                bits = values.astype(np.float32).view(np.uint32) * ~np.isnan(values)
            hashes += (bits * factors[columns, None]).sum(axis=0)
        for j in self.list_columns(TIME):
            times = read_times(self.read_series(j), None)
            hashes += times.view(np.uint64) * ~np.isnat(times) * factors[j]
        return RowHashes(of_categories, scramble(hashes))
