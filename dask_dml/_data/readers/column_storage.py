"""Decides how `ingest` stores each column, so that the dataset can give the table back."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from pandas.errors import OutOfBoundsDatetime, OutOfBoundsTimedelta

from dask_dml._data.collections.dask_frames import FramePartitions
from dask_dml._data.collections.raw_columns import RawColumns
from dask_dml._data.collections.raw_table import StoredDtype, choose_value_type
from dask_dml._data.encoding.category_counts import CategoryCounts
from dask_dml._data.encoding.encoders import CategoryEncoder
from dask_dml._data.encoding.select_encoder import EncoderOptions, choose_encoder
from dask_dml._data.encoding.summaries import ColumnSummary, TableSummary
from dask_dml._data.values.category_names import as_text, cast_categories
from dask_dml._data.values.dates import name_zone
from dask_dml._data.values.dtypes import TEMPORAL, has_known_categories, type_of
from dask_dml._data.values.parse_text import infer_time_format
from dask_dml._data.values.plain_values import plain_column
from dask_dml._data.zarr.write_dataset import MAX_LABELS
from dask_dml.errors import DataError, IngestError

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
USUAL_DTYPES = {
    "bool": "boolean",
    "integer": "Int64",
    "text": "str",
    "dates": "datetime64[us]",
    "durations": "timedelta64[us]",
}
_CATEGORY_DTYPES = {"bool": np.dtype(bool), "integer": np.dtype(np.int64), "text": np.dtype(object)}
_JSON_TYPES = ("string", "integer", "floating", "boolean")
_CELL_BYTES = 8


def holds_categories(name: str, table: TableSummary) -> bool:
    """Whether a column is stored as categories by default; `ingest` states the rule."""
    column = table.columns[name]
    if column.type != "text" and not column.is_categorical:
        return False
    if not has_few_categories(column):
        return False
    if column.is_categorical or len(column.categories) <= _FEW_VALUES:
        return True
    choice = choose_encoder(name, table, _ONE_HOT_IF_POSSIBLE)
    return isinstance(choice.encoder, CategoryEncoder) and not choice.unread


def has_few_categories(column: ColumnSummary) -> bool:
    """Whether a store has room for a column's distinct values as categories or labels."""
    return not column.categories.n_uncounted and len(column.categories) <= MAX_LABELS


def list_categories(column: ColumnSummary, name: str) -> list[Any]:
    """Return a column's distinct values, sorted. Raises `IngestError` if there are too many."""
    if not has_few_categories(column):
        raise IngestError(
            f"column {name!r} has more than {MAX_LABELS:,} distinct values, too many for categories"
        )
    dtype = _CATEGORY_DTYPES.get(column.type, np.dtype(np.float64))
    try:
        categories: list[Any] = np.sort(cast_categories(column.categories.names, dtype)).tolist()
    except OverflowError:
        raise IngestError(
            f"column {name!r} has categories beyond the range of int64: convert it with astype(str)"
        ) from None
    return categories


def list_ambiguous_formats(columns: Mapping[str, ColumnSummary]) -> dict[str, list[str]]:
    """Return the formats that fit each column of text whose days could also be its months."""
    return {
        name: sorted(filter(column.text.is_all_in, column.text.times))
        for name, column in columns.items()
        if column.type == "text" and infer_time_format(column.text) == ""
    }


def is_exact_in_features(name: str, column: ColumnSummary, dtype: Any, raw: RawColumns) -> bool:
    """Whether a column's values can be recovered from the features."""
    if name in raw.categorical:
        # Text that consists of spaces shares the code of blanks, and a float64 that happens to be
        # a float32 too gets the shorter name of that.
        names = column.categories.names.to_pylist()
        is_double = column.type == "float" and dtype.kind == "f"
        if is_double:
            return all(value.lstrip("-").isdecimal() for value in names)
        return all(value.strip() for value in names)
    if name not in raw.names:
        return False
    may_be_ids = column.type == "integer" or dtype.kind == "O"
    return not (may_be_ids and is_beyond_floats(column, raw.dtype))


