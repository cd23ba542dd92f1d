"""Drift among rare values, which share one bin of a column's ordinary stability index."""

from __future__ import annotations

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from dask_dml._data.block_statistics import MEDIAN_RANK, Columns
from dask_dml._data.encoding.select_encoder import assign_to_bins
from dask_dml._math.matrix.statistics import Counts, Quantiles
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
    old_rare = old.rare_quantiles
    new_rare = new.rare_quantiles
    old_medians = round_to_float32(old.quantiles.values[MEDIAN_RANK])
    new_medians = round_to_float32(new.quantiles.values[MEDIAN_RANK])
    has_same_median = old_medians == new_medians
    has_rare_in_both = (old_rare.n_values > 0) & (new_rare.n_values > 0)
    effect = Effect(np.full(len(old.names), np.nan), np.ones(len(old.names)))
    for j in np.flatnonzero(has_same_median & has_rare_in_both):
        effect.size[j], effect.p_value[j] = _compare_quantiles(old_rare, new_rare, column=int(j))
    # If only one table has rare values, there are no quantiles to compare, only counts.
    is_constant_in_one = _is_constant(old) != _is_constant(new)
    for j in np.flatnonzero(has_same_median & is_constant_in_one):
        effect.size[j], effect.p_value[j] = _compare_one_sided(
            n_rare=np.array([old_rare.n_values[j], new_rare.n_values[j]], np.float64),
            n_rows=np.array([old.quantiles.n_values[j], new.quantiles.n_values[j]], np.float64),
        )
    return effect


def _compare_quantiles(old: Quantiles, new: Quantiles, column: int) -> tuple[float, float]:
    """Return a column's stability index and p-value, estimated from its quantiles.

    The old and the new quantiles are pooled, and divided into bins of about equal size. Each
    quantile stands for an equal share of its table's values.
    """
    # A quantile stands for the values since the previous one, so the first, the minimum, has none.
    points = round_to_float32(np.array([old.values[1:, column], new.values[1:, column]]))
    distinct_values, n_points = np.unique(points, return_counts=True)
    bin_of_value = assign_to_bins(n_points, _N_BINS)
    value_of_point = np.searchsorted(distinct_values, points)
    old_bins, new_bins = bin_of_value[value_of_point]
    n_bins = bin_of_value.max() + 1
    old_fractions = np.bincount(old_bins, minlength=n_bins) / len(old_bins)
    new_fractions = np.bincount(new_bins, minlength=n_bins) / len(new_bins)
    return _compare_ordered_bins(
        old_fractions * old.n_values[column], new_fractions * new.n_values[column]
    )


def _is_constant(columns: Columns) -> NDArray[np.bool_]:
    return np.asarray(columns.statistics.minimum == columns.statistics.maximum)


def _compare_one_sided(n_rare: Array, n_rows: Array) -> tuple[float, float]:
    """Return the stability index and p-value of rare values that are all in one of two tables.

    Both arguments are pairs (old, new).
    """
    # Compare how the rare values are split between the tables with how all rows are split.
    index, _ = stability_index(n_rare, n_rows)
    # Without drift, each rare value would fall into a table with this probability.
    probabilities = n_rows / n_rows.sum()
    return index, float(np.prod(probabilities**n_rare))


def compare_rare_categories(aligned: pd.DataFrame, n_values: Counts) -> tuple[float, float]:
    """Test whether categories have become more or less common; return an index and its p-value.

    Single categories may have too few rows to test, so they are sorted by their growth and pooled
    into bins, whose stability index is returned. A category that has most of the rows is left out.

    ``aligned`` has each category's old and new count, and ``n_values`` the totals of both tables.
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
    return _compare_by_growth(counts)


def _compare_by_growth(counts: NDArray[np.int64]) -> tuple[float, float]:
    """Pool categories of similar growth, and compare the bins. A row is (old count, new count)."""
    # Some categories grow by chance, so the rows that choose the bins must not also fill them.
    ranking_half = np.random.default_rng(0).binomial(counts, 0.5)
    tested_half = counts - ranking_half
    tests_both_tables = tested_half.any(axis=0).all()
    if len(counts) < 2 or not tests_both_tables:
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
    """Return the stability index of two histograms, and their Kolmogorov-Smirnov p-value.

    The chi-squared test of the index would give false alarms, since the bins may have few rows.
    """
    distance = np.abs(np.cumsum(old / old.sum() - new / new.sum())).max()
    n_effective = 1.0 / (1.0 / old.sum() + 1.0 / new.sum())
    p_value = min(2.0 * np.exp(-2.0 * n_effective * distance**2), 1.0)
    return stability_index(old, new)[0], float(p_value)


def round_to_float32(values: Array) -> Array:
    """Round to float32, so that a value does not change its bin with its dtype."""
    with np.errstate(over="ignore"):
        return values.astype(np.float32).astype(np.float64)
