"""The fault monitor with real workers that are stopped, killed, blocked and drained.

These tests wait for events. Benchmarks measure how soon they come.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import threading
import time

import dask
import numpy as np
import pytest
from distributed import Client, Event, KilledWorker, LocalCluster
from support.clusters import workers_of
from support.metadata import StandInMetadata

from dask_dml._faults.fault_events import LOSSES, TOPIC, FaultEvent
from dask_dml._faults.monitor_client import MonitorClient
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.scheduler_plugin import NAME, FaultMonitor
from dask_dml.errors import ClusterError

N_WORKERS = 2
DEADLINE_S = 90.0
LOCAL = {
    "threads_per_worker": 1,
    "memory_limit": "1GiB",
    "dashboard_address": ":0",
    "silence_logs": 50,
}
# Suspects and evicts soon, which must not harm a worker whose nanny sees it run.
HASTY = FaultPolicy(pause_s=0.5, confirm_s=1.0, unreachable_s=2.0)


@pytest.fixture(scope="module")
def fleet():
    """A cluster whose nannies replace lost workers."""
    with (
        dask.config.set({"dml.preemption.provider": "none"}),
        LocalCluster(n_workers=N_WORKERS, **LOCAL) as cluster,
    ):
        yield cluster


@pytest.fixture
def chief(fleet, until):
    """A client of that cluster, after all workers and nannies got their plugins."""
    with Client(fleet) as client:
        client.wait_for_workers(N_WORKERS, timeout=DEADLINE_S)
        with MonitorClient(client, FaultPolicy(), "warm-up") as monitor:
            until(lambda: all_equipped(client), "plugins everywhere")
            until(lambda: not monitor.unavailable, "no suspects")
        yield client
        until(lambda: len(workers_of(client)) == N_WORKERS, "as many workers as before")


@pytest.fixture
def watch(chief):
    """A monitor with the default policy."""
    with MonitorClient(chief, FaultPolicy(), "run-1") as monitor:
        assert monitor.is_watching
        yield monitor


@pytest.fixture
def heard(watch):
    return Heard(watch)


class Heard:
    """Collects the events of a monitor."""

    def __init__(self, monitor):
        self.monitor = monitor
        self.reports = []

    def __call__(self, kind, worker):
        """Return the first event of a kind about a worker; None if there was none yet."""
        self.reports += self.monitor.take_reports()
        found = (n for n in self.reports if (n.event.kind, n.event.worker) == (kind, worker))
        return next(found, None)

    def kinds(self, worker):
        self.reports += self.monitor.take_reports()
        return [n.event.kind for n in self.reports if n.event.worker == worker]


def all_equipped(client):
    def are(dask_scheduler):
        has = dask_scheduler.plugins[NAME]._helpers.equipped
        workers = dask_scheduler.workers.values()
        return all(ws.address in has and (not ws.nanny or ws.nanny in has) for ws in workers)

    return client.run_on_scheduler(are)


def runs_on(client):
    """Return the runs for which the scheduler watches."""
    return client.run_on_scheduler(
        lambda dask_scheduler: set(dask_scheduler.plugins[NAME]._runs.by_id)
    )


def pid_of(client, worker):
    """Ask the scheduler for a worker's process, since the worker may be unable to answer."""
    return client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.workers[worker].pid)


def holding_the_gil(seconds):
    """Make a task that sleeps without releasing the GIL."""

    def hold():
        ctypes.PyDLL(None).usleep(int(seconds * 1e6))
        return seconds

    return hold


# -- suspicion and eviction -----------------------------------------------------------------


@pytest.mark.slow
def test_a_stopped_worker_is_suspected_evicted_and_started_again(chief, watch, heard, until):
    victim, other = workers_of(chief)
    pid = pid_of(chief, victim)
    key = ("dml-x-run-1", 0, 0, 1)
    os.kill(pid, signal.SIGSTOP)
    future = chief.submit(os.getpid, key=key, workers=[victim], allow_other_workers=True)
    until(lambda: heard("worker-suspected", victim), "the victim is suspected")
    until(lambda: heard("worker-evicted", victim), "the victim is evicted")
    # Not even a task that may die but once is blamed for an eviction.
    assert future.result(timeout=DEADLINE_S) != pid
    evicted = heard("worker-evicted", victim)
    assert not evicted.blamed
    assert evicted.processing == (key,)
    assert "stopped" in evicted.event.evidence
    until(lambda: heard("worker-restarted", victim), "its nanny has started another")
    until(lambda: len(workers_of(chief)) == N_WORKERS, "another worker has joined")
    assert victim not in workers_of(chief)
    assert heard.kinds(other) == []
    (newcomer,) = set(workers_of(chief)) - {other}
    until(lambda: heard("worker-joined", newcomer), "the newcomer is announced")
    until(lambda: all_equipped(chief), "the newcomer has its plugins")
    until(lambda: not watch.unavailable, "no suspects")
    assert set(heard.kinds(victim)) == {
        "worker-suspected", "worker-evicted", "worker-restarted",
    }  # fmt: skip


