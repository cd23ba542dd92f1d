"""Asynchronous fits on a cluster report while they run, and leave nothing when they are stopped."""

from __future__ import annotations

import json
import os
import signal
import threading

import pytest
from support.asynchronous import PLANS, make_endless_minimizer, make_endless_sgd, stop_in_round_2
from support.clusters import wait_until

import dask_dml as dml
from dask_dml._call.monitoring.dashboard import NAME
from dask_dml.callbacks import RoundEnded

pytestmark = pytest.mark.slow


@pytest.fixture
def fit_until_stopped(client, problem):
    def is_idle(dask_worker):
        prefixes = ("dml-heartbeat", "dml-peer", "dml-tcp", "dml-mq", "dml-driver")
        has_threads = any(thread.name.startswith(prefixes) for thread in threading.enumerate())
        return not (has_threads or dask_worker.active_threads)

    def fit(make, callback, **options):
        model = make(problem.X.shape[1], runtime=dml.Runtime(**options), callbacks=[callback])
        with pytest.raises(InterruptedError, match="enough"):
            model.fit(problem.lazy(problem.X / 30), problem.lazy(problem.number))
        wait_until(lambda: all(client.run(is_idle).values()), "the peers have ended")

    return fit


@pytest.mark.pairwise
@pytest.mark.parametrize("make", [make_endless_sgd, make_endless_minimizer])
@pytest.mark.parametrize("driver", ["client", "worker"])
@pytest.mark.parametrize("plan", PLANS)
def test_a_callback_ends_an_endless_fit(fit_until_stopped, plan, driver, make):
    fit_until_stopped(make, stop_in_round_2, driver=driver, **PLANS[plan])


@pytest.mark.parametrize("transport", ["udp", "mq"])
def test_a_stopped_fit_closes_its_transport(fit_until_stopped, transport):
    fit_until_stopped(make_endless_sgd, stop_in_round_2, consistency="async", transport=transport)


@pytest.mark.exhaustive
@pytest.mark.parametrize("plan", ["async", "peer-to-peer"])
def test_a_callback_follows_a_fit_that_has_lost_all_workers(client, fit_until_stopped, plan):
    pids = client.run(os.getpid)

    def stop_after_restart(event):
        if not isinstance(event, RoundEnded):
            return
        if event.round == 200:
            for pid in pids.values():
                os.kill(pid, signal.SIGKILL)
        if plan == "async":  # The server continues from a snapshot, while peers start again.
            assert event.round <= 200 or event.n_iter > 100
            has_resumed = event.round > 400 and pids.keys().isdisjoint(event.result.busy_s)
        else:
            has_resumed = event.round > 200 > event.n_iter
        if has_resumed:
            raise InterruptedError("enough")
        assert event.round < 1_000, "the repeated sweeps were not reported"

    fit_until_stopped(make_endless_sgd, stop_after_restart, **PLANS[plan])


def test_the_dashboard_shows_the_rounds_of_a_running_fit(client, fit_until_stopped):
    def count_rounds(run_id, dask_scheduler):
        if NAME not in dask_scheduler.plugins:
            return 0
        fits = json.loads(dask_scheduler.plugins[NAME].snapshot(run_id))["fits"]
        return sum(len(fit["rounds"]["round"]) for fit in fits if fit["id"] == run_id)

    def stop_once_shown(event):
        if isinstance(event, RoundEnded) and client.run_on_scheduler(
            count_rounds, event.run.run_id
        ):
            raise InterruptedError("enough")

    fit_until_stopped(make_endless_sgd, stop_once_shown, consistency="async")
