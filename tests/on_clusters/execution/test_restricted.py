"""Fits that may use some workers alone, and schedulers that have Dask alone."""

from __future__ import annotations

import subprocess
import sys
from functools import partial

import dask
import numpy as np
import pytest
from distributed import Client, Worker, get_task_stream, wait
from support.clusters import start_cluster

import dask_dml as dml
from dask_dml._distributed.dispatcher import Dispatcher
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.errors import ClusterError, IncompatibleError, NoWorkersError
from dask_dml.linear_model import LogisticRegression, Ridge

BARE = """
import sys
sys.modules["dask_dml"] = None
from distributed.cli.dask_scheduler import main
main(["--host", "127.0.0.1", "--port", "0", "--no-dashboard", "--scheduler-file", sys.argv[1]])
"""


@pytest.fixture
def mixed():
    """Two workers that are meant for training, and one that is not."""
    gym = {"resources": {"train": 1}}
    workers = {"web": {}, "gym-0": gym, "gym-1": gym}
    with start_cluster(workers, cls=Worker) as cluster, Client(cluster) as client:
        yield cluster, client


@pytest.mark.slow
@pytest.mark.parametrize(
    ("annotations", "is_lazy"),
    [({"resources": {"train": 1}}, True), ({"workers": ["gym-0", "gym-1"]}, False)],
    ids=["resources, lazy", "workers, sent"],
)
@pytest.mark.usefixtures("small_blocks")
def test_a_fit_keeps_to_the_workers_it_may_use_also_when_one_is_lost(
    mixed, problem, descent, on_round, local, same_bits, annotations, is_lazy
):
    cluster, client = mixed
    X = problem.X
    y = problem.two
    if is_lazy:
        X = problem.lazy(X)
        y = problem.lazy(y)
    losing = on_round(2, lambda: client.sync(cluster.workers["gym-0"].close))
    before = {address: info["name"] for address, info in workers(client).items()}
    with get_task_stream(client) as tasks, dask.annotate(**annotations):
        fitted = descent(callbacks=[losing]).fit(X, y)
    assert losing.done
    assert {before[task["worker"]] for task in tasks.data} == {"gym-0", "gym-1"}
    same_bits(fitted, descent(runtime=local).fit(X, y))


@pytest.mark.slow
def test_a_block_whose_holder_is_lost_while_it_moves_is_read_again(
    mixed, problem, descent, local, same_bits, monkeypatch
):
    cluster, client = mixed
    X = problem.lazy(problem.X)
    y = problem.lazy(problem.two)
    gyms = {worker.address: worker for name, worker in cluster.workers.items() if name != "web"}
    record_round = Dispatcher.record_round

    def move_from_lost_worker(self, records):
        record_round(self, records)
        if len(gyms) == 2:
            holder = self.table.placed[0]
            client.sync(gyms.pop(holder).close)
            (self.table.placed[0],) = gyms
            self.table.copy(0, holder)

    monkeypatch.setattr(Dispatcher, "record_round", move_from_lost_worker)
    runtime = dml.Runtime(faults=dml.FaultPolicy(wait_for_workers_s=5.0))
    with dask.annotate(resources={"train": 1}):
        fitted = descent(runtime=runtime).fit(X, y)
    same_bits(fitted, descent(runtime=local).fit(X, y))


def test_a_restriction_of_lazy_data_holds_for_its_fit(mixed, problem):
    _, client = mixed
    names = {address: info["name"] for address, info in workers(client).items()}
    with dask.annotate(resources={"train": 1}):
        X = problem.lazy(problem.X) + 0.0
    y = problem.lazy(problem.number)
    with get_task_stream(client) as tasks:
        Ridge().fit(X, y)
    assert {names[task["worker"]] for task in tasks.data} == {"gym-0", "gym-1"}
    with dask.annotate(resources={"train": 2}):
        y = y + 0.0
    with pytest.raises(IncompatibleError, match=r"resources=.*'train': 1.*'train': 2.*persist"):
        Ridge().fit(X, y)


def test_data_that_was_persisted_with_resources_is_fitted(mixed, problem, local):
    _, client = mixed
    lazy = problem.lazy(problem.X), problem.lazy(problem.number)
    X, y = client.persist(lazy, resources={"train": 1})
    wait([X, y])
    expected = Ridge(runtime=local).fit(problem.X, problem.number)
    np.testing.assert_allclose(Ridge().fit(X, y).coef_, expected.coef_, rtol=1e-12)


def test_a_fit_that_no_worker_may_do_is_refused(mixed, problem):
    with (
        dask.annotate(resources={"GPU": 1}),
        pytest.raises(NoWorkersError, match=r"'GPU': 1.*gym-0, resources \{'train': 1\}"),
    ):
        Ridge().fit(problem.X, problem.number)


def workers(client):
    return fetch_workers(client)


@pytest.mark.slow
@pytest.mark.usefixtures("small_blocks")
def test_a_scheduler_without_this_package_is_refused(problem, tmp_path, descent):
    file = tmp_path / "scheduler.json"
    dataset = dml.write_dataset(tmp_path / "rows.zarr", problem.X, problem.two, chunks=(250, 6))
    scheduler = subprocess.Popen([sys.executable, "-c", BARE, str(file)], stderr=subprocess.DEVNULL)
    try:
        with Client(scheduler_file=str(file), timeout=60) as client:

            async def start():
                return await Worker(client.scheduler.address, nthreads=1, dashboard=False)

            worker = client.sync(start)
            for call in (descent().fit, dml.profile, partial(dml.submit, descent())):
                with pytest.raises(ClusterError, match=r"the scheduler at .* install dask_dml"):
                    call(dataset)
            client.sync(worker.close)
    finally:
        scheduler.terminate()
        scheduler.wait(timeout=60)


def test_a_fit_on_few_workers_leaves_the_others_alone(mixed, problem):
    """No plugins of ours on them, which would import this package there."""
    _, client = mixed
    with dask.annotate(workers="gym-0"):
        LogisticRegression().fit(problem.X, problem.two)
    plugins = client.run(
        lambda dask_worker: [name for name in dask_worker.plugins if "dml" in name]
    )
    names = {address: info["name"] for address, info in workers(client).items()}
    assert {names[address] for address, found in plugins.items() if found} == {"gym-0"}
