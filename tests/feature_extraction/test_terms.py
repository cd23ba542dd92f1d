"""Terms that are counted in arrays and in batches give exactly scikit-learn's results."""

from __future__ import annotations

import dask.bag as db
import numpy as np
import pytest
import sklearn.feature_extraction.text as reference
from dask.sizeof import sizeof
from scipy.sparse import csr_matrix

from dask_dml.feature_extraction import _terms
from dask_dml.feature_extraction.text import TfidfVectorizer

TERMS = {
    "unicode": ["", "a", "a\0", "Z", "é", "\uffff", "\U0001f375"],
    "surrogates": ["a", "b", "\ud800", "\uffff", "c"],
    "tuples": [("a", "b"), ("a", "c"), ("b", "a"), ("a",)],
    "numbers": [10, 9, 9.0, -1, 2**70],
    "bytes": [b"a", b"b", b"\xff", b"c"],
}


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("option", ["min_df", "max_features", "vocabulary"])
@pytest.mark.parametrize("kind", TERMS)
def test_any_terms_of_an_analyzer_give_the_matrix_of_scikit_learn(kind, option, monkeypatch):
    monkeypatch.setattr(_terms, "_BATCH_TOKENS", 4)
    terms = TERMS[kind]
    rng = np.random.default_rng(0)
    documents = [[terms[j] for j in rng.integers(len(terms), size=n % 5)] for n in range(20)]
    documents += [[]] * 10
    options = {
        "analyzer": iter,
        "lowercase": False,
        option: terms[1::-1] if option == "vocabulary" else 3,
    }
    expected = reference.TfidfVectorizer(**options).fit(documents)
    model = TfidfVectorizer(**options)
    actual = model.fit_transform(db.from_sequence(documents, npartitions=3)).compute()
    assert model.vocabulary_ == expected.vocabulary_
    np.testing.assert_array_equal(actual.toarray(), expected.transform(documents).toarray())


def test_dask_knows_the_size_of_a_summary():
    counts = _terms.count_terms([f"{number:0100}"] for number in range(1000))
    assert 100_000 < sizeof(counts) < 120_000
    assert 100_000 < sizeof(counts.finish()) < 120_000


def test_the_summary_of_a_small_block_is_small_however_wide_it_is():
    assert sizeof(_terms.count_columns(csr_matrix(([1], ([0], [7])), (1, 2**20)))) < 1000
