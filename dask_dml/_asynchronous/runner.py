"""Runs the peers of a fit, either on Dask workers or in threads of this process.

Each peer is a task that holds some data blocks and lives for the whole fit. Its logic is written
as generators, called *programs*; see `membership`. The task's thread runs the training loop, and
the transport's threads run the handlers of incoming requests. One more thread sends heartbeats, and
learns from the replies whether the fit was stopped.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import CancelledError
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeAlias, TypeVar

import numpy as np
from distributed import Worker, get_worker, secede
from distributed.comm import get_address_host

from dask_dml._asynchronous.membership import (
    RENDEZVOUS,
    Call,
    OnBlock,
    Program,
    Registration,
    Rendezvous,
    Responder,
    Start,
    Trainer,
    Until,
)
from dask_dml._asynchronous.progress import Heartbeat
from dask_dml._asynchronous.transport.factory import open_transport
from dask_dml._asynchronous.transport.message import Handler, Message, Transport, decode, encode
from dask_dml._compat.distributed import call_scheduler, in_loop, is_loop_closed
from dask_dml._engine.blas import single_threaded_blas
from dask_dml._engine.query import Block, Query, ShardResult, Stopwatch
from dask_dml.errors import StaleRunError, TransportError

T = TypeVar("T")

_HEARTBEAT_TIMEOUT_S = 2.0

# A function that sends a message to `Rendezvous`, the registry of peers. It returns the reply, or
# None on timeout.
AskRendezvous: TypeAlias = Callable[[Message, float], Message | None]


@dataclass(frozen=True, slots=True)
class ClusterNetwork:
    """Connects peers on Dask workers to each other and to the peer registry on the scheduler."""

    run: str
    phase: int  # distinguishes several fits within one run
    transport: str  # "tcp", "udp" or "mq"
    url: str  # address of the message broker, for "mq"
    key: bytes = field(repr=False)  # the fit's secret key, used to authenticate messages

    def connect(self, handler: Handler) -> tuple[Transport, AskRendezvous]:
        """Open a transport for the calling peer; also return a function to query `Rendezvous`."""
        # Seceding frees a thread of the worker's pool for other tasks, such as a peer that has to
        # be restarted here after its own worker died.
        secede()
        worker = get_worker()
        host, security = get_address_host(worker.address), worker.security
        endpoint = open_transport(
            self.transport, host, handler, security=security, key=self.key, url=self.url
        )
        return endpoint, partial(self._ask_rendezvous, worker)

    def _ask_rendezvous(self, worker: Worker, message: Message, timeout_s: float) -> Message | None:
        if is_loop_closed(worker):
            return Message("unknown")
        request = call_scheduler(
            worker, "dml_directory", run=self.run, phase=self.phase, message=encode(message)
        )
        future = in_loop(worker, asyncio.wait_for(request, timeout_s))
        try:
            reply = future.result()
        except (OSError, RuntimeError, CancelledError):  # a timeout, or the worker is closing
            return None
        return Message("unknown") if reply is None else decode(reply)


class LocalNetwork:
    """Connects peers that run as threads of this process and call each other directly."""

    def __init__(self) -> None:
        self._rendezvous, self._lock = Rendezvous(), threading.Lock()
        # Maps each address to the function that handles the messages sent to it.
        self._handlers: dict[str, Handler] = {RENDEZVOUS: self._ask_rendezvous}

    def open(self) -> NetworkHandle:
        """Connect the driver."""
        return NetworkHandle(self, lambda message, _: self._ask_rendezvous(message))

    def _ask_rendezvous(self, message: Message) -> Message:
        with self._lock:
            return self._rendezvous.handle(message)

    def connect(self, handler: Handler) -> tuple[Transport, AskRendezvous]:
        """Connect the peer in the calling thread; see `ClusterNetwork.connect`."""
        endpoint = LocalTransport(f"thread {threading.get_ident()}", self._handlers)
        self._handlers[endpoint.address] = handler
        return endpoint, partial(endpoint.call, RENDEZVOUS)


@dataclass(frozen=True)
class LocalTransport(Transport):
    """An in-process transport that calls the handler of a connected peer directly."""

    address: str
    handlers: dict[str, Handler]

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        handler = self.handlers.get(to)
        return None if handler is None else handler(message)

    def close(self) -> None:
        self.handlers.pop(self.address, None)


Network: TypeAlias = ClusterNetwork | LocalNetwork


@dataclass(frozen=True, slots=True)
class NetworkHandle:
    """The driver's end of a network. Only ``network`` is sent to the peers."""

    network: Network
    ask_rendezvous: AskRendezvous


