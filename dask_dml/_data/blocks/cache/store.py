"""What one process keeps for one fit, in memory or in a private folder on its local disk.

A chunk that cannot be written is dropped if it can be read from its source again, and a file that
fails its checksum counts as missing. Training states change in place, and so have no checksums.
They go to a *page file* without a name, which nobody else can damage, and no process leaves behind.
"""

from __future__ import annotations

import glob
import logging
import mmap
import os
import pickle
import shutil
import socket
import tempfile
import threading
import weakref
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import IO, Any, NamedTuple, Self
from uuid import uuid4

import numpy as np
import psutil
from dask.sizeof import sizeof
from dask.utils import format_bytes, parse_bytes

from dask_dml._data.blocks.cache.block_file import PackedChunk, pack_chunk, read_block_file
from dask_dml._data.memory.buffer_manager import BufferManager, get_buffer_manager
from dask_dml._math.matrix.operations import is_csr, matrix_nbytes
from dask_dml._utils.config import read_setting
from dask_dml._utils.paths import is_url
from dask_dml._utils.resources import is_in_memory_folder, unused_memory_bytes
from dask_dml.errors import IncompatibleError

logger = logging.getLogger(__name__)

_AUTO = "auto"
_EXPENDABLE = "spare"
_PAGE_FILE = "pages"
_SMALL_PICKLE_BYTES = 2**16
# A fit that cannot evict stops at this fraction of the ceiling, before Dask pauses it for good.
_LAST_FRACTION = 0.95
DISK_REMEDY = (
    "Free disk space, or set dml.cache.directory or dml.cache.limit in Dask's configuration"
)


class CacheSettings(NamedTuple):
    """The settings of one fit's cache, which are the same in all of its processes."""

    token: str  # identifies the fit
    directory: str | None  # None for the worker's local directory
    limit_bytes: int | None  # for each process; None to use no more space than is left free
    is_shared: bool  # whether the workers of a machine may read each other's files
    is_single_pass: bool = False  # Then a file would cost more than it saves.

    @property
    def is_expendable(self) -> bool:
        """Whether other stores remove this one's files when they lack room."""
        return self.token.startswith(_EXPENDABLE)

    @classmethod
    def from_config(cls, is_shared: bool, is_expendable: bool = False) -> Self:
        """Read ``dml.cache`` from Dask's configuration, for a new fit."""
        return cls(
            token=(_EXPENDABLE if is_expendable else "") + uuid4().hex[:12],
            directory=read_setting("dml.cache.directory", _AUTO, _parse_directory),
            limit_bytes=read_setting("dml.cache.limit", _AUTO, _parse_limit),
            is_shared=is_shared,
        )


def _parse_directory(value: str) -> str | None:
    if is_url(os.fspath(value)):
        raise ValueError("expected a folder on a local disk")
    return None if value == _AUTO else os.fspath(value)


def _parse_limit(value: str) -> int | None:
    if value == _AUTO:
        return None
    limit_bytes = parse_bytes(value)
    if limit_bytes < 0:
        raise ValueError("expected a size that is not negative")
    return limit_bytes


class CacheReport(NamedTuple):
    """What a store tells the driver, once the memory or the disk has been too small."""

    evicted_bytes: int  # the most that was out of memory at once
    needed_bytes: int  # the memory limit with which the process would have kept it
    problem: str  # a warning about what could not be written, or ""


