"""Detection of pairwise interactions between columns (Lou et al., 2013).

An additive model (main effects only) is fitted to a random sample of the rows, and the sample is
split in half. A pair of columns is selected if the effects of its category combinations, estimated
on one half, improve the additive model on the other half.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import expit, logit

from dask_dml._data.columns.encoders import CoarseColumn, Pair, TableEncoder, name_bins
from dask_dml._data.columns.select_encoder import assign_to_bins
from dask_dml._utils.typing import Array

# At most `_MAX_PAIRS` interactions are selected. Only the `_MAX_COLUMNS` categorical or binned
# columns with the largest main effects are considered.
_MAX_PAIRS = 20
_MAX_COLUMNS = 40
# Before two columns are crossed, their categories are reduced. Ordered categories are merged into 3
# or 8 bins, whichever reduces the loss more. A column with unordered categories keeps only its
# `_MAX_CATEGORIES` most frequent ones.
_BIN_COUNTS = (3, 8)
_MAX_CATEGORIES = 50
# A numeric target with more distinct values than this is treated as continuous. Otherwise the
# target's values are class labels, and only the `_MAX_CLASSES` most frequent classes are used.
_MAX_CLASSES = 10
# Number of backfitting passes over the columns when the additive model is fitted.
_ROUNDS = 10
# For 2-fold cross-validation, the sampled rows are cut into this many contiguous blocks, which are
# assigned to the two folds alternately.
_BLOCKS = 20
# Strength of the L2 penalty on the effects of categories and of their combinations.
_PENALTY = 2.0


def choose_pairs(encoder: TableEncoder, sample: pd.DataFrame, min_frequency: int) -> list[Pair]:
    """Select interactions from a sample of the rows, and return them with the strongest first.

    The index of ``sample`` holds the target. A combination of categories gets a feature only if it
    occurs in at least ``min_frequency`` rows of the sample.
    """
    block = encoder.encode_block(sample, None)
    # The modulo turns `NO_CATEGORY` (-1) into an extra category after the others.
    codes = [col % (n + 1) for col, n in zip(block.codes.T.astype(int), block.sizes, strict=True)]
    fits = [_fit_main_effects(codes, *each) for each in split_target(sample.index)]
    effects = np.sum([gains for _, _, gains in fits], axis=0)
    largest = np.sort(np.argsort(-effects, kind="stable")[:_MAX_COLUMNS])
    sides = _coarsen_columns(encoder, codes)
    coarse = {
        j: [np.array(side.coarse_codes)[codes[j]] for side in sides[j]] for j in largest.tolist()
    }
    halves = _split_rows(encoder, sample)
    candidates = []
    for i, j in combinations(coarse, 2):
        for k in range(len(_BIN_COUNTS)):
            shape = len(sides[i][k].names) + 1, len(sides[j][k].names) + 1
            cells = coarse[i][k] * shape[1] + coarse[j][k]
            candidates.append((_compute_gain(cells, math.prod(shape), halves, fits), i, j, k))
    # A pair is kept only if it reduces the loss by more than the best candidate would by chance,
    # which is about log(n_candidates).
    min_gain = math.log(max(len(candidates), 1))
    selected = dict[tuple[int, int], Pair]()
    for gain, i, j, k in sorted(candidates, reverse=True):
        if gain <= min_gain or len(selected) == _MAX_PAIRS:
            break
        if (i, j) not in selected:
            first = sides[i][k]
            second = sides[j][k]
            counts = np.zeros((len(first.names) + 1, len(second.names) + 1), int)
            np.add.at(counts, (coarse[i][k], coarse[j][k]), 1)
            counts[-1] = counts[:, -1] = 0
            cells = np.flatnonzero(counts >= min_frequency)
            selected[i, j] = Pair(first, second, cells.tolist())
    return [pair for pair in selected.values() if pair.cells]


def _split_rows(encoder: TableEncoder, rows: pd.DataFrame) -> NDArray[np.int_]:
    """Assign each row to cross-validation fold 0 or 1.

    The rows are sorted by the first datetime column, if there is one, and cut into blocks that
    alternate between the folds. Neighboring rows, such as those from the same day, are correlated
    beyond what their features explain, so they should stay in the same fold.
    """
    order = np.arange(len(rows))
    if time := next(iter(encoder.times.values()), None):
        order = np.argsort(time.read(rows.rename(columns=str)[time.column]), kind="stable")
    halves = np.empty(len(rows), int)
    halves[order] = np.arange(len(rows)) * _BLOCKS // len(rows) % 2
    return halves


def _coarsen_columns(
    encoder: TableEncoder, codes: Sequence[NDArray[np.int_]]
) -> list[list[CoarseColumn]]:
    """Merge each column's categories into fewer, once for each number of bins in `_BIN_COUNTS`."""
    columns: list[list[CoarseColumn]] = []
    for each in encoder.encoders:
        orders = getattr(each, "ordered_groups", ())
        for k, names in enumerate(each.groups):
            label, lowest = orders[k] if k < len(orders) else (each.column, ())
            counts = np.bincount(codes[len(columns)], minlength=len(names) + 1)[:-1]
            variants = [
                _merge_categories(names, label, lowest, counts, n_bins) for n_bins in _BIN_COUNTS
            ]
            columns.append([CoarseColumn(len(columns), label, *side) for side in variants])
    return columns


