"""Machines that name their own workers, as VMs do, are replaced only when they are lost."""

from __future__ import annotations

import asyncio
import socket
import uuid
from contextlib import ExitStack

import dask
import pytest
from distributed import Client, Scheduler, SpecCluster, Status, Worker
from distributed.deploy.spec import ProcessInterface

import dask_dml as dml
from dask_dml._faults import cluster_upkeep
from dask_dml._faults.cluster_upkeep import keep_planned_workers
from dask_dml.errors import NoWorkersError

N_TRIES = 6


class Provider:
    """Records what happens to the machines, and says what goes wrong."""

    def __init__(self):
        self.launched = []
        self.terminated = []
        self.launch_error = None
        self.termination_error = None
        self.boots = True
        self.nanny = None


class Machine(ProcessInterface):
    def __init__(self, scheduler, provider, name):
        super().__init__()
        self.name = f"vm-{uuid.uuid4().hex[:8]}"
        self.worker = None
        self._scheduler = scheduler
        self._provider = provider

    async def start(self):
        self._provider.launched.append(self)
        if self._provider.launch_error:
            raise self._provider.launch_error
        if self._provider.boots:
            await self.boot()
        await super().start()

    async def boot(self):
        options = {"nthreads": 1, "dashboard_address": ":0", "nanny": self._provider.nanny}
        self.worker = await Worker(self._scheduler, name=self.name, **options)

    async def lose_worker(self):
        await self.worker.close(nanny=False)

    async def close(self):
        self._provider.terminated.append(self)
        if self.worker:
            await self.lose_worker()
        if self._provider.termination_error:
            raise self._provider.termination_error
        await super().close()


@pytest.fixture
def provider():
    return Provider()


@pytest.fixture
def client(provider, monkeypatch):
    monkeypatch.setattr(cluster_upkeep, "_CHECK_S", 0.01)
    monkeypatch.setattr(cluster_upkeep, "_FIRST_PAUSE_S", 0.001)
    scheduler = {"cls": Scheduler, "options": {"host": "127.0.0.1", "dashboard_address": ":0"}}
    machine = {"cls": Machine, "options": {"provider": provider}}
    with (
        dask.config.set({"distributed.deploy.lost-worker-timeout": "20ms"}),
        SpecCluster(scheduler=scheduler, worker=machine) as cluster,
        Client(cluster) as client,
    ):
        yield client


@pytest.fixture
def wait_for_checks(monkeypatch, until):
    """Return a function that waits until the upkeep has looked at the cluster several times."""
    checks = []
    observe = cluster_upkeep._Upkeep._observe
    monkeypatch.setattr(
        cluster_upkeep._Upkeep, "_observe", lambda self: checks.append(observe(self))
    )

    def wait():
        checks.clear()
        until(lambda: len(checks) >= 10, "ten checks")

    return wait


@pytest.fixture
def lose_first(client, provider, wait_for_checks):
    """Return a function that starts a machine during a call, and loses its worker."""
    with ExitStack() as call:

        def lose(**from_then_on):
            call.enter_context(keep_planned_workers(client))
            client.cluster.scale(1)
            client.wait_for_workers(1)
            wait_for_checks()
            vars(provider).update(from_then_on)
            client.sync(provider.launched[0].lose_worker)

        yield lose


@pytest.mark.slow
def test_a_fit_outlives_its_only_machine(client, provider, descent, problem, on_round):
    client.cluster.scale(1)
    losing = on_round(2, lambda: client.sync(provider.launched[0].lose_worker))
    fitted = descent(callbacks=[losing]).fit(problem.lazy(problem.X), problem.lazy(problem.two))
    assert (len(provider.launched), provider.terminated) == (2, provider.launched[:1])
    assert "machine-lost" in set(fitted.faults_["kind"])


def test_a_machine_is_kept_while_its_nanny_listens(provider, lose_first, wait_for_checks, until):
    with socket.create_server(("127.0.0.1", 0)) as nanny:
        provider.nanny = f"tcp://127.0.0.1:{nanny.getsockname()[1]}"
        lose_first()
        wait_for_checks()
        assert not provider.terminated
    until(lambda: len(provider.launched) == 2, "it is replaced")


def test_a_machine_that_was_lost_between_calls_is_replaced_by_the_next(
    client, provider, wait_for_checks
):
    client.cluster.scale(1)
    client.wait_for_workers(1)
    with keep_planned_workers(client):
        wait_for_checks()
    wait_for_checks()
    client.sync(provider.launched[0].lose_worker)
    wait_for_checks()
    assert not provider.terminated
    with dml.supervise():
        assert client.submit(int, 3).result() == 3


