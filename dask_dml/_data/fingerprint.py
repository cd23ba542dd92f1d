"""A hash of the contents of data, which tells whether interrupted work may be continued on it."""

from __future__ import annotations

from typing import Any

import numpy as np
from dask.base import is_dask_collection, tokenize
from dask.delayed import Delayed, delayed

from dask_dml._data.compute import run
from dask_dml._data.conversion import unwrap_array
from dask_dml._data.dask_frames import check_partition_sizes, is_dask_frame
from dask_dml._data.inputs import open_rows


def hash_data(X: object, *others: object) -> str:
    """Read X and other arguments of a fit once, and return a hash that any process would get."""
    rows = open_rows(X, reads_files=True)
    dataset = rows.dataset
    data = [rows.X] if dataset is None else [dataset.X, dataset.y, dataset.sample_weight]
    data += [unwrap_array(values, "y") if hasattr(values, "shape") else values for values in others]
    check_partition_sizes(*filter(is_dask_frame, data))
    parts = [part for values in filter(is_dask_collection, data) for part in _list_parts(values)]
    tasks = [delayed(tokenize, pure=False)(part) for part in parts]
    in_memory = [None if is_dask_collection(values) else values for values in data]
    return str(tokenize(run(tasks, is_local=False) if tasks else (), in_memory))


def _list_parts(values: Any) -> list[Delayed]:
    if isinstance(values, Delayed):
        return [values]
    # The graphs are left unoptimised, so that a task shared by X and y runs only once.
    return [*np.array(values.to_delayed(optimize_graph=False)).ravel()]
