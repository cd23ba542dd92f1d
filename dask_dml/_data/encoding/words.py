"""Splits texts into words, sums the target for each word, and scores texts by their words.

Saved models hold the keys of words, so the way in which texts are split must never change.
"""

from __future__ import annotations

import string
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import scipy.sparse
from numpy.typing import NDArray
from pyarrow import compute

from dask_dml._data.encoding.category_counts import N_EXTRA_SETS, CategoryCounts
from dask_dml._data.encoding.category_table import CategoryTable
from dask_dml._data.values.category_keys import (
    Keys,
    cut_by_bytes,
    hash_names,
    locate_keys,
)
from dask_dml._data.values.texts import StringBuffers, encode_text, get_buffers, take_texts
from dask_dml._utils.typing import Array

# Splitting takes about ten times the memory of the text.
_BATCH_BYTES = 2**22
_PROBED_TEXTS = 1_000
_SEVERAL_WORDS = 1.1  # on average
_PUNCTUATION_TO_SPACE = bytes.maketrans(string.punctuation.encode(), b" " * len(string.punctuation))
# Ids such as UUIDs have no other characters than these.
_ID_CHARACTERS = f"{string.ascii_letters}{string.digits}-_.:".encode()
# Emoji, and the scripts that are written without spaces.
_UNSPACED = r"[\p{So}\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}\p{Lao}\p{Khmer}\p{Myanmar}]"


class _SplitTexts(NamedTuple):
    """The distinct words of some texts, by key, and a mask of shape (n_texts, n_words)."""

    words: pa.LargeStringArray
    keys: Keys
    occurs: scipy.sparse.csr_array


def have_several_words(texts: pa.LargeStringArray) -> bool:
    """Whether texts, in random order, often have several words, unlike ids."""
    probed = texts[:_PROBED_TEXTS]
    if not get_buffers(probed).data.tobytes().translate(None, delete=_ID_CHARACTERS):
        return False
    _, first = next(_split_in_batches(probed))
    return bool(first.occurs.nnz > _SEVERAL_WORDS * first.occurs.shape[0])


def count_words(texts: CategoryCounts, positions: NDArray[np.intp]) -> CategoryCounts:
    """Count the rows of each word in some of the texts, and sum their target."""
    assert texts.target is not None
    total = CategoryCounts()
    for batch, (words, keys, occurs) in _split_in_batches(texts.names.take(positions)):
        by_text = texts.target.take(positions[batch])
        by_word = replace(by_text, matrix=(occurs.T.tocsr() @ by_text.matrix).sorted_indices())
        total += CategoryCounts(
            keys=keys,
            names=words,
            counts=occurs.T @ texts.counts[positions[batch]],
            target=by_word.pool(np.arange(len(keys)), len(keys) + N_EXTRA_SETS),
        )
    return total


def name_scores(table: CategoryTable, for_trees: bool) -> list[str]:
    """Return the names of the columns of `score_texts`."""
    first, *others = table.features
    joint = "." if for_trees else ", "
    return [first, *(others or [f"{first}{joint}lowest", f"{first}{joint}highest"])]


def score_texts(
    table: CategoryTable, texts: pa.LargeStringArray, folds: NDArray[np.int64]
) -> Array:
    """Return for each text the sums of its words' values, over the root of their number.

    If a word has only one value, the lowest and the highest follow. A text without words gets 0.
    """
    n_values = len(table.features)
    scores = np.zeros((len(texts), 3 if n_values == 1 else n_values))
    for batch, (_, keys, occurs) in _split_in_batches(texts):
        n_words = np.diff(occurs.indptr)
        rows = batch.start + np.flatnonzero(n_words)
        starts = occurs.indptr[:-1][n_words > 0]
        positions = locate_keys(table.keys, keys)[occurs.indices]
        values = table.get_values(positions, folds[batch].repeat(n_words))
        sums = np.add.reduceat(values, starts, dtype=np.float64)
        scores[rows, :n_values] = sums / np.sqrt(n_words[n_words > 0, None])
        if n_values == 1:
            scores[rows, 1] = np.minimum.reduceat(values[:, 0], starts)
            scores[rows, 2] = np.maximum.reduceat(values[:, 0], starts)
    return scores


def _split_in_batches(texts: pa.LargeStringArray) -> Iterator[tuple[slice, _SplitTexts]]:
    for start, stop in cut_by_bytes(get_buffers(texts).offsets, _BATCH_BYTES):
        yield slice(start, stop), _split(texts[start:stop])


def _split(texts: pa.LargeStringArray) -> _SplitTexts:
    lists = compute.ascii_split_whitespace(_separate_words(texts))
    tokens = lists.flatten()
    is_word = compute.binary_length(tokens).to_numpy() > 0
    codes, words = encode_text(tokens.filter(is_word))
    keys, firsts, columns = np.unique(hash_names(words), return_index=True, return_inverse=True)
    rows = lists.value_parent_indices().to_numpy()[is_word]
    cells = rows.astype(np.int32), columns.astype(np.int32)[codes]
    # A word counts once in a text, since a sum of booleans is a boolean.
    occurs = scipy.sparse.csr_array((np.ones(len(rows), bool), cells), (len(texts), len(keys)))
    return _SplitTexts(take_texts(words, firsts), keys, occurs)


def _separate_words(texts: pa.LargeStringArray) -> pa.LargeStringArray:
    """Return the texts in lower case, with only white space between their words."""
    # Regular expressions are slow, so ASCII does without them.
    is_unicode = compute.invert(compute.string_is_ascii(texts))
    if is_unicode.true_count:
        separated = _separate_unicode(texts.filter(is_unicode))
        texts = compute.replace_with_mask(texts, is_unicode, separated)
    data, offsets = get_buffers(texts)
    spaced = data.tobytes().lower().translate(_PUNCTUATION_TO_SPACE)
    return StringBuffers(np.frombuffer(spaced, np.uint8), offsets).to_arrow(len(offsets) - 1)


def _separate_unicode(texts: pa.LargeStringArray) -> pa.LargeStringArray:
    """In a script without spaces, each character is a word, and so is each pair of neighbors."""
    substitute = compute.replace_substring_regex
    texts = substitute(compute.utf8_lower(texts), r"[^\PP\x00-\x7f]|[^\PZ ]", " ")
    is_unspaced = compute.match_substring_regex(texts, _UNSPACED)
    if not is_unspaced.true_count:
        return texts
    # The text "abc" becomes "a a ab b bc c c".
    separated = substitute(texts.filter(is_unspaced), f"{_UNSPACED}+", r" \0 ")
    separated = substitute(separated, _UNSPACED, r"\0 \0 \0")
    return compute.replace_with_mask(texts, is_unspaced, separated)
