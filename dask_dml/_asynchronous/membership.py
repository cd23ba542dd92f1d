"""Tracks which processes (*peers*) train a model together, and defines how they communicate.

A *program* is a generator that uses no threads, sockets or clocks. It yields an instruction, such
as calling another process, and is resumed with the result. Workers run programs in threads, and
tests run them on a simulated clock. No other program of the same process runs between two yields,
so programs need no locks.

The *rendezvous* is the registry of peers. It runs on the scheduler, which is the first to learn of
dead workers. It numbers the peers in the order in which they join, and increments a version number,
the *generation*, whenever the membership changes. It also selects which peers host the parameter
server. The model's parameters are divided into shards called *key ranges*, and two peers host each
shard.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Generator, Mapping
from dataclasses import astuple, dataclass, field, replace
from typing import Any, Protocol, TypeAlias, TypeVar

from dask_dml._asynchronous.progress import Heartbeat, ProgressBoard, SweepLog
from dask_dml._asynchronous.transport.message import Message
from dask_dml._engine.query import Block
from dask_dml.errors import StaleRunError, TransportError

T = TypeVar("T")

RENDEZVOUS = "directory"  # messages to this address go to `Rendezvous`, the registry of peers
# Timeout after which a request to the rendezvous is sent again, in seconds.
_RENDEZVOUS_TIMEOUT_S = 2.0
# Polling interval while waiting for other peers to join, in seconds.
_JOIN_S = 0.2
# A peer that does not reply within `_REPLY_S` seconds is presumed dead. If the peer turns out to be
# alive but slow, the timeout is doubled for all peers, up to `_MAX_REPLY_S`.
_REPLY_S = 0.35
_MAX_REPLY_S = 20.0
# A fit fails if peers can reach the scheduler but cannot connect to each other for a total of
# `_BLOCKED_S` seconds. The total is reset after `_BLOCKED_RESET_S` seconds without such an error.
_BLOCKED_S = 8.0
_BLOCKED_RESET_S = 10.0
# Maximum time for which a peer delays its reply, in seconds. If the answer is still not ready, the
# peer replies with a "wait" message.
HOLD_S = 0.2
_HOSTS_PER_SHARD = 2  # a primary and a replica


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


@dataclass(frozen=True, slots=True)
class Peer:
    """One of the processes that train a model together, with the data blocks that it holds."""

    number: int
    address: str
    blocks: tuple[int, ...]
    worker: str


@dataclass(frozen=True, slots=True)
class View:
    """A snapshot of the active peers, listed in the order in which they joined.

    ``generation`` is its version number, which increases whenever the membership changes.
    """

    generation: int = -1
    peers: tuple[Peer, ...] = ()
    # For each shard ("key range") of the parameter server, the numbers of the peers that host it:
    # first the primary, then the replica.
    hosts: Mapping[int, tuple[int, ...]] = field(default_factory=dict)
    reply_s: float = _REPLY_S  # timeout for requests between peers

    def hosts_of(self, key_range: int) -> list[Peer]:
        """Return the peers that host a parameter-server shard: the primary, then the replica."""
        numbers = self.hosts.get(key_range, ())
        return [peer for number in numbers for peer in self.peers if peer.number == number]


class Rendezvous:
    """The registry of a fit's peers, which tells each of them who else is active (see `View`).

    A peer that others report as unresponsive counts as inactive until it contacts this registry
    again. If a new peer joins with data blocks that an earlier peer holds, the new peer takes them
    over. ``now`` is a function that returns the current time in seconds.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._generation = 0
        self._view: dict[str, object] = {}  # the peers and hosts of this generation
        self._reply_s = _REPLY_S
        self._peers: dict[int, Peer] = {}
        # For each parameter-server shard, the peer numbers of its primary and its replica.
        self._hosts: dict[int, list[int]] = {0: []}
        self._silent: set[int] = set()  # peers that were reported as unresponsive
        self._unreachable: set[int] = set()  # peers to which another peer failed to connect
        self._blocked_s = 0.0
        self._last_error_s = -math.inf
        self._n_joined = 0
        self._result: Message | None = None
        self._board = ProgressBoard(now)
        self._is_stopped = False

    def handle(self, message: Message) -> Message:
        """Handle a message from a peer or from the driver, and return the reply.

        Once the driver has stopped the fit, peers get the reply "unknown", which makes them exit.
        """
        if message.kind == "status":
            n_blocks = sum(len(peer.blocks) for peer in self._peers.values())
            status = self._board.get_status(message.values["first_sweep"], n_blocks)
            return Message("status", status._asdict())
        if message.kind == "stop":
            self._is_stopped = True
        if self._is_stopped:
            return Message("unknown")
        if message.kind == "heartbeat":
            self._board.record(Heartbeat(**message.values))
            return Message("continue", {"heartbeat_s": self._board.heartbeat_s})
        return self._update_membership(message)

    def _update_membership(self, message: Message) -> Message:
        """Handle a peer's message. Reply with the active peers, or the result if the fit ended."""
        values = message.values
        sender = values.get("member", -1)  # A peer that is joining has no number yet.
        if message.kind == "finish" and self._result is None:
            self._result = Message("finished", values["result"], message.arrays)
        elif message.kind == "accuse" and self._result is None:
            self._exclude(sender, values["accused"], values.get("obstacle", ""))
        if self._result is not None:
            return self._result

        if message.kind == "join":
            sender = self._join(values["worker"], values["address"], values["blocks"])
        else:
            # A key range gets its hosts when a peer first asks for it.
            self._hosts.setdefault(values.get("key_range", 0), [])
        self._mark_as_active(sender)
        self._choose_hosts()
        return self._publish_view(sender)

    def _mark_as_active(self, number: int) -> None:
        """Note that a peer is alive. If it was reported for a timeout, replies get more time."""
        was_merely_slow = number in self._silent and number not in self._unreachable
        if was_merely_slow:
            self._reply_s = min(2.0 * self._reply_s, _MAX_REPLY_S)
        self._silent.discard(number)

    def _publish_view(self, number: int) -> Message:
        """Return the `View` for the peer ``number``. Any change to it begins a new generation."""
        active = [peer for peer in self._peers.values() if peer.number not in self._silent]
        view: dict[str, object] = {
            "members": [astuple(peer) for peer in active],
            "hosts": {key_range: tuple(hosts) for key_range, hosts in self._hosts.items()},
        }
        if view != self._view:
            self._generation += 1
            self._view = view
        header = {"member": number, "generation": self._generation, "reply_s": self._reply_s}
        return Message("view", view | header)

    def remove_worker(self, worker: str) -> None:
        """Remove the peers that ran on a worker that has left."""
        self._peers = {
            number: peer for number, peer in self._peers.items() if peer.worker != worker
        }
        self._board.remove_worker(worker)

    def _join(self, worker: str, address: str, blocks: tuple[int, ...]) -> int:
        """Add a peer, take its blocks away from earlier peers, and return its number."""
        for peer in list(self._peers.values()):
            remaining = tuple(block for block in peer.blocks if block not in blocks)
            if remaining:
                self._peers[peer.number] = replace(peer, blocks=remaining)
            else:
                del self._peers[peer.number]
        number = self._n_joined
        self._n_joined += 1
        self._peers[number] = Peer(number, address, blocks, worker)
        return number

    def _exclude(self, accuser: int, accused: int, connection_error: str) -> None:
        """Mark the peer ``accused`` as inactive, after ``accuser`` got no reply from it.

        ``connection_error`` is "" if the request merely timed out. The fit fails if connection
        errors persist, for example because of a firewall.
        """
        if accused not in self._peers:
            return
        # Contacting us takes a peer off `_silent`, but not off `_unreachable`. So a peer that is
        # only in the latter is alive, but cut off from other peers.
        is_alive_but_cut_off = accused in self._unreachable and accused not in self._silent
        self._silent.add(accused)
        # Replace the peer as a parameter-server host now, since its state will be out of date.
        self._choose_hosts()
        if not connection_error:
            self._unreachable.discard(accused)
            return

        self._update_blocked_time(is_alive_but_cut_off)
        self._unreachable.add(accused)
        if self._blocked_s > _BLOCKED_S and accuser in self._peers:
            reason = (
                f"the worker {self._peers[accuser].worker} reaches the scheduler, but not "
                f"{connection_error}. Open this port to all workers, or route their messages "
                "through a broker that all of them can reach: use Runtime(transport='mq') and set "
                "`dml.mq.url` in Dask's configuration to the broker's address"
            )
            self._result = Message("failed", {"reason": reason})

    def _update_blocked_time(self, is_alive_but_cut_off: bool) -> None:
        """After a connection error, add up how long live peers have been cut off."""
        now_s = self._now()
        since_last_error_s = now_s - self._last_error_s
        self._last_error_s = now_s
        if since_last_error_s > _BLOCKED_RESET_S:
            self._blocked_s = 0.0
        elif is_alive_but_cut_off:
            self._blocked_s += since_last_error_s

    def _choose_hosts(self) -> None:
        """Give every parameter-server shard a primary and a replica among the active peers.

        If a primary is lost, its replica becomes the primary and another peer becomes the replica.
        """
        active = [number for number in self._peers if number not in self._silent]
        for hosts in self._hosts.values():  # Each list is updated in place; its primary is first.
            hosts[:] = [number for number in hosts if number in active]
            n_vacancies = _HOSTS_PER_SHARD - len(hosts)
            candidates = [number for number in active if number not in hosts]
            hosts.extend(self._sort_by_load(candidates)[:n_vacancies])

    def _sort_by_load(self, numbers: list[int]) -> list[int]:
        """Sort peers by how many shards they host as the primary, and then in any role."""
        n_as_primary = Counter(hosts[0] for hosts in self._hosts.values() if hosts)
        n_as_host = Counter(number for hosts in self._hosts.values() for number in hosts)
        return sorted(numbers, key=lambda number: (n_as_primary[number], n_as_host[number]))


