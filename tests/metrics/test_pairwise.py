"""Distances, kernels and silhouettes of lazy rows are those of scikit-learn."""

from __future__ import annotations

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.metrics import pairwise, silhouette_score

from dask_dml import metrics
from dask_dml.errors import IncompatibleError
from dask_dml.metrics import pairwise as own

X, Y = np.random.default_rng(0).normal(size=(2, 120, 4))
X_BLOCKS = da.from_array(X, chunks=(50, 2))
Y_BLOCKS = da.from_array(Y, chunks=(70, 4))


@pytest.mark.slow(quick_cases=6)
@pytest.mark.parametrize(
    "name",
    [
        "cosine_similarity", "euclidean_distances", "linear_kernel", "pairwise_distances",
        "polynomial_kernel", "rbf_kernel", "sigmoid_kernel",
    ],
)  # fmt: skip
def test_lazy_pairwise_results_match_scikit_learn(name):
    lazy = getattr(own, name)
    plain = getattr(pairwise, name)
    for others in (Y[:7], Y_BLOCKS):
        found = lazy(X_BLOCKS, others)
        assert found.shape == (len(X), len(others))
        np.testing.assert_allclose(found, plain(X, np.asarray(others)), atol=1e-12)
    np.testing.assert_allclose(lazy(X_BLOCKS), plain(X), atol=1e-7)
    np.testing.assert_array_equal(lazy(X, Y), plain(X, Y))


def test_rows_have_no_distance_to_themselves():
    assert not np.diag(metrics.pairwise_distances(X_BLOCKS).compute()).any()


def test_arguments_reach_scikit_learn():
    found = metrics.pairwise_distances(X_BLOCKS, Y, metric="minkowski", p=3)
    np.testing.assert_allclose(found, pairwise.pairwise_distances(X, Y, "minkowski", p=3))


def test_sparse_rows_are_compared():
    blocks = da.from_array(X, chunks=(50, 4)).map_blocks(scipy.sparse.csr_matrix)
    found = metrics.pairwise_distances(blocks, scipy.sparse.csr_matrix(Y))
    np.testing.assert_allclose(found, pairwise.pairwise_distances(X, Y))


def test_variances_of_all_rows_have_to_be_given():
    with pytest.raises(IncompatibleError, match="pass V="):
        metrics.pairwise_distances(X_BLOCKS, Y, metric="seuclidean")
    V = X.var(axis=0)
    found = metrics.pairwise_distances(X_BLOCKS, Y, metric="seuclidean", V=V)
    np.testing.assert_allclose(found, pairwise.pairwise_distances(X, Y, "seuclidean", V=V))


@pytest.mark.parametrize("points", [Y[:9], Y_BLOCKS[:9]])
def test_the_nearest_points_are_found(points):
    found = metrics.pairwise_distances_argmin_min(X_BLOCKS, points)
    expected = pairwise.pairwise_distances_argmin_min(X, Y[:9])
    for lazy, plain in zip(found, expected, strict=True):
        assert lazy.dtype == plain.dtype
        np.testing.assert_allclose(lazy, plain)
    with pytest.raises(IncompatibleError, match="swap X and Y"):
        metrics.pairwise_distances_argmin_min(X_BLOCKS, Y, axis=0)


def test_the_silhouette_of_lazy_rows_is_that_of_a_sample():
    labels = (X[:, 0] > 0.0).astype(int)
    whole = silhouette_score(X, labels)
    frame = dd.from_pandas(pd.DataFrame(X).assign(label=labels), npartitions=3)
    assert metrics.silhouette_score(X_BLOCKS, labels) == pytest.approx(whole)
    assert metrics.silhouette_score(frame[[0, 1, 2, 3]], frame["label"]) == pytest.approx(whole)
    some = [
        metrics.silhouette_score(X_BLOCKS, labels, sample_size=60, random_state=s)
        for s in (1, 1, 2)
    ]
    assert some[0] == some[1] != some[2]
    assert some[0] == pytest.approx(whole, abs=0.1)


def test_blocks_may_have_no_rows():
    X = np.random.default_rng(0).normal(size=(10, 2))
    lazy = da.from_array(X, chunks=((4, 0, 6), 2))
    expected = pairwise.pairwise_distances(X, X[:3])
    np.testing.assert_allclose(metrics.pairwise_distances(lazy, X[:3]), expected, atol=1e-7)
    nearest, _ = metrics.pairwise_distances_argmin_min(lazy, X[:3])
    np.testing.assert_array_equal(nearest, expected.argmin(axis=1))
