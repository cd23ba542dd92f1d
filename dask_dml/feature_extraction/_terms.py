"""Count and encode the terms of a partition of documents, a batch at a time.

Only scikit-learn's analyzer yields Python strings. Arrow cannot replace it, because its regular
expressions and its lower case differ from Python's outside of ASCII.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_matrix, vstack

from dask_dml._data.values.category_keys import ABSENT
from dask_dml._data.values.distinct_values import (
    CodeLookup,
    PartialCounts,
    Values,
    factorize_values,
    pack_values,
)
from dask_dml._utils.sizes import SizedByAttributes

TokenizedDocuments: TypeAlias = Iterable[Iterable[Hashable]]

# A batch ends with the document that brings it to this many tokens, which take about 10 MB.
_BATCH_TOKENS = 2**17


@dataclass(frozen=True, eq=False)
class TermCounts(SizedByAttributes):
    """The sorted terms of a corpus, or their column indices if the vocabulary is fixed."""

    lengths: tuple[int, ...]  # number of documents in each partition
    terms: Values
    documents: NDArray[np.integer]  # number of documents that contain each term
    occurrences: NDArray[np.integer]

    def get_documents_by_column(self, n_columns: int) -> NDArray[np.int64]:
        """Return the document frequency of each column of a fixed vocabulary."""
        frequencies = np.zeros(n_columns, np.int64)
        # With a fixed vocabulary, `terms` holds column indices in place of words.
        frequencies[self.terms] = self.documents
        return frequencies


@dataclass(frozen=True, eq=False)
class PartialTermCounts(SizedByAttributes):
    """The counts of some partitions, which can be added to those of the next ones."""

    lengths: tuple[int, ...]
    counts: PartialCounts

    def __add__(self, other: PartialTermCounts) -> PartialTermCounts:
        return PartialTermCounts(self.lengths + other.lengths, self.counts + other.counts)

    def finish(self) -> TermCounts:
        """Merge and sort the counts."""
        total = self.counts.finish()
        documents, occurrences = total.counts
        return TermCounts(self.lengths, total.values, documents, occurrences)


def count_terms(documents: TokenizedDocuments) -> PartialTermCounts:
    """Count all terms of a partition."""
    total = PartialCounts(())
    n_documents = 0
    for tokens, offsets in _read_batches(documents):
        columns, terms = factorize_values(tokens)
        matrix = _to_matrix(columns, offsets, len(terms))
        # The matrix stores each term at most once per document.
        document_counts = np.bincount(matrix.indices)
        occurrences = np.bincount(columns)
        total += PartialCounts.of(terms, document_counts, occurrences)
        n_documents += matrix.shape[0]
    return PartialTermCounts((n_documents,), total)


def count_columns(block: csr_matrix | NDArray[np.number]) -> PartialTermCounts:
    """Count the documents in each non-empty column of a document-term matrix.

    The same counts stand in for the occurrences, whatever the values in the matrix.
    """
    columns, n_documents = np.unique(csr_matrix(block).indices, return_counts=True)
    return PartialTermCounts((block.shape[0],), PartialCounts.of(columns, n_documents, n_documents))


def encode_terms(documents: TokenizedDocuments, vocabulary: CodeLookup) -> csr_matrix:
    """Return how often each term of the vocabulary occurs in each document."""
    blocks = []
    for tokens, offsets in _read_batches(documents):
        term_of_token, terms = factorize_values(tokens)
        columns = vocabulary.get_codes(terms)[term_of_token]
        kept_tokens = np.flatnonzero(columns != ABSENT)
        # Find where each document starts once the unknown tokens are dropped.
        kept_offsets = kept_tokens.searchsorted(offsets)
        blocks.append(_to_matrix(columns[kept_tokens], kept_offsets, len(vocabulary.codes)))
    counts: csr_matrix = vstack(blocks, format="csr")
    return counts


def _read_batches(documents: TokenizedDocuments) -> Iterator[tuple[Values, list[int]]]:
    """Yield batches of documents as (tokens, offsets); at least one, even if it is empty.

    Document i of a batch has the tokens ``tokens[offsets[i] : offsets[i + 1]]``.
    """
    tokens: list[Hashable] = []
    offsets = [0]
    for document in documents:
        if len(tokens) >= _BATCH_TOKENS:
            yield pack_values(tokens), offsets
            tokens = []
            offsets = [0]
        tokens.extend(document)
        offsets.append(len(tokens))
    yield pack_values(tokens), offsets


def _to_matrix(
    columns: NDArray[np.int32], offsets: list[int] | NDArray[np.intp], n_columns: int
) -> csr_matrix:
    """Build a document-term matrix from each token's column and each document's token offset."""
    ones = np.ones(len(columns), np.int32)
    matrix = csr_matrix((ones, columns, offsets), shape=(len(offsets) - 1, n_columns), copy=True)
    matrix.sum_duplicates()
    return matrix
