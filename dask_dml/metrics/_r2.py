"""The sums behind R2. Training loops use them without the slow import of `sklearn.metrics`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

import numpy as np

from dask_dml._engine.sums import SumRecord
from dask_dml._math.matrix.statistics import Moments
from dask_dml._utils.typing import Array


@dataclass(frozen=True)
class SquaredErrors(SumRecord):
    """The weighted sum of squared errors of each output, and the moments of its target."""

    n_rows: int
    squares: Array
    # The targets with positive and with negative weights. Together, they might have no mean.
    added: Moments
    removed: Moments

    @classmethod
    def of(cls, y: Array, predicted: Array, weight: Array) -> Self:
        """Sum over predictions of shape (n, T). ``y`` has that shape, or a single column."""
        return cls(
            n_rows=len(y),
            squares=(weight[:, None] * (y - predicted) ** 2).sum(axis=0),
            added=measure_targets(y, np.maximum(weight, 0.0)),
            removed=measure_targets(y, np.maximum(-weight, 0.0)),
        )

    @property
    def target(self) -> Moments:
        """The moments of all targets."""
        added = self.added
        removed = self.removed
        weight = added.weight - removed.weight
        mean = added.mean + (added.mean - removed.mean) * removed.weight / (weight or np.nan)
        return Moments(weight, mean, added.sum_of_squares(mean) - removed.sum_of_squares(mean))

    @property
    def r2(self) -> Array:
        """The R2 of each output."""
        return compute_explained(self.squares, self.target.scatter, self.n_rows)


def measure_targets(y: Array, weight: Array) -> Moments:
    """Return the weighted moments of the columns of ``y``."""
    if not weight.any():
        return Moments()
    # Measuring from one of the values gives a constant target a variance of exactly 0.
    origin = y[weight.argmax()]
    shift = np.average(y - origin, axis=0, weights=weight)
    scatter = (weight[:, None] * (y - origin - shift) ** 2).sum(axis=0)
    return Moments(weight.sum(), origin + shift, scatter)


def compute_explained(error: Array, baseline_error: Array, n_rows: int) -> Array:
    """Return the fraction of the best constant's error that a model avoids, as R2 and D2 do.

    As in scikit-learn's R2, a constant target scores 1 if it is predicted exactly and otherwise 0,
    and fewer than two rows score NaN.
    """
    unexplained = np.where(error == 0.0, 0.0, 1.0)
    np.divide(error, baseline_error, out=unexplained, where=baseline_error != 0.0)
    return np.where(n_rows < 2, np.nan, 1.0 - unexplained)
