"""Fits on a simulated cluster end under thousands of schedules of faults, with unchanged bits."""

from __future__ import annotations

import math
import random
from collections import Counter

import pytest
from support.simulation import Noise, simulate, watch_fleet
from support.simulation.schedule import KINDS, PARTITIONS, Fault, Schedule, draw_wave
from support.tiers import soak

from dask_dml._faults.policy import FaultPolicy

HITS = {"worker-evicted", "work-resubmitted", "work-duplicated"}
QUIET = Noise(holds_per_h=0.0, freezes_per_h=0.0)


def schedule(*faults, n_workers=4, seed=1):
    return Schedule(seed, n_workers, faults)


def kinds_of(fit):
    return Counter(event.kind for event in fit.events)


def failures_of(fits):
    """Fits that did not end, or ended with other bits."""
    return [
        f"seed {fit.schedule.seed}: {fit.reason}, {fit.schedule}"
        for fit in fits
        if not (fit.ended and fit.same_bits)
    ]


def test_a_fit_without_faults_takes_as_long_as_its_work_and_has_no_events():
    fit = simulate(schedule(), noise=QUIET)
    assert fit.ended
    assert fit.same_bits
    assert kinds_of(fit).keys() == {"worker-joined"}
    assert fit.virtual_s < 1.3 * fit.undisturbed_s + 1.0


@pytest.mark.parametrize("kind", sorted(KINDS))
def test_a_fit_survives_every_kind_of_fault(kind):
    duration_s = 0.0 if kind in ("kill", "retire", "join") else 12.0
    target = 4 if kind == "join" else 1
    fit = simulate(schedule(Fault(kind, 2.3, duration_s, target)), n_rounds=20, noise=QUIET)
    assert fit.ended
    assert fit.same_bits
    expected = {
        "kill": "worker-lost",
        "memory": "worker-lost",
        "hang": "worker-evicted",
        "slow": "work-duplicated",
        "retire": "worker-left",
        "preempt": "worker-draining",
        "join": "worker-joined",
    }.get(kind, "worker-suspected")
    assert kinds_of(fit)[expected]
    assert fit.n_falsely_evicted == 0


@pytest.mark.slow(quick_cases=12)
@pytest.mark.parametrize("kind", ["kill", "hang", "slow", "memory", *sorted(PARTITIONS)])
@pytest.mark.parametrize("n_hit", [3, 4])
def test_a_fit_survives_a_fault_of_all_workers_or_all_but_one(kind, n_hit):
    duration_s = 0.0 if kind == "kill" else 8.0
    faults = [Fault(kind, 2.3, duration_s, target) for target in range(n_hit)]
    fit = simulate(schedule(*faults), n_rounds=12, noise=QUIET)
    assert fit.ended
    assert fit.same_bits


def test_a_worker_that_hangs_for_ever_is_replaced_within_five_seconds():
    fit = simulate(schedule(Fault("hang", 2.3, math.inf, 0), n_workers=3), noise=QUIET)
    assert fit.same_bits
    assert [recovery.seconds < 5.0 for recovery in fit.recoveries] == [True]
    (evicted,) = [event for event in fit.events if event.kind == "worker-evicted"]
    assert evicted.time_s - (2.3 + 0.5) < 5.0
    assert "stopped" in evicted.evidence


def test_the_work_of_a_killed_worker_goes_elsewhere_at_once():
    fit = simulate(schedule(Fault("kill", 2.3, 0.0, 0), n_workers=3), noise=QUIET)
    assert fit.same_bits
    assert [recovery.seconds < 0.5 for recovery in fit.recoveries] == [True]
    assert "work-resubmitted" not in kinds_of(fit)


@pytest.mark.slow
def test_workers_that_hold_their_gil_often_are_not_evicted():
    noise = Noise(holds_per_h=900.0, hold_s=1.0, freezes_per_h=0.0)
    fits = [simulate(schedule(seed=seed), n_rounds=12, noise=noise) for seed in range(10)]
    assert all(fit.same_bits for fit in fits)
    assert sum(kinds_of(fit)["worker-suspected"] for fit in fits) > 10
    assert sum(fit.n_evicted for fit in fits) == 0


def test_a_poison_block_is_named_and_no_other():
    for seed in range(20):
        fit = simulate(schedule(seed=seed), poison={5}, noise=QUIET)
        assert fit.reason == "poison"
        assert fit.poison == [5]
        # Three workers die, and at most three more of tasks queued with the poison.
        assert kinds_of(fit)["worker-lost"] <= 6
        assert not fit.same_bits


