"""What a new worker imports, and that its threads can all do so at once."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from importlib import import_module

import dask.array as da
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import sklearn.metrics
from dask.task_spec import Task
from distributed import Client, LocalCluster
from support.tiers import seeds

import dask_dml as dml
from dask_dml._distributed.tasks import keep_value
from dask_dml._utils.packing import as_layered, pack_tasks
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from dask_dml.linear_model import (
    Lasso,
    LogisticRegression,
    LogisticRegressionCV,
    PoissonRegressor,
    RidgeCV,
    SGDClassifier,
)
from dask_dml.naive_bayes import GaussianNB

pytestmark = pytest.mark.usefixtures("spawned_workers")

# Tasks that hold these enter our packages, and the libraries below them, at different modules.
CLASSES = (
    "dask_dml._engine.checkpoint_manager.CheckpointManager",
    "dask_dml._data.zarr.dataset.Dataset",
    "dask_dml._data.encoding.summaries.TableSummary",
    "dask_dml.cluster._kmeans.KMeans",
    "dask_dml.core._estimator.Estimator",
    "dask_dml.core._run.Run",
    "dask_dml.ensemble._early_stopping.BlockScorer",
    "dask_dml.linear_model._logistic.LogisticRegression",
    "dask_dml.metrics._reductions.Metric",
    "dask_dml.model_selection._candidate_fits.CandidateFit",
    "dask_dml.preprocessing._scalers.StandardScaler",
    "sklearn.pipeline.Pipeline",
    "sklearn.tree._classes.DecisionTreeClassifier",
    "zarr.storage._local.LocalStore",
)


@contextmanager
def start_worker(n_threads):
    with (
        LocalCluster(n_workers=1, threads_per_worker=n_threads, dashboard_address=":0") as cluster,
        Client(cluster) as client,
    ):
        yield client


def list_libraries(client):
    names = {"pandas", "pyarrow", "sklearn", "zarr"}
    (imported,) = client.run(lambda: names & sys.modules.keys()).values()
    return imported


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
def test_a_worker_that_only_adds_up_numbers_imports_no_large_library(tmp_path):
    random = np.random.default_rng(0)
    X = random.normal(size=(2_000, 4))
    y = (X[:, 0] + random.normal(size=len(X)) > 0).astype(int)
    dml.write_dataset(tmp_path / "rows.zarr", X, y)
    fits = [
        (LogisticRegression(), X),
        (LogisticRegression(), scipy.sparse.csr_array(X)),
        (LogisticRegressionCV(Cs=2, cv=2), X),
        (Lasso(alpha=0.1), da.from_array(X, chunks=(1_000, -1))),
        (RidgeCV(), X),
        (PoissonRegressor(), X),
        (SGDClassifier(max_iter=2), X),
        (GaussianNB(), X),
        (KMeans(2, max_iter=2), X),
        (PCA(2), X),
        (HistGradientBoostingClassifier(max_iter=2, max_depth=2, early_stopping=True), X),
        (RandomForestClassifier(2, max_depth=2), X),
    ]
    with start_worker(n_threads=1) as client:
        for model, features in fits:
            model.fit(features, y)
            assert model.history_.attrs["where"] == "on a cluster"
            assert list_libraries(client) == set(), model
        model = LogisticRegression().fit(tmp_path / "rows.zarr")
        for predict in (model.predict, model.predict_proba):
            predict(da.from_array(X)).compute()
        assert list_libraries(client) == {"zarr"}


@pytest.mark.slow
def test_the_default_pipeline_leaves_a_worker_without_scikit_learn(tmp_path):
    ids, x = np.random.default_rng(0).integers(500, size=(2, 4_000))
    table = pd.DataFrame({"id": ids.astype(str) + "x", "x": x, "y": (ids + x) // 500})
    table.to_parquet(tmp_path / "rows.parquet")
    with start_worker(n_threads=1) as client:
        frame = dml.read_frame(tmp_path / "rows.parquet")
        X = frame.drop(columns="y")
        model = dml.tabular_pipeline("classifier", max_iter=2).fit(X, frame["y"])
        assert len(model.predict_proba(X).compute()) == len(table)
        assert list_libraries(client) == {"pandas", "pyarrow"}


def load_class(path):
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2, in_soak=20))
def test_the_threads_of_a_new_worker_can_all_import_at_once(seed):
    empty_frame = pd.DataFrame({"kind": pd.Categorical([])})
    values = [*map(load_class, CLASSES), empty_frame, lambda: sklearn.metrics.log_loss]
    order = np.random.default_rng(seed).permutation(len(values))
    keys = [f"value-{position}" for position in range(len(values))]
    tasks = {
        key: Task(key, lambda value: str(type(value)), Task(None, keep_value, values[index]))
        for key, index in zip(keys, order, strict=True)
    }
    with start_worker(n_threads=len(tasks)) as client:
        client.run(sys.setswitchinterval, 1e-4)
        types = client.get(as_layered(pack_tasks(tasks)), keys)
    assert types == [str(type(values[index])) for index in order]
