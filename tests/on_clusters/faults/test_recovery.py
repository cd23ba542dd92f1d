"""Workers hang, lag or take data with them: other workers take over, and the model stays."""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from contextlib import suppress

import dask
import dask.array as da
import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from distributed import Client, LocalCluster, futures_of, wait
from distributed import Event as ClusterEvent
from support.clusters import DEADLINE_S, kill, workers_of

import dask_dml as dml
from dask_dml._distributed.chunk_loaders import join_graphs

IN_PROCESS = {
    "n_workers": 1,
    "processes": False,
    "threads_per_worker": 1,
    "dashboard_address": ":0",
}


@pytest.fixture
def store(problem, tmp_path):
    path = tmp_path / "rows.zarr"
    dml.write_dataset(path, problem.X, problem.three, chunks=(100, 6))
    return path


@pytest.fixture
def stop(client, on_round):
    """Callback that stops a worker which has blocks; should it live, it goes on after the test."""
    stopped = []

    def stop_worker():
        (pid,) = client.run(os.getpid, workers=stopping.busy[:1]).values()
        os.kill(pid, signal.SIGSTOP)
        stopped.append(pid)

    stopping = on_round(1, stop_worker)
    yield stopping
    for pid in stopped:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["numpy", "persisted", "streamed"])
def test_a_fit_goes_on_without_a_worker_that_is_stopped(
    client, problem, store, descent, local, same_bits, small_blocks, fill_memory, stop, kind
):
    data = {
        "numpy": (problem.X, problem.three),
        "streamed": (store,),
        "persisted": (problem.lazy(problem.X), problem.lazy(problem.three)),
    }[kind]
    undisturbed = descent(runtime=local).fit(*data)
    if kind == "streamed":
        fill_memory()
    if kind == "persisted":
        data = dask.persist(*data)
        wait(data)
    fitted = descent(callbacks=[stop]).fit(*data)
    same_bits(fitted, undisturbed)
    # Whichever comes first: its work takes too long, or it is seen to be silent.
    seen = {"work-duplicated", "worker-suspected", "worker-evicted"}
    assert seen & set(fitted.faults_["kind"]), fitted.faults_


@pytest.mark.exhaustive
def test_chunks_that_are_read_again_share_their_encoder(client, problem, descent, stop, tmp_path):
    def encode(block, table):
        (tmp_path / f"{os.getpid()}-{table.ctypes.data}").touch()
        return block

    table = dask.delayed(np.ones(200_000))
    X = problem.lazy(problem.X, 50).map_blocks(encode, table, dtype=float, meta=np.empty((0, 0)))
    runtime = dml.Runtime()
    descent(runtime=runtime, callbacks=[stop]).fit(X, problem.lazy(problem.three, 50))
    assert len(list(tmp_path.iterdir())) <= 6  # two for each worker, and for a replacement


@pytest.mark.slow
def test_partitions_of_a_persisted_frame_are_made_again(client, problem, descent, same_bits, stop):
    table = pd.DataFrame(problem.X, columns=[*"abcdef"]).assign(y=problem.three)
    frame = dd.from_pandas(table, npartitions=8).persist()
    X = frame[[*"abcdef"]]
    y = frame["y"]
    undisturbed = descent().fit(X, y)
    same_bits(descent(callbacks=[stop]).fit(X, y), undisturbed)
    client.cancel(futures_of(frame))  # Dask's frames refer to themselves


@pytest.mark.slow
def test_a_worker_that_is_stopped_is_named_with_the_evidence(
    client, store, descent, local, same_bits, stop
):
    # Where no work is duplicated for being late, the fit goes on when the worker is suspect.
    runtime = dml.Runtime(faults=dml.FaultPolicy(speculation_factor=1e6))
    fitted = descent(runtime=runtime, callbacks=[stop]).fit(store)
    same_bits(fitted, descent(runtime=local).fit(store))
    faults = fitted.faults_
    concerned = set(faults.loc[faults["worker"] == stop.busy[0], "kind"])
    assert concerned & {"worker-suspected", "worker-evicted", "worker-lost"}, faults
    assert "stopped" in " ".join(faults["evidence"])


