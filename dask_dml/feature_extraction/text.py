"""Words of documents as sparse columns, and embeddings by pretrained models, for text of any size.

The vectorizers inherit from `_Vectorizer` first, then from scikit-learn's class, whose own code
fits and transforms text in this process, and each block of lazy text.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from numbers import Integral
from typing import Any, Self

import numpy as np
import sklearn.feature_extraction.text as sklearn_text
from dask.delayed import delayed
from numpy.typing import NDArray
from scipy.sparse import csr_matrix
from sklearn.base import BaseEstimator
from sklearn.utils.validation import check_is_fitted

from dask_dml._base.persistence import SavedWhole
from dask_dml._data.columns.summaries import sum_partitions
from dask_dml._data.compute import run_sum
from dask_dml._data.dask_collections import EncodedRows, FrameEncoding, delayed_chunks
from dask_dml._data.inputs import open_rows
from dask_dml.errors import DataError
from dask_dml.feature_extraction._documents import encode_blocks, open_documents, read_documents
from dask_dml.feature_extraction._embedding import TextEmbedder

__all__ = [
    "CountVectorizer",
    "HashingVectorizer",
    "TextEmbedder",
    "TfidfTransformer",
    "TfidfVectorizer",
]


class _Vectorizer(SavedWhole, BaseEstimator):
    """Makes a vectorizer of scikit-learn take documents of every container and size."""

    def fit(self, raw_documents: Any, y: Any = None) -> Self:
        """Learn the words of documents. Lazy ones are read once.

        Parameters
        ----------
        raw_documents : list, array, Series, frame with one column, or dask Bag, array or frame
            Missing documents have no words.
        y : None
            Not used; pipelines pass it.

        Raises
        ------
        DataError
            If values are no text, or no word is left.
        """
        documents = open_documents(raw_documents, self._kinds)
        if isinstance(documents, FrameEncoding):
            self._learn(documents)
        else:
            super().fit(documents, y)
        return self

    def fit_transform(self, raw_documents: Any, y: Any = None) -> Any:
        """Learn the words of documents, and return their features; see `fit` and `transform`."""
        documents = open_documents(raw_documents, self._kinds)
        if isinstance(documents, FrameEncoding):
            return self._encode(self._learn(documents))
        return super().fit_transform(documents, y)

    def transform(self, raw_documents: Any) -> Any:
        """Return the features of documents.

        Returns
        -------
        CSR matrix of shape (n, p)
            For lazy documents a dask array with blocks of such matrices, which all estimators of
            this package take.
        """
        documents = open_documents(raw_documents, self._kinds)
        if isinstance(documents, FrameEncoding):
            return self._encode(documents)
        return super().transform(documents)

    @property
    def _kinds(self) -> Any:
        """The types of documents; functions of the user and files may take others than text."""
        own = self.preprocessor or self.tokenizer or callable(self.analyzer)
        return object if own or self.input != "content" else (str, bytes)

    def _learn(self, documents: FrameEncoding) -> FrameEncoding:
        """Fit lazy documents, and return them with the rows of each partition if they are known."""
        super().fit([])
        self.build_analyzer()  # warns of stop words that can never match
        return documents

    def _encode(self, documents: FrameEncoding) -> Any:
        return encode_blocks(documents, self._encode_partition, self._make_none())

    def _encode_partition(self, part: Any) -> Any:
        return super().transform(read_documents(part.iloc[:, 0], self._kinds))

    def _make_none(self) -> Any:
        """Return a block of features without rows."""
        return csr_matrix((0, self.n_features), dtype=self.dtype)


class HashingVectorizer(_Vectorizer, sklearn_text.HashingVectorizer):
    """Count the words of documents in columns that a hash function chooses.

    Parameters and results are those of scikit-learn's class of this name. It learns nothing, so
    lazy documents are read only when their features are used.

    Examples
    --------
    >>> from dask_dml.feature_extraction.text import HashingVectorizer
    >>> HashingVectorizer(n_features=2**18).transform(["good tea", "bad tea"]).shape
    (2, 262144)
    """


@dataclass(frozen=True)
class _Words:
    """Words in the documents of some partitions, whose rows are ``lengths``."""

    lengths: tuple[int, ...]
    documents: Counter[str]  # documents with each word
    times: Counter[str]  # how often each word occurs, if `max_features` needs it

    def __add__(self, other: _Words) -> _Words:
        return _Words(
            self.lengths + other.lengths,
            self.documents + other.documents,
            self.times + other.times,
        )


def _count_words(vectorizer: Any, part: Any, number: int, y: Any) -> _Words:
    documents: Counter[str] = Counter()
    times: Counter[str] = Counter()
    has_times = vectorizer.max_features is not None and not vectorizer.binary
    analyze = vectorizer.build_analyzer()
    for document in read_documents(part.iloc[:, 0], vectorizer._kinds):
        words = list(analyze(document))
        documents.update({*words})
        if has_times:
            times.update(words)
    return _Words((len(part),), documents, times)


class _WordCounter(_Vectorizer):
    """Learns the vocabulary of lazy documents in one pass."""

    _has_weights = False

    def _learn(self, documents: FrameEncoding) -> FrameEncoding:
        words = documents.stand_in
        if (count := self._summariser(documents)) is None:
            return documents
        if not isinstance(words, _Words):
            words = sum_partitions(count, documents.frame)
        if not self.fixed_vocabulary_:
            self.vocabulary_ = self._choose_words(words)
        self._weigh_words(words)
        return replace(documents, lengths=words.lengths)

    def _summariser(self, documents: FrameEncoding, later: Sequence[Any] = ()) -> Any:
        """Return the function that counts the words of partitions, or None if none is needed."""
        open_documents(documents.frame, self._kinds)  # refuses numbers, and several columns
        # Let scikit-learn validate the parameters here, so that workers do not give its warnings.
        if self.vocabulary is not None:
            sklearn_text.CountVectorizer.fit_transform(self, [])
        else:
            self._validate_params()
            self._validate_ngram_range()
            self._validate_vocabulary()
            self._warn_for_unused_params()
            self.build_analyzer()
        if self.fixed_vocabulary_ and not self._has_weights:
            return None
        plain = copy(self)
        plain.__dict__.pop("vocabulary_", None)  # of an earlier fit
        return partial(_count_words, plain)

    def _with_summary(
        self, documents: FrameEncoding, words: _Words, later: Sequence[Any] = ()
    ) -> FrameEncoding:
        """Return documents from which `fit` learns without reading them."""
        return replace(documents, stand_in=words)

    def _choose_words(self, found: _Words) -> dict[str, int]:
        """Select words by the rules of scikit-learn, and number them in alphabetical order."""
        if not found.documents:
            raise DataError("empty vocabulary; perhaps the documents only contain stop words")
        n_rows, words = sum(found.lengths), sorted(found.documents)
        documents = np.array([found.documents[word] for word in words])
        least, most = (
            limit if isinstance(limit, Integral) else limit * n_rows
            for limit in (self.min_df, self.max_df)
        )
        kept = np.flatnonzero((documents >= least) & (documents <= most))
        if self.max_features is not None and len(kept) > self.max_features:
            times = found.times or found.documents
            # In scikit-learn's type, so that the same ones of equally frequent words stay.
            frequency = np.array([times[words[j]] for j in kept], self.dtype)
            kept = np.sort(kept[(-frequency).argsort()[: self.max_features]])
        if not len(kept):
            raise DataError(
                "After pruning, no terms remain. Try a lower min_df or a higher max_df: the most "
                f"frequent word is in {documents.max()} of {n_rows} documents"
            )
        return {words[j]: number for number, j in enumerate(kept)}

    def _weigh_words(self, found: _Words) -> None:
        """Learn weights of the words."""

    def _make_none(self) -> Any:
        self._check_vocabulary()
        return csr_matrix((0, len(self.vocabulary_)), dtype=self.dtype)


class CountVectorizer(_WordCounter, sklearn_text.CountVectorizer):
    """Count the words of documents, with a column for each word.

    Parameters, attributes and results are those of scikit-learn's class of this name. The
    vocabulary of lazy documents is learnt in one pass, and has to fit into memory.

    Examples
    --------
    >>> import dask.bag as db
    >>> from dask_dml.feature_extraction.text import CountVectorizer
    >>> documents = db.from_sequence(["good tea", "bad tea", "good coffee"], npartitions=2)
    >>> CountVectorizer(min_df=2).fit(documents).get_feature_names_out().tolist()
    ['good', 'tea']
    """


class TfidfVectorizer(_WordCounter, sklearn_text.TfidfVectorizer):
    """Weigh the words of documents by their rarity, with a column for each word.

    Parameters, attributes and results are those of scikit-learn's class of this name. The
    vocabulary and the weights of lazy documents are learnt in one pass.

    Examples
    --------
    >>> from sklearn.pipeline import make_pipeline
    >>> from dask_dml.feature_extraction.text import TfidfVectorizer
    >>> from dask_dml.linear_model import LogisticRegression
    >>> reviews = ["good tea", "bad tea", "good coffee", "bad coffee"] * 5
    >>> model = make_pipeline(TfidfVectorizer(), LogisticRegression())
    >>> model.fit(reviews, [1, 0, 1, 0] * 5).predict(["good water"])
    array([1])
    """

    _has_weights = True

    def _learn(self, documents: FrameEncoding) -> FrameEncoding:
        self._check_params()
        names = ("norm", "use_idf", "smooth_idf", "sublinear_tf")
        self._tfidf = TfidfTransformer(**{name: getattr(self, name) for name in names})
        return super()._learn(documents)

    def _weigh_words(self, found: _Words) -> None:
        words = sorted(self.vocabulary_, key=self.vocabulary_.__getitem__)
        documents = np.array([found.documents[word] for word in words])
        self._tfidf._weigh_words(documents, sum(found.lengths), self._make_none().dtype)

    def _make_none(self) -> Any:
        check_is_fitted(self)
        return super()._make_none().astype(_float_type(self.dtype))


class TfidfTransformer(  # type: ignore[call-arg]
    SavedWhole, sklearn_text.TfidfTransformer, auto_wrap_output_keys=None
):
    """Weigh counts of words by the rarity of the words.

    Parameters, attributes and results are those of scikit-learn's class of this name. Lazy counts
    are read once.
    """

    def fit(self, X: Any, y: Any = None) -> Self:
        """Learn how many documents have each word, from counts of shape (n, p) of any container."""
        rows = open_rows(X)
        if not rows.is_lazy:
            super().fit(X)
            return self
        self._validate_params()
        counts = rows.features().rechunk({1: -1})
        count = delayed(_count_documents, pure=False)
        found = run_sum([count(chunk) for chunk in delayed_chunks(counts)[0].ravel()])
        self._weigh_words(found[:-1], int(found[-1]), _float_type(counts.dtype))
        return self

    def transform(self, X: Any, copy: bool = True) -> Any:
        """Weigh counts of shape (n, p); those of a dask array or dataset lazily."""
        check_is_fitted(self)
        rows = open_rows(X)
        if not rows.is_lazy:
            return super().transform(X, copy)
        is_encoded = isinstance(rows.X, EncodedRows) and not rows.X.is_persisted
        counts: Any = rows.X.encoding if is_encoded else rows.features()
        # The weights may have been set without a fit.
        n_features = len(self.idf_) if hasattr(self, "idf_") else self.n_features_in_
        none = csr_matrix((0, n_features), dtype=_float_type(counts.dtype))
        return encode_blocks(counts, partial(sklearn_text.TfidfTransformer.transform, self), none)

    def _weigh_words(self, documents: NDArray[Any], n_rows: int, dtype: Any) -> None:
        """Set the weights, given the documents that have each word."""
        self.n_features_in_ = len(documents)
        if self.use_idf:
            having = documents.astype(dtype) + float(self.smooth_idf)
            self.idf_ = np.log(np.full_like(having, n_rows + self.smooth_idf) / having) + 1.0


def _float_type(dtype: Any) -> Any:
    return np.dtype(dtype if dtype in (np.float32, np.float64) else np.float64)


def _count_documents(counts: Any) -> NDArray[np.int64]:
    """Return how many rows have each word, and the number of rows."""
    found = csr_matrix(counts)
    return np.append(np.bincount(found.indices, minlength=found.shape[1]), found.shape[0])


def __dir__() -> list[str]:
    return __all__
