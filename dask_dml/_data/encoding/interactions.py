"""Detection of pairwise interactions between columns (Lou et al., 2013).

An additive model (main effects only) is fitted to a random sample of the rows, and the sample is
split in half. A pair of columns is selected if the effects of its category combinations, estimated
on one half, improve the additive model on the other half.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import combinations
from typing import NamedTuple

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import expit, logit

from dask_dml._data.encoding.encoders import CoarseColumn, Pair, TableEncoder, name_bins
from dask_dml._data.encoding.select_encoder import assign_to_bins
from dask_dml._utils.arrays import locate_largest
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


class NumericTarget(NamedTuple):
    """A continuous target, or the 0/1 indicator of one class."""

    y: Array
    is_class: bool


class _AdditiveFit(NamedTuple):
    """Each row's residual and hessian, and how much each column gained in the first pass."""

    residuals: Array
    hessians: Array
    importances: Array


class _Candidate(NamedTuple):
    """A pair of columns. ``variant`` is the index of their number of bins in `_BIN_COUNTS`."""

    gain: float
    first: int
    second: int
    variant: int


class _CoarseSample(NamedTuple):
    """A coarse column, and its code for each sampled row."""

    column: CoarseColumn
    codes: NDArray[np.int_]

    @property
    def n_codes(self) -> int:
        return len(self.column.names) + 1  # The last code is for the dropped categories.


def choose_pairs(
    encoder: TableEncoder, sample: pd.DataFrame, y: pd.Index, min_frequency: int
) -> list[Pair]:
    """Select interactions from a sample of the rows, and return them with the strongest first.

    A combination of categories gets a feature only if it occurs in at least ``min_frequency`` rows
    of the sample.
    """
    block = encoder.encode_block(sample, inspect=None)
    # The modulo turns `NO_CATEGORY` (-1) into an extra category after the others.
    codes = [block.codes[:, j].astype(int) % (size + 1) for j, size in enumerate(block.sizes)]
    fits = [_fit_main_effects(codes, target) for target in split_target(y)]
    importances = np.sum([fit.importances for fit in fits], axis=0)

    # Each important column is coarsened in several variants, one for each number of bins.
    variants = _coarsen_columns(encoder, codes)
    coarse = {}
    for j in _select_largest(importances, _MAX_COLUMNS).tolist():
        coarse[j] = [
            _CoarseSample(column, np.array(column.coarse_codes)[codes[j]]) for column in variants[j]
        ]

    folds = _split_rows(encoder, sample)
    candidates = _score_candidates(coarse, folds, fits)
    pairs = []
    for candidate in _select_candidates(candidates):
        first = coarse[candidate.first][candidate.variant]
        second = coarse[candidate.second][candidate.variant]
        pairs.append(_make_pair(first, second, min_frequency))
    return [pair for pair in pairs if pair.cells]


def _select_largest(values: NDArray[np.number], n_values: int) -> NDArray[np.intp]:
    """Return the positions of the largest values, in increasing order."""
    return np.sort(locate_largest(values, n_values))


def _score_candidates(
    coarse: dict[int, list[_CoarseSample]], folds: NDArray[np.int_], fits: Sequence[_AdditiveFit]
) -> list[_Candidate]:
    """Compute the gain of each pair of columns, given as ``coarse[column][variant]``."""
    candidates = []
    for first, second in combinations(coarse, 2):
        for variant in range(len(_BIN_COUNTS)):
            gain = _compute_gain(coarse[first][variant], coarse[second][variant], folds, fits)
            candidates.append(_Candidate(gain, first, second, variant))
    return candidates


def _select_candidates(candidates: Sequence[_Candidate]) -> list[_Candidate]:
    """Return the strongest pairs of columns, each in its best variant."""
    # A pair is kept only if it reduces the loss by more than the best candidate would by chance,
    # which is about log(n_candidates).
    min_gain = math.log(max(len(candidates), 1))
    selected: dict[tuple[int, int], _Candidate] = {}
    # The largest gains come first, so the first variant of a pair is its best.
    for candidate in sorted(candidates, reverse=True):
        if candidate.gain <= min_gain or len(selected) == _MAX_PAIRS:
            break
        selected.setdefault((candidate.first, candidate.second), candidate)
    return list(selected.values())


