"""On a shared cluster, the tasks of others start once, and end as they would without our calls."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from contextlib import contextmanager
from contextvars import Context

import numpy as np
import psutil
import pytest
from distributed import Client, LocalCluster, Nanny, get_worker, wait
from support.clusters import DEADLINE_S, wait_until, workers_of

import dask_dml as dml
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import StandardScaler

HASTY = dml.FaultPolicy(pause_s=0.5, confirm_s=1.0, unreachable_s=2.0)
ENDINGS = {"worker-evicted", "worker-draining", "worker-restarted", "worker-left", "worker-lost"}


@contextmanager
def open_cluster(has_nannies=True):
    """Yield our client, and that of a colleague."""
    options = {"threads_per_worker": 2, "memory_limit": "1GB", "dashboard_address": ":0"}
    with (
        LocalCluster(n_workers=2, worker_class=Nanny, **options) as cluster,
        Client(cluster) as client,
        Client(cluster, set_as_default=False) as colleague,
    ):
        if not has_nannies:
            for worker in cluster.scheduler.workers.values():
                worker.nanny = None  # The scheduler then knows no more than of a pod.
        yield client, colleague


class Colleague:
    """A task of another client, which lasts until `finish` is called."""

    def __init__(self, client, folder, habit, worker):
        self._folder = folder
        self._end = folder / "end"
        os.mkfifo(self._end)

        def work(end=self._end):
            (folder / f"start-{uuid.uuid4()}").touch()
            if habit == "holds the GIL":
                ctypes.PyDLL(None).open(bytes(end), os.O_RDONLY)
                return
            memory = get_worker().memory_manager
            filled = []
            while habit == "fills the memory" and (
                get_worker().monitor.get_process_memory() < 0.85 * memory.memory_limit
            ):
                filled.append(np.ones(2**20))
                threading.Event().wait(0.03)
            (folder / "full").touch()
            end.read_bytes()

        self._future = client.submit(work, workers=[worker], allow_other_workers=True)
        awaited = "start-*" if habit == "holds the GIL" else "full"
        wait_until(lambda: any(folder.glob(awaited)), "the colleague's task runs")

    def finish(self):
        assert not self._future.done()
        self._end.write_bytes(b"")
        self._future.result(timeout=DEADLINE_S)
        assert len(list(self._folder.glob("start-*"))) == 1


@pytest.mark.exhaustive
@pytest.mark.stragglers
@pytest.mark.parametrize("has_nannies", [True, False])
@pytest.mark.parametrize("habit", ["waits", "holds the GIL", "fills the memory"])
def test_a_fit_ends_beside_a_colleagues_task(
    tmp_path, problem, descent, local, on_round, same_bits, habit, has_nannies
):
    X, y = problem.lazy(problem.X), problem.lazy(problem.two)
    with open_cluster(has_nannies) as (client, other), dml.supervise(faults=HASTY) as scope:
        workers = workers_of(client)
        started = []
        meanwhile = on_round(
            2, lambda: started.append(Colleague(other, tmp_path, habit, workers[0]))
        )
        model = descent(callbacks=[meanwhile]).fit(X, y)
        scaler = StandardScaler().fit(X)
        again = LogisticRegression().fit(X, y)
        end_s = time.monotonic() + 2 * HASTY.unreachable_s
        wait_until(lambda: time.monotonic() > end_s, "an eviction would be overdue")
        started[0].finish()
        assert workers_of(client) == workers
        assert ENDINGS.isdisjoint(scope.faults["kind"])
    same_bits(model, descent(runtime=local).fit(X, y))
    same_bits(again, LogisticRegression(runtime=local).fit(X, y))
    np.testing.assert_allclose(scaler.mean_, problem.X.mean(axis=0))


@pytest.mark.slow
def test_our_tasks_and_results_leave_a_stopped_worker_that_has_a_colleagues_task(tmp_path):
    with open_cluster() as (client, other), dml.supervise(faults=HASTY) as scope:
        shared, free = workers = workers_of(client)
        pid = client.run(os.getpid)[shared]
        there = {"workers": [shared], "allow_other_workers": True, "pure": False}
        result = client.submit(np.arange, 1000, **there)
        result_key = result.key
        wait(result)
        colleague = Colleague(other, tmp_path, "waits", shared)

        def stop_there(values):
            if os.getpid() == pid:
                os.kill(pid, signal.SIGSTOP)
                threading.Event().wait(1.0)  # It still runs when its input is taken away.
            return values

        try:
            task = client.submit(stop_there, result, **there)
            wait_until(lambda: psutil.Process(pid).status() == "stopped", "it has stopped")
            total = client.submit(np.dot, result, task, workers=[free])
            fetching = client.submit(np.sum, result, workers=[free])
            assert client.gather([total, fetching]) == [332_833_500, 499_500]
        finally:
            os.kill(pid, signal.SIGCONT)
        colleague.finish()
        assert workers_of(client) == workers
        assert ENDINGS.isdisjoint(scope.faults["kind"])
        assert not client.run(lambda dask_worker: result_key in dask_worker.data)[shared]


@pytest.mark.slow
def test_a_stopped_worker_is_replaced_if_it_has_only_the_callers_earlier_tasks():
    def stop_once(pid):
        if os.getpid() == pid:
            os.kill(pid, signal.SIGSTOP)
        return 1

    with open_cluster() as (client, _):
        victim, pid = min(client.run(os.getpid).items())
        with dml.supervise(faults=HASTY) as scope:
            # The task is sent from outside the scope, as by a `persist` before a fit.
            there = {"workers": [victim], "allow_other_workers": True}
            earlier = Context().run(client.submit, stop_once, pid, **there)
            assert earlier.result() == 1
            wait_until(lambda: "worker-restarted" in {*scope.faults["kind"]}, "it is replaced")


@pytest.mark.exhaustive
def test_a_transformer_does_not_wait_for_a_new_worker_that_a_colleague_keeps_busy(
    tmp_path, problem
):
    with open_cluster() as (client, other), dml.supervise(faults=HASTY):
        colleague = Colleague(other, tmp_path, "holds the GIL", workers_of(client)[0])
        scaler = StandardScaler().fit(problem.lazy(problem.X))
        colleague.finish()
    np.testing.assert_allclose(scaler.mean_, problem.X.mean(axis=0))


@pytest.mark.slow
def test_a_worker_with_a_notice_finishes_a_colleagues_task_before_it_leaves(tmp_path):
    with open_cluster() as (client, other), dml.supervise() as scope:
        doomed, staying = workers_of(client)
        colleague = Colleague(other, tmp_path, "waits", doomed)
        client.sync(
            client.scheduler.dml_notice,
            worker=doomed,
            deadline_s=time.time() + 120.0,
            source="aws",
            detail="made up",
        )
        state = client.cluster.scheduler.workers[doomed]
        end_s = time.monotonic() + 3.0
        wait_until(lambda: time.monotonic() > end_s, "it would have left")
        assert state.status.name == "closing_gracefully"
        colleague.finish()
        wait_until(lambda: workers_of(client) == [staying], "it has left")
        assert "worker-lost" not in {*scope.faults["kind"]}


@pytest.mark.slow
def test_workers_ignore_ctrl_c_only_during_a_call_and_their_programs_never():
    def list_handlers():
        return client.run(lambda: id(signal.getsignal(signal.SIGINT))).items()

    def run_program():
        code = "import signal; print(signal.getsignal(2) is signal.default_int_handler)"
        return subprocess.check_output([sys.executable, "-c", code], text=True)

    def heeds_it_soon():
        for _ in range(100):
            if not hasattr(signal.getsignal(signal.SIGINT), "dml_guards"):
                return True
            time.sleep(0.1)
        return False

    with open_cluster() as (client, other):
        before = list_handlers()
        with dml.supervise():
            wait_until(lambda: list_handlers().isdisjoint(before), "workers ignore Ctrl-C")
            assert other.submit(run_program).result() == "True\n"
        assert client.submit(heeds_it_soon).result()  # Waiting for Dask is no call of ours.
        wait_until(lambda: list_handlers() == before, "they heed it", deadline_s=10.0)
