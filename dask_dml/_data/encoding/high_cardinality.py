"""Fits the numeric features of a column that has too many categories for one-hot encoding.

With a target, they are the cross-fitted target means of `TargetEncoder`. Without one, the feature
is the category's frequency.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.encoding.category_counts import CategoryCounts
from dask_dml._data.encoding.category_table import MISSING_POSITION, CategoryTable
from dask_dml._data.encoding.credibility import estimate_credibility
from dask_dml._data.encoding.folds import N_FOLDS, ByTime, ByValues, Folds
from dask_dml._data.encoding.summaries import SummaryOptions
from dask_dml._data.encoding.target_sums import (
    MAX_TARGET_CLASSES,
    TargetSums,
    select_training_groups,
    shrink_means,
)
from dask_dml._data.values.category_keys import (
    ABSENT,
    Keys,
    hash_names,
    locate_keys,
)
from dask_dml._data.values.category_names import category_name, respell_names
from dask_dml._data.values.texts import get_buffers
from dask_dml._utils.arrays import locate_largest
from dask_dml._utils.typing import Array

# Folds are of no use if fewer than this share of the repeated categories span independent ones.
_MIN_COMPARED = 0.1
# The folds of fewer categories than this cannot show that even large differences are significant.
_MIN_TESTED = 20
# A table of up to this many categories keeps their names, and so can be exported.
MAX_EXPORTED_CATEGORIES = 50_000
# Beyond the `_ALWAYS_KEPT` most frequent categories, those whose own mean would have less than this
# weight are left out of the table. They would hardly differ from unseen ones.
_MIN_WEIGHT = 0.05
_ALWAYS_KEPT = 10_000
# A table has at most this many values for each fold, which limits it if there are many classes.
_MAX_VALUES = 2**20
# Means this many times larger than their spread stay centered, or float32 would merge them.
_MAX_OFFSET_RATIO = 1e3


@dataclass(frozen=True, eq=False)
class PackedNames:
    """Strings as two arrays, which can be saved: their UTF-8 bytes, and the offsets into these."""

    data: NDArray[np.uint8]
    offsets: NDArray[np.int64]

    def unpack(self) -> list[str]:
        """Return the strings."""
        data = self.data.tobytes()
        return [data[start:stop].decode() for start, stop in pairwise(self.offsets.tolist())]


@dataclass(frozen=True, eq=False)
class TargetMeans:
    """All that is needed to compute a column's `CategoryTable` of target means, for any folds.

    - ``sums``: a set for each key, and a last one for the rows that only count towards the prior.
    - ``labels``, ``smoothing``: for each feature, its class (None for a continuous target) and the
      weight of the prior.
    - ``for_trees``: whether the features are the means themselves, with NaN for missing values.
      Otherwise they are standardized, and missing values become 0.
    - ``folds``: how the rows were divided for ``sums``.
    - ``is_confined``: whether the categories hardly occur in two independent folds, so that a model
      could not learn from their means.
    - ``is_significant``, ``do_rows_agree``: see `Credibility`.
    - ``caveat``: any other reason to warn of these means.
    """

    features: Sequence[str]
    keys: Keys
    sums: TargetSums
    labels: Sequence[object]
    smoothing: Sequence[float]
    for_trees: bool
    folds: Folds
    is_confined: bool
    is_significant: bool
    do_rows_agree: bool
    caveat: str = ""

    def tabulate(self, folds: Sequence[int | None]) -> CategoryTable:
        """Return each category's target means, in one version for each of ``folds``.

        The version for a fold is computed from the rows outside it, and that for None from all
        rows.
        """
        n_positions = len(self.keys) + 2  # The extra two are for missing and unseen values.
        values = np.zeros((len(folds), n_positions, len(self.labels)), np.float32)
        for j, (label, smooth) in enumerate(zip(self.labels, self.smoothing, strict=True)):
            moments = self.sums.compute_moments(label)
            means, prior = shrink_means(moments, smooth)
            # The last entry is no category: it has the rows that only count towards the prior.
            spread = _compute_scale(means[:-1] - prior, moments.weight[:-1])
            scale = 1.0 if self.for_trees else spread
            for i, fold in enumerate(folds):
                values[i, : len(self.keys), j] = self._compute_effects(label, smooth, fold) / scale
            # So far the values are differences from the prior. For trees it is added back, unless
            # it is so large that float32 would round the differences away.
            if self.for_trees:
                fits_float32 = abs(prior) < _MAX_OFFSET_RATIO * spread
                values[:, :, j] += prior if fits_float32 else 0.0
                values[:, MISSING_POSITION, j] = np.nan
        return CategoryTable(self.features, self.keys, values)

    def _compute_effects(self, label: object, smooth: float, fold: int | None) -> Array:
        """Return each category's mean minus the prior, from the rows outside a fold."""
        teachers = select_training_groups(fold, N_FOLDS)
        if isinstance(self.folds, ByTime) and fold is not None:
            teachers = self.folds.mark_teachers(fold)
        moments = self.sums.compute_moments(label, teachers)
        means, prior = shrink_means(moments, smooth)
        # The prior is the mean outside the fold, so it is low if the fold's own targets are high.
        # Subtracting it avoids that leak. The last mean belongs to no category.
        effects = means[:-1] - prior
        if fold is not None and self.do_rows_agree:
            # The model would rely on this feature alone, and fail on new categories. So each
            # category is treated as unseen in one fold, which its hash selects.
            effects[self.keys % N_FOLDS == fold % N_FOLDS] = 0.0
        return effects


