"""The scheduler's job board, when events reach it in an unlucky order."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import dask.array as da
import pytest
from distributed import Client
from distributed.comm import CommClosedError
from support.clusters import wait_until

import dask_dml as dml
from dask_dml._call.jobs import board as job_board
from dask_dml.preprocessing import StandardScaler

pytestmark = pytest.mark.slow


@pytest.fixture
def threaded():
    with Client(n_workers=1, processes=False, protocol="tcp", dashboard_address=":0") as client:
        yield client


def test_a_worker_that_dies_while_a_driver_starts_is_merely_lost(threaded, monkeypatch):
    cluster = threaded.cluster
    run_on_worker = job_board.run_on_worker
    (doomed,) = cluster.scheduler.workers

    async def break_connection(pool, worker, limit_s, function, *args):
        if worker == doomed and function is job_board.start_driver:
            cluster.scale(0)
            return CommClosedError()
        return await run_on_worker(pool, worker, limit_s, function, *args)

    monkeypatch.setattr(job_board, "run_on_worker", break_connection)
    job = dml.submit(StandardScaler(), da.ones((10, 1)))
    wait_until(lambda: not cluster.workers, "the worker is gone")
    cluster.scale(1)
    assert job.result().mean_ == 1.0


def test_a_replaced_driver_that_reconnects_at_once_leaves_no_task(threaded):
    scheduler = threaded.cluster.scheduler
    board = job_board.JobBoard()
    threaded.sync(scheduler.register_scheduler_plugin, board, idempotent=False)

    async def replace_driver(client):
        """Keep the old connection's handler busy, as a large graph does."""
        old_state = scheduler.clients[client]
        board._disconnect_driver(SimpleNamespace(client=client))
        await asyncio.to_thread(
            wait_until, lambda: scheduler.clients[client] is not old_state, "it has reconnected"
        )

    scheduler.stream_handlers["replace-driver"] = replace_driver
    with Client(scheduler.address, set_as_default=False) as driver:
        future = driver.submit(int)
        future.result()
        driver._send_to_scheduler({"op": "replace-driver"})
        wait_until(lambda: not scheduler.tasks, "the driver's task is released")
