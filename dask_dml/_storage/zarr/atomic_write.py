"""Write stores atomically, so that an old store is replaced only when the new one is complete.

A store is first written as a *staging copy*, which readers cannot open:

- For a local folder, the staging copy is a hidden sibling folder. If the destination does not
  exist, the copy is renamed to the destination. Otherwise the copy is moved into the old store, as
  a subgroup named ``version-...``.
- Object stores such as S3 cannot rename, so the copy is written directly to such a subgroup.

A store's *manifest* is the metadata in its root group, which is a single file or object. The write
is committed by replacing the manifest with one that points to the new subgroup. A writer that is
interrupted before the commit leaves the old store intact, and one that is interrupted after it
leaves the new store. Finally, any subgroups that the manifest does not refer to are removed.

The manifest of a staging copy identifies the process that is writing it. If that process has died,
the next writer of the same store removes the copy. A finished store may be published, so it does
not identify its writer.
"""

from __future__ import annotations

import logging
import os
import re
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from socket import gethostname
from typing import Any

import google_crc32c
import numpy as np
import psutil
import zarr
from numpy.typing import NDArray

from dask_dml._storage.zarr.archive import is_archive, new_archive, open_model
from dask_dml._storage.zarr.locations import (
    METADATA_FILE,
    StoreLocation,
    is_version,
    list_names,
    remove,
    resolve_location,
)
from dask_dml._storage.zarr.overwrite import (
    CHECKPOINT_NAMES,
    check_free,
    check_replaceable,
    list_unrelated_names,
)
from dask_dml._storage.zarr.store import (
    FORMAT,
    Group,
    ZarrArray,
    mark_complete,
    read_arrays,
    read_manifest,
    read_store,
    write_arrays,
    write_manifest,
)
from dask_dml._utils.paths import retry_if_locked
from dask_dml._utils.serialization import build_array, check_shape
from dask_dml.errors import (
    CorruptChunkError,
    DaskDMLError,
    DataError,
    StoreError,
    StoreExistsError,
    StoreFormatError,
)

logger = logging.getLogger(__name__)

# Matches the name of a local staging copy: ".<name of the destination folder>.<ID>.partial".
_STAGING_NAME = re.compile(r"\.(.+)\.([0-9a-f]{32})\.partial")
# We cannot check whether a process on another machine is still running. A store that such a process
# has left unfinished is therefore considered abandoned after this many seconds.
_ABANDONED_AFTER_S = 7 * 24 * 3600.0
# Tolerance for comparing process start times, in seconds. Adjusting the system clock shifts the
# reported start time of a process.
_CLOCK_STEP_S = 600.0
# A complete local copy drops its writer just before it is renamed, and is then spared this long.
_RENAMING_S = 600.0
# The IDs of the staging copies (unfinished stores) that this process is writing right now. The PID
# alone is not enough to identify them, since earlier, failed writes recorded the same PID.
_WRITING: set[str] = set()


def save_arrays(
    store: object,
    arrays: dict[str, NDArray[Any]],
    attributes: dict[str, Any],
    overwrite: bool = False,
    storage_options: Mapping[str, Any] | None = None,
) -> None:
    """Write named arrays and JSON attributes to a Zarr group; see `write_dataset` for ``store``.

    The arrays may have any shape. Raises DataError unless they hold numbers, booleans or strings.
    """
    if is_archive(store):
        with new_archive(store, overwrite, storage_options) as folder:
            save_arrays(folder, arrays, attributes)
        return
    location = resolve_location(store, storage_options)
    plain = {name: _as_storable(name, np.asarray(values)) for name, values in arrays.items()}
    kind = "checkpoint" if arrays.keys() == CHECKPOINT_NAMES else "model"
    with staged_write(location, overwrite, kind) as group:
        # Models are uncompressed so that other languages can read them without Blosc.
        with explaining_write_errors(location, "save again. The store is left as it was"):
            write_arrays(group, plain, compress=False)
        dtypes = {name: np.asarray(values).dtype.str for name, values in arrays.items()}
        checksums = {name: _checksum(values) for name, values in plain.items()}
        # A finished checkpoint is marked as a model too, which is what `load_arrays` opens.
        mark_complete(
            group, "model", plain, {"dtypes": dtypes, "sums": checksums, "attributes": attributes}
        )


