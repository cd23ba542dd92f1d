"""Predictions from columns of several parties: scores leave their parties, and no row does."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dask
import dask.array as da
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from distributed import Client, Future, SpecCluster, wait
from distributed.diagnostics.plugin import SchedulerPlugin
from support.clusters import start_cluster

import dask_dml as dml
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.errors import DataError, NoWorkersError
from dask_dml.linear_model import LogisticRegression, PoissonRegressor, Ridge

OWNERS = ("bank", "shop", "clinic")
WIDTHS = {"bank": 3, "shop": 2, "clinic": 40}
FIRST = {"bank": 0, "shop": 3, "clinic": 5}
N = 3_000
P = 45
N_ROWS = 1_000
RNG = np.random.default_rng(12)
X = RNG.normal(size=(N, P))
SCORES = X @ RNG.normal(size=P) * 0.2
TARGETS = {
    "two": np.where(SCORES + RNG.logistic(size=N) > 0.0, "late", "early"),
    "three": np.digitize(SCORES + RNG.logistic(size=N), [-1.0, 1.0]),
    "count": RNG.poisson(np.exp(0.3 * SCORES)),
    "number": SCORES + RNG.normal(size=N),
}
MODELS = {
    "two": LogisticRegression,
    "three": LogisticRegression,
    "count": PoissonRegressor,
    "number": Ridge,
}
WEIGHT = RNG.uniform(0.5, 2.0, N)
IDS = np.arange(N) * 3 + 7
ROWS = {"bank": RNG.permutation(N), "shop": np.arange(N), "clinic": np.arange(N)}


@pytest.fixture(scope="module")
def homes(tmp_path_factory) -> dict[str, Path]:
    """A folder for each owner, which is home to its workers alone: the shop has the targets."""
    folder = tmp_path_factory.mktemp("homes")
    for owner in OWNERS:
        rows = ROWS[owner]
        columns = X[rows, FIRST[owner] : FIRST[owner] + WIDTHS[owner]]
        values = scipy.sparse.csr_array(columns) if owner == "bank" else columns
        for target, y in TARGETS.items():
            has_target = owner == "shop"
            dml.write_dataset(
                folder / owner / f"{target}.zarr",
                values,
                y[rows] if has_target else None,
                sample_weight=WEIGHT[rows] if has_target else None,
                ids=IDS[rows],
                feature_names=[f"{owner} {j}" for j in range(WIDTHS[owner])],
                chunks=(N_ROWS, -1),
            )
    return {owner: folder / owner for owner in OWNERS}


@pytest.fixture(scope="module")
def owned_cluster(homes) -> Iterator[SpecCluster]:
    """One worker of the bank and one of the shop, by name; one of the clinic by a resource."""
    workers = {
        "bank-0": {"env": {"HOME": str(homes["bank"])}},
        "shop": {"env": {"HOME": str(homes["shop"])}},
        "w": {"env": {"HOME": str(homes["clinic"])}, "resources": {"clinic": 1}},
    }
    # Tests search the messages.
    with dask.config.set({"distributed.comm.compression": None}), start_cluster(workers) as cluster:
        yield cluster


@pytest.fixture
def client(owned_cluster, no_collector) -> Iterator[Client]:
    with Client(owned_cluster) as client:
        client.wait_for_workers(3, timeout=60)
        yield client


@pytest.fixture(scope="module")
def models(homes) -> dict[str, Ridge]:
    """Models of all columns, fitted in this process."""
    local = dml.Runtime(client="local")
    found = {}
    for target, cls in MODELS.items():
        stores = [homes[owner] / f"{target}.zarr" for owner in OWNERS]
        found[target] = cls(runtime=local).fit(dml.open_dataset(stores, join="id"))
        found[target].set_params(runtime=None)
    return found


def owned(target):
    """Open stores that only their owners' workers can find."""
    return dml.open_dataset([f"~/{target}.zarr"] * 3, join="id", owners=OWNERS)


