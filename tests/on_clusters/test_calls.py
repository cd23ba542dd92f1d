"""Rounds by call on a real cluster: the same bits, whatever becomes of a call."""

from __future__ import annotations

import os
import signal
import sys
import threading
from functools import partial

import psutil
import pytest
from distributed import Client, wait
from support.clusters import start_cluster, workers_of

from dask_dml._distributed import rpc as calls
from dask_dml._distributed.faults.monitor_client import MonitorClient
from dask_dml._distributed.worker_registry import WorkerRegistry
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
    """The answers of all calls, but for those made before workers have their helper plugins."""
    answers = []
    call = calls.RPCClient.call

    def record(*arguments):
        answer = call(*arguments)
        if answer.done or answer.undone:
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
@pytest.mark.parametrize("is_on_this_machine", [True, False])
def test_short_rounds_go_by_call_with_the_same_bits(
    client, data, descent, expected, same_bits, called, monkeypatch, is_on_this_machine
):
    # Workers elsewhere are called by way of the scheduler.
    monkeypatch.setattr(WorkerRegistry, "are_on_this_machine", is_on_this_machine)
    fitted = descent().fit(*data)
    same_bits(fitted, expected)
    assert len(called) >= len(fitted.history_) - 4
    assert all(answer.done and not answer.undone for answer in called)
    assert (fitted.history_["bytes"] > 0).all()


@pytest.mark.slow
def test_a_worker_that_dies_of_a_call_is_replaced_by_tasks(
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
def test_a_worker_that_does_not_finish_a_call_is_not_waited_for(
    client, data, descent, expected, same_bits, called, on_round
):
    def hang():
        from dask_dml._engine import query

        go_on, before = threading.Event(), query.Query.evaluate_shard
        query.Query.evaluate_shard = lambda *arguments: go_on.wait(30.0)
        query.release = lambda: (setattr(query.Query, "evaluate_shard", before), go_on.set())

    def release():
        from dask_dml._engine import query

        query.release()

    victim = workers_of(client)[0]
    callbacks = [
        on_round(FIRST_CALL - 1, partial(on_worker, client, victim, hang)),
        on_round(FIRST_CALL, partial(on_worker, client, victim, release)),
    ]
    fitted = descent(callbacks=callbacks).fit(*data)
    same_bits(fitted, expected)
    late = [answer for answer in called if len(answer.done) < 2]
    assert victim in {worker for answer in late for worker, _ in answer.undone}
    assert "work-duplicated" in set(fitted.faults_["kind"])


@pytest.mark.slow
def test_what_a_call_raises_is_raised_by_the_task(client, data, descent, called, on_round):
    """The call only leaves the shard; the task's error says what is wrong."""

    def fail(*arguments):
        raise ZeroDivisionError("in the work")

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
def test_without_the_fault_monitor_rounds_go_by_tasks(
    client, data, descent, expected, same_bits, called, monkeypatch
):
    monkeypatch.setattr(MonitorClient, "_open", lambda self, policy: None)
    same_bits(descent().fit(*data), expected)
    assert called == []


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="others cannot choose cores")
def test_calls_leave_the_threads_of_a_worker_with_several_as_they_are(problem, descent, called):
    def describe_threads():
        numbers = [thread.id for thread in psutil.Process().threads()]
        return {(os.sched_getscheduler(n), *sorted(os.sched_getaffinity(n))) for n in numbers}

    with start_cluster({"a": {"nthreads": 4}}) as cluster, Client(cluster) as client:
        descent().fit(problem.lazy(problem.X), problem.lazy(problem.three))
        (found,) = client.run(describe_threads).values()
    assert called
    assert len(found) == 1
