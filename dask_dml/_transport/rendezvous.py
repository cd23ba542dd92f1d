"""Tells the peers of a fit where the others are.

The *rendezvous* is the registry of peers. It runs on the scheduler, which is the first to learn of
dead workers. It numbers the peers in the order in which they join, and increments a version number,
the *generation*, whenever the membership changes. It also selects which peers host the parameter
server. The model's parameters are divided into shards called *key ranges*, and two peers host each
shard. If all copies of one are lost, a new *era* begins: every shard returns to the last snapshot.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import astuple, dataclass, field, replace
from functools import partial

from dask_dml._transport.message import Message
from dask_dml._transport.progress import Heartbeat, ProgressBoard
from dask_dml._transport.snapshots import SnapshotStore

# A peer that does not reply within `_REPLY_S` seconds is presumed dead. If the peer turns out to be
# alive but slow, the timeout is doubled for all peers, up to `_MAX_REPLY_S`.
_REPLY_S = 0.35
_MAX_REPLY_S = 20.0
# A fit fails if peers can reach the scheduler but cannot connect to each other for a total of
# `_BLOCKED_S` seconds. The total is reset after `_BLOCKED_RESET_S` seconds without such an error.
_BLOCKED_S = 8.0
_BLOCKED_RESET_S = 10.0


@dataclass(frozen=True, slots=True)
class Peer:
    """One of the processes that train a model together, with the data blocks that it holds."""

    number: int
    address: str
    blocks: tuple[int, ...]
    worker: str

    @property
    def machine(self) -> str:
        """The worker's address without its port."""
        machine, _, _ = self.worker.rpartition(":")
        return machine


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
    era: int = 0  # how often the parameter server has returned to a snapshot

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
        # Those of the hosts that have a copy. A shard is missing here until its primary has one.
        self._holders: dict[int, set[int]] = {}
        self._snapshots = SnapshotStore()
        self._silent: set[int] = set()  # peers that were reported as unresponsive
        self._unreachable: set[int] = set()  # peers to which another peer failed to connect
        self._blocked_s = 0.0
        self._last_error_s = -math.inf
        self._n_joined = 0
        self._result: Message | None = None
        self._board = ProgressBoard(now)
        self._should_pause = False
        self._is_stopped = False

    def handle(self, message: Message) -> Message:
        """Handle a message from a peer or from the driver, and return the reply.

        Once the driver has stopped the fit, peers get the reply "unknown", which makes them exit.
        """
        if message.kind == "status":
            n_blocks = sum(len(peer.blocks) for peer in self._peers.values())
            status = self._board.get_status(message.values["first_sweep"], n_blocks)
            return Message("status", status._asdict())
        if message.kind == "start from":
            self._snapshots.set_start(message)
            return Message("stored")
        if message.kind == "snapshot":
            return self._snapshots.describe(message.values["known_number"])
        if message.kind == "pause":
            self._should_pause = True
            return Message("stored")
        if message.kind == "stop":
            self._is_stopped = True
        if self._is_stopped:
            return Message("unknown")
        if message.kind == "heartbeat":
            self._board.record(Heartbeat(**message.values))
            values = {"heartbeat_s": self._board.heartbeat_s, "should_pause": self._should_pause}
            return Message("continue", values)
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
        view = self._publish_view(sender)
        # What a host says of its shard counts only if it is still a host, and of the same era.
        is_current = values.get("generation") == self._generation
        if is_current and message.kind in ("claim", "hold"):
            self._holders.setdefault(values["key_range"], set()).add(sender)
        if is_current and message.kind == "save":
            self._snapshots.add(message)
        if is_current and message.kind == "claim":
            return replace(view, arrays=self._snapshots.get_piece(values["key_range"]))
        return view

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
            "era": len(self._snapshots.losses),
        }
        if view != self._view:
            self._generation += 1
            self._view = view
        header = {
            "member": number,
            "generation": self._generation,
            "reply_s": self._reply_s,
            "saved": self._snapshots.number,
        }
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
                f"{connection_error}. That is a port of the worker {self._peers[accused].worker}. "
                "Open it to all workers, or route their messages "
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
        self._drop_missing_holders()
        active = [number for number in self._peers if number not in self._silent]
        distances = (self._measure_distance(active[0], other) for other in active)
        max_distance = max(distances, default=0)
        for key_range, hosts in self._hosts.items():  # Each list is updated in place.
            holders = self._holders.get(key_range, set())
            if holders & self._silent:  # The last copy is worth waiting for.
                hosts[:] = holders
                continue
            hosts[:] = [number for number in hosts if number in active]
            if not hosts:
                hosts.extend(self._sort_by_load(active)[:1])
            if len(hosts) > 1 and self._measure_distance(*hosts) == max_distance:
                continue
            # Among equally distant peers, the present replica comes first.
            others = self._sort_by_load([number for number in active if number not in hosts])
            if candidates := hosts[1:] + others:
                hosts[1:] = [max(candidates, key=partial(self._measure_distance, hosts[0]))]
            holders.intersection_update(hosts)

    def _drop_missing_holders(self) -> None:
        """Forget the copies of peers that are gone or silent. Begin an era if a shard has none."""
        for key_range, holders in self._holders.items():
            holders.intersection_update(self._peers)
            if not holders:
                self._snapshots.roll_back(key_range)
                self._holders = {}
                return
            if holders - self._silent:
                holders.difference_update(self._silent)

    def _measure_distance(self, first: int, second: int) -> int:
        """Return 2 for peers on different machines, 1 in different processes, and otherwise 0."""
        one = self._peers[first]
        other = self._peers[second]
        return (one.machine != other.machine) + (one.worker != other.worker)

    def _sort_by_load(self, numbers: list[int]) -> list[int]:
        """Sort peers by how many shards their worker hosts as the primary, and then in any role."""
        worker_of = {number: peer.worker for number, peer in self._peers.items()}
        shards = [list(map(worker_of.get, hosts)) for hosts in self._hosts.values() if hosts]
        n_as_primary = Counter(workers[0] for workers in shards)
        n_as_host = Counter(worker for workers in shards for worker in workers)
        loads = {worker: (n_as_primary[worker], n_as_host[worker]) for worker in worker_of.values()}
        return sorted(numbers, key=lambda number: loads[worker_of[number]])
