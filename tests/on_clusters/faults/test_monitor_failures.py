"""Fits are told when a background loop of the fault monitor or of its helpers fails."""

from __future__ import annotations

import pytest
from distributed import Client, LocalCluster

from dask_dml._faults import worker_plugins
from dask_dml._faults.detection.failure_detector import FailureDetector, Suspect
from dask_dml._faults.detection.preemption import PreemptionWatch
from dask_dml._faults.monitor_client import MonitorClient, _monitors_of
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.watch_loop import WatchLoop
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.errors import FaultWarning
from dask_dml.linear_model import Ridge


def fail(*_):
    raise KeyError("renamed")


@pytest.fixture
def threaded():
    """A client of a cluster in this process, where the plugins see what a test patches."""
    options = {"processes": False, "dashboard_address": None, "silence_logs": 50}
    with LocalCluster(n_workers=1, **options) as cluster, Client(cluster) as client:
        yield client


@pytest.fixture
def await_warning(until):
    def wait(monitor, match):
        with pytest.warns(FaultWarning, match=match):
            until(
                lambda: any(each.event.kind == "monitor-failed" for each in monitor.take_reports()),
                "the failure is reported",
            )

    return wait


def test_a_fit_warns_of_a_failed_watch_loop_and_finishes(
    threaded, monkeypatch, problem, on_round, until
):
    def break_the_loop():
        (monitor,) = _monitors_of(threaded)
        monkeypatch.setattr(WatchLoop, "_read_heartbeats", fail)
        until(lambda: monitor._reports, "the event has arrived")

    model = Ridge(solver="lbfgs", callbacks=[on_round(1, break_the_loop)])
    with pytest.warns(FaultWarning, match="on the scheduler: .*KeyError: 'renamed'"):
        model.fit(problem.lazy(problem.X), problem.number)
    assert "monitor-failed" in set(model.faults_["kind"])


def test_suspects_are_released_and_the_next_fit_restarts_the_loop(
    threaded, monkeypatch, await_warning, until
):
    (worker,) = fetch_workers(threaded)

    def suspect_and_fail(loop):
        loop.workers.detector._workers[worker].is_suspect = True
        loop.execute([Suspect(worker, "planted")])
        fail()

    with monkeypatch.context() as patch, MonitorClient(threaded, FaultPolicy(), "first") as first:
        patch.setattr(WatchLoop, "_read_heartbeats", suspect_and_fail)
        await_warning(first, "stalls the fit")
        assert not first.unavailable
        assert fetch_workers(threaded)[worker]["status"] == "running"
    ticks = []
    monkeypatch.setattr(FailureDetector, "tick", lambda _, now_s: ticks.append(now_s) or [])
    with MonitorClient(threaded, FaultPolicy(), "second"):
        until(lambda: ticks, "the detector runs again")


def test_present_and_later_fits_hear_of_a_failed_preemption_watch(
    threaded, monkeypatch, await_warning
):
    monkeypatch.setattr(PreemptionWatch, "poll", fail)
    for run in ("present", "later"):
        with MonitorClient(threaded, FaultPolicy(), run) as monitor:
            await_warning(monitor, "on worker .*KeyError: 'renamed'.*will not be drained")


@pytest.mark.slow
def test_a_fit_hears_of_a_failed_loop_in_a_nanny(monkeypatch, await_warning):
    inspect = worker_plugins.inspect_process
    with (
        LocalCluster(n_workers=1, dashboard_address=None, silence_logs=50) as cluster,
        Client(cluster) as client,
        MonitorClient(client, FaultPolicy(), "run") as monitor,
    ):
        # Nannies run in this process, including those of the cluster that other tests share.
        own = cluster.workers[0].pid
        monkeypatch.setattr(
            worker_plugins, "inspect_process", lambda pid: fail() if pid == own else inspect(pid)
        )
        await_warning(monitor, "NannyHelper.*KeyError: 'renamed'.*heartbeats only")