def load_arrays(store: object) -> tuple[dict[str, NDArray[Any]], dict[str, Any]]:
    """Read the arrays and attributes that `save_arrays` wrote, with identical dtypes and values.

    Raises StoreFormatError if the store does not exist or is incomplete.
    """
    location = open_model(store, storage_options=None)

    def read(
        arrays: dict[str, ZarrArray], manifest: dict[str, Any]
    ) -> tuple[dict[str, NDArray[Any]], dict[str, Any]]:
        for name, array in arrays.items():
            if len(array.compressors) > 1:  # Zarr counts the checksum as a compressor.
                raise StoreFormatError(
                    f"array {name!r} of {location.url} is compressed, unlike those that dask_dml "
                    "writes, and is not read: save the model again"
                )
        stored = read_arrays(arrays)
        loaded = {}
        for name, dtype in manifest["dtypes"].items():
            values = stored.pop(name)
            # Per-chunk checksums cannot detect chunks that were swapped between arrays.
            if _checksum(values) != manifest["sums"][name]:
                raise CorruptChunkError(
                    f"{location.url}: array {name!r} has other values than when it was written, "
                    "such as those of another array. Restore it from a copy, or write it again"
                )
            loaded[name] = _restore_dtype(values, np.dtype(dtype))
        return loaded, manifest["attributes"]

    return read_store(location, "model", read)


def _as_storable(name: str, values: NDArray[Any]) -> NDArray[Any]:
    """Return text as an object array, and numbers in native byte order, or raise DataError."""
    kind = values.dtype.kind
    is_text = kind in "UT" or (kind == "O" and all(isinstance(item, str) for item in values.flat))
    if is_text:
        return values.astype(object)
    if kind in "biufc":
        return values.astype(values.dtype.newbyteorder("="), copy=False)
    raise DataError(f"array {name!r} holds {values.dtype} values: numbers or strings are needed")


