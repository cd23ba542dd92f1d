"""A worker that finishes compiling later than the others is not taken for a slow one."""

from __future__ import annotations

import threading

import cloudpickle
import dask.array as da
import pytest
from support.clusters import workers_of

from dask_dml._distributed.load_balancer import WorkerSpeeds
from dask_dml._engine import compile_ahead
from dask_dml.linear_model import LogisticRegression


@pytest.fixture
def compiling_worker(client):
    """The address of a worker whose compiler is busy until the end of the test."""

    def list_when_released():
        compile_ahead.is_released.wait(timeout=120)
        return []

    workers = workers_of(client)[:1]
    client.run(lambda: setattr(compile_ahead, "is_released", threading.Event()), workers=workers)
    packed = cloudpickle.dumps(list_when_released)
    client.run(compile_ahead.compile_on_worker, packed, workers=workers, wait=False)
    yield workers[0]
    client.run(lambda: vars(compile_ahead).pop("is_released").set(), workers=workers)


@pytest.mark.slow
@pytest.mark.parametrize("n_columns_per_chunk", [6, 3], ids=["rows", "grid"])
def test_a_worker_is_not_timed_while_it_compiles(
    client, compiling_worker, problem, monkeypatch, n_columns_per_chunk
):
    timed_by_round = []
    learn = WorkerSpeeds.learn

    def record_and_learn(speeds, measured, *others):
        timed_by_round.append(set(measured))
        learn(speeds, measured, *others)

    monkeypatch.setattr(WorkerSpeeds, "learn", record_and_learn)
    X = da.from_array(problem.X, chunks=(40, n_columns_per_chunk))
    model = LogisticRegression().fit(X, problem.lazy(problem.two, rows=40))
    assert model.history_["workers"].iloc[0] == 2
    assert compiling_worker not in timed_by_round[0]
    assert timed_by_round[-1] >= set(workers_of(client)) - {compiling_worker}
