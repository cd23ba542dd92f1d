"""Sparse models on a cluster: their traffic, their snapshots, and their datagrams."""

from __future__ import annotations

import os
import signal

import numpy as np
import pytest
from sklearn.base import clone
from support.hashed import compute_objective, in_blocks, make_hashed

import dask_dml as dml
from dask_dml.callbacks import RoundEnded
from dask_dml.errors import PerformanceWarning
from dask_dml.linear_model import LogisticRegression, SGDClassifier

pytestmark = pytest.mark.slow

X, SCORES = make_hashed(8_000, 2**22)
Y = SCORES > 0
DATA = in_blocks(X, Y, 2_000)


def make_model(max_iter, transport="tcp", **options):
    runtime = dml.Runtime(consistency="async", transport=transport)
    return SGDClassifier(
        "log_loss", alpha=1e-3, max_iter=max_iter, tol=None, runtime=runtime, **options
    )


def check_objective(model, local):
    undisturbed = clone(model).set_params(runtime=local, callbacks=(), checkpoint=None).fit(*DATA)
    assert compute_objective(model, X, Y) < 1.003 * compute_objective(undisturbed, X, Y)


def kill_once(pids, n_iter):
    def kill(event):
        while isinstance(event, RoundEnded) and event.n_iter >= n_iter and pids:
            os.kill(pids.pop(), signal.SIGKILL)

    return kill


@pytest.mark.parametrize("transport", ["tcp", "udp"])
def test_a_pull_and_a_push_take_a_few_bytes_for_each_key_of_the_block(client, local, transport):
    model = make_model(20, transport, shuffle=False).fit(*DATA)
    n_keys = sum(
        len(np.unique(X[first : first + 2_000].indices)) for first in range(0, len(Y), 2_000)
    )
    assert 8 < model.history_["bytes"].sum() / (20 * n_keys) < 40
    check_objective(model, local)


@pytest.mark.parametrize(
    "model", [LogisticRegression(), SGDClassifier(max_iter=5, tol=None)], ids=["exact", "sgd"]
)
def test_a_synchronous_fit_is_identical_after_a_kill(client, local, model):
    kill = kill_once([min(client.run(os.getpid).values())], n_iter=2)
    fitted = clone(model).set_params(runtime=dml.Runtime(client), callbacks=[kill]).fit(*DATA)
    assert "worker-lost" in set(fitted.faults_["kind"])
    np.testing.assert_array_equal(
        fitted.coef_, clone(model).set_params(runtime=local).fit(*DATA).coef_
    )


def test_the_loss_of_all_hosts_is_reported_and_costs_no_accuracy(client, local):
    kill = kill_once(list(client.run(os.getpid).values()), n_iter=20)
    model = make_model(100, callbacks=[kill]).fit(*DATA)
    (action,) = model.faults_.query("kind == 'parameters-lost'")["action"]
    assert "returned to its snapshot after epoch" in action
    check_objective(model, local)


def test_a_fit_resumes_from_the_snapshot_in_its_checkpoint(client, local, tmp_path):
    def stop(event):
        if isinstance(event, RoundEnded) and event.n_iter == 20:
            raise InterruptedError

    model = make_model(100, checkpoint=tmp_path / "state", callbacks=[stop])
    with pytest.raises(InterruptedError):
        model.fit(*DATA)
    events = []
    model.set_params(callbacks=[events.append]).fit(*DATA)
    assert next(event for event in events if isinstance(event, RoundEnded)).n_iter > 10
    assert model.history_["n_iter"].tolist() == list(range(1, 101))
    assert "checkpoint-resumed" in set(model.faults_["kind"])
    check_objective(model, local)
    np.testing.assert_array_equal(clone(model).fit(*DATA).coef_, model.coef_)  # nothing left to do


def test_updates_that_are_too_large_for_udp_are_reported(client):
    wide, scores = make_hashed(20_000, 2**20, n_ids=2**20)
    with pytest.warns(PerformanceWarning, match="uses TCP instead, since an update has"):
        make_model(1, "udp").fit(*in_blocks(wide, scores > 0, 10_000))
