"""Resolve a path, URL or zarr store to a location, and retry requests to remote stores.

Object stores can be unresponsive for several seconds or throttle their clients, so such requests
are retried. Requests that are denied are not retried, and the error explains how to pass
credentials.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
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
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import compress
from pathlib import Path, PurePosixPath
from shutil import rmtree
from typing import TYPE_CHECKING, Any, TypeVar, cast
from urllib.parse import parse_qsl, quote, urlsplit

from fsspec.implementations.local import LocalFileSystem
from zarr.abc.buffer import Buffer, BufferPrototype
from zarr.abc.store import ByteRequest, Store
from zarr.storage import FsspecStore, LocalStore, MemoryStore, StorePath, ZipStore

from dask_dml._compat.zarr import sync
from dask_dml._utils.config import read_store_wait_s
from dask_dml._utils.paths import LOCK_PAUSES_S, as_local_path, is_locked, without_secrets
from dask_dml._utils.storage_requests import (
    map_requests,
    open_filesystem,
    with_enough_connections,
)
from dask_dml.errors import IncompatibleError, StoreError

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

logger = logging.getLogger(__name__)
T = TypeVar("T")

# Names of the metadata files of a group or an array, in Zarr formats 3 and 2.
METADATA_FILE = "zarr.json"  # the only one that we write
METADATA_FILES = (METADATA_FILE, ".zgroup", ".zarray", ".zmetadata")
# Names of the subgroups that each hold one version of a store's arrays; see `atomic_write`.
_VERSION = re.compile(r"version-[0-9a-f]{32}")

_FIRST_PAUSE_S = 0.2
_LONGEST_PAUSE_S = 5.0
_TRANSIENT_STATUSES = {408, 429, *range(500, 600)} - {501}
_REFUSED_STATUSES = {401, 403}
# Errors without an HTTP status are recognized by class name or errno name, because the client
# libraries of the object stores may not be installed.
_TRANSIENT_NAMES = re.compile(
    "Connection|Timeout|HTTPClientError|PayloadError|ProtocolError|TransportError"
    "|ServiceRe(quest|sponse)Error|EAGAIN|EBUSY|EHOST|ENET"
)
_REFUSED_NAMES = re.compile("PermissionError|Credentials|Authentication|TokenRetrieval")
# Storage options that are not secret. The values of all others are redacted from error messages.
_PUBLIC_OPTIONS = {"endpoint_url", "region_name"}
# Shorter strings are not redacted, since they would match parts of ordinary words.
_MIN_SECRET_LENGTH = 4


class RetryingAccess:
    """Sends requests to one remote store, retrying transient failures.

    ``url`` and the filesystem ``options`` may contain secrets, which are redacted from messages.
    ``wait_s`` is how many seconds to keep retrying. It defaults to the Dask configuration setting
    ``dml.store-wait``.
    """

    def __init__(
        self, url: str, options: Mapping[str, Any] | None = None, wait_s: float | None = None
    ) -> None:
        self.url = without_secrets(url)
        self._full_url = url
        self._options = dict(options or {})
        self._wait_s = read_store_wait_s() if wait_s is None else wait_s
        self._outage_start_s: float | None = None

    def __reduce__(self) -> tuple[type[RetryingAccess], tuple[object, ...]]:
        # A pickled copy, as sent to workers, keeps the retry timeout but forgets any outage.
        return RetryingAccess, (self._full_url, self._options, self._wait_s)

    async def request(self, call: Callable[[], Awaitable[T]]) -> T:
        """Await ``call()``, retrying with exponential backoff while the store is unresponsive.

        All requests share one deadline: ``wait_s`` after the store first stopped responding.
        Raises StoreError if the deadline passes, or if the store returns a permanent error.
        """
        pause_s = _FIRST_PAUSE_S
        started_s = time.monotonic()
        while True:
            try:
                result = await call()
            except Exception as error:  # noqa: BLE001 - chaining it would leak secrets
                failure = error
            else:
                if self._outage_start_s is not None:
                    logger.warning("%s is responding again", self.url)
                    self._outage_start_s = None
                return result
            if not is_transient(failure):
                raise self.explain(failure)
            deadline_s = self._note_outage(failure, started_s) + self._wait_s
            remaining_s = deadline_s - time.monotonic()
            if remaining_s <= 0.0:
                raise StoreError(
                    f"{self.url} has not responded for {self._wait_s:g} s "
                    f"({self._describe(failure)}): try again when it does, or set dml.store-wait "
                    "in Dask's configuration to wait longer"
                )
            await asyncio.sleep(min(pause_s, remaining_s))
            pause_s = min(2.0 * pause_s, _LONGEST_PAUSE_S)

    def _note_outage(self, failure: Exception, request_start_s: float) -> float:
        """Return when the current outage began, and log it if it is new."""
        previous_outage_s = self._outage_start_s
        if previous_outage_s is not None:
            # A request that started long after the previous outage began counts as a new outage.
            is_same_outage = request_start_s <= previous_outage_s + 2.0 * self._wait_s
            if is_same_outage:
                return previous_outage_s
        self._outage_start_s = time.monotonic()
        problem = f"{self.url} is not responding ({self._describe(failure)})"
        logger.warning("%s: waiting for it, up to %g s", problem, self._wait_s)
        return self._outage_start_s

    def explain(self, error: Exception) -> StoreError:
        """Convert an error to a StoreError. If access was denied, say how to pass credentials."""
        reason = self._describe(error)
        if not is_refused(error):
            return StoreError(
                f"{self.url} cannot be reached: {reason}. Check the URL and the store, and retry"
            )
        return StoreError(
            f"{self.url} refuses access ({reason}): give its credentials where it is opened or "
            "written, with storage_options={...} as in pandas and Dask, or set them in the "
            "environment of this process and of the workers"
        )

    def _describe(self, error: Exception) -> str:
        """Return an error's type and message, redacting any secrets from the URL and options."""
        text = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
        for secret in list_secrets(self._full_url, self._options):
            text = text.replace(secret, "...")
        return without_secrets(text)


