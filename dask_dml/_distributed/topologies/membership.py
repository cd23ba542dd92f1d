"""How the processes that train a model together (*peers*) join the group and communicate.

A *program* is a generator that uses no threads, sockets or clocks. It yields an instruction, such
as calling another process, and is resumed with the result. Workers run programs in threads, and
tests run them on a simulated clock. No other program of the same process runs between two yields,
so programs need no locks.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass, replace
from typing import Any, Protocol, TypeAlias, TypeVar

from dask_dml._engine.query import Block
from dask_dml._transport.message import Message
from dask_dml._transport.progress import SweepLog
from dask_dml._transport.rendezvous import Peer, View
from dask_dml.errors import StaleRunError, TransportError

T = TypeVar("T")

RENDEZVOUS = "rendezvous"  # messages to this address go to `Rendezvous`, the registry of peers
# Timeout after which a request to the rendezvous is sent again, in seconds.
_RENDEZVOUS_TIMEOUT_S = 2.0
SNAPSHOT_TIMEOUT_S = 120.0  # for requests that carry parameters, which may be large
# Polling interval while waiting for other peers to join, in seconds.
_JOIN_S = 0.2
# Maximum time for which a peer delays its reply, in seconds. If the answer is still not ready, the
# peer replies with a "wait" message.
HOLD_S = 0.2
# The `TrainingResult.reason` of a training that has stopped early, to go on with more workers.
PAUSED = "paused"
_MIN_BYTES_PER_S = 5e6  # A large request gets the time that it takes on such a link.


# -- programs: generators that yield instructions -------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class SendMessage:
    """Instruction to send a message and wait for the reply.

    The generator that yields this receives the reply, or None on timeout. With a timeout of 0, a
    short message may be sent as a UDP datagram.
    """

    to: str
    message: Message
    timeout_s: float


@dataclass(frozen=True, slots=True, eq=False)
class OnBlock:
    """Instruction to call ``function`` on one of this process's data blocks.

    The generator that yields this receives the function's return value.
    """

    block: int
    function: Callable[[Block], object]


@dataclass(frozen=True, slots=True, eq=False)
class Until:
    """Instruction to wait until ``condition()`` is true.

    The generator that yields this receives True, or False on timeout.
    """

    condition: Callable[[], bool]
    timeout_s: float


@dataclass(frozen=True, slots=True, eq=False)
class Spawn:
    """Instruction to run another `Program` (a generator) in the background in this process."""

    program: Program[object]


Instruction: TypeAlias = SendMessage | OnBlock | Until | Spawn
Program: TypeAlias = Generator[Instruction, Any, T]
# A request handler. It takes another process's message and returns a generator whose return value
# is the reply.
Responder: TypeAlias = Callable[[Message], Program[Message]]


# -- the peers and their rendezvous ---------------------------------------------------------------


class Registration:
    """Holds this process's peer number and its latest list of active peers (a `View`).

    ``worker`` is the process's Dask worker address, and ``address`` is where peers reach it.
    """

    def __init__(self, worker: str, address: str, blocks: tuple[int, ...]) -> None:
        self.number = -1  # until the rendezvous assigns one in `join`
        self.view = View()
        self.saved_number = -1  # see `SnapshotStore.number`
        self.sweep_log = SweepLog()
        self.result: Message | None = None
        self.should_pause = False  # whether the driver wants this sweep to be the last
        self.worker = worker
        self._address = address
        self.blocks = blocks

    def join(self) -> Program[None]:
        """Register this process as a new peer with `Rendezvous`, the registry of peers."""
        values = {"worker": self.worker, "address": self._address, "blocks": self.blocks}
        yield from self._call_rendezvous(Message("join", values))

    def wait_for_peers(self, n_blocks: int = 0) -> Program[None]:
        """Wait until this peer is active and all peers together hold at least ``n_blocks`` blocks.

        The wait also ends if the fit does.

        If another process took over this peer's data blocks and then died, this peer joins again.
        Call this only from the peer's main training loop: if two callers joined concurrently, their
        replies could arrive out of order.
        """
        while self.result is None:
            peers = self.view.peers
            held_blocks = {block for peer in peers for block in peer.blocks}
            is_active = any(peer.number == self.number for peer in peers)
            are_own_blocks_orphaned = held_blocks.isdisjoint(self.blocks)
            if are_own_blocks_orphaned:
                yield from self.join()
            elif len(held_blocks) >= n_blocks and is_active:
                return
            else:
                yield Until(lambda: False, _JOIN_S)  # sleeps
                yield from self.renew()

    def renew(self, key_range: int = 0) -> Program[None]:
        """Refresh the list of active peers.

        This also has hosts assigned to the parameter-server shard ``key_range``, if it has none.
        """
        yield from self._call_rendezvous(
            Message("view", {"member": self.number, "key_range": key_range})
        )

    def call(
        self, peer: Peer, message: Message, hold_s: float = 0.0, n_tries: int = 1
    ) -> Program[Message | None]:
        """Send a request to another peer, which may delay its reply by up to ``hold_s`` seconds.

        Returns the reply, or None in two cases: the two peers disagree about the current
        membership, or ``n_tries`` attempts get no reply. In both cases the list of active peers is
        refreshed. A peer that does not reply is also reported, so that it is marked as inactive.
        """
        reply: Message | None = None
        transfer_s = message.nbytes / _MIN_BYTES_PER_S
        for _ in range(n_tries):
            reply = yield SendMessage(
                peer.address, message, self.view.reply_s + hold_s + transfer_s
            )
            if reply is not None:
                break
        if reply is None:
            values = {"member": self.number, "accused": peer.number, "address": peer.address}
            yield from self._call_rendezvous(Message("accuse", values))
            return None
        if reply.kind == "moved":
            yield from self.renew()
            return None
        return reply

    def report_as_host(self, message: Message) -> Program[Message | None]:
        """Tell the rendezvous of a shard. It ignores that if the view was outdated: return None."""
        generation = self.view.generation
        header = {"member": self.number, "generation": generation}
        reply = yield from self._call_rendezvous(
            replace(message, values=header | {**message.values})
        )
        is_current = self.result is None and self.view.generation == generation
        return reply if is_current else None

    def finish(self, result: Message) -> Program[None]:
        """End the fit. Every peer receives ``result`` the next time it contacts `Rendezvous`."""
        values = {"member": self.number, "result": result.values}
        yield from self._call_rendezvous(Message("finish", values, result.arrays))

    def _call_rendezvous(self, message: Message) -> Program[Message]:
        """Send a message until the rendezvous replies, and keep its view or result."""
        reply: Message | None = None
        has_piece = message.kind in ("claim", "save")
        timeout_s = SNAPSHOT_TIMEOUT_S if has_piece else _RENDEZVOUS_TIMEOUT_S
        while reply is None:
            reply = yield SendMessage(RENDEZVOUS, message, timeout_s)
        if reply.kind == "finished":
            self.result = reply
            return reply
        if reply.kind == "failed":
            raise TransportError(reply.values["reason"])
        if reply.kind != "view":
            raise StaleRunError(f"the fit of the process at {self._address} has ended")
        values = reply.values
        if message.kind == "join":
            self.number = values["member"]
        if values["generation"] > self.view.generation:
            peers = tuple(Peer(*fields) for fields in values["members"])
            self.view = View(
                values["generation"], peers, values["hosts"], values["reply_s"], values["era"]
            )
        self.saved_number = values["saved"]
        return reply


class Trainer(Protocol):
    """A distributed training algorithm, implemented as a dataclass that is sent to every peer."""

    @property
    def what(self) -> str:
        """Human-readable description of a sweep over the data, shown in ``history_``."""

    @property
    def can_pause(self) -> bool:
        """Whether it heeds `Registration.should_pause`."""

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        """Return a peer's request handler, and a generator that trains and returns the result."""
