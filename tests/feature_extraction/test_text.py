"""Vectorizers give scikit-learn's words and numbers, for text of every container and size."""

from __future__ import annotations

from itertools import pairwise

import dask
import dask.array as da
import dask.bag as db
import dask.dataframe as dd
import numpy as np
import pandas as pd
import polars as pl
import pytest
import sklearn.feature_extraction.text as reference
from scipy.sparse import csr_matrix, issparse
from sklearn.exceptions import NotFittedError
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.errors import DataError
from dask_dml.feature_extraction.text import (
    CountVectorizer,
    HashingVectorizer,
    TfidfTransformer,
    TfidfVectorizer,
)
from dask_dml.linear_model import LogisticRegression

WORDS = ["good", "bad", "tea", "coffee", "cup", "water", "warm", "cold"]
WORDS += ["the", "a", "of", "Was", "sugar", "milk", "cake"]


@pytest.fixture(scope="module")
def reviews():
    """Short texts, some without words, and whether they are friendly."""
    rng = np.random.default_rng(0)
    chance = rng.dirichlet(np.full(len(WORDS), 0.7))
    texts = [" ".join(rng.choice(WORDS, rng.integers(0, 12), p=chance)) for _ in range(300)]
    texts[200:220] = [""] * 20  # a whole partition, and more
    friendly = [text.count("good") + text.count("cake") > text.count("cold") for text in texts]
    return pd.DataFrame({"text": texts, "friendly": friendly})


def containers(texts):
    """The same texts in every container; the last ones are lazy."""
    frame = pd.DataFrame({"text": texts})
    array = np.array(texts, dtype=object)
    lazy = dd.from_pandas(frame, npartitions=5)
    return {
        "list": list(texts),
        "series": frame["text"],
        "frame": frame,
        "polars": pl.Series(texts),
        "array": array,
        "column": array[:, None],
        "bag": db.from_sequence(texts, npartitions=5),
        "mapped bag": db.from_sequence(texts, npartitions=5).map(str),
        "dask series": lazy["text"],
        "dask frame": lazy,
        "dask array": da.from_array(array, chunks=70),
        "dask column": da.from_array(array[:, None], chunks=70),
    }


def assert_same(found, expected):
    if isinstance(found, da.Array):
        assert issparse(found._meta)
        found = found.compute()
    assert found.dtype == expected.dtype
    # scikit-learn's own `fit_transform` and `transform` differ in the last bit.
    np.testing.assert_allclose(found.toarray(), expected.toarray(), rtol=1e-14)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("name", containers([""]))
def test_every_container_has_scikit_learns_features(reviews, name):
    texts = reviews["text"].tolist()
    X = containers(texts)[name]
    for ours, theirs in (
        (HashingVectorizer(n_features=64), reference.HashingVectorizer(n_features=64)),
        (CountVectorizer(), reference.CountVectorizer()),
        (TfidfVectorizer(), reference.TfidfVectorizer()),
    ):
        expected = theirs.fit_transform(texts)
        assert_same(ours.fit_transform(X), expected)
        assert_same(ours.transform(X), expected)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(
    "options",
    [
        {"min_df": 30, "max_df": 0.4},
        {"min_df": 0.1, "lowercase": False, "stop_words": "english"},
        {"max_features": 5},
        {"max_features": 40, "ngram_range": (1, 2)},
        {"max_features": 6, "binary": True},
        {"analyzer": "char_wb", "ngram_range": (2, 3), "max_features": 50, "dtype": np.float32},
        {"vocabulary": ["tea", "cake", "absent"]},
    ],
    ids=str,
)
def test_the_vocabulary_of_lazy_text_is_that_of_scikit_learn(reviews, options):
    texts = reviews["text"].tolist()
    X = db.from_sequence(texts, npartitions=7)
    pairs = [(CountVectorizer, reference.CountVectorizer)]
    more = [{"smooth_idf": False, "norm": "l1"}, {"use_idf": False, "sublinear_tf": True}]
    if "dtype" not in options and "vocabulary" not in options:
        more = more[:1]
    for ours, theirs in pairs:
        expected = theirs(**options).fit(texts)
        found = ours(**options).fit(X)
        assert found.vocabulary_ == expected.vocabulary_
        assert_same(found.transform(X), expected.transform(texts))
    for each in more:
        if "vocabulary" in options:
            each = each | {"smooth_idf": True}
        expected = reference.TfidfVectorizer(**options, **each).fit(texts)
        found = TfidfVectorizer(**options, **each).fit(X)
        if each.get("use_idf", True):
            np.testing.assert_array_equal(found.idf_, expected.idf_, strict=True)
        assert_same(found.transform(X), expected.transform(texts))


def test_counts_are_weighed_as_in_scikit_learn(reviews):
    texts = reviews["text"].tolist()
    hashed = reference.HashingVectorizer(n_features=32, norm=None, alternate_sign=False)
    counts = hashed.transform(texts)
    expected = reference.TfidfTransformer().fit(counts)
    lazy = dd.from_pandas(reviews, npartitions=4)["text"]
    hashing = HashingVectorizer(n_features=32, norm=None, alternate_sign=False)
    from_text = hashing.transform(lazy)
    rows = np.cumsum([0, 100, 200])
    blocks = [da.from_array(counts[a:b], chunks=-1) for a, b in pairwise(rows)]
    for X in (counts, from_text, from_text.persist(), da.concatenate(blocks)):
        found = TfidfTransformer().fit(X)
        np.testing.assert_array_equal(found.idf_, expected.idf_, strict=True)
        assert_same(found.transform(X), expected.transform(counts))