@pytest.mark.parametrize("poison_round", [0, 6])
@pytest.mark.parametrize(("n_workers", "n_blocks"), [(1, 1), (1, 6), (3, 1), (3, 20)])
def test_a_poison_block_is_named_within_a_minute(n_workers, n_blocks, poison_round):
    for seed in range(5):
        block = seed % n_blocks
        fit = simulate(
            schedule(n_workers=n_workers, seed=seed),
            n_blocks=n_blocks,
            poison={block},
            poison_round=poison_round,
        )
        assert fit.poison == [block]
        first_death = next(event for event in fit.events if event.kind == "worker-lost")
        assert fit.virtual_s - first_death.time_s < 60.0


@pytest.mark.parametrize("poison_round", [0, 2])
def test_a_fit_stops_soon_if_every_block_is_poison(poison_round):
    fit = simulate(schedule(), n_blocks=64, poison=range(64), poison_round=poison_round)
    assert fit.reason == "poison"
    assert kinds_of(fit)["worker-lost"] < 32


def fit_in_wave(seed, **arguments):
    """Fit while a wave of kills begins in the first pass, or some rounds later."""
    rng = random.Random(f"cluster {seed}")
    wave = draw_wave(seed, n_workers=rng.randint(1, 4), start_s=rng.choice([0.1, 12.0]))
    n_blocks = rng.choice([1, 4, 20])
    noise = Noise(warm_up_s=rng.uniform(0.5, 5.0))
    return simulate(wave, n_blocks=n_blocks, n_rounds=200 // n_blocks, noise=noise, **arguments)


@pytest.mark.parametrize("seeds", [range(15), soak(range(15, 200))], ids=str)
def test_no_block_is_blamed_for_a_wave_of_kills(seeds):
    assert failures_of(map(fit_in_wave, seeds)) == []


def test_a_wave_of_kills_does_not_hide_a_poison_block():
    assert [fit_in_wave(seed, poison={0}).poison for seed in range(15)] == [[0]] * 15


@pytest.mark.slow
def test_without_a_worker_the_fit_waits_as_long_as_the_policy_says():
    # Both machines are switched off, and no other takes over.
    faults = [Fault("preempt", 1.0, 5.0, target) for target in range(2)]
    policy = FaultPolicy(wait_for_workers_s=20.0)
    fit = simulate(schedule(*faults, n_workers=2), policy, noise=QUIET)
    assert fit.reason in ("no workers", "stalled")
    assert not fit.ended
    assert not fit.same_bits
    joined = simulate(schedule(*faults, Fault("join", 12.0, 0.0, 2), n_workers=2), policy)
    assert joined.ended
    assert joined.same_bits


# In parts, so that several processes share the work.
@pytest.mark.slow
@pytest.mark.parametrize("first", [0, *map(soak, range(250, 1_000, 250))])
def test_short_fits_recover_quickly_under_random_schedules(first):
    fits = [simulate(seed, n_rounds=5) for seed in range(first, first + 250)]
    assert failures_of(fits) == []
    assert sum(fit.n_falsely_evicted for fit in fits) == 0
    # Enough schedules do hit the fit.
    assert sum(not HITS.isdisjoint(kinds_of(fit)) for fit in fits) > 75
    times = [r.seconds for fit in fits for r in fit.recoveries if r.kind == "hang"]
    assert max(times) < 10.0


@pytest.mark.exhaustive
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("n_schedules", [50, soak(10_000)])
def test_fits_end_with_the_undisturbed_model_under_random_schedules(n_schedules):
    assert failures_of(simulate(seed) for seed in range(n_schedules)) == []


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize(("n_workers", "n_blocks"), [(1, 3), (2, 1), (3, 16), (7, 40)])
def test_fits_survive_faults_with_clusters_and_data_of_other_sizes(n_workers, n_blocks):
    fits = [
        simulate(seed, n_workers=n_workers, n_blocks=n_blocks, n_rounds=4) for seed in range(25)
    ]
    assert failures_of(fits) == []


# -- fleets without faults ----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("hours", [200.0, soak(30_000.0)])
def test_at_most_one_worker_in_ten_thousand_hours_is_evicted_wrongly(hours):
    n_suspected, evicted = watch_fleet(hours)
    assert n_suspected > 20
    assert len(evicted) <= hours // 10_000, evicted
