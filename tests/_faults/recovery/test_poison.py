"""Which tasks of a plain graph are blamed for the deaths of workers."""

from __future__ import annotations

import itertools
import random

import numpy as np

from dask_dml import FaultPolicy
from dask_dml._faults.recovery.poison import CALM_S, REST_S
from dask_dml._faults.recovery.quarantine import Quarantine
from dask_dml._faults.recovery.retries import RoundRecovery, Stop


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
        quarantine.judge.record_workers(["some worker"], now_s)
        for key in suspects.intersection(waiting):
            if quarantine.should_fail(key, now_s):
                return key, n_deaths
        if not (kills_s or poison):
            break  # Only a death can change a verdict.
        for keys in assigned:
            held = quarantine.order_trials([key for key in waiting if key in suspects])
            on_trial = suspects.difference(waiting)
            if suspects.isdisjoint(keys):
                keys += [key for key in held[:1] if quarantine.start_trial(key, on_trial, now_s)]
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
    assert simulate(["neighbor", "poison"], poison=["poison"]) == ("poison", 3)


def test_a_verdict_does_not_wait_for_each_of_many_poison_tasks():
    blamed, n_deaths = simulate(range(1000), poison=range(1000))
    assert blamed is not None
    assert n_deaths <= 24


def after_deaths(workers):
    quarantine = Quarantine(FaultPolicy())
    for worker in workers:
        quarantine.record_death(worker, ["task"], 0.0)
    return quarantine


def test_the_loss_of_all_workers_at_once_costs_no_wait_for_calm():
    quarantine = after_deaths("ab")
    quarantine.judge.record_workers(["new"], REST_S)
    assert quarantine.start_trial("task", (), REST_S)


def test_a_cluster_without_workers_is_not_calm():
    quarantine = after_deaths("ab")
    quarantine.record_death("c", ["task"], 1.0)
    quarantine.judge.record_workers([], 59.0)
    quarantine.judge.record_workers(["new"], 60.0)
    assert not quarantine.start_trial("task", (), 61.0)
    assert quarantine.start_trial("task", (), 60.0 + CALM_S)


def judge_in_round(policy, kills_s):
    """Return the time of the verdict on a block that never ends, on a worker that is killed."""
    recovery = RoundRecovery(policy, [1.0])
    worker = "first"
    recovery.start([(worker, (0,))], 0.0)
    for now_s in np.arange(0.0, 200.0, 0.5):
        if now_s in kills_s:
            recovery.record_death(worker, recovery.live, now_s)
            for key in recovery.live:
                recovery.record_failure(key, now_s)
            worker = f"born at {now_s}"
        if any(isinstance(each, Stop) for each in recovery.plan_attempts(now_s, {worker: 1}, ())):
            return now_s
    return None


def judge_in_graph(policy, kills_s):
    """Like `judge_in_round`, for a task."""
    quarantine = Quarantine(policy)
    worker = "first"
    is_running = True
    for now_s in np.arange(0.0, 200.0, 0.5):
        if now_s in kills_s:
            quarantine.record_death(worker, ["task"] if is_running else [], now_s)
            is_running = not quarantine.suspects
            worker = f"born at {now_s}"
        quarantine.judge.record_workers([worker], now_s)
        if not is_running:
            if quarantine.should_fail("task", now_s):
                return now_s
            is_running = quarantine.start_trial("task", (), now_s)
    return None


def test_the_same_deaths_give_the_same_verdict_in_rounds_and_graphs():
    verdicts = set()
    for seed in range(60):
        rng = random.Random(seed)
        policy = FaultPolicy(poison_deaths=rng.randint(1, 5))
        kills_s = set(itertools.accumulate(rng.choices([1, 4, 6, 9, 20], k=rng.randint(1, 7))))
        verdict_s = judge_in_round(policy, kills_s)
        assert judge_in_graph(policy, kills_s) == verdict_s
        verdicts.add(verdict_s is None)
    assert verdicts == {True, False}


def test_a_task_that_has_finished_is_no_suspect():
    quarantine = after_deaths("ab")
    assert quarantine.suspects == {"task"}
    quarantine.forget("task")
    assert not quarantine.suspects
