"""Writes Dask DataFrames as folders of Parquet files, and replaces only the files that it wrote.

Dask gives its users' files the same names as ours, so ours have a mark in their footers.
"""

from __future__ import annotations

import os
import re
import stat
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
from fsspec.implementations.local import LocalFileSystem

from dask_dml._data.readers.listing import SUFFIXES, plain_suffix
from dask_dml._data.zarr.commit import FileRevision
from dask_dml._data.zarr.locations import resolve_location
from dask_dml._data.zarr.overwrite import check_no_store
from dask_dml._faults.scope import using_cluster
from dask_dml._utils.block_progress import follow_blocks
from dask_dml._utils.paths import without_secrets
from dask_dml._utils.storage_requests import map_requests, open_filesystem
from dask_dml.errors import StoreError, StoreExistsError

if TYPE_CHECKING:
    import dask.dataframe as dd

_MARK = {b"written_by": b"dask_dml"}
_PART = re.compile(r"part\.\d+\.parquet")
# Many files cannot be replaced in one step, so writers race for this one first.
_CLAIM = ".dml-writer"
_DRAFT = re.compile(r"\.dml-[0-9a-f]{32}")
# Dask would read the files of a hidden folder too, if their names ended in .parquet.
_UNFINISHED = ".partial"
# Readers skip these paths, but not a partition such as _day=1.
_HIDDEN = re.compile(r"(^|/)(\.|_(?![^/]*=[^/]*/))")


def write_tables(
    frames: Mapping[str, dd.DataFrame], overwrite: bool, scheduler: str | None = None
) -> list[int]:
    """Write each frame to its folder, one file per partition, and return the numbers of rows.

    No earlier file is replaced until all frames are written. Raises StoreExistsError if a folder
    holds a store or someone else's table, or if it exists and may not be overwritten.
    """
    folders = [_TableFolder(url, overwrite) for url in frames]
    with ExitStack() as drafts:
        on_progress = follow_blocks("writing the tables", len(folders))
        for folder, frame in zip(folders, frames.values(), strict=True):
            drafts.enter_context(folder.drafting())
            folder.write_draft(frame, scheduler)
            if on_progress is not None:
                on_progress((folders.index(folder) + 1) / len(folders))
        n_rows = [folder.count_drafted_rows() for folder in folders]
        for folder in folders:
            drafts.enter_context(folder.claiming())
        for folder in folders:
            folder.commit()
    return n_rows


