"""Shared memory in which a worker on this machine leaves a large answer.

A socket copies it twice, and takes new pages for that. A mailbox is a file in memory that has no
name in any folder, so nothing is left of it when a process is killed. Only Linux has such files.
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

# Smaller answers are faster by socket. Pages of a mailbox that are not written to cost nothing.
_LEAST_BYTES, _MOST_BYTES = 2**17, 2**26
_NOTICE = Message("delivered")


class Mailbox:
    """The client's end of a mailbox, for one worker."""

    def __init__(self) -> None:
        self._address = ""
        self._memory: mmap.mmap | None = None
        self._is_free = True

    def lend(self) -> str:
        """Return an address for one call of `Sender.deliver`, or "" while the mailbox is in use.

        It is in use from now until the arrays of the message that `take` returns are freed.
        """
        if not self._is_free:
            return ""
        self._is_free = False
        if self._memory is None:
            try:
                self._create()
            except OSError as error:
                logger.info("answers come by socket, as there is no shared memory: %s", error)
        return self._address

    def take(self, received: Message) -> Message:
        """Return the ``received`` answer, or the one in the mailbox if that is only a notice."""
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
        os.ftruncate(descriptor, _MOST_BYTES)
        self._memory = mmap.mmap(descriptor, _MOST_BYTES)
        self._address = f"/proc/{os.getpid()}/fd/{descriptor}|{name}"


class Sender(threading.local):
    """The worker's end of mailboxes.

    Each connection has a thread, which keeps the mailbox mapped until the connection closes:
    mapping takes longer than writing an answer.
    """

    _address = ""
    _memory: mmap.mmap | None = None

    def deliver(self, address: str, answer: Message) -> Message:
        """Write a large answer into a mailbox if possible; return the message for the socket."""
        pieces = encode_in_pieces(answer) if address else []
        if not _LEAST_BYTES <= sum(map(len, pieces)) <= _MOST_BYTES:
            return answer
        if address != self._address:
            self._address, self._memory = address, _map(address)
        if self._memory is None:
            return answer
        self._memory.seek(0)
        for piece in pieces:
            self._memory.write(piece)
        return _NOTICE


def _map(address: str) -> mmap.mmap | None:
    """Map the mailbox of another process; None if this one cannot reach it."""
    if sys.platform != "linux":
        return None
    path, name = address.split("|")
    try:
        with ExitStack() as opened:
            # In another container the path may lead to any file, so it is identified first.
            found = os.open(path, os.O_PATH)
            opened.callback(os.close, found)
            if name not in Path(f"/proc/self/fd/{found}").readlink().name:
                return None
            file = os.open(f"/proc/self/fd/{found}", os.O_RDWR)
            opened.callback(os.close, file)
            return mmap.mmap(file, _MOST_BYTES)
    except OSError as error:
        logger.debug("answers go by socket, as %s cannot be written: %s", path, error)
        return None