def list_secrets(url: str, options: Mapping[str, Any]) -> list[str]:
    """Return what may be secret in a URL and its options, plain and quoted, the longest first."""
    parts = urlsplit(url)
    given = [options, parts.password, [value for _, value in parse_qsl(parts.query)]]
    plain = set(_iter_secrets(given))
    quoted = {quote(secret, safe="") for secret in plain}
    return sorted(plain | quoted, key=len, reverse=True)


def _iter_secrets(options: object) -> Iterator[str]:
    """Recursively yield every string in ``options`` that might be a secret."""
    if isinstance(options, Mapping):
        for name, value in options.items():
            if name not in _PUBLIC_OPTIONS:
                yield from _iter_secrets(value)
    elif isinstance(options, str) and len(options) >= _MIN_SECRET_LENGTH:
        yield options
    elif isinstance(options, list | tuple | set):
        for value in options:
            yield from _iter_secrets(value)


@contextmanager
def explain_access_errors(url: str, storage_options: Mapping[str, Any]) -> Iterator[None]:
    """Turn access-denied errors into a StoreError whose message says how to pass credentials."""
    try:
        yield
    except Exception as error:
        if not is_refused(error):
            raise
        raise RetryingAccess(url, storage_options).explain(error) from None


def is_transient(error: BaseException) -> bool:
    """Whether an error is worth retrying: a broken connection, timeout, HTTP 5xx or throttling."""
    status = _get_http_status(error)
    if status:
        return status in _TRANSIENT_STATUSES
    return _matches(error, _TRANSIENT_NAMES)


def is_refused(error: BaseException) -> bool:
    """Whether an error means that access was denied, so that other credentials are needed."""
    return _get_http_status(error) in _REFUSED_STATUSES or _matches(error, _REFUSED_NAMES)


def _matches(error: BaseException, names: re.Pattern[str]) -> bool:
    """Whether ``names`` matches the name of an error's class, of a base class or of its errno."""
    class_names = [cls.__name__ for cls in type(error).__mro__]
    errno_name = errno.errorcode.get(getattr(error, "errno", None) or 0, "")
    return names.search(" ".join([*class_names, errno_name])) is not None


def _get_http_status(error: BaseException) -> int | None:
    """Return the HTTP status of an error or of its cause, or None if neither has one."""
    for candidate in (error, error.__cause__):
        response = getattr(candidate, "response", candidate)
        if isinstance(response, dict):  # botocore
            return cast(int | None, response.get("ResponseMetadata", {}).get("HTTPStatusCode"))
        for name in ("status", "status_code", "code"):
            status = getattr(response, name, None)
            if isinstance(status, int):
                return status
    return None


