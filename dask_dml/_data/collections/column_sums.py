"""Predictions that are sums over the columns, and so never need whole rows in one place."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any, ClassVar

import dask.array as da
import numpy as np
from dask.base import tokenize
from dask.task_spec import Task, TaskRef
from dask.typing import Key
from numpy.typing import DTypeLike, NDArray

from dask_dml._data.collections.chunking import BLOCK_BYTES, split_rows
from dask_dml._data.collections.compute import REDUCTION_FAN_IN, TaskGraph, reduce_in_tree
from dask_dml._data.collections.conversion import check_finite
from dask_dml._data.collections.dask_arrays import (
    array_of_tasks,
    has_column_chunks,
    known_lengths,
    map_row_blocks,
)
from dask_dml._math.matrix.operations import BlockMatrix, check_structure, is_csr
from dask_dml._utils.batches import consecutive_slices, predict_in_batches
from dask_dml._utils.typing import Array

_FLOAT_BYTES = 8
# A task adds up as many contributions as fit in this size, but at least two.
_TASK_BYTES = BLOCK_BYTES // 2


@dataclass(frozen=True, eq=False)
class ColumnSum:
    """A function of rows that adds up contributions of their columns, and converts the sums.

    - ``contribution``: maps some columns of n rows to their part of the sums, shape (n, n_sums).
    - ``parameters``: its keyword arguments, whose last axis has an entry for each column.
    - ``names``: the names of the columns, for error messages.
    - ``finish``: converts the sums over all columns to the result.
    - ``shortcut``: a function that gives the same result for whole rows, with less work.
    """

    contribution: Callable[..., Array]
    parameters: Mapping[str, Array]
    names: Sequence[str]
    n_sums: int
    finish: Callable[[Array], NDArray[Any]]
    shortcut: Callable[[BlockMatrix], NDArray[Any]] | None = None

    # Whether a party that holds some of the columns may send their contribution to another.
    may_cross_parties: ClassVar[bool] = False

    @property
    def __name__(self) -> str:
        """The name of its tasks on the dashboard."""
        return "predict_rows"

    def __call__(self, X: BlockMatrix) -> NDArray[Any]:
        """Return the result for whole rows."""
        if is_csr(X):
            check_structure(X)  # SciPy would follow invalid indices, and crash.
        if self.shortcut is not None:
            return self.shortcut(X)
        return predict_in_batches(self._predict_batch, X, self.n_sums)

    def _predict_batch(self, X: BlockMatrix, batch: slice) -> NDArray[Any]:
        sums = _compute_contribution(self.contribution, self.parameters, self.names, X, batch.start)
        return self.finish(sums)

    def split(self, widths: Sequence[int]) -> list[Callable[[BlockMatrix], Array]]:
        """Return a function for the contribution of each range of columns, given their widths.

        Each holds only its own columns' parameters, since it may be sent to a party.
        """
        return [self._select(columns) for columns in consecutive_slices(widths)]

    def _select(self, columns: slice) -> Callable[[BlockMatrix], Array]:
        parameters = {name: values[..., columns].copy() for name, values in self.parameters.items()}
        return partial(_compute_contribution, self.contribution, parameters, self.names[columns])

    def map(self, X: da.Array, dtype: DTypeLike, across: tuple[int, ...]) -> da.Array:
        """Return the lazy result of shape ``(n, *across)``.

        If X has column chunks, each gives its contribution, and `add` sums those of the same rows.
        """
        if not has_column_chunks(X):
            return map_row_blocks(self, X, dtype, across)
        lengths = known_lengths(X)
        if lengths is None:
            return self.add([self._map_contributions(X)], dtype, across)
        # The contribution of a long and narrow chunk can be far larger than the chunk. So the
        # rows are split further here, and get their original chunks back at the end.
        nbytes = [n_rows * self.n_sums * _FLOAT_BYTES for n_rows in lengths]
        heights_by_chunk = split_rows(lengths, nbytes, min_parts=1)  # only splits those over 32 MiB
        shorter_chunks = tuple(n_rows for heights in heights_by_chunk for n_rows in heights)
        contributions = self._map_contributions(X.rechunk({0: shorter_chunks}, method="tasks"))
        result = self.add([contributions], dtype, across)
        rechunked: da.Array = result.rechunk({0: lengths}, method="tasks")
        return rechunked

    def _map_contributions(self, X: da.Array) -> da.Array:
        """Return an array whose chunks are the contributions of X's chunks that have columns."""
        # All tasks share one name, because Dask queues only large groups of similar tasks. It would
        # otherwise read chunks faster than their contributions are added up.
        name = f"contribution-{tokenize(X.name, self)}"
        widths = X.chunks[1]
        functions = self.split(widths)
        non_empty = [j for j, width in enumerate(widths) if width]
        tasks: dict[Key, Any] = {
            (name, i, position): (functions[j], (X.name, i, j))
            for i in range(X.numblocks[0])
            for position, j in enumerate(non_empty)
        }
        chunks = (X.chunks[0], (self.n_sums,) * len(non_empty))
        return array_of_tasks(name, tasks, [X], chunks, dtype=np.float64)

    def add(
        self, contributions: Sequence[da.Array], dtype: DTypeLike, across: Sequence[int]
    ) -> da.Array:
        """Add up all column chunks of the arrays lazily, in a fixed order, and apply `finish`.

        ``dtype`` and ``across`` describe the result, whose shape is ``(n, *across)``.
        """
        token = tokenize([part.name for part in contributions], self.finish)
        name = f"predicted-{token}"
        row_chunks = contributions[0].chunks[0]
        column_chunks = [(width,) for width in across]
        column_index = (0,) * len(across)
        # The tasks are built explicitly because Dask would fuse a blockwise operation with the
        # tasks for all column chunks, which would move their columns to a single worker.
        sums = TaskGraph(contributions, token)
        add = partial(sums.add, "subtotal", _add)
        for i, n_rows in enumerate(row_chunks):
            terms = [
                TaskRef((part.name, i, j))
                for part in contributions
                for j in range(part.numblocks[1])
            ]
            total = reduce_in_tree(add, terms, self._choose_fan_in(n_rows))
            key: Key = (name, i, *column_index)
            sums.tasks[key] = Task(key, self.finish, total)
        chunks = (row_chunks, *column_chunks)
        return array_of_tasks(name, sums.tasks, sums.sources, chunks, dtype=dtype)

    def _choose_fan_in(self, n_rows: float) -> int:
        """Return how many contributions one task adds up. ``n_rows`` is NaN if it is unknown."""
        if math.isnan(n_rows):
            return REDUCTION_FAN_IN
        contribution_nbytes = int(n_rows) * self.n_sums * _FLOAT_BYTES
        n_fitting = _TASK_BYTES // max(contribution_nbytes, 1)
        return max(n_fitting, 2)


def _compute_contribution(
    contribution: Callable[..., Array],
    parameters: Mapping[str, Array],
    names: Sequence[str],
    X: BlockMatrix,
    first_row: int = 0,
) -> Array:
    with np.errstate(invalid="ignore", over="ignore"):  # `check_finite` reports NaN and inf
        sums = contribution(X, **parameters)
    check_finite(sums, X, names, first_row)
    return sums


def _add(*contributions: Array) -> Array:
    with np.errstate(over="ignore"):  # `check_finite` reports any overflow
        total = reduce(np.add, contributions)
    check_finite(total)
    return total
