"""Keeps the last consistent snapshot of a parameter server, outside the workers that host it.

Each key range sends its *piece* after the same numbered update. The pieces stay encoded: only the
driver puts a model together from them.
"""

from __future__ import annotations

import time
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dask_dml._transport.message import Message

_MAX_INCOMPLETE = 2  # One range may be a snapshot ahead of another.


class RangeLoss(NamedTuple):
    """The loss of all copies of a key range. In a message it becomes a plain tuple."""

    time_s: float  # since the Unix epoch
    key_range: int
    restored: str  # describes the snapshot to which all ranges have returned
    cost_s: float  # the age of that snapshot


class SnapshotStore:
    """The part of a rendezvous that holds snapshots. Without one, a range starts as it began."""

    def __init__(self) -> None:
        self.number = -1  # of the last update in the complete snapshot
        self.losses: list[RangeLoss] = []
        self._pieces: dict[str, NDArray[np.uint8]] = {}
        self._label = "its start"
        self._taken_s = time.time()
        self._incomplete: dict[int, dict[str, NDArray[np.uint8]]] = {}  # by number

    def set_start(self, message: Message) -> None:
        """Store the pieces from which the driver wants the server to start."""
        self._pieces = dict(message.arrays)

    def add(self, piece: Message) -> None:
        """Store a piece. If it completes a snapshot, that replaces the previous one."""
        values = piece.values
        pieces = self._incomplete.setdefault(values["number"], {})
        pieces[str(values["key_range"])] = piece.arrays["piece"]
        for number in sorted(self._incomplete)[:-_MAX_INCOMPLETE]:
            del self._incomplete[number]
        if len(pieces) == values["n_ranges"]:
            self._incomplete = {
                number: later
                for number, later in self._incomplete.items()
                if number > values["number"]
            }
            self._pieces = pieces
            self.number = values["number"]
            self._label = values["label"]
            self._taken_s = time.time()

    def get_piece(self, key_range: int) -> dict[str, NDArray[np.uint8]]:
        """Return the arrays of a message with a range's piece, if it has one."""
        return {"piece": self._pieces[str(key_range)]} if self._pieces else {}

    def roll_back(self, key_range: int) -> None:
        """Record that a range was lost, and drop the pieces of an incomplete snapshot."""
        now_s = time.time()
        self.losses.append(RangeLoss(now_s, key_range, self._label, now_s - self._taken_s))
        self._incomplete.clear()

    def describe(self, known_number: int) -> Message:
        """Return the losses, and the pieces unless the driver already has them."""
        values = {"number": self.number, "losses": self.losses}
        return Message("snapshot", values, {} if self.number == known_number else self._pieces)
