"""Finds the store behind a path, a URL or a zarr store.

Object stores may not answer for seconds, or ask to slow down: such calls are repeated. A store that
refuses access is not asked again, and the error says how to pass credentials.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import re
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from shutil import rmtree
from typing import Any, TypeVar
from urllib.parse import parse_qsl, quote, urlsplit

from dask.utils import parse_timedelta
from fsspec.implementations.local import LocalFileSystem
from zarr.abc.store import ByteRequest, Store
from zarr.core.buffer import Buffer, BufferPrototype
from zarr.core.sync import sync
from zarr.storage import FsspecStore, LocalStore, MemoryStore, StorePath, ZipStore

from dask_dml._utils.config import read_setting
from dask_dml._utils.paths import without_secrets
from dask_dml.errors import IncompatibleError, StoreError

logger = logging.getLogger(__name__)
T = TypeVar("T")

# The metadata of a group or an array, in Zarr's versions 3 and 2.
METADATA_FILES = ("zarr.json", ".zgroup", ".zarray")
# Members of a store that hold one version of its arrays; see `drafts`.
_VERSION = re.compile(r"version-[0-9a-f]{32}")

_FIRST_PAUSE_S = 0.2
_LONGEST_PAUSE_S = 5.0
_TRANSIENT_STATUSES = {408, 429, *range(500, 600)} - {501}
_REFUSED_STATUSES = {401, 403}
# Errors without a status are recognised by the names of their classes and of system errors, since
# the libraries of object stores may not be installed.
_TRANSIENT_NAMES = re.compile(
    "Connection|Timeout|HTTPClientError|PayloadError|ProtocolError|TransportError"
    "|ServiceRe(quest|sponse)Error|EAGAIN|EBUSY|EHOST|ENET"
)
_REFUSED_NAMES = re.compile("PermissionError|Credentials|Authentication|TokenRetrieval")
# Messages show the values of these options and no others.
_PUBLIC_OPTIONS = {"endpoint_url", "region_name"}


class Access:
    """Makes the calls to one remote store.

    ``url`` and ``options``, which are those of the store's filesystem, may contain secrets, which
    are kept out of messages. ``wait_s`` is the time limit for an answer, by default
    ``dml.store-wait`` of Dask's configuration.
    """

    def __init__(
        self, url: str, options: Mapping[str, Any] | None = None, wait_s: float | None = None
    ) -> None:
        self.url = without_secrets(url)
        self._given = url, dict(options or {})
        usual_s = read_setting("dml.store-wait", "40 seconds", parse_timedelta)
        self._wait_s = usual_s if wait_s is None else wait_s
        self._silent_since_s: float | None = None

    def __reduce__(self) -> tuple[type[Access], tuple[Any, ...]]:
        # Workers get the client's time limit, but not its memory of failures.
        return Access, (*self._given, self._wait_s)

    async def ask(self, call: Callable[[], Awaitable[T]]) -> T:
        """Make a call, and repeat it while the store does not answer.

        All calls share one time limit, which begins with the first failure after a success.
        StoreError says that it is over, or that the store has answered with an error.
        """
        pause_s, begun_s = _FIRST_PAUSE_S, time.monotonic()
        while True:
            try:
                answer = await call()
            except Exception as error:  # noqa: BLE001 - its context would show secrets
                failure = error
            else:
                if self._silent_since_s is not None:
                    logger.warning("%s answers again", self.url)
                    self._silent_since_s = None
                return answer
            if not is_transient(failure):
                raise self.explain(failure)
            # A call that began long after the last failure meets another outage.
            if self._silent_since_s is None or begun_s > self._silent_since_s + 2.0 * self._wait_s:
                self._silent_since_s = time.monotonic()
                found = f"{self.url} does not answer ({self._describe(failure)})"
                logger.warning("%s: waiting for it, up to %g s", found, self._wait_s)
            left_s = self._silent_since_s + self._wait_s - time.monotonic()
            if left_s <= 0.0:
                raise StoreError(
                    f"{self.url} has not answered for {self._wait_s:g} s "
                    f"({self._describe(failure)}): try again when it does, or set dml.store-wait "
                    "in Dask's configuration to wait longer"
                )
            await asyncio.sleep(min(pause_s, left_s))
            pause_s = min(2.0 * pause_s, _LONGEST_PAUSE_S)

    def explain(self, error: Exception) -> StoreError:
        """Say why the store cannot be used, and how to pass credentials if it refuses access."""
        found = self._describe(error)
        if not is_refused(error):
            return StoreError(f"{self.url} cannot be reached: {found}")
        return StoreError(
            f"{self.url} refuses access ({found}): give its credentials where it is opened or "
            "written, with storage_options={...} as in pandas and Dask, or set them in the "
            "environment of this process and of the workers"
        )

    def _describe(self, error: Exception) -> str:
        """Return an error's type and text, without the secrets of the URL and the options."""
        text = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
        url, options = self._given
        parts = urlsplit(url)
        given = [options, parts.password, [value for _, value in parse_qsl(parts.query)]]
        for secret in sorted(_find_strings(given), key=len, reverse=True):
            text = text.replace(secret, "...").replace(quote(secret, safe=""), "...")
        return without_secrets(text)


