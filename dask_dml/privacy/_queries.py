"""The only computations on confidential rows: five sums of integers, and one cached step.

A row of ``block.X`` holds the encoded columns, then the target, and then a weight, which is 1 / k
for a person with k rows. Whatever its values, the row adds a vector whose Euclidean norm is at most
``floor(SENSITIVITY * weight)``. The floor absorbs the rounding of 1 / k, so adding or removing a
person moves a sum by at most `SENSITIVITY`.

All dot products are of integers. The largest is below 2**9 * 2**21 * 2**21, and a batch of rows
sums to at most 2**12 * 2**28. They are therefore exact in float64, and a row's result cannot depend
on the rows around it, as the rounding of BLAS otherwise does.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray
from scipy.special import expit

from dask_dml._engine.query import Block, Query, Step
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array
from dask_dml.privacy._features import MAX_FEATURES, PrivateFeatures

Sums: TypeAlias = NDArray[np.int64]

SENSITIVITY = 2**28  # The sums of up to 2**34 people fit in int64, with room for the noise.
_BATCH_ROWS = 2**12
# The last two columns of a block.
_TARGET = -2
_WEIGHT = -1
# Fixed-point scales: the integers that stand for 1 in features and in coefficients.
_FEATURE_SCALE = 2**10
_COEF_SCALE = 2**16
# The largest magnitudes of a standardized feature, a coefficient and a cached value.
_MAX_STANDARDIZED = 2**21
_MAX_COEF = 2**26
_MAX_INT16 = 2**15 - 1
# In `SecondMoments`, a row z adds 17 z_i^2 on the diagonal and 24 z_i z_j above it. Since 24^2 is
# less than 2 * 17^2, the norm of all these is at most 17 |z|^2.
_DIAGONAL = 17
_OFF_DIAGONAL = 24
_MAX_ROW_NORM = math.isqrt(SENSITIVITY // _DIAGONAL)
# The edges of the histogram of gradient norms.
NORM_EDGES = 2.0 ** np.arange(-12.0, 8.0, 0.5)


def _quantize(values: Array, limit: Array | int) -> Array:
    """Round to integers of magnitude at most ``limit``. NaN becomes 0."""
    clipped: Array = np.clip(values, -np.floor(limit), np.floor(limit))
    clipped[np.isnan(clipped)] = 0.0
    return np.rint(clipped, out=clipped)


def _sum_squares(rows: Array) -> Array:
    squares: Array = np.einsum("ij,ij->i", rows, rows)
    return squares


def _standardize(features: PrivateFeatures, X: Array) -> Array:
    """Return a constant and the standardized features, as whole numbers in fixed point."""
    if len(features) > MAX_FEATURES:
        raise ValueError(f"dot products are exact for at most {MAX_FEATURES} features")
    return _quantize(features.standardize(X) * _FEATURE_SCALE, _MAX_STANDARDIZED)


def _count(values: Array, edges: Array, weight: Array, scale: int) -> Array:
    """Return a histogram to which each value adds ``floor(scale * weight)``.

    The ``edges`` separate len(edges) + 1 bins. Missing values get an extra, last bin.
    """
    # With unsorted edges, NumPy's answer for a value would depend on the values before it.
    bins = np.where(np.isnan(values), len(edges) + 1, np.searchsorted(np.sort(edges), values))
    return np.asarray(np.bincount(bins, np.floor(scale * weight), len(edges) + 2), np.float64)


@dataclass(frozen=True)
class BoundedQuery(Query[Sums]):
    """A sum with the sensitivity `SENSITIVITY`, to be released at the zCDP cost ``rho``."""

    rho: float

    @property
    def noise_std(self) -> float:
        """The standard deviation of the noise that `rho` pays for."""
        return SENSITIVITY / math.sqrt(2.0 * self.rho)

    def __call__(self, block: Block) -> Sums:
        with np.errstate(all="ignore"):  # A warning would depend on a confidential value.
            sums = [self._sum(block, rows) for rows in batch_slices(len(block.X), _BATCH_ROWS)]
        total: Sums = np.sum(np.array(sums).astype(np.int64), axis=0)
        return total

    def _sum(self, block: Block, rows: slice) -> Array:
        raise NotImplementedError


@dataclass(frozen=True)
class ColumnHistograms(BoundedQuery):
    """A histogram of each of some columns."""

    columns: Sequence[int]
    edges: Sequence[Array]

    @property
    def scale(self) -> int:
        """What one person adds to each histogram, so that the norm is at most `SENSITIVITY`."""
        return math.isqrt(SENSITIVITY**2 // len(self.columns))

    def _sum(self, block: Block, rows: slice) -> Array:
        """Return the histograms of some rows, joined end to end."""
        values = block.X[rows].T
        weight = block.X[rows, _WEIGHT]
        pairs = zip(self.columns, self.edges, strict=True)
        return np.concatenate([_count(values[j], edges, weight, self.scale) for j, edges in pairs])

    def read(self, answer: Sums) -> list[Array]:
        """Return the number of people in each bin of each histogram."""
        n_bins = [len(edges) + 2 for edges in self.edges]  # see `_count`
        return np.split(answer / self.scale, np.cumsum(n_bins)[:-1])


@dataclass(frozen=True)
class SecondMoments(BoundedQuery):
    """The upper triangle of Z'Z, for standardized rows that are clipped to the norm ``radius``."""

    features: PrivateFeatures
    radius: float

    @property
    def scale(self) -> float:
        """The integer that stands for 1 off the diagonal."""
        return _OFF_DIAGONAL * (_MAX_ROW_NORM / self.radius) ** 2

    def _sum(self, block: Block, rows: slice) -> Array:
        """Return the upper triangle of Z.T @ Z in fixed point, for the standardized rows Z."""
        Z = _standardize(self.features, block.X[rows])
        weight = block.X[rows, _WEIGHT]
        # One factor does two things: it shrinks a row that is longer than the radius, and converts
        # to units in which the radius is `_MAX_ROW_NORM` * sqrt(weight).
        norms = np.maximum(np.sqrt(_sum_squares(Z)), self.radius * _FEATURE_SCALE)
        factors = np.nan_to_num(_MAX_ROW_NORM * np.sqrt(weight) / norms)
        Z = np.trunc(Z * factors[:, None])
        # Privacy must not depend on rounding, so drop any row that could still add too much.
        Z[_DIAGONAL * _sum_squares(Z) > SENSITIVITY * weight] = 0.0
        # Entries off the diagonal are sent once instead of twice, which allows them a larger scale.
        products: Array = (Z.T @ Z) * np.where(np.eye(Z.shape[1]), _DIAGONAL, _OFF_DIAGONAL)
        return products[np.triu_indices(Z.shape[1])]

    def read(self, answer: Sums) -> Array:
        """Convert the fixed-point sums of the upper triangle to the symmetric matrix.

        Diagonal entries were multiplied by `_DIAGONAL`, and the others by `_OFF_DIAGONAL`. Dividing
        by `scale` undoes the latter, so the diagonal needs a correction.
        """
        size = len(self.features) + 1  # with the constant
        upper = np.zeros((size, size))
        upper[np.triu_indices(size)] = answer / self.scale
        is_diagonal = np.eye(size, dtype=bool)
        return np.where(is_diagonal, upper * (_OFF_DIAGONAL / _DIAGONAL), upper + upper.T)


