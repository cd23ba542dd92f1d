"""Every family of models, under seeded schedules of wrong answers, and under none."""

from __future__ import annotations

import asyncio
import os
import platform
import random
from functools import cache
from unittest.mock import patch

import dask
import numpy as np
import pytest
from distributed import Client, Nanny, Scheduler, SpecCluster
from support.audits import (
    MODELS,
    OneFlippedBit,
    fit,
    get_bits,
    list_accused,
    make_data,
    miscalculating,
    open_cluster,
)
from support.clusters import DEADLINE_S, workers_of
from support.tiers import seeds, soak

import dask_dml as dml
from dask_dml._math.blas import blas_name
from dask_dml.chaos import Chaos

pytestmark = pytest.mark.slow

EVERY_ANSWER = dml.FaultPolicy(audit=1.0, pause_s=DEADLINE_S)
SEEDS = seeds(1, in_soak=6)
# Importing PyTorch on three workers takes too long for CI.
NAMES = [
    pytest.param(name, marks=pytest.mark.exhaustive if name == "network" else ()) for name in MODELS
]


@pytest.fixture(scope="module")
def three():
    with open_cluster(3) as client:
        yield client


@pytest.fixture(scope="module")
def undisturbed(three):
    return cache(lambda name: fit(name, three, policy=dml.FaultPolicy(audit=0)))


@pytest.mark.parametrize("name", NAMES)
def test_audits_change_nothing_on_healthy_workers(three, undisturbed, name):
    model = fit(name, three, policy=EVERY_ANSWER)
    assert get_bits(model) == get_bits(undisturbed(name))
    n_audited, _, n_answers, _ = model.history_.attrs["audits"].split()
    assert n_audited == n_answers


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", NAMES)
def test_a_sample_catches_a_worker_that_is_always_wrong(three, undisturbed, name, seed):
    rng = random.Random(f"{name} {seed}")
    faulty = rng.choice(workers_of(three))
    rounds = range(len(undisturbed(name).history_) - 2)
    after_round = rng.choice(rounds) if rounds and rng.random() < 0.7 else None
    with miscalculating(three, faulty, after_round=after_round) as callbacks:
        model = fit(name, three, callbacks=callbacks)
    assert list_accused(model) == [faulty]
    assert get_bits(model) == get_bits(undisturbed(name))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", NAMES)
def test_auditing_everything_catches_one_flipped_bit(three, undisturbed, name, seed):
    rng = random.Random(f"{name} {seed}")
    faulty = rng.choice(workers_of(three))
    expected = undisturbed(name)
    n_right = rng.randrange({"ridge": 4, "pca": 4, "als": 10}.get(name, 40))
    with miscalculating(three, faulty, OneFlippedBit(n_right, seed)):
        model = fit(name, three, policy=EVERY_ANSWER)
    assert list_accused(model) == [faulty]
    assert get_bits(model) == get_bits(expected)


# ALS and networks shuffle their rows, so their blocks are copied and not read again.
@pytest.mark.each_value
@pytest.mark.parametrize("policy", [None, EVERY_ANSWER], ids=["sample", "everything"])
@pytest.mark.parametrize("name", [name for name in MODELS if name not in ("als", "network")])
def test_a_worker_that_reads_other_data_is_caught(three, undisturbed, name, policy):
    faulty = random.Random(name).choice(workers_of(three))
    model = fit(name, three, make_data(misreading_worker=faulty), policy)
    assert list_accused(model) == [faulty]
    assert get_bits(model) == get_bits(undisturbed(name))


@pytest.fixture
def mixed(nannies_done):
    """Two workers with this machine's kernels, which could outvote one with those of 2009."""
    if platform.machine() != "x86_64":
        pytest.skip("the kernels are those of x86")
    old = {
        "OPENBLAS_CORETYPE": "Nehalem",
        "ATEN_CPU_CAPABILITY": "default",
        "MKL_ENABLE_INSTRUCTIONS": "SSE4_2",
    }

    class SettingNanny(Nanny):
        async def instantiate(self):
            self.pre_spawn_env |= old if self.name == 2 else {}
            # A forked worker has loaded its libraries already, whatever its environment says.
            method = "spawn" if self.name == 2 else "forkserver"
            async with starting:
                with (
                    patch.dict(os.environ),
                    dask.config.set({"distributed.worker.multiprocessing-method": method}),
                ):
                    return await super().instantiate()

    starting = asyncio.Lock()
    workers = {
        n: {"cls": SettingNanny, "options": {"nthreads": 1, "memory_limit": "3GiB"}}
        for n in range(3)
    }
    scheduler = {"cls": Scheduler, "options": {"host": "127.0.0.1", "dashboard_address": ":0"}}
    with SpecCluster(workers, scheduler) as cluster, Client(cluster) as client:
        assert len(set(client.run(blas_name).values())) == 2
        yield client
        nannies_done(cluster, client)


def assert_trusted(model):
    assert not {"worker-faulty", "not-deterministic"} & set(model.faults_["kind"]), model.diagnose()


@pytest.mark.exhaustive
def test_other_kernels_are_no_fault_but_wrong_answers_still_are(mixed):
    X, _ = make_data()
    perfect = X, X @ np.arange(X.shape[1])  # Its last gradients consist of rounding errors.
    assert_trusted(fit("minimizer", mixed, perfect, dml.FaultPolicy(audit=0.25)))
    assert_trusted(fit("pca", mixed, policy=EVERY_ANSWER))
    for faulty in workers_of(mixed):
        with miscalculating(mixed, faulty, after_round=2) as callbacks:
            model = fit("minimizer", mixed, callbacks=callbacks, max_iter=8)
        assert list_accused(model) == [faulty]


@pytest.mark.exhaustive
@pytest.mark.stragglers
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("models", "n_schedules"), [(["minimizer", "logistic", "k-means", "pca"], 1), soak(MODELS, 23)]
)
def test_no_worker_is_accused_in_disturbed_fits(mixed, models, n_schedules):
    data = make_data(is_sorted=True)
    length_s = 1.2 * len(models)
    n_faults = 0
    for seed in range(n_schedules):
        policy = dml.FaultPolicy(audit=0.25) if seed % 4 == 0 else None
        with Chaos(mixed, seed, length_s=length_s, kinds=["kill", "stop"], n_faults=2) as chaos:
            while not chaos.is_over:
                for name in models:
                    assert_trusted(fit(name, mixed, data, policy))
        n_faults += len(chaos.faults)
    assert n_faults >= n_schedules
