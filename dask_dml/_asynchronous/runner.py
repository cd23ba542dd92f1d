"""Runs the programs of members that train together, on workers or on threads of this process.

Each member is a task that lasts as long as the fit and holds some blocks. The task's thread runs
the member's own program. Threads of the wire run the programs that answer other members.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeAlias, TypeVar

import numpy as np
from distributed import Worker, get_worker, secede
from distributed.comm.addressing import get_address_host

from dask_dml._asynchronous.membership import (
    DIRECTORY,
    Answerer,
    Call,
    Directory,
    OnBlock,
    Program,
    Registration,
    Start,
    Trained,
    Trainer,
    Until,
)
from dask_dml._asynchronous.transport.factory import open_wire
from dask_dml._asynchronous.transport.message import Handler, Message, Wire, decode, encode
from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.query import Block, Query, ShardResult, Stopwatch
from dask_dml.errors import ClusterError, StaleRunError, WireError

T = TypeVar("T")

# Seconds after which a member asks again whether its fit still runs.
_CHECK_S = 2.0

# Sends a message to the directory, and returns None if there is no answer in time.
AskDirectory: TypeAlias = Callable[[Message, float], Message | None]


@dataclass(frozen=True, slots=True)
class ClusterNetwork:
    """Connects members on Dask workers. The directory is in the scheduler's fault monitor."""

    run: str
    phase: int  # distinguishes the fits of one run
    transport: str  # name of the wire
    url: str  # address of the broker, for a wire that has one
    key: bytes = field(repr=False)  # secret of the fit, for a wire that signs its messages

    def connect(self, handler: Handler) -> tuple[Wire, AskDirectory]:
        """Connect the member that the present thread runs to others, and to the directory."""
        # The worker can begin other tasks meanwhile, such as the member of a worker that was lost.
        secede()
        worker = get_worker()
        host, security = get_address_host(worker.address), worker.security
        wire = open_wire(
            self.transport, host, handler, security=security, key=self.key, url=self.url
        )
        return wire, partial(self._ask_directory, worker)

    def _ask_directory(self, worker: Worker, message: Message, timeout_s: float) -> Message | None:
        loop: Any = worker.loop
        if loop.asyncio_loop.is_closed():
            return Message("unknown")
        asking = worker.scheduler.dml_directory(
            run=self.run, phase=self.phase, message=encode(message)
        )
        answer = asyncio.run_coroutine_threadsafe(
            asyncio.wait_for(asking, timeout_s), loop.asyncio_loop
        )
        try:
            reply = answer.result()
        except (TimeoutError, OSError):
            return None
        except ClusterError:  # the fit is over
            reply = None
        return Message("unknown") if reply is None else decode(reply)


class LocalNetwork:
    """Connects members that are threads of this process, which call each other directly."""

    def __init__(self) -> None:
        self._directory, self._lock = Directory(), threading.Lock()
        self._handlers: dict[str, Handler] = {DIRECTORY: self._ask_directory}  # by address

    def _ask_directory(self, message: Message) -> Message:
        with self._lock:
            return self._directory.handle(message)

    def connect(self, handler: Handler) -> tuple[Wire, AskDirectory]:
        """Connect the member that the present thread runs; see `ClusterNetwork`."""
        wire = LocalWire(f"thread {threading.get_ident()}", self._handlers)
        self._handlers[wire.address] = handler
        return wire, partial(wire.call, DIRECTORY)


@dataclass(frozen=True)
class LocalWire(Wire):
    """Calls other threads, as long as their members are connected."""

    address: str
    handlers: dict[str, Handler]

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        handler = self.handlers.get(to)
        return None if handler is None else handler(message)

    def close(self) -> None:
        self.handlers.pop(self.address, None)


Network: TypeAlias = ClusterNetwork | LocalNetwork


class MemberProcess:
    """Runs the programs of one member, of which only one advances at any time."""

    def __init__(self, blocks: Mapping[int, Block], network: Network, worker: str) -> None:
        self._blocks = blocks
        self._worker = worker
        self._turn = threading.Condition(threading.Lock())
        self._handle: Answerer | None = None
        self._wire, self._ask_directory = network.connect(self.answer)
        self._since_check = Stopwatch()
        self._n_steps = 0
        self.busy_s = 0.0
        self.nbytes = 0  # of the arrays in messages that were sent and their answers

    def train(self, trainer: Trainer) -> Message:
        """Train until the fit is over, and return its result."""
        try:
            registration = Registration(self._worker, self._wire.address, tuple(self._blocks))
            self._handle, program = trainer.programs(registration)
            return self._run(program)
        finally:
            self._wire.close()

    def answer(self, message: Message) -> Message:
        """Answer a message of another member."""
        return Message("moved") if self._handle is None else self._run_beside(self._handle(message))

    def _run_beside(self, program: Program[Any]) -> Any:
        """Run a program beside the member's own, which hears by itself that the fit has ended."""
        try:
            return self._run(program)
        except (StaleRunError, WireError):
            return Message("moved")

    def _run(self, program: Program[T]) -> T:
        result: Any = None
        with self._turn:
            while True:
                watch = Stopwatch()
                try:
                    step = program.send(result)
                except StopIteration as end:
                    value: T = end.value
                    return value
                finally:
                    self.busy_s += watch.seconds  # a parameter server computes here
                    self._turn.notify_all()
                if isinstance(step, Until):
                    result = self._turn.wait_for(step.condition, step.timeout_s)
                    continue
                self._turn.release()
                try:
                    result = self._perform(step)
                finally:
                    self._turn.acquire()

    def _perform(self, step: Call | OnBlock | Start) -> Any:
        if isinstance(step, OnBlock):
            if self._since_check.seconds > _CHECK_S:
                # Dask shows how far this member is, but cannot cancel a task that runs.
                values = {"worker": self._worker, "steps": self._n_steps / len(self._blocks)}
                found = self._ask_directory(Message("view", values), _CHECK_S)
                if found is not None and found.kind == "unknown":
                    raise StaleRunError("the fit that this task belongs to was interrupted")
                self._since_check = Stopwatch()
            watch = Stopwatch()
            result = step.function(self._blocks[step.block])
            self.busy_s += watch.seconds
            self._n_steps += 1
            return result
        if isinstance(step, Start):
            threading.Thread(target=self._run_beside, args=(step.program,), daemon=True).start()
            return None
        message = step.message
        if step.to == DIRECTORY:
            if message.kind == "accuse":
                obstacle = self._wire.find_obstacle(message.values["address"])
                message = replace(message, values={**message.values, "obstacle": obstacle})
            return self._ask_directory(message, step.timeout_s)
        if step.to == self._wire.address:
            return self.answer(message)
        answer = self._wire.call(step.to, message, step.timeout_s)
        for sent in filter(None, (message, answer)):
            self.nbytes += sum(array.nbytes for array in sent.arrays.values())
        return answer


@dataclass(frozen=True, slots=True)
class TrainingQuery(Query[Trained]):
    """Makes each shard a member of a fit until the fit is over."""

    trainer: Trainer
    network: Network

    is_joint = True
    is_aggregate = True  # members exchange gradients and parameters

    def answer_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[Trained]:
        """Train with all other members."""
        own = {block.number: block for block in blocks}
        process = MemberProcess(own, self.network, worker)
        # Steps may go too far before they are taken back.
        with single_threaded_blas(), np.errstate(over="ignore", invalid="ignore"):
            result = process.train(self.trainer)
        first, *others = own
        nodes = [((0, first), Trained(result, process.nbytes))]
        nodes += [((0, number), Trained(result)) for number in others]
        return ShardResult(nodes, process.busy_s, worker)
