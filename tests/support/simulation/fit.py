"""A fit on a simulated cluster, while a schedule of faults runs."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._distributed.retries import (
    Action,
    Attempt,
    RoundRecovery,
)
from dask_dml._engine.query import Node, TreeSum
from dask_dml._supervision.fault_events import FaultEvent
from dask_dml._supervision.policy import FaultPolicy
from support.simulation.clock import Noise, VirtualClock
from support.simulation.cluster import SimulatedCluster
from support.simulation.machines import BLOCK_S, Blocks, Process, Task, TaskKey
from support.simulation.schedule import Fault, Schedule, draw_schedule

Array = NDArray[np.float64]

START_S = 0.5
TICK_S = 0.1  # between two checks of the round
LOOK_S = 0.5  # between two looks at the cluster's workers
LONGEST_S = 1200.0  # a fit that takes longer never ends
N_VALUES = 4
_NEWS_S = 0.003  # mean delay of an event on its way to the client
_SHARDS_A_WORKER = 2


class Recovery(NamedTuple):
    """Time from a fault until the work of its worker was done or assigned to other workers."""

    kind: str
    seconds: float


@dataclass(frozen=True, slots=True)
class SimulatedFit:
    """Result of a simulated fit; times are virtual.

    `reason` is "done", or the reason to stop early: "poison", "exhausted", "no workers" or
    "stalled". `same_bits` tells whether the result equals that of a fit without faults, to the last
    bit. `n_falsely_evicted` counts evicted workers that worked and could be reached.
    """

    schedule: Schedule
    reason: str
    same_bits: bool
    virtual_s: float
    undisturbed_s: float
    events: list[FaultEvent]
    n_evicted: int
    n_falsely_evicted: int
    recoveries: list[Recovery]
    poison: list[int]

    @property
    def ended(self) -> bool:
        return self.reason == "done"


class _Work:
    """Sums of values of all magnitudes. Each round begins at the point where the last one ended."""

    def __init__(self, seed: int, n_blocks: int) -> None:
        rng = np.random.default_rng(seed)
        exponents = rng.integers(-8, 9, size=(n_blocks, 1))
        self._values = list(rng.normal(size=(n_blocks, N_VALUES)) * 10.0**exponents)
        self.n_blocks = n_blocks
        self.start: Array = np.ones(N_VALUES)

    def sum_blocks(self, point: Array, blocks: Blocks) -> list[tuple[Node, Array]]:
        total: TreeSum[Array] = TreeSum(self.n_blocks)
        for block in blocks:
            total.add((0, block), self._values[block] * point)
        return total.nodes

    def add_up(self, nodes: Iterable[tuple[Node, Array]]) -> Array:
        total: TreeSum[Array] = TreeSum(self.n_blocks)
        total.update(nodes)
        return total.value

    def step(self, point: Array, total: Array) -> Array:
        return np.cos(total) + 0.5 * point


class _StopError(Exception):
    """The fit ended early, for the reason that is the argument."""


class _Client:
    """Does on the virtual clock what `ClusterExecutor` and `ClusterRound` do."""

    def __init__(
        self,
        policy: FaultPolicy,
        clock: VirtualClock,
        rng: random.Random,
        noise: Noise,
        n_workers: int,
        work: _Work,
    ) -> None:
        self.events: list[FaultEvent] = []
        self.recoveries: list[Recovery] = []
        self.poison: list[int] = []
        self._policy = policy
        self._clock = clock
        self._rng = rng
        self._work = work
        self._n_round = 0
        self._recovery = RoundRecovery(policy, [])
        self._compute: Callable[[Process, Task], Any]
        self.cluster = SimulatedCluster(clock, rng, noise, policy, n_workers, self._hear)
        # Results and failures that have arrived: (task's key, result or None).
        self._answers: list[tuple[TaskKey, Any]] = []
        self.cluster.finished = lambda task: self.cluster.fetch(
            task, lambda task: self._answers.append((task.key, task.result))
        )
        self.cluster.erred = lambda key: self._answers.append((key, None))
        self._notices: list[tuple[str, tuple[TaskKey, ...]]] = []
        self._unavailable: frozenset[str] = frozenset()
        self._threads: dict[str, int] = {}
        self._looked_s = 0.0
        self._lost: list[tuple[str, float, int, frozenset[int]]] = []

    def evaluate(self, point: Array) -> Array:
        """Return the sum of all blocks at a point."""
        self._compute = lambda process, task: self._work.sum_blocks(point, task.blocks)
        return self._work.add_up(self._run_round())

    # -- rounds -----------------------------------------------------------------------------

    def _run_round(self) -> list[Any]:
        """Compute all blocks, and return the nodes of their sum."""
        self._look()
        self._n_round += 1
        self._recovery = RoundRecovery(
            self._policy, [1.0] * self._work.n_blocks, is_computed_before=self._n_round > 1
        )
        shards = [shard for shard in self._cut() if shard[1]]
        self._carry_out(self._recovery.start(shards, self._clock.now_s))
        nodes: list[Any] = []
        planned_s = self._clock.now_s
        while not self._recovery.is_complete:
            self._clock.play(planned_s + TICK_S, lambda: bool(self._answers))
            nodes += self._read_answers()
            if self._clock.now_s >= planned_s + TICK_S:
                planned_s = self._clock.now_s
                self._plan()
        self._record_recoveries()
        self.cluster.cancel(list(self.cluster.tasks))
        return nodes

    def _read_answers(self) -> Iterable[Any]:
        answers, self._answers = self._answers, []
        for key, result in answers:
            attempt = key[1:]
            if key[0] != self._n_round:
                continue
            if result is None:
                self._record_deaths()
                self._recovery.record_failure(attempt, self._clock.now_s)
            elif self.cluster.tasks.pop(key, None) is not None:
                counts, useless = self._recovery.record_result(attempt, self._clock.now_s)
                yield from result if counts else ()
                self.cluster.cancel([(self._n_round, *key) for key in useless])

    def _plan(self) -> None:
        self._record_deaths()
        if self._clock.now_s >= self._looked_s + LOOK_S:
            self._look()
        now_s = self._clock.now_s
        self._carry_out(self._recovery.plan_attempts(now_s, self._threads, self._unavailable))
        self._record_recoveries()

    def _cut(self) -> Iterable[tuple[str, Blocks]]:
        """Assign blocks evenly, to workers that hold them where possible, in shards."""
        workers = [w for w in self._threads if w not in self._unavailable] or list(self._threads)
        most = -(-self._work.n_blocks // len(workers))
        given: dict[str, list[int]] = {worker: [] for worker in workers}
        for block in range(self._work.n_blocks):
            free = [w for w in workers if len(given[w]) < most]
            holders = [w for w in free if block in self.cluster.workers[w].blocks]
            given[min(holders or free, key=lambda w: len(given[w]))].append(block)
        for worker, blocks in given.items():
            size = -(-len(blocks) // _SHARDS_A_WORKER) or 1
            for first in range(0, len(blocks), size):
                yield worker, tuple(blocks[first : first + size])

    def _look(self) -> None:
        """Look which workers there are; if there are none, wait as long as the policy says."""
        until_s = self._clock.now_s + self._policy.wait_for_workers_s
        while not self.cluster.workers:
            if self._clock.now_s >= until_s:
                raise _StopError("no workers")
            self._clock.play(self._clock.now_s + TICK_S)
        if self._clock.now_s > LONGEST_S:
            raise _StopError("stalled")
        self._looked_s = self._clock.now_s
        self._threads = dict.fromkeys(sorted(self.cluster.workers), 1)
        for (number, *attempt), task in self.cluster.tasks.items():
            if number == self._n_round and task.at:
                self._recovery.attempts[attempt[0], attempt[1]].worker = task.at

    def _carry_out(self, actions: Iterable[Action]) -> None:
        for action in actions:
            if isinstance(action, Attempt):
                if action.kind:
                    self._note(action.kind, action.worker, action.reason)
                key = (self._n_round, *action.key)
                self.cluster.submit(Task(key, action.blocks, action.worker, self._compute))
            elif action.kind == "poison-block":
                self.poison += action.blocks
                raise _StopError("poison")
            else:
                raise _StopError("exhausted")

    # -- events -----------------------------------------------------------------------------

    def _hear(
        self, kind: str, worker: str, evidence: str, keys: tuple[TaskKey, ...], blamed: bool
    ) -> None:
        """Hear of an event on the scheduler, of which the client learns a little later."""
        self._note(kind, worker, evidence)

        def learn() -> None:
            self._unavailable = self.cluster.unavailable
            if blamed:
                self._notices.append((worker, keys))

        self._clock.after(self._rng.expovariate(1.0) * _NEWS_S, learn)

    def _record_deaths(self) -> None:
        for worker, keys in self._notices:
            attempts = [(shard, attempt) for n, shard, attempt in keys if n == self._n_round]
            self._recovery.record_death(worker, attempts, self._clock.now_s)
        self._notices.clear()

    def _note(self, kind: str, worker: str, evidence: str) -> None:
        self.events.append(FaultEvent(self._clock.now_s, kind, worker, evidence, ""))

    def strike(self, fault: Fault) -> None:
        """Cause a fault, and watch who takes over the work."""
        worker = self.cluster.strike(fault)
        if worker and fault.kind in ("kill", "hang", "partition") and self._n_round:
            tasks = self.cluster.tasks.values()
            running = [task for task in tasks if task.at == worker and not task.is_done]
            blocks = frozenset(block for task in running for block in task.blocks)
            self._lost.append((fault.kind, self._clock.now_s, self._n_round, blocks))

    def _record_recoveries(self) -> None:
        left = []
        for kind, at_s, number, blocks in self._lost:
            missing = set() if number < self._n_round else blocks & set(self._recovery.missing)
            for task in self.cluster.tasks.values() if missing else ():
                process = self.cluster.workers.get(task.at)
                if process is not None and process.is_sound:
                    missing -= set(task.blocks)
            if missing:
                left.append((kind, at_s, number, blocks))
            elif blocks:
                self.recoveries.append(Recovery(kind, self._clock.now_s - at_s))
        self._lost = left


def simulate(
    schedule: Schedule | int,
    policy: FaultPolicy | None = None,
    n_workers: int = 4,
    n_blocks: int = 16,
    n_rounds: int = 8,
    *,
    noise: Noise | None = None,
    poison: Collection[int] = (),
    poison_round: int = 0,
) -> SimulatedFit:
    """Fit on a simulated cluster while a schedule of faults runs.

    A seed draws a schedule that is as long as the fit, for `n_workers` workers. Blocks in `poison`
    kill the process that computes them, from `poison_round` on. Equal arguments give equal results.
    """
    policy = policy or FaultPolicy()
    if isinstance(schedule, int):
        length_s = n_rounds * BLOCK_S * -(-n_blocks // n_workers)
        schedule = draw_schedule(schedule, n_workers, length_s)
    rng = random.Random(schedule.seed)
    clock = VirtualClock()
    work = _Work(schedule.seed, n_blocks)
    client = _Client(policy, clock, rng, noise or Noise(), schedule.n_workers, work)
    for fault in schedule.faults:
        clock.after(START_S + fault.at_s, client.strike, fault)
    point, reason = work.start, "done"
    clock.play(START_S)
    try:
        for number in range(n_rounds):
            if number == poison_round:
                client.cluster.poison = frozenset(poison)
            point = work.step(point, client.evaluate(point))
    except _StopError as stopped:
        reason = str(stopped)
    undisturbed = work.start
    for _ in range(n_rounds):
        nodes = work.sum_blocks(undisturbed, tuple(range(n_blocks)))
        undisturbed = work.step(undisturbed, work.add_up(nodes))
    return SimulatedFit(
        schedule=schedule,
        reason=reason,
        same_bits=point.tobytes() == undisturbed.tobytes(),
        virtual_s=clock.now_s - START_S,
        undisturbed_s=n_rounds * BLOCK_S * -(-n_blocks // schedule.n_workers),
        events=client.events,
        n_evicted=client.cluster.n_evicted,
        n_falsely_evicted=client.cluster.n_falsely_evicted,
        recoveries=client.recoveries,
        poison=client.poison,
    )
