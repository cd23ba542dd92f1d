"""Hashes the inputs of a job or search, which may be files, raw tables or lazy collections."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import dask.array as da
import numpy as np
from dask.base import is_dask_collection
from dask.delayed import Delayed, delayed

from dask_dml._data.collections.compute import compute_tasks, to_parts
from dask_dml._data.collections.conversion import unwrap_array
from dask_dml._data.collections.dask_frames import check_partition_sizes, is_dask_frame
from dask_dml._data.inputs.rows import get_parties, open_rows
from dask_dml._utils.hashing import hash_value


def hash_data(X: object, *others: object) -> str:
    """Read X and other arguments of a fit once, and return a hash that any process would get."""
    data: list[Any] = [*_open_features(X), *_flatten(others)]
    if get_parties(X) is not None:
        # It cannot be read here, but the names of its arrays depend on the ids of the stores.
        return hash_value([each.name if isinstance(each, da.Array) else each for each in data])
    check_partition_sizes(*filter(is_dask_frame, data))
    parts = [part for values in filter(is_dask_collection, data) for part in _list_parts(values)]
    tasks = [delayed(hash_value, pure=False)(part) for part in parts]
    lazy_hashes = compute_tasks(tasks, is_local=False) if tasks else ()
    # None keeps the place of each lazy argument.
    in_memory = [None if is_dask_collection(values) else values for values in data]
    return hash_value([*lazy_hashes, *in_memory])


def _open_features(X: object) -> list[object]:
    """Return what to hash for X: its values, and a dataset's target, weights and names too."""
    if is_dask_collection(X) and hasattr(X, "to_delayed"):  # This includes a Bag of documents.
        return [X]
    rows = open_rows(X, reads_files=True)
    dataset = rows.dataset
    if dataset is None:
        return [rows.X]
    features = dataset.to_frame() if dataset.unencoded_columns else dataset.X
    return [features, dataset.y, dataset.sample_weight, dataset.feature_names]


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


def _list_parts(values: object) -> list[Delayed]:
    """Return the chunks or partitions of a Dask collection as a flat list."""
    return [values] if isinstance(values, Delayed) else list(to_parts(values).flat)
