"""Fits on columns of several parties find the optimum, and no row leaves its party."""

from __future__ import annotations

import os
import signal
import warnings
from collections.abc import Iterator
from pathlib import Path

import dask
import numpy as np
import pytest
import scipy.sparse
from distributed import Client, Nanny, SpecCluster
from sklearn.base import clone
from sklearn.exceptions import ConvergenceWarning
from support.clusters import start_cluster, workers_of

import dask_dml as dml
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.errors import ClusterError, FitError, IncompatibleError
from dask_dml.linear_model import (
    HuberRegressor,
    Lasso,
    LogisticRegression,
    LogisticRegressionCV,
    Ridge,
)

OWNERS = ("bank", "shop", "clinic")
WIDTHS = (3, 2, 4)
N = 4_000
RNG = np.random.default_rng(11)
MIXED = RNG.normal(size=(sum(WIDTHS), sum(WIDTHS))) * 0.4 + np.eye(sum(WIDTHS))
X = RNG.normal(size=(N, sum(WIDTHS))) @ MIXED + 2.0
SCORES = (X - 2.0) @ RNG.normal(size=sum(WIDTHS)) * 0.5
TARGETS = {
    "two": (SCORES + RNG.logistic(size=N) > 0.0).astype(np.int64),
    "three": np.digitize(SCORES + RNG.logistic(size=N), [-1.0, 1.0]),
    "number": SCORES + RNG.normal(size=N),
}
IDS = np.arange(N) * 3 + 7
# The clinic lacks some, the bank others; both in an order of their own. The shop has the target.
ROWS = {
    "bank": RNG.permutation(N)[:-40],
    "shop": np.arange(N),
    "clinic": RNG.permutation(N)[:-60],
}
TIGHT = {"tol": 1e-20, "max_iter": 300}


@pytest.fixture(scope="module")
def stores(tmp_path_factory) -> dict[str, list[Path]]:
    """Stores of all owners, for each target."""
    folder = tmp_path_factory.mktemp("owned")
    found = {}
    for target, y in TARGETS.items():
        first = 0
        found[target] = []
        for owner, width in zip(OWNERS, WIDTHS, strict=True):
            rows = ROWS[owner]
            store = folder / target / f"{owner}.zarr"
            columns = X[rows, first : first + width]
            names = [f"{owner} {j}" for j in range(width)]
            y_here = y[rows] if owner == "shop" else None
            dml.write_dataset(
                store, columns, y_here, ids=IDS[rows], feature_names=names, chunks=(2_000, width)
            )
            found[target].append(store)
            first += width
    return found


@pytest.fixture(scope="module")
def owned_cluster() -> Iterator[SpecCluster]:
    """Two workers of the bank, by name; one of the shop and one of the clinic, by resource."""
    workers = {"bank-0": {}, "bank-1": {}}
    workers |= {"a": {"resources": {"shop": 1}}, "b": {"resources": {"clinic": 1}}}
    # Tests search the messages.
    with dask.config.set({"distributed.comm.compression": None}), start_cluster(workers) as cluster:
        yield cluster


@pytest.fixture
def client(owned_cluster, no_collector, until) -> Iterator[Client]:
    with Client(owned_cluster) as client:
        until(lambda: len(workers_of(client)) == 4, "four workers")
        yield client
        until(lambda: len(workers_of(client)) == 4, "four workers")


def owned(stores, target, owners=OWNERS):
    return dml.open_dataset(stores[target], join="id", owners=owners)


@pytest.fixture(scope="module")
def without_cluster(stores):
    """A short fit of each solver, made before a test has its client and the stores are locked."""
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        return {
            solver: LogisticRegression(solver=solver, max_iter=6).fit(owned(stores, "two"))
            for solver in ("block-newton", "lbfgs")
        }


def joined(stores, target):
    dataset = dml.open_dataset(stores[target], join="id")
    return dataset.X.compute(scheduler="sync"), dataset.y.compute(scheduler="sync")


