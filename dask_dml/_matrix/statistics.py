"""The summary of columns: counts, means, variances and extremes, which add up, and quantiles.

Profiles, `TableVectorizer`, `ingest` and the other transformers use it. Sums of squares are taken
about the mean and merged by the formulas of Chan, Golub & LeVeque (1983), so that columns far from
zero keep their digits. Only the survey of a fit has sums of its own, `ColumnMoments`, which are
weighted and compiled.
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

# Values processed at a time, so that they stay in the processor's cache, and the fewest rows.
_TILE_VALUES = 2**16
_TILE_ROWS = 16


@dataclass(frozen=True, slots=True)
class ColumnStatistics:
    """Statistics of some rows of p columns, in arrays of shape (p,), or of one column, in numbers.

    ``+`` adds the statistics of other rows. Without arguments, they are those of no rows.
    """

    # Numbers of NaN, infinite and finite values.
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
        """Join the statistics of different columns."""
        return cls(*(np.concatenate([getattr(p, f.name) for p in parts]) for f in fields(cls)))

    @property
    def count(self) -> Counts:
        """Number of rows that are not missing."""
        count: Counts = self.n_finite + self.infinite
        return count

    @property
    def missing_shares(self) -> ColumnStatistics:
        """Statistics of columns that are 1 in the missing rows."""
        return indicators(self.missing, self.count + self.missing)

    @property
    def variance(self) -> Array:
        """Sample variance of the finite values; nan if there are fewer than two."""
        return np.where(self.n_finite > 1, self.scatter / np.maximum(self.n_finite - 1, 1), np.nan)

    @property
    def deviation(self) -> float:
        """Standard deviation of one column; half the range where squares leave that of floats."""
        if self.n_finite and 0.0 < self.scatter < math.inf:
            return math.sqrt(self.scatter / self.n_finite)
        return float(0.5 * self.maximum - 0.5 * self.minimum) if self.n_finite else 0.0

    def take(self, columns: NDArray[np.intp]) -> Self:
        """Select columns by number."""
        return type(self)(*(getattr(self, f.name)[columns] for f in fields(self)))

    def without(self, columns: NDArray[np.bool_]) -> Self:
        """Return the statistics with the rows of some columns removed."""
        none = ColumnStatistics()
        pairs = ((getattr(none, f.name), getattr(self, f.name)) for f in fields(self))
        return type(self)(*(np.where(columns, *pair) for pair in pairs))

    def __add__(self, other: Self) -> Self:
        n_finite = self.n_finite + other.n_finite
        share = other.n_finite / np.maximum(n_finite, 1)
        weight = self.n_finite * share
        with np.errstate(over="ignore", invalid="ignore"):
            apart = other.mean - self.mean
            mean = self.mean + apart * share
            between = np.where(weight > 0.0, apart * apart * weight, 0.0)
        return type(self)(
            self.missing + other.missing,
            self.infinite + other.infinite,
            n_finite,
            mean,
            self.scatter + other.scatter + between,
            np.minimum(self.minimum, other.minimum),
            np.maximum(self.maximum, other.maximum),
        )


def indicators(ones: Counts, n_rows: Counts) -> ColumnStatistics:
    """Return the statistics of columns that are 1 in some of their rows, and 0 in the others."""
    return _constants(0.0, n_rows - ones) + _constants(1.0, ones)


def _constants(value: float, n_rows: Counts) -> ColumnStatistics:
    """Return the statistics of columns with the same value in all rows."""
    none, constant = np.zeros_like(n_rows), np.full(len(n_rows), value)
    found = ColumnStatistics(none, none, n_rows, constant, np.zeros(len(n_rows)), value, value)
    return found.without(n_rows == 0)


def column_statistics(X: Any) -> ColumnStatistics:
    """Compute the statistics of the columns of one dense, CSR or categorical block.

    A row without a category counts as missing in all indicator columns of its group.
    """
    if is_csr(X):
        return _sparse_statistics(X)
    if isinstance(X, CategoricalBlock):
        parts = [column_statistics(X.numbers)]
        for codes, size in zip(X.codes.T, X.sizes, strict=True):
            known = codes[codes != NO_CATEGORY]
            found = indicators(np.bincount(known, minlength=size), np.full(size, len(known)))
            parts.append(replace(found, missing=np.full(size, len(codes) - len(known))))
        return ColumnStatistics.concatenate(parts)
    total = ColumnStatistics()
    n_tile = max(_TILE_VALUES // max(X.shape[1], 1), _TILE_ROWS)
    for start in range(0, max(len(X), 1), n_tile):
        # Sums along the memory are faster than sums of rows, and more accurate.
        total += value_statistics(np.ascontiguousarray(X[start : start + n_tile].T, np.float64))
    return total


def value_statistics(values: Array) -> ColumnStatistics:
    """Compute the statistics of one column of shape (n,), or of columns of shape (p, n)."""
    is_finite = np.isfinite(values)
    n_finite = is_finite.sum(axis=-1)
    missing = np.zeros_like(n_finite)
    chosen: Any = True
    if not is_finite.all():
        missing, chosen = np.isnan(values).sum(axis=-1), is_finite
    minimum = values.min(axis=-1, where=chosen, initial=np.inf)
    maximum = values.max(axis=-1, where=chosen, initial=-np.inf)
    divisor = np.maximum(n_finite, 1)
    with np.errstate(over="ignore", under="ignore", invalid="ignore"):  # see `deviation`
        mean = values.sum(axis=-1, where=chosen) / divisor
        if np.isinf(mean).any():  # the sum is too large, and the mean is not
            mean = (values / divisor[..., None]).sum(axis=-1, where=chosen)
        # Without this, rounding would give a constant column a variance.
        mean = np.where(minimum == maximum, minimum, mean)
        scatter = np.square(values - mean[..., None]).sum(axis=-1, where=chosen)
    infinite = values.shape[-1] - n_finite - missing
    found = missing, infinite, n_finite, mean, scatter, minimum, maximum
    return ColumnStatistics(*(found if values.ndim > 1 else (each.item() for each in found)))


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
        # `bincount` adds one value after the other, and so makes errors that `sum` does not.
        left = np.bincount(columns, values, n_columns) / divisor
        squares = np.bincount(columns, values**2, n_columns)
        scatter = np.maximum(squares - n_finite * left**2, 0.0)
    infinite = n_stored - n_finite - missing
    stored = ColumnStatistics(missing, infinite, n_finite, mean + left, scatter, minimum, maximum)
    return stored + _constants(0.0, X.shape[0] - n_stored)


# -- quantiles ------------------------------------------------------------------------------------


class Quantiles(NamedTuple):
    """Quantiles of p columns, which were found among ``n_values`` values of each."""

    n_values: Counts  # shape (p,)
    values: Array  # one row for each probability, and nan for columns without a value


def find_quantiles(X: Any, probabilities: Array) -> Quantiles:
    """Find quantiles of the columns of a dense, CSR or categorical block.

    Only values that are not zero are sorted. A row without a category has no value in the columns
    of its group.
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
    # Zeros that are not stored are between the negative and the positive values.
    n_zeros = n_known - np.bincount(rows.indices, minlength=n_columns)
    n_negative = np.bincount(columns[values < 0.0], minlength=n_columns)
    n_values = n_stored + n_zeros
    # Rounding first, so that 0.07 * 100 = 7.000000000000001 is not raised to 8.
    place = np.ceil(np.round(probabilities[:, None] * n_values, 6)).astype(np.int64) - 1
    place = np.maximum(place, 0)
    is_zero = (place >= n_negative) & (place < n_negative + n_zeros)
    at = first + np.where(place < n_negative, place, place - n_zeros)
    found = np.append(values[order], 0.0)[np.where(is_zero, -1, np.minimum(at, len(values)))]
    return Quantiles(n_values, np.where(n_values > 0, found, np.nan))
