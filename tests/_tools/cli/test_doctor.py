"""`dask dml doctor` finds what keeps fits from running well, and says what to do."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time

import numpy as np
import pytest
import scipy.sparse
from click.testing import CliRunner
from distributed import Client, LocalCluster
from support.clusters import wait_until
from support.daemons import pick_free_ports, run_daemon

import dask_dml as dml
from dask_dml._call.monitoring import doctor as checks
from dask_dml._faults.monitor_client import MonitorClient
from dask_dml._tools.cli import main

SUBJECTS = [
    "versions",
    "plugins",
    "ports",
    "link",
    "clocks",
    "memory",
    "threads",
    "reading",
    "blocks",
]


@pytest.fixture(scope="module")
def cluster():
    options = {"threads_per_worker": 1, "memory_limit": "1GB", "dashboard_address": ":0"}
    with LocalCluster(n_workers=2, **options) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    path = tmp_path_factory.mktemp("doctor") / "rows.zarr"
    X = np.random.default_rng(0).normal(size=(500_000, 10))
    dml.write_dataset(path, X, X[:, 0])
    return str(path)


def examine(*arguments):
    done = CliRunner().invoke(main, ["doctor", *arguments, "--json"])
    return done.exit_code, {each["check"]: each for each in json.loads(done.stdout)["findings"]}


@pytest.mark.slow
def test_a_good_cluster_and_dataset_have_no_problem(cluster, store):
    status, findings = examine(store, "--scheduler", cluster.scheduler_address)
    assert list(findings) == SUBJECTS
    assert (status, [each["remedy"] for each in findings.values()]) == (0, [""] * len(SUBJECTS))


@pytest.mark.slow
def test_the_function_returns_what_the_command_prints(cluster, store):
    _, printed = examine(store, "--scheduler", cluster.scheduler_address)
    with Client(cluster, set_as_default=False) as client:
        table = dml.doctor(client, dml.open_dataset(store))
    assert list(table) == ["check", "status", "finding", "remedy"]
    assert list(table["check"]) == SUBJECTS
    assert table.iloc[0].to_dict() == printed["versions"]
    assert set(table["status"]) == {"fine"}


@pytest.mark.slow
def test_a_busy_worker_is_not_taken_for_a_closed_port(cluster, monkeypatch):
    """A worker's event loop is blocked, as by imports, for longer than a connection may take."""

    def block(dask_worker):
        dask_worker.loop.add_callback(threading.Event().wait, 1.0)

    monkeypatch.setattr(checks, "_CONNECT_S", 0.2)
    with Client(cluster) as client:
        client.run(block, workers=[min(client.nthreads())])
        assert checks._check_ports(client) == ("2 workers can reach each other", "")


@pytest.mark.exhaustive
def test_a_fresh_machine_that_imports_slowly_is_not_evicted(tmp_path):
    """The worker and its nanny are both silent when the monitor sends them its plugins."""
    policy = dml.FaultPolicy(pause_s=0.5, confirm_s=1.0, unreachable_s=2.0)
    options = {"processes": False, "protocol": "tcp", "host": "127.0.0.1", "threads_per_worker": 1}
    with Client(n_workers=1, dashboard_address=":0", **options) as client:
        healthy = client.nthreads().keys()
        command = [sys.executable, "-m", "dask", "worker", client.scheduler.address]
        with run_daemon([*command, "--host", "127.0.0.1", "--no-dashboard"], tmp_path / "log"):
            client.wait_for_workers(2)
            (fresh,) = client.nthreads().keys() - healthy
            pids = [
                client.run(os.getpid, workers=[fresh], nanny=each)[fresh] for each in (False, True)
            ]
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            events = []
            try:
                with MonitorClient(client, policy, "run", on_event=events.append):
                    deadline_s = time.monotonic() + 3 * policy.unreachable_s
                    wait_until(lambda: time.monotonic() > deadline_s, "it has been silent for long")
            finally:
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
    assert not events


@pytest.mark.slow
def test_a_closed_port_is_named(cluster, monkeypatch):
    (port,) = pick_free_ports(1)
    closed = f"tcp://127.0.0.1:{port}"
    monkeypatch.setattr(checks, "fetch_workers", lambda client: [*client.nthreads(), closed])
    with Client(cluster) as client:
        finding, remedy = checks._check_ports(client)
    assert closed in finding
    assert "--worker-port" in remedy


@pytest.mark.slow
def test_without_a_cluster_this_process_is_checked(store):
    status, findings = examine(store)
    assert (status, list(findings)) == (0, ["versions", "reading", "blocks"])


def test_a_small_dataset_is_not_blamed_for_the_overhead_of_reading(tmp_path):
    path = str(tmp_path / "small.zarr")
    dml.write_dataset(path, np.eye(10), np.arange(10.0))
    _, findings = examine(path)
    assert findings["reading"]["remedy"] == ""


@pytest.mark.slow
def test_problems_come_with_remedies(cluster, store, monkeypatch):
    on_all = checks._run_on_workers

    def on_unlike_machines(client, function):
        found = on_all(client, function)
        if function is time.time:
            return {worker: at + 5.0 for worker, at in found.items()}
        return found

    monkeypatch.setattr(checks, "_run_on_workers", on_unlike_machines)
    monkeypatch.setattr(checks, "_MIN_READ_BYTES_PER_S", np.inf)
    monkeypatch.setattr(checks, "_BRIEF_READ_S", 0.0)
    done = CliRunner().invoke(main, ["doctor", store, "--scheduler", cluster.scheduler_address])
    assert done.exit_code == 1
    assert done.stdout.count("problem") == 2
    assert "5.0 s off" in done.stdout
    assert "time service" in done.stdout
    assert "near the workers" in done.stdout


def test_a_cluster_without_workers_is_a_problem():
    with Client(n_workers=0, dashboard_address=":0") as client:
        findings = dml.doctor(client).set_index("check")
    assert findings.loc["workers", "status"] == "problem"


def test_workers_without_a_memory_limit_are_named():
    options = {"threads_per_worker": 1, "memory_limit": 0, "dashboard_address": ":0"}
    with LocalCluster(n_workers=2, **options) as cluster:
        _, findings = examine("--scheduler", cluster.scheduler_address)
    assert "--memory-limit" in findings["memory"]["remedy"]


@pytest.mark.slow
def test_a_worker_with_many_threads_is_advised_to_split():
    with LocalCluster(n_workers=1, threads_per_worker=16, dashboard_address=":0") as cluster:
        _, findings = examine("--scheduler", cluster.scheduler_address)
    assert "--nworkers 4 --nthreads 4" in findings["threads"]["finding"]


def test_a_scheduler_that_needs_certificates_is_an_error_of_one_line():
    done = CliRunner().invoke(main, ["doctor", "--scheduler", "tls://127.0.0.1:9"])
    assert done.exit_code == 1
    assert "Error: tls://127.0.0.1:9 needs certificates" in done.stderr


def test_the_read_speed_of_a_sparse_dataset_is_measured(tmp_path):
    path = tmp_path / "sparse.zarr"
    dml.write_dataset(path, scipy.sparse.identity(100, format="csr"), np.arange(100.0))
    _, findings = examine(str(path))
    assert list(findings) == ["versions", "reading", "blocks"]
