"""Fits out of step on a cluster reach the optimum, also when a worker is killed or stopped."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack

import dask.array as da
import numpy as np
import pytest
from distributed import Client, LocalCluster
from scipy.sparse import csr_array
from support.namespaces import ip, network_namespace
from support.tiers import seeds

import dask_dml as dml
from dask_dml._transport.nats_broker import LocalBroker
from dask_dml._transport.rendezvous import Rendezvous
from dask_dml.chaos import Chaos
from dask_dml.errors import TransportError
from dask_dml.linear_model import LogisticRegression, SGDClassifier

PLANS = (
    {"consistency": "bounded", "staleness": 2},
    {"consistency": "async"},
    {"topology": "peer-to-peer"},
    {"topology": "hybrid"},
)


@pytest.fixture
def data(problem):
    return problem.lazy(problem.X), problem.lazy(problem.three)


def check_optimum(fitted, local, data):
    expected = type(fitted)(**fitted.get_params() | {"runtime": local}).fit(*data)
    found = fitted.predict_proba(data[0]).compute()
    np.testing.assert_allclose(found, expected.predict_proba(data[0]).compute(), atol=1e-4)
    assert fitted.gap_ <= fitted.tol


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["tcp", "mq"])
def test_an_asynchronous_fit_reaches_the_optimum(client, data, local, transport):
    runtime = dml.Runtime(consistency="async", transport=transport)
    fitted = LogisticRegression(tol=1e-8, runtime=runtime).fit(*data)
    check_optimum(fitted, local, data)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan",
    [
        {"consistency": "async"},
        {"consistency": "async", "transport": "udp"},
        {"topology": "peer-to-peer"},
    ],
    ids=str,
)
def test_stochastic_steps_need_no_driver(client, problem, local, plan):
    X = (problem.X - problem.X.mean(axis=0)) / problem.X.std(axis=0)
    data = problem.lazy(X), problem.lazy(problem.two)
    model = SGDClassifier(loss="log_loss", alpha=0.1, max_iter=50, tol=None)
    model.set_params(runtime=dml.Runtime(**plan)).fit(*data)
    exact = LogisticRegression(C=1.0 / (0.1 * len(problem.X)), runtime=local).fit(*data)
    np.testing.assert_allclose(model.coef_, exact.coef_, atol=0.02)
    assert len(model.history_) == model.n_iter_ == 50


@pytest.mark.exhaustive
def test_key_ranges_of_many_coefficients_have_hosts_on_different_workers(client, monkeypatch):
    n_rows = 2_000
    n_columns = 70_000
    rng = np.random.default_rng(0)
    hosts = []
    handle = Rendezvous.handle
    signs = rng.choice([-1.0, 1.0], n_rows)
    columns = np.column_stack([np.zeros(n_rows, int), np.full(n_rows, n_columns - 1)])
    indptr = np.arange(0, 2 * n_rows + 1, 2)
    X = csr_array((np.repeat(signs, 2), columns.ravel(), indptr), (n_rows, n_columns))
    rare = (np.full(n_rows, 0.01), 1 + np.arange(n_rows), np.arange(n_rows + 1))
    X += csr_array(rare, X.shape)  # Only columns that occur count.
    y = (signs + rng.logistic(size=n_rows) > 0).astype(int)

    def note_hosts(directory, message):
        answer = handle(directory, message)
        hosts.append(answer.values.get("hosts", {}))
        return answer

    monkeypatch.setattr(Rendezvous, "handle", note_hosts)
    runtime = dml.Runtime(client, consistency="async")
    model = SGDClassifier("log_loss", max_iter=5, tol=None, runtime=runtime)
    model.fit(da.from_array(X, chunks=(250, -1), asarray=False), da.from_array(y, chunks=250))
    first, last = model.coef_[0, [0, -1]]
    assert first == pytest.approx(last, rel=0.01)
    assert first > 0.3
    assert any(each[0][:1] != each[1][:1] for each in hosts if len(each) == 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(len(PLANS), in_soak=200))
def test_workers_that_are_killed_stopped_and_slowed_down_change_no_optimum(
    client, data, local, seed
):
    """Fits follow one another until all faults have come."""
    runtime = dml.Runtime(**PLANS[seed % len(PLANS)])
    with Chaos(client, seed=seed, length_s=3.0) as chaos:
        while not chaos.is_over:
            check_optimum(LogisticRegression(tol=1e-8, runtime=runtime).fit(*data), local, data)


@pytest.mark.slow
@pytest.mark.parametrize("plan", [PLANS[1], PLANS[2]])
def test_workers_that_reach_only_the_scheduler_end_the_fit_and_say_what_helps(client, data, plan):
    def close_ports(dask_worker):
        import socket

        dask_worker.open_ports = socket.create_connection

        def time_out(*_, **__):
            raise TimeoutError("timed out")

        socket.create_connection = time_out  # Dask does not use it

    def open_ports(dask_worker):
        import socket

        socket.create_connection = dask_worker.open_ports

    client.run(close_ports)
    try:
        with pytest.raises(
            TransportError, match=r"reaches the scheduler, but not port .*dml\.mq\.url"
        ):
            LogisticRegression(runtime=dml.Runtime(**plan)).fit(*data)
    finally:
        client.run(open_ports)


@pytest.mark.slow
def test_workers_that_are_threads_of_one_process_can_train(data, local, no_collector):
    options = {"processes": False, "threads_per_worker": 1, "dashboard_address": ":0"}
    with LocalCluster(n_workers=2, **options) as cluster, Client(cluster) as threads:
        runtime = dml.Runtime(threads, consistency="async")
        check_optimum(LogisticRegression(tol=1e-8, runtime=runtime).fit(*data), local, data)


@pytest.mark.exhaustive
def test_machines_without_a_route_to_each_other_can_train(data, local, tmp_path, monkeypatch):
    """Both reach the scheduler and the broker, which is killed and started again on the way."""
    brokers = []
    restarts = []
    start = LocalBroker.start
    handle = Rendezvous.handle

    def start_and_keep(broker):
        brokers.append(broker)
        start(broker)

    def restart():
        brokers[0].stop()
        start(brokers[0])

    def handle_and_strike(directory, message):
        answer = handle(directory, message)
        if message.kind == "join" and len(answer.values["members"]) == 2:
            restarts.append(threading.Thread(target=restart))
            restarts[-1].start()
        return answer

    monkeypatch.setattr(LocalBroker, "start", start_and_keep)
    monkeypatch.setattr(Rendezvous, "handle", handle_and_strike)
    options = {"n_workers": 0, "dashboard_address": ":0"}
    with ExitStack() as stack:
        (_, host, _), (second, gateway, _) = machines = [
            stack.enter_context(network_namespace(number)) for number in range(2)
        ]
        ip("-n", second, "route", "add", host, "via", gateway)
        cluster = stack.enter_context(LocalCluster(host=host, **options))
        client = stack.enter_context(Client(cluster))
        for name, _, address in machines:
            command = [
                "ip", "netns", "exec", name, sys.executable, "-m", "distributed.cli.dask_worker",
                cluster.scheduler_address, "--host", address, "--nthreads", "1", "--no-dashboard",
                "--local-directory", str(tmp_path / name),
            ]  # fmt: skip
            machine = subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True)
            stack.callback(machine.wait)
            stack.callback(os.killpg, machine.pid, signal.SIGKILL)
        client.wait_for_workers(2, timeout=60)
        runtime = dml.Runtime(client, consistency="async", transport="mq")
        fitted = LogisticRegression(tol=1e-8, runtime=runtime).fit(*data)
        restarts[0].join()
    assert fitted.history_["workers"].iloc[0] == 2
    # Dask itself moves data between workers, so not on this cluster.
    check_optimum(fitted, local, data)
