"""Features of text are identical on a cluster, and after workers are lost."""

from __future__ import annotations

import dask.array as da
import dask.bag as db
import numpy as np
import pytest
import zarr
from support.bits import same_bits
from support.requirements import skip_unless_in_ci

from dask_dml import Runtime
from dask_dml.chaos import compare
from dask_dml.errors import ModelError
from dask_dml.feature_extraction._embedding import _load_once
from dask_dml.feature_extraction.text import TextEmbedder, TfidfVectorizer
from dask_dml.linear_model import LogisticRegression

WORDS = np.array(["good", "bad", "tea", "coffee", "cup", "water", "warm", "cold", "milk", "cake"])


@pytest.mark.slow
def test_words_are_identical_while_workers_are_killed(client):
    drawn = WORDS[np.random.default_rng(0).integers(0, 10, (4_000, 8))]
    friendly = (drawn == "good").sum(axis=1) > (drawn == "bad").sum(axis=1)
    documents = db.from_sequence([" ".join(words) for words in drawn], npartitions=20)

    def fit(client):
        vectorizer = TfidfVectorizer()
        X = vectorizer.fit_transform(documents)
        return vectorizer.idf_, LogisticRegression(tol=1e-10).fit(X, friendly).coef_

    (trial,) = compare(fit, client, seeds=[0], length_s=3.0)
    assert trial.is_same, trial


@pytest.mark.slow
def test_each_worker_loads_a_model_once(client):
    try:
        embedder = TextEmbedder().fit(["good tea"])
    except ModelError as error:
        skip_unless_in_ci(f"the model hub is unreachable: {error}")
    texts = [f"{word} tea" for word in WORDS]
    found = embedder.transform(db.from_sequence(texts, npartitions=10)).compute()
    assert same_bits(found, np.vstack([embedder.transform([text]) for text in texts]))
    loaded = client.run(lambda: _load_once.cache_info().misses)
    assert max(loaded.values()) == 1


@pytest.mark.slow
def test_labels_in_a_zarr_array_of_strings_reach_the_workers(client, tmp_path):
    labels = zarr.create_array(tmp_path / "labels.zarr", shape=(40,), chunks=(10,), dtype=str)
    labels[:] = ["no", "yes"] * 20
    X = da.arange(40.0, chunks=10)[:, None] % 2
    assert LogisticRegression(runtime=Runtime(client)).fit(X, labels).score(X, labels) == 1.0