class Registration:
    """Holds this process's peer number and its latest list of active peers (a `View`).

    ``worker`` is the process's Dask worker address, and ``address`` is where peers reach it.
    """

    def __init__(self, worker: str, address: str, blocks: tuple[int, ...]) -> None:
        self.number = -1  # until the rendezvous assigns one in `join`
        self.view = View()
        self.sweep_log = SweepLog()
        self.result: Message | None = None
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
        for _ in range(n_tries):
            reply = yield SendMessage(peer.address, message, self.view.reply_s + hold_s)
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

    def finish(self, result: Message) -> Program[None]:
        """End the fit. Every peer receives ``result`` the next time it contacts `Rendezvous`."""
        values = {"member": self.number, "result": result.values}
        yield from self._call_rendezvous(Message("finish", values, result.arrays))

    def _call_rendezvous(self, message: Message) -> Program[None]:
        """Send a message until the rendezvous replies, and keep its view or result."""
        reply: Message | None = None
        while reply is None:
            reply = yield SendMessage(RENDEZVOUS, message, _RENDEZVOUS_TIMEOUT_S)
        if reply.kind == "finished":
            self.result = reply
            return
        if reply.kind == "failed":
            raise TransportError(reply.values["reason"])
        if reply.kind != "view":
            raise StaleRunError(f"the fit of the process at {self._address} has ended")
        values = reply.values
        if message.kind == "join":
            self.number = values["member"]
        if values["generation"] > self.view.generation:
            peers = tuple(Peer(*fields) for fields in values["members"])
            self.view = View(values["generation"], peers, values["hosts"], values["reply_s"])


class Trainer(Protocol):
    """A distributed training algorithm, implemented as a dataclass that is sent to every peer."""

    @property
    def what(self) -> str:
        """Human-readable description of a sweep over the data, shown in ``history_``."""

    def programs(self, registration: Registration) -> tuple[Responder, Program[Message]]:
        """Return a peer's request handler, and a generator that trains and returns the result."""
