"""Blocks answer the queries of a fit in any order: old ones may come late, or twice."""

from __future__ import annotations

import pickle
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from types import SimpleNamespace

import numpy as np
import pytest
from sklearn.base import clone
from support.bits import same_bits

from dask_dml._engine.local_executor import LocalExecutor
from dask_dml._engine.query import StaleBlockError
from dask_dml.ensemble import (
    HistGradientBoostingClassifier,
    HistGradientBoostingRegressor,
    RandomForestClassifier,
)
from dask_dml.ensemble._block_state import BLOCK_STATE, HistogramQuery, StartTrees, TreeBlockState
from dask_dml.ensemble._predictor import Trees


def forget(block):
    """The block as it is made again after its worker was lost."""
    kind, arguments, _ = block.kept[BLOCK_STATE].__reduce__()
    return block._replace(kept={**block.kept, BLOCK_STATE: kind(*arguments)})


def move(block):
    """The block as another worker gets it, or as it is read back from disk."""
    buffers = []
    sent = pickle.dumps(block.kept[BLOCK_STATE], 5, buffer_callback=buffers.append)
    rows = pickle.loads(sent, buffers=map(bytes, buffers))  # noqa: S301
    return block._replace(kept={**block.kept, BLOCK_STATE: rows})


MODELS = {
    "boosting": HistGradientBoostingClassifier(
        max_iter=4, max_leaf_nodes=12, subsample=0.7, early_stopping=True
    ),
    "forest": RandomForestClassifier(n_estimators=4, max_leaf_nodes=12),
}


@pytest.fixture(scope="module", params=MODELS)
def fit(request):
    """One block of a fit, the queries of the fit in order, and the answers of the block."""
    rng = np.random.default_rng(0)
    X = rng.normal(size=(4_000, 4))
    y = np.searchsorted([-0.5, 0.5], X[:, 0] * X[:, 1] + rng.normal(size=4_000) / 4)
    queries = []
    blocks = []
    ask = LocalExecutor.run_round

    def record(executor, query, *number):
        if isinstance(query, StartTrees | HistogramQuery):
            queries.append(deepcopy(query))  # A forest ends by dividing its values in place.
            blocks.append(executor._requests[1].open(1, query.reads, loaded={}))
        return ask(executor, query, *number)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalExecutor, "run_round", record)
        patch.setattr("dask_dml.ensemble._binning._MIN_BLOCK_VALUES", 1)
        # The trees grow as on a cluster.
        patch.setattr("dask_dml.ensemble._solver._can_grow_locally", lambda _: False)
        patch.setattr("dask_dml.ensemble._bagging._GROWING_BYTES", 0)  # one tree after the other
        clone(MODELS[request.param]).fit(X, y)
    block = forget(blocks[0])
    return SimpleNamespace(block=block, queries=queries, answers=[each(block) for each in queries])


@pytest.mark.slow(quick_cases=1)
def test_an_up_to_date_block_needs_only_the_delta_of_a_query(fit):
    block, (first, *others) = forget(fit.block), fit.queries
    found = [first(block), *(query.delta(block) for query in others)]
    assert all(map(same_bits, found, fit.answers))
    assert sum(each.delta.nbytes for each in others) < 0.5 * sum(each.nbytes for each in others)


def ask(block, query, is_brief):
    """Ask as a cluster does: briefly at first, and then with all trees so far."""
    try:
        return (query.delta if is_brief else query)(block)
    except StaleBlockError:
        return query(block)


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_threads", [1, 4])
@pytest.mark.parametrize("disturb", [forget, move])
def test_queries_in_any_order_have_the_same_answers(fit, n_threads, disturb):
    rng = np.random.default_rng(1)
    # Mostly forwards, as in a fit, with queries from before and others left out.
    steps = rng.choice([-6, -1, 0, 1, 1, 1, 2], 300)
    numbers = np.cumsum(steps) % len(fit.queries)
    block = fit.block
    with ThreadPoolExecutor(n_threads) as pool:
        for part in np.split(numbers, 10):
            block = disturb(block)
            found = pool.map(
                lambda number, is_brief, block=block: ask(block, fit.queries[number], is_brief),
                part,
                rng.random(len(part)) < 0.7,
            )
            for number, answer in zip(part, found, strict=True):
                assert same_bits(answer, fit.answers[number]), number


def test_a_late_query_finds_its_nodes_split_and_has_the_same_answer():
    X = np.random.default_rng(0).normal(size=(3_000, 4))
    answered = []
    run_round = LocalExecutor.run_round

    def run_and_repeat(executor, query, *number):
        result = run_round(executor, query, *number)
        if isinstance(query, HistogramQuery):
            answered.append((query, result.total.sums.copy()))
            for earlier, sums in answered:
                assert same_bits(run_round(executor, earlier).total.sums, sums)
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LocalExecutor, "run_round", run_and_repeat)
        patch.setattr("dask_dml.ensemble._solver._can_grow_locally", lambda _: False)
        HistGradientBoostingRegressor(max_iter=1).fit(X, X[:, 0] + X[:, 1] ** 2)
    assert len(answered) > 3


def test_a_block_that_is_spilled_in_every_round_predicts_each_tree_once(fit, monkeypatch):
    block = forget(fit.block)
    add_predictions = Trees.add_predictions
    n_predicted = []

    def count(trees, *arguments):
        n_predicted.append(len(trees))
        add_predictions(trees, *arguments)

    monkeypatch.setattr(Trees, "add_predictions", count)
    for query, answer in zip(fit.queries, fit.answers, strict=True):
        block = move(block)
        assert same_bits(ask(block, query, is_brief=True), answer)
    assert sum(n_predicted) == fit.queries[-1].n_finished


@pytest.mark.parametrize(
    ("owner", "name", "n_calls"),
    [(TreeBlockState, "_add_leaves", 2), (TreeBlockState, "locate", 5), (np, "empty", 2)],
)
def test_a_query_can_be_asked_again_after_memory_ran_out(fit, monkeypatch, owner, name, n_calls):
    block = forget(fit.block)
    function = getattr(owner, name)
    calls = []

    def fail_once(*arguments):
        calls.append(1)
        if len(calls) == n_calls:
            raise MemoryError
        return function(*arguments)

    monkeypatch.setattr(owner, name, fail_once)
    n_failed = 0
    for query, answer in zip(fit.queries, fit.answers, strict=True):
        try:
            found = query(block)
        except MemoryError:
            n_failed += 1
            found = query(block)
        assert same_bits(found, answer)
    assert n_failed == 1
