"""Bag-of-words features and pretrained embeddings for text collections of any size.

The vectorizers extend the scikit-learn classes of the same name. In-memory text is handled entirely
by scikit-learn. Lazy text, meaning text in a Dask collection, is tokenized by scikit-learn, one
partition at a time, and its terms are counted and looked up in arrays; see `_terms`.
"""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from functools import partial
from numbers import Integral
from typing import Any, Self

import numpy as np
import pandas as pd
import sklearn.feature_extraction.text as sklearn_text
from dask.delayed import delayed
from numpy.typing import DTypeLike, NDArray
from scipy.sparse import csr_matrix
from sklearn.base import BaseEstimator
from sklearn.utils.validation import check_is_fitted

from dask_dml._call.fit_wrapper import FitsNearWorkers
from dask_dml._call.runtime.supervision import supervised
from dask_dml._data.collections.compute import compute_sum, to_parts
from dask_dml._data.collections.dask_arrays import (
    refuse_extra_dimensions,
)
from dask_dml._data.encoding.summarize import Summarizer
from dask_dml._data.inputs.containers import as_float_type
from dask_dml._data.inputs.coordinates import check_coordinates, remember_coordinates
from dask_dml._data.inputs.rows import open_rows
from dask_dml._data.inputs.transformer_input import FrameInput
from dask_dml._data.models.persistence import SavedWhole
from dask_dml._data.values.distinct_values import CodeLookup
from dask_dml._utils.compat.sklearn import (
    check_vocabulary,
    get_tfidf_transformer,
    prepare_vectorizer,
    set_tfidf_transformer,
    validate_params,
)
from dask_dml._utils.dask_ml_names import refuse_dask_ml_name
from dask_dml._utils.objects import index_by_value
from dask_dml.errors import DataError
from dask_dml.feature_extraction._documents import (
    DocumentTypes,
    encode_counts,
    encode_documents,
    open_documents,
    read_documents,
)
from dask_dml.feature_extraction._embedding import TextEmbedder
from dask_dml.feature_extraction._terms import (
    PartialTermCounts,
    TermCounts,
    TokenizedDocuments,
    count_columns,
    count_terms,
    encode_terms,
)

__all__ = [
    "CountVectorizer",
    "HashingVectorizer",
    "TextEmbedder",
    "TfidfTransformer",
    "TfidfVectorizer",
]


class _Vectorizer(FitsNearWorkers, SavedWhole, BaseEstimator):
    """Mixin that lets a scikit-learn vectorizer accept DataFrames and Dask collections."""

    def fit(self, raw_documents: Any, y: object = None) -> Self:
        """Learn the vocabulary, in a single pass if the documents are lazy.

        Parameters
        ----------
        raw_documents : list, array, Series, single-column DataFrame, or Dask collection
            Missing documents are treated as empty.
        y : None
            Ignored; accepted for compatibility with pipelines.

        Raises
        ------
        DataError
            If the values are not text, or if the vocabulary is empty.
        """
        open_documents(raw_documents, self._kinds).fit(self, y)
        return self

    def fit_transform(self, raw_documents: Any, y: object = None) -> Any:
        """Learn the vocabulary and return the document-term matrix; see `fit` and `transform`."""
        return open_documents(raw_documents, self._kinds).fit_transform(self, y)

    def transform(self, raw_documents: Any) -> Any:
        """Return the document-term matrix.

        Returns
        -------
        CSR matrix of shape (n_samples, n_features)
            Lazy documents give a Dask array of CSR blocks, which all estimators of this package
            accept.
        """
        return open_documents(raw_documents, self._kinds).transform(self)

    def _fit_in_memory(self, documents: list[Any], y: object) -> None:
        super().fit(documents, y)

    def _fit_transform_in_memory(self, documents: list[Any], y: object) -> Any:
        return super().fit_transform(documents, y)

    def _transform_in_memory(self, documents: list[Any]) -> Any:
        return super().transform(documents)

    def _fit_transform_table(self, documents: FrameInput, y: object) -> Any:
        return self._transform_table(self._fit_table(documents, y))

    @property
    def _kinds(self) -> DocumentTypes:
        """The Python types that a document may have.

        Normally these are str and bytes. Any object is accepted if the vectorizer reads files, or
        has a custom preprocessor, tokenizer or analyzer.
        """
        has_callable = self.preprocessor or self.tokenizer or callable(self.analyzer)
        return object if has_callable or self.input != "content" else (str, bytes)

    def _fit_table(self, documents: FrameInput, y: object) -> FrameInput:
        """Fit to documents in a Dask collection, and return the documents.

        Subclasses that read the documents also record each partition's length in the result.
        """
        super().fit([])  # `HashingVectorizer` learns nothing, so this only validates.
        self.build_analyzer()  # warns about stop words that can never match
        return documents

    def _transform_table(self, documents: FrameInput) -> Any:
        empty = csr_matrix((0, self.n_features), dtype=self.dtype)
        return encode_documents(documents, self._encode_partition, empty)

    def _encode_partition(self, part: pd.DataFrame) -> Any:
        return super().transform(read_documents(part.iloc[:, 0], self._kinds))