def _restore_dtype(values: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Convert stored strings or numbers back to the ``dtype`` that they had when saved."""
    if values.dtype.kind == "O":
        return build_array(dtype, values.shape, values.ravel().tolist())
    check_shape(values.shape)  # A forged file may declare a vast empty array.
    return values.astype(dtype, casting="equiv", copy=False)


def _checksum(values: NDArray[Any]) -> int:
    is_text = values.dtype.kind == "O"
    content = "\0".join(values.ravel()).encode() if is_text else values.ravel().view(np.uint8)
    return int(google_crc32c.value(content))


@contextmanager
def explaining_write_errors(location: StoreLocation, next_step: str) -> Iterator[None]:
    """Turn an `OSError` into a `StoreError`. ``next_step`` completes its advice."""
    try:
        yield
    except DaskDMLError:
        raise
    except OSError as error:
        raise StoreError(
            f"{location.url} could not be written ({error}): check its free space and "
            f"permissions, and {next_step}"
        ) from error


@contextmanager
def staged_write(
    location: StoreLocation,
    overwrite: bool,
    kind: str = "dataset",
    job: dict[str, Any] | None = None,
) -> Iterator[Group]:
    """Yield an empty group that becomes the store if the ``with`` block finishes without error.

    The yielded group is called the staging copy, and the block must call `mark_complete` on it.

    ``job`` makes the write resumable. It is a JSON description of everything that the written data
    depends on. If it is given, the staging copy is kept after a failure. A later call with the same
    ``job`` yields that copy again, with all the data that was already written.

    With ``overwrite``, the group replaces an existing store, as well as any unfinished staging copy
    from a different job. ``kind`` is "dataset", "model" or "checkpoint".

    Raises StoreExistsError if `check_free` refuses the destination.
    """
    staging = _prepare_staging_copy(location, overwrite, kind, job)
    uid = staging.manifest["uid"]
    _WRITING.add(uid)
    try:
        try:
            _claim(staging.location, staging.manifest)
            yield zarr.open_group(staging.location.store, mode="r+", zarr_format=3)
            check_replaceable(location, kind)  # Someone may have written there meanwhile.
            written = _move_into_place(location, staging.location, overwrite)
        except BaseException:
            _give_up(staging.location, is_resumable=job is not None)
            raise
        is_subgroup = written != location  # Otherwise the renaming has committed the store.
        replaced_version = _commit_version(location, written) if is_subgroup else None
    finally:
        _WRITING.discard(uid)

    try:
        if is_subgroup:
            _drop_writer(written)
        _clean_up(location, written, replaced_version)
    except Exception as error:  # noqa: BLE001 - the store is complete in any case
        logger.warning(
            "%s is complete, but what it replaces could not be removed: %s", location.url, error
        )


def _give_up(staging: StoreLocation, is_resumable: bool) -> None:
    """After a failed write, remove its staging copy, or leave it for a later call to resume."""
    # An error here would mask the original one. The next writer removes what is left behind.
    with suppress(Exception):
        if is_resumable:
            _mark_abandoned(staging)
        else:
            remove(staging)


def _prepare_staging_copy(
    location: StoreLocation, overwrite: bool, kind: str, job: dict[str, Any] | None
) -> StagingCopy:
    """Check the destination of `staged_write`, and return the copy to resume or a new one."""
    if job is not None:
        # `_get_resumable_copy` may advise overwrite=True, so first check that this would work.
        check_free(location, overwrite=True, kind=kind)
        resumable = _get_resumable_copy(location, job, overwrite)
        if resumable is not None:
            check_free(location, overwrite, kind, ignored=[resumable.location.name])
            return resumable
    check_free(location, overwrite, kind)
    return _plan_staging_copy(location, kind, job)


def _plan_staging_copy(
    location: StoreLocation, kind: str, job: dict[str, Any] | None
) -> StagingCopy:
    """Choose the place and the manifest of a new staging copy, without writing anything."""
    uid = uuid.uuid4().hex
    if location.folder is None:
        staging_location = location.at(f"version-{uid}")
    else:
        folder = location.folder.resolve()
        staging_location = resolve_location(folder.with_name(f".{folder.name}.{uid}.partial"))
    manifest = {"format": FORMAT, "kind": kind, "state": "writing", "uid": uid}
    if job is not None:
        manifest["job"] = job
    return StagingCopy(staging_location, manifest)


def remove_abandoned(location: StoreLocation) -> None:
    """Remove unfinished stores whose writers have stopped from a folder of several stores."""
    for name in filter(_STAGING_NAME.fullmatch, list_names(location)):
        staging = StagingCopy(location.at(name), read_manifest(location.at(name)))
        if not staging.is_being_written:
            remove(staging.location)


@dataclass(frozen=True)
class StagingCopy:
    """A store that is still being written, or whose writer was interrupted.

    ``manifest`` is the store's metadata. It is empty if the store was deleted and a late task then
    recreated the folder by writing a chunk to it.
    """

    location: StoreLocation
    manifest: dict[str, Any]

    @property
    def is_being_written(self) -> bool:
        """Whether the writing process may still be running.

        The manifest's entry "writer" describes that process. It is removed when the copy is
        finished, and set to None when the writer gives up.
        """
        is_finished = "writer" not in self.manifest
        if is_finished:
            return self._is_being_renamed
        writer = self.manifest["writer"]
        is_abandoned = writer is None
        if is_abandoned:
            return False
        if writer["machine"] == _this_machine() and writer["pid"] == os.getpid():
            return self.manifest["uid"] in _WRITING
        return is_running(writer, time.time())

    @property
    def _is_being_renamed(self) -> bool:
        """Whether a local copy was completed so recently that its writer may yet rename it.

        This is never true of a ``version-...`` subgroup, which is committed without renaming.
        """
        folder = self.location.folder
        if folder is None or is_version(folder.name) or self.manifest.get("state") != "complete":
            return False
        try:
            return time.time() < folder.stat().st_mtime + _RENAMING_S
        except FileNotFoundError:
            return False


def _list_staging_copies(location: StoreLocation) -> list[StagingCopy]:
    """List the unfinished and outdated copies of a store, leaving out its current version."""
    candidates = [location.at(name) for name in list_names(location) if is_version(name)]
    if location.folder is not None:
        folder = location.folder.resolve()
        for path in folder.parent.glob(".*.partial"):
            match = _STAGING_NAME.fullmatch(path.name)
            if match is not None and match[1] == folder.name:
                candidates.append(resolve_location(path))
    copies = [StagingCopy(candidate, read_manifest(candidate)) for candidate in candidates]
    # We look up the current version last, because another process may have made one of these
    # copies the current version while we were listing them.
    current = read_manifest(location).get("version") if copies else None
    return [staging for staging in copies if staging.location.name != current]


def _get_resumable_copy(
    location: StoreLocation, job: dict[str, Any], overwrite: bool
) -> StagingCopy | None:
    """Return the unfinished store that an interrupted run of the same ``job`` left, or None.

    Raises StoreExistsError if only a different job has left one, unless ``overwrite`` is set.
    """
    abandoned = [
        staging for staging in _list_staging_copies(location) if not staging.is_being_written
    ]
    for staging in abandoned:
        if staging.manifest.get("job") == job:
            return staging
    for staging in abandoned:
        if "job" in staging.manifest and not overwrite:
            raise StoreExistsError(
                f"{staging.location.url} is unfinished, and was begun with other arguments or "
                "before its source changed: pass overwrite=True to start over, or resume with the "
                "original arguments"
            )
    return None


def _move_into_place(
    location: StoreLocation, written: StoreLocation, overwrite: bool
) -> StoreLocation:
    """Move the newly written store ``written`` to ``location``, and return its new location.

    A local folder is renamed to ``location``. If a store already exists there, the folder becomes
    a ``version-...`` subgroup of that store instead. If ``written`` is already such a subgroup, it
    is not moved.

    Without ``overwrite``, a store that has appeared in the meantime raises StoreExistsError.
    """
    is_already_subgroup = written.folder is None or is_version(written.name)
    if is_already_subgroup:
        if not overwrite and read_manifest(location):
            raise _overtaken_error(location)
        return written

    assert location.folder is not None
    assert written.folder is not None
    folder = location.folder.resolve()
    if _rename_to_free_folder(written, folder):
        return location
    if not overwrite:
        raise _overtaken_error(location)
    version = f"version-{read_manifest(written)['uid']}"
    retry_if_locked(written.folder.rename, folder / version)
    return location.at(version)


def _overtaken_error(location: StoreLocation) -> StoreExistsError:
    return StoreExistsError(
        f"{location.url} was written by someone else meanwhile: pass overwrite=True or choose "
        "another name"
    )


def _rename_to_free_folder(written: StoreLocation, folder: Path) -> bool:
    """Rename a local staging copy to ``folder``. Returns False if something is already there."""
    assert written.folder is not None
    with suppress(OSError):
        folder.rmdir()  # Windows does not rename onto an empty folder.
    if (folder / METADATA_FILE).exists():
        return False
    # We edit the manifest now, since after the renaming that could undo another writer's commit.
    _drop_writer(written)
    try:
        retry_if_locked(written.folder.rename, folder)
    except OSError:
        if not folder.exists():
            raise
        # The folder is taken, so this remains a staging copy and needs its writer back.
        _claim(written, read_manifest(written))
        return False
    return True


def _claim(staging: StoreLocation, manifest: dict[str, Any]) -> None:
    """Record this process as the writer of a staging copy, so that others do not remove it."""
    write_manifest(staging.store, manifest | {"writer": describe_this_process()})


def _drop_writer(written: StoreLocation) -> None:
    """Remove the description of the writing process from the manifest of a finished store."""
    manifest = read_manifest(written)
    if manifest.pop("writer", None) is not None:
        write_manifest(written.store, manifest)


def _commit_version(location: StoreLocation, written: StoreLocation) -> str | None:
    """Make ``written`` the store's current version, and return the name of the previous one."""
    manifest = read_manifest(written) | {"version": written.name}
    manifest.pop("writer", None)
    replaced: str | None = read_manifest(location).get("version")
    try:
        write_manifest(location.store, manifest)
    except BaseException:
        # The write may have succeeded despite the error, so we keep the new version and let the
        # next writer decide whether to remove it.
        with suppress(Exception):
            _mark_abandoned(written)
        raise
    return replaced


def _mark_abandoned(staging: StoreLocation) -> None:
    """Record that no process is writing this unfinished store, so a later call can resume it."""
    write_manifest(staging.store, read_manifest(staging) | {"writer": None})


def _clean_up(location: StoreLocation, written: StoreLocation, replaced: str | None) -> None:
    """Remove the replaced store's data, and any unfinished copies whose writers have stopped.

    ``written`` is where the new arrays are, and ``replaced`` names the previous version's subgroup,
    if there was one.
    """
    for staging in _list_staging_copies(location):
        if staging.location.name == replaced or not staging.is_being_written:
            remove(staging.location)
    is_subgroup = written != location
    if is_subgroup:
        _remove_root_arrays(location)


def _remove_root_arrays(location: StoreLocation) -> None:
    """Remove the arrays and links in a store's root group, which a subgroup has superseded.

    The manifest and the versions stay, and so do the user's own files, such as notes.
    """
    unrelated = list_unrelated_names(location)
    for name in list_names(location):
        if name == METADATA_FILE or is_version(name):
            continue
        child = location.at(name)
        is_link = child.folder is not None and child.folder.is_symlink()
        belongs_to_user = name in unrelated and not is_link
        if not belongs_to_user:
            remove(child)


def describe_this_process() -> dict[str, Any]:
    """Describe this process, so that other processes can check whether it is still running."""
    return {"machine": _this_machine(), "pid": os.getpid(), "began_s": time.time()}


def _this_machine() -> str:
    """Return an identifier that is shared by all processes that can see each other's PIDs."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{boot}-{Path('/proc/self/ns/pid').stat().st_ino}"
    except OSError:
        return f"{gethostname()}-{uuid.getnode():x}"


def is_running(writer: dict[str, Any], now_s: float) -> bool:
    """Whether the process described by ``writer`` may still be running.

    ``writer`` is the dict that `describe_this_process` returned in that process. A process on
    another machine cannot be checked, and counts as running for `_ABANDONED_AFTER_S`.
    """
    if writer["machine"] != _this_machine():
        return now_s < float(writer["began_s"]) + _ABANDONED_AFTER_S
    try:
        process_start_s = psutil.Process(writer["pid"]).create_time()
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:
        return True
    # A process that started later has merely been given the same PID.
    return process_start_s < float(writer["began_s"]) + _CLOCK_STEP_S
