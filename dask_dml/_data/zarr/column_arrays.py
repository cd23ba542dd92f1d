"""The storage format of the columns that the features lack, such as dates and text.

The j-th of them is a group ``columns/<j>`` with two arrays of shape (n,), which are chunked like y.
A chunk of ``values`` begins with the distinct values of its rows, and the same chunk of ``codes``
has each row's position among them, or -1 for a blank. Times are integers in their dtype's unit.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from dask_dml._data.collections.raw_table import StoredDtype, as_pandas_dtype, make_dictionary
from dask_dml._data.values.category_names import as_text
from dask_dml._data.zarr.chunks import ZarrArray, read_chunk, write_chunk


class ColumnArrays(NamedTuple):
    """The Zarr arrays of one column."""

    codes: ZarrArray
    values: ZarrArray

    @classmethod
    def open(cls, arrays: Mapping[str, ZarrArray], path: str) -> ColumnArrays:
        """Pick the arrays in the group ``path`` from those of its store."""
        return cls(arrays[f"{path}/codes"], arrays[f"{path}/values"])

    def write(self, block_id: tuple[int], column: Any) -> None:
        """Write one chunk, which is given as a pandas array."""
        import pandas as pd

        is_text = self.values.dtype.kind == "T"
        if is_text:  # A dictionary may have entries that no row uses.
            column = pd.array(as_text(column), "str")
        codes, distinct = column.factorize()
        values = np.full(len(codes), "" if is_text else 0, self.values.dtype)
        values[: len(distinct)] = distinct.asi8 if distinct.dtype.kind in "mM" else distinct
        write_chunk(self.codes, block_id, codes.astype(self.codes.dtype))
        write_chunk(self.values, block_id, values)

    def read(self, dtype: StoredDtype, block_id: tuple[int]) -> Any:
        """Read one chunk as a pandas array. Text always becomes an Arrow dictionary."""
        import pandas as pd

        codes = read_chunk(self.codes, block_id)
        values = read_chunk(self.values, block_id, n_first=int(codes.max()) + 1)
        if values.dtype != object:
            return (
                pd.Series(values).astype(as_pandas_dtype(dtype)).array.take(codes, allow_fill=True)
            )
        return make_dictionary(codes, values)
