"""Write a file at a path or URL completely, or not at all."""

from __future__ import annotations

import uuid
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from os import PathLike
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import Any

from dask_dml._utils.paths import as_local_path, check_folder, retry_if_locked, without_secrets
from dask_dml._utils.storage_requests import open_filesystem
from dask_dml.errors import StoreError


def atomic_path(
    path: str | PathLike[str], storage_options: Mapping[str, Any] | None = None
) -> AbstractContextManager[Path]:
    """Yield a temporary path, and move that file to a path or URL if no exception is raised.

    The temporary path keeps the suffix, because libraries use it to choose the file format.
    """
    local_path = as_local_path(path)
    if local_path is None:
        return _upload_at_exit(str(path), storage_options or {})
    return _rename_at_exit(local_path.resolve())


@contextmanager
def _upload_at_exit(url: str, storage_options: Mapping[str, object]) -> Iterator[Path]:
    """Yield a temporary path, which is uploaded to ``url`` if the context ends without an error."""
    filesystem, remote = open_filesystem(url, storage_options)
    with TemporaryDirectory() as folder:
        temporary = Path(folder, f"upload{PurePosixPath(remote).suffix}")
        yield temporary
        try:
            filesystem.put_file(str(temporary), remote)
        except Exception as error:  # noqa: BLE001 - chaining it would leak secrets
            problem = without_secrets(f"{url} cannot be written ({error!r})")
        else:
            return
    # This is raised outside the handler, so that the original error is not attached to it.
    raise StoreError(f"{problem}: check the URL, and the credentials in the environment")


@contextmanager
def _rename_at_exit(target: Path) -> Iterator[Path]:
    """Yield a temporary path, which replaces ``target`` if the context ends without an error."""
    check_folder(target)
    temporary = target.with_name(f".{uuid.uuid4().hex[:8]}.{target.name}")
    try:
        yield temporary
        retry_if_locked(temporary.replace, target)
    finally:
        temporary.unlink(missing_ok=True)
