"""The parts of a dataset: the rows of its first write, and those of each append.

Each part is complete in itself, with its own categories, labels and dtypes, so an append changes
nothing that is stored. `unite_schemas` describes the dataset that one write of all rows would
have made, and a part converts its chunks to that form as they are read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.collections.chunking import BlockGrid, check_layout
from dask_dml._data.collections.raw_columns import (
    Category,
    RawColumns,
    drop_blank,
    plan_rearranging,
)
from dask_dml._data.collections.raw_table import StoredDtype, cast_column, extract_column
from dask_dml._data.values.category_names import category_name
from dask_dml._data.values.names import default_names
from dask_dml._data.zarr.chunks import ZarrArray, read_chunk
from dask_dml._data.zarr.column_arrays import ColumnArrays
from dask_dml._data.zarr.feature_formats import (
    BlockId,
    FeatureFormat,
    features_of,
    working_type,
)
from dask_dml._data.zarr.store import COLUMNS_GROUP
from dask_dml._math.matrix.categorical import CategoricalBlock
from dask_dml.errors import StoreFormatError

# The distinct values of an integer y are recorded as classes only if there are at most this many.
MAX_STORED_CLASSES = 1_000
VECTORS = ("y", "sample_weight", "ids")

Convert = Callable[[Any], Any]


@dataclass(frozen=True, eq=False)
class Schema:
    """What a manifest says of the rows of a part, or of all parts."""

    manifest: dict[str, Any]

    @cached_property
    def features(self) -> FeatureFormat:
        return features_of(self.manifest)

    @cached_property
    def feature_names(self) -> Sequence[str]:
        names = self.manifest["feature_names"]
        return default_names(self.manifest["n_columns"]) if names is None else list(names)

    @cached_property
    def columns(self) -> RawColumns:
        manifest = self.manifest
        columns = RawColumns.of_features(
            self.feature_names,
            one_hot=manifest.get("one_hot", {}),
            categorical=manifest["features"].get("categories", {}),
        )
        return replace(
            columns,
            has_nan_blanks=manifest.get("has_nan_blanks", "one_hot" in manifest),
            dtype=working_type(self.features.dtype).name,
            decimals=manifest.get("decimals", {}),
            na_values=manifest.get("na_values", []),
        )

    @cached_property
    def classes(self) -> NDArray[Any] | None:
        """The classes of the target in the kind of dtype that it had, or None without any."""
        if self.manifest["classes"] is None:
            return None
        label_kind = self.manifest["labels"]  # None for integers, whose dtype NumPy infers
        dtype_of_kind = {"O": object, "U": str, "b": bool}
        return np.array(self.manifest["classes"], dtype=dtype_of_kind.get(label_kind))

    @property
    def labels(self) -> NDArray[Any] | None:
        """The classes, if y holds indices into them. Integers are stored as they are."""
        return None if self.manifest["labels"] is None else self.classes

    @property
    def table(self) -> dict[str, Any]:
        """The entries of a `RawTable`, with ``paths`` for its arrays. Only `ingest` has some."""
        return dict(self.manifest.get("table", {}))

    @property
    def time_formats(self) -> dict[str, list[str]]:
        """The formats that fit each column that some parts hold as text such as 01/02/2026."""
        return dict(self.manifest.get("time_formats", {}))

    def plan_column(self, name: str) -> Convert:
        """Return a function that gives a chunk of `Part.open_column` the dtype of all parts."""
        dtype = self.table["dtypes"][name]
        return partial(cast_column, dtype=dtype, time_formats=self.time_formats.get(name, []))


@dataclass(frozen=True, eq=False)
class Part:
    """The arrays of one write."""

    schema: Schema
    arrays: dict[str, ZarrArray]
    grid: BlockGrid

    @classmethod
    def open(cls, arrays: dict[str, ZarrArray], manifest: dict[str, Any], url: str) -> Part:
        """Raise StoreFormatError unless the arrays match their manifest."""
        schema = Schema(manifest)
        n_rows = manifest["n_rows"]
        n_columns = manifest["n_columns"]
        grid = schema.features.grid(arrays, n_rows, n_columns)
        check_layout(manifest["layout"])
        vector_names = arrays.keys() & VECTORS
        vector_names |= {name for name in arrays if name.startswith(f"{COLUMNS_GROUP}/")}
        expected_shapes: dict[str, tuple[int, ...]] = dict.fromkeys(vector_names, (n_rows,))
        expected_shapes["sample/index"] = (manifest["sample"]["rows"],)
        specs = schema.features.array_specs(grid)
        for name, spec in zip(schema.features.names, specs, strict=True):
            expected_shapes[name] = spec.shape

        mismatches = [
            f"{name} is {arrays[name].shape}, not {shape}"
            for name, shape in expected_shapes.items()
            if arrays[name].shape != shape
        ]
        if len(schema.feature_names) != n_columns:
            mismatches.append(f"{len(schema.feature_names)} names for {n_columns} columns")
        if any(arrays[name].chunks[0] != grid.row_chunks[0] for name in vector_names):
            mismatches.append("row chunks are unequal")
        if mismatches:
            raise StoreFormatError(
                f"manifest and arrays of {url} disagree: {'; '.join(mismatches)}"
            )
        return cls(schema, arrays, grid)

    def open_features(self) -> Callable[[BlockId], Any]:
        """Return a function that reads a block as it is stored."""
        features = self.schema.features
        if not features.names:
            return partial(_make_empty_block, self.grid.row_chunks, features.dtype)
        arrays = {name: self.arrays[name] for name in features.names}
        return partial(features.read, arrays, (self.grid.n_rows, self.grid.n_columns))

    def open_column(self, name: str) -> Callable[[tuple[int]], Any]:
        """Return a function that reads a chunk of a raw column, from the features if need be."""
        table = self.schema.table
        if name in table["paths"]:
            arrays = ColumnArrays.open(self.arrays, table["paths"][name])
            return partial(arrays.read, table["dtypes"][name])
        return partial(_read_from_features, self.open_features(), self.schema.columns, name)

    def open_vector(self, name: str) -> Callable[[tuple[int]], NDArray[Any]]:
        """Return a function that reads a chunk of one of the `VECTORS` as it is stored."""
        return partial(read_chunk, self.arrays[name])

    def plan_features(self, whole: Schema) -> Convert:
        """Return a function that gives a block the columns, categories and dtype of all parts."""
        own = self.schema.columns
        # Numbers give way to categories only if they are all blank.
        blanks = [name for name in whole.columns.categorical if name not in own.categorical]
        source = replace(own, one_hot={name: [None] for name in blanks})
        is_same = source == whole.columns
        rearrange = None if is_same else plan_rearranging(source, whole.columns)
        return partial(_convert_block, rearrange, whole.features.dtype)

    def plan_vector(self, name: str, whole: Schema, dtype: np.dtype[Any]) -> Convert:
        """Return a function that gives a chunk of `open_vector` this dtype, and all labels."""
        if name == "y" and whole.labels is not None:
            positions = np.searchsorted(whole.labels, np.asarray(self.schema.labels))
            return partial(np.take, positions.astype(dtype))
        return partial(np.asarray, dtype=dtype)


def _make_empty_block(
    row_chunks: tuple[int, ...], dtype: np.dtype[Any], block_id: BlockId
) -> NDArray[Any]:
    return np.empty((row_chunks[block_id[0]], 0), dtype)


def _read_from_features(
    read: Callable[[BlockId], Any], columns: RawColumns, name: str, block_id: tuple[int]
) -> Any:
    return extract_column(name, columns, [read((*block_id, 0))])


def _convert_block(rearrange: Convert | None, dtype: np.dtype[Any], block: Any) -> Any:
    if rearrange is not None:
        block = rearrange(block)
    if isinstance(block, CategoricalBlock):
        return replace(block, numbers=block.numbers.astype(dtype, copy=False))
    return block.astype(dtype, copy=False)


def unite_schemas(parts: Sequence[Schema]) -> Schema:
    """Return the schema of all parts together.

    An append has checked its rows against the earlier ones, so the last part already tells how each
    column is stored, and its dtype. What remains is to unite the lists of values.
    """
    first = parts[0]
    last = parts[-1]
    if len(parts) == 1:
        return first
    manifest = last.manifest | {
        "n_rows": sum(part.manifest["n_rows"] for part in parts),
        "dtype": np.result_type(*(part.features.dtype for part in parts)).name,
        "labels": first.manifest["labels"],
        "classes": _unite_classes(parts),
    }
    if "values" in last.manifest["features"]:
        counts = chain.from_iterable(part.manifest["features"]["values"] for part in parts)
        manifest["features"] = {"values": list(counts)}
    if last.columns.categorical:
        categories = {
            name: unite_categories([part.columns.categorical.get(name, [None]) for part in parts])
            for name in last.columns.categorical
        }
        names = list(last.columns.with_categories(categories).feature_names)
        manifest["features"] = last.manifest["features"] | {"categories": categories}
        manifest["feature_names"] = names
        manifest["n_columns"] = len(names)
    if last.table:
        dtypes = {name: _unite_dtypes(name, parts) for name in last.table["dtypes"]}
        row_nbytes = max(part.table["row_nbytes"] for part in parts)
        manifest["table"] = last.table | {"dtypes": dtypes, "row_nbytes": row_nbytes}
    return Schema(manifest)


def unite_categories(lists: Sequence[Sequence[Category]]) -> list[Any]:
    """Return the categories of all lists. They are sorted, unless the first has its own order."""
    blank = [None] if any(None in categories for categories in lists) else []
    by_name: dict[str, Any] = {}
    listed = drop_blank(list(chain.from_iterable(lists)))
    for value in listed:
        by_name.setdefault(category_name(value), value)
    if len({isinstance(value, str) for value in listed}) > 1:  # Codes have turned out to be text.
        return [*blank, *sorted(by_name)]
    values = list(by_name.values())
    first = drop_blank(lists[0])
    return [*blank, *(sorted(values) if first == sorted(first) else values)]


def _unite_dtypes(name: str, parts: Sequence[Schema]) -> StoredDtype:
    dtypes: list[StoredDtype] = [part.table["dtypes"][name] for part in parts]
    last = dtypes[-1]
    if not isinstance(last, dict) or last["ordered"]:  # An order lists all categories.
        return last
    listed = [dtype for dtype in dtypes if isinstance(dtype, dict) and dtype["categories"]]
    if not listed:
        return last
    # A column that was blank at first may have listed categories of another kind.
    is_text = isinstance(listed[-1]["categories"][0], str)
    alike = [each for each in listed if isinstance(each["categories"][0], str) == is_text]
    united = {"categories": unite_categories([each["categories"] for each in alike])}
    has_one_dtype = len({each.get("dtype") for each in alike}) == 1
    return (alike[-1] if has_one_dtype else {}) | united | {"ordered": False}


def _unite_classes(parts: Sequence[Schema]) -> list[Any] | None:
    lists = [part.manifest["classes"] for part in parts]
    if None in lists:
        return None
    classes = sorted(set(chain.from_iterable(lists)))
    limit = MAX_STORED_CLASSES if parts[0].labels is None else math.inf
    return classes if len(classes) <= limit else None
