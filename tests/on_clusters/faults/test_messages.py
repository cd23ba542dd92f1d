"""What a cluster logs about our calls, and what a pipeline says about its faults."""

from __future__ import annotations

import logging
import os
import signal

import dask.array as da
import numpy as np
import pytest
from distributed import Client, get_worker
from sklearn.pipeline import make_pipeline
from support.clusters import wait_until

import dask_dml as dml
from dask_dml._utils.compat.distributed import run_via_scheduler
from dask_dml.errors import DataError
from dask_dml.linear_model import Ridge
from dask_dml.preprocessing import StandardScaler


@pytest.mark.slow
def test_workers_log_bad_data_only_in_the_tasks_of_others():
    def count_dumps():
        return sum("Compute Failed" in record.msg for record in records)

    def fail():
        raise DataError("of a colleague")

    records = []
    handler = logging.Handler()
    handler.emit = records.append
    model = Ridge().fit([[0.0], [1.0]], [0.0, 1.0])
    with Client(processes=False, n_workers=1, dashboard_address=":0") as client:
        logging.getLogger("distributed.worker").addHandler(handler)
        try:
            with pytest.raises(DataError, match="NaN"):
                model.score(da.full((4, 1), np.nan), da.ones(4))
            assert count_dumps() == 0
            with dml.supervise(), Client(client.scheduler.address, set_as_default=False) as other:
                other.submit(fail).exception()
            assert count_dumps() == 1
        finally:
            logging.getLogger("distributed.worker").removeHandler(handler)


@pytest.mark.slow
def test_a_request_to_a_worker_that_dies_logs_no_error(client):
    client.wait_for_workers(2)
    worker = min(client.nthreads())
    reply = client.sync(run_via_scheduler, client, worker, lambda: os._exit(1))
    assert isinstance(reply, OSError)
    assert "broadcast" not in str(client.get_scheduler_logs())
    wait_until(lambda: worker not in client.nthreads(), "the worker is removed")


@pytest.mark.slow
def test_the_last_step_reports_a_worker_that_an_earlier_step_has_lost(client):
    client.wait_for_workers(2)
    worker = min(client.nthreads())

    def read(block):
        if get_worker().address == worker:
            os.kill(os.getpid(), signal.SIGKILL)
        return block

    y = np.arange(80.0)
    X = da.from_array(y[:, None], chunks=10).map_blocks(read, meta=np.empty((0, 1)))
    pipeline = make_pipeline(StandardScaler(), Ridge()).fit(X, y)
    assert worker in str(pipeline[-1].diagnose())
    assert worker not in str(pipeline.fit(X, y)[-1].diagnose())
