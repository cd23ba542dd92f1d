"""The scheduler's job board, when events reach it in an unlucky order."""

from __future__ import annotations

import dask.array as da
import pytest
from distributed import Client
from distributed.comm import CommClosedError
from support.clusters import wait_until

import dask_dml as dml
from dask_dml._distributed import job_board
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
