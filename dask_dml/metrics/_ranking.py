"""Exact order statistics of many blocks: areas under curves, and quantiles.

This is a sample sort. Each block is condensed to a sorted table of its distinct values and their
total weights. The tables are cut at common splitters, and the pieces of each range of values are
merged. This repeats within each range until one task can hold it. Equal values always fall into the
same range, so ties are exact. Each range is then measured on its own, given the weight of the
ranges before it.

Several tables can be sorted at once, such as one for each class. They are kept in a dict.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.collections.compute import reduce_in_tree
from dask_dml._engine.sums import Collected, add_all
from dask_dml._math.matrix.grid_counts import GRID_BITS, round_to_grid
from dask_dml._math.matrix.statistics import Moments
from dask_dml._utils.arrays import mark_run_starts
from dask_dml._utils.batches import batch_slices
from dask_dml._utils.typing import Array
from dask_dml.metrics._plan import Plan, check_weight

# The splitters of a stage are chosen from this many values of each table.
_SKETCH_VALUES = 256
_MEASURED_ROWS = 2**16  # at a time
_FINE_BITS = 16
# A query sends its tables to the driver, so more scores than this are counted on a grid.
_MAX_EXACT_SCORES = 1_000_000
_LONE_TABLE_BITS = 15
_CENTER_BITS = 32  # The last bits of a mean depend on how the rows are divided into blocks.


class Table(NamedTuple):
    """Distinct values in ascending order, and one row of total weights for each of them.

    To save memory, float32 values keep their type, and unsigned counts take the smallest that fits.
    """

    values: NDArray[Any]
    weights: NDArray[Any]

    def as_float64(self, rows: slice = slice(None)) -> Table:
        """Return rows in a type that is safe for arithmetic."""
        return Table._make(np.asarray(field[rows], np.float64) for field in self)

    def __add__(self, other: Table) -> Table:  # type: ignore[override]
        return _join_tables([self, other])


Tables = dict[Any, Table]


def tabulate(values: NDArray[Any], weights: NDArray[Any], has_runs: bool = False) -> Table:
    """Sort the values, and add up the weights of equal ones. ``weights`` has shape (n, c).

    ``has_runs`` says that the values are a few sorted pieces.
    """
    values, weights = _sort(_as_floats(values), weights, has_runs)
    is_first = mark_run_starts(values)
    if is_first.all():
        return Table(values, weights)
    sums = _add_runs(weights, np.flatnonzero(is_first))
    return Table(values[is_first], sums)


def _as_floats(values: NDArray[Any]) -> NDArray[Any]:
    return values if values.dtype == np.float32 else np.asarray(values, np.float64)


def _sort(
    values: NDArray[Any], weights: NDArray[Any], has_runs: bool
) -> tuple[NDArray[Any], NDArray[Any]]:
    are_counts = weights.dtype.kind == "u"
    if are_counts and (weights == weights[:1]).all():
        return np.sort(values), weights
    # A stable sort adds the floats of tied rows in the same order on every CPU. It is quick on
    # sorted pieces, and otherwise takes four times as long.
    order = np.argsort(values, stable=has_runs or not are_counts)
    return values[order], weights.take(order, axis=0)


def _add_runs(weights: NDArray[Any], starts: NDArray[np.intp]) -> NDArray[Any]:
    if weights.dtype.kind != "u":
        return np.add.reduceat(weights, starts)
    counts = np.add.reduceat(weights, starts, dtype=np.min_scalar_type(weights.sum()))
    return counts.astype(np.min_scalar_type(counts.max()))


def tabulate_columns(values: NDArray[Any], weight: NDArray[Any]) -> Tables:
    """Tabulate each column with the weights of the rows. A vector counts as one column."""
    columns = values.reshape(len(values), -1).T
    return {n: tabulate(column, weight[:, None]) for n, column in enumerate(columns)}


def tabulate_scores(scores: NDArray[Any], is_positive: NDArray[Any], weight: NDArray[Any]) -> Table:
    """Tabulate the weights of the positive and of the negative samples, in two columns.

    The table's values are the negated scores, so that the highest score comes first.
    """
    # The masks put each weight into the column of its class.
    weights = np.column_stack([weight * is_positive, weight * ~is_positive])
    return tabulate(-_as_floats(scores), weights)


@dataclass(frozen=True)
class ScoreGrid:
    """The bins in which scores are counted, instead of sending each; see `grid_counts`."""

    center: float = 0.0
    n_bits: int = GRID_BITS

    @classmethod
    def around(cls, scores: Moments) -> ScoreGrid:
        """Return a grid that is finest at the mean of the scores."""
        (center,) = round_to_grid(np.nan_to_num([scores.mean]), n_bits=_CENTER_BITS)
        # Among a few rows, a single false tie would show in the area.
        return cls(center, _FINE_BITS if scores.weight < 2**GRID_BITS else GRID_BITS)

    @classmethod
    def for_size(cls, n_rows: float, n_tables: int) -> ScoreGrid | None:
        """Return a grid for tables of ``n_rows`` each, or None if the driver can hold them."""
        if n_rows * n_tables <= _MAX_EXACT_SCORES:
            return None
        # Each bit doubles the number of bins.
        return cls(n_bits=max(_LONE_TABLE_BITS - round(math.log2(n_tables)), GRID_BITS))

    def coarsen(self, table: Table) -> Table:
        """Merge the rows of a table by bins. Weights are rounded too, unless they are counts."""
        table = table.as_float64()
        origins = [-self.center, -1.0]  # Scores are negated, and probabilities crowd at 1.
        is_count = table.weights == np.rint(table.weights)
        weights = np.where(is_count, table.weights, round_to_grid(table.weights, n_bits=_FINE_BITS))
        return tabulate(round_to_grid(table.values, origins, self.n_bits), weights)

    def coarsen_all(self, tables: Tables) -> Tables:
        """Apply `coarsen` to each table."""
        return {key: self.coarsen(table) for key, table in tables.items()}


def _divide(numerator: Array, denominator: Array) -> Array:
    """Divide counts elementwise, returning 0 where the denominator is 0."""
    return np.divide(numerator, denominator, out=np.zeros(len(denominator)), where=denominator != 0)


# -- the sort -----------------------------------------------------------------------------------


def _measure_in_order(
    plan: Plan, tables: Sequence[Any], measure: Callable[[Table, Array, Array], Any]
) -> Any:
    """Sort all blocks' values into ranges, and add up each ``measure(table, cumulative, total)``.

    ``cumulative`` holds the weights up to and including each row of the range's table, counted from
    the smallest value of all blocks. ``total`` holds the weights of all blocks.
    """
    groups, n_ranges = plan.size_sort(len(tables))
    parts = [plan.call(_merge, *tables[group]) for group in groups]
    ranges = plan.shuffle(parts, n_ranges, split=partial(_split_by_value, plan), merge=_merge)
    weights = plan.map(_weigh, ranges)
    *earlier_weights, total = accumulate([None, *weights], partial(plan.call, add_all))
    results = [
        plan.apply(_measure_range, range_tables, earlier, total, measure)
        for range_tables, earlier in zip(ranges, earlier_weights, strict=True)
    ]
    return plan.sum(results)


def _split_by_value(plan: Plan, parts: list[Any], edges: list[int]) -> list[list[Any]]:
    """Cut the parts into ranges of values, whose sizes are proportional to the edges' distances."""
    sketches = reduce_in_tree(partial(plan.call, _merge_sketches), plan.map(_sketch, parts))
    fractions = (np.array(edges[1:-1]) - edges[0]) / (edges[-1] - edges[0])
    splitters = plan.apply(_choose_splitters, sketches, fractions)
    return [plan.map(_select_range, parts, splitters, number) for number in range(len(edges) - 1)]


