"""What the sites tell each other about their stores, and the datasets that stand for these."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import dask.array as da
import numpy as np
from dask.delayed import delayed
from numpy.typing import NDArray

from dask_dml._data.collections.chunking import BlockGrid
from dask_dml._data.collections.compute import compute
from dask_dml._data.collections.indexing import DatasetView
from dask_dml._data.collections.integer_features import widen_integers
from dask_dml._data.collections.raw_columns import (
    Category,
    RawColumns,
    name_categories,
    rearrange,
)
from dask_dml._data.collections.raw_table import RawTable
from dask_dml._data.zarr.dataset import Dataset, list_classes
from dask_dml._math.matrix.categorical import CategoricalBlock, expand_codes
from dask_dml._math.matrix.operations import BlockMatrix
from dask_dml._tools.study.disclosure import StoreSecrets, count_values, is_rare
from dask_dml._tools.study.exit import Exit, expect
from dask_dml._utils.call_site import warn_at_call_site
from dask_dml._utils.context import set_within
from dask_dml._utils.objects import list_few, shorten_list
from dask_dml.errors import DataWarning, IncompatibleError

_TARGET_DTYPES = {"b": "bool", "i": "int64", "u": "int64", "f": "float64"}  # All else is text.
_MAX_CHUNKS = 100_000
_MAX_CHUNK_ROWS = 2**31
_is_pretending = ContextVar("is_pretending", default=False)


def pretending() -> AbstractContextManager[None]:
    """Let the stores of other sites give made-up rows, from which an answer gets its shape."""
    return set_within(_is_pretending, True)


@dataclass(frozen=True, eq=False, repr=False)
class SiteStore(DatasetView):
    """A party's store, as far as all sites know it. Only at that party do its arrays have rows."""

    _first_uid: str
    _has_amounts: bool
    hides_classes: bool  # whether some are too rare to be named

    storage = "dense"  # or codes, but never sparse


def exchange_stores(exit: Exit, store: Dataset) -> tuple[dict[str, SiteStore], StoreSecrets]:
    """Return the stores of all parties, and what this one has not told the others."""
    is_table = store.storage != "sparse" and len(store.sample_shape) == 1
    if not is_table or store.y is None or store.y.ndim > 1:
        raise IncompatibleError(
            f"a study needs a table that is not sparse and has one target, but found {store!r}: "
            "write it with ingest(table, store, target)"
        )
    exit.require_rows(exit.party, store.n_rows)
    stored_columns = store._raw_columns
    if unencoded := store.unencoded_columns:
        warn_at_call_site(
            f"a study leaves out the dates and text in {list_few(unencoded)}: to use them, "
            "ingest them as numbers, or with categorical=[...]",
            DataWarning,
        )
    # A store may also list values of rows that were dropped. Those are never named.
    category_counts = _count_categories(store, stored_columns)
    min_rows = exit.policy.min_rows
    may_name_rare = "rare-categories" in exit.policy.allows
    named = {}
    rare_categories = {}
    for column, counts in category_counts.items():
        rare = [value for value, n_rows in counts.items() if n_rows < min_rows]
        if rare:
            rare_categories[column] = [f"{column}={name}" for name in name_categories(rare)]
        # No total of a column with hidden categories is allowed, so their rows need no codes.
        named[column] = [value for value in counts if may_name_rare or value not in rare] or [None]
    columns = stored_columns.with_codes().with_categories(named)

    class_counts = Counter() if list_classes(store) is None else _count_classes(store.y)
    rare_classes = [f"the class {label}" for label, n in class_counts.items() if n < min_rows]
    target_dtype = _TARGET_DTYPES.get(store.y.dtype.kind, "object")
    has_rare_target = False
    # Numbers may be a regression target, so they are refused only once they are used as classes.
    if target_dtype != "object":
        (y,) = compute(store.y.astype(np.float64))
        has_rare_target = is_rare(count_values(y, len(y), min_rows), min_rows)
    elif rare_classes:
        require_rare(exit, rare_classes)
    hides_classes = bool(rare_classes) and not may_name_rare

    description = {
        "columns": list(columns.names),
        "categorical": columns.categorical,
        "dtype": columns.dtype,
        "row_chunks": store.grid.row_chunks,
        "target": store.target or "y",
        "target_dtype": target_dtype,
        "classes": sorted(class_counts) if class_counts and not hides_classes else None,
        "hides_classes": hides_classes,
        "is_weighted": store.sample_weight is not None,
    }
    topic = exit.make_topic("the join")
    descriptions = exit.publish(topic, "description of the store", description, _check_description)
    stores = {party: _make_stand_in(party, each, columns) for party, each in descriptions.items()}
    weight = store.sample_weight
    stores[exit.party] = replace(
        stores[exit.party],
        _matrix=widen_integers(rearrange(store._matrix, stored_columns, columns)),
        y=store.y.astype(target_dtype),
        sample_weight=None if weight is None else weight.astype(np.float64),
    )
    return stores, StoreSecrets(rare_categories, rare_classes, has_rare_target)


