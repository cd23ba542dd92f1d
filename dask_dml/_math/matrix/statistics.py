"""Mergeable means and variances, and the column statistics and quantiles built on them.

`Moments` is the package's only accumulator of means and variances. It keeps sums of squares about
the mean and merges them with the formulas of Chan, Golub & LeVeque (1983), so columns with a large
offset lose no precision.

Two functions summarize a block. `compute_moments` is used by fits: it takes sample weights, expects
finite values and runs compiled kernels. `column_statistics` is used by data profiles and
transformers: it counts and skips missing values.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple, Self

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._math import kernels
from dask_dml._math.matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml._math.matrix.operations import (
    BlockMatrix,
    Csr,
    as_dense,
    is_csr,
    scratch_rows,
    sum_columns,
    take_columns,
)
from dask_dml._utils.arrays import take_optional
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array

Counts = NDArray[np.int64]

# Dense blocks are processed in tiles of this many values, so that a tile stays in the CPU cache.
# A tile has at least `_TILE_ROWS` rows, however wide the block is.
_TILE_VALUES = 2**16
_TILE_ROWS = 16
# If a column's sum of squared deviations from the mean is below this fraction of its raw sum of
# squares, three digits were lost to cancellation. We then recompute it from centered values.
_CANCELLATION = 1e-3
# A sum of squared deviations below this fraction of the sum of squares is rounding error, and is
# set to 0.
_ROUNDING = 1e-12


@dataclass(frozen=True)
class Moments:
    """The total weight, the mean and the sum of squared deviations ("scatter") of some values.

    The fields are either scalars or arrays with one entry per column.

    ``+`` merges the moments of two sets of values. The defaults describe the empty set.

    Examples
    --------
    >>> total = Moments(weight=1, mean=2.0) + Moments(weight=3, mean=6.0)
    >>> total.weight, float(total.mean), float(total.variance)
    (4, 5.0, 3.0)
    """

    weight: Any = 0  # the sum of the weights, or the number of values if they are unweighted
    mean: Any = 0.0  # 0 if the weight is 0
    scatter: Any = 0.0  # the weighted sum of squared deviations from the mean

    def __add__(self, other: Self) -> Self:
        weight = self.weight + other.weight
        self_fraction = _divide(self.weight, weight)
        other_fraction = _divide(other.weight, weight)
        with np.errstate(over="ignore", invalid="ignore"):
            delta = other.mean - self.mean
            # Adjust the mean of the side that has more weight. Starting from the other mean would
            # lose precision if that one were huge.
            mean = np.where(
                self_fraction >= other_fraction,
                self.mean + other_fraction * delta,
                other.mean - self_fraction * delta,
            )
            scatter_between_means = self._square(delta, self.weight * other_fraction)
            scatter = self.scatter + other.scatter + scatter_between_means
        # Indexing with () turns an array without dimensions into a scalar.
        return replace(self, weight=weight, mean=mean[()], scatter=scatter)

    @staticmethod
    def _square(deviation: Any, weight: Any) -> Any:
        # The weight comes first, so that a weight of 0 gives 0 even if the square would overflow.
        return weight * deviation * deviation

    @property
    def variance(self) -> Any:
        """The weighted population variance, or 0 if the weight is 0."""
        return _divide(self.scatter, self.weight)

    @property
    def nbytes(self) -> int:
        return sum(getattr(value, "nbytes", 0) for value in self._field_values())

    def _field_values(self) -> list[Any]:
        return [getattr(self, field.name) for field in fields(self)]

    def __sizeof__(self) -> int:
        """Report the size to Dask's memory accounting."""
        return self.nbytes

    def sum_of_squares(self, center: Any = 0.0) -> Any:
        """Return the weighted sum of squared deviations from ``center``."""
        return self.scatter + self._square(self.mean - center, self.weight)

    def with_weight(self, weight: float) -> Self:
        """Change the total weight, keeping the mean and the variance. An empty set stays empty."""
        if not self.weight:
            return self
        return replace(self, weight=weight, scatter=self.scatter * (weight / self.weight))

    def pool(self, groups: NDArray[np.integer[Any]], n_groups: int) -> Moments:
        """Merge the moments by group, where ``groups[i]`` is the group that entry i belongs to."""
        weight = np.bincount(groups, self.weight, n_groups)
        with np.errstate(invalid="ignore"):
            mean = _divide(np.bincount(groups, self.weight * self.mean, n_groups), weight)
            scatter = np.bincount(groups, self.sum_of_squares(mean[groups]), n_groups)
        return Moments(weight, mean, scatter)


