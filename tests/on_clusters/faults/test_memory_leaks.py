"""A worker that Dask has paused because a task leaks is restarted, if that helps and is safe."""

from dataclasses import replace

import dask.array as da
import numpy as np
import pytest
from distributed import Client, Status, get_worker
from support.clusters import wait_until

import dask_dml as dml
from dask_dml.callbacks import RoundEnded
from dask_dml.errors import NoWorkersError
from dask_dml.linear_model import Ridge

pytestmark = pytest.mark.slow

LIMIT_BYTES = 600_000_000
POLICY = dml.FaultPolicy(confirm_s=0.5, wait_for_workers_s=20)
IMPATIENT = replace(POLICY, wait_for_workers_s=3)


@pytest.fixture
def small(request):
    n_workers = getattr(request, "param", 1)
    with Client(
        n_workers=n_workers, threads_per_worker=1, memory_limit=LIMIT_BYTES, dashboard_address=":0"
    ) as client:
        yield client


@pytest.fixture
def leak():
    def fill_until_paused():
        worker = get_worker()
        missing_bytes = int(0.85 * LIMIT_BYTES) - worker.monitor.get_process_memory()
        worker.leaked = b"x" * missing_bytes
        wait_until(lambda: worker.status == Status.paused, "the worker is paused")

    return fill_until_paused


@pytest.mark.parametrize("small", [2], indirect=True)
def test_a_fit_outlasts_a_leak_in_every_worker(small, leak):
    def leak_everywhere(event):
        if isinstance(event, RoundEnded) and event.round == 1:
            # The results are not fetched, since the restart may take them first.
            leaks = [small.submit(leak, workers=[each], pure=False) for each in first_workers]
            wait_until(lambda: not first_workers & small.nthreads().keys(), "both are replaced")
            small.cancel(leaks)

    first_workers = set(small.nthreads())
    X = da.random.default_rng(0).normal(size=(400, 5), chunks=(100, 5))
    model = Ridge(solver="lbfgs", runtime=dml.Runtime(faults=POLICY), callbacks=[leak_everywhere])
    model.fit(X, X[:, 0])
    assert "worker-restarted" in set(model.faults_["kind"])
    expected = Ridge(solver="lbfgs", runtime=dml.Runtime(client="local")).fit(X, X[:, 0])
    np.testing.assert_array_equal(model.coef_, expected.coef_)


@pytest.mark.parametrize("obstacle", ["scattered data", "policy"])
def test_a_worker_stays_paused_if_a_restart_is_not_allowed(small, leak, obstacle):
    workers = small.nthreads()
    value = small.scatter(1) if obstacle == "scattered data" else 1
    policy = replace(IMPATIENT, restart=obstacle != "policy")
    with pytest.raises(NoWorkersError, match="paused"), dml.supervise(faults=policy):
        small.submit(slice, small.submit(leak), value).result()
    assert small.nthreads() == workers


@pytest.mark.exhaustive
def test_restarts_end_if_each_worker_only_repeats_the_work_of_the_last(small, leak):
    policy = replace(POLICY, wait_for_workers_s=8)
    with dml.supervise(faults=policy) as scope, pytest.raises(NoWorkersError, match="too small"):
        small.submit(str, small.submit(leak)).result()
    assert scope.faults["kind"].tolist().count("worker-restarted") == 2