def named(model):
    return pd.DataFrame(X, columns=model.feature_names_in_)


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS)
def test_parties_workers_alone_predict_and_score(client, models, target):
    model = models[target]
    dataset = owned(target)
    for method in ("predict", "predict_proba", "decision_function"):
        if hasattr(model, method):
            found = getattr(model, method)(dataset)
            expected = getattr(model, method)(named(model))
            assert isinstance(found, da.Array)
            assert (found.shape, found.dtype) == (expected.shape, expected.dtype)
            assert found.chunks[0] == dataset.grid.row_chunks
            if expected.dtype.kind == "f":
                np.testing.assert_allclose(found.compute(), expected, rtol=1e-12, atol=1e-12)
            else:
                np.testing.assert_array_equal(found.compute(), expected)
    y = TARGETS[target]
    np.testing.assert_allclose(
        float(model.score(dataset)), model.score(named(model), y, WEIGHT), rtol=1e-12
    )
    given = np.ones(N)
    np.testing.assert_allclose(
        float(model.score(dataset, y, given)), model.score(named(model), y), rtol=1e-12
    )


def owner_of(info):
    return next(o for o in OWNERS if info["name"].startswith(o) or o in info["resources"])


def fetched(client):
    """Return the sizes of all results that each worker took from others."""

    def log(dask_worker):
        return [n for entry in dask_worker.transfer_incoming_log for n in entry["keys"].values()]

    return client.run(log)


