"""SGD on shuffled rows gives the local result, whatever happens to the workers meanwhile."""

from __future__ import annotations

import os
import signal
import threading
from contextlib import suppress
from importlib import import_module

import dask
import dask.array as da
import numpy as np
import psutil
import pytest
from distributed import Client, LocalCluster
from support.networks import nn, require_torch
from support.sgd_grid import N_FEATURES, log_loss, make_maker, make_rows
from support.tiers import soak

import dask_dml as dml
from dask_dml.errors import ClusterError
from dask_dml.linear_model import SGDRegressor
from dask_dml.neural_network import TorchClassifier, TorchRegressor
from dask_dml.optimize import Minimizer

X, Y, _ = make_rows("Minimizer", "by target")
CHUNKS = (1_500, 0, 500, *[1_000] * 6)


@pytest.fixture(params=["by tasks", "through the cache", "persisted"])
def way(request, monkeypatch):
    if request.param == "through the cache":
        monkeypatch.setattr("dask_dml._distributed.shuffling._COPIES_EXCHANGED", np.inf)
    return request.param


def fit_bits(kind, X, runtime=None):
    if kind == "linear":
        return SGDRegressor(max_iter=2, tol=None, runtime=runtime).fit(X, Y).coef_.tobytes()
    if kind == "minimizer":
        model = Minimizer(log_loss, np.zeros(N_FEATURES + 1), solver="sgd", runtime=runtime)
        return model.fit(X, Y).theta_.tobytes()
    require_torch()
    model = TorchRegressor(make_maker("TorchRegressor"), epochs=2, runtime=runtime)
    return model.fit(X, Y).predict(np.eye(N_FEATURES)).tobytes()


@pytest.mark.slow(ci_cases=3)
def test_each_way_to_shuffle_gives_the_local_result(client, local, way, quiet):
    lazy = da.from_array(X, (CHUNKS, -1))
    expected = fit_bits("linear", lazy, local)
    assert fit_bits("linear", lazy.persist() if way == "persisted" else lazy) == expected


@pytest.mark.each_value
@pytest.mark.slow
@pytest.mark.parametrize("sent", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_worker_that_is_lost_during_the_shuffle_changes_nothing(
    client, local, way, sent, tmp_path
):
    marker = tmp_path / "struck"

    def read(block, block_id=None):
        with suppress(FileExistsError):
            if block_id[0] == 5:
                marker.mkdir()  # atomic, so that only one worker is lost
                os.kill(os.getpid(), sent)
        return block

    lazy = da.from_array(X, (CHUNKS, -1))
    expected = fit_bits("linear", lazy, local)
    stored = lazy.persist() if way == "persisted" else lazy
    pids = client.run(os.getpid).values()
    runtime = dml.Runtime(faults=dml.FaultPolicy(unreachable_s=4.0))
    try:
        assert fit_bits("linear", stored.map_blocks(read, meta=X[:0]), runtime) == expected
    finally:
        for pid in pids:
            with suppress(psutil.NoSuchProcess):
                psutil.Process(pid).resume()
    assert marker.exists()


@pytest.mark.slow
def test_workers_that_share_a_disk_share_the_reading(client, monkeypatch, tmp_path):
    monkeypatch.setattr("dask_dml._distributed.shuffling._COPIES_EXCHANGED", np.inf)
    log = tmp_path / "reads"

    def read(block):
        with log.open("a") as file:
            file.write(".")
        return block

    runtime = dml.Runtime()
    fit_bits("linear", da.from_array(X, (500, -1)).map_blocks(read, meta=X[:0]), runtime)
    assert 16 <= len(log.read_text()) <= 2 * 16  # Both may read a chunk at the same moment.


@pytest.mark.each_value
@pytest.mark.exhaustive
@pytest.mark.parametrize("n_workers", [1, soak(2), 3])
@pytest.mark.parametrize("kind", ["linear", "minimizer", "network"])
def test_the_number_of_workers_changes_nothing(kind, n_workers, local):
    lazy = da.from_array(X, (CHUNKS, -1))
    options = {"threads_per_worker": 1, "memory_limit": "2GiB", "dashboard_address": ":0"}
    with LocalCluster(n_workers=n_workers, **options) as cluster, Client(cluster):
        assert fit_bits(kind, lazy) == fit_bits(kind, lazy, local)


@pytest.mark.exhaustive
def test_a_costly_network_uses_the_cluster_and_sends_its_frozen_layers_once(own_client, local):
    require_torch()
    # On a busy machine, this import silences a worker for so long that its blocks are moved.
    own_client.run(lambda: import_module("torch._dynamo").__name__)
    body = nn().Sequential(nn().Linear(N_FEATURES, 1_500), nn().ReLU(), nn().Linear(1_500, 1_500))
    body.requires_grad_(False)
    trainable_bytes = 4 * (1_500 + 1) * 2

    def make_module():
        return nn().Sequential(body, nn().Linear(1_500, 2))

    model = TorchClassifier(make_module, epochs=3, early_stopping=True)
    with dask.config.set({"dml.small-bytes": "8 MB"}):
        history = model.fit(X[::8], Y[::8]).history_
    assert set(history["workers"]) == {2}
    assert history["bytes"].max() <= 2 * 3 * trainable_bytes
    found = model.predict_proba(X[:9])
    expected = model.set_params(runtime=local).fit(X[::8], Y[::8]).predict_proba(X[:9])
    np.testing.assert_array_equal(found, expected)


@pytest.mark.slow
def test_a_job_names_the_argument_that_cannot_be_pickled(client):
    torch = require_torch()
    lock = threading.Lock()

    def lr_scheduler(optimizer):
        return lock and torch.optim.lr_scheduler.StepLR(optimizer, 3)

    model = TorchRegressor(make_maker("TorchRegressor"), lr_scheduler=lr_scheduler)
    with pytest.raises(ClusterError, match="estimator's lr_scheduler cannot be pickled"):
        dml.submit(model, X, Y)
