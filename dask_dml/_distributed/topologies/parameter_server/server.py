"""The parameter server, which receives updates from peers and assigns them their next task.

The parameters are divided into shards called *key ranges*, and two peers host each shard. The
*primary* applies each update to its state and forwards it to the *replica*, which takes over if the
primary dies. A server with a single range may be some updates ahead of its replica, which then has
the peers recompute them. With several ranges that would tear the model, so a primary waits for its
replica. A result is only final once both hosts have it.

If both are lost, the rendezvous begins a new era, in which every primary *claims* its piece of the
last snapshot; see `SnapshotStore`.

Both hosts apply the same updates in the same order, so their states are bit-for-bit identical. A
replica that is new or has missed an update receives a snapshot of the whole state.

References
----------
Li et al. 2014 (replicated parameter servers).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._distributed.topologies.membership import HOLD_S, Program, Registration, Spawn, Until
from dask_dml._transport.message import Message, decode_message, encode_message
from dask_dml._transport.progress import SweepLog
from dask_dml._transport.rendezvous import Peer
from dask_dml._utils import serialization

# Maximum number of updates by which a primary may be ahead of its replica.
_MAX_REPLICA_LAG = 256
# A replica that may lag only stores its updates, so that a slow one has time for its own blocks.
# After this many, it gets the whole state instead, as soon as that is smaller than they are.
_MAX_STORED_UPDATES = 128

_NO_PEER = -1
# In a "copy" message, this stands for the number of preceding updates if it holds a snapshot.
_SNAPSHOT = -1

_MOVED = Message("moved")
_WAIT = Message("wait")


class SnapshotMark(NamedTuple):
    """Says that a state is a piece of a snapshot."""

    number: int  # of its last update
    n_ranges: int
    label: str  # such as "its snapshot after epoch 3"


class RangeState(ABC):
    """What a host keeps. The same updates in the same order give identical states."""

    result: Message | None = None  # set once the run has finished
    may_outrun_replica = True

    @abstractmethod
    def update(self, message: Message) -> bool:
        """Apply an update, or return False if it is to be ignored."""

    @abstractmethod
    def answer(self, message: Message) -> Message:
        """Return the reply to a peer."""

    def is_in_turn(self, message: Message) -> bool:
        """Whether the updates that should precede this one have been applied."""
        return True

    def is_ready(self, peer: int) -> bool:
        """Whether a peer can proceed without waiting for slower peers."""
        return True

    def get_snapshot_mark(self) -> SnapshotMark | None:
        """Return a mark if the state should be saved as it is now."""
        return None

    def log_sweeps(self, log: SweepLog) -> None:  # noqa: B027 - only one range knows the objective
        """Bring the log up to date, unless training has ended."""

    def _parts(self) -> tuple[object, ...]:
        """Return the objects whose attributes make up the state."""
        return (self,)

    @property
    def nbytes(self) -> int:
        """The size of the state's arrays."""
        values = (value for part in self._parts() for value in vars(part).values())
        return sum(value.nbytes for value in values if isinstance(value, np.ndarray))

    def save(self) -> Message:
        """Return a snapshot of all attributes that are arrays, scalars, strings or dicts.

        Other attributes are identical in all processes, so they need not be copied.
        """
        saved_types = (np.ndarray, np.generic, int, float, str, dict)
        parts = [
            {name: value for name, value in vars(part).items() if isinstance(value, saved_types)}
            for part in self._parts()
        ]
        data, arrays = serialization.encode(parts)
        return Message("state", {"data": data}, arrays)

    def load(self, saved: Message) -> None:
        """Restore the state from a snapshot made by `save`."""
        parts = serialization.decode(serialization.Encoded(saved.values["data"], saved.arrays))
        for part, attributes in zip(self._parts(), parts, strict=True):
            vars(part).update(attributes)


def pack_message(message: Message) -> NDArray[np.uint8]:
    """Return a copy of a message as an array, which can travel inside another one."""
    return np.frombuffer(encode_message(message), np.uint8)