def _divide(total: Any, weight: Any) -> Any:
    """Divide a weighted sum by its total weight, giving 0 instead of 0 / 0."""
    return total / np.where(weight > 0, weight, 1)


@dataclass(frozen=True)
class ColumnStatistics(Moments):
    """Each column's mean, variance, minimum and maximum, and its counts of NaN and infinity.

    The statistics cover only the finite values.
    """

    # The minimum is inf and the maximum is -inf if there are no values. Values with a sample weight
    # of zero still count towards both.
    minimum: Any = math.inf
    maximum: Any = -math.inf
    missing: Any = 0
    infinite: Any = 0

    def __add__(self, other: Self) -> Self:
        return replace(
            super().__add__(other),
            minimum=np.minimum(self.minimum, other.minimum),
            maximum=np.maximum(self.maximum, other.maximum),
            missing=self.missing + other.missing,
            infinite=self.infinite + other.infinite,
        )

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        """Concatenate the statistics of different sets of columns."""
        joined = {
            field.name: np.concatenate([getattr(part, field.name) for part in parts])
            for field in fields(cls)
        }
        return cls(**joined)

    @property
    def n_finite(self) -> Any:
        """Number of finite values in each column, provided that the rows are unweighted."""
        return self.weight

    @property
    def count(self) -> Counts:
        """Number of non-missing values in each column."""
        count: Counts = self.n_finite + self.infinite
        return count

    @property
    def missingness(self) -> ColumnStatistics:
        """The statistics of ``isnan(X)``, whose mean is each column's missing fraction."""
        return indicator_statistics(self.missing, self.count + self.missing)

    @property
    def sample_variance(self) -> Array:
        """Sample variance of the finite values; nan if there are fewer than two."""
        return np.where(self.n_finite > 1, self.scatter / np.maximum(self.n_finite - 1, 1), np.nan)

    @property
    def deviation(self) -> float:
        """Standard deviation of a single column.

        If the sum of squares overflows or underflows, half the range is returned instead.
        """
        if not self.n_finite:
            return 0.0
        if 0.0 < self.scatter < math.inf:
            return math.sqrt(self.variance)
        return float(0.5 * self.maximum - 0.5 * self.minimum)

    def take(self, columns: NDArray[np.intp]) -> Self:
        """Select columns by index."""
        return type(self)(*(values[columns] for values in self._field_values()))

    def split(self) -> list[Self]:
        """Return the statistics of each column, as Python numbers."""
        by_field = [values.tolist() for values in self._field_values()]
        return [type(self)(*column) for column in zip(*by_field, strict=True)]

    def without(self, columns: NDArray[np.bool_]) -> Self:
        """Return a copy in which the columns selected by a boolean mask have empty statistics."""
        empty = ColumnStatistics()
        masked = {
            field.name: np.where(columns, getattr(empty, field.name), getattr(self, field.name))
            for field in fields(self)
        }
        return type(self)(**masked)


# -- weighted blocks of finite values -------------------------------------------------------------


def compute_moments(X: BlockMatrix, weight: Array | None) -> ColumnStatistics:
    """Compute each column's weighted mean, sum of squared deviations, minimum and maximum.

    ``weight`` has one entry per row. The result's ``scatter`` is not finite for columns that
    contain NaN or infinity, or whose squares overflow.
    """
    total_weight = float(X.shape[0] if weight is None else weight.sum())
    sums, squares, minimum, maximum = sum_columns(X, weight)
    with np.errstate(over="ignore", invalid="ignore"):
        mean = _divide(sums, total_weight)
        scatter = squares - sums * mean
    is_valid = np.isfinite(squares) & (total_weight > 0.0)
    is_constant = is_valid & (minimum == maximum)
    mean[is_constant] = minimum[is_constant]
    scatter[is_constant] = 0.0
    # Where the subtraction cancelled too many digits, a second pass sums about the mean.
    imprecise = np.flatnonzero(is_valid & ~is_constant & (scatter < _CANCELLATION * squares))
    if len(imprecise):
        centered_sums, centered_squares = _sum_deviations(X, weight, imprecise, mean[imprecise])
        mean_correction = centered_sums / total_weight
        mean[imprecise] += mean_correction
        corrected = centered_squares - centered_sums * mean_correction
        scatter[imprecise] = np.where(corrected > _ROUNDING * centered_squares, corrected, 0.0)
    # `minimum` and `maximum` are views of a larger array. Copying them lets that array be freed.
    return ColumnStatistics(
        weight=total_weight,
        mean=mean,
        scatter=scatter,
        minimum=minimum.copy(),
        maximum=maximum.copy(),
    )


