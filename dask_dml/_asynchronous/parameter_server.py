"""The parameter server: members of a run send it updates and get back what to do next.

Two members host each range of the parameters. The *primary* applies each update to the state, and
sends it to the other, its *replica*, which takes over if the primary dies. The primary does not
wait for a slow replica, but is at most some updates ahead of it. If these are lost, members make
them again, since the replica asks for them. A result is final when both hosts have it.

Replicas apply the same updates in the same order, so their state has the same bits. A replica that
is new or has missed something gets the whole state.

References
----------
Li et al. 2014 (replicated parameter servers).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

import numpy as np

from dask_dml._asynchronous.membership import HOLD_S, Member, Program, Registration, Start, Until
from dask_dml._asynchronous.transport.message import Message, decode, encode

# Updates by which a primary may be ahead of its replica.
_MOST_AHEAD = 256

_MOVED = Message("moved")
_WAIT = Message("wait")


class ServerState(ABC):
    """State of a parameter server, which tells members which of their blocks to report on next.

    Equal updates in equal order give equal bits.

    - ``staleness``: reports that a block may be ahead of the slowest block. None is no limit.
    """

    result: Message | None = None  # the result of the run when it is over

    def __init__(self, n_blocks: int, staleness: int | None = None) -> None:
        self._staleness = staleness
        self._owners = np.full(n_blocks, -1)  # number of the member that has each block
        self._numbers = np.zeros(n_blocks, int)  # reports of each block

    def update(self, message: Message) -> bool:
        """Apply an update; return False if it was applied before or comes from a former member."""
        values, member = message.values, message.values["member"]
        if "blocks" in values:  # of a new member
            blocks = [block for block in values["blocks"] if self._owners[block] < member]
            self._owners[blocks] = member
            return bool(blocks)
        is_from_owner = self._owners[values["block"]] == member
        return self.result is None and is_from_owner and self._take_report(message)

    def is_ready(self, member: int) -> bool:
        """Whether a member can go on, and need not wait for others."""
        return self.result is not None or member not in self._owners or self._choose(member)[1]

    def answer(self, message: Message) -> Message:
        """Tell a member what to do next."""
        member = message.values["member"]
        if self.result is not None:
            return self.result
        return self._next_task(member) if member in self._owners else Message("unknown")

    def _choose(self, member: int) -> tuple[int, bool]:
        """Choose the next block of a member; it may have to wait until others have reported."""
        own = np.flatnonzero(self._owners == member)
        block = int(own[np.argmin(self._numbers[own])])
        ahead = self._numbers[block] - self._numbers.min()
        return block, self._staleness is None or bool(ahead < self._staleness)

    @abstractmethod
    def _take_report(self, message: Message) -> bool:
        """Apply the report of a block; return False if it is not the next one."""

    @abstractmethod
    def _next_task(self, member: int) -> Message:
        """Return the next block of a member, and what it needs for a report."""

    def _parts(self) -> tuple[object, ...]:
        """Return the objects whose attributes are the state."""
        return (self,)

    def save(self) -> Message:
        """Return the whole state: all attributes that are arrays, plain values, or dicts of these.

        Others are the same in all processes.
        """
        values, arrays = {}, {}
        for part in self._parts():
            for name, value in vars(part).items():
                if isinstance(value, np.ndarray):
                    arrays[name] = value
                elif isinstance(value, int | float | str | dict):
                    values[name] = value
        return Message("state", values, arrays)

    def load(self, saved: Message) -> None:
        """Replace the whole state."""
        state = {**saved.values, **saved.arrays}
        for part in self._parts():
            vars(part).update((name, state[name]) for name in vars(part) if name in state)


class ServerHost:
    """A member's copy of the parameter server, or of one range of its parameters.

    - ``state``: the state at the start of the run, which is the same in all processes.
    """

    def __init__(self, registration: Registration, state: ServerState, key_range: int = 0) -> None:
        self.state = state
        self._registration = registration
        self._key_range = key_range
        self._n_updates = 0  # in the state
        self._replica: Member | None = None
        self._lacks_state = True  # whether the replica needs the whole state
        self._unconfirmed: list[Message] = []  # updates that the replica may lack
        self._is_copying = False

    def handle(self, message: Message) -> Program[Message]:
        """Answer a message of another member."""
        registration = self._registration
        if message.values["epoch"] > registration.view.epoch:
            yield from registration.renew()
        if message.kind == "copy":
            return self._copy(message)
        if not self._is_primary:
            return _MOVED
        if message.kind == "update" and self.state.update(message):
            self._n_updates += 1
            self._unconfirmed.append(message)
            if self._n_updates % _MOST_AHEAD == 0:
                # Another host may have ended the run, and died before this one heard of it.
                yield from registration.renew()
        if not (yield from self._replicate()):
            return _MOVED
        if self.state.result is not None:
            yield from registration.finish(self.state.result)
            return self.state.result
        member = message.values["member"]
        is_ready = yield Until(lambda: self.state.is_ready(member), HOLD_S)
        if not is_ready or self.state.result is not None:
            # A member that hears of a result leaves. If the run has ended just now, the result is
            # not safe yet, and this member may be the host: it has to ask again.
            if member == registration.number:
                # Others may have left this process out, and cannot reach it to say so.
                yield from registration.renew()
            return _WAIT
        return self.state.answer(message)

    @property
    def _is_primary(self) -> bool:
        first = [host.number for host in self._hosts[:1]]
        # Once a run is over, the view never changes again, and others may have left.
        return self._registration.result is None and first == [self._registration.number]

    @property
    def _hosts(self) -> list[Member]:
        return self._registration.view.hosts_of(self._key_range)

    def _replicate(self) -> Program[bool]:
        """Have the replica copy all updates, and wait for it if it is too far behind.

        A result has to wait until the replica has it. Returns False if this is not the primary.
        """
        registration = self._registration
        while self._is_primary:
            replica = next(iter(self._hosts[1:]), None)
            if replica is None or replica != self._replica:
                self._replica, self._lacks_state, self._unconfirmed = replica, True, []
            if replica is None:
                # Another process may have become the primary while this one stood still.
                epoch = registration.view.epoch
                yield from registration.renew()
                if epoch == registration.view.epoch:
                    return True
                continue
            is_copied = not (self._lacks_state or self._unconfirmed)
            if not (is_copied or self._is_copying):
                self._is_copying = True
                yield Start(self._send_copy(replica))
            is_near = len(self._unconfirmed) <= _MOST_AHEAD and self.state.result is None
            if is_copied or is_near:
                return True
            yield Until(lambda: not self._is_copying, registration.view.reply_s)
        return False

    def _send_copy(self, replica: Member) -> Program[None]:
        """Send the replica the updates that it lacks, or the whole state."""
        unconfirmed, n_sent = self._unconfirmed, len(self._unconfirmed)
        values = {
            "key_range": self._key_range,
            "epoch": self._registration.view.epoch,
            "after": -1 if self._lacks_state else self._n_updates - n_sent,
            "n_updates": self._n_updates,
        }
        lacking = [self.state.save()] if self._lacks_state else unconfirmed
        arrays = {str(n): np.frombuffer(encode(each), np.uint8) for n, each in enumerate(lacking)}
        try:
            answer = yield from self._registration.call(replica, Message("copy", values, arrays))
        finally:
            self._is_copying = False
        if unconfirmed is self._unconfirmed:  # there is no other replica by now
            self._lacks_state = answer is None or answer.kind != "copied"
            del unconfirmed[:n_sent]

    def _copy(self, message: Message) -> Message:
        """Store, as the replica, what the primary sends."""
        values = message.values
        if values["epoch"] < self._registration.view.epoch or self._is_primary:
            return _MOVED
        self._replica = None
        received = [decode(array.tobytes()) for array in message.arrays.values()]
        if values["after"] < 0:
            self.state.load(received[0])
        elif values["after"] == self._n_updates:
            for update in received:
                self.state.update(update)
        else:
            return Message("incomplete")
        self._n_updates = values["n_updates"]
        return Message("copied")


class ServerLink:
    """A member's way to a range of the parameters, whichever process hosts it."""

    def __init__(self, registration: Registration, key_range: int = 0) -> None:
        self._registration = registration
        self._key_range = key_range

    def call(
        self, kind: str, values: Mapping[str, Any], arrays: Mapping[str, Any]
    ) -> Program[Message]:
        """Send a message until the server has answered it.

        An update may arrive several times, of which the server applies one. A server that does not
        know this member, or has lost its state, is told the member's blocks instead. So the answer
        to any message may be the next task.
        """
        registration = self._registration
        while registration.result is None:
            yield from registration.wait_for_members()
            view = registration.view
            hosts = view.hosts_of(self._key_range)
            if not hosts:
                yield from registration.renew(self._key_range)
                continue
            sender = {"member": registration.number, "epoch": view.epoch}
            message = Message(kind, {**values, **sender, "key_range": self._key_range}, arrays)
            # The server may wait for its replica, and hold this member back.
            answer = yield from registration.call(hosts[0], message, view.reply_s + HOLD_S)
            if answer is None:
                continue
            if answer.kind not in ("unknown", "wait"):
                return answer
            kind, values, arrays = "next", {}, {}
            if answer.kind == "unknown":
                yield from registration.renew()
                kind, values = "update", {"blocks": registration.blocks}
        return registration.result
