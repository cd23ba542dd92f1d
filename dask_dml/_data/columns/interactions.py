"""The choice of pairs of columns that affect a target together (Lou et al., 2013).

A model of single columns is fitted to a sample of the rows. A pair is worth its features if the
combinations of its levels improve this model on the half of the sample that they were not learnt
from.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import expit, logit

from dask_dml._data.columns.encoders import Pair, Side, TableEncoder, name_ranges
from dask_dml._data.columns.select_encoder import spread_levels
from dask_dml._utils.typing import Array

# Pairs that are chosen, and the columns of codes that may be in one: those with the most effect.
_MOST_PAIRS, _MOST_COLUMNS = 20, 40
# Ordered levels are joined to one of these numbers of ranges, whichever suits the pair. Of other
# levels, the most frequent are taken.
_RANGES, _MOST_LEVELS = (3, 8), 50
# Numbers of which there are more are no classes. Of more classes, the largest are taken.
_MOST_CLASSES = 10
# Rounds in which the model of single columns is fitted, one column after the other.
_ROUNDS = 10
# Blocks of neighbouring rows, of which every second is in the same half of the sample.
_BLOCKS = 20
# Ridge penalty of the effects of levels and combinations.
_PENALTY = 2.0


def choose_pairs(encoder: TableEncoder, drawn: pd.DataFrame, min_frequency: int) -> list[Pair]:
    """Choose pairs by a sample of the rows, whose index is their target; the best come first.

    Combinations of levels need ``min_frequency`` rows of the sample for a category.
    """
    block = encoder.encode_block(drawn, None)
    # Rows without a category have a level of their own, the last.
    codes = [own % (n + 1) for own, n in zip(block.codes.T.astype(int), block.sizes, strict=True)]
    fits = [_fit_levels(codes, *each) for each in _split_target(drawn.index)]
    effects = np.sum([own for _, _, own in fits], axis=0)
    largest = np.sort(np.argsort(-effects, kind="stable")[:_MOST_COLUMNS])
    sides = _make_sides(encoder, codes)
    coarse = {j: [np.array(side.places)[codes[j]] for side in sides[j]] for j in largest.tolist()}
    halves = _split_rows(encoder, drawn)
    judged = []
    for i, j in combinations(coarse, 2):
        for k in range(len(_RANGES)):
            shape = len(sides[i][k].names) + 1, len(sides[j][k].names) + 1
            cells = coarse[i][k] * shape[1] + coarse[j][k]
            judged.append((_find_gain(cells, math.prod(shape), halves, fits), i, j, k))
    # A pair has to gain more than the best of so many would by chance.
    least, found = math.log(max(len(judged), 1)), dict[tuple[int, int], Pair]()
    for gain, i, j, k in sorted(judged, reverse=True):
        if gain <= least or len(found) == _MOST_PAIRS:
            break
        if (i, j) not in found:
            first, second = sides[i][k], sides[j][k]
            counts = np.zeros((len(first.names) + 1, len(second.names) + 1), int)
            np.add.at(counts, (coarse[i][k], coarse[j][k]), 1)
            counts[-1] = counts[:, -1] = 0
            cells = np.flatnonzero(counts >= min_frequency)
            found[i, j] = Pair(first, second, cells.tolist())
    return [pair for pair in found.values() if pair.cells]


def _split_rows(encoder: TableEncoder, rows: pd.DataFrame) -> NDArray[np.int_]:
    """Split the rows into halves of several blocks each, in the order of the first time column.

    Neighbours, such as the rows of a day, have more in common than their columns say.
    """
    order = np.arange(len(rows))
    if time := next(iter(encoder.times.values()), None):
        order = np.argsort(time.read(rows.rename(columns=str)[time.column]), kind="stable")
    halves = np.empty(len(rows), int)
    halves[order] = np.arange(len(rows)) * _BLOCKS // len(rows) % 2
    return halves


def _make_sides(encoder: TableEncoder, codes: Sequence[NDArray[np.int_]]) -> list[list[Side]]:
    """Make coarse levels of each column of codes, with each number of ranges."""
    found: list[list[Side]] = []
    for each in encoder.encoders:
        orders = getattr(each, "orders", ())
        for k, names in enumerate(each.groups):
            label, lowest = orders[k] if k < len(orders) else (each.column, ())
            counts = np.bincount(codes[len(found)], minlength=len(names) + 1)[:-1]
            own = [_join_levels(names, label, lowest, counts, n_ranges) for n_ranges in _RANGES]
            found.append([Side(len(found), label, *side) for side in own])
    return found


def _join_levels(
    names: Sequence[str], label: str, lowest: Sequence[str], counts: NDArray[np.int_], n_ranges: int
) -> tuple[Sequence[str], Sequence[int]]:
    """Join ordered levels to ranges, and return a side's names and places."""
    n_ordered, places = len(lowest), np.zeros(1, int)
    if n_ordered > n_ranges:
        places = spread_levels(counts[:n_ordered], n_ranges)
    if np.any(places):
        edges = (np.flatnonzero(np.diff(places)) + 1).tolist()
        ranges = name_ranges(label, [lowest[at] for at in edges])
        names = [*ranges, *names[n_ordered:]]
        return names, [*places.tolist(), *range(len(ranges), len(names) + 1)]
    common = np.sort(np.argsort(-counts, kind="stable")[:_MOST_LEVELS])
    places = np.full(len(names) + 1, len(common))
    places[common] = np.arange(len(common))
    return [names[at] for at in common], places.tolist()


