"""The sums over the rows of each class, from which naive Bayes classifiers are fitted."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from dask_dml._data.blocks.parties.access import MIN_GROUP_ROWS
from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import DataSummary, aligned_weight, compute_block_summary
from dask_dml._engine.query import Block, Query
from dask_dml._engine.sums import SumRecord
from dask_dml._math.matrix.operations import BlockMatrix, sum_columns, take_rows
from dask_dml._math.matrix.statistics import Moments, compute_moments
from dask_dml._utils.arrays import take_optional
from dask_dml._utils.typing import Array
from dask_dml.errors import IncompatibleError


@dataclass(frozen=True, slots=True)
class ClassSums(SumRecord):
    """Statistics of some rows: an overall `DataSummary`, and the sums for each class label."""

    summary: DataSummary
    by_label: dict[Any, Any]  # maps each label to its result from `ClassQuery.summarize_class`


@dataclass(frozen=True, slots=True)
class ClassQuery(Query[ClassSums]):
    """Query that validates the rows and computes the sums for each class."""

    feature_names: Sequence[str]
    # Maps the rows and sample weights of one class to a result that supports ``+``.
    summarize_class: Callable[[BlockMatrix, Array | None], Any]
    # If True, protect private data: raise an error when a block has so few rows of a class that
    # their sums would reveal the individual rows.
    is_aggregate: bool

    reads = frozenset({"X", "y", "sample_weight"})

    def __call__(self, block: Block) -> ClassSums:
        summary = compute_block_summary(
            TargetKind.CLASSES,
            self.feature_names,
            block=block.number,
            X=block.X,
            y=block.y,
            sample_weight=block.sample_weight,
        )
        weight = aligned_weight(block.sample_weight)
        by_label = {}
        for label in summary.classes.tolist():
            rows = np.flatnonzero(block.y == label)
            row_weights = take_optional(weight, rows)
            n_rows = len(rows) if row_weights is None else np.count_nonzero(row_weights)
            would_reveal_rows = 0 < n_rows < MIN_GROUP_ROWS
            if self.is_aggregate and would_reveal_rows:
                raise IncompatibleError(
                    f"class {label!r} has fewer than {MIN_GROUP_ROWS} rows in block "
                    f"{block.number}. They must stay with their party, and their sums would reveal "
                    "them: write the store with larger chunks, or merge rare classes"
                )
            by_label[label] = self.summarize_class(take_rows(block.X, rows), row_weights)
        return ClassSums(summary, by_label)


def compute_class_moments(X: BlockMatrix, weight: Array | None) -> Moments:
    """Return moments without the minimum and maximum, which would reveal values of private rows."""
    moments = compute_moments(X, weight)
    return Moments(moments.weight, moments.mean, moments.scatter)


def compute_class_totals(X: BlockMatrix, weight: Array | None) -> Array:
    """Return the weighted sum of each column."""
    return sum_columns(X, weight).sums