def _make_pair(first: _CoarseSample, second: _CoarseSample, min_frequency: int) -> Pair:
    """Cross two columns, keeping the combinations that have at least ``min_frequency`` rows."""
    counts = np.zeros((first.n_codes, second.n_codes), int)
    np.add.at(counts, (first.codes, second.codes), 1)
    # The last code of each column stands for its dropped categories, which get no features.
    counts[-1, :] = 0
    counts[:, -1] = 0
    cells = np.flatnonzero(counts >= min_frequency)
    return Pair(first.column, second.column, cells.tolist())


def _split_rows(encoder: TableEncoder, rows: pd.DataFrame) -> NDArray[np.int_]:
    """Assign each row to cross-validation fold 0 or 1.

    The rows are sorted by the first datetime column, if there is one, and cut into blocks that
    alternate between the folds. Neighboring rows, such as those from the same day, are correlated
    beyond what their features explain, so they should stay in the same fold.
    """
    order = np.arange(len(rows))
    if encoder.times:
        time_encoder = next(iter(encoder.times.values()))
        times = time_encoder.read(rows.rename(columns=str)[time_encoder.column])
        order = np.argsort(times, kind="stable")
    blocks = np.arange(len(rows)) * _BLOCKS // len(rows)
    folds = np.empty(len(rows), int)
    folds[order] = blocks % 2
    return folds


def _coarsen_columns(
    encoder: TableEncoder, codes: Sequence[NDArray[np.int_]]
) -> list[list[CoarseColumn]]:
    """Merge each column's categories into fewer, once for each number of bins in `_BIN_COUNTS`.

    ``codes`` has one array for each group of one-hot features. An encoder may make several groups,
    such as the month and the weekday of a time, and each counts as a column here.
    """
    variants_by_column: list[list[CoarseColumn]] = []
    for column_encoder in encoder.encoders:
        ordered_groups = getattr(column_encoder, "ordered_groups", ())
        for k, names in enumerate(column_encoder.groups):
            # An encoder lists its ordered groups first. The others have no edges.
            label, lower_edges = (
                ordered_groups[k] if k < len(ordered_groups) else (column_encoder.column, ())
            )
            position = len(variants_by_column)
            # The last code, for rows without a category, is not counted.
            counts = np.bincount(codes[position], minlength=len(names) + 1)[:-1]
            group = _Group(position, label, names, lower_edges=lower_edges, counts=counts)
            variants_by_column.append([_coarsen(group, n_bins) for n_bins in _BIN_COUNTS])
    return variants_by_column


class _Group(NamedTuple):
    """A column of codes. Its ordered categories, if any, come first and have ``lower_edges``."""

    position: int
    label: str
    names: Sequence[str]
    lower_edges: Sequence[str]
    counts: NDArray[np.int_]


def _coarsen(group: _Group, n_bins: int) -> CoarseColumn:
    """Merge ordered categories into bins, or keep only the most frequent of unordered ones.

    Ordered categories count as unordered if they are too few to merge, or would fill a single bin.
    """
    n_ordered = len(group.lower_edges)
    if n_ordered > n_bins:
        bins = assign_to_bins(group.counts[:n_ordered], n_bins)
        has_several_bins = bins.max() > 0
        if has_several_bins:
            return _merge_into_bins(group, bins)
    frequent = _select_largest(group.counts, _MAX_CATEGORIES)
    # The other categories share one last code with the rows that have no category.
    coarse_codes = np.full(len(group.names) + 1, len(frequent))
    coarse_codes[frequent] = np.arange(len(frequent))
    names = [group.names[code] for code in frequent]
    return CoarseColumn(group.position, group.label, names, coarse_codes.tolist())


