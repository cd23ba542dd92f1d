"""A fleet without faults, watched for thousands of hours."""

from __future__ import annotations

import math
import random
from dataclasses import replace

from dask_dml._faults.detection.failure_detector import PROBE_S
from dask_dml._faults.policy import FaultPolicy
from support.simulation.clock import Noise, VirtualClock
from support.simulation.cluster import SimulatedCluster

N_WORKERS = 8
# The clock of the fault monitor settles before a long pause, and its verdicts come after it.
_BEFORE_S = 2.0
_AFTER_S = 4.0
_WARM_S = 30.0


def watch_fleet(worker_h: float, policy: FaultPolicy | None = None) -> tuple[int, list[str]]:
    """Watch workers that only have the usual pauses, for `worker_h` hours times workers.

    An eviction takes `FaultPolicy.unreachable_s` without an answer, so the time between pauses of
    half that length is skipped. Pauses shorter than `PROBE_S` are left out: they fail
    no probe. Returns how many workers were suspected, and the evidence of each eviction. All
    evictions are wrong.
    """
    policy = policy or FaultPolicy()
    noise = Noise()
    rng = random.Random(0)
    clock = VirtualClock()
    n_suspected = 0
    evicted: list[str] = []

    def listen(kind: str, worker: str, evidence: str, keys: object, blamed: bool) -> None:
        nonlocal n_suspected
        n_suspected += kind == "worker-suspected"
        if kind == "worker-evicted":
            evicted.append(evidence)

    # Pauses are drawn below, and only those that may matter.
    calm = replace(noise, holds_per_h=0.0, freezes_per_h=0.0)
    cluster = SimulatedCluster(clock, rng, calm, policy, N_WORKERS, listen)
    end_s = 0.0

    def pause(least_s: float, most_s: float) -> None:
        """Let one machine or process pause for a time between two limits."""
        nonlocal end_s
        machine = rng.choice(cluster.machines)
        hold_rate = noise.holds_per_h * noise.hold_share(least_s, most_s)
        rate = hold_rate + noise.freezes_per_h * noise.freeze_share(least_s, most_s)
        is_hold = rng.random() * rate < hold_rate
        draw = noise.draw_hold_s if is_hold else noise.draw_freeze_s
        while not least_s <= (lasts_s := draw(rng)) < most_s:
            continue
        end_s = max(end_s, clock.now_s + lasts_s)
        if not is_hold:
            machine.frozen_until_s = max(machine.frozen_until_s, clock.now_s + lasts_s)
        elif machine.process is not None:
            process = machine.process
            process.held_until_s = max(process.held_until_s, clock.now_s + lasts_s)

    def pauses_a_second(least_s: float, most_s: float) -> float:
        holds_per_h = noise.holds_per_h * noise.hold_share(least_s, most_s)
        freezes_per_h = noise.freezes_per_h * noise.freeze_share(least_s, most_s)
        return N_WORKERS * (holds_per_h + freezes_per_h) / 3600.0

    least_s = PROBE_S
    long_s = max(policy.unreachable_s / 2, PROBE_S)
    rate, long_rate = pauses_a_second(least_s, long_s), pauses_a_second(long_s, math.inf)

    def pause_shortly() -> None:
        pause(least_s, long_s)
        clock.after(rng.expovariate(rate), pause_shortly)

    if rate > 0.0:
        clock.after(rng.expovariate(rate), pause_shortly)
    clock.play(_WARM_S)
    while clock.now_s < worker_h * 3600.0 / N_WORKERS:
        next_s = clock.now_s + rng.expovariate(long_rate)
        while clock.now_s < min(end_s + _AFTER_S, next_s):
            clock.play(min(end_s + _AFTER_S, next_s))
        while cluster.membership.suspects and clock.now_s < next_s:
            clock.play(min(clock.now_s + 1.0, next_s))
        if (skip_s := next_s - long_s - _BEFORE_S - clock.now_s) > 0.0:
            clock.skip(skip_s)
        clock.play(next_s)
        pause(long_s, math.inf)
    return n_suspected, evicted
