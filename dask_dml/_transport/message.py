"""The message format, the transport interface, and message authentication codes (MACs)."""

from __future__ import annotations

import hmac
import itertools
import secrets
import struct
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from dask_dml._utils.serialization import pack, unpack
from dask_dml.errors import MessageError

# Connection timeout. It can be short because the OS accepts connections even for a busy process.
CONNECT_S = 3.0


@dataclass(frozen=True, slots=True, eq=False)
class Message:
    """A message that carries plain Python values and numeric or boolean arrays."""

    kind: str  # determines how the receiver handles the message
    values: Mapping[str, Any] = field(default_factory=dict)
    arrays: Mapping[str, NDArray[Any]] = field(default_factory=dict)

    @property
    def nbytes(self) -> int:
        """The size of the arrays."""
        return sum(array.nbytes for array in self.arrays.values())


# Computes the reply to a message. A transport may call it concurrently from its own threads.
Handler: TypeAlias = Callable[[Message], Message]


class Transport(ABC):
    """One process's endpoint of a transport. Other processes reach it at ``address``."""

    address: str

    @abstractmethod
    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        """Send a message and return the reply, or None after ``timeout_s`` seconds without one.

        The message may have been delivered even if there is no reply. With a timeout of 0, a
        transport may send a short message in a faster but less reliable way.
        """

    def get_connection_error(self, to: str) -> str:
        """Describe why the last connection to ``to`` failed, or return "" if it did not.

        A firewall is a typical cause. A reachable process that is slow to reply does not count.
        """
        return ""

    @abstractmethod
    def close(self) -> None:
        """Stop serving requests and close all connections."""


def encode_message(message: Message) -> bytes:
    """Serialize a message. The format does not use pickle, so decoding cannot execute code."""
    return b"".join(encode_in_pieces(message))


def encode_in_pieces(message: Message) -> list[Any]:
    """Serialize a message as a list of buffers, which avoids copying its arrays."""
    arrays = {name: np.asarray(given) for name, given in message.arrays.items()}
    for name, array in arrays.items():
        if array.dtype.kind not in "biuf":
            raise MessageError(
                f"array {name!r} of message {message.kind!r} has {array.dtype}, expected numbers"
            )
    # For speed we skip `serialization.encode`, which searches nested values for arrays. It is not
    # needed here, because `message.values` never contains arrays.
    return pack((message.kind, dict(message.values)), arrays)


def decode_message(frame: bytes | bytearray | memoryview) -> Message:
    """Deserialize a message. If ``frame`` is writable, the arrays are views into it."""
    try:
        (kind, values), arrays = unpack(frame)
    except (TypeError, ValueError) as error:
        raise MessageError(f"a message of {len(frame):,} bytes is damaged: {error}") from error
    return Message(kind, values, arrays)


# The header of a signed message is its MAC, followed by these fields: sender ID, sequence number.
_SEQUENCE_HEADER = struct.Struct("<8sQ")
_DIGEST_BYTES = 16
MAC_HEADER_BYTES = _DIGEST_BYTES + _SEQUENCE_HEADER.size
# A message whose sequence number is this far behind the sender's newest is rejected as a replay.
_WINDOW = 4_096


class MessageAuthenticator:
    """Signs a process's outgoing messages with a MAC, and verifies incoming ones.

    The MAC is a keyed hash of the message and its recipient, using the run's secret key. Together
    with a sequence number, it detects truncated, forged and replayed messages, and messages from
    other runs.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sender = secrets.token_bytes(8)
        self._numbers = itertools.count()
        # For each sender, the highest sequence number received so far and a bitmask that records
        # which of the preceding numbers have been received.
        self._seen: dict[bytes, tuple[int, int]] = {}
        self._lock = threading.Lock()

    def _digest(self, content: bytes) -> bytes:
        return blake2b(content, key=self._key, digest_size=_DIGEST_BYTES).digest()

    def sign(self, to: str, frame: bytes) -> bytes:
        """Prepend a header with the MAC, sender ID and sequence number to an encoded message."""
        data = _SEQUENCE_HEADER.pack(self._sender, next(self._numbers)) + frame
        return self._digest(to.encode() + data) + data

    def verify(self, to: str, signed: bytes) -> str:
        """Verify a signed message, and return the reason to reject it, or "" if it is valid.

        The sequence number of a valid message is recorded, so that a replay is rejected.
        """
        digest = signed[:_DIGEST_BYTES]
        data = signed[_DIGEST_BYTES:]
        if not hmac.compare_digest(digest, self._digest(to.encode() + data)):
            return "damaged, or of another run"
        sender, number = _SEQUENCE_HEADER.unpack_from(data)
        with self._lock:
            is_new = self._mark_as_seen(sender, number)
        return "" if is_new else "replayed"

    def _mark_as_seen(self, sender: bytes, number: int) -> bool:
        """Record a sequence number. Return False if it was seen before, or is too old to tell.

        Bit i of a sender's mask is set if the number ``newest - i`` has been received.
        """
        newest, mask = self._seen.get(sender, (-1, 0))
        if number > newest:
            shift = min(number - newest, _WINDOW)
            mask = (mask << shift) % 2**_WINDOW
            newest = number
        age = newest - number
        if age >= _WINDOW or mask & (1 << age):
            return False
        self._seen[sender] = newest, mask | (1 << age)
        return True
