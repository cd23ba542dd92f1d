"""A wire within one process, with seeded faults."""

from __future__ import annotations

import logging
import random
import threading
from collections.abc import Callable
from concurrent.futures import Future

from dask_dml._transport.message import (
    Handler,
    Message,
    decode_message,
    encode_message,
)


class MemoryNetwork:
    """Carries messages between the wires that it opens.

    Parameters
    ----------
    seed : int
    delay_s : float
        Longest delay of a message. Messages overtake each other.
    loss, duplicates : float
        Shares of the messages that are lost, and that arrive twice.
    """

    def __init__(
        self, seed: int = 0, delay_s: float = 0.0, loss: float = 0.0, duplicates: float = 0.0
    ) -> None:
        self.random = random.Random(seed)
        self.delay_s = delay_s
        self.loss = loss
        self.duplicates = duplicates
        self.handlers: dict[str, Handler] = {}

    def open(self, handler: Handler) -> MemoryWire:
        address = f"memory-{len(self.handlers)}"
        self.handlers[address] = handler
        return MemoryWire(self, address)

    def carry(self, message: Message, deliver: Callable[[Message], object]) -> None:
        """Deliver a copy of a message later: once, twice or never."""
        frame = encode_message(message)
        n_copies = 1 + (self.random.random() < self.duplicates)
        for _ in range(n_copies * (self.random.random() >= self.loss)):
            copy = decode_message(frame)
            timer = threading.Timer(
                self.random.uniform(0, self.delay_s), _log_errors, [deliver, copy]
            )
            timer.daemon = True
            timer.start()


def _log_errors(deliver: Callable[[Message], object], message: Message) -> None:
    """Real transports also outlive a handler that fails."""
    try:
        deliver(message)
    except Exception:
        logging.getLogger(__name__).exception("a handler failed at %r", message.kind)


class MemoryWire:
    """A `Transport` of a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, address: str) -> None:
        self.address = address
        self._network = network

    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        answers: Future[Message] = Future()

        def answer(copy: Message) -> None:
            if (handler := self._network.handlers.get(to)) is not None:
                self._network.carry(
                    handler(copy), lambda found: answers.done() or answers.set_result(found)
                )

        self._network.carry(message, answer)
        try:
            return answers.result(timeout_s)
        except TimeoutError:
            return None

    def close(self) -> None:
        self._network.handlers.pop(self.address, None)
