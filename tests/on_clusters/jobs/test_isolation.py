"""Jobs that share a cluster do not disturb each other, and an operator can see and stop them."""

from __future__ import annotations

import getpass
import hashlib
import logging
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import CancelledError

import dask
import joblib
import numpy as np
import pandas as pd
import pytest
from sklearn.base import BaseEstimator
from sklearn.ensemble import RandomForestRegressor
from support.clusters import DEADLINE_S, wait_until
from support.jobs import (
    check_nothing_stays,
    get_driver,
    make_waiter,
    submit_function,
    wait_for_line,
)

import dask_dml as dml
from dask_dml._call.jobs import placement
from dask_dml._distributed.link import ClientLink
from dask_dml.errors import ClusterError, PerformanceWarning
from dask_dml.linear_model import Ridge
from dask_dml.model_selection import GridSearchCV

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def nothing_stays(client):
    yield
    check_nothing_stays(client)


def test_results_and_errors_are_kept_until_they_are_forgotten(client):
    # All schedulers of a process share one log, and other tests have jobs of this name.
    earlier = {line for _, line in client.get_scheduler_logs()}
    failing = submit_function(lambda: {}["price"], name="nightly")
    for job in (failing, failing, dml.attach("nightly")):
        with pytest.raises(KeyError, match="price"):
            job.result()
    (row,) = dml.jobs().itertuples()
    assert (row.name, row.status, row.error) == ("nightly", "failed", "KeyError: 'price'")
    assert row.owner.startswith(f"{getpass.getuser()}@")
    assert row.started <= row.progressed <= pd.Timestamp.now("UTC")
    assert "Traceback" in failing.logs()
    logged = [line for _, line in client.get_scheduler_logs() if line not in earlier]
    lines = [line for line in logged if "Job 'nightly'" in line]
    assert {line.split(row.owner)[1].split()[0] for line in lines} == {
        "queued",
        "running:",
        "failed:",
    }
    assert sum("KeyError: 'price'" in line for line in lines) == 1

    job = submit_function(lambda: 7, name="nightly")
    assert [dml.attach("nightly").result().value_ for _ in range(2)] == [7, 7]
    job.cancel()
    assert job.result().value_ == 7
    assert "price" in failing.logs()
    job.forget()
    assert dml.jobs().empty


def test_listing_no_jobs_logs_no_traceback(monkeypatch):
    records = []
    monkeypatch.setattr(logging.getLogger("distributed.core"), "handle", records.append)
    assert dml.jobs().shape == (0, 6)
    assert not any(record.exc_info for record in records)


def test_forgetting_the_last_job_again_logs_no_traceback(client, monkeypatch):
    records = []
    monkeypatch.setattr(logging.getLogger("distributed.core"), "handle", records.append)
    job = submit_function(int)
    job.result()
    check_nothing_stays(client)
    job.forget()
    assert not any(record.exc_info for record in records)


def test_jobs_wait_their_turn_and_keep_their_generator_and_output(client, tmp_path):
    wait = make_waiter(tmp_path / "go")
    n_workers = len(client.nthreads())

    def submit(seed):
        np.random.seed(seed)  # noqa: NPY002
        return submit_function(lambda: wait() or print(f"seed {seed}") or np.random.rand())  # noqa: NPY002

    streams = client.run(lambda: id(sys.stdout))
    jobs = [*map(submit, range(n_workers + 2))]
    for job in jobs[:n_workers]:
        wait_for_line(job, "waiting")
    assert [*dml.jobs()["status"]] == ["running"] * n_workers + ["queued"] * 2
    with pytest.raises(ClusterError, match=r"is running, .* call cancel"):
        jobs[0].forget()
    jobs.pop().cancel()
    # This search's tasks run beside the drivers, and must not draw from their generators.
    X = np.arange(20.0)[:, None]
    GridSearchCV(RandomForestRegressor(2), {"max_depth": [1, 2]}, refit=False).fit(X, X[:, 0])
    (tmp_path / "go").touch()
    for seed, job in enumerate(jobs):
        assert job.result().value_ == np.random.RandomState(seed).rand()
        assert [line[-6:] for line in job.logs().splitlines() if "seed" in line] == [f"seed {seed}"]
    assert client.run(lambda: id(sys.stdout)) == streams


def test_a_seeded_search_equals_the_one_in_the_client(problem):
    search = GridSearchCV(RandomForestRegressor(2), {"max_depth": [3, 4]}, cv=2)
    np.random.seed(0)  # noqa: NPY002
    fitted = dml.submit(search, problem.X, problem.number).result()
    search.fit(problem.X, problem.number)
    assert fitted.best_score_ == search.best_score_
    np.testing.assert_array_equal(fitted.predict(problem.X), search.predict(problem.X))


