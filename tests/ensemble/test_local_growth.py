"""Trees in one process grow in few calls, and equal those that grow request by request."""

from __future__ import annotations

import multiprocessing
from concurrent.futures import ThreadPoolExecutor

import dask.array as da
import numpy as np
import pytest
import scipy.sparse
from sklearn.base import clone
from support.bits import same_bits

import dask_dml as dml
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml.ensemble import HistGradientBoostingClassifier as Classifier
from dask_dml.ensemble import HistGradientBoostingRegressor as Regressor
from dask_dml.ensemble import RandomForestClassifier
from dask_dml.ensemble._bagging import BuildSparseHistograms
from dask_dml.ensemble._block_state import BLOCK_STATE
from dask_dml.ensemble._boosting_queries import BuildHistograms
from dask_dml.ensemble._local_growth import GrowTrees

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
    "interactions": (Regressor(interaction_cst=[[0, 1], [1, 2]], max_features=0.8), X, Y),
    "log link": (Regressor(loss="poisson", subsample=0.5, min_hessian_leaf=30.0), X, np.exp(Y)),
    "many features": (Regressor(), np.hstack([X, RNG.normal(size=(2_000, 38))]), Y),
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
    monkeypatch.setattr("dask_dml._engine.local_executor.n_cores", lambda: 3)
    return kinds


def fit(model, X, y):
    """Return all that must not depend on how the trees grow."""
    model = clone(model).set_params(max_iter=4).fit(X, y)
    history = model.history_[["round", "objective", "passes", "what"]]
    return model._ensemble, history.to_csv()


@pytest.mark.parametrize("case", CASES)
def test_one_call_grows_the_same_trees_as_requests(case, kinds, monkeypatch):
    found = fit(*CASES[case])
    assert GrowTrees in kinds
    assert BuildHistograms not in kinds
    kinds.clear()
    monkeypatch.setattr("dask_dml.ensemble._solver._can_grow_locally", lambda _: False)
    assert same_bits(found, fit(*CASES[case]))
    assert GrowTrees not in kinds


@pytest.mark.parametrize("max_leaf_nodes", [12, None])
@pytest.mark.parametrize("max_request_bytes", [40_000, 2**24])
@pytest.mark.parametrize("features", [CODES, SPARSE], ids=["dense", "sparse"])
def test_one_call_grows_the_same_forest_as_requests(
    features, max_request_bytes, max_leaf_nodes, kinds, monkeypatch
):
    def fit_forest():
        model = RandomForestClassifier(3, max_leaf_nodes=max_leaf_nodes, max_features=1)
        model.fit(features, CLASS)
        return model._ensemble, model.oob_score_, model.n_passes_

    monkeypatch.setattr("dask_dml.ensemble._solver.MAX_HISTOGRAM_BYTES", max_request_bytes)
    monkeypatch.setattr("dask_dml.ensemble._grower._MAX_INITIAL_NODES_PER_TREE", 64)
    found = fit_forest()
    assert BuildSparseHistograms not in kinds
    monkeypatch.setattr("dask_dml.ensemble._solver._can_grow_locally", lambda _: False)
    assert same_bits(found, fit_forest())
    assert BuildSparseHistograms in kinds


def test_groups_of_trees_and_divided_requests_are_the_same_too(kinds, monkeypatch):
    monkeypatch.setattr("dask_dml.ensemble._solver.MAX_HISTOGRAM_BYTES", 40_000)
    monkeypatch.setattr("dask_dml.ensemble._booster._SMALL_POOL_BYTES", 1_000_000)
    test_one_call_grows_the_same_trees_as_requests("classes", kinds, monkeypatch)


def test_small_trees_share_calls(kinds):
    Regressor(max_iter=30, max_leaf_nodes=2).fit(X[:100], Y[:100])
    assert kinds.count(GrowTrees) < 20


def test_iterations_after_an_early_stop_are_dropped(monkeypatch):
    model = Regressor(early_stopping=True, n_iter_no_change=2, learning_rate=0.5, max_leaf_nodes=4)
    found = clone(model).fit(X[:300], Y[:300])
    monkeypatch.setattr("dask_dml.ensemble._solver._can_grow_locally", lambda _: False)
    expected = model.fit(X[:300], Y[:300])
    assert 4 < len(found.history_) == len(expected.history_) < 50
    assert same_bits(found._ensemble, expected._ensemble)
    assert same_bits(found.validation_score_, expected.validation_score_)


def test_a_later_tree_that_outgrows_its_room_is_grown_again(kinds, monkeypatch):
    # The first trees have two leaves, and later ones find ever more worth splitting.
    case = Regressor(learning_rate=1.0, max_leaf_nodes=None), X, Y + 1e9 * (X[:, 3] > 0.0)
    monkeypatch.setattr("dask_dml.ensemble._booster._MAX_CALL_NODES", 0)
    monkeypatch.setattr("dask_dml.ensemble._grower._MAX_INITIAL_NODES_PER_TREE", 8)
    found = fit(*case)
    monkeypatch.setattr("dask_dml.ensemble._solver._can_grow_locally", lambda _: False)
    assert same_bits(found, fit(*case))


@pytest.mark.parametrize("n_calls", [0, 2])
def test_blocks_may_go_to_disk_between_calls(kinds, monkeypatch, n_calls):
    expected = fit(*CASES["classes"])
    kinds.clear()
    run_round = LocalExecutor.run_round

    def evict_and_run(executor, query, *number):
        if isinstance(query, GrowTrees) and kinds.count(GrowTrees) == n_calls:
            state = executor._requests[1].open(1, {"kept"}, loaded={}).kept[BLOCK_STATE]
            state.evict()
            assert not isinstance(state.sample_indices, np.ndarray)
        return run_round(executor, query, *number)

    monkeypatch.setattr(LocalExecutor, "run_round", evict_and_run)
    assert same_bits(fit(*CASES["classes"]), expected)
    assert BuildHistograms in kinds


@pytest.mark.usefixtures("kinds")
def test_fits_in_several_threads_share_the_team():
    expected = fit(*CASES["classes"])
    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(lambda _: same_bits(fit(*CASES["classes"]), expected), range(3)))


@pytest.mark.slow
@pytest.mark.usefixtures("kinds")
@pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_process_that_is_forked_right_after_a_fit_can_fit():
    def fit_again():
        assert same_bits(fit(*CASES["classes"]), expected)

    expected = fit(*CASES["classes"])
    child = multiprocessing.get_context("fork").Process(target=fit_again, daemon=True)
    child.start()
    child.join(60.0)
    assert child.exitcode == 0
