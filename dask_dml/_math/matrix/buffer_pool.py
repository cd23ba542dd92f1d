"""A pool of reusable memory buffers."""

from __future__ import annotations

import math
import weakref
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

_MIN_BUFFER_BYTES = 2**22
_MAX_POOLED_BYTES = 2**26
_SMALL_BYTES = 2**16  # The system's allocator keeps arrays below this size in its own pool.


class BufferPool:
    """Allocates arrays from buffers that return to the pool when the array is garbage collected.

    Dask workers release freed memory to the operating system immediately, and allocating it again
    can take as long as filling it.
    """

    def __init__(self) -> None:
        self._free: list[memoryview] = []

    def empty(self, shape: tuple[int, ...], dtype: DTypeLike) -> NDArray[Any]:
        """Return an uninitialized array, like `numpy.empty`."""
        n_items = math.prod(shape)
        n_bytes = n_items * np.dtype(dtype).itemsize
        if n_bytes < _SMALL_BYTES:
            return np.empty(shape, dtype)
        memory = self._take_buffer(n_bytes)
        array = np.frombuffer(memory, dtype, n_items)
        if len(memory) <= _MAX_POOLED_BYTES:
            # The memory returns to the pool once the array and all its views are gone.
            weakref.finalize(array, self._free.append, memory)
        return array.reshape(shape)

    def evict(self) -> None:
        """Give the unused buffers back to the system."""
        self._free.clear()

    def _take_buffer(self, n_bytes: int) -> memoryview:
        """Return the buffer that was freed last, or a new one if that one is too small."""
        # We catch the error instead of checking first, since another thread could empty the list.
        with suppress(IndexError):
            memory = self._free.pop()
            if len(memory) >= n_bytes:
                return memory
        # Over-allocating is free, because untouched pages use no physical memory.
        return np.empty(max(n_bytes, _MIN_BUFFER_BYTES), np.uint8).data
