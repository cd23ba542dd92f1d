"""A worker that joins a fit imports its modules first, and the rounds go on meanwhile."""

from __future__ import annotations

import sys
import threading

import numpy as np
import pytest
from support.clusters import workers_of

from dask_dml.cluster import KMeans

pytestmark = pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")


class SlowNewcomer:
    """A third worker, which cannot import the module of k-means until it is released."""

    def __init__(self, cluster, client):
        self._cluster = cluster
        self._client = client
        self.address = None

    def join(self):
        def hold_import(dask_worker):
            dask_worker.is_released = threading.Event()
            dask_worker.importing_threads = set()

            def wait_for_release(event, arguments):
                if event == "exec" and "_lloyd.py" in str(arguments[0]):
                    dask_worker.importing_threads.add(threading.current_thread().name)
                    assert dask_worker.is_released.wait(timeout=120)

            sys.addaudithook(wait_for_release)

        others = set(workers_of(self._client))
        self._cluster.scale(3)
        self._client.wait_for_workers(3, timeout=60)
        (self.address,) = set(workers_of(self._client)) - others
        self.run(hold_import)

    def release(self):
        self.run(lambda dask_worker: dask_worker.is_released.set())

    def run(self, function):
        return self._client.run(function, workers=[self.address])[self.address]


@pytest.fixture
def newcomer(cluster, client, monkeypatch):
    monkeypatch.setattr("dask_dml._distributed.rebalancer._REFRESH_S", 0.0)
    newcomer = SlowNewcomer(cluster, client)
    yield newcomer
    newcomer.release()


@pytest.fixture
def data(problem):
    return problem.lazy(problem.X, rows=40)


def make_model(**parameters):
    return KMeans(6, init=np.eye(6), tol=0.0, **parameters)


@pytest.mark.slow
def test_a_new_worker_gets_blocks_once_it_has_imported(
    newcomer, data, local, on_round, await_newcomers
):
    callbacks = [
        on_round(1, newcomer.join),
        on_round(5, newcomer.release),
        on_round(5, await_newcomers),
    ]
    fitted = make_model(callbacks=callbacks).fit(data)
    n_workers = fitted.history_["workers"]
    assert n_workers.iloc[:6].max() == 2
    assert n_workers.iloc[-1] == 3
    assert newcomer.run(lambda dask_worker: dask_worker.importing_threads) == {"dml-import"}
    expected = make_model(runtime=local).fit(data)
    np.testing.assert_array_equal(fitted.cluster_centers_, expected.cluster_centers_)


@pytest.mark.slow
def test_a_fit_ends_without_a_worker_that_is_still_importing(newcomer, data, on_round):
    model = make_model(callbacks=[on_round(1, newcomer.join)]).fit(data)
    (fault,) = model.faults_.itertuples()
    assert (fault.kind, fault.worker) == ("worker-joined", newcomer.address)
    assert fault.round == -1
    assert "the fit ended while it was getting ready" in fault.action
