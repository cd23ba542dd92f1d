from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import dask
import pytest
from distributed.threadpoolexecutor import threads_lock
from support.clusters import DEADLINE_S, wait_until
from support.metadata import StandInMetadata

from dask_dml import __version__
from dask_dml._faults.detection.preemption import PreemptionWatch
from dask_dml._faults.worker_plugins import WorkerHelper, importer


@pytest.mark.parametrize(
    ("provider", "news"),
    [("azure", "nearer"), ("azure", "started"), ("azure", "another"), ("aws", "nearer")],
)
def test_a_distant_deadline_is_reported_only_when_it_comes_near(monkeypatch, provider, news):
    now_s = 1_790_000_000.0
    next_week_s = now_s + 7 * 86_400
    clock = SimpleNamespace(time=lambda: now_s)
    monkeypatch.setattr("dask_dml._faults.worker_plugins.time", clock)
    monkeypatch.setattr("dask_dml._faults.worker_plugins._NOTICE_S", 0.01)
    monkeypatch.setattr(PreemptionWatch.__init__, "__kwdefaults__", {"clock": clock.time})
    reports = []

    async def take(**report):
        reports.append(report)
        return True

    async def run(metadata):
        nonlocal now_s
        scheduler = SimpleNamespace(dml_notice=take)
        worker = SimpleNamespace(address="tcp://here", handlers={}, scheduler=scheduler)
        helper = WorkerHelper("helper")
        helper.setup(worker)
        await asyncio.to_thread(wait_until, lambda: len(metadata.requests) >= 6, "three polls")
        assert reports == []
        if news == "nearer":
            now_s = next_week_s - 240.0
        elif news == "started":
            metadata.start_event()
        else:
            metadata.announce(now_s + 30.0)
        await asyncio.to_thread(wait_until, lambda: reports, "a report")
        helper.teardown(worker)

    with StandInMetadata(provider) as metadata:
        metadata.announce(next_week_s, kind="Redeploy")
        settings = {"dml.preemption.provider": provider, "dml.preemption.url": metadata.url}
        with dask.config.set(settings):
            asyncio.run(run(metadata))
    left_s = {"nearer": 240.0, "started": 0.0, "another": 30.0}[news]
    assert reports[0]["deadline_s"] == now_s + left_s


def test_a_notice_of_the_cloud_is_repeated_until_the_scheduler_takes_it(monkeypatch):
    monkeypatch.setattr("dask_dml._faults.worker_plugins._NOTICE_S", 0.01)
    reports = []

    async def take(**report):
        reports.append(report)
        return len(reports) >= 3

    async def run(metadata):
        worker = SimpleNamespace(
            address="tcp://here",
            handlers={},
            state=SimpleNamespace(nthreads=1),
            scheduler=SimpleNamespace(dml_notice=take),
        )
        helper = WorkerHelper("helper")
        helper.setup(worker)
        await asyncio.to_thread(wait_until, lambda: len(reports) >= 3, "three reports")
        # Nothing is reported twice once it was taken.
        n_asked = len(metadata.requests)
        await asyncio.to_thread(
            wait_until, lambda: len(metadata.requests) >= n_asked + 3, "three more requests"
        )
        helper.teardown(worker)
        assert worker.handlers == {}

    deadline_s = round(time.time()) + 100.0
    with StandInMetadata("aws") as metadata:
        metadata.announce(deadline_s)
        settings = {"dml.preemption.provider": "aws", "dml.preemption.url": metadata.url}
        with dask.config.set(settings):
            asyncio.run(run(metadata))
    assert len(reports) == 3
    assert all(report["deadline_s"] == deadline_s for report in reports)


def test_a_new_worker_imports_the_package_while_another_in_its_process_is_closing():
    # A closing worker holds this lock until its tasks have ended.
    with ThreadPoolExecutor(1) as event_loop, threads_lock:
        reply = event_loop.submit(asyncio.run, importer()(SimpleNamespace()))
        assert reply.result(DEADLINE_S) == __version__