class HashingVectorizer(_Vectorizer, sklearn_text.HashingVectorizer):
    """Convert documents to a sparse matrix of token occurrences, using the hashing trick.

    Parameters and results are the same as in scikit-learn's ``HashingVectorizer``. It is stateless,
    so lazy documents are read only when their features are computed.

    Examples
    --------
    >>> from dask_dml.feature_extraction.text import HashingVectorizer
    >>> HashingVectorizer(n_features=2**18).transform(["good tea", "bad tea"]).shape
    (2, 262144)
    """


class _WordCounter(_Vectorizer):
    """Base class for vectorizers that learn the vocabulary of lazy documents in one pass."""

    vocabulary_: dict[Any, int]
    _has_weights = False

    inverse_transform = supervised(sklearn_text.CountVectorizer.inverse_transform)

    def _fit_table(self, documents: FrameInput, y: object) -> FrameInput:
        summarize = self._summarizer(documents)
        if summarize is None:  # The vocabulary is fixed, and there are no IDF weights to learn.
            return documents
        counts: TermCounts = documents.sum(summarize)
        document_frequencies: NDArray[np.integer]
        if self.fixed_vocabulary_:
            document_frequencies = counts.get_documents_by_column(len(self.vocabulary_))
        else:
            kept = self._select_terms(counts)
            terms = np.asarray(counts.terms.take(kept))
            self.vocabulary_ = index_by_value(terms)
            document_frequencies = counts.documents[kept]
        self._fit_idf(document_frequencies, sum(counts.lengths))
        return replace(documents, lengths=counts.lengths)

    def _summarizer(self, documents: FrameInput) -> Summarizer | None:
        """Return a function that counts the words in a partition.

        Returns None if no counts are needed, because the vocabulary is fixed and there are no IDF
        weights to learn.
        """
        open_documents(documents.frame, self._kinds)  # raises on numeric or multi-column input
        # The parameters are validated here so that scikit-learn's warnings appear on the client.
        if self.vocabulary is not None:
            # With a fixed vocabulary, a fit needs no documents. It also sets `vocabulary_`.
            sklearn_text.CountVectorizer.fit_transform(self, [])
        else:
            prepare_vectorizer(self)
            self.build_analyzer()
        if self.fixed_vocabulary_ and not self._has_weights:
            return None
        vocabulary = CodeLookup.from_mapping(self.vocabulary_) if self.fixed_vocabulary_ else None
        return partial(self._copy_for_workers()._count_partition, vocabulary)

    def _copy_for_workers(self) -> Self:
        """Return a copy without the vocabulary, which workers receive as arrays."""
        stripped = copy(self)
        # A user's subclass keeps the vocabulary, because its analyzer may read it.
        is_user_subclass = type(self).__module__ != __name__
        if not is_user_subclass:
            stripped.vocabulary = None
            stripped.__dict__.pop("vocabulary_", None)
        return stripped

    def _tokenize(self, part: pd.DataFrame) -> TokenizedDocuments:
        return map(self.build_analyzer(), read_documents(part.iloc[:, 0], self._kinds))

    def _count_partition(
        self, vocabulary: CodeLookup | None, part: pd.DataFrame, number: int, y: object
    ) -> PartialTermCounts:
        """Count a partition's terms; only those of ``vocabulary``, if there is one.

        ``number`` and ``y`` are unused, but every `Summarizer` is called with them.
        """
        if vocabulary is None:
            return count_terms(self._tokenize(part))
        return count_columns(encode_terms(self._tokenize(part), vocabulary))

    def _transform_table(self, documents: FrameInput) -> Any:
        empty = self._empty_block()
        vocabulary = CodeLookup.from_mapping(self.vocabulary_)
        encode = partial(self._copy_for_workers()._apply_vocabulary, vocabulary)
        return encode_documents(documents, encode, empty)

    def _apply_vocabulary(self, vocabulary: CodeLookup, part: pd.DataFrame) -> csr_matrix:
        counts = encode_terms(self._tokenize(part), vocabulary)
        if self.binary:
            counts.data.fill(1)
        counts.data = counts.data.astype(self.dtype, copy=False)
        return counts

    def _select_terms(self, counts: TermCounts) -> NDArray[np.intp]:
        """Prune the vocabulary as scikit-learn does, and return the positions of the kept terms."""
        if not len(counts.terms):
            raise DataError("empty vocabulary; perhaps the documents only contain stop words")
        n_documents = sum(counts.lengths)
        document_counts = counts.documents.astype(np.int64)
        min_count = _as_document_count(self.min_df, n_documents)
        max_count = _as_document_count(self.max_df, n_documents)
        kept = np.flatnonzero((document_counts >= min_count) & (document_counts <= max_count))
        if self.max_features is not None and len(kept) > self.max_features:
            occurrences = document_counts if self.binary else counts.occurrences
            # Sorting in the same dtype as scikit-learn breaks ties between words in the same way.
            sum_dtype = np.zeros(0, self.dtype).sum().dtype
            kept_occurrences = occurrences[kept].astype(sum_dtype)
            most_frequent = (-kept_occurrences).argsort()[: self.max_features]
            kept = np.sort(kept[most_frequent])
        if not len(kept):
            raise DataError(
                "After pruning, no terms remain. Try a lower min_df or a higher max_df: the most "
                f"frequent word is in {document_counts.max()} of {n_documents} documents"
            )
        return kept

    def _fit_idf(self, frequencies: NDArray[np.integer], n_documents: int) -> None:
        """Learn the IDF weights. This does nothing here; `TfidfVectorizer` overrides it."""

    def _empty_block(self) -> csr_matrix:
        check_vocabulary(self)
        return csr_matrix((0, len(self.vocabulary_)), dtype=self.dtype)