@dataclass(frozen=True)
class Whiten(Step):
    """Caches, as int16, each row of `SecondMoments` times a matrix, and then its shrink factor.

    `SecondMoments` shrinks a row z by the factor min(1, radius / |z|). The loss weights the row by
    the square of that factor, so that the moments describe its Hessian.
    """

    features: PrivateFeatures
    radius: float
    matrix: Array

    name = "whitened"

    def __call__(self, block: Block) -> NDArray[np.int16]:
        """Return the whitened rows in fixed point, with their shrink factors as a last column.

        Before whitening, a standardized row that is longer than `radius` is shrunk to that length.
        """
        matrix = _quantize(self.matrix * _COEF_SCALE, _MAX_COEF)
        cached = np.empty((len(block.X), matrix.shape[1] + 1), np.int16)
        with np.errstate(all="ignore"):
            for rows in batch_slices(len(cached), _BATCH_ROWS):
                Z = _standardize(self.features, block.X[rows])
                shrink_factors = self.radius * _FEATURE_SCALE / np.sqrt(_sum_squares(Z))
                # Quantizing caps the factors at 1, so rows within the radius are not changed.
                cached[rows, -1] = _quantize(shrink_factors * _MAX_INT16, _MAX_INT16)
                rounded_factors = cached[rows, -1:] / _MAX_INT16
                Z = _quantize(Z * rounded_factors, _MAX_INT16)
                cached[rows, :-1] = _quantize(Z @ matrix / _COEF_SCALE, _MAX_INT16)
        return cached


class RowResiduals(NamedTuple):
    """A batch of whitened rows, and how well an `Iterate` fits each of them."""

    whitened: Array
    norms: Array  # an integer above the norm of each whitened row
    factors: Array  # by which `Whiten` shrank each row
    residuals: Array