def _merge_into_bins(group: _Group, bins: NDArray[np.intp]) -> CoarseColumn:
    """Put the ordered categories into ``bins``, and keep the others, such as "missing".

    The ordered categories come first in the group, and ``bins`` has the bin number of each.
    """
    bin_starts = np.flatnonzero(np.diff(bins)) + 1
    bin_names = name_bins(group.label, [group.lower_edges[code] for code in bin_starts.tolist()])
    names = [*bin_names, *group.names[len(bins) :]]
    # There is one more code than names, for the rows that have no category.
    other_codes = range(len(bin_names), len(names) + 1)
    return CoarseColumn(group.position, group.label, names, [*bins.tolist(), *other_codes])


def split_target(target: pd.Index) -> list[NumericTarget]:
    """Convert a target to the numeric targets on which interactions are scored.

    A continuous target is standardized. A class target gives an indicator for each of the most
    frequent classes, or only for the rarer one if it is binary.
    """
    codes, values = pd.factorize(target)
    if target.dtype.kind in "iuf" and len(values) > _MAX_CLASSES:
        y = target.to_numpy(np.float64)
        return [NumericTarget((y - y.mean()) / y.std(), is_class=False)]
    classes = locate_largest(np.bincount(codes), _MAX_CLASSES)
    if len(values) == 2:
        classes = classes[1:]
    return [NumericTarget((codes == code).astype(float), is_class=True) for code in classes]


def _fit_main_effects(codes: Sequence[NDArray[np.int_]], target: NumericTarget) -> _AdditiveFit:
    """Fit an additive model with one effect per category, by Newton steps column by column."""
    y = target.y
    # A class starts from its smoothed log-odds. A continuous target is already centered.
    baseline = logit((y.sum() + 1.0) / (len(y) + 2.0)) if target.is_class else 0.0
    scores = np.full(len(y), baseline)
    importances = np.zeros(len(codes))
    for iteration in range(_ROUNDS):
        for j, column_codes in enumerate(codes):
            residuals, hessians = _differentiate(target, scores)
            residual_sums = np.bincount(column_codes, residuals)
            steps = residual_sums / (np.bincount(column_codes, hessians) + _PENALTY)
            scores += steps[column_codes]
            if iteration == 0:
                importances[j] = residual_sums @ steps  # about twice the decrease of the loss
    residuals, hessians = _differentiate(target, scores)
    return _AdditiveFit(residuals, hessians, importances)


def _differentiate(target: NumericTarget, scores: Array) -> tuple[Array, Array]:
    """Return the residuals and hessians of the squared loss, or of the log loss for a class."""
    if not target.is_class:
        return target.y - scores, np.ones(len(scores))
    probabilities = expit(scores)
    return target.y - probabilities, probabilities * (1.0 - probabilities)


def _compute_gain(
    first: _CoarseSample,
    second: _CoarseSample,
    folds: NDArray[np.int_],
    fits: Sequence[_AdditiveFit],
) -> float:
    """Return the cross-validated loss reduction from adding an interaction to the additive model.

    ``folds`` is 0 or 1 for each row. One effect per combination of categories (a *cell*) is fitted
    on each fold, and evaluated by the second-order expansion of the loss on the other fold.
    """
    n_cells = first.n_codes * second.n_codes
    cells = first.codes * second.n_codes + second.codes
    slots = folds * n_cells + cells
    gain = 0.0
    for fit in fits:
        # These have a row for each fold.
        residual_sums = np.bincount(slots, fit.residuals, minlength=2 * n_cells).reshape(2, n_cells)
        hessian_sums = np.bincount(slots, fit.hessians, minlength=2 * n_cells).reshape(2, n_cells)
        effects = residual_sums / (hessian_sums + _PENALTY)
        other_fold_residuals = residual_sums[::-1]
        other_fold_hessians = hessian_sums[::-1]
        cell_gains = effects * other_fold_residuals - 0.5 * effects**2 * other_fold_hessians
        gain += float(np.sum(cell_gains))
    return gain
