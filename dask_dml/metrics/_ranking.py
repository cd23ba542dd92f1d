"""Exact order statistics of many blocks: areas under curves, and quantiles.

This is a sample sort. Each block is condensed to a sorted table of its distinct values and their
total weights. The tables are cut at common splitters, and the pieces of each range of values are
merged. Equal values always fall into the same range, so ties are exact. Each range is then measured
on its own, given the weight of the ranges before it.

Several tables can be sorted at once, such as one for each class. They are kept in a dict.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.typing import Array
from dask_dml.metrics._plan import Plan, add_summaries, group_blocks

# The splitters are chosen from this many values per range and group. No range then has more than
# about 1 + 1 / _OVERSAMPLING times its share of the tables' rows.
_OVERSAMPLING = 4


class Table(NamedTuple):
    """Distinct values in ascending order, and one row of total weights for each of them."""

    values: Array
    weights: Array


Tables = dict[Any, Table]


def tabulate(values: NDArray[Any], weights: Array) -> Table:
    """Sort the values, and add up the weights of equal ones. ``weights`` has shape (n, c)."""
    values = np.asarray(values, np.float64)
    # A stable sort adds tied rows in the same order on every CPU, and is quick on sorted pieces.
    order = np.argsort(values, kind="stable")
    values, is_first = values[order], np.ones(len(values), bool)
    is_first[1:] = values[1:] != values[:-1]
    weights = weights.take(order, axis=0)
    starts = np.flatnonzero(is_first)
    if len(starts) == len(values):
        return Table(values, weights)
    return Table(values[starts], np.add.reduceat(weights, starts))


def tabulate_scores(scores: NDArray[Any], is_positive: NDArray[Any], weight: Array) -> Table:
    """Return the weights of the positive and the negative samples, from the highest score down."""
    weights = np.column_stack([weight * is_positive, weight * ~is_positive])
    return tabulate(-np.asarray(scores, np.float64), weights)


def divide(numerator: Array, denominator: Array) -> Array:
    """Divide counts elementwise, returning 0 where the denominator is 0."""
    return np.divide(numerator, denominator, out=np.zeros(len(denominator)), where=denominator != 0)


# -- the sort -----------------------------------------------------------------------------------


def _measure_in_order(
    plan: Plan, tables: Sequence[Any], measure: Callable[[Table, Array, Array], Any]
) -> Any:
    """Sort the blocks' tables, and add up ``measure(table, cumulative, total)`` over the ranges.

    ``cumulative`` holds the weights up to and including each row of the range's table, counted from
    the smallest value of all blocks. ``total`` holds the weights of all blocks.
    """
    groups = [plan.call(_merge, *tables[start:stop]) for start, stop in group_blocks(len(tables))]
    n_ranges = len(groups)
    sketches = plan.sum(plan.map(_sketch, groups, _OVERSAMPLING * n_ranges))
    splitters = plan.call(_choose_splitters, sketches, n_ranges)
    ranges = [
        plan.call(_merge, *plan.map(_select_range, groups, splitters, number))
        for number in range(n_ranges)
    ]
    weights = plan.sum(plan.map(_weigh, ranges))
    return plan.sum(
        [plan.call(_measure_range, each, measure, weights, n) for n, each in enumerate(ranges)]
    )


def _merge(*parts: Tables | None) -> Tables:
    pieces = add_summaries({}, *({key: [each[key]] for key in each} for each in parts if each))
    return {
        key: tabulate(*map(np.concatenate, zip(*own, strict=True))) if len(own) > 1 else own[0]
        for key, own in pieces.items()
    }


def _sketch(tables: Tables, size: int) -> dict[Any, list[Table]]:
    """Return evenly spaced values of each table, weighted by the number of rows they stand for."""
    sketches = {}
    for key, (values, _) in tables.items():
        step = len(values) // size + 1
        sketches[key] = [Table(values[::step].copy(), np.full((len(values[::step]), 1), step))]
    return sketches


def _choose_splitters(sketches: dict[Any, list[Table]], n_ranges: int) -> dict[Any, Array]:
    splitters = {}
    for key, own in sketches.items():
        values, counts = tabulate(*map(np.concatenate, zip(*own, strict=True)))
        shares = counts.sum() * np.arange(1, n_ranges) / n_ranges
        splitters[key] = np.append(values, np.inf)[np.searchsorted(counts.cumsum(), shares)]
    return splitters


def _select_range(tables: Tables, splitters: dict[Any, Array], number: int) -> Tables:
    selected = {}
    for key, (values, weights) in tables.items():
        bounds = [0, *np.searchsorted(values, splitters[key]), len(values)]
        rows = slice(bounds[number], bounds[number + 1])
        selected[key] = Table(values[rows].copy(), weights[rows].copy())
    return selected


def _weigh(tables: Tables) -> dict[Any, list[Array]]:
    return {key: [table.weights.sum(axis=0)] for key, table in tables.items()}


def _measure_range(
    tables: Tables, measure: Callable[..., Any], weights: dict[Any, list[Array]], number: int
) -> dict[Any, Any]:
    results = {}
    for key, table in tables.items():
        cumulative = np.sum(weights[key][:number], axis=0) + table.weights.cumsum(axis=0)
        results[key] = measure(table, cumulative, np.sum(weights[key], axis=0))
    return results


# -- areas under curves -------------------------------------------------------------------------


class Areas(NamedTuple):
    """Areas under the curves of a binary problem, and the total weights of its two classes."""

    roc_auc: float
    average_precision: float
    positive_weight: float
    negative_weight: float


def compute_areas(plan: Plan, tables: Sequence[Any], max_fpr: float | None = None) -> Any:
    """Return a dict of `Areas`, given a dict of results of `tabulate_scores` for each block.

    As in scikit-learn, the ROC AUC is NaN unless both classes are present, and the average
    precision is 0 without positive samples. ``max_fpr`` is the argument of `roc_auc_score`.
    """
    sums = _measure_in_order(plan, tables, partial(_sum_areas, max_fpr))
    return plan.call(_normalize_areas, sums, max_fpr)


def _sum_areas(max_fpr: float | None, table: Table, cumulative: Array, total: Array) -> Array:
    positive, negative = table.weights.T
    true_positives, false_positives = cumulative.T
    width = negative
    rise = positive
    if max_fpr is not None:
        width = np.clip(max_fpr * total[1] - (false_positives - negative), 0.0, negative)
        rise = positive * divide(width, negative)
    trapezoids = width * (true_positives - positive + rise / 2.0)
    steps = positive * divide(true_positives, true_positives + false_positives)
    return np.array([trapezoids.sum(), steps.sum(), positive.sum(), negative.sum()])


def _normalize_areas(sums: dict[Any, Array], max_fpr: float | None) -> dict[Any, Areas]:
    areas = {}
    for key, own in sums.items():
        roc, precision, positive, negative = map(float, own)
        auc = roc / (positive * negative) if positive > 0.0 and negative > 0.0 else np.nan
        if max_fpr is not None:  # McClish's correction maps the area of a random ranking to 0.5.
            chance = 0.5 * max_fpr**2
            auc = 0.5 * (1.0 + (auc - chance) / (max_fpr - chance))
        areas[key] = Areas(auc, precision / positive if positive else 0.0, positive, negative)
    return areas


# -- quantiles ----------------------------------------------------------------------------------


def compute_exact_quantiles(plan: Plan, tables: Sequence[Any], fractions: Sequence[float]) -> Any:
    """Return a dict of lists of weighted quantiles, given a dict of tables for each block.

    The fractions must lie strictly between 0 and 1. A quantile that falls exactly between two
    values is their mean, which is NumPy's method "averaged_inverted_cdf".
    """
    candidates = _measure_in_order(plan, tables, partial(_bracket_quantiles, fractions))
    return plan.call(_average_brackets, candidates)


def _bracket_quantiles(
    fractions: Sequence[float], table: Table, cumulative: Array, total: Array
) -> list[Array]:
    """Return the first values that reach and that exceed each fraction, or infinity if none do."""
    values = np.append(table.values, np.inf)
    brackets = []
    for fraction in fractions:
        excess = cumulative[:, 0] / total[0] - fraction if total[0] else cumulative[:, 0]
        eps = np.finfo(float).eps
        brackets.append(values[np.searchsorted(excess, [-eps, eps])])
    return [np.array(brackets)]


def _average_brackets(candidates: dict[Any, list[Array]]) -> dict[Any, list[float]]:
    return {key: np.min(own, axis=0).mean(axis=1).tolist() for key, own in candidates.items()}
