"""Clusters that change while jobs run on them: adaptive, idle, with no workers yet, losing some."""

from __future__ import annotations

import os
import signal

import dask
import dask.array as da
import numpy as np
import pytest
from distributed import Adaptive, Client, LocalCluster, Status

import dask_dml as dml
from dask_dml._faults.cluster_upkeep import keep_planned_workers
from dask_dml._faults.worker_demand import claim_cluster
from dask_dml.errors import NoWorkersError
from dask_dml.linear_model import Ridge

IN_PROCESS = {"processes": False, "threads_per_worker": 1, "dashboard_address": ":0"}


def state(client):
    """Whether the scheduler is idle, whether it would shrink, and its plugins of ours."""

    def look(dask_scheduler):
        # Once more: changes since the last look count as work.
        idle_since = [dask_scheduler.check_idle() for _ in range(3)][-1]
        plugins = [name for name in dask_scheduler.plugins if "under-way" in name]
        n_spare = len(dask_scheduler.workers) - dask_scheduler.handlers["adaptive_target"]()
        return idle_since is not None, n_spare > 0, len(plugins)

    client.submit(int, pure=False).result(timeout=60)  # what the client has said before is heard
    return client.run_on_scheduler(look)


def test_a_cluster_is_kept_while_some_job_is_present(until):
    with LocalCluster(n_workers=2, **IN_PROCESS) as cluster, Client(cluster) as client:
        free = (True, True, 0)
        until(lambda: state(client) == free, "nothing happens")
        with Client(cluster.scheduler_address, set_as_default=False) as other:
            with claim_cluster(client):
                left = claim_cluster(other)
                left.__enter__()  # it ends with its client alone, as after a crash
                assert state(client) == (False, False, 2)
            assert state(client) == (False, False, 1)
        del left
        until(lambda: state(client) == free, "the cluster may go")


def test_a_claim_asks_for_the_workers_that_it_can_use_and_vetoes_no_request(until):
    with Client(n_workers=1, **IN_PROCESS | {"threads_per_worker": 2}) as client:
        scheduler = client.cluster.scheduler
        with claim_cluster(client, n_threads=10**12):
            assert scheduler.adaptive_target() < 1000
        with claim_cluster(client, n_threads=7, age_s=1e6):
            until(lambda: scheduler.adaptive_target() == 4, "four workers are asked for")
            # This is how dask-gateway and Kubernetes carry out `scale`.
            assert len(scheduler.workers_to_close(n=1)) == 1


@pytest.mark.slow
def test_an_adaptive_cluster_grows_for_a_fit_and_obeys_a_lower_maximum(
    descent, problem, local, until, await_newcomers
):
    def steer(event):
        number = getattr(event, "round", None)
        if number == 1:
            until(lambda: len(cluster.scheduler.running) == 4, "the cluster has grown")
        elif number in (2, 3):
            await_newcomers()
        elif number == 5:
            adaptive = cluster.adapt(minimum=0, maximum=2, interval="50ms")
            until(lambda: len(cluster.scheduler.workers) == 2, "the cluster has shrunk")
            cluster.sync(adaptive.adapt)
            assert len(cluster.plan) == 2

    X = problem.lazy(problem.X)
    y = problem.lazy(problem.two)
    with LocalCluster(n_workers=0, **IN_PROCESS) as cluster, Client(cluster):
        cluster.adapt(minimum=0, maximum=4, interval="50ms")
        fitted = descent(callbacks=[steer]).fit(X, y)
        until(lambda: not cluster.scheduler.workers, "the workers are given back")
    # A new worker gets blocks only once it has imported its modules, which may take some rounds.
    assert fitted.history_["workers"].iloc[5] > 1
    assert fitted.history_["workers"].iloc[-1] <= 2
    np.testing.assert_array_equal(fitted.coef_, descent(runtime=local).fit(X, y).coef_)


def fit(X, folder):
    return Ridge(runtime=dml.Runtime()).fit(X, X[:, 0]).coef_


def repartition(X, folder):
    dataset = dml.open_dataset(folder / "rows.zarr")
    return dataset.repartition(folder / "other.zarr", "horizontal", chunks=(50, 3)).X.compute()


def write(X, folder):
    lazy = da.from_array(X, chunks=(50, 3))
    return dml.write_dataset(folder / "lazy.zarr", lazy, lazy[:, 0]).X.compute()


