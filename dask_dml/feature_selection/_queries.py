"""What workers do for selectors. The sums by class are in `_engine/class_sums.py`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.values.targets import TargetKind
from dask_dml._engine.data_summary import DataSummaryQuery
from dask_dml._engine.query import Block, Query
from dask_dml._engine.solvers.linear_sums.block_sums import block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._math.loss.losses import SquaredLoss
from dask_dml._math.matrix.categorical import CategoricalBlock, expand_codes
from dask_dml._math.matrix.operations import BlockMatrix, take_columns
from dask_dml._math.matrix.statistics import ColumnStatistics, Moments, column_statistics
from dask_dml._utils.arrays import aligned_floats


class VarianceQuery(Query[ColumnStatistics]):
    """Describes each column, and skips its missing values."""

    is_aggregate = True
    returns_missing_values = True  # A column without values has infinite extremes.

    def __call__(self, block: Block) -> ColumnStatistics:
        # As sparse rows, the one-hot features of a missing category are zeros and not missing.
        return column_statistics(expand_codes(block.X))


class TargetMoments(Moments):
    """The moments of p features and of the target, which comes last.

    ``scatter`` has shape (2, p + 1): the squared deviations, and their products with the target's.
    """

    @staticmethod
    def _square(deviation: Any, weight: Any) -> Any:
        return np.stack([weight * deviation * deviation, weight * deviation * deviation[-1]])


@dataclass(frozen=True)
class CorrelationQuery(Query[TargetMoments]):
    """Validates the rows, and sums how each feature varies with the target."""

    feature_names: Sequence[str]

    is_aggregate = True

    def __call__(self, block: Block) -> TargetMoments:
        summary = DataSummaryQuery(TargetKind.NUMBERS, self.feature_names)(block)
        target = summary.target_moments
        # The gradient of a model that predicts the mean of y is the negative sum of products.
        theta = np.append(np.zeros_like(summary.mean), target.mean)[None]
        request = Request(SquaredLoss(), theta, summary.mean, order=1)
        gradient = block_statistics(request, block.X, aligned_floats(block.y), None).gradient
        squares = np.append(summary.feature_moments.scatter, target.scatter)
        products = np.append(-gradient[0, :-1], target.scatter)
        mean = np.append(summary.mean, target.mean)
        return TargetMoments(summary.weight, mean, np.stack([squares, products]))


def select_columns(columns: NDArray[np.intp], X: BlockMatrix) -> BlockMatrix:
    """Select features. Codes without any selected category are dropped."""
    X = take_columns(X, columns)
    if not isinstance(X, CategoricalBlock):
        return X
    codes = X.codes.take(np.flatnonzero(X.sizes), axis=1)
    sizes = tuple(filter(None, X.sizes))
    return CategoricalBlock(X.numbers, codes, sizes) if sizes else X.numbers


def count_selected_categories(
    columns: NDArray[np.intp], sizes: tuple[int, ...], width: int
) -> tuple[int, ...]:
    """Return the ``sizes`` that `select_columns` leaves of a block with ``width`` features."""
    edges = np.cumsum([width - sum(sizes), *sizes])
    return tuple(filter(None, np.diff(np.searchsorted(columns, edges)).tolist()))
