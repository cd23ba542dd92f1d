"""Records how the values of a DataFrame were formatted in the CSV files it was read from.

Once parsed, a float no longer shows whether it was written with a decimal comma. The reader
therefore stores this in ``DataFrame.attrs``, which pandas and Dask preserve when rows or columns
are selected and when the DataFrame is computed or written to Parquet. A model fitted on the
DataFrame then parses new files in the same way.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

import pandas as pd

from dask_dml._data.values.parse_text import ISO

ATTRIBUTE = "dask_dml.notation"


@dataclass(frozen=True)
class Notation:
    """How a column was formatted in a CSV file: its decimal mark or its datetime format.

    - ``is_guess``: whether the decimal mark is ambiguous, because every point and comma is followed
      by three digits, as in "250.000".
    - ``factor``: the number (1000 or 0.001) by which the values must be multiplied if the guessed
      decimal mark is wrong. It is None if no single factor would correct all values.
    - ``has_offset``: whether the timestamps had a UTC offset and were converted to UTC.
    """

    decimal: str = ""
    is_guess: bool = False
    factor: float | None = None
    time: str = ISO
    has_offset: bool = False


def as_attrs(notations: Mapping[str, Notation]) -> dict[str, str]:
    """Return ``DataFrame.attrs`` that record each column's number or date format, if not default.

    All formats go into one JSON string, because pandas copies ``attrs`` in most operations.
    """
    unusual = {
        name: asdict(notation) for name, notation in notations.items() if notation != Notation()
    }
    return {ATTRIBUTE: json.dumps(unusual)} if unusual else {}


def get_notations(table: Any) -> dict[str, Notation]:
    """Return the number or date format of each column, as recorded when its CSV file was read.

    The result includes columns that have since been dropped. If the table was built from several
    DataFrames that disagree on a column's format, that column is left out.
    """
    frames = [table]
    is_dask_frame = hasattr(type(table), "map_partitions") and hasattr(table, "_meta")
    if is_dask_frame:  # a merge drops `attrs`, so also look at the graph's inputs
        from dask_dml._utils.compat.dask import source_metas

        frames = [table._meta, *source_metas(table)]
    recorded = [frame.attrs.get(ATTRIBUTE) for frame in frames if isinstance(frame, pd.DataFrame)]
    variants_by_column: dict[str, set[Notation]] = {}
    for text in filter(None, recorded):
        for name, fields in json.loads(text).items():
            # A Parquet file may have further fields, from the version that wrote it.
            known = {key: value for key, value in fields.items() if hasattr(Notation, key)}
            variants_by_column.setdefault(name, set()).add(Notation(**known))
    return {
        name: variants.pop() for name, variants in variants_by_column.items() if len(variants) == 1
    }


def get_decimals(table: object) -> dict[str, str]:
    """Return the recorded decimal mark of each column that has one."""
    return {
        name: notation.decimal
        for name, notation in get_notations(table).items()
        if notation.decimal
    }
