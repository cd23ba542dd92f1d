"""Small trees grow in one call, and are the same as those that grow request by request."""

from __future__ import annotations

import dask.array as da
import numpy as np
import pytest
import scipy.sparse
from sklearn.base import clone
from support.bits import same_bits

import dask_dml as dml
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._partitions.blocks.cache.paging import PagedState
from dask_dml.ensemble import HistGradientBoostingClassifier as Classifier
from dask_dml.ensemble import HistGradientBoostingRegressor as Regressor
from dask_dml.ensemble._block_state import BLOCK_STATE
from dask_dml.ensemble._gradients import BuildHistograms
from dask_dml.ensemble._small_trees import GrowTrees

RNG = np.random.default_rng(0)
X = RNG.normal(size=(2_000, 5))
Y = X[:, 0] * X[:, 1] + X[:, 2] + RNG.normal(size=2_000) / 2
CLASS = np.searchsorted([-0.5, 0.5], Y)
CODES = np.column_stack([np.where(X < -1.0, np.nan, X), np.argsort(np.argsort(Y)) // 5])
SPARSE = scipy.sparse.csr_array(np.where(X > 0.5, X, 0.0))
IN_BLOCKS = da.from_array(X, chunks=((700, 0, 1, 1_299), 5))
# Each split can gain most by cutting off the largest target.
STAIRS = np.arange(200.0)[:, None], 1.1 ** np.arange(200.0) * (-1) ** np.arange(200)

CASES = {
    "classes": (Classifier(subsample=0.7, early_stopping=True), X, CLASS),
    "categories": (Regressor(categorical_features=[5], min_samples_leaf=2), CODES, Y),
    "sparse": (Regressor(), SPARSE, Y),
    "blocks": (Regressor(runtime=dml.Runtime("local")), IN_BLOCKS, Y),
    "quantile": (Regressor(loss="absolute_error", monotonic_cst=[0, 0, 1, 0, 0]), X, Y),
    "outlier": (Regressor(), X, np.append(1e8, Y[1:])),
    "many leaves": (Regressor(max_leaf_nodes=None, min_samples_leaf=2), X, Y),
    "deep": (Regressor(max_leaf_nodes=None, min_samples_leaf=1), *STAIRS),
}


@pytest.fixture
def kinds(monkeypatch):
    """The types of the queries so far. Data in memory is divided into blocks for three threads."""
    kinds = []
    run_round = LocalExecutor.run_round

    def record(executor, query, *number):
        kinds.append(type(query))
        return run_round(executor, query, *number)

    monkeypatch.setattr(LocalExecutor, "run_round", record)
    monkeypatch.setattr("dask_dml.ensemble._binning._MIN_BLOCK_VALUES", 1)
    monkeypatch.setattr("dask_dml.ensemble._small_trees.n_cores", lambda: 3)
    return kinds


def fit(model, X, y):
    """Return all that must not depend on how the trees grow."""
    model = clone(model).set_params(max_iter=3).fit(X, y)
    history = model.history_[["round", "objective", "passes", "what"]]
    return model._ensemble, history.to_csv()


@pytest.mark.parametrize("case", CASES)
def test_one_call_grows_the_same_trees_as_requests(case, kinds, monkeypatch):
    found = fit(*CASES[case])
    assert GrowTrees in kinds
    assert BuildHistograms not in kinds
    kinds.clear()
    monkeypatch.setattr("dask_dml.ensemble._small_trees.BATCH_BYTES", 0)
    assert same_bits(found, fit(*CASES[case]))
    assert GrowTrees not in kinds


def test_groups_of_trees_and_divided_requests_are_the_same_too(kinds, monkeypatch):
    monkeypatch.setattr("dask_dml.ensemble._solver.MAX_HISTOGRAM_BYTES", 40_000)
    monkeypatch.setattr("dask_dml.ensemble._booster._SMALL_POOL_BYTES", 1_000_000)
    test_one_call_grows_the_same_trees_as_requests("classes", kinds, monkeypatch)


def test_most_trees_take_a_single_call(kinds):
    Regressor(max_iter=20).fit(X, Y)
    assert 20 <= kinds.count(GrowTrees) <= 25


@pytest.mark.parametrize("max_open_blocks", [8, 2])
def test_blocks_may_be_on_disk(kinds, monkeypatch, max_open_blocks):
    expected = fit(*CASES["classes"])
    evaluate = GrowTrees.evaluate_shard

    def evict_and_evaluate(query, n_blocks, blocks, worker):
        blocks = list(blocks)
        for block in blocks:
            block.kept[BLOCK_STATE].evict()
            assert not isinstance(block.kept[BLOCK_STATE].sample_indices, np.ndarray)
        return evaluate(query, n_blocks, blocks, worker)

    monkeypatch.setattr(GrowTrees, "evaluate_shard", evict_and_evaluate)
    monkeypatch.setattr(PagedState, "has_fit_evicted", True)
    monkeypatch.setattr("dask_dml.ensemble._small_trees.BATCH_BLOCKS", max_open_blocks)
    assert same_bits(fit(*CASES["classes"]), expected)
    assert (BuildHistograms in kinds) == (max_open_blocks == 2)
