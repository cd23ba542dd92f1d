"""Column statistics: mergeable counts, means, variances and extremes, as well as quantiles.

They are used by profiles, `ingest`, `TableVectorizer` and the other transformers. Sums of squares
are taken about the mean and merged with the formulas of Chan, Golub & LeVeque (1983), so columns
with a large offset lose no precision. The data summary of a fit is the exception: it uses
`ColumnMoments`, which supports sample weights and has compiled kernels.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple, Self

import numpy as np
import scipy.sparse
from numpy.typing import NDArray

from dask_dml._matrix.categorical import NO_CATEGORY, CategoricalBlock
from dask_dml._matrix.operations import Csr, is_csr
from dask_dml._utils.typing import Array

Counts = NDArray[np.int64]

# Dense blocks are processed in tiles of this many values, so that a tile stays in the CPU cache.
# A tile has at least `_TILE_ROWS` rows, however wide the block is.
_TILE_VALUES = 2**16
_TILE_ROWS = 16


@dataclass(frozen=True, slots=True)
class ColumnStatistics:
    """Statistics of p columns, as arrays of shape (p,), or of a single column, as scalars.

    ``+`` merges the statistics of two sets of rows. The default values describe zero rows.
    """

    # Counts of NaN, infinite and finite values.
    missing: Any = 0
    infinite: Any = 0
    n_finite: Any = 0
    # Mean of the finite values; 0 if there are none.
    mean: Any = 0.0
    # Sum of the squared differences between the finite values and their mean.
    scatter: Any = 0.0
    # Extremes of the finite values; inf and -inf if there are none.
    minimum: Any = math.inf
    maximum: Any = -math.inf

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        """Concatenate the statistics of different sets of columns."""
        return cls(*(np.concatenate([getattr(p, f.name) for p in parts]) for f in fields(cls)))

    @property
    def count(self) -> Counts:
        """Number of non-missing values in each column."""
        count: Counts = self.n_finite + self.infinite
        return count

    @property
    def missingness(self) -> ColumnStatistics:
        """Statistics of each column's missing-value indicator; the mean is the missing fraction."""
        return indicator_statistics(self.missing, self.count + self.missing)

    @property
    def variance(self) -> Array:
        """Sample variance of the finite values; nan if there are fewer than two."""
        return np.where(self.n_finite > 1, self.scatter / np.maximum(self.n_finite - 1, 1), np.nan)

    @property
    def deviation(self) -> float:
        """Standard deviation of a single column.

        If the sum of squares overflows or underflows, half the range is returned instead.
        """
        if self.n_finite and 0.0 < self.scatter < math.inf:
            return math.sqrt(self.scatter / self.n_finite)
        return float(0.5 * self.maximum - 0.5 * self.minimum) if self.n_finite else 0.0

    def take(self, columns: NDArray[np.intp]) -> Self:
        """Select columns by index."""
        return type(self)(*(getattr(self, f.name)[columns] for f in fields(self)))

    def without(self, columns: NDArray[np.bool_]) -> Self:
        """Return a copy in which the masked columns are reset to the statistics of zero rows."""
        empty = ColumnStatistics()
        pairs = ((getattr(empty, f.name), getattr(self, f.name)) for f in fields(self))
        return type(self)(*(np.where(columns, *pair) for pair in pairs))

    def __add__(self, other: Self) -> Self:
        n_finite = self.n_finite + other.n_finite
        fraction = other.n_finite / np.maximum(n_finite, 1)
        weight = self.n_finite * fraction
        with np.errstate(over="ignore", invalid="ignore"):
            delta = other.mean - self.mean
            mean = self.mean + delta * fraction
            between = np.where(weight > 0.0, delta * delta * weight, 0.0)
        return type(self)(
            self.missing + other.missing,
            self.infinite + other.infinite,
            n_finite,
            mean,
            self.scatter + other.scatter + between,
            np.minimum(self.minimum, other.minimum),
            np.maximum(self.maximum, other.maximum),
        )


def indicator_statistics(ones: Counts, n_rows: Counts) -> ColumnStatistics:
    """Return the statistics of binary columns, given their numbers of ones and of rows."""
    return _constants(0.0, n_rows - ones) + _constants(1.0, ones)


def _constants(value: float, n_rows: Counts) -> ColumnStatistics:
    """Return the statistics of columns with the same value in all rows."""
    zeros, constant = np.zeros_like(n_rows), np.full(len(n_rows), value)
    statistics = ColumnStatistics(
        zeros, zeros, n_rows, constant, np.zeros(len(n_rows)), value, value
    )
    return statistics.without(n_rows == 0)


