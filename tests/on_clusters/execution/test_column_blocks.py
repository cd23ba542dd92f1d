"""Columns in several parts on a cluster: result of this process, few bytes sent, lost workers."""

from __future__ import annotations

from itertools import cycle

import dask.array as da
import numpy as np
import pytest
from distributed import wait
from sklearn.base import clone
from support import models
from support.clusters import kill, workers_of

import dask_dml as dml
from dask_dml.linear_model import Lasso, LogisticRegression, Ridge

pytestmark = pytest.mark.usefixtures("no_collector")

GRIDS = {
    "vertical": (1_000, 2),
    "vertical in row chunks": (250, 2),
    "hybrid": (170, 3),
    "one column each": (400, 1),
    "ragged": (330, 4),
}
MODELS = {
    "binary": (LogisticRegression(solver="block-newton"), "two"),
    "binary, lbfgs": (LogisticRegression(solver="lbfgs"), "two"),
    "multinomial": (LogisticRegression(C=0.5, solver="block-newton"), "three"),
    "balanced": (LogisticRegression(class_weight="balanced", solver="lbfgs"), "three"),
    "ridge": (Ridge(alpha=2.0, solver="block-newton"), "number"),
    "gd": (Ridge(alpha=2.0, solver="gd", max_iter=20), "number"),
}


def in_parts(values, chunks):
    return da.from_array(values, chunks=chunks)


def fit(model, runtime, *data):
    return type(model)(**model.get_params() | {"runtime": runtime}).fit(*data)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize(("grid", "name"), list(zip(cycle(GRIDS), MODELS, strict=False)))
def test_a_cluster_gives_the_local_result(client, problem, local, same_bits, grid, name):
    model, target = MODELS[name]
    model = clone(model).set_params(max_iter=6)  # Every round is compared.
    X = in_parts(problem.X, GRIDS[grid])
    y = problem.lazy(getattr(problem, target))
    weight = problem.lazy(problem.weight)
    same_bits(fit(model, None, X, y, weight), fit(model, local, X, y, weight))


# Nothing is certified to 1e-20: a fit goes on for as long as steps gain anything.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize(
    "name", ["ridge", "lasso", "logistic", "logistic, l1", "multinomial", "poisson"]
)
@pytest.mark.parametrize("dtype", [np.float64, np.float32])
def test_a_local_fit_finds_the_optimum_of_whole_rows(local, name, dtype):
    kind = models.MODELS[name]
    X, y, weight = models.make_data(kind.target, n=1_000, p=6)
    X = X.astype(dtype)
    model = clone(kind.ours).set_params(tol=1e-20, max_iter=500)
    whole = fit(model, local, X, y, weight)
    for chunks in GRIDS.values():
        fitted = fit(model, local, in_parts(X, chunks), in_parts(y, 250), weight)
        np.testing.assert_allclose(fitted.coef_, whole.coef_, rtol=0.0, atol=1e-8)
        np.testing.assert_allclose(fitted.intercept_, whole.intercept_, rtol=0.0, atol=1e-8)


@pytest.mark.slow
def test_persisted_column_blocks_stay_where_they_are(client, problem, local, same_bits):
    workers = workers_of(client)
    X = in_parts(problem.X, (1_000, 3))
    left, right = (
        client.persist(X[:, own], workers=[w], allow_other_workers=True)
        for own, w in zip((slice(3), slice(3, 6)), workers, strict=True)
    )
    wait([left, right])
    X = da.concatenate([left, right], axis=1)
    y = problem.lazy(problem.two, 1_000).persist()
    model = LogisticRegression(solver="lbfgs")
    fitted = fit(model, None, X, y)
    same_bits(fitted, fit(model, local, in_parts(problem.X, (1_000, 3)), y))
    assert set(fitted.history_["workers"]) == {2}


