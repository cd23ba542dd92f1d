"""Random data, distances and metrics are the same on workers as in this process."""

from __future__ import annotations

import dask
import numpy as np
import pytest

from dask_dml import metrics
from dask_dml.datasets import make_blobs, make_classification, make_counts, make_regression


@pytest.mark.slow
@pytest.mark.parametrize("make", [make_blobs, make_classification, make_counts, make_regression])
def test_workers_make_the_same_rows(client, make):
    arrays = make(n_samples=5_000, chunks=1_300, random_state=0)
    local = dask.compute(*arrays, scheduler="synchronous")
    for found, expected in zip(dask.compute(*arrays), local, strict=True):
        np.testing.assert_array_equal(found, expected)


@pytest.mark.slow
def test_workers_measure_clusters(client):
    X, y = make_blobs(3_000, chunks=1_000, random_state=0)
    distances = metrics.pairwise_distances(X, X[:5])
    np.testing.assert_array_equal(distances, distances.compute(scheduler="synchronous"))
    assert metrics.accuracy_score(y, y, compute=False).compute() == 1.0
    drawn = metrics.silhouette_score(X, y, sample_size=500, random_state=0)
    assert drawn == pytest.approx(metrics.silhouette_score(X.compute(), y.compute()), abs=0.05)