@pytest.mark.slow
def test_a_death_at_the_memory_limit_is_told_from_other_deaths(chief, until):
    def fill_memory():
        kept = b"x" * 2**30
        threading.Event().wait(DEADLINE_S)
        return len(kept)

    killed, full = workers_of(chief)
    # With this threshold, the worker is not drained before it dies.
    with MonitorClient(chief, FaultPolicy(loss_probability=1.0), "run-1") as monitor:
        heard = Heard(monitor)
        os.kill(pid_of(chief, killed), signal.SIGKILL)
        until(lambda: heard("worker-lost", killed), "the loss is reported")
        filling = chief.submit(fill_memory, workers=[full])
        # If its nanny sees the death before its connection closes, the worker is evicted.
        until(lambda: {*LOSSES} & {*heard.kinds(full)}, "the second loss is reported")
        until(lambda: monitor.out_of_memory, "the cause is reported")
        filling.cancel()
    assert monitor.out_of_memory == {full: 2**30}
    assert heard.kinds(full).count("worker-out-of-memory") == 1


@pytest.mark.slow
def test_dask_repeats_a_task_that_kills_its_worker_only_on_the_first_attempt(chief, heard, until):
    # Dask itself would try each on four workers.
    def die():
        os._exit(1)

    first = chief.submit(die, key=("dml-x-run-1", 0, 0, 0))
    with pytest.raises(KilledWorker):
        first.result(timeout=DEADLINE_S)
    lost = [n for n in heard.monitor.take_reports() if n.event.kind == "worker-lost"]
    assert [n.processing for n in lost] == [(("dml-x-run-1", 0, 0, 0),)] * 2
    assert all(n.blamed and n.threads == 1 for n in lost)
    until(lambda: len(workers_of(chief)) == N_WORKERS, "the workers are back")
    later = chief.submit(die, key=("dml-x-run-1", 0, 0, 1))
    with pytest.raises(KilledWorker):
        later.result(timeout=DEADLINE_S)

    def n_lost():
        heard.kinds("")
        return sum(later.key in report.processing for report in heard.reports)

    until(n_lost, "the loss is told")
    assert n_lost() == 1


@pytest.mark.exhaustive
def test_a_worker_that_holds_the_gil_is_suspected_and_not_evicted(chief, until, caplog):
    caplog.set_level("WARNING")  # The cluster has silenced the handler.
    victim, _ = workers_of(chief)
    pid = pid_of(chief, victim)
    with MonitorClient(chief, HASTY, "hasty") as monitor:
        heard = Heard(monitor)
        # A worker that has done no task of a fit is starting, and may be silent.
        first = chief.submit(int, key=("dml-x-hasty", 0), workers=[victim])
        first.result(timeout=DEADLINE_S)
        future = chief.submit(holding_the_gil(6.0), workers=[victim], pure=False)
        until(lambda: heard("worker-suspected", victim), "the victim is suspected")
        assert victim in monitor.unavailable
        # A suspect is given nothing, whoever asks.
        elsewhere = chief.submit(os.getpid, workers=[victim], allow_other_workers=True)
        assert elsewhere.result(timeout=DEADLINE_S) != pid
        assert future.result(timeout=DEADLINE_S) == 6.0
        until(lambda: heard("worker-recovered", victim), "the victim speaks again")
        until(lambda: not monitor.unavailable, "no suspects")
        assert "worker-evicted" not in heard.kinds(victim)
        assert f"worker-recovered {victim}" in caplog.text  # as the suspicion is
        again = chief.submit(os.getpid, workers=[victim], pure=False)
        assert again.result(timeout=DEADLINE_S) == pid


