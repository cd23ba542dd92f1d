"""Sparse input gives the trees of dense input, and is never densified."""

from __future__ import annotations

import tracemalloc

import dask.array as da
import numpy as np
import pytest
import scipy.sparse
from support.bits import same_bits

from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
    RandomForestRegressor,
)

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
DENSE = RNG.normal(size=(1_500, 12)) * (RNG.random((1_500, 12)) < np.geomspace(0.002, 0.6, 12))
DENSE[::11, 9], DENSE[:, 3], DENSE[:, 10] = np.nan, 0.0, DENSE[:, 10].round()
NUMBER = np.nan_to_num(DENSE, nan=2.0).sum(axis=1)


@pytest.mark.parametrize(
    ("model", "y"),
    [
        (HistGradientBoostingClassifier(max_iter=5, subsample=0.7), np.digitize(NUMBER, [0, 1])),
        (HistGradientBoostingRegressor("absolute_error", max_iter=3), NUMBER),
        (RandomForestClassifier(4), np.digitize(NUMBER, [0, 1])),
        (RandomForestRegressor(3, max_features=2, categorical_features=[10]), NUMBER),
    ],
)
def test_blocks_of_either_kind_give_the_same_trees(model, y):
    sparse = scipy.sparse.csr_array(DENSE)
    expected = model.fit(DENSE, y)._ensemble
    predictions = model.predict(DENSE)
    shap_values = model.shap_values(DENSE[:5])
    assert same_bits(model.fit(sparse, y)._ensemble, expected)
    np.testing.assert_array_equal(model.predict(sparse), predictions)
    np.testing.assert_array_equal(model.shap_values(sparse[:5]), shap_values)
    lazy = da.from_array(DENSE, chunks=(400, 12))
    for convert in (
        scipy.sparse.csr_array,
        lambda X: X if len(X) < 400 else scipy.sparse.csr_array(X),
    ):
        blocks = lazy.map_blocks(convert, meta=sparse[:0])
        assert same_bits(model.fit(blocks, da.from_array(y, chunks=400))._ensemble, expected)


@pytest.mark.parametrize("n_threads", [1, 5])
def test_threads_share_the_words_of_a_vocabulary(n_threads, monkeypatch):
    random = np.random.default_rng(0)
    dense = random.random((4_000, 300)) * (random.random((4_000, 300)) < np.geomspace(1, 0.01, 300))
    y = dense[:, ::20].sum(axis=1)
    model = HistGradientBoostingRegressor(max_iter=2, max_leaf_nodes=200, min_samples_leaf=3)
    expected = model.fit(dense, y)._ensemble
    monkeypatch.setattr("dask_dml._engine.local_executor.n_cores", lambda: n_threads)
    assert same_bits(model.fit(scipy.sparse.csr_array(dense), y)._ensemble, expected)


@pytest.mark.parametrize(
    "model", [HistGradientBoostingClassifier(max_iter=5), RandomForestClassifier(3, max_depth=20)]
)
@pytest.mark.fresh_process
def test_memory_follows_the_stored_values(model):
    n_rows = 5_000
    n_columns = 100_000
    words = (np.random.default_rng(0).random((n_rows, 10)) ** 3 * 500).astype(np.int32) * 200
    starts = np.arange(0, words.size + 1, 10, dtype=np.int32)
    X = scipy.sparse.csr_array((np.ones(words.size), words.ravel(), starts), (n_rows, n_columns))
    y = (words == 200).any(axis=1)
    model.fit(X[:100], y[:100])  # imports modules
    tracemalloc.start()
    model.fit(X, y).predict(X)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 0.1 * n_rows * n_columns
    assert model.feature_importances_.shape == (n_columns,)
