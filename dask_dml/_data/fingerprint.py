"""A hash of the contents of data, which tells whether interrupted work may be continued on it.

Dask's `tokenize` would not do: it depends on the layout in memory and on the installed libraries.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import pandas as pd
from dask.base import is_dask_collection, tokenize
from dask.delayed import Delayed, delayed
from numpy.typing import NDArray

from dask_dml._data.compute import compute_tasks
from dask_dml._data.conversion import unwrap_array
from dask_dml._data.dask_frames import check_partition_sizes, is_dask_frame
from dask_dml._data.inputs import open_rows


def hash_data(X: object, *others: object) -> str:
    """Read X and other arguments of a fit once, and return a hash that any process would get."""
    data: list[Any] = [*_open_features(X), *_flatten(others)]
    check_partition_sizes(*filter(is_dask_frame, data))
    parts = [part for values in filter(is_dask_collection, data) for part in _list_parts(values)]
    tasks = [delayed(_hash_values, pure=False)(part) for part in parts]
    lazy_hashes = compute_tasks(tasks, is_local=False) if tasks else ()
    # None keeps the place of each lazy argument.
    in_memory = [None if is_dask_collection(values) else values for values in data]
    return _hash_values([*lazy_hashes, *in_memory])


def _open_features(X: object) -> list[object]:
    """Return what to hash for X: its values, and a dataset's target, weights and names too."""
    if is_dask_collection(X) and hasattr(X, "to_delayed"):  # This includes a Bag of documents.
        return [X]
    rows = open_rows(X, reads_files=True)
    dataset = rows.dataset
    if dataset is None:
        return [rows.X]
    return [dataset.X, dataset.y, dataset.sample_weight, list(dataset.feature_names)]


def _flatten(value: object) -> Iterator[object]:
    """Yield the data in an argument such as ``[(X_val, y_val)]``.

    Nested lists and dicts are taken apart, but a list of scalars stays whole.
    """
    if isinstance(value, Mapping):
        yield from _flatten(list(value.items()))
    elif isinstance(value, list | tuple) and not all(map(np.isscalar, value)):
        for item in value:
            yield from _flatten(item)
    else:
        yield unwrap_array(value, "y") if hasattr(value, "shape") else value


def _list_parts(values: Any) -> list[Delayed]:
    """Return the chunks or partitions of a Dask collection as a flat list."""
    if isinstance(values, Delayed):
        return [values]
    # The graphs are left unoptimized, so that a task shared by X and y runs only once.
    return list(np.array(values.to_delayed(optimize_graph=False)).ravel())


def _hash_values(values: object) -> str:
    digest = hashlib.sha256()
    for piece in _iter_bytes(values):
        digest.update(piece)
    return digest.hexdigest()[:32]


def _iter_bytes(values: Any) -> Iterator[bytes | memoryview]:
    """Yield bytes that identify the values, whatever their layout in memory."""
    if values is None or np.isscalar(values):
        yield f"{values!r},".encode()
    elif isinstance(values, list | tuple):
        yield f"[{len(values)}:".encode()
        for item in values:
            yield from _iter_bytes(item)
    elif isinstance(values, pd.DataFrame):
        yield from _iter_bytes([(str(name), column) for name, column in values.items()])
    elif isinstance(values, pd.Series):
        yield from _iter_bytes([str(values.dtype), _hash_rows(values)])
    elif hasattr(values, "tocsr"):
        rows = values.tocsr().sorted_indices()
        yield from _iter_bytes([rows.shape, rows.indptr, rows.indices, rows.data])
    elif isinstance(values, np.ma.MaskedArray):
        yield from _iter_bytes([np.ma.getmaskarray(values), values.filled(0)])
    elif isinstance(values, np.ndarray):
        yield f"{values.dtype}{values.shape}".encode()
        flat = np.ascontiguousarray(values).ravel()
        plain = _hash_rows(pd.Series(flat, dtype=object)) if flat.dtype.kind in "OT" else flat
        yield plain.view(np.uint8).data
    elif hasattr(values, "to_pandas"):  # Polars and Arrow
        yield from _iter_bytes(values.to_pandas())
    else:
        yield tokenize(values).encode()


def _hash_rows(column: pd.Series[Any]) -> NDArray[np.uint64]:
    try:
        hashes = pd.util.hash_pandas_object(column, index=False)
    except (TypeError, ValueError, NotImplementedError):  # Its values are lists, for example.
        hashes = pd.util.hash_pandas_object(column.map(_hash_values), index=False)
    return np.asarray(hashes, np.uint64)