def has_unencoded_classes(counts: CategoryCounts) -> bool:
    """Whether the target has more classes than get a target mean."""
    labels = None if counts.target is None else counts.target.labels
    return labels is not None and len(labels) > MAX_TARGET_CLASSES


def fit_target_means(
    column: str,
    counts: CategoryCounts,
    excluded: Sequence[str],
    for_trees: bool,
    summarized: SummaryOptions,
) -> tuple[TargetMeans, PackedNames | None]:
    """Fit the target means of a column's categories, apart from the ``excluded`` ones.

    Also returns the names of the categories that are kept, or None if they are too many to export.
    """
    assert counts.target is not None
    included = counts.locate_others(excluded)
    labels = choose_labels(counts.target)
    sums = counts.target.take(included)
    n_rows = counts.counts[included]
    estimates = [estimate_credibility(sums, n_rows, label, summarized.folds) for label in labels]
    smoothing = [estimate.smoothing for estimate in estimates]
    is_significant = any(estimate.is_significant for estimate in estimates)
    are_few_compared = estimates[0].n_compared < _MIN_COMPARED * int(np.sum(n_rows > 1))
    # Weighted rows that differ only in their target are the counts of one cell, and stay together.
    may_part_rows = isinstance(summarized.folds, ByValues) and not summarized.is_weighted
    has_few_distinct_rows = may_part_rows and estimates[0].is_crowded

    kept = included[_select_worth_keeping(sums, smoothing)]
    if for_trees and not is_significant and len(kept) >= _MIN_TESTED:
        kept = kept[:0]  # Trees would split on noise, however far it is shrunk.
    elif np.isinf(smoothing).all() and not excluded:
        kept = kept[:0]  # All means equal the prior, as for ids, so no name is needed.
    kept, keys = _sort_by_key(counts, kept)

    means = TargetMeans(
        features=_name_means(column, labels, for_trees, summarized),
        keys=keys,
        sums=_pool_sums(counts, included, kept),
        labels=labels,
        smoothing=smoothing,
        for_trees=for_trees,
        folds=summarized.folds,
        is_confined=are_few_compared or has_few_distinct_rows,
        is_significant=is_significant,
        do_rows_agree=all(estimate.do_rows_agree for estimate in estimates),
    )
    return means, _pack_names(counts, kept)


def fit_word_means(
    column: str, words: CategoryCounts, for_trees: bool, summarized: SummaryOptions
) -> TargetMeans:
    """Fit the target means of words. They are summed, so even trees get them centered."""
    assert words.target is not None
    labels = choose_labels(words.target)
    included = np.arange(len(words))
    sums = words.target.take(included)
    estimates = [
        estimate_credibility(sums, words.counts, label, summarized.folds) for label in labels
    ]
    smoothing = [estimate.smoothing for estimate in estimates]
    kept = _select_worth_keeping(sums, smoothing)
    suffix = "_of_words" if for_trees else " of words"
    return TargetMeans(
        features=[name + suffix for name in _name_means(column, labels, for_trees, summarized)],
        keys=words.keys[kept],
        sums=_pool_sums(words, included, kept),
        labels=labels,
        smoothing=smoothing,
        for_trees=False,
        folds=summarized.folds,
        is_confined=not estimates[0].n_compared,
        is_significant=any(estimate.is_significant for estimate in estimates),
        do_rows_agree=False,
    )


def _name_means(
    column: str, labels: Sequence[object], for_trees: bool, summarized: SummaryOptions
) -> list[str]:
    if len(labels) > 1:
        statistics = [f"share of {category_name(label)}" for label in labels]
    else:
        statistics = ["target mean"]
    if summarized.is_weighted:
        statistics = [f"weighted {statistic}" for statistic in statistics]
    return _name_features(column, statistics, for_trees)


