"""Put a finished draft in the place of a local file or folder, unless another writer was first.

A *draft* is a hidden folder beside its target, named ``.<target>.<ID>.partial``. Only renaming is
used, which is atomic on local disks and file servers alike, whereas locks and links may be missing.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import shutil
import stat
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dask_dml._utils.paths import retry_if_locked

DRAFT_NAME = re.compile(r"\.(.+)\.[0-9a-f]{32}\.partial")
# A writer holds the lock only to compare and rename, so one that takes longer has probably died.
_LOCK_PAUSES_S = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0)
_MAX_NAME_BYTES = 200  # File systems allow 255, and a draft's name is longer than its target's.
_HASHED_BYTES = 2**20


def name_draft(target: Path, uid: str) -> Path:
    """Return the path of the draft that has this ID."""
    return target.with_name(f".{_shorten(target.name)}.{uid}.partial")


def _shorten(name: str) -> str:
    encoded = os.fsencode(name)
    return name if len(encoded) <= _MAX_NAME_BYTES else hashlib.sha256(encoded).hexdigest()


def list_drafts(target: Path) -> list[Path]:
    """List the drafts of all writers of a file or folder, whether or not they are still running."""
    matches = {path: DRAFT_NAME.fullmatch(path.name) for path in target.parent.glob(".*.partial")}
    name = _shorten(target.name)
    return [path for path, match in matches.items() if match and match[1] == name]


def read_file_revision(path: Path) -> str | None:
    """Return text that changes whenever a file is replaced, or None if there is no such file."""
    if not path.is_file():
        return None
    try:
        with path.open("rb") as file:  # Opening also makes NFS ask its server.
            status = os.fstat(file.fileno())
            start = file.read(_HASHED_BYTES)  # The time alone is too coarse on some file systems.
    except PermissionError:
        status = path.stat()
        start = b""
    return f"{status.st_mtime_ns} {status.st_size} {hashlib.sha256(start).hexdigest()}"


def copy_permissions(source: Path, destination: Path) -> None:
    """Give a new file or folder the owner, group, mode and access lists of the one it replaces."""
    status = source.stat()
    if sys.platform != "win32":
        for owner in (-1, status.st_uid):  # Only root may give a file away.
            with suppress(OSError):
                os.chown(destination, owner, status.st_gid)
    with suppress(OSError):  # Some file systems have no permissions.
        shutil.copystat(source, destination)
        if destination.stat().st_gid != status.st_gid:
            destination.chmod(status.st_mode & ~stat.S_IRWXG)
        os.utime(destination)


def rename_if_free(draft: Path, folder: Path) -> bool:
    """Rename a folder, and return False if one with files is in the way."""
    if sys.platform == "win32":  # Windows does not rename onto an empty folder.
        with suppress(OSError):
            folder.rmdir()
    try:
        retry_if_locked(draft.rename, folder)
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY):
            raise
        return False
    return True


@contextmanager
def drafting_file(target: Path) -> Iterator[Path]:
    """Yield the path of a new file in a private draft, which is removed afterwards.

    The path keeps the target's suffix, because libraries use it to choose the file format.
    """
    uid = uuid.uuid4().hex
    draft = name_draft(target, uid)
    draft.mkdir(mode=0o700)
    try:
        yield draft / f"{uid}{target.suffix}"
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def replace_file(new: Path, target: Path, revision: str | None) -> bool:
    """Move the file of `drafting_file` to its target, if that still has this ``revision``.

    The draft is first renamed to a lock, which only one writer can do, and the file moves on from
    there. Anyone may break a lock by deleting the file in it: its holder then has nothing to move.
    """
    rivals = list_drafts(target)
    lock = target.with_name(f".{_shorten(target.name)}.lock")
    held = lock / new.name
    try:
        if target.exists():
            copy_permissions(target, new)
        copy_permissions(target.parent, new.parent)  # Colleagues must be able to break the lock.
        _take_lock(new.parent, lock)
        if read_file_revision(target) != revision:
            return False
        retry_if_locked(held.replace, target)
    except FileNotFoundError:  # Another writer has removed the draft, or broken the lock.
        return False
    finally:
        with suppress(OSError):
            held.unlink(missing_ok=True)
            lock.rmdir()
    # These were begun before the target changed, so none of them can replace it.
    for draft in rivals:
        shutil.rmtree(draft, ignore_errors=True)
    return True


def _take_lock(draft: Path, lock: Path) -> None:
    while True:
        for pause_s in _LOCK_PAUSES_S:
            if rename_if_free(draft, lock):
                return
            time.sleep(pause_s)
        for file in lock.glob("*"):
            file.unlink(missing_ok=True)
