"""Simulates workers that hang, die or are cut off, for tests of `FailureDetector`."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from functools import partial

from distributed.scheduler import heartbeat_interval

from dask_dml._faults.detection.failure_detector import (
    PROBE_S,
    TICK_S,
    Drain,
    Evict,
    FailureDetector,
    Inquire,
    Suspect,
)
from dask_dml._faults.policy import FaultPolicy

POLICY = FaultPolicy()
STEP_S = 0.05
TICK_STEPS = round(TICK_S / STEP_S)

# States of a worker's process.
IDLE = "idle"
BLOCKED = "holds the GIL or its event loop"
SWAPPING = "swapping"
TRACED = "traced"
STOPPED = "stopped"
GONE = "gone"
LIVING = (IDLE, BLOCKED, SWAPPING, TRACED)
# Answers of a nanny that differ from "running".
ANSWERS = {SWAPPING: "swapping", TRACED: "traced", STOPPED: "stopped", GONE: "gone"}
# Seconds between two reports of a nanny whose worker is stopped.
REPORT_S = 0.5


@dataclass
class Machine:
    """A simulated worker, which may be cut off from the network."""

    has_nanny: bool
    process: str = IDLE
    is_cut: bool = False
    phase: int = 0
    stopped_s: float = 0.0

    @property
    def answers(self):
        return self.process == IDLE and not self.is_cut

    @property
    def is_seen_by_nanny(self):
        return self.has_nanny and not self.is_cut


class World:
    """Simulates workers, network and scheduler in steps of `STEP_S`."""

    def __init__(self, policy=POLICY, seed=0, telemetry=None):
        self.starting = set()
        self.shared = set()
        self.membership = FailureDetector(
            policy,
            seed=seed,
            is_starting=self.starting.__contains__,
            is_shared=self.shared.__contains__,
        )
        self.policy = policy
        self.random = random.Random(seed)
        self.machines = {}
        self.step = 2000
        self.pending = []
        self.log = []
        self.steps_asleep = 0
        self.telemetry = telemetry or {}

    @property
    def now_s(self):
        return self.step * STEP_S

    def join(self, worker, has_nanny=True):
        self.machines[worker] = Machine(has_nanny, phase=self.random.randrange(1000))
        self.membership.add_worker(worker, self.now_s)
        self.adapt()

    def leave(self, worker):
        del self.machines[worker]
        self.membership.remove_worker(worker)
        self.adapt()

    def adapt(self):
        self.membership.adapt(self.policy, heartbeat_interval(len(self.machines)))

    def sleep(self, seconds):
        """Block the fault monitor's event loop, while the workers go on."""
        self.steps_asleep = round(seconds / STEP_S)
        self.run(seconds)

    def is_beating_now(self, machine):
        interval_s = heartbeat_interval(len(self.machines))
        return (self.step + machine.phase) % round(interval_s / STEP_S) == 0

    def run(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            self.step += 1
            for worker, machine in self.machines.items():
                if machine.answers and self.is_beating_now(machine):
                    report = self.membership.record_heartbeat
                    self.report_later(0.0, report, worker, telemetry=self.telemetry.get(worker))
                self.report_stop(worker, machine)
            if self.steps_asleep:
                self.steps_asleep -= 1
                continue
            due = [report for report in self.pending if report[0] <= self.step]
            self.pending = [report for report in self.pending if report[0] > self.step]
            for _, report in due:
                self.carry_out(report(now_s=self.now_s))
            if self.step % TICK_STEPS == 0:
                self.carry_out(self.membership.tick(self.now_s))

    def report_stop(self, worker, machine):
        machine.stopped_s = machine.stopped_s + STEP_S if machine.process == STOPPED else 0.0
        n_steps = round(machine.stopped_s / STEP_S)
        if machine.is_seen_by_nanny and n_steps and n_steps % round(REPORT_S / STEP_S) == 0:
            self.report_later(0.0, self.membership.record_stop, worker, machine.stopped_s)

    def carry_out(self, actions):
        for action in actions:
            self.log.append((self.now_s, action))
            if isinstance(action, Inquire):
                self.inquire(action.worker, action.through)
            elif isinstance(action, Evict):
                self.evict(action)

    def inquire(self, worker, through):
        machine = self.machines[worker]
        for other in (None, *through):
            is_answered = machine.answers and (other is None or self.machines[other].answers)
            delay_s = STEP_S if is_answered else PROBE_S
            self.report_later(delay_s, self.membership.record_probe, worker, other, is_answered)
        if machine.has_nanny:
            state = "unknown" if machine.is_cut else ANSWERS.get(machine.process, "running")
            delay_s = PROBE_S if machine.is_cut else STEP_S
            self.report_later(delay_s, self.membership.record_process, worker, state)

    def evict(self, action):
        self.leave(action.worker)

    def report_later(self, seconds, report, *arguments, **named):
        due = self.step + round(seconds / STEP_S)
        self.pending.append((due, partial(report, *arguments, **named)))

    def find(self, kind, worker=None):
        """Return (time, action) of the actions so far."""
        return [
            (time_s, action)
            for time_s, action in self.log
            if isinstance(action, kind) and worker in (None, action.worker)
        ]


def make_world(n, has_nanny=True, settled_s=10.0, **arguments):
    world = World(**arguments)
    for i in range(n):
        world.join(f"w{i}", has_nanny)
    world.run(settled_s)
    assert not world.find((Suspect, Evict, Drain))
    return world


def strike(world, worker, **changes):
    """Change a worker right after its heartbeat, the worst moment; return the time."""
    while not world.is_beating_now(world.machines[worker]):
        world.run(STEP_S)
    world.machines[worker] = replace(world.machines[worker], **changes)
    return world.now_s
