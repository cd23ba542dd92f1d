"""A mere prediction of its loss never removes a worker that has no substitute."""

import dask
import numpy as np
import pytest
from distributed import Client, Worker
from support.clusters import start_cluster, wait_until

import dask_dml as dml
from dask_dml._faults.scheduler_plugin import NAME
from dask_dml.callbacks import RoundEnded
from dask_dml.linear_model import Ridge

pytestmark = pytest.mark.slow

LIMITED = {"memory_limit": "1TB"}
UNLIMITED = {"memory_limit": 0}
X = np.random.default_rng(0).normal(size=(200, 3))


@pytest.fixture
def policy():
    class Pessimist:
        """Predicts the loss of every worker that has a memory limit."""

        def probabilities(self, X):
            return (X[:, 0] > 0.0).astype(float)

    return dml.FaultPolicy(predictor=Pessimist(), wait_for_workers_s=5)


def await_predictions(cluster):
    """Wait for twice as many rounds of predictions as it takes to drain a worker."""
    detector = cluster.scheduler.plugins[NAME]._workers.detector
    times_s = set()

    def have_passed():
        times_s.add(detector._last_prediction_s)
        return len(times_s) > 4

    wait_until(have_passed, "four rounds of predictions")


def test_each_party_keeps_one_worker(policy, tmp_path):
    def linger(event):
        if isinstance(event, RoundEnded) and event.round == 1:
            wait_until(lambda: len(cluster.scheduler.workers) < 3, "a worker is drained")
            await_predictions(cluster)

    parties = ["north", "south"]
    stores = [tmp_path / party for party in parties]
    for store, rows in zip(stores, np.split(X, 2), strict=True):
        dml.write_dataset(store, rows, rows[:, 0])
    workers = dict.fromkeys(["south", "north-0", "north-1"], LIMITED)
    model = Ridge(solver="lbfgs", runtime=dml.Runtime(faults=policy), callbacks=[linger])
    with start_cluster(workers, Worker) as cluster, Client(cluster):
        model.fit(dml.open_dataset(stores, join="rows", owners=parties))
        remaining = [worker.name for worker in cluster.scheduler.workers.values()]
    assert sorted(name.partition("-")[0] for name in remaining) == parties
    np.testing.assert_allclose(model.coef_, Ridge().fit(X, X[:, 0]).coef_, atol=1e-4)


def test_the_only_worker_that_an_annotation_allows_is_kept(policy):
    def linger(event):
        if isinstance(event, RoundEnded) and event.round == 1:
            await_predictions(cluster)

    model = Ridge(solver="lbfgs", runtime=dml.Runtime(faults=policy), callbacks=[linger])
    workers = {"chosen": LIMITED, "other": UNLIMITED}
    with (
        start_cluster(workers, Worker) as cluster,
        Client(cluster),
        dml.supervise(),  # This watches the other worker too.
        dask.annotate(workers="chosen"),
    ):
        model.fit(X, X[:, 0])
    assert "worker-draining" not in set(model.faults_["kind"])


def test_no_loss_is_predicted_if_dask_does_not_enforce_the_limit(policy):
    with (
        dask.config.set({"distributed.worker.memory.terminate": False}),
        start_cluster({"a": LIMITED, "b": UNLIMITED}, Worker) as cluster,
        Client(cluster),
        dml.supervise(faults=policy) as scope,
    ):
        await_predictions(cluster)
    assert "worker-draining" not in set(scope.faults["kind"])