def test_busy_workers_hold_up_neither_a_jobs_own_job_nor_a_blocking_fit(
    client, problem, tmp_path, monkeypatch
):
    wait = make_waiter(tmp_path / "go")
    jobs = [submit_function(wait) for _ in range(len(client.nthreads()) - 1)]
    outer = submit_function(lambda: dml.submit(Ridge(), [[0.0], [1.0]], [0.0, 3.0]).result().coef_)
    assert outer.result(DEADLINE_S).value_ == pytest.approx([1.0])
    jobs.append(submit_function(wait))
    monkeypatch.setattr(placement, "runs_its_workers", lambda _: False)
    monkeypatch.setattr(placement, "measure_link", lambda _: ClientLink(0.03))
    monkeypatch.setattr(placement, "_MAX_QUEUE_S", 0.1)
    with pytest.warns(PerformanceWarning, match="every worker drives another job"):
        Ridge().fit(problem.lazy(problem.X), problem.number)
    (tmp_path / "go").touch()
    for job in jobs:
        job.result()


@pytest.mark.parametrize("where", ["driver", "threads", "tasks"])
def test_cancelling_interrupts_another_librarys_code(client, tmp_path, where):
    def spin():
        marker = tmp_path / f"{os.getpid()}-{threading.get_ident()}"
        try:
            marker.touch()
            while True:
                threading.Event().wait(0.01)
        finally:
            marker.unlink()

    class Endless(BaseEstimator):
        def fit(self, X, y=None):
            n_threads = 2 if where == "threads" else 1
            joblib.Parallel(n_threads, prefer="threads")([joblib.delayed(spin)()] * 2)

        def score(self, X, y=None):
            return 0.0

    pids = client.run(os.getpid)
    job = dml.submit(GridSearchCV(Endless(), {}) if where == "tasks" else Endless(), np.eye(5))
    wait_until(lambda: any(tmp_path.iterdir()), "the job computes")
    job.cancel()
    assert [*tmp_path.iterdir()] == []
    assert client.run(os.getpid) == pids
    with pytest.raises(CancelledError):
        dml.attach(job.name).result()


def test_cancelling_never_interrupts_dasks_own_handling_of_a_task(client, tmp_path):
    class SlowError(Exception):
        def __reduce__(self):
            if not (tmp_path / "pickling").exists():
                (tmp_path / "pickling").touch()
                threading.Event().wait(4.0)
            return ValueError, ()

    def fail():
        raise SlowError

    pids = client.run(os.getpid)
    job = submit_function(dask.delayed(fail)().compute)
    wait_until((tmp_path / "pickling").exists, "Dask handles the task's error")
    job.cancel()
    for worker, pid in pids.items():
        assert client.submit(os.getpid, workers=[worker], pure=False).result(10.0) == pid


def test_cancelling_restarts_a_worker_that_stays_in_compiled_code_and_keeps_its_data(
    client, tmp_path
):
    pids = client.run(os.getpid)
    job = submit_function(
        lambda: print("hashing") or hashlib.pbkdf2_hmac("sha512", b"", b"", 2**30)
    )
    wait_for_line(job, "hashing")
    worker = get_driver(client)
    scattered = client.scatter("someone else's", workers=[worker])
    others = [submit_function(make_waiter(tmp_path / "go")) for _ in pids]  # One is queued.
    job.cancel()
    (tmp_path / "go").touch()
    for other in others:
        other.result(DEADLINE_S)
        assert other.logs().count("running") == 1
    with pytest.raises(ProcessLookupError):
        os.kill(pids[worker], 0)
    assert scattered.result() == "someone else's"
    client.wait_for_workers(len(pids), DEADLINE_S)


def test_cancelling_restarts_a_worker_whose_task_stays_in_compiled_code(client, tmp_path):
    def compute():
        (tmp_path / str(os.getpid())).touch()
        hashlib.pbkdf2_hmac("sha512", b"", b"", 2**30)

    job = submit_function(dask.delayed(compute)().compute)
    wait_until(lambda: any(tmp_path.iterdir()), "the task runs")
    job.cancel()
    (marker,) = tmp_path.iterdir()
    with pytest.raises(ProcessLookupError):
        os.kill(int(marker.name), 0)


def test_sigterm_cancels_a_blocking_fit(client, tmp_path):
    program = """if True:
        import sys, distributed, numpy, dask_dml as dml
        model = dml.linear_model.SGDRegressor(
            max_iter=10**9,
            tol=None,
            runtime=dml.Runtime(distributed.Client(sys.argv[1]), driver="worker"),
            callbacks=[lambda event: getattr(event, "round", 0) == 2 and print(flush=True)],
            checkpoint=dml.Checkpoint(sys.argv[2], every_rounds=10**9),
        )
        model.fit(numpy.eye(9), numpy.arange(9.0))
    """
    command = [sys.executable, "-c", program, client.scheduler.address, tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.terminate()
        assert process.wait(DEADLINE_S) == -signal.SIGTERM
    assert dml.jobs().empty
    assert any(tmp_path.glob("round-*"))
