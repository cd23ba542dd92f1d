"""Messages between processes, what every kind of wire can do, and seals against strangers."""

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

import msgpack
import numpy as np
from numpy.typing import NDArray

from dask_dml.errors import MessageError

# The system answers a request for a connection at once, however busy the process is.
CONNECT_S = 3.0
LENGTH = struct.Struct("<Q")  # bytes of a message, before the message itself
_ALIGNED_BYTES = 16  # arrays begin at multiples of this


@dataclass(frozen=True, slots=True, eq=False)
class Message:
    """A message with plain values, and with arrays of numbers or booleans."""

    kind: str  # names the handler
    values: Mapping[str, Any] = field(default_factory=dict)
    arrays: Mapping[str, NDArray[Any]] = field(default_factory=dict)


# Answers a message; a wire calls it in threads of its own, several at a time.
Handler: TypeAlias = Callable[[Message], Message]


class Wire(ABC):
    """A process's end of a wire; the other ends reach it by its ``address``."""

    address: str

    @abstractmethod
    def call(self, to: str, message: Message, timeout_s: float) -> Message | None:
        """Send a message and return the answer, or None if none comes within `timeout_s` seconds.

        Without an answer, the message may still have arrived. Short messages without time for an
        answer are lost more often, but sent faster, where the wire can do that.
        """

    def find_obstacle(self, to: str) -> str:
        """Say what has kept the last call from leaving for `to`, such as a firewall; "" if nothing.

        A process that is there and takes long to answer is no obstacle.
        """
        return ""

    @abstractmethod
    def close(self) -> None:
        """Stop answering, and end all connections."""


def encode(message: Message) -> bytes:
    """Return the bytes of a message. Nothing is pickled, so they cannot run code."""
    return b"".join(encode_in_pieces(message))


def encode_in_pieces(message: Message) -> list[Any]:
    """Return the bytes of a message in pieces, so that arrays are not copied."""
    described, pieces = {}, []
    for name, given in message.arrays.items():
        array = np.asarray(given)
        if array.dtype.kind not in "biuf":
            raise MessageError(
                f"array {name!r} of message {message.kind!r} has {array.dtype}, expected numbers"
            )
        described[name] = array.shape, array.dtype.str
        pieces += [np.ascontiguousarray(array).reshape(-1).view(np.uint8), _fill_up(array.nbytes)]
    head: bytes = msgpack.packb((message.kind, dict(message.values), described))
    return [LENGTH.pack(len(head)), head, _fill_up(LENGTH.size + len(head)), *pieces]


def decode(frame: bytes | bytearray | memoryview) -> Message:
    """Rebuild a message from its bytes. If these are writable, its arrays are views of them."""
    try:
        (size,) = LENGTH.unpack_from(frame)
        end = LENGTH.size + size
        packed = memoryview(frame)[LENGTH.size : end]
        kind, values, described = msgpack.unpackb(packed, use_list=False, strict_map_key=False)
        arrays = {}
        for name, (shape, dtype) in described.items():
            end += len(_fill_up(end))
            array: NDArray[Any] = np.ndarray(shape, dtype, frame, end)
            end += array.nbytes
            arrays[name] = array if array.flags.writeable else array.copy()
    except (TypeError, ValueError, struct.error) as error:
        raise MessageError(f"a message of {len(frame):,} bytes is damaged: {error}") from error
    return Message(kind, values, arrays)


def _fill_up(n_bytes: int) -> bytes:
    """Return what is missing until an array may follow."""
    return bytes(-n_bytes % _ALIGNED_BYTES)


# Sender, and number of the message of this sender. The digest stands before them.
_SEAL = struct.Struct("<8sQ")
_DIGEST_BYTES = 16
MARK_BYTES = _DIGEST_BYTES + _SEAL.size
# A message that comes this many numbers late counts as a replay.
_WINDOW = 4_096


class Seal:
    """Marks a process's messages, and checks those that it receives.

    A mark has a digest, under the run's key, of the message and its receiver. So messages that are
    cut, forged, of another run, or that came before are recognised.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sender, self._numbers = secrets.token_bytes(8), itertools.count()
        # The highest number of each sender, and which of those before it have come, as bits.
        self._seen: dict[bytes, tuple[int, int]] = {}
        self._lock = threading.Lock()

    def _digest(self, content: bytes) -> bytes:
        return blake2b(content, key=self._key, digest_size=_DIGEST_BYTES).digest()

    def mark(self, to: str, frame: bytes) -> bytes:
        """Put a mark before the bytes of a message."""
        data = _SEAL.pack(self._sender, next(self._numbers)) + frame
        return self._digest(to.encode() + data) + data

    def find_fault(self, to: str, marked: bytes) -> str:
        """Say why a message must be dropped; or note its number, and return an empty string."""
        digest, data = marked[:_DIGEST_BYTES], marked[_DIGEST_BYTES:]
        if not hmac.compare_digest(digest, self._digest(to.encode() + data)):
            return "damaged, or of another run"
        sender, number = _SEAL.unpack_from(data)
        with self._lock:
            last, bits = self._seen.get(sender, (-1, 0))
            ahead = number - last
            if ahead > 0:
                bits = (bits << min(ahead, _WINDOW)) % 2**_WINDOW | 1
                self._seen[sender] = number, bits
            elif ahead <= -_WINDOW or bits >> -ahead & 1:
                return "replayed"
            else:
                self._seen[sender] = last, bits | 1 << -ahead
        return ""