def _merge(*parts: Tables | None) -> Tables:
    """Join the tables that have the same key."""
    tables_by_key = defaultdict(list)
    for part in filter(None, parts):
        for key, table in part.items():
            tables_by_key[key].append(table)
    return {
        key: _join_tables(tables) if len(tables) > 1 else tables[0]
        for key, tables in tables_by_key.items()
    }


def _join_tables(tables: Sequence[Table]) -> Table:
    return tabulate(
        values=np.concatenate([table.values for table in tables]),
        weights=np.concatenate([table.weights for table in tables]),
        has_runs=True,
    )


def _sketch(tables: Tables) -> Tables:
    """Return evenly spaced values of each table, weighted by the number of rows they stand for."""
    sketches = {}
    for key, (values, _) in tables.items():
        step = len(values) // _SKETCH_VALUES + 1
        spaced = values[step // 2 :: step].copy()
        sketches[key] = Table(spaced, weights=np.full((len(spaced), 1), step))
    return sketches


def _merge_sketches(*parts: Tables | None) -> Tables:
    """Join sketches, and thin them out to the size of one."""
    sketches = _merge(*parts)
    fractions = (np.arange(_SKETCH_VALUES) + 0.5) / _SKETCH_VALUES
    for key, spaced in _choose_splitters(sketches, fractions).items():
        step = sketches[key].weights.sum() / _SKETCH_VALUES
        sketches[key] = Table(spaced, weights=np.full((len(spaced), 1), step))
    return sketches


def _choose_splitters(sketches: Tables, fractions: Array) -> dict[Any, Array]:
    """Return the values below which about these fractions of each table's rows lie."""
    splitters = {}
    for key, (values, counts) in sketches.items():
        positions = np.searchsorted(counts.cumsum(), counts.sum() * fractions)
        candidates = values if len(values) else np.zeros(1, values.dtype)
        splitters[key] = candidates[positions]
    return splitters


def _select_range(tables: Tables, splitters: dict[Any, Array], number: int) -> Tables:
    """Cut each sorted table at the values in ``splitters``, and return its piece ``number``."""
    selected = {}
    for key, (values, weights) in tables.items():
        bounds = [0, *np.searchsorted(values, splitters[key]), len(values)]
        rows = slice(bounds[number], bounds[number + 1])
        selected[key] = Table(values[rows].copy(), weights[rows].copy())
    return selected


def _weigh(tables: Tables) -> dict[Any, Array]:
    return {key: table.weights.sum(axis=0, dtype=np.float64) for key, table in tables.items()}


def _measure_range(
    tables: Tables,
    earlier: dict[Any, Array] | None,
    totals: dict[Any, Array],
    measure: Callable[[Table, Array, Array], Any],
) -> dict[Any, Any] | None:
    """Call ``measure(table, cumulative, total)`` on each table of one range of sorted values.

    ``earlier`` has the weights of the ranges before this one, and ``totals`` those of all ranges.
    """
    results: dict[Any, Any] = {}
    for key, table in tables.items():
        weight_so_far = earlier[key] if earlier else 0.0
        # An empty table needs a result too.
        for rows in batch_slices(max(len(table.values), 1), _MEASURED_ROWS):
            batch = table.as_float64(rows)
            cumulative = weight_so_far + batch.weights.cumsum(axis=0)
            results[key] = add_all(results.get(key), measure(batch, cumulative, totals[key]))
            weight_so_far = cumulative[-1:]
    return results or None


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
    return plan.apply(_normalize_areas, sums, max_fpr)


def _sum_areas(max_fpr: float | None, table: Table, cumulative: Array, total: Array) -> Array:
    """Return a range's part of each field of `Areas`, with both areas in units of weight.

    Each distinct score adds a trapezoid under the ROC curve, which ``max_fpr`` may cut short, and
    a step under the precision-recall curve.

    ``table`` has the weights of the positives and negatives at each score in one range of scores.
    ``cumulative`` has their running sums, including earlier ranges, and ``total`` their totals.
    """
    positive, negative = table.weights.T
    true_positives, false_positives = cumulative.T
    width = negative
    rise = positive
    if max_fpr is not None:
        _, total_negative = total
        left_edge = false_positives - negative
        width = np.clip(max_fpr * total_negative - left_edge, 0.0, negative)
        rise = positive * _divide(width, negative)
    left_height = true_positives - positive
    trapezoids = width * (left_height + rise / 2.0)
    precision = _divide(true_positives, true_positives + false_positives)
    steps = positive * precision
    return np.array([trapezoids.sum(), steps.sum(), positive.sum(), negative.sum()])


def _normalize_areas(sums: dict[Any, Array], max_fpr: float | None) -> dict[Any, Areas]:
    """Convert the totals of `_sum_areas`, which are in units of weight, to areas from 0 to 1."""
    areas = {}
    for key, totals in sums.items():
        roc_area, precision_area, positive, negative = map(float, totals)
        auc = roc_area / (positive * negative) if positive > 0.0 and negative > 0.0 else np.nan
        if max_fpr is not None:  # McClish's correction maps the area of a random ranking to 0.5.
            chance = 0.5 * max_fpr**2
            auc = 0.5 * (1.0 + (auc - chance) / (max_fpr - chance))
        average_precision = precision_area / positive if positive else 0.0
        areas[key] = Areas(auc, average_precision, positive, negative)
    return areas


# -- quantiles ----------------------------------------------------------------------------------


def compute_exact_quantiles(plan: Plan, tables: Sequence[Any], fractions: Sequence[float]) -> Any:
    """Return a dict of lists of weighted quantiles, given a dict of tables for each block.

    The fractions must lie strictly between 0 and 1. A quantile that falls exactly between two
    values is their mean, which is NumPy's method "averaged_inverted_cdf".
    """
    candidates = _measure_in_order(plan, tables, partial(_bracket_quantiles, fractions))
    return plan.apply(_average_brackets, candidates)


def _bracket_quantiles(
    fractions: Sequence[float], table: Table, cumulative: Array, total: Array
) -> list[Array]:
    """For each quantile in ``fractions``, return a lower and an upper candidate from one range.

    These are the first value whose cumulative share of the weight reaches the fraction, and the
    first that exceeds it. Infinity means that this range of the sorted values has no such value.
    The array of shape (len(fractions), 2) comes in a list that `Plan.sum` concatenates.
    """
    values = np.append(table.values, [np.inf])
    weight_so_far = cumulative[:, 0]
    total_weight = total[0]
    check_weight(total_weight)
    eps = np.finfo(float).eps
    brackets = []
    for fraction in fractions:
        excess = weight_so_far / total_weight - fraction
        # A share within `eps` of the fraction reaches it, but does not exceed it.
        first_reaching, first_exceeding = np.searchsorted(excess, [-eps, eps])
        brackets.append(values[[first_reaching, first_exceeding]])
    return Collected([np.array(brackets)])


def _average_brackets(candidates: dict[Any, list[Array]]) -> dict[Any, list[float]]:
    """Return the quantiles, given each range's result of `_bracket_quantiles`.

    Each range proposes a lower and an upper value for a quantile. The smallest proposals are the
    true ones, and the quantile is their mean.
    """
    return {
        key: np.min(brackets_by_range, axis=0).mean(axis=1).tolist()
        for key, brackets_by_range in candidates.items()
    }