class _TableFolder:
    """The destination of a table. New files wait in a hidden folder inside it, the *draft*."""

    def __init__(self, url: str, overwrite: bool) -> None:
        check_no_store(url)
        self._url = without_secrets(url)
        self._filesystem, path = open_filesystem(url)
        self._path = path.rstrip("/")
        self._draft = f"{self._path}/.dml-{uuid.uuid4().hex}"
        self._claim = FileRevision.read(resolve_location(url).at(_CLAIM))
        self._old_parts = self._list_tables()
        self._is_new = not self._filesystem.exists(path)
        if obstacle := self._describe_obstacle():
            raise StoreExistsError(
                f"{self._url} {obstacle}, so it is left alone: move that file, or choose another "
                "name"
            )
        if not (self._is_new or overwrite):
            raise StoreExistsError(
                f"{self._url} exists: pass overwrite=True or choose another name"
            )

    def _list_files(self, folder: str) -> dict[str, dict[str, Any]]:
        """Return the status of each file below a folder, by its relative path."""
        self._filesystem.invalidate_cache()
        statuses = self._filesystem.find(folder, detail=True)
        return {path.removeprefix(f"{folder}/"): status for path, status in statuses.items()}

    def _list_tables(self) -> dict[str, dict[str, Any]]:
        """List the files that a reader of this folder would take for parts of one table."""
        return {
            name: status
            for name, status in self._list_files(self._path).items()
            if plain_suffix(name) in SUFFIXES and not _HIDDEN.search(name)
        }

    def _describe_obstacle(self) -> str | None:
        if self._filesystem.isfile(self._path):
            return "is a file and not a folder"
        names = sorted(self._old_parts)
        for name, is_ours in zip(names, map_requests(self._is_ours, names), strict=True):
            if not is_ours:
                return (
                    f"holds {name}, which lacks the mark of dask_dml and would be read together "
                    "with the new rows"
                )
        return None

    def _is_ours(self, name: str) -> bool:
        if not _PART.fullmatch(name) or self._old_parts[name].get("islink"):
            return False
        try:
            marks = self._read_footer(f"{self._path}/{name}").metadata or {}
        except pa.ArrowInvalid:
            return False
        return _MARK.items() <= marks.items()

    def _read_footer(self, path: str) -> pq.FileMetaData:
        with self._filesystem.open(path, cache_type="none") as file:
            return pq.read_metadata(file)

    @contextmanager
    def drafting(self) -> Iterator[None]:
        """Create the draft's folder, and remove it in the end."""
        self._filesystem.makedirs(self._draft, exist_ok=True)
        try:
            if any(not status.st_mode & stat.S_IROTH for status in self._stat_old_parts()):
                Path(self._draft).chmod(0o700)  # The new rows are as private as the old ones.
            yield
        finally:
            with suppress(OSError):
                self._filesystem.rm(self._draft, recursive=True)
            if self._is_new and isinstance(self._filesystem, LocalFileSystem):
                with suppress(OSError):  # It is empty only after a failure.
                    Path(self._path).rmdir()

    def _stat_old_parts(self) -> list[os.stat_result]:
        has_modes = isinstance(self._filesystem, LocalFileSystem) and os.name == "posix"
        return [Path(self._path, name).stat() for name in self._old_parts] if has_modes else []

    def write_draft(self, frame: dd.DataFrame, scheduler: str | None) -> None:
        # pandas could not read the files if their metadata named one of Arrow's nested dtypes.
        # Dask still takes the files' types from the original `meta`.
        names = [name for name, dtype in frame.dtypes.items() if isinstance(dtype, pd.ArrowDtype)]
        if names:
            meta = frame._meta
            frame = frame.map_partitions(_with_objects, names, meta=meta, enforce_metadata=False)
        with using_cluster():
            frame.to_parquet(
                self._draft,
                filesystem=self._filesystem,
                write_index=False,
                custom_metadata=_MARK,
                name_function=_name_draft_file,
                compute_kwargs={"scheduler": scheduler},
            )

    def count_drafted_rows(self) -> int:
        paths = [f"{self._draft}/{name}" for name in self._list_files(self._draft)]
        if not paths:
            raise StoreError(
                f"the files that were written to {self._url} are not there: choose a folder or "
                "bucket that this process shares with the workers"
            )
        return sum(footer.num_rows for footer in map_requests(self._read_footer, paths))

    @contextmanager
    def claiming(self) -> Iterator[None]:
        """Become the only writer that may move files here, if the tables are still the same."""
        if not self._claim.commit_bytes(self._draft.rpartition("/")[-1].encode()):
            raise self._overtaken_error()
        self._claim = FileRevision.read(self._claim.location)
        try:
            self._remove_other_drafts()  # The claim may have been that of a writer that hangs.
            if self._list_tables() != self._old_parts:
                raise self._overtaken_error()
            yield
        finally:
            if not self._claim.has_changed():
                with suppress(OSError):
                    self._filesystem.rm_file(f"{self._path}/{_CLAIM}")

    def _remove_other_drafts(self) -> None:
        top_names = {name.partition("/")[0] for name in self._list_files(self._path)}
        others = {f"{self._path}/{name}" for name in filter(_DRAFT.fullmatch, top_names)}
        for draft in others - {self._draft}:
            with suppress(OSError):
                self._filesystem.rm(draft, recursive=True)

    def _overtaken_error(self) -> StoreExistsError:
        return StoreExistsError(
            f"the tables in {self._url} have changed during this call, so they are left alone: "
            "wait for the other writer, or choose another name"
        )

    def commit(self) -> None:
        """Move the new files into place, and then remove the other old ones."""
        names = {name.removesuffix(_UNFINISHED) for name in self._list_files(self._draft)}
        if old := self._stat_old_parts():
            for name in names:
                _inherit_access(Path(self._draft, name + _UNFINISHED), old)
        try:
            map_requests(self._move_into_place, names)
            if self._claim.has_changed():
                raise self._overtaken_error()
            for name in self._old_parts.keys() - names:
                self._filesystem.rm_file(f"{self._path}/{name}")
        except StoreExistsError:
            raise
        except OSError as error:
            raise StoreError(
                f"{self._url} may hold both old and new rows, since a file could not be replaced "
                f"({without_secrets(error)}): remove the cause, and write it again"
            ) from error

    def _move_into_place(self, name: str) -> None:
        self._filesystem.mv(f"{self._draft}/{name}{_UNFINISHED}", f"{self._path}/{name}")


def _name_draft_file(index: int) -> str:
    return f"part.{index}.parquet{_UNFINISHED}"


def _inherit_access(file: Path, replaced: Sequence[os.stat_result]) -> None:
    """Give a file the permissions that all replaced files share, since rows move between them."""
    mode = 0o777
    for status in replaced:
        mode &= status.st_mode
    with suppress(OSError):  # Only a member can give a file to a group.
        os.chown(file, -1, replaced[0].st_gid)
    current = file.stat()
    if any(status.st_gid != current.st_gid for status in replaced):
        mode &= ~stat.S_IRWXG
    if mode != stat.S_IMODE(current.st_mode):  # Some filesystems refuse any change.
        file.chmod(mode)


def _with_objects(part: pd.DataFrame, names: Sequence[str]) -> pd.DataFrame:
    objects = {
        name: pd.Series(pa.array(part[name]).to_pylist(), part.index, object) for name in names
    }
    return part.assign(**objects)
