"""Runs the peers of a fit, either on Dask workers or in threads of this process.

Each peer is a task that holds some data blocks and lives for the whole fit. Its logic is written
as generators, called *programs*; see `membership`. The task's thread runs the training loop, and
the transport's threads run the handlers of incoming requests. One more thread sends heartbeats, and
learns from the replies whether the fit was stopped.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import CancelledError
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeAlias, TypeVar

import numpy as np
from distributed import Status, Worker, get_worker, secede
from distributed.comm import get_address_host

from dask_dml._distributed.topologies.membership import (
    RENDEZVOUS,
    Instruction,
    OnBlock,
    Program,
    Registration,
    Responder,
    SendMessage,
    Spawn,
    Trainer,
    Until,
)
from dask_dml._engine.held_chunks import index_blocks
from dask_dml._engine.query import Block, Query, ShardResult
from dask_dml._math.blas import single_threaded_blas
from dask_dml._transport.factory import open_transport
from dask_dml._transport.message import (
    Handler,
    Message,
    Transport,
    decode_message,
    encode_message,
)
from dask_dml._transport.progress import Heartbeat
from dask_dml._transport.rendezvous import Rendezvous
from dask_dml._utils.compat.distributed import call_scheduler, in_loop, is_loop_closed
from dask_dml._utils.stopwatch import Stopwatch
from dask_dml.errors import StaleRunError, TransportError

logger = logging.getLogger(__name__)

T = TypeVar("T")

_HEARTBEAT_TIMEOUT_S = 2.0
# A peer gives up after this many unanswered heartbeats in a row, which take five minutes, unless
# the policy is more patient. Counting them instead of seconds spares a process that was suspended.
_MAX_MISSED_HEARTBEATS = 150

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
    wait_for_workers_s: float  # see `FaultPolicy`

    def connect(self, handler: Handler) -> tuple[Transport, AskRendezvous]:
        """Open a transport for the calling peer; also return a function to query `Rendezvous`."""
        # Seceding frees a thread of the worker's pool for other tasks, such as a peer that has to
        # be restarted here after its own worker died.
        secede()
        worker = get_worker()
        host = get_address_host(worker.address)
        security = worker.security
        endpoint = open_transport(
            self.transport, host, handler, security=security, key=self.key, url=self.url
        )
        return endpoint, partial(self._ask_rendezvous, worker)

    def _ask_rendezvous(self, worker: Worker, message: Message, timeout_s: float) -> Message | None:
        """Return the reply: None after a timeout, or "unknown" if the fit or worker is gone."""
        if worker.status == Status.closed or is_loop_closed(worker):
            return Message("unknown")
        request = call_scheduler(
            worker,
            "dml_rendezvous",
            run=self.run,
            phase=self.phase,
            message=encode_message(message),
        )
        future = in_loop(worker, asyncio.wait_for(request, timeout_s))
        try:
            reply = future.result(timeout_s)  # The event loop itself may be blocked or stopped.
        except (OSError, RuntimeError, CancelledError):  # a timeout, or the worker is closing
            return None
        return Message("unknown") if reply is None else decode_message(reply)


class LocalNetwork:
    """Connects peers that run as threads of this process and call each other directly."""

    wait_for_workers_s = 0.0

    def __init__(self) -> None:
        self._rendezvous = Rendezvous()
        self._lock = threading.Lock()
        # Maps each address to the function that handles the messages sent to it.
        self._handlers: dict[str, Handler] = {RENDEZVOUS: self._ask_rendezvous}

    def open(self) -> NetworkHandle:
        """Connect the driver."""
        return NetworkHandle(
            self,
            ask_rendezvous=lambda message, _: self._ask_rendezvous(message),
            is_any_task_running=lambda: False,
        )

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
    is_any_task_running: Callable[[], bool]  # not counting the peers


class PeerRunner:
    """Drives the generators of one peer: its training loop and its request handlers.

    A lock ensures that only one generator advances at a time.
    """

    def __init__(self, blocks: Mapping[int, Block], network: Network, worker: str) -> None:
        self._blocks = blocks
        self._worker = worker
        self._patience_s = network.wait_for_workers_s
        self._turn = threading.Condition(threading.Lock())
        self._request_handler: Responder | None = None
        self._transport, self._send_to_rendezvous = network.connect(self.handle_message)
        self._registration = Registration(worker, self._transport.address, tuple(blocks))
        self._has_ended = threading.Event()
        self._error: Exception | None = None  # what another thread wants the training loop to raise
        self._is_computing = False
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
            # The transport refers back to this object, so these would wait for the collector.
            self._blocks = {}
            self._request_handler = None

    def _abort(self, error: Exception) -> None:
        """Make the training loop raise an error at its next step."""
        self._error = self._error or error
        self._has_ended.set()

    def _ask_rendezvous(self, message: Message, timeout_s: float) -> Message | None:
        """Send a request. One that fails takes a while, so that retries do not spin."""
        watch = Stopwatch()
        reply = self._send_to_rendezvous(message, timeout_s)
        if reply is None:
            self._has_ended.wait(min(timeout_s, _HEARTBEAT_TIMEOUT_S) - watch.seconds)
        return reply

    def _keep_in_touch(self) -> None:
        """Send heartbeats, and end this peer if the fit was stopped or the scheduler is lost."""
        n_missed = 0
        while not self._has_ended.is_set():
            reply = self._send_heartbeat()
            if reply is None:
                n_missed += 1
                self._note_missed_heartbeat(n_missed)
            elif reply.kind == "unknown":  # The fit was stopped.
                self._has_ended.set()
            else:
                n_missed = 0
                self._registration.should_pause = reply.values["should_pause"]
                self._has_ended.wait(reply.values["heartbeat_s"])

    def _note_missed_heartbeat(self, n_missed: int) -> None:
        """Log the first of ``n_missed`` unanswered heartbeats, and abort if there are too many."""
        if n_missed == 1:
            logger.info("the peer on %s is waiting for a reply from the scheduler", self._worker)
        silent_s = n_missed * _HEARTBEAT_TIMEOUT_S
        if n_missed >= _MAX_MISSED_HEARTBEATS and silent_s >= self._patience_s:
            error = TransportError(
                f"the worker {self._worker} has had no reply from the scheduler for "
                f"{silent_s:g} s: check the scheduler's load and the "
                "network between the two, and fit again"
            )
            self._abort(error)

    def _send_heartbeat(self) -> Message | None:
        """Report this peer's progress, and return the reply, or None if there is none."""
        first_unsent = self._n_sweeps_sent
        heartbeat = Heartbeat(
            address=self._transport.address,
            worker=self._worker,
            sent_s=time.perf_counter(),
            steps=self._n_steps / len(self._registration.blocks),
            is_computing=self._is_computing,
            busy_s=self.busy_s,
            nbytes=self.nbytes,
            sweeps=self._registration.sweep_log.sweeps[first_unsent:],
        )
        message = Message("heartbeat", heartbeat._asdict())
        reply = self._ask_rendezvous(message, _HEARTBEAT_TIMEOUT_S)
        if reply is not None:
            self._n_sweeps_sent = first_unsent + len(heartbeat.sweeps)
        return reply

    def handle_message(self, message: Message) -> Message:
        """Handle a message from another peer and return the reply."""
        respond = self._request_handler
        if respond is None:  # Training is not under way, so the sender has to retry.
            return Message("moved")
        return self._run_secondary(respond(message))

    def _run_secondary(self, program: Program[T]) -> T | Message:
        """Run a request handler or background generator, and return its result.

        After an error, this returns a "moved" message, and the training loop raises the error.
        Otherwise the sender would repeat its request for ever.
        """
        try:
            return self._run(program)
        except Exception as error:  # noqa: BLE001 - the training loop raises it
            self._abort(error)
            return Message("moved")

    def _run(self, program: Program[T]) -> T:
        """Carry out a program's instructions until it returns, and return its result.

        The programs of a peer take turns: the lock `_turn` is held while a program's own code runs,
        and released during each instruction.
        """
        instruction_result: object = None
        with self._turn:
            while True:
                watch = Stopwatch()
                try:
                    instruction = program.send(instruction_result)
                except StopIteration as end:
                    returned: T = end.value
                    return returned
                finally:
                    self.busy_s += watch.seconds  # includes the parameter server's computation
                    self._turn.notify_all()  # Another program's `Until` may now be fulfilled.
                if self._has_ended.is_set():
                    raise self._error or StaleRunError("the fit of this task was interrupted")
                instruction_result = self._perform_unlocked(instruction)

    def _perform_unlocked(self, instruction: Instruction) -> object:
        """Carry out an instruction, and meanwhile leave the lock `_turn` to other programs."""
        if isinstance(instruction, Until):  # `wait_for` releases the lock by itself.
            return self._turn.wait_for(instruction.condition, instruction.timeout_s)
        self._turn.release()
        try:
            return self._perform(instruction)
        finally:
            self._turn.acquire()

    def _perform(self, instruction: SendMessage | OnBlock | Spawn) -> object:
        """Carry out an instruction, and return the value with which its program resumes."""
        if isinstance(instruction, OnBlock):
            return self._evaluate_block(instruction)
        if isinstance(instruction, SendMessage):
            return self._send(instruction.to, instruction.message, instruction.timeout_s)
        threading.Thread(
            target=self._run_secondary, args=(instruction.program,), name="dml-peer", daemon=True
        ).start()
        return None

    def _evaluate_block(self, instruction: OnBlock) -> object:
        watch = Stopwatch()
        self._is_computing = True
        result = instruction.function(self._blocks[instruction.block])
        self._is_computing = False
        self.busy_s += watch.seconds
        self._n_steps += 1
        return result

    def _send(self, to: str, message: Message, timeout_s: float) -> Message | None:
        """Deliver a message to the rendezvous or to a peer, and return the reply."""
        if to == RENDEZVOUS:
            if message.kind == "accuse":
                # Only the transport knows why the accused peer did not reply.
                connection_error = self._transport.get_connection_error(message.values["address"])
                message = replace(message, values={**message.values, "obstacle": connection_error})
            reply = self._ask_rendezvous(message, timeout_s)
        elif to == self._transport.address:
            return self.handle_message(message)
        else:
            reply = self._transport.call(to, message, timeout_s)
        if not isinstance(self._transport, LocalTransport):
            self.nbytes += message.nbytes
            if reply is not None:
                self.nbytes += reply.nbytes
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

    @property
    def excludes_new_workers(self) -> bool:  # type: ignore[override]
        return not self.trainer.can_pause

    def evaluate_shard(
        self, n_blocks: int, blocks: Iterable[Block], worker: str
    ) -> ShardResult[PeerResult]:
        """Train on ``blocks`` as one of the peers, and return the result of the training."""
        blocks_by_number = index_blocks(blocks)
        runner = PeerRunner(blocks_by_number, self.network, worker)
        # A step that is too large may overflow before it is rolled back, which is harmless.
        with single_threaded_blas(), np.errstate(over="ignore", invalid="ignore"):
            result = runner.train(self.trainer)
        # The executor expects an answer for each block, keyed by (level 0, block number), and adds
        # them up. So only the first carries this peer's traffic.
        first, *others = blocks_by_number
        nodes = [((0, first), PeerResult(result, runner.nbytes))]
        nodes += [((0, number), PeerResult(result)) for number in others]
        return ShardResult(nodes, runner.busy_s, worker)
