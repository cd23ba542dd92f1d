"""Write stores atomically: readers see all of a write or none, and of two writers one fails.

Arrays are first written to a *staging copy*, which readers do not look at:

- A new local store is written beside its place, and is committed by renaming that folder.
- Any other write goes to a subgroup ``version-...`` of the store. It is committed by replacing the
  store's *manifest*, the metadata of its root group, with one that names the subgroup; see
  `commit`. The subgroup then holds all arrays, or rows that are appended to the earlier ones.

A commit succeeds only if the manifest is the one that the writer started from. So all other copies
that existed before a commit are useless after it, whether or not their writers are still running,
and the winner removes them.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn

import zarr

from dask_dml._data.zarr.chunks import Group
from dask_dml._data.zarr.commit import FileRevision, overtaken_error
from dask_dml._data.zarr.locations import (
    METADATA_FILE,
    StoreLocation,
    is_version,
    list_names,
    name_version,
    remove,
    resolve_location,
)
from dask_dml._data.zarr.overwrite import check_free, check_replaceable, list_root_arrays
from dask_dml._data.zarr.store import (
    FORMAT,
    encode_manifest,
    list_versions,
    read_manifest,
    with_appended,
)
from dask_dml._utils.atomic_files import (
    DRAFT_NAME,
    copy_permissions,
    list_drafts,
    name_draft,
    rename_if_free,
)
from dask_dml.errors import DaskDMLError, StoreError, StoreExistsError

logger = logging.getLogger(__name__)

_UID = re.compile("[0-9a-f]{32}")
_NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


@dataclass(frozen=True)
class Destination:
    """The place of a store, as a writer has found it when it began.

    - ``kind``: "dataset", "model" or "checkpoint".
    - ``extended``: the manifest of the store to which the write is appended, or else {}.
    - ``job``: JSON that describes all that the written data depends on, if the write is resumable.
    - ``resumed``: the staging copy that an interrupted run of the same job has left.
    """

    location: StoreLocation
    kind: str
    manifest_file: FileRevision
    extended: dict[str, Any] = field(default_factory=dict)
    job: dict[str, Any] | None = None
    resumed: StoreLocation | None = None

    @classmethod
    def look_at(cls, location: StoreLocation, kind: str) -> Destination:
        """Note what is at a location now. This must precede all checks of its content."""
        return cls(location, kind, FileRevision.read(location.at(METADATA_FILE)))

    @classmethod
    def open(cls, location: StoreLocation, kind: str, overwrite: bool) -> Destination:
        """Begin to write a whole store. Raises StoreExistsError if `check_free` refuses."""
        destination = cls.look_at(location, kind)
        check_free(location, overwrite, kind)
        return destination

    @classmethod
    def resume(cls, location: StoreLocation, overwrite: bool, job: dict[str, Any]) -> Destination:
        """Like `open`, for a dataset whose staging copy outlasts a failure.

        Raises StoreExistsError if only another ``job`` has left a copy, unless ``overwrite``.
        """
        # The error below advises overwrite=True, so we first check that this would work.
        destination = cls.open(location, "dataset", overwrite=True)
        job = job | {"replaces": destination.manifest_file.revision}
        current = list_versions(read_manifest(location))
        copies = [copy for copy in _list_copies(location) if copy.name not in current]
        jobs = [read_manifest(copy).get("job") for copy in copies]
        resumed = copies[jobs.index(job)] if job in jobs else None
        if not overwrite:
            if resumed is None and any(jobs):
                raise StoreExistsError(
                    f"{location.url} is unfinished, and was begun with other arguments or before "
                    "its source changed: pass overwrite=True to start over, or resume with the "
                    "original arguments"
                )
            ignored = [] if resumed is None else [resumed.name]
            check_free(location, overwrite, "dataset", ignored)
        return replace(destination, job=job, resumed=resumed)

    def check_up_to_date(self, sources: Iterable[str]) -> None:
        """Refuse to replace a dataset with one that was made from it before its last append.

        ``sources`` are names that contain the IDs of the datasets which the new one is made from.
        """
        manifest = {} if self.extended else read_manifest(self.location)
        if "appended" not in manifest:
            return
        outdated = {manifest["uid"], *map(_get_uid, manifest["appended"][:-1])}
        if any(outdated.intersection(_UID.findall(name)) for name in sources):
            raise StoreExistsError(
                f"rows have been appended to {self.location.url} since it was opened, and "
                "overwriting it would lose them: open it again, and repeat the call"
            )

    def check_unchanged(self) -> None:
        """Raise StoreExistsError if another writer has committed since this one began."""
        if FileRevision.read(self.manifest_file.location) != self.manifest_file:
            raise overtaken_error(self.location)


@contextmanager
def explaining_write_errors(location: StoreLocation, next_step: str) -> Iterator[None]:
    """Turn an `OSError` into a `StoreError`. ``next_step`` completes its advice."""
    try:
        yield
    except DaskDMLError:
        raise
    except OSError as error:
        raise _write_error(location, error, next_step) from error


def _write_error(location: StoreLocation, error: OSError, next_step: str) -> StoreError:
    return StoreError(
        f"{location.url} could not be written ({error}), and is left as it was: check its free "
        f"space and permissions, and {next_step}"
    )


@contextmanager
def staged_write(destination: Destination) -> Iterator[Group]:
    """Yield the group of a staging copy, which is committed if the block ends without an error.

    The block must call `mark_complete` on it. The group is empty, unless a job is resumed.

    Raises StoreExistsError if another writer has committed since the destination was opened.
    """
    location = destination.location
    destination.check_unchanged()
    staging = destination.resumed or _place_staging_copy(destination)
    try:
        if destination.resumed is None:
            _create_staging_copy(destination, staging)
        yield zarr.open_group(staging.store, mode="r+", zarr_format=3)
        superseded = _list_superseded(destination, staging)
        destination.check_unchanged()  # Otherwise that list could have a later writer's rows.
    except BaseException as error:  # noqa: BLE001 - it is raised again
        _give_up(destination, staging, error)
    _commit(destination, staging)

    try:
        for each in superseded:
            remove(each)
    except Exception as error:  # noqa: BLE001 - the store is complete in any case
        logger.warning(
            "%s is complete, but what it replaces could not be removed: %s", location.url, error
        )


def _place_staging_copy(destination: Destination) -> StoreLocation:
    """Choose where a new staging copy goes, without writing anything."""
    uid = uuid.uuid4().hex
    location = destination.location
    if location.folder is not None and destination.manifest_file.revision is None:
        folder = location.folder.resolve()
        is_vacant = not (list_names(location) or folder.is_mount())
        if not folder.exists() or (is_vacant and os.access(folder.parent, os.W_OK)):
            return resolve_location(name_draft(folder, uid))
    return location.at(name_version(uid))


def _get_uid(name: str) -> str:
    """Return the ID in the name of a subgroup or a draft."""
    return str(_UID.findall(name)[-1])


def _create_staging_copy(destination: Destination, staging: StoreLocation) -> None:
    manifest: dict[str, Any] = {
        "format": FORMAT,
        "kind": destination.kind,
        "state": "writing",
        "uid": _get_uid(staging.name),
    }
    if destination.job is not None:
        manifest["job"] = destination.job
    if staging.folder is not None:
        staging.folder.mkdir(parents=True)
        folder = destination.location.folder
        if folder is not None and folder.exists():
            copy_permissions(folder, staging.folder)
    # As a commit, this finds out at once if the server refuses conditions.
    if not FileRevision(staging.at(METADATA_FILE), None).commit_bytes(encode_manifest(manifest)):
        raise overtaken_error(destination.location)


def _commit(destination: Destination, staging: StoreLocation) -> None:
    """Make a complete staging copy the store or its last rows, or raise an error."""
    location = destination.location
    failure: Exception = overtaken_error(location)
    try:
        if _try_to_commit(destination, staging):
            return
    except (StoreError, OSError) as error:
        failure = error
    # A request whose answer is lost may have arrived, or may yet, until the manifest changes.
    is_decided = location.folder is not None or destination.manifest_file.has_changed()
    try:
        manifest = read_manifest(location)
    except StoreError:
        is_decided = False
    else:
        uid = _get_uid(staging.name)
        if manifest.get("uid") == uid or name_version(uid) in list_versions(manifest):
            return
    if not is_decided:
        raise StoreError(
            f"the last step of writing {location.url} may or may not take effect, so look at the "
            f"store before you repeat the call. {failure}"
        )
    _give_up(destination, staging, failure)


def _try_to_commit(destination: Destination, staging: StoreLocation) -> bool:
    if not is_version(staging.name):
        assert staging.folder is not None
        assert destination.location.folder is not None
        return rename_if_free(staging.folder, destination.location.folder.resolve())
    if destination.extended:
        manifest = with_appended(destination.extended, staging.name)
    else:
        manifest = read_manifest(staging) | {"version": staging.name}
    return destination.manifest_file.commit_bytes(encode_manifest(manifest))


def _give_up(destination: Destination, staging: StoreLocation, error: BaseException) -> NoReturn:
    """Remove a staging copy that was not committed, unless it can be resumed, and say why."""
    is_resumable = destination.job is not None
    if not is_resumable:
        # An error here would mask the original one. The next writer removes what is left behind.
        with suppress(Exception):
            remove(staging)
    # The winner of a race removes the other copies, which can show as any error.
    if isinstance(error, Exception) and destination.manifest_file.has_changed():
        raise overtaken_error(destination.location) from None
    # Other such errors may be the source's.
    if isinstance(error, OSError) and error.errno in _NO_ROOM and not is_resumable:
        raise _write_error(destination.location, error, "repeat the call") from error
    raise error


def _list_copies(location: StoreLocation) -> list[StoreLocation]:
    """List the subgroups of a store and the staging copies beside it, committed or not."""
    copies = [location.at(name) for name in list_names(location) if is_version(name)]
    if location.folder is not None:
        copies += map(resolve_location, list_drafts(location.folder.resolve()))
    return copies


def _list_superseded(destination: Destination, staging: StoreLocation) -> list[StoreLocation]:
    """List all that is of no use once this staging copy has been committed."""
    location = destination.location
    kept = [staging.name, *list_versions(destination.extended)]
    superseded = [copy for copy in _list_copies(location) if copy.name not in kept]
    if not destination.extended:
        check_replaceable(location, destination.kind)  # Someone may have written there meanwhile.
        superseded += map(location.at, list_root_arrays(location))
    return superseded


def remove_drafts(location: StoreLocation, targets: re.Pattern[str]) -> None:
    """Remove the unfinished stores in a folder whose names would match a pattern."""
    for name in list_names(location):
        if (draft := DRAFT_NAME.fullmatch(name)) and targets.fullmatch(draft[1]):
            remove(location.at(name))
