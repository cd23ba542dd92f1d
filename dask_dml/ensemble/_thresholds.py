"""Learns the thresholds of numeric features; see `_math/kernels/trees/thresholds.cpp`."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.operations import is_csr
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.resources import n_cores
from dask_dml._utils.typing import Array

# A task takes some columns that have about this many values, and at most this many thresholds.
_TASK_VALUES = 2**21
_TASK_THRESHOLDS = 2**18


class BinSettings(NamedTuple):
    """How the ``n_rows`` values of a feature are divided into bins of about equal size."""

    n_rows: int
    max_bins: int
    min_samples: int  # A feature is left out if no split could put so many on each side.
    equal_width_fraction: float = 0.0  # of the thresholds, which are spaced evenly instead


class Distribution(NamedTuple):
    """A feature's distinct values in ascending order, and how often each occurs."""

    values: Array
    counts: NDArray[np.int64]

    def divide(self, settings: BinSettings) -> tuple[NDArray[np.int64], Array] | None:
        """Return the index of the last value below each threshold, and the thresholds."""
        ends = np.full(settings.max_bins, -1, np.int64)
        thresholds = np.empty(settings.max_bins)
        length = kernels.divide_distribution(self, settings, ends, thresholds)
        return None if length == kernels.UNSPLITTABLE else (ends[ends >= 0], thresholds[:length])


def count_distinct(column: NDArray[Any], n_rows: int) -> Distribution:
    """Count the values other than NaN. The column may omit some zeros of its ``n_rows`` values."""
    values = np.empty(len(column) + 1)
    counts = np.empty(len(column) + 1, np.int64)
    length = kernels.count_distinct(np.sort(column.astype(np.float64)), n_rows, values, counts)
    return Distribution(values[:length], counts[:length])


def list_columns(rows: Any) -> list[Array]:
    """Return the values of each column. Of sparse rows, return only the stored values."""
    if not is_csr(rows):
        return list(rows.T)
    by_columns = rows.tocsc()
    return np.split(by_columns.data, by_columns.indptr[1:])[:-1]


def copy_columns(rows: NDArray[Any], columns: slice) -> NDArray[Any]:
    """Return the transpose of some columns of a C-ordered matrix, faster than NumPy would."""
    start, stop, _ = columns.indices(rows.shape[1])
    copy = np.empty((stop - start, len(rows)), rows.dtype)
    kernels.copy_columns(rows, start, copy)
    return copy


def learn_thresholds(rows: Any, settings: BinSettings) -> dict[int, Array]:
    """Return the thresholds of each column of a float or CSR matrix that a tree could split."""
    if is_csr(rows):
        learn = partial(_learn_sparse, rows.tocsc(), settings)
        n_values = rows.nnz
    else:
        learn = partial(_learn_dense, np.ascontiguousarray(rows), settings)
        n_values = rows.size
    n_columns = rows.shape[1]
    columns_per_task = min(
        _TASK_VALUES * n_columns // max(n_values, 1), _TASK_THRESHOLDS // settings.max_bins
    )
    tasks = batch_slices(n_columns, max(columns_per_task, 1))
    with ThreadPoolExecutor(n_cores()) as pool:
        results = pool.map(learn, tasks) if len(tasks) > 1 else map(learn, tasks)
        return dict(chain.from_iterable(results))


def _learn_dense(rows: Array, settings: BinSettings, columns: slice) -> list[tuple[int, Array]]:
    values = copy_columns(rows, columns)
    values.sort()  # NumPy sorts long columns several times as fast as the kernel would.
    starts = len(rows) * np.arange(len(values) + 1)
    return _learn_columns(values.ravel(), starts, settings, columns.start)


def _learn_sparse(csc: Any, settings: BinSettings, columns: slice) -> list[tuple[int, Array]]:
    starts = csc.indptr[columns.start : columns.stop + 1].astype(np.int64)
    values = csc.data[starts[0] : starts[-1]].astype(np.float64)
    return _learn_columns(values, starts - starts[0], settings, columns.start)


def _learn_columns(
    values: Array, starts: NDArray[np.int64], settings: BinSettings, first_column: int
) -> list[tuple[int, Array]]:
    thresholds = np.empty((len(starts) - 1, settings.max_bins))
    lengths = np.empty(len(thresholds), np.int64)
    kernels.learn_thresholds(values, starts, settings, thresholds, lengths)
    usable = np.flatnonzero(lengths != kernels.UNSPLITTABLE).tolist()
    return [(first_column + j, thresholds[j, : lengths[j]].copy()) for j in usable]
