"""Compare paths and URLs, and redact secrets before displaying them."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from os import PathLike
from pathlib import Path, PurePosixPath
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem

from dask_dml.errors import IncompatibleError

# Windows' codes for a denied access, a sharing violation and a lock violation.
_LOCKED_ERRORS = (5, 32, 33)
_LOCK_PAUSES_S = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0)
# This matches the user name and password or token in a URL. Azure URLs are excluded because they
# have the container name in that position.
_USER = re.compile(r"\b((?!abfs|wasb)[\w+.-]+://)(?:[^/\s]+|[^/@:\s]*:(?!\d+/)[^@\s]+)@")
# This matches a query string, or a fragment such as "#key=...", which may hold a signature.
_QUERY = re.compile(r"(://[^\s?'\"]*\?|\S\?(?=[^\s?]*=)|\S#(?=[\w.-]+=))[^\s'\"<>()]+")


def without_secrets(location: object) -> str:
    """Return a path, URL, store or message as text, with passwords and signatures redacted."""
    without_credentials = _USER.sub(r"\1...@", str(location))
    return _QUERY.sub(r"\1...", without_credentials)


def is_url(location: object) -> bool:
    """Whether a location is a URL, such as ``s3://bucket/folder``, rather than a local path."""
    return re.match(r"[\w+.-]+://", str(location)) is not None


def refuse_url(path: object, argument: str) -> None:
    """Raise IncompatibleError if a URL is given where a local path is required."""
    if is_url(path):
        raise IncompatibleError(
            f"{argument} must be a file on this machine, found the URL {without_secrets(path)}: "
            "give a path, and copy the file afterwards"
        )


def as_local_path(location: str | PathLike[str]) -> Path | None:
    """Return the path of a local file or a ``file://`` URL, and None for any other URL."""
    if not is_url(location):
        return Path(location).expanduser()
    if not str(location).startswith(("file://", "local://")):
        return None
    return Path(fsspec.core.strip_protocol(str(location)))  # fsspec knows file:///C:/folder


def is_within(location: str, folder: str) -> bool:
    """Whether a path or URL is ``folder``, lies below it, or is reached through it.

    Links are followed. Neither of the two has to exist.
    """
    filesystem, path = _locate(location)
    folder_filesystem, folder_path = _locate(folder)
    if filesystem.protocol != folder_filesystem.protocol:
        return False
    if not isinstance(filesystem, LocalFileSystem):
        return PurePosixPath(path).is_relative_to(folder_path)
    steps = _iter_steps(Path(path))
    return _identify_file(Path(folder_path)) in map(_identify_file, steps)


def _locate(url: str) -> tuple[fsspec.AbstractFileSystem, str]:
    """Return where the bytes are, also for a chain such as ``zip://*.csv::s3://bucket/a.zip``."""
    filesystem, path = fsspec.core.url_to_fs(url.rpartition("::")[-1])
    return filesystem, path


def _iter_steps(path: Path) -> Iterator[Path]:
    """Yield an absolute path, and every folder and link on the way to it."""
    for step in (path, *path.parents):
        yield step
        if step.is_symlink() and step.exists():  # A loop of links does not exist.
            yield from _iter_steps(step.parent / step.readlink())


def _identify_file(path: Path) -> tuple[int, int] | Path:
    """Return what all names of a file share, also on file systems that ignore case."""
    try:
        status = path.stat()
    except OSError:
        return path.resolve()
    return status.st_dev, status.st_ino


def retry_if_locked(write: Callable[..., object], *args: object) -> None:
    """Call ``write(*args)``, and wait if Windows reports that another program has the file open."""
    for pause_s in _LOCK_PAUSES_S:
        try:
            write(*args)
        except OSError as error:
            if getattr(error, "winerror", None) not in _LOCKED_ERRORS:
                raise
            time.sleep(pause_s)
        else:
            return
    write(*args)  # the last try, whose error is raised


def check_folder(path: str | PathLike[str]) -> None:
    """Raise FileNotFoundError if a local file cannot be written because its folder is absent."""
    file = as_local_path(path)
    if file is None:
        return
    folder = file.resolve().parent
    if not folder.is_dir():
        raise FileNotFoundError(f"there is no folder {folder}: create it, or choose another path")


def is_remote_url(store: object) -> bool:
    """Whether a store or file is given as a URL other than ``file://`` or ``local://``."""
    return (
        isinstance(store, str) and "://" in store and not store.startswith(("file://", "local://"))
    )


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
