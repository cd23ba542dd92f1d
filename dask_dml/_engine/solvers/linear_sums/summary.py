"""The data summary of linear models and decompositions.

The first pass over the data (the data summary) can also draw a random subsample of the rows, and
compute the moments (means and scatter matrix) of the features and target. From the moments, the
squared loss, its gradient and its Hessian follow for any coefficients, without another pass.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.block_source import RawBlock
from dask_dml._engine.data_summary import (
    DataSummary,
    DataSummaryQuery,
    aligned_weight,
)
from dask_dml._engine.query import Block
from dask_dml._engine.solvers.linear_sums.block_sums import Statistics, block_statistics
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.sums import add_results, count_bytes, values_of
from dask_dml._math.blas import single_threaded_blas
from dask_dml._math.loss.losses import (
    SquaredLoss,
)
from dask_dml._math.matrix.categorical import NO_COLUMN
from dask_dml._math.matrix.column_groups import compute_predecessors
from dask_dml._math.matrix.keyed import Keys
from dask_dml._math.matrix.operations import BlockMatrix, matrix_nbytes
from dask_dml._math.matrix.sampling import sample_rows
from dask_dml._math.matrix.statistics import Moments
from dask_dml._utils.arrays import aligned_floats, take_optional
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

# `block_moments` centers a block on the mean of its first `_PILOT_ROWS` rows. Using the exact mean
# would take an extra pass over the block.
_PILOT_ROWS = 256
_SAMPLE_SEED = 20091
# `rough_moments` takes blocks of at least so many values, whose ranges are within this factor of 1.
_MIN_ROUGH_VALUES = 2**17
_MAX_SPREAD = 1e12
_TILE_ROWS = 2048


@dataclass(frozen=True)
class JointMoments(Moments):
    """The moments of p features followed by T targets, with a full scatter matrix.

    The scatter is ``sum_i s_i (x_i - mean) (x_i - mean)^T``, of shape (p + T, p + T). Entries that
    pair two different targets are meaningless.
    """

    n_rows: int = 0
    n_targets: int = 1
    is_rough: bool = False  # see `rough_moments`

    def __add__(self, other: Self) -> Self:
        is_rough = self.is_rough or other.is_rough
        return replace(super().__add__(other), n_rows=self.n_rows + other.n_rows, is_rough=is_rough)

    @staticmethod
    def _square(deviation: Any, weight: Any) -> Any:
        return weight * np.outer(deviation, deviation)

    def select_target(self, number: int) -> Self:
        """Return the moments of all features and a single target."""
        n_columns = len(self.mean) - self.n_targets
        kept = np.append(np.arange(n_columns), n_columns + number)
        scatter = self.scatter[np.ix_(kept, kept)]
        return replace(self, mean=self.mean[kept], scatter=scatter, n_targets=1)

    def statistics(self, request: Request) -> Statistics:
        """Compute the squared loss and its derivatives from the moments, without reading any data.

        The moments must have a single target. The absolute error of the loss is about 1e-16 times
        the sum of squares of the target and the predictions. Precision is therefore lost when the
        residuals are much smaller than the target and the predictions.
        """
        n_columns = len(request.center)
        n_terms = request.theta.shape[1]
        coef = request.theta[0, :n_columns]
        intercept = request.theta[0, n_columns:].sum()  # 0 if there is none
        # In `mean` and `scatter`, the last index is the target.
        feature_means = self.mean[:-1] - request.center
        mean_residual = float(coef @ feature_means + intercept - self.mean[-1])
        # The centered residuals times each centered feature and, last, times the centered target.
        residual_products = self.scatter[:, :-1] @ coef - self.scatter[:, -1]
        residual_scatter = float(residual_products[:-1] @ coef - residual_products[-1])
        # The intercept acts as a column of ones, which has mean one and no scatter.
        term_means = np.append(feature_means, np.ones(n_terms - n_columns))
        gradient = (self.weight * mean_residual) * term_means
        gradient[:n_columns] += residual_products[:-1]
        gram = None
        if request.order == 2:
            gram = self.weight * (term_means[:, None] * term_means)
            gram[:n_columns, :n_columns] += self.scatter[:-1, :-1]
        loss = 0.5 * (residual_scatter + self.weight * mean_residual**2)
        return Statistics(self.n_rows, loss, gradient[None], gram)


def block_moments(
    X: BlockMatrix, target: NDArray[np.generic], weight: Array | None
) -> JointMoments:
    """Compute the means and the scatter matrix of one block's features and targets.

    The target has shape (n,) or (n, T).
    """
    n_columns = X.shape[1]
    values = aligned_floats(target)
    target_columns = np.ascontiguousarray(values.T) if values.ndim == 2 else values[None]
    n_targets = len(target_columns)
    size = n_columns + n_targets
    if weight is None:
        pilot_rows = np.arange(min(len(values), _PILOT_ROWS))
    else:
        pilot_rows = np.flatnonzero(weight > 0.0)[:_PILOT_ROWS]
    is_weightless = len(pilot_rows) == 0
    if is_weightless:
        return JointMoments(
            weight=0.0,
            mean=np.zeros(size),
            scatter=np.zeros((size, size)),
            n_rows=len(values),
            n_targets=n_targets,
        )

    # Sum the products around the means of the first rows, and then correct for the true means.
    feature_center = _compute_column_means(X[pilot_rows])
    target_centers = np.array([math.fsum(y[pilot_rows]) / len(pilot_rows) for y in target_columns])
    total_weight, column_sums, products = _sum_products(
        X, target_columns, weight, feature_center, target_centers
    )
    mean_deviation = column_sums / total_weight
    scatter = products - total_weight * (mean_deviation[:, None] * mean_deviation)
    return JointMoments(
        total_weight,
        mean_deviation + np.append(feature_center, target_centers),
        scatter,
        n_rows=len(values),
        n_targets=n_targets,
    )


def _suits_float32(X: BlockMatrix, summary: DataSummary) -> bool:
    """Whether a block is float32, and large, and its products neither overflow nor underflow."""
    if not isinstance(X, np.ndarray) or X.dtype != np.float32 or X.size < _MIN_ROUGH_VALUES:
        return False
    spreads = summary.upper - summary.lower
    is_moderate = (spreads > 1.0 / _MAX_SPREAD) & (spreads < _MAX_SPREAD)
    return bool((is_moderate | (spreads == 0.0)).all())


def rough_moments(X: NDArray[np.float32], mean: Array) -> JointMoments:
    """Like `block_moments` with a target of zeros, in half the time, given the features' means.

    Centered tiles are multiplied in float32 and added in float64. The error of an entry is 1e-7 to
    2e-6 of the root of its two diagonal entries' product.
    """
    n_rows, n_columns = X.shape
    center = mean.astype(np.float32)
    scatter = np.zeros((n_columns + 1, n_columns + 1))
    of_features = scatter[:-1, :-1]
    room = np.empty((_TILE_ROWS, n_columns), np.float32)
    with single_threaded_blas():
        for rows in batch_slices(n_rows, _TILE_ROWS):
            tile = np.subtract(X[rows], center, out=room[: len(X[rows])])
            of_features += tile.T @ tile
    of_features -= n_rows * np.outer(mean - center, mean - center)
    return JointMoments(float(n_rows), np.append(mean, 0.0), scatter, n_rows=n_rows, is_rough=True)


def _sum_products(
    X: BlockMatrix,
    target_columns: Array,
    weight: Array | None,
    feature_center: Array,
    target_centers: Array,
) -> tuple[float, Array, Array]:
    """Return the total weight, and the weighted sums of the centered columns and their products.

    The columns are the features followed by the targets. Different targets get the product 0.
    """
    n_columns = X.shape[1]
    size = n_columns + len(target_columns)
    products = np.zeros((size, size))
    column_sums = np.zeros(size)
    total_weight = 0.0
    with_centers = zip(target_columns, target_centers, strict=True)
    for column, (y, target_center) in enumerate(with_centers, start=n_columns):
        # The sums of the squared loss hold all these products. With zero coefficients and this
        # intercept, the residual is ``target_center - y``, which centers y without copying it.
        theta = np.append(np.zeros(n_columns), target_center)[None]
        is_first_target = column == n_columns  # All targets have the same Gram matrix.
        request = Request(SquaredLoss(), theta, feature_center, order=2 if is_first_target else 1)
        sums = block_statistics(request, X, y, weight)
        # The last index of `gram` and `gradient` is the column of ones, which gives plain sums.
        if sums.gram is not None:
            total_weight = float(sums.gram[-1, -1])
            products[:n_columns, :n_columns] = sums.gram[:-1, :-1]
            column_sums[:n_columns] = sums.gram[-1, :-1]
        with_features = -sums.gradient[0, :-1]
        products[column, :n_columns] = with_features
        products[:n_columns, column] = with_features
        products[column, column] = 2.0 * sums.loss
        column_sums[column] = -sums.gradient[0, -1]
    return total_weight, column_sums, products


def _compute_column_means(X: BlockMatrix) -> Array:
    # This reuses the squared-loss kernel. With zero coefficients and a target of -1, every residual
    # is 1, so the gradient equals the column sums.
    n_rows, n_columns = X.shape
    request = Request(SquaredLoss(), np.zeros((1, n_columns)), np.zeros(n_columns), order=1)
    sums = block_statistics(request, X, target=-np.ones(n_rows), weight=None)
    return np.asarray(sums.gradient[0] / n_rows)


@dataclass(frozen=True)
class LinearDataSummary(DataSummary):
    """A `DataSummary` that can also hold a random subsample and the data's second moments."""

    sample: tuple[RawBlock, ...] = ()  # rows drawn from each block, in block order
    moments: JointMoments | None = None  # moments of the features and target, for least squares
    # Reveals the one-hot groups of sparse or categorical data; see `compute_predecessors`.
    predecessors: NDArray[np.intp] | None = None

    def _add_features(self, other: Self) -> Self:
        summary = super()._add_features(other)
        if self.predecessors is None or other.predecessors is None:
            return replace(summary, predecessors=None)
        if self.columns is not None:  # see `_pool_features`
            return summary
        return replace(summary, predecessors=np.maximum(self.predecessors, other.predecessors))

    def _pool_features(self, columns: Keys, parts: Sequence[tuple[Self, Keys]]) -> Self:
        summary = super()._pool_features(columns, parts)
        if self.predecessors is None:
            return summary
        predecessors = np.full(len(columns), NO_COLUMN)
        for part, positions in parts:
            # The extra last entry maps `NO_COLUMN`, which is -1, to itself.
            moved = np.append(positions, [NO_COLUMN])[part.predecessors]
            np.maximum.at(predecessors, positions, moved)
        return replace(summary, predecessors=predecessors)

    def __add__(self, other: Self) -> Self:
        moments = add_results(self.moments, other.moments)
        return replace(super().__add__(other), sample=self.sample + other.sample, moments=moments)

    def split_targets(self) -> list[Self]:
        summaries = super().split_targets()
        if self.moments is None or not self.targets:
            return summaries
        return [
            replace(summary, moments=self.moments.select_target(number))
            for number, summary in enumerate(summaries)
        ]

    @property
    def nbytes(self) -> int:
        sampled = sum(rows.y.nbytes + matrix_nbytes(rows.X) for rows in self.sample)
        return super().nbytes + sampled + count_bytes((self.moments, self.predecessors))


