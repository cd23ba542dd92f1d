"""Quantiles, and the errors of those that come from a sample of the rows."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
import scipy.sparse

from dask_dml._data.block_statistics import RANKS, summarize
from dask_dml._math.matrix.statistics import compute_quantiles


def rank_errors(X: np.ndarray, chunks: int) -> np.ndarray:
    """Differences between the ranks of the quantiles and their true ranks."""
    found = summarize(da.from_array(X, chunks=(chunks, -1)), range(X.shape[1])).quantiles
    assert found.n_values.tolist() == [min(len(X), 2**16)] * X.shape[1]
    ranks = [
        np.searchsorted(np.sort(x), quantiles, side="right") / len(x)
        for x, quantiles in zip(X.T, found.values.T, strict=True)
    ]
    return np.abs(np.array(ranks) - RANKS)[:, 1:]


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_quantiles_of_few_rows_are_exact(dtype):
    X = np.random.default_rng(1).normal(size=(60_000, 3)).astype(dtype)
    assert rank_errors(X, 7_000).max() < 1.01 / len(X)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["random", "ascending"])
def test_quantiles_of_a_sample_keep_the_bound_on_rank_errors(order):
    X = np.random.default_rng(3).normal(size=(2**19, 8)).astype(np.float32)
    if order == "ascending":
        X.sort(axis=0)
    errors = rank_errors(X, 2**16)
    # 99 % of the errors, which are normal, are below 0.5 %: this allows five standard deviations.
    assert errors.max() < 0.01
    assert np.sqrt((errors**2).mean()) < 0.002


def test_implicit_zeros_of_sparse_data_count():
    rng = np.random.default_rng(4)
    X = scipy.sparse.random_array((300, 9), density=0.3, rng=rng, format="csr")
    X.data -= 0.5
    X.data[::5] = np.nan
    X = X[:, [0, 1, 2, 3, 3, 4, 5, 6, 7]]
    for part in (X, X[:0], X[:1]):
        expected = compute_quantiles(part.toarray(), RANKS)
        np.testing.assert_array_equal(compute_quantiles(part, RANKS).values, expected.values)
        np.testing.assert_array_equal(compute_quantiles(part, RANKS).n_values, expected.n_values)
