"""Shared memory in which a worker on this machine leaves the arrays of a large answer.

A socket copies them twice, and takes new pages for that. A mailbox is a file in memory that has no
name in any folder, so nothing is left of it when a process is killed. Only Linux has such files.
"""

from __future__ import annotations

import logging
import mmap
import os
import secrets
import sys
import weakref
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

logger = logging.getLogger(__name__)

# Smaller answers are faster by socket. Pages of a mailbox that are not written to cost nothing.
_LEAST_BYTES, _MOST_BYTES = 2**17, 2**26
_ALIGNED_BYTES = 64


class Mailbox:
    """The client's end of a mailbox, for one worker."""

    def __init__(self) -> None:
        self._address = ""
        self._memory: mmap.mmap | None = None
        self._is_free = True

    def lend(self) -> str:
        """Return an address for one call of `deliver`, or "" while the mailbox is in use.

        It is in use from now until the arrays that `take` returns are freed.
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

    def take(self, sizes: Sequence[int]) -> list[NDArray[np.uint8]]:
        """Return the arrays that were delivered, given their bytes, without copying them."""
        assert self._memory is not None
        whole = np.frombuffer(self._memory, np.uint8)
        weakref.finalize(whole, setattr, self, "_is_free", True)
        places = zip(_find_starts(sizes), sizes, strict=False)
        return [whole[start : start + size] for start, size in places]

    def _create(self) -> None:
        if sys.platform != "linux" or not hasattr(os, "memfd_create"):
            raise OSError("this Python has no os.memfd_create")
        name = f"dml-{secrets.token_hex(16)}"
        descriptor = os.memfd_create(name)
        weakref.finalize(self, os.close, descriptor)
        os.ftruncate(descriptor, _MOST_BYTES)
        self._memory = mmap.mmap(descriptor, _MOST_BYTES)
        self._address = f"/proc/{os.getpid()}/fd/{descriptor}|{name}"


def deliver(address: str, arrays: Sequence[NDArray[Any]]) -> bool:
    """Write arrays into a mailbox; False if they have to be sent in another way."""
    *starts, end = _find_starts([array.nbytes for array in arrays])
    if sys.platform != "linux" or not (address and _LEAST_BYTES <= end <= _MOST_BYTES):
        return False
    path, name = address.split("|")
    try:
        with ExitStack() as opened:
            # In another container the path may lead to any file, so it is identified first.
            found = os.open(path, os.O_PATH)
            opened.callback(os.close, found)
            if name not in Path(f"/proc/self/fd/{found}").readlink().name:
                return False
            file = os.open(f"/proc/self/fd/{found}", os.O_WRONLY)
            opened.callback(os.close, file)
            places = zip(arrays, starts, strict=True)
            return all(os.pwrite(file, array.data, at) == array.nbytes for array, at in places)
    except OSError as error:
        logger.debug("an answer goes by socket, as %s cannot be written: %s", path, error)
        return False


def _find_starts(sizes: Sequence[int]) -> list[int]:
    """Return the first byte of each array, and the end of the last one."""
    return list(accumulate((size + -size % _ALIGNED_BYTES for size in sizes), initial=0))