@dataclass(frozen=True)
class Iterate:
    """A model of the whitened features, which predicts ``(y - y_center) / y_scale``."""

    coef: Array
    is_logistic: bool
    y_center: float
    y_scale: float

    def evaluate(self, block: Block, rows: slice) -> RowResiduals:
        """Return the rows that `Whiten` has cached, with this model's residuals."""
        cached = block.kept[Whiten.name][rows]
        whitened = cached[:, :-1].astype(np.float64)
        shrink_factors = cached[:, -1] / _MAX_INT16
        coef = _quantize(self.coef * _COEF_SCALE, _MAX_COEF)
        # Undo both fixed-point scales, and the shrinking of the rows.
        scores = whitened @ coef / (_FEATURE_SCALE * _COEF_SCALE) / shrink_factors
        y = (block.X[rows, _TARGET] - self.y_center) / self.y_scale
        norms = np.floor(np.sqrt(_sum_squares(whitened))) + 1.0  # integer upper bounds
        predictions = expit(scores) if self.is_logistic else scores
        return RowResiduals(whitened, norms, shrink_factors, y - predictions)


@dataclass(frozen=True)
class GradientNorms(BoundedQuery):
    """A histogram of the norms of the rows' gradients, which guides their clipping."""

    iterate: Iterate

    def _sum(self, block: Block, rows: slice) -> Array:
        """Return a histogram of the norms of the rows' gradients."""
        _, row_norms, shrink_factors, residuals = self.iterate.evaluate(block, rows)
        # The loss weights a row by its squared shrink factor. `row_norms` already has one factor.
        gradient_norms = np.abs(shrink_factors * residuals) * row_norms / _FEATURE_SCALE
        return _count(gradient_norms, NORM_EDGES, block.X[rows, _WEIGHT], SENSITIVITY)


@dataclass(frozen=True)
class Gradient(BoundedQuery):
    """The sum of the rows' negative gradients, each clipped to the norm ``clip_norm``."""

    iterate: Iterate
    clip_norm: float

    @property
    def order(self) -> int:
        return 1

    def _sum(self, block: Block, rows: slice) -> Array:
        """Sum the rows' clipped negative gradients, in units where `clip_norm` is `SENSITIVITY`.

        Before clipping, each is the whitened row times its residual and its shrink factor.
        """
        whitened, row_norms, shrink_factors, residuals = self.iterate.evaluate(block, rows)
        if self.iterate.is_logistic:
            # Clipping alone would shrink the rows of a rare class and spare the others, which
            # biases the probabilities. We shrink a row as its less likely class would require,
            # whichever class it has. This is for accuracy, not for privacy.
            worst_residuals = np.maximum(np.abs(residuals), 1.0 - np.abs(residuals))
            worst_gradient_norms = worst_residuals * row_norms / _FEATURE_SCALE
            shrink_factors = np.minimum(shrink_factors, self.clip_norm / worst_gradient_norms)
        limits = np.floor(SENSITIVITY * block.X[rows, _WEIGHT])  # the largest norm a row may add
        multipliers = shrink_factors * residuals * limits / (self.clip_norm * _FEATURE_SCALE)
        # A row u adds a multiple m u. Capping |m| at limit // |u| is what clips the gradient.
        return _quantize(multipliers, limits // row_norms) @ whitened

    def read(self, answer: Sums) -> Array:
        """Convert the fixed-point sum back to a gradient."""
        return answer.astype(np.float64) * (self.clip_norm / SENSITIVITY)


@dataclass(frozen=True)
class Residuals(BoundedQuery):
    """The number of people in the second class, minus the number that a classifier predicts."""

    iterate: Iterate

    def _sum(self, block: Block, rows: slice) -> Array:
        residuals = self.iterate.evaluate(block, rows).residuals
        limits = np.floor(SENSITIVITY * block.X[rows, _WEIGHT])
        # A row adds one integer, which is clipped to its limit whatever the residual is.
        return np.array([_quantize(residuals * limits, limits).sum()])

    def read(self, answer: Sums) -> float:
        """Convert the fixed-point sum back to a number of people."""
        return float(answer[0] / SENSITIVITY)


# The name under which a ledger stores each query's answers, for reviewers.
LEDGER_NAMES: dict[type[BoundedQuery], str] = {
    ColumnHistograms: "Histograms",
    SecondMoments: "Moments",
    GradientNorms: "GradientNorms",
    Gradient: "Gradient",
    Residuals: "Residuals",
}
QUERIES = tuple(LEDGER_NAMES)
