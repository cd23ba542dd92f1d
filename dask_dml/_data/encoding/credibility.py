"""Estimates how far the mean targets of a column's categories can be trusted.

This is the model of Bühlmann and Straub (1970), whose observations are here a category's means in
the folds. Rows of one fold are never compared, so copies and bursts count as noise and not as an
effect of the category, and the unit of the weights does not matter.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from dask_dml._data.encoding.folds import N_FOLDS, Folds, mark_independent_pairs
from dask_dml._data.encoding.target_sums import TargetSums, pool_all
from dask_dml._utils.arrays import positive_or_one
from dask_dml._utils.typing import Array

# The share of the target's variance that categories are taken to explain: at least, and typically.
_MIN_SHARE = 0.001
_TYPICAL_SHARE = 0.05
# Rows agree in their target if they have less than this share of its variance.
_NEGLIGIBLE_SHARE = 0.01
# A covariance is significant if it is this many standard errors above zero.
_SIGNIFICANT_ERRORS = 3.0
# Rows are crowded if a category reaches less than this share of the folds that chance would give.
_MIN_SPREAD = 1 / 3


class Credibility(NamedTuple):
    """What the folds tell about the means of the target, or of one class.

    - ``smoothing``: the best weight of the overall mean. scikit-learn's "auto" does not suit ids,
      since it trusts a category completely if its few rows happen to agree.
    - ``is_significant``: whether the means of one fold predict those of another.
    - ``do_rows_agree``: whether the rows of a category nearly all have the same target.
    - ``n_compared``: the number of categories that have rows in two independent folds.
    - ``is_crowded``: whether a category's rows sit in few folds, yet differ there in their target.
    """

    smoothing: float
    is_significant: bool
    do_rows_agree: bool
    n_compared: int
    is_crowded: bool = False


def estimate_credibility(
    sums: TargetSums, n_rows: NDArray[np.int64], label: object, folds: Folds
) -> Credibility:
    """Compare the folds of each category in ``sums``, which has ``n_rows`` rows.

    ``label`` is None for a continuous target.
    """
    # Categories of one row, often the majority, count only towards the overall moments.
    pooled = replace(sums, matrix=csr_array(sums.matrix.sum(axis=0)[None]))
    overall = pool_all(pooled.compute_moments(label))
    repeated = sums.take(np.flatnonzero(n_rows > 1))
    n_rows = n_rows[n_rows > 1]
    totals = repeated.compute_moments(label)
    by_fold = repeated.compute_fold_moments(label)
    weights = by_fold.weight
    # Each fold is centered, since targets drift in time.
    deviations = by_fold.mean - pooled.compute_fold_moments(label).mean

    # A sparse product does not wake the threads of BLAS, which would then spin.
    pairs = csr_array(mark_independent_pairs(folds))
    pair_weights = np.sum(weights * (pairs @ weights), axis=0)
    is_compared = pair_weights > 0.0
    n_compared = int(is_compared.sum())
    # Each category spends one of its rows on its mean.
    within = totals.scatter.sum() / (np.sum(totals.weight * (1.0 - 1.0 / n_rows)) or np.nan)
    do_rows_agree = bool(within < _NEGLIGIBLE_SHARE * overall.variance)
    if not (n_compared and 0.0 < overall.variance < np.inf):
        return Credibility(np.inf, False, do_rows_agree, n_compared)

    # Both counts leave out the fold of a category's first row.
    n_reached = np.count_nonzero(weights) - len(n_rows)
    n_expected = np.sum((N_FOLDS - 1) * (1.0 - (1.0 - 1.0 / N_FOLDS) ** (n_rows - 1)))
    differ_within_folds = 2 * by_fold.scatter.sum() > totals.scatter.sum()
    is_crowded = bool(differ_within_folds and n_reached < _MIN_SPREAD * n_expected)

    weights = weights[:, is_compared]
    deviations = deviations[:, is_compared] / np.sqrt(overall.variance)
    sizes = weights.sum(axis=0)
    excesses = weights * deviations
    scatter = np.sum(weights * (deviations - excesses.sum(axis=0) / sizes) ** 2)
    noise = scatter / (np.count_nonzero(weights) - n_compared)

    def estimate_share(assumed: float) -> tuple[float, float]:
        """Return the covariance of the folds, and its standard error if there is none.

        The categories get the weights that would be best for the ``assumed`` covariance.
        """
        divisors = sizes + noise / assumed
        terms = excesses / divisors
        total = np.sum(pair_weights[is_compared] / divisors**2)
        covariance = np.sum(terms * (pairs @ terms)) / total
        return covariance, np.sqrt(2.0 * np.sum(terms**2 * (pairs @ terms**2))) / total

    # The first weighting detects large differences best, the second small ones.
    estimates = [estimate_share(_TYPICAL_SHARE), estimate_share(_MIN_SHARE)]
    explained = max(estimates[0][0], _MIN_SHARE)
    return Credibility(
        smoothing=float(noise / explained),
        is_significant=any(share > _SIGNIFICANT_ERRORS * error for share, error in estimates),
        do_rows_agree=do_rows_agree,
        n_compared=n_compared,
        is_crowded=is_crowded,
    )


def _standardize_folds(sums: TargetSums, label: object) -> tuple[Array, Array]:
    """Return each category's weight and standardized mean, in the shape (N_FOLDS, n_categories)."""
    by_fold = sums.compute_fold_moments(label)
    weights = by_fold.weight
    centers = np.sum(weights * by_fold.mean, axis=1) / positive_or_one(weights.sum(axis=1))
    variance = pool_all(by_fold).variance
    if not 0.0 < variance < np.inf:
        return weights, np.zeros_like(weights)
    return weights, (by_fold.mean - centers[:, None]) / np.sqrt(variance)