def test_booting_machines_are_kept_until_they_are_overdue(
    client, provider, wait_for_checks, until, caplog
):
    provider.boots = False
    client.cluster.scale(1)
    with keep_planned_workers(client):
        wait_for_checks()
        assert not provider.terminated
        with dask.config.set({"dml.boot-wait": "1ms"}):
            until(lambda: "cluster.scale(1) tries again" in caplog.text, "it gives up")
        wait_for_checks()
    assert "has started no worker" in caplog.text
    assert len(provider.launched) == len(provider.terminated) == N_TRIES


def test_failed_launches_are_bounded(provider, lose_first, wait_for_checks, until, caplog):
    lose_first(launch_error=RuntimeError("no capacity"))
    until(lambda: "given up" in caplog.text, "it gives up")
    wait_for_checks()
    assert "no capacity" in caplog.text
    assert len(provider.launched) == 1 + N_TRIES


@pytest.mark.slow
def test_the_error_of_a_fit_names_why_no_worker_came(client, provider, descent, problem, on_round):
    def lose():
        provider.launch_error = RuntimeError("no capacity")
        client.sync(provider.launched[0].lose_worker)

    client.cluster.scale(1)
    runtime = dml.Runtime(faults=dml.FaultPolicy(wait_for_workers_s=1.0))
    model = descent(runtime=runtime, callbacks=[on_round(2, lose)])
    with pytest.raises(NoWorkersError, match=r"no workers.*no capacity"):
        model.fit(problem.lazy(problem.X), problem.lazy(problem.two))


def test_replacements_that_die_at_once_are_given_up(
    client, provider, lose_first, wait_for_checks, until, caplog
):
    lose_first()
    for number in range(1, 1 + N_TRIES):
        until(lambda n=number: len(provider.launched) > n, "another one is launched")
        client.wait_for_workers(1)
        wait_for_checks()
        client.sync(provider.launched[number].lose_worker)
    until(lambda: "given up" in caplog.text, "it gives up")
    assert len(provider.launched) == 1 + N_TRIES


def test_launches_are_tried_for_as_long_as_a_call_waits(client, provider, lose_first, until):
    with keep_planned_workers(client, patience_s=60.0):
        lose_first(launch_error=RuntimeError("no capacity"))
        until(lambda: len(provider.launched) > 2 + N_TRIES, "it has tried more often")
        provider.launch_error = None
        client.wait_for_workers(1, timeout=30)


def test_a_launch_that_fails_between_calls_does_not_break_closing(
    client, provider, wait_for_checks
):
    with keep_planned_workers(client):
        wait_for_checks()
    wait_for_checks()
    provider.launch_error = provider.termination_error = RuntimeError("no capacity")
    client.cluster.scale(1)
    wait_for_checks()
    client.cluster.close()
    assert not provider.terminated


def test_a_launch_that_fails_while_the_cluster_closes_does_not_break_closing(
    client, provider, monkeypatch, until
):
    cluster = client.cluster

    async def start(machine):
        provider.launched.append(machine)
        while cluster.status == Status.running:
            await asyncio.sleep(0)
        raise RuntimeError("no capacity")

    monkeypatch.setattr(Machine, "start", start)
    monkeypatch.setattr(cluster_upkeep, "_CHECK_S", 3600.0)
    provider.termination_error = TypeError("there is no instance")
    with keep_planned_workers(client):
        cluster.scale(1)
        until(lambda: provider.launched, "a launch has begun")
    client.close()
    cluster.close()
    assert not provider.terminated


def test_a_loss_is_noticed_after_the_clusters_connection_broke(client, provider, lose_first, until):
    client.sync(client.cluster._watch_worker_status_comm.close)
    lose_first()
    until(lambda: len(provider.launched) == 2, "it is replaced")


def test_a_machine_that_cannot_be_terminated_is_not_replaced(
    provider, lose_first, wait_for_checks, until, caplog
):
    """The cluster would exceed its size. The fixture shows that it can still be closed."""
    lose_first(termination_error=PermissionError("not authorized"))
    until(lambda: len(provider.terminated) == N_TRIES, "it gives up")
    wait_for_checks()
    assert (len(provider.launched), len(provider.terminated)) == (1, N_TRIES)
    assert f"{provider.launched[0].name} could not be terminated" in caplog.text
    assert "not authorized" in caplog.text


def test_a_machine_that_the_cloud_has_forgotten_is_replaced(provider, lose_first, until):
    lose_first(termination_error=RuntimeError("InvalidInstanceID.NotFound"))
    until(lambda: len(provider.launched) == 2, "it is replaced")
