"""Trees are identical on any workers, and after any loss."""

from __future__ import annotations

from dataclasses import astuple

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pytest
from distributed import Client, LocalCluster, get_worker
from support import clusters
from support.bits import same_bits
from support.tiers import seeds

import dask_dml as dml
from dask_dml.chaos import compare
from dask_dml.ensemble import HistGradientBoostingClassifier, RandomForestClassifier


@pytest.fixture(scope="module")
def rows():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(20_000, 6))
    y = np.searchsorted([-0.5, 0.5], X[:, 0] * X[:, 1] + rng.normal(size=20_000) / 2)
    return da.from_array(X, chunks=(1_000, 6)), da.from_array(y, chunks=1_000)


def fit(rows, **settings):
    """Return the trees of a fit, and its curves."""
    model = HistGradientBoostingClassifier(max_iter=4, subsample=0.8, **settings).fit(*rows)
    ensemble = model._ensemble
    return *astuple(ensemble.trees), ensemble.baseline, model.train_score_, model.validation_score_


def grow_forest(rows):
    """Return the trees of a forest, five of which grow at a time, and its score."""
    model = RandomForestClassifier(10, max_leaf_nodes=600).fit(*rows)
    return *astuple(model._ensemble.trees), model.oob_score_


@pytest.fixture(scope="module")
def expected(rows, local):
    return fit(rows, runtime=local)


def test_trees_are_identical_on_a_cluster(client, rows, expected):
    assert same_bits(fit(rows), expected)


@pytest.mark.usefixtures("client")
def test_a_lazy_validation_set_stays_on_the_workers(rows, local):
    def read(chunk):
        get_worker()  # This raises in the client.
        return chunk

    X, y = (array[:4_000] for array in rows)
    model = HistGradientBoostingClassifier(max_iter=3, max_leaf_nodes=3, scoring="roc_auc_ovr")
    scores = model.fit(X, y, X_val=X.map_blocks(read, meta=X._meta), y_val=y).validation_score_
    model.set_params(runtime=local).fit(X, y, X_val=X, y_val=y)
    assert same_bits(scores, model.validation_score_)


@pytest.mark.slow
@pytest.mark.parametrize(("n_workers", "threads"), [(1, 2), (4, 1)])
def test_trees_do_not_depend_on_workers_and_threads(rows, expected, n_workers, threads):
    with (
        LocalCluster(
            n_workers=n_workers,
            threads_per_worker=threads,
            processes=False,
            dashboard_address=":0",
        ) as cluster,
        Client(cluster),
    ):
        assert same_bits(fit(rows), expected)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2, in_soak=100))
def test_trees_are_identical_while_workers_are_killed_and_stopped(client, rows, seed):
    X, y = rows
    two = X, (y > 1).astype(np.int8)  # fewer trees, so that faults come at more moments of a fit
    grow = grow_forest if seed % 4 == 1 else fit
    (trial,) = compare(lambda _: grow(two), client, seeds=[seed], length_s=3.0)
    assert trial.is_same, trial


@pytest.mark.slow
def test_the_tabular_pipeline_is_the_same_while_workers_are_killed(client, rows, local):
    table = dd.from_dask_array(rows[0][:3_000], columns=list("abcdef"))
    table["g"] = (100 * table["a"]).round().astype(str)

    def predict(runtime):
        model = dml.tabular_pipeline("classifier", runtime=runtime)
        model[-1].set_params(max_iter=10)
        return model.fit(table, table["a"] > table["b"]).predict_proba(table.head(100))

    (trial,) = compare(lambda _: predict(dml.Runtime(client)), client, seeds=[0], length_s=3.0)
    assert trial.is_same, trial
    assert same_bits(predict(dml.Runtime(client)), predict(local))


@pytest.mark.slow
@pytest.mark.parametrize("n_rounds_left", [12, 3], ids=["before the refit", "during it"])
def test_a_refit_survives_a_lost_worker_and_lists_it(client, rows, local, n_rounds_left):
    table = dd.from_dask_array(rows[0][:3_000], columns=list("abcdef"))
    table["shop"] = (10 * table["c"]).round()
    arguments = {"time": "d", "groups": "shop", "max_iter": 8}
    expected = dml.tabular_pipeline("regressor", runtime=local, **arguments).fit(table, table["a"])

    def kill(event):
        if getattr(event, "round", None) == len(expected[-1].history_) - n_rounds_left:
            clusters.kill(client, [min(event.result.busy_s)])

    runtime = dml.Runtime(client)
    model = dml.tabular_pipeline("regressor", runtime=runtime, callbacks=[kill], **arguments)
    model.fit(table, table["a"])
    assert same_bits(model.predict(table.head(100)), expected.predict(table.head(100)))
    assert "worker-lost" in set(model[-1].faults_["kind"])