class CountVectorizer(_WordCounter, sklearn_text.CountVectorizer):
    """Convert documents to a sparse matrix of token counts.

    Parameters, attributes and results are the same as in scikit-learn's ``CountVectorizer``. The
    vocabulary of lazy documents is learned in one pass and must fit in memory.

    Examples
    --------
    >>> import dask.bag as db
    >>> from dask_dml.feature_extraction.text import CountVectorizer
    >>> documents = db.from_sequence(["good tea", "bad tea", "good coffee"], npartitions=2)
    >>> CountVectorizer(min_df=2).fit(documents).get_feature_names_out().tolist()
    ['good', 'tea']
    """


class TfidfVectorizer(_WordCounter, sklearn_text.TfidfVectorizer):
    """Convert documents to a sparse matrix of TF-IDF features.

    Parameters, attributes and results are the same as in scikit-learn's ``TfidfVectorizer``. The
    vocabulary and the IDF weights of lazy documents are learned in one pass.

    Examples
    --------
    >>> from sklearn.pipeline import make_pipeline
    >>> from dask_dml.feature_extraction.text import TfidfVectorizer
    >>> from dask_dml.linear_model import LogisticRegression
    >>> reviews = ["good tea", "bad tea", "good coffee", "bad coffee"] * 5
    >>> model = make_pipeline(TfidfVectorizer(), LogisticRegression())
    >>> model.fit(reviews, [1, 0, 1, 0] * 5).predict(["good water"]).tolist()
    [1]
    """

    _has_weights = True

    def _fit_table(self, documents: FrameInput, y: object) -> FrameInput:
        transformer = TfidfTransformer(
            norm=self.norm,
            use_idf=self.use_idf,
            smooth_idf=self.smooth_idf,
            sublinear_tf=self.sublinear_tf,
        )
        set_tfidf_transformer(self, transformer)
        return super()._fit_table(documents, y)

    def _fit_idf(self, frequencies: NDArray[np.integer], n_documents: int) -> None:
        get_tfidf_transformer(self)._fit_idf(frequencies, n_documents, self._empty_block().dtype)

    def _apply_vocabulary(self, vocabulary: CodeLookup, part: pd.DataFrame) -> csr_matrix:
        counts = super()._apply_vocabulary(vocabulary, part)
        weighted: csr_matrix = get_tfidf_transformer(self).transform(counts, copy=False)
        return weighted

    def _empty_block(self) -> csr_matrix:
        check_is_fitted(self)
        empty: csr_matrix = super()._empty_block().astype(as_float_type(self.dtype))
        return empty


