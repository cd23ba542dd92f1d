"""Opens filesystems, and lets their requests overlap, since each takes tens of milliseconds."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any, TypeVar

import fsspec.config

from dask_dml._utils.paths import without_secrets
from dask_dml.errors import IncompatibleError

Item = TypeVar("Item")
T = TypeVar("T")

MAX_REQUESTS = 64
# Buckets take no password in their URL, and servers none that has a slash.
_MISPLACED_PASSWORD = re.compile(
    r"\b(s3a?|gc?s)://(?!arn:)[^/@:]*:[^@]*@"
    r"|\b(s?ftp|ssh|smb|https?)://[^/@:[]*:(?!\d*[/?#])[^@]*/[^@]*@"
)


def open_filesystem(
    url: str, storage_options: Mapping[str, Any] | None = None
) -> tuple[fsspec.AbstractFileSystem, str]:
    """Return the filesystem of a path or URL, and the path on it, as `fsspec.url_to_fs` does."""
    _check_password(url)
    filesystem, path = fsspec.core.url_to_fs(url, **(storage_options or {}))
    if type(filesystem).__module__ == "s3fs.core":
        from dask_dml._utils.s3 import PatientS3FileSystem  # s3fs is optional.

        filesystem = PatientS3FileSystem(**filesystem.storage_options)
    return filesystem, path


def _check_password(url: str) -> None:
    """Refuse a password that a library would take for a bucket or a port, and then quote."""
    if _MISPLACED_PASSWORD.search(url):
        raise IncompatibleError(
            f"{without_secrets(url)} has a password that cannot be read from a URL: leave it out, "
            "and give the credentials in storage_options or in the environment"
        )


def map_requests(request: Callable[[Item], T], items: Iterable[Item]) -> list[T]:
    """Call a function that waits for storage on many items at once; return the results in order.

    The requests themselves run in the event loops of zarr and fsspec. Threads let the blocking code
    around them, such as Arrow's, wait side by side. No call is still running after an error.
    """
    listed = list(items)
    if len(listed) <= 1:
        return list(map(request, listed))
    context = copy_context()
    with ThreadPoolExecutor(MAX_REQUESTS, thread_name_prefix="dml-storage") as pool:
        return list(pool.map(lambda item: context.copy().run(request, item), listed))


def with_enough_connections(url: str, storage_options: Mapping[str, Any] | None) -> dict[str, Any]:
    """Add defaults that suit many small requests to S3. Whatever the user has set prevails."""
    options = dict(storage_options or {})
    protocol, _ = fsspec.core.split_protocol(url)
    if protocol in ("s3", "s3a"):
        configured = fsspec.config.apply_config(fsspec.get_filesystem_class(protocol), options)
        given = configured.get("config_kwargs") or {}
        options["config_kwargs"] = {"max_pool_connections": MAX_REQUESTS, **given}
        # To split one object among connections, s3fs would ask for its size before every read.
        options["max_concurrency"] = configured.get("max_concurrency", 1)
    return options
