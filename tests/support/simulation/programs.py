"""Runs programs of processes that train together on a virtual clock.

Processes can be killed, stopped for a while, and be slow. Messages take random times, so they
overtake each other, and can be lost. One seed always gives the same run.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any

from dask_dml._distributed.topologies.membership import (
    RENDEZVOUS,
    OnBlock,
    Program,
    SendMessage,
    Spawn,
    Until,
)
from dask_dml._engine.data_summary import EncodedBlock
from dask_dml._engine.solvers.linear_sums.request import Request
from dask_dml._engine.solvers.protocol import EvaluationSpec
from dask_dml._transport.message import Message
from dask_dml._transport.rendezvous import Rendezvous
from dask_dml.linear_model._asynchronous.block_gradients import BlockEvaluation
from dask_dml.linear_model._minimization.subsampled import GRAM_COST
from support.simulation.clock import VirtualClock


def n_gradients(asked: EvaluationSpec | Request, n_coordinates: int) -> float:
    """Return how many times as long an evaluation takes as the gradient of all rows."""
    gram = asked.gram_fraction * GRAM_COST * n_coordinates if asked.order == 2 else 0.0
    fraction = asked.fraction if isinstance(asked, EvaluationSpec) else asked.share
    return fraction * (1.0 + gram)


class SimulatedNetwork:
    """Processes, the directory on the scheduler, and the messages between them.

    Parameters
    ----------
    seed : int
    latency_s : float
        Mean time that a message takes; 0 for none.
    loss : float
        Share of the messages between processes that are lost.
    """

    def __init__(self, seed: int = 0, latency_s: float = 0.0, loss: float = 0.0) -> None:
        self.clock = VirtualClock()
        self.directory = Rendezvous()
        self.processes: dict[str, SimulatedProcess] = {}
        self.closed: set[str] = set()  # Processes that have ended in order refuse connections.
        self._random = random.Random(seed)
        self._latency_s = latency_s
        self._loss = loss

    def deliver(self, call: Callable[..., object], *arguments: Any) -> None:
        """Call a function when a message has traveled."""
        delay_s = self._random.expovariate(1.0 / self._latency_s) if self._latency_s else 0.0
        self.clock.after(delay_s, call, *arguments)

    def send(self, to: str, message: Message, answer: Callable[[Message], object]) -> None:
        """Deliver a message, and the answer to it, unless they are lost."""
        message = _freeze(message)

        def arrive() -> None:
            if to == RENDEZVOUS:
                self.deliver(answer, self.directory.handle(message))
            elif (process := self.processes.get(to)) is not None and process.handler is not None:
                handler = process.handler
                process.call(lambda: process.run(handler(message), reply))
            elif to in self.closed:
                self.clock.after(0.0, answer, None)

        def reply(message: Message) -> None:
            if not self._is_lost():
                self.deliver(answer, _freeze(message))

        if to == RENDEZVOUS or not self._is_lost():
            self.deliver(arrive)

    def _is_lost(self) -> bool:
        return self._loss > 0.0 and self._random.random() < self._loss

    def kill(self, address: str) -> None:
        """End a process; the directory hears of it a little later, as Dask's scheduler does."""
        self.processes.pop(address).is_alive = False
        self.clock.after(0.1, self.directory.remove_worker, address)


def _freeze(message: Message) -> Message:
    """Copy a message: its sender may change the arrays while it travels."""
    arrays = {name: array.copy() for name, array in message.arrays.items()}
    return Message(message.kind, message.values, arrays)


class SimulatedProcess:
    """A process with some blocks, which takes `block_s` seconds for one of them.

    `handler` makes a program that answers a message.
    """

    def __init__(
        self,
        network: SimulatedNetwork,
        address: str,
        blocks: Mapping[int, EncodedBlock],
        block_s: float = 1.0,
    ) -> None:
        self.address = address
        self.blocks = blocks
        self.block_s = block_s
        self.handler: Callable[[Message], Program[Message]] | None = None
        self.is_alive = True
        self.busy_s = 0.0
        self._network = network
        self._stopped_until_s = 0.0
        self._waiting: list[tuple[Callable[[], bool], Callable[[bool], None]]] = []
        network.processes[address] = self

    def stop(self, seconds: float) -> None:
        """Let the process stand still for a while, as SIGSTOP and SIGCONT do."""
        self._stopped_until_s = self._network.clock.now_s + seconds

    def call(self, function: Callable[[], None]) -> None:
        """Call a function in this process, unless it is dead, and when it does not stand still."""
        clock = self._network.clock
        if self.is_alive and clock.now_s < self._stopped_until_s:
            clock.after(self._stopped_until_s - clock.now_s, self.call, function)
        elif self.is_alive:
            function()
            self._wake()

    def run(
        self, program: Program[Any], on_end: Callable[[Any], object], value: Any = None
    ) -> None:
        """Run a program to its next step, and go on when that is done."""
        try:
            step = program.send(value)
        except StopIteration as end:
            on_end(end.value)
            return
        clock = self._network.clock
        is_open = [True]

        def go_on(result: Any) -> None:
            if is_open:
                is_open.clear()
                self.call(lambda: self.run(program, on_end, result))

        match step:
            case SendMessage(to, message, timeout_s):
                self._network.send(to, message, go_on)
                clock.after(timeout_s, go_on, None)
            case Spawn(other):
                clock.after(0.0, self.call, lambda: self.run(other, lambda _: None))
                clock.after(0.0, go_on, None)
            case OnBlock(block, function):
                busy_s = self.block_s
                if isinstance(function, BlockEvaluation):
                    busy_s *= n_gradients(function.ask, function.problem.n_coordinates)
                self.busy_s += busy_s
                clock.after(busy_s, lambda: go_on(function(self.blocks[block])))
            case Until(condition, timeout_s):
                entry = (condition, go_on)
                self._waiting.append(entry)

                def give_up() -> None:
                    if entry in self._waiting:
                        self._waiting.remove(entry)
                        go_on(False)

                clock.after(timeout_s, give_up)

    def _wake(self) -> None:
        """Continue programs whose condition holds now."""
        ready = [entry for entry in self._waiting if entry[0]()]
        self._waiting = [entry for entry in self._waiting if entry not in ready]
        for _, go_on in ready:
            go_on(True)
