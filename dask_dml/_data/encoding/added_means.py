"""Target means that are added to a column's encoding: those of its words, or of its whole numbers.

Unless the user asks for them, the folds must show that they predict what the encoding does not.
They use only the safest folds, since the column can do without them.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pyarrow as pa
from numpy.polynomial import Polynomial
from pyarrow import compute
from scipy.special import chdtri

from dask_dml._data.encoding.category_counts import CategoryCounts
from dask_dml._data.encoding.credibility import (
    do_neighbors_differ,
    does_score_add,
    estimate_credibility,
)
from dask_dml._data.encoding.encoders import (
    HighCardinalityEncoder,
    NumberEncoder,
    WordMeansEncoder,
)
from dask_dml._data.encoding.folds import N_FOLDS, ByValues
from dask_dml._data.encoding.high_cardinality import (
    TargetMeans,
    choose_labels,
    fit_target_means,
    fit_word_means,
    has_unencoded_classes,
)
from dask_dml._data.encoding.select_encoder import (
    NUMBERED_ID,
    EncoderChoice,
    EncoderOptions,
    cannot_encode,
)
from dask_dml._data.encoding.summaries import FEW_NUMBERS, TableSummary
from dask_dml._data.encoding.target_sums import pool_all
from dask_dml._data.encoding.words import count_words, have_several_words, score_texts

_N_RAREST_WORDS = 200
_MAX_TESTED_TEXTS = 100_000
# A linear model gets up to so many whole numbers as categories, if a line misses their means
# significantly, and by this share of the target's variance.
_MAX_NUMBERED_CATEGORIES = 31
_SIGNIFICANCE = 1e-4
_MIN_MISFIT = 0.005


def may_add_means(choice: EncoderChoice, table: TableSummary, options: EncoderOptions) -> bool:
    """Whether a column has words or whole numbers that are asked for, or worth a test."""
    if choice.column == options.time:
        return False
    if choice.column in options.encodings:
        is_number = isinstance(choice.encoder, NumberEncoder)
        return options.encodings[choice.column] == (NUMBERED_ID if is_number else "words")
    if options.high_cardinality != "target":
        return False
    column = table.columns[choice.column]
    if isinstance(choice.encoder, NumberEncoder):
        return len(column.whole_numbers or column.name_counts) > FEW_NUMBERS
    wants_words = options.text == "words" and choice.has_many_strings
    return wants_words and have_several_words(column.name_counts.names)


def add_means(choice: EncoderChoice, table: TableSummary, options: EncoderOptions) -> EncoderChoice:
    """Give a choice that `may_add_means` those of its words or whole numbers, if they help."""
    if isinstance(choice.encoder, NumberEncoder):
        return _add_number_means(choice, table, options)
    return _add_word_means(choice, table, options)


def _has_target(counts: CategoryCounts) -> bool:
    return len(counts) > 1 and counts.target is not None and counts.target.matrix.nnz > 0


# -- whole numbers --------------------------------------------------------------------------------


def _add_number_means(
    choice: EncoderChoice, table: TableSummary, options: EncoderOptions
) -> EncoderChoice:
    name = choice.column
    column = table.columns[name]
    counts = column.whole_numbers or column.name_counts
    is_requested = name in options.encodings
    # Ids are looked up by name, so "$1,234" or a duration would not match its number.
    are_whole = not compute.match_substring_regex(counts.names, r"^-?\d+$").false_count
    is_possible = are_whole and _has_target(counts)
    if is_requested and not is_possible:
        problem = "it needs plain whole numbers with a target: use 'number' or 'category'"
        raise cannot_encode(name, NUMBERED_ID, problem)
    sample = table.sampled(name)
    sample = sample[np.isfinite(sample)]
    has_fractions = np.any(sample % 1.0)  # A batch with fractions is not among the counts.
    is_tested = is_possible and not (has_fractions or is_requested)
    if is_tested and not options.for_trees and _are_categories(counts):
        return _add_one_hot(choice, counts, options)
    if not (is_requested or (is_tested and _are_ids(counts, table))):
        return choice
    means, names = fit_target_means(name, counts, [], options.for_trees, table.options)
    # Rows that agree are the lines of one order, say, and the number may well be its total.
    is_unsafe = means.is_confined or means.do_rows_agree or not means.is_significant
    if is_unsafe and not is_requested:
        return choice
    is_sorted = np.all(np.diff(sample) >= 0.0)
    if is_sorted and isinstance(means.folds, ByValues) and not is_requested:
        caveat = (
            "its values act as ids, but rise from row to row, like times. If new rows will have "
            f"later ones, give it the kind 'number' in encodings, and otherwise {NUMBERED_ID!r}"
        )
        means = replace(means, caveat=caveat)
    encoder = HighCardinalityEncoder(name, "target mean", means.tabulate([None]), frequent=None)
    reason = (
        f"as ids, its {counts.n_distinct:,} values also get their target mean, which voids the "
        f"intervals of summary(); {means.folds}"
    )
    added = EncoderChoice(name, encoder, reason, table_names=names, target_means=means)
    # New ids may come from any range, so a slope over the known ones must not be extrapolated.
    assert isinstance(choice.encoder, NumberEncoder)
    numbers = table.numbers(name, choice.encoder.form)
    bounded = replace(choice.encoder, bounds=(float(numbers.minimum), float(numbers.maximum)))
    return replace(choice, encoder=bounded, encoding=NUMBERED_ID, added=added)


def _are_categories(counts: CategoryCounts) -> bool:
    """Whether a few whole numbers, such as months or stores, have means that no line explains."""
    assert counts.target is not None
    if counts.n_distinct > _MAX_NUMBERED_CATEGORIES or counts.n_counted < 2 * len(counts):
        return False
    values = counts.names.cast(pa.float64()).to_numpy()
    for label in choose_labels(counts.target):
        moments = counts.target.take(np.arange(len(counts))).compute_moments(label)
        line = Polynomial.fit(values, moments.mean, deg=1, w=np.sqrt(counts.counts))
        misfit = counts.counts @ (moments.mean - line(values)) ** 2
        noise = moments.scatter.sum() / (moments.weight.sum() or 1.0)
        is_significant = misfit > noise * chdtri(len(counts) - 2, _SIGNIFICANCE)
        if is_significant and misfit > _MIN_MISFIT * pool_all(moments).variance * counts.n_counted:
            return True
    return False


def _add_one_hot(
    choice: EncoderChoice, counts: CategoryCounts, options: EncoderOptions
) -> EncoderChoice:
    assert isinstance(choice.encoder, NumberEncoder)
    frequent = counts.names.filter(counts.counts >= options.min_frequency).cast(pa.float64())
    encoder = replace(choice.encoder, categories=sorted(frequent.to_pylist()), edges=())
    reason = f"{choice.reason}; no line fits them, so {len(frequent)} values are also one-hot"
    return replace(choice, encoder=encoder, reason=reason)


def _are_ids(counts: CategoryCounts, table: TableSummary) -> bool:
    """Whether whole numbers predict more than their neighbors do."""
    assert counts.target is not None
    repeated = np.flatnonzero(counts.counts > 1)
    values = counts.names.take(repeated).cast(pa.float64()).to_numpy()
    ordered = repeated[np.argsort(values, kind="stable")]
    sums = counts.target.take(ordered)
    return any(
        do_neighbors_differ(sums, counts.counts[ordered], label, table.options.folds)
        for label in choose_labels(counts.target)
    )


# -- words ----------------------------------------------------------------------------------------


def _add_word_means(
    choice: EncoderChoice, table: TableSummary, options: EncoderOptions
) -> EncoderChoice:
    name = choice.column
    column = table.columns[name]
    texts = column.name_counts
    is_requested = name in options.encodings
    if not _has_target(texts):
        return choice
    words = count_words(texts, np.arange(len(texts))) + column.evicted_words
    if not _has_target(words):
        return choice
    means = fit_word_means(name, words, options.for_trees, table.options)
    if not (is_requested or _do_words_add(texts, means)):
        note = "its words do not seem to predict the target"
        return replace(choice, reason=f"{choice.reason}; {note}")
    may_part_variants = isinstance(means.folds, ByValues)
    if may_part_variants and not is_requested and _do_rare_words_agree(words, means):
        caveat = (
            "rows that share a rare word nearly always have the same target. Mark variants of one "
            "text with fold_by, or else give it the kind 'words' in encodings"
        )
        means = replace(means, caveat=caveat)

    if has_unencoded_classes(words):
        caveat = (
            f"only the {len(means.labels)} most frequent classes get the target means of its "
            "words. For the others, give it the kind 'text' in encodings, or use TfidfVectorizer"
        )
        means = replace(means, caveat=caveat)

    lookup = means.tabulate([None])
    encoder = WordMeansEncoder(name, lookup, options.for_trees)
    reason = (
        f"the target means of {len(lookup.keys):,} words, which cannot be exported and void the "
        f"intervals of summary(); {means.folds}"
    )
    added = EncoderChoice(name, encoder, reason, target_means=means)
    # The means of texts that recur only as copies would teach nothing.
    is_confined = choice.target_means is not None and choice.target_means.is_confined
    if choice.encoder is None or (is_confined and not choice.encoder.groups):
        return added
    return replace(choice, encoding="words", unread="", added=added)


def _do_rare_words_agree(words: CategoryCounts, means: TargetMeans) -> bool:
    """Whether the rarest of the words that span folds give their rows' target away."""
    assert words.target is not None
    by_fold = words.target.compute_fold_moments(means.labels[0])
    spanning = np.flatnonzero(np.count_nonzero(by_fold.weight[:, : len(words)], axis=0) > 1)
    rarest = spanning[np.argsort(words.counts[spanning], kind="stable")[:_N_RAREST_WORDS]]
    sums = words.target.take(rarest)
    return all(
        estimate_credibility(sums, words.counts[rarest], label, means.folds).do_rows_agree
        for label in means.labels
    )


def _do_words_add(texts: CategoryCounts, means: TargetMeans) -> bool:
    """Whether the words, as the other folds see them, predict more than the whole texts do."""
    assert texts.target is not None
    tested = np.arange(min(len(texts), _MAX_TESTED_TEXTS))  # Their order, by key, is random.
    sums = texts.target.take(tested)
    folds, positions = np.nonzero(sums.compute_fold_moments(means.labels[0]).weight)
    # A word of only one text, such as a house number, merely repeats that text's own mean.
    in_texts = count_words(replace(texts, counts=np.ones_like(texts.counts)), tested)
    is_shared = np.isin(means.keys, in_texts.keys[in_texts.counts > 1])
    table = means.tabulate(range(N_FOLDS))
    table.values[:, np.flatnonzero(~is_shared)] = 0.0
    scores = score_texts(table, texts.names.take(positions), folds)
    for j, label in enumerate(means.labels):
        by_fold = np.zeros((N_FOLDS, len(tested)))
        by_fold[folds, positions] = scores[:, j]
        if does_score_add(by_fold, sums, texts.counts[tested], label, means.folds):
            return True
    return False
