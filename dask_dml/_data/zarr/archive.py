"""A model as a single file: a ZIP archive with the files of its Zarr store."""

from __future__ import annotations

import io
import os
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
    resolve_location,
)
from dask_dml._data.zarr.store import check_free, read_manifest
from dask_dml._utils.paths import atomic_path, without_secrets
from dask_dml.errors import StoreError, StoreExistsError, StoreFormatError

Options = Mapping[str, Any] | None

# What `zipfile` raises for a damaged archive. It uses RuntimeError for encrypted members.
_DAMAGED = (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError, OSError)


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
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            files: Any = {
                name: Buffer.from_bytes(archive.read(name)) for name in archive.namelist()
            }
    except _DAMAGED as error:
        raise StoreFormatError(
            f"{without_secrets(url)} is not an intact ZIP archive ({error}): restore it from a "
            "copy, or save the model again"
        ) from error
    return StoreLocation(RemoteStore(MemoryStore(files), RetryingAccess(url)))


def _read_file(url: str, storage_options: Options) -> bytes | None:
    with explain_access_errors(url, storage_options or {}):
        filesystem, path = fsspec.core.url_to_fs(url, **(storage_options or {}))
        return bytes(filesystem.cat_file(path)) if filesystem.isfile(path) else None


def check_model_free(store: Any, overwrite: bool, storage_options: Options = None) -> None:
    """Raise StoreExistsError unless a model may be saved to a store or an archive."""
    check_options(storage_options, store, "store")
    if not is_archive(store):
        check_free(resolve_location(store, storage_options), overwrite, "model")
    elif _read_file(os.fspath(store), storage_options) is not None:
        kind = None
        with suppress(StoreError):
            kind = read_manifest(open_model(store, storage_options)).get("kind")
        if kind != "model":
            raise StoreExistsError(
                f"{without_secrets(store)} exists and is not a model, so it is not overwritten: "
                "choose another name"
            )
        if not overwrite:
            raise StoreExistsError(
                f"{without_secrets(store)} exists: pass overwrite=True or choose another name"
            )


@contextmanager
def new_archive(store: Any, overwrite: bool, storage_options: Options) -> Iterator[Path]:
    """Yield the path for a store, which is packed into an archive if no exception is raised."""
    check_model_free(store, overwrite, storage_options)
    with atomic_path(store, storage_options) as temporary, TemporaryDirectory() as scratch:
        yield (folder := Path(scratch, "model"))
        with zipfile.ZipFile(temporary, "w", zipfile.ZIP_DEFLATED) as archive:
            for file in sorted(filter(Path.is_file, folder.rglob("*"))):
                archive.write(file, file.relative_to(folder))
