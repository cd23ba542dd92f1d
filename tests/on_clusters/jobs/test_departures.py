"""Jobs outlive the routine of a cluster: retirements, batch queues and timeouts."""

from __future__ import annotations

import os
import signal
import threading
import time

import dask
import numpy as np
import pytest
from sklearn.dummy import DummyRegressor
from support.clusters import DEADLINE_S, wait_until
from support.jobs import (
    get_driver,
    make_waiter,
    start_threaded_cluster,
    submit_function,
    wait_for_line,
    watch_until,
)

import dask_dml as dml
from dask_dml._call.jobs import board, handle
from dask_dml._call.jobs.outbox import Outbox
from dask_dml._engine import checkpoint
from dask_dml._engine.job_context import current_driver
from dask_dml.callbacks import FitStarted
from dask_dml.errors import FitError
from dask_dml.linear_model import SGDRegressor
from dask_dml.model_selection import GridSearchCV

pytestmark = pytest.mark.slow


def submit_without_retries(function):
    with dml.supervise(faults=dml.FaultPolicy(retries=0)):
        return submit_function(function)


def count_records(client):
    (job,) = client.cluster.scheduler.plugins["dml-job-board"]._jobs.values()
    return len(job.records)


def test_planned_departures_are_no_failures_and_the_workers_are_replaced(tmp_path):
    with start_threaded_cluster(1) as client:
        departures = [
            lambda worker: client.retire_workers([worker.address]),
            lambda worker: client.sync(worker.close_gracefully),  # as at the end of --lifetime
            lambda worker: client.sync(worker.close),  # as on SIGTERM
        ]
        job = submit_without_retries(make_waiter(tmp_path / "go"))
        for number, depart in enumerate(departures, start=1):
            wait_for_line(job, " waiting\n", n_times=number)
            depart(*client.cluster.workers.values())
        wait_for_line(job, "left as planned", n_times=len(departures))
        (tmp_path / "go").touch()
        job.result(DEADLINE_S)


@pytest.mark.parametrize("has_output", [False, True])
def test_a_job_that_closes_its_own_worker_is_given_up(has_output, monkeypatch, tmp_path):
    def close_worker(outbox, event):
        if isinstance(event, FitStarted):
            driver = current_driver()
            wait_until(lambda: not driver._has_progressed, "the stages so far are reported")
            driver._worker.loop.add_callback(driver._worker.close)
            make_waiter(tmp_path / "never")()

    monkeypatch.setattr(board, "_MAX_FRUITLESS_DEPARTURES", 2)
    monkeypatch.setattr(board, "_MIN_FRUITLESS_S", 0.0)
    monkeypatch.setattr(Outbox, "log_event", close_worker)
    output = tmp_path / "output" if has_output else None
    with start_threaded_cluster(1):
        job = dml.submit(SGDRegressor(), np.eye(9), np.arange(9.0), output=output)
        with pytest.raises(FitError, match="2 workers in a row have left"):
            job.result(DEADLINE_S)


def test_a_closing_worker_that_dask_calls_running_again_gets_no_job(tmp_path):
    """That happens if all workers reach their lifetime at once, so that none can be retired."""

    def flicker(worker, dask_scheduler):
        for status in ("closing", "running"):
            dask_scheduler.handle_worker_status_change(status, worker, stimulus_id="test")

    with start_threaded_cluster(2) as client:
        job = submit_without_retries(make_waiter(tmp_path / "go"))
        wait_for_line(job, " waiting\n")
        workers = {worker.address: worker for worker in client.cluster.workers.values()}
        host = workers.pop(get_driver(client))
        (closing,) = workers
        client.run_on_scheduler(flicker, closing)
        client.sync(host.close)
        wait_for_line(job, " waiting\n", n_times=2)
        (tmp_path / "go").touch()
        job.result(DEADLINE_S)
        assert f"running: on {closing}" not in job.logs()


