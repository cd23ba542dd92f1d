"""The features of a private model, which are chosen from noisy histograms."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Self

import numpy as np

from dask_dml._utils.typing import Array
from dask_dml.privacy._schema import Column, Range

MAX_FEATURES = 500  # Drawing the noise for their second moments takes several seconds.
MAX_PIECES = 12


@dataclass(frozen=True)
class PrivateFeatures:
    """Features of encoded columns. Each field has one entry per feature.

    - If ``low < high``, the feature is a piece: the column, clipped to that interval. A missing
      value is replaced by the piece's ``mean``.
    - If ``low == high``, it indicates the category with that code.
    - If both are NaN, it indicates a missing value.
    """

    columns: Array
    low: Array
    high: Array
    mean: Array
    scale: Array

    def __len__(self) -> int:
        return len(self.columns)

    def __iter__(self) -> Iterator[tuple[int, float, float, float, float]]:
        fields = self.columns.astype(int), self.low, self.high, self.mean, self.scale
        return zip(*(field.tolist() for field in fields), strict=True)

    def limit(self, reach: float) -> PrivateFeatures:
        """Shorten the pieces, so that no standardized feature exceeds ``reach`` in magnitude."""
        is_piece = self.low < self.high
        width = reach * self.scale
        low = np.where(is_piece, np.maximum(self.low, self.mean - width), self.low)
        high = np.where(is_piece, np.minimum(self.high, self.mean + width), self.high)
        return replace(self, low=low, high=high)

    def compute(self, X: Array) -> Array:
        """Return the features, shape (n, d). Each row of the result depends only on its own row."""
        values = X[:, self.columns.astype(np.intp)]
        is_missing = np.isnan(values)
        pieces = np.where(is_missing, self.mean, np.clip(values, self.low, self.high))
        indicators = (values == self.low) | (is_missing & np.isnan(self.low))
        return np.where(self.low < self.high, pieces, indicators)

    def standardize(self, X: Array) -> Array:
        """Return a constant, followed by the centered and scaled features, shape (n, 1 + d)."""
        return np.column_stack([np.ones(len(X)), (self.compute(X) - self.mean) / self.scale])


@dataclass(frozen=True)
class NoisyHistogram:
    """The fractions of all people in each bin between two ``edges``, and with a missing value.

    Category k has the bin from k - 0.5 to k + 0.5.
    """

    edges: Array
    fractions: Array
    missing: float

    @classmethod
    def denoise(cls, column: Column, edges: Array, noisy: Array, std: float) -> Self:
        """Zero the fractions that cannot be told from noise. The last is that of missing values."""
        noisy = np.clip(noisy, 0.0, 1.0)
        fractions = noisy * (noisy > 2.5 * std)
        if isinstance(column, Range):
            # Keep all bins from the first to the last that is clearly occupied, and its neighbors
            # for as long as they are probably occupied.
            occupied = np.flatnonzero(noisy[:-1] > 3.0 * std)
            first, last = (occupied[0], occupied[-1]) if len(occupied) else (0, len(noisy) - 2)
            while first > 0 and noisy[first - 1] > 0.5 * std:
                first -= 1
            while last < len(noisy) - 2 and noisy[last + 1] > 0.5 * std:
                last += 1
            fractions[:-1] = 0.0
            fractions[first : last + 1] = noisy[first : last + 1]
        return cls(edges, fractions[:-1], float(fractions[-1]))

    def refine(self) -> Array:
        """Return edges for the same number of bins, narrower where the density is high."""
        # The square root keeps a frequent value, such as 0, from taking most of the bins.
        mass = np.sqrt(self.fractions * len(self.fractions)) + 0.25
        cumulative = np.append(0.0, np.cumsum(mass))
        return np.interp(np.linspace(0.0, cumulative[-1], len(self.edges)), cumulative, self.edges)

    def compute_moments(self, low: float, high: float) -> tuple[float, float]:
        """Return the mean and standard deviation of the values, clipped to an interval."""
        edges = np.clip(self.edges, low, high)
        middles = (edges[1:] + edges[:-1]) / 2.0
        variances = np.diff(edges) ** 2 / 12.0
        weights = self.fractions if self.fractions.any() else None
        mean = float(np.average(middles, weights=weights))
        variance = np.average((middles - mean) ** 2 + variances, weights=weights)
        return mean, math.sqrt(variance) or high - low

    def split(self, n_pieces: int) -> Iterator[tuple[float, float, float, float]]:
        """Yield the limits, mean and scale of up to ``n_pieces`` pieces of a numeric column."""
        cumulative = np.append(0.0, np.cumsum(np.sqrt(self.fractions)))
        inner = np.searchsorted(cumulative, cumulative[-1] * np.arange(1, n_pieces) / n_pieces)
        inner = inner[cumulative[inner] < cumulative[-1]]
        knots = sorted({*self.edges[[0, *inner, -1]].tolist()})
        for low, high in pairwise(knots):
            mean, std = self.compute_moments(low, high)
            # All pieces of a column together get the variance of a balanced indicator, 1 / 4.
            scale = 2.0 * std * math.sqrt(len(knots) - 1)
            yield low, high, mean, scale


def choose_features(
    columns: Sequence[Column], histograms: Sequence[NoisyHistogram], n_pieces: int
) -> tuple[PrivateFeatures, float]:
    """Return features, and the mean squared norm of a standardized row.

    Rare categories get no feature. Beyond `MAX_FEATURES`, the rarest of the others are dropped.
    """
    # A candidate is the fraction of people that it concerns, its variance, and its fields.
    candidates = []
    for j, (column, histogram) in enumerate(zip(columns, histograms, strict=True)):
        indicators: list[tuple[float, float]] = [(math.nan, histogram.missing)]
        if not isinstance(column, Range):
            indicators = [*enumerate(histogram.fractions.tolist()), *indicators]
        elif histogram.fractions.any():
            pieces = [*histogram.split(n_pieces)]
            candidates += [(1.0, 0.25 / len(pieces), (j, *piece)) for piece in pieces]
        candidates += [(p, p * (1.0 - p), (j, code, code, p, 1.0)) for code, p in indicators if p]
    ranks = np.argsort([-fraction for fraction, _, _ in candidates], kind="stable")
    chosen = [candidates[rank] for rank in sorted(ranks[:MAX_FEATURES])]
    fields = np.array([feature for _, _, feature in chosen], np.float64).reshape(-1, 5).T
    return PrivateFeatures(*fields), 1.0 + sum(variance for _, variance, _ in chosen)