def column_statistics(X: Any) -> ColumnStatistics:
    """Compute the statistics of the columns of one dense, CSR or categorical block.

    A row with a missing category counts as missing in all one-hot columns of that feature.
    """
    if is_csr(X):
        return _sparse_statistics(X)
    if isinstance(X, CategoricalBlock):
        parts = [column_statistics(X.numbers)]
        for codes, size in zip(X.codes.T, X.sizes, strict=True):
            known = codes[codes != NO_CATEGORY]
            one_hot = indicator_statistics(
                np.bincount(known, minlength=size), np.full(size, len(known))
            )
            parts.append(replace(one_hot, missing=np.full(size, len(codes) - len(known))))
        return ColumnStatistics.concatenate(parts)
    total = ColumnStatistics()
    n_tile = max(_TILE_VALUES // max(X.shape[1], 1), _TILE_ROWS)
    for start in range(0, max(len(X), 1), n_tile):
        # We transpose because NumPy sums faster and more accurately along contiguous memory.
        total += value_statistics(np.ascontiguousarray(X[start : start + n_tile].T, np.float64))
    return total


def value_statistics(values: Array) -> ColumnStatistics:
    """Compute the statistics of one column of shape (n,), or of columns of shape (p, n)."""
    is_finite = np.isfinite(values)
    n_finite = is_finite.sum(axis=-1)
    missing = np.zeros_like(n_finite)
    mask: Any = True
    if not is_finite.all():
        missing, mask = np.isnan(values).sum(axis=-1), is_finite
    minimum = values.min(axis=-1, where=mask, initial=np.inf)
    maximum = values.max(axis=-1, where=mask, initial=-np.inf)
    divisor = np.maximum(n_finite, 1)
    with np.errstate(over="ignore", under="ignore", invalid="ignore"):  # see `deviation`
        mean = values.sum(axis=-1, where=mask) / divisor
        if np.isinf(mean).any():  # The sum overflowed, so divide before summing.
            mean = (values / divisor[..., None]).sum(axis=-1, where=mask)
        # Without this, rounding would give a constant column a variance.
        mean = np.where(minimum == maximum, minimum, mean)
        scatter = np.square(values - mean[..., None]).sum(axis=-1, where=mask)
    infinite = values.shape[-1] - n_finite - missing
    statistics = missing, infinite, n_finite, mean, scatter, minimum, maximum
    return ColumnStatistics(
        *(statistics if values.ndim > 1 else (each.item() for each in statistics))
    )


def _sparse_statistics(X: Csr) -> ColumnStatistics:
    n_columns = X.shape[1]
    is_finite = np.isfinite(X.data)
    columns, values = X.indices[is_finite], X.data[is_finite].astype(np.float64)
    n_stored, n_finite = (np.bincount(each, minlength=n_columns) for each in (X.indices, columns))
    missing = np.bincount(X.indices[np.isnan(X.data)], minlength=n_columns)
    minimum, maximum = np.full(n_columns, np.inf), np.full(n_columns, -np.inf)
    np.minimum.at(minimum, columns, values)
    np.maximum.at(maximum, columns, values)
    divisor = np.maximum(n_finite, 1)
    with np.errstate(over="ignore", invalid="ignore"):
        mean = np.bincount(columns, values, n_columns) / divisor
        mean = np.where(minimum == maximum, minimum, mean)
        values -= mean[columns]
        # `bincount` sums sequentially and is less accurate than `sum`, so we correct the mean.
        correction = np.bincount(columns, values, n_columns) / divisor
        squares = np.bincount(columns, values**2, n_columns)
        scatter = np.maximum(squares - n_finite * correction**2, 0.0)
    infinite = n_stored - n_finite - missing
    stored = ColumnStatistics(
        missing, infinite, n_finite, mean + correction, scatter, minimum, maximum
    )
    return stored + _constants(0.0, X.shape[0] - n_stored)


# -- quantiles ------------------------------------------------------------------------------------


class Quantiles(NamedTuple):
    """Quantiles of p columns, and the number of values that each was computed from."""

    n_values: Counts  # shape (p,)
    values: Array  # shape (probabilities, p); NaN for columns that have no values


def compute_quantiles(X: Any, probabilities: Array) -> Quantiles:
    """Compute quantiles of the columns of a dense, CSR or categorical block.

    Only the nonzero values are sorted. A row with a missing category is ignored in the one-hot
    columns of that feature.
    """
    n_rows, n_columns = X.shape
    n_known = np.full(n_columns, n_rows)
    if isinstance(X, CategoricalBlock):
        n_missing = (X.codes == NO_CATEGORY).sum(axis=0)
        n_known[X.numbers.shape[1] :] -= np.repeat(n_missing, X.sizes)
        X = X.to_csr()
    rows = scipy.sparse.csr_array(X)
    is_known = ~np.isnan(rows.data)
    values, columns = rows.data[is_known], rows.indices[is_known]
    order = np.lexsort((values, columns))
    n_stored = np.bincount(columns, minlength=n_columns)
    first = np.cumsum(n_stored) - n_stored
    # In sorted order, the implicit zeros lie between the negative and the positive values.
    n_zeros = n_known - np.bincount(rows.indices, minlength=n_columns)
    n_negative = np.bincount(columns[values < 0.0], minlength=n_columns)
    n_values = n_stored + n_zeros
    # We round before taking the ceiling, so that 0.07 * 100 = 7.000000000000001 gives 7, not 8.
    rank = np.ceil(np.round(probabilities[:, None] * n_values, 6)).astype(np.int64) - 1
    rank = np.maximum(rank, 0)
    is_zero = (rank >= n_negative) & (rank < n_negative + n_zeros)
    at = first + np.where(rank < n_negative, rank, rank - n_zeros)
    quantiles = np.append(values[order], 0.0)[np.where(is_zero, -1, np.minimum(at, len(values)))]
    return Quantiles(n_values, np.where(n_values > 0, quantiles, np.nan))