TRACE = """
import ctypes, os, sys
libc, pid = ctypes.CDLL(None, use_errno=True), int(sys.argv[1])
if libc.ptrace(16, pid, None, None):  # PTRACE_ATTACH
    sys.exit(os.strerror(ctypes.get_errno()))
os.waitpid(pid, 0x40000000)  # __WALL
print("attached", flush=True)
sys.stdin.read()
libc.ptrace(17, pid, None, None)  # PTRACE_DETACH
"""


@pytest.mark.exhaustive
def test_a_worker_in_a_debugger_is_suspected_and_not_evicted(chief, until):
    victim, _ = workers_of(chief)
    command = [sys.executable, "-c", TRACE, str(pid_of(chief, victim))]
    with (
        MonitorClient(chief, HASTY, "hasty") as monitor,
        subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as tracer,
    ):
        heard = Heard(monitor)
        if tracer.stdout.readline() != "attached\n":
            pytest.skip(f"this system does not let processes be traced: {tracer.stderr.read()}")
        until(lambda: heard("worker-suspected", victim), "the victim is suspected")

        def seen_for_s(dask_scheduler):
            member = dask_scheduler.plugins[NAME]._workers.detector._workers[victim]
            return member.nanny_reply_s - member.suspected_s

        due_s = HASTY.unreachable_s + 1.0
        until(lambda: chief.run_on_scheduler(seen_for_s) > due_s, "an eviction would be due")
        assert "worker-evicted" not in heard.kinds(victim)
        tracer.communicate()
        until(lambda: heard("worker-recovered", victim), "the victim speaks again")
        assert "worker-evicted" not in heard.kinds(victim)


@pytest.mark.exhaustive
def test_a_worker_without_a_nanny_is_evicted_when_nobody_can_reach_it(chief, until):
    scheduler = chief.scheduler.address
    command = [
        sys.executable, "-m", "distributed.cli.dask_worker", scheduler, "--no-nanny",
        "--name", "alone", "--nthreads", "1", "--no-dashboard",
    ]  # fmt: skip
    with (
        MonitorClient(chief, HASTY, "hasty") as monitor,
        subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process,
    ):
        try:
            heard = Heard(monitor)
            until(lambda: len(workers_of(chief)) == N_WORKERS + 1, "the worker has joined")
            (victim,) = [w for w in workers_of(chief) if pid_of(chief, w) == process.pid]
            until(lambda: all_equipped(chief), "the newcomer has its plugin")
            os.kill(process.pid, signal.SIGSTOP)
            until(lambda: heard("worker-suspected", victim), "it is suspected")
            until(lambda: heard("worker-evicted", victim), "it is evicted")
            assert "reached" in heard("worker-evicted", victim).event.evidence
            os.kill(process.pid, signal.SIGCONT)
            # It finds that it is no longer wanted, and closes.
            assert process.wait(timeout=DEADLINE_S) is not None
            assert "worker-joined" not in heard.kinds(victim)[1:]
        finally:
            process.kill()


# -- leaving --------------------------------------------------------------------------------


def test_a_notice_drains_a_worker_and_its_data_stays(chief, heard, restore, until):
    victim, other = workers_of(chief)
    held = chief.submit(np.arange, 1000, workers=[victim], allow_other_workers=True, pure=False)
    held.result(timeout=DEADLINE_S)
    told = chief.run_on_scheduler(
        lambda dask_scheduler: dask_scheduler.handlers["dml_notice"](
            worker=victim, deadline_s=time.time() + 30.0, source="aws", detail="made up"
        )
    )
    assert told
    until(lambda: heard("worker-left", victim), "it was retired")
    draining = heard("worker-draining", victim).event
    assert "notice" in draining.evidence
    assert "drained" in heard("worker-left", victim).event.evidence
    assert not heard("worker-left", victim).blamed
    # Copied, not made again.
    assert chief.who_has([held])[held.key] == (other,)
    assert "worker-lost" not in heard.kinds(victim)
    np.testing.assert_array_equal(held.result(timeout=DEADLINE_S), np.arange(1000))
    restore()


@pytest.mark.exhaustive
def test_a_predicted_loss_drains_a_worker_and_starts_another(fleet, chief, until):
    class Pessimist:
        """Predicts the loss of every worker that uses half of its memory."""

        def probabilities(self, X):
            return (X[:, 0] > 0.5).astype(float)

    victim, other = workers_of(chief)
    gate = Event("gate", client=chief)
    with MonitorClient(chief, FaultPolicy(predictor=Pessimist()), "run-1") as monitor:
        heard = Heard(monitor)

        def wait_at_the_gate():
            data = np.ones(80_000_000)
            return Event("gate").wait() and data.sum()

        future = chief.submit(wait_at_the_gate, workers=[victim], pure=False)
        until(lambda: heard("worker-left", victim), "it was drained")
        assert "probability" in heard("worker-draining", victim).event.evidence
        until(lambda: heard("worker-restarted", victim), "its nanny has started another")
        until(lambda: len(workers_of(chief)) == N_WORKERS, "another worker has joined")
        assert heard.kinds(other) == []
        gate.set()
        future.release()


