"""Fits a table to the dataset that it is appended to, whose columns keep their roles and storage.

A column's dtype may widen, as it would in one table of all rows, but its kind stays: numbers,
booleans, text, dates or durations. The exceptions are what the first CSV files cannot tell: a
column that has been blank takes any kind, integer categories take text, and text such as
01/02/2026 becomes dates once a file shows which number is the day.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
import pandas as pd

from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.raw_columns import RawColumns, drop_blank
from dask_dml._data.collections.raw_table import (
    StoredDtype,
    as_pandas_dtype,
    choose_value_type,
)
from dask_dml._data.encoding.summaries import ColumnSummary
from dask_dml._data.readers.column_storage import (
    USUAL_DTYPES,
    cast_exactly,
    has_few_categories,
    is_beyond_floats,
    list_categories,
)
from dask_dml._data.readers.file_schema import CsvOptions
from dask_dml._data.values.category_names import category_name
from dask_dml._data.values.dtypes import TEMPORAL, type_of
from dask_dml._data.values.notation import Notation, get_notations
from dask_dml._data.values.parse_text import swap_day_and_month
from dask_dml._data.zarr.appending import check_same_names
from dask_dml._data.zarr.dataset import Dataset
from dask_dml._data.zarr.write_dataset import MAX_LABELS
from dask_dml._utils.objects import shorten_reprs, without_keys
from dask_dml.errors import DataError

_KINDS = {"bool": "booleans", "integer": "numbers", "single": "numbers", "float": "numbers"}


@dataclass(frozen=True)
class EarlierTable:
    """An ingested dataset, as far as it decides how further rows are stored.

    ``revised`` names the columns whose kind the new rows decide, since the earlier ones are blank
    or are ambiguous dates.
    """

    dataset: Dataset
    revised: Collection[str] = field(default=())

    @cached_property
    def dtypes(self) -> dict[str, Any]:
        """The dtypes of all columns, in their order."""
        return dict(self.dataset._table.dtypes)

    @property
    def dropped(self) -> list[str]:
        return list(self.dataset._rows.schema.manifest.get("dropped", []))

    @property
    def rounds(self) -> bool:
        """Whether dtype="float32" was asked for. Version 0.3 has not recorded that."""
        return bool(self.dataset._rows.schema.manifest.get("rounds"))

    @property
    def time_formats(self) -> dict[str, list[str]]:
        return self.dataset._rows.schema.time_formats

    @property
    def notations(self) -> dict[str, Notation]:
        frame = pd.DataFrame()
        frame.attrs.update(self.dataset._table.attrs.items())
        return get_notations(frame)

    def complete_arguments(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Add the store's columns to the arguments of `ingest`, which must not contradict them."""
        dataset = self.dataset
        roles = {"target": dataset.target, "ids": None, "sample_weight": None}
        roles |= dataset._table.roles
        for argument, stored in roles.items():
            if given[argument] not in (None, stored):
                raise DataError(
                    f"{argument}={given[argument]!r} was given, but {dataset.url} has "
                    f"{argument}={stored!r}, which an append keeps: leave it out"
                )
        named = given["categorical"]
        if others := [name for name in named if name not in dataset.categories]:
            raise DataError(
                f"categorical names {shorten_reprs(others)}, but {dataset.url} has no such "
                "categories, and an append keeps its encodings: leave it out"
            )
        categorical = dict.fromkeys(dataset.categories)
        if isinstance(named, Mapping):
            categorical |= named
            for name, values in named.items():
                known = drop_blank([*values, *dataset.categories[name]])
                if len({isinstance(value, str) for value in known}) > 1:
                    raise DataError(
                        f"categorical lists {shorten_reprs(list(values))} for {name!r}, which has "
                        f"{shorten_reprs(dataset.categories[name])} in {dataset.url}: do not mix "
                        "text and numbers"
                    )
        return {**given, **roles, "categorical": categorical}

    def adapt(self, options: CsvOptions) -> CsvOptions:
        """Let CSV files be read like the earlier ones, where their own values leave a choice."""
        columns = self.dataset._raw_columns
        undated = [name for name in self.dtypes if name not in self.time_formats]
        texts = [name for name in undated if self._get_kind(name) == "text"]
        return replace(
            options,
            na_values=[*options.na_values, *columns.na_values],
            as_text=[*options.as_text, *self.dropped, *texts],
            known_decimals=columns.decimals,
            known_times={name: notation.time for name, notation in self.notations.items()},
        )

    def add_notes(self, columns: RawColumns) -> RawColumns:
        """Add to the new rows' columns how the earlier CSV files were read."""
        stored = self.dataset._raw_columns
        return replace(
            columns,
            decimals={**columns.decimals, **stored.decimals},
            na_values=sorted({*columns.na_values, *stored.na_values}),
        )

    def add_notations(self, notations: Mapping[str, Notation]) -> dict[str, Notation]:
        """Return the notations of all rows. Raises DataError if days and months change places."""
        stored = self.notations
        for name in stored.keys() & notations.keys():
            form = stored[name].time
            swapped = swap_day_and_month(form)
            if notations[name].time == swapped != form:
                raise DataError(
                    f"column {name!r} has dates like {swapped}, but {form} in {self.dataset.url}, "
                    "so later files could be misread: write all dates in one order"
                )
        return {**notations, **stored}

    def check_names(self, columns: Sequence[str], index: Sequence[str]) -> None:
        """Raise DataError unless a table has the same columns, some perhaps in its index."""
        dataset = self.dataset
        named = {dataset.target, *dataset._table.roles.values(), *dataset.categories}
        in_index = [name for name in index if name in named]
        check_same_names(dataset, list(self.dtypes), [*columns, *in_index])

    def check_kinds(
        self, columns: Mapping[str, ColumnSummary], notations: Mapping[str, Notation]
    ) -> EarlierTable:
        """Raise DataError if a column has changed its kind, and note which are ``revised`` now."""
        revised = []
        for name, column in columns.items():
            kind = _KINDS.get(column.type, column.type)
            stored_kind = self._get_kind(name)
            is_long = column.type == "integer" and is_beyond_floats(column, "float64")
            fits_text = notations.get(name, Notation()).time in self.time_formats.get(name, [])
            if kind in ("", stored_kind):
                if is_long and self._is_blank_feature(name):
                    revised.append(name)
            elif fits_text or not stored_kind or self._is_blank_feature(name):
                revised.append(name)
            elif not (kind == "text" and self._has_integer_codes(name)):
                raise DataError(
                    f"column {name!r} holds {kind}, but {stored_kind} in {self.dataset.url}: "
                    "convert it, or tell how to read it with na_values, decimal or thousands. To "
                    "change the store instead, overwrite it with its converted read_frame(store)"
                )
        return replace(self, revised=revised)

    def narrow_time_formats(
        self, columns: Mapping[str, ColumnSummary], notations: Mapping[str, Notation]
    ) -> dict[str, list[str]]:
        """Return those of the ``time_formats`` that fit the new rows too."""
        narrowed = {}
        for name, forms in self.time_formats.items():
            column = columns[name]
            if name in self.revised:
                narrowed[name] = [notations[name].time]
            elif column.type != "text":
                narrowed[name] = forms
            elif fitting := [form for form in forms if column.text.is_all_in(form)]:
                narrowed[name] = fitting
        return narrowed

    def _get_kind(self, name: str) -> str:
        """Return the kind of a column's values, or "" if it has no categories but the blank."""
        dataset = self.dataset
        dtype = as_pandas_dtype(self.dtypes[name])
        vectors = dataset._name_vectors()
        if name in dataset.categories:
            value_type = type_of(pd.Series(drop_blank(dataset.categories[name]), dtype=object))
        elif name in (*dataset._raw_columns.names, dataset._table.roles.get("sample_weight")):
            value_type = "bool" if dtype.kind == "b" else "float"
        elif name in vectors:
            value_type = type_of(pd.Series([], dtype=vectors[name].dtype)) or "text"
        else:
            value_type = type_of(pd.Series([], dtype=dtype)) if dtype.kind in "mM" else "text"
        return _KINDS.get(value_type, value_type)

    def _has_integer_codes(self, name: str) -> bool:
        """Whether a column's categories, such as postal codes, lose nothing if they become text."""
        dtype = self.dtypes[name]
        is_plain = not isinstance(dtype, dict) and name not in self.dataset._table.arrays
        values = drop_blank(self.dataset.categories.get(name, []))
        are_whole = all(category_name(value).isdecimal() for value in values)
        return is_plain and bool(values) and are_whole

    def _is_blank_feature(self, name: str) -> bool:
        if name not in self.dataset._raw_columns.names or name in self.dataset.categories:
            return False
        column = self.dataset._read_column(name)
        (has_values,) = compute(column.map_blocks(_has_values, chunks=(1,), meta=np.empty(0, bool)))
        return not has_values.any()

    def keeps_categories(self, name: str, column: ColumnSummary) -> bool:
        """Whether one of the store's categorical columns has room for the new categories.

        If not, it is text from now on, as it would be in one table of all rows.
        """
        if self._have_room(self.dataset.categories[name], column):
            return True
        if column.type != "text":
            raise DataError(
                f"column {name!r} would have more than {MAX_LABELS:,} distinct values, too many "
                f"for categories: write {self.dataset.url} again with this column as numbers"
            )
        return False

    def _have_room(self, categories: Sequence[Any], column: ColumnSummary) -> bool:
        names = {*map(category_name, drop_blank(categories)), *column.categories.names.to_pylist()}
        return has_few_categories(column) and len(names) <= MAX_LABELS

    def choose_feature_dtype(self, given: str | None, are_single: bool) -> str:
        """Return the store's dtype, unless it would round numbers that nobody asked it to."""
        columns = self.dataset._raw_columns
        if given not in (None, columns.dtype):
            raise DataError(
                f"dtype={given!r} was given, but {self.dataset.url} has dtype={columns.dtype!r}, "
                "which an append keeps: leave it out"
            )
        return columns.dtype if are_single or given or self.rounds else "float64"

    def unite_dtype(self, name: str, own: StoredDtype, column: ColumnSummary) -> StoredDtype:
        """Return a column's dtype in all rows. It may list only the categories of the new ones."""
        stored: StoredDtype = self.dtypes[name]
        is_apart = name in self.dataset._table.arrays
        if name in self.revised:
            return _allow_blanks(own)
        if isinstance(stored, dict):
            return self._extend_categories(name, stored, own, column)
        becomes_text = column.type == "text" and self._get_kind(name) != "text"
        if becomes_text:
            return "str" if isinstance(own, dict) else own
        is_kept_as_text = is_apart and choose_value_type(stored).kind == "O"
        if stored in (own, "category") or column.type == "text" or is_kept_as_text:
            return stored
        if column.type == "" and (is_apart or self._get_kind(name) != "numbers"):
            return _allow_blanks(stored)

        united = _widen(stored, own, column)
        if column.type == "dates":
            united = self._keep_zone(name, as_pandas_dtype(stored), as_pandas_dtype(own))
        if is_apart and united != stored:
            check = partial(_check_cast, name=name, dtype=united)
            compute(self.dataset._read_column(name).map_blocks(check, chunks=(1,), dtype=bool))
        return united

    def _keep_zone(self, name: str, stored: Any, own: Any) -> str:
        """Return the dtype of times with the store's zone and the finer unit."""
        zone = getattr(stored, "tz", None)
        if (zone is None) != (getattr(own, "tz", None) is None):
            raise DataError(
                f"column {name!r} has dtype {own}, but {stored} in {self.dataset.url}, and times "
                "with and without a zone cannot be mixed: convert it with dt.tz_localize"
            )
        unit, _ = np.datetime_data(np.result_type(stored.base, own.base))
        return f"datetime64[{unit}]" if zone is None else f"datetime64[{unit}, {zone}]"

    def _extend_categories(
        self, name: str, stored: dict[str, Any], own: StoredDtype, column: ColumnSummary
    ) -> StoredDtype:
        """Return the dtype for a column whose categories the store lists."""
        if not self._have_room(stored["categories"], column):
            return "category"
        if not isinstance(own, dict) or column.type == "":
            fits = column.type == "" or own == stored.get("dtype")
            kept = stored if fits else without_keys(stored, ["dtype"])
            own = kept | {"categories": list_categories(column, name)}
        if not stored["ordered"]:
            return own | {"ordered": False}
        known = list(map(category_name, stored["categories"]))
        listed = list(map(category_name, own["categories"]))
        if set(listed) <= set(known):
            return stored
        if own["ordered"] and [each for each in listed if each in known] == known:
            return own
        raise DataError(
            f"column {name!r} has ordered categories in {self.dataset.url}, among which "
            f"{shorten_reprs(sorted(set(listed) - set(known)))} have no place: give it an ordered "
            "CategoricalDtype that lists both the earlier and the new ones"
        )


