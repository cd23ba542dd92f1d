from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import dask
from distributed.threadpoolexecutor import threads_lock
from support.clusters import DEADLINE_S, wait_until
from support.metadata import StandInMetadata

from dask_dml import __version__
from dask_dml._faults.worker_plugins import WorkerHelper, importer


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