def _sum_deviations(
    X: BlockMatrix, weight: Array | None, columns: NDArray[np.intp], center: Array
) -> tuple[Array, Array]:
    """Return the weighted sums of ``x - center`` and of its square, for the given columns."""
    sums = np.zeros(len(columns))
    squares = np.zeros(len(columns))
    tile_rows = scratch_rows(len(columns))
    for rows in batch_slices(X.shape[0], tile_rows):
        tile = np.asarray(as_dense(take_columns(X[rows], columns)), np.float64)
        tile_sums = sum_columns(tile - center, take_optional(weight, rows))
        sums += tile_sums.sums
        squares += tile_sums.squares
    return sums, squares


# -- unweighted blocks with missing values --------------------------------------------------------


def indicator_statistics(ones: Counts, n_rows: Counts) -> ColumnStatistics:
    """Return the statistics of 0/1 columns, given each column's count of ones and of rows."""
    return _constants(0.0, n_rows - ones) + _constants(1.0, ones)


def _constants(value: float, n_rows: Counts) -> ColumnStatistics:
    """Return the statistics of columns with the same value in all rows."""
    constant = np.full(len(n_rows), value)
    statistics = ColumnStatistics(
        weight=n_rows, mean=constant, scatter=np.zeros(len(n_rows)), minimum=value, maximum=value
    )
    return statistics.without(n_rows == 0)