@dataclass(frozen=True)
class LinearDataSummaryQuery(DataSummaryQuery):
    """Query that summarizes all rows, and optionally draws a subsample and computes moments."""

    sample_fraction: float = 0.0
    with_moments: bool = False
    with_predecessors: bool = False
    # Whether, for data without a target, the moments of float32 blocks may be `rough_moments`.
    allows_rough: bool = False

    is_bulky = True  # the subsample can be large

    @property
    def is_aggregate(self) -> bool:  # type: ignore[override]
        return self.sample_fraction == 0.0

    def _extend(self, summary: DataSummary, block: Block) -> LinearDataSummary:
        """Add a subsample, moments or column predecessors if asked to."""
        summary = LinearDataSummary(*values_of(summary))
        weight = aligned_weight(block.sample_weight)
        if self.sample_fraction > 0.0:
            seed = _SAMPLE_SEED, block.number
            drawn = sample_rows(block.X.shape[0], self.sample_fraction, seed)
            drawn_weight = take_optional(weight, drawn)
            summary = replace(
                summary, sample=(RawBlock(block.X[drawn], block.y[drawn], drawn_weight),)
            )
        if self.with_moments:
            if self.allows_rough and weight is None and _suits_float32(block.X, summary):
                moments = rough_moments(np.asarray(block.X), summary.mean)
            else:
                moments = block_moments(block.X, block.y, weight)
            summary = replace(summary, moments=moments)
        if self.with_predecessors and not isinstance(block.X, np.ndarray):
            summary = replace(summary, predecessors=compute_predecessors(block.X))
        return summary

    def finish(self, total: DataSummary) -> LinearDataSummary:
        """Convert `total` to a `LinearDataSummary`.

        This is needed because data that is split by columns produces only the base `DataSummary`.
        """
        if total.columns is not None and not len(total.columns):  # Solvers need a feature.
            total = total._including(np.zeros(1, np.int64))
        return LinearDataSummary(*values_of(total))
