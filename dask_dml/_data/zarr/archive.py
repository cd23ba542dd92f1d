"""A model as a single file: a ZIP archive with the files of its Zarr store."""

from __future__ import annotations

import os
import re
import zipfile
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from zarr.buffer.cpu import Buffer
from zarr.storage import MemoryStore, ZipStore

from dask_dml._data.zarr.commit import atomic_path
from dask_dml._data.zarr.job_folder import MODEL_FOLDER, STATUS_FILE
from dask_dml._data.zarr.locations import (
    METADATA_FILE,
    RemoteStore,
    StoreLocation,
    list_names,
    resolve_location,
)
from dask_dml._data.zarr.overwrite import (
    check_free,
    check_outside_stores,
    is_our_store,
    list_unrelated_names,
)
from dask_dml._data.zarr.store import read_manifest
from dask_dml._data.zarr.zip_members import (
    PADDING_MEMBER,
    InflationError,
    Unpacker,
    is_json,
    pack_folder,
)
from dask_dml._utils.paths import check_options, without_secrets
from dask_dml._utils.remote_access import RetryingAccess, explain_access_errors
from dask_dml._utils.storage_requests import open_filesystem
from dask_dml.errors import StoreExistsError, StoreFormatError

Options = Mapping[str, Any] | None

# What `zipfile` raises for a damaged archive. It uses RuntimeError for encrypted members.
_DAMAGED = (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError, OSError)
# Matches the metadata or a chunk of an array, and captures the array's path.
_ARRAY_MEMBER = re.compile(r"(.+)/(?:zarr\.json|c(?:/\d+)*)")


def is_archive(store: object) -> bool:
    """Whether a store is a path or URL that ends in .zip."""
    return isinstance(store, str | os.PathLike) and os.fspath(store).lower().endswith(".zip")


def open_model(store: Any, storage_options: Options = None) -> StoreLocation:
    """Resolve the location of a model for reading. A model in an archive is read into memory."""
    if isinstance(store, ZipStore) and store.read_only and is_archive(store.path):
        store = store.path  # Zarr's own reader inflates members of any size.
    if not is_archive(store):
        return resolve_location(store, storage_options)
    url = os.fspath(store)
    content = _read_file(url, storage_options)
    if content is None:
        raise StoreFormatError(f"there is no file {without_secrets(url)}: check the path")
    try:
        files = _unpack_model(content, url)
    except InflationError as error:
        raise StoreFormatError(
            f"{without_secrets(url)} is not unpacked, since {error}: if you trust the file, unzip "
            "it and load the folder"
        ) from None
    except _DAMAGED as error:
        raise StoreFormatError(
            f"{without_secrets(url)} is not an intact ZIP archive ({error}): restore it from a "
            "copy, or save the model again"
        ) from error
    return _as_location(files, url)


def _as_location(files: Mapping[str, bytes], url: str) -> StoreLocation:
    """Present unpacked files as a store in memory, which messages call ``url``."""
    store = MemoryStore({name: Buffer.from_bytes(content) for name, content in files.items()})
    return StoreLocation(RemoteStore(store, RetryingAccess(url)))


def _unpack_model(content: bytes, url: str) -> dict[str, bytes]:
    """Unpack the manifest of a model or of a job's model, and the arrays that it lists.

    Returns the content of all members by name. Those that were not unpacked are empty.
    """
    unpacker = Unpacker(content)
    root, manifest = _unpack_manifest(unpacker, url)
    version = manifest.get("version")
    prefix = root if version is None else f"{root}{version}/"
    arrays = manifest.get("arrays", {})

    def is_of_listed_array(name: str) -> bool:
        match = _ARRAY_MEMBER.fullmatch(name.removeprefix(prefix))
        return name.startswith(prefix) and match is not None and match[1] in arrays

    if not manifest:
        unpacker.unpack(is_json)  # The error will say what the archive holds instead.
    elif manifest.get("kind") == "model" and isinstance(arrays, dict):
        unpacker.unpack(is_of_listed_array)
    return unpacker.files


def _unpack_manifest(unpacker: Unpacker, url: str) -> tuple[str, dict[str, Any]]:
    """Return the model's folder within the archive, and its manifest or {} if there is none."""
    unpacker.unpack(lambda name: name == METADATA_FILE)
    if METADATA_FILE in unpacker.files:
        root = ""
    else:  # This may be the folder of a job.
        root = f"{MODEL_FOLDER}/"
        unpacker.unpack(lambda name: name in (STATUS_FILE, root + METADATA_FILE))
    return root, read_manifest(_as_location(unpacker.files, url).at(root))


def _unpack_metadata(content: bytes) -> dict[str, bytes]:
    """Unpack the JSON members, even of a damaged archive. They tell whether we wrote it."""
    unpacker = Unpacker(content)
    try:
        unpacker.unpack(is_json)
    except _DAMAGED:
        unpacker = Unpacker(content)
        unpacker.salvage(is_json)
    unpacker.files.pop(PADDING_MEMBER, None)
    return unpacker.files


def _read_file(url: str, storage_options: Options) -> bytes | None:
    with explain_access_errors(url, storage_options or {}):
        filesystem, path = open_filesystem(url, storage_options)
        return bytes(filesystem.cat_file(path)) if filesystem.isfile(path) else None


def check_model_free(store: Any, overwrite: bool, storage_options: Options = None) -> None:
    """Raise StoreExistsError unless a model may be saved to a store or an archive."""
    check_options(storage_options, store, "store")
    if is_archive(store):
        _check_archive_free(os.fspath(store), overwrite, storage_options)
    else:
        check_free(resolve_location(store, storage_options), overwrite, "model")


def _check_archive_free(url: str, overwrite: bool, storage_options: Options) -> None:
    """Raise StoreExistsError unless there is nothing at ``url``, or a model that we may replace."""
    location = resolve_location(url, storage_options)
    content = _read_file(str(location.folder or url), storage_options)
    check_outside_stores(location)
    if content is None:
        if list_names(location):
            raise StoreExistsError(f"{location.url} is a folder, not a file: choose another name")
        return
    try:
        unpacked = _as_location(_unpack_metadata(content), url)
    except InflationError as error:
        raise StoreExistsError(
            f"{location.url} exists and is left alone, since {error}: choose another name"
        ) from None
    if not is_our_store(unpacked):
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
    check_options(storage_options, store, "store")
    committing = atomic_path(store, storage_options)  # This notes the revision, so it comes first.
    check_model_free(store, overwrite, storage_options)
    with committing as temporary, TemporaryDirectory() as scratch:
        folder = Path(scratch, "model")
        yield folder
        pack_folder(folder, temporary)
