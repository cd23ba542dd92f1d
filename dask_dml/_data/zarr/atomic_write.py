"""Writes a new store beside the old one, and replaces the old one when the new one is complete.

A store is first written as a draft, which does not open:

- The draft of a local folder is a hidden folder beside it. If the place is free, the draft is
  renamed. Otherwise it is moved into the old store as a group ``version-...``.
- Object stores cannot rename, so their drafts are such groups from the beginning.

The root's manifest is one file or object. The new store replaces the old one when a manifest that
names the new group replaces the old manifest. A writer that is stopped earlier leaves the old
store, and one that is stopped later the new one. Groups that the manifest does not name are removed
last.

The manifest of a draft names the process that writes it. If that process has ended, the next writer
of the same store removes the draft.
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

from dask_dml._data.zarr.locations import (
    METADATA_FILES,
    Place,
    find_place,
    is_version,
    list_names,
    remove,
)
from dask_dml._data.zarr.store import (
    FORMAT,
    Group,
    ZarrArray,
    check_free,
    read_manifest,
    read_store,
    read_whole,
    seal,
    write_manifest,
    write_whole,
)
from dask_dml.errors import CorruptChunkError, DataError, StoreExistsError

logger = logging.getLogger(__name__)

# Name of a draft beside a folder, made of the folder's name and an identifier.
_BESIDE = re.compile(r"\.(.+)\.([0-9a-f]{32})\.partial")
# Drafts of other machines are removed at this age, since nobody knows whether their writers run.
_FORGOTTEN_S = 7 * 24 * 3600.0
# A process's start time seems to move when the machine's clock is set, by less than this.
_CLOCK_STEP_S = 600.0
# Drafts that this process is writing now. It may also have left others that it failed to remove.
_WRITING: set[str] = set()


def save_arrays(
    store: Any,
    arrays: dict[str, NDArray[Any]],
    attributes: dict[str, Any],
    overwrite: bool = False,
    storage_options: Mapping[str, Any] | None = None,
) -> None:
    """Write named arrays and JSON attributes to a Zarr group; see `write_dataset` for the store.

    Arrays hold numbers, booleans or strings, in any shape; DataError refuses others.
    """
    place = find_place(store, storage_options)
    plain = {name: _as_storable(name, np.asarray(values)) for name, values in arrays.items()}
    with draft(place, overwrite, "model") as group:
        for name, values in plain.items():
            # Programs in other languages read models without a library for Blosc.
            write_whole(group, name, values, compress=False)
        dtypes = {name: np.asarray(values).dtype.str for name, values in arrays.items()}
        sums = {name: _checksum(values) for name, values in plain.items()}
        seal(group, "model", plain, {"dtypes": dtypes, "sums": sums, "attributes": attributes})


def load_arrays(
    store: Any, storage_options: Mapping[str, Any] | None = None
) -> tuple[dict[str, NDArray[Any]], dict[str, Any]]:
    """Read the arrays, with the saved dtypes and bits, and the attributes of `save_arrays`.

    StoreFormatError says that there is no such store, or it is not complete.
    """
    place = find_place(store, storage_options)

    def read(
        arrays: dict[str, ZarrArray], manifest: dict[str, Any]
    ) -> tuple[dict[str, NDArray[Any]], dict[str, Any]]:
        found = {}
        for name, dtype in manifest["dtypes"].items():
            values = read_whole(arrays[name])
            # The checksum of a chunk does not tell in which array it belongs.
            if _checksum(values) != manifest["sums"][name]:
                raise CorruptChunkError(
                    f"{place.url}: array {name!r} has other values than when it was written, such "
                    "as those of another array. Restore it from a copy, or write it again"
                )
            found[name] = values.astype(np.dtype(dtype))
        return found, manifest["attributes"]

    return read_store(place, "model", read)


def _as_storable(name: str, values: NDArray[Any]) -> NDArray[Any]:
    kind = values.dtype.kind
    if kind in "UT" or (kind == "O" and all(isinstance(v, str) for v in values.ravel())):
        return values.astype(object)
    if kind in "biufc":
        return values.astype(values.dtype.newbyteorder("="))
    raise DataError(f"array {name!r} holds {values.dtype} values: numbers or strings are needed")


def _checksum(values: NDArray[Any]) -> int:
    is_text = values.dtype.kind == "O"
    content = "\0".join(values.ravel()).encode() if is_text else values.tobytes()
    return int(google_crc32c.value(content))


@contextmanager
def draft(
    place: Place, overwrite: bool, kind: str = "dataset", job: dict[str, Any] | None = None
) -> Iterator[Group]:
    """Yield an empty group, which becomes the store when the block ends without an error.

    The block has to `seal` the group. With ``overwrite`` it replaces the store that is there, and
    any unfinished draft of another job. A store of another ``kind``, "dataset" or "model", is not
    replaced.

    ``job`` is everything that the written data depends on, as JSON. With a job, the draft is kept
    if the block fails, and a later call with the same job gets it, partly or completely written.

    StoreExistsError says that something is there and ``overwrite`` is False, or it is not a Zarr
    store.
    """
    begun = None if job is None else _find_stopped(place, job, overwrite)
    check_free(place, overwrite, kind, () if begun is None else (begun.place.name,))
    if begun is None:
        uid = uuid.uuid4().hex
        at = place.at(f"version-{uid}")
        if place.folder is not None:
            folder = place.folder.resolve()
            at = find_place(folder.with_name(f".{folder.name}.{uid}.partial"))
        begun = Draft(at, {"format": FORMAT, "state": "writing", "uid": uid})
        if job is not None:
            begun.manifest["job"] = job
    uid = begun.manifest["uid"]
    _WRITING.add(uid)
    try:
        try:
            write_manifest(begun.place.store, begun.manifest | {"writer": _this_process()})
            yield zarr.open_group(begun.place.store, mode="r+", zarr_format=3)
            written = _move_into_place(place, begun.place, overwrite)
        except BaseException:
            # An error here would hide the first one, and the next writer cleans up anyway.
            with suppress(Exception):
                if job is None:
                    remove(begun.place)
                else:
                    _mark_stopped(begun.place)
            raise
        replaced = None if written == place else _switch(place, written)
    finally:
        _WRITING.discard(uid)
    try:
        _clean_up(place, written, replaced)
    except Exception as error:  # noqa: BLE001 - the store is complete in any case
        logger.warning(
            "%s is complete, but what it replaces could not be removed: %s", place.url, error
        )


def remove_stopped(place: Place) -> None:
    """Remove the drafts in a folder of stores, except those that are still being written."""
    for name in filter(_BESIDE.fullmatch, list_names(place)):
        found = Draft(place.at(name), read_manifest(place.at(name)))
        if not found.is_being_written:
            remove(found.place)


@dataclass(frozen=True)
class Draft:
    """A store that is being written, or whose writer was stopped.

    ``manifest`` is empty if the draft was removed and a late task has written to it again.
    """

    place: Place
    manifest: dict[str, Any]

    @property
    def is_being_written(self) -> bool:
        """Whether its writer may still run."""
        writer = self.manifest.get("writer")
        if writer is None:
            return False
        if writer["machine"] == _this_machine() and writer["pid"] == os.getpid():
            return self.manifest["uid"] in _WRITING
        return is_running(writer, time.time())


def _find_drafts(place: Place) -> list[Draft]:
    """Find all groups that a store's manifest does not name: drafts and older versions."""
    found = [place.at(name) for name in list_names(place) if is_version(name)]
    if place.folder is not None:
        folder = place.folder.resolve()
        for path in folder.parent.glob(".*.partial"):
            match = _BESIDE.fullmatch(path.name)
            if match is not None and match[1] == folder.name:
                found.append(find_place(path))
    drafts = [Draft(each, read_manifest(each)) for each in found]
    # The manifest is read last, since a draft may have become the store meanwhile.
    current = read_manifest(place).get("version") if drafts else None
    return [each for each in drafts if each.place.name != current]


