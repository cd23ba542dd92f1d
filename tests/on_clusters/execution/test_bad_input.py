"""Fits that cannot succeed on a cluster end with an error that names the cause and its place."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
import uuid
from contextlib import ExitStack, contextmanager

import dask
import numpy as np
import pytest
from distributed import Client, LocalCluster
from distributed import Event as ClusterEvent
from support.audits import list_accused
from support.clusters import workers_of
from support.memory import list_buffered

import dask_dml as dml
from dask_dml._engine.loop import FitStarted
from dask_dml._utils.compat.distributed import fetch_workers
from dask_dml.errors import (
    ClusterError,
    CorruptChunkError,
    DataError,
    FitError,
    NoWorkersError,
    WorkerPackageError,
)
from dask_dml.linear_model import (
    LassoCV,
    LogisticRegression,
    LogisticRegressionCV,
    SGDClassifier,
    SGDRegressor,
)


@pytest.mark.slow
@pytest.mark.parametrize(("bad", "persisted"), [(np.nan, False), (-np.inf, True)])
def test_values_that_are_not_finite_are_found(client, problem, bad, persisted):
    values = problem.X.copy()
    values[300, 4] = bad
    X = problem.lazy(values)
    y = problem.lazy(problem.two)
    if persisted:
        X, y = client.persist([X, y])
    kind = "NaN" if np.isnan(bad) else "infinity"
    with pytest.raises(DataError, match=rf"{kind} in block 2, column 4 \('x4'\).*row 44 "):
        LogisticRegression().fit(X, y)
    client.cancel([X, y])


@pytest.mark.slow
@pytest.mark.parametrize("resident", [True, False], ids=["resident", "streamed"])
def test_a_corrupt_chunk_is_named(client, problem, tmp_path, fill_memory, resident):
    store = tmp_path / "rows.zarr"
    dataset = dml.write_dataset(store, problem.X, problem.two, chunks=(128, 6))
    if not resident:
        fill_memory()
    (chunk,) = (path for path in store.rglob("*") if path.as_posix().endswith("X/c/5/0"))
    content = bytearray(chunk.read_bytes())
    content[len(content) // 2] ^= 1
    chunk.write_bytes(bytes(content))
    with pytest.raises(CorruptChunkError) as raised:
        LogisticRegression().fit(dataset)
    assert "rows.zarr" in str(raised.value)
    assert re.search(r"\b5\b", str(raised.value))
    assert "X" in str(raised.value)


def test_no_workers():
    runtime = dml.Runtime(faults=dml.FaultPolicy(wait_for_workers_s=0.1))
    with (
        LocalCluster(n_workers=0, processes=False, dashboard_address=":0") as cluster,
        Client(cluster),
        pytest.raises(NoWorkersError, match=r"no workers.*0\.1 s.*wait_for_workers"),
    ):
        LogisticRegression(runtime=runtime).fit([[0.0], [1.0]], [0, 1])


@pytest.mark.slow
def test_an_asynchronous_client_can_fit_in_a_thread(cluster, problem, local):
    async def fit():
        async with Client(cluster.scheduler_address, asynchronous=True) as client:
            model = LogisticRegression(runtime=dml.Runtime(client))
            with pytest.raises(ClusterError, match=r"asyncio\.to_thread.*asynchronous=False"):
                model.fit(problem.X, problem.two)
            return await asyncio.to_thread(model.fit, problem.X, problem.two)

    here = LogisticRegression(runtime=local).fit(problem.X, problem.two)
    np.testing.assert_array_equal(asyncio.run(fit()).coef_, here.coef_)


WORKER = """
import asyncio, sys

{setup}

async def work():
    from distributed import Worker
    async with Worker({address!r}, name={name!r}, nthreads=1, dashboard=False) as worker:
        await worker.finished()

asyncio.run(work())
"""

MISSING = """
class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name.split(".")[0] == "dask_dml":
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Blocker())
"""

OLD = """
import dask_dml

dask_dml.__version__ = "0.0.1"
"""

OTHER_KERNELS = """
from dask_dml._math import kernels

kernels.SOURCE_DIGEST += 1
"""

BASELINE = """
import dask