@pytest.mark.exhaustive
@pytest.mark.stragglers
def test_a_worker_that_holds_the_global_lock_is_not_evicted(
    client, store, descent, local, same_bits, on_round
):
    holding = []

    def hold_the_lock(seconds):
        """Sleep in C with Python's global lock held, as badly written extensions do."""
        ctypes.PyDLL(None).sleep(seconds)

    def hold():
        victim = workers_of(client)[0]
        holding.append(client.submit(hold_the_lock, 10, workers=[victim], pure=False))

    before = workers_of(client)
    fitted = descent(callbacks=[on_round(1, hold)]).fit(store)
    wait(holding)
    same_bits(fitted, descent(runtime=local).fit(store))
    assert not {"worker-evicted", "worker-lost"} & set(fitted.faults_["kind"])
    assert workers_of(client) == before
    assert "work-duplicated" in set(fitted.faults_["kind"])


@pytest.mark.slow
@pytest.mark.stragglers
def test_a_straggler_is_duplicated_and_not_waited_for(
    client, problem, descent, local, same_bits, fill_memory
):
    """The first task that reads block 0 hangs until the fit has ended."""
    fill_memory()
    taken = ClusterEvent("taken", client)
    go_on = ClusterEvent("go-on", client)

    def stuck(block, block_info=None):
        if block_info[0]["chunk-location"][0] == 0:
            here = ClusterEvent("taken")
            if not here.is_set():
                here.set()
                ClusterEvent("go-on").wait()
        return block

    X = problem.lazy(problem.X).map_blocks(stuck, dtype=float, meta=np.empty((0, 0)))
    y = problem.lazy(problem.three)
    fitted = descent().fit(X, y)
    go_on.set()
    same_bits(fitted, descent(runtime=local).fit(problem.lazy(problem.X), y))
    duplicated = fitted.faults_[fitted.faults_["kind"] == "work-duplicated"]
    assert -1 in set(duplicated["round"])
    # The hanging worker gets no work for a while, instead of being overtaken in every round.
    assert len(duplicated) < len(fitted.history_) / 2
    taken.clear()
    go_on.clear()


@pytest.mark.exhaustive
@pytest.mark.stragglers
def test_later_rounds_do_not_wait_for_a_copy_that_hangs(
    client, problem, descent, local, same_bits, monkeypatch
):
    """The first read of block 0 lasts until a second begins, which hangs until the fit's end."""
    monkeypatch.setattr("dask_dml._distributed.block_table.RECOMPUTE_S", 0.1)

    def stuck(block, block_info=None):
        if block_info[0]["chunk-location"][0] == 0:
            for begun, awaited in [("original", "copy"), ("copy", "fitted")]:
                if not ClusterEvent(begun).is_set():
                    ClusterEvent(begun).set()
                    ClusterEvent(awaited).wait(DEADLINE_S)
                    break
        return block

    X = problem.lazy(problem.X).map_blocks(stuck, dtype=float, meta=np.empty((0, 0)))
    y = problem.lazy(problem.three)
    start_s = time.monotonic()
    fitted = descent().fit(X, y)
    ClusterEvent("fitted", client).set()
    assert time.monotonic() - start_s < DEADLINE_S
    same_bits(fitted, descent(runtime=local).fit(problem.lazy(problem.X), y))


def scattered(client, problem):
    # With keys by content, the release of an earlier test's data may arrive after the new data.
    halves = client.scatter([problem.X[:500], problem.X[500:]], direct=False, hash=False)
    X = da.concatenate(
        [da.from_delayed(dask.delayed(part), shape=(500, 6), dtype=float) for part in halves]
    )
    return X, problem.lazy(problem.two, rows=500)


def holder_of(client, X):
    """Return a worker that holds scattered rows."""
    return next(worker for worker, keys in client.has_what().items() if keys)


@pytest.mark.slow
def test_scattered_data_that_is_held_twice_survives(
    client, problem, descent, local, same_bits, on_round
):
    X, y = scattered(client, problem)
    killed = []
    held = []

    def kill_holder():
        # Dask now drops replicas that it thinks needless. Workers do so before these tasks.
        client.amm.run_once()
        wait([client.submit(int, workers=[at], pure=False) for at in workers_of(client)])
        held.extend(len(workers) for workers in client.who_has(futures_of(X)).values())
        victim = holder_of(client, X)
        kill(client, [victim])
        killed.append(victim)

    twice = dml.Runtime(faults=dml.FaultPolicy(replicas=2))
    fitted = descent(runtime=twice, callbacks=[on_round(1, kill_holder)]).fit(X, y)
    here = problem.lazy(problem.X, rows=500), y
    same_bits(fitted, descent(runtime=local).fit(*here))
    assert killed[0] in set(fitted.faults_["worker"])
    # Dask may have run a task elsewhere, which leaves a third replica.
    assert len(held) == 2
    assert min(held) >= 2