@pytest.mark.exhaustive
def test_a_notice_of_the_cloud_reaches_the_fault_monitor(fleet, chief, heard, restore, until):
    with StandInMetadata("aws") as metadata:
        settings = {"dml.preemption.provider": "aws", "dml.preemption.url": metadata.url}
        with dask.config.set(settings):
            before = set(workers_of(chief))
            fleet.scale(N_WORKERS + 1)
            until(lambda: len(workers_of(chief)) == N_WORKERS + 1, "one more worker")
        (newcomer,) = set(workers_of(chief)) - before
        metadata.announce(time.time() + 60.0)
        until(lambda: heard("worker-left", newcomer), "it was drained and retired")
        assert "aws" in heard("worker-draining", newcomer).event.evidence
    restore()


@pytest.fixture
def restore(fleet, chief, nannies_done, until):
    """Start as many workers as before, each with a nanny."""

    def again():
        nannies_done(fleet, chief)
        fleet.scale(0)
        until(lambda: not fleet.workers and not workers_of(chief), "no workers")
        fleet.scale(N_WORKERS)
        until(lambda: len(workers_of(chief)) == N_WORKERS, "as many workers as before")

    return again


# -- several fits, several clients ----------------------------------------------------------


def test_all_fits_and_clients_receive_events_and_a_users_handler_stays(fleet, chief, until):
    theirs = []
    chief.subscribe_topic(TOPIC, lambda event: theirs.append(event[1]["kind"]))
    with (
        Client(fleet, set_as_default=False) as second,
        MonitorClient(chief, FaultPolicy(), "one") as one,
        MonitorClient(chief, FaultPolicy(), "two") as two,
        MonitorClient(second, FaultPolicy(), "three") as three,
    ):
        victim = workers_of(chief)[0]
        os.kill(pid_of(chief, victim), signal.SIGKILL)
        for monitor in (one, two, three):
            heard = Heard(monitor)
            until(lambda heard=heard: heard("worker-lost", victim), f"{monitor} has heard")
        until(lambda: "worker-lost" in theirs, "the user's handler has heard")
        assert runs_on(chief) == {"one", "two", "three"}
    chief.unsubscribe_topic(TOPIC)


def test_policies_of_several_fits_combine_to_the_most_patient(chief):
    def threshold(dask_scheduler):
        return dask_scheduler.plugins[NAME]._workers.detector.policy.confirm_s

    with MonitorClient(chief, FaultPolicy(confirm_s=7.0), "slow"):
        assert chief.run_on_scheduler(threshold) == 7.0
        with MonitorClient(chief, FaultPolicy(confirm_s=2.0), "fast"):
            assert chief.run_on_scheduler(threshold) == 7.0
    with MonitorClient(chief, FaultPolicy(confirm_s=2.0), "fast"):
        assert chief.run_on_scheduler(threshold) == 2.0


def test_the_runs_of_a_client_that_is_gone_are_dropped(fleet, chief, watch, until):
    with Client(fleet, set_as_default=False) as second:
        MonitorClient(second, FaultPolicy(), "orphan")
        assert "orphan" in runs_on(chief)
    until(lambda: "orphan" not in runs_on(chief), "the run of the other client is gone")


def test_a_stale_run_is_refused_by_name(chief, watch):
    chief.sync(chief.scheduler.dml_unwatch, run="run-1")
    with pytest.raises(ClusterError, match="run-1 is not watched"):
        watch.recipe([("x", 0)])
    watch.close()


def test_events_of_a_fit_are_on_the_topic(chief, watch):
    event = FaultEvent(time.time(), "poison-block", "", "seen", "told", run="run-1")
    watch.publish(event)
    messages = [message for _, message in chief.get_events(TOPIC)]
    assert FaultEvent.from_message(messages[-1]) == event


# -- recipes --------------------------------------------------------------------------------