def is_beyond_floats(column: ColumnSummary, dtype: str) -> bool:
    """Whether a column has numbers so large that this dtype skips integers among them."""
    largest = max(column.numbers.maximum, -column.numbers.minimum)
    return bool(largest >= 2 / np.finfo(dtype).eps)


def describe_dtype(empty: pd.Series[Any], column: ColumnSummary, is_exact: bool) -> StoredDtype:
    """Return the dtype in which a column comes back, which is its own if that can be recorded."""
    is_blank_time = column.type == "" and type_of(empty) in TEMPORAL
    dtype: Any = (
        plain_column(empty).dtype if column.type in TEMPORAL or is_blank_time else empty.dtype
    )
    if isinstance(dtype, pd.CategoricalDtype):
        return _describe_categories(dtype, column, str(empty.name))
    if isinstance(dtype, pd.DatetimeTZDtype):
        return str(pd.DatetimeTZDtype(dtype.unit, name_zone(dtype.tz)))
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
    return USUAL_DTYPES.get(column.type, "float64")


def _describe_categories(dtype: Any, column: ColumnSummary, name: str) -> StoredDtype:
    categories = dtype.categories
    if not has_known_categories(dtype):
        if column.type != "single" or not has_few_categories(column):
            return "category"
        categories = pd.Index(list_categories(column, name), np.float32)  # Features have float64.
    if len(categories) > MAX_LABELS or categories.inferred_type not in _JSON_TYPES:
        return "category"
    described = {"categories": categories.tolist(), "ordered": bool(dtype.ordered)}
    is_inferred = pd.Index(described["categories"]).dtype == categories.dtype
    needs_dtype = not is_inferred and (categories.dtype.kind in "iuf" or categories.empty)
    return described | {"dtype": str(categories.dtype)} if needs_dtype else described


def open_column(series: Any, dtype: StoredDtype, lengths: tuple[int, ...]) -> FramePartitions:
    """Prepare a Dask Series to become one of `RawTable.arrays`."""
    stored = choose_value_type(dtype)
    convert = _as_strings if stored.kind == "O" else partial(cast_exactly, dtype=dtype)
    return FramePartitions(series, convert, np.empty(0, stored), lengths)


def _as_strings(part: pd.Series[Any]) -> Any:
    return pd.array(as_text(part), "str")


def cast_exactly(part: pd.Series[Any], dtype: Any) -> Any:
    """Return a column as a pandas array of this dtype. Raises DataError if values would change."""
    plain = plain_column(part)
    if plain.isna().all():
        return pd.array([None] * len(plain), dtype)
    with suppress(OutOfBoundsDatetime, OutOfBoundsTimedelta, pa.ArrowInvalid):
        cast = plain.astype(dtype)
        may_round = plain.dtype.kind in "iu" and cast.dtype.kind == "f"
        if not may_round or cast.dropna().tolist() == plain.dropna().tolist():
            return cast.array
    raise DataError(
        f"column {part.name!r} has values of dtype {plain.dtype} that {dtype} cannot hold: give it "
        "the same dtype in all rows"
    )


def estimate_row_nbytes(columns: Mapping[str, ColumnSummary]) -> float:
    """Return the memory that one row of some columns takes, judging text by its counted values."""
    return sum(_estimate_cell_nbytes(column.name_counts) for column in columns.values())


def _estimate_cell_nbytes(counted: CategoryCounts) -> float:
    """The rows that are not counted have rare values, for which the distinct ones stand."""
    if not len(counted):
        return _CELL_BYTES
    sizes_bytes = pc.binary_length(counted.names).to_numpy() + _CELL_BYTES
    total_bytes = sizes_bytes @ counted.counts + sizes_bytes.mean() * counted.n_uncounted
    return float(total_bytes / max(counted.counts.sum() + counted.n_uncounted, 1))