dask.config.set({"dml.instruction-set": "baseline"})
"""


@contextmanager
def more_workers(client, until, **setups):
    """Worker processes that run some code before they start; yields their addresses by name."""

    def addresses():
        workers = fetch_workers(client)
        return {info["name"]: at for at, info in workers.items() if info["name"] in setups}

    at = client.scheduler.address
    with ExitStack() as opened:
        for name, setup in setups.items():
            code = WORKER.format(setup=setup, address=at, name=name)
            process = subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.DEVNULL)
            opened.enter_context(process)
            opened.callback(process.kill)
        until(lambda: len(addresses()) == len(setups), "the workers have joined")
        yield addresses()
    until(lambda: not addresses(), "the workers have left")


@pytest.mark.slow
def test_workers_without_the_package(client, problem, until, monkeypatch):
    monkeypatch.setattr("dask_dml._distributed.worker_registry._ANSWER_S", 60.0)
    with more_workers(client, until, bare=MISSING, old=OLD) as addresses:
        with pytest.raises(WorkerPackageError) as raised:
            LogisticRegression().fit(problem.X, problem.two)
        message = str(raised.value)
        assert f"{addresses['bare']}: missing" in message
        assert f"{addresses['old']}: 0.0.1" in message
        assert "from the same clone or wheel" in message
        assert message.count("tcp://") == 2


@pytest.mark.slow
def test_a_worker_with_kernels_from_other_sources_is_refused(client, problem, until, monkeypatch):
    monkeypatch.setattr("dask_dml._distributed.worker_registry._ANSWER_S", 60.0)
    with more_workers(client, until, other=OTHER_KERNELS) as addresses:
        with pytest.raises(WorkerPackageError, match="built from other sources") as raised:
            LogisticRegression().fit(problem.X, problem.two)
        assert addresses["other"] in str(raised.value)


@pytest.mark.slow
def test_workers_with_different_instruction_sets_fit_the_same_model(client, problem, until):
    def get_instruction_set():
        from dask_dml._math.kernels import INSTRUCTION_SET

        return INSTRUCTION_SET

    expected = LogisticRegression().fit(problem.X, problem.two)
    with more_workers(client, until, plain=BASELINE) as addresses:
        assert client.run(get_instruction_set)[addresses["plain"]] == "baseline"
        with dask.annotate(workers=[addresses["plain"]]):
            model = LogisticRegression().fit(problem.X, problem.two)
    np.testing.assert_array_equal(model.coef_, expected.coef_)


@pytest.mark.slow
def test_a_worker_without_the_package_that_joins_is_left_alone(
    client, problem, until, descent, local, patient, same_bits, monkeypatch
):
    monkeypatch.setattr("dask_dml._distributed.worker_registry._ANSWER_S", 60.0)
    monkeypatch.setattr("dask_dml._distributed.rebalancer._WAIT_FRACTION", float("inf"))
    joined = []

    def join(event):
        if getattr(event, "round", None) == 0:
            joined.append(opened.enter_context(more_workers(client, until, bare=MISSING)))

    data = problem.lazy(problem.X), problem.lazy(problem.two)
    with ExitStack() as opened:
        fitted = descent(callbacks=[join], runtime=patient).fit(*data)
    same_bits(fitted, descent(runtime=local).fit(*data))
    (row,) = fitted.faults_.itertuples()
    assert row.kind == "worker-joined"
    assert row.worker == joined[0]["bare"]
    assert "given nothing" in row.action
    assert "missing" in row.action
    assert set(fitted.history_["workers"]) == {2}


def test_an_exception_in_a_block(client, problem):
    def broken(block, block_info=None):
        if block_info[0]["chunk-location"][0] == 3:
            raise ZeroDivisionError("broken sensor")
        return block

    X = problem.lazy(problem.X).map_blocks(broken, dtype=float, meta=np.empty((0, 0)))
    with pytest.raises(FitError, match=r"summary of run .*ZeroDivisionError: broken sensor") as got:
        LogisticRegression().fit(X, problem.lazy(problem.two))
    error = got.value
    assert error.round == -1
    assert 3 in error.blocks
    assert error.run in str(error)
    assert isinstance(error.__cause__, ZeroDivisionError)


@pytest.mark.usefixtures("no_disk")
def test_an_exception_in_a_later_round(client, problem, descent, on_round, fill_memory):
    fill_memory()
    gone = ClusterEvent(f"gone-{uuid.uuid4()}", client)
    name = gone.name

    def vanishing(block, block_info=None):
        if block_info[0]["chunk-location"][0] == 6 and ClusterEvent(name).is_set():
            raise FileNotFoundError("rows-6.npy")
        return block

    X = problem.lazy(problem.X).map_blocks(vanishing, dtype=float, meta=np.empty((0, 0)))
    with pytest.raises(FitError, match=r"round 2 of run .*FileNotFoundError: rows-6") as raised:
        descent(callbacks=[on_round(1, gone.set)]).fit(X, problem.lazy(problem.two))
    assert raised.value.round == 2
    assert 6 in raised.value.blocks


@pytest.mark.slow
def test_a_block_that_kills_every_worker(client, problem, cluster):
    def deadly(block, block_info=None):
        if block_info[0]["chunk-location"][0] == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        return block

    X = problem.lazy(problem.X).map_blocks(deadly, dtype=float, meta=np.empty((0, 0)))
    allowed = cluster.scheduler.allowed_failures
    cluster.scheduler.allowed_failures = 0
    try:
        with pytest.raises(FitError, match="block 3 of 8 is poison") as raised:
            LogisticRegression().fit(X, problem.lazy(problem.two))
    finally:
        cluster.scheduler.allowed_failures = allowed
    assert raised.value.blocks == (3,)
    assert raised.value.worker.startswith("tcp://")


def test_a_client_that_is_closed_in_mid_fit(client, cluster, problem, descent, on_round):
    with Client(cluster, set_as_default=False) as other:
        callback = on_round(1, other.close)
        model = descent(runtime=dml.Runtime(other), callbacks=[callback])
        with pytest.raises(FitError, match=r"round 2 .*Client is closed"):
            model.fit(problem.lazy(problem.X), problem.lazy(problem.two))


@pytest.mark.slow
def test_a_cluster_restarted_in_mid_fit(client, problem, descent, on_round):
    with pytest.raises(FitError) as raised:
        descent(callbacks=[on_round(1, client.restart)]).fit(
            problem.lazy(problem.X), problem.lazy(problem.two)
        )
    assert raised.value.round == 2


def test_data_persisted_on_another_cluster(client, problem):
    with (
        LocalCluster(n_workers=1, processes=False, dashboard_address=":0") as other,
        Client(other, set_as_default=False) as elsewhere,
    ):
        X, y = elsewhere.persist([problem.lazy(problem.X), problem.lazy(problem.two)])
        with pytest.raises(ClusterError, match=re.escape(elsewhere.scheduler.address)):
            LogisticRegression(runtime=dml.Runtime(client)).fit(X, y)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "target", "plan"),
    [
        (LogisticRegression(), "three", {}),
        (LogisticRegression(), "three", {"consistency": "async"}),
        (LogisticRegression(), "two", {"topology": "peer-to-peer", "mixing": "metropolis"}),
        (LogisticRegression(), "two", {"topology": "hybrid"}),
        (SGDRegressor(max_iter=20, tol=None), "number", {}),
        (SGDClassifier(max_iter=20, tol=None), "three", {"consistency": "async"}),
        (LassoCV(), "number", {}),
        (LogisticRegressionCV(), "two", {}),
    ],
)
def test_a_worker_whose_memory_is_spoilt_is_named(client, problem, model, target, plan):
    bad = workers_of(client)[1]

    def spoil(dask_worker):
        for value in [*dask_worker.data.values(), *list_buffered(dask_worker)]:
            if type(value).__name__ == "ndarray" and value.dtype.kind == "f":
                value.flags.writeable = True
                value[...] = float("nan")

    def strike(event):
        if isinstance(event, FitStarted):
            client.run(spoil, workers=[bad])

    model.set_params(runtime=dml.Runtime(**plan), callbacks=[strike])
    data = problem.lazy(problem.X), problem.lazy(getattr(problem, target))
    if plan and isinstance(model, SGDClassifier):  # It has no synchronous pass after the summary.
        with pytest.raises(FitError, match=re.escape(bad)):
            model.fit(*data)
        return
    coef = model.fit(*data).coef_
    assert list_accused(model) == [bad]
    undisturbed = model.set_params(callbacks=()).fit(*data).coef_
    np.testing.assert_allclose(coef, undisturbed, rtol=0.0, atol=1e-2 if plan else 0.0)