MODELS = {
    "binary, lbfgs": (LogisticRegression(solver="lbfgs"), "two"),
    "multinomial": (LogisticRegression(C=0.1, solver="block-newton"), "three"),
    "lasso": (Lasso(alpha=0.05), "number"),
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("name", MODELS)
def test_parties_find_the_optimum_of_the_joined_rows(client, stores, local, name):
    model, target = MODELS[name]
    arguments = model.get_params() | TIGHT
    fitted = type(model)(**arguments).fit(owned(stores, target))
    whole = type(model)(**arguments | {"runtime": local, "solver": "auto"})
    whole.fit(*joined(stores, target))
    np.testing.assert_allclose(fitted.coef_, whole.coef_, atol=1e-8)
    np.testing.assert_allclose(fitted.intercept_, whole.intercept_, atol=1e-7)
    assert "stay with their parties" in fitted.history_.attrs["layout"]
    # The bank has two workers, of which one may have no work.
    assert set(fitted.history_["workers"]) <= {3, 4}


@pytest.mark.exhaustive
def test_labels_stay_with_a_party_without_columns(client, stores, observers, local, tmp_path):
    y = TARGETS["number"]
    bank, _, clinic = stores["number"]
    shop = tmp_path / "shop.zarr"
    dml.write_dataset(shop, X[:, :0], y, ids=IDS)
    dataset = dml.open_dataset([bank, shop, clinic], join="id", owners=OWNERS)
    look, count, look_away = observers
    client.run(look)
    model = Ridge(solver="block-newton").fit(dataset)
    score = model.score(dataset)
    assert sum(map(len, client.run(look_away).values())) > 100
    workers = fetch_workers(client)
    others = [address for address, info in workers.items() if "shop" not in info["resources"]]
    assert sum(client.run(count, y[::40], workers=others).values()) == 0

    features = np.delete(X, [3, 4], axis=1)  # the shop's columns
    matched = ROWS["bank"][np.isin(ROWS["bank"], ROWS["clinic"])]
    whole = Ridge(runtime=local).fit(features[matched], y[matched])
    np.testing.assert_allclose(model.coef_, whole.coef_, atol=1e-3)
    assert score == pytest.approx(whole.score(features[matched], y[matched]))
    new = dml.open_dataset([bank, clinic], join="id", owners=["bank", "clinic"])
    np.testing.assert_allclose(model.predict(new).compute(), model.predict(features[matched]))


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.slow
def test_bytes_of_a_round_are_those_of_scores_residuals_and_slices(client, stores):
    dataset = owned(stores, "two")
    model = LogisticRegression(solver="lbfgs", max_iter=6).fit(dataset)
    needed = 2 * 2 * 8 * dataset.n_rows + 2 * 8 * (dataset.n_columns + 1)
    sent = model.history_["bytes"].to_numpy()[1:]
    assert np.all(sent <= 1.2 * needed)
    assert np.all(sent >= 0.9 * needed)


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("solver", "lost"),
    [("block-newton", "bank-0"), ("lbfgs", "a")],
)
def test_a_lost_worker_of_a_party_does_not_change_the_model(
    client, owned_cluster, stores, without_cluster, same_bits, on_round, solver, lost
):
    """The bank has another worker; the fit waits until the shop's nanny has started one."""
    nanny = owned_cluster.workers[lost]
    killing = on_round(2, lambda: os.kill(nanny.pid, signal.SIGKILL))
    model = LogisticRegression(solver=solver, max_iter=6, callbacks=[killing])
    fitted = model.fit(owned(stores, "two"))
    assert killing.done
    same_bits(fitted, without_cluster[solver])
    assert "worker-lost" in set(fitted.faults_["kind"])


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.exhaustive
def test_a_copy_of_a_silent_workers_task_does_not_wait_for_its_preconditioner(
    client, stores, without_cluster, same_bits, on_round, until
):
    """The copy starts while the worker is only suspected, and needs what is lost with it."""

    def list_holders():
        holders = client.who_has()
        return next(holders[key] for key in holders if "dml-value" in key[0] and key[1] == 0)

    def freeze_sole_holder():
        for _ in range(2):  # The first answer may come before the scheduler knows of the replica.
            client.amm.run_once()
            until(lambda: len(list_holders()) == 1, "Dask has dropped the replica")
        holder, *_ = list_holders()
        os.kill(client.run(os.getpid)[holder], signal.SIGSTOP)

    runtime = dml.Runtime(faults=dml.FaultPolicy(wait_for_workers_s=10.0))
    model = LogisticRegression(solver="block-newton", max_iter=6, runtime=runtime)
    fitted = clone(model).set_params(callbacks=[on_round(4, freeze_sole_holder)])
    fitted.fit(owned(stores, "two"))
    assert "work-duplicated" in set(fitted.faults_["kind"])
    same_bits(fitted, without_cluster["block-newton"])


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.exhaustive
def test_a_fit_waits_for_a_lost_party_and_continues_when_called_again(
    stores, local, same_bits, tmp_path, on_round, no_collector, until
):
    workers = {owner: {"resources": {owner: 1}} for owner in OWNERS}
    with start_cluster(workers) as cluster, Client(cluster) as client:
        client.wait_for_workers(3, timeout=60)
        dataset = owned(stores, "two")

        def close():
            client.retire_workers(names=["clinic"], close_workers=True)
            until(lambda: len(workers_of(client)) == 2, "it has left")

        runtime = dml.Runtime(faults=dml.FaultPolicy(wait_for_workers_s=1.0))
        model = LogisticRegression(
            solver="lbfgs", max_iter=8, runtime=runtime, checkpoint=tmp_path / "kept"
        )
        leaving = on_round(3, close)
        with pytest.raises(FitError, match=r"'clinic' has no workers.*for 1 s.*the same call"):
            model.set_params(callbacks=[leaving]).fit(dataset)
        assert leaving.done
        cluster.worker_spec |= {
            "back": {"cls": Nanny, "options": {"nthreads": 1, "resources": {"clinic": 1}}}
        }
        cluster.sync(cluster._correct_state)
        until(lambda: len(workers_of(client)) == 3, "it is back")
        fitted = model.set_params(callbacks=()).fit(dataset)
    whole = LogisticRegression(solver="lbfgs", max_iter=8, runtime=local).fit(dataset)
    np.testing.assert_array_equal(fitted.coef_, whole.coef_)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [
        LogisticRegression(solver="newton"),
        Ridge(solver="newton"),
        LogisticRegressionCV(),
        HuberRegressor(),
    ],
    ids=lambda model: type(model).__name__,
)
def test_models_that_need_whole_rows_are_refused_before_data_is_read(
    client, stores, monkeypatch, model
):
    dataset = owned(stores, "two")
    monkeypatch.setattr("dask_dml._distributed.executor.ClusterExecutor", None)
    with pytest.raises(
        IncompatibleError, match=rf"{type(model).__name__}.*'bank', 'shop', 'clinic'"
    ):
        model.fit(dataset)


