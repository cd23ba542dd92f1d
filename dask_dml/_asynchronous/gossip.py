"""Communication in peer-to-peer training, where each peer averages arrays with its neighbours."""

from __future__ import annotations

from dask_dml._asynchronous.membership import HOLD_S, Peer, Program, Registration, Until
from dask_dml._asynchronous.transport.message import Message
from dask_dml._utils.typing import Array

# Number of unanswered requests after which a peer is reported as unresponsive. One is not enough,
# since a single message may be lost.
_TRIES = 2


class GenerationEndedError(Exception):
    """Raised while waiting for a peer, if the set of peers has changed or the fit has finished."""


class Exchange:
    """One peer's endpoint for exchanging arrays in peer-to-peer training.

    - ``point``, shape (d,): the parameters from which this peer resumes after the set of peers has
      changed. Peers that join later also start from these parameters.
    - ``objectives``: the objective after each pass over the data, as far as this peer knows it.
    """

    def __init__(self, registration: Registration, point: Array) -> None:
        self.point = point
        self.objectives: list[float] = []
        self._registration = registration
        self._generation = -1
        self._published: dict[tuple[int, str, int], Message] = {}

    def handle(self, message: Message) -> Program[Message]:
        """Handle another peer's request for the current parameters or for a published array."""
        values = message.values
        if values["generation"] > self._registration.view.generation:
            yield from self._registration.renew()
        if message.kind == "describe":
            return Message("array", {}, {"array": self.point})
        key = values["generation"], values["kind"], values["number"]
        yield Until(lambda: key in self._published or key[0] < self._generation, HOLD_S)
        is_over = key[0] < self._registration.view.generation
        return self._published.get(key, Message("moved" if is_over else "wait"))

    def join(self) -> Program[None]:
        """Join the group, starting from a peer's current parameters."""
        registration = self._registration
        yield from registration.join()
        for peer in registration.view.peers:
            if peer.number != registration.number:
                message = Message("describe", {"generation": registration.view.generation})
                reply = yield from registration.call(peer, message, HOLD_S)
                if reply is not None:
                    self.point = reply.arrays["array"].copy()
                    return

    def begin_generation(self) -> tuple[Peer, ...]:
        """Switch to the latest list of active peers and return it; discard published arrays."""
        self._generation = self._registration.view.generation
        self._published.clear()
        return self._registration.view.peers

    def publish(self, kind: str, number: int, array: Array) -> None:
        """Make an array available to other peers. Only the last two of each kind are retained."""
        self._published[self._generation, kind, number] = Message("array", {}, {"array": array})
        self._published.pop((self._generation, kind, number - 2), None)

    def fetch(self, kind: str, number: int, peer: Peer) -> Program[Array]:
        """Wait until a peer has published an array, and return it."""
        registration = self._registration
        if peer.number == registration.number:
            return self._published[self._generation, kind, number].arrays["array"]
        message = Message("fetch", {"generation": self._generation, "kind": kind, "number": number})
        reply: Message | None = None
        while reply is None or reply.kind == "wait":
            if registration.view.generation != self._generation or registration.result is not None:
                raise GenerationEndedError
            reply = yield from registration.call(peer, message, HOLD_S, _TRIES)
        return reply.arrays["array"]