def _has_values(values: Any) -> np.ndarray[Any, Any]:
    return np.array([not pd.isna(values).all()])


def _check_cast(values: Any, name: str, dtype: str) -> np.ndarray[Any, Any]:
    cast_exactly(pd.Series(values, name=name), dtype)
    return np.ones(1, bool)


def _widen(stored: str, own: StoredDtype, column: ColumnSummary) -> str:
    """Return a dtype for the values of two, which have the same kind."""
    usual = USUAL_DTYPES.get(column.type, "float64")
    if own == "str" and column.type != "":  # These numbers are too long for any other.
        return "str"
    plain = usual if isinstance(own, dict) or own == "category" else own
    united = pd.concat([pd.Series([], dtype=dtype) for dtype in (stored, plain)]).dtype
    if united.kind != "O":
        return str(united)
    return str(_allow_blanks(stored)) if column.type in ("", *TEMPORAL) else usual


def _allow_blanks(dtype: StoredDtype) -> StoredDtype:
    """Return pandas' nullable dtype in place of NumPy's integers and booleans."""
    plain = as_pandas_dtype(dtype)
    lacks_room = isinstance(plain, np.dtype) and plain.kind in "biu"
    return str(pd.array(np.empty(0, plain)).dtype) if lacks_room else dtype