@pytest.mark.slow
def test_a_party_without_workers_is_named(client, stores, monkeypatch):
    dataset = owned(stores, "two")
    monkeypatch.setattr(
        "dask_dml._distributed.worker_registry.WorkerRegistry.workers_of",
        lambda self, party: [] if party == "shop" else list(self.threads),
    )
    with pytest.raises(ClusterError, match=r"'shop' has no worker.*bank-0"):
        LogisticRegression().fit(dataset)


@pytest.mark.slow
def test_any_worker_may_read_the_columns_of_parties_without_a_name(client, stores, local):
    dataset = dml.open_dataset(stores["two"], join="id")
    fitted = LogisticRegression(tol=1e-12).fit(dataset)
    whole = LogisticRegression(tol=1e-12, runtime=local).fit(*joined(stores, "two"))
    np.testing.assert_allclose(fitted.coef_, whole.coef_, atol=1e-8)


@pytest.mark.exhaustive
@pytest.mark.parametrize("convert", [np.asarray, scipy.sparse.csr_array])
def test_workers_that_share_a_partys_chunk_keep_only_their_own_rows(
    client, local, same_bits, on_round, tmp_path, convert
):
    rows = convert(np.tile(X, (100, 1)))
    y = np.tile(TARGETS["two"], 100)
    bank = dml.write_dataset(tmp_path / "bank", rows, y, chunks=len(y))
    shop = dml.write_dataset(tmp_path / "shop", rows[:N], y[:N])
    held_bytes = {}

    def measure():
        sizes = client.run(lambda dask_worker: (dask_worker.name, dask_worker.state.nbytes))
        held_bytes.update(sizes.values())

    dataset = dml.open_dataset([bank.url, shop.url], join="rows", owners=["bank", "shop"])
    fitted = LogisticRegression(solver="lbfgs", callbacks=[on_round(3, measure)]).fit(dataset)
    assert 1.0 < (held_bytes["bank-0"] + held_bytes["bank-1"]) / sum(bank.block_nbytes) < 1.8
    pooled = dml.open_dataset([bank.url, shop.url], join="rows")
    same_bits(fitted, LogisticRegression(solver="lbfgs", runtime=local).fit(pooled))
