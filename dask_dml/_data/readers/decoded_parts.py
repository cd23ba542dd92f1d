"""Keeps decoded parts of a table's files on the local disk, while the table is being read.

A fit reads its table several times. And a piece of a row group or of a compressed file can only be
reached by decoding all that comes before it, which would take quadratic time. Nothing depends on
the cache: what it lacks is decoded again.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial

import numpy as np
import pyarrow as pa

from dask_dml._data.blocks.cache.fit_cache import create_store
from dask_dml._data.blocks.cache.store import BlockStore, CacheSettings
from dask_dml._data.collections.file_parts import File
from dask_dml._utils.forks import freed_after_fork

# Nobody closes a lazy table, so a process removes its files once it has not used them for so long.
IDLE_S = 30.0


@dataclass
class _IdlingStore:
    store: BlockStore
    used_s: float


_stores: dict[str, _IdlingStore] = {}  # by the token of the table
_opening = freed_after_fork(threading.Lock())


@dataclass(frozen=True)
class DecodedParts:
    """The cache of one opened table, which the workers of a machine share."""

    settings: CacheSettings = field(
        default_factory=partial(CacheSettings.from_config, is_shared=True, is_expendable=True)
    )

    def __dask_tokenize__(self) -> str:
        return type(self).__name__  # It has no influence on the rows.

    def get(self, name: str) -> pa.Table | None:
        """Return what was put under a name, if it is still there."""
        content = None if self.settings.limit_bytes == 0 else self._store.read(name)
        return None if content is None else pa.ipc.open_stream(pa.py_buffer(*content)).read_all()

    def put(self, name: str, table: pa.Table) -> bool:
        """Keep a table if the disk has room, and return whether it has."""
        if self.settings.limit_bytes == 0:
            return False
        counter = pa.MockOutputStream()
        _serialize(table, counter)
        content = np.empty(counter.size(), np.uint8)  # A growing buffer would be copied often.
        _serialize(table, pa.FixedSizeBufferWriter(pa.py_buffer(content)))
        return self._store.write(name, [content])

    @contextmanager
    def decoding(self, name: str) -> Iterator[None]:
        """Keep other threads from decoding the same thing."""
        with nullcontext() if self.settings.limit_bytes == 0 else self._store.get_lock(name):
            yield

    @property
    def _store(self) -> BlockStore:
        token = self.settings.token
        with _opening:
            if token not in _stores:
                _stores[token] = _IdlingStore(create_store(self.settings), time.monotonic())
                threading.Thread(target=_close_when_idle, args=[token], daemon=True).start()
            _stores[token].used_s = time.monotonic()
            return _stores[token].store


def _serialize(table: pa.Table, sink: pa.NativeFile) -> None:
    with pa.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)


def name_part(file: File, *details: object) -> str:
    """Return a name for the cache, which any file system takes."""
    return hashlib.sha256(repr((file.source_hash, file.path, details)).encode()).hexdigest()[:32]


def _close_when_idle(token: str) -> None:
    while True:
        with _opening:
            remaining_s = _stores[token].used_s + IDLE_S - time.monotonic()
            if remaining_s <= 0.0:
                idling = _stores.pop(token)
                break
        time.sleep(remaining_s)
    idling.store.close()