class BlockStore:
    """A process's part of the cache. It is thread-safe, and creates no folder until it writes.

    - ``parent``: the folder in which the store creates its own.
    - ``neighbors``: a glob pattern, relative to ``parent``, for the parents of the other stores on
      this machine.
    """

    def __init__(
        self,
        settings: CacheSettings,
        parent: Path,
        neighbors: str = ".",
        manager: BufferManager | None = None,
    ) -> None:
        self.settings = settings
        self.parent = parent
        self.manager = manager or get_buffer_manager()
        self.problem = ""  # see `CacheReport`
        self.has_evicted = False
        self.is_stuck = False  # whether something could be neither written nor dropped
        self.spilled: dict[int, object] = {}  # the results that Dask believes to have spilled
        self.obstacle = "dml.cache.limit is 0"  # why the latest write failed
        self._evicted_bytes: dict[str, int] = {}
        self._max_evicted_bytes = 0
        self._needed_bytes = 0
        # A folder's name has the host and the process ID, so that other stores on this machine can
        # tell when it is abandoned.
        prefix = f"dml-blocks-{zlib.crc32(socket.gethostname().encode()):x}"
        self._glob_prefix = f"{neighbors}/{prefix}"
        self._folder = parent / f"{prefix}-{settings.token}-{uuid4().hex[:8]}-{os.getpid()}"
        self._remove_folder = weakref.finalize(
            self, shutil.rmtree, self._folder, ignore_errors=True
        )
        self._file_bytes: dict[str, int] = {}
        self._other_stores_bytes = 0  # what this process caches for other calls, such as a search
        self._buffers: weakref.WeakValueDictionary[str, Buffer] = weakref.WeakValueDictionary()
        self._held: dict[str, Buffer] = {}
        self._page_file: IO[bytes] | None = None
        self._page_file_bytes = 0
        self._paging = threading.Lock()
        self._lock = threading.RLock()
        self._unused: list[str] = []  # see `release_after`
        self._named_locks: dict[str, threading.Lock] = {}
        self._is_disk_failing = False
        self._is_closed = False

    @property
    def report(self) -> CacheReport | None:
        """What the driver should know, if anything."""
        if not (self.has_evicted or self.problem):
            return None
        return CacheReport(
            evicted_bytes=self._max_evicted_bytes,
            needed_bytes=self._needed_bytes,
            problem=self.problem,
        )

    @property
    def is_memory_short(self) -> bool:
        """Whether the process is full, or has been during this fit."""
        return self.has_evicted or self.manager.is_full()

    @property
    def _may_write(self) -> bool:
        return not (self._is_closed or self._is_disk_failing or self.settings.limit_bytes == 0)

    @property
    def writes_replaceable(self) -> bool:
        """Whether a chunk that could be read from its source again is expected to go to disk."""
        return not (self.settings.is_single_pass or self.settings.limit_bytes == 0 or self.problem)

    def open_buffer(self, name: str, is_replaceable: bool, is_transient: bool = False) -> Buffer:
        """Return the buffer of a name, which lasts as long as something refers to it."""
        with self._lock:
            buffer = self._buffers.get(name) or Buffer(self, name, is_replaceable, is_transient)
            self._buffers[name] = buffer
            return buffer

    def count_evicted(self, name: str, nbytes: int) -> None:
        """Record how much of an entry is out of memory now."""
        with self._lock:
            self._release_unused()
            self._evicted_bytes[name] = nbytes
            self.has_evicted = True
            total_bytes = sum(self._evicted_bytes.values())
            self._max_evicted_bytes = max(total_bytes, self._max_evicted_bytes)
            needed_bytes = self.manager.gauge.compute_limit_bytes(total_bytes)
            self._needed_bytes = max(needed_bytes, self._needed_bytes)

    def count_returned(self, name: str) -> None:
        """Record that an entry is no longer out of memory."""
        with self._lock:
            self._evicted_bytes.pop(name, None)

    def require_room(self) -> None:
        """Raise IncompatibleError if the memory is nearly full of what the disk has refused."""
        gauge = self.manager.gauge
        if self.is_stuck and gauge.used_bytes > _LAST_FRACTION * gauge.ceiling_bytes:
            raise IncompatibleError(
                f"a process on {socket.gethostname()} has filled its memory with "
                f"{format_bytes(gauge.used_bytes)}, and cannot move the fit's data or training "
                f"state to disk, because {self.obstacle}. {DISK_REMEDY}, or add workers or memory"
            )

    def read(self, name: str) -> Sequence[Any] | None:
        """Return a chunk, or None if there is no intact copy of it.

        A damaged file of our own is deleted. In a shared cache, the copy may also come from another
        worker on this machine.
        """
        if name in self._file_bytes:
            if (values := self._read_file(self._folder / name)) is not None:
                return values
            self._discard(name)
        if self.settings.is_shared:
            for folder in self._list_folders(self.settings.token):
                if values := self._read_file(folder / name):
                    return values
        return None

    def write(self, name: str, values: Sequence[object]) -> bool:
        """Store a chunk on disk if possible, and return whether it is there.

        If a failure is going to last, ``problem`` is set to a warning for the user.
        """
        if name in self._file_bytes or not self._may_write:
            return name in self._file_bytes
        try:
            chunk = pack_chunk(values)
            if self._reserve(name, chunk.nbytes):
                self._write_file(name, chunk)
        except FileNotFoundError:
            self._discard(name)  # The folder was deleted just now. The next write creates it again.
        except TypeError as error:
            self._report(
                str(error), remedy="Use NumPy arrays, CSR matrices, or frames without objects"
            )
        except OSError as error:
            self._fail(name, error)
        return name in self._file_bytes

    def write_pages(self, content: memoryview, offset: int | None) -> int | None:
        """Write to the page file, by default at its end. Return the offset, or None on failure.

        The bytes are written, and not mapped, since a full disk would then kill the process.
        """
        with self._paging:
            if offset is None:
                offset = self._extend_page_file(content.nbytes)
            if offset is not None and self._page_file is not None and not self._is_closed:
                try:
                    self._page_file.seek(offset)
                    remaining = content.cast("B")
                    while remaining:
                        remaining = remaining[self._page_file.write(remaining) :]
                except OSError as error:
                    self._fail(_PAGE_FILE, error)
                else:
                    return offset
        self.is_stuck = True
        return None

    def _extend_page_file(self, nbytes: int) -> int | None:
        offset = self._page_file_bytes
        try:
            if not self._reserve(f"{_PAGE_FILE}-{offset}", nbytes):
                return None
            if self._page_file is None:
                self._page_file = tempfile.TemporaryFile(buffering=0, dir=self._folder)  # noqa: SIM115
        except OSError as error:
            self._fail(_PAGE_FILE, error)
            return None
        self._page_file_bytes += nbytes + -nbytes % mmap.ALLOCATIONGRANULARITY
        self.count_evicted(_PAGE_FILE, self._page_file_bytes)
        return offset

    def map_pages(self, offset: int, nbytes: int) -> mmap.mmap:
        """Map a part of the page file, which takes memory until the result is dropped."""
        with self._paging:  # On Windows, mapping moves the file's position.
            assert self._page_file is not None
            return mmap.mmap(self._page_file.fileno(), nbytes, offset=offset)

    def map_copy(self, content: memoryview) -> mmap.mmap | memoryview:
        """Map a copy in a temporary file, deleted once unmapped. On failure, return ``content``."""
        name = f"{_PAGE_FILE}-{uuid4().hex}"
        try:
            if not self._reserve(name, content.nbytes):
                return content
            with tempfile.TemporaryFile(dir=self._folder) as file:
                file.write(content)
                file.flush()
                pages = mmap.mmap(file.fileno(), content.nbytes)
        except OSError as error:
            self._fail(name, error)
            return content
        self.release_after(pages, name)
        return pages

    def hold(self, name: str, values: Sequence[object]) -> None:
        """Keep a chunk until `release` is called. If a neighbor may want it, it goes to disk."""
        if self._is_closed or (self.settings.is_shared and self.write(name, values)):
            return
        buffer = self.open_buffer(name, is_replaceable=True)
        buffer.put(values)
        self._held[name] = buffer
        self.manager.make_room()

    def peek(self, name: str) -> Sequence[Any] | None:
        """Like `read`, for a chunk that was passed to `hold`."""
        buffer = self._held.get(name)
        return self.read(name) if buffer is None else buffer.get()

    def release(self, name: str) -> None:
        """Free the memory and the file of a chunk."""
        self._held.pop(name, None)
        self.count_returned(name)
        self._discard(name)

    def release_after(self, owner: object, name: str) -> None:
        """Release a name at the first eviction after its owner is gone.

        The owner may end in a worker's event loop, which must not wait for the disk.
        """
        weakref.finalize(owner, self._unused.append, name)

    def _release_unused(self) -> None:
        while self._unused:
            if (name := self._unused.pop()) not in self._buffers:
                self.release(name)

    def get_lock(self, name: str) -> threading.Lock:
        """Return a lock with which threads can avoid reading the same chunk from its source."""
        with self._lock:
            return self._named_locks.setdefault(name, threading.Lock())

    def close(self) -> None:
        """Remove everything. Threads that are still running can store nothing more."""
        with self._lock:
            self._is_closed = True
        self.spilled.clear()
        self._held.clear()
        with self._paging:
            if self._page_file is not None:
                self._page_file.close()
        self._remove_folder()
        self._remove_abandoned()

    def _fail(self, name: str, error: OSError) -> None:
        self._discard(name)
        self._is_disk_failing = True
        self._report(f"writing to {self.parent} failed: {error}")

    def _report(self, reason: str, remedy: str = DISK_REMEDY) -> None:
        self.obstacle = reason
        self.problem = (
            f"some blocks could not be cached on the local disk, because {reason}. They are read "
            f"from the source again, which is slower but gives the same model. {remedy}"
        )

    def _read_file(self, path: Path) -> Sequence[Any] | None:
        try:
            return read_block_file(path)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            logger.info("a cached block is read from its source again: %s", error)
            return None

    def _reserve(self, name: str, nbytes: int) -> bool:
        """Count a new file against the limit, and create the folder if it is missing.

        Returns False if the file must not be written: the store is closed, has it already, or is
        full.
        """
        with self._lock:
            self._release_unused()
            if name in self._file_bytes or not self._may_write:
                return False
            if not self._folder.is_dir():
                self._create_folder()
            if self._explain_lack_of_room(nbytes) and not self.settings.is_expendable:
                for folder in self._list_folders(f"{_EXPENDABLE}*"):
                    shutil.rmtree(folder, ignore_errors=True)
                self._count_other_stores()
            if reason := self._explain_lack_of_room(nbytes):
                self._report(reason)
                return False
            self._file_bytes[name] = nbytes
            return True

    def _explain_lack_of_room(self, nbytes: int) -> str:
        """Return why there is no room for a new file of this size, or "" if there is."""
        cached_bytes_after = sum(self._file_bytes.values()) + nbytes
        limit_bytes = self.settings.limit_bytes
        if limit_bytes is None:  # The cache may then take as much space as it leaves free.
            free_bytes_after = shutil.disk_usage(self._folder).free - nbytes
            if cached_bytes_after > free_bytes_after:
                return f"the disk of {self.parent} is too full"
            if self._is_in_memory and cached_bytes_after > unused_memory_bytes() - nbytes:
                return f"{self.parent} is in memory (tmpfs), of which too little is left"
        elif cached_bytes_after + self._other_stores_bytes > limit_bytes:
            return f"the cache has reached its limit of {limit_bytes:,} bytes"
        return ""

    @cached_property
    def _is_in_memory(self) -> bool:
        return is_in_memory_folder(self._folder)

    def _count_other_stores(self) -> None:
        with suppress(OSError):  # Another call may be removing its files.
            self._other_stores_bytes = sum(
                file.stat().st_size
                for file in self.parent.glob(f"dml-blocks-*-{os.getpid()}/*")
                if self.settings.token not in file.parent.name
            )

    def _create_folder(self) -> None:
        self._remove_abandoned()
        self._count_other_stores()
        try:
            self._folder.mkdir(mode=0o700, parents=True)
        except FileNotFoundError as error:
            # `write` takes FileNotFoundError for a passing problem, but this one will last.
            raise OSError(str(error)) from error

    def _write_file(self, name: str, chunk: PackedChunk) -> None:
        """Write a temporary file and rename it, so that no reader sees half a chunk."""
        with self._lock:  # A file that appeared during `close` would keep the folder alive.
            if self._is_closed:
                return
            descriptor, unfinished = tempfile.mkstemp(dir=self._folder)
        try:
            with os.fdopen(descriptor, "wb") as file:
                chunk.write(file, name)
            with self._lock:
                if not self._is_closed:
                    Path(unfinished).replace(self._folder / name)
                    # `_reserve` made this entry, but a `read` that found no file yet removes it.
                    self._file_bytes[name] = chunk.nbytes
        finally:
            Path(unfinished).unlink(missing_ok=True)

    def _discard(self, name: str) -> None:
        with self._lock, suppress(OSError):
            if self._file_bytes.pop(name, None) is not None:
                (self._folder / name).unlink()
                self._is_disk_failing = False  # There may be room now.

    def _list_folders(self, token: str) -> list[Path]:
        """Return this user's cache folders on this machine for a fit, or with "*" for all fits."""
        # `Path.glob` would give up if any worker on this machine removed its folder meanwhile.
        paths = glob.glob(f"{self._glob_prefix}-{token}-*", root_dir=self.parent)  # noqa: PTH207
        folders = [self.parent / path for path in paths]
        return list(filter(_is_of_this_user, folders))

    def _remove_abandoned(self) -> None:
        """Remove the folders of processes that were killed."""
        for folder in self._list_folders("*"):
            pid = folder.name.rpartition("-")[2]
            if pid.isdecimal() and not _is_running(int(pid)):
                shutil.rmtree(folder, ignore_errors=True)