class ServerState(RangeState):
    """The state of a parameter server, which decides which data block each peer evaluates next.

    After evaluating a block, a peer sends the result in an update called a *report*.

    - ``staleness``: how many evaluations a block may be ahead of the least-evaluated block, or None
      for no limit.
    """

    def __init__(self, n_blocks: int, staleness: int | None = None) -> None:
        self._staleness = staleness
        self._holders = np.full(n_blocks, _NO_PEER)  # for each block, the peer that holds it
        self._n_reports = np.zeros(n_blocks, int)  # how many times each block has been evaluated

    def update(self, message: Message) -> bool:
        """Apply an update, which is a report or a peer's announcement of the blocks that it holds.

        Returns False if it is a duplicate, its sender has been replaced, or it is a report that
        comes after the end of the run.
        """
        values = message.values
        peer = values["member"]
        is_announcement = "blocks" in values
        if is_announcement:
            return self._take_over_blocks(peer, values["blocks"])
        is_from_holder = self._holders[values["block"]] == peer
        if self.result is not None or not is_from_holder:
            return False
        return self._take_report(message)

    def _take_over_blocks(self, peer: int, announced: tuple[int, ...]) -> bool:
        """Give a peer its blocks, unless a later peer holds them. Return whether it gained any."""
        # Peers are numbered as they join, and `_NO_PEER` is below all of them.
        gained = [block for block in announced if self._holders[block] < peer]
        self._holders[gained] = peer
        return bool(gained)

    @property
    def _lacks_peers(self) -> bool:
        """Whether there is a block that no peer has announced yet."""
        return _NO_PEER in self._holders

    def is_ready(self, peer: int) -> bool:
        """Whether a peer can proceed without waiting for slower peers."""
        if self.result is not None or peer not in self._holders or self._staleness is None:
            return True
        # How many reports the peer's next block is ahead of the slowest block.
        lead = self._n_reports[self._choose_block(peer)] - self._n_reports.min()
        return bool(lead < self._staleness)

    def answer(self, message: Message) -> Message:
        """Return the reply to a peer: its next task, or the result if the run has finished.

        A peer that holds no block, as far as this state knows, gets the reply "unknown".
        """
        peer = message.values["member"]
        if self.result is not None:
            return self.result
        return self._next_task(peer) if peer in self._holders else Message("unknown")

    def _choose_block(self, peer: int) -> int:
        """Return the one among a peer's blocks that has been evaluated least often."""
        blocks = np.flatnonzero(self._holders == peer)
        return int(blocks[np.argmin(self._n_reports[blocks])])

    @abstractmethod
    def _take_report(self, message: Message) -> bool:
        """Apply the result of evaluating one block. Return False if it arrived out of sequence."""

    @abstractmethod
    def _next_task(self, peer: int) -> Message:
        """Return a message with a peer's next block and the inputs needed to evaluate it."""


@dataclass(eq=False)
class _Waiter:
    """A push that has arrived before its turn."""

    order: tuple[tuple[int, ...], bool]  # its ticket, and whether it only asks for the snapshot
    is_overdue: bool = False


