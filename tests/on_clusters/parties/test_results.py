"""Results for the rows of parties reach the client, and the rows themselves stay locked."""

from __future__ import annotations

import cloudpickle
import numpy as np
import pytest
from distributed import Client, Scheduler, SpecCluster, Worker

import dask_dml as dml
from dask_dml.decomposition import PCA
from dask_dml.errors import IncompatibleError
from dask_dml.linear_model import Ridge
from dask_dml.metrics import r2_score

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(100, 3))
Y = X @ [1.0, -1.0, 0.5]
ROWS = {"north": slice(40), "south": slice(40, None)}


@pytest.fixture(scope="module")
def cluster_of_parties():
    options = {"nthreads": 1, "host": "127.0.0.1", "memory_limit": 0}
    workers = {party: {"cls": Worker, "options": options} for party in ROWS}
    scheduler = {"cls": Scheduler, "options": {"host": "127.0.0.1", "dashboard_address": ":0"}}
    with SpecCluster(workers, scheduler) as cluster, Client(cluster):
        yield cluster


@pytest.fixture(scope="module")
def dataset(cluster_of_parties, tmp_path_factory):
    folder = tmp_path_factory.mktemp("parties")
    for party, rows in ROWS.items():
        dml.write_dataset(folder / party, X[rows], Y[rows], chunks=(20, -1))
    return dml.open_dataset([folder / party for party in ROWS], join="rows", owners=[*ROWS])


@pytest.fixture
def no_transfers(cluster_of_parties):
    workers = cluster_of_parties.workers.values()
    before = [worker.state.transfer_incoming_count_total for worker in workers]
    yield
    assert [worker.state.transfer_incoming_count_total for worker in workers] == before


@pytest.mark.usefixtures("no_transfers")
@pytest.mark.parametrize(
    "index", [np.s_[:], np.s_[..., 1], np.s_[35:65, :2], np.s_[::-7], np.s_[90:]]
)
def test_slices_of_results_are_joined_in_the_client(dataset, index):
    transformer = PCA().fit(X)
    regressor = Ridge().fit(X, X)
    for method in (transformer.transform, regressor.predict):
        np.testing.assert_allclose(method(dataset)[index], method(X)[index], atol=1e-12)


@pytest.mark.usefixtures("no_transfers")
def test_results_on_the_workers_are_not_handed_to_ordinary_tasks(dataset):
    transformer = PCA().fit(X)
    persisted = transformer.transform(dataset).persist()
    np.testing.assert_allclose(persisted.compute(), transformer.transform(X), atol=1e-12)
    with pytest.raises(IncompatibleError, match="X holds results for the rows of parties"):
        Ridge().fit(persisted, Y)
    predicted = Ridge().fit(X, Y).predict(dataset)
    assert r2_score(Y, predicted) > 0.99
    with pytest.raises(IncompatibleError, match="y_pred holds results"):
        r2_score(Y, predicted, compute=False)


def test_transformed_rows_cannot_become_a_dataframe(dataset):
    with pytest.raises(IncompatibleError, match=r"use set_output\(transform='default'\)"):
        PCA().set_output(transform="pandas").fit(X).transform(dataset)


def test_a_target_is_locked_on_its_own_worker_and_beside_an_unlocked_copy(dataset):
    north = cloudpickle.loads(cloudpickle.dumps(dataset.owners[0].dataset))
    unlocked = dml.open_dataset(north.url).y.persist()
    np.testing.assert_array_equal(unlocked, Y[ROWS["north"]])
    with pytest.raises(IncompatibleError, match="party 'north'"):
        north.y.compute(workers=["north"])


def test_one_partys_target_is_not_read_for_the_rows_of_another(dataset):
    with pytest.raises(IncompatibleError, match="does not belong to party"):
        Ridge().fit(dataset, dataset.y[::-1])


def test_a_target_in_memory_is_split_among_the_parties(dataset):
    np.testing.assert_allclose(Ridge().fit(dataset, -Y).coef_, Ridge().fit(X, -Y).coef_)
    with pytest.raises(ValueError, match="y has 99 rows"):
        Ridge().fit(dataset, Y[1:])
