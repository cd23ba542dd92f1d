"""The features of a private model, which are chosen from noisy histograms."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple, Self

import numpy as np

from dask_dml._utils.typing import Array
from dask_dml.privacy._schema import Column, Range

MAX_FEATURES = 500  # Drawing the noise for their second moments takes several seconds.
MAX_PIECES = 12
# A bin counts as occupied if it exceeds the noise's standard deviation by these factors.
_CATEGORY_STDS = 2.5  # a category, or the missing values
_NUMERIC_STDS = 3.0  # a bin of a numeric column
_NEIGHBOR_STDS = 0.5  # a numeric bin next to an occupied one


class Term(NamedTuple):
    """A single one of `PrivateFeatures`."""

    column: int
    low: float
    high: float
    mean: float
    scale: float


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

    def __iter__(self) -> Iterator[Term]:
        fields = self.columns.astype(int), self.low, self.high, self.mean, self.scale
        values = [field.tolist() for field in fields]
        return map(Term._make, zip(*values, strict=True))

    def limit(self, reach: float) -> PrivateFeatures:
        """Clip the numeric features to at most ``reach`` times their scale around their mean."""
        is_piece = self.low < self.high  # The other features are indicators.
        width = reach * self.scale
        low = np.where(is_piece, np.maximum(self.low, self.mean - width), self.low)
        high = np.where(is_piece, np.minimum(self.high, self.mean + width), self.high)
        return replace(self, low=low, high=high)

    def compute(self, X: Array) -> Array:
        """Return the features, shape (n, d). Each row of the result depends only on its own row.

        A feature with low < high is its column, clipped to that interval. Any other is 1 for the
        category whose code is `low`, or for missing values if `low` is NaN.
        """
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
        """Build a histogram from ``noisy`` fractions, zeroing those that may be only noise.

        Categories are judged one by one, and so is the last fraction, that of missing values. In a
        numeric column, only the bins at both ends are zeroed.
        """
        noisy = np.clip(noisy, 0.0, 1.0)
        fractions = np.where(noisy > _CATEGORY_STDS * std, noisy, 0.0)
        if isinstance(column, Range):
            occupied = _locate_occupied_bins(noisy[:-1], std)
            fractions[:-1] = 0.0
            fractions[occupied] = noisy[occupied]
        return cls(edges, fractions[:-1], missing=float(fractions[-1]))

    def refine(self) -> Array:
        """Return edges for the same number of bins, narrower where the density is high."""
        # Each new bin gets an equal share of this mass. The square root keeps a frequent value,
        # such as 0, from taking most of the bins, and the constant leaves some for empty stretches.
        mass = np.sqrt(self.fractions * len(self.fractions)) + 0.25
        cumulative = np.append(0.0, np.cumsum(mass))
        return np.interp(np.linspace(0.0, cumulative[-1], len(self.edges)), cumulative, self.edges)

    def compute_moments(self, low: float, high: float) -> tuple[float, float]:
        """Return the mean and standard deviation of the values, clipped to an interval."""
        edges = np.clip(self.edges, low, high)
        middles = (edges[1:] + edges[:-1]) / 2.0
        variances = np.diff(edges) ** 2 / 12.0  # of a uniform distribution in each bin
        weights = self.fractions if self.fractions.any() else None
        mean = float(np.average(middles, weights=weights))
        variance = np.average((middles - mean) ** 2 + variances, weights=weights)
        std = math.sqrt(variance) if variance else high - low  # A scale must not be 0.
        return mean, std

    def split(self, column: int, n_pieces: int) -> Iterator[Term]:
        """Yield up to ``n_pieces`` pieces of a numeric column, narrower where it is dense.

        A piece is the column, clipped to the interval between two neighboring knots.
        """
        cumulative = np.append(0.0, np.cumsum(np.sqrt(self.fractions)))
        # Cut at the bin edges that give each piece an equal share. The square root makes this a
        # compromise between equal numbers of bins and equal numbers of people.
        total = cumulative[-1]
        cuts = np.searchsorted(cumulative, total * np.arange(1, n_pieces) / n_pieces)
        cuts = cuts[cumulative[cuts] < total]  # Any other cut has only empty bins above it.
        knots = sorted(set(self.edges[[0, *cuts, -1]].tolist()))
        for low, high in pairwise(knots):
            mean, std = self.compute_moments(low, high)
            # All pieces of a column together get the variance of a balanced indicator, 1 / 4.
            scale = 2.0 * std * math.sqrt(len(knots) - 1)
            yield Term(column, low=low, high=high, mean=mean, scale=scale)


def _locate_occupied_bins(noisy: Array, std: float) -> slice:
    """Return the slice from the first to the last bin that is clearly above the noise.

    It extends over neighbors that are probably occupied too. If no bin stands out, it has all bins.
    """
    occupied = np.flatnonzero(noisy > _NUMERIC_STDS * std)
    if not len(occupied):
        return slice(0, len(noisy))
    first = occupied[0]
    last = occupied[-1]
    while first > 0 and noisy[first - 1] > _NEIGHBOR_STDS * std:
        first -= 1
    while last < len(noisy) - 1 and noisy[last + 1] > _NEIGHBOR_STDS * std:
        last += 1
    return slice(first, last + 1)


class _CandidateTerm(NamedTuple):
    term: Term
    fraction: float  # of the people that it concerns
    variance: float  # after standardization


def _propose_terms(
    index: int, column: Column, histogram: NoisyHistogram, n_pieces: int
) -> Iterator[_CandidateTerm]:
    """Yield the candidate features of column ``index``.

    A numeric column gives linear pieces, and a categorical one an indicator for each category that
    occurs. An indicator of missing values comes last, if there are any.
    """
    if not isinstance(column, Range):
        for code, fraction in enumerate(histogram.fractions.tolist()):
            if fraction:
                yield _propose_indicator(index, code, fraction)
    elif histogram.fractions.any():
        pieces = list(histogram.split(index, n_pieces))
        for piece in pieces:  # `split` scales them to a total variance of 0.25.
            yield _CandidateTerm(piece, fraction=1.0, variance=0.25 / len(pieces))
    if histogram.missing:
        yield _propose_indicator(index, math.nan, histogram.missing)


def _propose_indicator(index: int, code: float, fraction: float) -> _CandidateTerm:
    """Return the indicator of a category in column ``index``; the code NaN means missing."""
    term = Term(index, low=code, high=code, mean=fraction, scale=1.0)
    return _CandidateTerm(term, fraction, variance=fraction * (1.0 - fraction))


def choose_features(
    columns: Sequence[Column], histograms: Sequence[NoisyHistogram], n_pieces: int
) -> tuple[PrivateFeatures, float]:
    """Return features, and the mean squared norm of a standardized row.

    Rare categories get no feature. Beyond `MAX_FEATURES`, the rarest of the others are dropped.
    """
    candidates: list[_CandidateTerm] = []
    for j, (column, histogram) in enumerate(zip(columns, histograms, strict=True)):
        candidates.extend(_propose_terms(j, column, histogram, n_pieces))
    by_frequency = np.argsort([-candidate.fraction for candidate in candidates], kind="stable")
    chosen = [candidates[index] for index in sorted(by_frequency[:MAX_FEATURES])]

    terms = np.array([candidate.term for candidate in chosen], np.float64)
    fields = terms.reshape(-1, len(Term._fields)).T  # There may be no terms at all.
    # The 1 is for the constant feature.
    mean_squared_norm = 1.0 + sum(candidate.variance for candidate in chosen)
    return PrivateFeatures(*fields), mean_squared_norm