class Buffer:
    """Values that do not change, and that the buffer manager may move to a file of their store.

    If they cannot be written, they are dropped if they are ``is_replaceable``, and else stay. If
    they are ``is_transient``, no round needs them, so their eviction does not count as a shortage.
    """

    def __init__(
        self, store: BlockStore, name: str, is_replaceable: bool, is_transient: bool = False
    ) -> None:
        self.values: Sequence[Any] | None = None  # None unless they are in memory
        self.nbytes = 0
        # The buffers that the same read fills. If one is dropped, the others are of no use.
        self.companions: Iterable[Buffer] = ()
        self._store = store
        self._name = name
        self._is_replaceable = is_replaceable
        self._is_transient = is_transient
        store.release_after(self, name)

    def put(self, values: Sequence[object]) -> None:
        """Keep the values in memory for now."""
        if self.nbytes:
            self._store.count_returned(self._name)
        else:
            self.nbytes = sum(matrix_nbytes(v) if is_csr(v) else sizeof(v) for v in values)
        self.values = values
        self._store.manager.touch(self)

    def get(self) -> Sequence[Any] | None:
        """Return the values, or None if they have been dropped or their file is damaged."""
        if (values := self.values) is not None:
            self._store.manager.touch(self)
        elif (values := self._read()) is not None:
            self.put(values)
        return values

    def evict(self) -> None:
        """See `Evictable`."""
        if (values := self.values) is None:
            return
        is_worth_writing = not (self._is_replaceable and self._store.settings.is_single_pass)
        if is_worth_writing and self._write(values):
            self._drop()
        elif self._is_replaceable:
            for buffer in (self, *self.companions):
                buffer._drop()
        else:
            self._store.is_stuck = True

    def clear(self) -> None:
        """Free the memory and the file, since the values are no longer needed."""
        self.values = None
        self._store.release(self._name)

    def _drop(self) -> None:
        self.values = None
        if not self._is_transient:
            self._store.count_evicted(self._name, self.nbytes)

    def _write(self, values: Sequence[object]) -> bool:
        return self._store.write(self._name, values)

    def _read(self) -> Sequence[Any] | None:
        return self._store.read(self._name)


