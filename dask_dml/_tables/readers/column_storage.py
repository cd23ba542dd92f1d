"""Decides how `ingest` stores each column, so that the dataset can give the table back."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import pandas as pd

from dask_dml._partitions.collections.dask_frames import FramePartitions
from dask_dml._partitions.collections.raw_columns import RawColumns
from dask_dml._partitions.collections.raw_table import StoredDtype
from dask_dml._partitions.values.dtypes import (
    TEMPORAL,
    as_text,
    has_known_categories,
    plain_column,
)
from dask_dml._storage.zarr.write_dataset import MAX_LABELS
from dask_dml._tables.encoding.encoders import CategoryEncoder
from dask_dml._tables.encoding.select_encoder import EncoderOptions, choose_encoder
from dask_dml._tables.encoding.summaries import ColumnSummary, TableSummary

# So few values are categories even if none repeats, as in a very short table.
_FEW_VALUES = 10
_ONE_HOT_IF_POSSIBLE = EncoderOptions(
    min_frequency=2,
    max_categories=MAX_LABELS,
    text="drop",
    for_trees=False,
    high_cardinality="one-hot",
)
# For each type of values, the dtype of a column whose own cannot be recorded, such as object.
_USUAL_DTYPES = {
    "bool": "boolean",
    "integer": "Int64",
    "text": "str",
    "dates": "datetime64[us]",
    "durations": "timedelta64[us]",
}
_JSON_TYPES = ("string", "integer", "floating", "boolean")
_CELL_BYTES = 8


def holds_categories(name: str, table: TableSummary) -> bool:
    """Whether a column is stored as categories by default; `ingest` states the rule."""
    column = table.columns[name]
    if column.type != "text" and not column.is_categorical:
        return False
    n_values = len(column.categories)
    if column.categories.n_uncounted or n_values > MAX_LABELS:
        return False
    if column.is_categorical or n_values <= _FEW_VALUES:
        return True
    choice = choose_encoder(name, table, _ONE_HOT_IF_POSSIBLE)
    return isinstance(choice.encoder, CategoryEncoder) and not choice.unread


def is_exact_in_features(name: str, column: ColumnSummary, dtype: Any, raw: RawColumns) -> bool:
    """Whether a column's values can be recovered from the features."""
    if name in raw.categorical:  # Text that consists of spaces shares the code of blanks.
        return all(value.strip() for value in column.categories.names.to_pylist())
    if name not in raw.names:
        return False
    largest = max(column.numbers.maximum, -column.numbers.minimum)
    may_be_ids = column.type == "integer" or dtype.kind == "O"
    return not (may_be_ids and largest >= 2 / np.finfo(raw.dtype).eps)


def describe_dtype(empty: pd.Series[Any], column: ColumnSummary, is_exact: bool) -> StoredDtype:
    """Return the dtype in which a column comes back, which is its own if that can be recorded."""
    dtype: Any = plain_column(empty).dtype if column.type in TEMPORAL else empty.dtype
    if isinstance(dtype, pd.CategoricalDtype):
        categories = dtype.categories
        is_listed = has_known_categories(dtype) and len(categories) <= MAX_LABELS
        if is_listed and categories.inferred_type in _JSON_TYPES:
            return {"categories": categories.tolist(), "ordered": bool(dtype.ordered)}
        return "category"
    # A Dask frame may declare integers, although blanks have made floats of some partitions.
    lacks_room = isinstance(dtype, np.dtype) and dtype.kind in "biu" and column.n_missing
    with suppress(TypeError, NotImplementedError):
        is_specific = dtype.name not in ("object", "null[pyarrow]")
        if is_specific and not lacks_room and pd.api.types.pandas_dtype(str(dtype)) == dtype:
            return str(dtype)
    if column.zone is not None:
        return "datetime64[us, UTC]"
    if not is_exact and column.type not in TEMPORAL:
        return "str"  # Decimals and Python's integers may exceed 64 bits.
    return _USUAL_DTYPES.get(column.type, "float64")


def open_column(series: Any, dtype: StoredDtype, lengths: tuple[int, ...]) -> FramePartitions:
    """Prepare a Dask Series to become one of `RawTable.arrays`."""
    kind = "O" if isinstance(dtype, dict) else pd.api.types.pandas_dtype(dtype).kind
    stored = {"i": np.int64, "m": np.int64, "M": np.int64, "u": np.uint64}.get(kind, object)
    convert = partial(_convert, dtype=None if stored is object else dtype)
    return FramePartitions(series, convert, np.empty(0, stored), lengths)


def _convert(part: pd.Series[Any], dtype: Any) -> Any:
    if dtype is None:
        return pd.array(as_text(part), "str")
    return plain_column(part).astype(dtype).array


def estimate_row_nbytes(columns: Mapping[str, ColumnSummary]) -> float:
    """Return the memory that one row of some columns takes, judging text by its counted values."""
    names = (column.name_counts.names for column in columns.values())
    return sum(max(_CELL_BYTES, text.nbytes / max(len(text), 1)) for text in names)
