"""The one step by which all writers publish: replace a file, if it is still as they found it.

The file is a store's manifest, or all there is to write, such as a ZIP archive or a report. A
writer notes its *revision* before it reads anything else, and commits against that revision.

On a disk, renaming decides between two writers, and in S3 a conditional put does. Other file
systems have at best a condition for new files, so there we compare just before we write.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from os import PathLike
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import Any

from zarr.buffer import default_buffer_prototype
from zarr.storage import FsspecStore

from dask_dml._data.zarr.locations import (
    RemoteStore,
    StoreLocation,
    get_filesystem,
    resolve_location,
)
from dask_dml._utils.atomic_files import drafting_file, read_file_revision, replace_file
from dask_dml._utils.compat.zarr import sync
from dask_dml._utils.config import read_setting
from dask_dml._utils.paths import as_local_path, check_folder
from dask_dml._utils.remote_access import get_http_status, is_refused
from dask_dml.errors import StoreError, StoreExistsError

# The revision of an object that our credentials may upload but not look at.
_HIDDEN = "hidden"


class _Outcome(Enum):
    WRITTEN = auto()
    OVERTAKEN = auto()
    CONDITION_REFUSED = auto()


@dataclass(frozen=True)
class FileRevision:
    """A file as a writer has found it. ``revision`` is None if there was none."""

    location: StoreLocation
    revision: str | None

    @classmethod
    def read(cls, location: StoreLocation) -> FileRevision:
        """Look at a file now."""
        if location.folder is not None:
            return cls(location, read_file_revision(location.folder))
        file = _RemoteFile.at(location)
        return cls(location, sync(file.store.access.request(file.read_revision)))

    def has_changed(self) -> bool:
        """Whether another writer is known to have replaced the file since."""
        with suppress(StoreError, OSError):
            return self.read(self.location) != self
        return False

    @contextmanager
    def drafting(self) -> Iterator[Path]:
        """Yield a temporary path for the new content."""
        if self.location.folder is not None:
            with drafting_file(self.location.folder) as new:
                yield new
        else:
            with TemporaryDirectory() as folder:
                yield Path(folder, f"upload{PurePosixPath(self.location.name).suffix}")

    def commit_bytes(self, content: bytes) -> bool:
        """Like `commit`, for content in memory."""
        with self.drafting() as new:
            new.write_bytes(content)
            return self.commit(new)

    def commit(self, new: Path) -> bool:
        """Replace the file with that of `drafting`. Returns False if another writer was first."""
        if self.location.folder is not None:
            return replace_file(new, self.location.folder, self.revision)
        file = _RemoteFile.at(self.location)
        is_conditional = read_setting("dml.conditional-writes", "true", _parse_flag)
        put = partial(file.put, new, self.revision, is_conditional)
        outcome = sync(file.store.access.request(put))
        if outcome is _Outcome.CONDITION_REFUSED:
            raise StoreError(
                f"the server of {self.location.url} refuses conditional writes, without which one "
                "of two writers could lose its data, so nothing was written. Upgrade it or, if it "
                "has only one writer at a time, set dml.conditional-writes to false in Dask's "
                "configuration"
            )
        return outcome is _Outcome.WRITTEN


def _parse_flag(value: object) -> bool:
    return {"true": True, "false": False}[str(value).lower()]


def overtaken_error(location: StoreLocation) -> StoreExistsError:
    """Return the error for the writer that has lost a race."""
    return StoreExistsError(
        f"{location.url} was written by someone else meanwhile, so this call has left it alone: "
        "repeat the call, or choose another name"
    )


def atomic_path(
    path: str | PathLike[str], storage_options: Mapping[str, Any] | None = None
) -> AbstractContextManager[Path]:
    """Yield a temporary path, and commit that file to a path or URL if no exception is raised.

    Raises StoreExistsError if the destination has changed since this call.
    """
    check_folder(path)
    local_path = as_local_path(path)
    target = str(path) if local_path is None else local_path.resolve()
    return _committing(FileRevision.read(resolve_location(target, storage_options)))


@contextmanager
def _committing(file: FileRevision) -> Iterator[Path]:
    with file.drafting() as new:
        try:
            yield new
        except FileNotFoundError:  # The winner of a race removes the other drafts.
            if file.has_changed():
                raise overtaken_error(file.location) from None
            raise
        if not file.commit(new):
            raise overtaken_error(file.location)


@dataclass(frozen=True)
class _RemoteFile:
    """An object in a bucket, or a key of any other store that is no folder."""

    store: RemoteStore

    @classmethod
    def at(cls, location: StoreLocation) -> _RemoteFile:
        assert isinstance(location.store, RemoteStore)
        return cls(location.store)

    async def read_revision(self) -> str | None:
        try:
            if isinstance(self.store.whole, FsspecStore):
                status = await self._call("info")
                if status["type"] == "directory":
                    return None
                if etag := status.get("ETag") or status.get("etag"):
                    return str(etag)
            return hashlib.sha256(await self._read()).hexdigest()
        except FileNotFoundError:
            return None
        except Exception as error:
            if not is_refused(error):
                raise
            return _HIDDEN

    async def put(self, new: Path, revision: str | None, is_conditional: bool) -> _Outcome:
        # Many servers know no conditions, or ignore them.
        if await self.read_revision() == revision:
            condition = self._make_condition(revision) if is_conditional else {}
            try:
                await self._write(new, condition)
            except OSError as error:
                status = get_http_status(error)
                if status == HTTPStatus.CONFLICT:  # S3 asks for a retry, which a time-out gets.
                    raise TimeoutError("another upload to this key is under way") from None
                is_unknown = status == HTTPStatus.NOT_IMPLEMENTED or error.errno == errno.ENOSYS
                if condition and is_unknown:
                    return _Outcome.CONDITION_REFUSED
                if status != HTTPStatus.PRECONDITION_FAILED and not isinstance(
                    error, FileExistsError
                ):
                    raise
            else:
                return _Outcome.WRITTEN
        # If the answer to an upload got lost, its repetition has been overtaken by that upload.
        with suppress(FileNotFoundError):
            if await self._read() == new.read_bytes():
                return _Outcome.WRITTEN
        return _Outcome.OVERTAKEN

    def _make_condition(self, revision: str | None) -> dict[str, str]:
        """Return the arguments of fsspec's ``put_file`` that make it depend on the revision."""
        if not isinstance(self.store.whole, FsspecStore) or revision == _HIDDEN:
            return {}
        if revision is None:
            return {"mode": "create"}
        is_s3 = "s3" in get_filesystem(self.store.whole).protocol
        return {"IfMatch": revision} if is_s3 else {}

    async def _read(self) -> bytes:
        if isinstance(self.store.whole, FsspecStore):
            return bytes(await self._call("cat_file"))
        content = await self.store.whole.get(self.store.path, default_buffer_prototype())
        if content is None:
            raise FileNotFoundError(self.store.path)
        return content.to_bytes()

    async def _write(self, new: Path, condition: Mapping[str, str]) -> None:
        if isinstance(self.store.whole, FsspecStore):
            await self._call("put_file", str(new), **condition)
        else:
            content = default_buffer_prototype().buffer.from_bytes(new.read_bytes())
            await self.store.whole.set(self.store.path, content)

    async def _call(self, method: str, *before_path: str, **options: str) -> Any:
        """Call fsspec. A blocking file system keeps Zarr's loop, so our threads take turns."""
        assert isinstance(self.store.whole, FsspecStore)
        filesystem = get_filesystem(self.store.whole)
        filesystem.invalidate_cache()
        path = f"{self.store.whole.path}/{self.store.path}".rstrip("/")
        if filesystem.async_impl:
            return await getattr(filesystem, f"_{method}")(*before_path, path, **options)
        return getattr(filesystem, method)(*before_path, path, **options)
