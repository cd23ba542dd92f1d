"""A client that reaches only the scheduler, through a slow tunnel, gets the same models."""

from __future__ import annotations

import pickle
import threading

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from distributed import Client
from sklearn.pipeline import make_pipeline
from support.tunnel import can_unshare, start_far_cluster

import dask_dml as dml
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import FitError, PerformanceWarning
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.preprocessing import StandardScaler, TableVectorizer

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def far(tmp_path_factory):
    if not can_unshare():
        pytest.skip("needs permission to create a network namespace")
    with start_far_cluster(tmp_path_factory.mktemp("far"), n_workers=3) as cluster:
        yield cluster


@pytest.fixture
def laptop(far):
    far.restore()
    with Client(far.address) as client:
        yield client


@pytest.fixture
def data():
    X = da.random.default_rng(0).normal(size=(24_000, 28), chunks=(4_000, 28))
    return X, da.sin(3 * X[:, 0]) + X[:, 1] * X[:, 2] > 0


def test_histograms_stay_in_the_cluster(far, laptop, data, local):
    trees = {"max_iter": 3, "max_leaf_nodes": 63, "early_stopping": False}
    before = far.n_bytes
    model = HistGradientBoostingClassifier(**trees).fit(*data)
    assert far.n_bytes - before < 2 * len(pickle.dumps(model)) + 300_000
    assert model.history_.attrs["driver"] == "worker"
    rows = [each.compute(scheduler="sync") for each in data]
    expected = HistGradientBoostingClassifier(**trees, runtime=local).fit(*rows)
    np.testing.assert_array_equal(model.predict_proba(rows[0]), expected.predict_proba(rows[0]))


def test_a_pipeline_on_filtered_parquet_files(laptop, problem, local, tmp_path, monkeypatch):
    table = pd.DataFrame(problem.X, columns=[*"abcdef"]).assign(kind=problem.three, y=problem.two)
    dd.from_pandas(table, npartitions=5).to_parquet(tmp_path / "table")
    frame, table = (t[t["a"] > 0.4] for t in (dd.read_parquet(tmp_path / "table"), table))
    columns = [*"bcd", "kind"]

    def make(runtime):
        scaler = StandardScaler(with_mean=False)
        return make_pipeline(TableVectorizer(), scaler, LogisticRegression(runtime=runtime))

    model, expected = make(None).fit(frame[columns], frame["y"]), make(local)
    expected.fit(table[columns], table["y"])
    assert model[-1].history_.attrs["driver"] == "worker"
    np.testing.assert_allclose(model[-1].coef_, expected[-1].coef_, atol=1e-6)
    monkeypatch.chdir(tmp_path)
    assert "kind=a" in TableVectorizer().fit("table").get_feature_names_out()


def test_a_driver_in_the_client_uses_tasks_and_names_the_closed_link(laptop, problem):
    data = problem.lazy(problem.X), problem.lazy(problem.two)
    model = LogisticRegression(solver="lbfgs", runtime=dml.Runtime(driver="client")).fit(*data)
    assert model.history_.attrs["driver"] == "client"
    assert "slow link: the client cannot connect to the workers" in str(model.diagnose())


def test_an_estimator_that_cannot_be_pickled_is_driven_from_here(laptop, problem):
    model = Ridge()
    model.lock = threading.Lock()
    with pytest.warns(PerformanceWarning, match="driven from this process.*cannot be pickled"):
        model.fit(problem.lazy(problem.X), problem.number)
    assert model.history_.attrs["driver"] == "client"


def test_a_fit_survives_a_dropped_link(far, laptop, data, descent, local, same_bits, on_round):
    def cut():
        far.cut()
        threading.Timer(3.0, far.restore).start()

    model = descent(callbacks=[on_round(0, cut)]).fit(*data)
    assert laptop.submit(abs, -1).result() == 1
    same_bits(model, descent(runtime=local).fit(*data))


def test_if_the_link_stays_down_the_error_says_how_to_fetch_the_model(far, data, descent, on_round):
    far.restore()
    runtime = dml.Runtime(faults=dml.FaultPolicy(wait_for_workers_s=2.0))
    with (
        Client(far.address, timeout=2),
        pytest.raises(FitError, match=r"dask_dml.attach\('.*'\).result\(\)") as raised,
    ):
        descent(runtime=runtime, callbacks=[on_round(0, far.cut)]).fit(*data)
    far.restore()
    with Client(far.address):
        assert dml.attach(str(raised.value).split("'")[1]).result().gap_ < 1e-8


def test_target_means_are_cross_fitted_near_the_workers(laptop):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"user": [f"u{each}" for each in rng.integers(1500, size=6000)]})
    table["y"] = rng.normal(size=len(table))
    rows = dd.from_pandas(table, npartitions=3)
    features = TableVectorizer(fold_by=None).fit_transform(rows[["user"]], rows["y"]).compute()
    assert abs(features["user: target mean"].corr(table["y"])) < 0.06
    model = dml.submit(
        make_pipeline(TableVectorizer(fold_by=None), Ridge()), rows[["user"]], rows["y"]
    ).result()
    assert np.std(model.predict(table[["user"]])) < 0.1
