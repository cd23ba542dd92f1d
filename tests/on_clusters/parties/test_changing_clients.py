"""Whether a party's store may be read depends on the cluster of the moment, not of its opening."""

from __future__ import annotations

import pickle
from concurrent.futures import ThreadPoolExecutor

import dask
import numpy as np
import pytest
from distributed import Client, Worker
from support.clusters import start_cluster
from support.regions import MATCHED, PARTIES, REGIONS, open_regions, write_region
from zarr.storage import MemoryStore

import dask_dml as dml
from dask_dml.errors import IncompatibleError, StoreError
from dask_dml.linear_model import LogisticRegression
from dask_dml.model_selection import train_test_split

pytestmark = pytest.mark.slow

BANKS = ["north_bank", "south_bank"]
REFUSAL = "was opened with owners="


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("regions")
    for region in REGIONS:
        write_region(folder, region)
    return folder


@pytest.fixture(scope="module")
def cluster():
    options = {"host": "127.0.0.1", "memory_limit": 0}
    with start_cluster(dict.fromkeys([*PARTIES, "outsider"], options), cls=Worker) as cluster:
        yield cluster


def join(folder, parties, how):
    stores = [folder / f"{party}.party.zarr" for party in parties]
    return dml.open_dataset(stores, join=how, owners=parties)


def by_rows(folder):
    return join(folder, BANKS, "rows")


def by_id(folder):
    return join(folder, PARTIES[:2], "id")


def unpickled(dataset):
    return pickle.loads(pickle.dumps(dataset))  # noqa: S301


OPENERS = {
    "rows": by_rows,
    "id": by_id,
    "regions": open_regions,
    "one store": lambda folder: dml.open_dataset(
        folder / "north_bank.party.zarr", owners=BANKS[:1]
    ),
    "party": lambda folder: by_rows(folder).party("south_bank"),
    "columns": lambda folder: by_id(folder).select(["debt", "plan"]),
    "split": lambda folder: train_test_split(by_rows(folder), random_state=0)[0],
    "filter": lambda folder: by_id(folder).filter([("claims", ">", 0)]),
    "pickled": lambda folder: unpickled(open_regions(folder)),
}


@pytest.mark.parametrize("open_stores", OPENERS.values(), ids=OPENERS)
def test_stores_opened_before_the_client_are_like_those_opened_after(folder, cluster, open_stores):
    early = open_stores(folder)
    assert len(early.X.compute()) == early.n_rows
    with Client(cluster) as client:
        for array in (early.X, early.y):
            with pytest.raises(IncompatibleError, match=REFUSAL):
                client.compute(array, workers=["outsider"]).result()
            with pytest.raises(IncompatibleError, match=REFUSAL):
                array.compute(scheduler="synchronous")
        model = LogisticRegression().fit(early)
        late = open_stores(folder)
        expected = LogisticRegression().fit(late)
        np.testing.assert_array_equal(model.coef_, expected.coef_)
        np.testing.assert_array_equal(model.predict(early), expected.predict(late))


def test_a_dataset_outlasts_its_client(folder, cluster):
    with Client(cluster):
        dataset = open_regions(folder)
        expected = LogisticRegression().fit(dataset)
    np.testing.assert_array_equal(dataset.y, MATCHED["late"])
    np.testing.assert_array_equal(dataset.ids, MATCHED["id"])
    with Client(cluster):
        np.testing.assert_array_equal(LogisticRegression().fit(dataset).coef_, expected.coef_)
        np.testing.assert_array_equal(dataset.ids, MATCHED["id"])
        with pytest.raises(IncompatibleError, match=REFUSAL):
            dataset.y.compute()


def test_matched_ids_are_fetched_from_the_cluster_of_the_moment(folder, cluster):
    early = open_regions(folder)
    with Client(cluster):
        for dataset in (early, unpickled(early), unpickled(open_regions(folder))):
            np.testing.assert_array_equal(dataset.ids.compute(), MATCHED["id"])
            np.testing.assert_array_equal(dataset[::2].ids.compute(), MATCHED["id"][::2])


def test_workers_of_a_client_that_is_not_the_default_cannot_read(folder):
    dataset = by_rows(folder)
    stores = [owner.dataset.url for owner in dataset.owners]

    def read_in_thread():
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(dataset.y.compute, scheduler="synchronous").result()

    with (
        start_cluster({"outsider": {"host": "127.0.0.1"}}) as cluster,
        Client(cluster, set_as_default=False) as client,
    ):
        for future in (
            client.compute(dataset.X),
            client.submit(read_in_thread),
            client.submit(dml.open_dataset, stores, join="rows", owners=BANKS),
        ):
            with pytest.raises(IncompatibleError, match=REFUSAL):
                future.result()


def test_threads_of_a_client_that_is_current_in_only_one_cannot_read(folder, cluster):
    dataset = by_rows(folder)
    with (
        Client(cluster, set_as_default=False) as client,
        client.as_current(),
        ThreadPoolExecutor(1) as pool,
        pytest.raises(IncompatibleError, match=REFUSAL),
    ):
        pool.submit(dataset.y.compute, scheduler="synchronous").result()


def test_child_processes_read_only_while_there_is_no_client(folder, cluster):
    y = by_id(folder).y
    with dask.config.set(num_workers=1):
        assert len(y.compute(scheduler="processes")) == len(y)
        with Client(cluster), pytest.raises(IncompatibleError, match=REFUSAL):
            y.compute(scheduler="processes")


def test_a_store_in_memory_is_not_sent_to_a_later_cluster(cluster):
    store = MemoryStore()
    dml.write_dataset(store, np.eye(4), [0, 1, 0, 1])
    dataset = dml.open_dataset(store, owners=BANKS[:1])
    LogisticRegression().fit(dataset)
    with Client(cluster), pytest.raises(StoreError, match="is in the memory of this process"):
        LogisticRegression().fit(dataset)
