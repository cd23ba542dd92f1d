"""Each model names the kernels that it will use, and they are compiled while the data is read."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import dask.array as da
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from sklearn.base import clone

from dask_dml import cluster, decomposition, ensemble, linear_model
from dask_dml._cli.compile_command import list_all_kernels
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._numerics.matrix.categorical import CategoricalBlock
from dask_dml._numerics.matrix.kernels.jit import Kernel
from dask_dml.recommendation import ALS

pytestmark = pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")

N_ROWS = 600
RANDOM = np.random.default_rng(0)
WIDE = RANDOM.normal(size=(N_ROWS, 300))
NARROW = WIDE[:, :5].copy()
LABELS = RANDOM.integers(2, size=N_ROWS)


def with_codes(rows):
    return CategoricalBlock(rows, (np.sin(9 * rows[:, :1]) > 0).astype(np.int32), (2,))


def lazy(values):
    return da.from_array(values, chunks=(N_ROWS // 2, -1))


FEATURES = {
    "dense": lazy(NARROW),
    "float32": lazy(NARROW.astype(np.float32)),
    "wide": lazy(WIDE),
    "sparse": lazy(NARROW.clip(0.0)).map_blocks(scipy.sparse.csr_array),
    "codes": lazy(NARROW).map_blocks(
        with_codes, chunks=(N_ROWS // 2, 7), meta=with_codes(NARROW[:0])
    ),
}
MODELS = {
    "logistic": linear_model.LogisticRegression(),
    "weighted": linear_model.LogisticRegression(class_weight="balanced"),
    "ridge": linear_model.Ridge(),
    "lasso": linear_model.Lasso(alpha=0.04),
    "huber": linear_model.HuberRegressor(max_iter=2),
    "poisson": linear_model.PoissonRegressor(),
    "logistic-cv": linear_model.LogisticRegressionCV(Cs=2, cv=2),
    "lasso-cv": linear_model.LassoCV(alphas=2, cv=2),
    "ridge-cv": linear_model.RidgeCV(),
    "sgd": linear_model.SGDClassifier(max_iter=2),
    "k-means": cluster.KMeans(2, n_init=1),
    "pca": decomposition.PCA(2),
    "boosting": ensemble.HistGradientBoostingClassifier(max_iter=2),
    "forest": ensemble.RandomForestRegressor(n_estimators=2),
}


@pytest.fixture
def kernels(monkeypatch):
    """The kernels that fits have named, and those that they have used."""
    seen = SimpleNamespace(named=set(), used=set())
    load = Kernel.load

    def note_named(executor, *lists):
        for list_kernels in lists:
            seen.named.update(list_kernels())

    def note_used(kernel):
        seen.used.add(kernel)
        return load(kernel)

    monkeypatch.setattr(LocalExecutor, "compile_ahead", note_named)
    monkeypatch.setattr(Kernel, "load", note_used)
    return seen


def name_all(kernels):
    return sorted(kernel.name for kernel in kernels)


@pytest.mark.slow(quick_cases=3)
@pytest.mark.parametrize("features", FEATURES)
@pytest.mark.parametrize("model", MODELS)
def test_a_fit_names_the_kernels_that_it_uses(kernels, model, features):
    clone(MODELS[model]).fit(FEATURES[features], LABELS)
    assert name_all(kernels.used - kernels.named) == []
    assert kernels.named <= set(list_all_kernels())


@pytest.mark.parametrize("model", ["logistic", "k-means", "boosting"])
def test_a_fit_names_no_needless_kernel(kernels, model):
    clone(MODELS[model]).fit(FEATURES["dense"], LABELS).predict(NARROW)
    assert name_all(kernels.named - kernels.used) == []


def test_als_names_the_kernel_of_its_rounds(kernels):
    ALS(n_factors=2, max_iter=1).fit(pd.DataFrame({"user": [0, 0, 1], "item": [0, 1, 1]}))
    assert name_all(kernels.used & kernels.named) == ["dask_dml.recommendation._kernels.solve_rows"]


@pytest.mark.parametrize(
    ("model", "last_kernel"), [("logistic", "_add_sums"), ("boosting", "flatten_trees")]
)
def test_kernels_are_compiled_while_the_data_is_read(monkeypatch, model, last_kernel):
    is_compiled = threading.Event()
    load = Kernel.load

    def load_and_signal(kernel):
        compiled = load(kernel)
        if kernel.name.endswith(last_kernel):
            is_compiled.set()
        return compiled

    def read(rows):
        assert is_compiled.wait(timeout=120)
        return rows

    monkeypatch.setattr(Kernel, "load", load_and_signal)
    monkeypatch.setattr(Kernel, "is_loaded", False)
    X = FEATURES["dense"].map_blocks(read, meta=NARROW[:0])
    clone(MODELS[model]).fit(X, LABELS)
