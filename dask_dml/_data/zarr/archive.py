"""A model as a single file: a ZIP archive with the files of its Zarr store."""

from __future__ import annotations

import io
import os
import struct
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import fsspec
from zarr.buffer.cpu import Buffer
from zarr.storage import MemoryStore

from dask_dml._data.zarr.locations import (
    RemoteStore,
    RetryingAccess,
    StoreLocation,
    check_options,
    explain_access_errors,
    list_names,
    resolve_location,
)
from dask_dml._data.zarr.overwrite import (
    check_free,
    check_outside_stores,
    is_ours,
    list_unrelated_names,
)
from dask_dml._utils.paths import atomic_path, without_secrets
from dask_dml.errors import StoreExistsError, StoreFormatError

Options = Mapping[str, Any] | None

# What `zipfile` raises for a damaged archive. It uses RuntimeError for encrypted members.
_DAMAGED = (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError, OSError)
# A member's header: signature, compressed size, and lengths of the name and extra field.
_MEMBER_HEADER = struct.Struct("<4s14xI4xHH")


def is_archive(store: Any) -> bool:
    """Whether a store is a path or URL that ends in .zip."""
    return isinstance(store, str | os.PathLike) and os.fspath(store).lower().endswith(".zip")


def open_model(store: Any, storage_options: Options = None) -> StoreLocation:
    """Resolve the location of a model for reading. An archive is read into memory."""
    if not is_archive(store):
        return resolve_location(store, storage_options)
    url = os.fspath(store)
    if (content := _read_file(url, storage_options)) is None:
        raise StoreFormatError(f"there is no file {without_secrets(url)}: check the path")
    try:
        files = _unpack(content)
    except _DAMAGED as error:
        raise StoreFormatError(
            f"{without_secrets(url)} is not an intact ZIP archive ({error}): restore it from a "
            "copy, or save the model again"
        ) from error
    return _as_location(files, url)


def _as_location(files: Mapping[str, bytes], url: str) -> StoreLocation:
    store = MemoryStore({name: Buffer.from_bytes(content) for name, content in files.items()})
    return StoreLocation(RemoteStore(store, RetryingAccess(url)))


def _unpack(content: bytes) -> dict[str, bytes]:
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def _salvage(content: bytes) -> dict[str, bytes]:
    """Unpack as much as possible of an archive, even if it lacks the index that `zipfile` needs."""
    with suppress(*_DAMAGED):
        return _unpack(content)
    files = {}
    stream = io.BytesIO(content)
    while len(header := stream.read(_MEMBER_HEADER.size)) == _MEMBER_HEADER.size:
        signature, data_bytes, name_bytes, extra_bytes = _MEMBER_HEADER.unpack(header)
        name = stream.read(name_bytes)
        if signature != b"PK\x03\x04" or len(name) < name_bytes:
            break
        stream.read(extra_bytes)
        try:
            data = zlib.decompressobj(-zlib.MAX_WBITS).decompress(stream.read(data_bytes))
        except zlib.error:
            data = b""
        files[name.decode(errors="replace")] = data
    return files


def _read_file(url: str, storage_options: Options) -> bytes | None:
    with explain_access_errors(url, storage_options or {}):
        filesystem, path = fsspec.core.url_to_fs(url, **(storage_options or {}))
        return bytes(filesystem.cat_file(path)) if filesystem.isfile(path) else None


def check_model_free(store: Any, overwrite: bool, storage_options: Options = None) -> None:
    """Raise StoreExistsError unless a model may be saved to a store or an archive."""
    check_options(storage_options, store, "store")
    if not is_archive(store):
        check_free(resolve_location(store, storage_options), overwrite, "model")
        return
    url = os.fspath(store)
    location = resolve_location(url, storage_options)
    content = _read_file(str(location.folder or url), storage_options)
    check_outside_stores(location)
    if content is None:
        if list_names(location):
            raise StoreExistsError(f"{location.url} is a folder, not a file: choose another name")
        return
    unpacked = _as_location(_salvage(content), url)
    if not is_ours(unpacked):
        raise StoreExistsError(
            f"{location.url} exists and is not a model, so it is left alone: choose another name"
        )
    if added := list_unrelated_names(unpacked):
        raise StoreExistsError(
            f"{location.url} also holds {min(added)}, so it is left alone: choose another name"
        )
    check_free(unpacked, overwrite, "model")


@contextmanager
def new_archive(store: Any, overwrite: bool, storage_options: Options) -> Iterator[Path]:
    """Yield the path for a store, which is packed into an archive if no exception is raised."""
    check_model_free(store, overwrite, storage_options)
    with atomic_path(store, storage_options) as temporary, TemporaryDirectory() as scratch:
        yield (folder := Path(scratch, "model"))
        with zipfile.ZipFile(temporary, "w", zipfile.ZIP_DEFLATED) as archive:
            for file in sorted(filter(Path.is_file, folder.rglob("*"))):
                archive.write(file, file.relative_to(folder))
