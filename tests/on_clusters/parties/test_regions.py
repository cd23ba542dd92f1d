"""Two regions of two parties, each with a worker process of its own."""

import os
import signal

import dask
import numpy as np
import pytest
import sklearn.linear_model
import sklearn.metrics
from distributed import Client
from sklearn.base import clone
from support.clusters import start_cluster
from support.leaks import WatchedCluster, mark_values
from support.regions import (
    CUSTOMERS,
    FEATURES,
    MATCHED,
    PARTIES,
    REGIONS,
    open_regions,
    write_region,
)
from support.spies import ANY_WORKER
from support.tree_parties import assert_same_trees, disturb_a_tree

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DataWarning
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.metrics import evaluate
from dask_dml.model_selection import train_test_split

pytestmark = pytest.mark.exhaustive


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("regions")
    for region in REGIONS:
        write_region(folder, region)
    return folder


@pytest.fixture(scope="module")
def watched(tmp_path_factory):
    with (
        dask.config.set({"distributed.worker.memory.spill-compression": False}),
        start_cluster({}) as cluster,
        Client(cluster, set_as_default=False) as client,
    ):
        records = tmp_path_factory.mktemp("records")
        watched = WatchedCluster(client, records, dict.fromkeys(PARTIES, 1))
        yield watched
        for nanny in [*watched.nannies]:
            watched.remove(nanny)


@pytest.mark.parametrize("name", ["LogisticRegression", "Ridge", "PoissonRegressor"])
def test_the_model_is_that_of_the_pooled_table(watched, folder, name):
    solver = "cholesky" if name == "Ridge" else "newton-cholesky"
    pooled = getattr(sklearn.linear_model, name)(solver=solver, tol=1e-12)
    pooled.fit(FEATURES, MATCHED["late"])
    with watched.watch():
        dataset = open_regions(folder)
        model = getattr(dml.linear_model, name)(tol=1e-14).fit(dataset)
        assert model.score(dataset) == pytest.approx(pooled.score(FEATURES, MATCHED["late"]))
    np.testing.assert_allclose(model.coef_, pooled.coef_, atol=1e-6)


def test_a_split_is_evaluated_like_its_raw_rows(watched, folder):
    with watched.watch():
        dataset = open_regions(folder)
        train, test = train_test_split(dataset, stratify="late", random_state=0)
        model = LogisticRegression().fit(train.select(["plan"]))
        rows = MATCHED.set_index("id").loc[test.ids.compute()]
        assert evaluate(model, test) == pytest.approx(evaluate(model, rows, "late"))


@pytest.mark.parametrize("party", ["north_insurer", "south_bank"])
def test_a_killed_worker_does_not_change_the_model(watched, folder, on_round, party):
    with watched.watch():
        (nanny,) = watched.list_nannies(party)
        killing = on_round(3, lambda: os.kill(nanny.pid, signal.SIGKILL))
        expected = LogisticRegression().fit(open_regions(folder))
        model = LogisticRegression(callbacks=[killing]).fit(open_regions(folder))
    assert "worker-lost" in set(model.faults_["kind"])
    np.testing.assert_array_equal(model.coef_, expected.coef_)


@pytest.mark.parametrize("party", ["north_insurer", "south_bank"])
def test_trees_are_the_pooled_ones_despite_a_kill_and_need_no_foreign_value(
    watched, folder, monkeypatch, party
):
    model = HistGradientBoostingClassifier(max_iter=4, max_leaf_nodes=8)
    pooled = clone(model).fit(open_regions(folder, has_owners=False))
    with watched.watch():
        (nanny,) = watched.list_nannies(party)
        disturb_a_tree(monkeypatch, lambda: os.kill(nanny.pid, signal.SIGKILL))
        dataset = open_regions(folder)
        with pytest.warns(DataWarning, match="discloses the target"):
            probabilities = model.fit(dataset).predict_proba(dataset).compute()
    assert "worker-lost" in set(model.faults_["kind"])
    assert_same_trees(model, pooled)
    np.testing.assert_array_equal(probabilities, pooled.predict_proba(MATCHED))
    marks = [
        mark_values("features", f"{region}_{kind}", CUSTOMERS[column][rows])
        for region, rows in REGIONS.items()
        for kind, column in (("bank", "debt"), ("insurer", "claims"))
    ]
    assert not watched.list_sightings(marks)


def test_no_row_reaches_another_region_even_if_dask_copies_every_result(watched, folder):
    labels = MATCHED["late"].to_numpy()
    with watched.watch():
        dataset = open_regions(folder).select(["debt", "claims"])
        model = Ridge(fit_intercept=False, solver="lbfgs").fit(dataset)
        evaluate(model, dataset)
    scores = FEATURES[:, 1:3] * model.coef_
    predictions = scores.sum(axis=1)
    values = {
        "ids": MATCHED["id"].to_numpy(),
        "scores": scores,
        "residuals": (predictions - labels)[labels == 1],
        "predictions": predictions,
    }
    marks = [mark_values(kind, "north_bank", own[:100]) for kind, own in values.items()]
    seen = {
        (each.process, each.kind)
        for each in watched.list_sightings(marks)
        if each.process.startswith(("south", ANY_WORKER))
    }
    assert seen == {(ANY_WORKER, "predictions")}  # This also shows that the marks are right.
