"""A pickled model holds neither its training rows nor its cluster; a copy keeps the client."""

from __future__ import annotations

import copy
import io
import pickle

import dask.array as da
import joblib
import numpy as np
import pytest
from dask.base import is_dask_collection
from distributed import Client, Future
from sklearn.base import clone
from sklearn.pipeline import make_pipeline

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import HuberRegressor, LogisticRegression
from dask_dml.model_selection import GridSearchCV
from dask_dml.naive_bayes import GaussianNB
from dask_dml.preprocessing import StandardScaler

X = np.random.default_rng(0).normal(size=(400, 3))
Y = (X[:, 0] + np.random.default_rng(1).normal(size=400) > 0).astype(int)
MODELS = {
    "k-means": lambda runtime: make_pipeline(PCA(2, runtime=runtime), KMeans(2, runtime=runtime)),
    "bayes": lambda runtime: make_pipeline(StandardScaler(), GaussianNB(runtime=runtime)),
    "huber": lambda runtime: HuberRegressor(runtime=runtime),
    "search": lambda runtime: GridSearchCV(LogisticRegression(runtime=runtime), {"C": [1.0]}, cv=2),
    "trees": lambda runtime: HistGradientBoostingClassifier(max_iter=2, runtime=runtime),
}


class Inspector(pickle.Pickler):
    def reducer_override(self, value):
        assert isinstance(value, type) or not is_dask_collection(value)
        assert not isinstance(value, Client | Future)
        return NotImplemented


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_a_pickle_has_neither_rows_nor_client(client, name, tmp_path):
    model = MODELS[name](dml.Runtime(client=client))
    model.fit(da.from_array(X, chunks=(100, 3)), da.from_array(Y, chunks=100))
    Inspector(file := io.BytesIO()).dump(model)
    assert not any(row.tobytes() in file.getvalue() for row in X)
    joblib.dump(model, tmp_path / "model")
    np.testing.assert_array_equal(joblib.load(tmp_path / "model").predict(X), model.predict(X))


def test_copies_keep_the_client_and_lazy_labels(client):
    model = KMeans(2, runtime=dml.Runtime(client=client)).fit(da.from_array(X, chunks=(100, 3)))
    copied = copy.deepcopy(model)
    assert copied.runtime.client is clone(model).runtime.client is client
    assert copy.copy(model.runtime).client is client
    assert copied.cluster_centers_ is not model.cluster_centers_
    np.testing.assert_array_equal(copied.labels_, model.predict(X))