def _find_strings(options: Any) -> Iterator[str]:
    """Yield the strings in options, at any depth, that may be secrets."""
    if isinstance(options, Mapping):
        options = [value for name, value in options.items() if name not in _PUBLIC_OPTIONS]
    if isinstance(options, str) and len(options) > 3:
        yield options
    elif isinstance(options, list | tuple | set):
        for value in options:
            yield from _find_strings(value)


@contextmanager
def refusals_explained(url: str, storage_options: Mapping[str, Any]) -> Iterator[None]:
    """Say how to pass credentials if a URL refuses access within the block."""
    try:
        yield
    except Exception as error:
        if not is_refused(error):
            raise
        raise Access(url, storage_options).explain(error) from None


def is_transient(error: BaseException) -> bool:
    """Whether a repeated call may succeed: broken connections, time-outs, 5xx and throttling."""
    status = _find_status(error)
    return status in _TRANSIENT_STATUSES if status else _matches(error, _TRANSIENT_NAMES)


def is_refused(error: BaseException) -> bool:
    """Whether an error asks for other credentials."""
    return _find_status(error) in _REFUSED_STATUSES or _matches(error, _REFUSED_NAMES)


def _matches(error: BaseException, names: re.Pattern[str]) -> bool:
    own = [cls.__name__ for cls in type(error).__mro__]
    code = errno.errorcode.get(getattr(error, "errno", None) or 0, "")
    return names.search(" ".join([*own, code])) is not None


def _find_status(error: BaseException) -> Any:
    """Return the HTTP status of an error or of its cause; None if they have none."""
    for one in (error, error.__cause__):
        response = getattr(one, "response", one)
        if isinstance(response, dict):  # botocore
            return response.get("ResponseMetadata", {}).get("HTTPStatusCode")
        for name in ("status", "status_code", "code"):
            if isinstance(status := getattr(response, name, None), int):
                return status
    return None


def is_url(store: Any) -> bool:
    """Whether a store or a file is given as a URL, except those of local folders."""
    return (
        isinstance(store, str) and "://" in store and not store.startswith(("file://", "local://"))
    )


