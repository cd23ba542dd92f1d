"""Shared memory through which a worker on the driver's machine returns a large result.

Sending the result over a socket would copy it twice and allocate fresh pages. A *mailbox* is an
anonymous in-memory file (``memfd_create``), so it leaves nothing behind if a process is killed.
Mailboxes are only available on Linux.
"""

from __future__ import annotations

import logging
import mmap
import os
import secrets
import sys
import threading
import weakref
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from dask_dml._asynchronous.transport.message import Message, decode, encode_in_pieces

logger = logging.getLogger(__name__)

# Results smaller than `_MIN_BYTES` are faster to send over a socket. `_MAX_BYTES` is the size of a
# mailbox, whose untouched pages use no memory.
_MIN_BYTES, _MAX_BYTES = 2**17, 2**26
_NOTICE = Message("delivered")


class Mailbox:
    """Shared memory from which the driver reads the large results of one worker."""

    def __init__(self) -> None:
        self._address = ""
        self._memory: mmap.mmap | None = None
        self._is_free = True

    def lend(self) -> str:
        """Reserve the mailbox for one result and return its address, or "" if it is in use.

        The mailbox stays reserved until the arrays of the message returned by `take` are freed.
        """
        if not self._is_free:
            return ""
        self._is_free = False
        if self._memory is None:
            try:
                self._create()
            except OSError as error:
                logger.info("shared memory is unavailable, so results use a socket: %s", error)
        return self._address

    def take(self, received: Message) -> Message:
        """Return a worker's result, given the reply that was ``received`` over the socket.

        The reply is either the result itself, or a notice that the result is in the mailbox.
        """
        if received.kind != _NOTICE.kind:
            self._is_free = True
            return received
        assert self._memory is not None
        whole = np.frombuffer(self._memory, np.uint8)
        weakref.finalize(whole, setattr, self, "_is_free", True)
        return decode(whole.data)

    def _create(self) -> None:
        if sys.platform != "linux" or not hasattr(os, "memfd_create"):
            raise OSError("this Python has no os.memfd_create")
        name = f"dml-{secrets.token_hex(16)}"
        descriptor = os.memfd_create(name)
        weakref.finalize(self, os.close, descriptor)
        os.ftruncate(descriptor, _MAX_BYTES)
        self._memory = mmap.mmap(descriptor, _MAX_BYTES)
        self._address = f"/proc/{os.getpid()}/fd/{descriptor}|{name}"


class MailboxWriter(threading.local):
    """Writes a worker's large results into shared memory that the driver has created (`Mailbox`).

    Mapping the memory takes longer than writing a result. The thread that serves a connection
    therefore keeps the mapping until the connection closes.
    """

    _address = ""
    _memory: mmap.mmap | None = None

    def deliver(self, address: str, result: Message) -> Message:
        """Write a large result to the mailbox at ``address``, and return a "delivered" message.

        Returns ``result`` itself if it is too small or too large, or the mailbox is inaccessible.
        """
        pieces = encode_in_pieces(result) if address else []
        if not _MIN_BYTES <= sum(map(len, pieces)) <= _MAX_BYTES:
            return result
        if address != self._address:
            self._address, self._memory = address, _map(address)
        if self._memory is None:
            return result
        self._memory.seek(0)
        for piece in pieces:
            self._memory.write(piece)
        return _NOTICE


def _map(address: str) -> mmap.mmap | None:
    """Map another process's mailbox into memory, or return None if it is not accessible."""
    if sys.platform != "linux":
        return None
    path, name = address.split("|")
    try:
        with ExitStack() as opened:
            # In a different container, this path may refer to an unrelated file, so we check the
            # file's name before opening it for writing.
            path_descriptor = os.open(path, os.O_PATH)
            opened.callback(os.close, path_descriptor)
            if name not in Path(f"/proc/self/fd/{path_descriptor}").readlink().name:
                return None
            file = os.open(f"/proc/self/fd/{path_descriptor}", os.O_RDWR)
            opened.callback(os.close, file)
            return mmap.mmap(file, _MAX_BYTES)
    except OSError as error:
        logger.debug("%s is not writable, so results use a socket: %s", path, error)
        return None
