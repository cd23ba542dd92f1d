"""Custom queries, losses, networks and recommenders give the local result, also after a kill."""

from __future__ import annotations

import os
import signal

import dask.array as da
import dask.dataframe as dd
import numpy as np
import pytest
from sklearn.datasets import load_digits
from support.custom import OneQuery, make_interactions, make_survival, weibull
from support.networks import make_convolutional, require_torch
from support.tiers import soak

import dask_dml as dml
from dask_dml.errors import IncompatibleError
from dask_dml.neural_network import TorchClassifier
from dask_dml.optimize import Minimizer
from dask_dml.recommendation import ALS, ranking_metrics

X, Y = make_survival(4_000)
LAZY = da.from_array(X, (500, -1))


@pytest.fixture
def kill(client, on_round):
    """A callback that kills a worker after the third round."""
    pid = min(client.run(os.getpid).values())
    return on_round(2, lambda: os.kill(pid, signal.SIGKILL))


@pytest.mark.slow
def test_a_query_of_some_blocks_sums_lists_by_tasks_and_by_rpc(client, local):
    model = OneQuery(function=lambda block: [block.X.sum(), 1], blocks=(1, 2, 6), max_iter=3)
    found = model.fit(LAZY).total_
    assert found == model.set_params(runtime=local).fit(LAZY).total_
    assert found == [pytest.approx(X[500:1500].sum() + X[3000:3500].sum()), 3]


@pytest.mark.slow
@pytest.mark.parametrize(("solver", "driver"), [("lbfgs", "worker"), ("sgd", "client")])
def test_a_custom_loss_gives_an_identical_result_after_a_kill(client, local, kill, solver, driver):
    model = Minimizer(weibull, np.zeros(5), solver=solver, runtime=local)
    expected = model.fit(LAZY, Y).theta_
    model.set_params(runtime=dml.Runtime(driver=driver), callbacks=[kill])
    np.testing.assert_array_equal(model.fit(LAZY, Y).theta_, expected)
    assert kill.done


@pytest.mark.slow
def test_a_faulty_loss_is_refused_on_a_worker_too(client):
    with pytest.raises(IncompatibleError, match="not means"):
        Minimizer(lambda t, X, y: (t @ X.mean(0) + 1, X.mean(0)), np.ones(4)).fit(LAZY)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan",
    [
        soak({"consistency": "async"}),
        {"consistency": "async", "transport": "udp", "compression": "int8"},
        {"consistency": "bounded", "staleness": 2, "transport": "mq"},
        {"topology": "hybrid"},
        soak({"topology": "peer-to-peer", "transport": "mq"}),
        {"topology": "peer-to-peer"},
    ],
    ids=lambda plan: "-".join(map(str, plan.values())),
)
def test_sgd_without_a_driver_converges_although_a_worker_dies(client, local, plan, tmp_path):
    marker = str(tmp_path / "killed")
    client_pid = os.getpid()

    def deadly(theta, X, y):
        if theta[0] > 0.8 and os.getpid() != client_pid and not os.path.lexists(marker):
            try:
                os.mkdir(marker)  # noqa: PTH102 - atomic, so that only one worker dies
                os.kill(os.getpid(), signal.SIGKILL)
            except FileExistsError:
                pass
        return weibull(theta, X, y)

    model = Minimizer(deadly, np.zeros(5), solver="sgd", runtime=dml.Runtime(**plan)).fit(LAZY, Y)
    lowest = Minimizer(weibull, np.zeros(5), runtime=local).fit(X, Y).loss_
    assert weibull(model.theta_, X, Y)[0] / len(X) == pytest.approx(lowest, rel=2e-3)
    assert (tmp_path / "killed").is_dir()


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["client", "worker"])
def test_als_gives_an_identical_result_after_a_kill(client, local, kill, monkeypatch, driver):
    table = make_interactions()
    expected = ALS(value="value", max_iter=5, runtime=local).fit(table)
    monkeypatch.setattr("dask_dml.recommendation._als._CHUNK_ENTRIES", 1_000)
    frame = dd.from_pandas(table, npartitions=3)
    runtime = dml.Runtime(driver=driver)
    model = ALS(value="value", max_iter=5, callbacks=[kill], runtime=runtime).fit(frame)
    np.testing.assert_array_equal(model.user_factors_, expected.user_factors_)
    assert kill.done
    found = ranking_metrics(model.recommend(5), frame)
    assert found == ranking_metrics(expected.recommend(5).compute(), table)


@pytest.mark.exhaustive
def test_a_network_gives_an_identical_result_after_a_kill(client, local, kill):
    require_torch()
    digits = load_digits()
    images = da.from_array(digits.images[:, None], (150, -1, -1, -1))
    model = TorchClassifier(make_convolutional, epochs=3, runtime=local)
    expected = model.fit(images, digits.target).predict_proba(digits.images[:, None])
    model.set_params(runtime=None, callbacks=[kill]).fit(images, digits.target)
    np.testing.assert_array_equal(model.predict_proba(digits.images[:, None]), expected)
    np.testing.assert_allclose(model.predict_proba(images).compute(), expected, atol=1e-5)
    assert kill.done
