"""A parameter server takes in the workers that join. Peers do not, and say so."""

from __future__ import annotations

from collections import Counter

import dask.array as da
import numpy as np
import pytest
from distributed import Client, LocalCluster
from scipy.sparse import random_array

import dask_dml as dml
from dask_dml._distributed.rebalancer import Rebalancer
from dask_dml._distributed.topologies import runner
from dask_dml.linear_model import LogisticRegression, SGDClassifier

pytestmark = pytest.mark.slow

N_BLOCKS = 6
N_EPOCHS = 40
RNG = np.random.default_rng(0)
DENSE = RNG.normal(size=(3_000, 5))
Y = DENSE @ RNG.normal(size=5) + RNG.logistic(size=len(DENSE)) > 0


@pytest.fixture
def client():
    options = {"threads_per_worker": 1, "protocol": "tcp", "dashboard_address": ":0"}
    with (
        LocalCluster(n_workers=1, processes=False, host="127.0.0.1", **options) as cluster,
        Client(cluster) as client,
    ):
        yield client


@pytest.fixture
def steps(client, monkeypatch, until):
    """Have two workers join at the first step of training. Return the worker of each step."""
    workers = []
    evaluate = runner.PeerRunner._evaluate_block
    has_new_workers = Rebalancer.has_new_workers

    def are_both_ready(self):
        return has_new_workers(self) and len(self._context.workers.refresh()) == 3

    def note_step(self, instruction):
        if not workers:
            client.cluster.scale(3)
            until(lambda: len(client.cluster.scheduler.running) == 3, "they have joined")
            if self._request_handler.__qualname__ != "Exchange.handle":
                until(lambda: self._registration.should_pause, "the fit has noticed them")
        workers.append(self._worker)
        return evaluate(self, instruction)

    monkeypatch.setattr(Rebalancer, "has_new_workers", are_both_ready)
    monkeypatch.setattr(runner.PeerRunner, "_evaluate_block", note_step)
    return workers


def lazy(array):
    return da.from_array(
        array, chunks=(array.shape[0] // N_BLOCKS, *array.shape[1:]), asarray=False
    )


def assert_all_have_trained(steps):
    first_shared = next(i for i, worker in enumerate(steps) if worker != steps[0])
    counts = Counter(steps[first_shared:])
    assert len(counts) == 3
    assert min(counts.values()) >= counts.total() / 10


@pytest.mark.parametrize(
    "X",
    [DENSE, random_array((len(Y), 2**17), density=1e-4, format="csr", rng=0)],
    ids=["one range", "several ranges"],
)
def test_sgd_goes_on_with_new_workers(steps, local, X):
    model = SGDClassifier("log_loss", alpha=0.01, max_iter=N_EPOCHS, tol=None, shuffle=False)
    expected = model.set_params(runtime=local).fit(lazy(X), lazy(Y)).history_["objective"].iloc[-1]
    model.set_params(runtime=dml.Runtime(consistency="async")).fit(lazy(X), lazy(Y))
    assert_all_have_trained(steps)
    assert list(model.history_["n_iter"]) == list(range(1, N_EPOCHS + 1))
    assert model.history_["objective"].iloc[-1] == pytest.approx(expected, rel=0.01)
    assert list(model.faults_["kind"]) == ["worker-joined"] * 2


def test_an_exact_solver_goes_on_with_new_workers(steps, local):
    model = LogisticRegression(tol=1e-12)
    expected = model.set_params(runtime=local).fit(lazy(DENSE), lazy(Y)).coef_
    model.set_params(runtime=dml.Runtime(consistency="async")).fit(lazy(DENSE), lazy(Y))
    assert len(set(steps)) == 3
    np.testing.assert_allclose(model.coef_, expected, atol=1e-4)


def test_peers_say_that_they_do_not_use_new_workers(steps):
    model = SGDClassifier(max_iter=5, tol=None, runtime=dml.Runtime(topology="peer-to-peer"))
    actions = model.fit(lazy(DENSE), lazy(Y)).faults_["action"]
    assert len(set(steps)) == 1
    assert len(actions) == 2
    assert all("not used for training" in each and "given" not in each for each in actions)
