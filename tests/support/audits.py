"""One model of every family, and ways to make a worker miscalculate."""

from __future__ import annotations

import pickle
import random
import sys
import warnings
from contextlib import contextmanager
from unittest.mock import patch

import cloudpickle
import dask.array as da
import dask.dataframe as dd
import numpy as np
from distributed import Client, LocalCluster, get_worker
from sklearn.exceptions import ConvergenceWarning

import dask_dml as dml
from dask_dml._distributed.audit.corruption import Corruption, end_corruption, start_corruption
from dask_dml.callbacks import RoundEnded
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestRegressor
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.optimize import Minimizer
from dask_dml.recommendation import ALS
from support.custom import make_interactions
from support.networks import require_torch

cloudpickle.register_pickle_by_value(sys.modules[__name__])

N_BLOCKS = 12
BLOCK_ROWS = 300
N_COLUMNS = 6
A_SAMPLE = dml.FaultPolicy(audit=0.02)


def list_accused(model):
    return model.faults_.query("kind == 'worker-faulty'")["worker"].tolist()


@contextmanager
def open_cluster(n_workers):
    options = {"threads_per_worker": 1, "memory_limit": "3GiB", "dashboard_address": ":0"}
    with LocalCluster(n_workers=n_workers, **options) as cluster, Client(cluster) as client:
        yield client


def current_worker():
    try:
        return get_worker().address
    except ValueError:
        return "driver"


def is_auditing():
    """Whether this worker is running the task of an audit."""
    return current_worker() != "driver" and "dml-audit" in str(get_worker().state.executing)


def make_data(misreading_worker="", is_sorted=False):
    """Return lazy features and a numeric target. One worker may have outdated features."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(N_BLOCKS * BLOCK_ROWS, N_COLUMNS)) @ rng.normal(size=(N_COLUMNS,) * 2)
    y = X[:, 0] - X[:, 1] + np.sin(X[:, 2]) + rng.normal(size=len(X))
    order = np.argsort(y) if is_sorted else np.arange(len(y))

    def read(block):
        return block + 0.25 * (current_worker() == misreading_worker)

    features = da.from_array(X[order], chunks=(BLOCK_ROWS, -1)).map_blocks(read, dtype=float)
    return features, da.from_array(y[order], chunks=BLOCK_ROWS)


def squares(theta, X, y):
    errors = X @ theta - y
    return errors @ errors / 2, X.T @ errors


def _make_module():
    from torch import nn

    return nn.Sequential(nn.Linear(N_COLUMNS, 32), nn.ReLU(), nn.Linear(32, 1))


def _make_network():
    require_torch()
    from dask_dml.neural_network import TorchRegressor

    return TorchRegressor(_make_module, epochs=10, batch_size=32, max_replicas=N_BLOCKS)


MODELS = {
    "logistic": lambda: LogisticRegression(solver="lbfgs", tol=1e-12, max_iter=14),
    "ridge": Ridge,
    "boosting": lambda: HistGradientBoostingClassifier(max_iter=12, max_leaf_nodes=3),
    "forest": lambda: RandomForestRegressor(n_estimators=4, max_depth=5),
    "k-means": lambda: KMeans(5, n_init=1, max_iter=20, tol=0),
    "pca": lambda: PCA(3),
    "als": lambda: ALS(n_factors=4, max_iter=5, value="value"),
    "minimizer": lambda: Minimizer(squares, np.zeros(N_COLUMNS), tol=1e-12),
    "network": _make_network,
}


def fit(name, client, data=None, policy=None, driver="auto", **parameters):
    """Fit one of the `MODELS`, by default with audits of `A_SAMPLE`."""
    runtime = dml.Runtime(client, faults=policy or A_SAMPLE, driver=driver)
    model = MODELS[name]().set_params(runtime=runtime, **parameters)
    if name == "als":
        with patch("dask_dml.recommendation._als._CHUNK_ENTRIES", 500):  # for `N_BLOCKS` blocks
            return model.fit(dd.from_pandas(make_interactions(), npartitions=6))
    X, y = data or make_data()
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        return model.fit(X, y > 0 if name in ("logistic", "boosting") else y)


def get_bits(model):
    """Return bytes that change with any bit of a model."""
    for name in ("coef_", "cluster_centers_", "components_", "item_factors_", "theta_"):
        if hasattr(model, name):
            return getattr(model, name).tobytes()
    X = np.random.default_rng(1).normal(size=(500, N_COLUMNS))
    return getattr(model, "decision_function", model.predict)(X).tobytes()


class OneFlippedBit:
    """Flips a random bit in the arrays of one answer, after ``n_right`` right ones."""

    def __init__(self, n_right, seed):
        self.n_right = n_right
        self.rng = random.Random(seed)

    def __call__(self, answer):
        buffers = []
        pickled = pickle.dumps(answer, 5, buffer_callback=buffers.append)
        copies = [bytearray(buffer.raw()) for buffer in buffers]
        self.n_right -= any(copies)
        if self.n_right != -1 or not any(copies):
            return answer
        victim = self.rng.choice([each for each in copies if each])
        victim[self.rng.randrange(len(victim))] ^= 1 << self.rng.randrange(8)
        return pickle.loads(pickled, buffers=copies)  # noqa: S301


@contextmanager
def miscalculating(client, worker, spoil=None, after_round=None):
    """Have a worker spoil its answers, and yield the callbacks that the fit needs for that."""
    pending = [spoil or Corruption(rate=1.0, seed=0)]

    def start():
        if pending:
            client.run(start_corruption, pending.pop(), workers=[worker])

    def on_event(event):
        if isinstance(event, RoundEnded) and event.round == after_round:
            start()

    if after_round is None:
        start()
    try:
        yield [on_event]
    finally:
        client.run(end_corruption, on_error="ignore")