def options_of(store: Any, storage_options: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Return a call's storage_options for one of its stores or files: None if it is no URL."""
    return storage_options if is_url(store) else None


def check_options(storage_options: Mapping[str, Any] | None, places: Any, name: str) -> None:
    """Raise IncompatibleError if there are storage_options and no store or file is a URL.

    ``places`` are the stores and files of a call, and ``name`` is the name of their argument.
    """
    if storage_options is not None and not isinstance(storage_options, Mapping):
        raise IncompatibleError(
            f"storage_options must be a dict, such as {{'key': ..., 'secret': ...}}, got "
            f"{type(storage_options).__name__}"
        )
    listed = places if isinstance(places, list | tuple) else [places]
    if storage_options and not any(map(is_url, listed)):
        raise IncompatibleError(
            f"storage_options are for URLs such as s3://bucket/name.zarr, and {name} has none: "
            "leave them out, or give a URL"
        )


def is_version(name: str) -> bool:
    """Whether a member of a store holds one version of its arrays."""
    return _VERSION.fullmatch(name) is not None


class RemoteStore(Store):
    """A group of a store that is not a local folder, as a store of its own.

    Every call goes through `Access`, which repeats it while the store does not answer.
    """

    supports_writes = supports_deletes = supports_listing = True

    def __init__(self, store: Store, access: Access, root: str = "") -> None:
        super().__init__()
        self.whole, self.access = store, access
        self._root = f"{root.strip('/')}/".lstrip("/")

    def at(self, name: str) -> RemoteStore:
        """Return a member of this group as a store of its own."""
        return RemoteStore(self.whole, self.access, self._root + name)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, RemoteStore):
            return False
        return (str(self), self.whole) == (str(other), other.whole)

    def __hash__(self) -> int:
        return hash(str(self))

    def __str__(self) -> str:
        return f"{self.access.url}/{self._root}".rstrip("/")

    async def _ask(self, function: Callable[..., Awaitable[T]], key: str, *arguments: Any) -> T:
        """Call a method of the whole store for a key or a prefix of this group."""
        return await self.access.ask(lambda: function(self._root + key, *arguments))

    async def get(
        self, key: str, prototype: BufferPrototype, byte_range: ByteRequest | None = None
    ) -> Buffer | None:
        return await self._ask(self.whole.get, key, prototype, byte_range)

    async def get_partial_values(
        self, prototype: BufferPrototype, key_ranges: Iterable[tuple[str, ByteRequest | None]]
    ) -> list[Buffer | None]:
        return [await self.get(key, prototype, byte_range) for key, byte_range in key_ranges]

    async def exists(self, key: str) -> bool:
        self._forget_listings()
        return await self._ask(self.whole.exists, key)

    async def set(self, key: str, value: Buffer) -> None:
        await self._ask(self.whole.set, key, value)

    async def delete(self, key: str) -> None:
        await self._ask(self.whole.delete, key)

    async def delete_dir(self, prefix: str) -> None:
        path = (self._root + prefix).rstrip("/")
        await self.access.ask(lambda: self.whole.delete_dir(path))

    async def list(self) -> AsyncIterator[str]:
        async for key in self.list_prefix(""):
            yield key

    async def list_prefix(self, prefix: str) -> AsyncIterator[str]:
        for key in await self._read_listing(self.whole.list_prefix, self._root + prefix):
            yield key.removeprefix(self._root)

    async def list_dir(self, prefix: str) -> AsyncIterator[str]:
        path = (self._root + prefix).rstrip("/")
        for name in await self._read_listing(self.whole.list_dir, path):
            yield name

    async def _read_listing(
        self, function: Callable[[str], AsyncIterator[str]], prefix: str
    ) -> Sequence[str]:
        """Read a listing to its end, and again from its beginning if the store stops answering."""

        async def read() -> Sequence[str]:
            self._forget_listings()
            return [name async for name in function(prefix)]

        return await self.access.ask(read)

    def _forget_listings(self) -> None:
        """Empty fsspec's cache of listings, since other processes may have written."""
        if isinstance(self.whole, FsspecStore):
            _filesystem(self.whole).invalidate_cache()


def _filesystem(store: FsspecStore) -> Any:
    """Return a store's filesystem without the wrapper that zarr gives synchronous ones."""
    return getattr(store.fs, "sync_fs", store.fs)