@pytest.mark.slow
def test_a_fit_without_workers_waits_and_then_says_so(problem, descent, until):
    with (
        LocalCluster(**IN_PROCESS) as cluster,
        Client(cluster) as client,
    ):
        heard = []

        def remove(event):
            if type(event).__name__ == "RoundEnded" and event.round == 1:
                cluster.scale(0)
                until(lambda: not workers_of(client), "no worker is left")

        policy = dml.FaultPolicy(wait_for_workers_s=1.0)
        client.subscribe_topic("dml-faults", lambda event: heard.append(event[1]["kind"]))
        with pytest.raises(dml.errors.FitError, match=r"no workers.*for 1 s"):
            descent(runtime=dml.Runtime(faults=policy), callbacks=[remove]).fit(
                problem.lazy(problem.X), problem.lazy(problem.two)
            )
        until(lambda: "workers-awaited" in heard, "the waiting was reported")


@pytest.mark.slow
def test_a_fit_without_workers_goes_on_when_one_comes(problem, descent, local, same_bits, until):
    data = problem.lazy(problem.X), problem.lazy(problem.two)
    with (
        LocalCluster(**IN_PROCESS) as cluster,
        Client(cluster) as client,
    ):
        waiting = threading.Event()

        def heard(event):
            if event[1]["kind"] == "workers-awaited":
                waiting.set()

        def remove(event):
            if type(event).__name__ == "RoundEnded" and event.round == 1:
                cluster.scale(0)
                until(lambda: not workers_of(client), "no worker is left")

        def add():
            if waiting.wait(60.0):
                cluster.scale(2)

        client.subscribe_topic("dml-faults", heard)
        thread = threading.Thread(target=add)
        thread.start()
        fitted = descent(callbacks=[remove]).fit(*data)
        thread.join()
        same_bits(fitted, descent(runtime=local).fit(*data))
        assert "workers-awaited" in set(fitted.faults_["kind"])


@pytest.mark.slow
@pytest.mark.parametrize("killed", [False, True])
def test_large_sums_that_workers_add_up_are_identical(
    client, problem, descent, local, same_bits, small_blocks, monkeypatch, on_round, killed
):
    """The client gets one sum in each round, also when a worker dies on the way."""
    execution = "dask_dml._distributed"
    monkeypatch.setattr(f"{execution}.executor._LARGE_BYTES", 0)
    monkeypatch.setattr(f"{execution}.executor._FEW_SHARDS", 0)
    monkeypatch.setattr("dask_dml._distributed.rpc.MAX_ROUND_S", 0.0)
    fetched = []
    gather = Client.gather
    monkeypatch.setattr(
        Client,
        "gather",
        lambda *args, **options: fetched.append(args[1]) or gather(*args, **options),
    )
    killing = on_round(2, lambda: kill(client, workers_of(client)[:1]))
    data = problem.X, problem.three, problem.weight
    fitted = descent(callbacks=[killing] if killed else []).fit(*data)
    same_bits(fitted, descent(runtime=local).fit(*data))
    sums = [futures for futures in fetched if "dml-sum" in str(futures)]
    assert len(sums) >= fitted.n_iter_
    if not killed:
        assert len(fetched) <= len(sums) + 2  # the survey


@pytest.mark.parametrize(("method", "can_be_redone"), [("tasks", True), ("p2p", False)])
def test_a_p2p_shuffle_is_not_redone_inside_one_task(client, method, can_be_redone):
    """Doing so for a straggler's blocks would fail the fit, so that is left to Dask."""
    frame = dd.from_pandas(pd.DataFrame({"a": range(40)}), npartitions=2)
    frame = frame.shuffle("a", shuffle_method=method).persist()
    wait(frame)
    keys = [future.key for future in futures_of(frame)]
    graph = client.run_on_scheduler(
        lambda dask_scheduler: {key: task.run_spec for key, task in dask_scheduler.tasks.items()}
    )
    recipes = dict.fromkeys(keys, graph)
    assert (join_graphs({}, keys, recipes) is not None) == can_be_redone
