"""A worker that takes long to come back after a kill causes no false alarm."""

from __future__ import annotations

import os
import signal

import dask
import pytest
from distributed import Client, Status

import dask_dml as dml

# A new worker joins the scheduler, and then keeps its event loop busy, as imports do.
SLOW_START = """
import os, time

def dask_setup(worker):
    if not os.path.exists({mark!r}):
        return
    register = worker._register_with_scheduler

    async def register_and_import():
        await register()
        time.sleep(5.0)

    worker._register_with_scheduler = register_and_import
"""


@pytest.mark.slow
@pytest.mark.parametrize("lost_timeout", ["1 hour", "10 ms"], ids=["kept", "closed by Dask"])
def test_a_replacement_that_still_imports_is_not_suspected(tmp_path, caplog, until, lost_timeout):
    mark = tmp_path / "slow"
    options = {"preload": [SLOW_START.format(mark=str(mark))], "dashboard_address": ":0"}
    with (
        dask.config.set({"distributed.deploy.lost-worker-timeout": lost_timeout}),
        Client(n_workers=2, threads_per_worker=1, **options) as client,
        dml.supervise() as scope,
    ):
        (nanny, _) = client.cluster.workers.values()
        until(lambda: "dml_inspect" in nanny.handlers, "the nanny is watched")
        victim = nanny.worker_address
        mark.touch()
        os.kill(client.run(os.getpid)[victim], signal.SIGKILL)
        until(lambda: "worker-joined" in {*scope.faults["kind"]}, "a replacement joins")
        mark.unlink()
        until(lambda: nanny.worker_address != victim, "it has started")
        assert "dml_inspect" in nanny.handlers
        until(lambda: nanny.status != Status.closing, "a nanny that Dask has given up is closed")
    assert {"worker-suspected", "replacement-failed"}.isdisjoint(scope.faults["kind"])
    assert "No handler" not in caplog.text
