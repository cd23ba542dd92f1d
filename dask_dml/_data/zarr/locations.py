"""Resolve a path, URL or zarr store to a location, whose remote requests are retried."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import compress
from pathlib import Path, PurePosixPath
from shutil import rmtree
from typing import TYPE_CHECKING, Any, TypeVar

from fsspec.implementations.local import LocalFileSystem
from zarr.abc.buffer import Buffer, BufferPrototype
from zarr.abc.store import ByteRequest, Store
from zarr.storage import FsspecStore, LocalStore, MemoryStore, StorePath, ZipStore

from dask_dml._faults.interrupts import spare_workers
from dask_dml._utils.compat.zarr import sync
from dask_dml._utils.paths import (
    as_local_path,
    check_options,
    is_remote_url,
    retry_if_locked,
    without_secrets,
)
from dask_dml._utils.remote_access import (
    RetryingAccess,
    is_refused,
)
from dask_dml._utils.storage_requests import (
    map_requests,
    open_filesystem,
    with_enough_connections,
)
from dask_dml.errors import StoreError

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

T = TypeVar("T")

# Names of the metadata files of a group or an array, in Zarr formats 3 and 2.
METADATA_FILE = "zarr.json"  # the only one that we write
METADATA_FILES = (METADATA_FILE, ".zgroup", ".zarray", ".zmetadata")
# Names of the subgroups that each hold the arrays of one write; see `atomic_write`.
_VERSION = re.compile(r"version-[0-9a-f]{32}")


def is_version(name: str) -> bool:
    """Whether ``name`` is the name of a subgroup that holds the arrays of one write."""
    return _VERSION.fullmatch(name) is not None


def name_version(uid: str) -> str:
    """Return the name of the subgroup of the write that has this ID."""
    return f"version-{uid}"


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

    @property
    def path(self) -> str:
        """The path of this group within the underlying store."""
        return self._root.rstrip("/")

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
                    url = without_secrets(get_filesystem(self.whole).unstrip_protocol(str(path)))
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
            get_filesystem(self.whole).invalidate_cache()


class FolderStore(LocalStore):
    """A local folder whose writes wait if Windows has locked the file that they replace."""

    async def set(self, key: str, value: Buffer) -> None:
        await asyncio.to_thread(retry_if_locked, self.set_sync, key, value)


def get_filesystem(store: FsspecStore) -> AbstractFileSystem:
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
    spare_workers()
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
        filesystem = get_filesystem(store)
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