class TfidfTransformer(  # type: ignore[call-arg]
    SavedWhole, sklearn_text.TfidfTransformer, auto_wrap_output_keys=None
):
    """Transform a matrix of token counts to TF-IDF features.

    Parameters, attributes and results are the same as in scikit-learn's ``TfidfTransformer``. If
    the counts are a Dask array or a dataset, `fit` reads them in one pass.

    Examples
    --------
    >>> import dask.array as da
    >>> from dask_dml.feature_extraction.text import TfidfTransformer
    >>> counts = da.from_array([[1, 1], [2, 0], [1, 0]], chunks=(2, 2))
    >>> TfidfTransformer().fit(counts).idf_.round(2).tolist()
    [1.0, 1.69]
    """

    def fit(self, X: Any, y: object = None) -> Self:
        """Learn the IDF weights from a count matrix of shape (n_samples, n_features)."""
        rows = open_rows(X)
        refuse_extra_dimensions(rows.X)
        remember_coordinates(self, rows.coordinates)
        if not rows.is_lazy:
            super().fit(rows.X)
            return self
        validate_params(self)
        matrix = rows.container.to_dask_array()
        count = delayed(count_columns, pure=False)
        chunks = to_parts(matrix).ravel()
        totals = compute_sum([count(chunk) for chunk in chunks]).finish()
        frequencies = totals.get_documents_by_column(matrix.shape[1])
        self._fit_idf(frequencies, sum(totals.lengths), rows.dtype)
        return self

    def transform(self, X: Any, copy: bool = True) -> Any:
        """Transform a count matrix to TF-IDF, lazily for a Dask array or a dataset."""
        check_is_fitted(self)
        rows = open_rows(X)
        refuse_extra_dimensions(rows.X)
        check_coordinates(self, X)
        if not rows.is_lazy:
            return super().transform(rows.X, copy)
        # `idf_` may have been assigned without a fit, in which case `n_features_in_` is not set.
        n_features = len(self.idf_) if hasattr(self, "idf_") else self.n_features_in_
        empty = csr_matrix((0, n_features), dtype=rows.dtype)
        return encode_counts(rows, partial(sklearn_text.TfidfTransformer.transform, self), empty)

    def _fit_idf(self, frequencies: NDArray[Any], n_documents: int, dtype: DTypeLike) -> None:
        """Set the IDF weights, given the document frequency of each word."""
        self.n_features_in_ = len(frequencies)
        if self.use_idf:
            n_extra = 1 if self.smooth_idf else 0  # Smoothing adds a document that has all words.
            smoothed = frequencies.astype(dtype) + float(n_extra)
            self.idf_ = np.log(np.full_like(smoothed, n_documents + n_extra) / smoothed) + 1.0


def _as_document_count(limit: float, n_documents: int) -> float:
    """Convert ``min_df`` or ``max_df``, which is a fraction unless it is an integer."""
    return int(limit) if isinstance(limit, Integral) else limit * n_documents


def __getattr__(name: str) -> object:
    refuse_dask_ml_name(__name__, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