def _split_target(target: pd.Index) -> list[tuple[Array, bool]]:
    """Return a number with deviation 1, or an indicator of each class, and whether it is one."""
    codes, values = pd.factorize(target)
    if target.dtype.kind in "iuf" and len(values) > _MOST_CLASSES:
        y = target.to_numpy(np.float64)
        return [((y - y.mean()) / y.std(), False)]
    largest = np.argsort(-np.bincount(codes), kind="stable")[:_MOST_CLASSES]
    return [((codes == each).astype(float), True) for each in largest[len(values) == 2 :]]


def _fit_levels(
    codes: Sequence[NDArray[np.int_]], y: Array, is_class: bool
) -> tuple[Array, Array, Array]:
    """Fit an effect of each level, with Newton steps for one column after the other.

    Returns the residuals, the curvature of the loss in each row, and the effect of each column: by
    how much it improved the fit in the first round.
    """
    scores = np.full(len(y), logit((y.sum() + 1.0) / (len(y) + 2.0)) if is_class else 0.0)
    effects = np.zeros(len(codes))
    for number in range(_ROUNDS * len(codes) + 1):
        means = expit(scores) if is_class else scores
        residuals, curvatures = y - means, means * (1.0 - means) if is_class else np.ones(len(y))
        if number < _ROUNDS * len(codes):
            own = codes[number % len(codes)]
            sums = np.bincount(own, residuals)
            steps = sums / (np.bincount(own, curvatures) + _PENALTY)
            scores += steps[own]
            if number < len(codes):
                effects[number] = sums @ steps
    return residuals, curvatures, effects


def _find_gain(
    cells: NDArray[np.int_],
    n_cells: int,
    halves: NDArray[np.int_],
    fits: Sequence[tuple[Array, Array, Array]],
) -> float:
    """Return how much the effects of cells in each half of the rows improve the other's fit."""
    at, gain = cells + n_cells * halves, 0.0
    for residuals, curvatures, _ in fits:
        sums, weights = (
            np.bincount(at, own, 2 * n_cells).reshape(2, -1) for own in (residuals, curvatures)
        )
        effects = sums / (weights + _PENALTY)
        gain += float(np.sum(effects * sums[::-1] - 0.5 * effects**2 * weights[::-1]))
    return gain