def test_a_recipe_makes_computed_keys_again_and_leaves_out_scattered_ones(chief, watch):
    lazy = dask.array.arange(40, chunks=10) ** 2
    kept = chief.persist(lazy)
    (scattered,) = chief.scatter([np.arange(5)])
    child = chief.submit(np.sum, scattered)
    child.result(timeout=DEADLINE_S)
    keys = [future.key for future in chief.futures_of(kept)]
    chief.gather(chief.futures_of(kept))
    recipes = watch.recipe([*keys, scattered.key, child.key, "unheard-of"])
    assert set(recipes) == set(keys)
    for number, key in enumerate(keys):
        value = dask.get(dict(recipes[key]), key)
        np.testing.assert_array_equal(value, np.arange(40)[10 * number : 10 * number + 10] ** 2)


def test_a_result_whose_scattered_input_was_released_has_no_recipe(chief, watch, until):
    (scattered,) = chief.scatter([np.arange(7)])
    child = chief.submit(np.sum, scattered)
    child.result(timeout=DEADLINE_S)
    key = scattered.key
    scattered.release()
    until(lambda: not chief.who_has().get(key), "the release of the input")
    assert not watch.recipe([child.key])


# -- start and end --------------------------------------------------------------------------


def test_nothing_is_left_when_the_last_fit_is_gone(until):
    def left_on(dask_worker):
        names = [thread.name for thread in threading.enumerate()]
        return (
            [name for name in names if name.startswith("dml-")]
            + [name for name in dask_worker.plugins if name.startswith("dml")]
            + [name for name in dask_worker.handlers if name.startswith("dml")]
        )

    def left_on_scheduler(dask_scheduler):
        servers = [*dask_scheduler.plugins, *dask_scheduler.handlers]
        return [name for name in servers if name.startswith("dml")]

    with LocalCluster(n_workers=1, **LOCAL) as cluster, Client(cluster) as client:
        client.register_plugin(FaultMonitor(linger_s=0.2))
        until(lambda: not client.run_on_scheduler(left_on_scheduler), "it leaves when not needed")
        client.register_plugin(FaultMonitor(linger_s=0.2))
        with MonitorClient(client, FaultPolicy(), "run") as monitor:
            assert monitor.is_watching
            until(lambda: all_equipped(client), "plugins everywhere")
            assert "dml_probe" in str(client.run(left_on))
        until(lambda: not client.run_on_scheduler(left_on_scheduler), "nothing on the scheduler")
        until(lambda: not any(client.run(left_on).values()), "nothing on the workers")
        nannies = client.run(lambda dask_worker: sorted(dask_worker.handlers), nanny=True).values()
        assert not any(name.startswith("dml") for names in nannies for name in names)
        # And all of it comes back.
        with MonitorClient(client, FaultPolicy(), "later") as later:
            assert later.is_watching


def test_a_scheduler_of_another_version_is_named(chief, monkeypatch):
    monkeypatch.setattr("dask_dml._faults.monitor_client.__version__", "0.0.0")
    with pytest.raises(ClusterError, match=r"run old comes from 0\.0\.0"):
        MonitorClient(chief, FaultPolicy(), "old")


def test_a_policy_without_monitor_registers_nothing():
    with LocalCluster(n_workers=0, **LOCAL) as cluster, Client(cluster) as client:
        monitor = MonitorClient(client, FaultPolicy(monitor=False), "run")
        assert not monitor.is_watching
        assert monitor.take_reports() == []
        assert NAME not in client.run_on_scheduler(
            lambda dask_scheduler: list(dask_scheduler.plugins)
        )


@pytest.mark.parametrize("key", [("dml-test", 0), "part of the user's data"])
def test_a_task_whose_worker_was_lost_while_no_other_ran_is_done_by_another(
    chief, watch, until, key
):
    """Dask alone would never run it, and a fit would wait for its data forever."""

    def set_status(dask_scheduler, status):
        for ws in list(dask_scheduler.workers.values()):
            dask_scheduler.handle_worker_status_change(status, ws, "test")

    def is_stranded(dask_scheduler):
        task = dask_scheduler.tasks.get(key)
        return task is not None and task.state == "no-worker"

    chief.run_on_scheduler(set_status, status="paused")
    gone = {"workers": ["tcp://127.0.0.1:9"], "allow_other_workers": True}
    future = chief.submit(int, key=key, **gone)
    until(lambda: chief.run_on_scheduler(is_stranded), "no worker for it")
    chief.run_on_scheduler(set_status, status="running")
    assert future.result(timeout=DEADLINE_S) == 0
