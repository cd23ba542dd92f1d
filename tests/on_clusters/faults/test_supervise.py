"""The supervised scope: its policy, its events, its deadlines, and tasks that kill workers."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import psutil
import pytest
from click.testing import CliRunner
from distributed import Client, Event, get_worker, wait
from support.clusters import DEADLINE_S, kill, wait_until
from support.tripwire import TABLE, Source, fail, make_partition

import dask_dml as dml
from dask_dml._data.collections.file_parts import File
from dask_dml._data.readers.read_frame import scan_files
from dask_dml._tools.cli import main
from dask_dml.errors import ClusterError, FitError, NoWorkersError
from dask_dml.linear_model import Ridge
from dask_dml.metrics import evaluate, mean_squared_error
from dask_dml.model_selection import GridSearchCV
from dask_dml.preprocessing import StandardScaler

IN_PROCESS = {"processes": False, "threads_per_worker": 1, "dashboard_address": ":0"}
X = da.from_array(np.sin(np.arange(300.0)).reshape(100, 3), chunks=(25, 3))
IMPATIENT = dml.FaultPolicy(wait_for_workers_s=0.1)


@pytest.fixture
def threaded():
    with Client(n_workers=1, **IN_PROCESS) as client:
        yield client


@pytest.fixture
def deserted():
    with Client(n_workers=0, **IN_PROCESS) as client:
        yield client


def monitor_of(client):
    return client.cluster.scheduler.plugins["dml-fault-monitor"]


# -- the policy -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_policy_is_the_runtimes_else_the_scopes_else_the_default(threaded):
    def confirm_s_in_fit(runtime=None):
        seen = []
        note = [lambda event: seen.append(monitor_of(threaded)._workers.detector.policy.confirm_s)]
        Ridge(runtime=runtime, callbacks=note).fit(X, X[:, 0])
        return seen[-1]

    with dml.supervise(faults=dml.FaultPolicy(confirm_s=9.0)):
        assert confirm_s_in_fit(dml.Runtime(faults=dml.FaultPolicy(confirm_s=2.0))) == 2.0
        with dml.supervise(faults=dml.FaultPolicy(confirm_s=5.0)), dml.supervise():
            assert confirm_s_in_fit() == 5.0
        assert confirm_s_in_fit() == 9.0
    assert confirm_s_in_fit() == 3.0


@pytest.mark.parametrize("call", [Ridge.fit, Ridge.score, evaluate])
def test_a_runtimes_policy_holds_outside_of_training(deserted, local, call):
    model = Ridge(runtime=local).fit(TABLE[["a"]], TABLE["b"])
    model.set_params(runtime=dml.Runtime(faults=IMPATIENT))
    frame = dd.from_pandas(TABLE, 2)
    with dml.supervise(), pytest.raises(NoWorkersError, match=r"for 0\.1 s"):
        call(model, frame[["a"]], frame["b"])


@pytest.mark.slow
def test_each_thread_has_its_own_deadline(deserted):
    def count(policy):
        with dml.supervise(faults=policy):
            return da.ones(4).sum().compute()

    with ThreadPoolExecutor(2) as pool:
        patient = pool.submit(count, dml.FaultPolicy(wait_for_workers_s=DEADLINE_S))
        with pytest.raises(NoWorkersError):
            pool.submit(count, IMPATIENT).result()
        deserted.cluster.scale(1)
        assert patient.result() == 4


def test_the_given_client_computes(threaded):
    with Client(n_workers=1, **IN_PROCESS), dml.supervise(threaded):
        assert dask.delayed(lambda: get_worker().address)().compute() in threaded.nthreads()


def test_workers_that_one_pass_excludes_are_watched_for_the_next(threaded):
    with ExitStack() as opened:
        with dask.annotate(resources={"GPU": 1}):
            opened.enter_context(dml.supervise())
        assert not monitor_of(threaded)._workers.by_address
        StandardScaler().fit(X)
        assert monitor_of(threaded)._workers.by_address


def test_data_in_memory_leaves_the_cluster_alone(threaded):
    StandardScaler().fit(np.eye(3))
    assert "dml-fault-monitor" not in threaded.cluster.scheduler.plugins


# -- events ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_fault_before_training_is_reported_by_the_model_and_the_scope(own_client, tmp_path):
    source = Source(tmp_path / "source")
    source.plan("stopped", 0)
    with dml.supervise() as scope:
        model = Ridge().fit(source.X, source.frame["amount"])
        later = Ridge().fit(X, X[:, 0])
    for faults in (model.faults_, scope.faults):
        assert faults.query("kind == 'worker-evicted'")["round"].tolist() == [-1]
    assert scope.faults.dtypes.equals(model.faults_.dtypes)
    assert "worker-evicted" not in later.faults_["kind"].tolist()


@pytest.mark.slow
def test_the_client_stops_calling_a_worker_that_is_reported_dead(own_client):
    """Dask tries a closed port for 30 s, for example to fetch a result."""
    worker, pid = own_client.run(os.getpid).popitem()

    async def call_after_kill():
        # This blocks the event loop, so the scheduler hears of the death after the call has begun.
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not psutil.pid_exists(pid), "the worker is dead")
        await own_client.rpc(worker).identity()

    with dml.supervise(), pytest.raises(OSError, match="Address removed"):
        own_client.sync(call_after_kill)


def test_events_of_a_scheduler_elsewhere_are_logged_here(threaded, monkeypatch, caplog):
    monkeypatch.setattr("dask_dml._faults.fault_feed.log_fault", lambda _: None)
    with Client(threaded.scheduler.address), dml.supervise() as scope:
        threaded.loop.add_callback(
            monitor_of(threaded)._feed.publish, "worker-lost", "w", "gone", "none"
        )
        wait_until(lambda: "worker-lost" in scope.faults["kind"].tolist(), "the event has arrived")
    assert caplog.text.count("worker-lost w: gone") == 1


@pytest.mark.exhaustive
def test_the_doctor_names_a_frozen_worker(own_client):
    worker, pid = min(own_client.run(os.getpid).items())
    os.kill(pid, signal.SIGSTOP)
    result = CliRunner().invoke(main, ["doctor", "--scheduler", own_client.scheduler.address])
    assert f"{worker} was lost during these checks" in result.output
    assert result.exit_code == 1


# -- deadlines ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_scope_can_be_used_again_when_workers_have_come(deserted):
    with dml.supervise(faults=IMPATIENT) as scope:
        persisted = X.persist()
        with pytest.raises(NoWorkersError):
            wait(persisted)
        with pytest.raises(NoWorkersError):
            StandardScaler().fit(persisted)
        deserted.cluster.scale(1)
        wait_until(lambda: deserted.cluster.scheduler.running, "there is a worker")
        assert StandardScaler().fit(persisted).n_samples_seen_ == len(X)
    assert "workers-awaited" in scope.faults["kind"].tolist()


def test_a_search_without_workers_waits_once_and_scores_nothing(deserted, caplog):
    search = GridSearchCV(Ridge(), {"fit_intercept": [True, False]})
    with dml.supervise(faults=IMPATIENT), pytest.raises(NoWorkersError):
        search.fit(TABLE[["a"]], TABLE["b"])
    assert caplog.text.count("Waiting for at most") == 1


@pytest.mark.slow
def test_a_long_task_is_progress(threaded):
    with dml.supervise(faults=IMPATIENT):
        assert threaded.submit(lambda: threading.Event().wait(3.5)).result() is False


@pytest.mark.slow
def test_a_task_that_no_worker_may_run_is_named(threaded):
    persisted = threaded.persist(X + 1, resources={"GPU": 1})
    with dml.supervise(faults=IMPATIENT), pytest.raises(NoWorkersError, match=r"partition 0.*GPU"):
        StandardScaler().fit(persisted)


@pytest.mark.exhaustive
def test_a_frozen_scheduler_ends_the_wait(tmp_path):
    file = str(tmp_path / "scheduler.json")
    command = [sys.executable, "-m", "distributed.cli.dask_scheduler", "--scheduler-file", file]
    options = ["--host", "127.0.0.1", "--port", "0", "--dashboard-address", ":0"]
    policy = dml.FaultPolicy(wait_for_workers_s=5.0, unreachable_s=5.0)
    with subprocess.Popen([*command, *options]) as scheduler:
        try:
            with Client(scheduler_file=file), dml.supervise(faults=policy):
                scheduler.send_signal(signal.SIGSTOP)
                with pytest.raises(ClusterError, match=r"scheduler at .* has not answered"):
                    X.sum().compute()
                scheduler.send_signal(signal.SIGCONT)
        finally:
            scheduler.kill()


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["paused", "stopped", "killed"])
def test_a_shuffle_survives(own_client, tmp_path, fault):
    """The tasks of a shuffle are bound to their workers."""
    source = Source(tmp_path / "source")
    source.plan(fault, 5)
    with dml.supervise():
        shuffled = source.frame.shuffle("user", shuffle_method="p2p", force=True).compute()
    assert sorted(shuffled["a"]) == sorted(TABLE["a"])


# -- tasks that kill workers ----------------------------------------------------------------------


@pytest.fixture
def short_calm(monkeypatch):
    monkeypatch.setattr("dask_dml._faults.recovery.poison.CALM_S", 0.5)
    monkeypatch.setattr("dask_dml._faults.recovery.poison.REST_S", 0.25)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["killed", pytest.param("stopped", marks=pytest.mark.exhaustive)])
def test_a_partition_that_kills_its_workers_is_named(own_client, short_calm, fault):
    def read(number):
        if number == 3:
            fail(get_worker(), fault)
        return make_partition(number)

    frame = dd.from_map(read, range(6), meta=TABLE.iloc[:0])
    with dml.supervise() as scope, pytest.raises(ClusterError, match=r"partition 3 of .* poison"):
        StandardScaler().fit(frame[["a", "b"]])
    assert "poison-block" in scope.faults["kind"].tolist()


@pytest.mark.exhaustive
def test_a_block_that_freezes_every_worker_ends_the_fit(own_client):
    def read(block, block_id=None):
        if block_id[0] == 3:
            fail(get_worker(), "stopped")
        return block

    model = Ridge(runtime=dml.Runtime(faults=dml.FaultPolicy(confirm_s=1.0, retries=2)))
    with pytest.raises(FitError, match="new workers froze") as raised:
        model.fit(X.map_blocks(read, meta=X._meta), X[:, 0])
    assert 3 in raised.value.blocks


@pytest.mark.exhaustive
def test_a_file_that_is_too_large_for_the_workers_is_named(own_client):
    def scan(files):
        if files[0].url == "b.csv":
            content = b"x" * 2**31
            threading.Event().wait(DEADLINE_S)
            del content
        return []

    with pytest.raises(ClusterError, match=r"file b\.csv .* too small.*memory_limit="):
        scan_files(scan, [File(None, name, name) for name in ("a.csv", "b.csv", "c.csv")])


@pytest.mark.exhaustive
def test_tiny_workers_are_too_small_whatever_the_task(nannies_done):
    def fill_memory(_):
        content = b"x" * 450_000_000
        threading.Event().wait(DEADLINE_S)
        del content

    options = {"threads_per_worker": 1, "memory_limit": "450MB", "dashboard_address": ":0"}
    policy = dml.FaultPolicy(loss_probability=1.0)
    with Client(n_workers=3, **options) as client:
        with (
            dml.supervise(faults=policy),
            pytest.raises(ClusterError, match=r"^the workers are too small.*429.15 MiB"),
        ):
            dask.compute(*map(dask.delayed(fill_memory), range(50)))
        nannies_done(client.cluster, client)


@pytest.mark.exhaustive
def test_a_long_task_outlasts_a_wave_that_follows_it(own_client):
    workers = own_client.cluster.scheduler.workers
    with dml.supervise():
        future = own_client.submit(lambda: Event("calm").wait(DEADLINE_S))
        for _ in range(6):
            own_client.wait_for_workers(2, timeout=DEADLINE_S)
            kill(own_client, [max(workers, key=lambda at: len(workers[at].processing))])
        Event("calm").set()
        assert future.result()


# -- bad input ------------------------------------------------------------------------------------


def test_without_a_cluster_there_is_nothing_to_watch():
    with dml.supervise() as scope:
        assert da.ones(4).sum().compute() == 4
    assert scope.faults.empty


@pytest.mark.parametrize("name", ["client", "faults"])
def test_an_argument_of_the_wrong_type_is_named(name):
    with pytest.raises(TypeError, match=rf"supervise\({name}="), dml.supervise(**{name: "local"}):
        pass


def test_a_closed_client_is_refused(deserted):
    closed = Client(deserted.cluster, set_as_default=False)
    closed.close()
    with pytest.raises(ClusterError, match="is closed"), dml.supervise(closed):
        pass


def test_an_asynchronous_client_needs_a_thread(threaded):
    def score():
        with dml.supervise():
            return mean_squared_error(X[:, 0], X[:, 0])

    async def score_twice():
        async with Client(threaded.scheduler.address, asynchronous=True):
            with pytest.raises(ClusterError, match=r"asyncio\.to_thread"):
                score()
            return await asyncio.to_thread(score)

    assert asyncio.run(score_twice()) == 0.0


@pytest.mark.slow
def test_a_scope_works_in_tasks_that_fill_the_cluster(own_client):
    def scale(_):
        with dml.supervise():
            return StandardScaler().fit(X).n_samples_seen_

    assert own_client.gather(own_client.map(scale, range(2))) == [len(X)] * 2


@pytest.mark.slow
def test_a_scheduler_without_plugins_is_refused_unless_the_policy_wants_no_monitor():
    with (
        dask.config.set({"distributed.scheduler.blocked-handlers": ["register_scheduler_plugin"]}),
        Client(n_workers=0, **IN_PROCESS),
    ):
        with pytest.raises(ClusterError, match="allow plugins"), dml.supervise():
            pass
        unmonitored = replace(IMPATIENT, monitor=False)
        with dml.supervise(faults=unmonitored) as scope, pytest.raises(NoWorkersError):
            X.sum().compute()
    assert scope.faults["kind"].tolist() == ["workers-awaited"]


def test_control_c_ends_the_scope_and_leaves_nothing(threaded):
    def interrupt():
        os.kill(os.getpid(), signal.SIGINT)
        Event("interrupted").wait(DEADLINE_S)

    interrupted = Event("interrupted")
    with pytest.raises(KeyboardInterrupt), dml.supervise():
        dask.delayed(interrupt)().compute()
    interrupted.set()
    scheduler = threaded.cluster.scheduler
    wait_until(lambda: not (scheduler.tasks or monitor_of(threaded)._runs), "nothing is left")
    assert da.ones(4).sum().compute() == 4