@pytest.mark.slow
def test_a_round_sends_scores_and_residuals_and_slices_and_little_else(client, local):
    rng = np.random.default_rng(0)
    n = 20_000
    p = 12
    X = rng.normal(size=(n, p)) + 1.0
    y = rng.integers(0, 2, n)
    parts = in_parts(X, (n, p // 2))
    model = LogisticRegression(solver="lbfgs").fit(parts, in_parts(y, n))
    needed = 2 * 8 * n + 2 * 8 * (p + 1)
    sent = model.history_["bytes"].to_numpy()
    assert np.all(sent <= 1.2 * needed)
    assert np.all(sent >= needed)


@pytest.mark.slow
def test_rows_that_are_together_send_no_scores(client):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(4_000, 6))
    y = rng.integers(0, 2, 4_000)
    model = LogisticRegression(solver="lbfgs").fit(in_parts(X, (1_000, 3)), in_parts(y, 1_000))
    assert model.history_["bytes"].max() < 8 * 1_000


def test_auto_brings_narrow_columns_together_and_says_why(client, problem, local, same_bits):
    X = in_parts(problem.X, (1_000, 3))
    y = problem.lazy(problem.two)
    fitted = LogisticRegression().fit(X, y)
    whole = LogisticRegression(runtime=local).fit(problem.X, problem.two)
    np.testing.assert_allclose(fitted.coef_, whole.coef_, rtol=1e-8)
    assert "brought together" in fitted.history_.attrs["layout"]
    assert fitted.history_.attrs["solver"] == "newton"


@pytest.mark.slow
def test_absolute_values_of_columns_that_stay(client, problem, local, same_bits, monkeypatch):
    monkeypatch.setattr("dask_dml._distributed.locality._ROUNDS", 0)
    X = in_parts(problem.X, (500, 3)).persist()
    y = problem.lazy(problem.number, 500).persist()
    wait([X, y])
    fitted = Lasso(alpha=0.1, tol=1e-12).fit(X, y)
    assert fitted.history_.attrs["solver"] == "proximal-lbfgs"
    whole = Lasso(alpha=0.1, tol=1e-12, runtime=local).fit(problem.X, problem.number)
    np.testing.assert_allclose(fitted.coef_, whole.coef_, atol=1e-8)
    assert fitted.gap_ <= 1e-8


@pytest.mark.slow
def test_more_than_fits_is_read_again_and_gives_an_identical_result(
    client, problem, local, same_bits, tmp_path, fill_memory
):
    dataset = dml.write_dataset(
        tmp_path / "v.zarr", problem.X, problem.two, layout="vertical", chunks=(500, 2)
    )
    model = LogisticRegression(solver="block-newton")
    here = fit(model, local, dataset)
    fill_memory()
    same_bits(fit(model, None, dataset), here)


@pytest.mark.slow
@pytest.mark.parametrize("solver", [pytest.param("lbfgs", marks=pytest.mark.slow), "block-newton"])
def test_a_lost_worker_does_not_change_the_model(
    client, problem, local, same_bits, on_round, solver
):
    X = in_parts(problem.X, (250, 2))
    y = problem.lazy(problem.two, 250)
    model = LogisticRegression(solver=solver, tol=1e-10)
    killing = on_round(2, lambda: kill(client, workers_of(client)[:1]))
    fitted = type(model)(**model.get_params() | {"callbacks": [killing]}).fit(X, y)
    assert killing.done
    same_bits(fitted, fit(model, local, X, y))
    assert "worker-lost" in set(fitted.faults_["kind"])


@pytest.mark.slow
@pytest.mark.stragglers
def test_long_rounds_are_not_taken_for_stuck_ones(client, problem, monkeypatch):
    """The worker with the targets has to wait for the others' columns in every round."""
    monkeypatch.setattr("dask_dml._distributed.round._WORKERS_S", 0.0)
    monkeypatch.setattr("dask_dml._distributed.round._TASKS_S", 0.001)
    monkeypatch.setattr("dask_dml._faults.recovery.retries._STRAGGLER_S", 0.0)
    X = in_parts(problem.X, GRIDS["vertical"])
    fitted = LogisticRegression(solver="lbfgs").fit(X, problem.lazy(problem.two, 1_000))
    assert set(fitted.history_["workers"]) == {2}
    assert "work-duplicated" not in set(fitted.faults_["kind"])
