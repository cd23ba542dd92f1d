"""k-means is deterministic on any number of workers, and after any loss."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
from support.bits import same_bits
from support.tiers import seeds

from dask_dml.chaos import compare
from dask_dml.cluster import KMeans


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    centers = 3 * rng.normal(size=(10, 8))
    return centers[rng.integers(0, 10, 20_000)] + rng.normal(size=(20_000, 8))


@pytest.mark.slow
def test_clusters_are_identical_on_a_cluster(client, rows, local):
    X = da.from_array(rows, chunks=(1_000, 8))
    there = KMeans(10).fit(X)
    here = KMeans(10, runtime=local).fit(X)
    assert same_bits(there.cluster_centers_, here.cluster_centers_)
    assert there.inertia_ == here.inertia_
    assert same_bits(there.labels_.compute(), here.labels_.compute())


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, in_soak=50))
def test_clusters_are_identical_while_workers_are_killed(client, rows, seed):
    X = da.from_array(rows, chunks=(1_000, 8))

    def fit(client):
        fitted = KMeans(10, tol=0.0).fit(X)
        return fitted.cluster_centers_, np.array(fitted.inertia_)

    (trial,) = compare(fit, client, seeds=[seed], length_s=3.0)
    assert trial.is_same, trial