def is_remote_url(store: object) -> bool:
    """Whether a store or file is given as a URL other than ``file://`` or ``local://``."""
    return (
        isinstance(store, str) and "://" in store and not store.startswith(("file://", "local://"))
    )


def options_of(
    store: object, storage_options: Mapping[str, Any] | None
) -> Mapping[str, Any] | None:
    """Return ``storage_options`` if ``store`` is a URL, and otherwise None."""
    return storage_options if is_remote_url(store) else None


def check_options(storage_options: Mapping[str, Any] | None, stores: object, name: str) -> None:
    """Raise IncompatibleError if ``storage_options`` is given but none of ``stores`` is a URL.

    ``stores`` holds the stores or files that the user passed. ``name`` is the name of the parameter
    through which they were passed, for the error message.
    """
    if storage_options is not None and not isinstance(storage_options, Mapping):
        raise IncompatibleError(
            f"storage_options must be a dict, such as {{'key': ..., 'secret': ...}}, got "
            f"{type(storage_options).__name__}"
        )
    listed = stores if isinstance(stores, list | tuple) else [stores]
    if storage_options and not any(map(is_remote_url, listed)):
        raise IncompatibleError(
            f"storage_options are for URLs such as s3://bucket/name.zarr, and {name} has none: "
            "leave them out, or give a URL"
        )


def is_version(name: str) -> bool:
    """Whether ``name`` is the name of a subgroup that holds one version of a store's arrays."""
    return _VERSION.fullmatch(name) is not None


class RemoteStore(Store):
    """A Zarr store that gives access to one group of an underlying store, such as an S3 bucket.

    The underlying store can be of any kind except a local folder.

    Every request goes through `RetryingAccess`, which retries it while the store is unresponsive.
    """

    supports_writes = True
    supports_deletes = True
    supports_listing = True

    def __init__(self, store: Store, access: RetryingAccess, root: str = "") -> None:
        super().__init__()
        self.whole = store
        self.access = access
        path = root.strip("/")
        self._root = f"{path}/" if path else ""

    def at(self, name: str) -> RemoteStore:
        """Return the child ``name`` of this group as a separate store."""
        return RemoteStore(self.whole, self.access, self._root + name)

    def list_parents(self) -> Sequence[tuple[str, StorePath]]:
        """List the folders above this group with their URLs, starting with the outermost."""
        parents = []
        # First come the folders above the underlying store, and then those within it.
        if isinstance(self.whole, FsspecStore):
            for path in reversed(PurePosixPath(self.whole.path).parents):
                if path.name:  # This skips the root of the filesystem.
                    url = without_secrets(_filesystem(self.whole).unstrip_protocol(str(path)))
                    parent = copy(self.whole)
                    parent.path = str(path)
                    parents.append((url, StorePath(parent)))
        for path in reversed(PurePosixPath(self._root).parents):
            url = "/".join([self.access.url, *path.parts])
            parents.append((url, StorePath(self.whole, "/".join(path.parts))))
        return parents

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, RemoteStore):
            return False
        return (str(self), self.whole) == (str(other), other.whole)

    def __hash__(self) -> int:
        return hash(str(self))

    def __str__(self) -> str:
        return f"{self.access.url}/{self._root}".rstrip("/")

    async def _request(
        self, function: Callable[..., Awaitable[T]], key: str, *arguments: object
    ) -> T:
        """Call a method of the underlying store, with ``key`` taken relative to this group."""
        return await self.access.request(lambda: function(self._root + key, *arguments))

    async def get(
        self, key: str, prototype: BufferPrototype, byte_range: ByteRequest | None = None
    ) -> Buffer | None:
        return await self._request(self.whole.get, key, prototype, byte_range)

    async def get_partial_values(
        self, prototype: BufferPrototype, key_ranges: Iterable[tuple[str, ByteRequest | None]]
    ) -> list[Buffer | None]:
        return [await self.get(key, prototype, byte_range) for key, byte_range in key_ranges]

    async def exists(self, key: str) -> bool:
        self._clear_listing_cache()
        return await self._request(self.whole.exists, key)

    async def is_file(self) -> bool:
        """Whether there is a single object in place of this group."""
        if not isinstance(self.whole, FsspecStore):
            return False
        self._clear_listing_cache()
        path = f"{self.whole.path}/{self._root}".rstrip("/")
        # In fsspec, a leading underscore marks the asynchronous form of a public method.
        return bool(await self.access.request(partial(self.whole.fs._isfile, path)))

    async def set(self, key: str, value: Buffer) -> None:
        await self._request(self.whole.set, key, value)

    async def delete(self, key: str) -> None:
        await self._request(self.whole.delete, key)

    async def delete_dir(self, prefix: str) -> None:
        path = (self._root + prefix).rstrip("/")
        await self.access.request(lambda: self.whole.delete_dir(path))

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
        """Read a complete listing, restarting from the beginning after a transient failure."""

        async def read() -> Sequence[str]:
            self._clear_listing_cache()
            return [name async for name in function(prefix)]

        return await self.access.request(read)

    def _clear_listing_cache(self) -> None:
        """Clear fsspec's listing cache, since other processes may have written to the store."""
        if isinstance(self.whole, FsspecStore):
            _filesystem(self.whole).invalidate_cache()


