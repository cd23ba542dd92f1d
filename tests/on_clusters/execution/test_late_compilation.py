"""A worker that finishes compiling later than the others is not taken for a slow one."""

from __future__ import annotations

import threading
from contextlib import contextmanager

import cloudpickle
import dask.array as da
import pytest
from support.clusters import workers_of

from dask_dml._distributed.load_balancer import WorkerSpeeds
from dask_dml._engine import compile_ahead
from dask_dml.linear_model import LogisticRegression


@contextmanager
def busy_compiler(client):
    """Keep the compiler of one worker busy, and yield that worker's address."""

    def list_when_released():
        compile_ahead.is_released.wait(timeout=120)
        return []

    workers = workers_of(client)[:1]
    client.run(lambda: setattr(compile_ahead, "is_released", threading.Event()), workers=workers)
    packed = cloudpickle.dumps(list_when_released)
    client.run(compile_ahead.compile_on_worker, packed, workers=workers, wait=False)
    try:
        yield workers[0]
    finally:
        client.run(lambda: vars(compile_ahead).pop("is_released").set(), workers=workers)


@pytest.mark.slow
@pytest.mark.parametrize("n_columns_per_chunk", [6, 3], ids=["rows", "grid"])
def test_a_worker_is_not_timed_while_it_compiles(client, problem, monkeypatch, n_columns_per_chunk):
    timed_by_round = []
    learn = WorkerSpeeds.learn

    def record_and_learn(speeds, measured, *others):
        timed_by_round.append(set(measured))
        learn(speeds, measured, *others)

    X = da.from_array(problem.X, chunks=(40, n_columns_per_chunk))
    y = problem.lazy(problem.two, rows=40)
    LogisticRegression().fit(X, y)  # so that the other worker has nothing left to compile
    monkeypatch.setattr(WorkerSpeeds, "learn", record_and_learn)
    with busy_compiler(client) as compiling_worker:
        model = LogisticRegression().fit(X, y)
    assert model.history_["workers"].iloc[0] == 2
    assert compiling_worker not in timed_by_round[0]
    assert timed_by_round[-1] >= set(workers_of(client)) - {compiling_worker}
