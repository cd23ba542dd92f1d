"""A simulated Dask cluster: its scheduler, the fault monitor, and faults that hit its machines.

It models these rules of Dask:

- The socket of a killed worker closes, and its tasks go to other workers.
- Dask repeats a first attempt once. After that the task fails as with `KilledWorker`.
- Tasks of a worker that was evicted or retired are not blamed for its end.
- A result stays on its worker until it is fetched.
- Nannies restart killed workers.

The fault monitor hands events to `FailureDetector` and carries out its verdicts, as the real
scheduler's plugin does.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import Any

from distributed.scheduler import heartbeat_interval

from dask_dml._distributed.audit.corruption import Corruption, end_corruption, start_corruption
from dask_dml._faults.detection.failure_detector import (
    PROBE_S,
    TICK_S,
    Action,
    Drain,
    Evict,
    FailureDetector,
    Inquire,
    Recover,
    Suspect,
)
from dask_dml._faults.policy import FaultPolicy
from support.simulation.clock import Noise, VirtualClock
from support.simulation.machines import RESTART_S, Machine, Network, Process, Task, TaskKey
from support.simulation.schedule import PARTITIONS, Fault

INSPECT_S = 2.0  # a nanny's time to answer
REPORT_S = 0.5  # between two reports of a nanny whose worker is stopped
_RETRY_S = 3.0
_RETRIES = 20
_COPY_S = 0.3
_NOTICE_S = 2.0  # between two requests to the cloud's metadata service

# Hears of each event: kind, worker, evidence, its tasks, and whether they may be to blame.
Listener = Callable[[str, str, str, tuple[TaskKey, ...], bool], None]


class SimulatedCluster:
    """Scheduler, fault monitor and machines on one virtual clock.

    The listener hears of every event. Blocks in `poison` kill the process that computes them.
    """

    def __init__(
        self,
        clock: VirtualClock,
        rng: random.Random,
        noise: Noise,
        policy: FaultPolicy,
        n_workers: int,
        listener: Listener,
    ) -> None:
        self.clock = clock
        self.network = Network(clock, rng, noise)
        self.membership = FailureDetector(policy, seed=rng.getrandbits(32))
        self.machines: list[Machine] = []
        self.workers: dict[str, Process] = {}
        # All workers so far. Evicted ones may still run.
        self.known: dict[str, Process] = {}
        self.tasks: dict[TaskKey, Task] = {}
        self.erred: Callable[[TaskKey], None] = lambda key: None
        self.finished: Callable[[Task], None] = lambda task: None
        self.n_evicted = 0
        self.n_falsely_evicted = 0
        self.rng = rng
        self.noise = noise
        self.poison: frozenset[int] = frozenset()
        self.corrupt: list[str] = []
        self.excluded: set[str] = set()  # workers that the fit has found faulty
        self._policy = policy
        self._listener = listener
        self._paused: set[str] = set()
        self._draining: set[str] = set()
        self._outbox: dict[Process, list[Task]] = {}
        for _ in range(n_workers):
            self._registered(Process(self, self._machine()))
        clock.after(rng.random() * TICK_S, self._tick)

    # -- requests of fits -------------------------------------------------------------------

    @property
    def allowed(self) -> list[str]:
        """Workers that the fit may use."""
        return [worker for worker in self.workers if worker not in self.excluded]

    @property
    def running(self) -> list[str]:
        """Workers that get work from Dask."""
        return [worker for worker in self.allowed if worker not in self._paused]

    @property
    def unavailable(self) -> frozenset[str]:
        """Workers that should get no work."""
        return self.membership.suspects | self.membership.draining

    def submit(self, task: Task) -> None:
        """Run a task, on its planned worker if possible."""
        self.tasks[task.key] = task
        self._assign(task)

    def cancel(self, keys: list[TaskKey]) -> None:
        """Cancel tasks."""
        for key in keys:
            task = self.tasks.pop(key, None)
            if task is not None and task.at in self.workers:
                process = self.workers[task.at]
                self.network.send(process.machine, False, process.drop, task)

    def fetch(self, task: Task, take: Callable[[Task], None]) -> None:
        """Fetch a result, as soon as its worker answers."""
        process = self.workers.get(task.at)
        if process is None or not task.is_done or self.tasks.get(task.key) is not task:
            return
        wait_s = process.answers_s - self.clock.now_s
        if process.machine.is_reachable and wait_s < 1.0:
            self.clock.after(wait_s + 2 * self.network.latency_s, take, task)
        else:
            self.clock.after(0.5, self.fetch, task, take)

    # -- Dask's scheduler -------------------------------------------------------------------

    def _assign(self, task: Task) -> None:
        able = self.running
        task.is_done = False
        task.at = ""
        if not able or (task.is_rerun and task.planned not in able):
            return
        if task.planned in self.workers and task.planned not in self._paused:
            task.at = task.planned
        else:
            busy = dict.fromkeys(able, 0)
            for other in self.tasks.values():
                if other.at in busy and not other.is_done:
                    busy[other.at] += 1
            task.at = min(able, key=lambda w: busy[w])
        process = self.workers[task.at]
        self.network.send(process.machine, False, self._arrived, process, task)

    def _arrived(self, process: Process, task: Task) -> None:
        if self.tasks.get(task.key) is task and task.at == process.address:
            process.take(task)

    def done(self, process: Process, task: Task) -> None:
        """Send the result of a task, once its process can."""
        if not process.is_alive:
            return
        if process.is_stopped:
            self._outbox.setdefault(process, []).append(task)
            return
        result = task.compute(process, task)
        self.network.send(process.machine, True, self._told, process.address, task, result)

    def _told(self, worker: str, task: Task, result: Any) -> None:
        if worker not in self.workers or self.tasks.get(task.key) is not task:
            return
        if task.at != worker or task.is_done:
            return
        task.is_done = True
        task.result = result
        self.clock.after(self.network.latency_s, self.finished, task)

    def _registered(self, process: Process) -> None:
        if not process.is_alive or process.machine.process is not process:
            return
        worker = process.address
        self.workers[worker] = self.known[worker] = process
        self.membership.add_worker(worker, self.clock.now_s)
        self._adapt()
        self._listener("worker-joined", worker, "registered with the scheduler", (), False)
        # Its plugin comes a moment later.
        self.clock.after(0.1 + 0.3 * self.rng.random(), self._heartbeat, process)
        if self.noise.holds_per_h:
            self._next_hold(process)
        self._assign_waiting()

    def _assign_waiting(self) -> None:
        for task in list(self.tasks.values()):
            if not task.at:
                self._assign(task)

    def _removed(self, worker: str, expected: bool, kind: str, evidence: str) -> None:
        process = self.workers.pop(worker, None)
        if process is None:
            return
        self._paused.discard(worker)
        self._draining.discard(worker)
        had = [task for task in self.tasks.values() if task.at == worker]
        processing = tuple(task.key for task in had if not task.is_done)
        for task in had:
            is_working = not task.is_done
            task.n_deaths += is_working and not expected
            if is_working and not expected and task.n_deaths > (task.key[2] == 0):
                del self.tasks[task.key]
                self.clock.after(self.network.latency_s, self.erred, task.key)
            else:
                self._assign(task)
        self.membership.remove_worker(worker)
        self._adapt()
        self._listener(kind, worker, evidence, processing, not expected)

    # -- the fault monitor ------------------------------------------------------------------

    def _adapt(self) -> None:
        self.membership.adapt(self._policy, heartbeat_interval(len(self.workers)))

    def _tick(self) -> None:
        self._report(self.membership.tick)
        self.clock.after(TICK_S, self._tick)

    def _report(self, record: Callable[..., list[Action]], *report: Any) -> None:
        """Tell the membership what has been found out, and carry out its verdicts."""
        self._act(record(*report, self.clock.now_s))

    def _heartbeat(self, process: Process) -> None:
        process.is_beating = process.is_alive and not process.is_stopped
        if not process.is_beating:
            return
        now_s = self.clock.now_s
        wait_s = process.answers_s - now_s
        if wait_s > 0.0:
            self.clock.after(wait_s, self._heartbeat, process)
            return
        # A heartbeat is a request: without the scheduler's answer there is no next one.
        if process.address in self.workers and process.machine.is_reachable:
            record = self.membership.record_heartbeat
            self.clock.after(self.network.latency_s, self._report, record, process.address)
        delay_s = abs(self.rng.gauss(0.0, self.noise.heartbeat_sigma_s))
        interval_s = heartbeat_interval(len(self.workers))
        self.clock.after(interval_s + delay_s, self._heartbeat, process)

    def _act(self, actions: list[Action]) -> None:
        for action in actions:
            worker = action.worker
            match action:
                case Inquire(through=through):
                    self._inspect(worker)
                    for relay in (None, *through):
                        self._probe(worker, relay)
                case Suspect(evidence=evidence):
                    self._paused.add(worker)
                    self._listener("worker-suspected", worker, evidence, (), False)
                case Recover(evidence=evidence):
                    self._paused.discard(worker)
                    self._listener("worker-recovered", worker, evidence, (), False)
                    self._assign_waiting()
                case Evict(evidence=evidence):
                    self._evict(worker, evidence)
                case Drain(evidence=evidence):
                    self._listener("worker-draining", worker, evidence, (), False)
                    self.retire(worker, f"drained: {evidence}")

    def _answered_s(self, process: Process | None, limit_s: float) -> float:
        """Return the seconds until an answer comes, or infinity."""
        if process is None or not process.machine.is_reachable:
            return math.inf
        wait_s = process.answers_s - self.clock.now_s + 2 * self.network.latency_s
        return wait_s if wait_s < limit_s else math.inf

    def _probe(self, worker: str, relay: str | None) -> None:
        """Ask a worker for an answer, or another worker to ask it."""
        limit_s = PROBE_S
        wait_s = self._answered_s(self.workers.get(worker), 0.8 * limit_s if relay else limit_s)
        if relay:
            wait_s += self._answered_s(self.workers.get(relay), limit_s)
        report = self.membership.record_probe, worker, relay, wait_s < limit_s
        self.clock.after(min(wait_s, limit_s), self._report, *report)

    def _inspect(self, worker: str) -> None:
        process = self.workers.get(worker)
        if process is None:
            return
        wait_s = max(process.machine.frozen_until_s - self.clock.now_s, 0.0)
        if not process.machine.is_reachable or wait_s >= INSPECT_S:
            wait_s = INSPECT_S
            state = "unknown"
        elif not process.is_alive:
            state = "gone"
        else:
            state = "stopped" if process.is_stopped else "running"
        self.clock.after(wait_s, self._report, self.membership.record_process, worker, state)

    def _report_stop(self, process: Process, stopped_s: float) -> None:
        """Let the nanny report a process for as long as it is stopped since a time."""
        if not (process.is_alive and process.is_stopped and process.stopped_s == stopped_s):
            return
        now_s = self.clock.now_s
        if process.machine.is_reachable and process.machine.frozen_until_s <= now_s:
            self._report(self.membership.record_stop, process.address, now_s - stopped_s)
        self.clock.after(REPORT_S, self._report_stop, process, stopped_s)

    def _evict(self, worker: str, evidence: str) -> None:
        process = self.workers.get(worker)
        if process is None:
            return
        self.n_evicted += 1
        is_frozen = process.machine.frozen_until_s > self.clock.now_s
        self.n_falsely_evicted += process.is_sound and not is_frozen
        self._removed(worker, True, "worker-evicted", evidence)
        if self._policy.restart:
            self._restart(process, _RETRIES)

    def _restart(self, process: Process, n_left: int) -> None:
        """Let the nanny kill the process and start another."""
        machine = process.machine
        if machine.is_off or machine.process is not process or not n_left:
            return
        if not machine.is_reachable:
            self.clock.after(_RETRY_S, self._restart, process, n_left - 1)
            return
        self._killed(process)
        self._started(machine)

    def retire(self, worker: str, evidence: str) -> None:
        """Copy the data of a worker to others, and close it."""
        if worker in self.workers and worker not in self._draining:
            self._draining.add(worker)
            self.clock.after(_COPY_S, self._retired, worker, evidence)

    def _retired(self, worker: str, evidence: str) -> None:
        process = self.workers.get(worker)
        if process is None:
            return
        if not process.is_sound or process.answers_s > self.clock.now_s:
            self.clock.after(_COPY_S, self._retired, worker, evidence)
            return
        others = [w for w in self.running if w not in self._draining]
        if not others:
            self._draining.discard(worker)
            self.membership.add_worker(worker, self.clock.now_s)
            self._listener("worker-recovered", worker, "it could not be drained", (), False)
            return
        for block in process.blocks:
            self.workers[self.rng.choice(others)].blocks.add(block)
        process.machine.process = None
        self._killed(process)
        self._removed(worker, True, "worker-left", evidence)

    # -- machines and processes -------------------------------------------------------------

    def _machine(self) -> Machine:
        machine = Machine(len(self.machines))
        self.machines.append(machine)
        if self.noise.freezes_per_h:
            self._next_freeze(machine)
        return machine

    def kill(self, process: Process) -> None:
        """SIGKILL: its socket closes, and its nanny starts another."""
        if not process.is_alive:
            return
        self._killed(process)
        machine = process.machine
        evidence = "its connection to the scheduler was closed"
        self.network.send(
            machine, True, self._removed, process.address, False, "worker-lost", evidence
        )
        self._started(machine)

    def _killed(self, process: Process) -> None:
        process.change(is_alive=False)
        self._outbox.pop(process, None)

    def _started(self, machine: Machine) -> None:
        if not machine.is_off:
            process = Process(self, machine)
            wait_s = self.rng.uniform(*RESTART_S)
            self.clock.after(wait_s, self.network.send, machine, True, self._registered, process)

    def _next_hold(self, process: Process) -> None:
        wait_s = self.rng.expovariate(self.noise.holds_per_h / 3600.0)
        self.clock.after(wait_s, self._hold, process)

    def _hold(self, process: Process) -> None:
        if process.is_alive and process.address in self.workers:
            process.held_until_s = self.clock.now_s + self.noise.draw_hold_s(self.rng)
            self._next_hold(process)

    def _next_freeze(self, machine: Machine) -> None:
        wait_s = self.rng.expovariate(self.noise.freezes_per_h / 3600.0)
        self.clock.after(wait_s, self._freeze, machine)

    def _freeze(self, machine: Machine) -> None:
        machine.frozen_until_s = self.clock.now_s + self.noise.draw_freeze_s(self.rng)
        self._next_freeze(machine)

    # -- faults -----------------------------------------------------------------------------

    def strike(self, fault: Fault) -> str:
        """Begin a fault, schedule its end, and return the address of the worker that it hits."""
        if fault.kind == "join":
            self._started(self._machine())
            return ""
        machine = self.machines[fault.target]
        if fault.kind in PARTITIONS:
            self.network.cut(machine, fault.kind)
            self.clock.after(fault.duration_s, self.network.heal, machine, fault.kind)
        if fault.kind == "preempt":
            self.clock.after(_NOTICE_S * self.rng.random(), self._notice, machine, fault)
            self.clock.after(fault.duration_s, self._switch_off, machine)
        process = machine.process
        if process is None or not process.is_alive or process.address not in self.workers:
            return ""
        if fault.kind == "kill":
            self.kill(process)
        elif fault.kind == "memory":
            # The nanny kills it when it has grown beyond the limit.
            self.clock.after(fault.duration_s * self.rng.uniform(0.3, 1.0), self.kill, process)
        elif fault.kind == "retire":
            self.retire(process.address, "retired on request")
        elif fault.kind == "hang":
            self._set(process, is_stopped=True)
            if fault.duration_s < math.inf:
                self.clock.after(fault.duration_s, self._set, process, False)
        elif fault.kind == "corrupt":
            self.corrupt.append(process.address)
            start_corruption(Corruption(fault.rate, self.rng.getrandbits(32)), dask_worker=process)
        elif fault.kind == "slow":
            process.change(n_slowed=process.n_slowed + 1)
            self.clock.after(
                fault.duration_s, lambda: process.change(n_slowed=process.n_slowed - 1)
            )
        return process.address

    def close(self) -> None:
        """End all corruption, which would otherwise hit the same addresses in the next cluster."""
        for worker in self.corrupt:
            end_corruption(self.known[worker])

    def _set(self, process: Process, is_stopped: bool) -> None:
        if process.is_stopped == is_stopped or not process.is_alive:
            return
        process.change(is_stopped=is_stopped)
        if is_stopped:
            process.stopped_s = self.clock.now_s
            self.clock.after(2 * REPORT_S, self._report_stop, process, process.stopped_s)
        else:
            if not process.is_beating:
                self._heartbeat(process)
            for task in self._outbox.pop(process, []):
                self.done(process, task)

    def _notice(self, machine: Machine, fault: Fault) -> None:
        process = machine.process
        if process is None or machine.is_off:
            return
        if not process.is_sound or process.answers_s > self.clock.now_s:
            self.clock.after(_NOTICE_S, self._notice, machine, fault)
            return
        self._act(self.membership.record_notice(process.address, fault.duration_s, "a stand-in"))

    def _switch_off(self, machine: Machine) -> None:
        machine.is_off = True
        machine.waiting.clear()
        if machine.process is not None:
            self._killed(machine.process)