def require_rare(exit: Exit, rare: Sequence[str]) -> None:
    """Raise IncompatibleError unless this site lets these names leave. Only it sees the error."""
    exit.require_own(
        "rare-categories",
        f"fewer than {exit.policy.min_rows} rows of this site have {shorten_list(rare, 50)}: "
        "merge or drop these values and ingest again",
    )


def _count_categories(store: Dataset, columns: RawColumns) -> dict[str, dict[Category, int]]:
    """For each of a store's ``columns`` with categories, count the rows of those that have any."""
    names = list(columns.encoded)
    if not names:
        return {}
    blocks = store.select(names).X.to_delayed().ravel()
    rows_by_feature = np.sum(compute(*map(delayed(_count_ones), blocks)), axis=0)
    counts = {}
    for name, features in columns.select(names).locate_features().items():
        pairs = zip(columns.encoded[name], rows_by_feature[features], strict=True)
        counts[name] = {category: n_rows for category, n_rows in pairs if n_rows}
    return counts


def _count_ones(block: BlockMatrix) -> NDArray[np.int64]:
    return np.ravel((expand_codes(block) == 1).sum(axis=0))


def _count_classes(y: da.Array) -> Counter[Any]:
    return sum(compute(*map(delayed(_count_values), y.to_delayed())), Counter())


def _count_values(values: NDArray[Any]) -> Counter[Any]:
    return Counter(values.tolist())


def _check_description(description: Any) -> dict[str, Any]:
    def expect_list(values: Any, *types: type) -> None:
        expect(type(values) is list and all(type(value) in types for value in values))

    def expect_distinct(values: Any, *types: type) -> None:
        expect_list(values, *types)
        expect(values and len(set(values)) == len(values))

    columns = description["columns"]
    expect_distinct(columns, str)
    categorical = description["categorical"]
    expect(type(categorical) is dict)
    expect(columns[len(columns) - len(categorical) :] == list(categorical))
    for categories in categorical.values():
        expect_distinct(categories, str, int, float, bool, type(None))

    row_chunks = description["row_chunks"]
    expect_list(row_chunks, int)
    expect(
        len(row_chunks) <= _MAX_CHUNKS and 0 < min(row_chunks) <= max(row_chunks) < _MAX_CHUNK_ROWS
    )
    expect(description["dtype"] in ("float32", "float64") and type(description["target"]) is str)
    expect_list([description["hides_classes"], description["is_weighted"]], bool)
    class_type = {"bool": bool, "int64": int, "float64": float, "object": str}[
        description["target_dtype"]
    ]
    if description["classes"] is not None:
        expect_distinct(description["classes"], class_type)
        description["classes"] = np.array(description["classes"], description["target_dtype"])
    return dict(description)


def _make_stand_in(party: str, description: dict[str, Any], own: RawColumns) -> SiteStore:
    columns = replace(
        own,  # Models read new CSV files as this site has read its own.
        names=description["columns"],
        categorical=description["categorical"],
        dtype=description["dtype"],
    )
    row_chunks = tuple(description["row_chunks"])
    sizes = tuple(map(len, columns.categorical.values()))
    n_features = len(columns.feature_names)
    features: Any = np.zeros((1, n_features - sum(sizes)), columns.dtype)
    if sizes:
        features = CategoricalBlock(features, np.zeros((1, len(sizes)), np.int32), sizes)
    classes = description["classes"]
    label = np.ones(1, description["target_dtype"]) if classes is None else classes[-1:]

    def repeat(row: Any) -> da.Array:
        repeated: da.Array = da.map_blocks(
            partial(_make_up_chunk, party, row, row_chunks),
            chunks=(row_chunks, *((width,) for width in row.shape[1:])),
            meta=np.empty((0,) * row.ndim, row.dtype),
        )
        return repeated

    return SiteStore(
        _matrix=repeat(features),
        _table=RawTable(),
        y=repeat(label),
        sample_weight=repeat(np.ones(1)) if description["is_weighted"] else None,
        ids=None,
        grid=BlockGrid(row_chunks, (n_features,)),
        block_nbytes=tuple(n_rows * features.nbytes for n_rows in row_chunks),
        feature_names=columns.feature_names,
        sample_shape=(n_features,),
        target=description["target"],
        classes=classes,
        url=party,
        _raw_columns=columns,
        _first_uid=party,
        _has_amounts=classes is None and not description["hides_classes"],
        hides_classes=description["hides_classes"],
    )


def _make_up_chunk(
    party: str, row: Any, row_chunks: tuple[int, ...], block_id: tuple[int, ...]
) -> Any:
    if not _is_pretending.get():
        raise IncompatibleError(
            f"this call needs single rows of party {party!r}, which never leave it in a study: "
            "pass the dataset itself to fit, score or evaluate, and predict from the saved model"
        )
    return row[np.zeros(row_chunks[block_id[0]], np.intp)]
