"""The members of a run: processes that train together, their programs, and the directory.

A program is a generator without threads, wires or clocks. It yields what it needs, for example the
answer of another process, and continues with the result. Workers run programs in threads; tests run
them on a simulated clock. Between two yields, no other program of the same process runs, so
programs need no locks.

The directory is on the scheduler, which is the first to hear of dead workers. It numbers members in
the order of joining, and counts changes of the members in the *epoch*. It also chooses the members
that host the parameter server: two for each range of the parameters.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Generator, Mapping
from dataclasses import astuple, dataclass, field, replace
from typing import Any, Protocol, TypeAlias, TypeVar

from dask_dml._asynchronous.transport.message import Message
from dask_dml._engine.query import Block
from dask_dml._utils.typing import Array
from dask_dml.errors import StaleRunError, WireError

T = TypeVar("T")

DIRECTORY = "directory"  # its address
# Seconds that a process waits for the directory before it asks again.
_DIRECTORY_S = 2.0
# Seconds between two looks at who has joined.
_JOIN_S = 0.2
# A member that does not answer for so many seconds is taken for dead. If it comes back, it was only
# slow, and all wait twice as long from then on.
_REPLY_S = 0.35
_LONGEST_REPLY_S = 20.0
# A fit ends if members could not connect to each other for this time, while all reach the
# scheduler. An obstacle that does not come back within the second time is over.
_BLOCKED_S = 8.0
_OVER_S = 10.0
# A member answers others within this time, if only to say that they have to wait.
HOLD_S = 0.2
# A member is accused when it has not answered so often. A single message may be lost.
_TRIES = 2


# -- programs -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class Call:
    """Send a message, and wait for the answer. The result is None if there is none in time.

    With a timeout of 0, a short message may travel as a datagram.
    """

    to: str
    message: Message
    timeout_s: float


@dataclass(frozen=True, slots=True, eq=False)
class OnBlock:
    """Call a function with the rows of a block that this process holds. The result is its value."""

    block: int
    function: Callable[[Block], Any]


@dataclass(frozen=True, slots=True, eq=False)
class Until:
    """Wait until other programs make a condition true; the result is False if they do not."""

    condition: Callable[[], bool]
    timeout_s: float


@dataclass(frozen=True, slots=True, eq=False)
class Start:
    """Start another program of this process, and do not wait for it."""

    program: Generator[Any, Any, object]


Step: TypeAlias = Call | OnBlock | Until | Start
Program: TypeAlias = Generator[Step, Any, T]
# Makes the program that answers a message of another process.
Answerer: TypeAlias = Callable[[Message], Program[Message]]


# -- the members and their directory --------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Member:
    """A process with some blocks of rows, its address on the run's wire, and its Dask worker."""

    number: int
    address: str
    blocks: tuple[int, ...]
    worker: str


@dataclass(frozen=True, slots=True)
class View:
    """The members of an epoch, in the order in which they joined."""

    epoch: int = -1
    members: tuple[Member, ...] = ()
    # Numbers of the members that host each key range: first the primary, then its replica.
    hosts: Mapping[int, tuple[int, ...]] = field(default_factory=dict)
    reply_s: float = _REPLY_S  # seconds that members wait for one another's answers

    def hosts_of(self, key_range: int) -> list[Member]:
        """Return the primary of a key range, and then its replica."""
        hosts = self.hosts.get(key_range, ())
        return [member for number in hosts for member in self.members if member.number == number]


