"""Small problems are fitted in this process, with the result that the cluster would give."""

from __future__ import annotations

import dask
import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import xarray as xr
from dask.delayed import delayed
from distributed import Client
from support.clusters import workers_of

import dask_dml as dml
from dask_dml import privacy
from dask_dml.cluster import KMeans
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DaskDMLError, NoWorkersError
from dask_dml.linear_model import LogisticRegression, LogisticRegressionCV, SGDClassifier
from dask_dml.model_selection import GridSearchCV
from dask_dml.recommendation import ALS


@pytest.fixture
def small():
    with dask.config.set({"dml.small-bytes": 1_000_000}):
        yield


@pytest.fixture
def default_limits(monkeypatch):
    """Apply the default rule, but as if no data were small enough to be fetched."""
    monkeypatch.setattr("dask_dml._distributed.locality._SMALL_BYTES", "0 B")
    with dask.config.set({"dml.small-bytes": None}):
        yield


def is_on_cluster(model):
    return model.history_.attrs["where"] == "on a cluster"


def test_no_model_sends_data_in_memory_to_a_local_cluster(
    client, problem, default_limits, monkeypatch, tmp_path
):
    monkeypatch.setattr("dask_dml._distributed.locality._CORE_BYTES", 0)
    monkeypatch.setattr("dask_dml._distributed.locality._CLUSTER_COST", 0)
    data = problem.X, problem.two
    table = pd.DataFrame({"user": np.arange(600) % 7, "item": np.arange(600) % 2})
    schema = {"user": (0.0, 7.0), "item": [0, 1]}
    n_tasks = client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.n_tasks)
    models = [
        LogisticRegression(solver="lbfgs").fit(*data),
        LogisticRegressionCV(Cs=2, cv=2).fit(X=problem.X, y=problem.two),
        SGDClassifier(max_iter=2, tol=None).fit(
            xr.DataArray(problem.X), pa.chunked_array([problem.two])
        ),
        HistGradientBoostingClassifier(max_iter=2).fit(*data),
        ALS(n_factors=2, max_iter=1).fit(table),
        KMeans(2).fit(problem.X),
    ]
    models[-1].score(problem.X)
    private = privacy.PrivateTable(table, schema, ledger=tmp_path / "ledger", epsilon=1.0)
    privacy.LogisticRegression(epsilon=1.0).fit(private, "item")
    assert client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.n_tasks) == n_tasks
    for model in models:
        assert model.history_.attrs["where"].startswith("in this process, faster than a cluster")


@pytest.mark.parametrize(
    ("n_threads", "core_bytes", "is_sent"),
    [(17, 6_000, True), (16, 6_000, False), (200, 7_001, False)],
)
def test_data_in_memory_is_sent_if_it_and_the_cluster_are_large(
    client, problem, default_limits, monkeypatch, n_threads, core_bytes, is_sent
):
    monkeypatch.setattr("dask_dml._distributed.locality.n_cores", lambda: 8)
    monkeypatch.setattr("dask_dml._distributed.locality._CORE_BYTES", core_bytes)
    with Client(client.scheduler.address) as by_address:
        threads = dict(zip(workers_of(client), [1, n_threads - 1], strict=True))
        monkeypatch.setattr(by_address, "nthreads", lambda: threads)
        assert is_on_cluster(LogisticRegression().fit(problem.X, problem.two)) == is_sent  # 56 kB


def test_the_rule_for_data_in_memory_leaves_other_calls_alone(client, problem, default_limits):
    data = problem.X, problem.two
    inner = LogisticRegression()

    def fit_lazily(event):
        if isinstance(event, dml.callbacks.FitStarted):
            inner.fit(*map(problem.lazy, data))

    assert not is_on_cluster(LogisticRegression(callbacks=[fit_lazily]).fit(*data))
    assert is_on_cluster(inner)
    assert is_on_cluster(LogisticRegression(runtime=dml.Runtime(client)).fit(*data))
    search = GridSearchCV(LogisticRegression(), {"C": [1.0]}, cv=2).fit(*data)
    assert is_on_cluster(search.best_estimator_)


@pytest.mark.slow(quick_cases=2)
@pytest.mark.parametrize("given", ["numpy", "persisted", "lazy"])
def test_a_small_problem_is_fetched_and_gives_an_identical_result(client, problem, small, given):
    X = problem.X
    y = problem.two
    weight = problem.weight
    if given != "numpy":
        X, y, weight = (problem.lazy(values) for values in (X, y, weight))
    if given == "persisted":
        X, y, weight = client.persist([X, y, weight])
    fitted = LogisticRegression().fit(X, y, weight)
    assert fitted.history_.attrs["where"].startswith("in this process, faster than a cluster: ")
    assert set(fitted.history_["workers"]) == {1}
    spread = LogisticRegression(runtime=dml.Runtime(client=client)).fit(X, y, weight)
    assert spread.history_.attrs["where"] == "on a cluster"
    assert fitted.coef_.tobytes() == spread.coef_.tobytes()
    assert fitted.gap_ == spread.gap_


def test_large_data_and_lazy_fits_with_a_solver_stay_on_the_cluster(client, problem, small):
    data = problem.X, problem.two
    with_solver = LogisticRegression(solver="lbfgs").fit(*map(problem.lazy, data))
    assert with_solver.history_.attrs["where"] == "on a cluster"
    with dask.config.set({"dml.small-bytes": problem.X.nbytes - 1}):
        assert LogisticRegression().fit(*data).history_.attrs["where"] == "on a cluster"


def test_a_small_problem_goes_to_the_workers_that_its_caller_has_chosen(client, problem, small):
    data = problem.X, problem.two
    with dask.annotate(workers=list(workers_of(client))[:1]):
        assert LogisticRegression().fit(*data).history_.attrs["where"] == "on a cluster"
    with dask.annotate(resources={"GPU": 1}), pytest.raises(NoWorkersError, match="GPU"):
        LogisticRegression().fit(*data)
    with dask.annotate(resources={"GPU": 1}):
        lazy = [problem.lazy(values) + 0 for values in data]
    with pytest.raises(NoWorkersError, match="GPU"):
        LogisticRegression().fit(*lazy)


def test_the_limit_for_small_data_may_have_a_unit_and_errors_name_the_setting(client, problem):
    model = LogisticRegression()
    data = (problem.X, problem.two)
    with dask.config.set({"dml.small-bytes": "1 MB"}):
        assert model.fit(*data).history_.attrs["where"].startswith("in this process")
    for wrong in ("8,000,000", float("inf")):
        with (
            dask.config.set({"dml.small-bytes": wrong}),
            pytest.raises(ValueError, match=rf"dml\.small-bytes .* {wrong!r}, .* like '8 MB'"),
        ):
            model.fit(*data)


def test_a_fit_on_the_cluster_reports_rows_that_cannot_be_computed(client, problem, small):
    def broken():
        raise OSError("the disk is gone")

    chunk = dask.array.from_delayed(delayed(broken)(), problem.X.shape, problem.X.dtype)
    with pytest.raises((DaskDMLError, OSError), match="the disk is gone"):
        LogisticRegression().fit(chunk, dask.array.from_array(problem.two, chunks=-1))