def test_a_job_without_a_state_outlives_a_rolling_restart(monkeypatch, tmp_path):
    monkeypatch.setattr(board, "_MAX_FRUITLESS_DEPARTURES", 1)
    with start_threaded_cluster(1) as client:
        job = submit_function(make_waiter(tmp_path / "go"))
        for number in (1, 2):
            wait_for_line(job, "waiting", n_times=number)
            (worker,) = client.cluster.workers.values()
            client.sync(worker.close)
            wait_for_line(job, "left as planned", n_times=number)
        (tmp_path / "go").touch()
        job.result(DEADLINE_S)


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_job_that_advances_outlives_any_number_of_departures(
    has_checkpoint, monkeypatch, tmp_path
):
    monkeypatch.setattr(board, "_MAX_FRUITLESS_DEPARTURES", 1)
    monkeypatch.setattr(board, "_MIN_FRUITLESS_S", 0.0)
    monkeypatch.setattr(checkpoint, "_REPLICA_S", 0.1)
    with start_threaded_cluster(1) as client:
        with dml.supervise(faults=dml.FaultPolicy(retries=0)):
            model = SGDRegressor(
                max_iter=10**9, tol=None, checkpoint=tmp_path if has_checkpoint else None
            )
            job = dml.submit(model, np.eye(9), np.arange(9.0))
        (kept,) = client.cluster.scheduler.plugins[board.NAME]._jobs.values()
        for number in (1, 2):
            wait_for_line(job, "training on", n_times=number)
            wait_until(lambda: kept.has_new_state, "the driver has kept a state")
            (worker,) = client.cluster.workers.values()
            client.sync(worker.close)
            wait_for_line(job, "left as planned", n_times=number)
        job.cancel()


def test_a_preemption_is_planned_but_a_frozen_worker_is_a_failure(client, tmp_path):
    def announce(worker, dask_scheduler):
        dask_scheduler.handlers["dml_notice"](worker, time.time() + 30.0, "aws", "a test")

    job = submit_without_retries(make_waiter(tmp_path / "never"))
    wait_for_line(job, " waiting\n")
    client.run_on_scheduler(announce, get_driver(client))
    wait_for_line(job, " waiting\n", n_times=2)
    worker = get_driver(client)
    os.kill(client.run(os.getpid, workers=[worker])[worker], signal.SIGSTOP)
    with pytest.raises(FitError, match="was lost 1 times"):
        job.result(DEADLINE_S)


@pytest.mark.parametrize("limit", ["100 MB", "1 B"])
def test_the_state_survives_a_change_of_all_workers_up_to_a_size(limit, monkeypatch):
    monkeypatch.setattr(checkpoint, "_REPLICA_S", 0.1)
    first_rounds = []

    def note(event):
        if isinstance(event, FitStarted):
            first_rounds.append(event.first_round)

    with start_threaded_cluster(2) as client, dask.config.set({"dml.job-state-bytes": limit}):
        model = SGDRegressor(max_iter=10**9, tol=None, callbacks=[note])
        job = dml.submit(model, np.eye(9), np.arange(9.0))
        watch_until(job, lambda: count_records(client) or "dml.job-state-bytes" in job.logs())
        client.cluster.scale(0)
        wait_until(lambda: not client.cluster.workers, "all workers have left")
        assert job.status == "queued"
        client.cluster.scale(1)
        watch_until(job, lambda: len(first_rounds) > 1)
        job.cancel()
    assert (first_rounds[-1] > 0) == (limit == "100 MB")


def test_finished_scores_survive_a_change_of_all_workers(tmp_path):
    wait = make_waiter(tmp_path / "go")

    class Candidate(DummyRegressor):
        def fit(self, X, y):
            print(f"fitting {self.constant}")
            if self.constant == 2:
                wait()
            return super().fit(X, y)

    search = GridSearchCV(Candidate(), {"constant": [1, 2]}, cv=2, n_jobs=1, refit=False)
    with start_threaded_cluster(1) as client:
        job = dml.submit(search, np.eye(8), np.arange(8.0))
        wait_until(lambda: count_records(client) == 2, "the scheduler has two scores")
        client.retire_workers([*client.nthreads()])
        (tmp_path / "go").touch()
        job.result(DEADLINE_S)
        assert job.logs().count("running") == 2
        assert job.logs().count("fitting 1") == 2


def test_a_job_is_submitted_without_workers_and_is_never_idle():
    timeouts = {"idle-timeout": "2s", "no-workers-timeout": "1s"}
    settings = {f"distributed.scheduler.{name}": value for name, value in timeouts.items()}
    with dask.config.set(settings), start_threaded_cluster(0) as client:
        with pytest.warns(UserWarning, match=r"idle timeout of 2 s.* pass output="):
            job = submit_function(lambda: threading.Event().wait(5.0))
        assert job.status == "queued"
        assert dml.jobs()["started"].isna().all()
        client.cluster.scale(1)
        job.result(DEADLINE_S)


def test_a_timeout_holds_if_the_scheduler_does_not_answer(monkeypatch):
    monkeypatch.setattr(handle, "_REPLY_S", 0.1)
    with start_threaded_cluster(0) as client:
        job = submit_function(int)
        thaw = threading.Event()
        client.loop.add_callback(thaw.wait, DEADLINE_S)
        with pytest.raises(TimeoutError, match="has not answered"):
            job.result(timeout=0.1)
        thaw.set()
