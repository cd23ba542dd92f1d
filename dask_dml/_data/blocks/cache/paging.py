"""Training states and partial sums, whose arrays stay usable after they have moved to disk."""

from __future__ import annotations

import mmap
import pickle
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np

from dask_dml._data.blocks.cache.store import BlockStore
from dask_dml._utils.threads import holding

_MIN_PAGED_BYTES = 4096  # A smaller array would take a whole page.
_MIN_FILE_BYTES = 2**20  # for an array that gets a file of its own
# A function that is given an attribute's name and value, and returns its new value.
Swap = Callable[[str, object], object]


def page_out(value: object, store: BlockStore) -> object:
    """Return a copy whose large arrays take no memory until they are read, if that is possible."""
    large: list[memoryview] = []

    def stays_in_pickle(buffer: pickle.PickleBuffer) -> bool:
        is_small = buffer.raw().nbytes < _MIN_FILE_BYTES
        if not is_small:
            large.append(buffer.raw())
        return is_small

    try:
        pickled = pickle.dumps(value, protocol=5, buffer_callback=stays_in_pickle)
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return value
    return pickle.loads(pickled, buffers=map(store.map_copy, large))  # noqa: S301


class _PagedArray(NamedTuple):
    """Stands for an array in the store's page file."""

    offset: int
    nbytes: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]


class PagedState:
    """Base class for the values of stateful steps that the buffer manager may evict.

    After that, their arrays are mapped from a file, and only while the state is `opened`. So use
    the arrays only then, and keep no views of them.
    """

    def __init__(self) -> None:
        self.is_paged = False
        self._lock = threading.Lock()
        self._store: BlockStore | None = None
        self._paged: dict[str, _PagedArray] = {}

    def keep_in(self, store: BlockStore) -> None:
        """Put the state in the care of a store's buffer manager."""
        self._store = store
        store.manager.touch(self)

    @property
    def has_fit_evicted(self) -> bool:
        """Whether the fit has had to evict anything in this process."""
        return self._store is not None and self._store.has_evicted

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Lock the state, and make its arrays available."""
        with self._lock:
            try:
                if self.is_paged:
                    self._swap_attributes(self._page_in)
                yield
            finally:
                if self.is_paged:
                    self._swap_attributes(self._page_out)
        if self._store is not None and not self.is_paged:
            self._store.manager.touch(self)

    @staticmethod
    @contextmanager
    def locked_together(states: Sequence[PagedState]) -> Iterator[None]:
        """Like `opened` for many states, but faster, since one that is paged stays so."""
        with holding([state._lock for state in states]):
            yield
        for state in states:
            if state._store is not None and not state.is_paged:
                state._store.manager.touch(state)

    def evict(self) -> None:
        """Move the arrays to the page file, unless they are in use."""
        if self._lock.acquire(blocking=False):
            try:
                self.is_paged = True
                self._swap_attributes(self._page_out)
            finally:
                self._lock.release()

    def _swap_attributes(self, swap: Swap) -> None:
        """Pass all that may be a large array through ``swap``, and drop what refers to one."""
        raise NotImplementedError

    def _page_in(self, name: str, value: object) -> object:
        assert self._store is not None
        if not isinstance(value, _PagedArray):
            return value
        pages = self._store.map_pages(value.offset, value.nbytes)
        return np.ndarray(value.shape, value.dtype, pages)

    def _page_out(self, name: str, value: object) -> object:
        assert self._store is not None
        if not isinstance(value, np.ndarray) or value.nbytes < _MIN_PAGED_BYTES:
            return value
        old = self._paged.get(name)
        if old is not None and isinstance(value.base, mmap.mmap):
            return old
        old_offset = old.offset if old is not None and value.nbytes <= old.nbytes else None
        offset = self._store.write_pages(np.ascontiguousarray(value).data, old_offset)
        if offset is None:
            return value
        self._paged[name] = _PagedArray(offset, value.nbytes, value.shape, value.dtype)
        return self._paged[name]
