"""A worker that is short of memory runs one task at a time, and still finishes every graph."""

import logging
import pickle
import sys
from contextlib import nullcontext
from contextvars import Context
from functools import partial

import dask.dataframe as dd
import pandas as pd
import pytest
from distributed import Client, Event, WorkerPlugin, get_worker, worker_client
from support.clusters import DEADLINE_S, wait_until

import dask_dml as dml
from dask_dml._data.memory import task_gate
from dask_dml._data.memory.buffer_manager import MemoryGate, ProcessGauge, get_buffer_manager
from dask_dml._faults.worker_plugins import _pickle_gate

pytestmark = pytest.mark.slow


@pytest.fixture
def client(monkeypatch):
    """A supervised cluster, whose only worker is about to join and has no room."""
    monkeypatch.setattr(MemoryGate, "count_fitting", lambda *_: 0)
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


@pytest.mark.parametrize("resources", [None, {"GPU": 1}])
@pytest.mark.parametrize("sender", ["another client", "another thread"])
def test_tasks_of_others_overtake_those_that_are_held_back(client, sender, resources):
    def hold(_):
        return Event("end").wait(DEADLINE_S)

    client.cluster.scale(1)
    client.wait_for_workers(1)
    (worker,) = client.cluster.workers.values()
    ours = client.map(hold, range(3))
    wait_until(lambda: len(worker.state.ready) == 2, "two of our tasks are held back")
    with Client(client.cluster, set_as_default=False) as colleague:
        submit = colleague.map if sender == "another client" else partial(Context().run, client.map)
        theirs = submit(hold, range(3, 6), resources=resources)
        wait_until(lambda: worker.state.executing_count == 4, "all of theirs run")
        assert {task.key for task in worker.state.executing} > {future.key for future in theirs}
        Event("end").set()
        assert all(future.result() for future in [*ours, *theirs])


def test_a_paused_worker_frees_the_memory_that_arrow_keeps(client, monkeypatch):
    calls = []
    monkeypatch.setattr(task_gate, "release_arrow_memory", lambda: calls.append(None))
    client.cluster.scale(1)
    client.submit(int).result()
    (worker,) = client.cluster.workers.values()
    assert not calls
    worker.memory_manager.memory_pause_fraction = 1e-9
    wait_until(lambda: calls, "the paused worker frees memory")


def test_tasks_that_wait_for_others_finish(client):
    def shuffle():
        frame = dd.from_pandas(pd.DataFrame({"id": range(20)}), npartitions=4)
        with worker_client():
            return sorted(frame.shuffle("id", shuffle_method="p2p", force=True).compute()["id"])

    client.cluster.scale(1)
    assert client.submit(shuffle).result(DEADLINE_S) == list(range(20))


@pytest.mark.parametrize(
    ("used_fraction", "is_in_call", "warns"),
    [(0.75, True, False), (0.9, True, True), (0.75, False, True)],
)
def test_a_leak_is_reported_unless_a_call_is_within_its_memory(
    used_fraction, is_in_call, warns, monkeypatch, caplog
):
    logger = logging.getLogger("distributed.worker.memory")
    monkeypatch.setattr(logger, "filters", [])  # Dask's own filter passes one warning in minutes.
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    options = {"n_workers": 1, "memory_limit": "4 GB", "dashboard_address": ":0"}
    with Client(processes=False, **options) as client, dml.supervise():
        (worker,) = client.cluster.workers.values()
        wait_until(lambda: logger.filters, "the gate is installed")
        used_bytes = int(used_fraction * worker.memory_manager.memory_limit)
        monkeypatch.setattr(ProcessGauge, "used_bytes", used_bytes)
        with get_buffer_manager(worker).watching() if is_in_call else nullcontext():
            client.sync(worker.memory_manager._maybe_spill, worker, used_bytes)
    assert ("Unmanaged memory use is high" in caplog.text) == warns


def test_dasks_profile_does_not_grow_with_the_length_of_a_call_and_keeps_its_samples():
    options = {"n_workers": 1, "memory_limit": "4 GB", "dashboard_address": ":0"}
    with Client(processes=False, **options) as client, dml.supervise():
        (worker,) = client.cluster.workers.values()

        async def sample_for_900_seconds():
            for _ in range(900):
                worker.profile_recent["count"] += 1
                worker.profile_keys["read"]["count"] += 1
                worker.cycle_profile()

        client.sync(sample_for_900_seconds)
        histories = worker.profile_history, worker.profile_keys_history
        wait_until(lambda: max(map(len, histories)) < 250, "the profile is shorter")
        assert client.profile()["count"] == client.profile(key="read")["count"] == 900


def test_a_worker_without_the_package_can_load_the_plugin(monkeypatch):
    pickled = _pickle_gate()
    monkeypatch.setitem(sys.modules, "dask_dml._data.memory.task_gate", None)
    assert type(pickle.loads(pickled)) is WorkerPlugin  # noqa: S301
