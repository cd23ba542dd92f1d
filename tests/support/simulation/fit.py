"""A fit on a simulated cluster, while a schedule of faults runs."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from dask_dml._data.blocks.block_source import RawBlock
from dask_dml._engine.audit.auditor import NotDeterministicError
from dask_dml._engine.audit.receipts import ReceiptQuery, SumWithReceipts
from dask_dml._engine.miscalculation import MiscalculationError
from dask_dml._engine.query import Block, Query, ShardResult
from dask_dml._engine.sums import Node, TreeSum
from dask_dml._faults.fault_events import FAULTY, FaultEvent
from dask_dml._faults.policy import FaultPolicy
from dask_dml._faults.recovery.retries import (
    Action,
    Attempt,
    RoundRecovery,
)
from support.simulation.audits import SimulatedAudits, SimulatedWorkers
from support.simulation.clock import Noise, VirtualClock
from support.simulation.cluster import SimulatedCluster
from support.simulation.machines import BLOCK_S, Blocks, Process, Task, TaskKey
from support.simulation.schedule import Fault, Schedule, draw_schedule

Array = NDArray[np.float64]
T = TypeVar("T")

START_S = 0.5
TICK_S = 0.1  # between two checks of the round
LOOK_S = 0.5  # between two looks at the cluster's workers
# A fit never ends if it takes this much longer than one worker needs to do it twice.
STALLED_S = 1200.0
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

    `reason` is "done", or the reason to stop early: "poison", "exhausted", "no workers", "stalled",
    "tied" or "not deterministic". `same_bits` tells whether the result equals that of a fit without
    faults, to the last bit. `n_falsely_evicted` counts evicted workers that worked and could be
    reached. `was_misled` tells whether a `corrupt` worker has changed the total of any round.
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
    corrupt: list[str]
    was_misled: bool
    n_audited: int

    @property
    def accused(self) -> list[str]:
        return [event.worker for event in self.events if event.kind == FAULTY]

    @property
    def ended(self) -> bool:
        return self.reason == "done"


@dataclass(frozen=True)
class _ProductQuery(Query[Array]):
    point: Array

    def __call__(self, block: Block) -> Array:
        return block.X * self.point


class _State(NamedTuple):
    point: Array
    n_rounds: int = 0


class _Work:
    """Sums of values of all magnitudes. Each round begins at the point where the last one ended."""

    def __init__(self, seed: int, n_blocks: int) -> None:
        rng = np.random.default_rng(seed)
        exponents = rng.integers(-8, 9, size=(n_blocks, 1))
        values = rng.normal(size=(n_blocks, N_VALUES)) * 10.0**exponents
        self.blocks = [Block(number, X) for number, X in enumerate(values)]
        self.n_blocks = n_blocks
        self.start: Array = np.ones(N_VALUES)

    def compute_total(self, point: Array) -> Array:
        """Return the right sum of all blocks."""
        return self.add_up(((0, block.number), block.X * point) for block in self.blocks)

    def add_up(self, nodes: Iterable[tuple[Node, T]]) -> T:
        total: TreeSum[T] = TreeSum(self.n_blocks)
        total.update(nodes)
        return total.value

    def step(self, point: Array, total: Array) -> Array:
        return np.cos(total) + 0.5 * point


class _StopError(Exception):
    """The fit ended early, for the reason that is the argument."""


class _Client:
    """Does on the virtual clock what the executors, `ClusterRound` and a restart do."""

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
        self.state = _State(work.start)
        self.was_misled = False
        self.n_audited = 0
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
        sources = {block.number: RawBlock(block.X, None, None) for block in work.blocks}
        self._auditors = SimulatedWorkers(self.cluster, sources)
        self.cluster.finished = lambda task: self.cluster.fetch(task, self._receive)
        self.cluster.erred = lambda key: self._answers.append((key, None))
        self._notices: list[tuple[str, tuple[TaskKey, ...]]] = []
        self._unavailable: frozenset[str] = frozenset()
        self._threads: dict[str, int] = {}
        self._looked_s = 0.0
        self._deadline_s = STALLED_S
        self._lost: list[tuple[str, float, int, frozenset[int]]] = []

    def fit(self, n_rounds: int, audit: float, seed: int, on_round: Callable[[int], None]) -> None:
        """Run all rounds, and start again whenever an audit fails."""
        self._deadline_s += 2 * n_rounds * self._work.n_blocks * BLOCK_S
        rng = random.Random(f"audits {seed}")
        while True:
            audits = SimulatedAudits(self._auditors, audit, rng)
            try:
                for number in range(n_rounds):
                    on_round(number)
                    self._advance(audits)
                audits.audit_last()
            except MiscalculationError as error:
                self._start_again(error)
            except NotDeterministicError as error:
                # A real fit would carry on without audits, but here this verdict is always wrong.
                raise _StopError("not deterministic") from error
            else:
                return
            finally:
                self.n_audited += audits.auditor.n_audited

    def _start_again(self, error: MiscalculationError) -> None:
        if error.is_fatal:
            raise _StopError("tied") from error
        for worker, evidence in error.faulty.items():
            self._note(FAULTY, worker, evidence)
        self.cluster.excluded.update(error.faulty)
        self.state = _State(self._work.start)

    # -- rounds -----------------------------------------------------------------------------

    def _advance(self, audits: SimulatedAudits) -> None:
        point, number = self.state
        self._look()
        query = ReceiptQuery(_ProductQuery(point), audits.request_receipts())
        self._compute = lambda process, task: query.evaluate_shard(
            self._work.n_blocks, [self._work.blocks[n] for n in task.blocks], process.address
        )
        results = self._run_round([shard for shard in self._cut() if shard[1]])
        total = self._work.add_up(node for result in results for node in result.nodes)
        if self.cluster.corrupt:
            self.was_misled |= not np.array_equal(total.answer, self._work.compute_total(point))
        audits.audit_due(query.inner, number, query.request, total.receipts)
        self.state = _State(self._work.step(point, total.answer), number + 1)

    def _run_round(self, shards: list[tuple[str, Blocks]]) -> list[ShardResult[SumWithReceipts]]:
        """Compute all blocks, and return the results that count."""
        self._n_round += 1
        self._recovery = RoundRecovery(
            self._policy, [1.0] * self._work.n_blocks, is_computed_before=self._n_round > 1
        )
        self._carry_out(self._recovery.start(shards, self._clock.now_s))
        results: list[ShardResult[SumWithReceipts]] = []
        planned_s = self._clock.now_s
        while not self._recovery.is_complete:
            self._clock.play(planned_s + TICK_S, lambda: bool(self._answers))
            results += self._read_answers()
            if self._clock.now_s >= planned_s + TICK_S:
                planned_s = self._clock.now_s
                self._plan()
        self._record_recoveries()
        self.cluster.cancel(list(self.cluster.tasks))
        return results

    def _receive(self, task: Task) -> None:
        if task.is_rerun:
            self._auditors.fetched[task.key] = task.result
        else:
            self._answers.append((task.key, task.result))

    def _read_answers(self) -> Iterable[ShardResult[SumWithReceipts]]:
        answers = self._answers
        self._answers = []
        for key, result in answers:
            attempt = key[1:]
            if key[0] != self._n_round:
                continue
            if result is None:
                self._record_deaths()
                self._recovery.record_failure(attempt, self._clock.now_s)
            elif self.cluster.tasks.pop(key, None) is not None:
                counts, useless = self._recovery.record_result(attempt, self._clock.now_s)
                if counts:
                    yield result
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
        while not self.cluster.allowed:
            if self._clock.now_s >= until_s:
                raise _StopError("no workers")
            self._clock.play(self._clock.now_s + TICK_S)
        if self._clock.now_s > self._deadline_s:
            raise _StopError("stalled")
        self._looked_s = self._clock.now_s
        self._threads = dict.fromkeys(sorted(self.cluster.allowed), 1)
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
            tasks = [task for task in self.cluster.tasks.values() if not task.is_rerun]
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
    audit: float = 0.0,
) -> SimulatedFit:
    """Fit on a simulated cluster while a schedule of faults runs.

    A seed draws a schedule that is as long as the fit, for `n_workers` workers. Blocks in `poison`
    kill the process that computes them, from `poison_round` on. `audit` takes the place of the
    policy's, so that only tests of audits have them in their timings. Equal arguments give equal
    results.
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

    def start_poison(number: int) -> None:
        if number == poison_round:
            client.cluster.poison = frozenset(poison)

    reason = "done"
    try:
        clock.play(START_S)
        client.fit(n_rounds, audit, schedule.seed, on_round=start_poison)
    except _StopError as stopped:
        reason = str(stopped)
    finally:
        client.cluster.close()
    undisturbed = work.start
    for _ in range(n_rounds):
        undisturbed = work.step(undisturbed, work.compute_total(undisturbed))
    return SimulatedFit(
        schedule=schedule,
        reason=reason,
        same_bits=client.state.point.tobytes() == undisturbed.tobytes(),
        virtual_s=clock.now_s - START_S,
        undisturbed_s=n_rounds * BLOCK_S * -(-n_blocks // schedule.n_workers),
        events=client.events,
        n_evicted=client.cluster.n_evicted,
        n_falsely_evicted=client.cluster.n_falsely_evicted,
        recoveries=client.recoveries,
        poison=client.poison,
        corrupt=client.cluster.corrupt,
        was_misled=client.was_misled,
        n_audited=client.n_audited,
    )