def column_statistics(X: Any) -> ColumnStatistics:
    """Compute the statistics of the columns of one dense, CSR or categorical block.

    A row with a missing category counts as missing in all one-hot columns of that feature.
    """
    if is_csr(X):
        return _sparse_statistics(X)
    if isinstance(X, CategoricalBlock):
        return _categorical_statistics(X)

    # A dense block is summarized in tiles. Even an empty one has a tile, so that we get arrays.
    total = ColumnStatistics()
    tile_rows = max(_TILE_VALUES // max(X.shape[1], 1), _TILE_ROWS)
    for start in range(0, max(len(X), 1), tile_rows):
        total += value_statistics(X[start : start + tile_rows].T)
    return total


def value_statistics(values: Array) -> ColumnStatistics:
    """Compute the statistics of one column of shape (n,), or of columns of shape (p, n).

    NaN and infinity are counted, and otherwise skipped. A single column gives Python numbers.
    """
    columns = np.ascontiguousarray(np.atleast_2d(values), np.float64)
    results = np.empty((6, len(columns)))
    kernels.describe_values(columns, results)
    n_finite, mean, scatter, minimum, maximum, n_missing = results
    n_finite = n_finite.astype(np.int64)
    n_missing = n_missing.astype(np.int64)
    n_infinite = values.shape[-1] - n_finite - n_missing
    statistics = ColumnStatistics(n_finite, mean, scatter, minimum, maximum, n_missing, n_infinite)
    return statistics.split()[0] if values.ndim == 1 else statistics


def _categorical_statistics(X: CategoricalBlock) -> ColumnStatistics:
    parts = [column_statistics(X.numbers)]
    for codes, size in zip(X.codes.T, X.sizes, strict=True):
        present = codes[codes != NO_CATEGORY]
        n_missing = len(codes) - len(present)
        one_hot = indicator_statistics(
            ones=np.bincount(present, minlength=size), n_rows=np.full(size, len(present))
        )
        parts.append(replace(one_hot, missing=np.full(size, n_missing)))
    return ColumnStatistics.concatenate(parts)


def _sparse_statistics(X: Csr) -> ColumnStatistics:
    """Compute the statistics of the stored values, and merge in those of the implicit zeros."""
    n_columns = X.shape[1]
    is_finite = np.isfinite(X.data)
    columns = X.indices[is_finite]
    values = X.data[is_finite].astype(np.float64)
    n_stored = np.bincount(X.indices, minlength=n_columns)
    n_finite = np.bincount(columns, minlength=n_columns)
    missing = np.bincount(X.indices[np.isnan(X.data)], minlength=n_columns)
    minimum = np.full(n_columns, np.inf)
    maximum = np.full(n_columns, -np.inf)
    np.minimum.at(minimum, columns, values)
    np.maximum.at(maximum, columns, values)
    divisor = np.maximum(n_finite, 1)
    with np.errstate(over="ignore", invalid="ignore"):
        mean = np.bincount(columns, values, n_columns) / divisor
        mean = np.where(minimum == maximum, minimum, mean)  # exact for constant columns
        deviations = np.subtract(values, mean[columns], out=values)
        # `bincount` sums sequentially and is less accurate than `sum`, so we correct the mean.
        correction = np.bincount(columns, deviations, n_columns) / divisor
        squares = np.bincount(columns, deviations**2, n_columns)
        scatter = np.maximum(squares - n_finite * correction**2, 0.0)
    infinite = n_stored - n_finite - missing
    stored = ColumnStatistics(
        weight=n_finite,
        mean=mean + correction,
        scatter=scatter,
        minimum=minimum,
        maximum=maximum,
        missing=missing,
        infinite=infinite,
    )
    return stored + _constants(0.0, X.shape[0] - n_stored)


# -- quantiles ------------------------------------------------------------------------------------


class Quantiles(NamedTuple):
    """Quantiles of p columns, and the number of values that each was computed from."""

    n_values: Counts  # shape (p,)
    values: Array  # shape (probabilities, p); NaN for columns that have no values

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        """Join the quantiles of different columns."""
        return cls(
            n_values=np.concatenate([part.n_values for part in parts]),
            values=np.concatenate([part.values for part in parts], axis=-1),
        )

    def take(self, columns: NDArray[np.intp]) -> Quantiles:
        """Select columns by index."""
        return Quantiles(self.n_values[columns], self.values[:, columns])


def compute_quantiles(X: Any, probabilities: Array) -> Quantiles:
    """Compute quantiles of the columns of a dense, CSR or categorical block.

    A row with a missing category is ignored in the one-hot columns of that feature. NaN is ignored
    too, and quantiles are not interpolated.
    """
    n_rows, n_columns = X.shape
    if isinstance(X, np.ndarray) and n_rows:
        return _dense_quantiles(X, probabilities)
    n_counted_rows = np.full(n_columns, n_rows)
    if isinstance(X, CategoricalBlock):
        n_missing = (X.codes == NO_CATEGORY).sum(axis=0)
        first_one_hot = X.numbers.shape[1]
        n_counted_rows[first_one_hot:] -= np.repeat(n_missing, X.sizes)
        X = X.to_csr()
    return _sparse_quantiles(scipy.sparse.csr_array(X), n_counted_rows, probabilities)


def _compute_ranks(probabilities: Array, n_values: Counts) -> Counts:
    """Return how many values of each column come before each quantile."""
    # We round before taking the ceiling, so that 0.07 * 100 = 7.000000000000001 gives 7, not 8.
    ranks = np.ceil(np.round(probabilities[:, None] * n_values, 6)).astype(np.int64) - 1
    return np.maximum(ranks, 0)


def _dense_quantiles(X: NDArray[Any], probabilities: Array) -> Quantiles:
    columns = np.array(X.T, np.result_type(X.dtype, np.float32), order="C")
    columns.sort()  # NaN comes last.
    n_values = len(X) - np.count_nonzero(np.isnan(columns), axis=1)
    quantiles = np.take_along_axis(columns.T, _compute_ranks(probabilities, n_values), axis=0)
    return Quantiles(n_values, quantiles.astype(np.float64) + 0.0)  # This turns -0.0 into 0.0.


def _sparse_quantiles(rows: Csr, n_counted_rows: Counts, probabilities: Array) -> Quantiles:
    """Compute quantiles of columns whose stored values and zeros number ``n_counted_rows``.

    A *rank* counts a column's sorted values with its implicit zeros. A *position* is an index into
    the stored values, sorted by column and then by value.
    """
    n_columns = rows.shape[1]
    is_number = ~np.isnan(rows.data)
    values = rows.data[is_number]
    columns = rows.indices[is_number]
    order = np.lexsort((values, columns))
    n_stored_numbers = np.bincount(columns, minlength=n_columns)
    column_starts = np.cumsum(n_stored_numbers) - n_stored_numbers

    # In sorted order, the implicit zeros lie between the negative and the positive values.
    n_stored_with_nan = np.bincount(rows.indices, minlength=n_columns)
    n_zeros = n_counted_rows - n_stored_with_nan
    n_negative = np.bincount(columns[values < 0.0], minlength=n_columns)
    n_values = n_stored_numbers + n_zeros

    rank = _compute_ranks(probabilities, n_values)
    is_zero = (rank >= n_negative) & (rank < n_negative + n_zeros)
    position = column_starts + np.where(rank < n_negative, rank, rank - n_zeros)
    # One appended zero stands for all implicit zeros.
    sorted_values = np.append(values[order], [0.0])
    zero_position = len(values)
    # A column without values may point past the end. Its quantiles become NaN below.
    position = np.where(is_zero, zero_position, np.minimum(position, zero_position))
    quantiles = sorted_values[position]
    return Quantiles(n_values, np.where(n_values > 0, quantiles, np.nan))