class ServerHost:
    """Hosts one shard (``key_range``) of the parameter server, as its primary or its replica.

    - ``make_state``: returns the initial state, which must be identical in all processes.
    """

    state: RangeState

    def __init__(
        self, registration: Registration, make_state: Callable[[], RangeState], key_range: int = 0
    ) -> None:
        self._make_state = make_state
        self._era = -1  # that of `state`, which exists only once this peer has been a host
        self._registration = registration
        self._key_range = key_range
        self._n_updates = 0  # number of updates applied to the state
        self._replica: Peer | None = None
        self._needs_snapshot = True  # whether the replica needs a full snapshot
        self._unconfirmed: list[Message] = []  # updates that the replica has not acknowledged
        self._is_copying = False
        self._held_generation = -1  # when the rendezvous last heard that this replica has a copy
        self._is_saving = False
        self._n_updates_in_snapshot = 0  # the last one that the replica was sent
        self._bytes_since_snapshot = 0
        self._stored: list[Message] = []  # updates that this replica has yet to apply
        self._is_claiming = False
        self._last_copied = -1, -1  # the generation and the number of the last piece
        self._unsaved: Message | None = None
        self._waiters: set[_Waiter] = set()

    def handle(self, message: Message) -> Program[Message]:
        """Handle a message from another peer and return the reply.

        A "copy" goes from the primary to the replica. All other messages are for the primary, so
        any other host replies "moved", which makes the sender look up the hosts again. A "pull"
        and a "push" are answered at once. Other replies are tasks, which may have to wait.
        """
        registration = self._registration
        if message.values["generation"] > registration.view.generation:
            yield from registration.renew()
        if message.kind == "copy":
            return (yield from self._receive_copy(message))
        is_sender_outdated = message.values["generation"] < registration.view.generation
        if is_sender_outdated:
            return _MOVED
        if self._is_primary and not self._has_state:
            yield from self._claim()
        era = message.values.get("era", self._era)
        if self._is_serving and era == self._era and not self.state.is_in_turn(message):
            yield from self._wait_for_turn(message)
        if not self._is_serving:
            return _MOVED
        self._apply_stored()
        if message.kind == "pull":
            return self.state.answer(message)
        if era != self._era:
            return Message("rolled back")
        return (yield from self._serve(message))

    def _wait_for_turn(self, push: Message) -> Program[None]:
        """Wait for the earlier updates, but not for long, since one's sender may have died.

        Those that are waiting here too still go first, or a snapshot could lack them all.
        """
        waiter = _Waiter(order=(tuple(push.values["ticket"]), not push.arrays))

        def may_go() -> bool:
            is_first = waiter.order == min(other.order for other in self._waiters)
            has_run_out = any(other.is_overdue for other in self._waiters)
            return self.state.is_in_turn(push) or (is_first and has_run_out)

        self._waiters.add(waiter)
        try:
            if not (yield Until(may_go, self._registration.view.reply_s)):
                waiter.is_overdue = True
                yield Until(may_go, HOLD_S)
        finally:
            self._waiters.remove(waiter)

    def _serve(self, message: Message) -> Program[Message]:
        """Apply a message if it is an update, make the state safe, and reply."""
        registration = self._registration
        state = self.state
        was_applied = message.kind in ("update", "push") and state.update(message)
        piece = self._copy_piece()  # before another update can come in between
        if was_applied:
            yield from self._record_update(message)
        is_still_primary = yield from self._replicate()
        if is_still_primary and piece is not None:
            yield from self._save(piece)
        if not is_still_primary or state is not self.state:
            return _MOVED
        if self.state.result is not None:
            yield from registration.finish(self.state.result)
            return self.state.result
        if message.kind == "push":
            return self.state.answer(message)
        return (yield from self._answer_when_ready(message))

    def _claim(self) -> Program[None]:
        """As the first primary of an era, start from the last snapshot."""
        if self._is_claiming:
            yield Until(lambda: not self._is_claiming, HOLD_S)
            return
        self._is_claiming = True
        claim = Message("claim", {"key_range": self._key_range})
        reply = yield from self._registration.report_as_host(claim)
        self._is_claiming = False
        if reply is not None:
            piece = reply.arrays.get("piece")
            self._start_from(None if piece is None else decode_message(piece.data.toreadonly()))

    def _start_from(self, saved: Message | None) -> None:
        self.state = self._make_state()
        if saved is not None:
            self.state.load(saved)
        self._era = self._registration.view.era
        self._replica = None
        self._stored = []

    def _apply_stored(self) -> None:
        for update in self._stored:
            self.state.update(update)
        self._stored = []

    def _copy_piece(self) -> Message | None:
        """Return a copy of the state, if it belongs to a snapshot and has not been saved yet."""
        mark = self.state.get_snapshot_mark()
        generation = self._registration.view.generation
        if mark is None or (generation, mark.number) <= self._last_copied:
            return None
        self._last_copied = generation, mark.number
        values = {"key_range": self._key_range, "generation": generation, **mark._asdict()}
        return Message("save", values, {"piece": pack_message(self.state.save())})

    def _save(self, piece: Message) -> Program[None]:
        """Send a piece to the rendezvous in the background, unless a later one overtakes it."""
        if self._is_saving and piece.values["n_ranges"] > 1:
            # Ranges that skipped different pieces would never complete a snapshot.
            yield Until(lambda: not self._is_saving, self._registration.view.reply_s)
        if (piece.values["generation"], piece.values["number"]) == self._last_copied:
            self._unsaved = piece
        if not self._is_saving:
            self._is_saving = True
            yield Spawn(self._send_pieces())

    def _send_pieces(self) -> Program[None]:
        while (piece := self._unsaved) is not None:
            self._unsaved = None
            yield from self._registration.report_as_host(piece)
        self._is_saving = False

    @property
    def _has_state(self) -> bool:
        return self._era == self._registration.view.era

    @property
    def _is_serving(self) -> bool:
        return self._is_primary and self._has_state

    def _record_update(self, message: Message) -> Program[None]:
        """Count an update that the state has accepted, and queue it for the replica."""
        self._n_updates += 1
        self._unconfirmed.append(message)
        self._bytes_since_snapshot += message.nbytes
        self.state.log_sweeps(self._registration.sweep_log)
        if self._n_updates % _MAX_REPLICA_LAG == 0:
            # Refresh the membership now and then, because another host may have finished the fit
            # and died before notifying this one.
            yield from self._registration.renew()

    def _answer_when_ready(self, message: Message) -> Program[Message]:
        """Reply with the sender's next task, or with "wait", which makes it repeat its request.

        It has to wait if it stays too far ahead of the others, or if the fit finishes meanwhile.
        """
        registration = self._registration
        peer = message.values["member"]
        is_ready = yield Until(lambda: self.state.is_ready(peer), HOLD_S)
        # Only `handle` may give out the result, after replicating it. Otherwise this process, which
        # may be the sender, could exit with the only copy.
        has_just_finished = self.state.result is not None
        if not is_ready or has_just_finished:
            if peer == registration.number:
                # This process may have been marked as inactive, which only a renewal reveals.
                yield from registration.renew()
            return _WAIT
        task = self.state.answer(message)
        return replace(task, values={**task.values, "era": self._era})

    @property
    def _is_primary(self) -> bool:
        if self._registration.result is not None:
            # The list of hosts is not updated after the fit ends, so it may name peers that exited.
            return False
        hosts = self._hosts
        return bool(hosts) and hosts[0].number == self._registration.number

    @property
    def _hosts(self) -> list[Peer]:
        return self._registration.view.hosts_of(self._key_range)

    @property
    def _may_replica_lag(self) -> bool:
        """Whether peers may get their replies before the replica has their updates."""
        return self.state.may_outrun_replica and self.state.result is None

    def _replicate(self) -> Program[bool]:
        """Forward pending updates to the replica, and wait while it is too far behind.

        One copy is under way at a time. The hosts may change during any wait, so each turn of the
        loop looks them up again. Returns whether this host is still the primary.
        """
        registration = self._registration
        while self._is_serving:
            replica = self._refresh_replica()
            if replica is None:
                # Another process may have become the primary while this one was stalled. With no
                # replica to tell us, we ask the rendezvous.
                generation_before = registration.view.generation
                yield from registration.renew()
                if generation_before == registration.view.generation:
                    return True
                continue

            is_up_to_date = not self._needs_snapshot and not self._unconfirmed
            if is_up_to_date:
                return True
            if not self._is_copying:
                self._is_copying = True
                yield Spawn(self._send_copy(replica))
            if self._may_replica_lag and len(self._unconfirmed) <= _MAX_REPLICA_LAG:
                return True
            yield Until(lambda: not self._is_copying, registration.view.reply_s)
        return False

    def _refresh_replica(self) -> Peer | None:
        """Return the current replica. If it is new or there is none, replication starts afresh."""
        hosts = self._hosts
        replica = hosts[1] if len(hosts) > 1 else None
        if replica is None or replica != self._replica:
            self._replica = replica
            self._needs_snapshot = True
            self._unconfirmed = []
        return replica

    def _send_copy(self, replica: Peer) -> Program[None]:
        """Bring the replica up to date. If that fails, it gets a snapshot next time."""
        if not self._is_serving or replica not in self._hosts:  # The view has changed meanwhile.
            self._is_copying = False
            return
        # While we wait for the reply, this list may grow, or be replaced if the replica changes.
        unconfirmed = self._unconfirmed
        n_sent = len(unconfirmed)
        message = self._make_copy_message()
        try:
            reply = yield from self._registration.call(replica, message)
        finally:
            self._is_copying = False
        is_same_replica = unconfirmed is self._unconfirmed
        if is_same_replica:
            self._needs_snapshot = reply is None or reply.kind != "copied"
            del unconfirmed[:n_sent]

    def _make_copy_message(self) -> Message:
        """Pack the updates that the replica lacks, or a snapshot of the whole state."""
        n_stored = self._n_updates - self._n_updates_in_snapshot if self._may_replica_lag else 0
        has_too_many = (
            n_stored > _MAX_STORED_UPDATES and self._bytes_since_snapshot > self.state.nbytes
        )
        if self._needs_snapshot or has_too_many:
            self._apply_stored()
            self._n_updates_in_snapshot = self._n_updates
            self._bytes_since_snapshot = 0
            contents = [self.state.save()]
            n_preceding_updates = _SNAPSHOT
        else:
            contents = self._unconfirmed
            n_preceding_updates = self._n_updates - len(contents)
        values = {
            "key_range": self._key_range,
            "generation": self._registration.view.generation,
            "after": n_preceding_updates,
            "n_updates": self._n_updates,
        }
        arrays = {str(index): pack_message(message) for index, message in enumerate(contents)}
        return Message("copy", values, arrays)

    def _receive_copy(self, message: Message) -> Program[Message]:
        """As the replica, apply the updates or the snapshot sent by the primary.

        Updates that do not follow on from this state are refused as "incomplete". The primary then
        sends a snapshot.
        """
        values = message.values
        if values["generation"] < self._registration.view.generation or self._is_primary:
            return _MOVED
        self._replica = None  # If this host becomes the primary, it must start with a snapshot.
        received = [decode_message(array.tobytes()) for array in message.arrays.values()]
        if values["after"] == _SNAPSHOT:
            self._start_from(received[0])
        elif self._has_state and values["after"] == self._n_updates:  # They follow on from ours.
            self._stored += received
            if not self.state.may_outrun_replica:
                self._apply_stored()
        else:
            return Message("incomplete")
        self._n_updates = values["n_updates"]
        if self._held_generation != values["generation"]:
            self._held_generation = values["generation"]
            yield from self._registration.report_as_host(
                Message("hold", {"key_range": self._key_range})
            )
        return Message("copied")


