"""Metrics of rows that stay on the workers."""

from __future__ import annotations

import dask
import dask.array as da
import pytest
from sklearn.exceptions import UndefinedMetricWarning

from dask_dml import metrics
from dask_dml.naive_bayes import GaussianNB


@pytest.mark.slow
def test_only_results_and_warnings_leave_the_workers(client, received):
    random = da.random.default_rng(0)
    X = random.normal(size=(400_000, 1), chunks=(100_000, 1))
    y = X[:, 0] > random.normal(size=400_000, chunks=100_000)
    with dask.config.set(scheduler="synchronous"):
        model = GaussianNB().fit(*dask.compute(X[:100], y[:100]))
        expected = metrics.roc_auc_score(y, X[:, 0]), metrics.evaluate(model, X, y)
    received.clear()
    assert (metrics.roc_auc_score(y, X[:, 0]), metrics.evaluate(model, X, y)) == expected
    assert 0 < sum(map(len, received)) < X.nbytes / 4
    with pytest.warns(UndefinedMetricWarning, match="Precision is ill-defined"):
        metrics.precision_score(y, X[:, 0] > 100.0)
