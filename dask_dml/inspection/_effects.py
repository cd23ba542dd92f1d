"""Effect sizes of the differences between two samples, and their significance."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.special import chdtrc

from dask_dml._math.matrix.statistics import (
    ColumnStatistics,
)
from dask_dml._utils.typing import Array

SEVERITIES = np.array(["none", "small", "moderate", "large"], dtype=object)
# The effect sizes from which a difference is rated "small", "moderate" and "large". They apply to
# standardized mean differences and to Cohen's h (Cohen 1988, where "moderate" is called "medium").
COHEN = (0.2, 0.5, 0.8)
# The values from which a population stability index is rated "small", "moderate" and "large"
# (Siddiqi 2006). The first two are equal because this index is never rated "small".
STABILITY = (0.1, 0.1, 0.25)
# This is the family-wise error rate: the probability of any false positive in a whole profile or
# comparison.
SIGNIFICANCE = 0.01
# The effect size and the p-value of a comparison that was not made.
NOT_COMPARED = np.nan, 1.0
# A relative difference between two means below this value is treated as rounding error.
_ROUNDING = 4.0 * np.finfo(np.float64).eps


class Effect(NamedTuple):
    """Effect sizes and upper bounds on their p-values, as arrays of the same shape."""

    size: Array
    p_value: Array

    def severities(self, thresholds: tuple[float, ...], n_comparisons: int) -> NDArray[np.intp]:
        """Rate each effect from 0 ("none") to 3 ("large"), as an index into `SEVERITIES`.

        An effect that is not significant after Bonferroni correction is rated 0.
        """
        severity = np.digitize(np.abs(np.nan_to_num(self.size, nan=0.0)), thresholds)
        return np.where(self.p_value * n_comparisons <= SIGNIFICANCE, severity, 0)


def mean_difference(one: ColumnStatistics, other: ColumnStatistics) -> Effect:
    """Return each column's standardized mean difference, ``other`` minus ``one``, and its p-value.

    The difference is divided by the square root of the average of the two variances (Austin 2009).
    If one of them is NaN, the other is used alone.
    """
    difference, p_value = _compare_means(one, other)
    variances = np.array([one.sample_variance, other.sample_variance])
    has_variance = ~np.isnan(variances)
    with np.errstate(divide="ignore", invalid="ignore"):
        total_variance = np.where(has_variance, variances, 0.0).sum(axis=0)
        spread = np.sqrt(total_variance / has_variance.sum(axis=0))
        return Effect(np.where(difference == 0.0, 0.0, difference / spread), p_value)


def proportion_difference(one: ColumnStatistics, other: ColumnStatistics) -> Effect:
    """Return Cohen's h of each column, 2 arcsin(sqrt(q)) - 2 arcsin(sqrt(p)), and its p-value.

    p is the mean of a 0/1 column in ``one``, and q is the mean of the same column in ``other``.
    """
    difference, p_value = _compare_means(one, other)
    # A mean outside [0, 1] is not a proportion, and gives NaN here.
    with np.errstate(invalid="ignore"):
        angles = 2.0 * (np.arcsin(np.sqrt(other.mean)) - np.arcsin(np.sqrt(one.mean)))
    return Effect(np.where(difference == 0.0, 0.0, angles), p_value)


def stability_index(one: Array, other: Array) -> tuple[float, float]:
    """Return the population stability index of two histograms with the same bins, and its p-value.

    The index is the sum over the bins of (b - a) ln(b / a), where a and b are the fractions of rows
    in the bin (Siddiqi 2006). An empty bin counts as half a row. Without drift, the index divided
    by 1 / n_one + 1 / n_other is approximately chi-squared distributed with (bins - 1) degrees of
    freedom (Yurdakul 2018). If either histogram is empty, the index is NaN and the p-value is 1.
    """
    n_one = one.sum()
    n_other = other.sum()
    if not (n_one and n_other):
        return NOT_COMPARED
    a = np.maximum(one, 0.5) / n_one
    b = np.maximum(other, 0.5) / n_other
    index = float(np.sum((b - a) * np.log(b / a)))
    if len(one) < 2:
        return index, 1.0
    chi_squared = index / (1.0 / n_one + 1.0 / n_other)
    return index, float(chdtrc(len(one) - 1, chi_squared))


def _compare_means(one: ColumnStatistics, other: ColumnStatistics) -> tuple[Array, Array]:
    """Return the difference between the means of two samples, and an upper bound on its p-value.

    The bound is Bernstein's inequality (Boucheron, Lugosi & Massart 2013, section 2.8). It assumes
    no particular distribution, and uses only the observed variance and the largest deviation from
    the mean (``reach``). Student's t-test would give false positives on small samples of rare
    binary features or of heavy-tailed data.
    """
    both = one + other
    has_values = (one.n_finite > 0) & (other.n_finite > 0)
    rounding_error = _ROUNDING * np.maximum(np.abs(one.mean), np.abs(other.mean))
    difference = other.mean - one.mean
    difference = np.where(has_values & (np.abs(difference) > rounding_error), difference, 0.0)
    reach = np.maximum(both.maximum - both.mean, both.mean - both.minimum)
    with np.errstate(divide="ignore", invalid="ignore"):
        variance_of_difference = both.variance * (1.0 / one.n_finite + 1.0 / other.n_finite)
        largest_term = reach / np.minimum(one.n_finite, other.n_finite)
        exponent = difference**2 / (
            2.0 * (variance_of_difference + largest_term * np.abs(difference) / 3.0)
        )
    p_value = np.minimum(2.0 * np.exp(-exponent), 1.0)
    return difference, np.where(difference == 0.0, 1.0, p_value)