class ServerClient:
    """Sends a peer's messages to whichever host is the primary of a parameter-server shard."""

    def __init__(self, registration: Registration, key_range: int = 0) -> None:
        self._registration = registration
        self._key_range = key_range

    def call(
        self, kind: str, values: Mapping[str, object], arrays: Mapping[str, NDArray[np.generic]]
    ) -> Program[Message]:
        """Send a message to the server, retrying until it replies.

        An update may be delivered several times, but the server applies it only once. If the server
        does not know this peer, for example after losing its state, the message is replaced by one
        that lists the peer's blocks. The server answers that with the peer's next task, so callers
        must be ready to receive a task in reply to any message.
        """
        registration = self._registration
        request = Message(kind, values, arrays)
        while registration.result is None:
            yield from registration.wait_for_peers()
            view = registration.view
            hosts = view.hosts_of(self._key_range)
            if not hosts:
                if view.hosts.get(self._key_range):  # The holder of the last copy is silent.
                    yield Until(lambda: False, HOLD_S)
                yield from registration.renew(self._key_range)
                continue
            header = {
                "member": registration.number,
                "generation": view.generation,
                "key_range": self._key_range,
                # As a part of an update, this reaches the replica at the same point as the primary.
                "should_pause": registration.should_pause,
            }
            message = Message(request.kind, {**request.values, **header}, request.arrays)
            # The timeout is longer because the server may wait for its replica or for slower peers.
            reply = yield from registration.call(hosts[0], message, view.reply_s + HOLD_S)
            if reply is None:
                continue
            is_void = reply.kind == "rolled back" and kind == "update"
            if reply.kind == "wait" or is_void:  # Only the message's answer is still needed.
                request = Message("next")
            elif reply.kind == "unknown":
                yield from registration.renew()
                request = Message("update", {"blocks": registration.blocks})
            else:
                return reply
        return registration.result
