"""On a simulated cluster, audits name the worker that miscalculates, and never another one."""

from __future__ import annotations

import math
from typing import NamedTuple

import pytest
from support.simulation import simulate
from support.simulation.machines import BLOCK_S
from support.simulation.schedule import Fault, Schedule, add_corruption, draw_schedule
from support.tiers import soak

BLOCKS_A_WORKER = 4


class Setting(NamedTuple):
    name: str
    corrupt_rate: float
    audit: float
    n_rounds: int

    def __str__(self):
        return self.name

    @property
    def length_s(self):
        return self.n_rounds * BLOCKS_A_WORKER * BLOCK_S

    def draw(self, seed, n_workers):
        return draw_schedule(seed, n_workers, self.length_s)

    def corrupt(self, schedule):
        return add_corruption(schedule, self.length_s, self.corrupt_rate)

    def fit(self, schedule):
        n_blocks = BLOCKS_A_WORKER * schedule.n_workers
        return simulate(schedule, n_blocks=n_blocks, n_rounds=self.n_rounds, audit=self.audit)


PERMANENT = Setting("permanent", corrupt_rate=1.0, audit=0.02, n_rounds=20)
INTERMITTENT = Setting("intermittent", corrupt_rate=0.1, audit=1.0, n_rounds=6)

each_setting = pytest.mark.parametrize("setting", [PERMANENT, INTERMITTENT], ids=str)
each_fleet = pytest.mark.parametrize(
    ("n_workers", "seeds"),
    [
        (4, range(5)),
        pytest.param(3, range(15), marks=pytest.mark.slow),
        pytest.param(32, range(6), marks=pytest.mark.slow),
        soak(3, range(100)),
        soak(5, range(60)),
        soak(100, range(2)),
    ],
    ids=str,
)


def is_right(fit):
    """Whether a fit has the undisturbed bits, and names the worker that has misled it."""
    had_nothing_to_find = not (fit.was_misled or fit.accused)
    return fit.ended and fit.same_bits and (fit.accused == fit.corrupt or had_nothing_to_find)


def list_failures(fits):
    return [
        f"seed {fit.schedule.seed}: {fit.reason}, accused {fit.accused}, {fit.schedule}"
        for fit in fits
        if not is_right(fit)
    ]


def leaves_a_sound_machine(schedule):
    lost = {
        each.target for each in schedule.faults if each.kind in ("corrupt", "preempt", "retire")
    }
    n_joined = sum(each.kind == "join" for each in schedule.faults)
    return len(lost) < schedule.n_workers + n_joined


@each_setting
@each_fleet
def test_a_corrupt_worker_is_named_and_does_not_change_the_model(setting, n_workers, seeds):
    fits = [setting.fit(setting.corrupt(Schedule(seed, n_workers, ()))) for seed in seeds]
    assert list_failures(fits) == []
    assert sum(fit.was_misled for fit in fits) >= len(fits) / 5


@each_setting
@each_fleet
def test_a_corrupt_worker_is_named_amid_other_faults(setting, n_workers, seeds):
    fits = {seed: setting.fit(setting.corrupt(setting.draw(seed, n_workers))) for seed in seeds}
    assert [seed for seed, fit in fits.items() if fit.accused not in ([], fit.corrupt)] == []
    checked = [fit for fit in fits.values() if leaves_a_sound_machine(fit.schedule)]
    assert list_failures(checked) == []
    assert sum(fit.was_misled for fit in checked) >= len(fits) / 5


@pytest.mark.parametrize(
    ("setting", "n_workers", "seed"),
    [
        (PERMANENT, 3, 27),  # It turns corrupt between two tasks, and leaves.
        (PERMANENT, 4, 66),
        (INTERMITTENT, 3, 43),  # The third voter is restarting.
        (INTERMITTENT, 3, 54),  # Its auditors die during the audit.
        (INTERMITTENT, 5, 26),
    ],
    ids=str,
)
def test_a_corrupt_worker_is_named_if_workers_are_lost_at_a_bad_moment(setting, n_workers, seed):
    assert is_right(setting.fit(setting.corrupt(setting.draw(seed, n_workers))))


@pytest.mark.parametrize("setting", [PERMANENT, INTERMITTENT], ids=["sample", "every answer"])
@each_fleet
def test_nobody_is_accused_without_corruption(setting, n_workers, seeds):
    fits = [setting.fit(setting.draw(seed, n_workers)) for seed in seeds]
    assert list_failures(fits) == []
    assert sum(fit.n_audited for fit in fits) >= n_workers * len(fits)


def test_without_audits_a_corrupt_worker_changes_the_model():
    fit = simulate(Schedule(0, 3, (Fault("corrupt", 2.0, math.inf, 1),)), audit=0.0)
    assert fit.ended
    assert fit.was_misled
    assert not fit.same_bits


def test_an_intermittent_fault_repeats_from_its_seed():
    schedule = INTERMITTENT.corrupt(INTERMITTENT.draw(0, n_workers=4))
    assert INTERMITTENT.fit(schedule) == INTERMITTENT.fit(schedule)
