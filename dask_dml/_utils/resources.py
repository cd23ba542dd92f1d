"""The cores and memory available to this process, taking container limits into account."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import dask.system
import psutil


def n_cores() -> int:
    """Count the cores that this process may use, given its CPU affinity and container quota."""
    return int(dask.system.CPU_COUNT)


def memory_bytes(root: Path = Path("/")) -> int:
    """Return the maximum amount of memory that this process may use.

    ``root`` is the folder that contains ``proc`` and ``sys``.
    """
    cgroup_limits = [limit for limit, _ in _iter_cgroup_memory(root)]
    return min(_dask_limit_bytes(), _address_limit_bytes(), *cgroup_limits)


def free_memory_bytes(root: Path = Path("/")) -> int:
    """Return how much more memory this process can allocate; see `memory_bytes`."""
    usage = psutil.Process().memory_info()
    headrooms_bytes = [
        unused_memory_bytes(root),
        _dask_limit_bytes() - int(usage.rss),
        _address_limit_bytes() - int(usage.vms),
    ]
    return max(min(headrooms_bytes), 0)


def unused_memory_bytes(root: Path = Path("/")) -> int:
    """Return the memory that is left on this machine, or in this container."""
    headrooms_bytes = [limit - used for limit, used in _iter_cgroup_memory(root)]
    return min([int(psutil.virtual_memory().available), *headrooms_bytes])


def is_in_memory_folder(folder: Path) -> bool:
    """Whether the files in a folder take the machine's memory."""
    path = folder.resolve()
    types = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    return next((types[parent] for parent in path.parents if parent in types), "") == "tmpfs"


def _dask_limit_bytes() -> int:
    """Return the memory limit that Dask detected from the machine, container or ``ulimit -m``."""
    import distributed.system  # Deferred, because importing distributed is expensive.

    return int(distributed.system.MEMORY_LIMIT)


def _address_limit_bytes() -> int:
    """Return the limit of ``ulimit -v``, with which some batch systems restrict memory."""
    if not psutil.LINUX:
        return sys.maxsize
    limit_bytes, _ = psutil.Process().rlimit(psutil.RLIMIT_AS)
    return sys.maxsize if limit_bytes == psutil.RLIM_INFINITY else int(limit_bytes)


class _CgroupFiles(NamedTuple):
    """Where a version of cgroups tells the memory of a group."""

    controller: str  # its name in /proc/self/cgroup, and its folder
    limit: str
    usage: str
    inactive: str  # the entry of memory.stat for the page cache that the kernel can reclaim


_CGROUP_VERSIONS = (
    _CgroupFiles("", "memory.max", "memory.current", "inactive_file"),
    _CgroupFiles("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
)


def _iter_cgroup_memory(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the memory limit and usage of each cgroup that contains this process."""
    for files in _CGROUP_VERSIONS:
        for group in _iter_cgroup_folders(root, files.controller):
            with suppress(OSError, ValueError):  # The file is missing, or the limit is "max".
                limit_bytes = int((group / files.limit).read_text(encoding="ascii"))
                used_bytes = int((group / files.usage).read_text(encoding="ascii"))
                lines = (group / "memory.stat").read_text(encoding="ascii").splitlines()
                counters = dict(line.split(maxsplit=1) for line in lines)
                yield limit_bytes, used_bytes - int(counters.get(files.inactive, 0))


def _iter_cgroup_folders(root: Path, controller: str) -> Iterator[Path]:
    """Yield the folder of this process's cgroup, and those of its ancestors."""
    top = root / "sys/fs/cgroup" / controller
    group_path = "/"
    with suppress(OSError):  # Only Linux has this file, with lines such as "4:memory:/of/group".
        for line in (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines():
            _, controllers, path = line.split(":", maxsplit=2)
            if controller in controllers.split(","):
                group_path = path
    folder = top / group_path.lstrip("/")
    # The limits of all ancestor cgroups apply too. We include the root cgroup, `top`, because
    # inside a container the root holds the container's own limit.
    for group in (folder, *folder.parents):
        yield group
        if group == top:
            break


def release_arrow_memory() -> None:
    """Free the memory that Arrow keeps after it has decoded files, which can be 100 MB.

    Otherwise Dask pauses or kills workers that have little memory.
    """
    if "pyarrow" in sys.modules:
        import pyarrow as pa

        pa.allocate_buffer(1)  # Its allocator ignores a thread that has never allocated.
        pa.default_memory_pool().release_unused()


def release_heap_memory() -> None:
    """Have glibc return what was freed. Only the workers of a nanny are set up to do so at once."""
    if psutil.LINUX and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
        trim(ctypes.c_size_t(0))