def _is_sum_significant(terms: Array) -> bool:
    """Whether independent terms are positive on average. A few large ones are not enough."""
    return bool(terms.sum() > _SIGNIFICANT_ERRORS * np.sqrt(np.sum(terms**2)))


def do_neighbors_differ(
    sums: TargetSums, n_rows: NDArray[np.int64], label: object, folds: Folds
) -> bool:
    """Whether the folds agree that ordered categories differ from their neighbors.

    This estimates the nugget of a variogram, which is near 0 for a smooth effect of an amount.
    """
    weights, means = _standardize_folds(sums, label)
    excesses = weights * means
    pairs = csr_array(mark_independent_pairs(folds))
    # These are sums over the folds whose noise is independent of a fold's own.
    other_weights = np.asarray(pairs @ weights)
    other_excesses = np.asarray(pairs @ excesses)
    compared = np.flatnonzero(np.sum(weights * other_weights, axis=0))
    lower = compared[:-1:2]
    upper = compared[1::2]

    def multiply(first: NDArray[np.intp], second: NDArray[np.intp]) -> Array:
        """Estimate the products of the true means of two lists of categories."""
        products = np.sum(excesses[:, first] * other_excesses[:, second], axis=0)
        pair_weights = np.sum(weights[:, first] * other_weights[:, second], axis=0)
        return np.asarray(products / positive_or_one(pair_weights))

    shares = (multiply(lower, lower) + multiply(upper, upper)) / 2 - multiply(lower, upper)
    precisions = (1 / n_rows[lower] + 1 / n_rows[upper] + 2 * _TYPICAL_SHARE) ** -2
    terms = precisions * shares
    # The terms of a few dozen large categories vary too much, but nearly all are positive.
    is_significant = _is_sum_significant(terms) or _is_sum_significant(np.sign(terms))
    return is_significant and terms.sum() > _NEGLIGIBLE_SHARE * precisions.sum()


def does_score_add(
    scores: Array, sums: TargetSums, n_rows: NDArray[np.int64], label: object, folds: Folds
) -> bool:
    """Whether cross-fitted scores, of shape (N_FOLDS, n_categories), add to the target means."""
    weights, means = _standardize_folds(sums, label)
    excesses = weights * means
    smoothing = estimate_credibility(sums, n_rows, label, folds).smoothing
    other_weights = weights.sum(axis=0) - weights
    known = (excesses.sum(axis=0) - excesses) / positive_or_one(other_weights + smoothing)

    def remove_known(values: Array) -> Array:
        centered = values - np.sum(weights * values) / (weights.sum() or 1.0)
        slope = np.sum(weights * centered * known) / (np.sum(weights * known**2) or 1.0)
        return np.asarray(centered - slope * known)

    products = np.sum(weights * remove_known(scores) * remove_known(means), axis=0)
    # With equal variances, a few frequent categories cannot drown the many rare ones.
    return _is_sum_significant(products / np.sqrt(n_rows))
