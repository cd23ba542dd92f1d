"""An asynchronous fit names the worker whose gradients are NaN, and none of its neighbors."""

from __future__ import annotations

import re
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from pkgutil import resolve_name
from unittest import mock

import numpy as np
import pytest
from distributed import get_worker
from support.audits import list_accused
from support.clusters import workers_of

import dask_dml as dml
from dask_dml.errors import FitError, IncompatibleError
from dask_dml.linear_model import LogisticRegression, SGDClassifier
from dask_dml.optimize import Minimizer

pytestmark = pytest.mark.slow

PLANS = {
    "server": {"consistency": "async"},
    "bounded": {"consistency": "bounded", "staleness": 1},
    "peers": {"topology": "peer-to-peer"},
    "hybrid": {"topology": "hybrid"},
}
BLOCK_EVALUATION = "dask_dml.linear_model._asynchronous.block_gradients.BlockEvaluation.__call__"


@pytest.fixture(params=PLANS)
def runtime(request):
    return dml.Runtime(**PLANS[request.param])


@pytest.fixture(params=[0, 1])
def faulty(request, client):
    """Each worker in turn, because one of them hosts the server or leads the group."""
    return workers_of(client)[request.param]


@contextmanager
def spoiling(client, worker, method, field, n_healthy_calls):
    """Make a field of a method's results NaN on one worker."""

    def start():
        healthy = resolve_name(method)
        calls = count()

        def spoilt(query, block):
            result = healthy(query, block)
            if next(calls) < n_healthy_calls:
                return result
            return replace(result, **{field: np.nan * getattr(result, field)})

        mock.patch(method, spoilt).start()

    client.run(start, workers=[worker])
    try:
        yield
    finally:
        client.run(mock.patch.stopall, workers=[worker])


def assert_named(worker, model, problem):
    with pytest.raises(FitError, match="NaN or infinite") as raised:
        model.fit(problem.lazy(problem.X), problem.lazy(problem.two))
    assert set(re.findall(r"tcp://[\d.]+:\d+", str(raised.value))) == {worker}
    assert raised.value.worker == worker


@pytest.mark.each_value
def test_gradients_that_are_nan_from_the_start(client, problem, runtime, faulty):
    request = "dask_dml._engine.solvers.linear_sums.request.Request.evaluate"
    with (
        spoiling(client, faulty, request, "gradient", n_healthy_calls=0),
        spoiling(client, faulty, BLOCK_EVALUATION, "gradient", n_healthy_calls=0),
    ):
        # The synchronous pass before the training shows the fault, so the fit can start again.
        model = LogisticRegression(runtime=runtime)
        model.fit(problem.lazy(problem.X), problem.lazy(problem.two))
    assert list_accused(model) == [faulty]
    expected = LogisticRegression().fit(problem.X, problem.two)
    np.testing.assert_allclose(model.coef_, expected.coef_, atol=1e-2)


def test_gradients_that_become_nan(client, problem, runtime, faulty):
    with spoiling(client, faulty, BLOCK_EVALUATION, "gradient", n_healthy_calls=5):
        assert_named(faulty, LogisticRegression(runtime=runtime), problem)


@pytest.mark.each_value
def test_sgd_updates_that_become_nan(client, problem, runtime, faulty):
    steps = "dask_dml.linear_model._objective.local_steps.LinearSteps.__call__"
    with spoiling(client, faulty, steps, "state", n_healthy_calls=1):
        assert_named(faulty, SGDClassifier(max_iter=20, tol=None, runtime=runtime), problem)


@pytest.mark.each_value
def test_updates_of_a_custom_loss_that_become_nan(client, problem, runtime, faulty):
    def squares(theta, X, y):
        residuals = X @ theta - y
        return 0.5 * residuals @ residuals, X.T @ residuals

    model = Minimizer(squares, np.zeros(problem.X.shape[1]), solver="sgd", runtime=runtime)
    steps = "dask_dml.optimize._objective.MiniBatchSteps.__call__"
    with spoiling(client, faulty, steps, "state", n_healthy_calls=1):
        assert_named(faulty, model, problem)


def test_a_custom_loss_that_is_nan_from_the_start(problem, faulty):
    def squares(theta, X, y):
        residuals = X @ theta - y
        factor = np.nan if get_worker().address == faulty else 1.0
        return 0.5 * residuals @ residuals, factor * X.T @ residuals

    runtime = dml.Runtime(consistency="async")
    model = Minimizer(squares, np.zeros(problem.X.shape[1]), solver="sgd", runtime=runtime)
    # One of the workers checks the loss before training starts.
    with pytest.raises((FitError, IncompatibleError), match=re.escape(faulty)):
        model.fit(problem.lazy(problem.X), problem.lazy(problem.two))
