"""Random schedules of killed and stopped workers, the driver's among them, give the same model."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

import dask.array as da
import numpy as np
import pytest
from support.tiers import seeds

import dask_dml as dml
from dask_dml.callbacks import FitStarted, RoundEnded
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.linear_model import SGDClassifier

N_ROUNDS = 60
MAX_REPEATED_S = 30.0


def make_model(seed, **arguments):
    if seed % 2:
        return SGDClassifier(max_iter=N_ROUNDS, tol=None, **arguments)
    return HistGradientBoostingClassifier(max_iter=N_ROUNDS, early_stopping=False, **arguments)


def find_driver(dask_scheduler):
    board = dask_scheduler.plugins.get("dml-job-board")
    return next((job.worker for job in board._jobs.values()), "") if board else ""


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", seeds(2, in_soak=50))
def test_the_model_survives(client, cluster, local, seed):
    random = np.random.default_rng(seed)
    X = random.normal(size=(6_000, 8))
    y = X[:, 0] * X[:, 1] + X[:, 2] > 0
    data = da.from_array(X, chunks=(1_000, -1)), da.from_array(y, chunks=1_000)
    # Each fault is a round, a signal, and whether it hits the driver's worker. The first one does.
    rounds = sorted(random.integers(N_ROUNDS * 3 // 4, size=random.integers(1, 3)))
    signals = random.choice([signal.SIGKILL, signal.SIGSTOP], len(rounds))
    faults = [*zip(rounds, signals, [True, random.random() < 0.5], strict=False)]
    durations_s = {}
    repeated_s = []
    victims = []

    def strike(event):
        if isinstance(event, FitStarted):
            repeated_s.append(sum(s for n, s in durations_s.items() if n >= event.first_round))
        if not isinstance(event, RoundEnded):
            return
        durations_s[event.round] = event.result.seconds
        if faults and event.round >= faults[0][0]:
            driver = client.run_on_scheduler(find_driver)
            nannies = [n for n in cluster.workers.values() if n.pid and n.pid not in victims]
            _, signal_number, hits_driver = faults[0]
            for nanny in nannies:
                if driver and (nanny.worker_address == driver) == hits_driver:
                    victims.append(nanny.pid)
                    os.kill(nanny.pid, signal_number)
                    del faults[0]
                    break

    runtime = dml.Runtime(driver="worker")
    try:
        model = make_model(seed, runtime=runtime, callbacks=[strike]).fit(*data)
    finally:
        for pid in victims:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    expected = make_model(seed, runtime=local).fit(*data)
    np.testing.assert_array_equal(model.decision_function(X), expected.decision_function(X))
    assert "driver-lost" in set(model.faults_["kind"])
    assert max(repeated_s) <= MAX_REPEATED_S
