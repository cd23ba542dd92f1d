"""Memory that is used again."""

from __future__ import annotations

import math
import weakref
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

_LEAST_BYTES, _MOST_BYTES = 2**22, 2**26


class SpareMemory:
    """Makes arrays in memory that is used again once nothing refers to the last one.

    Dask's workers return freed memory to the system at once. Getting it back may take as long as
    filling it.
    """

    def __init__(self) -> None:
        self._free: list[memoryview] = []

    def empty(self, shape: tuple[int, ...], dtype: Any) -> NDArray[Any]:
        """Return an array whose values are not set."""
        n_items = math.prod(shape)
        n_bytes = n_items * np.dtype(dtype).itemsize
        memory = memoryview(b"")
        with suppress(IndexError):  # another thread may take the last one after a check
            memory = self._free.pop()
        if len(memory) < n_bytes:  # pages that are not written to cost nothing
            memory = np.empty(max(n_bytes, _LEAST_BYTES), np.uint8).data
        found = np.frombuffer(memory, dtype, n_items)
        if len(memory) <= _MOST_BYTES:
            weakref.finalize(found, self._free.append, memory)
        return found.reshape(shape)
