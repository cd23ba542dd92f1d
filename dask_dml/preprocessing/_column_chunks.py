"""Fits and applies a column-wise transformer to one column chunk at a time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Protocol, TypeVar, cast

import dask.array as da
import numpy as np
import pandas as pd
from dask.base import tokenize
from dask.delayed import delayed
from dask.highlevelgraph import HighLevelGraph
from numpy.typing import DTypeLike, NDArray
from sklearn.base import clone
from sklearn.utils.validation import validate_data

from dask_dml._call.monitoring.stages import track_call
from dask_dml._data.collections.compute import add_in_tree, compute_tasks
from dask_dml._data.encoding.summarize import PartialSummary, summarize_partition
from dask_dml._data.encoding.surrogate import SurrogateSample, choose_options
from dask_dml._data.inputs.transformer_input import (
    TransformerInput,
    reject_options,
    summarize_block,
)
from dask_dml._data.values.dtypes import float_type
from dask_dml._utils.batches import chunk_edges
from dask_dml._utils.compat.sklearn import with_default_output

_LABELS = ("feature_names_in_", "_coordinates", "_raw_columns")


class ColumnwiseStep(Protocol):
    """The part of `LazyTransformer` that this module uses."""

    n_features_in_: int
    _n_one_hot: int
    _column_attributes: tuple[str, ...]
    _needs_counts: bool
    _needs_quantiles: bool

    @property
    def _kept_columns(self) -> NDArray[np.intp]: ...
    def get_params(self, deep: bool) -> dict[str, object]: ...
    def _fit_surrogate(self, X: SurrogateSample) -> None: ...
    def _transform_rows(self, X: NDArray[Any]) -> NDArray[Any]: ...
    def _empty_output(self, dtype: DTypeLike) -> NDArray[Any]: ...


_StepT = TypeVar("_StepT", bound=ColumnwiseStep)
_Method = Callable[[_StepT, NDArray[Any]], NDArray[Any]]


@dataclass(frozen=True, eq=False)
class WideInput(TransformerInput):
    """A Dask array that keeps its column chunks, since whole rows would make too large blocks."""

    array: da.Array

    @property
    def dtypes(self) -> set[object]:
        return {self.array.dtype}

    def fit(self, step: ColumnwiseStep, y: object, **options: object) -> None:
        reject_options(step, options)
        _fit_chunks(step, self.array)

    def transform(self, step: ColumnwiseStep, **options: object) -> da.Array:
        """Transform lazily. The result has the same chunks, less any columns that are dropped."""
        reject_options(step, options)
        X = self.array
        validate_data(step, np.empty((0, X.shape[1])), reset=False, skip_check_array=True)
        dtype = step._empty_output(float_type([X.dtype])).dtype
        return map_chunks(type(step)._transform_rows, step, X, dtype)


def _fit_chunks(step: ColumnwiseStep, X: da.Array) -> None:
    """Fit a copy of ``step`` to each column chunk, and give ``step`` their joined attributes."""
    fit = delayed(partial(_fit_summary, clone(step), X.dtype), name="fit-columns", pure=False)
    first_rows = [0, *accumulate(X.chunks[0])]
    tasks = []
    for stacked_chunks, width in zip(X.to_delayed().T, X.chunks[1], strict=True):
        if not width:
            continue
        empty_frame = pd.DataFrame(np.empty((0, width), X.dtype))
        options = choose_options(empty_frame, step._needs_counts, step._needs_quantiles)
        summarize = delayed(
            partial(summarize_block, partial(summarize_partition, options=options), None),
            pure=False,
        )
        summaries = [summarize(chunk, i, first_rows[i]) for i, chunk in enumerate(stacked_chunks)]
        tasks.append(fit(add_in_tree(summaries)))
    with track_call(step) as call:
        call.begin("learning the columns")
        fitted_copies = compute_tasks(tasks, is_local=False)

    parameters = step.get_params(deep=False)
    for name in vars(fitted_copies[0]):
        if name not in parameters:
            setattr(step, name, _join_attribute(fitted_copies, name))
    validate_data(step, np.empty((0, X.shape[1])), skip_check_array=True)  # sets `n_features_in_`


def _fit_summary(step: ColumnwiseStep, dtype: DTypeLike, total: PartialSummary) -> ColumnwiseStep:
    """Return a clone of ``step`` that is fitted to the summary of one chunk of columns."""
    summary = total.finish()
    empty_frame = pd.DataFrame(np.empty((0, len(summary.names)), dtype))
    fitted: ColumnwiseStep = clone(step)
    fitted._fit_surrogate(SurrogateSample.of_summary(summary, empty_frame, step._needs_counts))
    return fitted


def _join_attribute(parts: Sequence[ColumnwiseStep], name: str) -> object:
    """Concatenate a per-column attribute of fitted copies; take any other from the first copy."""
    values = [getattr(part, name) for part in parts]
    if name not in parts[0]._column_attributes:
        return values[0]
    # An attribute may be None, or one number if that holds for all columns.
    if all(np.ndim(value) == 0 and value == values[0] for value in values):
        return values[0]
    arrays = [
        value if np.ndim(value) else np.full(part.n_features_in_, value)
        for part, value in zip(parts, values, strict=True)
    ]
    return np.concatenate(arrays, axis=-1)


def map_chunks(method: _Method[_StepT], step: _StepT, X: da.Array, dtype: DTypeLike) -> da.Array:
    """Lazily call ``method`` on each chunk, with a copy of ``step`` for the chunk's columns.

    Columns that the step drops are left out. A chunk disappears if all its columns are dropped.
    """
    kept = step._kept_columns
    if not len(kept):
        empty: da.Array = X[:, :0].astype(dtype)
        return empty
    name = f"transform-{tokenize(method.__name__, step, X.name)}"
    tasks: dict[Any, Any] = {}
    widths: list[int] = []
    for j, (start, stop) in enumerate(pairwise(chunk_edges(X.chunks[1]))):
        kept_start, kept_stop = np.searchsorted(kept, [start, stop])
        columns = kept[kept_start:kept_stop]
        if not len(columns):
            continue
        columns_in_chunk = columns - start
        narrowed = with_default_output(narrow(step, columns))
        apply = partial(_apply, method, narrowed, columns_in_chunk, dtype)
        output_j = len(widths)
        for i in range(X.numblocks[0]):
            tasks[name, i, output_j] = (apply, (X.name, i, j))
        widths.append(len(columns))
    graph = HighLevelGraph.from_collections(name, tasks, dependencies=cast(Any, [X]))
    return da.Array(graph, name, (X.chunks[0], tuple(widths)), dtype=dtype)


def narrow(step: _StepT, columns: NDArray[np.intp]) -> _StepT:
    """Return a copy of ``step`` that looks as if it had been fitted to these columns alone."""
    narrowed = copy(step)
    for name in _LABELS:  # Otherwise every task would carry those of all columns.
        vars(narrowed).pop(name, None)
    narrowed.n_features_in_ = len(columns)
    narrowed._n_one_hot = 0
    for name in step._column_attributes:
        values = getattr(step, name)
        if np.ndim(values) > 0:
            setattr(narrowed, name, values[..., columns])
    return narrowed


def _apply(
    method: _Method[_StepT],
    step: _StepT,
    columns: NDArray[np.intp],
    dtype: DTypeLike,
    chunk: NDArray[Any],
) -> NDArray[Any]:
    selected = chunk.take(columns, axis=1)  # A copy, which a step with ``copy=False`` may change.
    return np.asarray(method(step, selected) if len(chunk) else selected, dtype)
