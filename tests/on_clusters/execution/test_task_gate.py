"""A worker that is short of memory runs one task at a time, and still finishes every graph."""

import pickle
import sys

import dask.dataframe as dd
import pandas as pd
import pytest
from distributed import Client, WorkerPlugin, get_worker, worker_client
from support.clusters import DEADLINE_S, wait_until

import dask_dml as dml
from dask_dml._faults.worker_plugins import _pickle_gate
from dask_dml._partitions.buffer_manager import Gate

pytestmark = pytest.mark.slow


@pytest.fixture
def client(monkeypatch):
    """A supervised cluster, whose only worker is about to join and has no room."""
    monkeypatch.setattr(Gate, "count_fitting", lambda *_: 0)
    options = {"threads_per_worker": 4, "resources": {"GPU": 4}, "dashboard_address": ":0"}
    with Client(processes=False, n_workers=0, **options) as client, dml.supervise():
        yield client


def count_running(_):
    return get_worker().state.executing_count


@pytest.mark.parametrize("resources", [None, {"GPU": 1}])
def test_a_worker_that_joins_is_gated_from_its_first_task(client, resources):
    futures = client.map(count_running, range(8), resources=resources)
    wait_until(lambda: len(client.cluster.scheduler.tasks) >= 8, "the tasks have arrived")
    client.cluster.scale(1)
    assert client.gather(futures) == [1] * 8


def test_tasks_that_wait_for_others_finish(client):
    def shuffle():
        frame = dd.from_pandas(pd.DataFrame({"id": range(20)}), npartitions=4)
        with worker_client():
            return sorted(frame.shuffle("id", shuffle_method="p2p", force=True).compute()["id"])

    client.cluster.scale(1)
    assert client.submit(shuffle).result(DEADLINE_S) == list(range(20))


def test_a_worker_without_the_package_can_load_the_plugin(monkeypatch):
    pickled = _pickle_gate()
    monkeypatch.setitem(sys.modules, "dask_dml._partitions.task_gate", None)
    assert type(pickle.loads(pickled)) is WorkerPlugin  # noqa: S301
