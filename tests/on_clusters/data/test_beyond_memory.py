"""Each kind of model learns data three times as large as the memory of all workers.

A worker is killed on the way, and the model has the same bits.
"""

from __future__ import annotations

import os
import signal

import dask.array as da
import numpy as np
import pytest
from distributed import Client, LocalCluster
from sklearn.linear_model import SGDClassifier
from support.bits import same_bits
from support.tiers import soak

from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA, TruncatedSVD
from dask_dml.linear_model import LogisticRegression, SGDRegressor
from dask_dml.model_selection import GridSearchCV
from dask_dml.naive_bayes import GaussianNB, MultinomialNB
from dask_dml.preprocessing import QuantileTransformer
from dask_dml.wrappers import Incremental

WORKER_BYTES = 500_000_000
N_COLUMNS = 100
N_BLOCKS = 150
BLOCK_ROWS = 3 * 2 * WORKER_BYTES // (8 * N_COLUMNS * N_BLOCKS)

# Models, and the names of the attributes to compare.
MODELS = {
    "PCA": (PCA(3), "components_ singular_values_"),
    "TruncatedSVD": (TruncatedSVD(3), "components_ singular_values_"),
    "KMeans": (KMeans(4, max_iter=4, n_init=1, random_state=0), "cluster_centers_ inertia_"),
    "GaussianNB": (GaussianNB(), "theta_ var_"),
    "MultinomialNB": (MultinomialNB(), "feature_log_prob_"),
    "QuantileTransformer": (QuantileTransformer(n_quantiles=50), "quantiles_"),
    "Incremental": (Incremental(SGDClassifier(random_state=0), random_state=0), "coef_ t_"),
    "LogisticRegression": (LogisticRegression(), "coef_ intercept_"),
    "SGDRegressor": (SGDRegressor(max_iter=2, tol=None), "coef_ intercept_"),
    "GridSearchCV": (
        GridSearchCV(LogisticRegression(tol=1e-2), {"C": [1e-6, 1.0]}, cv=2),
        "best_score_ best_index_",
    ),
}
# One model that streams its blocks, and one that may shuffle them. A case can take minutes.
ROUTES = ["LogisticRegression", "SGDRegressor"]


@pytest.fixture
def small_cluster():
    """New workers, since the libraries of all models together would fill them."""
    with LocalCluster(
        n_workers=2, threads_per_worker=1, memory_limit=WORKER_BYTES, dashboard_address=":0"
    ) as cluster:
        yield cluster


@pytest.mark.exhaustive
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("name", [name if name in ROUTES else soak(name) for name in MODELS])
def test_models_of_data_beyond_memory_are_identical_if_a_worker_dies(name, small_cluster, tmp_path):
    alive = tmp_path / "alive"

    def make_block(block_info=None):
        number = block_info[None]["chunk-location"][0]
        if number == N_BLOCKS // 2 and alive.exists():
            alive.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        rows = np.random.default_rng(number).random((BLOCK_ROWS // 50, N_COLUMNS))
        return np.tile(rows, (50, 1))  # since random numbers take time

    chunks = (BLOCK_ROWS,) * N_BLOCKS, (N_COLUMNS,)
    X = da.map_blocks(make_block, chunks=chunks, dtype=float, meta=np.empty((0, 0)))
    y = da.random.default_rng(0).integers(2, size=len(X), chunks=BLOCK_ROWS)
    model, attributes = MODELS[name]
    with Client(small_cluster) as client:
        client.wait_for_workers(2)
        found = []
        for dies in (False, True):
            if dies:
                alive.touch()
            model.fit(X, y)
            found.append([getattr(model, attribute) for attribute in attributes.split()])
        assert not alive.exists()
    assert all(map(same_bits, *found))
