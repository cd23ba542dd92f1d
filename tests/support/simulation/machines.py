"""Machines of a simulated cluster, their worker processes, and the network."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from distributed import Status

from support.simulation.clock import Noise, VirtualClock

if TYPE_CHECKING:
    from support.simulation.cluster import SimulatedCluster

RESTART_S = (0.8, 2.5)  # shortest and longest time in which a nanny replaces a dead worker
SLOWED = 10.0
BLOCK_S = 0.25  # to compute a block
REMADE_S = 0.15  # to load a block that the worker does not hold
RERUNS = -1  # takes the place of the round in the keys of an audit's tasks

Blocks = tuple[int, ...]
TaskKey = tuple[int, int, int]


@dataclass(eq=False)
class Task:
    """One attempt, as a task of Dask.

    The key has the round, the shard and the number of the attempt. `compute` returns the result,
    given the worker's process and the task. `at` is the present worker, and empty while none can
    take the task. `n_deaths` counts workers that died with it.
    """

    key: TaskKey
    blocks: Blocks
    planned: str
    compute: Callable[[Process, Task], Any]
    at: str = ""
    is_done: bool = False
    result: Any = None
    n_deaths: int = 0

    @property
    def is_rerun(self) -> bool:
        """If so, it runs only on its planned worker, which reads the blocks and keeps none."""
        return self.key[0] == RERUNS


@dataclass(eq=False)
class Machine:
    """A machine with a nanny and at most one worker process.

    `n_cut_in` and `n_cut_out` count the partitions in force that drop packets to and from it.
    """

    number: int
    n_cut_in: int = 0
    n_cut_out: int = 0
    is_off: bool = False
    frozen_until_s: float = -math.inf
    cut_s: float = 0.0
    healed_s: float = -math.inf
    process: Process | None = None
    n_processes: int = 0
    # Messages that wait for the end of a partition: (goes out, call, arguments).
    waiting: list[tuple[bool, Callable[..., object], tuple[Any, ...]]] = field(default_factory=list)

    @property
    def is_reachable(self) -> bool:
        """Whether packets pass in both directions."""
        return not (self.is_off or self.n_cut_in or self.n_cut_out)

    def lets(self, goes_out: bool) -> bool:
        """Whether packets pass in one direction."""
        return not (self.is_off or (self.n_cut_out if goes_out else self.n_cut_in))


class Process:
    """A worker process: a queue, one thread that works, and an event loop that answers."""

    status = Status.running  # Processes die, but none is closed.

    def __init__(self, cluster: SimulatedCluster, machine: Machine) -> None:
        machine.n_processes += 1
        machine.process = self
        self.address = f"tcp://10.0.{machine.number}.1:{machine.n_processes}"
        self.machine = machine
        self.is_alive = True
        self.is_stopped = False
        self.is_beating = True
        self.stopped_s = -math.inf
        self.n_slowed = 0
        self.held_until_s = -math.inf
        self.blocks: set[int] = set()
        self._cluster = cluster
        self._clock = cluster.clock
        self._queue: list[Task] = []
        self._left_s = 0.0
        self._since_s = 0.0
        self._token = 0

    @property
    def answers_s(self) -> float:
        """Time at which the event loop answers a message that arrives now."""
        if not self.is_alive or self.is_stopped:
            return math.inf
        return max(self._clock.now_s, self.held_until_s, self.machine.frozen_until_s)

    @property
    def is_sound(self) -> bool:
        """True if it works and can be reached."""
        return self.is_alive and not self.is_stopped and self.machine.is_reachable

    @property
    def speed(self) -> float:
        """Speed of work; 1 is usual."""
        if not self.is_alive or self.is_stopped:
            return 0.0
        return 1.0 / SLOWED if self.n_slowed else 1.0

    def take(self, task: Task) -> None:
        """Queue a task."""
        if self.is_alive:
            self._queue.append(task)
            if len(self._queue) == 1:
                self._begin()

    def drop(self, task: Task) -> None:
        """Remove a task from the queue. A running task goes on, as in Dask."""
        if task in self._queue[1:]:
            self._queue.remove(task)

    def change(self, **changes: Any) -> None:
        """Change attributes, and adjust the running task to the new speed."""
        now_s = self._clock.now_s
        self._left_s -= (now_s - self._since_s) * self.speed
        self._since_s = now_s
        for name, value in changes.items():
            setattr(self, name, value)
        self._token += 1
        if self._queue and self.speed > 0.0:
            self._clock.after(max(self._left_s, 0.0) / self.speed, self._end, self._token)

    def _begin(self) -> None:
        blocks = self._queue[0].blocks
        held = set() if self._queue[0].is_rerun else self.blocks
        work_s = BLOCK_S * len(blocks) + REMADE_S * len(set(blocks) - held)
        if not self.blocks:
            work_s += self._cluster.noise.warm_up_s
        sigma = self._cluster.noise.work_sigma
        self._left_s = work_s * self._cluster.rng.lognormvariate(0.0, sigma)
        self._since_s = self._clock.now_s
        self.change()

    def _end(self, token: int) -> None:
        if token != self._token or not self.is_alive:
            return
        task = self._queue.pop(0)
        if not task.is_rerun:
            self.blocks.update(task.blocks)
        if not self._cluster.poison.isdisjoint(task.blocks):
            self._cluster.kill(self)
            return
        wait_s = max(self.answers_s - self._clock.now_s, 0.0)
        self._clock.after(wait_s, self._cluster.done, self, task)
        if self._queue:
            self._begin()


class Network:
    """Messages between the scheduler and the machines.

    Connections lose nothing: they repeat messages, ever more rarely, until they pass.
    """

    def __init__(self, clock: VirtualClock, rng: random.Random, noise: Noise) -> None:
        self._clock = clock
        self._rng = rng
        self._noise = noise

    @property
    def latency_s(self) -> float:
        """Latency of one message, drawn anew each time."""
        return self._rng.expovariate(1.0) * self._noise.latency_s

    def send(
        self, machine: Machine, goes_out: bool, call: Callable[..., object], *arguments: Any
    ) -> None:
        """Send a message over a connection; it calls a function on arrival."""
        if machine.lets(goes_out):
            # Connections keep their order.
            wait_s = max(machine.frozen_until_s, machine.healed_s) - self._clock.now_s
            self._clock.after(max(wait_s, 0.0) + self.latency_s, call, *arguments)
        elif not machine.is_off:
            machine.waiting.append((goes_out, call, arguments))

    def cut(self, machine: Machine, kind: str) -> None:
        """Begin to drop packets."""
        if not (machine.n_cut_in or machine.n_cut_out):
            machine.cut_s = self._clock.now_s
        machine.n_cut_in += kind != "partition-out"
        machine.n_cut_out += kind != "partition-in"

    def heal(self, machine: Machine, kind: str) -> None:
        """End a partition."""
        machine.n_cut_in -= kind != "partition-out"
        machine.n_cut_out -= kind != "partition-in"
        if machine.n_cut_in or machine.n_cut_out or machine.is_off:
            return
        # TCP doubles its time between repetitions: the next may come as late as the cut was long.
        now_s = self._clock.now_s
        wait_s = self._rng.random() * min(now_s - machine.cut_s, 10.0)
        machine.healed_s = now_s + wait_s
        waiting = machine.waiting
        machine.waiting = []
        for goes_out, call, arguments in waiting:
            self.send(machine, goes_out, call, *arguments)