class FolderStore(LocalStore):
    """A local folder whose writes wait if Windows has locked the file that they replace."""

    async def set(self, key: str, value: Buffer) -> None:
        for pause_s in LOCK_PAUSES_S:
            try:
                return await super().set(key, value)
            except OSError as error:
                if not is_locked(error):
                    raise
                await asyncio.sleep(pause_s)
        return await super().set(key, value)  # The last attempt raises any error.


def _filesystem(store: FsspecStore) -> AbstractFileSystem:
    """Return a store's filesystem without the async wrapper that zarr adds to synchronous ones."""
    return getattr(store.fs, "sync_fs", store.fs)


@dataclass(frozen=True)
class StoreLocation:
    """The location of a store, which is a local folder or a `RemoteStore`."""

    # The keys of this Zarr store are relative to the root group of the dataset or model.
    store: Store

    @property
    def folder(self) -> Path | None:
        """The local folder, or None for any other kind of store."""
        return self.store.root if isinstance(self.store, LocalStore) else None

    @property
    def url(self) -> str:
        """Path or URL for messages, without secrets."""
        return str(self.folder or self.store)

    @property
    def name(self) -> str:
        """Last part of the path or URL."""
        return self.url.rsplit("/", 1)[-1] if self.folder is None else self.folder.name

    def at(self, name: str) -> StoreLocation:
        """Return the location of the child ``name``."""
        if self.folder is not None:
            return StoreLocation(FolderStore(self.folder / name))
        assert isinstance(self.store, RemoteStore)
        return StoreLocation(self.store.at(name))

    def has_url(self, store: Any) -> bool:
        """Whether ``store`` is the URL of this location, ignoring redundant slashes and secrets."""
        return is_remote_url(store) and without_secrets(_normalize(store)) == self.url


def _normalize(url: str) -> str:
    """Strip trailing slashes from a URL, and collapse repeated ones."""
    # The lookbehind spares the slashes after a protocol, as in "s3://".
    collapsed = re.sub(r"(?<=[^:/])//+", "/", url)
    return re.sub(r"(?<=[^:/])/+$", "", collapsed)


def resolve_location(store: Any, storage_options: Mapping[str, Any] | None = None) -> StoreLocation:
    """Resolve a store argument to a location, without reading the store.

    ``store`` is a path, a URL, a zarr store or a `StoreLocation`. ``storage_options`` are passed to
    the filesystem of a URL.

    Raises IncompatibleError if options are given for something that is not a URL.
    """
    check_options(storage_options, store, "store")
    if isinstance(store, StoreLocation):
        return store
    if isinstance(store, StorePath):
        return _locate_zarr_store(store.store, store.path)
    if is_remote_url(store):
        access = RetryingAccess(_normalize(store), storage_options)

        async def connect() -> FsspecStore:
            url = _normalize(store)
            options = {"asynchronous": True, **with_enough_connections(url, storage_options)}
            filesystem, path = open_filesystem(url, options)
            return FsspecStore.from_mapper(filesystem.get_mapper(path))

        return StoreLocation(RemoteStore(sync(access.request(connect)), access))
    if isinstance(store, str | Path):
        folder = as_local_path(store) or Path(store)
        return _locate_folder(folder)
    if not isinstance(store, Store):
        raise StoreError(f"a store is a path, a URL or a zarr store, found {type(store).__name__}")
    return _locate_zarr_store(store, inner_path="")


