"""A worker that joins a fit compiles the kernels first, and the rounds go on meanwhile."""

from __future__ import annotations

import threading

import numpy as np
import pytest
from sklearn.base import clone
from support.clusters import workers_of

from dask_dml._numerics.matrix.kernels.jit import Kernel
from dask_dml.cluster import KMeans
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import LogisticRegression, SGDClassifier

pytestmark = pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")

MODELS = {
    "boosting": HistGradientBoostingClassifier(max_iter=12),
    "linear": LogisticRegression(solver="gd", tol=1e-14, max_iter=12),
    "sgd": SGDClassifier(tol=None, max_iter=12),
    "k-means": KMeans(6, init=np.eye(6), tol=0.0),
}


class SlowNewcomer:
    """A third worker, which cannot load any kernel until it is released."""

    def __init__(self, cluster, client):
        self._cluster = cluster
        self._client = client
        self.address = None

    def join(self):
        def hold_kernels(dask_worker):
            dask_worker.is_released = threading.Event()
            dask_worker.compiling_threads = set()
            read_or_compile = Kernel._read_or_compile

            def wait_and_compile(kernel):
                dask_worker.compiling_threads.add(threading.current_thread().name)
                assert dask_worker.is_released.wait(timeout=120)
                return read_or_compile(kernel)

            Kernel._read_or_compile = wait_and_compile

        others = set(workers_of(self._client))
        self._cluster.scale(3)
        self._client.wait_for_workers(3, timeout=60)
        (self.address,) = set(workers_of(self._client)) - others
        self.run(hold_kernels)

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
    return problem.lazy(problem.X, rows=40), problem.lazy(problem.two, rows=40)


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_a_new_worker_gets_blocks_once_it_has_compiled(
    newcomer, data, problem, local, on_round, await_newcomers, name
):
    callbacks = [
        on_round(1, newcomer.join),
        on_round(5, newcomer.release),
        on_round(5, await_newcomers),
    ]
    fitted = clone(MODELS[name]).set_params(callbacks=callbacks).fit(*data)
    n_workers = fitted.history_["workers"]
    assert n_workers.iloc[:6].max() == 2
    assert n_workers.iloc[-1] == 3
    assert newcomer.run(lambda dask_worker: dask_worker.compiling_threads) == {"dml-compile_0"}
    expected = clone(MODELS[name]).set_params(runtime=local).fit(*data)
    np.testing.assert_array_equal(fitted.predict(problem.X), expected.predict(problem.X))


@pytest.mark.slow
def test_a_fit_ends_without_a_worker_that_is_still_compiling(newcomer, data, on_round):
    model = clone(MODELS["boosting"]).set_params(callbacks=[on_round(1, newcomer.join)])
    model.fit(*data)
    (fault,) = model.faults_.itertuples()
    assert (fault.kind, fault.worker) == ("worker-joined", newcomer.address)
    assert fault.round == -1
    assert "the fit ended while it was getting ready" in fault.action