def test_lengths_of_chunks_are_known_where_text_tells_them(reviews):
    texts = containers(reviews["text"].tolist())
    assert HashingVectorizer().transform(texts["dask array"]).shape == (300, 2**20)
    lazy = texts["dask series"]
    assert np.isnan(HashingVectorizer().transform(lazy).shape[0])
    assert CountVectorizer().fit_transform(lazy).chunks[0] == (60,) * 5


@pytest.mark.slow
def test_a_pipeline_learns_from_raw_text_and_is_saved(reviews, tmp_path):
    lazy = dd.from_pandas(reviews, npartitions=4)
    local = make_pipeline(TfidfVectorizer(), LogisticRegression())
    local.fit(reviews["text"], reviews["friendly"])
    for text, target in (
        (lazy["text"], lazy["friendly"]),
        (db.from_sequence(reviews["text"], npartitions=3), reviews["friendly"]),
    ):
        model = make_pipeline(TfidfVectorizer(), LogisticRegression()).fit(text, target)
        np.testing.assert_allclose(model[-1].coef_, local[-1].coef_, rtol=1e-6, atol=1e-9)
        assert model.score(text, target) == local.score(reviews["text"], reviews["friendly"])
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    np.testing.assert_array_equal(
        loaded.predict_proba(["good cake", "cold tea"]),
        model.predict_proba(["good cake", "cold tea"]),
    )


def test_target_and_words_come_from_one_reading_of_a_partition():
    """A source may return its rows in another order each time."""
    reads = []

    def read(number):
        reads.append(number)
        rng = np.random.default_rng(len(reads))
        good = rng.permutation(np.arange(50) % 2)
        texts = np.where(good, "warm cake", "cold water")
        return pd.DataFrame({"text": texts, "good": good})

    meta = pd.DataFrame({"text": pd.Series(dtype="str"), "good": pd.Series(dtype="int64")})
    frame = dd.from_map(read, range(3), meta=meta)
    hashing = make_pipeline(HashingVectorizer(n_features=64), TfidfTransformer())
    model = LogisticRegression().fit(hashing.fit_transform(frame["text"]), frame["good"])
    assert model.predict(hashing.transform(["warm cake", "cold water"])).tolist() == [1, 0]


def test_a_matrix_of_words_can_be_stored(reviews, tmp_path):
    lazy = dd.from_pandas(reviews, npartitions=4)
    words = CountVectorizer().fit_transform(lazy["text"])
    dataset = dml.write_dataset(tmp_path / "words.zarr", words, lazy["friendly"])
    expected = reference.CountVectorizer().fit_transform(reviews["text"])
    np.testing.assert_array_equal(csr_matrix(dataset.X.compute()).toarray(), expected.toarray())


def test_missing_text_has_no_words():
    texts = ["good tea", None, np.nan, pd.NA, ""]
    expected = reference.CountVectorizer().fit_transform(["good tea", "", "", "", ""])
    assert_same(CountVectorizer().fit_transform(texts), expected)
    assert_same(CountVectorizer().fit_transform(db.from_sequence(texts, npartitions=5)), expected)


def test_documents_may_be_lists_of_tokens():
    tokens = [["good", "tea"], ["bad tea"], []]
    expected = reference.CountVectorizer(analyzer=list).fit_transform(tokens)
    found = CountVectorizer(analyzer=list).fit_transform(db.from_sequence(tokens, npartitions=2))
    assert_same(found, expected)


@pytest.mark.parametrize("kind", [CountVectorizer, HashingVectorizer, TfidfVectorizer])
def test_non_text_values_are_named(kind):
    with pytest.raises(DataError, match=r"X has 3\.5 in row 1, a float, where text is needed"):
        kind().fit(["tea", 3.5])
    with pytest.raises(DataError, match=r"X has 3\.5 in row 1, a float, where text is needed"):
        kind().fit_transform(db.from_sequence(["tea", 3.5], npartitions=1)).compute()
    with pytest.raises(DataError, match=r"int64 values, where text is needed: .* astype"):
        kind().fit(dd.from_pandas(pd.Series([1, 2, 3]), npartitions=1))
    with pytest.raises(DataError, match=r"the column 'price' of X has 3\.5 in row 0, a float"):
        kind().fit(pd.DataFrame({"price": [3.5]}))
    frame = pd.DataFrame({"a": ["tea", "cup"], "b": ["cake", "milk"]})
    for X in (frame, dd.from_pandas(frame, npartitions=1)):
        with pytest.raises(DataError, match=r"1-dimensional array .* got 2 columns: .* X\['a'\]"):
            kind().fit(X)
    with pytest.raises(DataError, match=r"string object received: give a list, \[X\]"):
        kind().fit("good tea")


@pytest.mark.parametrize("is_lazy", [False, True])
def test_a_vocabulary_without_words_says_what_to_change(is_lazy):
    def documents(*texts):
        return db.from_sequence(texts, npartitions=1) if is_lazy else list(texts)

    with pytest.raises(ValueError, match="empty vocabulary; perhaps"):
        CountVectorizer().fit(documents("a", "I", ""))
    with pytest.raises(ValueError, match=r"no terms remain\. Try a lower min_df"):
        TfidfVectorizer(min_df=2).fit(documents("tea", "cake"))
    with pytest.raises(NotFittedError):
        CountVectorizer().transform(documents("tea"))


def test_a_preprocessor_takes_the_text_out_of_dicts():
    posts = [{"number": 1, "body": "good tea"}, {"number": 2, "body": "cold tea"}]
    for documents in (posts, db.from_sequence(posts, npartitions=1)):
        vectorizer = CountVectorizer(preprocessor=lambda post: post["body"])
        with dask.config.set(scheduler="sync"):
            assert [*vectorizer.fit(documents).get_feature_names_out()] == ["cold", "good", "tea"]
