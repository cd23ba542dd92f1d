"""The chunks that one process caches for one fit, in a private folder on its local disk.

Nothing here is needed for a correct result. A chunk that cannot be written is left out, and one
that cannot be read counts as missing, so that the caller reads it from the source.
"""

from __future__ import annotations

import glob
import logging
import os
import shutil
import socket
import tempfile
import threading
import weakref
import zlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self
from uuid import uuid4

import psutil
from dask.sizeof import sizeof
from dask.utils import parse_bytes

from dask_dml._numerics.matrix.buffer_pool import BufferPool
from dask_dml._numerics.matrix.operations import is_csr, matrix_nbytes
from dask_dml._partitions.cache.block_file import PackedChunk, pack_chunk, read_block_file
from dask_dml._utils.config import read_setting
from dask_dml._utils.paths import is_url

logger = logging.getLogger(__name__)

_AUTO = "auto"
_DISK_REMEDY = (
    "Free disk space, or set dml.cache.directory or dml.cache.limit in Dask's configuration"
)


class CacheSettings(NamedTuple):
    """The settings of one fit's cache, which are the same in all of its processes."""

    token: str  # identifies the fit
    directory: str | None  # None for the worker's local directory
    limit_bytes: int | None  # for each process; None to use no more space than is left free
    is_shared: bool  # whether the workers of a machine may read each other's files

    @classmethod
    def from_config(cls, is_shared: bool) -> Self:
        """Read ``dml.cache`` from Dask's configuration, for a new fit."""
        return cls(
            token=uuid4().hex[:12],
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


class BlockStore:
    """A process's part of the cache. It is thread-safe, and creates no folder until it writes.

    - ``parent``: the folder in which the store creates its own.
    - ``neighbors``: a glob pattern, relative to ``parent``, for the parents of the other stores on
      this machine.
    - ``memory_bytes``: how much `hold` may keep in memory.

    ``problem`` is a warning about what could not be kept, and is empty if all was. ``states`` has
    the values of stateful steps by block (see `Step.is_stateful`), and ``n_refused_states`` counts
    how often there was no memory for one.
    """

    def __init__(
        self, settings: CacheSettings, parent: Path, neighbors: str = ".", memory_bytes: int = 0
    ) -> None:
        self.problem = ""
        self.states: dict[int, dict[int, Any]] = {}
        self.n_refused_states = 0
        self._settings = settings
        self._parent = parent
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
        self._held: dict[str, Sequence[Any]] = {}
        self._held_bytes: dict[str, int] = {}
        self._spare_memory_bytes = memory_bytes
        self._pool = BufferPool()
        self._lock = threading.Lock()
        self._named_locks: dict[str, threading.Lock] = {}
        self._is_disk_failing = False
        self._is_closed = False

    def read(self, name: str) -> Sequence[Any] | None:
        """Return a chunk, or None if there is no intact copy of it.

        A damaged file of our own is deleted. In a shared cache, the copy may also come from another
        worker on this machine.
        """
        if (values := self._read_file(self._folder / name)) is not None:
            return values
        self._discard(name)
        if self._settings.is_shared:
            for folder in self._list_folders(self._settings.token):
                if values := self._read_file(folder / name):
                    return values
        return None

    def write(self, name: str, values: Sequence[object]) -> None:
        """Store a chunk on disk if possible.

        A failure raises nothing, since the chunk can be read from its source again. If the failure
        is going to last, ``problem`` is set to a warning for the user.
        """
        if self._is_disk_failing or self._settings.limit_bytes == 0:
            return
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
            self._discard(name)
            self._is_disk_failing = True
            self._report(f"writing to {self._parent} failed: {error}")

    def hold(self, name: str, values: Sequence[object]) -> None:
        """Keep a chunk until `take` is called: in memory if there is room, and else on disk."""
        nbytes = sum(matrix_nbytes(value) if is_csr(value) else sizeof(value) for value in values)
        with self._lock:
            if nbytes < self._spare_memory_bytes and not self._is_closed:
                self._spare_memory_bytes -= nbytes - self._held_bytes.get(name, 0)
                self._held_bytes[name] = nbytes
                self._held[name] = values
                return
        self.write(name, values)

    def take(self, name: str) -> Sequence[Any] | None:
        """Like `read`, for a chunk that was passed to `hold`, whose space is then freed."""
        values = self.peek(name)
        self.release(name)
        return values

    def peek(self, name: str) -> Sequence[Any] | None:
        """Like `take`, but keep the chunk until `release` is called."""
        return self._held.get(name) or self.read(name)

    def release(self, name: str) -> None:
        """Free the space of a chunk that was passed to `hold`."""
        with self._lock:
            self._held.pop(name, None)
            self._spare_memory_bytes += self._held_bytes.pop(name, 0)
        self._discard(name)

    def get_lock(self, name: str) -> threading.Lock:
        """Return a lock with which threads can avoid reading the same chunk from its source."""
        with self._lock:
            return self._named_locks.setdefault(name, threading.Lock())

    def close(self) -> None:
        """Remove everything. Threads that are still running can store nothing more."""
        with self._lock:
            self._is_closed = True
        self.states.clear()
        self._held.clear()
        self._pool = BufferPool()  # frees the buffers of the old pool
        self._remove_folder()
        self._remove_abandoned()

    def _report(self, reason: str, remedy: str = _DISK_REMEDY) -> None:
        self.problem = (
            f"some blocks could not be cached on the local disk, because {reason}. They are read "
            f"from the source again, which is slower but gives the same model. {remedy}"
        )

    def _read_file(self, path: Path) -> Sequence[Any] | None:
        try:
            return read_block_file(path, self._pool)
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
            if self._is_closed or name in self._file_bytes:
                return False
            if not self._folder.is_dir():
                self._create_folder()
            if reason := self._explain_lack_of_room(nbytes):
                self._report(reason)
                return False
            self._file_bytes[name] = nbytes
            return True

    def _explain_lack_of_room(self, nbytes: int) -> str:
        """Return why there is no room for a new file of this size, or "" if there is."""
        cached_bytes_after = sum(self._file_bytes.values()) + nbytes
        limit_bytes = self._settings.limit_bytes
        if limit_bytes is None:  # The cache may then take as much space as it leaves free.
            free_bytes_after = shutil.disk_usage(self._folder).free - nbytes
            if cached_bytes_after > free_bytes_after:
                return f"the disk of {self._parent} is too full"
        elif cached_bytes_after + self._other_stores_bytes > limit_bytes:
            return f"the cache has reached its limit of {limit_bytes:,} bytes"
        return ""

    def _create_folder(self) -> None:
        self._remove_abandoned()
        with suppress(OSError):  # Another call may be removing its files.
            self._other_stores_bytes = sum(
                file.stat().st_size
                for file in self._parent.glob(f"dml-blocks-*-{os.getpid()}/*")
                if self._settings.token not in file.parent.name
            )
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
        paths = glob.glob(f"{self._glob_prefix}-{token}-*", root_dir=self._parent)  # noqa: PTH207
        folders = [self._parent / path for path in paths]
        return list(filter(_is_of_this_user, folders))

    def _remove_abandoned(self) -> None:
        """Remove the folders of processes that were killed."""
        for folder in self._list_folders("*"):
            pid = folder.name.rpartition("-")[2]
            if pid.isdecimal() and not _is_running(int(pid)):
                shutil.rmtree(folder, ignore_errors=True)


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
