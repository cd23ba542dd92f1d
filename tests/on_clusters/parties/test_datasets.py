"""Parties' data is read by their own workers, and ids leave them only as hashes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from distributed import Client, SpecCluster
from support.clusters import start_cluster
from zarr.storage import LocalStore, MemoryStore

import dask_dml as dml
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.errors import ClusterError, CorruptChunkError, DataError, NoWorkersError, StoreError
from dask_dml.linear_model import Ridge

N = 60
RNG = np.random.default_rng(1)
X = RNG.normal(size=(N, 5))
Y = (X[:, 0] > 0).astype(np.int64)
IDS = np.array([f"person number {i:02}" for i in range(N)], object)
ORDER = RNG.permutation(N)


@pytest.fixture(scope="module")
def homes(tmp_path_factory) -> dict[str, Path]:
    """A folder for each owner, which is home to its worker alone."""
    folder = tmp_path_factory.mktemp("homes")
    for owner, columns, rows in (
        ("bank", slice(0, 3), np.arange(N)),
        ("shop", slice(3, 5), ORDER),
    ):
        names = [f"c{j}" for j in range(columns.start, columns.stop)]
        place = {"chunks": (20, -1), "feature_names": names, "ids": IDS[rows]}
        y = Y if owner == "bank" else None
        dml.write_dataset(folder / owner / "data.zarr", X[rows][:, columns], y, **place)
        dml.write_dataset(
            folder / owner / f"{owner}.zarr", X[rows][:, columns], 1 - Y[rows], **place
        )
    return {owner: folder / owner for owner in ("bank", "shop")}


@pytest.fixture(scope="module")
def owned_cluster(homes) -> Iterator[SpecCluster]:
    """A worker of the bank, by its name, and one of the shop, by a resource."""
    workers = {
        "bank-0": {"env": {"HOME": str(homes["bank"])}, "resources": {"town": 1}},
        "w1": {"env": {"HOME": str(homes["shop"])}, "resources": {"shop": 1, "town": 1}},
    }
    with start_cluster(workers) as cluster:
        yield cluster


@pytest.fixture
def client(owned_cluster, no_collector) -> Iterator[Client]:
    with Client(owned_cluster) as client:
        client.wait_for_workers(2, timeout=60)
        yield client


@pytest.fixture
def blind(monkeypatch) -> None:
    """Have this process read no store in a folder."""

    async def refuse(self, key, *_, **__):
        raise AssertionError(f"{self.root}/{key} is read here")

    def refuse_file(path):
        raise AssertionError(f"{path} is read here")

    monkeypatch.setattr(LocalStore, "get", refuse)
    monkeypatch.setattr("dask_dml._data.zarr.chunks._read_local", refuse_file)


def address_of(client, name):
    workers = fetch_workers(client)
    return next(address for address, info in workers.items() if info["name"] == name)


HOME = ["~/data.zarr", "~/data.zarr"]  # which each worker finds at a place of its own


@pytest.mark.slow
@pytest.mark.usefixtures("blind")
@pytest.mark.parametrize("key", [None, "secret"])
def test_parties_workers_alone_read_what_is_needed_to_match_rows(client, key):
    joined = dml.open_dataset(HOME, join="id", owners=["bank", "shop"], key=key)
    assert joined.alignment["matched"].tolist() == [N, N]
    assert joined.alignment["reordered"].tolist() == [False, True]
    assert all(owner.is_pinned for owner in joined.owners)
    model = Ridge(runtime=dml.Runtime(client="local")).fit(X, Y).set_params(runtime=None)
    np.testing.assert_allclose(model.predict(joined), model.predict(X))
    assert model.score(joined) == pytest.approx(model.score(X, Y))


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "secret"])
def test_ids_leave_their_parties_as_hashes(client, received, key):
    dml.open_dataset(HOME, join="id", owners=["bank", "shop"], key=key)
    seen = sum(text.encode() in frame for frame in received for text in IDS)
    assert received
    assert seen == 0


@pytest.mark.slow
@pytest.mark.parametrize("ids", [IDS, 2**60 + 1234567 * np.arange(N)], ids=["text", "integers"])
def test_only_matched_ids_reach_the_client(client, homes, received, ids):
    for party, rows, y in (("bank", slice(50), Y[:50]), ("shop", slice(10, N), None)):
        dml.write_dataset(homes[party] / "some.zarr", X[rows], y, ids=ids[rows], overwrite=True)
    joined = dml.open_dataset(["~/some.zarr"] * 2, join="id", owners=["bank", "shop"])
    np.testing.assert_array_equal(joined.ids.compute(), ids[10:50])
    traffic = b"".join(received)
    is_seen = [(id_.encode() if isinstance(id_, str) else id_.tobytes()) in traffic for id_ in ids]
    assert np.flatnonzero(is_seen).tolist() == list(range(10, 50))


@pytest.mark.parametrize("key", [None, "secret"])
def test_an_id_that_is_there_twice_is_not_shown_either(client, homes, received, key):
    ids = [*IDS[:-1], IDS[7]]
    dml.write_dataset(homes["shop"] / "twice.zarr", X[:, 3:], None, ids=ids, overwrite=True)
    stores = [HOME[0], "~/twice.zarr"]
    with pytest.raises(DataError, match=r"party 'shop' has 1 ids more than once: .*rows 7, 59"):
        dml.open_dataset(stores, join="id", owners=["bank", "shop"], key=key)
    assert not any(IDS[7].encode() in frame for frame in received)


@pytest.mark.slow
@pytest.mark.usefixtures("blind")
def test_targets_are_compared_where_they_are(client):
    stores = ["~/data.zarr", "~/shop.zarr"]
    with pytest.raises(DataError, match=r"'bank' and 'shop' disagree on the target"):
        dml.open_dataset(stores, join="id", owners=["bank", "shop"])
    joined = dml.open_dataset(stores, join="id", owners=["bank", "shop"], target="shop")
    assert [owner.holds_target for owner in joined.owners] == [False, True]
    assert joined.alignment["reordered"].tolist() == [True, False]


@pytest.mark.slow
def test_a_store_that_a_worker_cannot_read_is_named_with_worker_and_party(client):
    worker = address_of(client, "w1")
    with pytest.raises(StoreError, match=rf"worker {worker} of party 'town' cannot read ~/bank"):
        dml.open_dataset(["~/bank.zarr", "~/data.zarr"], join="id", owners=["town", "shop"])


def test_workers_that_find_different_datasets_are_named(client):
    with pytest.raises(StoreError, match=r"'town' find different datasets at ~/data\.zarr"):
        dml.open_dataset(HOME, join="id", owners=["town", "shop"])


def test_a_store_in_the_memory_of_this_process_is_refused(client):
    store = MemoryStore()
    dml.write_dataset(store, X[:, 3:], None, ids=IDS)
    with pytest.raises(StoreError, match=r"the store of party 'shop' is in the memory of this pro"):
        dml.open_dataset([HOME[0], store], join="id", owners=["bank", "shop"])


def test_damage_that_a_worker_finds_is_said_as_it_is(client, homes):
    shop = homes["shop"] / "torn.zarr"
    dml.write_dataset(shop, X[:, 3:], None, ids=IDS, overwrite=True)
    (shop / "ids" / "c" / "0").unlink()
    with pytest.raises(CorruptChunkError, match=r"torn\.zarr: chunk c/0 of array 'ids' is missing"):
        dml.open_dataset([HOME[0], "~/torn.zarr"], join="id", owners=["bank", "shop"])


def test_a_party_without_workers_is_named_before_anything_is_read(client):
    message = (
        r"party 'clinic' has no worker, .* there are .*bank-0 \(town\).* "
        r"Start one with dask worker --name clinic-0, or with --resources clinic=1"
    )
    with pytest.raises(NoWorkersError, match=message):
        dml.open_dataset(HOME, join="id", owners=["bank", "clinic"])


def test_parties_that_are_not_named_are_read_here(client, homes):
    stores = [homes["bank"] / "data.zarr", homes["shop"] / "data.zarr"]
    joined = dml.open_dataset(stores, join="id")
    assert not any(owner.is_pinned for owner in joined.owners)
    np.testing.assert_array_equal(joined.X.compute(), X)


def test_an_asynchronous_client_is_refused(owned_cluster):
    async def attempt() -> None:
        async with Client(owned_cluster.scheduler_address, asynchronous=True):
            with pytest.raises(ClusterError, match="needs a synchronous client"):
                dml.open_dataset(HOME, join="id", owners=["bank", "shop"])

    asyncio.run(attempt())
