"""Rounds by RPC on a real cluster: the same result, whatever becomes of a call."""

from __future__ import annotations

import os
import pickle
import signal
import threading
from functools import partial

import numpy as np
import pytest
from distributed import wait
from support.clusters import workers_of

import dask_dml as dml
from dask_dml._distributed import rpc as calls
from dask_dml._distributed.tasks import TaskSubmitter
from dask_dml._engine.audit.receipts import ReceiptQuery
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.ensemble._block_state import StartTrees
from dask_dml.errors import FitError

FIRST_CALL = 2


@pytest.fixture
def data(client, problem):
    data = client.persist([problem.lazy(problem.X), problem.lazy(problem.three)])
    wait(data)
    yield data
    client.cancel(data)


@pytest.fixture
def called(monkeypatch):
    """The answers of all calls."""
    answers = []
    call = calls.RPCClient.call

    def record(*arguments, **keywords):
        answer = call(*arguments, **keywords)
        answers.append(answer)
        return answer

    monkeypatch.setattr(calls.RPCClient, "call", record)
    return answers


@pytest.fixture
def expected(descent, local, data, problem):
    return descent(runtime=local).fit(problem.lazy(problem.X), problem.lazy(problem.three))


def on_worker(client, worker, function):
    return client.run(function, workers=[worker])[worker]


@pytest.mark.slow
def test_short_rounds_go_by_rpc_with_identical_results(
    client, data, descent, expected, same_bits, called
):
    fitted = descent().fit(*data)
    same_bits(fitted, expected)
    assert len(called) >= len(fitted.history_) - 4
    assert all(answer.done and not answer.undone for answer in called)
    assert (fitted.history_["bytes"] > 0).all()


@pytest.mark.slow
def test_a_worker_that_dies_of_an_rpc_is_replaced_by_tasks(
    client, data, descent, expected, same_bits, called, on_round
):
    def arm_worker():
        from dask_dml._engine import query

        query.Query.evaluate_shard = lambda *arguments: os.kill(os.getpid(), signal.SIGKILL)

    victim = workers_of(client)[0]
    arm = partial(on_worker, client, victim, arm_worker)
    fitted = descent(callbacks=[on_round(FIRST_CALL - 1, arm)]).fit(*data)
    same_bits(fitted, expected)
    undone = [worker for answer in called for worker, _ in answer.undone]
    # A newcomer to whom blocks are still on their way leaves its shards to tasks too.
    assert undone[0] == victim
    assert undone.count(victim) == 1
    assert victim in set(fitted.faults_[fitted.faults_["kind"] == "worker-lost"]["worker"])


@pytest.mark.slow
@pytest.mark.stragglers
def test_a_worker_that_does_not_finish_an_rpc_is_not_waited_for(
    client, data, descent, expected, same_bits, called, on_round
):
    def hang():
        from dask_dml._engine import query

        go_on = threading.Event()
        before = query.Query.evaluate_shard
        query.Query.evaluate_shard = lambda *arguments: go_on.wait(30.0)
        query.release = lambda: (setattr(query.Query, "evaluate_shard", before), go_on.set())

    def release():
        from dask_dml._engine import query

        getattr(query, "release", lambda: None)()

    # A worker that an earlier test has restarted is so slow at first that it can lose all of its
    # blocks. No shard would then finish in time to show that the victim's is late.
    descent().fit(*data)
    called.clear()
    victim = workers_of(client)[0]
    callbacks = [
        on_round(FIRST_CALL - 1, partial(on_worker, client, victim, hang)),
        on_round(FIRST_CALL, partial(on_worker, client, victim, release)),
    ]
    try:
        fitted = descent(callbacks=callbacks).fit(*data)
    finally:
        on_worker(client, victim, release)
    same_bits(fitted, expected)
    late = [answer for answer in called if len(answer.done) < 2]
    assert victim in {worker for answer in late for worker, _ in answer.undone}
    assert "work-duplicated" in set(fitted.faults_["kind"])


@pytest.mark.slow
def test_what_an_rpc_raises_is_raised_by_the_task(client, data, descent, called, on_round):
    """The call only leaves the shard; the task's error says what is wrong."""

    def fail(*arguments):
        raise RuntimeError("in the work")  # A numerical error would be traced to its worker.

    def arm():
        from dask_dml._engine import query

        query.Query.evaluate_shard = fail

    victim = workers_of(client)[0]
    with pytest.raises(FitError, match="in the work"):
        descent(callbacks=[on_round(FIRST_CALL - 1, partial(on_worker, client, victim, arm))]).fit(
            *data
        )
    assert len(called[-1].done) == 1
    client.restart_workers([victim])
    client.wait_for_workers(2)


@pytest.mark.slow
def test_calls_do_not_need_the_fault_monitor(client, data, descent, expected, same_bits, called):
    unwatched = dml.Runtime(faults=dml.FaultPolicy(monitor=False))
    same_bits(descent(runtime=unwatched).fit(*data), expected)
    assert len(called) >= len(expected.history_) - 4


@pytest.mark.slow
def test_requests_by_tasks_do_not_grow_with_the_trees(client, problem, local, monkeypatch):
    def fit(runtime):
        model = HistGradientBoostingRegressor(max_iter=12, max_leaf_nodes=4, runtime=runtime)
        return model.fit(problem.lazy(problem.X), problem.lazy(problem.number))

    def record(self, function, query, *arguments, **options):
        if isinstance(query, ReceiptQuery) and isinstance(query.inner, StartTrees):
            sizes.append(len(pickle.dumps(query)))
        return submit(self, function, query, *arguments, **options)

    sizes = []
    submit = TaskSubmitter.submit
    monkeypatch.setattr(TaskSubmitter, "submit", record)
    monkeypatch.setattr(calls, "MAX_ROUND_S", 0.0)
    np.testing.assert_array_equal(fit(None).predict(problem.X), fit(local).predict(problem.X))
    assert sizes[-1] <= 1.2 * sizes[4]