def _select_worth_keeping(sums: TargetSums, smoothing: Sequence[float]) -> NDArray[np.intp]:
    """Return the positions of the categories that are frequent enough for the table.

    The means of the rarest would hardly differ from the prior. ``smoothing`` is given by feature.
    """
    weights = sums.compute_weights()
    # A category's own mean has the weight n / (n + smoothing), or about n / smoothing if it is low.
    n_with_enough_rows = np.count_nonzero(weights >= _MIN_WEIGHT * min(smoothing))
    n_kept = np.clip(n_with_enough_rows, _ALWAYS_KEPT, _MAX_VALUES // len(smoothing))
    return np.sort(locate_largest(weights, int(n_kept)))


def _pool_sums(
    counts: CategoryCounts, included: NDArray[np.intp], kept: NDArray[np.intp]
) -> TargetSums:
    """Return the target sums of each ``kept`` category, and a last set that only feeds the prior.

    That set pools the other ``included`` categories and the uncounted rows. All remaining rows are
    discarded. ``kept`` and ``included`` are positions in ``counts``.
    """
    assert counts.target is not None
    prior_set = len(kept)
    discarded_set = prior_set + 1
    uncounted_position = len(counts)  # In `counts.target`, these rows follow the categories.
    destinations = np.full(counts.target.matrix.shape[0], discarded_set)
    destinations[np.append(included, uncounted_position)] = prior_set
    destinations[kept] = np.arange(len(kept))
    pooled = counts.target.pool(destinations, n_sets=discarded_set + 1)
    return pooled.take(np.arange(prior_set + 1))


def fit_frequencies(
    column: str, counts: CategoryCounts, excluded: Sequence[str], for_trees: bool
) -> tuple[CategoryTable, PackedNames | None]:
    """Tabulate the number of rows per category; unless ``for_trees``, as a scaled logarithm.

    An unseen category counts as having one row, so categories with one row need no entry. The
    ``excluded`` categories get none either.

    Also returns the names of the table's categories, or None if they are too many to export.
    """
    included = counts.locate_others(excluded)
    kept, keys = _sort_by_key(counts, included[counts.counts[included] > 1])
    n_rows = counts.counts[kept]
    if for_trees:
        frequencies = n_rows.astype(np.float64)
        if_missing = np.nan
        if_unseen = 1.0
    else:
        log_rows = np.log(n_rows)
        frequencies = log_rows / _compute_scale(log_rows, n_rows)
        if_missing = 0.0  # has no effect on a linear model
        if_unseen = 0.0  # the logarithm of one row
    values = np.append(frequencies, [if_missing, if_unseen]).astype(np.float32)
    features = _name_features(column, ["frequency"], for_trees)
    table = CategoryTable(features, keys, values.reshape(1, -1, 1))  # one fold and one feature
    return table, _pack_names(counts, kept)


def choose_labels(sums: TargetSums) -> list[object]:
    """Return the classes that get a feature each, or [None] for a continuous target.

    Of two classes, only the second gets one. Of many, only the most frequent do.
    """
    if sums.labels is None:
        return [None]
    if len(sums.labels) <= 2:
        return [sums.labels[-1]]
    largest = locate_largest(sums.count_labels(), MAX_TARGET_CLASSES)
    return list(sums.labels[np.sort(largest)])


def _name_features(column: str, statistics: Sequence[str], for_trees: bool) -> list[str]:
    if for_trees:  # LightGBM rejects feature names that contain a colon, and changes spaces.
        return [f"{column}.{statistic.replace(' ', '_')}" for statistic in statistics]
    return [f"{column}: {statistic}" for statistic in statistics]


def _compute_scale(values: Array, n_rows: NDArray[np.number]) -> float:
    """Return the root mean square over the rows, or 1 if that is zero."""
    return float(np.sqrt((n_rows * values**2).sum() / (n_rows.sum() or 1))) or 1.0


def _sort_by_key(counts: CategoryCounts, kept: NDArray[np.intp]) -> tuple[NDArray[np.intp], Keys]:
    """Sort the category positions ``kept`` by their lookup keys, and return both.

    A key is the hash of a name. A name such as "01067" gets the key of its plain spelling "1067",
    so that both spellings match, unless another category has the same plain spelling.
    """
    keys = counts.keys[kept]
    respelled, plain = respell_names(counts.names.take(kept))
    plain_keys = hash_names(plain)
    _, inverse, n_spellings = np.unique(plain_keys, return_inverse=True, return_counts=True)
    is_only_claimant = n_spellings[inverse] == 1
    is_free = is_only_claimant & (locate_keys(counts.keys, plain_keys) == ABSENT)
    keys[respelled[is_free]] = plain_keys[is_free]
    order = np.argsort(keys, kind="stable")
    return kept[order], keys[order]


def _pack_names(counts: CategoryCounts, kept: NDArray[np.intp]) -> PackedNames | None:
    if len(kept) > MAX_EXPORTED_CATEGORIES:
        return None
    data, offsets = get_buffers(counts.names.take(kept))
    return PackedNames(data.copy(), offsets)
