"""Which tasks of a plain graph are blamed for the deaths of workers."""

from __future__ import annotations

import itertools
import random

import numpy as np

from dask_dml import FaultPolicy
from dask_dml._distributed.faults.quarantine import CALM_S, Quarantine


def simulate(tasks, kills_s=(), poison=(), n_workers=3, seed=0):
    """Run tasks that never end, two on each worker. Return the blamed one and the death count."""
    rng = random.Random(seed)
    quarantine = Quarantine(FaultPolicy())
    waiting = list(tasks)
    assigned = [[] for _ in range(n_workers)]
    kills_s = list(kills_s)
    n_deaths = 0
    for now_s in np.arange(0.0, 120.0, 0.5):
        suspects = quarantine.suspects
        for key in suspects:
            if quarantine.is_poison(key):
                return key, n_deaths
        if not (kills_s or poison):
            break  # Only a death can change a verdict.
        for keys in assigned:
            held = quarantine.order_trials([key for key in waiting if key in suspects])
            if quarantine.is_time_for_trials(now_s, ()) and {*keys}.isdisjoint(suspects):
                keys += held[:1]
            keys += [key for key in waiting if key not in suspects][: max(2 - len(keys), 0)]
            waiting = [key for key in waiting if key not in keys]
        dying = [keys for keys in assigned if {*keys} & {*poison}]
        if kills_s and kills_s[0] <= now_s:
            del kills_s[0]
            dying.append(rng.choice(assigned))
        for keys in dying:
            n_deaths += 1
            quarantine.record_death(f"worker-{n_deaths}", keys, now_s)
            waiting = keys + waiting
            keys.clear()
    return None, n_deaths


def test_no_task_is_blamed_for_a_wave_of_preemptions():
    for seed in range(200):
        rng = random.Random(seed)
        kills_s = itertools.accumulate(rng.uniform(1.0, 5.0) for _ in range(10))
        tasks = range(rng.randint(1, 8))
        assert simulate(tasks, kills_s, n_workers=rng.randint(1, 3), seed=seed) == (None, 10)


def test_the_task_that_kills_is_blamed_and_not_its_neighbor():
    assert simulate(["neighbor", "poison"], poison=["poison"]) == ("poison", 4)


def test_a_verdict_does_not_wait_for_each_of_many_poison_tasks():
    blamed, n_deaths = simulate(range(1000), poison=range(1000))
    assert blamed is not None
    assert n_deaths <= 24


def after_deaths(workers):
    quarantine = Quarantine(FaultPolicy())
    for worker in workers:
        quarantine.record_death(worker, ["task"], 0.0)
    return quarantine


def test_the_loss_of_all_workers_at_once_costs_no_wait():
    assert after_deaths("ab").is_time_for_trials(0.0, out_of_memory=[])


def test_a_death_at_the_memory_limit_is_no_sign_of_a_wave():
    quarantine = after_deaths("abc")
    assert not quarantine.is_time_for_trials(CALM_S / 2, out_of_memory=[])
    assert quarantine.is_time_for_trials(CALM_S / 2, out_of_memory=[*"abc"])


def test_a_cluster_without_workers_is_not_calm():
    quarantine = after_deaths("abc")
    quarantine.record_outage(60.0)
    assert not quarantine.is_time_for_trials(61.0, out_of_memory=[])
    assert quarantine.is_time_for_trials(60.0 + CALM_S, out_of_memory=[])


def test_a_task_that_has_finished_is_no_suspect():
    quarantine = after_deaths("ab")
    assert quarantine.suspects == ["task"]
    quarantine.forget("task")
    assert quarantine.suspects == []