class PeerRunner:
    """Drives the generators of one peer: its training loop and its request handlers.

    A lock ensures that only one generator advances at a time.
    """

    def __init__(self, blocks: Mapping[int, Block], network: Network, worker: str) -> None:
        self._blocks = blocks
        self._worker = worker
        self._turn = threading.Condition(threading.Lock())
        self._request_handler: Responder | None = None
        self._transport, self._ask_rendezvous = network.connect(self.handle_message)
        self._registration = Registration(worker, self._transport.address, tuple(blocks))
        self._has_ended = threading.Event()
        self._n_sweeps_sent = 0
        self._n_steps = 0
        self.busy_s = 0.0
        self.nbytes = 0  # total size of the arrays exchanged with other processes

    def train(self, trainer: Trainer) -> Message:
        """Train until the fit is over, and return its result."""
        heartbeats = threading.Thread(target=self._keep_in_touch, name="dml-heartbeat", daemon=True)
        try:
            heartbeats.start()
            self._request_handler, program = trainer.programs(self._registration)
            result = self._run(program)
            self._send_heartbeat()  # The driver still needs the times of the latest sweeps.
            return result
        finally:
            self._has_ended.set()
            self._transport.close()

    def _keep_in_touch(self) -> None:
        """Send heartbeats until this peer ends, and end it if the fit was stopped."""
        pause_s = 0.0
        while not self._has_ended.wait(pause_s):
            reply = self._send_heartbeat()
            if reply is None:
                pause_s = _HEARTBEAT_TIMEOUT_S
            elif reply.kind == "unknown":
                self._has_ended.set()
            else:
                pause_s = reply.values["heartbeat_s"]

    def _send_heartbeat(self) -> Message | None:
        first = self._n_sweeps_sent
        heartbeat = Heartbeat(
            address=self._transport.address,
            worker=self._worker,
            sent_s=time.perf_counter(),
            steps=self._n_steps / len(self._blocks),
            busy_s=self.busy_s,
            nbytes=self.nbytes,
            sweeps=self._registration.sweep_log.sweeps[first:],
        )
        message = Message("heartbeat", heartbeat._asdict())
        reply = self._ask_rendezvous(message, _HEARTBEAT_TIMEOUT_S)
        if reply is not None:
            self._n_sweeps_sent = first + len(heartbeat.sweeps)
        return reply

    def handle_message(self, message: Message) -> Message:
        """Handle a message from another peer and return the reply."""
        return (
            Message("moved")
            if self._request_handler is None
            else self._run_secondary(self._request_handler(message))
        )

    def _run_secondary(self, program: Program[Any]) -> Any:
        """Run a request handler or background generator, and return its result.

        If the fit has ended or failed, this returns a "moved" message instead of raising an error,
        because the peer's training loop will notice the end by itself.
        """
        try:
            return self._run(program)
        except (StaleRunError, TransportError):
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
                    self.busy_s += watch.seconds  # includes the parameter server's computation
                    self._turn.notify_all()
                if self._has_ended.is_set():
                    raise StaleRunError("the fit that this task belongs to was interrupted")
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
            watch = Stopwatch()
            result = step.function(self._blocks[step.block])
            self.busy_s += watch.seconds
            self._n_steps += 1
            return result
        if isinstance(step, Start):
            threading.Thread(
                target=self._run_secondary, args=(step.program,), name="dml-peer", daemon=True
            ).start()
            return None
        message = step.message
        if step.to == RENDEZVOUS:
            if message.kind == "accuse":
                connection_error = self._transport.get_connection_error(message.values["address"])
                message = replace(message, values={**message.values, "obstacle": connection_error})
            return self._ask_rendezvous(message, step.timeout_s)
        if step.to == self._transport.address:
            return self.handle_message(message)
        reply = self._transport.call(step.to, message, step.timeout_s)
        if not isinstance(self._transport, LocalTransport):
            for sent in filter(None, (message, reply)):
                self.nbytes += sum(array.nbytes for array in sent.arrays.values())
        return reply


@dataclass(frozen=True, slots=True, eq=False)
class PeerResult:
    """The last message of a fit, which is the same for every block; see `TrainingResult`."""

    message: Message
    nbytes: int = 0  # total size of the arrays that the peers sent and received

    def __add__(self, other: PeerResult) -> PeerResult:
        return PeerResult(self.message, self.nbytes + other.nbytes)


@dataclass(frozen=True, slots=True)
class TrainingQuery(Query[PeerResult]):
    """Turns each shard (a group of data blocks) into a peer that trains until the fit ends."""

    trainer: Trainer
    network: Network

    is_collective = True
    is_aggregate = True  # peers only exchange gradients and parameters

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[PeerResult]:
        """Train on ``blocks`` as one of the peers, and return the result of the training."""
        own = {block.number: block for block in blocks}
        process = PeerRunner(own, self.network, worker)
        # A step that is too large may overflow before it is rolled back, which is harmless.
        with single_threaded_blas(), np.errstate(over="ignore", invalid="ignore"):
            result = process.train(self.trainer)
        first, *others = own
        nodes = [((0, first), PeerResult(result, process.nbytes))]
        nodes += [((0, number), PeerResult(result)) for number in others]
        return ShardResult(nodes, process.busy_s, worker)
