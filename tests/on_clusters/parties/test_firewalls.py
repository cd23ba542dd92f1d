"""Parties with different rows need no connection to each other, and a closed one is named."""

from __future__ import annotations

import dask
import numpy as np
import pytest
from distributed import Client, Worker
from sklearn.base import clone
from sklearn.pipeline import make_pipeline
from support.clusters import start_cluster

import dask_dml as dml
from dask_dml.cluster import KMeans
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingRegressor
from dask_dml.errors import NoWorkersError
from dask_dml.linear_model import PoissonRegressor, Ridge
from dask_dml.preprocessing import RobustScaler

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.* needs counts in bins")]

SITES = ["north", "south", "west"]
X = np.random.default_rng(0).uniform(size=(3, 60, 2))


@pytest.fixture
def cluster():
    with (
        dask.config.set({"distributed.comm.timeouts.connect": "3s"}),
        start_cluster({site: {"dashboard_address": ":0"} for site in SITES}, Worker) as cluster,
        Client(cluster),
    ):
        yield cluster


def open_stores(folder, join):
    for site, rows in zip(SITES, X, strict=True):
        dml.write_dataset(folder / site, rows, X[0, :, 0], ids=np.arange(60), overwrite=True)
    return dml.open_dataset([folder / site for site in SITES], join=join, owners=SITES)


def close_connections(sources, targets):
    """Put up a firewall, and return the list of the attempts that it will refuse."""
    closed = {target.address for target in targets}
    attempts = []
    for source in sources:

        async def connect(address, *arguments, usual=source.rpc.connect, **options):
            if address in closed:
                attempts.append(address)
                raise OSError(f"Timed out trying to connect to {address}")
            return await usual(address, *arguments, **options)

        source.rpc.connect = connect
    return attempts


@pytest.mark.parametrize(
    "model",
    [
        make_pipeline(RobustScaler(), PCA(), Ridge()),
        KMeans(2, n_init=1, random_state=0),
        HistGradientBoostingRegressor(max_iter=2),
    ],
    ids=["pipeline", "k-means", "boosting"],
)
def test_parties_with_different_rows_never_connect_to_each_other(
    tmp_path, request, monkeypatch, model
):
    def study():
        dataset = open_stores(tmp_path, "rows")
        fitted = clone(model).fit(dataset)
        return [fitted.score(dataset), *fitted.predict(dataset).compute()]

    expected = study()
    workers = request.getfixturevalue("cluster").workers.values()
    # Large queries and models, and the calls to many workers, are otherwise passed on.
    monkeypatch.setattr("dask_dml._distributed.round.INLINE_BYTES", 0)
    monkeypatch.setattr("dask_dml._data.collections.compute.INLINE_BYTES", 0)
    monkeypatch.setattr("dask_dml._distributed.rpc.FAN_OUT", 2)
    attempts = close_connections(workers, workers)
    np.testing.assert_allclose(study(), expected)
    assert not attempts


@pytest.mark.parametrize("method", ["fit", "score"])
def test_a_closed_connection_between_vertical_parties_is_named(cluster, tmp_path, method):
    dataset = open_stores(tmp_path, "id")
    model = PoissonRegressor().fit(dataset)
    close_connections([cluster.workers["north"]], [cluster.workers["west"]])
    with pytest.raises(NoWorkersError, match=r"'north' at \S+ cannot connect to worker 'west'"):
        getattr(model, method)(dataset)


@pytest.mark.parametrize("step", ["open", "fit"])
def test_a_party_that_accepts_no_connection_is_named(cluster, tmp_path, step):
    dataset = open_stores(tmp_path, "rows")
    calls = {
        "open": lambda: dml.open_dataset(tmp_path / "west", owners=["west"]),
        "fit": lambda: Ridge().fit(dataset),
    }
    close_connections([cluster.scheduler], [cluster.workers["west"]])
    with pytest.raises(NoWorkersError, match=r"scheduler at \S+ cannot connect to worker.*'west'"):
        calls[step]()
