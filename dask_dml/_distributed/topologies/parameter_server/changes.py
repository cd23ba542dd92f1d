"""The forms in which a change of the parameters travels: whole, quantized, or in datagrams.

A change is a dict of arrays. "change" has the shape (S, K, m) of `LocalSteps.state`, and the packed
"keys" say to which m columns of a range it applies. Without them, it applies to all.

Each datagram has its own values and their positions, so it depends on no other one.
A request over TCP then commits those that have arrived, and brings along the others.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._math.matrix.keyed import add_at, unpack_keys
from dask_dml._transport.message import Message
from dask_dml._utils.arrays import positive_or_one
from dask_dml._utils.typing import Array

Change: TypeAlias = Mapping[str, NDArray[Any]]

# With its positions and headers, a datagram stays below 1,400 bytes, and so is not fragmented.
_DATAGRAM_VALUES = 96
# A larger burst would overflow the receiver's buffer, as there is no flow control.
MAX_UDP_VALUES = 10_240


def quantize(change: Array) -> tuple[NDArray[np.int8], Array]:
    """Quantize a change to int8; return the integers and one scale for each ``change[i]``."""
    scales = np.abs(change).max(axis=(1, 2), keepdims=True) / np.iinfo(np.int8).max
    return np.rint(change / positive_or_one(scales)).astype(np.int8), scales


def apply_change(state: Array, arrays: Change) -> None:
    """Add a change to the state of its range, in place."""
    values = arrays["change"]
    scales = arrays.get("scales")
    if "positions" in arrays:  # It has come in datagrams.
        index = np.unravel_index(arrays["positions"], state.shape)
        state[index] += values if scales is None else values * scales.ravel()[index[0]]
        return
    if scales is not None:
        values = values * scales
    if "keys" in arrays:
        add_at(state, unpack_keys(arrays["keys"]), values)
    else:
        state += values


def split_into_datagrams(arrays: Change, width: int) -> list[Change]:
    """Cut a change into pieces, with positions in the flat state of a range of ``width`` keys."""
    change = arrays["change"]
    keys = unpack_keys(arrays["keys"]) if "keys" in arrays else np.arange(width)
    n_rows = change.shape[0] * change.shape[1]
    positions = np.add.outer(np.arange(n_rows) * width, keys).ravel()
    positions = positions.astype(np.min_scalar_type(n_rows * width))
    cuts = range(_DATAGRAM_VALUES, change.size, _DATAGRAM_VALUES)
    pairs = zip(np.split(positions, cuts), np.split(change.ravel(), cuts), strict=True)
    return [{"positions": where, "change": values} for where, values in pairs]


def join_datagrams(pieces: list[Change]) -> dict[str, NDArray[Any]]:
    """Return one piece with the content of several, or no arrays if there are none."""
    names = ("positions", "change") if pieces else ()
    return {name: np.concatenate([piece[name] for piece in pieces]) for name in names}


class DatagramInbox:
    """Keeps the datagrams of each peer's latest change of a range, until that is committed."""

    def __init__(self) -> None:
        # By sender: the serial number of its change, and the pieces by their index.
        self._latest: dict[int, tuple[int, dict[int, Change]]] = {}

    def add(self, datagram: Message) -> None:
        """Keep a datagram. One that is repeated or late has no effect."""
        self._open(*datagram.values["update"])[datagram.values["index"]] = datagram.arrays

    def complete(self, commit: Message) -> Message:
        """Return the request with its whole change, or else the reply "missing"."""
        pieces = self._open(*commit.values["update"])
        indices = commit.values["datagrams"]
        if missing := [index for index in indices if index not in pieces]:
            return Message("missing", {"datagrams": missing})
        resent = [commit.arrays] if "change" in commit.arrays else []
        change = join_datagrams([pieces[index] for index in indices] + resent)
        return replace(commit, arrays={**commit.arrays, **change})

    def _open(self, sender: int, serial: int) -> dict[int, Change]:
        if sender not in self._latest or self._latest[sender][0] < serial:
            self._latest[sender] = serial, {}
        latest_serial, pieces = self._latest[sender]
        return pieces if serial == latest_serial else {}
