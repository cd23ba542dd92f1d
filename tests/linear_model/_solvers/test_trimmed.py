"""Fits of ten workers, two of which send garbage instead of gradients."""

from __future__ import annotations

from dataclasses import replace
from functools import reduce
from operator import add

import dask.array as da
import numpy as np
import pytest
from sklearn.exceptions import ConvergenceWarning

import dask_dml as dml
from dask_dml._engine.local_executor import LocalExecutor
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.linear_model import Lasso, LogisticRegression
from dask_dml.linear_model._objective.queries import PerBlockQuery
from dask_dml.linear_model._objective.request import Request

RNG = np.random.default_rng(5)
N, WRONG = 20_000, (3, 7)
X = RNG.normal(size=(N, 8))
Y = (X @ RNG.normal(size=8) + RNG.logistic(size=N) > 0).astype(np.int64)
BLOCKS = da.from_array(X, chunks=(N // 10, -1)), da.from_array(Y, chunks=N // 10)

GARBAGE = {
    "not a number": lambda gradient: np.full_like(gradient, np.nan),
    "huge": lambda gradient: 1e6 * np.random.default_rng(0).normal(size=gradient.shape),
    "sign-flipped": lambda gradient: -10.0 * gradient,
}


@pytest.fixture(params=GARBAGE)
def ten_workers(request, monkeypatch):
    """Make a local fit that of ten workers with a block each."""
    spoil = GARBAGE[request.param]

    class TenWorkers(LocalExecutor):
        def ask(self, query, round=-1):
            if not isinstance(query, Request | PerBlockQuery):
                return super().ask(query, round)
            request = query if isinstance(query, Request) else query.request
            result = super().ask(PerBlockQuery(request), round)
            blocks = [
                replace(block, gradient=spoil(block.gradient)) if number in WRONG else block
                for number, block in enumerate(result.total.blocks)
            ]
            if isinstance(query, Request):
                return replace(result, total=reduce(add, blocks))
            names = tuple(f"worker-{number}" for number in range(10))
            return replace(result, total=replace(result.total, blocks=(*blocks,), workers=names))

    monkeypatch.setattr("dask_dml._base.runtime.LocalExecutor", TenWorkers)
    return request.param


def objective(model, rows=X):
    scores = model.decision_function(rows)
    losses = np.logaddexp(0.0, scores) - Y * scores
    return losses.sum() + 0.5 * float(np.sum(model.coef_**2))


@pytest.mark.sampled(2)
def test_a_trimmed_mean_ends_near_the_optimum(ten_workers):
    runtime = dml.Runtime(client="local", aggregation="trimmed-mean")
    model = LogisticRegression(runtime=runtime).fit(*BLOCKS)
    optimum = objective(LogisticRegression(tol=1e-12).fit(X, Y))
    assert 0.0 <= objective(model) / optimum - 1.0 <= 1e-2
    assert set(model.faults_["worker"]) == {f"worker-{number}" for number in WRONG}
    assert np.isnan(model.gap_)


def test_a_trimmed_mean_ends_near_the_optimum_of_collinear_columns():
    repeated = np.column_stack([X, 1e6 * X[:, 0], X[:, 1] - X[:, 2]])
    runtime = dml.Runtime(client="local", aggregation="trimmed-mean")
    model = LogisticRegression(runtime=runtime)
    model.fit(da.from_array(repeated, chunks=(N // 10, -1)), BLOCKS[1])
    optimum = objective(LogisticRegression(tol=1e-12).fit(repeated, Y), repeated)
    assert 0.0 <= objective(model, repeated) / optimum - 1.0 <= 1e-2


def test_blocks_that_are_too_small_for_a_trimmed_mean_are_named():
    rng = np.random.default_rng(0)
    rows = da.from_array(rng.normal(size=(200, 100)), chunks=(20, -1))
    target = da.from_array(rng.integers(0, 2, 200), chunks=20)
    model = LogisticRegression(runtime=dml.Runtime(client="local", aggregation="trimmed-mean"))
    with pytest.warns(ConvergenceWarning, match=r"too inexact.* larger chunks"):
        model.fit(rows, target)


@pytest.mark.slow
def test_a_sum_names_the_workers_that_disagree(ten_workers):
    names = r"worker-3 \(blocks 3\) disagree.* worker-7 \(blocks 7\) disagree.*trimmed-mean"
    model = LogisticRegression(runtime=dml.Runtime(client="local"))
    if ten_workers == "not a number":
        with pytest.raises(FitError, match=names):
            model.fit(*BLOCKS)
        return
    with pytest.warns(ConvergenceWarning, match=names):
        model.fit(*BLOCKS)
    assert set(model.faults_["worker"]) == {f"worker-{number}" for number in WRONG}


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("model", "match"),
    [
        (Lasso(), "objective of this Lasso needs synchronous sums.* trimmed-mean"),
        (LogisticRegression(), "at least 4, found 1: give a dask array .* smaller chunks"),
    ],
)
def test_models_that_need_exact_sums_are_refused(model, match):
    model.set_params(runtime=dml.Runtime(client="local", aggregation="trimmed-mean"))
    with pytest.raises(IncompatibleError, match=match):
        model.fit(X[:100], Y[:100])


def test_trimmed_means_need_workers_in_step():
    with pytest.raises(IncompatibleError, match="consistency='async'"):
        dml.Runtime(aggregation="trimmed-mean", consistency="async")


def test_blocks_without_rows_do_not_disagree():
    chunks = (N // 4,) * 4 + (0,)
    blocks = da.from_array(X, chunks=(chunks, -1)), da.from_array(Y, chunks=(chunks,))
    runtime = dml.Runtime(client="local", aggregation="trimmed-mean")
    model = LogisticRegression(runtime=runtime).fit(*blocks)
    assert model.faults_.empty
    assert objective(model) < 1.01 * objective(LogisticRegression().fit(X, Y))
