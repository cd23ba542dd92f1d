"""Many workers die in one fit: of preemptions, of a block, or because they are too small."""

from __future__ import annotations

import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np
import pytest
from distributed import Client, LocalCluster
from sklearn.linear_model import SGDRegressor
from support.simulation.schedule import draw_wave
from support.tiers import seeds

from dask_dml.errors import FitError
from dask_dml.wrappers import Incremental


def with_hook(X, hook):
    """Call ``hook(number)`` on the worker whenever a block is loaded."""

    def load(block, block_info=None):
        hook(block_info[0]["chunk-location"][0])
        return block

    return X.map_blocks(load, dtype=float, meta=np.empty((0, 0)))


def make_killer(folder, n_kills):
    """Return a function that kills the first ``n_kills`` processes that call it."""

    def die():
        if len(list(folder.iterdir())) < n_kills:
            (folder / str(os.getpid())).touch()
            os.kill(os.getpid(), signal.SIGKILL)

    return die


@pytest.fixture
def streamed(fill_memory, no_disk):
    """Load the blocks again in every round."""
    fill_memory()


def run_wave(cluster, wave):
    """Kill workers on schedule. A kill that is due while all are restarting hits the first back."""
    rng = random.Random(wave.seed)
    pause = threading.Event()
    previous_s = 0.0
    for fault in wave.faults:
        pause.wait(fault.at_s - previous_s)
        previous_s = fault.at_s
        cluster.wait_for_workers(1, timeout=60)
        pids = [worker.pid for worker in cluster.scheduler.workers.values()]
        with suppress(ProcessLookupError, IndexError):
            os.kill(rng.choice(pids), signal.SIGKILL)


@pytest.mark.exhaustive
@pytest.mark.stragglers
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", seeds(2, in_soak=10))
def test_a_wave_of_kills_leaves_the_model_unchanged(
    problem, descent, local, same_bits, on_round, nannies_done, seed
):
    data = problem.lazy(problem.X, 50), problem.lazy(problem.three, 50)
    expected = descent(runtime=local).fit(*data)
    wave = draw_wave(seed, n_workers=2, start_s=0.0)
    waves = []
    with (
        LocalCluster(n_workers=2, threads_per_worker=1, dashboard_address=":0") as cluster,
        Client(cluster) as client,
        ThreadPoolExecutor(1) as thread,
    ):

        def start_wave():
            waves.append(thread.submit(run_wave, cluster, wave))

        callbacks = []
        if seed % 2:
            callbacks.append(on_round(seed, start_wave))
        else:
            start_wave()
        kinds = []
        while not (waves and waves[0].done()):
            fitted = descent(callbacks=callbacks).fit(*data)
            same_bits(fitted, expected)
            kinds += list(fitted.faults_["kind"])
        waves[0].result()
        nannies_done(cluster, client)
    assert "worker-lost" in kinds


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_a_block_that_starts_killing_in_a_late_round_is_named(
    client, problem, descent, on_round, streamed, tmp_path
):
    spoilt = tmp_path / "spoilt"

    def kill_if_spoilt(number):
        if number == 3 and spoilt.exists():
            os.kill(os.getpid(), signal.SIGKILL)

    X = with_hook(problem.lazy(problem.X), kill_if_spoilt)
    with pytest.raises(FitError, match=r"round 5 .* block 3 of 8 is poison"):
        descent(callbacks=[on_round(4, spoilt.touch)]).fit(X, problem.lazy(problem.two))


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_a_block_that_exhausts_the_memory_while_it_is_loaded_is_named(client, problem, descent):
    def fill_memory(number):
        if kept := b"x" * (2**30 if number == 3 else 0):
            threading.Event().wait()
        return kept

    X = with_hook(problem.lazy(problem.X), fill_memory)
    with pytest.raises(FitError, match=r"block 3 of 8 is poison.* at its memory limit"):
        descent().fit(X, problem.lazy(problem.two))


@pytest.mark.slow
def test_blocks_are_retried_alone_while_large_results_wait_on_the_workers(
    client, problem, descent, local, same_bits, on_round, streamed, tmp_path, monkeypatch
):
    monkeypatch.setattr("dask_dml._distributed.executor._LARGE_BYTES", 0)
    monkeypatch.setattr("dask_dml._distributed.executor._FEW_SHARDS", 0)
    deaths = tmp_path / "deaths"
    die = make_killer(deaths, n_kills=3)  # in an RPC, a task, and Dask's own retry
    X = problem.lazy(problem.X, 50)
    y = problem.lazy(problem.two, 50)
    deadly = with_hook(X, lambda number: number == 3 and deaths.exists() and die())
    fitted = descent(callbacks=[on_round(2, deaths.mkdir)]).fit(deadly, y)
    assert "work-resubmitted" in set(fitted.faults_["kind"])
    same_bits(fitted, descent(runtime=local).fit(X, y))


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_incremental_learning_survives_deaths_while_its_lost_state_is_recomputed(
    client, problem, tmp_path
):
    die = make_killer(tmp_path, n_kills=5)

    class Preempted(SGDRegressor):
        def partial_fit(self, X, y):
            is_third_block = getattr(self, "t_", 0) > 2 * len(X)
            if is_third_block or any(tmp_path.iterdir()):
                die()
            return super().partial_fit(X, y)

    data = problem.lazy(problem.X), problem.lazy(problem.number)
    fitted = Incremental(Preempted(random_state=0), random_state=0).fit(*data)
    expected = Incremental(SGDRegressor(random_state=0), random_state=0).fit(*data)
    assert len(list(tmp_path.iterdir())) == 5
    np.testing.assert_array_equal(fitted.estimator_.coef_, expected.estimator_.coef_)


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_workers_that_die_at_their_memory_limit_whatever_the_block_are_too_small(
    problem, descent, nannies_done
):
    def fill_memory(number):
        kept = b"x" * 330_000_000
        threading.Event().wait()
        return kept

    X = with_hook(problem.lazy(problem.X), fill_memory)
    with (
        LocalCluster(
            n_workers=2, threads_per_worker=1, memory_limit="330MB", dashboard_address=":0"
        ) as cluster,
        Client(cluster) as client,
    ):
        with pytest.raises(FitError, match=r"too small.* 314.71 MiB.*limit='1000 MB'"):
            descent().fit(X, problem.lazy(problem.two))
        nannies_done(cluster, client)
