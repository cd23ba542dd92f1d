"""Rows of several parties are fitted where they are, and give the result of one dataset."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import dask
import dask.array as da
import numpy as np
import pytest
from distributed import Client, SpecCluster
from sklearn.base import clone
from sklearn.metrics import r2_score
from sklearn.pipeline import make_pipeline
from support.clusters import start_cluster, workers_of

import dask_dml as dml
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.cluster import KMeans
from dask_dml.core._scoring import compute_score
from dask_dml.decomposition import PCA
from dask_dml.errors import DataError, IncompatibleError, NoWorkersError
from dask_dml.linear_model import LogisticRegression, LogisticRegressionCV, PoissonRegressor, Ridge
from dask_dml.metrics._reductions import RowMeans
from dask_dml.metrics._table import METRICS
from dask_dml.naive_bayes import GaussianNB

N = 6_000
RNG = np.random.default_rng(12)
# Only sums and the least and greatest values of columns leave an owner: here -1 and 3 in each.
X = RNG.normal(size=(N, 5)).clip(-2.0, 2.0) + 1.0
SCORES = (X - 1.0) @ RNG.normal(size=5) * 0.5
TARGETS = {
    "two": (SCORES + RNG.logistic(size=N) > 0.0).astype(np.int64),
    "count": RNG.poisson(np.exp(SCORES)).astype(float) + RNG.uniform(0.0, 1e-3, N),
}
# The north has fewer rows than the south, so that even loads would need some of the south's.
ROWS = {"north": slice(0, 1_000), "south": slice(1_000, N)}


@pytest.fixture(scope="module")
def stores(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rows")
    for target, y in TARGETS.items():
        for owner, rows in ROWS.items():
            dml.write_dataset(folder / target / owner, X[rows], y[rows], chunks=(500, -1))
    return {target: [folder / target / owner for owner in ROWS] for target in TARGETS}


@pytest.fixture(scope="module")
def owned_cluster() -> Iterator[SpecCluster]:
    # Tests search the messages.
    with (
        dask.config.set({"distributed.comm.compression": None}),
        start_cluster({"north-0": {}, "south-0": {}}) as cluster,
    ):
        yield cluster


@pytest.fixture
def client(owned_cluster, no_collector, until) -> Iterator[Client]:
    with Client(owned_cluster) as client:
        until(lambda: len(workers_of(client)) == 2, "two workers")
        yield client


def whole(target):
    return [da.from_array(a, chunks=(500, *a.shape[1:])) for a in (X, TARGETS[target])]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "target", "fits_in_memory"),
    [
        (LogisticRegression(C=np.inf), "two", True),
        (LogisticRegression(C=np.inf), "two", False),
        (PoissonRegressor(), "count", True),
        (Ridge(), "count", False),
        (LogisticRegression(runtime=dml.Runtime(consistency="async")), "two", True),
        (LogisticRegression(runtime=dml.Runtime(topology="peer-to-peer")), "two", True),
    ],
    ids=["logistic", "streamed", "poisson", "moments", "asynchronous", "peers"],
)
def test_no_row_leaves_its_party(
    client,
    stores,
    local,
    observers,
    received,
    monkeypatch,
    fill_memory,
    model,
    target,
    fits_in_memory,
):
    """Neither small data, a sample, nor uneven loads bring rows to other processes."""
    expected = type(model)(**model.get_params() | {"runtime": local}).fit(*whole(target))
    monkeypatch.setattr("dask_dml.linear_model._fit._MIN_VALUES", 0)
    if not fits_in_memory:
        fill_memory()
    dataset = dml.open_dataset(stores[target], join="rows", owners=[*ROWS])
    look, count, look_away = observers
    client.run(look)
    received.clear()
    with dask.config.set({"dml.small-bytes": 1e9}):
        fitted = model.fit(dataset)
    score = fitted.score(dataset)
    assert sum(map(len, client.run(look_away).values())) > 10
    here = b"\0".join(received)
    rtol = 0.0 if model.runtime is None else 1e-6
    np.testing.assert_allclose(fitted.coef_, expected.coef_, rtol=rtol)
    assert score == pytest.approx(expected.score(X, TARGETS[target]))
    np.testing.assert_allclose(fitted.predict(dataset), expected.predict(X))
    assert "'north', 'south' stay with their parties" in fitted.history_.attrs["layout"]
    workers = fetch_workers(client)
    for owner, rows in ROWS.items():
        values = np.setdiff1d(X[rows][::50], [-1.0, 3.0])
        if target == "count":
            values = np.append(values, TARGETS[target][rows][::50])
        others = [at for at, info in workers.items() if not info["name"].startswith(owner)]
        assert sum(client.run(count, values, workers=others).values()) == 0
        assert not any(value.tobytes() in here for value in values)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [KMeans(4), PCA(2), GaussianNB(), make_pipeline(PCA(), KMeans(2))],
    ids=["k-means", "pca", "bayes", "pipeline"],
)
def test_other_models_fit_and_score_on_aggregates(client, stores, received, model):
    dataset = dml.open_dataset(stores["two"], join="rows", owners=[*ROWS])
    received.clear()
    with dask.config.set({"dml.small-bytes": 1e9}):
        fitted = clone(model).fit(dataset)
        score = fitted.score(dataset)
    here = b"\0".join(received)
    assert score == pytest.approx(fitted.score(X, TARGETS["two"]))
    secrets = [X, fitted[0].transform(X)] if hasattr(fitted, "steps") else [X]
    values = np.setdiff1d(np.stack(secrets)[:, ::50], [-1.0, 3.0])
    assert sum(value.tobytes() in here for value in values) <= 2  # the range of a component
    assert TARGETS["two"][:50].tobytes() not in here


@pytest.mark.slow
def test_the_score_for_new_regressors_is_the_r2_of_all_parties(client, stores):
    dataset = dml.open_dataset(stores["count"], join="rows", owners=[*ROWS])
    model = Ridge().fit(dataset)
    expected = r2_score(TARGETS["count"], model.predict(X))
    assert compute_score(model, dataset, y=None, sample_weight=None) == pytest.approx(expected)


@pytest.mark.slow
def test_a_new_metric_is_computed_at_the_parties(client, stores, monkeypatch):
    entry = RowMeans(lambda y, predicted: [abs(y - predicted) ** 3], scoring="neg_cubic")
    monkeypatch.setitem(METRICS, "cubic", entry)
    dataset = dml.open_dataset(stores["count"], join="rows", owners=[*ROWS])
    model = Ridge().fit(dataset)
    expected = pytest.approx(np.mean(abs(TARGETS["count"] - model.predict(X)) ** 3))
    scorer = dml.metrics.get_scorer("neg_cubic")
    assert dml.metrics.cubic(dataset.y, model.predict(dataset)) == expected
    assert -scorer(model, dataset) == expected
    with pytest.raises(DataError, match=r"at party .* y contains NaN"):
        scorer(model, dataset, np.full(N, np.nan))


@pytest.mark.slow
def test_the_cluster_refuses_a_query_that_is_no_aggregate(client, stores):
    dataset = dml.open_dataset(stores["two"], join="rows", owners=[*ROWS])
    with pytest.raises(IncompatibleError, match="not declared an aggregate"):
        LogisticRegressionCV(Cs=2, scoring="roc_auc").fit(dataset)


@pytest.mark.slow
def test_a_lost_worker_of_a_party_does_not_change_the_model(
    client, owned_cluster, stores, local, same_bits, on_round
):
    """Nobody else may have its rows: the fit waits until the nanny has started another one."""
    killing = on_round(1, lambda: os.kill(owned_cluster.workers["north-0"].pid, signal.SIGKILL))
    model = LogisticRegression(solver="lbfgs", callbacks=[killing])
    fitted = model.fit(dml.open_dataset(stores["two"], join="rows", owners=[*ROWS]))
    assert killing.done
    same_bits(fitted, LogisticRegression(solver="lbfgs", runtime=local).fit(*whole("two")))


@pytest.mark.exhaustive
def test_stores_are_opened_although_a_partys_only_worker_is_frozen(client, owned_cluster, stores):
    os.kill(owned_cluster.workers["north-0"].pid, signal.SIGSTOP)
    assert dml.open_dataset(stores["two"], join="rows", owners=[*ROWS]).n_rows == N


def test_a_party_without_workers_is_named(client, stores):
    with pytest.raises(NoWorkersError, match=r"party 'west' has no worker.*--name west-0"):
        dml.open_dataset(stores["two"], join="rows", owners=["north", "west"])