class ObjectBuffer(Buffer):
    """A `Buffer` for objects of any type. Pickle finds their arrays, and only those go to disk."""

    _pickled = b""

    def _write(self, values: Sequence[object]) -> bool:
        if self._pickled:
            return True
        buffers: list[pickle.PickleBuffer] = []
        try:
            pickled = pickle.dumps(values, protocol=5, buffer_callback=buffers.append)
        except Exception as error:  # noqa: BLE001 - a user's object may raise anything
            logger.info("the value of a step is dropped, and will be computed again: %r", error)
            return False
        arrays = [np.frombuffer(buffer.raw(), np.uint8) for buffer in buffers]
        array_bytes = sum(array.nbytes for array in arrays)
        self.nbytes = array_bytes + len(pickled)
        # The pickle stays in memory, so writing is of no use if it has most of the bytes.
        if len(pickled) < max(array_bytes, _SMALL_PICKLE_BYTES) and super()._write(arrays):
            self._pickled = pickled
        return bool(self._pickled)

    def _read(self) -> Sequence[Any] | None:
        arrays = super()._read() if self._pickled else None
        # The pickle has never left this process.
        return None if arrays is None else pickle.loads(self._pickled, buffers=arrays)  # noqa: S301


def _is_of_this_user(folder: Path) -> bool:
    """Whether this user owns a folder. Always true on Windows, which has no `geteuid`."""
    with suppress(OSError):
        return not hasattr(os, "geteuid") or folder.lstat().st_uid == os.geteuid()
    return False


def _is_running(pid: int) -> bool:
    """Whether a process is alive. One that we may not inspect counts as alive."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
    except psutil.Error:
        return True