def _find_stopped(place: Place, job: dict[str, Any], overwrite: bool) -> Draft | None:
    """Return the draft of the same job, if its writer has ended."""
    stopped = [found for found in _find_drafts(place) if not found.is_being_written]
    for found in stopped:
        if found.manifest.get("job") == job:
            return found
    for found in stopped:
        if "job" in found.manifest and not overwrite:
            raise StoreExistsError(
                f"{found.place.url} is unfinished, and was begun with other arguments or before "
                "its source changed: pass overwrite=True to begin anew, or go on with those"
            )
    return None


def _move_into_place(place: Place, written: Place, overwrite: bool) -> Place:
    """Rename a draft to its place or, if that is taken, move it into the old store."""
    beside = None if is_version(written.name) else written.folder
    if beside is not None:
        assert place.folder is not None
        folder = place.folder.resolve()
        try:
            beside.rename(folder)
        except OSError:
            if not folder.exists():
                raise
        else:
            return place
    if not overwrite and (beside is not None or read_manifest(place)):
        raise StoreExistsError(
            f"{place.url} was written by someone else meanwhile: pass overwrite=True or choose "
            "another name"
        )
    if beside is None:
        return written
    version = f"version-{read_manifest(written)['uid']}"
    beside.rename(folder / version)
    return place.at(version)


def _switch(place: Place, written: Place) -> str | None:
    """Replace the version that a place's manifest names, and return the old one."""
    manifest = read_manifest(written) | {"version": written.name}
    replaced: str | None = read_manifest(place).get("version")
    try:
        write_manifest(place.store, manifest)
    except BaseException:
        # The manifest may be written none the less, so the next writer decides about the version.
        with suppress(Exception):
            _mark_stopped(written)
        raise
    return replaced


def _mark_stopped(draft: Place) -> None:
    """Take the writer out of a draft's manifest, so that the next call can go on with it."""
    manifest = read_manifest(draft)
    manifest.pop("writer", None)
    write_manifest(draft.store, manifest)


def _clean_up(place: Place, written: Place, replaced: str | None) -> None:
    """Remove the old store, and drafts whose writers have ended."""
    for found in _find_drafts(place):
        if found.place.name == replaced or not found.is_being_written:
            remove(found.place)
    if written != place:
        for name in list_names(place):
            if name != METADATA_FILES[0] and not is_version(name):
                remove(place.at(name))


def _this_process() -> dict[str, Any]:
    """Facts by which other processes recognise the writer of a draft."""
    return {
        "machine": _this_machine(),
        "pid": os.getpid(),
        "started_s": psutil.Process().create_time(),
        "began_s": time.time(),
    }


def _this_machine() -> str:
    """Return an identifier that processes share if they see each other's process ids."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{boot}-{Path('/proc/self/ns/pid').stat().st_ino}"
    except OSError:
        return f"{gethostname()}-{uuid.getnode():x}"


def is_running(writer: dict[str, Any], now_s: float) -> bool:
    """Whether the process that wrote a draft, by the manifest's entry ``writer``, may still run."""
    if writer["machine"] != _this_machine():
        return now_s < float(writer["began_s"]) + _FORGOTTEN_S
    try:
        started_s = psutil.Process(writer["pid"]).create_time()
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:
        return True
    return abs(started_s - float(writer["started_s"])) < _CLOCK_STEP_S
