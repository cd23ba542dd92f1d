"""Workers die, leave and join during a fit: the model stays, and the fit reports the faults."""

from __future__ import annotations

import os
import signal
import threading
import uuid
from functools import partial

import dask
import dask.array as da
import numpy as np
import pytest
from distributed import Event as ClusterEvent
from distributed import wait
from support import clusters
from support.clusters import workers_of

import dask_dml as dml
from dask_dml._distributed.round import ClusterRound
from dask_dml._engine.loop import RoundEnded
from dask_dml._faults.client import wait_for_futures
from dask_dml._faults.fault_events import TOPIC


@pytest.fixture
def data(problem):
    return problem.lazy(problem.X), problem.lazy(problem.three), problem.lazy(problem.weight)


@pytest.fixture
def undisturbed(descent, local, data):
    return descent(runtime=local).fit(*data)


@pytest.fixture
def kill(client):
    """Kill a worker, given its position in the order of addresses, and return its address."""

    def kill_worker(index=0):
        victim = workers_of(client)[index]
        clusters.kill(client, [victim])
        return victim

    return kill_worker


def kinds(fitted):
    return list(fitted.faults_["kind"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["numpy", "persisted"])
def test_a_worker_killed_between_rounds(
    data, persist_at, problem, undisturbed, descent, same_bits, kill, on_round, kind, small_blocks
):
    killed = []
    heard = []

    def listen(event):
        if isinstance(event, RoundEnded):
            heard.extend((event.round, fault.kind) for fault in event.result.faults)

    callbacks = [listen, on_round(2, lambda: killed.append(kill()))]
    if kind == "numpy":
        data = problem.X, problem.three, problem.weight
    else:
        data = persist_at(data, lambda chunk: chunk % 2)
    fitted = descent(callbacks=callbacks).fit(*data)
    same_bits(fitted, undisturbed)
    lost = fitted.faults_[fitted.faults_["kind"] == "worker-lost"]
    assert list(lost["worker"]) == killed
    assert list(lost["round"]) == [3]
    assert lost["recomputed_blocks"].iloc[0] == 4
    assert fitted.history_["faults"].iloc[3] >= 1
    in_rounds = fitted.faults_[fitted.faults_["round"] >= 0]
    assert fitted.history_["faults"].sum() == len(in_rounds)
    assert heard == list(zip(in_rounds["round"], in_rounds["kind"], strict=True))


@pytest.mark.slow
@pytest.mark.usefixtures("split")
def test_a_worker_with_parts_of_chunks_is_killed(
    few, problem, descent, local, same_bits, kill, on_round
):
    """It holds one of three chunks, and blocks of another chunk that were moved to it."""
    data = [problem.lazy(each, 350) for each in (problem.X, problem.three, problem.weight)]
    fitted = descent(callbacks=[on_round(2, partial(kill, 1))]).fit(*few)
    same_bits(fitted, descent(runtime=local).fit(*data))
    assert "worker-lost" in kinds(fitted)


@pytest.mark.slow
def test_a_dataset_is_read_again_after_a_death(
    client, problem, descent, local, same_bits, kill, on_round, tmp_path
):
    store = tmp_path / "rows.zarr"
    dataset = dml.write_dataset(store, problem.X, problem.three, chunks=(128, 6))
    fitted = descent(callbacks=[on_round(1, kill)]).fit(dataset)
    same_bits(fitted, descent(runtime=local).fit(dataset))
    assert "worker-lost" in kinds(fitted)


@pytest.mark.slow
def test_both_workers_die_one_after_the_other(
    client, data, undisturbed, descent, same_bits, kill, on_round
):
    def kill_and_await_the_next():
        victim = kill()
        client.wait_for_workers(2, timeout=60)
        return victim

    killed = []
    callbacks = [on_round(n, lambda: killed.append(kill_and_await_the_next())) for n in (1, 3)]
    fitted = descent(callbacks=callbacks).fit(*data)
    same_bits(fitted, undisturbed)
    lost = fitted.faults_[fitted.faults_["kind"] == "worker-lost"]
    assert list(lost["worker"]) == killed
    assert kinds(fitted).count("worker-joined") == 2


@pytest.mark.slow
def test_all_workers_die_at_once_and_new_ones_take_over(
    client, data, undisturbed, descent, same_bits, on_round
):
    def kill_all():
        for pid in client.run(os.getpid).values():
            os.kill(pid, signal.SIGKILL)

    persisted = dask.persist(*data)
    wait(persisted)
    fitted = descent(callbacks=[on_round(2, kill_all)]).fit(*persisted)
    same_bits(fitted, undisturbed)
    assert kinds(fitted).count("worker-lost") == 2


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("when", ["summary", "round"])
@pytest.mark.usefixtures("no_disk")
def test_a_worker_killed_in_the_middle_of_a_round(
    client, problem, undisturbed, descent, same_bits, on_round, when, fill_memory
):
    """Whoever reads the fourth block once the event is set dies of it."""
    armed = ClusterEvent(f"armed-{uuid.uuid4()}", client)
    name = armed.name

    def deadly(block, block_info=None):
        if block_info[0]["chunk-location"][0] == 3:
            here = ClusterEvent(name)
            if here.is_set():
                here.clear()
                threading.Event().wait(0.5)  # The lost work must stand out from a round's noise.
                os.kill(os.getpid(), signal.SIGKILL)
        return block

    X = problem.lazy(problem.X).map_blocks(deadly, dtype=float, meta=np.empty((0, 0)))
    callbacks = []
    if when == "summary":
        armed.set()
    else:
        # Blocks are read anew every round.
        fill_memory()
        callbacks.append(on_round(4, armed.set))
    data = X, problem.lazy(problem.three), problem.lazy(problem.weight)
    fitted = descent(callbacks=callbacks).fit(*data)
    same_bits(fitted, undisturbed)
    lost = fitted.faults_[fitted.faults_["kind"] == "worker-lost"]
    assert list(lost["round"]) == ([-1] if when == "summary" else [5])
    assert lost["cost_s"].iloc[0] > 0.0
    assert not armed.is_set()
    if when == "round":
        assert lost["recomputed_blocks"].iloc[0] >= 1


@pytest.mark.slow
@pytest.mark.parametrize("answer_s", [60.0, 0.0])
def test_a_worker_that_joins_is_given_its_share(
    client,
    cluster,
    problem,
    descent,
    local,
    same_bits,
    on_round,
    await_newcomers,
    monkeypatch,
    answer_s,
):
    """Also if it is not ready when the fit first asks; it is reported once."""
    monkeypatch.setattr("dask_dml._distributed.worker_registry._ANSWER_S", answer_s)
    # The rounds that are left take less time than passes between two looks at a calm fleet.
    monkeypatch.setattr("dask_dml._distributed.rebalancer._REFRESH_S", 0.0)

    def join():
        cluster.scale(3)
        client.wait_for_workers(3, timeout=60)

    data = problem.lazy(problem.X, rows=40), problem.lazy(problem.three, rows=40)
    fitted = descent(callbacks=[on_round(1, join), on_round(2, await_newcomers)]).fit(*data)
    same_bits(fitted, descent(runtime=local).fit(*data))
    joined = fitted.faults_[fitted.faults_["kind"] == "worker-joined"]
    assert len(joined) == 1
    messages = [message for _, message in client.get_events(TOPIC)]
    published = [m for m in messages if m["worker"] == joined["worker"].iloc[0]]
    assert [m["kind"] for m in published].count("worker-joined") == 1
    assert fitted.history_["workers"].iloc[1] == 2
    assert fitted.history_["workers"].iloc[-1] == 3


@pytest.mark.slow
def test_a_worker_that_is_retired_gives_its_blocks_away(
    client, data, undisturbed, descent, same_bits, on_round
):
    """Nothing is made again: the scheduler copies the blocks before the worker leaves."""
    retired = []

    def retire():
        victim = workers_of(client)[0]
        client.retire_workers([victim])
        retired.append(victim)

    persisted = dask.persist(*data)
    wait(persisted)
    fitted = descent(callbacks=[on_round(1, retire)]).fit(*persisted)
    same_bits(fitted, undisturbed)
    lost = fitted.faults_[fitted.faults_["kind"] == "worker-left"]
    assert list(lost["worker"]) == retired
    assert lost["recomputed_blocks"].iloc[0] == 0
    assert "retired" in lost["evidence"].iloc[0]


@pytest.fixture
def slow_driver(client, monkeypatch):
    """Let every task of a round end before the driver starts to wait for it."""
    start_fetch = ClusterRound._start_fetch

    def start_late(round_, futures, *options):
        wait_for_futures(client, futures, clusters.DEADLINE_S)
        return start_fetch(round_, futures, *options)

    monkeypatch.setattr(ClusterRound, "_start_fetch", start_late)


@pytest.mark.slow
@pytest.mark.parametrize("is_driver_slow", [False, True])
def test_scattered_data_that_is_lost_ends_the_fit(
    client, problem, descent, kill, on_round, request, is_driver_slow
):
    """Nobody can make it again; the error says so."""
    if is_driver_slow:
        request.getfixturevalue("slow_driver")
    futures = client.scatter([problem.X[:500], problem.X[500:]], direct=False, hash=False)
    X = da.concatenate(
        [da.from_delayed(dask.delayed(part), shape=(500, 6), dtype=float) for part in futures]
    )
    y = problem.lazy(problem.two, rows=500)
    with pytest.raises(dml.errors.FitError, match="scattered data cannot be recomputed") as raised:
        descent(callbacks=[on_round(1, kill)]).fit(X, y)
    assert "replicas=2" in str(raised.value)
    assert raised.value.blocks
    assert raised.value.run
    client.cancel(futures)  # the traceback keeps them
