"""Drift among rare values, which share one bin of a column's ordinary stability index."""

from __future__ import annotations

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.block_statistics import MEDIAN_RANK, Columns
from dask_dml._data.columns.select_encoder import assign_to_bins
from dask_dml._matrix.statistics import Counts, Quantiles
from dask_dml._utils.typing import Array
from dask_dml.inspection._effects import NOT_COMPARED, Effect, stability_index

_N_BINS = 10
# Values with fewer rows than this on average are ids, so new ones are expected.
_MIN_ROWS_PER_CATEGORY = 2


def compare_rare_numbers(old: Columns, new: Columns) -> Effect:
    """Return the stability index of each column's rare values, or NaN if it is not compared.

    If most rows of a column have one value, such as 0, all its other values are rare. That dominant
    value is the median, and must be the same in both tables.
    """
    before = old.rare_quantiles
    after = new.rare_quantiles
    old_medians = _round(old.quantiles.values[MEDIAN_RANK])
    new_medians = _round(new.quantiles.values[MEDIAN_RANK])
    is_compared = (old_medians == new_medians) & (before.n_values > 0) & (after.n_values > 0)
    effect = Effect(np.full(len(old.names), np.nan), np.ones(len(old.names)))
    for j in np.flatnonzero(is_compared):
        effect.size[j], effect.p_value[j] = _compare_quantiles(before, after, column=int(j))
    is_constant_in_one = (_is_constant(old) != _is_constant(new)) & (old_medians == new_medians)
    for j in np.flatnonzero(is_constant_in_one):
        effect.size[j], effect.p_value[j] = _compare_one_sided(
            n_rare=np.array([before.n_values[j], after.n_values[j]], np.float64),
            n_rows=np.array([old.quantiles.n_values[j], new.quantiles.n_values[j]], np.float64),
        )
    return effect


def _compare_quantiles(old: Quantiles, new: Quantiles, column: int) -> tuple[float, float]:
    """Return a column's stability index and p-value, estimated from its quantiles.

    The old and the new quantiles are pooled, and divided into bins of about equally many.
    """
    points = _round(np.array([old.values[1:, column], new.values[1:, column]]))
    values, n_points = np.unique(points, return_counts=True)
    bins = assign_to_bins(n_points, _N_BINS)[np.searchsorted(values, points)]
    n_bins = bins.max() + 1
    old_fractions, new_fractions = (np.bincount(row, minlength=n_bins) / len(row) for row in bins)
    return _compare_ordered_bins(
        old_fractions * old.n_values[column], new_fractions * new.n_values[column]
    )


def _is_constant(columns: Columns) -> NDArray[np.bool_]:
    return np.asarray(columns.statistics.minimum == columns.statistics.maximum)


def _compare_one_sided(n_rare: Array, n_rows: Array) -> tuple[float, float]:
    """Return the stability index and p-value of rare values that are all in one of two tables.

    Both arguments are pairs (old, new).
    """
    index, _ = stability_index(n_rare, n_rows)
    # Without drift, each rare value would fall into a table with this probability.
    probabilities = n_rows / n_rows.sum()
    return index, float(np.prod(probabilities**n_rare))


def compare_rare_categories(aligned: pd.DataFrame, n_values: Counts) -> tuple[float, float]:
    """Return the stability index of categories that are binned by their growth, and its p-value.

    ``aligned`` has the old and the new counts. A category that has most of the rows is left out.
    """
    # A category that a profile has not counted would seem to have disappeared.
    are_all_counted = aligned.sum().tolist() == n_values.tolist()
    if not are_all_counted or not n_values.all():
        return NOT_COMPARED
    counts = aligned.to_numpy(np.int64)
    is_dominant = 2 * counts.sum(axis=1) > counts.sum()
    counts = counts[~is_dominant]
    are_ids = counts.sum(axis=0) < _MIN_ROWS_PER_CATEGORY * np.count_nonzero(counts, axis=0)
    if are_ids.all():
        return NOT_COMPARED
    # Some categories grow by chance, so the rows that choose the bins must not also fill them.
    ranking_half = np.random.default_rng(0).binomial(counts, 0.5)
    tested_half = counts - ranking_half
    if len(counts) < 2 or not tested_half.any(axis=0).all():
        return NOT_COMPARED

    # Sort the categories by the smoothed fraction of their rows that are new.
    prior = counts[:, 1].sum() / counts.sum()
    new_fractions = (ranking_half[:, 1] + prior) / (ranking_half.sum(axis=1) + 1)
    tested_half = tested_half[np.argsort(new_fractions, kind="stable")]
    tested_half = tested_half[tested_half.any(axis=1)]
    bins = assign_to_bins(tested_half.sum(axis=1), _N_BINS)
    old, new = np.array([np.bincount(bins, column) for column in tested_half.T], np.float64)
    return _compare_ordered_bins(old, new)


def _compare_ordered_bins(old: Array, new: Array) -> tuple[float, float]:
    """Return the stability index of two histograms, with the Kolmogorov-Smirnov p-value.

    The chi-squared test of the index would give false alarms, since the bins may have few rows.
    """
    distance = np.abs(np.cumsum(old / old.sum() - new / new.sum())).max()
    n_effective = 1.0 / (1.0 / old.sum() + 1.0 / new.sum())
    p_value = min(2.0 * np.exp(-2.0 * n_effective * distance**2), 1.0)
    return stability_index(old, new)[0], float(p_value)


def _round(values: Array) -> Array:
    """Round to float32, so that a value does not change its bin with its dtype."""
    with np.errstate(over="ignore"):
        return values.astype(np.float32).astype(np.float64)
