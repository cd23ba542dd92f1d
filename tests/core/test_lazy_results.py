"""Lazy results belong to the fit at the time of their call, whatever is learned later."""

from __future__ import annotations

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
import sklearn.linear_model
from sklearn.base import clone

from dask_dml import decomposition, ensemble, linear_model, naive_bayes, preprocessing
from dask_dml.cluster import KMeans
from dask_dml.wrappers import Incremental, ParallelPostFit

MODELS = [
    ParallelPostFit(sklearn.linear_model.Ridge()),
    Incremental(sklearn.linear_model.SGDRegressor(random_state=0)),
    KMeans(2),
    decomposition.IncrementalPCA(1),
    ensemble.HistGradientBoostingRegressor(max_iter=2),
    linear_model.SGDRegressor(max_iter=2, tol=None),
    naive_bayes.GaussianNB(),
    preprocessing.Categorizer(columns=["a"]),
    preprocessing.StandardScaler(),
]


@pytest.mark.slow(quick_cases=4)
@pytest.mark.parametrize("model", MODELS, ids=lambda model: type(model).__name__)
def test_a_later_fit_does_not_change_lazy_results(model):
    X = pd.DataFrame(np.random.default_rng(0).normal(size=(200, 2)), columns=["a", "b"])
    y = (X["a"] > 0.0).astype(int)
    model = clone(model).fit(X, y)
    apply = model.predict if hasattr(model, "predict") else model.transform
    expected = np.array(apply(X))
    lazy = apply(dd.from_pandas(X, npartitions=2))
    getattr(model, "partial_fit", model.fit)(3.0 * X + 1.0, 1 - y)
    np.testing.assert_allclose(np.asarray(lazy.compute()), expected)