def _locate_zarr_store(store: Store, inner_path: str) -> StoreLocation:
    """Return the location of the group at ``inner_path`` within a store."""
    if isinstance(store, LocalStore):
        return _locate_folder(store.root / inner_path)
    url = str(store)
    if isinstance(store, FsspecStore):
        filesystem = _filesystem(store)
        if isinstance(filesystem, LocalFileSystem):
            return _locate_folder(Path(store.path, inner_path))
        url = _normalize(str(filesystem.unstrip_protocol(store.path)))
    return StoreLocation(RemoteStore(store, RetryingAccess(url), inner_path))


def _locate_folder(folder: Path) -> StoreLocation:
    # We resolve "..", because "absent/../store" would seem not to exist. Once a writer had created
    # the folder "absent", the same path would lead into an existing store.
    absolute = folder.resolve() if ".." in folder.parts else folder.absolute()
    return StoreLocation(FolderStore(absolute))


def collect_listing(listing: AsyncIterator[str]) -> list[str]:
    """Wait for all entries of a store's listing."""

    async def read() -> list[str]:
        return [entry async for entry in listing]

    return sync(read())


def list_names(location: StoreLocation) -> list[str]:
    """List the direct children of a folder or URL. Raises StoreError if the location is a file."""
    if location.folder is not None and location.folder.is_file():
        raise StoreError(f"{location.url} is a file, and a folder is needed: choose another name")

    return sorted({name for name in collect_listing(location.store.list_dir("")) if name})


def is_file(location: StoreLocation) -> bool:
    """Whether a path or URL names a single file or object, rather than a folder or nothing."""
    if location.folder is not None:
        return location.folder.is_file()
    assert isinstance(location.store, RemoteStore)
    return bool(sync(location.store.is_file()))


def iter_keys(location: StoreLocation) -> Iterator[str]:
    """Yield the relative paths of all files below a location. Links to folders are not followed."""
    if location.folder is None:
        keys = collect_listing(location.store.list())
        # Some tools represent a folder by an empty object whose key ends in a slash.
        yield from (key for key in keys if key and not key.endswith("/"))
        return
    for folder, _, names in os.walk(location.folder):
        prefix = Path(folder).relative_to(location.folder).parts
        yield from ("/".join([*prefix, name]) for name in names)


def get_enclosing_store(location: StoreLocation) -> str | None:
    """Return the path or URL of the outermost Zarr store that a location is inside, if any."""
    if location.folder is not None:
        for folder in reversed(location.folder.resolve().parents):
            if any((folder / name).is_file() for name in METADATA_FILES):
                return str(folder)
        return None
    assert isinstance(location.store, RemoteStore)
    access = location.store.access
    parents = dict(location.store.list_parents())
    are_stores = map_requests(
        lambda parent: sync(access.request(partial(_has_metadata, parent))), parents.values()
    )
    return next(compress(parents, are_stores), None)


async def _has_metadata(folder: StorePath) -> bool:
    try:
        contents = await asyncio.gather(*((folder / name).get() for name in METADATA_FILES))
    except Exception as error:
        if not is_refused(error):
            raise
        return False  # Credentials are often limited to one prefix of a bucket.
    return any(content is not None for content in contents)


def remove(location: StoreLocation) -> None:
    """Remove a store, or a child of a store.

    The metadata is deleted first, so that a partly removed store cannot be opened. A symbolic link
    is removed without touching its target.
    """
    if location.folder is None:
        sync(location.store.delete(METADATA_FILE))
        sync(location.store.delete_dir(""))
    elif location.folder.is_dir() and not location.folder.is_symlink():
        (location.folder / METADATA_FILE).unlink(missing_ok=True)
        # An interrupted writer may still be adding its last chunks, so the first attempt can fail.
        rmtree(location.folder, ignore_errors=True)
        if location.folder.exists():
            rmtree(location.folder)
    else:
        location.folder.unlink(missing_ok=True)


def is_process_local(store: Store) -> bool:
    """Whether a store is in this process's memory, where other processes cannot read it."""
    if isinstance(store, RemoteStore):
        store = store.whole
    if isinstance(store, FsspecStore):
        return "memory" in str(store.fs.protocol)
    return isinstance(store, MemoryStore | ZipStore)