class Directory:
    """Knows the members of a run.

    A member that others accuse of not answering is left out until it asks for the view itself. A
    new member takes its blocks over from earlier ones. ``now`` returns the time in seconds.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._epoch, self._view = 0, dict[str, Any]()
        self._reply_s = _REPLY_S
        self._members: dict[int, Member] = {}
        self._hosts: dict[int, list[int]] = {0: []}  # by key range
        self._silent: set[int] = set()
        self._unreached: set[int] = set()  # members to which another one could not connect
        self._blocked_s, self._last_obstacle_s = 0.0, -math.inf
        self._n_joined = 0
        self._result: Message | None = None

    def handle(self, message: Message) -> Message:
        """Answer a message of a member."""
        values = message.values
        number = values.get("member", -1)
        if message.kind == "finish" and self._result is None:
            self._result = Message("finished", values["result"], message.arrays)
        elif message.kind == "accuse" and self._result is None:
            self._accuse(number, values["accused"], values.get("obstacle", ""))
        if self._result is not None:
            return self._result
        if message.kind == "join":
            number = self._join(values["worker"], values["address"], values["blocks"])
        else:
            self._hosts.setdefault(values.get("key_range", 0), [])
        if number in self._silent - self._unreached:
            self._reply_s = min(2.0 * self._reply_s, _LONGEST_REPLY_S)
        self._silent.discard(number)
        self._choose_hosts()
        present = [m for m in self._members.values() if m.number not in self._silent]
        hosts = {key_range: tuple(hosts) for key_range, hosts in self._hosts.items()}
        view = {"members": list(map(astuple, present)), "hosts": hosts}
        if view != self._view:
            self._epoch, self._view = self._epoch + 1, view
        own = {"member": number, "epoch": self._epoch, "reply_s": self._reply_s}
        return Message("view", view | own)

    def remove_worker(self, worker: str) -> None:
        """Remove the members on a worker that is gone."""
        self._members = {n: m for n, m in self._members.items() if m.worker != worker}

    def _join(self, worker: str, address: str, blocks: tuple[int, ...]) -> int:
        for member in list(self._members.values()):
            left = tuple(block for block in member.blocks if block not in blocks)
            self._members[member.number] = replace(member, blocks=left)
            if not left:
                del self._members[member.number]
        number = self._n_joined
        self._n_joined += 1
        self._members[number] = Member(number, address, blocks, worker)
        return number

    def _accuse(self, number: int, accused: int, obstacle: str) -> None:
        """Leave a member out, and end the fit if nobody but the scheduler reaches it."""
        if accused not in self._members:
            return
        is_back = accused in self._unreached - self._silent
        self._silent.add(accused)
        self._choose_hosts()  # others will have newer states when it comes back
        if not obstacle:
            self._unreached.discard(accused)
            return
        now_s = self._now()
        pause_s, self._last_obstacle_s = now_s - self._last_obstacle_s, now_s
        if pause_s > _OVER_S:
            self._blocked_s = 0.0
        elif is_back:
            self._blocked_s += pause_s
        self._unreached.add(accused)
        if self._blocked_s > _BLOCKED_S and number in self._members:
            reason = (
                f"the worker {self._members[number].worker} reaches the scheduler, but not "
                f"{obstacle}. Open this port to all workers, or let them talk by way of a message "
                "broker at a port that is open to all: Runtime(transport='mq'), with the broker's "
                "address as `dml.mq.url` in Dask's configuration"
            )
            self._result = Message("failed", {"reason": reason})

    def _choose_hosts(self) -> None:
        """Replace hosts that are gone. A replica becomes the primary, and gets a new replica."""
        present = [number for number in self._members if number not in self._silent]
        for hosts in self._hosts.values():
            hosts[:] = [number for number in hosts if number in present]
            n_first = Counter(others[0] for others in self._hosts.values() if others)
            n_all = Counter(number for others in self._hosts.values() for number in others)
            free = [number for number in present if number not in hosts]
            free.sort(key=lambda number: (n_first[number], n_all[number]))
            hosts += free[: 2 - len(hosts)]


class Registration:
    """A process's number in a run, and its last view of the members.

    The process has the address ``worker`` as a Dask worker, and ``address`` on the run's wire.
    """

    def __init__(self, worker: str, address: str, blocks: tuple[int, ...]) -> None:
        self.number = -1
        self.view = View()
        self.result: Message | None = None
        self.worker, self._address, self.blocks = worker, address, blocks

    def join(self) -> Program[None]:
        """Become a member."""
        values = {"worker": self.worker, "address": self._address, "blocks": self.blocks}
        yield from self._ask(Message("join", values))

    def wait_for_members(self, n_blocks: int = 0) -> Program[None]:
        """Wait until this is a member again, and all members together have so many blocks.

        Another process may have taken this one's blocks over. If that is gone, too, this one joins
        again. Only the member's own program may call this: two answers could arrive in the wrong
        order.
        """
        while self.result is None:
            members = self.view.members
            held = {block for member in members for block in member.blocks}
            if held.isdisjoint(self.blocks):
                yield from self.join()
            elif len(held) >= n_blocks and self.number in [member.number for member in members]:
                return
            else:
                yield Until(lambda: False, _JOIN_S)
                yield from self.renew()

    def renew(self, key_range: int = 0) -> Program[None]:
        """Get the present view, in which the key range has hosts."""
        yield from self._ask(Message("view", {"member": self.number, "key_range": key_range}))

    def call(
        self, member: Member, message: Message, hold_s: float = 0.0, n_tries: int = 1
    ) -> Program[Message | None]:
        """Call another member, which may hold its answer back for a time.

        The result is None if it does not answer or has another view. Then this view is renewed, and
        the directory leaves out members that do not answer.
        """
        answer: Message | None = None
        while answer is None and n_tries:
            answer = yield Call(member.address, message, self.view.reply_s + hold_s)
            n_tries -= 1
        if answer is None:
            values = {"member": self.number, "accused": member.number, "address": member.address}
            yield from self._ask(Message("accuse", values))
        elif answer.kind == "moved":
            yield from self.renew()
            return None
        return answer

    def finish(self, result: Message) -> Program[None]:
        """End the run: every member that asks the directory gets its result."""
        values = {"member": self.number, "result": result.values}
        yield from self._ask(Message("finish", values, result.arrays))

    def _ask(self, message: Message) -> Program[None]:
        answer: Message | None = None
        while answer is None:
            answer = yield Call(DIRECTORY, message, _DIRECTORY_S)
        if answer.kind == "finished":
            self.result = answer
            return
        if answer.kind == "failed":
            raise WireError(answer.values["reason"])
        if answer.kind != "view":
            raise StaleRunError(f"the fit of the process at {self._address} has ended")
        values = answer.values
        if message.kind == "join":
            self.number = values["member"]
        if values["epoch"] > self.view.epoch:
            members = tuple(Member(*member) for member in values["members"])
            self.view = View(values["epoch"], members, values["hosts"], values["reply_s"])


class Trainer(Protocol):
    """One way of training together: a dataclass, which each member gets."""

    def programs(self, registration: Registration) -> tuple[Answerer, Program[Message]]:
        """Return the programs of a member: one answers others, and its own returns the result."""


@dataclass(frozen=True, slots=True, eq=False)
class Trained:
    """Result of members that trained together; it is the same for all blocks."""

    # Has the arrays `point`, and `objectives` after each sweep or round. Its values are `passes`,
    # the number of passes over the data, and `n_back`, how often steps went too far.
    result: Message
    nbytes: int = 0  # bytes of the arrays in the messages that members have sent and received

    def __add__(self, other: Trained) -> Trained:
        return Trained(self.result, self.nbytes + other.nbytes)


class EpochEndedError(Exception):
    """The members have changed, or the fit is over."""


class Exchange:
    """A member's side of the exchange.

    - ``point``, shape (d,): where this member continues in a new epoch. Members that join later
      begin there too.
    - ``objectives``: the objective after each pass over the rows, as far as this member knows it.
    """

    def __init__(self, registration: Registration, point: Array) -> None:
        self.point = point
        self.objectives: list[float] = []
        self._registration = registration
        self._epoch = -1
        self._published: dict[tuple[int, str, int], Message] = {}

    def handle(self, message: Message) -> Program[Message]:
        """Answer another member."""
        values = message.values
        if values["epoch"] > self._registration.view.epoch:
            yield from self._registration.renew()
        if message.kind == "describe":
            return Message("array", {}, {"array": self.point})
        key = values["epoch"], values["kind"], values["number"]
        yield Until(lambda: key in self._published or key[0] < self._epoch, HOLD_S)
        is_over = key[0] < self._registration.view.epoch
        return self._published.get(key, Message("moved" if is_over else "wait"))

    def join(self) -> Program[None]:
        """Become a member, and begin where another member is."""
        registration = self._registration
        yield from registration.join()
        for member in registration.view.members:
            if member.number != registration.number:
                message = Message("describe", {"epoch": registration.view.epoch})
                answer = yield from registration.call(member, message, HOLD_S)
                if answer is not None:
                    self.point = answer.arrays["array"].copy()
                    return

    def begin_epoch(self) -> tuple[Member, ...]:
        """Begin the present epoch, and return its members."""
        self._epoch = self._registration.view.epoch
        self._published.clear()
        return self._registration.view.members

    def publish(self, kind: str, number: int, array: Array) -> None:
        """Let others have an array. They need the last two of a kind at most."""
        self._published[self._epoch, kind, number] = Message("array", {}, {"array": array})
        self._published.pop((self._epoch, kind, number - 2), None)

    def fetch(self, kind: str, number: int, member: Member) -> Program[Array]:
        """Wait until a member has published an array, and return it."""
        registration = self._registration
        if member.number == registration.number:
            return self._published[self._epoch, kind, number].arrays["array"]
        message = Message("fetch", {"epoch": self._epoch, "kind": kind, "number": number})
        answer: Message | None = None
        while answer is None or answer.kind == "wait":
            if registration.view.epoch != self._epoch or registration.result is not None:
                raise EpochEndedError
            answer = yield from registration.call(member, message, HOLD_S, _TRIES)
        return answer.arrays["array"]