def profile(X, folder):
    return dml.profile(dml.open_dataset(folder / "rows.zarr")).columns["mean"].to_numpy()


@pytest.mark.slow
def test_an_adaptive_cluster_is_asked_for_its_first_worker_by_every_job(until, tmp_path, caplog):
    X = np.sin(np.arange(600.0)).reshape(200, 3)
    dml.write_dataset(tmp_path / "rows.zarr", X, X[:, 0])
    jobs = (fit, repartition, write, profile)
    (tmp_path / "here").mkdir()
    dml.write_dataset(tmp_path / "here" / "rows.zarr", X, X[:, 0])
    expected = [job(X, tmp_path / "here") for job in jobs]

    class AfterTheWarning(Adaptive):
        """Otherwise a worker may arrive before the job has noticed that there is none."""

        async def target(self):
            return await super().target() if "has no workers" in caplog.text else 0

    with LocalCluster(n_workers=0, **IN_PROCESS) as cluster, Client(cluster):
        cluster.adapt(AfterTheWarning, minimum=0, maximum=1, interval="50ms", wait_count=1)
        for job, values in zip(jobs, expected, strict=True):
            until(lambda: not (cluster.plan or cluster.scheduler.workers), "the cluster has shrunk")
            caplog.clear()
            np.testing.assert_array_equal(job(X, tmp_path), values)
            assert "has no workers. Waiting for at most 300 s" in caplog.text, job.__name__


def test_paused_workers_are_waited_for_and_told_of(caplog):
    X = np.sin(np.arange(300.0)).reshape(100, 3)
    runtime = dml.Runtime(faults=dml.FaultPolicy(wait_for_workers_s=0.2))
    with (
        LocalCluster(n_workers=1, memory_limit="60MB", **IN_PROCESS) as cluster,
        Client(cluster) as client,
    ):
        while next(iter(cluster.scheduler.workers.values())).status.name != "paused":
            client.run_on_scheduler(lambda: None)
        with pytest.raises(NoWorkersError, match=r"paused.*of 57.22 MiB.*0\.2 s.*memory_limit="):
            Ridge(runtime=runtime).fit(X, X[:, 0])
    assert "paused" in caplog.text


@pytest.mark.slow
def test_a_cluster_comes_back_to_its_size_however_often_it_loses_workers(descent, problem, until):
    """Dask closes a worker for good that is away some time after it was lost, here at once."""
    n_kills = 0

    def kill(event):
        nonlocal n_kills
        if getattr(event, "round", -1) not in (2, 4):
            return
        lost, pid = next((nanny, nanny.pid) for nanny in cluster.workers.values())
        os.kill(pid, signal.SIGKILL)
        until(lambda: lost not in cluster.workers.values(), "Dask has closed it for good")
        until(lambda: len(cluster.scheduler.workers) == 2, "there is another one")
        n_kills += 1

    with (
        dask.config.set({"distributed.deploy.lost-worker-timeout": "10ms"}),
        LocalCluster(n_workers=2, threads_per_worker=1, dashboard_address=":0") as cluster,
        Client(cluster),
    ):
        X = problem.lazy(problem.X)
        y = problem.lazy(problem.two)
        fitted = descent(callbacks=[kill]).fit(X, y)
    assert n_kills == 2
    here = descent(runtime=dml.Runtime(client="local")).fit(X, y)
    np.testing.assert_array_equal(fitted.coef_, here.coef_)


def test_a_worker_that_failed_to_start_is_started_again(until):
    """Dask keeps such a worker in its list, and starts no other."""
    options = {"n_workers": 1, "threads_per_worker": 1, "dashboard_address": ":0"}
    with LocalCluster(**options) as cluster, Client(cluster) as client:
        name, nanny = next(iter(cluster.workers.items()))
        cluster.sync(nanny.close)
        nanny.status = Status.failed
        cluster.workers[name] = nanny
        with keep_planned_workers(client):
            until(lambda: len(cluster.scheduler.workers) == 1, "there is another one")


@pytest.mark.slow
def test_workers_outlive_the_keys_that_end_a_fit(client, descent, problem, on_round):
    """Ctrl-C reaches the workers of a notebook or script, too."""
    pids = client.run(os.getpid)
    press = on_round(2, lambda: [os.kill(pid, signal.SIGINT) for pid in pids.values()])
    descent(callbacks=[press]).fit(problem.lazy(problem.X), problem.lazy(problem.two))
    assert press.done
    assert client.run(os.getpid) == pids
