"""Encodes raw rows as a store holds them: for `ingest`, and for the models fitted on the store."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from dask_dml._data.collections.raw_columns import (
    BOOLEAN_ALIASES,
    RawColumns,
    name_categories,
)
from dask_dml._data.encoding.batch_check import BatchCheck
from dask_dml._data.encoding.encoders import CategoryEncoder, Encoder, NumberEncoder, TableEncoder
from dask_dml._data.encoding.schema import ColumnSchema
from dask_dml._data.values.parse_text import NumberFormat
from dask_dml._math.matrix.categorical import NO_CATEGORY


@dataclass(frozen=True)
class StoredCategoryEncoder(CategoryEncoder):
    """Has no code for unseen values, even if one of the categories is named "other"."""

    blank_code: int = NO_CATEGORY

    @property
    def _other_code(self) -> int:
        return NO_CATEGORY

    @property
    def _missing_code(self) -> int:
        return self.blank_code

    @cached_property
    def _codes_by_spelling(self) -> dict[str, int]:
        codes = super()._codes_by_spelling
        aliases = {alias: codes[name] for name, alias in BOOLEAN_ALIASES.items() if name in codes}
        return aliases | codes


def make_encoder(columns: RawColumns, kind: type[TableEncoder] = TableEncoder) -> TableEncoder:
    """Return the encoder that makes the features of these columns."""
    encoded = columns.encoded

    def choose(name: str) -> Encoder:
        if name not in encoded:
            form = NumberFormat(columns.decimals.get(name, ""))
            return NumberEncoder(name, center=0.0, scale=1.0, form=form, is_plain=True)
        return StoredCategoryEncoder(
            name,
            name_categories(encoded[name]),
            is_dense=name in columns.one_hot,
            blank_code=columns.get_code(name, None),
        )

    return kind(list(map(choose, columns.names)), np.dtype(columns.dtype))


def make_check(columns: RawColumns, is_partial: bool) -> BatchCheck:
    """Return a check that refuses columns of unreadable numbers or without a known category."""
    # A store records neither how often its numbers are missing, nor which categories are rare. The
    # more categories a column has, the more likely are new ones.
    schema = dict.fromkeys(columns.names, ColumnSchema(missing=1.0, rare=0.0))
    for name, categories in columns.encoded.items():
        schema[name] = ColumnSchema(missing=0.0, rare=1.0 - 1.0 / max(len(categories), 1))
    remedy = "Correct it, or fit again. A pipeline with a TableVectorizer can be told to accept it"
    return BatchCheck(schema, "auto", is_partial, remedy)