@pytest.mark.slow
def test_no_row_leaves_its_party(client, models, observers, received):
    model = models["two"]
    dataset = owned("two")
    look, count, look_away = observers
    before = fetched(client)
    client.run(look)
    received.clear()
    predicted = model.predict(dataset)
    score = float(model.score(dataset))
    client.run(look_away)
    here = received.copy()
    assert 0.5 < score < 1.0
    scored_nbytes = 8 * N_ROWS
    # The scores of the others went to the shop, which has the target, and came nowhere else.
    workers = fetch_workers(client)
    whose = {address: owner_of(info) for address, info in workers.items()}
    for address, log in fetched(client).items():
        sizes = log[len(before[address]) :]
        if whose[address] == "shop":
            assert len(sizes) == 2 * N // N_ROWS
            assert max(sizes) <= scored_nbytes + 500
        else:
            assert sizes == []
    # Nor did anybody else receive a number of an owner's, or this process the scores.
    for owner in OWNERS:
        columns = slice(FIRST[owner], FIRST[owner] + WIDTHS[owner])
        numbers = X[:: N // 60, columns].ravel()
        others = [address for address, whom in whose.items() if whom != owner]
        assert sum(client.run(count, numbers, workers=others).values()) == 0
        # An owner is told its own coefficients, and those of nobody else.
        coef = model.coef_[0, columns]
        own = [address for address, whom in whose.items() if whom == owner]
        assert sum(client.run(count, coef, workers=own).values()) == WIDTHS[owner]
        assert sum(client.run(count, coef, workers=others).values()) == 0
        if owner != "shop":
            assert sum(client.run(count, model.intercept_, workers=own).values()) == 0
            scores = (X[:N_ROWS, columns] @ coef)[::10]
            seen = client.run(count, scores)
            assert {whose[address] for address, n_seen in seen.items() if n_seen} == {"shop"}
            assert not any(value.tobytes() in frame for value in scores for frame in here)
        assert not any(value.tobytes() in frame for value in numbers[:50] for frame in here)
    # The recording does see scores once they are fetched.
    received.clear()
    predicted.compute()
    assert max(map(len, received)) > N_ROWS


class Done(SchedulerPlugin):
    """Keeps which worker did which task."""

    def __init__(self) -> None:
        self.at: list[tuple[Any, str]] = []

    def transition(self, key, start, finish, *_, **info) -> None:
        if (start, finish) == ("processing", "memory"):
            self.at.append((key, info["worker"]))


@pytest.mark.slow
def test_tasks_run_with_the_parties_whose_data_they_have(client, owned_cluster, models):
    model = models["three"]
    dataset = owned("three")
    done = Done()
    owned_cluster.scheduler.add_plugin(done, name="done")
    try:
        score = float(model.score(dataset))
    finally:
        owned_cluster.scheduler.remove_plugin("done")
    assert 0.4 < score < 1.0
    workers = fetch_workers(client)
    # A party's version of a task has a suffix.
    ran = [
        ((re.sub("-(pinned|sealed-.*)$", "", key[0]), *key[1:]), owner_of(workers[at]))
        for key, at in done.at
    ]
    # Parts are scored in tasks of one name, a name for each owner.
    scoring = {(key[0], owner) for key, owner in ran if key[0].startswith("compute_contribution")}
    assert sorted(owner for _, owner in scoring) == sorted(OWNERS)
    assert len({name for name, _ in scoring}) == len(OWNERS)
    # Owners read their own columns; the shop, which has the target, does the rest.
    read = {owner: set() for owner in OWNERS}
    for owner, part in zip(OWNERS, dataset.parts, strict=True):
        read[owner] = {where for key, where in ran if key in part.__dask_graph__().to_dict()}
    assert read["bank"] == {"bank"}
    assert all(found <= {owner} for owner, found in read.items())
    parts = {key for part in dataset.parts for key in part.__dask_graph__().to_dict()}
    # Each party masks its own scores, and the shop unmasks and adds them.
    masking = {(key[0], owner) for key, owner in ran if key[0].startswith("in-region")}
    assert sorted(owner for _, owner in masking) == sorted([*OWNERS, "shop"])
    own_names = {name for name, _ in scoring | masking}
    assert len(own_names) == len(scoring | masking)
    others = {owner for key, owner in ran if key not in parts and key[0] not in own_names}
    assert others == {"shop"}


@pytest.mark.slow
def test_a_worker_that_is_started_again_does_what_its_party_has_left(
    client, owned_cluster, models, until
):
    """All workers of an owner are gone meanwhile, and the new one has another address."""
    model = models["two"]
    dataset = owned("two")
    predicted = model.predict(dataset)
    wait(predicted)
    nanny = owned_cluster.workers["w"]
    before = nanny.worker_address
    # The shop loses its sums too, so that it needs the clinic's scores again.
    for name in ("w", "shop"):
        os.kill(owned_cluster.workers[name].pid, signal.SIGKILL)
    until(lambda: nanny.worker_address not in (before, None), "another worker of the clinic")
    np.testing.assert_array_equal(predicted.compute(), model.predict(named(model)))


@pytest.mark.slow
def test_a_party_without_workers_is_named_before_anything_runs(client, models, monkeypatch):
    model = models["two"]
    dataset = owned("two")
    monkeypatch.setattr(
        "dask_dml._distributed.worker_registry.WorkerRegistry.workers_of",
        lambda self, party: [] if party == "clinic" else list(self.threads),
    )
    monkeypatch.setattr("distributed.Client.persist", None)
    for predict in (model.predict, model.predict_proba, model.score):
        with pytest.raises(NoWorkersError, match=r"party 'clinic' has no worker.*bank-0"):
            predict(dataset)


@pytest.mark.slow
def test_what_cannot_be_predicted_from_is_named_by_row_and_columns(client, models, homes):
    values = X[:, 3:5].copy()
    values[1_007, 1] = np.nan
    names = [f"shop {j}" for j in range(2)]
    dml.write_dataset(
        homes["shop"] / "gap.zarr", values, TARGETS["two"], ids=IDS, feature_names=names,
        chunks=(N_ROWS, -1), overwrite=True,
    )  # fmt: skip
    stores = ["~/two.zarr", "~/gap.zarr", "~/two.zarr"]
    dataset = dml.open_dataset(stores, join="id", owners=OWNERS)
    with pytest.raises(DataError, match=r"infinity in '[^']+', first at row 7 of its block: fill"):
        models["two"].predict(dataset).compute()


@pytest.mark.slow
def test_without_a_client_all_is_lazy(models, homes):
    stores = [homes[owner] / "two.zarr" for owner in OWNERS]
    dataset = dml.open_dataset(stores, join="id", owners=OWNERS)
    assert all(owner.is_pinned for owner in dataset.owners)
    found = models["two"].predict(dataset)
    np.testing.assert_array_equal(found.compute(), models["two"].predict(named(models["two"])))


@pytest.mark.slow
@pytest.mark.usefixtures("client")
def test_a_local_runtime_predicts_in_the_client(models):
    dataset = owned("two")
    model = models["two"].set_params(runtime=dml.Runtime(client="local"))
    tasks = model.predict(dataset).__dask_graph__().to_dict().values()
    assert not any(isinstance(task, Future) for task in tasks)
    tasks = model.set_params(runtime=None).predict(dataset).__dask_graph__().to_dict().values()
    assert all(isinstance(task, Future) for task in tasks)
