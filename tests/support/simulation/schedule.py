"""Schedules of faults, each drawn from a seed."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, replace

KINDS = {
    "kill": "the worker's process gets SIGKILL; its nanny starts another",
    "hang": "the worker's process gets SIGSTOP, and SIGCONT after the duration",
    "slow": "the worker's process runs a tenth of the time",
    "partition": "packets from and to the worker's machine are dropped",
    "partition-in": "packets to the worker's machine are dropped",
    "partition-out": "packets from the worker's machine are dropped",
    "memory": "the worker's process grows beyond its memory limit within the duration",
    "preempt": "the cloud announces the machine's end, and switches it off after the duration",
    "retire": "the worker is retired: it gives its data away and closes",
    "join": "a new machine joins",
}
PARTITIONS = frozenset({"partition", "partition-in", "partition-out"})
# After these the machine has no worker any more.
_LASTING = frozenset({"preempt", "retire"})
# Kinds that may hit all workers at once; nobody retires the whole cluster.
_SWEEPING = ("kill", "hang", "slow", *sorted(PARTITIONS), "memory", "preempt")


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault, which hits the machine with the number `target`.

    Machines that join get the next numbers. `duration_s` is infinite for a hang that nothing ends,
    and 0 for kinds that take no time. Besides `KINDS`, there is "corrupt": for as long as the
    worker's process lives, each of its answers is wrong with the probability `rate`.
    """

    kind: str
    at_s: float
    duration_s: float
    target: int
    rate: float = 1.0

    def __str__(self) -> str:
        span = f" for {self.duration_s:.1f} s" if 0.0 < self.duration_s < math.inf else ""
        return f"{self.kind} {self.target} at {self.at_s:.1f} s{span}"


@dataclass(frozen=True, slots=True)
class Schedule:
    """Faults in the order of their start, for a cluster that begins with `n_workers` machines."""

    seed: int
    n_workers: int
    faults: tuple[Fault, ...]

    def __str__(self) -> str:
        return "; ".join(map(str, self.faults))


def draw_schedule(seed: int, n_workers: int, length_s: float) -> Schedule:
    """Draw a schedule that leaves at least one machine.

    Faults hit single workers, several at once, all but one, or all of them. They begin in the first
    two thirds of `length_s` and end before it does, but for hangs that last for ever. If all
    machines leave for good, others join afterwards.
    """
    rng = random.Random(seed)
    pattern = rng.choices(("scattered", "at-once", "all-but-one", "all"), (5, 2, 2, 1))[0]
    if pattern == "scattered":
        drawn = []
        for _ in range(rng.randint(1, 3)):
            target = rng.randrange(n_workers)
            kind = rng.choice(list(KINDS))
            drawn.append(_draw(rng, kind, rng.uniform(0.05, 0.65) * length_s, length_s, target))
    else:
        n_hit = {
            "at-once": rng.randint(min(2, n_workers), n_workers),
            "all-but-one": max(n_workers - 1, 1),
            "all": n_workers,
        }[pattern]
        at_s = rng.uniform(0.1, 0.5) * length_s
        one_kind = rng.choice(_SWEEPING) if rng.random() < 0.5 else None
        drawn = [
            _draw(rng, one_kind or rng.choice(_SWEEPING), at_s, length_s, target)
            for target in sorted(rng.sample(range(n_workers), n_hit))
        ]
    return Schedule(seed, n_workers, _with_joiners(rng, drawn, n_workers, length_s))


def draw_wave(seed: int, n_workers: int, start_s: float) -> Schedule:
    """Draw a wave of 6 to 10 kills that are 1 to 5 s apart."""
    rng = random.Random(seed)
    faults = []
    at_s = start_s
    for _ in range(rng.randint(6, 10)):
        faults.append(Fault("kill", round(at_s, 3), 0.0, rng.randrange(n_workers)))
        at_s += rng.uniform(1.0, 5.0)
    return Schedule(seed, n_workers, tuple(faults))


def add_corruption(schedule: Schedule, length_s: float, rate: float = 1.0) -> Schedule:
    """Corrupt one worker, from the start or from a time within `length_s`; other faults stay."""
    rng = random.Random(f"corruption {schedule.seed}")
    at_s = 0.0 if rng.random() < 0.25 else round(rng.uniform(0.0, length_s), 3)
    corruption = Fault("corrupt", at_s, math.inf, rng.randrange(schedule.n_workers), rate)
    faults = sorted([*schedule.faults, corruption], key=lambda fault: fault.at_s)
    return replace(schedule, faults=tuple(faults))


def _draw(rng: random.Random, kind: str, at_s: float, length_s: float, target: int) -> Fault:
    left_s = length_s - at_s
    if kind in ("kill", "retire", "join"):
        duration_s = 0.0
    elif kind == "hang" and rng.random() < 0.5:
        duration_s = math.inf
    elif kind in ("memory", "preempt"):
        duration_s = rng.uniform(0.2, 0.5) * left_s
    else:
        duration_s = rng.uniform(0.3, 1.0) * left_s
    return Fault(kind, round(at_s, 3), round(duration_s, 3), target)


def _with_joiners(
    rng: random.Random, faults: list[Fault], n_workers: int, length_s: float
) -> tuple[Fault, ...]:
    """Add machines that join if all leave for good, and number all that join."""
    lasting = [fault for fault in faults if fault.kind in _LASTING]
    if len({fault.target for fault in lasting}) == n_workers:
        gone_s = max(fault.at_s + fault.duration_s for fault in lasting)
        for _ in range(rng.randint(1, n_workers)):
            at_s = rng.uniform(gone_s, max(length_s, gone_s))
            faults.append(Fault("join", round(at_s, 3), 0.0, 0))
    n_machines = n_workers
    numbered = []
    for fault in sorted(faults, key=lambda fault: (fault.at_s, fault.target)):
        if fault.kind == "join":
            fault = Fault("join", fault.at_s, 0.0, n_machines)
            n_machines += 1
        numbered.append(fault)
    return tuple(numbered)