@dataclass(frozen=True)
class Place:
    """The location of a store, which is a local folder or a `RemoteStore`."""

    store: Store  # its root is the store's root group

    @property
    def folder(self) -> Path | None:
        """The local folder; None if it is no folder."""
        return self.store.root if isinstance(self.store, LocalStore) else None

    @property
    def url(self) -> str:
        """Path or URL for messages, without secrets."""
        return str(self.folder or self.store)

    @property
    def name(self) -> str:
        """Last part of the path or URL."""
        return self.url.rsplit("/", 1)[-1] if self.folder is None else self.folder.name

    def at(self, name: str) -> Place:
        """Return the place of a member."""
        if self.folder is not None:
            return Place(LocalStore(self.folder / name))
        assert isinstance(self.store, RemoteStore)
        return Place(self.store.at(name))

    def is_url(self, store: Any) -> bool:
        """Whether a store is given as the URL of this place, however it is spelled."""
        return is_url(store) and without_secrets(_normalise(store)) == self.url


def _normalise(url: str) -> str:
    """Remove slashes at the end, and all but one of several in a row."""
    return re.sub(r"(?<=[^:/])/+$", "", re.sub(r"(?<=[^:/])//+", "/", url))


def find_place(store: Any, storage_options: Mapping[str, Any] | None = None) -> Place:
    """Find out where a store is, without reading it.

    ``store`` is a path, a URL, a zarr store or a place. ``storage_options`` are for the filesystem
    of a URL.

    IncompatibleError says that there are options for something that is not a URL.
    """
    check_options(storage_options, store, "store")
    if isinstance(store, Place):
        return store
    path = ""
    if isinstance(store, StorePath):
        store, path = store.store, store.path
    if is_url(store):
        access = Access(_normalise(store), storage_options)

        async def connect() -> FsspecStore:
            return FsspecStore.from_url(_normalise(store), dict(storage_options or {}))

        return Place(RemoteStore(sync(access.ask(connect)), access))
    if isinstance(store, str | Path):
        folder = Path(re.sub(r"^(file|local)://", "", str(store))).expanduser()
        return Place(LocalStore(folder.absolute()))
    if isinstance(store, LocalStore):
        return Place(LocalStore((store.root / path).absolute()))
    if not isinstance(store, Store):
        raise StoreError(f"a store is a path, a URL or a zarr store, found {type(store).__name__}")
    url = str(store)
    if isinstance(store, FsspecStore):
        filesystem = _filesystem(store)
        if isinstance(filesystem, LocalFileSystem):
            return Place(LocalStore(Path(store.path, path)))
        url = _normalise(str(filesystem.unstrip_protocol(store.path)))
    return Place(RemoteStore(store, Access(url), path))


def list_names(place: Place) -> list[str]:
    """List the names directly in a folder or under a URL; StoreError refuses a file."""
    if place.folder is not None and place.folder.is_file():
        raise StoreError(f"{place.url} is a file, and a folder is needed: choose another name")

    async def read() -> set[str]:
        return {name async for name in place.store.list_dir("") if name}

    return sorted(sync(read()))


def remove(place: Place) -> None:
    """Remove a store or a member of one.

    Its metadata goes first, so that a store that is half removed does not open. Where a link leads
    is left alone.
    """
    if place.folder is None:
        sync(place.store.delete(METADATA_FILES[0]))
        sync(place.store.delete_dir(""))
    elif place.folder.is_dir() and not place.folder.is_symlink():
        (place.folder / METADATA_FILES[0]).unlink(missing_ok=True)
        # An interrupted writer may still add its last chunks, so that the folder is not empty.
        rmtree(place.folder, ignore_errors=True)
        if place.folder.exists():
            rmtree(place.folder)
    else:
        place.folder.unlink(missing_ok=True)


def is_process_local(store: Store) -> bool:
    """Whether a store is in this process's memory, where other processes cannot read it."""
    if isinstance(store, RemoteStore):
        store = store.whole
    if isinstance(store, FsspecStore):
        return "memory" in str(store.fs.protocol)
    return isinstance(store, MemoryStore | ZipStore)
