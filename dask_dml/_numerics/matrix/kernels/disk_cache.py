"""The disk cache of compiled kernels.

Numba's own cache does not suit a cluster. It ignores a read-only folder, as in a container image.
It runs damaged code, which crashes the process. And it overlooks changes to imported helpers.

Here, each kernel has one file. Its name has a hash of all that the code depends on, so versions and
CPUs can share a folder. Its content starts with a checksum, and is ignored if that is wrong.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import logging
import re
import sys
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dask_dml._compat.numba import describe_compiler, get_user_cache_folder, settings

logger = logging.getLogger(__name__)

_CHECKSUM_BYTES = hashlib.sha256().digest_size
_PROBE_BYTES = 4096  # A full disk may still take an empty file.
# Matches a top-level import statement. `ast.parse` would be more exact, but in Python 3.11 it can
# raise a SystemError when several threads call it at once, as a worker's threads do here.
_IMPORT = re.compile(r"^(?:from (\S+) )?import (\([^)]*\)|.*)", re.MULTILINE)


def list_cache_folders() -> list[Path]:
    """Return the folders that may hold the cache, in order of preference.

    New kernels go to the first one that is writable. Those before it are only read.
    """
    defaults = [Path(__file__).parent / "__pycache__", get_user_cache_folder() / "dask_dml"]
    return [Path(settings.CACHE_DIR, "dask_dml"), *defaults] if settings.CACHE_DIR else defaults


class CacheEntry:
    """The file that holds the code of one function for one signature."""

    def __init__(self, function: Callable[..., None], signature: object) -> None:
        digest = _digest_sources(function.__module__).copy()
        digest.update(f"{function.__qualname__} {signature!r} {describe_compiler()}".encode())
        self._file_name = f"{function.__name__}-{digest.hexdigest()[:24]}.nbc"

    def read(self) -> bytes | None:
        """Return the cached code, or None if the kernel has to be compiled."""
        for folder in list_cache_folders():
            code = self.read_from(folder)
            if code is not None or is_writable(folder):
                return code
        return None

    def read_from(self, folder: Path) -> bytes | None:
        """Return the code in one folder, or None if it is missing, unreadable or damaged."""
        path = folder / self._file_name
        try:
            content = path.read_bytes()
        except OSError:
            return None
        code = content[_CHECKSUM_BYTES:]
        if content[:_CHECKSUM_BYTES] != self._compute_checksum(code):
            logger.info("%s is damaged, and is not used", path)
            return None
        return code

    def write_if_possible(self, code: bytes) -> None:
        """Store the code in the first folder that takes it. A fit can do without a cache."""
        for folder in list_cache_folders():
            try:
                self.write_to(folder, code)
            except OSError as error:
                logger.info("%s cannot be cached in %s: %s", self._file_name, folder, error)
            else:
                return

    def write_to(self, folder: Path, code: bytes) -> None:
        """Store the code, so that other processes see all of it or nothing. Raises `OSError`."""
        temporary = _create_temporary_file(folder, self._compute_checksum(code) + code)
        try:
            temporary.replace(folder / self._file_name)
        finally:
            temporary.unlink(missing_ok=True)

    def _compute_checksum(self, code: bytes) -> bytes:
        # With the name in it, the intact file of another kernel counts as damaged too.
        return hashlib.sha256(self._file_name.encode() + code).digest()


def _create_temporary_file(folder: Path, content: bytes) -> Path:
    """Create a file that, unlike those of `tempfile`, other users may read."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{uuid.uuid4().hex}.tmp"
    try:
        path.write_bytes(content)
    except OSError:
        path.unlink(missing_ok=True)
        raise
    return path


def is_writable(folder: Path) -> bool:
    """Whether files can be created in a folder, which is made if it is missing."""
    try:
        _create_temporary_file(folder, bytes(_PROBE_BYTES)).unlink()
    except OSError:
        return False
    return True


@functools.cache
def _digest_sources(module: str) -> Any:
    """Hash the source of a module and of the same-package modules that it imports, recursively.

    Compiled code contains the functions and constants it uses, so a change to any of them must
    invalidate the cache.
    """
    digest = hashlib.sha256()
    names = [module]
    for name in names:  # The list grows as we iterate.
        source, imported = _read_module(name)
        digest.update(source)
        names += sorted(imported - set(names))
    return digest


@functools.cache
def _read_module(name: str) -> tuple[bytes, frozenset[str]]:
    """Return a module's source, and the names of the same-package modules that it imports.

    Only top-level imports count.
    """
    source = Path(inspect.getfile(sys.modules[name])).read_bytes()
    candidates = _list_imported_names(source.decode())
    package = name.partition(".")[0]
    loaded = [candidate for candidate in candidates if candidate in sys.modules]
    return source, frozenset(module for module in loaded if module.partition(".")[0] == package)


def _list_imported_names(source: str) -> set[str]:
    """Return the dotted names in top-level imports that may be those of modules."""
    candidates = set[str]()
    for module, imported in _IMPORT.findall(source):
        # In ``from a import b``, both ``a`` and ``a.b`` may be modules.
        candidates.add(module)
        prefix = f"{module}." if module else ""
        candidates.update(prefix + word for word in re.findall(r"[\w.]+", imported))
    return candidates