def _merge_categories(
    names: Sequence[str], label: str, lowest: Sequence[str], counts: NDArray[np.int_], n_bins: int
) -> tuple[Sequence[str], Sequence[int]]:
    """Merge ordered categories into bins, or keep only the most frequent of unordered ones.

    Returns the names of the new categories, and a list that maps each old code to its new code.
    """
    n_ordered = len(lowest)
    coarse_codes = np.zeros(1, int)
    if n_ordered > n_bins:
        coarse_codes = assign_to_bins(counts[:n_ordered], n_bins)
    if np.any(coarse_codes):
        edges = (np.flatnonzero(np.diff(coarse_codes)) + 1).tolist()
        bin_names = name_bins(label, [lowest[at] for at in edges])
        names = [*bin_names, *names[n_ordered:]]
        return names, [*coarse_codes.tolist(), *range(len(bin_names), len(names) + 1)]
    common = np.sort(np.argsort(-counts, kind="stable")[:_MAX_CATEGORIES])
    coarse_codes = np.full(len(names) + 1, len(common))
    coarse_codes[common] = np.arange(len(common))
    return [names[at] for at in common], coarse_codes.tolist()


def split_target(target: pd.Index) -> list[tuple[Array, bool]]:
    """Return the targets to fit, as (y, is_class) pairs.

    A continuous target gives one pair with the standardized target. A class target gives a 0/1
    indicator for each of the most frequent classes, or a single indicator if it is binary.
    """
    codes, values = pd.factorize(target)
    if target.dtype.kind in "iuf" and len(values) > _MAX_CLASSES:
        y = target.to_numpy(np.float64)
        return [((y - y.mean()) / y.std(), False)]
    largest = np.argsort(-np.bincount(codes), kind="stable")[:_MAX_CLASSES]
    return [((codes == each).astype(float), True) for each in largest[len(values) == 2 :]]


def _fit_main_effects(
    codes: Sequence[NDArray[np.int_]], y: Array, is_class: bool
) -> tuple[Array, Array, Array]:
    """Fit an additive model with one effect per category, by Newton steps on each column in turn.

    Returns the residual and the hessian of the loss for each row, and the importance of each
    column, measured by how much it improved the fit in the first pass.
    """
    scores = np.full(len(y), logit((y.sum() + 1.0) / (len(y) + 2.0)) if is_class else 0.0)
    effects = np.zeros(len(codes))
    for step in range(_ROUNDS * len(codes) + 1):
        means = expit(scores) if is_class else scores
        residuals = y - means
        hessians = means * (1.0 - means) if is_class else np.ones(len(y))
        if step < _ROUNDS * len(codes):
            column = codes[step % len(codes)]
            sums = np.bincount(column, residuals)
            steps = sums / (np.bincount(column, hessians) + _PENALTY)
            scores += steps[column]
            if step < len(codes):
                effects[step] = sums @ steps
    return residuals, hessians, effects


def _compute_gain(
    cells: NDArray[np.int_],
    n_cells: int,
    halves: NDArray[np.int_],
    fits: Sequence[tuple[Array, Array, Array]],
) -> float:
    """Return the cross-validated loss reduction from adding an interaction to the additive model.

    For each row, ``cells`` holds its combination of categories and ``halves`` holds its fold (0 or
    1). One effect per combination is fitted on each fold and evaluated on the other fold.
    """
    at = cells + n_cells * halves
    gain = 0.0
    for residuals, hessians, _ in fits:
        sums, weights = (
            np.bincount(at, terms, 2 * n_cells).reshape(2, -1) for terms in (residuals, hessians)
        )
        effects = sums / (weights + _PENALTY)
        gain += float(np.sum(effects * sums[::-1] - 0.5 * effects**2 * weights[::-1]))
    return gain
